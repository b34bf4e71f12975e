//! The memory guard: compares memory use with its limits, so that `space_alarm` can stop writes in
//! time. A process that exceeds its cgroup's limit is killed, and killed again when it reloads its
//! data.
//!
//! The system's limit is compared with the whole process. So is `--memory-limit` in the binary. An
//! embedded member compares its configured limit with an estimate of its own use.
//!
//! Within one more reserve of the threshold, memory is *tight*, and the guard reclaims what is optional.

use std::fmt;
use std::path::PathBuf;

use kelson_base::memory_budget;
use kelson_base::{blocking, member_scope, os};
use kelson_store::state::Eviction;
use kelson_store::storage::disk_usage;

use crate::raft::Node;

/// The limit if neither the operator nor the system gives one.
const DEFAULT_LIMIT_BYTES: u64 = 1 << 30;
/// The system's limit is read on one poll in this many, because that opens several files.
const POLLS_PER_REFRESH: u64 = 8;
/// A shortage is reported only after this many polls, in which writes wait and memory is reclaimed.
const RECLAIM_POLLS: u64 = 4;
/// From this one of those polls on, sorts fail and stalled connections are closed.
const SHED_READERS_POLL: u64 = 2;
/// A write keeps about this many times more memory while a long read pins the leaves that it replaces.
const PINNED_COST_FACTOR: u64 = 4;
/// The writes that are admitted during a shortage, only so that the revision advances.
const UNBLOCKING_WRITE_BYTES: u64 = 64 << 10;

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
        // The container of an embedded member belongs to its host program.
        let has_container = !member_scope::is_embedded() && self.system_bytes < os::memory::machine_bytes();
        memory_budget::set_granted(self.configured_bytes > 0 || has_container);
    }
}

/// Sets the current member's limit from `--memory-limit` (0 if unset) and the system's limit.
pub(crate) fn set_limit(configured_bytes: u64) {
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
    /// The memory that must stay free for the largest operation that cannot be refused.
    peak_bytes: u64,
    /// The consecutive polls that found a shortage.
    low_polls: u64,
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
    pub(crate) fn includes_tmpfs(&self) -> bool {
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
        Self { limits, data_dir, wal_dir, polls: 0, tmpfs_bytes: 0, peak_bytes: 0, low_polls: 0, spare_bytes: u64::MAX }
    }

    /// Measures the memory in use, and returns the shortage if reclaiming has not ended it.
    pub(crate) fn poll(&mut self, node: &Node) -> Option<Shortage> {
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
        let metrics = &node.meter().metrics;
        let is_estimated = member_scope::is_embedded() && self.limits.configured_bytes > 0;
        let member_bytes = is_estimated.then(|| metrics.accounted_bytes());
        let process_bytes = used_bytes().or(member_bytes)?;
        self.peak_bytes = node.store().peak_bytes();
        let shortage =
            self.assess(process_bytes, member_bytes, || memory_budget::reader_bytes() + metrics.response_bytes());
        self.reclaim(node, refreshes);
        // The shortage would never end if it stopped the write that lets a compaction drop deleted keys.
        let fits_a_write =
            |shortage: &Shortage| !shortage.includes_tmpfs() && shortage.used_bytes < shortage.limit_bytes;
        if shortage.as_ref().is_some_and(fits_a_write) && node.store().compaction_awaits_write() {
            node.storage().disk_space.write_budget.set_cap(UNBLOCKING_WRITE_BYTES);
            return None;
        }
        node.storage().disk_space.write_budget.set_cap(self.writable_bytes() / node.voters().len().max(1) as u64);
        shortage
    }

    /// Returns the cost of the writes that the cluster may admit before the next poll. A small put that
    /// splits a leaf can keep about three times its cost.
    fn writable_bytes(&self) -> u64 {
        if self.is_reclaiming() {
            return 0;
        }
        let bytes = (self.spare_bytes / 3).max(memory_budget::FLUSH.bytes() as u64);
        if memory_budget::reader_bytes() > 0 { bytes / PINNED_COST_FACTOR } else { bytes }
    }

    /// Returns true if there is a shortage that [`MemoryGuard::poll`] does not report yet.
    pub(crate) fn is_reclaiming(&self) -> bool {
        (1..=RECLAIM_POLLS).contains(&self.low_polls)
    }

    /// Shrinks the caches while memory is tight. Those of the WAL, the index and the recent history
    /// follow [`memory_budget::cache_bytes_max`] on their own threads.
    fn reclaim(&self, node: &Node, is_due: bool) {
        // Hysteresis: the caches together take about one reserve.
        let reserves = if memory_budget::is_tight() { 2 } else { 1 };
        memory_budget::set_tight(self.spare_bytes / reserves < memory_budget::RESERVE.bytes() as u64);
        node.storage().snapshots.dir().limit_cache(memory_budget::cache_bytes_max());
        if !memory_budget::is_tight() {
            return;
        }
        let views = match self.low_polls {
            // Only a response that has not been read for several polls counts as stalled.
            0 if is_due => node.store().evict_held_views(Eviction::Stalled),
            0 => Vec::new(),
            _ => node.store().evict_held_views(Eviction::All),
        };
        if !views.is_empty() {
            blocking::drop_later(views);
        }
        if (SHED_READERS_POLL..=RECLAIM_POLLS).contains(&self.low_polls) {
            memory_budget::announce_shortage();
        }
        // This thread allocates the index and the history, so only it can release what others free.
        if is_due || self.is_reclaiming() || node.store().is_unloaded() {
            blocking::trim_allocator();
        }
    }

    /// Returns the bytes that were left before the reserve at the last poll.
    pub(crate) fn spare_bytes(&self) -> u64 {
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

    /// Records one measurement, and returns the shortage if it has lasted.
    fn assess(
        &mut self,
        process_bytes: u64,
        member_bytes: Option<u64>,
        reader_bytes: impl FnOnce() -> u64,
    ) -> Option<Shortage> {
        let mut shortage = self.compare(process_bytes, member_bytes);
        if shortage.is_some() {
            // Readers may use half of the reserve. Beyond that, `reclaim` sheds them.
            let reader_bytes = reader_bytes().min(memory_budget::RESERVE.for_limit(self.limits.member_bytes()) / 2);
            let without_readers = |bytes: u64| bytes.saturating_sub(reader_bytes);
            shortage = self.compare(without_readers(process_bytes), member_bytes.map(without_readers));
            self.spare_bytes = 0;
        }
        self.low_polls = if shortage.is_some() { self.low_polls + 1 } else { 0 };
        shortage.filter(|_| !self.is_reclaiming())
    }

    fn compare(&mut self, process_bytes: u64, member_bytes: Option<u64>) -> Option<Shortage> {
        let own = (self.limits.member_bytes(), member_bytes.unwrap_or(process_bytes), 0);
        let system = (self.limits.system_bytes.unwrap_or(u64::MAX), process_bytes, self.tmpfs_bytes);
        let mut shortage = None;
        self.spare_bytes = u64::MAX;
        for (limit_bytes, heap_bytes, tmpfs_bytes) in [own, system] {
            let used_bytes = heap_bytes + tmpfs_bytes;
            let reserve_bytes = memory_budget::RESERVE.for_limit(limit_bytes);
            let hysteresis_bytes = if self.low_polls > RECLAIM_POLLS { reserve_bytes / 2 } else { 0 };
            let free_bytes_min = reserve_bytes.max(self.peak_bytes + reserve_bytes / 2) + hysteresis_bytes;
            let allowed_bytes = limit_bytes.saturating_sub(free_bytes_min);
            self.spare_bytes = self.spare_bytes.min(allowed_bytes.saturating_sub(used_bytes));
            if used_bytes > allowed_bytes {
                shortage = Some(Shortage { used_bytes, tmpfs_bytes, limit_bytes });
            }
        }
        shortage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if a lasting use of `bytes` stops writes.
    fn is_short(memory: &mut MemoryGuard, bytes: u64, reader_bytes: u64) -> bool {
        for _ in 0..RECLAIM_POLLS {
            memory.assess(bytes, None, || reader_bytes);
        }
        memory.assess(bytes, None, || reader_bytes).is_some()
    }

    #[test]
    fn a_shortage_ends_only_when_half_a_reserve_more_is_free() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        let used = [700, 701, 690, 651, 650, 690, 701];
        assert_eq!(used.map(|bytes| is_short(&mut memory, bytes, 0)), [false, true, true, true, false, false, true]);
        assert_eq!(memory.spare_bytes(), 0);
        assert!(!is_short(&mut memory, 100, 0));
        assert_eq!(memory.spare_bytes(), 600);
        assert!(used_bytes().unwrap() > 100 << 10);
    }

    #[test]
    fn writes_wait_while_memory_is_reclaimed() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        assert_eq!(memory.assess(710, None, || 0), None);
        assert_eq!(memory.writable_bytes(), 0);
        assert_eq!(memory.assess(690, None, || 0), None);
        assert!(memory.writable_bytes() > 0);
    }

    #[test]
    fn readers_use_the_reserve_without_stopping_writes() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        assert!(!is_short(&mut memory, 740, 40));
        assert!(is_short(&mut memory, 751, 500));
    }

    #[test]
    fn the_reserve_grows_with_the_largest_peak() {
        let mut memory = MemoryGuard::new(800, PathBuf::new(), None);
        memory.peak_bytes = 150;
        assert_eq!([600, 601].map(|bytes| is_short(&mut memory, bytes, 0)), [false, true]);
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
