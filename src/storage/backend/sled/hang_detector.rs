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
pub const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Looks in a row at which nothing has happened.
const LOOKS_MAX: u32 = 20;
const THREADS: &str = "/proc/self/task";

/// Looks at one thread, again and again.
#[derive(Default)]
pub struct Stall {
    thread: Arc<OnceLock<PathBuf>>,
    /// How often it had slept at the last look, as the kernel writes it.
    sleeps: Option<String>,
    looks: u32,
}

impl Stall {
    /// To be called by the thread that is looked at.
    pub fn introduction(&self) -> impl FnOnce() + Send + use<> {
        let thread = self.thread.clone();
        move || {
            thread.get_or_init(|| Path::new(THREADS).join(rustix::thread::gettid().as_raw_nonzero().to_string()));
        }
    }

    /// Looks once more; whether the thread has been waiting for nothing at so many looks that it will for ever.
    pub fn is_for_good(&mut self) -> bool {
        let sleeps = self.thread.get().and_then(|thread| sleeps_in_vain(thread));
        self.looks = if sleeps.is_some() && sleeps == self.sleeps { self.looks + 1 } else { 0 };
        self.sleeps = sleeps;
        self.looks >= LOOKS_MAX
    }
}

/// How often a thread has slept, if it waits for another one now, and so do all that it has started: those have its name.
fn sleeps_in_vain(thread: &Path) -> Option<String> {
    let status = |thread: &Path| fs::read_to_string(thread.join("status")).ok();
    let line = |status: &str, name: &str| Some(status.lines().find(|line| line.starts_with(name))?.to_owned());
    let own = status(thread).filter(|_| waits_for_a_thread(thread))?;
    let all = fs::read_dir(THREADS).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let name = line(&own, "Name:");
    let mut namesakes = all.filter(|other| status(other).is_some_and(|other| line(&other, "Name:") == name));
    namesakes.all(|other| waits_for_a_thread(&other)).then(|| line(&own, "voluntary_ctxt_switches:"))?
}

fn waits_for_a_thread(thread: &Path) -> bool {
    fs::read_to_string(thread.join("wchan")).is_ok_and(|function| function.contains("futex"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::thread;

    use super::*;

    /// Whether it is taken for stalled, at any of many looks, while it does this until it is told to end.
    fn seems_stalled(name: &str, work: fn(&std::sync::mpsc::Receiver<()>)) -> bool {
        let (mut stall, (end, ended)) = (Stall::default(), sync_channel(0));
        let introduce = stall.introduction();
        let working = thread::Builder::new().name(name.to_owned()).spawn(move || {
            introduce();
            work(&ended);
        });
        let seems = (0..LOOKS_MAX * 10).any(|_| {
            thread::sleep(Duration::from_millis(2));
            stall.is_for_good()
        });
        drop(end);
        working.unwrap().join().unwrap();
        seems
    }

    #[test]
    fn a_thread_that_pauses_or_waits_for_one_that_works_has_not_stalled() {
        use std::sync::mpsc::TryRecvError::Empty;
        assert!(!seems_stalled("pauses", |ended| {
            while ended.try_recv() == Err(Empty) {
                thread::sleep(Duration::from_millis(200));
            }
        }));
        assert!(!seems_stalled("has a worker", |ended| {
            let is_over = OnceLock::new();
            thread::scope(|scope| {
                scope.spawn(|| {
                    while is_over.get().is_none() {
                        std::hint::spin_loop();
                    }
                });
                is_over.get_or_init(|| ended.recv());
            });
        }));
    }
}
