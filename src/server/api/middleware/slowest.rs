//! Tracks the slowest calls of the current and the previous minute, for the status page. `slow_log`
//! feeds it. A call that does not qualify costs two loads of rarely written atomics.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Code;

/// Calls retained per minute.
const CALLS_MAX: usize = 10;
const WINDOW_SECONDS: u64 = 60;

/// The slowest recent calls.
#[derive(Default)]
pub(crate) struct SlowestCalls {
    /// The current minute on the member's clock.
    minute: AtomicU64,
    /// Duration of the fastest call retained this minute, or 0 until the list is full.
    threshold_nanos: AtomicU64,
    // The current and the previous minute, slowest first. Only calls that qualify take the lock.
    windows: Mutex<[Vec<SlowCall>; 2]>,
}

/// An entry in [`SlowestCalls`].
#[derive(Clone, Debug)]
pub(crate) struct SlowCall {
    /// Duration of the call.
    pub elapsed: Duration,
    /// Completion time.
    pub(crate) ended_unix_millis: u64,
    /// The gRPC method path.
    pub method: String,
    /// The client's address.
    pub(crate) remote_addr: Option<SocketAddr>,
    /// The final status code.
    pub code: Code,
    /// The request with its values redacted, or empty if it was not captured.
    pub(crate) request_summary: String,
    /// Size of the response, or 0 if unknown.
    pub(crate) response_bytes: usize,
}

fn nanos(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
}

impl SlowestCalls {
    /// Returns true if a call that finishes at `now` belongs in the list.
    pub(crate) fn qualifies(&self, elapsed: Duration, now: Duration) -> bool {
        nanos(elapsed) > self.threshold_nanos.load(Relaxed)
            || now.as_secs() / WINDOW_SECONDS != self.minute.load(Relaxed)
    }

    /// Adds a call that finished at `now`.
    pub(crate) fn add(&self, slow: SlowCall, now: Duration) {
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now);
        let calls = &mut windows[0];
        let index = calls.partition_point(|other| other.elapsed >= slow.elapsed);
        calls.insert(index, slow);
        calls.truncate(CALLS_MAX);
        self.threshold_nanos.store(calls.get(CALLS_MAX - 1).map_or(0, |last| nanos(last.elapsed)), Relaxed);
    }

    /// Returns the top calls of both minutes, slowest first.
    pub(crate) fn list(&self, now: Duration) -> Vec<SlowCall> {
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now);
        let mut all = windows.concat();
        all.sort_by_key(|slow| std::cmp::Reverse(slow.elapsed));
        all.truncate(CALLS_MAX);
        all
    }

    /// Starts a new window if the minute has changed.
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
