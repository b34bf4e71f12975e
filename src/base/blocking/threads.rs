//! Loops that wait for work all their life, such as the log's and the checkpoint's: each has a thread, which blocks. `tasks` has
//! the same for simulations.

use std::future::{Ready, ready};
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::{Condvar, MutexGuard};

/// A loop that runs.
pub struct WorkerLoop(JoinHandle<()>);

impl WorkerLoop {
    /// Starts a loop, which waits for nothing but [`Bell`]s; its thread gets the name.
    ///
    /// # Errors
    /// When there is no thread to be had.
    pub fn start(name: &str, body: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        let run = move || body.now_or_never().expect("a worker only awaits notifiers, which block instead of yielding");
        std::thread::Builder::new().name(name.to_owned()).spawn(run).map(Self)
    }

    /// Whether it has ended.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits for its end, unless it is the loop that calls this; `false` when it panicked.
    pub fn join(self) -> bool {
        self.0.thread().id() == std::thread::current().id() || self.0.join().is_ok()
    }

    /// As [`Loop::join`], for whoever must not block.
    pub async fn join_async(self) -> bool {
        super::spawn(move || self.join()).await.unwrap_or(false)
    }
}

/// Wakes a loop.
#[derive(Default)]
pub struct Notifier(Condvar);

impl Notifier {
    /// Wakes the loop if it waits. What it looks at was changed before, under the lock that it waits with.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    /// Lets go of the lock until somebody rings, but for no longer than `time`, if that is given; whether somebody did. Blocks
    /// before it returns.
    pub fn wait<T>(&self, mut guard: MutexGuard<'_, T>, timeout: Option<Duration>) -> Ready<bool> {
        match timeout {
            Some(timeout) => ready(!self.0.wait_for(&mut guard, timeout).timed_out()),
            None => {
                self.0.wait(&mut guard);
                ready(true)
            }
        }
    }

    /// Blocks a loop in the middle of its work, for no longer than `time`; `false` where that is not possible.
    pub fn pause<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> bool {
        self.0.wait_for(guard, timeout);
        true
    }
}
