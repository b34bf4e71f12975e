//! Rate limiting and free-space checks for the backups that a serving member writes. They leave disk
//! bandwidth and space for the WAL.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::storage::disk_space;
use crate::storage::fs::{BACKGROUND_SYNC_BYTES, Disk};

/// Maximum write rate of a snapshot.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// Minimum overhead of a snapshot file beyond its records.
const FILE_OVERHEAD_BYTES: u64 = 1 << 20;
/// Disk space that a snapshot leaves free for the WAL.
const WAL_HEADROOM_BYTES: u64 = 4 << 20;

/// Checks that `dir` has space for a snapshot with `bytes` of records.
///
/// # Errors
/// Returns [`io::ErrorKind::StorageFull`] if it does not, or any error from querying the disk.
fn check_snapshot_space(disk: &dyn Disk, dir: &Path, bytes: u64) -> io::Result<()> {
    disk_space::require_free_space(disk, dir, bytes + bytes / 4 + FILE_OVERHEAD_BYTES + WAL_HEADROOM_BYTES)
}

/// A rate limiter for writing one snapshot.
pub struct Throttle<'a> {
    clock: &'a Clock,
    disk: &'a dyn Disk,
    dir: &'a Path,
    /// Returns true if the member is stopping.
    has_stopped: &'a dyn Fn() -> bool,
    started_at: Duration,
    bytes: u64,
    checked_bytes: u64,
}

impl<'a> Throttle<'a> {
    /// Starts throttling a snapshot in `dir` with `bytes` of records.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] if the snapshot would not fit.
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

    /// Accounts for `bytes` written, and sleeps if the write is ahead of the rate limit.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] if the disk has filled up, or
    /// [`io::ErrorKind::Interrupted`] if the member is stopping.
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
        // A simulation must never block.
        if !cfg!(feature = "simulation") && !ahead.is_zero() {
            std::thread::sleep(ahead);
        }
        Ok(())
    }
}

/// Returns the time that `bytes` take at the rate limit.
fn time_for(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Integer arithmetic in nanoseconds would overflow at 18 GB and disable the limit.
    #[test]
    fn rate_limit_does_not_overflow_for_large_snapshots() {
        assert_eq!([1, 60, 3_600].map(|seconds| time_for(seconds * BYTES_PER_SECOND).as_secs()), [1, 60, 3_600]);
    }
}
