//! Measures a member's disk usage like `du`: by allocated blocks, counting hard links once. Called
//! by `maintenance::disk_usage`.
//!
//! The result differs from the size that the quota counts, because records on disk may be
//! compressed, duplicated or not yet written.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kelson_base::os;

use super::data_dir::{data_files_path, state_path, wal_path};
use super::data_file::number_of;
use super::fs::{Disk, RealDisk};

/// The unit of `st_blocks`, regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;

/// A member's disk usage by component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The data files and the index, including garbage.
    pub state_bytes: u64,
    /// The manifest, and temporary files next to it.
    pub snapshot_bytes: u64,
    /// The WAL, including preallocated segments.
    pub wal_bytes: u64,
}

impl Usage {
    /// Walks the files of a member, which may be running. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns I/O errors other than a missing file or permission.
    pub fn measure(data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<Self> {
        let mut seen = BTreeSet::new();
        let (dir, mut snapshot_bytes) = (data_files_path(data_dir), 0);
        let names = if dir.exists() { RealDisk.read_dir(&dir)? } else { Vec::new() };
        for name in names.iter().filter(|name| number_of(name).is_none()) {
            snapshot_bytes += allocated_bytes(&dir.join(name), &mut seen)?;
        }
        let state_bytes = allocated_bytes(&state_path(data_dir), &mut seen)?;
        let wal_bytes = allocated_bytes(&wal_path(data_dir, wal_dir), &mut seen)?;
        Ok(Self { state_bytes, snapshot_bytes, wal_bytes })
    }
}

/// Returns the bytes of a member's state and WAL that are on tmpfs or ramfs. The kernel charges
/// these to the cgroup, and cannot reclaim them without swap.
///
/// # Errors
/// Fails if the directories cannot be inspected.
pub fn memory_backed_bytes(data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<u64> {
    let (mut bytes, mut seen) = (0, BTreeSet::new());
    for dir in [state_path(data_dir), wal_path(data_dir, wal_dir)] {
        if os::fs::is_memory_backed(&dir)? {
            bytes += allocated_bytes(&dir, &mut seen)?;
        }
    }
    Ok(bytes)
}

/// Returns the total allocated size of directory trees.
///
/// # Errors
/// Fails if they cannot be inspected.
pub fn total_bytes(dirs: &[PathBuf]) -> io::Result<u64> {
    let mut seen = BTreeSet::new();
    dirs.iter().map(|dir| allocated_bytes(dir, &mut seen)).sum()
}

/// Returns the allocated size of a file or directory tree, skipping the `(device, inode)` pairs in
/// `seen`. Follows symbolic links, because a directory may have been moved to another disk.
fn allocated_bytes(path: &Path, seen: &mut BTreeSet<(u64, u64)>) -> io::Result<u64> {
    let mut count = || {
        let metadata = fs::metadata(path)?;
        if !seen.insert((metadata.dev(), metadata.ino())) {
            return Ok(0);
        }
        let mut bytes = metadata.blocks() * BLOCK_BYTES;
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                bytes += allocated_bytes(&entry?.path(), seen)?;
            }
        }
        io::Result::Ok(bytes)
    };
    match count() {
        // The file was deleted concurrently, or belongs to another user, like `lost+found` on a
        // dedicated WAL disk.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(0),
        result => result,
    }
}
