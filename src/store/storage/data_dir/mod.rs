//! The data directory: its layout, its locks, and the two-phase open used at startup.
//!
//! As in etcd, `member/` contains the entire member. `survey` classifies a directory from the
//! content of `member/` and the WAL directory, without writing.
//!
//! ```text
//! member/version           format number and a newline; written last when a member is created
//! member/incarnation-ID    empty; ties this member to its WAL and its state (`pairing`)
//! member/identity          member ID and cluster ID; duplicated in identity.copy
//! member/keys              wrapped data keys of an encrypted member; duplicated in keys.copy
//! member/imported          fingerprint of the etcd files that were imported (`etcd_files`)
//! member/self-heal         progress of bootstrapping, joining or quarantine (`lifecycle`)
//! member/first-start       the --initial-* flags, until the member has caught up (`bootstrap`)
//! member/damaged-N/        a former member that --self-heal or --restore-from has moved aside
//! member/restores          the --restore-from settings that have been used (`replacement`)
//! member/restore.*/        a restored member on its way into place (`replacement`)
//! member/log/              the WAL, unless --wal-dir names another directory
//! member/state/            `data/` with the data files and the manifest, `index/` and `ballast`
//! member/wal/              a guard file that stops etcd from starting; an imported etcd WAL
//! member/snap/             an empty `db`, for installers; an imported etcd database, renamed
//!
//! member/importing         marker: an import from etcd is incomplete or provisional (`takeover`)
//! member/log/wal-of-import marker: this WAL belongs to a provisional import
//! member/restoring         marker: a restore, an export or `kelson migrate` is populating the directory
//! member/unstarted         marker: a restore is complete and no member has started on it
//! member/restored          marker: the member has not taken part in its cluster since a restore
//! member/refetching        marker: --resync-from-peers is replacing the WAL and state
//! member/alone             the --name under which --force-new-cluster has been applied
//! member/rolled-back       marker: peers have shown that this member lost acknowledged entries
//! member/second-cluster    marker: a former peer has shown that the bootstrap was a mistake
//! member/history           ID of the history that the data belongs to (`raft::guards::history`)
//! member/origin            digest of the snapshot that the cluster was restored from
//! member/nospace           marker: low disk space raised NOSPACE (`maintenance::space_alarm`)
//!
//! lock, version, restoring next to `member/`, for earlier releases; `lock` holds the PID
//! lost-member              marker: a running cluster has a member here (`lost_member`)
//! volume-lost              marker, made by an operator: --self-heal need not wait (`volumes`)
//! ```
//!
//! [`DataDir::open`] locks and reads, and writes only if there is no member yet.
//! [`DataDir::commit`] performs all deferred writes once the startup checks have passed. The server
//! keeps the [`DataDir`] until every file in it is closed.

mod error;
mod etcd_files;
mod filling;
mod identity;
mod keys;
mod leftovers;
mod lifecycle;
mod locks;
mod lost_member;
mod misplaced;
mod pairing;
mod quarantine;
mod replacement;
mod restore_claim;
mod survey;
mod takeover;
#[cfg(test)]
mod tests;
mod volumes;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use kelson_base::member_scope::check_cancelled;

use self::error::io_error;
use self::keys::DeferredKeys;
use self::locks::Locks;
use self::survey::{Purpose, Survey};
use super::etcd_wal;
use super::fs::{self, AnchoredDisk, Disk, Kind, OpenMode};
use super::write_gate::WriteGate;
use crate::storage::encryption::Cipher;

pub use self::error::Error;
pub use self::etcd_files::{EtcdFiles, frozen_database_note};
pub use self::filling::{is_vacant, is_vacant_for_wal};
pub use self::keys::check_keys;
pub(crate) use self::leftovers::list_leftovers;
pub use self::lifecycle::{Lifecycle, Stage};
pub use self::lost_member::{LOST_MEMBER, mark_lost_member, read_evidence, write_evidence};
pub use self::misplaced::{find_member_in, find_member_nearby, find_misplaced_member};
pub use self::replacement::Staging;
pub use self::restore_claim::{RestoreClaim, discard_interrupted_replay};
pub use self::restore_claim::{is_wal_dir_unused, mark_unfinished, remove_markers};
pub use self::survey::{Contents, check_wal_writable, classify, has_identity, is_restoring};
pub use self::takeover::Takeover;
pub(crate) use self::volumes::Volumes;

/// Layout version. Version 1 had snapshot files and a checkpoint; see `persist::upgrade`.
/// Version 2 had data files of format 1 only, and needs no conversion.
pub(crate) const FORMAT: u32 = 3;
/// The database of an etcd member.
pub const ETCD_DB: &str = "member/snap/db";
/// The WAL of an etcd member without `--wal-dir`.
pub const ETCD_WAL: &str = "member/wal";
/// The record that an import from etcd leaves.
pub const IMPORT_RECORD: &str = "member/imported";
/// Present at the root of a new file system. Only root can move or list it.
pub const LOST_AND_FOUND: &str = "lost+found";

const MEMBER: &str = "member";
const INDEX: &str = "index";
const ETCD_SNAP: &str = "member/snap";
/// File names under `member/`. `VERSION` and `RESTORING` also exist next to `member/`.
const VERSION: &str = "version";
const RESTORING: &str = "restoring";
const IMPORTING: &str = "importing";
const IMPORTED: &str = "imported";
const UNSTARTED: &str = "unstarted";
const RESTORED: &str = "restored";
const RESYNCING: &str = "refetching";
const FORCED_NEW_CLUSTER: &str = "alone";
const DECLARED_LOST: &str = "volume-lost";
const IDENTITY: [&str; 2] = ["identity", "identity.copy"];
/// A marker in the WAL directory, which can outlive `member/`. It is named like a label, so that an
/// import by an earlier release removes it.
const WAL_OF_IMPORT: &str = "wal-of-import";
/// The lock file, in both the data directory and a `--wal-dir`.
const LOCK: &str = "lock";

/// The directories of a member.
#[derive(Clone, Debug)]
struct Paths {
    root: PathBuf,
    member: PathBuf,
    state: PathBuf,
    wal: PathBuf,
    /// True if `wal` comes from `--wal-dir`. etcd would look for its own WAL there too.
    has_wal_dir: bool,
}

impl Paths {
    fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        Self {
            root: data_dir.to_owned(),
            member: data_dir.join(MEMBER),
            state: state_path(data_dir),
            wal: wal_path(data_dir, wal_dir),
            has_wal_dir: wal_dir.is_some(),
        }
    }

    /// Returns the directories that may hold etcd's WAL, `--wal-dir` first.
    fn etcd_wal_dirs(&self) -> Vec<PathBuf> {
        let default_dir = self.root.join(ETCD_WAL);
        let from_flag = Some(self.wal.clone()).filter(|wal| self.has_wal_dir && !is_same_dir(wal, &default_dir));
        from_flag.into_iter().chain([default_dir]).collect()
    }
}

/// An opened and locked data directory. Dropping it releases the locks.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    paths: Paths,
    purpose: Purpose,
    is_new: bool,
    /// True if the `unstarted` marker existed before [`DataDir::commit`].
    was_unstarted: bool,
    /// True if etcd's files are present but there is no import record for them.
    has_unrecorded_etcd: bool,
    /// The incarnation that a member without labels will get.
    unlabelled_incarnation: OnceLock<u64>,
    cipher: Option<Cipher>,
    deferred_keys: DeferredKeys,
    write_gate: Arc<WriteGate>,
    takeover: Option<Arc<Takeover>>,
    locks: Locks,
}

impl DataDir {
    /// Opens `data_dir` for startup, with the WAL in `wal_dir` if given. An existing member is only
    /// locked and read. For a new member, the directories are created durably.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Start, disk, data_dir, wal_dir)
    }

    /// Reopens a directory that an earlier [`RestoreClaim`] has marked.
    pub fn open_for_restore(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Restore, disk, data_dir, wal_dir)
    }

    /// Opens the directory of a member whose data is corrupt, to replace the data.
    pub fn open_for_resync(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Resync, disk, data_dir, wal_dir)
    }

    /// Opens the directory of a stopped member, with the same checks as startup. Nothing is written
    /// or created, so the file system may be read-only.
    pub fn open_read_only(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Read, disk, data_dir, wal_dir)
    }

    /// Like [`DataDir::open_read_only`], but a member may start while the caller reads.
    pub fn open_without_locks(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        let mut dir = Self::open_read_only(disk, data_dir, wal_dir)?;
        dir.locks = Locks::new(true);
        Ok(dir)
    }

    /// Returns true if a process has locked `data_dir` in order to write to it.
    pub fn is_in_use(disk: &dyn Disk, data_dir: &Path) -> bool {
        [MEMBER, LOCK].iter().any(|name| matches!(disk.lock_shared(&data_dir.join(name)), Ok(None)))
    }

    /// Like [`DataDir::open_read_only`], but the WAL, `version` and `identity` may be missing or
    /// corrupt. A mix of two members' files is still rejected.
    pub fn open_for_salvage(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Salvage, disk, data_dir, wal_dir)
    }

    /// Releases the locks of the WAL directory if it is the vacant `target` of a recovery, or its
    /// `member/`. An empty directory stands for a lost WAL, and the recovery must lock it for writing.
    pub fn release_wal_dir_for(&mut self, target: &Path) {
        let wal = &self.paths.wal;
        if is_same_dir(wal, target) || is_same_dir(wal, &target.join(MEMBER)) {
            self.locks.release(wal);
            self.locks.release(&wal.join(LOCK));
        }
    }

    /// Opens the directory of an etcd member for import, and deletes the output of any interrupted
    /// or undone import. The import takes effect when [`DataDir::finish_import`] returns.
    pub fn open_for_import(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_for(Purpose::Import, disk, data_dir, wal_dir)
    }

    fn open_for(purpose: Purpose, disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        let locks = Locks::new(matches!(purpose, Purpose::Read | Purpose::Salvage));
        Self::open_with_locks(purpose, disk, data_dir, wal_dir, locks)
    }

    /// Opens the directory, and adds to `locks` those that the caller does not hold yet.
    fn open_with_locks(
        purpose: Purpose,
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        mut locks: Locks,
    ) -> Result<Self, Error> {
        let paths = Paths::new(data_dir, wal_dir);
        check_paths(data_dir, wal_dir)?;
        locks.acquire_existing(&*disk, &paths)?;
        let mut anchored_disk = anchor(disk.clone(), data_dir, wal_dir)?;
        let is_provisional = purpose == Purpose::Start && kind(&*disk, &paths.member.join(IMPORTING))?.is_some();
        if is_provisional {
            // Lock before the survey, so that etcd cannot change its files after the comparison.
            locks.acquire_etcd_database(&*disk, &paths)?;
        }
        let mut survey = Survey::scan(&*disk, &paths)?;
        let mut is_new = survey.validate(purpose)?;
        if is_new && !purpose.is_read_only() {
            check_cancelled().map_err(io_error("create", data_dir))?;
            ensure_dir(&*disk, &paths.member)?;
            ensure_dir(&*disk, &paths.wal)?;
            // Another process may have created a member before these directories could be locked.
            locks.acquire_existing(&*disk, &paths)?;
            anchored_disk = anchor(disk.clone(), data_dir, wal_dir)?;
            survey = Survey::scan(&*disk, &paths)?;
            is_new = survey.validate(purpose)?;
        }
        if purpose == Purpose::Start {
            survey.check_writable()?;
        }
        let has_unrecorded_etcd = survey.has_unrecorded_etcd();
        let deferred_keys = DeferredKeys::new(purpose == Purpose::Start && !is_new);
        let (write_gate, was_unstarted) = (Arc::default(), kind(&*disk, &paths.member.join(UNSTARTED))?.is_some());
        let disk = if purpose.is_read_only() { disk } else { anchored_disk };
        let mut dir = Self {
            disk,
            paths,
            purpose,
            is_new,
            was_unstarted,
            has_unrecorded_etcd,
            cipher: None,
            unlabelled_incarnation: OnceLock::new(),
            deferred_keys,
            write_gate,
            takeover: None,
            locks,
        };
        if is_provisional || purpose == Purpose::Import {
            dir.takeover = Some(Arc::new(Takeover::new(&dir)));
        }
        match purpose {
            Purpose::Start if is_new => dir.prepare()?,
            Purpose::Restore => dir.prepare_restore()?,
            Purpose::Import => dir.prepare_import()?,
            Purpose::Start | Purpose::Resync | Purpose::Read | Purpose::Salvage => {}
        }
        if purpose == Purpose::Start {
            dir.anchor_to_state()?;
        }
        Ok(dir)
    }

    /// Allows changes only while the state directory stays in place. If `member/` and the WAL
    /// directory are both mount points, nothing else shows that their contents were replaced.
    fn anchor_to_state(&mut self) -> Result<(), Error> {
        let mut disk = AnchoredDisk::new(self.disk.clone());
        for scope in [&self.paths.root, &self.paths.wal] {
            disk.anchor(scope, &self.paths.state).map_err(io_error("open", &self.paths.state))?;
        }
        self.disk = Arc::new(disk);
        Ok(())
    }

    /// Prepares the directories of a new member for its WAL and state.
    fn prepare(&mut self) -> Result<(), Error> {
        self.locks.create_files(&*self.disk, &self.paths)?;
        self.remove_outer_version()?;
        self.pair()?;
        // A process killed at this point may have left unsynced directory entries.
        for dir in [&self.paths.root, &self.paths.member] {
            ignore_not_writable(self.disk.sync_dir(dir).map_err(io_error("sync", dir)))?;
        }
        Ok(())
    }

    /// Removes the `version` next to `member/`, which would let an earlier release start on a
    /// half-written member.
    fn remove_outer_version(&self) -> Result<(), Error> {
        ignore_not_writable(set_marker(&*self.disk, &self.paths.root.join(VERSION), false))
    }

    /// Commits a startup: performs the writes deferred by [`DataDir::open`] and
    /// [`DataDir::unlock`], and upgrades the layout of an earlier release. A new member's WAL must
    /// already be durable, because from now on a missing WAL counts as data loss.
    ///
    /// The directory can be opened after a crash at any step. A full disk does not stop an existing
    /// member, because the next startup repeats the steps.
    pub fn commit(&mut self) -> Result<(), Error> {
        assert!(!self.purpose.is_read_only(), "{} was opened read-only", self.paths.root.display());
        self.locks.create_files(&*self.disk, &self.paths)?;
        self.write_deferred_keys()?;
        self.set_marker(UNSTARTED, false)?;
        match self.write_layout() {
            Err(error) if error.is_disk_full() && !self.is_new => {
                tracing::warn!(
                    %error,
                    "the disk is full; postponing the upgrade of the data directory layout to a later start"
                );
            }
            written => written?,
        }
        self.is_new = false;
        if self.takeover.is_none() {
            set_marker(&*self.disk, &self.paths.wal.join(WAL_OF_IMPORT), false)?;
            self.guard_against_etcd();
        }
        self.write_outer_version();
        if self.purpose != Purpose::Restore {
            self.remove_stale_marker();
        }
        Ok(())
    }

    /// Performs the part of [`DataDir::commit`] that a full disk postpones.
    pub fn write_layout(&mut self) -> Result<(), Error> {
        self.pair()?;
        self.repair_identity()?;
        if self.has_unrecorded_etcd {
            etcd_files::record_import(&*self.disk, &self.paths)?;
            self.has_unrecorded_etcd = false;
        }
        // If this directory disappears, the operator has tried to wipe the member as if it were
        // etcd.
        ensure_dir(&*self.disk, &self.paths.root.join(ETCD_SNAP))?;
        self.write_version(&self.paths.member)
    }

    fn write_version(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(VERSION);
        if has_current_version(&*self.disk, &path) {
            return Ok(());
        }
        fs::replace(&*self.disk, &path, format!("{FORMAT}\n").as_bytes()).map_err(io_error("write", &path))
    }

    /// Prevents etcd from starting here, empty or with stale data, and prevents its old database
    /// from being mistaken for a backup. Best effort, because the member depends on neither. The
    /// guard that an import needs comes from [`Takeover::run`].
    fn guard_against_etcd(&self) {
        for dir in self.paths.etcd_wal_dirs() {
            if let Err(error) = etcd_wal::write_guard(&*self.disk, &dir) {
                tracing::warn!(
                    %error,
                    dir = %dir.display(),
                    "cannot write the guard file that keeps etcd from starting on this data directory"
                );
            }
        }
        if let Err(error) = etcd_files::freeze(&*self.disk, &self.paths) {
            tracing::warn!(%error, "cannot put an empty file at member/snap/db; do not use that file as a backup");
        }
    }

    /// Writes `version` next to `member/`. Earlier releases learn from it that they cannot start.
    fn write_outer_version(&self) {
        if let Err(error) = self.write_version(&self.paths.root) {
            tracing::info!(%error, "cannot write the version file; only earlier releases need it");
        }
    }

    /// Returns true if `data_dir` holds a kelson member, even an incomplete one. Writes nothing.
    pub fn has_member(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
        Ok(Survey::scan(disk, &Paths::new(data_dir, None))?.has_member())
    }

    /// Returns true if the member has yet to be created. Only then may its WAL be missing.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns etcd's files in this directory if there is no import record for them, because an
    /// earlier release imported them or the record was lost. The caller must compare them with the
    /// state before serving it or calling [`DataDir::commit`], which records them as imported.
    pub fn unrecorded_etcd(&self) -> Result<Option<EtcdFiles>, Error> {
        self.has_unrecorded_etcd.then(|| EtcdFiles::read(&*self.disk, &self.paths)).transpose()
    }

    /// Builds the error for a directory whose etcd files differ from the imported ones.
    pub fn two_stores_error(&self, reason: String) -> Error {
        Error::TwoStores { data_dir: self.paths.root.clone(), log_dir: self.paths.wal.clone(), reason }
    }

    /// Returns true if no member had started on this directory since `kelson snapshot restore`.
    pub fn is_first_start_after_restore(&self) -> bool {
        self.was_unstarted
    }

    /// Returns the flag stored by [`DataDir::set_restored`].
    pub fn was_restored(&self) -> Result<bool, Error> {
        Ok(kind(&*self.disk, &self.paths.member.join(RESTORED))?.is_some())
    }

    /// Records durably whether all data comes from a snapshot and the member has not taken part in
    /// its cluster since.
    pub fn set_restored(&self, was_restored: bool) -> Result<(), Error> {
        self.set_marker(RESTORED, was_restored)
    }

    /// Returns true if `data_dir` is known to have a name from [`DataDir::set_forced_by`]. Takes no lock.
    pub fn was_forced(disk: &dyn Disk, data_dir: &Path) -> bool {
        disk.exists(&data_dir.join(MEMBER).join(FORCED_NEW_CLUSTER)).unwrap_or(false)
    }

    /// Returns the name stored by [`DataDir::set_forced_by`]. Earlier releases stored an empty one.
    pub fn forced_by(&self) -> Result<Option<String>, Error> {
        let path = self.paths.member.join(FORCED_NEW_CLUSTER);
        let name = kind(&*self.disk, &path)?.map(|_| fs::read(&*self.disk, &path)).transpose();
        Ok(name.map_err(io_error("read", &path))?.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }

    /// Durably records the `--name` of the process that applied `--force-new-cluster`, or clears
    /// it.
    pub fn set_forced_by(&self, name: Option<&str>) -> Result<(), Error> {
        let path = self.paths.member.join(FORCED_NEW_CLUSTER);
        match name {
            Some(name) => fs::replace(&*self.disk, &path, name.as_bytes()).map_err(io_error("write", &path)),
            None => set_marker(&*self.disk, &path, false),
        }
    }

    fn set_marker(&self, name: &str, present: bool) -> Result<(), Error> {
        set_marker(&*self.disk, &self.paths.member.join(name), present)
    }

    /// The member's keys; `None` if nothing is encrypted.
    pub fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref()
    }

    /// The data directory, as given.
    pub fn root(&self) -> &Path {
        &self.paths.root
    }

    /// The directory of the WAL.
    pub fn wal_dir(&self) -> &Path {
        &self.paths.wal
    }

    /// The directory of the data files and the index.
    pub fn state_dir(&self) -> PathBuf {
        self.paths.state.clone()
    }

    /// The directory of the data files and the manifest.
    pub fn data_files_dir(&self) -> PathBuf {
        data_files_path(&self.paths.root)
    }

    /// The directory of the index.
    pub(crate) fn index_dir(&self) -> PathBuf {
        self.paths.state.join(INDEX)
    }

    /// The directory of an earlier release's checkpoint.
    pub fn checkpoint_dir(&self) -> PathBuf {
        checkpoint_path(&self.paths.root)
    }

    /// The directory of an earlier release's snapshots.
    pub fn snapshot_dir(&self) -> PathBuf {
        snapshot_path(&self.paths.root)
    }

    /// The write gate for threads that may outlive the member.
    pub fn write_gate(&self) -> &Arc<WriteGate> {
        &self.write_gate
    }

    /// Gives the files that `open` opens a gate of their own, so that the directory stays writable
    /// after they have been closed.
    pub fn with_separate_gate<T>(&mut self, open: impl FnOnce(&mut Self) -> T) -> T {
        let own_gate = std::mem::take(&mut self.write_gate);
        let opened = open(self);
        self.write_gate = own_gate;
        opened
    }

    /// The disk that holds the directory. It refuses changes once the directory has been moved or replaced.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }
}

/// Confines the changes through `disk` to the directories that the caller has locked. Call it before
/// checking their contents, so that the check cannot be about a directory that was replaced since.
pub fn anchor(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Arc<dyn Disk>, Error> {
    let paths = Paths::new(data_dir, wal_dir);
    let mut disk = AnchoredDisk::new(disk);
    // The WAL also depends on `member/`, because only the contents of a mount point can be replaced.
    for (scope, dir) in [(&paths.root, &paths.member), (&paths.wal, &paths.member), (&paths.wal, &paths.wal)] {
        disk.anchor(scope, dir).map_err(io_error("open", dir))?;
    }
    Ok(Arc::new(disk))
}

/// Rejects a `--wal-dir` that is the data directory itself.
pub fn check_paths(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Error> {
    match wal_dir {
        Some(wal_dir) if is_same_dir(data_dir, wal_dir) => Err(Error::SameDirectory(data_dir.to_owned())),
        Some(_) | None => Ok(()),
    }
}

/// Returns true if both paths refer to the same directory. Symbolic links are resolved if the paths
/// exist.
pub fn is_same_dir(one: &Path, other: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    one == other || resolve(one).is_some_and(|one| Some(one) == resolve(other))
}

fn kind(disk: &dyn Disk, path: &Path) -> Result<Option<Kind>, Error> {
    disk.kind(path).map_err(io_error("open", path))
}

/// Returns the sorted names in `dir`, or an empty list if `dir` is missing.
fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, Error> {
    match kind(disk, dir)? {
        Some(Kind::File) => Err(Error::NotADirectory(dir.to_owned())),
        Some(Kind::Dir) => disk.read_dir(dir).map_err(io_error("list", dir)),
        None => Ok(Vec::new()),
    }
}

fn ensure_dir(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    match kind(disk, dir)? {
        Some(Kind::File) => Err(Error::NotADirectory(dir.to_owned())),
        Some(Kind::Dir) => Ok(()),
        None => disk.create_dir_all(dir).map_err(io_error("create", dir)),
    }
}

/// Durably creates or removes an empty marker file.
fn set_marker(disk: &dyn Disk, path: &Path, present: bool) -> Result<(), Error> {
    if kind(disk, path)?.is_some() == present {
        return Ok(());
    }
    match present {
        true => disk.open(path, OpenMode::Create).map(drop),
        false => disk.remove(path),
    }
    .and_then(|()| disk.sync_dir(fs::parent_of(path)))
    .map_err(io_error("write", path))
}

/// Ignores a permission error outside `member/`, because the service user may own only `member/`.
fn ignore_not_writable(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::NotWritable { .. }) => Ok(()),
        result => result,
    }
}

/// Removes a file or a directory tree, without syncing. Of a symbolic link, it removes only the link.
pub(crate) fn remove_all(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.kind(path)? != Some(Kind::Dir) || path.is_symlink() {
        return disk.remove(path);
    }
    for name in disk.read_dir(path)? {
        remove_all(disk, &path.join(name))?;
    }
    disk.remove_dir(path)
}

/// Parses a WAL file name such as `0000000007.log` into its number and extension.
fn parse_wal_file_name(name: &str) -> Option<(u32, &str)> {
    let (number, extension) = name.split_once('.').filter(|(number, _)| number.len() == 10)?;
    Some((number.parse().ok()?, extension))
}

/// Returns true if `name` is the file name of a WAL segment.
fn is_segment(name: &str) -> bool {
    parse_wal_file_name(name).is_some_and(|(_, extension)| extension == "log")
}

/// See [`DataDir::wal_dir`].
pub(super) fn wal_path(data_dir: &Path, wal_dir: Option<&Path>) -> PathBuf {
    wal_dir.map_or_else(|| data_dir.join("member/log"), Path::to_owned)
}

/// See [`DataDir::state_dir`].
pub(super) fn state_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/state")
}

/// See [`DataDir::checkpoint_dir`].
pub(super) fn checkpoint_path(data_dir: &Path) -> PathBuf {
    state_path(data_dir).join("checkpoint")
}

/// See [`DataDir::snapshot_dir`].
pub(super) fn snapshot_path(data_dir: &Path) -> PathBuf {
    state_path(data_dir).join("snapshot")
}

/// Returns true if `data_dir` is known to have the layout version [`FORMAT`]. Takes no lock.
pub fn has_current_layout(disk: &dyn Disk, data_dir: &Path) -> bool {
    has_current_version(disk, &data_dir.join(MEMBER).join(VERSION))
}

fn has_current_version(disk: &dyn Disk, path: &Path) -> bool {
    fs::read(disk, path).is_ok_and(|text| text == format!("{FORMAT}\n").as_bytes())
}

/// See [`DataDir::data_files_dir`].
pub fn data_files_path(data_dir: &Path) -> PathBuf {
    state_path(data_dir).join("data")
}
