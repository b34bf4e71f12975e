//! The member's snapshot files: which one is current, which are still being read, and those that a peer is sending.
//!
//! What is in a file is [`super`]'s business. A file is only ever seen under its final name when it is whole, verified
//! and durable, and it is removed when a newer one has taken its place and nobody reads it any more. One that a disk has
//! damaged since is set aside as `<name>.bad` as soon as that is noticed, and another is written.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::throttle::{Throttle, check_snapshot_space};
use super::{ClientSnapshot, Snapshot, SnapshotContent, SnapshotProducer, StateView, load, read_applied_state, verify};
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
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
use crate::storage::fs::compressed;
use crate::storage::fs::encrypted;
use crate::storage::fs::{self, Disk, File, Kind, OpenMode, RealDisk, parent_of};
use crate::storage::temp_dir::ScratchDir;
use crate::storage::write_gate::WriteGate;

/// Names are `<applied index, 16 hex digits>.db`, so that they sort by age.
const SUFFIX: &str = ".db";
/// Begins the names of files that a peer is sending.
const RECEIVING_PREFIX: &str = "receiving-";
/// Ends the names of files that are being written, see [`etcd_file::SnapshotWriter`].
const WRITING_SUFFIX: &str = ".db.tmp";
/// Begins the names of what is written for clients.
const SENDING_PREFIX: &str = "sending-";
/// Ends the names of damaged files that were set aside.
const QUARANTINE_SUFFIX: &str = ".bad";
/// Bytes copied at a time from a file that is not this member's.
const COPY_BYTES: usize = 1 << 20;

/// A hold on a snapshot file: while one of its clones lives the file keeps its name. The last one to go takes a file
/// with it that is not, or no longer, the member's current one.
#[derive(Clone)]
pub struct SnapshotFile(Arc<Handle>);

struct Handle {
    dir: Arc<SnapshotDir>,
    path: PathBuf,
    /// Whether the file is worth nothing once nobody reads it: received and not installed, or superseded.
    delete_on_drop: AtomicBool,
    /// Whether there is no file, or none that can be read: it was set aside, or is still to be written.
    is_missing: AtomicBool,
    // Guards the state in it, from when it is read ahead until it is installed.
    state: Mutex<Option<LoadedState>>,
}

/// A directory of snapshot files. Whoever holds a file holds it, so that a temporary one outlives its readers.
struct SnapshotDir {
    /// Encrypts what is written there, if there is a cipher.
    disk: Arc<dyn Disk>,
    /// Shows the files as they are.
    raw_disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Whether long snapshots are compressed. Not where they are encrypted: how long one is would say something of what is in it.
    compresses: bool,
    write_gate: Arc<WriteGate>,
    /// Of a member in memory.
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

    /// Where it is, as long as this lives and is not installed.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Opens it for sending. What goes over the wire are its bytes as they are, all `len()` of them: the image and the
    /// SHA-256 behind it, by which the receiver knows that it has the whole file.
    ///
    /// # Errors
    /// The disk's.
    pub fn open(&self) -> io::Result<Arc<dyn File>> {
        self.0.dir.disk.open(&self.0.path, OpenMode::Read).and_then(compressed::reader)
    }

    /// Reads the file and compares its hash. One that is damaged is set aside, and a new one is due. Blocks.
    ///
    /// # Errors
    /// The damage; the disk's.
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

    /// Opens the file for sending, as soon as all of it has been read and found whole: what the disk has damaged would be
    /// refused at the other end, again and again.
    ///
    /// # Errors
    /// The damage; the disk's.
    pub async fn open_verified(&self) -> io::Result<Arc<dyn File>> {
        if planted(Mutant::SnapshotUnchecked) {
            return self.open();
        }
        let file = self.clone();
        let checked = crate::base::blocking::spawn(move || file.verify().and_then(|()| file.open()));
        checked.await.map_err(io::Error::other)?
    }

    /// Begins to read the file, for whoever has time. What an error means is for [`SnapshotFile::condemn`].
    ///
    /// # Errors
    /// The disk's.
    pub fn begin_verify(&self) -> Result<HashCheck, etcd_snapshot::Error> {
        HashCheck::open(&*self.0.dir.disk, &self.0.path)
    }

    /// Sets the file aside if an error says that it is damaged: a new one is due then.
    pub fn quarantine_if_corrupt(&self, error: &etcd_snapshot::Error) {
        if error.is_corruption()
            && let Ok(_guard) = self.0.dir.write_gate.enter()
            && !self.0.is_missing.swap(true, Ordering::AcqRel)
        {
            quarantine(&self.0.dir, &self.0.path, error);
        }
    }

    /// What Raft has to know of it, read from the file: it needs no other carrier on the wire.
    ///
    /// # Errors
    /// When it cannot be read, or kelson did not write it.
    pub fn meta(&self) -> io::Result<SnapshotMeta> {
        read_applied_state(&*self.0.dir.disk, &self.0.path).map(|applied_state| meta_of(&applied_state))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // What the last reader leaves behind a member that has ended, the next start removes: the name may be another file's now.
        if self.delete_on_drop.load(Ordering::Acquire)
            && !self.is_missing.load(Ordering::Acquire)
            && let Ok(_guard) = self.dir.write_gate.enter()
        {
            remove(&self.dir, &self.path);
        }
    }
}

/// Removes a file that is worth nothing. If it stays, the next start or the next snapshot removes it.
fn remove(dir: &SnapshotDir, path: &Path) {
    if let Err(error) = dir.disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an obsolete snapshot file");
    }
}

/// Gives a damaged file a name under which nobody takes it for a snapshot; one that was there before goes.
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

/// A file that a peer is sending. Dropped before [`IncomingSnapshot::finish`] it leaves nothing.
pub struct IncomingSnapshot {
    snapshot: SnapshotFile,
    file: Arc<dyn File>,
    bytes: u64,
}

impl IncomingSnapshot {
    /// Adds what came next. Blocks, now and then until the disk has it.
    ///
    /// # Errors
    /// The disk's.
    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let _guard = self.snapshot.0.dir.write_gate.enter()?;
        fs::write_with_periodic_sync(&*self.file, self.bytes, bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Ends the file, durably, and reads it once to compare its hash, so that what was cut short or changed on its way
    /// is refused here, where it can be sent again: for Raft a snapshot that cannot be installed is a broken disk. The
    /// result goes to Raft with [`SnapshotFile::meta`]. Blocks for as long as that takes.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::InvalidData`] or the file's own error when it is not what kelson sends.
    pub fn finish(self) -> io::Result<SnapshotFile> {
        self.file.sync_all()?;
        verify(&*self.snapshot.0.dir.disk, self.snapshot.path())?;
        self.snapshot.meta()?;
        Ok(self.snapshot)
    }
}

/// The member's snapshot files; clones share them.
#[derive(Clone)]
pub struct Snapshots(Arc<Inner>);

struct Inner {
    // Guards the way to the directory, which a member in memory makes when it first needs one.
    dir: Mutex<Option<Arc<SnapshotDir>>>,
    // Guards which files there are; held for a moment.
    files: Mutex<FileSet>,
    /// Numbers files that are received.
    received: AtomicU64,
    /// Whether no file is to be finished any more.
    has_stopped: AtomicBool,
    write_gate: Arc<WriteGate>,
    // Guards why the last snapshot could not be written, if so.
    last_error: Mutex<Option<String>>,
    /// Where the records of a state lie that is read from a file; in memory, if there is none.
    blob_store: OnceLock<Arc<BlobStore>>,
}

/// Snapshots in clear, or encrypted with an older key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaleSnapshots {
    /// Their length on the disk.
    pub bytes: u64,
    /// Whether the next snapshot has to come first: they go with it, and not only when somebody has read them, or there is none now.
    pub needs_snapshot: bool,
}

#[derive(Default)]
struct FileSet {
    /// The newest snapshot.
    current: Option<Snapshot>,
    /// Left by an earlier process and read by nobody, oldest first; gone when a snapshot of this one is there.
    inherited: Vec<PathBuf>,
    /// Of these, those that cannot be read, and why.
    corrupt: Vec<(PathBuf, String)>,
}

impl Snapshots {
    /// Files of a member that keeps nothing: in a directory that is made when it is needed, and removed with the last
    /// of these clones and of its files.
    pub fn memory_only() -> Self {
        Self::from_parts(None, Vec::new(), Arc::default())
    }

    /// The files in `dir`, which is made if need be, and which is nobody else's. Half a file that a killed process left
    /// is removed, and what it was sending to clients; nothing else is read yet.
    ///
    /// # Errors
    /// The directory's.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        Self::open_encrypted(disk, dir, None)
    }

    /// As [`Snapshots::open`], for files that are encrypted if there is a cipher.
    ///
    /// # Errors
    /// The directory's.
    pub fn open_encrypted(disk: Arc<dyn Disk>, dir: PathBuf, cipher: Option<&Cipher>) -> io::Result<Self> {
        let snapshots = Self::scan(Arc::default(), disk, dir, cipher)?;
        snapshots.prepare()?;
        Ok(snapshots)
    }

    /// Lists the files in `dir`, which may be missing, and changes nothing. Writing needs
    /// [`Snapshots::prepare`] first. `workplace` is shared with the member's other files.
    ///
    /// # Errors
    /// The directory's.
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
    /// The directory's.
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

    /// Lets the records of states that are read from now on lie on a shelf; of several the first counts.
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

    /// How far the log is applied to the newest file that an earlier process left and that can be read; its records are
    /// not.
    ///
    /// # Errors
    /// The directory's.
    pub fn newest_applied_state(&self) -> io::Result<Option<AppliedState>> {
        self.newest_readable(read_and_check_name).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// As [`Snapshots::newest_applied_state`], but the file's hash is verified too.
    ///
    /// # Errors
    /// The directory's.
    pub fn newest_verified(&self) -> io::Result<Option<AppliedState>> {
        let read = |disk: &dyn Disk, path: &Path| verify(disk, path).and_then(|_| read_and_check_name(disk, path));
        self.newest_readable(read).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// The state of the newest file that an earlier process left and that is whole, whether or not the checkpoint holds a
    /// newer one. Whether the log leads on from there is for the caller to see.
    ///
    /// # Errors
    /// The directory's.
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
                Err(error) if fs::is_transient(&error) || planted(Mutant::DamagedSnapshotFatal) => return Err(error),
                Err(error) => {
                    let mut files = self.0.files.lock();
                    files.inherited.pop();
                    files.corrupt.push((path, error.to_string()));
                }
            }
        }
    }

    /// What is wrong with the files that could not be read.
    pub fn corruption_errors(&self) -> Vec<String> {
        self.0.files.lock().corrupt.iter().map(|(_, reason)| reason.clone()).collect()
    }

    /// Sets aside what could not be read, once it is known that the member has all its data without.
    ///
    /// # Errors
    /// The directory's.
    pub fn quarantine_corrupt(&self) -> io::Result<()> {
        let corrupt = std::mem::take(&mut self.0.files.lock().corrupt);
        for (path, reason) in corrupt {
            quarantine(&*self.dir()?, &path, &reason);
        }
        Ok(())
    }

    /// Takes the newest file that an earlier process left as the current snapshot, knowing it only by its applied index; for
    /// members whose checkpoint, at `checkpoint`, is whole. A file ahead of the checkpoint is passed over: it is for
    /// the caller to have seen that the log holds what lies between; the next snapshot replaces the file. So is one that ends before
    /// entry `purged`, behind which the log begins: with that nobody could go on.
    ///
    /// Where the log was purged openraft does not start without a snapshot. For a file that is ahead it is promised one, which is
    /// written while the member serves. Until then nothing hangs on the checkpoint alone: the file stays, and the log behind it, for
    /// nothing is purged while a snapshot is owed. Without a file that can be read the checkpoint is all there is, and the snapshot is
    /// written first.
    ///
    /// # Errors
    /// The directory's.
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

    /// The newest snapshot as openraft knows it; its file stays as long as the answer lives. It may be owed.
    pub fn current(&self) -> Option<Snapshot> {
        self.0.files.lock().current.clone()
    }

    /// The newest snapshot whose file is there.
    pub fn finished(&self) -> Option<Snapshot> {
        self.current().filter(|snapshot| !snapshot.snapshot.0.is_missing.load(Ordering::Acquire))
    }

    /// Which files are not encrypted with data key `key`, or in clear if that is 0. Of those that were set aside they are
    /// removed. Blocks.
    ///
    /// # Errors
    /// The directory's.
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

    /// Whether openraft has been promised a file that is not there: one is due at once.
    pub fn is_missing(&self) -> bool {
        self.current().is_some() && self.finished().is_none()
    }

    /// Promises a snapshot at an applied index, where openraft cannot go on without one. Whoever is to be sent it waits
    /// until there is a file.
    ///
    /// # Errors
    /// The directory's.
    pub fn register_placeholder(&self, applied_state: &AppliedState) -> io::Result<Snapshot> {
        let dir = self.dir()?;
        let snapshot = SnapshotFile::new(&dir, dir.path_for(applied_state), false);
        snapshot.0.is_missing.store(true, Ordering::Release);
        let placeholder = Snapshot { meta: meta_of(applied_state), snapshot };
        self.0.files.lock().current = Some(placeholder.clone());
        Ok(placeholder)
    }

    /// Whether there is room for a file with records of `bytes`, as far as anybody can tell.
    pub fn has_space(&self, bytes: u64) -> bool {
        // Of a member in memory there may be no directory yet, which is no reason to make one here.
        let dir = self.0.dir.lock().clone();
        dir.is_none_or(|dir| check_snapshot_space(&*dir.disk, &dir.path, bytes).is_ok())
    }

    /// Whether long files are compressed.
    ///
    /// # Errors
    /// The directory's.
    pub fn compresses(&self) -> io::Result<bool> {
        Ok(self.dir()?.compresses)
    }

    /// What the newest file takes on the disk; 0 if there is none. Blocks.
    ///
    /// # Errors
    /// The disk's.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        let Some(Snapshot { snapshot, .. }) = self.finished() else { return Ok(0) };
        snapshot.0.dir.raw_disk.open(snapshot.path(), OpenMode::Read)?.len()
    }

    /// Why the last attempt to write a snapshot failed, if it did.
    pub fn last_error(&self) -> Option<String> {
        self.0.last_error.lock().clone()
    }

    /// Nothing is due any more that could not be written.
    pub fn clear_last_error(&self) {
        *self.0.last_error.lock() = None;
    }

    /// Ends what is being written.
    pub fn stop(&self) {
        self.0.has_stopped.store(true, Ordering::Release);
    }

    /// For who changes other files of the member on a helper thread.
    pub fn write_gate(&self) -> &Arc<WriteGate> {
        &self.0.write_gate
    }

    /// Waits until nobody writes any more, and lets nobody begin again. Blocks.
    pub fn close(&self) {
        self.stop();
        self.0.write_gate.close();
    }

    /// Writes and verifies a file, which becomes the current snapshot unless a newer one did meanwhile; gives back
    /// which is. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save(&self, state: &StateView) -> io::Result<Snapshot> {
        self.save_with(state, |_| self.check_running())
    }

    /// As [`Snapshots::save`] for a member that has not started yet: it reads the file, and compares it, before anything else.
    ///
    /// # Errors
    /// The disk's.
    pub fn save_initial(&self, content: &impl SnapshotContent) -> io::Result<Snapshot> {
        let (dir, applied_state) = (self.dir()?, content.applied_state());
        let path = dir.path_for(applied_state);
        content.write(&dir.disk, &path)?;
        Ok(self.set_current(&dir, meta_of(applied_state), path))
    }

    /// As [`Snapshots::save`] of a state with records of `bytes`, beside everything else that the member does: slowly, and
    /// only where there is room.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save_throttled(&self, state: &StateView, bytes: u64, clock: &Clock) -> io::Result<Snapshot> {
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let has_stopped = || self.0.has_stopped.load(Ordering::Acquire);
        if !self.has_space(bytes) {
            // A damaged file is kept for whoever wants to look, as long as there is room for it.
            remove_quarantined(&dir);
        }
        let saved = Throttle::begin(clock, &*dir.disk, &dir.path, bytes, &has_stopped)
            .and_then(|mut throttle| self.save_with(state, |bytes| throttle.consume(bytes)));
        *self.0.last_error.lock() = saved.as_ref().err().map(|error| format!("snapshot: {error}"));
        saved
    }

    /// Writes a state to a file on `disk` that is not among these, as [`Snapshots::save_beside`] does it.
    ///
    /// # Errors
    /// The same.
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
        // Whoever has it may read it with etcd's tools.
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
        tracing::info!("snapshot-index" = index, path = %path.display(), bytes = finished.bytes, "saved snapshot to disk");
        Ok(self.set_current(&dir, meta_of(&state.applied_state), path))
    }

    /// Compares a file with its hash, unless the member ends meanwhile.
    fn verify_written(&self, dir: &SnapshotDir, path: &Path) -> io::Result<()> {
        let mut check = HashCheck::open(&*dir.disk, path)?;
        while !check.step(COPY_BYTES)? {
            self.check_running()?;
        }
        Ok(())
    }

    /// Removes a file that does not read back: it must not be the newest one at the next start. Where the state was written anew it has
    /// taken the current one's place, and another is due; if the member merely ends, the next start has it to look at.
    fn discard_unverified(&self, dir: &SnapshotDir, path: &Path, error: &io::Error) {
        let replaced = self.current().filter(|current| current.snapshot.path() == path);
        if replaced.is_none() || error.kind() != io::ErrorKind::Interrupted {
            remove(dir, path);
            if let Some(replaced) = replaced {
                replaced.snapshot.0.is_missing.store(true, Ordering::Release);
            }
        }
    }

    /// Ends what a member that ends need not finish.
    fn check_running(&self) -> io::Result<()> {
        match self.0.has_stopped.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::Interrupted, "the member is stopping")),
            false => Ok(()),
        }
    }

    /// How large a file that a peer announces may be; `None` where nobody can tell. What is announced is written as it
    /// comes and never held in memory. The log may be on the same file system, so that the usual reserve stays.
    ///
    /// # Errors
    /// The disk's.
    pub fn receivable_bytes(&self) -> io::Result<Option<u64>> {
        let dir = self.dir()?;
        let space = dir.disk.space(&dir.path)?;
        Ok(space.map(|space| space.free_bytes.saturating_sub(reserve_size_bytes(DiskReserve::Usual, space))))
    }

    /// A file in the snapshots' own directory for what a peer sends.
    ///
    /// What the sender sends are the bytes of its file as they are, image and SHA-256 ([`SnapshotFile::open`]), from
    /// the first to the last; the receiver writes them in order and finishes. [`IncomingSnapshot::finish`] refuses anything
    /// else, and the sender then begins again. A file that was finished goes to Raft, which installs it or drops it; a
    /// dropped one is gone from the disk.
    ///
    /// # Errors
    /// The disk's.
    pub fn receive(&self) -> io::Result<IncomingSnapshot> {
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let number = self.0.received.fetch_add(1, Ordering::Relaxed);
        let path = dir.path.join(format!("{RECEIVING_PREFIX}{number}"));
        let file = dir.disk.open(&path, OpenMode::Create)?;
        Ok(IncomingSnapshot { snapshot: SnapshotFile::new(&dir, path, true), file, bytes: 0 })
    }

    /// Reads the state in a finished file, so that [`Snapshots::install`] has nothing to read. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::InvalidData`] when the file is damaged.
    pub fn preload(&self, received: &Snapshot) -> io::Result<()> {
        let _guard = self.0.write_gate.enter()?;
        let file = &received.snapshot.0;
        let loaded = load(&*file.dir.disk, &file.path, self.record_sink())?;
        *file.state.lock() = Some(loaded);
        Ok(())
    }

    /// Reads a finished file that Raft says is at `meta`, and makes it the current snapshot, durably, under its final
    /// name. The caller then puts the state in place of the old one. Blocks.
    ///
    /// A file of this member that was received is renamed; one that is the current snapshot already stays; any other
    /// is somebody else's and is copied.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::InvalidData`] when the file is damaged or does not hold the state at `meta`.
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
            // Under the name it had there is nothing left to remove.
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

    /// Makes a durable file the current snapshot unless there is a newer one: a build may end after an install that
    /// began later. What is superseded goes when its last reader does.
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
            // Of the same state there is a new file under the same name, which must neither be set aside nor removed for the old one.
            let is_replaced = is_current(&superseded.path);
            let flag = if is_replaced { &superseded.is_missing } else { &superseded.delete_on_drop };
            flag.store(true, Ordering::Release);
        }
        inherited.iter().filter(|path| !is_current(path)).for_each(|path| remove(dir, path));
        current
    }

    /// A file for clients; its disk space is free again when the last of them is gone.
    ///
    /// # Errors
    /// The file's.
    pub fn prepare_for_client(&self, state: StateView) -> io::Result<ClientSnapshot> {
        let (bytes, write) = state.stream(blob_verifier(self.0.blob_store.get().cloned()));
        let _guard = self.0.write_gate.enter()?;
        let dir = self.dir()?;
        let temporary = tempfile::Builder::new().prefix("sending-").tempdir_in(&dir.path)?;
        // What is sent in clear need not lie on the disk so.
        let file = dir.disk.open(&temporary.path().join("db"), OpenMode::Create)?;
        let produce: SnapshotProducer = Box::new(move |to| Ok(write(to)?));
        Ok(ClientSnapshot { bytes, file, produce })
    }
}

/// Looks at each file on the shelf when the first of its records is written to a snapshot: what the disk has damaged there must not become
/// what was written. The file is being read anyway, so that this costs a checksum, which is quicker than the snapshot's own.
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

/// The applied index in a file whose hash is not looked at; it must at least be the one that gave the file its name.
fn read_and_check_name(disk: &dyn Disk, path: &Path) -> io::Result<AppliedState> {
    let applied_state = read_applied_state(disk, path)?;
    let name = name_of(&applied_state);
    if path.file_name().is_none_or(|actual| *actual != *name) {
        let reason = format!("{}: the file name does not match its applied index; expected {name}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(applied_state)
}

/// Whether a name belongs to a file that was being written, received or sent.
fn is_leftover(name: &str) -> bool {
    let was_sent = name.starts_with(SENDING_PREFIX) && !planted(Mutant::SendingKept);
    was_sent || name.starts_with(RECEIVING_PREFIX) || name.ends_with(WRITING_SUFFIX)
}

/// Removes a file, or a directory with files.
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
