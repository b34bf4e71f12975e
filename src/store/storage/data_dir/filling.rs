//! Populates a data directory from an external source: a restore, `kelson migrate`, or an import
//! from etcd. A marker is made durable before the first write and removed after the last, so no
//! member starts on partial data.

use std::path::Path;

use super::error::io_error;
use super::{
    DataDir, Error, IMPORTING, LOCK, LOST_AND_FOUND, LOST_MEMBER, MEMBER, Paths, RESTORING, UNSTARTED, VERSION,
    WAL_OF_IMPORT, etcd_files, ignore_not_writable, kind, list, locks, pairing, parse_wal_file_name, remove_all,
    set_marker,
};
use crate::storage::fs::{Disk, Kind};

/// Prefix of the temporary directory that an earlier release's restore may leave in its target.
pub(crate) const TEMP_DIR_PREFIX: &str = ".kelson-restore-";
/// Entries that may remain in the data directory after `member/` has been removed.
const LEFTOVERS: [&str; 7] = [LOST_AND_FOUND, LOST_MEMBER, LOCK, VERSION, "version.new", RESTORING, "fixtures"];
/// The files of an earlier member that an import removes. The keys stay, because the earlier
/// member's data may have been moved elsewhere and cannot be read without them.
const REPLACED_BY_IMPORT: [&str; 13] = [
    VERSION,
    "identity",
    "identity.copy",
    "imported",
    "restored",
    UNSTARTED,
    "refetching",
    "alone",
    "nospace",
    "rolled-back",
    "second-cluster",
    "origin",
    "history",
];
/// Maximum nesting depth of empty directories, such as mount points, in a vacant directory.
const VACANT_DEPTH_MAX: u32 = 3;

/// Returns true if `data_dir` may be populated: it is missing, is a fresh file system, or holds
/// only leftovers from a removed or emptied `member/` and the markers of a restore.
pub fn is_vacant(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    for name in list(disk, data_dir)? {
        if !is_leftover(disk, data_dir, &name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if a vacant `data_dir` may have the entry `name`.
pub(super) fn is_leftover(disk: &dyn Disk, data_dir: &Path, name: &str) -> Result<bool, Error> {
    let is_known = LEFTOVERS.contains(&name) || name.starts_with(TEMP_DIR_PREFIX);
    Ok(is_known || is_empty_tree(disk, &data_dir.join(name), VACANT_DEPTH_MAX)?)
}

/// Like [`is_vacant`], for a `--wal-dir`.
pub fn is_vacant_for_wal(disk: &dyn Disk, wal_dir: &Path) -> Result<bool, Error> {
    Ok(list(disk, wal_dir)?.iter().all(|name| is_wal_leftover(name)))
}

/// Returns true if a vacant `--wal-dir` may have the entry `name`.
pub(super) fn is_wal_leftover(name: &str) -> bool {
    name == LOST_AND_FOUND || name == LOCK
}

/// Returns true if `path` is a directory that contains only directories. `member/` may also contain
/// the marker of a restore.
fn is_empty_tree(disk: &dyn Disk, path: &Path, depth: u32) -> Result<bool, Error> {
    if depth == 0 || kind(disk, path)? != Some(Kind::Dir) {
        return Ok(false);
    }
    for name in list(disk, path)?.iter().filter(|name| *name != LOST_AND_FOUND) {
        let is_marker = name == RESTORING && depth == VACANT_DEPTH_MAX && path.ends_with(MEMBER);
        if !is_marker && !is_empty_tree(disk, &path.join(name), depth - 1)? {
            return Ok(false);
        }
    }
    Ok(true)
}

impl DataDir {
    pub(super) fn prepare_restore(&mut self) -> Result<(), Error> {
        // Earlier releases put the marker only next to `member/`.
        self.set_marker(RESTORING, true)?;
        if self.is_new { self.prepare() } else { self.locks.create_files(&*self.disk, &self.paths) }
    }

    /// Completes a restore, after which a member may start here.
    pub fn finish_restore(&mut self) -> Result<(), Error> {
        self.commit()?;
        self.set_marker(UNSTARTED, true)?;
        // The restored member listens for a running cluster again.
        self.clear_lost_member()?;
        // If root ran the restore, the service user could not write its PID to root's lock file.
        for dir in locks::file_dirs(&self.paths) {
            ignore_not_writable(set_marker(&*self.disk, &dir.join(LOCK), false))?;
        }
        ignore_not_writable(set_marker(&*self.disk, &self.paths.root.join(RESTORING), false))?;
        self.set_marker(RESTORING, false)
    }

    /// Removes the outer marker of a restore whose `member/` has been replaced. It is ignored now, but
    /// would keep the member from rejoining after a wipe. A failure is only logged.
    pub(super) fn remove_stale_marker(&self) {
        let marker = self.paths.root.join(RESTORING);
        if etcd_files::is_empty_file(&*self.disk, &marker)
            && let Err(error) = set_marker(&*self.disk, &marker, false)
        {
            tracing::warn!(%error, "cannot remove the marker of an earlier restore; delete that file");
        }
    }

    /// Durably removes the WAL and state during a restore or import. Both must be closed.
    pub fn clear(&mut self) -> Result<(), Error> {
        let [restoring, importing] =
            [RESTORING, IMPORTING].map(|name| kind(&*self.disk, &self.paths.member.join(name)));
        assert!(restoring?.or(importing?).is_some(), "{} holds a member that has served", self.root().display());
        self.set_marker(VERSION, false)?;
        self.remove_outer_version()?;
        self.is_new = true;
        remove_where(&*self.disk, &self.paths.wal, |name| parse_wal_file_name(name).is_some())?;
        remove_where(&*self.disk, &self.paths.state, |name| !pairing::is_label(name))
    }

    pub(super) fn prepare_import(&mut self) -> Result<(), Error> {
        self.set_marker(IMPORTING, true)?;
        self.clear()?;
        let (disk, Paths { member, wal, state, .. }) = (&*self.disk, &self.paths);
        remove_where(disk, member, |name| REPLACED_BY_IMPORT.contains(&name))?;
        // Start a new incarnation, so that the earlier member's WAL is rejected if it reappears.
        // An undone import keeps its labels, because the next rollback may copy them back in.
        if kind(disk, &wal.join(WAL_OF_IMPORT))?.is_none() {
            for dir in [wal, state, member] {
                remove_where(disk, dir, pairing::is_label)?;
            }
        }
        self.prepare()?;
        set_marker(&*self.disk, &self.paths.wal.join(WAL_OF_IMPORT), true)
    }

    /// Completes an import: records etcd's files as imported, and commits the member. The import
    /// stays provisional until its [`Takeover`](super::Takeover).
    pub fn finish_import(&mut self) -> Result<(), Error> {
        etcd_files::record_import(&*self.disk, &self.paths)?;
        self.has_unrecorded_etcd = false;
        self.write_layout()?;
        self.is_new = false;
        self.commit()
    }
}

/// Durably removes the entries of `dir` that match `should_remove`.
pub(super) fn remove_where(disk: &dyn Disk, dir: &Path, should_remove: impl Fn(&str) -> bool) -> Result<(), Error> {
    let mut names = list(disk, dir)?;
    names.retain(|name| name != LOST_AND_FOUND && should_remove(name));
    for path in names.iter().map(|name| dir.join(name)) {
        remove_all(disk, &path).map_err(io_error("remove", &path))?;
    }
    if names.is_empty() { Ok(()) } else { disk.sync_dir(dir).map_err(io_error("sync", dir)) }
}
