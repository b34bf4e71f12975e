//! A member's queued reads of data files. `member_scope` owns the queues, and `file_reads` drains them.

use std::collections::VecDeque;
use std::fmt;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Each kind has its own queue, so that a get does not wait for thousands of resuming watchers.
#[derive(Clone, Copy)]
pub enum ReadKind {
    /// The records of a response.
    Records,
    /// A slice of history.
    History,
}

/// A member's reads of one kind. Each stream waits for at most one, which bounds their number.
pub(super) struct ReadQueue(Mutex<State>);

struct State {
    reads: VecDeque<Box<dyn Read>>,
    /// Invariant: positive while `reads` is not empty.
    workers: u64,
}

impl ReadQueue {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(State { reads: VecDeque::new(), workers: 0 }))
    }

    /// Returns true if the caller must start a worker.
    pub(crate) fn push(&self, read: Box<dyn Read>, workers_max: u64) -> bool {
        let State { reads, workers } = &mut *self.0.lock();
        if reads.len() == reads.capacity() {
            // Cancelled requests would otherwise accumulate while the disk hangs.
            reads.retain(|read| !read.is_cancelled());
            reads.reserve(reads.len());
        }
        reads.push_back(read);
        let needs_worker = *workers < workers_max;
        *workers += u64::from(needs_worker);
        needs_worker
    }

    /// The calling worker must exit after `None`.
    pub(crate) fn pop(&self) -> Option<Box<dyn Read>> {
        let mut state = self.0.lock();
        let read = state.reads.pop_front();
        state.workers -= u64::from(read.is_none());
        read
    }
}

impl fmt::Debug for ReadQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadQueue").finish_non_exhaustive()
    }
}

pub(super) trait Read: Send {
    fn is_cancelled(&self) -> bool;
    fn run(self: Box<Self>);
}

impl<T: Send, F: FnOnce() -> T + Send> Read for (F, oneshot::Sender<T>) {
    fn is_cancelled(&self) -> bool {
        self.1.is_closed()
    }

    fn run(self: Box<Self>) {
        let (work, sender) = *self;
        if !sender.is_closed() {
            // The caller may stop waiting meanwhile.
            drop(sender.send(work()));
        }
    }
}
