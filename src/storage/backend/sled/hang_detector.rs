//! Whether the thread that opens sled waits for what never comes.
//!
//! sled flushes while it opens, hides the error when that fails, and waits for the end of that flush in the next one. A power cut is enough for
//! it: garbage of one page takes small leaves with it that were durable. No call says so, and a deadline has to be long enough for slow disks. But
//! the kernel says what a thread waits for: one that is slow runs, or waits for the disk or for the program `sync`, and this one for another
//! thread, of which none does anything. Where the kernel does not tell, the deadline is left.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Between two looks.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Looks in a row at which nothing has happened.
const IDLE_POLLS_MAX: u32 = 20;
const TASK_DIR: &str = "/proc/self/task";

/// Looks at one thread, again and again.
#[derive(Default)]
pub struct HangDetector {
    thread: Arc<OnceLock<PathBuf>>,
    /// How often it had slept at the last look, as the kernel writes it.
    context_switches: Option<String>,
    idle_polls: u32,
}

impl HangDetector {
    /// To be called by the thread that is looked at.
    pub fn registration(&self) -> impl FnOnce() + Send + use<> {
        let thread = self.thread.clone();
        move || {
            thread.get_or_init(|| Path::new(TASK_DIR).join(rustix::thread::gettid().as_raw_nonzero().to_string()));
        }
    }

    /// Looks once more; whether the thread has been waiting for nothing at so many looks that it will for ever.
    pub fn poll_hung(&mut self) -> bool {
        let context_switches = self.thread.get().and_then(|thread| context_switches_if_blocked(thread));
        self.idle_polls = if context_switches.is_some() && context_switches == self.context_switches {
            self.idle_polls + 1
        } else {
            0
        };
        self.context_switches = context_switches;
        self.idle_polls >= IDLE_POLLS_MAX
    }
}

/// How often a thread has slept, if it waits for another one now, and so do all that it has started: those have its name.
fn context_switches_if_blocked(thread: &Path) -> Option<String> {
    let status = |thread: &Path| fs::read_to_string(thread.join("status")).ok();
    let line = |status: &str, name: &str| Some(status.lines().find(|line| line.starts_with(name))?.to_owned());
    let thread_status = status(thread).filter(|_| is_blocked_on_futex(thread))?;
    let threads = fs::read_dir(TASK_DIR).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let name = line(&thread_status, "Name:");
    let mut same_name = threads.filter(|other| status(other).is_some_and(|other| line(&other, "Name:") == name));
    same_name.all(|other| is_blocked_on_futex(&other)).then(|| line(&thread_status, "voluntary_ctxt_switches:"))?
}

fn is_blocked_on_futex(thread: &Path) -> bool {
    fs::read_to_string(thread.join("wchan")).is_ok_and(|function| function.contains("futex"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::thread;

    use super::*;

    /// Whether it is taken for stalled, at any of many looks, while it does this until it is told to end.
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
