//! The openraft type configuration and its aliases. Used by the `raft` and `persist` layers and
//! hidden from the API.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::impls::leader_id_std;
use serde::{Deserialize, Serialize};

/// The payload of a Raft entry: a proposer session and a batch of commands. The proposer encodes it
/// once, and the same bytes are stored, replicated and applied.
///
/// ```text
/// payload := session:u64le  sequence:u64le  batch (state::command)
/// ```
///
/// Each process picks a random `session` at startup, which distinguishes its proposals from those
/// made before a restart. `sequence` numbers the batches of a session.
// The serde traits are required if another crate in the build enables openraft's `serde` feature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal(Bytes);

/// Size of the session and sequence fields.
pub const PROPOSAL_HEADER_BYTES: usize = 16;

impl Proposal {
    /// Writes the header with a placeholder sequence number. The caller then appends commands.
    pub fn begin(session: u64, out: &mut BytesMut) {
        out.put_u64_le(session);
        out.put_u64_le(0);
    }

    /// Sets the sequence number of a payload started by [`Proposal::begin`]. A mostly empty buffer
    /// is copied, because the WAL's entry cache would otherwise retain its spare capacity.
    pub fn finish(mut payload: BytesMut, sequence: u64) -> Self {
        payload[8..PROPOSAL_HEADER_BYTES].copy_from_slice(&sequence.to_le_bytes());
        let is_mostly_unused = payload.capacity() > payload.len().saturating_mul(2);
        Self(if is_mostly_unused { Bytes::copy_from_slice(&payload) } else { payload.freeze() })
    }

    /// Wraps bytes from the WAL or a peer. Returns `None` if they are shorter than the header.
    pub fn from_bytes(payload: Bytes) -> Option<Self> {
        (payload.len() >= PROPOSAL_HEADER_BYTES).then_some(Self(payload))
    }

    /// Stands for a proposal that is still in the log. It has no [parts](Proposal::parts), and only
    /// passes from the log store to the state machine.
    pub const UNLOADED: Self = Self(Bytes::new());

    /// Returns the encoded payload, including the header.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the session, the sequence number and the encoded commands.
    pub fn parts(&self) -> (u64, u64, Bytes) {
        let mut batch = self.0.clone();
        let session = batch.get_u64_le();
        let sequence = batch.get_u64_le();
        (session, sequence, batch)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A member's data in the Raft membership. Its name and client URLs are in the replicated state
/// instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
    /// True for a learner that is promoted as soon as it has caught up. Clients already see it as a
    /// voter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub becomes_voter: bool,
}

impl fmt::Display for MemberInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer_urls.join(","))
    }
}

openraft::declare_raft_types!(
    /// Standard Raft as in etcd: terms are integers, and each has at most one leader.
    pub TypeConfig:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = MemberInfo,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

/// Position in the Raft log.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The payload of a log entry.
pub type Payload = openraft::EntryPayload<Proposal, Membership>;
/// A vote.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// The membership together with the log id that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// A snapshot's last log ID and membership.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// The voters and learners.
pub type Membership = openraft::Membership<u64, MemberInfo>;

/// Creates a log ID from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}
