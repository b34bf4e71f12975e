//! Durable acknowledgements of each member, as far as this process knows them.
//!
//! The leader's network layer records them, and the leader passes them on to the followers. They
//! are kept in memory only. `guards::rollback` compares a member's log with them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use kelson_base::proto::peer;
use kelson_store::persist::raft_types::LogId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::raft::transport::codec;

/// Maximum number of members accepted from reports. A real cluster has far fewer.
const MEMBERS_MAX: usize = 256;

/// The newest acknowledgement of one member. It describes the past, so it never becomes false and
/// may arrive late, twice or out of order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ack {
    /// The term of the leader that received it. The member's durable vote had reached this term.
    pub term: u64,
    /// The last entry of that leader's log that the member had on disk. Only a leader of a later
    /// term may truncate it.
    pub matching: Option<LogId>,
    /// The last committed entry that the member had on disk, in any term. No leader truncates it.
    pub committed: Option<LogId>,
}

impl Ack {
    /// Compares a member's vote term and last log id with this acknowledgement.
    ///
    /// A log whose last id is at least a committed id contains that entry (Raft thesis, §3.6.1).
    pub(crate) fn missing_from(&self, term: u64, last: Option<LogId>) -> Option<RollbackEvidence> {
        let required = if term <= self.term { self.matching.max(self.committed) } else { self.committed };
        match required {
            Some(acknowledged) if last < required => Some(RollbackEvidence::Entries { acknowledged, last }),
            _ => (term < self.term).then_some(RollbackEvidence::Vote { acknowledged: self.term, term }),
        }
    }

    fn merge(&mut self, other: Self) {
        (self.term, self.matching) = (self.term, self.matching).max((other.term, other.matching));
        self.committed = self.committed.max(other.committed);
    }
}

/// The evidence that a member was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RollbackEvidence {
    /// The member's log ends before an entry that it acknowledged.
    Entries {
        /// The acknowledged entry.
        acknowledged: LogId,
        /// The last entry in the member's log.
        last: Option<LogId>,
    },
    /// The member's vote is older than a term in which it took part.
    Vote {
        /// The term in which the member took part.
        acknowledged: u64,
        /// The term of the member's vote.
        term: u64,
    },
    /// The member has served before, but started without data.
    Data,
}

impl std::fmt::Display for RollbackEvidence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = |id: LogId| (id.index, id.leader_id.term);
        match *self {
            Self::Entries { acknowledged, last } => {
                let ((index, term), (last, last_term)) = (parts(acknowledged), last.map_or((0, 0), parts));
                write!(f, "it acknowledged entry {index} of term {term}, ")?;
                write!(f, "but its log ends at entry {last} of term {last_term}")
            }
            Self::Vote { acknowledged, term } => {
                write!(f, "it took part in term {acknowledged}, but its WAL ends in term {term}")
            }
            Self::Data => f.write_str("it has already been bootstrapped and has served, but it started without data"),
        }
    }
}

/// The acknowledgements of all known members, this one included.
#[derive(Default)]
pub struct Acks {
    state: Mutex<State>,
    /// Notified when this member, as the leader, has recorded a newer acknowledgement.
    pub recorded: Notify,
    /// Notified when a member, this one included, turns out to be rolled back.
    pub detected: Notify,
    own_rollback: OnceLock<RollbackEvidence>,
}

#[derive(Default)]
struct State {
    by_member: BTreeMap<u64, Ack>,
    /// The members whose acknowledgements are recorded.
    tracked: BTreeSet<u64>,
    /// Other members that were rolled back and have not caught up since.
    rolled_back: BTreeSet<u64>,
}

impl Acks {
    /// Sets the members whose acknowledgements are recorded from now on.
    pub(crate) fn track(&self, members: BTreeSet<u64>) {
        self.state.lock().tracked = members;
    }

    /// Records that `member`, if tracked, has the log of the leader of `term` on disk up to
    /// `matching`.
    pub(crate) fn record(&self, member: u64, term: u64, matching: Option<LogId>) {
        let mut state = self.state.lock();
        if !state.tracked.contains(&member) {
            return;
        }
        let ack = state.by_member.entry(member).or_default();
        let order = (term, matching).cmp(&(ack.term, ack.matching));
        ack.merge(Ack { term, matching, committed: None });
        if order.is_gt() {
            state.rolled_back.remove(&member);
            drop(state);
            self.recorded.notify_one();
        }
    }

    /// Returns the newest acknowledgement of `member`, or the default if there is none.
    pub fn get(&self, member: u64) -> Ack {
        self.state.lock().by_member.get(&member).copied().unwrap_or_default()
    }

    /// Returns the last entry that `member` has acknowledged to the leader of `term`.
    pub(crate) fn matching(&self, member: u64, term: u64) -> Option<LogId> {
        let ack = self.get(member);
        ack.matching.filter(|_| ack.term == term)
    }

    /// Returns all acknowledgements, for sending to another member. `committed` is any committed
    /// log id.
    pub(crate) fn report(&self, committed: Option<LogId>) -> Vec<peer::Acknowledgement> {
        let mut state = self.state.lock();
        let report = state.by_member.iter_mut().map(|(&member_id, ack)| {
            // With equal terms both ids are in one leader's log, so the smaller one is committed.
            if committed.is_some_and(|id| id.leader_id.term == ack.term) {
                ack.committed = ack.committed.max(ack.matching.min(committed));
            }
            let (matching, committed) =
                (ack.matching.map(codec::encode_log_id), ack.committed.map(codec::encode_log_id));
            peer::Acknowledgement { member_id, term: ack.term, matching, committed }
        });
        report.collect()
    }

    /// Merges another member's report.
    pub(crate) fn merge(&self, report: &[peer::Acknowledgement]) {
        let by_member = &mut self.state.lock().by_member;
        for reported in report {
            if by_member.len() >= MEMBERS_MAX && !by_member.contains_key(&reported.member_id) {
                continue;
            }
            let (matching, committed) =
                (reported.matching.map(codec::decode_log_id), reported.committed.map(codec::decode_log_id));
            let ack = Ack { term: reported.term, matching, committed };
            by_member.entry(reported.member_id).or_default().merge(ack);
        }
    }

    /// Forgets members that have left the cluster.
    pub fn retain(&self, is_known: impl Fn(u64) -> bool) {
        let mut state = self.state.lock();
        state.by_member.retain(|id, _| is_known(*id));
        state.rolled_back.retain(|id| is_known(*id));
    }

    /// Records that another member was rolled back, and logs it once.
    pub(crate) fn mark_rolled_back(&self, member: u64) {
        if self.state.lock().rolled_back.insert(member) {
            tracing::error!(
                member = format!("{member:x}"),
                "a member has lost log entries or votes that it acknowledged; restart that member with \
                 --resync-from-peers, or replace it"
            );
            self.detected.notify_one();
        }
    }

    /// Returns the other members that are rolled back.
    pub(crate) fn rolled_back(&self) -> Vec<u64> {
        self.state.lock().rolled_back.iter().copied().collect()
    }

    /// Records that this member was rolled back. Only the first evidence is kept.
    pub(crate) fn record_own_rollback(&self, evidence: RollbackEvidence) {
        if self.own_rollback.set(evidence).is_ok() {
            self.detected.notify_one();
        }
    }

    /// Returns the evidence, if this member was rolled back.
    pub(crate) fn own_rollback(&self) -> Option<RollbackEvidence> {
        self.own_rollback.get().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::persist::raft_types::log_id;

    #[test]
    fn later_leader_may_truncate_only_uncommitted_entries() {
        let ack = Ack { term: 3, matching: Some(log_id(3, 9)), committed: Some(log_id(3, 7)) };
        let is_lost = |term, last| ack.missing_from(term, last).is_some();
        assert!(!is_lost(3, Some(log_id(3, 9))));
        assert!(is_lost(3, Some(log_id(3, 8))));
        assert!(is_lost(3, Some(log_id(2, 20))), "a longer log of an older term");
        assert!(is_lost(0, None));
        assert!(!is_lost(4, Some(log_id(3, 7))), "the leader of term 4 has truncated entries 8 and 9");
        assert!(!is_lost(4, Some(log_id(4, 8))));
        assert!(is_lost(4, Some(log_id(3, 6))), "campaigning does not hide the loss");
    }

    #[test]
    fn lost_vote_is_detected_without_lost_entries() {
        let ack = Ack { term: 3, matching: Some(log_id(2, 9)), committed: None };
        assert_eq!(ack.missing_from(2, Some(log_id(2, 9))), Some(RollbackEvidence::Vote { acknowledged: 3, term: 2 }));
        assert_eq!(Ack::default().missing_from(0, None), None);
    }

    #[test]
    fn reports_merge_to_the_same_result_in_any_order() {
        let leader = Acks::default();
        leader.track([2].into());
        leader.record(2, 3, Some(log_id(3, 9)));
        leader.record(2, 3, Some(log_id(3, 5)));
        let old = leader.report(Some(log_id(3, 7)));
        leader.record(2, 4, Some(log_id(4, 8)));
        let new = leader.report(Some(log_id(5, 20)));
        for reports in [[&old, &new], [&new, &old]] {
            let follower = Acks::default();
            reports.into_iter().for_each(|report| follower.merge(report));
            assert_eq!(follower.get(2), Ack { term: 4, matching: Some(log_id(4, 8)), committed: Some(log_id(3, 7)) });
        }
    }
}
