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

use super::data_dir::{checkpoint_path, snapshot_path, state_path, wal_path};
use crate::base::os;

/// The unit of `st_blocks`, regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;

/// A member's disk usage by component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The checkpoint and all blob files, including garbage and quarantined data.
    pub state_bytes: u64,
    /// The checkpoint and the blob files that it refers to.
    pub checkpoint_bytes: u64,
    /// Local snapshots, including one that is being written.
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
        // Count the innermost directories first. Snapshots are inside the state directory, and
        // `--wal-dir` can be anywhere.
        let snapshot_bytes = allocated_bytes(&snapshot_path(data_dir), &mut seen)?;
        let checkpoint_bytes = allocated_bytes(&checkpoint_path(data_dir), &mut seen)?;
        let state_bytes = checkpoint_bytes + allocated_bytes(&state_path(data_dir), &mut seen)?;
        let wal_bytes = allocated_bytes(&wal_path(data_dir, wal_dir), &mut seen)?;
        Ok(Self { state_bytes, checkpoint_bytes, snapshot_bytes, wal_bytes })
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
