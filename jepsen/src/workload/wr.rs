//! The read-write register workload, as in Elle: unguarded transactions of reads and unique writes.
//! Some have up to a hundred puts.

use super::script::{Script, Step};
use crate::history::op::Op;
use crate::history::op::{Request, Txn};
use crate::rng::Rng;

/// Keys that narrow transactions touch.
pub const KEYS: u64 = 8;
/// One transaction in this many is wide.
const WIDE_ONE_IN: u64 = 25;
/// Range of puts per wide transaction. etcd's limit is 128.
const WIDE: (u64, u64) = (20, 100);
/// The key prefix.
pub const PREFIX: &str = "wr/";

/// A read-write register client.
pub struct Wr {
    rng: Rng,
    wide_one_in: u64,
    keys: u64,
}

impl Wr {
    /// Creates the script of one client.
    pub fn new(rng: Rng) -> Self {
        Self { rng, wide_one_in: WIDE_ONE_IN, keys: KEYS }
    }

    /// Creates a client that sends only wide transactions, so that a crash is likely to interrupt
    /// one.
    pub fn wide(rng: Rng) -> Self {
        Self { wide_one_in: 1, ..Self::new(rng) }
    }

    /// Sets the number of keys in use at a time.
    pub fn on(self, keys: u64) -> Self {
        Self { keys, ..self }
    }
}

impl Script for Wr {
    fn next(&mut self, id: u64, _: u64) -> Step {
        let wide = self.rng.below(self.wide_one_in) == 0;
        let count = if wide { self.rng.between(WIDE.0, WIDE.1) } else { self.rng.between(1, 4) };
        let first = if wide { 0 } else { self.rng.below(self.keys) };
        let only_reads = !wide && self.rng.chance(0.3);
        let one = |n: u64| {
            let key = format!("{PREFIX}{:03}", if wide { n } else { (first + n * 3) % self.keys });
            match only_reads || !wide && self.rng.chance(0.4) {
                true => Request::get(key),
                false => Request::put(key, id.to_string()),
            }
        };
        let success: Vec<Request> = (0..count).map(one).collect();
        Step::Send(Request::Txn(Txn { success, ..Txn::default() }))
    }

    fn learn(&mut self, _: &Op) {}
}
