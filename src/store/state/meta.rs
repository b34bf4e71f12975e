//! Store metadata: all replicated state other than records, and its encoding in manifests and
//! snapshot files.

use bytes::Bytes;
use kelson_base::config::ETCD_CLUSTER_VERSION;
use kelson_base::proto::quota::PrefixQuota;
use kelson_base::proto::{authpb, etcdserverpb as pb};
use prost::Message;

/// The format version of metadata without users or roles.
pub const FORMAT: u32 = 1;
/// The format version of metadata with users or roles. A build without auth support must reject it,
/// because it would admit every client.
pub const FORMAT_WITH_AUTH: u32 = 2;
/// The format version of a replica's metadata. A build without replica mode must reject it, because
/// it would apply commands that the other members reject.
pub(crate) const FORMAT_OF_REPLICA: u32 = 3;
/// The format version of metadata with prefix quotas. An earlier build would drop them.
pub(crate) const FORMAT_WITH_QUOTAS: u32 = 4;

/// The highest revision that can be restored. A million writes per second take 146,000 years to
/// reach it, and as long again to overflow.
pub const REVISION_MAX: i64 = 1 << 62;

/// All replicated state other than records: revision, compacted revision, leases, alarms, members,
/// users and roles.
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
    /// Leases in ID order. Their keys are recovered from the records.
    #[prost(message, repeated, tag = "4")]
    pub leases: Vec<LeaseMeta>,
    /// Raised alarms.
    #[prost(message, repeated, tag = "5")]
    pub alarms: Vec<pb::AlarmMember>,
    /// The published member attributes.
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<pb::Member>,
    /// Users and roles. Absent if there have never been any.
    #[prost(message, optional, tag = "7")]
    pub auth: Option<AuthMeta>,
    /// The downgrade target version, such as `3.6.0`. Earlier builds ignore this field.
    #[prost(string, optional, tag = "8")]
    pub downgrade: Option<String>,
    /// True in replica mode.
    #[prost(bool, tag = "9")]
    pub is_replica: bool,
    /// The quotas of key prefixes, in key order.
    #[prost(message, repeated, tag = "10")]
    pub prefix_quotas: Vec<PrefixQuota>,
}

/// The persisted auth state.
#[derive(Clone, PartialEq, Message)]
pub struct AuthMeta {
    /// True if authentication is enabled.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// etcd's `authRevision`.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// Logins from before this revision are invalid.
    #[prost(uint64, tag = "3")]
    pub logins_since: u64,
    /// Users, sorted by name.
    #[prost(message, repeated, tag = "4")]
    pub users: Vec<UserMeta>,
    /// Roles, sorted by name.
    #[prost(message, repeated, tag = "5")]
    pub roles: Vec<authpb::Role>,
}

/// A persisted user account.
#[derive(Clone, PartialEq, Message)]
pub struct UserMeta {
    /// The user in etcd's format.
    #[prost(message, optional, tag = "1")]
    pub user: Option<authpb::User>,
    /// The user's logins from before this revision are invalid.
    #[prost(uint64, tag = "2")]
    pub since: u64,
}

/// A lease without its keys.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseMeta {
    /// The lease ID.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining seconds at the last lease checkpoint, or 0 if there was none.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// An error decoding [`Meta`].
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// Written by a version with another format.
    #[error("unsupported state metadata format {0} (this version supports {FORMAT} to {FORMAT_WITH_QUOTAS})")]
    Format(u32),
    /// A revision is negative or above [`REVISION_MAX`], or the compacted revision exceeds the
    /// current one.
    #[error("invalid state metadata: revision {revision}, compacted revision {compact_revision}")]
    Revision {
        /// The newest revision.
        revision: i64,
        /// The compacted revision.
        compact_revision: i64,
    },
    /// The bytes are not a valid protobuf message.
    #[error("invalid state metadata: {0}")]
    Bytes(#[from] prost::DecodeError),
}

impl Meta {
    /// Returns the etcd version that the cluster presents.
    ///
    /// A downgrade does not affect kelson's own storage format, which stays readable before, during
    /// and after it. It changes the reported version and the format of data meant for etcd:
    /// snapshots and exported directories use the older release's format.
    pub(crate) fn cluster_version(&self) -> &str {
        self.downgrade.as_deref().unwrap_or(ETCD_CLUSTER_VERSION)
    }

    /// Removes the restrictions that a migration has put on a cluster, for a new cluster that starts
    /// with its data.
    pub fn end_migration(&mut self) {
        self.alarms.retain(|alarm| super::freeze::owner(alarm).is_none());
        self.is_replica = false;
        self.format = self.oldest_format();
    }

    /// Returns the oldest format version that can hold this metadata.
    pub(crate) fn oldest_format(&self) -> u32 {
        match self {
            Self { prefix_quotas, .. } if !prefix_quotas.is_empty() => FORMAT_WITH_QUOTAS,
            Self { is_replica: true, .. } => FORMAT_OF_REPLICA,
            Self { auth: Some(_), .. } => FORMAT_WITH_AUTH,
            Self { .. } => FORMAT,
        }
    }

    /// Encodes the metadata.
    pub fn encode(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes and validates metadata.
    ///
    /// # Errors
    /// Fails if the bytes are malformed, the format is unsupported or the revisions are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let meta = <Self as Message>::decode(bytes)?;
        if !(FORMAT..=FORMAT_WITH_QUOTAS).contains(&meta.format) {
            return Err(MetaError::Format(meta.format));
        }
        let Self { revision, compact_revision, .. } = meta;
        if !(0..=REVISION_MAX).contains(&revision) || !(0..=revision).contains(&compact_revision) {
            return Err(MetaError::Revision { revision, compact_revision });
        }
        Ok(meta)
    }
}
