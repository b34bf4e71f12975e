//! The writers of the watch workload: puts, deletes and multi-event transactions over a few
//! prefixes, and compactions.

use super::compactor::Compactor;
use super::script::{Script, Step};
use crate::history::op::{Compare, Delete, Expected, Kv, Op, Put, Range, Relation, Request, SortBy, Txn, prefix_end};
use crate::rng::Rng;

/// The key prefix. It is followed by one of [`GROUPS`].
pub const PREFIX: &str = "w/";
/// Sub-prefixes of [`PREFIX`].
pub const GROUPS: [&str; 3] = ["a", "b", "c"];
/// Keys per group.
const KEYS: u64 = 12;
/// Client 0 compacts at least once per this many requests.
const COMPACT_EVERY: u64 = 50;
/// Maximum number of revisions that a compaction retains.
const RETAINED_REVISIONS: i64 = 60;
/// One put in this many is large, so that watch responses are fragmented.
const LARGE_ONE_IN: u64 = 300;
/// Bytes of a large value.
const LARGE: usize = 400_000;

/// A writer of the watch workload.
pub struct Watched {
    compactor: Option<Compactor>,
    rng: Rng,
    head: i64,
    /// A recently written key-value pair, used to build comparisons.
    seen: Option<Kv>,
}

impl Watched {
    /// Creates the script of one client.
    pub fn new(process: u32, rng: Rng) -> Self {
        let compactor = (process == 0).then(|| Compactor::new(PREFIX, COMPACT_EVERY, RETAINED_REVISIONS));
        Self { compactor, rng, head: 0, seen: None }
    }

    fn key(&mut self) -> String {
        format!("{PREFIX}{}/{:02}", *self.rng.pick(&GROUPS), self.rng.below(KEYS))
    }

    /// Builds a random comparison against a known value or one that is off by one, to cover the
    /// boundary of every operator.
    fn compare(&mut self) -> Compare {
        let kv = self.seen.clone().unwrap_or_else(|| Kv { key: self.key(), ..Kv::default() });
        let beside = self.rng.below(3) as i64 - 1;
        let is = match self.rng.below(5) {
            0 => Expected::Version(kv.version + beside),
            1 => Expected::Create(kv.create_revision + beside),
            2 => Expected::Mod(kv.mod_revision + beside),
            3 => Expected::Lease(beside),
            _ => Expected::Value(kv.value),
        };
        let relation = *self.rng.pick(&[Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less]);
        let end = self.rng.chance(0.2).then(|| prefix_end(&kv.key));
        Compare { key: kv.key, end, relation, is }
    }

    fn read(&mut self) -> Range {
        let prefix = format!("{PREFIX}{}/", *self.rng.pick(&GROUPS));
        let by = *self.rng.pick(&[SortBy::Key, SortBy::Mod, SortBy::Create]);
        let low = self.head - self.rng.below(40) as i64;
        Range {
            end: Some(prefix_end(&prefix)),
            key: prefix,
            limit: self.rng.below(6) as i64,
            keys_only: self.rng.chance(0.3),
            serializable: self.rng.chance(0.3),
            revision: if self.rng.chance(0.4) { low.max(0) } else { 0 },
            // Only sort orders without ties have a unique correct result.
            sort: matches!(by, SortBy::Key).then_some((by, self.rng.chance(0.5))),
            bounds: if self.rng.chance(0.3) { [low.max(0), 0, 0, self.head] } else { [0; 4] },
            count_only: false,
        }
    }
}

impl Script for Watched {
    fn next(&mut self, id: u64, _: u64) -> Step {
        if let Some(request) = self.compactor.as_mut().and_then(|compactor| compactor.next(self.head)) {
            return Step::Send(request);
        }
        let key = self.key();
        let value =
            if self.rng.below(LARGE_ONE_IN) == 0 { format!("{id} {}", "x".repeat(LARGE)) } else { id.to_string() };
        Step::Send(match self.rng.below(100) {
            0..45 => Request::Put(Put { key, value, prev_kv: true, lease: 0 }),
            45..60 => Request::Delete(Delete { key, prev_kv: true, end: None }),
            60..85 => {
                let count = self.rng.between(2, 8);
                let first = self.rng.below(KEYS);
                let one = |n: u64| {
                    let key = format!("{PREFIX}{}/{:02}", GROUPS[n as usize % GROUPS.len()], (first + n) % KEYS);
                    match self.rng.chance(0.25) {
                        true => Request::Delete(Delete { key, ..Delete::default() }),
                        false => Request::put(key, id.to_string()),
                    }
                };
                let success: Vec<Request> = (0..count).map(one).collect();
                let compare: Vec<Compare> = (0..self.rng.below(3)).map(|_| self.compare()).collect();
                Request::Txn(Txn { compare, success, failure: vec![Request::get(key)] })
            }
            _ => Request::Range(self.read()),
        })
    }

    fn learn(&mut self, op: &Op) {
        let Some(reply) = op.reply() else { return };
        self.head = self.head.max(reply.rev);
        // Skip large values, so that comparisons do not resend them.
        let written = match &op.request {
            Request::Put(put) if put.value.len() < LARGE => Some(Kv {
                key: put.key.clone(),
                value: put.value.clone(),
                create_revision: reply.prev.first().map_or(reply.rev, |kv| kv.create_revision),
                mod_revision: reply.rev,
                version: reply.prev.first().map_or(0, |kv| kv.version) + 1,
                lease: 0,
            }),
            _ => None,
        };
        self.seen = written.or_else(|| self.seen.take());
    }
}
