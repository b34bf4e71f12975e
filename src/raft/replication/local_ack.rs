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
pub struct Receipts<R> {
    // Guards how far everybody is, and the receipt that waits. Locked for a moment by the log's thread and by Raft's.
    state: Mutex<State<R>>,
}

struct State<R> {
    /// That of the newest vote since the start.
    term: Option<u64>,
    /// Whether an entry takes others to be committed.
    needs_others: bool,
    /// The last entry that another member has answered to have.
    answered: Option<LogId>,
    /// The last entry that Raft knows to be on the own disk.
    told: Option<LogId>,
    /// The newest receipt that Raft has not heard of, which stands for those before it.
    waiting: Option<(LogId, R)>,
}

impl<R> Default for Receipts<R> {
    fn default() -> Self {
        let state = State { term: None, needs_others: false, answered: None, told: None, waiting: None };
        Self { state: Mutex::new(state) }
    }
}

impl<R> Receipts<R> {
    /// The disk has all entries up to `last`. Gives the receipt back if Raft is to hear of it now.
    pub fn written(&self, last: LogId, receipt: R) -> Option<R> {
        let mut state = self.state.lock();
        let term = Some(last.leader_id.term);
        // Others answer only whom they follow, and a term has one leader.
        let leads = state.term == term && state.answered.map(|answered| answered.leader_id.term) == term;
        if leads && state.needs_others && state.answered <= state.told {
            state.waiting = Some((last, receipt));
            return None;
        }
        (state.told, state.waiting) = (Some(last), None);
        Some(receipt)
    }

    /// Another member has the log of this one, its leader, up to `matching`. Gives the receipt that waited for that.
    pub fn answered(&self, matching: Option<LogId>) -> Option<R> {
        let mut state = self.state.lock();
        state.answered = state.answered.max(matching);
        if state.answered > state.told { state.release() } else { None }
    }

    /// This member's newest vote is of `term`, and it may lead no more. Gives the receipt that waited.
    pub fn voted(&self, term: u64) -> Option<R> {
        let mut state = self.state.lock();
        state.term = Some(term);
        state.release()
    }

    /// Whether an entry takes others to be committed, by the newest membership. Gives the receipt that waited.
    pub fn need_others(&self, needs_others: bool) -> Option<R> {
        let mut state = self.state.lock();
        state.needs_others = needs_others;
        state.release()
    }
}

impl<R> State<R> {
    fn release(&mut self) -> Option<R> {
        let (last, receipt) = self.waiting.take()?;
        self.told = Some(last);
        Some(receipt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::raft_types::log_id;

    /// Of the leader of term 3, whom others have answered up to entry 5, as has its disk.
    fn leading() -> Receipts<u64> {
        let receipts = Receipts::default();
        assert_eq!(receipts.need_others(true), None);
        assert_eq!(receipts.voted(3), None);
        assert_eq!(receipts.written(log_id(3, 5), 5), Some(5), "nobody has shown yet that this member leads");
        assert_eq!(receipts.answered(Some(log_id(3, 5))), None);
        receipts
    }

    #[test]
    fn a_leaders_receipt_waits_for_the_next_answer() {
        let receipts = leading();
        assert_eq!(receipts.written(log_id(3, 6), 6), None);
        assert_eq!(receipts.answered(Some(log_id(3, 5))), None, "the second follower's, of the entry before");
        assert_eq!(receipts.answered(Some(log_id(3, 6))), Some(6));
        assert_eq!(receipts.answered(Some(log_id(3, 6))), None);
    }

    #[test]
    fn one_that_may_commit_an_entry_waits_for_nothing() {
        let receipts = leading();
        assert_eq!(receipts.answered(Some(log_id(3, 7))), None);
        assert_eq!(receipts.written(log_id(3, 6), 6), Some(6));
        assert_eq!(receipts.written(log_id(3, 9), 9), Some(9), "it has entry 7");
        assert_eq!(receipts.written(log_id(3, 10), 10), None);
    }

    #[test]
    fn the_newest_stands_for_those_before_it() {
        let receipts = leading();
        assert_eq!(receipts.written(log_id(3, 6), 6), None);
        assert_eq!(receipts.written(log_id(3, 7), 7), None);
        assert_eq!(receipts.answered(Some(log_id(3, 6))), Some(7));
        assert_eq!(receipts.answered(Some(log_id(3, 7))), None);
    }

    #[test]
    fn nothing_waits_where_nobody_else_is_needed_nor_where_this_member_follows() {
        let receipts = leading();
        assert_eq!(receipts.written(log_id(3, 6), 6), None);
        assert_eq!(receipts.need_others(false), Some(6), "the others were removed");
        assert_eq!(receipts.written(log_id(3, 7), 7), Some(7));
        let receipts = leading();
        assert_eq!(receipts.written(log_id(3, 6), 6), None);
        assert_eq!(receipts.voted(4), Some(6), "somebody else may lead");
        assert_eq!(receipts.written(log_id(4, 7), 7), Some(7));
        assert_eq!(receipts.written(log_id(3, 7), 8), Some(8), "what a later leader has of this one's term");
    }

    /// In whatever order disk and answers come, as much is committed as if Raft heard of each receipt at once, and never more.
    #[test]
    fn what_is_committed_depends_on_no_receipt_that_waits() {
        const STEPS: u32 = 7;
        for members in 2..=4_usize {
            for order in 0..members.pow(STEPS) {
                let receipts = leading();
                // How far each member has the log; the first is this one.
                let (mut logs, mut told) = (vec![5; members], 5);
                for member in (0..STEPS).map(|step| order / members.pow(step) % members) {
                    logs[member] += 1;
                    let last = log_id(3, logs[member]);
                    let receipt = match member {
                        0 => receipts.written(last, logs[0]),
                        _ => receipts.answered(Some(last)),
                    };
                    told = receipt.unwrap_or(told);
                    let committed = |own: u64| {
                        let mut logs = logs.clone();
                        logs[0] = own;
                        logs.sort_unstable();
                        logs[(members - 1) / 2]
                    };
                    assert!(told <= logs[0], "only what is on the disk counts");
                    assert_eq!(committed(told), committed(logs[0]), "order {order}: {told}, {logs:?}");
                }
            }
        }
    }
}
