//! What each holder of memory may have of the one limit (`--memory-limit`, the container's or the machine's): the only place that says so.
//! Asked by the holders themselves, which wait, refuse, or let go of something when they have that much.
//!
//! Shares are ceilings, not reservations, and more than the whole together: hardly any two are full at once. The index takes what its keys
//! need, and mapped files what everything else leaves ([`paging`]). If the sum comes to the [`RESERVE`] all the same, writes are refused.

use crate::base::mmap;

const MIB: u64 = 1 << 20;

/// A part of the limit.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget {
    divisor: u64,
    /// With less its holder would hardly get on. `bytes_min <= bytes_max`.
    bytes_min: u64,
    /// More is of no use.
    bytes_max: u64,
}

/// Kept for what frees memory, for reads and for snapshots: writes are refused when it is touched.
pub const RESERVE: MemoryBudget = MemoryBudget::new(8, 0, u64::MAX);
/// Kept free of mapped files, for what comes between two looks at them.
pub const MMAP_HEADROOM: MemoryBudget = MemoryBudget::new(16, 0, u64::MAX);
/// Changes that the checkpoint has not put away yet, before writes wait, …
pub const HISTORY: MemoryBudget = MemoryBudget::new(8, 0, 512 * MIB);
/// … and the least of them for which entries of the log wait, too.
pub const APPLY_STALL_HISTORY: MemoryBudget = MemoryBudget::new(4, 16 * MIB, 64 * MIB);
/// Answers that clients leave unread. Their requests that are long or come slowly have twice as much.
pub const UNREAD_RESPONSES: MemoryBudget = MemoryBudget::new(8, 0, u64::MAX);
/// Commands that wait to be applied, proposed or not.
pub const PENDING_COMMANDS: MemoryBudget = MemoryBudget::new(8, 8 * MIB, 256 * MIB);
/// Entries that wait for the log's thread. More than a leader with any limit has [`UNANSWERED`], for Raft's thread waits when it is full.
pub const WAL_QUEUE: MemoryBudget = MemoryBudget::new(16, 32 * MIB, 64 * MIB);
/// The log's newest entries.
pub const WAL_TAIL: MemoryBudget = MemoryBudget::new(32, MIB, 8 * MIB);
/// Entries that were sent to one follower and are not answered yet.
pub const IN_FLIGHT_ENTRIES: MemoryBudget = MemoryBudget::new(32, 2 * MIB, 16 * MIB);
/// What the checkpoint's engine holds of what was written and read, and what is compared with it at a time, …
pub const CHECKPOINT: MemoryBudget = MemoryBudget::new(16, 4 * MIB, 32 * MIB);
/// … and what it may hold instead where it has so many entries that to let go of them takes long.
#[cfg(any(feature = "full", test))]
pub const LARGE_CHECKPOINT: MemoryBudget = MemoryBudget::new(32, 0, 1024 * MIB);
/// Versions that are sorted while a state is read.
pub const RESTORE_SORT: MemoryBudget = MemoryBudget::new(8, MIB, 104 * MIB);
/// Messages that wait for the audit log.
pub const AUDIT: MemoryBudget = MemoryBudget::new(32, 4 * MIB, 64 * MIB);

impl MemoryBudget {
    const fn new(divisor: u64, bytes_min: u64, bytes_max: u64) -> Self {
        assert!(bytes_min <= bytes_max, "a budget's minimum must not exceed its maximum");
        Self { divisor, bytes_min, bytes_max }
    }

    /// Its bytes of a limit.
    pub fn for_limit(self, limit_bytes: u64) -> u64 {
        (limit_bytes / self.divisor).clamp(self.bytes_min, self.bytes_max)
    }

    /// Its bytes in this process; the most, as long as no member has said what the limit is.
    #[inline]
    pub fn bytes(self) -> usize {
        usize::try_from(self.for_limit(mmap::memory_limit_bytes())).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the documentation calls them.
    const DOCUMENTED: [(&str, MemoryBudget); 11] = [
        ("kept free: with less, writes are refused", RESERVE),
        ("changes that have not left memory yet", HISTORY),
        ("answers that clients leave unread", UNREAD_RESPONSES),
        ("writes that wait for the log", PENDING_COMMANDS),
        ("entries that wait for the disk", WAL_QUEUE),
        ("the log's newest entries", WAL_TAIL),
        ("entries under way, to each follower", IN_FLIGHT_ENTRIES),
        ("the checkpoint", CHECKPOINT),
        ("a checkpoint of millions of entries", LARGE_CHECKPOINT),
        ("sorting at a start", RESTORE_SORT),
        ("calls that wait for the audit log", AUDIT),
    ];

    #[test]
    fn manual_lists_the_budgets() {
        let page = include_str!("../../docs/src/run/sizes.md");
        for (name, budget) in DOCUMENTED {
            let [small, large] = [128, 2048].map(|limit| budget.for_limit(limit * MIB) / MIB);
            let max =
                if budget.bytes_max == u64::MAX { "–".to_owned() } else { (budget.bytes_max / MIB).to_string() };
            let row = format!("| {name} | 1/{} | {small} | {large} | {max} |", budget.divisor);
            assert!(page.contains(&row), "{row}");
        }
    }

    #[test]
    fn largest_leader_cannot_fill_smallest_followers_wal_queue() {
        assert!(WAL_QUEUE.for_limit(0) >= 2 * IN_FLIGHT_ENTRIES.for_limit(u64::MAX));
    }

    #[test]
    fn queues_and_caches_reach_their_maximum_at_2_gib() {
        for budget in [
            APPLY_STALL_HISTORY,
            PENDING_COMMANDS,
            WAL_QUEUE,
            WAL_TAIL,
            IN_FLIGHT_ENTRIES,
            CHECKPOINT,
            RESTORE_SORT,
            AUDIT,
        ] {
            assert_eq!(budget.for_limit(2048 * MIB), budget.for_limit(u64::MAX), "{budget:?}");
            assert!(
                budget.for_limit(128 * MIB) < budget.for_limit(u64::MAX) && budget.for_limit(0) >= MIB,
                "{budget:?}"
            );
        }
    }
}
