//! Finds a member's files that a move or a copy has left outside `member/`, where a start would
//! ignore them.

use std::path::{Path, PathBuf};

use super::etcd_files::is_empty_file;
use super::{Error, IDENTITY, MEMBER, Paths, Stage, is_segment, kind, lifecycle, list};
use crate::storage::fs::{Disk, Kind};

/// Maximum number of entries that [`find_member_below`] examines.
const ENTRIES_MAX: usize = 1000;

/// Rejects a data directory that has a member's files one level above or below `member/`. `mv`
/// renames `member/` if its target is missing, and nests it if the target exists.
pub(super) fn reject(disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
    let nested = paths.member.join(MEMBER);
    if kind(disk, &nested)? == Some(Kind::Dir) {
        // The service user cannot read a copy that root has made.
        list(disk, &nested)?;
    }
    let Some(found) = find_misplaced_member(disk, &paths.root) else { return Ok(()) };
    match lifecycle::read(disk, paths)? {
        // The cluster has already replaced this member's ID, and will send it the data.
        Some(Stage::Joining | Stage::Quarantining { .. }) => Ok(()),
        Some(Stage::Empty { .. } | Stage::Member { .. }) | None => {
            Err(Error::Misplaced { found, expected: paths.member.clone() })
        }
    }
}

/// Returns the directory one level above or below `member/` that has a member's files.
pub fn find_misplaced_member(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let candidates = [data_dir.to_owned(), data_dir.join(MEMBER).join(MEMBER)];
    candidates.into_iter().find(|dir| holds_member_files(disk, dir))
}

/// Returns a directory with a member's files that is, or is the `member/` of, a subdirectory of
/// `data_dir`. This does not prove a mistake, because an operator may keep an old copy there.
pub fn find_member_below(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let names = disk.read_dir(data_dir).ok()?;
    let dirs = names.iter().filter(|name| *name != MEMBER).take(ENTRIES_MAX).map(|name| data_dir.join(name));
    dirs.flat_map(|dir| [dir.join(MEMBER), dir]).find(|dir| holds_member_files(disk, dir))
}

/// Returns true if `dir` has the entries of kelson's or etcd's `member/`.
fn holds_member_files(disk: &dyn Disk, dir: &Path) -> bool {
    let has = |name: &str, expected: Kind| disk.kind(&dir.join(name)).is_ok_and(|found| found == Some(expected));
    let has_identity = IDENTITY.iter().any(|name| has(name, Kind::File));
    let has_wal = disk.read_dir(&dir.join("log")).is_ok_and(|names| names.iter().any(|name| is_segment(name)));
    // An application that shares the directory may have a `state` and a `log` of its own.
    let has_member_dir = ["snap", "wal", "state/data"].iter().any(|name| has(name, Kind::Dir));
    let is_kelson = has_member_dir && has("state", Kind::Dir) && (has_identity || has_wal);
    let database = dir.join("snap/db");
    let is_etcd = match disk.kind(&database) {
        Ok(found) => found == Some(Kind::File) && !is_empty_file(disk, &database),
        // The service user cannot enter the directories of a copy that root has made.
        Err(_) => has("snap", Kind::Dir) && has("wal", Kind::Dir),
    };
    is_kelson || is_etcd
}
