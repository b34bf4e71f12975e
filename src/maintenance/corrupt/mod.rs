//! The same bytes everywhere: members that applied the same log have the same hash, and where they have not, somebody's
//! data is corrupt. etcd's rules (`etcdserver/corrupt.go`): hashes are compared at one revision and one compacted revision,
//! a majority decides who is corrupt, and the CORRUPT alarm stops all writes.
//!
//! There are three checks: [`before_serving`] when a member starts, [`run_periodic`] over everything that is kept, and
//! [`run_compaction`] at compacted revisions. `survey` asks the members, this file judges what they say. `server` starts all
//! of it.

mod check;
mod peer_hashes;

use std::collections::BTreeMap;

pub use check::{initial_check, run_compaction, run_periodic};

use crate::raft;
use crate::state::{self, HashKv};

/// Why a check was not passed, or could not be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Other members have other data: this member must not serve.
    #[error(
        "member {me:x} found data inconsistency with peers: at revision {revision}, compacted at \
         {compact_revision}, its hash differs from that of {}; identify the corrupt member with `etcdctl endpoint \
         hashkv`, then remove it from the cluster and add it again, or start without \
         --feature-gates=InitialCorruptCheck=true to inspect its data",
        format_ids(differing)
    )]
    Inconsistent {
        /// This member.
        me: u64,
        /// The members with another hash.
        differing: Vec<u64>,
        /// Where hashes were compared.
        revision: i64,
        /// The compacted revision of all of them, -1 = never compacted.
        compact_revision: i64,
    },
    /// The cluster could not confirm how far the data must be.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// There is no own hash at the revision.
    #[error("hash: {0}")]
    Hash(#[from] state::Error),
}

/// Ids as etcd prints them.
fn format_ids(ids: &[u64]) -> String {
    let names: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
    names.join(", ")
}

/// What a member says when it is asked for its hash at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PeerHash {
    /// This, with its newest revision.
    Hash(HashKv, i64),
    /// It has not come so far.
    Behind,
    /// It has forgotten the revision.
    Compacted,
    /// Nothing, for this reason.
    Unavailable(String),
}

/// Everybody's hash at one revision, as far as they could tell.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HashReport {
    local_id: u64,
    local: HashKv,
    /// All other members.
    peers: Vec<(u64, PeerHash)>,
}

/// Who is corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// Nobody that was heard.
    Consistent,
    /// These, for a majority of all members agrees against them.
    Corrupt(Vec<u64>),
    /// Somebody, and no majority says who.
    Undecided,
}

impl Verdict {
    /// Whom the alarm is raised for; as with etcd 0 when nobody knows.
    fn alarm_targets(self) -> Vec<u64> {
        match self {
            Self::Consistent => Vec::new(),
            Self::Corrupt(members) => members,
            Self::Undecided => vec![0],
        }
    }
}

impl HashReport {
    /// The hash of a member that can be compared with this one's: only at the same revision and compacted revision does
    /// another hash mean other data.
    fn comparable(&self, response: &PeerHash) -> Option<u32> {
        match response {
            PeerHash::Hash(hash, _) if (hash.revision, hash.compact_revision) == self.revisions() => Some(hash.hash),
            PeerHash::Hash(..) | PeerHash::Behind | PeerHash::Compacted | PeerHash::Unavailable(_) => None,
        }
    }

    fn revisions(&self) -> (i64, i64) {
        (self.local.revision, self.local.compact_revision)
    }

    /// Whether everybody could be compared.
    fn is_complete(&self) -> bool {
        self.peers.iter().all(|(_, response)| self.comparable(response).is_some())
    }

    /// The members whose data is not this one's.
    fn differing(&self) -> Vec<u64> {
        let differs = |response: &PeerHash| self.comparable(response).is_some_and(|hash| hash != self.local.hash);
        self.peers.iter().filter(|(_, response)| differs(response)).map(|(id, _)| *id).collect()
    }

    /// The members that could not be compared, and why.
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

    /// The members by their hash.
    fn by_hash(&self) -> BTreeMap<u32, Vec<u64>> {
        let mut by_hash = BTreeMap::from([(self.local.hash, vec![self.local_id])]);
        for (id, response) in &self.peers {
            if let Some(hash) = self.comparable(response) {
                by_hash.entry(hash).or_default().push(*id);
            }
        }
        by_hash
    }

    /// A majority, counted over all members whether they answered or not.
    fn quorum(&self) -> usize {
        let members = self.peers.len() + 1;
        members / 2 + 1
    }

    /// Who is corrupt by the hashes.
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

    /// Who is corrupt, given how far this member was after it heard the others and had then applied all that was
    /// committed: whoever was further had applied what nobody committed. When most were, it is this one that has not
    /// applied what it should have.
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

    /// Member 1 has hash 7 at revision 10, compacted at 5; the others are 2, 3, ….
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
        let start = "member a found data inconsistency with peers: at revision 7, compacted at -1, its hash differs from \
             that of b, c;";
        assert!(text.starts_with(start), "{text}");
    }
}
