//! Invariant: a batch has no effect unless its sequence number is the highest so far of its
//! proposer session. Also counts the batches that show pipelining.

use std::collections::BTreeMap;

use super::{InvariantResult, InvariantViolation};

/// A proposer session and a sequence number.
pub type BatchId = (u64, u64);

/// The progress of all proposer sessions.
#[derive(Debug, Default)]
pub struct Batches {
    /// The highest sequence number of each session in any log.
    appended: BTreeMap<u64, u64>,
    /// The highest committed sequence number of each session.
    committed: BTreeMap<u64, u64>,
    /// The store revision after the last committed batch.
    revision: i64,
    /// Batches that were appended before any member had applied their predecessor.
    pub overlapped: u64,
    /// Batches that committed after a later one of their session.
    pub overtaken: u64,
}

impl Batches {
    /// Records that a member appended a batch to its log.
    pub fn appended(&mut self, (session, sequence): BatchId) {
        let highest = self.appended.entry(session).or_default();
        if sequence > *highest {
            self.overlapped += u64::from(*highest > self.committed.get(&session).copied().unwrap_or(0));
            *highest = sequence;
        }
    }

    /// Returns true if members must apply this batch when it commits next.
    pub fn is_new(&self, (session, sequence): BatchId) -> bool {
        self.committed.get(&session).is_none_or(|last| sequence > *last)
    }

    /// Records the next committed batch in log order, and the store revision after it.
    ///
    /// # Errors
    /// Fails if a duplicate or overtaken batch changed the revision.
    pub fn committed(&mut self, (session, sequence): BatchId, revision: i64) -> InvariantResult {
        let before = std::mem::replace(&mut self.revision, revision);
        if self.is_new((session, sequence)) {
            self.committed.insert(session, sequence);
            return Ok(());
        }
        let last = self.committed[&session];
        self.overtaken += u64::from(sequence < last);
        if revision == before {
            return Ok(());
        }
        let text = format!("batch {sequence} of session {session:x} was applied after batch {last}");
        Err(InvariantViolation { invariant: "batch", text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_effect_of_overtaken_or_duplicate_batch() {
        let mut batches = Batches::default();
        for id in [(7, 1), (7, 2), (7, 2), (8, 1)] {
            batches.appended(id);
        }
        assert_eq!(batches.committed((7, 2), 2), Ok(()));
        assert_eq!(batches.committed((7, 1), 2), Ok(()), "skipped");
        assert_eq!(batches.committed((8, 1), 3), Ok(()), "another session");
        batches.appended((7, 3));
        assert_eq!((batches.overlapped, batches.overtaken), (1, 1));
        assert!(batches.committed((7, 1), 4).is_err());
        assert!(batches.committed((7, 2), 5).is_err());
    }
}
