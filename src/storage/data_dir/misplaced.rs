//! Finds a member's files that a move or a copy has left outside `member/`, where a start would
//! ignore them.

use std::path::{Path, PathBuf};

use super::{Error, IDENTITY, MEMBER, Paths, Stage, is_segment, kind, lifecycle, list};
use crate::storage::fs::{Disk, Kind, OpenMode};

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
    let Some(found) = [&paths.root, &nested].into_iter().find(|dir| holds_member_files(disk, dir)) else {
        return Ok(());
    };
    match lifecycle::read(disk, paths)? {
        // The cluster has already replaced this member's ID, and will send it the data.
        Some(Stage::Joining | Stage::Quarantining { .. }) => Ok(()),
        Some(Stage::Empty { .. } | Stage::Member { .. }) | None => {
            Err(Error::Misplaced { found: found.clone(), expected: paths.member.clone() })
        }
    }
}

/// Returns a directory with a member's files that is, or is the `member/` of, a subdirectory of
/// `data_dir`. This does not prove a mistake, because an operator may keep an old copy there.
pub fn find_member_below(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let names = disk.read_dir(data_dir).ok()?;
    let dirs = names.iter().filter(|name| *name != MEMBER).take(ENTRIES_MAX).map(|name| data_dir.join(name));
    dirs.flat_map(|dir| [dir.join(MEMBER), dir]).find(|dir| holds_member_files(disk, dir))
}

/// Returns true if `dir` has the entries of kelson's or etcd's `member/`. An entry that cannot be
/// read is no evidence.
fn holds_member_files(disk: &dyn Disk, dir: &Path) -> bool {
    let has = |name: &str, expected: Kind| disk.kind(&dir.join(name)).is_ok_and(|found| found == Some(expected));
    let has_identity = IDENTITY.iter().any(|name| has(name, Kind::File));
    let has_wal = disk.read_dir(&dir.join("log")).is_ok_and(|names| names.iter().any(|name| is_segment(name)));
    let has_etcd_database = has("snap/db", Kind::File)
        && disk.open(&dir.join("snap/db"), OpenMode::Read).and_then(|file| file.len()).is_ok_and(|len| len > 0);
    has("state", Kind::Dir) && (has_identity || has_wal) || has_etcd_database
}
