//! Defers the leader's local fsync acknowledgement to save a wakeup of the Raft thread. Used by
//! `log_store`.
//!
//! A local acknowledgement cannot commit an entry until a follower has the entry too. The
//! follower's response usually arrives later and wakes the Raft thread anyway, so the local
//! acknowledgement is held until then.
//!
//! It is delivered immediately if:
//! - a follower is ahead of the last delivered local acknowledgement, so an entry may commit;
//! - this member is the only voter; or
//! - this member is a follower, whose leader is waiting for the acknowledgement.
//!
//! Deferral neither adds nor delays a commit. A quorum that includes the leader also includes a
//! follower. That follower either responded earlier, so nothing is deferred, or responds later,
//! which releases the acknowledgement.

use parking_lot::Mutex;

use crate::persist::raft_types::LogId;

/// The local acknowledgements of one log. `R` is the callback that notifies Raft.
pub struct LocalAcks<R> {
    // Locked briefly by the WAL thread and the Raft thread.
    state: Mutex<State<R>>,
}

struct State<R> {
    /// Term of the latest vote since startup.
    term: Option<u64>,
    /// True if a commit needs at least one follower.
    needs_followers: bool,
    /// The highest entry that any follower has acknowledged.
    follower_acked: Option<LogId>,
    /// The last entry that Raft knows to be durable locally.
    delivered: Option<LogId>,
    /// The newest undelivered acknowledgement. It covers all earlier entries.
    deferred: Option<(LogId, R)>,
}

impl<R> Default for LocalAcks<R> {
    fn default() -> Self {
        let state = State { term: None, needs_followers: false, follower_acked: None, delivered: None, deferred: None };
        Self { state: Mutex::new(state) }
    }
}

impl<R> LocalAcks<R> {
    /// Records that all entries up to `last` are durable. Returns `ack` if it must be delivered
    /// now.
    pub fn on_flushed(&self, last: LogId, ack: R) -> Option<R> {
        let mut state = self.state.lock();
        let term = Some(last.leader_id.term);
        // Followers acknowledge only to their leader, and a term has only one leader.
        let is_leader =
            state.term == term && state.follower_acked.map(|follower_acked| follower_acked.leader_id.term) == term;
        if is_leader && state.needs_followers && state.follower_acked <= state.delivered {
            state.deferred = Some((last, ack));
            return None;
        }
        (state.delivered, state.deferred) = (Some(last), None);
        Some(ack)
    }

    /// Records a follower's acknowledgement up to `matching`. Returns the deferred local
    /// acknowledgement if it is now due.
    pub fn on_follower_ack(&self, matching: Option<LogId>) -> Option<R> {
        let mut state = self.state.lock();
        state.follower_acked = state.follower_acked.max(matching);
        if state.follower_acked > state.delivered { state.release() } else { None }
    }

    /// Records a new vote in `term`, which may end this member's leadership. Returns the deferred
    /// acknowledgement, if any.
    pub fn on_vote(&self, term: u64) -> Option<R> {
        let mut state = self.state.lock();
        state.term = Some(term);
        state.release()
    }

    /// Sets whether a commit needs a follower under the latest membership. Returns the deferred
    /// acknowledgement, if any.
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

    /// Returns the state of the leader of term 3, with entry 5 acknowledged locally and by a
    /// follower.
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

    /// For every interleaving of local and follower acknowledgements, the commit index equals the
    /// commit index without deferral.
    #[test]
    fn deferral_never_changes_commit_index() {
        const STEPS: u32 = 7;
        for members in 2..=4_usize {
            for order in 0..members.pow(STEPS) {
                let acks = leader_acks();
                // The last durable index of each member. The first member is the leader.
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
