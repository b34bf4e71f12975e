//! Invariant: entries with the same index and term are identical on all members, and a committed
//! entry never changes (Raft's Log Matching and State Machine Safety).

use std::collections::BTreeMap;

use super::{InvariantResult, InvariantViolation};

/// The ID and checksum of a Raft log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The log index.
    pub index: u64,
    /// The term of the leader that created the entry.
    pub term: u64,
    /// Checksum of the entry's kind and payload.
    pub sum: u32,
}

/// Every entry that any member has appended or applied.
#[derive(Debug, Default)]
pub struct Logs {
    appended: BTreeMap<(u64, u64), (u32, u32)>,
    committed: BTreeMap<u64, (Entry, u32)>,
}

impl Logs {
    /// Records that a member appended an entry to its log.
    ///
    /// # Errors
    /// Fails if an entry with the same index and term had a different checksum.
    pub fn appended(&mut self, node: u32, entry: Entry) -> InvariantResult {
        let (sum, by) = *self.appended.entry((entry.index, entry.term)).or_insert((entry.sum, node));
        if sum == entry.sum {
            return Ok(());
        }
        let text = format!("node {node} has {entry:?}, but the checksum on node {by} is {sum:08x}");
        Err(InvariantViolation { invariant: "log", text })
    }

    /// Records that a member applied an entry, which implies that the entry is committed.
    ///
    /// # Errors
    /// Fails if a different entry was committed at that index.
    pub fn applied(&mut self, node: u32, entry: Entry) -> InvariantResult {
        self.appended(node, entry)?;
        let (committed, by) = *self.committed.entry(entry.index).or_insert((entry, node));
        if committed == entry {
            return Ok(());
        }
        let text = format!("node {node} applied {entry:?}, but node {by} applied {committed:?}");
        Err(InvariantViolation { invariant: "log", text })
    }

    /// Returns true if no member has applied `index` yet.
    pub fn is_unapplied(&self, index: u64) -> bool {
        !self.committed.contains_key(&index)
    }

    /// Returns the highest index that any member has applied.
    pub fn last_committed(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64, sum: u32) -> Entry {
        Entry { index, term, sum }
    }

    #[test]
    fn detects_different_entries_with_same_index_and_term() {
        let mut logs = Logs::default();
        assert_eq!(logs.appended(0, entry(5, 1, 9)), Ok(()));
        assert_eq!(logs.appended(1, entry(5, 2, 8)), Ok(()), "uncommitted entries of different terms may conflict");
        assert!(logs.appended(1, entry(5, 1, 8)).is_err());
    }

    #[test]
    fn detects_changed_committed_entry() {
        let mut logs = Logs::default();
        assert_eq!(logs.applied(0, entry(5, 1, 9)), Ok(()));
        assert_eq!(logs.applied(1, entry(5, 1, 9)), Ok(()));
        assert!(logs.applied(2, entry(5, 2, 9)).is_err());
        assert!(!logs.is_unapplied(5) && logs.is_unapplied(6) && logs.last_committed() == 5);
    }
}
