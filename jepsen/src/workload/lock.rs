//! The lock and election workloads, which follow the recipes of etcd's clients and add fencing.
//!
//! Each candidate puts a leased key under the lock's prefix, and the key with the lowest create
//! revision holds the lock. Candidates poll instead of watching, because a script has only one
//! request in flight. The holder adds set elements in transactions that compare its key's create
//! revision, the fencing token. A stale holder therefore adds nothing.

use super::script::{MILLISECOND, Script, Step, put_leased};
use crate::history::op::{Compare, Expected, Op, Range, Request, SortBy, Txn, prefix_end};
use crate::rng::Rng;

/// TTL of a candidate's lease in seconds.
const TTL: i64 = 5;
/// Maximum number of fenced adds while holding the lock.
const ADDS_MAX: u64 = 4;
/// Polling interval while waiting for the lock.
const POLL: u64 = 15 * MILLISECOND;
/// Key prefix of the lock's candidates.
pub const LOCK: &str = "lock/";
/// Key prefix of the election's candidates.
pub const ELECTION: &str = "election/";
/// Key prefix of the set elements.
pub const ELEMENTS: &str = "fenced/";

/// The state of a candidate.
enum Stage {
    Grant,
    Announce,
    Wait,
    Poll,
    Hold { adds: u64, since: u64 },
    Note { since: u64 },
    Resign,
    Revoke,
}

/// One candidate for a lock or an election.
pub struct Lock {
    /// [`LOCK`] or [`ELECTION`].
    name: &'static str,
    rng: Rng,
    stage: Stage,
    lease: i64,
    key: String,
    fence: i64,
    now: u64,
}

impl Lock {
    /// Creates the script of one client.
    pub fn new(name: &'static str, rng: Rng) -> Self {
        Self { name, rng, stage: Stage::Grant, lease: 0, key: String::new(), fence: 0, now: 0 }
    }

    fn fence(&self) -> Compare {
        Compare::equal(self.key.clone(), Expected::Create(self.fence))
    }
}

impl Script for Lock {
    fn next(&mut self, id: u64, now: u64) -> Step {
        self.now = now;
        match &mut self.stage {
            Stage::Grant => {
                self.lease = id as i64 * 1013 + 11;
                self.key = format!("{}{:x}", self.name, self.lease);
                Step::Send(Request::Grant(self.lease, TTL))
            }
            Stage::Announce => {
                let missing = Compare::equal(self.key.clone(), Expected::Create(0));
                let success = vec![put_leased(&self.key, id.to_string(), self.lease)];
                Step::Send(Request::Txn(Txn { compare: vec![missing], success, failure: vec![] }))
            }
            Stage::Wait => {
                self.stage = Stage::Poll;
                Step::Wait(POLL)
            }
            Stage::Poll => Step::Send(Request::Range(Range {
                key: self.name.into(),
                end: Some(prefix_end(self.name)),
                sort: Some((SortBy::Create, false)),
                limit: 1,
                ..Range::default()
            })),
            Stage::Hold { adds: 0, since } => {
                let since = *since;
                self.stage = Stage::Note { since };
                self.next(id, now)
            }
            Stage::Hold { adds, .. } => {
                *adds -= 1;
                let success = vec![Request::put(format!("{ELEMENTS}{id:010}"), self.key.clone())];
                Step::Send(Request::Txn(Txn { compare: vec![self.fence()], success, failure: vec![] }))
            }
            Stage::Note { since } => {
                let since = *since;
                self.stage = Stage::Resign;
                Step::Note(Request::Hold(self.name.into(), self.key.clone(), self.fence), since)
            }
            Stage::Resign => {
                self.stage = Stage::Revoke;
                let delete = crate::history::op::Delete { key: self.key.clone(), ..Default::default() };
                Step::Send(Request::Delete(delete))
            }
            Stage::Revoke => {
                self.stage = Stage::Grant;
                Step::Send(Request::Revoke(self.lease))
            }
        }
    }

    fn learn(&mut self, op: &Op) {
        let reply = op.reply();
        self.stage = match (&op.request, &self.stage, reply) {
            (Request::Grant(..), _, Some(_)) => Stage::Announce,
            (Request::Txn(_), Stage::Announce, Some(reply)) if reply.succeeded => {
                self.fence = reply.rev;
                Stage::Poll
            }
            (Request::Txn(_), Stage::Announce, _) => Stage::Revoke,
            (Request::Range(_), Stage::Poll, Some(reply)) => match reply.kvs.first() {
                Some(first) if first.key == self.key => {
                    Stage::Hold { adds: self.rng.between(1, ADDS_MAX), since: op.end }
                }
                Some(first) if first.create_revision < self.fence => Stage::Wait,
                // The candidate's key is gone, because its lease expired while it waited.
                _ => Stage::Revoke,
            },
            (Request::Range(_), Stage::Poll, None) => Stage::Wait,
            // A failed fence check tells the client that it lost the lock. An indeterminate result
            // does not.
            (Request::Txn(_), Stage::Hold { since, .. }, Some(reply)) if !reply.succeeded => {
                Stage::Note { since: *since }
            }
            _ => return,
        };
    }
}
