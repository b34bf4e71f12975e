//! Bounds the threads that read data files for clients. Used by `proto::Loader` and by unsynced
//! watchers.
//!
//! tokio starts a thread for each job unless one is idle, and the allocator keeps about a megabyte
//! for each. A semaphore would not prevent that, because the task that a result wakes preempts the
//! low-priority thread before it becomes idle. A few jobs therefore drain a queue instead.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::base::member_scope::{self, MemberScope};
use crate::base::memory_budget;

/// A queue gets one thread for this much of the memory limit.
const LIMIT_BYTES_PER_THREAD: u64 = 64 << 20;
const THREADS_MAX: u64 = 16;

/// Each kind has its own queue, so that a get does not wait for thousands of resuming watchers.
#[derive(Clone, Copy)]
pub enum ReadKind {
    /// The records of a response.
    Records,
    /// A slice of history.
    History,
}

/// A member's reads of one kind. Each stream waits for at most one, which bounds their number.
pub(in crate::base) struct ReadQueue(Mutex<State>);

struct State {
    reads: VecDeque<Box<dyn Read>>,
    /// Invariant: positive while `reads` is not empty.
    workers: u64,
}

impl ReadQueue {
    pub const fn new() -> Self {
        Self(Mutex::new(State { reads: VecDeque::new(), workers: 0 }))
    }

    /// Returns true if the caller must start a worker.
    fn push(&self, read: Box<dyn Read>, workers_max: u64) -> bool {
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
    fn pop(&self) -> Option<Box<dyn Read>> {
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

trait Read: Send {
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

/// Drains a queue when dropped. A runtime that shuts down drops its jobs without running them, and
/// the reads of other runtimes must still complete.
struct Worker(MemberScope, ReadKind);

impl Drop for Worker {
    fn drop(&mut self) {
        while let Some(read) = self.0.read_queue(self.1).pop() {
            // A panic fails the member, and reaches the caller as a closed channel.
            drop(catch_unwind(AssertUnwindSafe(|| self.0.enter(|| member_scope::supervise(|| read.run())))));
        }
    }
}

/// Runs `work` on the blocking pool, after the member's earlier reads of this kind have started.
/// The receiver fails if `work` panics. Dropping it cancels work that has not started.
pub fn read<T: Send + 'static>(kind: ReadKind, work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    let (scope, read): (_, Box<dyn Read>) = (MemberScope::current(), Box::new((work, sender)));
    let workers_max = (memory_budget::limit_bytes() / LIMIT_BYTES_PER_THREAD).clamp(1, THREADS_MAX);
    if cfg!(feature = "simulation") {
        // Simulated members have no scope, so they would share a queue.
        drop(super::spawn(move || read.run()));
    } else if scope.read_queue(kind).push(read, workers_max) {
        let worker = Worker(scope, kind);
        drop(super::spawn(move || drop(worker)));
    }
    receiver
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;
    use std::thread;

    use futures_util::future::try_join_all;

    use super::*;

    #[tokio::test]
    async fn blocked_reads_take_no_more_threads_and_delay_no_other_kind() {
        member_scope::standalone(async {
            memory_budget::set_limit(LIMIT_BYTES_PER_THREAD);
            let (unblock, blocked) = oneshot::channel::<()>();
            let first = read(ReadKind::History, move || blocked.blocking_recv());
            let later: Vec<_> = (0..100).map(|_| read(ReadKind::History, || thread::current().id())).collect();
            let cancelled = Arc::new(());
            for held in std::iter::repeat_n(cancelled.clone(), 10_000) {
                drop(read(ReadKind::History, move || held));
            }
            assert!(Arc::strong_count(&cancelled) < 1000);
            assert_eq!(read(ReadKind::Records, || 7).await, Ok(7));
            unblock.send(()).unwrap();
            first.await.unwrap().unwrap();
            assert_eq!(try_join_all(later).await.unwrap().into_iter().collect::<HashSet<_>>().len(), 1);
        })
        .await;
    }

    #[tokio::test]
    async fn reads_complete_after_a_panic_and_without_their_runtime() {
        let stopped = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let handle = stopped.handle().clone();
        stopped.shutdown_background();
        member_scope::standalone(async {
            memory_budget::set_limit(LIMIT_BYTES_PER_THREAD);
            let orphaned = {
                let _entered = handle.enter();
                read(ReadKind::Records, || 1)
            };
            assert_eq!(orphaned.await, Ok(1));
            assert!(read::<()>(ReadKind::Records, || panic!("expected")).await.is_err());
            assert_eq!(read(ReadKind::Records, || 2).await, Ok(2));
            assert!(member_scope::failure().is_some());
        })
        .await;
    }
}
