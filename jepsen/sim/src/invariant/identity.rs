//! Invariants of self-healing: only one cluster is ever bootstrapped, and a member without data
//! never starts under the ID of a voter that has run before.

use std::collections::BTreeSet;

use super::{InvariantResult, InvariantViolation};

/// The identities that members have used.
#[derive(Debug, Default)]
pub struct Identities {
    /// The first bootstrap record. Cluster IDs cannot tell two bootstraps apart, because they derive
    /// from the flags.
    record: Option<Vec<u64>>,
    started: BTreeSet<u64>,
    voters: BTreeSet<u64>,
}

impl Identities {
    /// Records the voters of an applied membership.
    pub fn votes(&mut self, voters: BTreeSet<u64>) {
        self.voters.extend(voters);
    }

    /// Records that a member starts Raft. `record` is empty unless it is an initial member.
    ///
    /// # Errors
    /// Fails if its bootstrap record is a second one, or if it has a voter's ID without that voter's
    /// data.
    pub fn starts(&mut self, id: u64, has_data: bool, record: &[u64]) -> InvariantResult {
        if !record.is_empty() {
            self.voters.insert(id);
            let first = self.record.get_or_insert_with(|| record.to_vec());
            if first.as_slice() != record {
                let text = format!("{id:x} bootstrapped a cluster with the tokens {record:x?}, after {first:x?}");
                return Err(InvariantViolation { invariant: "one-cluster", text });
            }
        }
        if self.started.insert(id) || has_data || !self.voters.contains(&id) {
            return Ok(());
        }
        Err(InvariantViolation {
            invariant: "wiped-id",
            text: format!("voter {id:x} lost its data and started under the same ID"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_second_bootstrap_and_reused_voter_id() {
        let mut identities = Identities::default();
        assert_eq!(identities.starts(1, false, &[7, 8]), Ok(()));
        assert_eq!(identities.starts(1, true, &[7, 8]), Ok(()));
        assert_eq!(identities.starts(2, false, &[7, 9]).unwrap_err().invariant, "one-cluster");
        assert_eq!(identities.starts(3, false, &[]), Ok(()));
        assert_eq!(identities.starts(3, false, &[]), Ok(()), "a learner has cast no vote");
        identities.votes(BTreeSet::from([3]));
        assert_eq!(identities.starts(3, false, &[]).unwrap_err().invariant, "wiped-id");
    }
}
