//! Bounds the threads that read data files for clients. Used by `proto::load_records` and by
//! watchers.
//!
//! tokio starts a thread for each job unless one is idle, and the allocator keeps about a megabyte
//! for each. A semaphore would not prevent that, because the task that a result wakes preempts the
//! worker's thread before it becomes idle. A few jobs therefore drain a queue instead.

use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::oneshot;

use super::member_scope::{self, MemberScope};
use super::read_queue::Read;
pub use super::read_queue::ReadKind;
use super::{blocking, memory_budget};

/// A queue gets one thread for this much of the memory limit.
const LIMIT_BYTES_PER_THREAD: u64 = 64 << 20;
const THREADS_MAX: u64 = 16;

/// Returns the number of threads that may drain a queue.
fn workers_max(kind: ReadKind) -> u64 {
    let cores = blocking::cores() as u64;
    let useful = match kind {
        // These threads also wait for the disk, but are all busy if the files are cached.
        ReadKind::Records => THREADS_MAX.min(2 * cores),
        // Decoding history keeps a thread busy, so more of them would only take time from Raft.
        ReadKind::History => THREADS_MAX.min(cores),
    };
    (memory_budget::limit_bytes() / LIMIT_BYTES_PER_THREAD).clamp(1, useful)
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
    if cfg!(feature = "simulation") {
        // Simulated members have no scope, so they would share a queue.
        drop(blocking::spawn(move || read.run()));
    } else if scope.read_queue(kind).push(read, workers_max(kind)) {
        let worker = Worker(scope, kind);
        drop(blocking::spawn(move || drop(worker)));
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
    async fn cores_limit_the_threads() {
        member_scope::standalone(async {
            memory_budget::set_limit(LIMIT_BYTES_PER_THREAD * THREADS_MAX);
            let cores = blocking::cores() as u64;
            assert_eq!(workers_max(ReadKind::History), cores.min(THREADS_MAX));
            assert_eq!(workers_max(ReadKind::Records), THREADS_MAX.min(2 * cores));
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
