//! A member's threads held still, as a process that is stopped by a signal or swapped out for long stands still: its
//! sockets stay open, its timers run on, and it does nothing. For tests.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// While this lives, the threads stand still.
pub struct PauseGuard(Arc<Gate>);

#[derive(Default)]
struct Gate {
    // Guards whether the threads may go on; a lock, because whole threads wait for it.
    open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn wait(&self, timeout: Duration) {
        let mut open = self.open.lock();
        while !*open {
            if self.opened.wait_for(&mut open, timeout).timed_out() && !*open {
                tracing::error!("pause timed out; resuming the member");
                // For all threads, and for whoever asks.
                *open = true;
                self.opened.notify_all();
            }
        }
    }
}

impl PauseGuard {
    /// Stops the threads of these single-threaded runtimes; returns when each stands still. They go on after `at_most`, so that
    /// a test that forgets them does not hold them for ever.
    pub async fn start(handles: &[Handle], timeout: Duration) -> Self {
        let gate = Arc::new(Gate::default());
        let pause = Self(gate.clone());
        for handle in handles {
            let (blocked_sender, blocked) = oneshot::channel();
            let gate = gate.clone();
            drop(handle.spawn(async move {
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

    /// Whether it has lasted too long, and the threads go on.
    pub fn has_expired(&self) -> bool {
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
