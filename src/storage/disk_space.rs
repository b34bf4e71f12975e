//! Monitors the free space on a member's file systems against a reserve.
//!
//! The reserve is kept for operations that free space: deletes, compactions, and the snapshot that
//! allows the WAL to be purged. Client writes are rejected once free space drops below the reserve
//! (`maintenance::space_alarm` raises NOSPACE). If the disk fills up completely, the WAL and the
//! install of a received snapshot wait for space instead of failing. A failed fsync of the WAL is
//! still fatal.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use super::fs::{Disk, Space};
use super::write_budget::WriteBudget;
use crate::config::DiskReserve;

/// Default reserve. On a small file system it is capped at `1 / RESERVE_DIVISOR` of the capacity.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_DIVISOR: u64 = 8;
/// Writes between two polls may use 1/N of the reserve, so that they rarely wait. The rest holds a
/// WAL segment and the two data files of a garbage collection.
const WRITABLE_RESERVE_DIVISOR: u64 = 4;

/// Returns the size of the configured reserve on a file system.
pub fn reserve_size_bytes(reserve: DiskReserve, space: Space) -> u64 {
    match reserve {
        DiskReserve::Usual => RESERVE_BYTES.min(space.total_bytes / RESERVE_DIVISOR),
        DiskReserve::Bytes(bytes) => bytes,
        DiskReserve::Off => 0,
    }
}

/// Describes a file system that has too little free space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// A directory on the file system.
    pub dir: PathBuf,
    /// Available space.
    pub free_bytes: u64,
    /// Required space.
    pub needed_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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

/// Checks that the file system of `dir` has `bytes` free. Succeeds if the disk does not report its
/// free space.
///
/// # Errors
/// Returns [`io::ErrorKind::StorageFull`] describing the [`Shortage`], or the error of the query.
pub fn require_free_space(disk: &dyn Disk, dir: &Path, bytes: u64) -> io::Result<()> {
    match disk.space(dir)? {
        Some(Space { free_bytes, .. }) if free_bytes < bytes => {
            Err(Shortage { dir: dir.to_owned(), free_bytes, needed_bytes: bytes }.into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Tracks whether a member is low on disk space.
pub struct DiskSpace {
    disk: Arc<dyn Disk>,
    /// The member's directories, which may be on different file systems.
    dirs: Vec<PathBuf>,
    reserve: DiskReserve,
    /// Result of the last poll.
    is_low: AtomicBool,
    /// See [`DiskSpace::set_tmpfs_low`].
    is_tmpfs_low: AtomicBool,
    /// See [`DiskSpace::set_memory_low`].
    is_memory_low: AtomicBool,
    /// See [`DiskSpace::set_flush_bytes`].
    flush_bytes: AtomicU64,
    /// See [`DiskSpace::writable_bytes`].
    writable_bytes: AtomicU64,
    /// The client writes that this member may admit until the next poll.
    pub write_budget: WriteBudget,
}

impl DiskSpace {
    /// Creates a monitor for the file systems of `dirs`.
    pub fn new(disk: Arc<dyn Disk>, dirs: Vec<PathBuf>, reserve: DiskReserve) -> Self {
        Self {
            disk,
            dirs,
            reserve,
            is_low: false.into(),
            is_tmpfs_low: false.into(),
            is_memory_low: false.into(),
            flush_bytes: 0.into(),
            writable_bytes: u64::MAX.into(),
            write_budget: WriteBudget::default(),
        }
    }

    /// Returns the first file system whose free space is below the reserve. To avoid flapping, a
    /// shortage clears only at 125% of the reserve.
    pub fn poll(&self) -> Option<Shortage> {
        let was_low = self.is_low.load(Ordering::Acquire);
        let mut writable_bytes = u64::MAX;
        let shortage = self.dirs.iter().find_map(|dir| {
            let space = match self.disk.space(dir) {
                Ok(space) => space?,
                Err(error) => {
                    tracing::debug!(%error, dir = %dir.display(), "cannot determine the free disk space");
                    return None;
                }
            };
            let reserve = reserve_size_bytes(self.reserve, space);
            let is_flush_target = reserve > 0 && self.dirs.first() == Some(dir);
            let flush_bytes = if is_flush_target { self.flush_bytes.load(Ordering::Relaxed) } else { 0 };
            let needed_bytes = flush_bytes.saturating_add(if was_low { reserve + reserve / 4 } else { reserve });
            let free_bytes = space.free_bytes;
            if reserve > 0 {
                let kept_bytes = flush_bytes.saturating_add(reserve - reserve / WRITABLE_RESERVE_DIVISOR);
                writable_bytes = writable_bytes.min(free_bytes.saturating_sub(kept_bytes));
            }
            (free_bytes < needed_bytes).then(|| Shortage { dir: dir.clone(), free_bytes, needed_bytes })
        });
        self.is_low.store(shortage.is_some(), Ordering::Release);
        self.writable_bytes.store(writable_bytes, Ordering::Relaxed);
        shortage
    }

    /// Returns the space on the state's file system that optional data may take.
    pub fn state_headroom_bytes(&self) -> u64 {
        if self.is_low() { 0 } else { self.writable_bytes() }
    }

    /// Returns the space that client writes may take after the last poll.
    pub fn writable_bytes(&self) -> u64 {
        self.writable_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if the first directory can take `bytes` more and keep twice its reserve. For
    /// work that can wait.
    pub fn can_spare(&self, bytes: u64) -> bool {
        let space = self.dirs.first().and_then(|dir| self.disk.space(dir).ok().flatten());
        let bytes = bytes.saturating_add(self.flush_bytes.load(Ordering::Relaxed));
        let fits = |space: Space| {
            space.free_bytes.saturating_sub(reserve_size_bytes(self.reserve, space).saturating_mul(2)) >= bytes
        };
        !self.is_low() && space.is_none_or(fits)
    }

    /// Returns each directory with the space on its file system, omitting those for which it is
    /// unknown.
    pub fn spaces(&self) -> Vec<(PathBuf, Space)> {
        self.dirs.iter().filter_map(|dir| Some((dir.clone(), self.disk.space(dir).ok()??))).collect()
    }

    /// Returns the capacity of the smallest file system, or `None` if unknown.
    pub fn total_bytes(&self) -> Option<u64> {
        self.dirs.iter().filter_map(|dir| Some(self.disk.space(dir).ok()??.total_bytes)).min()
    }

    /// Records whether the files are on tmpfs and memory is short. That counts as a full disk, so
    /// that the WAL is purged and garbage is collected early.
    pub fn set_tmpfs_low(&self, is_low: bool) {
        self.is_tmpfs_low.store(is_low, Ordering::Release);
    }

    /// Records the most that the next flush may write to the first directory. It needs space beyond
    /// the reserve, because neither the WAL nor a data file can be deleted before that flush.
    pub fn set_flush_bytes(&self, bytes: u64) {
        self.flush_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records whether the member is near its memory limit.
    pub fn set_memory_low(&self, is_low: bool) {
        self.is_memory_low.store(is_low, Ordering::Release);
    }

    /// Returns true if disk space or memory is so short that a voter raises NOSPACE.
    pub fn is_out_of_space(&self) -> bool {
        self.is_low() || self.is_memory_low.load(Ordering::Acquire)
    }

    /// Returns the monitored directories: the state's and the WAL's, or none for a member in
    /// memory.
    pub fn dirs(&self) -> &[PathBuf] {
        &self.dirs
    }

    /// Returns true if free space was below the reserve at the last poll, or tmpfs is short of
    /// memory.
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

    #[test]
    fn unflushed_history_needs_space_beyond_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let space =
            DiskSpace::new(Arc::new(crate::storage::fs::RealDisk), vec![dir.path().into()], DiskReserve::Bytes(1));
        assert_eq!(space.poll(), None);
        space.set_flush_bytes(1 << 60);
        assert_eq!(space.poll().unwrap().needed_bytes, (1 << 60) + 1);
    }
}
