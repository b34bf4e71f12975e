//! The memory guard: compares memory use with its limits, so that `space_alarm` can stop writes in
//! time. A process that exceeds its cgroup's limit is killed, and killed again when it reloads its
//! data.
//!
//! The system's limit is compared with the whole process. So is `--memory-limit` in the binary. An
//! embedded member compares its configured limit with an estimate of its own use.

use std::fmt;
use std::path::PathBuf;

use crate::base::{member_scope, memory_budget, os};
use crate::storage::disk_usage;

/// The limit if neither the operator nor the system gives one.
const DEFAULT_LIMIT_BYTES: u64 = 1 << 30;
/// The system's limit is read on one poll in this many, because that opens several files.
const POLLS_PER_REFRESH: u64 = 8;

#[derive(Clone, Copy)]
struct Limits {
    /// `--memory-limit`, or 0. It does not cover files on tmpfs.
    configured_bytes: u64,
    /// The limit of the cgroup or the machine. It also covers files on tmpfs.
    system_bytes: Option<u64>,
}

impl Limits {
    fn member_bytes(self) -> u64 {
        let configured = (self.configured_bytes > 0).then_some(self.configured_bytes);
        configured.into_iter().chain(self.system_bytes).min().unwrap_or(DEFAULT_LIMIT_BYTES)
    }

    /// Sets the current member's limit from which the memory budgets are derived.
    fn publish(self) {
        memory_budget::set_limit(self.member_bytes());
    }
}

/// Sets the current member's limit from `--memory-limit` (0 if unset) and the system's limit.
pub fn set_limit(configured_bytes: u64) {
    Limits { configured_bytes, system_bytes: os::memory::limit_bytes() }.publish();
}

/// Returns the current member's limit, which is `u64::MAX` until a member starts.
pub fn allowed_bytes() -> u64 {
    memory_budget::limit_bytes()
}

/// Returns the process's anonymous resident memory, if the system reports it.
pub fn used_bytes() -> Option<u64> {
    os::memory::ResidentSet::current().map(|resident| resident.anon_bytes)
}

/// The memory guard of one member.
pub struct MemoryGuard {
    limits: Limits,
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    polls: u64,
    tmpfs_bytes: u64,
    is_low: bool,
    spare_bytes: u64,
}

/// Memory use that has reached the reserve of a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// Includes `tmpfs_bytes`.
    used_bytes: u64,
    tmpfs_bytes: u64,
    limit_bytes: u64,
}

impl Shortage {
    /// Returns true if deleting files would relieve the shortage.
    pub fn includes_tmpfs(&self) -> bool {
        self.tmpfs_bytes > 0
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (used, limit) = (self.used_bytes >> 20, self.limit_bytes >> 20);
        let detail = match self.tmpfs_bytes >> 20 {
            0 => "--memory-limit, or the cgroup's limit".to_owned(),
            tmpfs => format!("{tmpfs} MiB by files on tmpfs"),
        };
        write!(f, "memory full: {used} of {limit} MiB are used ({detail}); delete keys and compact, or raise the limit")
    }
}

impl MemoryGuard {
    /// Creates the guard for this `--memory-limit` (0 if unset) and these directories.
    pub fn new(configured_bytes: u64, data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Self {
        let limits = Limits { configured_bytes, system_bytes: None };
        Self { limits, data_dir, wal_dir, polls: 0, tmpfs_bytes: 0, is_low: false, spare_bytes: u64::MAX }
    }

    /// Measures the memory in use, and returns the shortage if it has reached the reserve.
    /// `estimate` returns the bytes that the member's components use.
    pub fn poll(&mut self, estimate: impl FnOnce() -> u64) -> Option<Shortage> {
        let refreshes = self.polls.is_multiple_of(POLLS_PER_REFRESH);
        self.polls += 1;
        if refreshes {
            self.refresh_limit();
        }
        if refreshes || self.tmpfs_bytes > 0 {
            match disk_usage::memory_backed_bytes(&self.data_dir, self.wal_dir.as_deref()) {
                Ok(bytes) => self.tmpfs_bytes = bytes,
                Err(error) => tracing::debug!(%error, "cannot measure the files on tmpfs; keeping the last value"),
            }
        }
        let member_bytes = (member_scope::is_embedded() && self.limits.configured_bytes > 0).then(estimate);
        self.compare(used_bytes().or(member_bytes)?, member_bytes)
    }

    /// Returns the bytes that were left before the reserve at the last poll.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes
    }

    /// Follows a resized cgroup. If no limit can be read, the last one stays.
    fn refresh_limit(&mut self) {
        let Some(bytes) = os::memory::limit_bytes().filter(|bytes| Some(*bytes) != self.limits.system_bytes) else {
            return;
        };
        if let Some(previous) = self.limits.system_bytes.replace(bytes) {
            tracing::info!("previous-bytes" = previous, bytes, "the system's memory limit has changed");
        }
        self.limits.publish();
    }

    fn compare(&mut self, process_bytes: u64, member_bytes: Option<u64>) -> Option<Shortage> {
        // Hysteresis: a shortage ends when twice the reserve is free.
        let reserves = if self.is_low { 2 } else { 1 };
        let own = (self.limits.member_bytes(), member_bytes.unwrap_or(process_bytes), 0);
        let system = (self.limits.system_bytes.unwrap_or(u64::MAX), process_bytes, self.tmpfs_bytes);
        let mut shortage = None;
        self.spare_bytes = u64::MAX;
        for (limit_bytes, heap_bytes, tmpfs_bytes) in [own, system] {
            let used_bytes = heap_bytes + tmpfs_bytes;
            let allowed_bytes = limit_bytes - reserves * memory_budget::RESERVE.for_limit(limit_bytes);
            self.spare_bytes = self.spare_bytes.min(allowed_bytes.saturating_sub(used_bytes));
            if used_bytes > allowed_bytes {
                shortage = Some(Shortage { used_bytes, tmpfs_bytes, limit_bytes });
            }
        }
        self.is_low = shortage.is_some();
        shortage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_ends_only_when_twice_the_reserve_is_free() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        let used = [700, 701, 690, 601, 600, 690, 701];
        assert_eq!(
            used.map(|bytes| memory.compare(bytes, None).is_some()),
            [false, true, true, true, false, false, true]
        );
        assert_eq!(memory.spare_bytes(), 0);
        memory.compare(100, None);
        assert_eq!(memory.spare_bytes(), 500);
        assert!(used_bytes().unwrap() > 100 << 10);
    }

    #[test]
    fn files_on_tmpfs_count_against_the_systems_limit_only() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        (memory.limits.system_bytes, memory.tmpfs_bytes) = (Some(8000), 6500);
        assert_eq!((memory.compare(400, None), memory.spare_bytes()), (None, 100));
        assert_eq!(
            memory.compare(501, None),
            Some(Shortage { used_bytes: 7001, tmpfs_bytes: 6500, limit_bytes: 8000 })
        );
    }
}
