//! Reserves a vacant directory for one restore, and removes the files of a restore that has failed.
//!
//! Commands can overlap, and a member may start at any time. A restore therefore checks the vacancy
//! under the directory's locks, and holds them until it has finished or removed its files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::io_error;
use super::filling::{is_leftover, is_vacant, is_wal_leftover, remove_where};
use super::keys::KEY_FILES;
use super::locks::Locks;
use super::survey::Purpose;
use super::{
    DataDir, Error, LOCK, LOST_AND_FOUND, MEMBER, Paths, RESTORING, VERSION, anchor, check_paths, ensure_dir,
    ignore_not_writable, is_same_dir, kind, list, pairing, parse_wal_file_name, set_marker,
};
use crate::storage::fs::{self, Disk, Kind};

/// A locked directory that is marked as the target of a restore. Dropping the claim leaves the
/// marker, which only a finished restore or export and [`RestoreClaim::abort`] remove.
pub struct RestoreClaim {
    /// Refuses to change directories that have replaced the claimed ones.
    disk: Arc<dyn Disk>,
    /// Removes empty directories once `member/` is gone.
    unanchored_disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    /// The `--wal-dir`, once it has been found vacant under its lock.
    wal_dir: Option<PathBuf>,
    is_created: bool,
    /// True if an earlier restore was interrupted here.
    is_retry: bool,
    locks: Locks,
}

impl RestoreClaim {
    /// Locks and durably marks `data_dir`, which is created if it is missing.
    ///
    /// # Errors
    /// Returns [`Error::InUse`] if another process has taken the directory since the caller found it
    /// vacant.
    pub fn begin(disk: Arc<dyn Disk>, data_dir: &Path) -> Result<Self, Error> {
        let is_created = kind(&*disk, data_dir)?.is_none();
        if is_created {
            create_marked(&*disk, data_dir)?;
        }
        let member = data_dir.join(MEMBER);
        ensure_dir(&*disk, &member)?;
        let mut locks = Locks::new(false);
        locks.acquire_existing(&*disk, &Paths::new(data_dir, None))?;
        let unanchored_disk = disk.clone();
        let disk = anchor(disk, data_dir, None)?;
        if !is_vacant(&*disk, data_dir)? {
            return Err(in_use(data_dir));
        }
        let outer_marker = data_dir.join(RESTORING);
        let marker = member.join(RESTORING);
        let is_retry = !is_created && kind(&*disk, &outer_marker)?.or(kind(&*disk, &marker)?).is_some();
        ignore_not_writable(set_marker(&*disk, &outer_marker, true))?;
        set_marker(&*disk, &marker, true)?;
        Ok(Self { disk, unanchored_disk, data_dir: data_dir.to_owned(), wal_dir: None, is_created, is_retry, locks })
    }

    /// Claims `wal_dir` too, and opens the directory. The result shares the locks of this claim.
    pub fn open(&mut self, wal_dir: Option<&Path>) -> Result<DataDir, Error> {
        check_paths(&self.data_dir, wal_dir)?;
        if let Some(wal_dir) = wal_dir {
            ensure_dir(&*self.disk, wal_dir)?;
            self.locks.acquire_existing(&*self.disk, &Paths::new(&self.data_dir, Some(wal_dir)))?;
            let disk = anchor(self.disk.clone(), &self.data_dir, Some(wal_dir))?;
            if !is_wal_dir_unused(&*disk, &self.data_dir, wal_dir)? {
                return Err(in_use(wal_dir));
            }
            self.disk = disk;
            self.wal_dir = Some(wal_dir.to_owned());
        }
        DataDir::open_with_locks(Purpose::Restore, self.disk.clone(), &self.data_dir, wal_dir, self.locks.clone())
    }

    /// Removes everything that the restore has written. Its files must be closed. The directory of
    /// an interrupted restore stays marked, so that no member starts empty in it.
    pub fn abort(self) -> Result<(), Error> {
        let disk = &*self.disk;
        let paths = Paths::new(&self.data_dir, self.wal_dir.as_deref());
        remove_data(disk, &paths)?;
        if self.is_retry {
            // The outer marker is not enough, because `member/` may be a volume that outlives its parent.
            return Ok(());
        }
        // Remove the markers last, so that partial data is never mistaken for a member.
        remove_markers(disk, &self.data_dir)?;
        remove_dir_unless_mounted(disk, &paths.member).map_err(io_error("remove", &paths.member))?;
        if !self.is_created {
            return Ok(());
        }
        // Without `member/` nothing is locked, and another process may already be writing here. Only
        // empty directories are removed.
        let disk = &*self.unanchored_disk;
        let inner_wal = self.wal_dir.as_deref().and_then(|wal_dir| fs::path_below(&self.data_dir, wal_dir));
        for inner in inner_wal.unwrap_or_default().ancestors() {
            let dir: PathBuf = self.data_dir.join(inner).components().collect();
            if kind(disk, &dir)?.is_some() {
                remove_dir_unless_mounted(disk, &dir).map_err(io_error("remove", &dir))?;
            }
        }
        Ok(())
    }
}

/// Returns true if `wal_dir` is vacant, apart from the path to the `member/` of `data_dir`, which the
/// caller may have created inside it.
pub fn is_wal_dir_unused(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path) -> Result<bool, Error> {
    let marker = data_dir.join(MEMBER).join(RESTORING);
    Ok(list(disk, wal_dir)?.iter().all(|name| is_wal_leftover(name) || is_within(&marker, &wal_dir.join(name))))
}

/// Returns true if `path` is `dir` or lies below it.
fn is_within(path: &Path, dir: &Path) -> bool {
    path.ancestors().any(|ancestor| is_same_dir(ancestor, dir))
}

fn in_use(dir: &Path) -> Error {
    Error::InUse { dir: dir.to_owned(), pid: None }
}

/// Creates `data_dir` by a rename, so that it never exists without its marker.
fn create_marked(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    // Strip any trailing slash, which would put `.new` inside the directory.
    let mut staging = data_dir.components().collect::<PathBuf>().into_os_string();
    staging.push(".new");
    let staging = Path::new(&staging);
    // An interrupted attempt leaves only the marker. Anything else belongs to the operator.
    if list(disk, staging)?.iter().any(|name| name != RESTORING) {
        let reason = io::Error::other(format!("{} is in the way: move it away", staging.display()));
        return Err(io_error("create", data_dir)(reason));
    }
    let renamed = ensure_dir(disk, staging)
        .and_then(|()| set_marker(disk, &staging.join(RESTORING), true))
        .and_then(|()| disk.rename(staging, data_dir).map_err(io_error("rename", staging)));
    if renamed.is_err() && kind(disk, data_dir)?.is_some() {
        // Another process has created the directory first.
        if kind(disk, staging)?.is_some() {
            set_marker(disk, &staging.join(RESTORING), false)?;
            remove_dir_unless_mounted(disk, staging).map_err(io_error("remove", staging))?;
        }
        return Err(in_use(data_dir));
    }
    renamed?;
    let parent = fs::parent_of(data_dir);
    disk.sync_dir(parent).map_err(io_error("sync", parent))
}

/// Removes what a restore from backups has left if it was interrupted before it gave the directory an
/// identity and a WAL. Leaves every other directory as it is. Fails if that restore still runs.
///
/// The markers stay, so that no member starts empty before the next restore has succeeded.
pub fn discard_interrupted_replay(disk: &Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Error> {
    check_paths(data_dir, wal_dir)?;
    let paths = Paths::new(data_dir, wal_dir);
    if !is_unfinished_replay(&**disk, &paths)? {
        return Ok(());
    }
    if let Some(wal_dir) = wal_dir {
        // Fails while the WAL's volume is missing, because its files would stay behind.
        ensure_dir(&**disk, wal_dir)?;
    }
    let mut locks = Locks::new(false);
    locks.acquire_existing(&**disk, &paths)?;
    let disk = anchor(disk.clone(), data_dir, wal_dir)?;
    // The restore may have finished while this one waited for its locks.
    if is_unfinished_replay(&*disk, &paths)? { remove_data(&*disk, &paths) } else { Ok(()) }
}

fn is_unfinished_replay(disk: &dyn Disk, paths: &Paths) -> Result<bool, Error> {
    let names = list(disk, &paths.member)?;
    let is_bookkeeping = |name: &str| [RESTORING, LOCK, LOST_AND_FOUND].contains(&name) || pairing::is_label(name);
    let is_from_replay = |name: &String| {
        is_bookkeeping(name)
            || KEY_FILES.contains(&name.trim_end_matches(".new"))
            || [&paths.state, &paths.wal].contains(&&paths.member.join(name))
    };
    if !names.iter().any(|name| name == RESTORING) || !names.iter().all(is_from_replay) {
        return Ok(false);
    }
    // With other files, such as those of a killed `kelson recover`, the next restore would be refused,
    // so nothing is gained by removing data.
    for name in list(disk, &paths.root)? {
        let holds_wal = is_within(&paths.wal, &paths.root.join(&name));
        if name != MEMBER && !holds_wal && !is_leftover(disk, &paths.root, &name)? {
            return Ok(false);
        }
    }
    Ok(list(disk, &paths.wal)?.iter().all(|name| is_bookkeeping(name)))
}

/// Removes the files of an unfinished restore, except its markers. The caller holds the locks.
fn remove_data(disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
    let is_wal = |name: &str| name == LOCK || pairing::is_label(name) || parse_wal_file_name(name).is_some();
    remove_where(disk, &paths.wal, is_wal)?;
    empty_dir(disk, &paths.member).map_err(io_error("empty", &paths.member))?;
    for name in [LOCK, VERSION] {
        ignore_not_writable(set_marker(disk, &paths.root.join(name), false))?;
    }
    Ok(())
}

/// Keeps members from starting on `data_dir` until [`remove_markers`]. The caller holds the lock of `member/`.
pub fn mark_unfinished(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    set_marker(disk, &data_dir.join(MEMBER).join(RESTORING), true)
}

/// Removes the markers of an unfinished restore from `data_dir`. The caller holds the lock of `member/`.
pub fn remove_markers(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    set_marker(disk, &data_dir.join(MEMBER).join(RESTORING), false)?;
    ignore_not_writable(set_marker(disk, &data_dir.join(RESTORING), false))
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
