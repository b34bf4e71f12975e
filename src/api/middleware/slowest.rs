//! The calls that took longest, of this minute and the one before, for the status page. For any other call this is two looks
//! at numbers that seldom change.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Code;

/// Calls that are kept of a minute.
const CALLS_MAX: usize = 10;
const WINDOW_SECONDS: u64 = 60;

/// The slowest calls.
#[derive(Default)]
pub struct SlowestCalls {
    /// Which minute it is, by the clock of the calls.
    minute: AtomicU64,
    /// Nanoseconds of the quickest of this minute's that are kept, once there are enough.
    threshold_nanos: AtomicU64,
    // Guards this minute's and those of the one before; locked for those that have a place there.
    windows: Mutex<[Vec<SlowCall>; 2]>,
}

/// One of them.
#[derive(Clone, Debug)]
pub struct SlowCall {
    /// How long it took.
    pub elapsed: Duration,
    /// When it had its answer.
    pub ended_unix_millis: u64,
    /// Its method's path.
    pub method: String,
    /// Who called.
    pub remote_addr: Option<SocketAddr>,
    /// How it ended.
    pub code: Code,
    /// Its request without values; empty where that is not kept.
    pub request_summary: String,
    /// 0 where nobody counted them.
    pub response_bytes: usize,
}

fn nanos(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
}

impl SlowestCalls {
    /// Whether a call that ends now is one of them.
    pub fn qualifies(&self, elapsed: Duration, now: Duration) -> bool {
        nanos(elapsed) > self.threshold_nanos.load(Relaxed)
            || now.as_secs() / WINDOW_SECONDS != self.minute.load(Relaxed)
    }

    /// Adds a call that ended now.
    pub fn add(&self, slow: SlowCall, now: Duration) {
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now);
        let calls = &mut windows[0];
        let index = calls.partition_point(|other| other.elapsed >= slow.elapsed);
        calls.insert(index, slow);
        calls.truncate(CALLS_MAX);
        self.threshold_nanos.store(calls.get(CALLS_MAX - 1).map_or(0, |last| nanos(last.elapsed)), Relaxed);
    }

    /// The slowest first.
    pub fn list(&self, now: Duration) -> Vec<SlowCall> {
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now);
        let mut all = windows.concat();
        all.sort_by_key(|slow| std::cmp::Reverse(slow.elapsed));
        all.truncate(CALLS_MAX);
        all
    }

    /// Begins a new minute if it is time.
    fn rotate(&self, windows: &mut [Vec<SlowCall>; 2], now: Duration) {
        let minute = now.as_secs() / WINDOW_SECONDS;
        let minutes_passed = minute.saturating_sub(self.minute.swap(minute, Relaxed));
        if minutes_passed > 0 {
            let last = std::mem::take(&mut windows[0]);
            windows[1] = if minutes_passed == 1 { last } else { Vec::new() };
            self.threshold_nanos.store(0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_calls_are_retained_for_two_windows() {
        let slowest = SlowestCalls::default();
        let call = |millis: u64, second: u64| {
            let (elapsed, now) = (Duration::from_millis(millis), Duration::from_secs(second));
            if slowest.qualifies(elapsed, now) {
                let (method, request_summary) = (String::new(), String::new());
                let slow = SlowCall {
                    elapsed,
                    ended_unix_millis: 0,
                    method,
                    remote_addr: None,
                    code: Code::Ok,
                    request_summary,
                    response_bytes: 0,
                };
                slowest.add(slow, now);
            }
        };
        let list = |second| -> Vec<u128> {
            slowest.list(Duration::from_secs(second)).iter().map(|slow| slow.elapsed.as_millis()).collect()
        };
        (0..100).for_each(|millis| call(millis, 5));
        assert_eq!(list(5), (90..100).rev().collect::<Vec<_>>());
        assert!(!slowest.qualifies(Duration::from_millis(90), Duration::from_secs(59)));
        call(95, 60);
        call(7, 61);
        assert_eq!(list(61)[..6], [99, 98, 97, 96, 95, 95]);
        assert_eq!(list(120), [95, 7], "calls of the previous minute");
        assert!(list(240).is_empty());
        call(1, 240);
        assert_eq!(list(240), [1]);
    }
}
