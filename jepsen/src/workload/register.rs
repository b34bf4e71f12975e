//! The register workload: reads, writes, compare-and-set by value and deletes of single keys.
//!
//! Clients periodically move on to new keys, which keeps each key's history short enough for the
//! linearizability search.

use std::collections::BTreeMap;

use super::script::{Script, Step};
use crate::history::op::{Compare, Delete, Expected, Op, Range, Request, Txn};
use crate::rng::Rng;

/// Number of keys in use at a time.
pub const KEYS: u64 = 4;
/// Requests per client before it moves on to new keys.
const GENERATION: u64 = 80;
/// Percentage of requests that are linearizable reads.
const READS: u64 = 40;
/// Percentage of linearizable reads in the read-heavy variant.
const READ_HEAVY_PERCENT: u64 = 90;
/// The key prefix.
pub const PREFIX: &str = "reg/";

/// A register client.
pub struct Register {
    rng: Rng,
    keys: u64,
    reads: u64,
    sent: u64,
    seen: BTreeMap<String, String>,
}

impl Register {
    /// Creates the script of one client.
    pub fn new(rng: Rng) -> Self {
        Self { rng, keys: KEYS, reads: READS, sent: 0, seen: BTreeMap::new() }
    }

    /// Creates the script of a read-heavy client.
    pub fn reading(rng: Rng) -> Self {
        Self { reads: READ_HEAVY_PERCENT, ..Self::new(rng) }
    }

    /// Sets the number of keys in use at a time.
    pub fn on(self, keys: u64) -> Self {
        Self { keys, ..self }
    }
}

impl Script for Register {
    fn next(&mut self, id: u64, _: u64) -> Step {
        let key = format!("{PREFIX}{}", self.sent / GENERATION * self.keys + self.rng.below(self.keys));
        self.sent += 1;
        let choice = self.rng.below(100);
        if choice < self.reads {
            return Step::Send(Request::get(key));
        }
        // The other requests keep their relative proportions at any read percentage.
        Step::Send(match READS + (choice - self.reads) * (100 - READS) / (100 - self.reads) {
            40..45 => Request::Range(Range { key, serializable: true, ..Range::default() }),
            45..70 => Request::put(key, id.to_string()),
            70..92 => {
                let expected = self.seen.get(&key).cloned().unwrap_or_default();
                Request::Txn(Txn {
                    compare: vec![Compare::equal(key.clone(), Expected::Value(expected))],
                    success: vec![Request::put(key.clone(), id.to_string())],
                    failure: vec![Request::get(key)],
                })
            }
            _ => Request::Delete(Delete { key, ..Delete::default() }),
        })
    }

    fn learn(&mut self, op: &Op) {
        let Some(reply) = op.reply() else { return };
        let read = match &op.request {
            Request::Range(_) => reply.kvs.first(),
            Request::Txn(_) => reply.replies.first().and_then(|reply| reply.kvs.first()),
            _ => None,
        };
        if let Some(kv) = read {
            self.seen.insert(kv.key.clone(), kv.value.clone());
        } else if let Request::Put(put) = &op.request {
            self.seen.insert(put.key.clone(), put.value.clone());
        }
    }
}
