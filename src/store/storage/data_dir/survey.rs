//! Classifies and validates the content of a data directory, without writing. Every `DataDir`
//! constructor goes through this module.
//!
//! The classification never depends on a single small file: a member exists as long as any of its
//! WAL, state, identity or `version` remains.

use std::io;
use std::path::Path;

use super::error::io_error;
use super::etcd_files::{Comparison, EtcdInventory, is_empty_file};
use super::pairing::{self, Labels};
use super::{
    ETCD_DB, ETCD_SNAP, ETCD_WAL, Error, FORMAT, IDENTITY, IMPORTING, LOST_AND_FOUND, Paths, RESTORED, RESTORING,
    RESYNCING, UNSTARTED, VERSION, WAL_OF_IMPORT, check_paths, checkpoint_path, identity, is_same_dir, is_segment,
    kind, list, misplaced, snapshot_path, wal_path,
};
use crate::storage::fs::{self, Disk, Kind, OpenMode};

/// Bytes at the start of a segment that hold its number and its random epoch.
const SEGMENT_ID_BYTES: usize = 40;

/// The content of a data directory and its WAL directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// No data. Startup creates a new member.
    Empty,
    /// An etcd member that has yet to be imported.
    Etcd,
    /// A kelson member.
    Member,
}

/// The operation for which a directory is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Start,
    Restore,
    Import,
    Resync,
    Read,
    Salvage,
}

impl Purpose {
    pub(super) fn is_read_only(self) -> bool {
        matches!(self, Self::Read | Self::Salvage)
    }
}

/// Classifies a directory as startup does, without locking it.
///
/// # Errors
/// Returns the error with which startup would reject the directory.
pub fn classify(disk: &dyn Disk, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Contents, Error> {
    check_paths(data_dir, wal_dir)?;
    Survey::scan(disk, &Paths::new(data_dir, wal_dir))?.classify(Purpose::Start)
}

/// Checks that a start could write to the WAL, without locking or changing it.
///
/// # Errors
/// Returns [`Error::NotWritable`] if it could not.
pub fn check_wal_writable(disk: &dyn Disk, data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Error> {
    Survey::scan(disk, &Paths::new(data_dir, wal_dir))?.check_writable()
}

/// Returns true if a restore started by [`super::RestoreClaim::begin`] has not finished.
pub fn is_restoring(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    Survey::scan(disk, &Paths::new(data_dir, None))?.is_restoring()
}

/// Returns true if `data_dir` has the IDs of a member.
pub fn has_identity(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    Ok(Survey::scan(disk, &Paths::new(data_dir, None))?.has_identity())
}

/// A point-in-time listing of a member's directories.
pub(super) struct Survey<'a> {
    disk: &'a dyn Disk,
    paths: &'a Paths,
    member: Vec<String>,
    wal: Vec<String>,
    /// The names in `member/log`, if `--wal-dir` names another directory.
    unused_wal: Vec<String>,
    has_state_dir: bool,
    /// True if the state directory holds any file other than its label.
    has_state: bool,
    has_outer_version: bool,
    labels: Labels,
    etcd: EtcdInventory,
    comparison: Comparison,
}

impl<'a> Survey<'a> {
    pub(super) fn scan(disk: &'a dyn Disk, paths: &'a Paths) -> Result<Self, Error> {
        if kind(disk, &paths.root)? == Some(Kind::File) {
            return Err(Error::NotADirectory(paths.root.clone()));
        }
        let (member, wal, state) = (list(disk, &paths.member)?, list(disk, &paths.wal)?, list(disk, &paths.state)?);
        let default_wal = wal_path(&paths.root, None);
        let unused_wal = if is_same_dir(&default_wal, &paths.wal) { Vec::new() } else { list(disk, &default_wal)? };
        let mut has_state = false;
        for name in state.iter().filter(|name| !pairing::is_label(name) && *name != LOST_AND_FOUND) {
            let path = paths.state.join(name);
            has_state = has_state || kind(disk, &path)? == Some(Kind::File) || !list(disk, &path)?.is_empty();
        }
        let etcd = EtcdInventory::find(disk, paths)?;
        Ok(Self {
            disk,
            paths,
            labels: Labels::parse(&member, &wal, &state),
            has_state_dir: kind(disk, &paths.state)?.is_some(),
            has_outer_version: kind(disk, &paths.root.join(VERSION))?.is_some(),
            comparison: etcd.compare(disk, paths)?,
            member,
            wal,
            unused_wal,
            has_state,
            etcd,
        })
    }

    /// Checks that the directory may be opened for `purpose`. Returns true if the member is new.
    pub(super) fn validate(&self, purpose: Purpose) -> Result<bool, Error> {
        let root = || self.paths.root.clone();
        if purpose == Purpose::Restore {
            return self.validate_restore();
        }
        match (self.classify(purpose)?, purpose) {
            (Contents::Empty, Purpose::Start) | (Contents::Etcd, Purpose::Import) => Ok(true),
            (Contents::Empty, _) | (Contents::Member, Purpose::Import) => Err(Error::NoMember(root())),
            (Contents::Etcd, _) => Err(Error::Etcd(root())),
            (Contents::Member, _) => Ok(false),
        }
    }

    /// Validates a restore target. `kelson migrate` reopens its directory, and resumes if the
    /// initial snapshot is complete.
    fn validate_restore(&self) -> Result<bool, Error> {
        // Another restore has finished or removed the directory while this one waited for the locks.
        if !self.is_restoring()? {
            return Err(Error::InUse { dir: self.paths.root.clone(), pid: None });
        }
        // etcd ignores the marker, so it may have started here after an interrupted restore.
        if self.has_etcd_data() {
            return Err(Error::Etcd(self.paths.root.clone()));
        }
        // A member that was copied over the unfinished data must not be cleared with it.
        self.labels.check_member(self.paths)?;
        let is_legacy = self.labels.incarnation().is_none() && self.has_state_dir;
        let is_populated = match self.has_wal() {
            true => self.has(VERSION) || is_legacy && self.has_outer_version,
            false => self.has_outer_version && (self.has(VERSION) || is_legacy),
        };
        if is_populated || self.has_wal() && self.has_state_dir {
            self.check_wal(Purpose::Restore)?;
        } else if self.has_wal() {
            return Err(self.orphan_wal());
        }
        Ok(!is_populated)
    }

    /// Finds the directory's owner, if any: an unfinished operation, etcd or kelson.
    fn classify(&self, purpose: Purpose) -> Result<Contents, Error> {
        if self.is_restoring()? && !(purpose == Purpose::Salvage && self.has_state) {
            return Err(Error::Restoring(self.paths.root.clone()));
        }
        if self.is_importing() {
            return Ok(Contents::Etcd);
        }
        // This comes first, because the errors below would advise giving up the misplaced data.
        if !self.has_state && !self.has_identity() && !self.has_own_wal() && !self.etcd.has_database() {
            misplaced::reject(self.disk, self.paths)?;
        }
        // Without a WAL or state, leftover metadata files protect no data.
        let has_data = self.has_state || self.has_wal() && self.has_member() || has_segment(&self.unused_wal);
        if !has_data && !self.etcd.wals.is_empty() {
            self.check_importable().map(|()| Contents::Etcd)
        } else if has_data || self.has_member() || self.has_wal() && self.has_state_dir {
            self.check_member(purpose).map(|()| Contents::Member)
        } else {
            self.check_empty().map(|()| Contents::Empty)
        }
    }

    /// Checks that etcd's files are the newest data, in a directory without data of kelson's.
    fn check_importable(&self) -> Result<(), Error> {
        match &self.etcd.guard {
            // A rollback has replaced `member/`, and left the import's WAL in `--wal-dir`.
            None if self.wal.iter().any(|name| name == WAL_OF_IMPORT) => Ok(()),
            _ if self.has_wal() => Err(self.orphan_wal()),
            Some(guard) => Err(Error::Superseded { member: self.paths.member.clone(), guard: guard.clone() }),
            None => Ok(()),
        }
    }

    /// Checks that a directory without a member of kelson or etcd has no part of one either.
    fn check_empty(&self) -> Result<(), Error> {
        let Paths { root, member, .. } = self.paths;
        if self.has_wal() {
            return Err(self.orphan_wal());
        }
        if self.etcd.has_database() {
            return Err(Error::BareDatabase(root.clone()));
        }
        if self.member == ["snap"] && is_empty_file(self.disk, &root.join(ETCD_DB)) {
            return Err(Error::Io {
                what: "start on",
                path: root.join(ETCD_DB),
                source: io::Error::other(
                    "the file is empty, like a copy of kelson's placeholder, which is not a backup. Restore a \
                     snapshot, or remove the file to start without data",
                ),
            });
        }
        // The imported database can remain after its WAL and kelson's data have been removed.
        let snap = root.join(ETCD_SNAP);
        if let Some(name) = list(self.disk, &snap)?.iter().find(|name| name.ends_with(".snap.db")) {
            return Err(Error::Superseded { member: member.clone(), guard: snap.join(name) });
        }
        self.labels.check_member(self.paths)
    }

    /// Returns true if a kelson member was created here, even if little of it remains.
    pub(super) fn has_member(&self) -> bool {
        let is_legacy = self.labels.incarnation().is_none() && self.has_outer_version && self.has_state_dir;
        let has_metadata = self.has(VERSION) || self.has_identity();
        !self.is_importing() && (has_metadata || self.has_state || self.has_own_wal() || is_legacy)
    }

    fn has_identity(&self) -> bool {
        IDENTITY.iter().any(|name| self.has(name))
    }

    /// Returns true if `member/log` has a segment, whether or not `--wal-dir` is set.
    fn has_own_wal(&self) -> bool {
        has_segment(if self.paths.has_wal_dir { &self.unused_wal } else { &self.wal })
    }

    /// Returns true if the WAL and state are left over from an import that was interrupted, or that
    /// etcd has undone by running again.
    ///
    /// The marker alone is not proof, because an earlier release ignores it, and a copy can bring it
    /// back. An import by that release removes the labels. A member that has served leaves a guard
    /// file and, in later releases, a history ID.
    fn is_importing(&self) -> bool {
        let is_own_state = !self.has_state || self.labels.owns_state() && !self.has("history");
        let is_own_wal = !self.has_wal() || self.labels.owns_wal();
        self.has(IMPORTING) && is_own_state && is_own_wal && self.etcd.guard.is_none() && !self.is_import_current()
    }

    /// Returns true if the import has finished and etcd's files are unchanged since.
    fn is_import_current(&self) -> bool {
        // Without `--wal-dir`, the caller may not know where the WAL is.
        let has_lost_wal = self.paths.has_wal_dir && !self.has_wal();
        self.has(VERSION) && self.has_state && !has_lost_wal && matches!(self.comparison, Comparison::Imported)
    }

    /// Checks the restore markers. The marker next to `member/` is stale if another member has been
    /// moved in.
    fn is_restoring(&self) -> Result<bool, Error> {
        let is_replaced = self.labels.incarnation().is_some() && self.has(VERSION) || self.has_etcd_data();
        Ok(self.has(RESTORING) || !is_replaced && kind(self.disk, &self.paths.root.join(RESTORING))?.is_some())
    }

    fn has_etcd_data(&self) -> bool {
        self.etcd.has_database() || !self.etcd.wals.is_empty()
    }

    pub(super) fn has_unrecorded_etcd(&self) -> bool {
        matches!(self.comparison, Comparison::Unrecorded)
    }

    fn check_member(&self, purpose: Purpose) -> Result<(), Error> {
        let root = &self.paths.root;
        match self.check_version() {
            Err(Error::BadVersion(_)) if purpose == Purpose::Salvage => {}
            checked => checked?,
        }
        self.labels.check_member(self.paths)?;
        if !self.has_wal() {
            // A missing `--wal-dir` also hides etcd's WAL, so report that root cause first.
            self.check_wal(purpose)?;
        }
        self.check_etcd()?;
        if self.has(UNSTARTED) && self.has(RESTORED) && self.has_state_beyond_restore()? {
            return Err(Error::Mixed(self.paths.member.clone()));
        }
        if purpose != Purpose::Salvage {
            identity::read(self.disk, self.paths)?;
            let is_missing = |name| Ok::<_, Error>(kind(self.disk, &root.join(name))?.is_none());
            if self.has(VERSION) && is_missing(ETCD_SNAP)? && is_missing(ETCD_WAL)? {
                return Err(Error::HalfRemoved(root.clone()));
            }
            self.check_provisional_import()?;
        }
        match purpose {
            Purpose::Resync | Purpose::Salvage => self.check_wal(purpose),
            _ if self.has(RESYNCING) => Err(Error::Refetching(root.clone())),
            _ => self.check_wal(purpose),
        }
    }

    /// Rejects a provisional import whose source is gone. Only etcd's WAL can show that etcd has
    /// not acknowledged writes since the import.
    fn check_provisional_import(&self) -> Result<(), Error> {
        let is_provisional = self.has(IMPORTING) && !self.has("history") && self.etcd.guard.is_none();
        if !is_provisional || !self.etcd.wals.is_empty() {
            return Ok(());
        }
        Err(Error::Io {
            what: "start on",
            path: self.paths.root.clone(),
            source: io::Error::other(
                "etcd's WAL is gone, so the provisional import may be stale. Check --wal-dir and its mount. To start \
                 empty, remove member/ and the files in --wal-dir. If etcd has not run since the import, remove \
                 member/importing to keep the data",
            ),
        })
    }

    /// Returns true if the state holds more than the single snapshot that a restore writes.
    fn has_state_beyond_restore(&self) -> Result<bool, Error> {
        let snapshots = list(self.disk, &snapshot_path(&self.paths.root))?;
        let has_checkpoint = !list(self.disk, &checkpoint_path(&self.paths.root))?.is_empty();
        let has_index = !list(self.disk, &self.paths.state.join(super::INDEX))?.is_empty();
        let has_manifest = kind(self.disk, &super::data_files_path(&self.paths.root).join("MANIFEST"))?.is_some();
        Ok(has_checkpoint
            || has_index
            || snapshots.iter().filter(|name| name.ends_with(".db")).count() + usize::from(has_manifest) > 1)
    }

    fn check_version(&self) -> Result<(), Error> {
        let Paths { root, member, .. } = self.paths;
        if self.has(VERSION) {
            check_version_file(self.disk, root, &member.join(VERSION))?;
        }
        // The outer file may be stale or owned by root, so only a newer format is an error.
        match check_version_file(self.disk, root, &root.join(VERSION)) {
            Err(error @ Error::Newer { .. }) => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn check_etcd(&self) -> Result<(), Error> {
        let reason = match &self.comparison {
            Comparison::Changed(reason) => reason.clone(),
            // With `version` inside `member/`, an import has been recorded and its database
            // renamed.
            Comparison::Unrecorded if self.etcd.has_database() && (self.has(VERSION) || self.etcd.wals.is_empty()) => {
                format!("nothing shows that kelson imported {ETCD_DB}, so a restore was copied in or etcd ran here")
            }
            Comparison::Unrecorded | Comparison::Imported => return Ok(()),
        };
        Err(Error::TwoStores { data_dir: self.paths.root.clone(), log_dir: self.paths.wal.clone(), reason })
    }

    fn check_wal(&self, purpose: Purpose) -> Result<(), Error> {
        let Paths { root, wal, has_wal_dir, .. } = self.paths;
        let (own, log_dir) = (wal_path(root, None), wal.clone());
        let has_unused_wal = has_segment(&self.unused_wal);
        if !self.has_wal() {
            return match kind(self.disk, wal)? {
                _ if has_unused_wal => Err(Error::WalElsewhere { own, log_dir }),
                _ if purpose == Purpose::Salvage || self.has(RESYNCING) => Ok(()),
                Some(_) => Err(Error::EmptyLog(log_dir)),
                None => Err(Error::NoLog { data_dir: root.clone(), log_dir }),
            };
        }
        match self.labels.check_wal(self.paths) {
            Ok(true) => Ok(()),
            Ok(false) if !has_unused_wal || self.wals_share_a_segment()? => Ok(()),
            Ok(false) | Err(_) if has_unused_wal => Err(Error::TwoWals { own, log_dir }),
            // A resync quarantines the WAL without reading it.
            Err(Error::Unpaired(_)) if purpose == Purpose::Resync && !has_wal_dir => Ok(()),
            checked => checked.map(drop),
        }
    }

    /// Returns true if `member/log` is a leftover copy of the WAL that was moved to `--wal-dir`.
    fn wals_share_a_segment(&self) -> Result<bool, Error> {
        let id = |dir: &Path, name: &str| {
            let (path, mut id) = (dir.join(name), [0; SEGMENT_ID_BYTES]);
            let read = self.disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(0, &mut id));
            read.map(|_| id).map_err(io_error("read", &path))
        };
        for name in self.wal.iter().filter(|name| is_segment(name) && self.unused_wal.contains(name)) {
            if id(&self.paths.wal, name)? == id(&wal_path(&self.paths.root, None), name)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks that the WAL can be opened for writing, without modifying it.
    pub(super) fn check_writable(&self) -> Result<(), Error> {
        let Some(name) = self.wal.iter().rfind(|name| is_segment(name)) else { return Ok(()) };
        let path = self.paths.wal.join(name);
        self.disk.open(&path, OpenMode::Write).map(drop).map_err(io_error("open", &path))
    }

    fn has(&self, name: &str) -> bool {
        self.member.iter().any(|entry| entry == name)
    }

    fn has_wal(&self) -> bool {
        has_segment(&self.wal)
    }

    fn orphan_wal(&self) -> Error {
        Error::OrphanWal { member: self.paths.member.clone(), log_dir: self.paths.wal.clone() }
    }
}

fn has_segment(names: &[String]) -> bool {
    names.iter().any(|name| is_segment(name))
}

fn check_version_file(disk: &dyn Disk, data_dir: &Path, path: &Path) -> Result<(), Error> {
    let bytes = fs::read(disk, path).map_err(io_error("read", path))?;
    match std::str::from_utf8(&bytes).ok().and_then(|text| text.trim().parse().ok()) {
        Some(found) if found > FORMAT => Err(Error::Newer { dir: data_dir.to_owned(), found }),
        Some(found) if found > 0 => Ok(()),
        _ => Err(Error::BadVersion(path.to_owned())),
    }
}
