//! The protobuf messages in etcd's WAL, from `walpb`, `raftpb` and `etcdserverpb`. Only the fields
//! that kelson uses are declared.

use bytes::Bytes;
use prost::Message;

/// Record kind: the data is a [`Metadata`].
pub(crate) const METADATA: i64 = 1;
/// Record kind: the data is an [`Entry`].
pub(crate) const ENTRY: i64 = 2;
/// Record kind: the data is a [`HardState`].
pub(crate) const STATE: i64 = 3;
/// Record kind: carries the previous segment's final CRC.
pub(crate) const CRC: i64 = 4;
/// Record kind: the data is a [`Snapshot`].
pub(crate) const SNAPSHOT: i64 = 5;

/// `walpb.Record`: the payload of a frame.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Record {
    #[prost(int64, optional, tag = "1")]
    pub kind: Option<i64>,
    /// Running CRC-32C of the data of all records so far. In a [`CRC`] record, the final value of
    /// the previous segment.
    #[prost(uint32, optional, tag = "2")]
    pub crc: Option<u32>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub data: Option<Bytes>,
}

/// `etcdserverpb.Metadata`: identifies the owner of a WAL.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Metadata {
    /// The member ID.
    #[prost(uint64, optional, tag = "1")]
    pub member_id: Option<u64>,
    /// The cluster ID.
    #[prost(uint64, optional, tag = "2")]
    pub cluster_id: Option<u64>,
}

/// `raftpb.HardState`: a member's persistent Raft state.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HardState {
    /// The current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The candidate voted for in this term, or 0 for none.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The commit index when the record was written. Later entries may also be committed.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

impl HardState {
    /// The log of a directory from `kelson export` starts at a multiple of this index.
    pub const EXPORT_INDEX_STEP: u64 = 1 << 32;

    /// Returns true if this is the state that `etcdutl snapshot restore` or `kelson export` leaves.
    /// The first leader raises both the term and the commit index.
    pub fn is_as_restored(&self) -> bool {
        self.term == 1 || self.commit > 0 && self.commit.is_multiple_of(Self::EXPORT_INDEX_STEP)
    }
}

/// `walpb.Snapshot`: marks the log position of a snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Snapshot {
    /// Index of the snapshot's last entry.
    #[prost(uint64, optional, tag = "1")]
    pub index: Option<u64>,
    /// Term of the snapshot's last entry.
    #[prost(uint64, optional, tag = "2")]
    pub term: Option<u64>,
    /// The membership at the snapshot. Absent before etcd 3.5.
    #[prost(message, optional, tag = "3")]
    pub conf_state: Option<ConfState>,
}

/// `raftpb.ConfState`: a membership configuration.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfState {
    /// Voter IDs.
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    /// Learner IDs.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

/// `raftpb.Entry`: a Raft log entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The entry type: a normal request, or [`Entry::CONF_CHANGE`].
    #[prost(int32, optional, tag = "1")]
    pub kind: Option<i32>,
    /// The term in which the entry was appended.
    #[prost(uint64, optional, tag = "2")]
    pub term: Option<u64>,
    /// The log index.
    #[prost(uint64, optional, tag = "3")]
    pub index: Option<u64>,
    /// The payload. Absent in a new leader's no-op entry.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub data: Option<Bytes>,
}

impl Entry {
    /// Kind of an entry that holds a [`ConfChange`].
    pub const CONF_CHANGE: i32 = 1;
}

/// `raftpb.ConfChange`: a membership change.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfChange {
    /// The change type, one of the associated constants.
    #[prost(int32, optional, tag = "2")]
    pub kind: Option<i32>,
    /// The affected member.
    #[prost(uint64, optional, tag = "3")]
    pub member_id: Option<u64>,
    /// The member, as JSON.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub context: Option<Bytes>,
}

impl ConfChange {
    /// Adds a voter or promotes a learner.
    pub const ADD: i32 = 0;
    /// Permanently removes a member.
    pub const REMOVE: i32 = 1;
    /// Updates a member's peer URLs.
    pub const UPDATE: i32 = 2;
    /// Adds a learner.
    pub const ADD_LEARNER: i32 = 3;
}
