//! Cross-member corruption checks, following etcd's `etcdserver/corrupt.go`.
//!
//! Members that applied the same log must have the same hash. Hashes are compared at the same
//! revision and compact revision. A majority decides which member is corrupt, and the CORRUPT alarm
//! then stops all writes.
//!
//! The server runs three checks: [`initial_check`] at startup, [`run_periodic`] over all retained
//! history, and [`run_compaction`] at compact revisions. `peer_hashes` collects the hashes, and
//! this file evaluates them.

mod check;
mod peer_hashes;

use std::collections::BTreeMap;

use kelson_store::state::{self, HashKv};

use crate::raft;

pub use check::run_periodic;
pub(crate) use check::{initial_check, run_compaction};

/// An error from a corruption check that failed or could not run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This member's data differs from its peers', so it must not serve.
    #[error(
        "member {me:x} found data inconsistency with peers: at revision {revision}, compacted at \
         {compact_revision}, its hash differs from that of {}; identify the corrupt member with `etcdctl endpoint \
         hashkv`, then remove it from the cluster and add it again, or start without \
         --feature-gates=InitialCorruptCheck=true to inspect its data",
        format_ids(differing)
    )]
    Inconsistent {
        /// This member's ID.
        me: u64,
        /// IDs of the members with a different hash.
        differing: Vec<u64>,
        /// The revision at which the hashes were compared.
        revision: i64,
        /// The members' common compact revision, or -1 if they have never compacted.
        compact_revision: i64,
    },
    /// The read barrier failed, or the member is stopping.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The local hash could not be computed at the revision.
    #[error("hash: {0}")]
    Hash(#[from] state::Error),
}

/// Formats member IDs in hexadecimal, as etcd does.
fn format_ids(ids: &[u64]) -> String {
    let names: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
    names.join(", ")
}

/// A peer's response to a hash request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PeerHash {
    /// The hash and the peer's current revision.
    Hash(HashKv, i64),
    /// The peer has not reached the revision yet.
    Behind,
    /// The peer has compacted the revision.
    Compacted,
    /// The request failed for this reason.
    Unavailable(String),
}

/// The hashes of all members at one revision, as far as they are available.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HashReport {
    local_id: u64,
    local: HashKv,
    /// The response of each peer, by member ID.
    peers: Vec<(u64, PeerHash)>,
}

/// The outcome of comparing the hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// All comparable hashes match.
    Consistent,
    /// These members disagree with a majority of the cluster.
    Corrupt(Vec<u64>),
    /// The hashes differ, but none has a majority.
    Undecided,
}

impl Verdict {
    /// Returns the member IDs to raise the alarm for. As in etcd, ID 0 means that the corrupt
    /// member is unknown.
    fn alarm_targets(self) -> Vec<u64> {
        match self {
            Self::Consistent => Vec::new(),
            Self::Corrupt(members) => members,
            Self::Undecided => vec![0],
        }
    }
}

impl HashReport {
    /// Returns the peer's hash if it is comparable. A different hash implies different data only at
    /// the same revision and compact revision.
    fn comparable(&self, response: &PeerHash) -> Option<u32> {
        match response {
            PeerHash::Hash(hash, _) if (hash.revision, hash.compact_revision) == self.revisions() => Some(hash.hash),
            PeerHash::Hash(..) | PeerHash::Behind | PeerHash::Compacted | PeerHash::Unavailable(_) => None,
        }
    }

    fn revisions(&self) -> (i64, i64) {
        (self.local.revision, self.local.compact_revision)
    }

    /// Returns true if every peer's hash is comparable.
    fn is_complete(&self) -> bool {
        self.peers.iter().all(|(_, response)| self.comparable(response).is_some())
    }

    /// Returns the peers whose hash differs from the local one.
    fn differing(&self) -> Vec<u64> {
        let differs = |response: &PeerHash| self.comparable(response).is_some_and(|hash| hash != self.local.hash);
        self.peers.iter().filter(|(_, response)| differs(response)).map(|(id, _)| *id).collect()
    }

    /// Returns the peers that could not be compared, with the reason.
    fn skipped(&self) -> impl Iterator<Item = (u64, String)> {
        self.peers.iter().filter(|(_, response)| self.comparable(response).is_none()).map(|(id, response)| {
            let reason = match response {
                PeerHash::Hash(hash, _) => {
                    format!("hashed revision {} compacted at {}", hash.revision, hash.compact_revision)
                }
                PeerHash::Behind => "is behind".to_owned(),
                PeerHash::Compacted => "has compacted the revision".to_owned(),
                PeerHash::Unavailable(reason) => reason.clone(),
            };
            (*id, reason)
        })
    }

    /// Groups the members by hash.
    fn by_hash(&self) -> BTreeMap<u32, Vec<u64>> {
        let mut by_hash = BTreeMap::from([(self.local.hash, vec![self.local_id])]);
        for (id, response) in &self.peers {
            if let Some(hash) = self.comparable(response) {
                by_hash.entry(hash).or_default().push(*id);
            }
        }
        by_hash
    }

    /// Returns the size of a majority of all members, including unreachable ones.
    fn quorum(&self) -> usize {
        let members = self.peers.len() + 1;
        members / 2 + 1
    }

    /// Returns the verdict based on the hashes alone.
    fn hash_verdict(&self) -> Verdict {
        let by_hash = self.by_hash();
        if by_hash.len() == 1 {
            return Verdict::Consistent;
        }
        let Some(majority_hash) =
            by_hash.iter().find(|(_, members)| members.len() >= self.quorum()).map(|(hash, _)| *hash)
        else {
            return Verdict::Undecided;
        };
        Verdict::Corrupt(
            by_hash.into_iter().filter(|(hash, _)| *hash != majority_hash).flat_map(|(_, members)| members).collect(),
        )
    }

    /// Returns the verdict based on hashes and revisions.
    ///
    /// The arguments are the local revisions after a read barrier that followed the responses. A
    /// peer that was ahead of them has applied uncommitted changes. If a majority was ahead, this
    /// member is missing committed changes instead.
    fn verdict(&self, revision: i64, compact_revision: i64) -> Verdict {
        let is_ahead = |response: &PeerHash| match response {
            PeerHash::Hash(hash, newest) => *newest > revision || hash.compact_revision > compact_revision,
            PeerHash::Behind | PeerHash::Compacted | PeerHash::Unavailable(_) => false,
        };
        let mut ahead: Vec<u64> =
            self.peers.iter().filter(|(_, response)| is_ahead(response)).map(|(id, _)| *id).collect();
        if ahead.len() >= self.quorum() {
            ahead = vec![self.local_id];
        }
        match self.hash_verdict() {
            Verdict::Consistent if ahead.is_empty() => Verdict::Consistent,
            Verdict::Consistent => Verdict::Corrupt(ahead),
            Verdict::Corrupt(members) => {
                ahead.retain(|id| !members.contains(id));
                Verdict::Corrupt([members, ahead].concat())
            }
            Verdict::Undecided => Verdict::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(hash: u32, compact_revision: i64) -> HashKv {
        HashKv { hash, compact_revision, revision: 10 }
    }

    fn peer_hash(number: u32) -> PeerHash {
        PeerHash::Hash(hash(number, 5), 10)
    }

    /// Builds a report in which member 1 has hash 7 at revision 10, compacted at 5. Peer IDs start
    /// at 2.
    fn report(responses: &[PeerHash]) -> HashReport {
        HashReport { local_id: 1, local: hash(7, 5), peers: (2..).zip(responses.iter().cloned()).collect() }
    }

    fn verdict(responses: &[PeerHash]) -> Verdict {
        report(responses).verdict(10, 5)
    }

    fn unavailable() -> PeerHash {
        PeerHash::Unavailable("gone".to_owned())
    }

    #[test]
    fn majority_identifies_the_corrupt_members() {
        assert_eq!(verdict(&[peer_hash(7), peer_hash(7)]), Verdict::Consistent);
        assert_eq!(verdict(&[peer_hash(7), peer_hash(8)]), Verdict::Corrupt(vec![3]));
        assert_eq!(verdict(&[peer_hash(8), peer_hash(8)]), Verdict::Corrupt(vec![1]));
        assert_eq!(verdict(&[peer_hash(7), peer_hash(8), peer_hash(7), peer_hash(9)]), Verdict::Corrupt(vec![3, 5]));
    }

    #[test]
    fn verdict_is_undecided_without_a_majority() {
        assert_eq!(verdict(&[peer_hash(8)]), Verdict::Undecided);
        assert_eq!(verdict(&[peer_hash(8), unavailable()]), Verdict::Undecided);
        assert_eq!(verdict(&[peer_hash(8), peer_hash(9)]), Verdict::Undecided);
        assert_eq!(verdict(&[peer_hash(7), peer_hash(8), peer_hash(8)]), Verdict::Undecided);
        assert_eq!(verdict(&[peer_hash(8)]).alarm_targets(), [0]);
    }

    #[test]
    fn quorum_counts_unreachable_members() {
        for (peers, quorum) in [(0, 1), (1, 2), (2, 2), (3, 3), (4, 3), (5, 4), (6, 4)] {
            assert_eq!(report(&vec![unavailable(); peers]).quorum(), quorum, "{peers}");
        }
    }

    #[test]
    fn incomparable_peers_are_skipped_with_a_reason() {
        let other_compaction = PeerHash::Hash(hash(8, 4), 10);
        let report = report(&[other_compaction, PeerHash::Behind, PeerHash::Compacted, unavailable(), peer_hash(7)]);
        assert_eq!(report.verdict(10, 5), Verdict::Consistent);
        assert!(!report.is_complete() && report.differing().is_empty());
        let skipped: Vec<_> = report.skipped().map(|(id, reason)| format!("{id} {reason}")).collect();
        let expected = ["2 hashed revision 10 compacted at 4", "3 is behind", "4 has compacted the revision", "5 gone"];
        assert_eq!(skipped, expected);
    }

    #[test]
    fn member_ahead_of_the_committed_revision_is_corrupt() {
        let ahead = || PeerHash::Hash(hash(7, 5), 11);
        let compacted = || PeerHash::Hash(hash(7, 6), 10);
        assert_eq!(verdict(&[ahead(), peer_hash(7)]), Verdict::Corrupt(vec![2]));
        assert_eq!(verdict(&[peer_hash(7), compacted()]), Verdict::Corrupt(vec![3]));
        assert_eq!(
            verdict(&[ahead(), ahead()]),
            Verdict::Corrupt(vec![1]),
            "the local member is missing committed changes"
        );
        assert_eq!(
            report(&[ahead(), peer_hash(7)]).verdict(11, 5),
            Verdict::Consistent,
            "the local member has caught up"
        );
    }

    #[test]
    fn inconsistency_error_names_members_and_revision() {
        let error = Error::Inconsistent { me: 0xa, differing: vec![0xb, 0xc], revision: 7, compact_revision: -1 };
        let text = error.to_string();
        let start = "member a found data inconsistency with peers: at revision 7, compacted at -1, its hash differs \
            from that of b, c;";
        assert!(text.starts_with(start), "{text}");
    }
}
