//! Finds the copies of a member's data that key rotation never rewrites. They may be unencrypted or
//! have an old key, and only an operator deletes them.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::filling::TEMP_DIR_PREFIX;
use super::quarantine::QUARANTINE_PREFIX;
use super::{ETCD_SNAP, ETCD_WAL};
use crate::storage::etcd_wal;
use crate::storage::fs::{Disk, RealDisk, parent_of};

/// Returns the quarantines, etcd's files, unfinished restores and renamed `member` directories
/// around a member's state and WAL. Blocks.
///
/// # Errors
/// Fails if a directory cannot be listed.
pub(crate) fn list_leftovers(state_dir: &Path, wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let member = parent_of(state_dir);
    let root = parent_of(member);
    let mut found = Vec::new();
    let mut search = |dir: &Path, is_leftover: &dyn Fn(&str) -> bool| {
        match RealDisk.read_dir(dir) {
            Ok(names) => found.extend(names.iter().filter(|name| is_leftover(name)).map(|name| dir.join(name))),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // A member needs no right to list its data directory, or the directories of etcd's user.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                found.extend((dir != root).then(|| dir.to_owned()));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    };
    for dir in [member, state_dir, wal_dir] {
        search(dir, &|name| name.starts_with(QUARANTINE_PREFIX))?;
    }
    for dir in [wal_dir, &root.join(ETCD_WAL)] {
        search(dir, &|name| etcd_wal::is_segment(name.trim_end_matches(".broken")))?;
    }
    search(&root.join(ETCD_SNAP), &|_| true)?;
    // A name alone could also match `member.key`, or another member's `member.etcd`.
    let has_data = |name: &str| ["state", "snap", "wal"].iter().any(|part| root.join(name).join(part).is_dir());
    search(root, &|name| name.starts_with(TEMP_DIR_PREFIX) || name.starts_with("member.") && has_data(name))?;
    if found.is_empty() {
        return Ok(found);
    }
    let is_empty_file = |path: &Path| path.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
    // Operators are told to delete these paths, so none may lead to the live data.
    let live = [state_dir.canonicalize()?, wal_dir.canonicalize()?];
    let is_live = |path: &Path| path.canonicalize().is_ok_and(|path| live.iter().any(|dir| dir.starts_with(&path)));
    found.retain(|path| !is_empty_file(path) && !is_live(path));
    found.sort();
    found.dedup();
    Ok(found)
}
