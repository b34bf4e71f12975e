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

use super::throttle::{Pace, look_for_file};
use super::{Content, Fill, Snapshot, StateView, TemporaryFile, load, read_applied_state, verify};
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
use crate::config::DiskReserve;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy::keep_on;
use crate::persist::raft_types::SnapshotMeta;
use crate::proto::Record;
use crate::state::Keep;
use crate::storage::blob_store::Shelf;
use crate::storage::disk_space::reserve_of;
use crate::storage::encryption::Cipher;
use crate::storage::etcd_snapshot::{self, HashCheck, Manner};
use crate::storage::fs::compressed;
use crate::storage::fs::encrypted;
use crate::storage::fs::{self, Disk, File, Kind, Open, RealDisk, parent_of};
use crate::storage::temp_dir::Scratch;
use crate::storage::write_gate::Workplace;

/// Names are `<applied index, 16 hex digits>.db`, so that they sort by age.
const SUFFIX: &str = ".db";
/// Begins the names of files that a peer is sending.
const RECEIVING: &str = "receiving-";
/// Ends the names of files that are being written, see [`etcd_file::SnapshotWriter`].
const WRITING: &str = ".db.tmp";
/// Begins the names of what is written for clients.
const SENDING: &str = "sending-";
/// Ends the names of damaged files that were set aside.
const BAD: &str = ".bad";
/// Bytes copied at a time from a file that is not this member's.
const COPY_BYTES: usize = 1 << 20;

/// A hold on a snapshot file: while one of its clones lives the file keeps its name. The last one to go takes a file
/// with it that is not, or no longer, the member's current one.
#[derive(Clone)]
pub struct SnapshotFile(Arc<Handle>);

struct Handle {
    dir: Arc<Dir>,
    path: PathBuf,
    /// Whether the file is worth nothing once nobody reads it: received and not installed, or superseded.
    goes: AtomicBool,
    /// Whether there is no file, or none that can be read: it was set aside, or is still to be written.
    is_owed: AtomicBool,
    // Guards the state in it, from when it is read ahead until it is installed.
    state: Mutex<Option<LoadedState>>,
}

/// A directory of snapshot files. Whoever holds a file holds it, so that a temporary one outlives its readers.
struct Dir {
    /// Encrypts what is written there, if there is a cipher.
    disk: Arc<dyn Disk>,
    /// Shows the files as they are.
    bare: Arc<dyn Disk>,
    path: PathBuf,
    /// Whether long snapshots are compressed. Not where they are encrypted: how long one is would say something of what is in it.
    compresses: bool,
    workplace: Arc<Workplace>,
    /// Of a member in memory.
    _temporary: Option<Scratch>,
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SnapshotFile").field(&self.0.path).finish()
    }
}

impl SnapshotFile {
    fn new(dir: &Arc<Dir>, path: PathBuf, goes: bool) -> Self {
        let (goes, is_owed) = (AtomicBool::new(goes), AtomicBool::new(false));
        Self(Arc::new(Handle { dir: dir.clone(), path, goes, is_owed, state: Mutex::default() }))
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
        self.0.dir.disk.open(&self.0.path, Open::Read).and_then(compressed::read)
    }

    /// Reads the file and compares its hash. One that is damaged is set aside, and a new one is due. Blocks.
    ///
    /// # Errors
    /// The damage; the disk's.
    pub fn check(&self) -> io::Result<()> {
        let check = || {
            let mut check = self.begin_check()?;
            while !check.step(COPY_BYTES)? {}
            Ok(())
        };
        check().map_err(|error| {
            self.condemn(&error);
            error.into()
        })
    }

    /// Opens the file for sending, as soon as all of it has been read and found whole: what the disk has damaged would be
    /// refused at the other end, again and again.
    ///
    /// # Errors
    /// The damage; the disk's.
    pub async fn open_checked(&self) -> io::Result<Arc<dyn File>> {
        if planted(Mutant::SnapshotUnchecked) {
            return self.open();
        }
        let file = self.clone();
        let checked = crate::base::blocking::spawn(move || file.check().and_then(|()| file.open()));
        checked.await.map_err(io::Error::other)?
    }

    /// Begins to read the file, for whoever has time. What an error means is for [`SnapshotFile::condemn`].
    ///
    /// # Errors
    /// The disk's.
    pub fn begin_check(&self) -> Result<HashCheck, etcd_snapshot::Error> {
        HashCheck::begin(&*self.0.dir.disk, &self.0.path)
    }

    /// Sets the file aside if an error says that it is damaged: a new one is due then.
    pub fn condemn(&self, error: &etcd_snapshot::Error) {
        if error.is_damage()
            && let Ok(_present) = self.0.dir.workplace.enter()
            && !self.0.is_owed.swap(true, Ordering::AcqRel)
        {
            set_aside(&self.0.dir, &self.0.path, error);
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
        if self.goes.load(Ordering::Acquire)
            && !self.is_owed.load(Ordering::Acquire)
            && let Ok(_present) = self.dir.workplace.enter()
        {
            remove(&self.dir, &self.path);
        }
    }
}

/// Removes a file that is worth nothing. If it stays, the next start or the next snapshot removes it.
fn remove(dir: &Dir, path: &Path) {
    if let Err(error) = dir.disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "a snapshot file that is not needed stays");
    }
}

/// Gives a damaged file a name under which nobody takes it for a snapshot; one that was there before goes.
fn set_aside(dir: &Dir, path: &Path, reason: &dyn std::fmt::Display) {
    let mut name = path.as_os_str().to_owned();
    name.push(BAD);
    remove_set_aside(dir);
    let moved = dir.disk.rename(path, Path::new(&name)).and_then(|()| dir.disk.sync_dir(&dir.path));
    let moved_to = Path::new(&name).display();
    match moved {
        Ok(()) => tracing::error!(path = %path.display(), %moved_to, %reason, "a damaged snapshot is set aside"),
        Err(error) => tracing::error!(path = %path.display(), %reason, %error, "a snapshot is damaged"),
    }
}

fn remove_set_aside(dir: &Dir) {
    let all = dir.disk.read_dir(&dir.path).unwrap_or_default().into_iter().filter(|name| name.ends_with(BAD));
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
        let _present = self.snapshot.0.dir.workplace.enter()?;
        fs::write_paced(&*self.file, self.bytes, bytes)?;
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
    dir: Mutex<Option<Arc<Dir>>>,
    // Guards which files there are; held for a moment.
    files: Mutex<Files>,
    /// Numbers files that are received.
    received: AtomicU64,
    /// Whether no file is to be finished any more.
    has_stopped: AtomicBool,
    workplace: Arc<Workplace>,
    // Guards why the last snapshot could not be written, if so.
    trouble: Mutex<Option<String>>,
    /// Where the records of a state lie that is read from a file; in memory, if there is none.
    shelf: OnceLock<Arc<Shelf>>,
}

/// Snapshots in clear, or encrypted with an older key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outdated {
    /// Their length on the disk.
    pub bytes: u64,
    /// Whether the next snapshot has to come first: they go with it, and not only when somebody has read them, or there is none now.
    pub is_due: bool,
}

#[derive(Default)]
struct Files {
    /// The newest snapshot.
    current: Option<Snapshot>,
    /// Left by an earlier process and read by nobody, oldest first; gone when a snapshot of this one is there.
    found: Vec<PathBuf>,
    /// Of these, those that cannot be read, and why.
    damaged: Vec<(PathBuf, String)>,
}

impl Snapshots {
    /// Files of a member that keeps nothing: in a directory that is made when it is needed, and removed with the last
    /// of these clones and of its files.
    pub fn memory_only() -> Self {
        Self::with(None, Vec::new(), Arc::default())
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
        let snapshots = Self::find(Arc::default(), disk, dir, cipher)?;
        snapshots.prepare()?;
        Ok(snapshots)
    }

    /// Lists the files in `dir`, which may be missing, and changes nothing. Writing needs
    /// [`Snapshots::prepare`] first. `workplace` is shared with the member's other files.
    ///
    /// # Errors
    /// The directory's.
    pub fn find(
        workplace: Arc<Workplace>,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        cipher: Option<&Cipher>,
    ) -> io::Result<Self> {
        let names = if disk.exists(&dir)? { disk.read_dir(&dir)? } else { Vec::new() };
        let finished = names.iter().filter(|name| name.ends_with(SUFFIX) && !is_leftover(name));
        let mut found: Vec<PathBuf> = finished.map(|name| dir.join(name)).collect();
        found.sort();
        let (disk, bare) = (encrypted::on(disk.clone(), cipher), disk);
        let compresses = cipher.is_none();
        let dir = Dir { disk, bare, path: dir, compresses, workplace: workplace.clone(), _temporary: None };
        Ok(Self::with(Some(Arc::new(dir)), found, workplace))
    }

    /// Creates the directory if it is missing, and removes the partial files of a killed process.
    ///
    /// # Errors
    /// The directory's.
    pub fn prepare(&self) -> io::Result<()> {
        let Dir { bare, path, .. } = &*self.dir()?;
        bare.create_dir_all(path)?;
        let names = bare.read_dir(path)?;
        names.iter().filter(|name| is_leftover(name)).try_for_each(|name| sweep(&**bare, &path.join(name)))
    }

    fn with(dir: Option<Arc<Dir>>, found: Vec<PathBuf>, workplace: Arc<Workplace>) -> Self {
        Self(Arc::new(Inner {
            dir: Mutex::new(dir),
            files: Mutex::new(Files { found, ..Files::default() }),
            received: AtomicU64::new(0),
            has_stopped: AtomicBool::new(false),
            workplace,
            trouble: Mutex::new(None),
            shelf: OnceLock::new(),
        }))
    }

    /// Lets the records of states that are read from now on lie on a shelf; of several the first counts.
    pub fn read_to(&self, shelf: Arc<Shelf>) {
        self.0.shelf.get_or_init(|| shelf);
    }

    fn records_go_to(&self) -> Keep {
        keep_on(self.0.shelf.get().cloned())
    }

    fn dir(&self) -> io::Result<Arc<Dir>> {
        let mut dir = self.0.dir.lock();
        if let Some(dir) = &*dir {
            return Ok(dir.clone());
        }
        let temporary = Scratch::make()?;
        let path = temporary.path().to_owned();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let workplace = self.0.workplace.clone();
        let made =
            Dir { disk: disk.clone(), bare: disk, path, compresses: true, workplace, _temporary: Some(temporary) };
        Ok(dir.insert(Arc::new(made)).clone())
    }

    /// How far the log is applied to the newest file that an earlier process left and that can be read; its records are
    /// not.
    ///
    /// # Errors
    /// The directory's.
    pub fn newest_applied_state(&self) -> io::Result<Option<AppliedState>> {
        self.newest_readable(read_named).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// As [`Snapshots::newest_applied_state`], but the file's hash is verified too.
    ///
    /// # Errors
    /// The directory's.
    pub fn newest_verified(&self) -> io::Result<Option<AppliedState>> {
        let read = |disk: &dyn Disk, path: &Path| verify(disk, path).and_then(|_| read_named(disk, path));
        self.newest_readable(read).map(|found| found.map(|(_, applied_state)| applied_state))
    }

    /// The state of the newest file that an earlier process left and that is whole, whether or not the checkpoint holds a
    /// newer one. Whether the log leads on from there is for the caller to see.
    ///
    /// # Errors
    /// The directory's.
    pub fn load(&self) -> io::Result<Option<LoadedState>> {
        let Some((path, loaded)) = self.newest_readable(|disk, path| load(disk, path, self.records_go_to()))? else {
            return Ok(None);
        };
        self.recognize(&loaded.applied_state, path)?;
        Ok(Some(loaded))
    }

    fn newest_readable<T>(&self, read: impl Fn(&dyn Disk, &Path) -> io::Result<T>) -> io::Result<Option<(PathBuf, T)>> {
        loop {
            let Some(path) = self.newest() else { return Ok(None) };
            match read(&*self.dir()?.disk, &path) {
                Ok(found) => return Ok(Some((path, found))),
                Err(error) if fs::is_passing(&error) || planted(Mutant::DamagedSnapshotFatal) => return Err(error),
                Err(error) => {
                    let mut files = self.0.files.lock();
                    files.found.pop();
                    files.damaged.push((path, error.to_string()));
                }
            }
        }
    }

    /// What is wrong with the files that could not be read.
    pub fn damage(&self) -> Vec<String> {
        self.0.files.lock().damaged.iter().map(|(_, reason)| reason.clone()).collect()
    }

    /// Sets aside what could not be read, once it is known that the member has all its data without.
    ///
    /// # Errors
    /// The directory's.
    pub fn set_damaged_aside(&self) -> io::Result<()> {
        let damaged = std::mem::take(&mut self.0.files.lock().damaged);
        for (path, reason) in damaged {
            set_aside(&*self.dir()?, &path, &reason);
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
    pub fn recall(&self, checkpoint: &AppliedState, purged: u64) -> io::Result<()> {
        let Some((path, applied_state)) = self.newest_readable(read_named)? else { return Ok(()) };
        if applied_state.log_id > checkpoint.log_id {
            if purged > 0 {
                self.owe(checkpoint)?;
            }
        } else if applied_state.log_id.map_or(0, |id| id.index) >= purged {
            self.recognize(&applied_state, path)?;
        }
        Ok(())
    }

    fn newest(&self) -> Option<PathBuf> {
        self.0.files.lock().found.last().cloned()
    }

    fn recognize(&self, applied_state: &AppliedState, path: PathBuf) -> io::Result<()> {
        let dir = self.dir()?;
        let mut files = self.0.files.lock();
        files.found.retain(|found| *found != path);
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
        self.current().filter(|snapshot| !snapshot.snapshot.0.is_owed.load(Ordering::Acquire))
    }

    /// Which files are not encrypted with data key `key`, or in clear if that is 0. Of those that were set aside they are
    /// removed. Blocks.
    ///
    /// # Errors
    /// The directory's.
    pub fn outdated(&self, key: u64) -> io::Result<Outdated> {
        let _present = self.0.workplace.enter()?;
        let (dir, mut outdated) = (self.dir()?, Outdated { bytes: 0, is_due: self.is_owed() });
        let current = self.finished().map(|snapshot| snapshot.snapshot.path().to_owned());
        for name in dir.bare.read_dir(&dir.path)? {
            let path = dir.path.join(&name);
            let (is_snapshot, is_aside) = (name.ends_with(SUFFIX), name.ends_with(BAD));
            if !(is_snapshot || is_aside) || encrypted::key_id(&*dir.bare, &path).ok() == Some(key) {
                continue;
            }
            if is_aside {
                remove(&dir, &path);
            } else if dir.bare.exists(&path)? {
                outdated.bytes += dir.bare.open(&path, Open::Read)?.len()?;
                outdated.is_due |= current.as_ref() == Some(&path) || self.0.files.lock().found.contains(&path);
            }
        }
        Ok(outdated)
    }

    /// Whether openraft has been promised a file that is not there: one is due at once.
    pub fn is_owed(&self) -> bool {
        self.current().is_some() && self.finished().is_none()
    }

    /// Promises a snapshot at an applied index, where openraft cannot go on without one. Whoever is to be sent it waits
    /// until there is a file.
    ///
    /// # Errors
    /// The directory's.
    pub fn owe(&self, applied_state: &AppliedState) -> io::Result<Snapshot> {
        let dir = self.dir()?;
        let snapshot = SnapshotFile::new(&dir, dir.named(applied_state), false);
        snapshot.0.is_owed.store(true, Ordering::Release);
        let owed = Snapshot { meta: meta_of(applied_state), snapshot };
        self.0.files.lock().current = Some(owed.clone());
        Ok(owed)
    }

    /// Whether there is room for a file with records of `bytes`, as far as anybody can tell.
    pub fn has_room(&self, bytes: u64) -> bool {
        // Of a member in memory there may be no directory yet, which is no reason to make one here.
        let dir = self.0.dir.lock().clone();
        dir.is_none_or(|dir| look_for_file(&*dir.disk, &dir.path, bytes).is_ok())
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
        snapshot.0.dir.bare.open(snapshot.path(), Open::Read)?.len()
    }

    /// Why the last attempt to write a snapshot failed, if it did.
    pub fn trouble(&self) -> Option<String> {
        self.0.trouble.lock().clone()
    }

    /// Nothing is due any more that could not be written.
    pub fn forget_trouble(&self) {
        *self.0.trouble.lock() = None;
    }

    /// Ends what is being written.
    pub fn stop(&self) {
        self.0.has_stopped.store(true, Ordering::Release);
    }

    /// For who changes other files of the member on a helper thread.
    pub fn workplace(&self) -> &Arc<Workplace> {
        &self.0.workplace
    }

    /// Waits until nobody writes any more, and lets nobody begin again. Blocks.
    pub fn end(&self) {
        self.stop();
        self.0.workplace.close();
    }

    /// Writes and verifies a file, which becomes the current snapshot unless a newer one did meanwhile; gives back
    /// which is. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save(&self, state: &StateView) -> io::Result<Snapshot> {
        self.save_noting(state, |_| self.refuse_stopped())
    }

    /// As [`Snapshots::save`] for a member that has not started yet: it reads the file, and compares it, before anything else.
    ///
    /// # Errors
    /// The disk's.
    pub fn save_first(&self, content: &impl Content) -> io::Result<Snapshot> {
        let (dir, applied_state) = (self.dir()?, content.applied_state());
        let path = dir.named(applied_state);
        content.write(&dir.disk, &path)?;
        Ok(self.keep(&dir, meta_of(applied_state), path))
    }

    /// As [`Snapshots::save`] of a state with records of `bytes`, beside everything else that the member does: slowly, and
    /// only where there is room.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::Interrupted`] after [`Snapshots::stop`].
    pub fn save_beside(&self, state: &StateView, bytes: u64, clock: &Clock) -> io::Result<Snapshot> {
        let _present = self.0.workplace.enter()?;
        let dir = self.dir()?;
        let has_stopped = || self.0.has_stopped.load(Ordering::Acquire);
        if !self.has_room(bytes) {
            // A damaged file is kept for whoever wants to look, as long as there is room for it.
            remove_set_aside(&dir);
        }
        let saved = Pace::begin(clock, &*dir.disk, &dir.path, bytes, &has_stopped)
            .and_then(|mut pace| self.save_noting(state, |bytes| pace.note(bytes)));
        *self.0.trouble.lock() = saved.as_ref().err().map(|error| format!("snapshot: {error}"));
        saved
    }

    /// Writes a state to a file on `disk` that is not among these, as [`Snapshots::save_beside`] does it.
    ///
    /// # Errors
    /// The same.
    pub fn write_beside(
        &self,
        state: &StateView,
        disk: &Arc<dyn Disk>,
        path: &Path,
        bytes: u64,
        clock: &Clock,
    ) -> io::Result<()> {
        let has_stopped = || self.0.has_stopped.load(Ordering::Acquire);
        let mut pace = Pace::begin(clock, &**disk, parent_of(path), bytes, &has_stopped)?;
        let mut look = look_at_files(self.0.shelf.get().cloned());
        let noted = |record: &Record, bytes| look(record).and_then(|()| pace.note(bytes));
        // Whoever has it may read it with etcd's tools.
        state.write_noting(disk, path, Manner::default(), noted)?;
        Ok(())
    }

    fn save_noting(&self, state: &StateView, mut note: impl FnMut(u64) -> io::Result<()>) -> io::Result<Snapshot> {
        let _present = self.0.workplace.enter()?;
        let dir = self.dir()?;
        let path = dir.named(&state.applied_state);
        let mut look = look_at_files(self.0.shelf.get().cloned());
        let noted = |record: &Record, bytes| look(record).and_then(|()| note(bytes));
        let manner = Manner { is_compressed: dir.compresses, ..Manner::default() };
        let finished = state.write_noting(&dir.disk, &path, manner, noted)?;
        self.read_back(&dir, &path).inspect_err(|error| self.give_up(&dir, &path, error))?;
        let index = state.applied_state.log_id.map_or(0, |id| id.index);
        tracing::info!("snapshot-index" = index, path = %path.display(), bytes = finished.bytes, "saved snapshot to disk");
        Ok(self.keep(&dir, meta_of(&state.applied_state), path))
    }

    /// Compares a file with its hash, unless the member ends meanwhile.
    fn read_back(&self, dir: &Dir, path: &Path) -> io::Result<()> {
        let mut check = HashCheck::begin(&*dir.disk, path)?;
        while !check.step(COPY_BYTES)? {
            self.refuse_stopped()?;
        }
        Ok(())
    }

    /// Removes a file that does not read back: it must not be the newest one at the next start. Where the state was written anew it has
    /// taken the current one's place, and another is due; if the member merely ends, the next start has it to look at.
    fn give_up(&self, dir: &Dir, path: &Path, error: &io::Error) {
        let replaced = self.current().filter(|current| current.snapshot.path() == path);
        if replaced.is_none() || error.kind() != io::ErrorKind::Interrupted {
            remove(dir, path);
            if let Some(replaced) = replaced {
                replaced.snapshot.0.is_owed.store(true, Ordering::Release);
            }
        }
    }

    /// Ends what a member that ends need not finish.
    fn refuse_stopped(&self) -> io::Result<()> {
        match self.0.has_stopped.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::Interrupted, "the member ends")),
            false => Ok(()),
        }
    }

    /// How large a file that a peer announces may be; `None` where nobody can tell. What is announced is written as it
    /// comes and never held in memory. The log may be on the same file system, so that the usual reserve stays.
    ///
    /// # Errors
    /// The disk's.
    pub fn room_bytes(&self) -> io::Result<Option<u64>> {
        let dir = self.dir()?;
        let space = dir.disk.space(&dir.path)?;
        Ok(space.map(|space| space.free_bytes.saturating_sub(reserve_of(DiskReserve::Usual, space))))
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
        let _present = self.0.workplace.enter()?;
        let dir = self.dir()?;
        let number = self.0.received.fetch_add(1, Ordering::Relaxed);
        let path = dir.path.join(format!("{RECEIVING}{number}"));
        let file = dir.disk.open(&path, Open::Create)?;
        Ok(IncomingSnapshot { snapshot: SnapshotFile::new(&dir, path, true), file, bytes: 0 })
    }

    /// Reads the state in a finished file, so that [`Snapshots::install`] has nothing to read. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::InvalidData`] when the file is damaged.
    pub fn read_ahead(&self, received: &Snapshot) -> io::Result<()> {
        let _present = self.0.workplace.enter()?;
        let file = &received.snapshot.0;
        let loaded = load(&*file.dir.disk, &file.path, self.records_go_to())?;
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
        let _present = self.0.workplace.enter()?;
        let read = file.0.state.lock().take();
        let loaded = read.map_or_else(|| load(&*file.0.dir.disk, file.path(), self.records_go_to()), Ok)?;
        if meta_of(&loaded.applied_state) != *meta {
            let reason = format!("{}: holds {}, not {meta}", file.path().display(), meta_of(&loaded.applied_state));
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let dir = self.dir()?;
        let path = dir.named(&loaded.applied_state);
        if file.path() != path {
            let mine = Arc::ptr_eq(&file.0.dir, &dir) && file.0.goes.load(Ordering::Acquire);
            let file = if mine { file.clone() } else { self.copy(file)? };
            dir.disk.rename(file.path(), &path)?;
            // Under the name it had there is nothing left to remove.
            file.0.goes.store(false, Ordering::Release);
            dir.disk.sync_dir(&dir.path)?;
        }
        self.keep(&dir, meta.clone(), path);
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
    fn keep(&self, dir: &Arc<Dir>, meta: SnapshotMeta, path: PathBuf) -> Snapshot {
        let snapshot = SnapshotFile::new(dir, path, false);
        let (current, superseded, found) = {
            let mut files = self.0.files.lock();
            let found = std::mem::take(&mut files.found);
            match files.current.take() {
                Some(newer) if newer.meta.last_log_id > meta.last_log_id => {
                    files.current = Some(newer.clone());
                    (newer, Some(snapshot), found)
                }
                older => {
                    let current = Snapshot { meta, snapshot };
                    files.current = Some(current.clone());
                    (current, older.map(|older| older.snapshot), found)
                }
            }
        };
        let is_current = |path: &Path| path == current.snapshot.path();
        if let Some(SnapshotFile(superseded)) = superseded {
            // Of the same state there is a new file under the same name, which must neither be set aside nor removed for the old one.
            let is_replaced = is_current(&superseded.path);
            let fate = if is_replaced { &superseded.is_owed } else { &superseded.goes };
            fate.store(true, Ordering::Release);
        }
        found.iter().filter(|path| !is_current(path)).for_each(|path| remove(dir, path));
        current
    }

    /// A file for clients; its disk space is free again when the last of them is gone.
    ///
    /// # Errors
    /// The file's.
    pub fn write_temporary(&self, state: StateView) -> io::Result<TemporaryFile> {
        let (bytes, write) = state.stream(look_at_files(self.0.shelf.get().cloned()));
        let _present = self.0.workplace.enter()?;
        let dir = self.dir()?;
        let temporary = tempfile::Builder::new().prefix("sending-").tempdir_in(&dir.path)?;
        // What is sent in clear need not lie on the disk so.
        let file = dir.disk.open(&temporary.path().join("db"), Open::Create)?;
        let fill: Fill = Box::new(move |to| Ok(write(to)?));
        Ok(TemporaryFile { bytes, file, fill })
    }
}

/// Looks at each file on the shelf when the first of its records is written to a snapshot: what the disk has damaged there must not become
/// what was written. The file is being read anyway, so that this costs a checksum, which is quicker than the snapshot's own.
fn look_at_files(shelf: Option<Arc<Shelf>>) -> impl FnMut(&Record) -> io::Result<()> + Send + 'static {
    let mut seen = BTreeSet::new();
    move |record: &Record| match (&shelf, record.block()) {
        (Some(shelf), Some(block)) if seen.insert(block.unread().as_ptr().addr()) => shelf.check(block.unread()),
        _ => Ok(()),
    }
}

impl Dir {
    fn named(&self, applied_state: &AppliedState) -> PathBuf {
        self.path.join(name_of(applied_state))
    }
}

fn name_of(applied_state: &AppliedState) -> String {
    format!("{:016x}{SUFFIX}", applied_state.log_id.map_or(0, |id| id.index))
}

/// The applied index in a file whose hash is not looked at; it must at least be the one that gave the file its name.
fn read_named(disk: &dyn Disk, path: &Path) -> io::Result<AppliedState> {
    let applied_state = read_applied_state(disk, path)?;
    let name = name_of(&applied_state);
    if path.file_name().is_none_or(|found| *found != *name) {
        let reason = format!("{}: holds the applied index of {name}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(applied_state)
}

/// Whether a name belongs to a file that was being written, received or sent.
fn is_leftover(name: &str) -> bool {
    let was_sent = name.starts_with(SENDING) && !planted(Mutant::SendingKept);
    was_sent || name.starts_with(RECEIVING) || name.ends_with(WRITING)
}

/// Removes a file, or a directory with files.
fn sweep(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.kind(path)? != Some(Kind::Dir) {
        return disk.remove(path);
    }
    disk.read_dir(path)?.iter().try_for_each(|name| disk.remove(&path.join(name)))?;
    disk.remove_dir(path)
}

fn meta_of(applied_state: &AppliedState) -> SnapshotMeta {
    SnapshotMeta { last_log_id: applied_state.log_id, last_membership: applied_state.membership.clone() }
}
