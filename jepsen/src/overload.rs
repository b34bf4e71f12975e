//! Host stall detector. It records the seconds in which a CPU delayed the harness for so long that
//! members would also have missed heartbeats. The checkers do not blame the server for deadlines
//! missed in those seconds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Sleep interval of each probe thread.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Wake-up delay that counts as a stall. It equals the default heartbeat interval.
const STALL_MIN: Duration = Duration::from_millis(100);
/// CPU time that each probe asks for once a second. The scheduler wakes a sleeper promptly even
/// while working threads starve.
const WORK: Duration = Duration::from_millis(10);

/// One probe thread per CPU, because the leader may run on any of them. The threads exit on drop.
pub struct OverloadMonitor {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<BTreeSet<u64>>>,
}

impl OverloadMonitor {
    /// Starts probing. Seconds are counted from `started`.
    pub fn start(started: Instant) -> Self {
        let allowed = sched_getaffinity(None).expect("a process can read its own CPU affinity");
        let processors = (0..CpuSet::MAX_CPU).filter(|processor| allowed.is_set(*processor));
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for processor in processors {
            let stop = stop.clone();
            threads.push(std::thread::spawn(move || probe(processor, started, &stop)));
        }
        Self { stop, threads }
    }

    /// Stops probing and returns the seconds in which the host was overloaded, in order.
    pub fn end(mut self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads).into_iter();
        let busy: BTreeSet<u64> = threads.flat_map(|thread| thread.join().expect("a stall probe panicked")).collect();
        busy.into_iter().collect()
    }
}

impl Drop for OverloadMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn probe(processor: usize, started: Instant, stop: &AtomicBool) -> BTreeSet<u64> {
    let mut only = CpuSet::new();
    only.set(processor);
    // If pinning is not permitted, probe whichever CPU the thread runs on.
    match sched_setaffinity(None, &only) {
        Ok(()) | Err(_) => {}
    }
    let (mut busy, mut worked_in) = (BTreeSet::new(), None);
    while !stop.load(Ordering::Relaxed) {
        let before = started.elapsed();
        let expected = if worked_in.replace(before.as_secs()) == Some(before.as_secs()) {
            std::thread::sleep(PROBE_INTERVAL);
            PROBE_INTERVAL
        } else {
            work();
            WORK
        };
        let now = started.elapsed();
        if now - before > expected + STALL_MIN {
            busy.extend(before.as_secs()..=now.as_secs());
        }
    }
    busy
}

/// Spins for [`WORK`], not counting the time for which the thread is preempted.
fn work() {
    let (mut used, mut last) = (Duration::ZERO, Instant::now());
    while used < WORK {
        let before = std::mem::replace(&mut last, Instant::now());
        used += (last - before).min(WORK / 100);
    }
}
