//! The messages in etcd's log, as its `walpb`, `raftpb` and `etcdserverpb` have them; only the fields that are used here.

use bytes::Bytes;
use prost::Message;

/// Kinds of [`Record`].
pub const METADATA: i64 = 1;
pub const ENTRY: i64 = 2;
pub const STATE: i64 = 3;
pub const CRC: i64 = 4;
pub const SNAPSHOT: i64 = 5;

/// What stands in a frame.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Record {
    #[prost(int64, optional, tag = "1")]
    pub kind: Option<i64>,
    /// CRC-32C of the data of all records so far; of a record of kind [`CRC`] what it was before this file.
    #[prost(uint32, optional, tag = "2")]
    pub crc: Option<u32>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub data: Option<Bytes>,
}

/// Whose log it is.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Metadata {
    /// The member's id.
    #[prost(uint64, optional, tag = "1")]
    pub member_id: Option<u64>,
    /// Its cluster's.
    #[prost(uint64, optional, tag = "2")]
    pub cluster_id: Option<u64>,
}

/// What a Raft member must not forget.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HardState {
    /// The newest term it has heard of.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Whom it has voted for there; 0 = nobody.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The last entry that it knew to be committed, when this was written; more may be.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// A place in the log at which there was a snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Snapshot {
    /// Of the last entry in it.
    #[prost(uint64, optional, tag = "1")]
    pub index: Option<u64>,
    /// That entry's.
    #[prost(uint64, optional, tag = "2")]
    pub term: Option<u64>,
    /// The members then; absent before etcd 3.5.
    #[prost(message, optional, tag = "3")]
    pub conf_state: Option<ConfState>,
}

/// Members by their ids.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfState {
    /// Who votes.
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    /// Who does not.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

/// An entry of the Raft log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// A request, unless it is [`Entry::CHANGE`].
    #[prost(int32, optional, tag = "1")]
    pub kind: Option<i32>,
    /// Of the leader that made it.
    #[prost(uint64, optional, tag = "2")]
    pub term: Option<u64>,
    /// Its place.
    #[prost(uint64, optional, tag = "3")]
    pub index: Option<u64>,
    /// Of a leader's first entry there is none.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub data: Option<Bytes>,
}

impl Entry {
    /// Kind of an entry that holds a [`ConfChange`].
    pub const CONF_CHANGE: i32 = 1;
}

/// A change of the membership.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfChange {
    /// One of the constants.
    #[prost(int32, optional, tag = "2")]
    pub kind: Option<i32>,
    /// Whom it is about.
    #[prost(uint64, optional, tag = "3")]
    pub member_id: Option<u64>,
    /// The member, as JSON.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub context: Option<Bytes>,
}

impl ConfChange {
    /// A voter comes, or a learner gets its vote.
    pub const ADD: i32 = 0;
    /// A member goes, for ever.
    pub const REMOVE: i32 = 1;
    /// A member moves to other URLs.
    pub const UPDATE: i32 = 2;
    /// A learner comes.
    pub const ADD_LEARNER: i32 = 3;
}
