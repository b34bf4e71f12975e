//! Prevents split votes by letting only one of several concurrent pre-votes succeed. Outgoing
//! pre-votes pass through `Peer::request_vote`, and incoming ones through `Failover::vote`.
//!
//! Followers time out within a fifth of an election timeout of each other, and a pre-vote promises
//! nothing. On slow links, two of them would often grant each other's and then vote for themselves.
//! Two rules prevent that:
//!
//! 1. A member that grants a pre-vote yields: it abandons its own for that term.
//! 2. A member whose own pre-vote came first rejects a rival with an equal log and a higher ID.
//!
//! The favoured member may be unable to reach a quorum. The rules therefore apply only for a short
//! window, and then pause for long enough that every member gets an unhindered attempt. They only
//! withhold pre-votes, so safety does not depend on them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between the starts of two windows for one term, in election timeouts.
const PERIOD_ELECTION_TIMEOUTS: u32 = 4;

/// One member's record of recent pre-votes. Each `term` is the one that the pre-vote proposes.
pub(crate) struct TieBreak {
    window: Duration,
    period: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The term and time of this member's latest pre-vote request.
    own: Option<(u64, Instant)>,
    contest: Option<Contest>,
}

/// A window, which the first eligible rival opens.
struct Contest {
    term: u64,
    since: Instant,
    has_yielded: bool,
}

impl TieBreak {
    /// Creates an empty record. The window equals the time that openraft allows for a vote.
    pub(crate) fn new(election_timeout: Duration) -> Self {
        Self {
            window: election_timeout * 2 / 5,
            period: election_timeout * PERIOD_ELECTION_TIMEOUTS,
            state: Mutex::default(),
        }
    }

    /// Records that this member requests a pre-vote. Returns false if it has yielded instead.
    pub(crate) fn try_campaign(&self, term: u64, now: Instant) -> bool {
        if self.has_yielded(term, now) {
            return false;
        }
        self.state.lock().own = Some((term, now));
        true
    }

    /// Returns true while this member leaves `term` to a rival.
    pub(crate) fn has_yielded(&self, term: u64, now: Instant) -> bool {
        let state = self.state.lock();
        let contest = state.contest.as_ref().filter(|contest| contest.term == term);
        contest.is_some_and(|contest| contest.has_yielded && now < contest.since + self.window)
    }

    /// Decides on a pre-vote that Raft would grant. Returns false to reject it.
    pub(crate) fn try_grant(&self, term: u64, outranks_rival: bool, now: Instant) -> bool {
        let mut state = self.state.lock();
        let is_campaigning = state.own.is_some_and(|(own_term, at)| own_term == term && now < at + self.window);
        state.contest.take_if(|contest| contest.term != term || now >= contest.since + self.period);
        let contest = state.contest.get_or_insert(Contest { term, since: now, has_yielded: false });
        contest.has_yielded |= !(is_campaigning && outranks_rival);
        contest.has_yielded || now >= contest.since + self.window
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[test]
    fn one_of_two_crossing_pre_votes_succeeds() {
        let now = Instant::now();
        let [first, second] = [TIMEOUT; 2].map(TieBreak::new);
        assert!(first.try_campaign(2, now) && second.try_campaign(2, now));
        assert!(!first.try_grant(2, true, now) && !first.has_yielded(2, now));
        assert!(second.try_grant(2, false, now) && second.has_yielded(2, now));
    }

    #[test]
    fn member_yields_one_term_to_an_earlier_rival_of_any_rank() {
        let now = Instant::now();
        let member = TieBreak::new(TIMEOUT);
        assert!(member.try_grant(2, true, now));
        assert!(!member.try_campaign(2, now));
        assert!(member.try_campaign(3, now));
    }

    #[test]
    fn candidate_that_cannot_win_blocks_no_other() {
        for outranks_rival in [false, true] {
            let start = Instant::now();
            let member = TieBreak::new(TIMEOUT);
            let is_hindered = |tenths: &u32| {
                let now = start + TIMEOUT / 10 * *tenths;
                member.try_campaign(2, now);
                !member.try_grant(2, outranks_rival, now) || member.has_yielded(2, now)
            };
            assert_eq!((0..50).filter(is_hindered).collect::<Vec<_>>(), [0, 1, 2, 3, 40, 41, 42, 43]);
        }
    }
}
