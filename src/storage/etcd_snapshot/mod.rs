//! Reads and writes etcd's snapshot format, as produced by `etcdctl snapshot save` and consumed by
//! `etcdutl snapshot restore`. kelson uses this format for backups, for lagging followers, and for
//! migration to and from etcd.
//!
//! This module defines the buckets and their content. The submodules `read` and `write` handle the
//! underlying bbolt file. Each revision is stored as the encoded `mvccpb.KeyValue` that the MVCC
//! store already holds. The main caller is `persist::snapshot`.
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

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use serde::{Deserialize, Deserializer, Serialize};

pub use self::check::HashCheck;
pub use self::hash_kv::{HashError, HashKv};
pub use self::live_keys::{LiveKeySummary, LiveKeys};
use self::read::BoltFile;
pub use self::read::{Cursor, Entry};
pub use self::rewrite::rewrite;
use self::write::BoltWriter;
pub use self::write::Layout;
use super::backend::RevisionKey;
use super::fs::compressed;
use super::fs::{Disk, File, OpenMode, RealDisk, parent_of};
use crate::proto::Record;
use crate::proto::authpb;
use crate::proto::etcdserverpb as pb;
use crate::proto::leasepb::Lease;

mod check;
mod hash_kv;
mod layout;
mod live_keys;
mod read;
mod rewrite;
#[cfg(test)]
mod tests;
mod write;

/// The etcd schema version that is written. Other minor versions of etcd migrate or reject it.
pub const STORAGE_VERSION: &str = "3.7.0";
const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";
/// Length of the hash after the image. A bare database has no hash.
const HASH_BYTES: u64 = 32;
/// Stands in for the path in errors about a streamed snapshot.
const STREAM: &str = "snapshot stream";
/// Suffix of a file that is still being written.
const TMP_SUFFIX: &str = ".tmp";
/// Smaller images are not worth compressing.
const COMPRESSED_BYTES_MIN: u64 = if cfg!(any(test, feature = "simulation")) { 1 << 20 } else { 8 << 20 };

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
    /// Returns true if the file itself is bad: missing, corrupt or unreadable (`EIO`).
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt { .. } => true,
            Self::Io { source, .. } => {
                source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
                    || [std::io::ErrorKind::InvalidData, std::io::ErrorKind::NotFound].contains(&source.kind())
            }
        }
    }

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
pub fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl Fn(std::io::Error) -> Error + 'a {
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
    pub const ALL: [Self; 11] = [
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

/// A pending cluster downgrade, in etcd's JSON format.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Downgrade<'a> {
    target_version: &'a str,
    enabled: bool,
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

/// Size and hash of the file written by [`SnapshotWriter::finish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSummary {
    /// Logical file size as readers see it, including the hash.
    pub bytes: u64,
    /// SHA-256 of the image.
    pub sha256: [u8; 32],
}

/// Options for [`SnapshotWriter::create_measured_on`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Hashes in parallel with writing. Intended for a process that has no other work.
    pub hash_in_parallel: bool,
    /// Allows a large image to be [`compressed`]. [`SnapshotReader`] reads such files, but etcd's
    /// tools do not.
    pub is_compressed: bool,
}

/// Writes a snapshot one bucket at a time. Buckets may come in any order, but keys within a bucket
/// must ascend.
///
/// A file gets its final name only when it is complete and durable. Dropping an unfinished writer
/// deletes the temporary file.
pub struct SnapshotWriter {
    /// `None` once finished.
    bolt: Option<BoltWriter>,
    /// `None` when measuring or streaming.
    destination: Option<Destination>,
}

/// The final and temporary paths of the file being written.
struct Destination {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    tmp: PathBuf,
}

impl SnapshotWriter {
    /// Starts writing `<path>.tmp`, replacing any file left by a killed process.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(path: &Path) -> Result<Self, Error> {
        Self::create_on(Arc::new(RealDisk), path)
    }

    /// Like [`SnapshotWriter::create`], on the given disk.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create_on(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, Error> {
        Self::create_with(disk, path, false, BoltWriter::new)
    }

    /// Like [`SnapshotWriter::create_on`], for content whose `layout` has been measured. The hash
    /// is computed from the bytes as they are written, without reading the file back.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create_measured_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        layout: &Layout,
        options: WriteOptions,
    ) -> Result<Self, Error> {
        // Only a member's own snapshots are compressed. They are read back immediately, so they
        // should go through the page cache.
        Self::create_with(disk, path, !options.is_compressed, |file, path| {
            let is_compressed = options.is_compressed && layout.bytes() >= COMPRESSED_BYTES_MIN;
            let file = if is_compressed { compressed::writer(file).map_err(io_error("write", path))? } else { file };
            BoltWriter::measured(file, path, layout, options.hash_in_parallel)
        })
    }

    fn create_with(
        disk: Arc<dyn Disk>,
        path: &Path,
        use_direct_io: bool,
        make_writer: impl FnOnce(Arc<dyn File>, &Path) -> Result<BoltWriter, Error>,
    ) -> Result<Self, Error> {
        let mut tmp = path.as_os_str().to_owned();
        tmp.push(TMP_SUFFIX);
        let tmp = PathBuf::from(tmp);
        let file = if use_direct_io { disk.create_sequential(&tmp) } else { disk.open(&tmp, OpenMode::Create) };
        let file = file.map_err(io_error("create", &tmp))?;
        let bolt = make_writer(file, &tmp)?;
        Ok(Self { bolt: Some(bolt), destination: Some(Destination { disk, path: path.to_owned(), tmp }) })
    }

    /// Creates a dry-run writer. [`SnapshotWriter::finish_stream`] then returns the layout that
    /// [`SnapshotWriter::streaming`] needs for the same content.
    pub fn measuring() -> Self {
        Self { bolt: Some(BoltWriter::measuring(Path::new(STREAM))), destination: None }
    }

    /// Writes the image sequentially to `stream`, without the hash. The content must match the
    /// measured `layout`.
    ///
    /// # Errors
    /// Fails if the stream cannot be written.
    pub fn streaming(stream: Box<dyn Write + Send>, layout: &Layout) -> Result<Self, Error> {
        Ok(Self { bolt: Some(BoltWriter::streaming(stream, Path::new(STREAM), layout)?), destination: None })
    }

    fn bolt(&mut self) -> &mut BoltWriter {
        self.bolt.as_mut().expect("the writer is not used after it has finished")
    }

    /// Finishes the current bucket and starts `bucket`.
    ///
    /// # Errors
    /// Fails if a write fails.
    ///
    /// # Panics
    /// Panics if `bucket` has already been started.
    pub fn start_bucket(&mut self, bucket: Bucket) -> Result<(), Error> {
        self.bolt().start_bucket(bucket.name().as_bytes())
    }

    /// Appends an entry to the current bucket.
    ///
    /// # Errors
    /// Fails if a write fails.
    ///
    /// # Panics
    /// Panics if no bucket has been started, or `key` is not greater than the previous key.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.bolt().put(key, value)
    }

    /// Appends a record to [`Bucket::Key`], which must be the current bucket.
    ///
    /// # Errors
    /// Fails if a write fails.
    ///
    /// # Panics
    /// See [`SnapshotWriter::put`].
    pub fn put_record(&mut self, revision: RevisionKey, record: &[u8]) -> Result<(), Error> {
        self.put(&revision.encode(), record)
    }

    /// Writes the `meta` bucket.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_meta(&mut self, meta: &Meta) -> Result<(), Error> {
        self.start_bucket(Bucket::Meta)?;
        self.put(b"confState", &json(&meta.conf_state))?;
        self.put(b"consistent_index", &meta.consistent_index.to_be_bytes())?;
        if let Some(revision) = meta.finished_compact {
            self.put(b"finishedCompactRev", &revision.encode())?;
        }
        if let Some(revision) = meta.scheduled_compact {
            self.put(b"scheduledCompactRev", &revision.encode())?;
        }
        if !meta.storage_version.is_empty() {
            self.put(STORAGE_VERSION_KEY, meta.storage_version.as_bytes())?;
        }
        self.put(b"term", &meta.term.to_be_bytes())
    }

    /// Writes the `cluster` bucket with the cluster version and the downgrade target, if any.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_cluster(&mut self, version: &str, downgrade: Option<&str>) -> Result<(), Error> {
        self.start_bucket(Bucket::Cluster)?;
        self.put(b"clusterVersion", version.as_bytes())?;
        let Some(target_version) = downgrade else { return Ok(()) };
        self.put(b"downgrade", &json(&Downgrade { target_version, enabled: true }))
    }

    /// Writes the `lease` bucket. IDs must be unique but need not be sorted.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_leases(&mut self, leases: impl IntoIterator<Item = Lease>) -> Result<(), Error> {
        let entry = |lease: Lease| (lease.id.to_be_bytes().to_vec(), lease.encode_to_vec());
        self.write_sorted(Bucket::Lease, leases.into_iter().map(entry).collect())
    }

    /// Writes the `alarm` bucket. Alarms must be unique but need not be sorted.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_alarms(&mut self, alarms: &[pb::AlarmMember]) -> Result<(), Error> {
        self.write_sorted(Bucket::Alarm, alarms.iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect())
    }

    /// Writes the `members` bucket. IDs must be unique but need not be sorted.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_members(&mut self, members: &[Member]) -> Result<(), Error> {
        let entry = |member: &Member| (format!("{:x}", member.id).into_bytes(), json(member));
        self.write_sorted(Bucket::Members, members.iter().map(entry).collect())
    }

    /// Writes the three auth buckets. Names must be unique but need not be sorted.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn write_auth(&mut self, auth: &Auth) -> Result<(), Error> {
        self.start_bucket(Bucket::Auth)?;
        self.put(b"authEnabled", &[u8::from(auth.enabled)])?;
        self.put(b"authRevision", &auth.revision.to_be_bytes())?;
        let roles = auth.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec()));
        self.write_sorted(Bucket::AuthRoles, roles.collect())?;
        let users = auth.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec()));
        self.write_sorted(Bucket::AuthUsers, users.collect())
    }

    fn write_sorted(&mut self, bucket: Bucket, mut entries: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), Error> {
        entries.sort();
        self.start_bucket(bucket)?;
        entries.iter().try_for_each(|(key, value)| self.put(key, value))
    }

    /// Adds the missing buckets as empty ones and takes the bbolt writer.
    fn complete(&mut self) -> Result<BoltWriter, Error> {
        for bucket in Bucket::ALL {
            if !self.bolt().has_bucket(bucket.name().as_bytes()) {
                self.start_bucket(bucket)?;
            }
        }
        Ok(self.bolt.take().expect("the writer has not finished yet"))
    }

    /// Finishes a measuring or streaming writer and returns the image's layout.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub fn finish_stream(mut self) -> Result<Layout, Error> {
        self.complete()?.finish_image()
    }

    /// Appends the hash, syncs the file and renames it into place.
    ///
    /// # Errors
    /// Fails if a write, sync or rename fails.
    ///
    /// # Panics
    /// Panics on a measuring or streaming writer.
    pub fn finish(mut self) -> Result<FileSummary, Error> {
        let bolt = self.complete()?;
        let Destination { disk, path, tmp } = self.destination.as_ref().expect("finish requires a file writer");
        let (bytes, sha256) = bolt.finish().inspect_err(|_| remove(&**disk, tmp))?;
        disk.rename(tmp, path).map_err(io_error("rename", tmp))?;
        let dir = parent_of(path);
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        Ok(FileSummary { bytes, sha256 })
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if let (Some(_), Some(destination)) = (&self.bolt, &self.destination) {
            remove(&*destination.disk, &destination.tmp);
        }
    }
}

/// Deletes an unfinished file. On failure, the next writer replaces it.
fn remove(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot delete an unfinished snapshot file");
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("snapshot metadata serializes to JSON")
}

/// Reads a kelson or etcd snapshot, or a bare bbolt database without the hash. Pages are read on
/// demand and are not cached.
#[derive(Debug)]
pub struct SnapshotReader {
    bolt: BoltFile,
    path: PathBuf,
}

impl SnapshotReader {
    /// Opens a file and validates its meta pages. Call [`SnapshotReader::verify_hash`] before
    /// relying on the content.
    ///
    /// # Errors
    /// Fails if the file is unreadable or is not a bbolt database.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_on(&RealDisk, path)
    }

    /// Like [`SnapshotReader::open`], on the given disk.
    ///
    /// # Errors
    /// See [`SnapshotReader::open`].
    pub fn open_on(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        Ok(Self { bolt: BoltFile::open(disk, path)?, path: path.to_owned() })
    }

    /// Reads the entire file, verifies its hash and returns the hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or the hash is missing or does not match.
    pub fn verify_hash(&self) -> Result<[u8; 32], Error> {
        self.bolt.verify_hash()
    }

    /// Reads the entire file and returns the stored hash and the computed hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has no hash.
    pub fn hashes(&self) -> Result<[[u8; 32]; 2], Error> {
        self.bolt.hashes()
    }

    /// Runs `action` while another thread verifies the hash, and returns both results. The action's
    /// result must be discarded if verification fails.
    ///
    /// # Errors
    /// Fails if the file cannot be opened a second time.
    pub fn while_verifying<T>(
        &self,
        disk: &dyn Disk,
        action: impl FnOnce() -> T,
    ) -> Result<(Result<(), Error>, T), Error> {
        // Use a separate handle, because an encrypted file caches only the last chunk read.
        let file = BoltFile::open(disk, &self.path)?;
        Ok(std::thread::scope(|scope| {
            let verifier = scope.spawn(|| file.verify_hash());
            let output = action();
            let verified =
                verifier.join().unwrap_or_else(|_| Err(self.corrupt("the hash verification thread panicked")));
            (verified.map(drop), output)
        }))
    }

    /// Returns true if a hash follows the image.
    pub fn has_hash(&self) -> bool {
        self.bolt.has_hash()
    }

    /// Returns the size up to the last page in use, including free pages. etcd reports this as the
    /// snapshot size.
    pub fn used_bytes(&self) -> u64 {
        self.bolt.used_bytes()
    }

    /// Returns a cursor over a bucket listed by [`SnapshotReader::buckets`].
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn bucket_named(&self, name: &[u8]) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(name)
    }

    /// Returns the names of all buckets, including unknown ones.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        self.bolt.buckets()
    }

    /// Returns a cursor over `bucket` in key order, or `None` if the bucket is absent.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn bucket(&self, bucket: Bucket) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(bucket.name().as_bytes())
    }

    /// Returns the last key of `bucket`, or `None` if the bucket is empty or absent.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn last_key(&self, bucket: Bucket) -> Result<Option<Vec<u8>>, Error> {
        self.bucket(bucket)?.map_or(Ok(None), Cursor::last_key)
    }

    /// Iterates over all revisions and their records, oldest first.
    ///
    /// # Errors
    /// Fails if the `key` bucket cannot be opened. The iterator yields any later error.
    pub fn records(&self) -> Result<Records<'_>, Error> {
        let Some(cursor) = self.bucket(Bucket::Key)? else { return Err(self.corrupt("the \"key\" bucket is missing")) };
        Ok(Records { reader: self, cursor: Some(cursor) })
    }

    /// Reads the `meta` bucket. Missing fields are zero or empty.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn meta(&self) -> Result<Meta, Error> {
        let mut meta = Meta::default();
        let invalid = |name: &[u8]| self.corrupt(format!("invalid entry meta/{}", name.escape_ascii()));
        self.for_each_entry(Bucket::Meta, |key, value| {
            let number = || value.try_into().map(u64::from_be_bytes).map_err(|_| invalid(key));
            let revision = || RevisionKey::decode(value).map(Some).ok_or_else(|| invalid(key));
            match key {
                b"consistent_index" => meta.consistent_index = number()?,
                b"term" => meta.term = number()?,
                b"confState" => meta.conf_state = serde_json::from_slice(value).map_err(|_| invalid(key))?,
                STORAGE_VERSION_KEY => meta.storage_version = String::from_utf8_lossy(value).into_owned(),
                b"scheduledCompactRev" => meta.scheduled_compact = revision()?,
                b"finishedCompactRev" => meta.finished_compact = revision()?,
                // Ignore keys added by newer etcd versions.
                _ => {}
            }
            Ok(())
        })?;
        Ok(meta)
    }

    /// Reads the leases in key order.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn leases(&self) -> Result<Vec<Lease>, Error> {
        self.list(Bucket::Lease, |_, value| Lease::decode(value).ok())
    }

    /// Reads the users, roles and authentication settings.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn auth(&self) -> Result<Auth, Error> {
        let is_valid_name = |name: &[u8], key: &[u8]| name == key && std::str::from_utf8(name).is_ok();
        let mut auth = Auth {
            users: self.list(Bucket::AuthUsers, |key, value| {
                authpb::User::decode(value).ok().filter(|user| is_valid_name(&user.name, key))
            })?,
            roles: self.list(Bucket::AuthRoles, |key, value| {
                authpb::Role::decode(value).ok().filter(|role| is_valid_name(&role.name, key))
            })?,
            ..Auth::default()
        };
        self.for_each_entry(Bucket::Auth, |key, value| {
            match key {
                b"authEnabled" => auth.enabled = value == [1],
                b"authRevision" => {
                    let invalid = |_| self.corrupt("invalid entry auth/authRevision");
                    auth.revision = value.try_into().map(u64::from_be_bytes).map_err(invalid)?;
                }
                // Ignore keys added by newer etcd versions.
                _ => {}
            }
            Ok(())
        })?;
        Ok(auth)
    }

    /// Reads the active alarms.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Error> {
        self.list(Bucket::Alarm, |key, _| pb::AlarmMember::decode(key).ok())
    }

    /// Reads the members in key order.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        self.list(Bucket::Members, |_, value| serde_json::from_slice(value).ok())
    }

    /// Reads the IDs of removed members.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn removed_members(&self) -> Result<BTreeSet<u64>, Error> {
        let id = |key: &[u8], _: &[u8]| u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok();
        Ok(self.list(Bucket::MembersRemoved, id)?.into_iter().collect())
    }

    fn list<T>(&self, bucket: Bucket, decode: impl Fn(&[u8], &[u8]) -> Option<T>) -> Result<Vec<T>, Error> {
        let mut list = Vec::new();
        self.for_each_entry(bucket, |key, value| {
            let name = bucket.name();
            list.push(
                decode(key, value)
                    .ok_or_else(|| self.corrupt(format!("invalid entry {name}/{}", key.escape_ascii())))?,
            );
            Ok(())
        })?;
        Ok(list)
    }

    fn for_each_entry(
        &self,
        bucket: Bucket,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(mut cursor) = self.bucket(bucket)? else { return Ok(()) };
        while let Some((key, value)) = cursor.advance()? {
            visit(key, value)?;
        }
        Ok(())
    }

    /// Builds an [`Error::Corrupt`] for this file.
    pub fn corrupt(&self, reason: impl Into<String>) -> Error {
        Error::corrupt(&self.path, reason)
    }
}

/// The iterator returned by [`SnapshotReader::records`]. Stops after the first error.
pub struct Records<'a> {
    reader: &'a SnapshotReader,
    cursor: Option<Cursor<'a>>,
}

impl Iterator for Records<'_> {
    type Item = Result<(RevisionKey, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = match self.cursor.as_mut()?.advance() {
            Ok(None) => None,
            Ok(Some((key, value))) => {
                let revision = RevisionKey::decode(key);
                let invalid = || self.reader.corrupt(format!("invalid entry key/{}", key.escape_ascii()));
                let record = revision.and_then(|revision| Some((revision, Record::from_bytes(value).ok()?)));
                Some(record.ok_or_else(invalid))
            }
            Err(error) => Some(Err(error)),
        };
        if !matches!(item, Some(Ok(_))) {
            self.cursor = None;
        }
        item
    }
}
