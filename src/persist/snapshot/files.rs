//! Manages a member's snapshot files: the current one, superseded ones that are still being read,
//! and those being received. The [parent module](super) defines their contents.
//!
//! A file becomes the current snapshot only once it is complete, verified and durable. It is
//! deleted when a newer one has replaced it and its last reader is gone. A file that later turns
//! out to be corrupt is quarantined as `<name>.bad`, and a new snapshot is written.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::throttle::{Throttle, check_snapshot_space};
use super::{ClientSnapshot, Snapshot, SnapshotContent, SnapshotProducer, StateView, load, read_applied_state, verify};
use crate::base::clock::Clock;
use crate::config::DiskReserve;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy::blob_sink;
use crate::persist::raft_types::SnapshotMeta;
use crate::proto::Record;
use crate::state::FlushFn;
use crate::storage::blob_store::BlobStore;
use crate::storage::disk_space::reserve_size_bytes;
use crate::storage::encryption::Cipher;
use crate::storage::etcd_snapshot::{self, HashCheck, WriteOptions};
use crate::storage::fs::{self, Disk, File, Kind, OpenMode, RealDisk, compressed, encrypted, parent_of};
use crate::storage::temp_dir::ScratchDir;
use crate::storage::write_gate::WriteGate;

/// Snapshots are named `<applied index as 16 hex digits>.db`, so they sort by age.
const SUFFIX: &str = ".db";
/// Prefix of files being received from a peer.
const RECEIVING_PREFIX: &str = "receiving-";
/// Suffix of files being written by [`etcd_snapshot::SnapshotWriter`].
const WRITING_SUFFIX: &str = ".db.tmp";
/// Prefix of the temporary directories for snapshots sent to clients.
const SENDING_PREFIX: &str = "sending-";
/// Suffix of quarantined files.
const QUARANTINE_SUFFIX: &str = ".bad";
/// Chunk size for copying and verifying files.
const COPY_BYTES: usize = 1 << 20;

/// A shared handle that keeps a snapshot file from being deleted. Dropping the last handle deletes
/// the file, unless it is the current snapshot.
#[derive(Clone)]
pub struct SnapshotFile(Arc<Handle>);

struct Handle {
    dir: Arc<SnapshotDir>,
    path: PathBuf,
    /// True if the file is superseded, or was received but not installed.
    delete_on_drop: AtomicBool,
    /// True if there is no readable file, because it was quarantined or has not been written yet.
    is_missing: AtomicBool,
    // The preloaded state, held until it is installed.
    state: Mutex<Option<LoadedState>>,
}

/// A snapshot directory. Every file handle references it, so a temporary directory outlives its
/// readers.
struct SnapshotDir {
    /// The disk, with transparent encryption if a cipher is configured.
    disk: Arc<dyn Disk>,
    /// The disk without the encryption layer.
    raw_disk: Arc<dyn Disk>,
    path: PathBuf,
    /// True if large snapshots are compressed. Encrypted ones are not, because the size would leak
    /// information about the contents.
    compresses: bool,
    write_gate: Arc<WriteGate>,
    /// Owns the directory of an in-memory member.
    _temporary: Option<ScratchDir>,
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SnapshotFile").field(&self.0.path).finish()
    }
}

impl SnapshotFile {
    fn new(dir: &Arc<SnapshotDir>, path: PathBuf, delete_on_drop: bool) -> Self {
        let (delete_on_drop, is_missing) = (AtomicBool::new(delete_on_drop), AtomicBool::new(false));
        Self(Arc::new(Handle { dir: dir.clone(), path, delete_on_drop, is_missing, state: Mutex::default() }))
    }

    /// Returns the file's path. Installing a received file renames it and invalidates this path.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Opens the file for sending. All `len()` bytes are sent unchanged: the database followed by
    /// its SHA-256, which lets the receiver verify the transfer.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(&self) -> io::Result<Arc<dyn File>> {
        self.0.dir.disk.open(&self.0.path, OpenMode::Read).and_then(compressed::reader)
    }

    /// Verifies the file's hash. A corrupt file is quarantined, which makes a new snapshot due.
    /// Blocks.
    ///
    /// # Errors
    /// Fails on corruption or an I/O error.
    pub fn verify(&self) -> io::Result<()> {
        let check = || {
            let mut check = self.begin_verify()?;
            while !check.step(COPY_BYTES)? {}
            Ok(())
        };
        check().map_err(|error| {
            self.quarantine_if_corrupt(&error);
            error.into()
        })
    }

    /// Verifies the file and opens it for sending. The receiver would reject a corrupt file on
    /// every retry.
    ///
    /// # Errors
    /// Fails on corruption or an I/O error.
    pub async fn open_verified(&self, disk: &crate::base::pending_io::PendingIo) -> io::Result<Arc<dyn File>> {
        let file = self.clone();
        let checked = disk.spawn(move || file.verify().and_then(|()| file.open()));
        checked.await.map_err(io::Error::other)?
    }

    /// Starts an incremental verification. Pass any resulting error to
    /// [`SnapshotFile::quarantine_if_corrupt`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin_verify(&self) -> Result<HashCheck, etcd_snapshot::Error> {
        HashCheck::open(&*self.0.dir.disk, &self.0.path)
    }

    /// Quarantines the file if `error` indicates corruption, which makes a new snapshot due.
    pub fn quarantine_if_corrupt(&self, error: &etcd_snapshot::Error) {
        if error.is_corruption()
            && let Ok(_guard) = self.0.dir.write_gate.enter()
            && !self.0.is_missing.swap(true, Ordering::AcqRel)
        {
            quarantine(&self.0.dir, &self.0.path, error);
        }
    }

    /// Reads the Raft metadata from the file, so that it need not be sent separately.
    ///
    /// # Errors
    /// Fails if the file is unreadable or kelson did not write it.
    pub fn meta(&self) -> io::Result<SnapshotMeta> {
        read_applied_state(&*self.0.dir.disk, &self.0.path).map(|applied_state| meta_of(&applied_state))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // After the member has stopped, the name may belong to another file. Leave the cleanup to
        // the next start.
        if self.delete_on_drop.load(Ordering::Acquire)
            && !self.is_missing.load(Ordering::Acquire)
            && let Ok(_guard) = self.dir.write_gate.enter()
        {
            remove(&self.dir, &self.path);
        }
    }
}

/// Deletes an obsolete file. If that fails, the next start or the next snapshot deletes it.
fn remove(dir: &SnapshotDir, path: &Path) {
    if let Err(error) = dir.disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an obsolete snapshot file");
    }
}

/// Renames a corrupt file so that it is no longer treated as a snapshot. Deletes any file
/// quarantined earlier.
fn quarantine(dir: &SnapshotDir, path: &Path, reason: &dyn std::fmt::Display) {
    let mut name = path.as_os_str().to_owned();
    name.push(QUARANTINE_SUFFIX);
    remove_quarantined(dir);
    let moved = dir.disk.rename(path, Path::new(&name)).and_then(|()| dir.disk.sync_dir(&dir.path));
    let moved_to = Path::new(&name).display();
    match moved {
        Ok(()) => tracing::error!(path = %path.display(), %moved_to, %reason, "quarantined a corrupt snapshot"),
        Err(error) => tracing::error!(path = %path.display(), %reason, %error, "cannot quarantine a corrupt snapshot"),
    }
}

fn remove_quarantined(dir: &SnapshotDir) {
    let all =
        dir.disk.read_dir(&dir.path).unwrap_or_default().into_iter().filter(|name| name.ends_with(QUARANTINE_SUFFIX));
    all.for_each(|name| remove(dir, &dir.path.join(name)));
}

/// A snapshot being received from a peer. Dropping it before [`IncomingSnapshot::finish`] deletes
/// the file.
pub struct IncomingSnapshot {
    snapshot: SnapshotFile,
    file: Arc<dyn File>,
    bytes: u64,
}

impl IncomingSnapshot {
    /// Appends the next chunk and syncs periodically. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let _guard = self.snapshot.0.dir.write_gate.enter()?;
        fs::write_with_periodic_sync(&*self.file, self.bytes, bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Syncs the file and verifies its hash. The caller passes the result to Raft with
    /// [`SnapshotFile::meta`]. Blocks.
    ///
    /// A truncated or corrupt transfer must be rejected here, where it can be retried. openraft
    /// treats a failed install as a fatal storage error.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is not a valid kelson snapshot.
    pub fn finish(self) -> io::Result<SnapshotFile> {
        let snapshot = self.finish_unverified()?;
        verify(&*snapshot.0.dir.disk, snapshot.path())?;
        snapshot.meta()?;
        Ok(snapshot)
    }

    /// Syncs the file. The caller must not act on its content until [`Snapshots::preload`] has
    /// verified it. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish_unverified(self) -> io::Result<SnapshotFile> {
        self.file.sync_all()?;
        Ok(self.snapshot)
    }
}

/// A shared handle to a member's snapshot files.
#[derive(Clone)]
pub struct Snapshots(Arc<Inner>);

struct Inner {
    // The directory. An in-memory member creates it on first use.
    dir: Mutex<Option<Arc<SnapshotDir>>>,
    // The known files. The lock is held only briefly.
    files: Mutex<FileSet>,
    /// Counter for naming received files.
    received: AtomicU64,
    /// True once in-flight writes must be cancelled.
    has_stopped: AtomicBool,
    write_gate: Arc<WriteGate>,
    // The error of the last snapshot attempt, if it failed.
    last_error: Mutex<Option<String>>,
    /// The destination for the records of loaded snapshots. If unset, they stay in memory.
    blob_store: OnceLock<Arc<BlobStore>>,
}

/// A summary of the snapshots that do not use the current data key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaleSnapshots {
    /// Their total size on disk.
    pub bytes: u64,
    /// True if a new snapshot is needed to replace them, or because the current one is missing.
    /// False if they only wait for their last reader.
    pub needs_snapshot: bool,
}

#[derive(Default)]
struct FileSet {
    /// The newest snapshot.
    current: Option<Snapshot>,
    /// Unreferenced files from an earlier process, oldest first. Deleted once this process has its
    /// own snapshot.
    inherited: Vec<PathBuf>,
    /// Files from an earlier process that are unreadable, with the reason.
    corrupt: Vec<(PathBuf, String)>,
}

impl Snapshots {
    /// Creates the snapshot manager of an in-memory member. Its temporary directory is created on
    /// demand and deleted with the last handle.
    pub fn memory_only() -> Self {
        Self::from_parts(None, Vec::new(), Arc::default())
    }

    /// Opens `dir`, which this member must own exclusively, and creates it if necessary. Deletes
    /// the partial and temporary files of a killed process, but reads no snapshot yet.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed, created or cleaned up.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        Self::open_encrypted(disk, dir, None)
    }

    /// Like [`Snapshots::open`], but encrypts the files if `cipher` is given.
    ///
    /// # Errors
    /// See [`Snapshots::open`].
    pub fn open_encrypted(disk: Arc<dyn Disk>, dir: PathBuf, cipher: Option<&Cipher>) -> io::Result<Self> {
        let snapshots = Self::scan(Arc::default(), disk, dir, cipher)?;
        snapshots.prepare()?;
        Ok(snapshots)
    }

    /// Lists the files in `dir`, which may be missing, and changes nothing. Call
    /// [`Snapshots::prepare`] before writing. `write_gate` is shared with the member's other files.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn scan(
        write_gate: Arc<WriteGate>,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        cipher: Option<&Cipher>,
    ) -> io::Result<Self> {
        let names = if disk.exists(&dir)? { disk.read_dir(&dir)? } else { Vec::new() };
        let finished = names.iter().filter(|name| name.ends_with(SUFFIX) && !is_leftover(name));
        let mut inherited: Vec<PathBuf> = finished.map(|name| dir.join(name)).collect();
        inherited.sort();
        let (disk, raw_disk) = (encrypted::wrap(disk.clone(), cipher), disk);
        let compresses = cipher.is_none();
        let dir =
            SnapshotDir { disk, raw_disk, path: dir, compresses, write_gate: write_gate.clone(), _temporary: None };
        Ok(Self::from_parts(Some(Arc::new(dir)), inherited, write_gate))
    }

    /// Creates the directory if it is missing, and removes the partial files of a killed process.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn prepare(&self) -> io::Result<()> {
        let SnapshotDir { raw_disk, path, .. } = &*self.dir()?;
        raw_disk.create_dir_all(path)?;
        let names = raw_disk.read_dir(path)?;
        names
            .iter()
            .filter(|name| is_leftover(name))
            .try_for_each(|name| remove_leftover(&**raw_disk, &path.join(name)))
    }

    fn from_parts(dir: Option<Arc<SnapshotDir>>, inherited: Vec<PathBuf>, write_gate: Arc<WriteGate>) -> Self {
        Self(Arc::new(Inner {
            dir: Mutex::new(dir),
            files: Mutex::new(FileSet { inherited, ..FileSet::default() }),
            received: AtomicU64::new(0),
            has_stopped: AtomicBool::new(false),
            write_gate,
            last_error: Mutex::new(None),
            blob_store: OnceLock::new(),
        }))
    }

    /// Sets the blob store for the records of snapshots loaded from now on. Only the first call has
    /// an effect.
    pub fn set_blob_store(&self, blob_store: Arc<BlobStore>) {
        self.0.blob_store.get_or_init(|| blob_store);
    }

    fn record_sink(&self) -> FlushFn {
        blob_sink(self.0.blob_store.get().cloned())
    }

    fn dir(&self) -> io::Result<Arc<SnapshotDir>> {
        let mut dir = self.0.dir.lock();
        if let Some(dir) = &*dir {
            return Ok(dir.clone());
        }
        let temporary = ScratchDir::create()?;
        let path = temporary.path().to_owned();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let write_gate = self.0.write_gate.clone();
        let created = SnapshotDir {
            disk: disk.clone(),
            raw_disk: disk,
            path,
            compresses: true,
            write_gate,
            _temporary: Some(temporary),
        };
        Ok(dir.insert(Arc::new(created)).clone())
    }

    /// Returns the applied state of the newest readable file from an earlier process, without
    /// reading its records.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn newest_applied_state(&self) -> io::Result<Option<AppliedState>> {
        self.newest_readable(read_and_check_name).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// Like [`Snapshots::newest_applied_state`], but also verifies the file's hash.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn newest_verified(&self) -> io::Result<Option<AppliedState>> {
        let read = |disk: &dyn Disk, path: &Path| verify(disk, path).and_then(|_| read_and_check_name(disk, path));
        self.newest_readable(read).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// Loads the newest intact file from an earlier process, even if the checkpoint is newer. The
    /// caller must check that the WAL continues from it.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn load(&self) -> io::Result<Option<LoadedState>> {
        let Some((path, loaded)) = self.newest_readable(|disk, path| load(disk, path, self.record_sink()))? else {
            return Ok(None);
        };
        self.adopt(&loaded.applied_state, path)?;
        Ok(Some(loaded))
    }

    fn newest_readable<T>(&self, read: impl Fn(&dyn Disk, &Path) -> io::Result<T>) -> io::Result<Option<(PathBuf, T)>> {
        loop {
            let Some(path) = self.newest() else { return Ok(None) };
            match read(&*self.dir()?.disk, &path) {
                Ok(found) => return Ok(Some((path, found))),
                Err(error) if fs::is_transient(&error) => return Err(error),
                Err(error) => {
                    let mut files = self.0.files.lock();
                    files.inherited.pop();
                    files.corrupt.push((path, error.to_string()));
                }
            }
        }
    }

    /// Returns the error of each file that could not be read.
    pub fn corruption_errors(&self) -> Vec<String> {
        self.0.files.lock().corrupt.iter().map(|(_, reason)| reason.clone()).collect()
    }

    /// Quarantines the unreadable files. Call this only once the member is known to have all its
    /// data without them.
    ///
    /// # Errors
    /// Fails if the directory is unavailable.
    pub fn quarantine_corrupt(&self) -> io::Result<()> {
        let corrupt = std::mem::take(&mut self.0.files.lock().corrupt);
        for (path, reason) in corrupt {
            quarantine(&*self.dir()?, &path, &reason);
        }
        Ok(())
    }

    /// Adopts the newest file from an earlier process as the current snapshot, reading only its
    /// applied state. For a member that starts from an intact checkpoint at `checkpoint`.
    ///
    /// The file is skipped, and later replaced by the next snapshot, in two cases:
    ///
    /// - It ends before `purged`, the last purged index, so the WAL does not continue from it.
    /// - It is ahead of the checkpoint. The caller must have checked that the WAL covers the gap.
    ///
    /// openraft needs a snapshot to start with a purged log. If the file is ahead, openraft gets a
    /// placeholder and the snapshot is written while the member serves. The checkpoint is not the
    /// only copy during that time, because the file stays and nothing is purged while the snapshot
    /// is missing. Without any readable file the checkpoint is the only copy, so a snapshot is
    /// written first.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn adopt_newest(&self, checkpoint: &AppliedState, purged: u64) -> io::Result<()> {
        let Some((path, applied_state)) = self.newest_readable(read_and_check_name)? else { return Ok(()) };
        if applied_state.log_id > checkpoint.log_id {
            if purged > 0 {
                self.register_placeholder(checkpoint)?;
            }
        } else if applied_state.log_id.map_or(0, |id| id.index) >= purged {
            self.adopt(&applied_state, path)?;
        }
        Ok(())
    }

    fn newest(&self) -> Option<PathBuf> {
        self.0.files.lock().inherited.last().cloned()
    }

    fn adopt(&self, applied_state: &AppliedState, path: PathBuf) -> io::Result<()> {
        let dir = self.dir()?;
        let mut files = self.0.files.lock();
        files.inherited.retain(|other| *other != path);
        let snapshot = SnapshotFile::new(&dir, path, false);
        files.current = Some(Snapshot { meta: meta_of(applied_state), snapshot });
        Ok(())
    }

    /// Returns the newest snapshot, which may be a placeholder. Its file is retained while the
    /// result is alive.
    pub fn current(&self) -> Option<Snapshot> {
        self.0.files.lock().current.clone()
    }

    /// Returns the newest snapshot if its file exists.
    pub fn finished(&self) -> Option<Snapshot> {
        self.current().filter(|snapshot| !snapshot.snapshot.0.is_missing.load(Ordering::Acquire))
    }

    /// Summarizes the snapshots that do not use data key `key`, where 0 means unencrypted. Deletes
    /// quarantined files that use another key. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn stale_files(&self, key: u64) -> io::Result<StaleSnapshots> {
        let _guard = self.0.write_gate.enter()?;
        let (dir, mut stale) = (self.dir()?, StaleSnapshots { bytes: 0, needs_snapshot: self.is_missing() });
        let current = self.finished().map(|snapshot| snapshot.snapshot.path().to_owned());
        for name in dir.raw_disk.read_dir(&dir.path)? {
            let path = dir.path.join(&name);
            let (is_snapshot, is_quarantined) = (name.ends_with(SUFFIX), name.ends_with(QUARANTINE_SUFFIX));
            if !(is_snapshot || is_quarantined) || encrypted::key_id(&*dir.raw_disk, &path).ok() == Some(key) {
                continue;
            }
            if is_quarantined {
                remove(&dir, &path);
            } else if dir.raw_disk.exists(&path)? {
                stale.bytes += dir.raw_disk.open(&path, OpenMode::Read)?.len()?;
                stale.needs_snapshot |=
                    current.as_ref() == Some(&path) || self.0.files.lock().inherited.contains(&path);
            }
        }
        Ok(stale)
    }

    /// Returns true if the current snapshot has no file. A new snapshot is then due immediately.
    pub fn is_missing(&self) -> bool {
        self.current().is_some() && self.finished().is_none()
    }

    /// Registers a snapshot without a file, for when openraft cannot proceed without one. A
    /// follower that needs it waits until a file has been written.
    ///
    /// # Errors
    /// Fails if the directory is unavailable.
    pub fn register_placeholder(&self, applied_state: &AppliedState) -> io::Result<Snapshot> {
        let dir = self.dir()?;
        let snapshot = SnapshotFile::new(&dir, dir.path_for(applied_state), false);
        snapshot.0.is_missing.store(true, Ordering::Release);
        let placeholder = Snapshot { meta: meta_of(applied_state), snapshot };
        self.0.files.lock().current = Some(placeholder.clone());
        Ok(placeholder)
    }

    /// Returns true unless the disk is known to lack space for a snapshot with `bytes` of records.
    pub fn has_space(&self, bytes: u64) -> bool {
        // Do not create an in-memory member's directory just for this check.
        let dir = self.0.dir.lock().clone();
        dir.is_none_or(|dir| check_snapshot_space(&*dir.disk, &dir.path, bytes).is_ok())
    }

    /// Returns true if large snapshots are compressed.
    ///
    /// # Errors
    /// Fails if the directory is unavailable.
    pub fn compresses(&self) -> io::Result<bool> {
        Ok(self.dir()?.compresses)
    }

    /// Returns the on-disk size of the newest snapshot, or 0 if there is none. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        let Some(Snapshot { snapshot, .. }) = self.finished() else { return Ok(0) };
        snapshot.0.dir.raw_disk.open(snapshot.path(), OpenMode::Read)?.len()
    }

    /// Returns the error of the last snapshot attempt, if it failed.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().clone()
    }

    /// Clears the last error, once the failed snapshot is no longer needed.
    pub fn clear_last_error(&self) {
        *self.0.last_error.lock() = None;
    }

    /// Cancels in-flight snapshot writes.
    pub fn stop(&self) {
        self.0.has_stopped.store(true, Ordering::Release);
    }

    /// Returns the member's write gate, for blocking tasks that change its other files.
    pub fn write_gate(&self) -> &Arc<WriteGate> {
        &self.0.write_gate
    }

    /// Cancels in-flight writes, blocks until they have stopped, and rejects new ones.
    pub fn close(&self) {
        self.stop();
        self.0.write_gate.close();
    }

    /// Writes and verifies a snapshot, and makes it current unless a newer one has appeared.
    /// Returns the current snapshot. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save(&self, state: &StateView) -> io::Result<Snapshot> {
        self.save_with(state, |_| self.check_running())
    }

    /// Like [`Snapshots::save`], for a member that has not started yet. Skips verification, because
    /// startup verifies the file first.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save_initial(&self, content: &impl SnapshotContent) -> io::Result<Snapshot> {
        let (dir, applied_state) = (self.dir()?, content.applied_state());
        let path = dir.path_for(applied_state);
        content.write(&dir.disk, &path)?;
        Ok(self.set_current(&dir, meta_of(applied_state), path))
    }

    /// Like [`Snapshots::save`], for a serving member. The write is rate-limited and requires free
    /// space for `bytes` of records.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save_throttled(&self, state: &StateView, bytes: u64, clock: &Clock) -> io::Result<Snapshot> {
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let has_stopped = || self.0.has_stopped.load(Ordering::Acquire);
        if !self.has_space(bytes) {
            // A quarantined file is kept for inspection only while there is space for it.
            remove_quarantined(&dir);
        }
        let saved = Throttle::begin(clock, &*dir.disk, &dir.path, bytes, &has_stopped)
            .and_then(|mut throttle| self.save_with(state, |bytes| throttle.consume(bytes)));
        *self.0.last_error.lock() = saved.as_ref().err().map(|error| format!("snapshot: {error}"));
        saved
    }

    /// Writes a rate-limited snapshot to `path` on `disk`, without making it one of the member's
    /// snapshots.
    ///
    /// # Errors
    /// See [`Snapshots::save_throttled`].
    pub fn export_throttled(
        &self,
        state: &StateView,
        disk: &Arc<dyn Disk>,
        path: &Path,
        bytes: u64,
        clock: &Clock,
    ) -> io::Result<()> {
        let has_stopped = || self.0.has_stopped.load(Ordering::Acquire);
        let mut throttle = Throttle::begin(clock, &**disk, parent_of(path), bytes, &has_stopped)?;
        let mut verify_blob = blob_verifier(self.0.blob_store.get().cloned());
        let on_record = |record: &Record, bytes| verify_blob(record).and_then(|()| throttle.consume(bytes));
        // No compression, so that etcd's tools can read the file.
        state.write_with(disk, path, WriteOptions::default(), on_record)?;
        Ok(())
    }

    fn save_with(&self, state: &StateView, mut on_progress: impl FnMut(u64) -> io::Result<()>) -> io::Result<Snapshot> {
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let path = dir.path_for(&state.applied_state);
        let mut verify_blob = blob_verifier(self.0.blob_store.get().cloned());
        let on_record = |record: &Record, bytes| verify_blob(record).and_then(|()| on_progress(bytes));
        let options = WriteOptions { is_compressed: dir.compresses, ..WriteOptions::default() };
        let finished = state.write_with(&dir.disk, &path, options, on_record)?;
        self.verify_written(&dir, &path).inspect_err(|error| self.discard_unverified(&dir, &path, error))?;
        let index = state.applied_state.log_id.map_or(0, |id| id.index);
        tracing::info!(
            "snapshot-index" = index,
            path = %path.display(),
            bytes = finished.bytes,
            "saved snapshot to disk"
        );
        Ok(self.set_current(&dir, meta_of(&state.applied_state), path))
    }

    /// Verifies a newly written file. Stops early on shutdown.
    fn verify_written(&self, dir: &SnapshotDir, path: &Path) -> io::Result<()> {
        let mut check = HashCheck::open(&*dir.disk, path)?;
        while !check.step(COPY_BYTES)? {
            self.check_running()?;
        }
        Ok(())
    }

    /// Deletes a file that failed verification, so that the next start does not pick it.
    ///
    /// If the file overwrote the current snapshot at the same index, a new snapshot becomes due.
    /// Such a file is kept if verification was only interrupted by shutdown, and the next start
    /// checks it.
    fn discard_unverified(&self, dir: &SnapshotDir, path: &Path, error: &io::Error) {
        let replaced = self.current().filter(|current| current.snapshot.path() == path);
        if replaced.is_none() || error.kind() != io::ErrorKind::Interrupted {
            remove(dir, path);
            if let Some(replaced) = replaced {
                replaced.snapshot.0.is_missing.store(true, Ordering::Release);
            }
        }
    }

    /// Fails with [`io::ErrorKind::Interrupted`] if the member is stopping.
    fn check_running(&self) -> io::Result<()> {
        match self.0.has_stopped.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::Interrupted, "the member is stopping")),
            false => Ok(()),
        }
    }

    /// Returns the maximum size of a snapshot that can be received, or `None` if the free space is
    /// unknown.
    ///
    /// Snapshots are streamed to disk, so memory is not a limit. The default disk reserve stays
    /// free, because the WAL may share the file system.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn receivable_bytes(&self) -> io::Result<Option<u64>> {
        let dir = self.dir()?;
        let space = dir.disk.space(&dir.path)?;
        Ok(space.map(|space| space.free_bytes.saturating_sub(reserve_size_bytes(DiskReserve::Usual, space))))
    }

    /// Creates a file for a snapshot from a peer.
    ///
    /// The caller appends the bytes of the sender's file in order (see [`SnapshotFile::open`]) and
    /// calls [`IncomingSnapshot::finish`]. If that fails, the sender starts over. Raft either
    /// installs a finished file or drops it, which deletes it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn receive(&self) -> io::Result<IncomingSnapshot> {
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let number = self.0.received.fetch_add(1, Ordering::Relaxed);
        let path = dir.path.join(format!("{RECEIVING_PREFIX}{number}"));
        let file = dir.disk.open(&path, OpenMode::Create)?;
        Ok(IncomingSnapshot { snapshot: SnapshotFile::new(&dir, path, true), file, bytes: 0 })
    }

    /// Verifies a received file. If it is ahead of `applied_index`, loads its state at the same
    /// time, so that [`Snapshots::install`] need not read it. Blocks.
    ///
    /// # Errors
    /// Fails on corruption or an I/O error.
    pub fn preload(&self, received: &Snapshot, applied_index: u64) -> io::Result<()> {
        let _guard = self.0.write_gate.enter()?;
        let file = &received.snapshot.0;
        if received.meta.last_log_id.is_none_or(|last| last.index <= applied_index) {
            return verify(&*file.dir.disk, &file.path).map(drop);
        }
        let loaded = load(&*file.dir.disk, &file.path, self.record_sink())?;
        *file.state.lock() = Some(loaded);
        Ok(())
    }

    /// Loads `file` and durably makes it the current snapshot. The caller then replaces the
    /// member's state with the result. Blocks.
    ///
    /// A file that this member received is renamed. The current snapshot stays in place. Any other
    /// file is copied.
    ///
    /// # Errors
    /// Fails on corruption or an I/O error, or with [`io::ErrorKind::InvalidData`] if the file does
    /// not match `meta`.
    pub fn install(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> io::Result<LoadedState> {
        let _guard = self.0.write_gate.enter()?;
        let read = file.0.state.lock().take();
        let loaded = read.map_or_else(|| load(&*file.0.dir.disk, file.path(), self.record_sink()), Ok)?;
        if meta_of(&loaded.applied_state) != *meta {
            let reason = format!(
                "{}: contains snapshot {}, expected {meta}",
                file.path().display(),
                meta_of(&loaded.applied_state)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let dir = self.dir()?;
        let path = dir.path_for(&loaded.applied_state);
        if file.path() != path {
            let is_received = Arc::ptr_eq(&file.0.dir, &dir) && file.0.delete_on_drop.load(Ordering::Acquire);
            let file = if is_received { file.clone() } else { self.copy(file)? };
            dir.disk.rename(file.path(), &path)?;
            // The old name no longer exists.
            file.0.delete_on_drop.store(false, Ordering::Release);
            dir.disk.sync_dir(&dir.path)?;
        }
        self.set_current(&dir, meta.clone(), path);
        Ok(loaded)
    }

    fn copy(&self, from: &SnapshotFile) -> io::Result<SnapshotFile> {
        let source = from.open()?;
        let mut to = self.receive()?;
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let read = source.read_at(to.bytes, &mut buffer)?;
            if read == 0 {
                return to.finish();
            }
            to.write_all(&buffer[..read])?;
        }
    }

    /// Makes a durable file the current snapshot unless there is a newer one, which happens if an
    /// install overtakes a build. The superseded file is deleted when its last reader is gone.
    fn set_current(&self, dir: &Arc<SnapshotDir>, meta: SnapshotMeta, path: PathBuf) -> Snapshot {
        let snapshot = SnapshotFile::new(dir, path, false);
        let (current, superseded, inherited) = {
            let mut files = self.0.files.lock();
            let inherited = std::mem::take(&mut files.inherited);
            match files.current.take() {
                Some(newer) if newer.meta.last_log_id > meta.last_log_id => {
                    files.current = Some(newer.clone());
                    (newer, Some(snapshot), inherited)
                }
                older => {
                    let current = Snapshot { meta, snapshot };
                    files.current = Some(current.clone());
                    (current, older.map(|older| older.snapshot), inherited)
                }
            }
        };
        let is_current = |path: &Path| path == current.snapshot.path();
        if let Some(SnapshotFile(superseded)) = superseded {
            // A rewrite at the same index reuses the file name. The old handle must then neither
            // quarantine nor delete the new file.
            let is_replaced = is_current(&superseded.path);
            let flag = if is_replaced { &superseded.is_missing } else { &superseded.delete_on_drop };
            flag.store(true, Ordering::Release);
        }
        inherited.iter().filter(|path| !is_current(path)).for_each(|path| remove(dir, path));
        current
    }

    /// Prepares a snapshot for streaming to clients. Its spool file is freed when the last reader
    /// is gone.
    ///
    /// # Errors
    /// Fails if the spool file cannot be created.
    pub fn prepare_for_client(&self, state: StateView) -> io::Result<ClientSnapshot> {
        let (bytes, write) = state.stream(blob_verifier(self.0.blob_store.get().cloned()));
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let temporary = tempfile::Builder::new().prefix("sending-").tempdir_in(&dir.path)?;
        // The spool file is encrypted at rest, even though clients receive plaintext.
        let file = dir.disk.open(&temporary.path().join("db"), OpenMode::Create)?;
        let produce: SnapshotProducer = Box::new(move |to| Ok(write(to)?));
        Ok(ClientSnapshot { bytes, file, produce })
    }
}

/// Returns a callback that verifies each blob file when its first record is written, so that
/// corrupt data cannot end up under a valid snapshot hash. The file is being read anyway, and its
/// checksum is cheaper than that hash.
fn blob_verifier(blob_store: Option<Arc<BlobStore>>) -> impl FnMut(&Record) -> io::Result<()> + Send + 'static {
    let mut seen = BTreeSet::new();
    move |record: &Record| match (&blob_store, record.block()) {
        (Some(blob_store), Some(block)) if seen.insert(block.unverified_bytes().as_ptr().addr()) => {
            blob_store.verify(block.unverified_bytes())
        }
        _ => Ok(()),
    }
}

impl SnapshotDir {
    fn path_for(&self, applied_state: &AppliedState) -> PathBuf {
        self.path.join(name_of(applied_state))
    }
}

fn name_of(applied_state: &AppliedState) -> String {
    format!("{:016x}{SUFFIX}", applied_state.log_id.map_or(0, |id| id.index))
}

/// Reads a file's applied state without verifying the hash, and checks that it matches the file
/// name.
fn read_and_check_name(disk: &dyn Disk, path: &Path) -> io::Result<AppliedState> {
    let applied_state = read_applied_state(disk, path)?;
    let name = name_of(&applied_state);
    if path.file_name().is_none_or(|actual| *actual != *name) {
        let reason = format!("{}: the file name does not match its applied index; expected {name}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(applied_state)
}

/// Returns true if `name` is a temporary file from writing, receiving or sending a snapshot.
fn is_leftover(name: &str) -> bool {
    name.starts_with(SENDING_PREFIX) || name.starts_with(RECEIVING_PREFIX) || name.ends_with(WRITING_SUFFIX)
}

/// Removes a file, or a directory and the files in it.
fn remove_leftover(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.kind(path)? != Some(Kind::Dir) {
        return disk.remove(path);
    }
    disk.read_dir(path)?.iter().try_for_each(|name| disk.remove(&path.join(name)))?;
    disk.remove_dir(path)
}

fn meta_of(applied_state: &AppliedState) -> SnapshotMeta {
    SnapshotMeta { last_log_id: applied_state.log_id, last_membership: applied_state.membership.clone() }
}
