//! Tracks the disk operation that a worker thread has in progress, so that the hang monitor
//! (`raft::guards::hang_monitor`) can see one that never finishes.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::blocking;
use super::task::Task;

thread_local! {
    static ATTACHED: RefCell<Option<PendingIo>> = const { RefCell::new(None) };
}

/// The operations of one worker. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PendingIo(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    started: AtomicU64,
    finished: AtomicU64,
}

/// An operation that is in progress until this is dropped. Operations may nest.
#[must_use]
pub struct Operation(PendingIo);

impl PendingIo {
    /// Makes [`begin`] on the calling thread report here.
    pub fn attach_thread(&self) {
        ATTACHED.set(Some(self.clone()));
    }

    /// Runs `work` with the calling thread attached.
    pub fn track<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = ATTACHED.replace(Some(self.clone()));
        let output = work();
        ATTACHED.set(outer);
        output
    }

    /// Like [`PendingIo::track`], on the blocking pool.
    pub fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        let pending = self.clone();
        blocking::spawn(move || pending.track(work))
    }

    /// Starts an operation.
    pub fn begin(&self) -> Operation {
        self.0.started.fetch_add(1, Relaxed);
        Operation(self.clone())
    }

    /// Returns `None` if the worker is idle, and otherwise a number that changes whenever an
    /// operation finishes.
    pub fn position(&self) -> Option<u64> {
        Some(self.0.finished.load(Relaxed)).filter(|finished| *finished < self.0.started.load(Relaxed))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.0.0.finished.fetch_add(1, Relaxed);
    }
}

/// Starts an operation of the calling thread's worker, if it has one.
pub fn begin() -> Option<Operation> {
    ATTACHED.try_with(|attached| attached.borrow().as_ref().map(PendingIo::begin)).ok()?
}
