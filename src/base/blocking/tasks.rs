//! Background workers for the single-threaded simulation. Has the API of the `threads` module, but
//! runs each worker as a task.

use std::io;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::sync::Notify;

use crate::task::{self, Task};

/// Handle to a running background loop.
pub struct WorkerLoop(Task<()>);

impl WorkerLoop {
    /// Spawns `body` as a task.
    ///
    /// # Errors
    /// Never fails.
    pub fn start(_name: &str, body: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        Ok(Self(task::spawn(body)))
    }

    /// Returns true if the loop has exited.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Detaches the task, because a simulation cannot block. The task stops with its runtime.
    pub fn join(self) -> bool {
        true
    }

    /// Waits for the loop to exit. Returns false if it panicked.
    pub async fn join_async(self) -> bool {
        self.0.await.is_ok()
    }
}

/// Wakes a [`WorkerLoop`].
#[derive(Default)]
pub struct Notifier(Notify);

impl Notifier {
    /// Wakes the loop, or makes its next wait return immediately.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    /// Releases `guard` and waits for a notification. Resolves to false if `timeout` elapses first.
    pub fn wait<'b, T>(
        &'b self,
        guard: MutexGuard<'_, T>,
        timeout: Option<Duration>,
    ) -> impl Future<Output = bool> + Send + use<'b, T> {
        drop(guard);
        async move {
            match timeout {
                Some(timeout) => tokio::time::timeout(timeout, self.0.notified()).await.is_ok(),
                None => {
                    self.0.notified().await;
                    true
                }
            }
        }
    }

    /// Returns false without pausing, because nothing else can run until the loop yields.
    pub fn pause<T>(&self, _guard: &mut MutexGuard<'_, T>, _timeout: Duration) -> bool {
        false
    }
}
