//! Invariant: applied state is monotonic. A running member applies entries consecutively, and a
//! restart loses no acknowledged write.

use std::collections::BTreeMap;

use super::{InvariantResult, InvariantViolation};

/// A member's apply position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyPosition {
    /// The applied index.
    pub index: u64,
    /// The store revision.
    pub revision: i64,
}

/// Tracks each member's apply position and the highest acknowledged revision.
#[derive(Debug, Default)]
pub struct Progress {
    members: BTreeMap<u32, ApplyPosition>,
    acknowledged: i64,
}

fn violation(text: String) -> InvariantViolation {
    InvariantViolation { invariant: "applied", text }
}

impl Progress {
    /// Records the position that a member recovered from disk.
    ///
    /// # Errors
    /// Fails if the position is past the commit index.
    pub fn starts(&mut self, node: u32, place: ApplyPosition, committed: u64) -> InvariantResult {
        self.members.insert(node, place);
        if place.index <= committed {
            return Ok(());
        }
        Err(violation(format!("node {node} started at {place:?}, past commit index {committed}")))
    }

    /// Records that a member applied an entry.
    ///
    /// # Errors
    /// Fails if the index is not consecutive or the revision decreased.
    pub fn applies(&mut self, node: u32, to: ApplyPosition) -> InvariantResult {
        let from = self.members.insert(node, to).unwrap_or_default();
        let first = from.index == 0 && to.index <= 1;
        if (first || to.index == from.index + 1) && to.revision >= from.revision {
            return Ok(());
        }
        Err(violation(format!("node {node} applied out of order: {from:?}, then {to:?}")))
    }

    /// Records that a member installed a snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot is older than the member's state.
    pub fn installs(&mut self, node: u32, to: ApplyPosition) -> InvariantResult {
        let from = self.members.insert(node, to).unwrap_or_default();
        if to.index >= from.index && to.revision >= from.revision {
            return Ok(());
        }
        Err(violation(format!("a snapshot rolled node {node} back from {from:?} to {to:?}")))
    }

    /// Records that a client received a response at `revision`.
    pub fn acknowledges(&mut self, revision: i64) {
        self.acknowledged = self.acknowledged.max(revision);
    }

    /// Returns the highest revision that any client has observed.
    pub fn acknowledged(&self) -> i64 {
        self.acknowledged
    }

    /// Checks a member that has become ready. `acknowledged` is the highest revision that clients
    /// had observed when the member started.
    ///
    /// # Errors
    /// Fails if the member's revision is below `acknowledged`.
    pub fn is_ready(&self, node: u32, revision: i64, acknowledged: i64) -> InvariantResult {
        if revision >= acknowledged {
            return Ok(());
        }
        Err(violation(format!(
            "node {node} became ready at revision {revision}, but revision {acknowledged} was already acknowledged"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(index: u64, revision: i64) -> ApplyPosition {
        ApplyPosition { index, revision }
    }

    #[test]
    fn detects_regressions_gaps_and_lost_writes() {
        let mut progress = Progress::default();
        assert_eq!(progress.starts(0, place(0, 1), 0), Ok(()));
        assert_eq!(progress.applies(0, place(0, 1)), Ok(()));
        assert_eq!(progress.applies(0, place(1, 2)), Ok(()));
        assert!(progress.applies(0, place(1, 2)).is_err(), "applied twice");
        assert!(progress.applies(0, place(3, 2)).is_err(), "a gap");
        assert!(progress.applies(0, place(4, 1)).is_err(), "revision decreased");
        assert_eq!(progress.installs(0, place(9, 5)), Ok(()));
        assert!(progress.installs(0, place(8, 5)).is_err());
        assert!(progress.starts(1, place(10, 5), 9).is_err(), "past the commit index");
        progress.acknowledges(5);
        assert!(progress.is_ready(1, 4, progress.acknowledged()).is_err());
        assert_eq!(progress.is_ready(1, 5, progress.acknowledged()), Ok(()));
    }
}
