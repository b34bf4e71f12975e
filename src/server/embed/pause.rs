//! Freezes a member's threads for `testing::Cluster::pause`. Like a process that is stopped by
//! SIGSTOP or swapped out, the member keeps its sockets open and does no work while time passes.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::task;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Keeps the threads blocked until it is dropped.
pub(crate) struct PauseGuard(Arc<Gate>);

#[derive(Default)]
struct Gate {
    // True once the threads may resume. A blocking lock is intended: it must stall whole threads.
    open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn wait(&self, timeout: Duration) {
        let mut open = self.open.lock();
        while !*open {
            if self.opened.wait_for(&mut open, timeout).timed_out() && !*open {
                tracing::error!("pause timed out; resuming the member");
                // Release the other threads too, and make `has_expired` return true.
                *open = true;
                self.opened.notify_all();
            }
        }
    }
}

impl PauseGuard {
    /// Blocks the threads of the given single-threaded runtimes, and returns once all are blocked.
    /// They resume after `timeout`, so that a test cannot block them forever.
    pub(crate) async fn start(handles: &[Handle], timeout: Duration) -> Self {
        let gate = Arc::new(Gate::default());
        let pause = Self(gate.clone());
        for handle in handles {
            let (blocked_sender, blocked) = oneshot::channel();
            let gate = gate.clone();
            drop(task::spawn_on(handle, async move {
                if blocked_sender.send(()).is_ok() {
                    gate.wait(timeout);
                }
            }));
            if blocked.await.is_err() {
                tracing::debug!("cannot pause a runtime that has shut down");
            }
        }
        pause
    }

    /// Returns true if the pause timed out and the threads have resumed.
    pub(crate) fn has_expired(&self) -> bool {
        *self.0.open.lock()
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        *self.0.open.lock() = true;
        self.0.opened.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::io_threads::RuntimeThread;

    #[tokio::test]
    async fn paused_runtime_runs_nothing_until_guard_is_dropped() {
        let worker = RuntimeThread::start("paused").unwrap();
        let pause = PauseGuard::start(&[worker.handle().clone()], Duration::from_secs(120)).await;
        let mut task = worker.handle().spawn(async { 7 });
        assert!(tokio::time::timeout(Duration::from_millis(20), &mut task).await.is_err());
        assert!(!pause.has_expired());
        drop(pause);
        assert_eq!(task.await.unwrap(), 7);
    }
}
