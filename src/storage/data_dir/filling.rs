//! Populates a data directory from an external source: a restore, `kelson migrate`, or an import
//! from etcd. A marker is made durable before the first write and removed after the last, so no
//! member starts on partial data.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::io_error;
use super::keys::KEY_FILES;
use super::{
    DataDir, Error, IMPORTING, LOCK, LOST_AND_FOUND, MEMBER, Paths, RESTORING, UNSTARTED, VERSION, WAL_OF_IMPORT,
    ensure_dir, etcd_files, ignore_not_writable, kind, list, locks, pairing, parse_wal_file_name, remove_all,
    set_marker,
};
use crate::storage::fs::{self, Disk, Kind};

/// Prefix of the temporary directory that an earlier release's restore may leave in its target.
pub const TEMP_DIR_PREFIX: &str = ".kelson-restore-";
/// Entries that may remain in the data directory after `member/` has been removed.
const LEFTOVERS: [&str; 6] = [LOST_AND_FOUND, LOCK, VERSION, "version.new", RESTORING, "fixtures"];
/// The files of an earlier member that an import removes. The keys stay, because the earlier
/// member's data may have been moved elsewhere and cannot be read without them.
const REPLACED_BY_IMPORT: [&str; 12] = [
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
    "origin",
    "history",
];
/// Maximum nesting depth of empty directories, such as mount points, in a vacant directory.
const VACANT_DEPTH_MAX: u32 = 3;

/// Returns true if `data_dir` may be populated: it is missing, is a fresh file system, or holds
/// only leftovers from a removed or emptied `member/`.
pub fn is_vacant(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    for name in list(disk, data_dir)? {
        let is_leftover = LEFTOVERS.contains(&name.as_str()) || name.starts_with(TEMP_DIR_PREFIX);
        if !is_leftover && !is_empty_tree(disk, &data_dir.join(name), VACANT_DEPTH_MAX)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Like [`is_vacant`], for a `--wal-dir`.
pub fn is_vacant_for_wal(disk: &dyn Disk, wal_dir: &Path) -> Result<bool, Error> {
    Ok(list(disk, wal_dir)?.iter().all(|name| name == LOST_AND_FOUND || name == LOCK))
}

/// Returns true if `path` is a directory that contains only directories.
fn is_empty_tree(disk: &dyn Disk, path: &Path, depth: u32) -> Result<bool, Error> {
    if depth == 0 || kind(disk, path)? != Some(Kind::Dir) {
        return Ok(false);
    }
    for name in list(disk, path)?.iter().filter(|name| *name != LOST_AND_FOUND) {
        if !is_empty_tree(disk, &path.join(name), depth - 1)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Durably marks a vacant directory as the target of a restore. Returns true if the directory had
/// to be created.
pub fn begin_restore(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    let is_created = kind(disk, data_dir)?.is_none();
    if is_created {
        // Rename the directory into place so that it never exists without its marker. Strip any
        // trailing slash, which would put `.new` inside it.
        let mut staging = data_dir.components().collect::<PathBuf>().into_os_string();
        staging.push(".new");
        let staging = Path::new(&staging);
        // An interrupted attempt leaves only the marker. Anything else belongs to the operator.
        if list(disk, staging)?.iter().any(|name| name != RESTORING) {
            let reason = io::Error::other(format!("{} is in the way: move it away", staging.display()));
            return Err(io_error("create", data_dir)(reason));
        }
        ensure_dir(disk, staging)?;
        set_marker(disk, &staging.join(RESTORING), true)?;
        disk.rename(staging, data_dir).map_err(io_error("rename", staging))?;
        let parent = fs::parent_of(data_dir);
        disk.sync_dir(parent).map_err(io_error("sync", parent))?;
    }
    ignore_not_writable(set_marker(disk, &data_dir.join(RESTORING), true))?;
    let member = data_dir.join(MEMBER);
    ensure_dir(disk, &member)?;
    set_marker(disk, &member.join(RESTORING), true)?;
    Ok(is_created)
}

/// Undoes [`begin_restore`] and removes what was written since. The directory must be closed.
pub fn abort_restore(disk: &dyn Disk, data_dir: &Path, wal_dir: Option<&Path>, is_created: bool) -> Result<(), Error> {
    let paths = Paths::new(data_dir, wal_dir);
    let is_wal = |name: &str| name == LOCK || pairing::is_label(name) || parse_wal_file_name(name).is_some();
    remove_where(disk, &paths.wal, is_wal)?;
    empty_dir(disk, &paths.member).map_err(io_error("empty", &paths.member))?;
    for name in [LOCK, VERSION] {
        ignore_not_writable(set_marker(disk, &data_dir.join(name), false))?;
    }
    // Remove the markers last, so that partial data is never mistaken for a member.
    set_marker(disk, &paths.member.join(RESTORING), false)?;
    remove_dir_unless_mounted(disk, &paths.member).map_err(io_error("remove", &paths.member))?;
    ignore_not_writable(set_marker(disk, &data_dir.join(RESTORING), false))?;
    if is_created { remove_all(disk, data_dir).map_err(io_error("remove", data_dir)) } else { Ok(()) }
}

/// Removes what a restore from backups has left if it was interrupted before it gave the directory an
/// identity and a WAL. Leaves every other directory as it is. Fails if that restore still runs.
pub fn discard_interrupted_replay(disk: &Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Error> {
    super::check_paths(data_dir, wal_dir)?;
    let paths = Paths::new(data_dir, wal_dir);
    let names = list(&**disk, &paths.member)?;
    let is_bookkeeping = |name: &str| [RESTORING, LOCK, LOST_AND_FOUND].contains(&name) || pairing::is_label(name);
    let is_from_replay = |name: &String| {
        is_bookkeeping(name)
            || KEY_FILES.contains(&name.trim_end_matches(".new"))
            || [&paths.state, &paths.wal].contains(&&paths.member.join(name))
    };
    if names.iter().any(|name| name == RESTORING)
        && names.iter().all(is_from_replay)
        && list(&**disk, &paths.wal)?.iter().all(|name| is_bookkeeping(name))
    {
        drop(DataDir::open_for_restore(disk.clone(), data_dir, wal_dir)?);
        abort_restore(&**disk, data_dir, wal_dir, false)?;
    }
    Ok(())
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
        // If root ran the restore, the service user could not write its PID to root's lock file.
        for dir in locks::file_dirs(&self.paths) {
            ignore_not_writable(set_marker(&*self.disk, &dir.join(LOCK), false))?;
        }
        ignore_not_writable(set_marker(&*self.disk, &self.paths.root.join(RESTORING), false))?;
        self.set_marker(RESTORING, false)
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
fn remove_where(disk: &dyn Disk, dir: &Path, should_remove: impl Fn(&str) -> bool) -> Result<(), Error> {
    let mut names = list(disk, dir)?;
    names.retain(|name| name != LOST_AND_FOUND && should_remove(name));
    for path in names.iter().map(|name| dir.join(name)) {
        remove_all(disk, &path).map_err(io_error("remove", &path))?;
    }
    if names.is_empty() { Ok(()) } else { disk.sync_dir(dir).map_err(io_error("sync", dir)) }
}

/// Durably removes everything in `dir` except the marker and mount points.
fn empty_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for name in disk.read_dir(dir)?.iter().filter(|name| *name != RESTORING && *name != LOST_AND_FOUND) {
        let path = dir.join(name);
        if disk.kind(&path)? == Some(Kind::Dir) {
            empty_dir(disk, &path)?;
            remove_dir_unless_mounted(disk, &path)?;
        } else {
            disk.remove(&path)?;
        }
    }
    disk.sync_dir(dir)
}

/// Removes an emptied directory, unless it is a mount point or symbolic link, or permission is
/// denied.
fn remove_dir_unless_mounted(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{DirectoryNotEmpty, NotADirectory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    let tolerated = [DirectoryNotEmpty, NotADirectory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy];
    disk.remove_dir(dir).or_else(|error| if tolerated.contains(&error.kind()) { Ok(()) } else { Err(error) })
}
