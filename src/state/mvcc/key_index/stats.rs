//! What is known of a subtree without looking at it, and the bounds of a walk.

use super::entry::Entry;
use super::versions::Version;

/// What a subtree holds; kept beside the pointer to it, so that it can be skipped unseen.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Keys that exist at the newest revision.
    pub live: u64,
    /// Bytes of their newest records.
    pub bytes: u64,
    /// Entries where compaction may have something to do.
    pub stale: u64,
    /// No key was created or removed here after this main revision: `live` is exact from there on. It may be too high
    /// after a split, never too low.
    pub count_changed_at: i64,
}

/// How a write changed the statistics of everything above it.
#[derive(Clone, Copy, Default)]
pub struct StatsDelta {
    /// Keys gained or lost.
    pub live: i64,
    /// Bytes gained or lost by them.
    pub bytes: i64,
    /// Entries that became stale.
    pub stale: i64,
    /// When a key was created or removed; 0 when none was.
    pub count_changed_at: i64,
}

/// Bounds of a walk: `lower <= key < upper`; `None` = unbounded.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bounds<'a> {
    /// First key that may be met.
    pub lower: Option<&'a [u8]>,
    /// First key that may not.
    pub upper: Option<&'a [u8]>,
}

impl Stats {
    /// Whether no key existed here at `at`, nor since.
    pub fn is_dead_at(&self, at_rev: i64) -> bool {
        self.live == 0 && self.count_changed_at <= at_rev
    }

    /// After a write.
    pub fn apply(&mut self, delta: StatsDelta) {
        self.live = self.live.strict_add_signed(delta.live);
        self.bytes = self.bytes.strict_add_signed(delta.bytes);
        self.stale = self.stale.strict_add_signed(delta.stale);
        self.count_changed_at = self.count_changed_at.max(delta.count_changed_at);
    }

    /// Of two subtrees together.
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            live: self.live + other.live,
            bytes: self.bytes + other.bytes,
            stale: self.stale + other.stale,
            count_changed_at: self.count_changed_at.max(other.count_changed_at),
        }
    }
}

/// What one entry adds to the statistics.
#[derive(Clone, Copy)]
pub struct EntryStats {
    is_live: bool,
    is_stale: bool,
    bytes: i64,
}

impl EntryStats {
    /// As the entry is.
    pub fn of(entry: Entry<'_>) -> Self {
        Self { is_live: entry.live().is_some(), is_stale: entry.is_stale(), bytes: entry.live_bytes().cast_signed() }
    }
}

impl StatsDelta {
    /// From no entry to one with this version.
    pub fn for_new_entry(version: &Version) -> Self {
        if version.is_tombstone() {
            return Self { stale: 1, ..Self::default() };
        }
        Self { live: 1, bytes: version.record().size() as i64, stale: 0, count_changed_at: version.revision().main }
    }

    /// From what an entry was to what it is.
    pub fn between(before: EntryStats, entry: Entry<'_>) -> Self {
        let after = EntryStats::of(entry);
        Self {
            live: i64::from(after.is_live) - i64::from(before.is_live),
            bytes: after.bytes - before.bytes,
            stale: i64::from(after.is_stale) - i64::from(before.is_stale),
            count_changed_at: if after.is_live == before.is_live { 0 } else { entry.newest().revision().main },
        }
    }
}

impl Bounds<'_> {
    /// Whether every key lies within.
    pub fn is_unbounded(&self) -> bool {
        self.lower.is_none() && self.upper.is_none()
    }
}
