//! What a member's file systems have left, and the reserve of it that the member keeps for itself.
//!
//! The last bytes of a disk are for what makes room again: deletions, compactions, the snapshot behind which the log is
//! purged. So writes of clients end while there is still a reserve (`crate::reserve` raises the alarm), and the
//! log waits for room instead of failing where there is none at all.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::fs::{Disk, Space};
use crate::base::mutants::{Mutant, planted};
use crate::config::DiskReserve;

/// The reserve, unless the operator chose another: this, or a part of a small file system.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_DIVISOR: u64 = 8;

/// A reserve in bytes, on a file system.
pub fn reserve_size_bytes(reserve: DiskReserve, space: Space) -> u64 {
    match reserve {
        DiskReserve::Usual => RESERVE_BYTES.min(space.total_bytes / RESERVE_DIVISOR),
        DiskReserve::Bytes(bytes) => bytes,
        DiskReserve::Off => 0,
    }
}

/// A file system with too little left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// A directory on it.
    pub dir: PathBuf,
    /// What is left.
    pub free_bytes: u64,
    /// What there should be.
    pub needed_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if planted(Mutant::FullUnsaid) {
            return f.write_str("when Write Log");
        }
        let (free, needed) = (format_mib(self.free_bytes), format_mib(self.needed_bytes));
        write!(f, "disk full: the file system of {} has {free} left, {needed} are needed", self.dir.display())
    }
}

fn format_mib(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes & 0xf_ffff) * 10) >> 20)
}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::new(io::ErrorKind::StorageFull, shortage.to_string())
    }
}

/// Looks for `bytes` on the file system of a directory; nothing is missing where nobody can tell.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`] with a [`Shortage`]; the disk's.
pub fn require_free_space(disk: &dyn Disk, dir: &Path, bytes: u64) -> io::Result<()> {
    match disk.space(dir)? {
        Some(Space { free_bytes, .. }) if free_bytes < bytes => {
            Err(Shortage { dir: dir.to_owned(), free_bytes, needed_bytes: bytes }.into())
        }
        Some(_) | None => Ok(()),
    }
}

/// The room of one member.
pub struct DiskSpace {
    disk: Arc<dyn Disk>,
    /// Those that may be on file systems of their own.
    dirs: Vec<PathBuf>,
    reserve: DiskReserve,
    /// As of the last look.
    is_low: AtomicBool,
    /// See [`Room::set_tmpfs_short`].
    is_tmpfs_low: AtomicBool,
}

impl DiskSpace {
    /// Of a member with files in these directories.
    pub fn new(disk: Arc<dyn Disk>, dirs: Vec<PathBuf>, reserve: DiskReserve) -> Self {
        Self { disk, dirs, reserve, is_low: AtomicBool::new(false), is_tmpfs_low: AtomicBool::new(false) }
    }

    /// Looks whether the reserve is touched, and where. One that was touched must be there again with a quarter of it
    /// more, lest it is touched and whole by turns.
    pub fn poll(&self) -> Option<Shortage> {
        let was_low = self.is_low.load(Ordering::Acquire);
        let shortage = self.dirs.iter().find_map(|dir| {
            let space = match self.disk.space(dir) {
                Ok(space) => space?,
                Err(error) => {
                    tracing::debug!(%error, dir = %dir.display(), "cannot determine the free disk space");
                    return None;
                }
            };
            let reserve = reserve_size_bytes(self.reserve, space);
            let needed_bytes = if was_low { reserve + reserve / 4 } else { reserve };
            let free_bytes = space.free_bytes;
            (free_bytes < needed_bytes).then(|| Shortage { dir: dir.clone(), free_bytes, needed_bytes })
        });
        self.is_low.store(shortage.is_some(), Ordering::Release);
        shortage
    }

    /// What each file system has, by a directory on it; none where nobody can tell.
    pub fn spaces(&self) -> Vec<(PathBuf, Space)> {
        self.dirs.iter().filter_map(|dir| Some((dir.clone(), self.disk.space(dir).ok()??))).collect()
    }

    /// Bytes of the smallest of the file systems; `None` where nobody can tell.
    pub fn total_bytes(&self) -> Option<u64> {
        self.dirs.iter().filter_map(|dir| Some(self.disk.space(dir).ok()??.total_bytes)).min()
    }

    /// Records whether the files are on tmpfs and memory is short. That counts as a full disk, so
    /// that the WAL is purged and garbage is collected early.
    pub fn set_tmpfs_low(&self, is_low: bool) {
        self.is_tmpfs_low.store(is_low, Ordering::Release);
    }

    /// Returns whether the free space was below the reserve at the last poll.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Acquire) || self.is_tmpfs_low.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::{Faults, OpenMode, SimDisk};

    #[test]
    fn shortage_has_hysteresis() {
        let disk = SimDisk::new();
        disk.set_faults(Faults { capacity_bytes: Some(1000), ..Faults::default() });
        let disk_space = DiskSpace::new(Arc::new(disk.clone()), vec!["/".into()], DiskReserve::Bytes(100));
        let file = disk.open(Path::new("/f"), OpenMode::Create).unwrap();
        let is_low_at = |used| {
            file.set_len(used).unwrap();
            disk_space.poll().is_some()
        };
        assert_eq!([900, 901, 890, 876, 875, 890, 900].map(is_low_at), [false, true, true, true, false, false, false]);
        let shortage = {
            file.set_len(950).unwrap();
            disk_space.poll().unwrap()
        };
        assert_eq!((shortage.free_bytes, shortage.needed_bytes), (50, 100));
        assert!(require_free_space(&disk, Path::new("/"), 50).is_ok());
        assert_eq!(require_free_space(&disk, Path::new("/"), 51).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn small_file_system_has_proportional_reserve() {
        let reserve_for = |total_bytes| reserve_size_bytes(DiskReserve::Usual, Space { free_bytes: 0, total_bytes });
        assert_eq!(
            [reserve_for(1 << 40), reserve_for(1 << 30), reserve_for(128 << 20)],
            [64 << 20, 64 << 20, 16 << 20]
        );
    }
}
