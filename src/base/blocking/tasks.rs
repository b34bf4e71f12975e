//! Loops of a simulation, where all is one thread: the same code as on `threads` waits as tasks do.

use std::io;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// A loop that runs.
pub struct WorkerLoop(JoinHandle<()>);

impl WorkerLoop {
    /// Starts a loop.
    ///
    /// # Errors
    /// None.
    pub fn start(_name: &str, body: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        Ok(Self(tokio::spawn(body)))
    }

    /// Whether it has ended.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Lets it end with its runtime: nobody can wait for it here.
    pub fn join(self) -> bool {
        true
    }

    /// Waits for its end; `false` when it panicked.
    pub async fn join_async(self) -> bool {
        self.0.await.is_ok()
    }
}

/// Wakes a loop.
#[derive(Default)]
pub struct Notifier(Notify);

impl Notifier {
    /// Wakes the loop if it waits, or when it does next.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    /// Lets go of the lock until somebody rings, but for no longer than `time`, if that is given; whether somebody did.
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

    /// Does nothing: while a loop is in the middle of its work nobody else can run.
    pub fn pause<T>(&self, _guard: &mut MutexGuard<'_, T>, _timeout: Duration) -> bool {
        false
    }
}
