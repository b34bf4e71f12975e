//! When Raft hears that its own disk has an entry.
//!
//! On a leader that is of use when another member has the entry, too, for only then is it committed. The other member's answer usually
//! comes later, and wakes the thread that runs Raft. Woken for its own disk before, that thread found nothing to do and slept again. So
//! the disk's receipt waits for the next answer of another member.
//!
//! Raft hears of it at once where
//! - another member has more than Raft knows of the own disk, so that this receipt may commit an entry;
//! - nobody else is needed for that;
//! - this member follows: its leader waits for the receipt.
//!
//! Nothing is committed that would not be otherwise, and no later: an entry whose quorum has this member in it also has another one, which
//! has answered before the receipt, or answers behind it.

use parking_lot::Mutex;

use crate::persist::raft_types::LogId;

/// The receipts of one log; `R` is how Raft is told of one.
pub struct LocalAcks<R> {
    // Guards how far everybody is, and the receipt that waits. Locked for a moment by the log's thread and by Raft's.
    state: Mutex<State<R>>,
}

struct State<R> {
    /// That of the newest vote since the start.
    term: Option<u64>,
    /// Whether an entry takes others to be committed.
    needs_followers: bool,
    /// The last entry that another member has answered to have.
    follower_acked: Option<LogId>,
    /// The last entry that Raft knows to be on the own disk.
    delivered: Option<LogId>,
    /// The newest receipt that Raft has not heard of, which stands for those before it.
    deferred: Option<(LogId, R)>,
}

impl<R> Default for LocalAcks<R> {
    fn default() -> Self {
        let state = State { term: None, needs_followers: false, follower_acked: None, delivered: None, deferred: None };
        Self { state: Mutex::new(state) }
    }
}

impl<R> LocalAcks<R> {
    /// The disk has all entries up to `last`. Gives the receipt back if Raft is to hear of it now.
    pub fn on_flushed(&self, last: LogId, ack: R) -> Option<R> {
        let mut state = self.state.lock();
        let term = Some(last.leader_id.term);
        // Others answer only whom they follow, and a term has one leader.
        let is_leader =
            state.term == term && state.follower_acked.map(|follower_acked| follower_acked.leader_id.term) == term;
        if is_leader && state.needs_followers && state.follower_acked <= state.delivered {
            state.deferred = Some((last, ack));
            return None;
        }
        (state.delivered, state.deferred) = (Some(last), None);
        Some(ack)
    }

    /// Another member has the log of this one, its leader, up to `matching`. Gives the receipt that waited for that.
    pub fn on_follower_ack(&self, matching: Option<LogId>) -> Option<R> {
        let mut state = self.state.lock();
        state.follower_acked = state.follower_acked.max(matching);
        if state.follower_acked > state.delivered { state.release() } else { None }
    }

    /// This member's newest vote is of `term`, and it may lead no more. Gives the receipt that waited.
    pub fn on_vote(&self, term: u64) -> Option<R> {
        let mut state = self.state.lock();
        state.term = Some(term);
        state.release()
    }

    /// Whether an entry takes others to be committed, by the newest membership. Gives the receipt that waited.
    pub fn set_needs_followers(&self, needs_followers: bool) -> Option<R> {
        let mut state = self.state.lock();
        state.needs_followers = needs_followers;
        state.release()
    }
}

impl<R> State<R> {
    fn release(&mut self) -> Option<R> {
        let (last, ack) = self.deferred.take()?;
        self.delivered = Some(last);
        Some(ack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::raft_types::log_id;

    /// Of the leader of term 3, whom others have answered up to entry 5, as has its disk.
    fn leader_acks() -> LocalAcks<u64> {
        let acks = LocalAcks::default();
        assert_eq!(acks.set_needs_followers(true), None);
        assert_eq!(acks.on_vote(3), None);
        assert_eq!(acks.on_flushed(log_id(3, 5), 5), Some(5), "no follower has acknowledged yet");
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 5))), None);
        acks
    }

    #[test]
    fn local_ack_waits_for_next_follower_ack() {
        let acks = leader_acks();
        assert_eq!(acks.on_flushed(log_id(3, 6), 6), None);
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 5))), None, "the second follower acknowledges entry 5");
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 6))), Some(6));
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 6))), None);
    }

    #[test]
    fn local_ack_that_may_commit_is_immediate() {
        let acks = leader_acks();
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 7))), None);
        assert_eq!(acks.on_flushed(log_id(3, 6), 6), Some(6));
        assert_eq!(acks.on_flushed(log_id(3, 9), 9), Some(9), "may commit entry 7");
        assert_eq!(acks.on_flushed(log_id(3, 10), 10), None);
    }

    #[test]
    fn newest_ack_covers_earlier_acks() {
        let acks = leader_acks();
        assert_eq!(acks.on_flushed(log_id(3, 6), 6), None);
        assert_eq!(acks.on_flushed(log_id(3, 7), 7), None);
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 6))), Some(7));
        assert_eq!(acks.on_follower_ack(Some(log_id(3, 7))), None);
    }

    #[test]
    fn sole_voter_and_follower_do_not_defer() {
        let acks = leader_acks();
        assert_eq!(acks.on_flushed(log_id(3, 6), 6), None);
        assert_eq!(acks.set_needs_followers(false), Some(6), "the others were removed");
        assert_eq!(acks.on_flushed(log_id(3, 7), 7), Some(7));
        let acks = leader_acks();
        assert_eq!(acks.on_flushed(log_id(3, 6), 6), None);
        assert_eq!(acks.on_vote(4), Some(6), "leadership may have changed");
        assert_eq!(acks.on_flushed(log_id(4, 7), 7), Some(7));
        assert_eq!(acks.on_flushed(log_id(3, 7), 8), Some(8), "an old entry from the new leader");
    }

    /// In whatever order disk and answers come, as much is committed as if Raft heard of each receipt at once, and never more.
    #[test]
    fn deferral_never_changes_commit_index() {
        const STEPS: u32 = 7;
        for members in 2..=4_usize {
            for order in 0..members.pow(STEPS) {
                let acks = leader_acks();
                // How far each member has the log; the first is this one.
                let (mut logs, mut delivered) = (vec![5; members], 5);
                for member in (0..STEPS).map(|step| order / members.pow(step) % members) {
                    logs[member] += 1;
                    let last = log_id(3, logs[member]);
                    let ack = match member {
                        0 => acks.on_flushed(last, logs[0]),
                        _ => acks.on_follower_ack(Some(last)),
                    };
                    delivered = ack.unwrap_or(delivered);
                    let committed = |own: u64| {
                        let mut logs = logs.clone();
                        logs[0] = own;
                        logs.sort_unstable();
                        logs[(members - 1) / 2]
                    };
                    assert!(delivered <= logs[0], "only durable entries are acknowledged");
                    assert_eq!(committed(delivered), committed(logs[0]), "order {order}: {delivered}, {logs:?}");
                }
            }
        }
    }
}
