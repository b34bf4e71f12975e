//! What the files of a member take on the disk, as `du` counts it: blocks, and once for a file with two names. Called by `raft/disk_usage`.
//!
//! It is not what the quota counts: files hold records compressed, or twice, or not yet.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::data_dir::{checkpoint_path, snapshot_path, state_path, wal_path};

/// The unit of `st_blocks`, whatever the file system's own.
const BLOCK_BYTES: u64 = 512;
/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of statfs(2).
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Bytes on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The checkpoint and the files of records, with their garbage and with what was set aside.
    pub state_bytes: u64,
    /// The checkpoint alone, with the files of records that it names.
    pub checkpoint_bytes: u64,
    /// The member's own snapshots, also one that is being written.
    pub snapshot_bytes: u64,
    /// The log, with the segments that are prepared.
    pub wal_bytes: u64,
}

impl Usage {
    /// Looks at every file of a member, which may run meanwhile; blocks.
    ///
    /// # Errors
    /// The file system's.
    pub fn measure(data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<Self> {
        let mut seen = BTreeSet::new();
        // From the innermost on: snapshots lie below the state, and `--wal-dir` may be anywhere.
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
/// The file system's.
pub fn memory_backed_bytes(data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<u64> {
    let (mut bytes, mut seen) = (0, BTreeSet::new());
    for dir in [state_path(data_dir), wal_path(data_dir, wal_dir)] {
        if MEMORY_FILE_SYSTEMS.contains(&(rustix::fs::statfs(&dir)?.f_type as u32)) {
            bytes += allocated_bytes(&dir, &mut seen)?;
        }
    }
    Ok(bytes)
}

/// Bytes of a file, or of a directory and all below it, but for what was seen before, by device and inode. Links are followed, for a
/// directory may have been moved to another disk.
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
        // It has gone meanwhile, or is not ours, as the `lost+found` of a disk that the log has for itself.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(0),
        result => result,
    }
}
