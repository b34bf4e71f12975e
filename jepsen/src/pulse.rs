//! How busy this machine is: the seconds in which one of its processors kept the harness waiting so long that members, too,
//! would have missed heartbeats. What a server did not do in time then is no proof against it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// How often it looks whether it is woken in time,
const EVERY: Duration = Duration::from_millis(10);
/// and how late that is a second too busy: the heartbeat of leaders with default flags.
const LATE: Duration = Duration::from_millis(100);

/// Threads that look, one on each processor: a leader may be on any. They end when it is dropped.
pub struct Pulse {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<BTreeSet<u64>>>,
}

impl Pulse {
    /// Looks from now on; seconds are counted from `started`.
    pub fn start(started: Instant) -> Self {
        let allowed = sched_getaffinity(None).expect("a process can read its own CPU affinity");
        let processors = (0..CpuSet::MAX_CPU).filter(|processor| allowed.is_set(*processor));
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for processor in processors {
            let stop = stop.clone();
            threads.push(std::thread::spawn(move || look(processor, started, &stop)));
        }
        Self { stop, threads }
    }

    /// The seconds so far in which the machine was too busy, in order.
    pub fn end(mut self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads).into_iter();
        let busy: BTreeSet<u64> = threads.flat_map(|thread| thread.join().expect("a stall probe panicked")).collect();
        busy.into_iter().collect()
    }
}

impl Drop for Pulse {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn look(processor: usize, started: Instant, stop: &AtomicBool) -> BTreeSet<u64> {
    let mut only = CpuSet::new();
    only.set(processor);
    // Where that is forbidden it looks at whichever it is on.
    match sched_setaffinity(None, &only) {
        Ok(()) | Err(_) => {}
    }
    let mut busy = BTreeSet::new();
    while !stop.load(Ordering::Relaxed) {
        let before = started.elapsed();
        std::thread::sleep(EVERY);
        let now = started.elapsed();
        if now - before > EVERY + LATE {
            busy.extend(before.as_secs()..=now.as_secs());
        }
    }
    busy
}
