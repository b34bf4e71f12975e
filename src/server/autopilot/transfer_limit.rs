//! Limits the rate of the autopilot's leadership transfers, because each failed one stalls writes.
//! Pure: the driver supplies the elapsed time.

use std::time::Duration;

/// Rounds for which a new leader keeps its leadership.
const TENURE_ROUNDS: u32 = 10;
/// Rounds after the first failed attempt. Each further failure doubles them.
const RETRY_ROUNDS: u32 = 30;
const DOUBLINGS_MAX: u32 = 5;
/// Rounds for which the target must lead before an attempt counts as a success.
const SUCCESS_ROUNDS: u32 = 3;

/// The time until the local member may transfer its leadership.
#[derive(Default)]
pub(super) struct TransferLimit {
    round: Duration,
    term: u64,
    /// Time since the term changed.
    term_age: Duration,
    /// The target of the last attempt.
    target: Option<u64>,
    /// Attempts since the last success.
    attempts: u32,
    /// Outlasts the term, which a failed transfer usually changes.
    backoff: Duration,
}

impl TransferLimit {
    pub(crate) fn new(round: Duration) -> Self {
        Self { round, ..Self::default() }
    }

    /// Records the leader and term, `elapsed` after the previous call.
    pub(crate) fn advance(&mut self, elapsed: Duration, term: u64, leader: Option<u64>) {
        let is_new_term = std::mem::replace(&mut self.term, term) != term;
        self.term_age = if is_new_term { elapsed } else { self.term_age + elapsed };
        self.backoff = self.backoff.saturating_sub(elapsed);
        let has_succeeded = leader == self.target && self.term_age >= self.round * SUCCESS_ROUNDS;
        if has_succeeded {
            (self.attempts, self.backoff) = (0, Duration::ZERO);
        }
    }

    pub(crate) fn allows_transfer(&self) -> bool {
        self.backoff.is_zero() && self.term_age >= self.round * TENURE_ROUNDS
    }

    pub(crate) fn record_attempt(&mut self, target: u64) {
        self.backoff = self.round * (RETRY_ROUNDS << self.attempts.min(DOUBLINGS_MAX));
        (self.target, self.attempts) = (Some(target), self.attempts.saturating_add(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_secs(1);

    /// Returns the rounds that member 1 leads in `term` before it tries to hand over to member 2.
    fn rounds_until_attempt(limit: &mut TransferLimit, term: u64) -> Option<u32> {
        let rounds = (1..10_000).find(|_| {
            limit.advance(ROUND, term, Some(1));
            limit.allows_transfer()
        });
        limit.record_attempt(2);
        rounds
    }

    #[test]
    fn delay_grows_across_terms_until_a_transfer_succeeds() {
        let mut limit = TransferLimit::new(ROUND);
        let delays: Vec<u32> = (1..=8).filter_map(|term| rounds_until_attempt(&mut limit, term)).collect();
        assert_eq!(delays, [10, 30, 60, 120, 240, 480, 960, 960]);
        limit.advance(ROUND, 9, Some(2));
        assert_eq!(rounds_until_attempt(&mut limit, 10), Some(959), "the target led for a moment only");
        limit.advance(ROUND * SUCCESS_ROUNDS, 11, Some(2));
        assert_eq!(rounds_until_attempt(&mut limit, 12), Some(10));
    }
}
