//! Detects that the thread opening sled is deadlocked, long before the open timeout expires.
//!
//! sled flushes during open. If that flush fails, sled swallows the error, and the next flush waits
//! for it forever. A power failure can cause this, because a torn page also destroys the small,
//! already durable leaves that share it. No API reports the hang, and the timeout must be long
//! enough for slow disks.
//!
//! `/proc` tells the cases apart. A slow thread is running, or is waiting for the disk or the
//! `sync` command. A hung thread is blocked on a futex, as are all the threads it spawned. If the
//! kernel does not expose this information, only the timeout applies.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::base::os::thread::Thread;

/// Interval between calls to [`HangDetector::poll_hung`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive polls without activity after which the thread counts as hung.
const IDLE_POLLS_MAX: u32 = 20;

/// Monitors one thread by polling `/proc`.
#[derive(Default)]
pub struct HangDetector {
    thread: Arc<OnceLock<Thread>>,
    /// The thread's `voluntary_ctxt_switches` status line at the last poll.
    context_switches: Option<String>,
    idle_polls: u32,
}

impl HangDetector {
    /// Returns a closure that the monitored thread must call to register itself.
    pub fn registration(&self) -> impl FnOnce() + Send + use<> {
        let thread = self.thread.clone();
        move || {
            thread.get_or_init(Thread::current);
        }
    }

    /// Samples the thread. Returns true once it has stayed blocked for [`IDLE_POLLS_MAX`] polls.
    pub fn poll_hung(&mut self) -> bool {
        let context_switches = self.thread.get().and_then(Thread::context_switches_if_blocked);
        self.idle_polls = if context_switches.is_some() && context_switches == self.context_switches {
            self.idle_polls + 1
        } else {
            0
        };
        self.context_switches = context_switches;
        self.idle_polls >= IDLE_POLLS_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::thread;

    use super::*;

    /// Runs `work` on a thread until its channel closes. Returns true if any poll reported a hang.
    fn is_reported_hung(name: &str, work: fn(&std::sync::mpsc::Receiver<()>)) -> bool {
        let (mut detector, (stop_tx, stop_rx)) = (HangDetector::default(), sync_channel(0));
        let register = detector.registration();
        let worker = thread::Builder::new().name(name.to_owned()).spawn(move || {
            register();
            work(&stop_rx);
        });
        let is_hung = (0..IDLE_POLLS_MAX * 10).any(|_| {
            thread::sleep(Duration::from_millis(2));
            detector.poll_hung()
        });
        drop(stop_tx);
        worker.unwrap().join().unwrap();
        is_hung
    }

    #[test]
    fn sleeping_or_waiting_for_busy_worker_is_not_a_hang() {
        use std::sync::mpsc::TryRecvError::Empty;
        assert!(!is_reported_hung("pauses", |stop_rx| {
            while stop_rx.try_recv() == Err(Empty) {
                thread::sleep(Duration::from_millis(200));
            }
        }));
        assert!(!is_reported_hung("has a worker", |stop_rx| {
            let done = OnceLock::new();
            thread::scope(|scope| {
                scope.spawn(|| {
                    while done.get().is_none() {
                        std::hint::spin_loop();
                    }
                });
                done.get_or_init(|| stop_rx.recv());
            });
        }));
    }
}
