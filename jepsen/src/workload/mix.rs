//! The workload of the single-member crash tests. It mixes unique keys ("set"), shared keys
//! ("register"), compare-and-set, wide transactions, deletes, leased keys, requests that must be
//! rejected, and compactions of verified revisions.
//!
//! Registers are shared. Each client has private keys for the requests whose indeterminate outcome
//! must be resolved by key.

use std::collections::{BTreeMap, VecDeque};

use crate::history::{Action, InvalidKind, Key, Operation, Outcome, Value};
use crate::rng::Rng;

/// Registers that all clients share.
const REGISTERS: u64 = 16;
/// Keys that one client puts and deletes.
const DELETED_KEYS: u64 = 8;
/// Key groups per client for wide transactions.
const GROUPS: u64 = 4;
/// Range of keys per wide transaction. etcd's limit is 128.
const WIDE: (u64, u64) = (10, 40);
/// Above this many set elements, a client removes its oldest verified ones with one range delete.
const SET_KEYS_MAX: u64 = 500;
/// TTLs in seconds. Long leases outlive any run, and short ones expire during it.
const LONG_TTL: i64 = 86_400;
const SHORT_TTL: (u64, u64) = (2, 6);
/// Leases that one client keeps before it revokes the oldest.
const LEASES_MAX: usize = 12;
/// Mostly small values, with a few that span several pages.
const SMALL: Lengths = Lengths { usual: (30, 400), others: (4_000, 40_000), others_one_in: 60 };
/// Mostly values of a few kilobytes, which kelson tries to compress.
const LARGE: Lengths = Lengths { usual: (1_200, 6_000), others: (30, 400), others_one_in: 4 };

/// A distribution of value sizes, as ranges in bytes.
#[derive(Clone, Copy, Debug)]
struct Lengths {
    usual: (u64, u64),
    others: (u64, u64),
    others_one_in: u64,
}

/// The request generator of one client. Its state persists across all server restarts of a run.
#[derive(Debug)]
pub struct Mix {
    process: u32,
    rng: Rng,
    lengths: Lengths,
    registers: BTreeMap<Key, i64>,
    set_next: u64,
    set_verified: u64,
    set_swept: u64,
    leases: VecDeque<i64>,
}

impl Mix {
    /// Creates the generator of one client, with mostly small or mostly `large` values.
    pub fn new(process: u32, rng: Rng, large: bool) -> Self {
        let (registers, leases) = (BTreeMap::new(), VecDeque::new());
        let lengths = if large { LARGE } else { SMALL };
        Self { process, rng, lengths, registers, set_next: 0, set_verified: 0, set_swept: 0, leases }
    }

    /// Returns the client's process number.
    pub fn process(&self) -> u32 {
        self.process
    }

    /// Starts a new epoch. Every request so far is either verified or known not to have been
    /// applied.
    pub fn verified(&mut self) {
        self.set_verified = self.set_next;
        self.registers.clear();
    }

    /// Returns the next request. `id` is its operation ID, and `compactable` is the highest
    /// revision that may be compacted.
    pub fn next(&mut self, id: u64, compactable: i64) -> Action {
        let process = self.process;
        match self.rng.below(100) {
            0..25 => self.add(id),
            25..40 => {
                let (key, value, lease) = (self.register(), self.value(id, 0), 0);
                Action::Put { key, value, lease }
            }
            40..52 => self.compare_and_set(id),
            52..60 => {
                let serializable = self.rng.chance(0.3);
                Action::Get { key: self.register(), serializable }
            }
            60..72 => self.wide(id),
            72..78 => {
                let key = format!("del/{process}/{}", self.rng.below(DELETED_KEYS));
                Action::Put { key, value: self.value(id, 0), lease: 0 }
            }
            78..85 => self.delete(),
            85..94 => self.lease(id),
            94..97 => {
                let how =
                    *self.rng.pick(&[InvalidKind::UnknownLease, InvalidKind::DuplicateKey, InvalidKind::HalfGood]);
                Action::Doomed { how, key: format!("doomed/{process}/{id}"), value: self.value(id, 0) }
            }
            97..100 if process == 0 && compactable > 1 => {
                // Usually compact only part of the history, to check that the retained revisions
                // stay readable.
                let revision = if self.rng.chance(0.3) { compactable } else { compactable - compactable / 4 };
                Action::Compact { revision }
            }
            _ => self.add(id),
        }
    }

    /// Updates the client's state from a completed operation.
    pub fn learn(&mut self, operation: &Operation) {
        match (&operation.action, &operation.outcome) {
            (Action::Grant { id, .. }, Outcome::Acknowledged(_)) => self.leases.push_back(*id),
            (Action::Put { lease, .. }, Outcome::Refused(_)) if *lease != 0 => self.leases.retain(|id| id != lease),
            (Action::Put { key, .. }, Outcome::Acknowledged(answer)) => self.observe(key, answer.revision),
            (Action::Cas { key, .. }, Outcome::Acknowledged(answer)) if answer.succeeded => {
                self.observe(key, answer.revision);
            }
            (Action::Cas { key, .. } | Action::Get { key, .. }, Outcome::Acknowledged(answer)) => {
                self.observe(key, answer.read.as_ref().map_or(0, |kv| kv.mod_revision));
            }
            _ => {}
        }
    }

    fn observe(&mut self, key: &Key, mod_revision: i64) {
        if key.starts_with("reg/") {
            self.registers.insert(key.clone(), mod_revision);
        }
    }

    fn value(&mut self, operation: u64, part: u32) -> Value {
        let Lengths { usual, others, others_one_in } = self.lengths;
        let (low, high) = if self.rng.below(others_one_in) == 0 { others } else { usual };
        Value { operation, part, length: self.rng.between(low, high) as u32 }
    }

    fn register(&mut self) -> Key {
        format!("reg/{}", self.rng.below(REGISTERS))
    }

    fn add(&mut self, id: u64) -> Action {
        let key = self.set_key(self.set_next);
        self.set_next += 1;
        Action::Put { key, value: self.value(id, 0), lease: 0 }
    }

    fn set_key(&self, element: u64) -> Key {
        format!("set/{}/{element:010}", self.process)
    }

    fn compare_and_set(&mut self, id: u64) -> Action {
        let key = self.register();
        let expected = self.registers.get(&key).copied().unwrap_or(0);
        Action::Cas { key, expected, value: self.value(id, 0) }
    }

    /// Writes one key group. One transaction in four also deletes keys of another group in the same
    /// revision.
    fn wide(&mut self, id: u64) -> Action {
        let process = self.process;
        let count = self.rng.between(WIDE.0, WIDE.1);
        let group = self.rng.below(GROUPS);
        let puts = (0..count).map(|n| (format!("wide/{process}/{group}/{n:03}"), self.value(id, n as u32))).collect();
        let deletes = if self.rng.chance(0.25) {
            let other = (group + 1) % GROUPS;
            (0..WIDE.1 / 2).map(|n| format!("wide/{process}/{other}/{n:03}")).collect()
        } else {
            Vec::new()
        };
        Action::Many { puts, deletes }
    }

    fn delete(&mut self) -> Action {
        if self.set_verified.saturating_sub(self.set_swept) > SET_KEYS_MAX {
            let (from, to) = (self.set_swept, self.set_verified - SET_KEYS_MAX / 2);
            self.set_swept = to;
            return Action::Delete { key: self.set_key(from), end: Some(self.set_key(to)) };
        }
        Action::Delete { key: format!("del/{}/{}", self.process, self.rng.below(DELETED_KEYS)), end: None }
    }

    fn lease(&mut self, id: u64) -> Action {
        if self.leases.len() > LEASES_MAX && self.rng.chance(0.5) {
            let id = self.leases.pop_front().expect("the queue holds more than LEASES_MAX leases");
            return Action::Revoke { id };
        }
        if self.leases.is_empty() || self.rng.chance(0.3) {
            let short = self.rng.chance(0.3);
            let ttl = if short { self.rng.between(SHORT_TTL.0, SHORT_TTL.1) as i64 } else { LONG_TTL };
            // The operation ID makes the lease ID unique. The factor avoids small IDs that other
            // clients may choose.
            return Action::Grant { id: id as i64 * 1009 + 7, ttl };
        }
        let lease = self.leases[self.rng.below(self.leases.len() as u64) as usize];
        let key = format!("leased/{}/{}", self.process, self.rng.below(64));
        Action::Put { key, value: self.value(id, 0), lease }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mix_is_deterministic_and_covers_request_kinds() {
        let draw = |seed| {
            let mut mix = Mix::new(0, Rng::new(seed), false);
            (0..2000).map(|id| mix.next(id, 100)).collect::<Vec<Action>>()
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        let actions = draw(1);
        assert!(actions.iter().any(|action| matches!(action, Action::Compact { .. })));
        assert!(actions.iter().any(|action| matches!(action, Action::Many { puts, .. } if puts.len() >= 10)));
        assert!(actions.iter().any(|action| matches!(action, Action::Cas { .. })));
        assert!(actions.iter().any(|action| matches!(action, Action::Grant { .. })));
        assert!(actions.iter().any(|action| matches!(action, Action::Doomed { .. })));
    }

    #[test]
    fn range_delete_covers_only_verified_elements() {
        let mut mix = Mix::new(0, Rng::new(1), false);
        (0..10 * SET_KEYS_MAX).for_each(|id| drop(mix.add(id)));
        assert!(matches!(mix.delete(), Action::Delete { end: None, .. }));
        mix.verified();
        mix.add(0);
        let Action::Delete { end: Some(end), .. } = mix.delete() else { panic!("expected a range delete") };
        assert!(end < mix.set_key(10 * SET_KEYS_MAX));
    }
}
