//! Examines the volumes under a member that is not open: their mount points, their free space, and
//! whether their contents have changed. Called by `bootstrap::self_heal`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use kelson_base::config::DiskReserve;

use super::error::io_error;
use super::quarantine::QUARANTINE_PREFIX;
use super::{DECLARED_LOST, Error, LOST_AND_FOUND, Paths, kind, list, pairing, parse_wal_file_name, set_marker};
use crate::storage::disk_space::{Shortage, reserve_size_bytes};
use crate::storage::fs::{Disk, FileStat, Kind};

/// Maximum depth of a member's files below `member/`. It also ends a loop of symbolic links.
const DEPTH_MAX: u32 = 6;

/// A view of a member's data directory and WAL directory.
pub struct Volumes<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) paths: &'a Paths,
}

impl Volumes<'_> {
    /// Returns the mount point of `member/` and of the WAL directory, where it is known.
    pub fn mounts(&self) -> BTreeMap<String, String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let mount = |dir: &PathBuf| Some((text(&std::path::absolute(dir).ok()?), text(&self.disk.mount_point(dir)?)));
        [&self.paths.member, &self.paths.wal].into_iter().filter_map(mount).collect()
    }

    /// Returns the file with which an operator declares a missing volume lost. Its directory exists
    /// if possible, because one that root creates would lock out the service user.
    pub fn loss_marker(&self) -> PathBuf {
        let existing = self.marker_dirs().find(|dir| self.disk.exists(dir).unwrap_or(false));
        existing.unwrap_or(&self.paths.root).join(DECLARED_LOST)
    }

    /// Returns true if an operator has created a [`Volumes::loss_marker`].
    pub fn is_declared_lost(&self) -> bool {
        self.marker_dirs().any(|dir| self.disk.exists(&dir.join(DECLARED_LOST)).unwrap_or(false))
    }

    /// Removes every [`Volumes::loss_marker`].
    pub fn withdraw_declared_loss(&self) -> Result<(), Error> {
        self.marker_dirs().try_for_each(|dir| set_marker(self.disk, &dir.join(DECLARED_LOST), false))
    }

    fn marker_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.paths.root, &self.paths.wal].into_iter()
    }

    /// Checks that the member's directories can be written, or created.
    pub fn check_writable(&self) -> Result<(), Error> {
        let dirs = [&self.paths.member, &self.paths.wal];
        dirs.into_iter().try_for_each(|dir| self.disk.check_writable(dir).map_err(io_error("write", dir)))
    }

    /// Returns a number that changes when a volume is mounted or a file is replaced, added or
    /// removed. Quarantines do not count. An unreadable directory has a fingerprint too.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.mounts(), self.entries().map_err(|error| error.to_string())).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns a volume that has no space for a second copy of its files, on top of the reserve.
    pub fn shortage_for_copy(&self, reserve: DiskReserve) -> Result<Option<Shortage>, Error> {
        let entries = self.entries()?;
        for dir in [&self.paths.member, &self.paths.wal] {
            let Some(volume) = self.disk.stat(dir).map_err(io_error("inspect", dir))? else { continue };
            let Some(space) = self.disk.space(dir).map_err(io_error("inspect", dir))? else { continue };
            // A set, so that hard links count once.
            let files: BTreeSet<&FileStat> =
                entries.values().flatten().filter(|file| file.device == volume.device).collect();
            let used_bytes: u64 = files.iter().map(|file| file.allocated_bytes).sum();
            let needed_bytes = used_bytes.saturating_add(reserve_size_bytes(reserve, space));
            if space.free_bytes < needed_bytes {
                return Ok(Some(Shortage { dir: dir.clone(), free_bytes: space.free_bytes, needed_bytes }));
            }
        }
        Ok(None)
    }

    /// Lists the member's files, with their metadata, and its directories.
    fn entries(&self) -> Result<BTreeMap<PathBuf, Option<FileStat>>, Error> {
        let mut entries = BTreeMap::new();
        let mut pending = vec![(self.paths.member.clone(), DEPTH_MAX), (self.paths.wal.clone(), 0)];
        while let Some((dir, depth)) = pending.pop() {
            let mut names = list(self.disk, &dir)?;
            // `--wal-dir` may hold unrelated files.
            names
                .retain(|name| dir != self.paths.wal || pairing::is_label(name) || parse_wal_file_name(name).is_some());
            for name in names.iter().filter(|name| *name != LOST_AND_FOUND && !name.starts_with(QUARANTINE_PREFIX)) {
                let path = dir.join(name);
                let stat = if kind(self.disk, &path)? == Some(Kind::Dir) {
                    pending.extend(depth.checked_sub(1).map(|depth| (path.clone(), depth)));
                    None
                } else {
                    self.disk.stat(&path).map_err(io_error("inspect", &path))?
                };
                entries.insert(path, stat);
            }
        }
        Ok(entries)
    }
}
