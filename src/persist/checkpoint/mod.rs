//! The checkpoint: an on-disk copy of the state that shortens WAL replay at startup.
//!
//! A background thread writes each revision to the backend once, in order, and removes compacted
//! versions. It is never on the request path. This file holds the handle and the thread's state.
//! `scheduler` decides when to commit, and `commit` does the work.
//!
//! # Commits
//!
//! The backend holds the state as of an *applied index*. That index and its metadata (revision,
//! leases, alarms, members) are written in the same atomic batch as the last revision they cover.
//! Later revisions may already be present. [`load()`] ignores them, because WAL replay reproduces
//! them.
//!
//! Each commit runs these steps:
//!
//! 1. Capture the applied index and the metadata atomically.
//! 2. Write the outstanding revisions and the applied index, and flush the backend.
//! 3. Drop the versions below the now durable compact revision, first from memory and then
//!    from the backend.
//!
//! The backend therefore lacks a record only if its own durable metadata marks it as compacted.
//! Removal proceeds in individually durable steps. Otherwise a member that restarts often would
//! have more to load each time and never catch up.
//!
//! Runs of large records are written only once, to blob files that the backend references and the
//! store reads after a flush.
//!
//! # Rebuilds
//!
//! The backend is *rebuilt* if it is empty or if an installed snapshot has replaced the state. A
//! rebuild deletes the applied index, reconciles the records with a view, and then writes the
//! view's applied index. Batches become durable in order, so a crash leaves either the complete old
//! state or no applied index, which counts as empty. In both cases the snapshot, which is already
//! durable, has the missing data.
//!
//! # Failures
//!
//! A failed commit only delays WAL purging. While the member keeps serving, the backend is reopened
//! or replaced by an empty one, and the next commit continues from its contents.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch as channel};

use self::image_policy::ImagePolicy;
use self::record_group::DirtyGroups;
use super::applied_state::DurablePosition;
use super::index_image::{BackendState, ImageOrigin};
use crate::base::blocking::{BACKGROUND_NICE, Notifier, WorkerLoop, lower_priority};
use crate::base::memory_budget;
use crate::base::pending_io::PendingIo;
use crate::config::CompactionPauses;
use crate::persist::LiveState;
use crate::state::{BlobFile, Revision, Store};
use crate::storage::backend::{self, Backend, WriteBatch};
use crate::storage::blob_store::{BlobHandle, BlobStore};
use crate::storage::wal::Wal;

pub use self::image_policy::extra_shutdown_time;
pub use self::load::{applied_state, load};

/// Maximum time between commits under a heavy write load.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Target size of a backend write batch.
const CHUNK_BYTES: usize = 4 << 20;

/// Placeholder for an unknown data key. A real key has this ID with probability 2^-64, and the only
/// effect would be a wrong log message.
const KEY_UNKNOWN: u64 = u64::MAX;

const APPLIED_STATE_KEY: &str = "mark";
const META_KEY: &str = "state";
/// Holds [`Writer::removals`] as u64le. A backend without the key has the counter 0.
const REMOVALS_KEY: &str = "removals";

/// Opens the backend, initially or after a failure. The result may be empty. If the argument is
/// true, a backend that does not use the current data key is replaced by an empty one.
pub type BackendOpener = Box<dyn FnMut(bool) -> Result<Box<dyn Backend>, backend::Error> + Send>;

/// The result of opening the backend, together with the opener for later reuse.
type OpenResult = (BackendOpener, Result<Box<dyn Backend>, backend::Error>);

/// A shared handle to the checkpoint thread.
#[derive(Clone)]
pub struct Checkpoint(Arc<Inner>);

struct Inner {
    pending_io: PendingIo,
    // Pending requests for the thread. Held only briefly.
    requests: Mutex<Requests>,
    /// Wakes the thread when a request arrives.
    wake: Notifier,
    /// The applied index that is durable in the backend.
    index: AtomicU64,
    /// The revision that is durable in the backend.
    revision: AtomicI64,
    /// Revision up to which compaction has reclaimed space.
    compacted: channel::Sender<i64>,
    /// The last entry in the index image; `u64::MAX` if the WAL is not retained for one.
    image_index: AtomicU64,
    /// The last entry in the newest snapshot. An older image is replaced.
    snapshot_index: AtomicU64,
    size_on_disk: AtomicU64,
    /// ID of the backend's data key, or `KEY_UNKNOWN` while no backend is open.
    key: AtomicU64,
    /// See [`Checkpoint::without_backend`].
    is_backend_disabled: bool,
    /// True if a backend with an old data key may be replaced.
    may_rekey: AtomicBool,
    /// True while the backend is the only durable copy of the state and must not be cleared.
    is_sole_copy: AtomicBool,
    /// The blob store to which records are flushed, if there is one.
    blob_store: Option<Arc<BlobStore>>,
    /// True if a blob file is known to be corrupt.
    is_corrupt: AtomicBool,
    /// Memory used by the backend.
    memory_bytes: AtomicU64,
    // The error of the last commit, if it failed.
    last_error: Mutex<Option<String>>,
    /// Number of failed commits.
    failures: AtomicU64,
    thread: Mutex<Option<WorkerLoop>>,
    /// Taken by the thread when it starts.
    init: Mutex<Option<WriterInit>>,
    observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    clock: crate::base::clock::Clock,
    pauses: Option<CompactionPauses>,
}

/// The resources that the thread takes over when it starts. `reopen` is `None` for an in-memory
/// or embedded member.
#[derive(Default)]
struct WriterInit {
    backend: Option<Box<dyn Backend>>,
    reopen: Option<BackendOpener>,
    blob_store: Option<Arc<BlobStore>>,
    backend_state: BackendState,
    images: ImagePolicy,
}

#[derive(Default)]
struct Requests {
    commit_soon: bool,
    close: bool,
    /// True if the thread must exit without a final commit.
    is_abandoned: bool,
    flush_waiters: Vec<oneshot::Sender<bool>>,
    /// Receives the result of a requested backend verification.
    verify: Option<oneshot::Sender<Result<u64, backend::Error>>>,
}

impl Checkpoint {
    /// Creates a checkpoint. Its thread starts with [`Checkpoint::attach`].
    ///
    /// If `backend` is `None`, the thread opens it, so that startup does not have to wait.
    /// `durable` describes the backend's contents; the store may be ahead of it.
    pub fn new(
        backend: Option<Box<dyn Backend>>,
        reopen: BackendOpener,
        blob_store: Option<Arc<BlobStore>>,
        durable: DurablePosition,
        clock: crate::base::clock::Clock,
        observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    ) -> Self {
        let init = WriterInit { backend, reopen: Some(reopen), blob_store, ..WriterInit::default() };
        Self::from_init(init, durable, clock, observe_flush)
    }

    /// Creates a checkpoint without a backend. Its thread only runs compactions.
    pub fn memory_only(store: &Store, clock: crate::base::clock::Clock) -> Self {
        let durable = DurablePosition { revision: store.revision(), ..DurablePosition::default() };
        Self::from_init(WriterInit::default(), durable, clock, Box::new(|_| ()))
    }

    fn from_init(
        init: WriterInit,
        durable: DurablePosition,
        clock: crate::base::clock::Clock,
        observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    ) -> Self {
        let key = init.backend.as_ref().map_or(KEY_UNKNOWN, |backend| backend.key_id());
        // Without an open backend, the size is unknown until the first commit.
        let size = init.backend.as_ref().and_then(|backend| backend.size_on_disk().ok()).unwrap_or(0);
        Self(Arc::new(Inner {
            pending_io: PendingIo::default(),
            key: AtomicU64::new(key),
            is_backend_disabled: false,
            may_rekey: AtomicBool::new(false),
            is_sole_copy: AtomicBool::new(false),
            blob_store: init.blob_store.clone(),
            is_corrupt: AtomicBool::new(false),
            requests: Mutex::default(),
            wake: Notifier::default(),
            index: AtomicU64::new(durable.index),
            revision: AtomicI64::new(durable.revision),
            compacted: channel::channel(durable.compacted).0,
            image_index: AtomicU64::new(u64::MAX),
            snapshot_index: AtomicU64::new(0),
            size_on_disk: AtomicU64::new(size),
            memory_bytes: AtomicU64::new(0),
            last_error: Mutex::new(None),
            failures: AtomicU64::new(0),
            thread: Mutex::new(None),
            init: Mutex::new(Some(init)),
            observe_flush,
            clock,
            pauses: None,
        }))
    }

    /// Sets the pauses between compaction batches.
    ///
    /// # Panics
    /// Panics if the checkpoint has already been cloned or attached.
    #[must_use]
    pub fn with_pauses(mut self, pauses: Option<CompactionPauses>) -> Self {
        Arc::get_mut(&mut self.0).expect("the checkpoint is not shared yet").pauses = pauses;
        self
    }

    /// Disables the backend. The thread still compacts, flushes records and writes index images.
    /// Those describe an empty backend, so a later start with a backend rebuilds it.
    ///
    /// # Panics
    /// Panics if the checkpoint has already been cloned or attached.
    #[must_use]
    pub fn without_backend(mut self) -> Self {
        let inner = Arc::get_mut(&mut self.0).expect("the checkpoint is not shared yet");
        (inner.is_backend_disabled, inner.index, inner.revision) = (true, AtomicU64::new(0), AtomicI64::new(0));
        let init = inner.init.get_mut().as_mut().expect("the checkpoint is not attached yet");
        (init.backend, init.reopen, init.backend_state) = (None, None, BackendState::default());
        self
    }

    /// Enables periodic index images. `origin` is the image from which the member started, if any.
    #[must_use]
    pub fn with_images(self, wal: &Arc<Wal>, origin: Option<ImageOrigin>) -> Self {
        if let Some(init) = self.0.init.lock().as_mut() {
            init.images = ImagePolicy::new(Arc::downgrade(wal), origin.as_ref());
            if let Some(ImageOrigin { backend_state, .. }) = origin {
                let ahead_max = image_policy::last_index(wal).min(backend_state.ahead_max.unwrap_or(u64::MAX));
                init.backend_state = BackendState { ahead_max: Some(ahead_max), ..backend_state };
            }
        }
        self
    }

    /// Starts the thread, which checkpoints `live`.
    pub fn attach(&self, live: Arc<LiveState>) {
        let Some(mut writer) = self.0.take_writer(live) else { return };
        if let Some(blob_store) = &writer.blob_store {
            blob_store.update_read_ahead();
        }
        let inner = self.0.clone();
        let run = async move {
            // A low priority is fine: unwritten revisions are in memory and in the WAL, so no
            // request waits for this thread.
            lower_priority(BACKGROUND_NICE);
            inner.pending_io.attach_thread();
            inner.run(&mut writer).await;
        };
        let running = WorkerLoop::start("checkpoint", run);
        *self.0.thread.lock() = Some(running.expect("cannot spawn the checkpoint thread"));
    }

    /// Returns the disk operations of the checkpoint thread.
    pub fn pending_io(&self) -> &PendingIo {
        &self.0.pending_io
    }

    /// Returns the applied index that is durable in the backend.
    pub fn index(&self) -> u64 {
        self.0.index.load(Ordering::Acquire)
    }

    /// Returns the last entry that the WAL may purge without invalidating the index image. An image
    /// that is older than `snapshot_index` is replaced or deleted at the thread's next poll.
    pub fn image_index(&self, snapshot_index: u64) -> u64 {
        self.0.snapshot_index.store(snapshot_index, Ordering::Release);
        self.0.image_index.load(Ordering::Acquire)
    }

    /// Returns the size of the backend's files as of the last commit, in bytes.
    pub fn size_on_disk(&self) -> u64 {
        self.0.size_on_disk.load(Ordering::Relaxed)
    }

    /// Returns true if the entire backend uses data key `id`. ID 0 means unencrypted.
    pub fn uses_key(&self, id: u64) -> bool {
        self.0.is_backend_disabled || self.0.key.load(Ordering::Acquire) == id
    }

    /// Allows or forbids replacing a backend that does not use the current data key. While it is
    /// allowed, the state must be recoverable from a snapshot.
    pub fn allow_rekey(&self, may_rekey: bool) {
        self.0.may_rekey.store(may_rekey, Ordering::Release);
    }

    /// Marks the backend as the only durable copy of the state, because no snapshot covers it yet.
    /// While set, the backend is not cleared.
    pub fn set_sole_copy(&self, is_sole_copy: bool) {
        self.0.is_sole_copy.store(is_sole_copy, Ordering::Release);
    }

    /// Returns true if durable records are flushed from the heap to blob files. This requires an
    /// unencrypted on-disk member.
    pub fn has_blob_store(&self) -> bool {
        self.0.blob_store.is_some()
    }

    /// Returns the blob store, or `None` if records stay on the heap.
    pub fn blob_store(&self) -> Option<Arc<BlobStore>> {
        self.0.blob_store.clone()
    }

    /// Returns the blob files that the store currently references.
    pub fn live_blob_files(&self) -> Vec<BlobHandle> {
        self.0.blob_store.as_ref().map_or_else(Vec::new, |blob_store| blob_store.handles())
    }

    /// Reports a corrupt blob file, so that nothing more is persisted from the in-memory state. The
    /// member must exit. The next start recovers from the snapshot and the WAL.
    pub fn mark_corrupt(&self) {
        self.0.is_corrupt.store(true, Ordering::Release);
    }

    /// Returns true if a corrupt blob file has been reported or detected.
    pub fn is_corrupt(&self) -> bool {
        self.0.is_corrupt.load(Ordering::Acquire)
    }

    /// Returns the approximate memory use of the backend.
    pub fn memory_bytes(&self) -> u64 {
        self.0.memory_bytes.load(Ordering::Relaxed)
    }

    /// Returns the error of the last commit, if it failed.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().clone()
    }

    /// Returns the number of failed commits since startup.
    pub fn failures(&self) -> u64 {
        self.0.failures.load(Ordering::Relaxed)
    }

    /// Waits for a commit that starts after this call. Returns false if the commit fails, or if the
    /// thread is backing off after a failure or has exited.
    pub async fn flush(&self) -> bool {
        let (done, result) = oneshot::channel();
        {
            let mut requests = self.0.requests.lock();
            if requests.close {
                return false;
            }
            requests.flush_waiters.push(done);
        }
        self.0.wake.notify();
        result.await.unwrap_or(false)
    }

    /// Requests a commit soon, so that a pending compaction runs.
    pub fn request_commit(&self) {
        self.0.requests.lock().commit_soon = true;
        self.0.wake.notify();
    }

    /// Returns true if a requested commit has not started yet.
    #[cfg(test)]
    pub fn is_commit_requested(&self) -> bool {
        self.0.requests.lock().commit_soon
    }

    /// Waits until the compaction at `revision` has reclaimed its space. Returns false if the
    /// thread exits first.
    pub async fn compaction_done(&self, revision: i64) -> bool {
        let mut compacted = self.0.compacted.subscribe();
        self.request_commit();
        // The thread publishes `i64::MAX` when it exits.
        compacted.wait_for(|&reached| reached >= revision).await.is_ok_and(|reached| *reached != i64::MAX)
    }

    /// Returns a future that resolves after the thread's final write.
    pub fn writes_finished(&self) -> impl Future<Output = ()> + use<> {
        let mut compacted = self.0.compacted.subscribe();
        async move { drop(compacted.wait_for(|&reached| reached == i64::MAX).await) }
    }

    /// Reopens the backend, which rereads it from disk and verifies its content checksum. Returns
    /// the number of bytes read.
    ///
    /// # Errors
    /// Fails if the backend is corrupt. It is then quarantined, and the next commit rebuilds it.
    pub async fn verify(&self) -> Result<u64, backend::Error> {
        let (done, result) = oneshot::channel();
        self.0.requests.lock().verify = Some(done);
        self.0.wake.notify();
        // A dropped sender means that the thread has exited, so there is nothing to verify.
        result.await.unwrap_or(Ok(0))
    }

    /// Returns true if the thread has exited unexpectedly.
    pub fn has_exited(&self) -> bool {
        self.0.thread.lock().as_ref().is_some_and(WorkerLoop::is_finished)
    }

    /// Stops the thread without a final commit; the WAL has everything that the backend lacks. Does
    /// nothing if already closed. Blocks.
    pub fn abandon(&self) {
        let thread = self.0.thread.lock().take();
        if let Some(thread) = thread {
            let mut requests = self.0.requests.lock();
            (requests.close, requests.is_abandoned) = (true, true);
            drop(requests);
            self.0.wake.notify();
            if !thread.join() {
                tracing::warn!("the checkpoint thread panicked");
            }
        }
    }

    /// Runs a final commit and stops the thread.
    pub async fn close(&self) {
        let thread = self.0.thread.lock().take();
        self.0.requests.lock().close = true;
        self.0.wake.notify();
        if let Some(thread) = thread
            && !thread.join_async().await
        {
            tracing::warn!("the checkpoint thread could not be joined");
        }
    }
}

/// The state of the checkpoint thread.
struct Writer {
    live: Arc<LiveState>,
    /// `None` for an in-memory member, until the thread has opened it, and after a failure.
    backend: Option<Box<dyn Backend>>,
    /// `None` for an in-memory or embedded member, which never has a backend.
    reopen: Option<BackendOpener>,
    /// The destination of checkpointed records that are flushed from the heap. `None` for an
    /// in-memory or encrypted member.
    blob_store: Option<Arc<BlobStore>>,
    /// The last revision written to the backend. It may not be durable yet.
    written_revision: i64,
    /// True if the backend must be rebuilt, because its contents are not a prefix of the store's
    /// history.
    needs_rebuild: bool,
    /// The store's generation at the last commit.
    replacements: u64,
    /// Versions that compaction has dropped from memory but that are still in the backend.
    dropped: Vec<(Revision, bool)>,
    /// Total size of the `dropped` versions, as far as this process knows it.
    dropped_bytes: u64,
    /// Counts the durable steps that removed compacted versions from the backend, which stores the
    /// same number. These steps do not change the applied index, so only this counter distinguishes
    /// an older copy of the backend from the one that an index image describes.
    removals: u64,
    /// See [`BackendState::ahead_max`].
    ahead_max: Option<u64>,
    images: ImagePolicy,
    /// Blob files that are written but not installed yet, because the newest history is still read
    /// from the heap. Contiguous and in revision order.
    staged_files: VecDeque<BlobFile>,
    batch: WriteBatch,
    groups: DirtyGroups,
    /// Size of the heap records whose history was compacted before a flush. Those that are still
    /// live remain on the heap.
    survivor_bytes: u64,
    /// An open that was still in flight when shutdown began.
    pending_open: Option<Receiver<OpenResult>>,
    /// Start time of the running compaction, which may span several commits.
    compacting_since: Option<Duration>,
    /// The time at which the pending compaction started to wait for its hash.
    hash_awaited_since: Option<Duration>,
    /// Number of intervals until memory is released again.
    intervals_until_release: u32,
    /// The revision of a compaction that the previous process may have left unfinished. Cleared
    /// once that is known.
    unfinished_compaction: Option<i64>,
}

/// Returns the memory budget of the backend.
fn memory_budget_bytes() -> u64 {
    memory_budget::CHECKPOINT.bytes() as u64
}

/// Reads the removal counter from the backend.
fn read_removals(backend: &dyn Backend) -> Result<u64, backend::Error> {
    let stored = backend.get(&backend::meta_key(REMOVALS_KEY))?;
    Ok(stored.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// Writes the buffered record groups and `batch` to the backend, and then enforces its memory
/// budget.
fn write_buffered(
    backend: &mut dyn Backend,
    groups: &mut DirtyGroups,
    batch: &mut WriteBatch,
) -> Result<(), backend::Error> {
    groups.drain_into(batch);
    backend.write(batch)?;
    batch.clear();
    backend.trim_cache(memory_budget_bytes())
}

mod commit;
mod compaction;
mod flush;
mod image_policy;
mod load;
mod rebuild;
mod record_group;
mod reopen;
mod scheduler;
#[cfg(test)]
mod tests;
