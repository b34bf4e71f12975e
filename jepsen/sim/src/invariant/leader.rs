//! Invariant: each term has at most one leader (Raft's Election Safety).

use std::collections::BTreeMap;

use super::{InvariantResult, InvariantViolation};

/// The leader of each term.
#[derive(Debug, Default)]
pub struct Leaders(BTreeMap<u64, u64>);

impl Leaders {
    /// Records that `member` is the leader in `term`.
    ///
    /// # Errors
    /// Fails if the term already has a different leader.
    pub fn leads(&mut self, term: u64, member: u64) -> InvariantResult {
        let leader = *self.0.entry(term).or_insert(member);
        if leader == member {
            return Ok(());
        }
        Err(InvariantViolation {
            invariant: "leader",
            text: format!("term {term} has two leaders: {leader:x} and {member:x}"),
        })
    }

    /// Returns the number of terms that had a leader.
    pub fn terms(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_two_leaders_in_one_term() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.leads(1, 7), Ok(()));
        assert_eq!(leaders.leads(2, 8), Ok(()));
        assert_eq!(leaders.leads(1, 7), Ok(()));
        assert!(leaders.leads(2, 7).is_err());
    }
}
