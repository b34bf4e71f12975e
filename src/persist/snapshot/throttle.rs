//! How fast snapshot files are written: slowly enough for the log to have the disk, and only where there is room.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::storage::disk_space;
use crate::storage::fs::{BACKGROUND_SYNC_BYTES, Disk};

/// A file grows no faster than this, so that the log's disk keeps room for writes.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// What a file adds to the records in it, at least.
const FILE_OVERHEAD_BYTES: u64 = 1 << 20;
/// What a snapshot leaves free for the log.
const WAL_HEADROOM_BYTES: u64 = 4 << 20;

/// Looks for the room that a file takes with records of `bytes`.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`]; the disk's.
pub fn check_snapshot_space(disk: &dyn Disk, dir: &Path, bytes: u64) -> io::Result<()> {
    disk_space::require_free_space(disk, dir, bytes + bytes / 4 + FILE_OVERHEAD_BYTES + WAL_HEADROOM_BYTES)
}

/// Keeps the writing of a file at its pace.
pub struct Throttle<'a> {
    clock: &'a Clock,
    disk: &'a dyn Disk,
    dir: &'a Path,
    /// Whether the member ends.
    has_stopped: &'a dyn Fn() -> bool,
    started_at: Duration,
    bytes: u64,
    checked_bytes: u64,
}

impl<'a> Throttle<'a> {
    /// Begins a file in `dir` that will hold records of `bytes`.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] when there is no room for it.
    pub fn begin(
        clock: &'a Clock,
        disk: &'a dyn Disk,
        dir: &'a Path,
        bytes: u64,
        has_stopped: &'a dyn Fn() -> bool,
    ) -> io::Result<Self> {
        check_snapshot_space(disk, dir, bytes)?;
        Ok(Self { clock, disk, dir, has_stopped, started_at: clock.now(), bytes: 0, checked_bytes: 0 })
    }

    /// Notes bytes that were written, and waits when they came too fast.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] when others have taken the room; [`io::ErrorKind::Interrupted`] when the member ends.
    pub fn consume(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes < self.checked_bytes + BACKGROUND_SYNC_BYTES {
            return Ok(());
        }
        self.checked_bytes = self.bytes;
        if (self.has_stopped)() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the member is stopping"));
        }
        disk_space::require_free_space(self.disk, self.dir, WAL_HEADROOM_BYTES)?;
        let ahead = (self.started_at + time_for(self.bytes)).saturating_sub(self.clock.now());
        // In a simulation nothing blocks.
        if !cfg!(feature = "simulation") && !ahead.is_zero() {
            std::thread::sleep(ahead);
        }
        Ok(())
    }
}

/// How long so many bytes take.
fn time_for(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In nanoseconds the count ran over at 18 GB, and what was behind that had all of the disk.
    #[test]
    fn rate_limit_does_not_overflow_for_large_snapshots() {
        assert_eq!([1, 60, 3_600].map(|seconds| time_for(seconds * BYTES_PER_SECOND).as_secs()), [1, 60, 3_600]);
    }
}
