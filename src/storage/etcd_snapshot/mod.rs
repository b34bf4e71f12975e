//! etcd's snapshot file: what `etcdctl snapshot save` writes and `etcdutl snapshot restore` reads. It is our snapshot
//! too, for backups, for lagging followers and for coming from etcd or going back to it.
//!
//! Here are the buckets and what is in them; `write` and `read` know the bbolt file under them. The revisions' records
//! are the encoded `mvccpb.KeyValue`s that the state keeps anyway. `raft::snapshot` writes and reads these files.
//!
//! ```text
//! file := bbolt image, SHA-256 of it (32 bytes)
//!
//! bucket           key                        value
//! key              RevisionKey                mvccpb.KeyValue; of a tombstone: only its key
//! meta             consistent_index, term     u64be
//!                  confState                  JSON, see ConfState
//!                  storageVersion             "3.7.0"
//!                  scheduledCompactRev, finishedCompactRev    RevisionKey
//! lease            id:u64be                   leasepb.Lease
//! alarm            etcdserverpb.AlarmMember   empty
//! cluster          clusterVersion             "3.7.0"
//!                  downgrade                  JSON, see Downgrade
//! members          id in hex, not padded      JSON, see Member
//! members_removed  id in hex, not padded      "removed"
//! auth             authEnabled, authRevision  00 or 01, u64be
//! authUsers        name                       authpb.User
//! authRoles        name                       authpb.Role
//! kelson           ours                       ours; etcd's tools pass over it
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

/// The version whose format is written; etcd of another minor version migrates it or refuses.
pub const STORAGE_VERSION: &str = "3.7.0";
const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";
/// Bytes behind the image in a snapshot file; a database has none.
const HASH_BYTES: u64 = 32;
/// In errors, in place of a path.
const STREAM: &str = "snapshot stream";
/// Suffix of a file that is not finished.
const TMP_SUFFIX: &str = ".tmp";
/// Shorter images are not worth compressing.
const COMPRESSED_BYTES_MIN: u64 = if cfg!(any(test, feature = "simulation")) { 1 << 20 } else { 8 << 20 };

/// Why a snapshot file could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system refused.
    #[error("{what} {path}: {source}", path = path.display())]
    Io {
        /// The thing tried, as a verb.
        what: &'static str,
        /// On this file.
        path: PathBuf,
        /// The system's own words.
        source: std::io::Error,
    },
    /// The bytes are no snapshot, or a damaged one.
    #[error("{path}: {reason}", path = path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What does not fit.
        reason: String,
    },
}

impl Error {
    /// Whether the file itself is at fault: it has gone, or its bytes are others, or the disk cannot read them any more.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt { .. } => true,
            Self::Io { source, .. } => {
                source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
                    || [std::io::ErrorKind::InvalidData, std::io::ErrorKind::NotFound].contains(&source.kind())
            }
        }
    }

    /// For readers of etcd's other files, too.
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

/// Makes the `map_err` of a file operation.
pub fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl Fn(std::io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// A bucket of the file; see the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bucket {
    /// Raised alarms.
    Alarm,
    /// Whether authentication is on.
    Auth,
    /// Roles.
    AuthRoles,
    /// Users.
    AuthUsers,
    /// The cluster's version.
    Cluster,
    /// Ours.
    Kelson,
    /// Every revision.
    Key,
    /// Leases.
    Lease,
    /// Members.
    Members,
    /// Members that were removed.
    MembersRemoved,
    /// How far Raft and compaction have come.
    Meta,
}

impl Bucket {
    /// All of them.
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

    /// Its name in the file.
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

/// What the bucket `meta` says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Index of the last Raft entry in the file.
    pub consistent_index: u64,
    /// Its term.
    pub term: u64,
    /// The voters and learners then; etcd's restore replaces it.
    pub conf_state: ConfState,
    /// Version of the schema; empty in files of etcd 3.5 and older.
    pub storage_version: String,
    /// The compacted revision.
    pub scheduled_compact: Option<RevisionKey>,
    /// The revision up to which old revisions are gone from the file.
    pub finished_compact: Option<RevisionKey>,
}

/// etcd's Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfState {
    /// Ids of voters.
    pub voters: Vec<u64>,
    /// Ids of learners.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<u64>,
    /// Voters of the configuration being left.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub voters_outgoing: Vec<u64>,
    /// Learners once that configuration is left.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners_next: Vec<u64>,
    /// Whether it is left by itself.
    pub auto_leave: bool,
}

/// That the cluster is to go back to an older release, as etcd's JSON spells it.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Downgrade<'a> {
    target_version: &'a str,
    enabled: bool,
}

/// A member, as etcd's JSON spells it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// Its id.
    pub id: u64,
    /// Where other members reach it.
    #[serde(rename = "peerURLs", deserialize_with = "list_or_null")]
    pub peer_urls: Vec<String>,
    /// Whether it does not vote.
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    /// Empty until it has started.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Where clients reach it.
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

/// Go writes a list that was never made as `null`; so do etcd's promotions, which have no need of URLs.
fn list_or_null<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(json)?.unwrap_or_default())
}

/// Users and roles: the buckets `auth`, `authUsers` and `authRoles`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    /// Whether permissions count.
    pub enabled: bool,
    /// etcd's `authRevision`; 0 when there never were any.
    pub revision: u64,
    /// By name.
    pub users: Vec<authpb::User>,
    /// By name.
    pub roles: Vec<authpb::Role>,
}

/// What [`SnapshotWriter::finish`] made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSummary {
    /// Bytes of the file, hash included, as its readers see them.
    pub bytes: u64,
    /// The hash behind the image.
    pub sha256: [u8; 32],
}

/// How a file is written whose content was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Whether the process does nothing else: the hash is computed beside the writing then.
    pub hash_in_parallel: bool,
    /// Whether a long image may be [`compressed`]. [`SnapshotReader`] reads such files; etcd's tools do not.
    pub is_compressed: bool,
}

/// Writes a snapshot: one bucket after the other in any order, each with ascending keys. A file appears under its
/// name when it is whole and durable, not before; a writer dropped unfinished leaves nothing.
pub struct SnapshotWriter {
    /// `None` once finished.
    bolt: Option<BoltWriter>,
    /// `None` when it is no file.
    destination: Option<Destination>,
}

/// Where a file is to be.
struct Destination {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    tmp: PathBuf,
}

impl SnapshotWriter {
    /// Starts the file `<path>.tmp`; one that a killed process left there is replaced.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create(path: &Path) -> Result<Self, Error> {
        Self::create_on(Arc::new(RealDisk), path)
    }

    /// As [`SnapshotWriter::create`], on another disk than the machine's.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create_on(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, Error> {
        Self::create_with(disk, path, false, BoltWriter::new)
    }

    /// As [`SnapshotWriter::create_on`], for the content that was measured. The hash is then that of what was to be written, and
    /// nothing is read for it.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create_measured_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        layout: &Layout,
        options: WriteOptions,
    ) -> Result<Self, Error> {
        // A member reads its own snapshots back at once.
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

    /// Writes nothing; [`SnapshotWriter::end`] says how long an image of the same content is, which
    /// [`SnapshotWriter::streaming`] has to know.
    pub fn measuring() -> Self {
        Self { bolt: Some(BoltWriter::measuring(Path::new(STREAM))), destination: None }
    }

    /// Writes the image alone to a stream, from its first byte to its last, with the content that was measured.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn streaming(stream: Box<dyn Write + Send>, layout: &Layout) -> Result<Self, Error> {
        Ok(Self { bolt: Some(BoltWriter::streaming(stream, Path::new(STREAM), layout)?), destination: None })
    }

    fn bolt(&mut self) -> &mut BoltWriter {
        self.bolt.as_mut().expect("the writer is not used after it has finished")
    }

    /// Ends the bucket before and starts this one.
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// When the bucket was started before.
    pub fn start_bucket(&mut self, bucket: Bucket) -> Result<(), Error> {
        self.bolt().start_bucket(bucket.name().as_bytes())
    }

    /// Adds an entry to the bucket that was started last.
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// When no bucket was started, or the key is not greater than the one before.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.bolt().put(key, value)
    }

    /// Adds a revision to [`Bucket::Key`].
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// As [`SnapshotWriter::put`].
    pub fn put_record(&mut self, revision: RevisionKey, record: &[u8]) -> Result<(), Error> {
        self.put(&revision.encode(), record)
    }

    /// Writes the bucket `meta`.
    ///
    /// # Errors
    /// [`Error::Io`]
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

    /// Writes the bucket `cluster`: the release that it acts as, and the one that it goes back to, if any.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn write_cluster(&mut self, version: &str, downgrade: Option<&str>) -> Result<(), Error> {
        self.start_bucket(Bucket::Cluster)?;
        self.put(b"clusterVersion", version.as_bytes())?;
        let Some(target_version) = downgrade else { return Ok(()) };
        self.put(b"downgrade", &json(&Downgrade { target_version, enabled: true }))
    }

    /// Writes the bucket `lease`; in any order, each id once.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn write_leases(&mut self, leases: impl IntoIterator<Item = Lease>) -> Result<(), Error> {
        let entry = |lease: Lease| (lease.id.to_be_bytes().to_vec(), lease.encode_to_vec());
        self.write_sorted(Bucket::Lease, leases.into_iter().map(entry).collect())
    }

    /// Writes the bucket `alarm`; in any order, each once.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn write_alarms(&mut self, alarms: &[pb::AlarmMember]) -> Result<(), Error> {
        self.write_sorted(Bucket::Alarm, alarms.iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect())
    }

    /// Writes the bucket `members`; in any order, each id once.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn write_members(&mut self, members: &[Member]) -> Result<(), Error> {
        let entry = |member: &Member| (format!("{:x}", member.id).into_bytes(), json(member));
        self.write_sorted(Bucket::Members, members.iter().map(entry).collect())
    }

    /// Writes the buckets of users and roles; in any order, each name once.
    ///
    /// # Errors
    /// [`Error::Io`]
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

    /// Adds the buckets not started as empty ones.
    fn complete(&mut self) -> Result<BoltWriter, Error> {
        for bucket in Bucket::ALL {
            if !self.bolt().has_bucket(bucket.name().as_bytes()) {
                self.start_bucket(bucket)?;
            }
        }
        Ok(self.bolt.take().expect("the writer has not finished yet"))
    }

    /// Ends what is no file.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn finish_stream(mut self) -> Result<Layout, Error> {
        self.complete()?.finish_image()
    }

    /// Ends a file: hash, fsync, and its name.
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// When it is no file.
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

/// Removes a file that is worth nothing; if it stays, the next writer replaces it.
fn remove(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot delete an unfinished snapshot file");
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("snapshot metadata serializes to JSON")
}

/// Reads a snapshot, ours or etcd's, also a bare bbolt file without the hash. Nothing of it is kept in memory.
#[derive(Debug)]
pub struct SnapshotReader {
    bolt: BoltFile,
    path: PathBuf,
}

impl SnapshotReader {
    /// Opens a file and looks at its meta pages. A file that will be relied on: [`SnapshotReader::verify_hash`].
    ///
    /// # Errors
    /// [`Error`]
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_on(&RealDisk, path)
    }

    /// As [`SnapshotReader::open`], on another disk than the machine's.
    ///
    /// # Errors
    /// [`Error`]
    pub fn open_on(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        Ok(Self { bolt: BoltFile::open(disk, path)?, path: path.to_owned() })
    }

    /// Reads the whole file and compares its hash.
    ///
    /// # Errors
    /// [`Error`], also when there is no hash.
    pub fn verify_hash(&self) -> Result<[u8; 32], Error> {
        self.bolt.verify_hash()
    }

    /// Reads the whole file: the hash that it should have, and the one that it has.
    ///
    /// # Errors
    /// [`Error`], also when there is none that it should have.
    pub fn hashes(&self) -> Result<[[u8; 32]; 2], Error> {
        self.bolt.hashes()
    }

    /// Does something with the file while another thread compares it with its hash. What came of that counts for nothing unless
    /// the hash fits.
    ///
    /// # Errors
    /// [`Error::Io`] when the file cannot be opened once more.
    pub fn while_verifying<T>(
        &self,
        disk: &dyn Disk,
        action: impl FnOnce() -> T,
    ) -> Result<(Result<(), Error>, T), Error> {
        // One of its own, for an encrypted file keeps the piece that was read last.
        let file = BoltFile::open(disk, &self.path)?;
        Ok(std::thread::scope(|scope| {
            let verifier = scope.spawn(|| file.verify_hash());
            let output = action();
            let verified =
                verifier.join().unwrap_or_else(|_| Err(self.corrupt("the hash verification thread panicked")));
            (verified.map(drop), output)
        }))
    }

    /// Whether there is a hash behind the image.
    pub fn has_hash(&self) -> bool {
        self.bolt.has_hash()
    }

    /// Bytes of the pages in use, free ones between them included; what etcd calls the size of the snapshot.
    pub fn used_bytes(&self) -> u64 {
        self.bolt.used_bytes()
    }

    /// Entries of a bucket named by [`SnapshotReader::buckets`], in key order.
    ///
    /// # Errors
    /// [`Error`]
    pub fn bucket_named(&self, name: &[u8]) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(name)
    }

    /// Names of all buckets, also of those we do not know.
    ///
    /// # Errors
    /// [`Error`]
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        self.bolt.buckets()
    }

    /// Entries of a bucket, in key order; `None` when the file lacks it.
    ///
    /// # Errors
    /// [`Error`]
    pub fn bucket(&self, bucket: Bucket) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(bucket.name().as_bytes())
    }

    /// The last key of a bucket; `None` when it has none.
    ///
    /// # Errors
    /// [`Error`]
    pub fn last_key(&self, bucket: Bucket) -> Result<Option<Vec<u8>>, Error> {
        self.bucket(bucket)?.map_or(Ok(None), Cursor::last_key)
    }

    /// Every revision with its record, oldest first.
    ///
    /// # Errors
    /// [`Error`]; later ones come as items.
    pub fn records(&self) -> Result<Records<'_>, Error> {
        let Some(cursor) = self.bucket(Bucket::Key)? else { return Err(self.corrupt("the \"key\" bucket is missing")) };
        Ok(Records { reader: self, cursor: Some(cursor) })
    }

    /// The bucket `meta`; what is absent is zero or empty.
    ///
    /// # Errors
    /// [`Error`]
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
                // Later versions may add what we need not know.
                _ => {}
            }
            Ok(())
        })?;
        Ok(meta)
    }

    /// Leases, by id.
    ///
    /// # Errors
    /// [`Error`]
    pub fn leases(&self) -> Result<Vec<Lease>, Error> {
        self.list(Bucket::Lease, |_, value| Lease::decode(value).ok())
    }

    /// Users and roles.
    ///
    /// # Errors
    /// [`Error`]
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
                // Later versions may add what we need not know.
                _ => {}
            }
            Ok(())
        })?;
        Ok(auth)
    }

    /// Raised alarms.
    ///
    /// # Errors
    /// [`Error`]
    pub fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Error> {
        self.list(Bucket::Alarm, |key, _| pb::AlarmMember::decode(key).ok())
    }

    /// Members, by id.
    ///
    /// # Errors
    /// [`Error`]
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        self.list(Bucket::Members, |_, value| serde_json::from_slice(value).ok())
    }

    /// Ids of members that were removed.
    ///
    /// # Errors
    /// [`Error`]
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

    /// Says that something in this file makes no sense.
    pub fn corrupt(&self, reason: impl Into<String>) -> Error {
        Error::corrupt(&self.path, reason)
    }
}

/// See [`SnapshotReader::records`]; ends after an error.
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
