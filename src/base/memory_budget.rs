//! What each holder of memory may have of the one limit (`--memory-limit`, the container's or the machine's): the only place that says so.
//! Asked by the holders themselves, which wait, refuse, or let go of something when they have that much.
//!
//! Shares are ceilings, not reservations, and more than the whole together: hardly any two are full at once. The index takes what its keys
//! need, and mapped files what everything else leaves ([`paging`]). If the sum comes to the [`RESERVE`] all the same, writes are refused.

use crate::base::mmap;

const MIB: u64 = 1 << 20;

/// A part of the limit.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    one_in: u64,
    /// With less its holder would hardly get on. `bytes_min <= bytes_max`.
    bytes_min: u64,
    /// More is of no use.
    bytes_max: u64,
}

/// Kept for what frees memory, for reads and for snapshots: writes are refused when it is touched.
pub const RESERVE: Share = Share::new(8, 0, u64::MAX);
/// Kept free of mapped files, for what comes between two looks at them.
pub const MARGIN: Share = Share::new(16, 0, u64::MAX);
/// Changes that the checkpoint has not put away yet, before writes wait, …
pub const HISTORY: Share = Share::new(8, 0, 512 * MIB);
/// … and the least of them for which entries of the log wait, too.
pub const PAUSED_HISTORY: Share = Share::new(4, 16 * MIB, 64 * MIB);
/// Answers that clients leave unread. Their requests that are long or come slowly have twice as much.
pub const UNREAD: Share = Share::new(8, 0, u64::MAX);
/// Commands that wait to be applied, proposed or not.
pub const WAITING: Share = Share::new(8, 8 * MIB, 256 * MIB);
/// Entries that wait for the log's thread. More than a leader with any limit has [`UNANSWERED`], for Raft's thread waits when it is full.
pub const LOG_QUEUE: Share = Share::new(16, 32 * MIB, 64 * MIB);
/// The log's newest entries.
pub const LOG_TAIL: Share = Share::new(32, MIB, 8 * MIB);
/// Entries that were sent to one follower and are not answered yet.
pub const UNANSWERED: Share = Share::new(32, 2 * MIB, 16 * MIB);
/// What the checkpoint's engine holds of what was written and read, and what is compared with it at a time, …
pub const CHECKPOINT: Share = Share::new(16, 4 * MIB, 32 * MIB);
/// … and what it may hold instead where it has so many entries that to let go of them takes long.
#[cfg(any(feature = "full", test))]
pub const LARGE_CHECKPOINT: Share = Share::new(32, 0, 1024 * MIB);
/// Versions that are sorted while a state is read.
pub const SORTED: Share = Share::new(8, MIB, 104 * MIB);
/// Messages that wait for the audit log.
pub const AUDIT: Share = Share::new(32, 4 * MIB, 64 * MIB);

impl Share {
    const fn new(one_in: u64, bytes_min: u64, bytes_max: u64) -> Self {
        assert!(bytes_min <= bytes_max, "a share has its least before its most");
        Self { one_in, bytes_min, bytes_max }
    }

    /// Its bytes of a limit.
    pub fn of(self, limit_bytes: u64) -> u64 {
        (limit_bytes / self.one_in).clamp(self.bytes_min, self.bytes_max)
    }

    /// Its bytes in this process; the most, as long as no member has said what the limit is.
    #[inline]
    pub fn bytes(self) -> usize {
        usize::try_from(self.of(mmap::memory_bytes())).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the documentation calls them.
    const DOCUMENTED: [(&str, Share); 11] = [
        ("kept free: with less, writes are refused", RESERVE),
        ("changes that have not left memory yet", HISTORY),
        ("answers that clients leave unread", UNREAD),
        ("writes that wait for the log", WAITING),
        ("entries that wait for the disk", LOG_QUEUE),
        ("the log's newest entries", LOG_TAIL),
        ("entries under way, to each follower", UNANSWERED),
        ("the checkpoint", CHECKPOINT),
        ("a checkpoint of millions of entries", LARGE_CHECKPOINT),
        ("sorting at a start", SORTED),
        ("calls that wait for the audit log", AUDIT),
    ];

    #[test]
    fn the_documentation_has_the_shares() {
        let page = include_str!("../../docs/src/run/sizes.md");
        for (name, share) in DOCUMENTED {
            let [small, large] = [128, 2048].map(|limit| share.of(limit * MIB) / MIB);
            let most = if share.bytes_max == u64::MAX { "–".to_owned() } else { (share.bytes_max / MIB).to_string() };
            let row = format!("| {name} | 1/{} | {small} | {large} | {most} |", share.one_in);
            assert!(page.contains(&row), "{row}");
        }
    }

    #[test]
    fn the_largest_leader_does_not_fill_the_queue_of_the_smallest_follower() {
        assert!(LOG_QUEUE.of(0) >= 2 * UNANSWERED.of(u64::MAX));
    }

    #[test]
    fn with_two_gibibytes_no_queue_or_cache_is_smaller_than_with_more() {
        for share in [PAUSED_HISTORY, WAITING, LOG_QUEUE, LOG_TAIL, UNANSWERED, CHECKPOINT, SORTED, AUDIT] {
            assert_eq!(share.of(2048 * MIB), share.of(u64::MAX), "{share:?}");
            assert!(share.of(128 * MIB) < share.of(u64::MAX) && share.of(0) >= MIB, "{share:?}");
        }
    }
}
