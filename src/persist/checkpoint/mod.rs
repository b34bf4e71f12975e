//! The checkpoint behind the log: a background thread that writes every revision to the engine once, in order, and
//! drops what compaction has passed.
//!
//! Never on a request's path. What the engine holds is the state at an *applied index* (last applied entry, revision, leases,
//! alarms, members), written in the same atomic batch as the last revision up to it; revisions behind it
//! may be there already and are ignored by [`load()`], for replaying the log writes the same ones again.
//!
//! Order of a round: capture applied index and meta of one instant, write the backlog of revisions and the applied index;
//! flush; only then drop what lies behind the compacted revision that is now durable, from memory and then from the engine.
//! So the engine never misses a record that its own durable applied index does not know to be compacted. It is rid of them
//! in steps that are durable by themselves: a member that never lives long would otherwise read more at each start, and get
//! to less.
//!
//! An engine that holds nothing yet, or a state that the present one does not continue (a snapshot was installed), is
//! *rebuilt*: first its applied index is taken away, then it is brought record by record to what a view holds, then it gets
//! that view's applied index. Batches become durable in order, so after a crash in between it either has its old applied
//! index with all of the old records, or none and counts as empty; either way the snapshot file, durable before, has what it
//! lacks.
//!
//! Long records that come in numbers are written once: into files which the engine keeps, and from which the state reads them
//! when they are put away.
//!
//! A round that fails costs nobody anything but the log, which is kept: the engine is opened anew, or an empty one in its
//! place, while the member serves, and the next round goes on with what that holds.
//!
//! Here is what others ask of the thread, and what it works with. When it makes a round stands in `turns`, and the round in `round`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch as channel};

use super::applied_state::DurablePosition;
use super::index_image::{BackendState, ImageOrigin};
use crate::base::blocking::{BACKGROUND_NICE, Notifier, WorkerLoop, lower_priority};
use crate::base::memory_budget;
use crate::config::CompactionPauses;
use crate::raft::applier::Applier;
use crate::state::{BlobFile, Revision, Store};
use crate::storage::backend::{self, Backend, WriteBatch};
use crate::storage::blob_store::{BlobHandle, BlobStore};
use crate::storage::wal::Wal;

use self::image_policy::ImagePolicy;
pub use self::image_policy::extra_shutdown_time;
pub use self::load::{applied_state, load};
use self::record_group::DirtyGroups;

/// A round is made at least this often while there is much to write.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// An engine batch holds about this much.
const CHUNK_BYTES: usize = 4 << 20;

/// No data key has this id but by a chance of 2^-64, and then nothing is worse than a line in the log.
const KEY_UNKNOWN: u64 = u64::MAX;

const APPLIED_STATE_KEY: &str = "mark";
const META_KEY: &str = "state";
/// Holds [`Writer::removals`] as u64le. A backend without the key has the counter 0.
const REMOVALS_KEY: &str = "removals";

/// Opens the engine for the first time, or again after it failed; it may come back empty. Given `true`, it does if its values
/// are not encrypted as they should be.
pub type BackendOpener = Box<dyn FnMut(bool) -> Result<Box<dyn Backend>, backend::Error> + Send>;

/// An engine that was opened, and the way to open it again.
type OpenResult = (BackendOpener, Result<Box<dyn Backend>, backend::Error>);

/// The thread and what others ask of it. Clones share it.
#[derive(Clone)]
pub struct Checkpoint(Arc<Inner>);

struct Inner {
    // Guards requests to the thread; held for a moment.
    requests: Mutex<Requests>,
    /// The thread waits here for requests.
    wake: Notifier,
    /// Index that the engine holds durably.
    index: AtomicU64,
    /// Revision that the engine holds durably.
    revision: AtomicI64,
    /// Revision up to which compaction has reclaimed space.
    compacted: channel::Sender<i64>,
    /// The last entry in the index image; `u64::MAX` if the WAL is not retained for one.
    image_index: AtomicU64,
    /// The last entry in the newest snapshot. An older image is replaced.
    snapshot_index: AtomicU64,
    size_on_disk: AtomicU64,
    /// The data key of the engine; `KEY_UNKNOWN` while there is none.
    key: AtomicU64,
    /// Whether an outdated engine may be replaced.
    may_rekey: AtomicBool,
    /// Whether the engine is all that the disk has of the state, and is not to be emptied now.
    is_sole_copy: AtomicBool,
    /// Where the thread puts records from the heap, if it does.
    blob_store: Option<Arc<BlobStore>>,
    /// Whether records there are not what was applied.
    is_corrupt: AtomicBool,
    /// What the engine holds in memory.
    memory_bytes: AtomicU64,
    // Guards why the last round failed, if it did.
    last_error: Mutex<Option<String>>,
    /// Rounds that failed.
    failures: AtomicU64,
    thread: Mutex<Option<WorkerLoop>>,
    /// Taken by the thread when it starts.
    init: Mutex<Option<WriterInit>>,
    observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    clock: crate::base::clock::Clock,
    pauses: Option<CompactionPauses>,
}

/// The engine and the way to it; without a way this is a member in memory.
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
    /// There is to be no last round.
    is_abandoned: bool,
    flush_waiters: Vec<oneshot::Sender<bool>>,
    /// Who wants to know whether the disk still has everything.
    verify: Option<oneshot::Sender<Result<u64, backend::Error>>>,
}

impl Checkpoint {
    /// A checkpoint on `engine`; `None` lets the thread open it first, so that a new member need not wait for that.
    /// `durable` is what the engine holds, whatever the state holds already. The thread starts with [`Checkpoint::attach`].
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

    /// No engine: the thread does compaction alone.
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
        // Else it is known after the first round.
        let size = init.backend.as_ref().and_then(|backend| backend.size_on_disk().ok()).unwrap_or(0);
        Self(Arc::new(Inner {
            key: AtomicU64::new(key),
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

    /// The same, with pauses in its compactions.
    ///
    /// # Panics
    /// When it is in use already.
    #[must_use]
    pub fn with_pauses(mut self, pauses: Option<CompactionPauses>) -> Self {
        Arc::get_mut(&mut self.0).expect("the checkpoint is not shared yet").pauses = pauses;
        self
    }

    /// The same, and it writes periodic index images. `origin` is the image from which the member
    /// starts, if any.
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

    /// Starts the thread over the state that apply writes.
    pub fn attach(&self, applier: Arc<Applier>) {
        let Some(mut writer) = self.0.take_writer(applier) else { return };
        if let Some(blob_store) = &writer.blob_store {
            blob_store.update_read_ahead();
        }
        let inner = self.0.clone();
        let run = async move {
            // What it has not written yet is in memory and in the log: nobody waits for it.
            lower_priority(BACKGROUND_NICE);
            inner.run(&mut writer).await;
        };
        let running = WorkerLoop::start("checkpoint", run);
        *self.0.thread.lock() = Some(running.expect("cannot spawn the checkpoint thread"));
    }

    /// Index of the last entry that the engine holds durably.
    pub fn index(&self) -> u64 {
        self.0.index.load(Ordering::Acquire)
    }

    /// The last entry that the WAL may lose without invalidating the index image. An image that is
    /// older than `snapshot_index` is replaced or deleted at the thread's next poll.
    pub fn image_index(&self, snapshot_index: u64) -> u64 {
        self.0.snapshot_index.store(snapshot_index, Ordering::Release);
        self.0.image_index.load(Ordering::Acquire)
    }

    /// Bytes of the engine's files at the last round.
    pub fn size_on_disk(&self) -> u64 {
        self.0.size_on_disk.load(Ordering::Relaxed)
    }

    /// Whether all that it has on the disk is encrypted with this data key, or in clear if that is 0.
    pub fn uses_key(&self, id: u64) -> bool {
        self.0.key.load(Ordering::Acquire) == id
    }

    /// Lets an engine whose values are not encrypted as they should be make room for a new one, or not. A snapshot has to hold
    /// everything for as long as that takes.
    pub fn allow_rekey(&self, may_rekey: bool) {
        self.0.may_rekey.store(may_rekey, Ordering::Release);
    }

    /// Says whether a snapshot has yet to be written that would hold what the engine does.
    pub fn set_sole_copy(&self, is_sole_copy: bool) {
        self.0.is_sole_copy.store(is_sole_copy, Ordering::Release);
    }

    /// Whether what is durable leaves the heap, as it does where there is a disk and nothing on it is encrypted.
    pub fn has_blob_store(&self) -> bool {
        self.0.blob_store.is_some()
    }

    /// Where records lie that have left the heap; `None` in memory.
    pub fn blob_store(&self) -> Option<Arc<BlobStore>> {
        self.0.blob_store.clone()
    }

    /// The files from which the state reads what has left the heap.
    pub fn live_blob_files(&self) -> Vec<BlobHandle> {
        self.0.blob_store.as_ref().map_or_else(Vec::new, |blob_store| blob_store.handles())
    }

    /// Lets nothing more be made of the state, for the disk has damaged such a file. The member is to end: snapshot and log have
    /// everything for the next start.
    pub fn mark_corrupt(&self) {
        self.0.is_corrupt.store(true, Ordering::Release);
    }

    /// Whether that was said, or found out here.
    pub fn is_corrupt(&self) -> bool {
        self.0.is_corrupt.load(Ordering::Acquire)
    }

    /// About what the engine holds in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.0.memory_bytes.load(Ordering::Relaxed)
    }

    /// Why the last round failed, if it did.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().clone()
    }

    /// Rounds that failed since the start.
    pub fn failures(&self) -> u64 {
        self.0.failures.load(Ordering::Relaxed)
    }

    /// Waits for a round that began after this call; `false` when it failed, rests after a failure, or the thread has ended.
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

    /// Starts a round soon: there is something to compact.
    pub fn request_commit(&self) {
        self.0.requests.lock().commit_soon = true;
        self.0.wake.notify();
    }

    /// Returns `true` once the space behind compaction `revision` is reclaimed, `false` when the thread ended before.
    pub async fn compaction_done(&self, revision: i64) -> bool {
        let mut compacted = self.0.compacted.subscribe();
        self.request_commit();
        // The thread says at its end that it reached the largest revision there is.
        compacted.wait_for(|&reached| reached >= revision).await.is_ok_and(|reached| *reached != i64::MAX)
    }

    /// Resolves when the thread has written the last that it will.
    pub fn writes_finished(&self) -> impl Future<Output = ()> + use<> {
        let mut compacted = self.0.compacted.subscribe();
        async move { drop(compacted.wait_for(|&reached| reached == i64::MAX).await) }
    }

    /// Has the engine opened anew, by which all of it is read from the disk and counted; returns how many bytes that were.
    /// One that is damaged is set aside, and the next round rebuilds it.
    ///
    /// # Errors
    /// The damage.
    pub async fn verify(&self) -> Result<u64, backend::Error> {
        let (done, result) = oneshot::channel();
        self.0.requests.lock().verify = Some(done);
        self.0.wake.notify();
        // Without an answer the thread has ended, and nothing is to be read any more.
        result.await.unwrap_or(Ok(0))
    }

    /// Whether the thread has ended though nobody asked it to.
    pub fn has_exited(&self) -> bool {
        self.0.thread.lock().as_ref().is_some_and(WorkerLoop::is_finished)
    }

    /// Ends the thread without a last round, unless it was closed before: what the engine does not have is in the log. Blocks.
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

    /// A last round, then the end of the thread.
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

/// The thread's own: the engine and what it still has to do.
struct Writer {
    applier: Arc<Applier>,
    /// `None` in memory, before the first round of a new member, and after a failure.
    backend: Option<Box<dyn Backend>>,
    /// `None` in memory: there is no engine by choice, and nothing is lost by that.
    reopen: Option<BackendOpener>,
    /// Where records lie that are in the engine, so that they need no memory. `None` in memory.
    blob_store: Option<Arc<BlobStore>>,
    /// Last revision written to the engine, durable or not.
    written_revision: i64,
    /// The engine must be brought to the state as a whole, for what it holds is not a beginning of it.
    needs_rebuild: bool,
    /// How often the state had been replaced when the engine last followed it.
    replacements: u64,
    /// Dropped from memory by compaction, still in the engine.
    dropped: Vec<(Revision, bool)>,
    /// What they were long, as far as this process has seen them.
    dropped_bytes: u64,
    /// Counts the durable steps that removed compacted versions from the engine, which stores the
    /// same number. These steps do not change the applied index, so only this counter tells an
    /// older copy of the engine from the one that an index image describes.
    removals: u64,
    /// See [`Backend::ahead_max`].
    ahead_max: Option<u64>,
    images: ImagePolicy,
    /// Volumes with what is still read from the heap, where the newest history stays; in order, and without gaps.
    staged_files: VecDeque<BlobFile>,
    batch: WriteBatch,
    groups: DirtyGroups,
    /// Bytes of records whose history was compacted while they lay on the heap, where those that are still used are yet.
    survivor_bytes: u64,
    /// The engine, where the member was to end while it was being opened.
    pending_open: Option<Receiver<OpenResult>>,
    /// When the compaction under way began, which may take several rounds.
    compacting_since: Option<Duration>,
    /// When the compaction that is due first had to wait for a hash.
    hash_awaited_since: Option<Duration>,
    /// Intervals until memory is given back again.
    intervals_until_release: u32,
    /// The compaction that an earlier process may have left half done, until that is known.
    unfinished_compaction: Option<i64>,
}

/// What the engine may hold in memory.
fn memory_budget_bytes() -> u64 {
    memory_budget::CHECKPOINT.bytes() as u64
}

/// The removal counter that an engine stores.
fn read_removals(backend: &dyn Backend) -> Result<u64, backend::Error> {
    let stored = backend.get(&backend::meta_key(REMOVALS_KEY))?;
    Ok(stored.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// Hands the engine what has gathered for it.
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
