//! Reads and writes etcd's snapshot format, as produced by `etcdctl snapshot save` and consumed by
//! `etcdutl snapshot restore`. kelson uses this format for backups,
//! and for migration to and from etcd.
//!
//! This module defines the buckets and their content. The submodules `bolt_reader` and
//! `bolt_writer` handle the underlying bbolt file. Each revision is stored as the encoded
//! `mvccpb.KeyValue` that the MVCC store already holds. The main caller is `persist::snapshot`.
//!
//! ```text
//! file := bbolt image, SHA-256 of the image (32 bytes)
//!
//! bucket           key                        value
//! key              RevisionKey                mvccpb.KeyValue (key only for a tombstone)
//! meta             consistent_index, term     u64be
//!                  confState                  JSON, see ConfState
//!                  storageVersion             "3.7.0"
//!                  scheduledCompactRev        RevisionKey
//!                  finishedCompactRev         RevisionKey
//! lease            id:u64be                   leasepb.Lease
//! alarm            etcdserverpb.AlarmMember   empty
//! cluster          clusterVersion             "3.7.0"
//!                  downgrade                  JSON, see Downgrade
//! members          id in hex, not padded      JSON, see Member
//! members_removed  id in hex, not padded      "removed"
//! auth             authEnabled, authRevision  00 or 01, u64be
//! authUsers        name                       authpb.User
//! authRoles        name                       authpb.Role
//! kelson           kelson-specific            ignored by etcd's tools
//! ```

use std::path::{Path, PathBuf};

use kelson_base::proto::authpb;
use serde::{Deserialize, Deserializer, Serialize};

use crate::storage::revision_key::RevisionKey;

pub use self::bolt_reader::{Cursor, Entry};
pub use self::bolt_writer::Layout;
pub use self::check::verify_stream;
pub use self::hash_kv::HashKv;
pub(crate) use self::live_keys::LiveKeySummary;
pub use self::live_keys::LiveKeys;
pub use self::reader::{Records, SnapshotReader};
pub use self::rewrite::rewrite;
pub(crate) use self::writer::WriteOptions;
pub use self::writer::{FileSummary, SnapshotWriter};

mod bolt_reader;
mod bolt_writer;
mod check;
mod hash_kv;
mod layout;
mod live_keys;
mod reader;
mod rewrite;
#[cfg(test)]
mod tests;
mod writer;

/// The etcd schema version that is written. Other minor versions of etcd migrate or reject it.
pub const STORAGE_VERSION: &str = "3.7.0";
const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";
/// Length of the hash after the image. A bare database has no hash.
const HASH_BYTES: u64 = 32;

/// A failure to read or write a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system call failed.
    #[error("{what} {path}: {source}", path = path.display())]
    Io {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is corrupt or is not a snapshot.
    #[error("{path}: {reason}", path = path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
}

impl Error {
    /// Builds an [`Error::Corrupt`]. Also used by the readers of etcd's other files.
    pub(super) fn corrupt(path: &Path, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), reason: reason.into() }
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Io { source, .. } => source.kind(),
            Error::Corrupt { .. } => std::io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}

/// Returns a `map_err` closure that adds the operation and path to an I/O error.
pub(crate) fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl Fn(std::io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// A top-level bbolt bucket. The module documentation lists the content of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bucket {
    /// Active alarms.
    Alarm,
    /// The authentication flag and revision.
    Auth,
    /// Roles.
    AuthRoles,
    /// Users.
    AuthUsers,
    /// The cluster's version.
    Cluster,
    /// kelson-specific data.
    Kelson,
    /// The MVCC history, keyed by revision.
    Key,
    /// Leases.
    Lease,
    /// Members.
    Members,
    /// Members that were removed.
    MembersRemoved,
    /// The applied index and compaction progress.
    Meta,
}

impl Bucket {
    /// All buckets, in name order.
    pub(crate) const ALL: [Self; 11] = [
        Self::Alarm,
        Self::Auth,
        Self::AuthRoles,
        Self::AuthUsers,
        Self::Cluster,
        Self::Kelson,
        Self::Key,
        Self::Lease,
        Self::Members,
        Self::MembersRemoved,
        Self::Meta,
    ];

    /// Returns the bucket's name in the file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alarm => "alarm",
            Self::Auth => "auth",
            Self::AuthRoles => "authRoles",
            Self::AuthUsers => "authUsers",
            Self::Cluster => "cluster",
            Self::Kelson => "kelson",
            Self::Key => "key",
            Self::Lease => "lease",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Meta => "meta",
        }
    }
}

/// The content of the `meta` bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Index of the last Raft entry applied to the snapshot.
    pub consistent_index: u64,
    /// Term of the last applied entry.
    pub term: u64,
    /// The membership at that index. etcd's restore replaces it.
    pub conf_state: ConfState,
    /// The schema version. Empty for etcd 3.5 and older.
    pub storage_version: String,
    /// The compacted revision.
    pub scheduled_compact: Option<RevisionKey>,
    /// The revision through which compaction has physically removed records.
    pub finished_compact: Option<RevisionKey>,
}

/// etcd's Raft membership, as in `raftpb.ConfState`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfState {
    /// Voter IDs.
    pub voters: Vec<u64>,
    /// Learner IDs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<u64>,
    /// Voters of the outgoing configuration during joint consensus.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub voters_outgoing: Vec<u64>,
    /// Members that become learners when joint consensus ends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners_next: Vec<u64>,
    /// True if joint consensus ends automatically.
    pub auto_leave: bool,
}

/// A cluster member, in etcd's JSON format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID.
    pub id: u64,
    /// Advertised peer URLs.
    #[serde(rename = "peerURLs", deserialize_with = "list_or_null")]
    pub peer_urls: Vec<String>,
    /// True for a non-voting member.
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    /// Empty until the member has started.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Advertised client URLs.
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

/// Accepts `null`, which is how Go encodes a nil slice. etcd's learner promotions have no URLs and
/// are encoded that way.
fn list_or_null<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(json)?.unwrap_or_default())
}

/// Users and roles: the buckets `auth`, `authUsers` and `authRoles`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    /// True if authentication is enabled.
    pub enabled: bool,
    /// etcd's `authRevision`. 0 if there have never been users or roles.
    pub revision: u64,
    /// Users, sorted by name.
    pub users: Vec<authpb::User>,
    /// Roles, sorted by name.
    pub roles: Vec<authpb::Role>,
}
