//! The calls that took longest, of this minute and the one before, for the status page. For any other call this is two looks
//! at numbers that seldom change.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Code;

/// Calls that are kept of a minute.
const KEPT_MAX: usize = 10;
const SECONDS: u64 = 60;

/// The slowest calls.
#[derive(Default)]
pub struct Slowest {
    /// Which minute it is, by the clock of the calls.
    minute: AtomicU64,
    /// Nanoseconds of the quickest of this minute's that are kept, once there are enough.
    least: AtomicU64,
    // Guards this minute's and those of the one before; locked for those that have a place there.
    kept: Mutex<[Vec<Slow>; 2]>,
}

/// One of them.
#[derive(Clone, Debug)]
pub struct Slow {
    /// How long it took.
    pub took: Duration,
    /// When it had its answer.
    pub ended_unix_millis: u64,
    /// Its method's path.
    pub method: String,
    /// Who called.
    pub from: Option<SocketAddr>,
    /// How it ended.
    pub code: Code,
    /// Its request without values; empty where that is not kept.
    pub about: String,
    /// 0 where nobody counted them.
    pub answer_bytes: usize,
}

fn nanos(took: Duration) -> u64 {
    u64::try_from(took.as_nanos()).unwrap_or(u64::MAX)
}

impl Slowest {
    /// Whether a call that ends now is one of them.
    pub fn has_place(&self, took: Duration, now: Duration) -> bool {
        nanos(took) > self.least.load(Relaxed) || now.as_secs() / SECONDS != self.minute.load(Relaxed)
    }

    /// Adds a call that ended now.
    pub fn add(&self, slow: Slow, now: Duration) {
        let mut kept = self.kept.lock();
        self.turn(&mut kept, now);
        let calls = &mut kept[0];
        let at = calls.partition_point(|other| other.took >= slow.took);
        calls.insert(at, slow);
        calls.truncate(KEPT_MAX);
        self.least.store(calls.get(KEPT_MAX - 1).map_or(0, |last| nanos(last.took)), Relaxed);
    }

    /// The slowest first.
    pub fn list(&self, now: Duration) -> Vec<Slow> {
        let mut kept = self.kept.lock();
        self.turn(&mut kept, now);
        let mut all = kept.concat();
        all.sort_by_key(|slow| std::cmp::Reverse(slow.took));
        all.truncate(KEPT_MAX);
        all
    }

    /// Begins a new minute if it is time.
    fn turn(&self, kept: &mut [Vec<Slow>; 2], now: Duration) {
        let minute = now.as_secs() / SECONDS;
        let passed = minute.saturating_sub(self.minute.swap(minute, Relaxed));
        if passed > 0 {
            let last = std::mem::take(&mut kept[0]);
            kept[1] = if passed == 1 { last } else { Vec::new() };
            self.least.store(0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_of_two_minutes_are_kept() {
        let slowest = Slowest::default();
        let call = |millis: u64, second: u64| {
            let (took, now) = (Duration::from_millis(millis), Duration::from_secs(second));
            if slowest.has_place(took, now) {
                let (method, about) = (String::new(), String::new());
                let slow =
                    Slow { took, ended_unix_millis: 0, method, from: None, code: Code::Ok, about, answer_bytes: 0 };
                slowest.add(slow, now);
            }
        };
        let list = |second| -> Vec<u128> {
            slowest.list(Duration::from_secs(second)).iter().map(|slow| slow.took.as_millis()).collect()
        };
        (0..100).for_each(|millis| call(millis, 5));
        assert_eq!(list(5), (90..100).rev().collect::<Vec<_>>());
        assert!(!slowest.has_place(Duration::from_millis(90), Duration::from_secs(59)));
        call(95, 60);
        call(7, 61);
        assert_eq!(list(61)[..6], [99, 98, 97, 96, 95, 95]);
        assert_eq!(list(120), [95, 7], "of the minute before");
        assert!(list(240).is_empty());
        call(1, 240);
        assert_eq!(list(240), [1]);
    }
}
