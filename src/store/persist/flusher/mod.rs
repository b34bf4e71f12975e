//! The flusher: the thread that writes a running member's data files and manifests, and carries out
//! compactions. No request waits for it, except in a write stall. This file is its handle,
//! `worker` is its loop, and each other module is one of its jobs.
//!
//! A failure loses nothing, because the WAL has everything that the manifest lacks. The job is
//! retried, and [`WriteFailures`] tells when the member must give up.

mod collection;
mod commit;
mod compaction;
mod directory_check;
mod repair;
mod worker;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking::{Notifier, WorkerLoop};
use kelson_base::config::CompactionPauses;
use kelson_base::pending_io::PendingIo;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::LiveState;
use super::index::Index;
use super::snapshot::Snapshots;
use super::write_failures::WriteFailures;
use crate::storage::data_file::DataFiles;
use crate::storage::disk_space::DiskSpace;

/// Published as the compacted revision when the thread exits.
const EXITED: i64 = i64::MAX;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A shared handle to the flusher.
#[derive(Clone)]
pub struct Flusher(Arc<Shared>);

struct Shared {
    snapshots: Snapshots,
    /// Written by [`Flusher::close`].
    index: Option<Index>,
    pauses: Option<CompactionPauses>,
    pending_io: PendingIo,
    // Held only briefly.
    requests: Mutex<Requests>,
    wake: Notifier,
    /// The revision up to which compacted versions have been dropped.
    compacted: watch::Sender<i64>,
    failures: WriteFailures,
    thread: Mutex<Option<WorkerLoop>>,
}

/// The parts of a member on which the jobs work.
struct Context {
    shared: Arc<Shared>,
    live: Arc<LiveState>,
    disk_space: Arc<DiskSpace>,
}

impl Context {
    fn dir(&self) -> &Arc<DataFiles> {
        self.shared.snapshots.dir()
    }
}

type Waiter = oneshot::Sender<io::Result<()>>;

#[derive(Default)]
struct Requests {
    has_work: bool,
    /// `Some(true)` if the thread must exit after a final commit, and `Some(false)` if without one.
    close: Option<bool>,
    commits: Vec<Waiter>,
    defragmentations: Vec<Waiter>,
}

impl Flusher {
    /// Creates the flusher of `snapshots`. `pauses` are the pauses between compaction batches.
    pub fn new(snapshots: Snapshots, index: Option<Index>, pauses: Option<CompactionPauses>) -> Self {
        Self(Arc::new(Shared {
            snapshots,
            index,
            pauses,
            pending_io: PendingIo::default(),
            requests: Mutex::default(),
            wake: Notifier::default(),
            compacted: watch::Sender::default(),
            failures: WriteFailures::default(),
            thread: Mutex::default(),
        }))
    }

    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(&self, live: Arc<LiveState>, disk_space: Arc<DiskSpace>) -> io::Result<()> {
        let worker = worker::Worker::new(Context { shared: self.0.clone(), live, disk_space });
        *self.0.thread.lock() = Some(WorkerLoop::start("flusher", worker.run())?);
        Ok(())
    }

    /// Returns true if the start has found an on-disk index that it could not read.
    pub fn has_index_failed(&self) -> bool {
        self.0.index.as_ref().is_some_and(Index::has_failed)
    }

    /// Returns the disk operations of the thread.
    pub fn pending_io(&self) -> &PendingIo {
        &self.0.pending_io
    }

    /// Returns the error of the last attempt to write, if it failed.
    pub fn last_error(&self) -> Option<String> {
        self.0.failures.message()
    }

    /// Returns the member's failing writes.
    pub fn failures(&self) -> &WriteFailures {
        &self.0.failures
    }

    /// Returns the revision up to which compacted versions have been dropped.
    pub fn compacted_revision(&self) -> i64 {
        *self.0.compacted.borrow()
    }

    /// Makes the thread look for work now.
    pub fn wake(&self) {
        self.request(|_| ());
    }

    fn request(&self, add: impl FnOnce(&mut Requests)) {
        let mut requests = self.0.requests.lock();
        if requests.close.is_none() {
            add(&mut requests);
            requests.has_work = true;
            drop(requests);
            self.0.wake.notify();
        }
    }

    async fn wait_for(&self, queue: fn(&mut Requests) -> &mut Vec<Waiter>) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.request(|requests| {
            queue(requests).retain(|waiter| !waiter.is_closed());
            queue(requests).push(done);
        });
        result.await.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::Interrupted, "the member is stopping")))
    }

    /// Commits a manifest that covers every entry applied before this call.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`io::ErrorKind::Interrupted`] if the member is stopping.
    pub async fn commit(&self) -> io::Result<()> {
        self.wait_for(|requests| &mut requests.commits).await
    }

    /// Removes every compacted record from the data files. The work continues if the future is
    /// dropped.
    ///
    /// # Errors
    /// See [`Flusher::commit`].
    pub async fn defragment(&self) -> io::Result<()> {
        self.wait_for(|requests| &mut requests.defragmentations).await
    }

    /// Waits until the compaction at `revision` has dropped its versions. Returns false if the
    /// thread exits first.
    pub async fn compaction_done(&self, revision: i64) -> bool {
        let mut compacted = self.0.compacted.subscribe();
        self.wake();
        compacted.wait_for(|&reached| reached >= revision).await.is_ok_and(|reached| *reached != EXITED)
    }

    /// Returns true if the thread has exited unexpectedly.
    pub fn has_exited(&self) -> bool {
        self.0.thread.lock().as_ref().is_some_and(WorkerLoop::is_finished)
    }

    /// Stops the thread without a final commit. Does nothing if already closed. Blocks.
    pub fn abandon(&self) {
        if self.signal_close(false).is_some_and(|thread| !thread.join()) {
            tracing::warn!("the flusher panicked");
        }
    }

    /// Commits a final manifest, so that the next start replays nothing, writes the index, and stops the thread.
    pub async fn close(&self) {
        if let Some(thread) = self.signal_close(true)
            && !thread.join_async().await
        {
            tracing::warn!("the flusher could not be joined");
        }
    }

    fn signal_close(&self, commits: bool) -> Option<WorkerLoop> {
        let thread = self.0.thread.lock().take();
        self.request(|requests| requests.close = Some(commits));
        thread
    }
}
