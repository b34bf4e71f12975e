//! Invariant: members that have applied the same entries have the same state.

use std::collections::BTreeMap;

use super::{InvariantResult, InvariantViolation};

/// The hash of the state after each entry.
#[derive(Debug, Default)]
pub struct States(BTreeMap<u64, (u64, u32)>);

impl States {
    /// Records a member's state hash after it applied `index`.
    ///
    /// # Errors
    /// Fails if a different hash was recorded for that index.
    pub fn is(&mut self, node: u32, index: u64, hash: u64) -> InvariantResult {
        let (known, by) = *self.0.entry(index).or_insert((hash, node));
        if known == hash {
            return Ok(());
        }
        let text = format!("state hash at index {index} is {hash:016x} on node {node} but {known:016x} on node {by}");
        Err(InvariantViolation { invariant: "state", text })
    }

    /// Returns the number of indexes with a recorded hash.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if no hash has been recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_diverged_state() {
        let mut states = States::default();
        assert_eq!(states.is(0, 3, 1), Ok(()));
        assert_eq!(states.is(1, 3, 1), Ok(()));
        assert_eq!(states.is(1, 4, 2), Ok(()));
        assert!(states.is(2, 4, 3).is_err());
    }
}
