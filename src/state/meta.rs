//! The small state beside the records, and its bytes in a checkpoint or snapshot file.

use bytes::Bytes;
use prost::Message;

use super::mvcc::event::Revision;
use crate::config::ETCD_CLUSTER_VERSION;
use crate::proto::{authpb, etcdserverpb as pb};

/// Version of the encoding below, as long as there are no users and roles.
pub const FORMAT: u32 = 1;
/// With them: who does not know them would let everybody in.
pub const FORMAT_WITH_AUTH: u32 = 2;

/// The newest revision that a state may be rebuilt at: a million changes a second reach it in 146,000 years, and as many
/// may follow before the numbers end.
pub const REVISION_MAX: i64 = 1 << 62;

/// Everything that is not a record: revision, compacted revision, leases, alarms, members, users and roles.
#[derive(Clone, PartialEq, Message)]
pub struct Meta {
    /// Version of this encoding.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The newest revision.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The compacted revision; 0 when never compacted.
    #[prost(int64, tag = "3")]
    pub compact_revision: i64,
    /// Leases by id; their keys are found in the records.
    #[prost(message, repeated, tag = "4")]
    pub leases: Vec<LeaseMeta>,
    /// Raised alarms.
    #[prost(message, repeated, tag = "5")]
    pub alarms: Vec<pb::AlarmMember>,
    /// Members as published.
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<pb::Member>,
    /// Users and roles; absent as long as there never were any.
    #[prost(message, optional, tag = "7")]
    pub auth: Option<AuthMeta>,
    /// The older release of etcd that the cluster acts as, such as `3.6.0`. Earlier builds pass over it.
    #[prost(string, optional, tag = "8")]
    pub downgrade: Option<String>,
}

/// Users and roles.
#[derive(Clone, PartialEq, Message)]
pub struct AuthMeta {
    /// Whether permissions count.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// etcd's `authRevision`.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// Logins of earlier revisions are void.
    #[prost(uint64, tag = "3")]
    pub logins_since: u64,
    /// By name.
    #[prost(message, repeated, tag = "4")]
    pub users: Vec<UserMeta>,
    /// By name.
    #[prost(message, repeated, tag = "5")]
    pub roles: Vec<authpb::Role>,
}

/// A user.
#[derive(Clone, PartialEq, Message)]
pub struct UserMeta {
    /// As etcd keeps him.
    #[prost(message, optional, tag = "1")]
    pub user: Option<authpb::User>,
    /// Logins of earlier revisions are void for him.
    #[prost(uint64, tag = "2")]
    pub since: u64,
}

/// A lease without its keys.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseMeta {
    /// The lease.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Granted, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// Seconds at its last checkpoint; 0 = none.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// Why bytes are no [`Meta`].
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// Written by a version with another format.
    #[error("unsupported state metadata format {0} (this version supports {FORMAT} and {FORMAT_WITH_AUTH})")]
    Format(u32),
    /// Beyond [`REVISION_MAX`], negative, or compacted beyond the newest.
    #[error("invalid state metadata: revision {revision}, compacted revision {compact_revision}")]
    Revision {
        /// The newest revision.
        revision: i64,
        /// The compacted revision.
        compact_revision: i64,
    },
    /// Not the message.
    #[error("invalid state metadata: {0}")]
    Bytes(#[from] prost::DecodeError),
}

/// Why a store could not be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError<E> {
    /// The source of the records failed.
    #[error("record source: {0}")]
    Source(E),
    /// There is no place for the records.
    #[error("{0}")]
    Flush(#[source] std::io::Error),
    /// The state counts the changes of one command in 32 bits.
    #[error("record has invalid revision {}/{}", .0.main, .0.sub)]
    Revision(Revision),
    /// A record does not follow the one before it.
    #[error("record at revision {}/{} does not follow {}/{}", found.main, found.sub, after.main, after.sub)]
    Order {
        /// The record read.
        found: Revision,
        /// The one before.
        after: Revision,
    },
}

impl Meta {
    /// Which release of etcd the cluster acts as. A downgrade changes nothing of how a member keeps its data, which is no
    /// release of etcd's way and which this program reads before, during and after it. It changes what others are told, and
    /// the format of whatever etcd is to read: snapshots and exported directories are the older release's.
    pub fn cluster_version(&self) -> &str {
        self.downgrade.as_deref().unwrap_or(ETCD_CLUSTER_VERSION)
    }

    /// The bytes.
    pub fn encode(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Reads the bytes.
    ///
    /// # Errors
    /// [`MetaError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let meta = <Self as Message>::decode(bytes)?;
        if !(FORMAT..=FORMAT_WITH_AUTH).contains(&meta.format) {
            return Err(MetaError::Format(meta.format));
        }
        let Self { revision, compact_revision, .. } = meta;
        if !(0..=REVISION_MAX).contains(&revision) || !(0..=revision).contains(&compact_revision) {
            return Err(MetaError::Revision { revision, compact_revision });
        }
        Ok(meta)
    }
}
