//! Long-lived background workers, such as the WAL writer and the flusher. Each blocks on its own
//! thread. The `tasks` module has the same API for the simulation.

use std::future::{Ready, ready};
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::{Condvar, MutexGuard};

use crate::member_scope;

/// Handle to a running background loop.
pub struct WorkerLoop(JoinHandle<()>);

impl WorkerLoop {
    /// Runs `body` on a new thread called `name`. `body` must await nothing but a [`Notifier`].
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(name: &str, body: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        let run = move || body.now_or_never().expect("a worker only awaits notifiers, which block instead of yielding");
        member_scope::spawn_thread(name, run).map(Self)
    }

    /// Returns true if the loop has exited.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Blocks until the loop exits, unless called from the loop itself. Returns false if it
    /// panicked.
    pub fn join(self) -> bool {
        self.0.thread().id() == std::thread::current().id() || self.0.join().is_ok()
    }

    /// Like [`WorkerLoop::join`], for callers that must not block.
    pub async fn join_async(self) -> bool {
        super::spawn(move || self.join()).await.unwrap_or(false)
    }
}

/// Wakes a [`WorkerLoop`].
#[derive(Default)]
pub struct Notifier(Condvar);

impl Notifier {
    /// Wakes the loop if it is waiting. The caller must first update the condition under the mutex
    /// that the loop waits with.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    /// Releases `guard` and blocks until notified. The returned future is already complete; it
    /// yields false if `timeout` elapsed first.
    pub fn wait<T>(&self, mut guard: MutexGuard<'_, T>, timeout: Option<Duration>) -> Ready<bool> {
        match timeout {
            Some(timeout) => ready(!self.0.wait_for(&mut guard, timeout).timed_out()),
            None => {
                self.0.wait(&mut guard);
                ready(true)
            }
        }
    }

    /// Blocks for at most `timeout` from synchronous code. Returns true; the simulated version
    /// cannot pause and returns false.
    pub fn pause<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> bool {
        self.0.wait_for(guard, timeout);
        true
    }
}
