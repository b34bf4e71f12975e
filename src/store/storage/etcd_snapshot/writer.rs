//! Writes etcd's buckets to a snapshot file or stream. `bolt_writer` lays out the pages.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::leasepb::Lease;
use prost::Message;
use serde::Serialize;

use super::bolt_writer::BoltWriter;
use super::{Auth, Bucket, Error, Layout, Member, Meta, STORAGE_VERSION_KEY, io_error};
use crate::storage::fs::{Disk, File, OpenMode, RealDisk, parent_of};
use crate::storage::revision_key::RevisionKey;

/// Stands in for the path in errors about a streamed snapshot.
const STREAM: &str = "snapshot stream";
/// Suffix of a file that is still being written.
const TMP_SUFFIX: &str = ".tmp";

/// A pending cluster downgrade, in etcd's JSON format.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Downgrade<'a> {
    target_version: &'a str,
    enabled: bool,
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
pub(crate) struct WriteOptions {
    /// Hashes in parallel with writing. Intended for a process that has no other work.
    pub(crate) hash_in_parallel: bool,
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
    pub(crate) fn create_on(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, Error> {
        Self::create_with(disk, path, false, BoltWriter::new)
    }

    /// Like [`SnapshotWriter::create_on`], for content whose `layout` has been measured. The hash
    /// is computed from the bytes as they are written, without reading the file back.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub(crate) fn create_measured_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        layout: &Layout,
        options: WriteOptions,
    ) -> Result<Self, Error> {
        Self::create_with(disk, path, true, |file, path| {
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
    pub(crate) fn measuring() -> Self {
        Self { bolt: Some(BoltWriter::measuring(Path::new(STREAM))), destination: None }
    }

    /// Writes the image sequentially to `stream`, without the hash. The content must match the
    /// measured `layout`.
    ///
    /// # Errors
    /// Fails if the stream cannot be written.
    pub(crate) fn streaming(stream: Box<dyn Write + Send>, layout: &Layout) -> Result<Self, Error> {
        Ok(Self { bolt: Some(BoltWriter::streaming(stream, Path::new(STREAM), layout)?), destination: None })
    }

    pub(super) fn bolt(&mut self) -> &mut BoltWriter {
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
    pub(crate) fn write_alarms(&mut self, alarms: &[pb::AlarmMember]) -> Result<(), Error> {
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
    pub(crate) fn write_auth(&mut self, auth: &Auth) -> Result<(), Error> {
        self.start_bucket(Bucket::Auth)?;
        self.put(b"authEnabled", &[u8::from(auth.enabled)])?;
        self.put(b"authRevision", &auth.revision.to_be_bytes())?;
        let roles = auth.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec()));
        self.write_sorted(Bucket::AuthRoles, roles.collect())?;
        let users = auth.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec()));
        self.write_sorted(Bucket::AuthUsers, users.collect())
    }

    pub(super) fn write_sorted(&mut self, bucket: Bucket, mut entries: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), Error> {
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
    pub(crate) fn finish_stream(mut self) -> Result<Layout, Error> {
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
