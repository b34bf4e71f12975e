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
    pub reshaped: i64,
}

/// How a write changed the statistics of everything above it.
#[derive(Clone, Copy, Default)]
pub struct Delta {
    /// Keys gained or lost.
    pub live: i64,
    /// Bytes gained or lost by them.
    pub bytes: i64,
    /// Entries that became stale.
    pub stale: i64,
    /// When a key was created or removed; 0 when none was.
    pub reshaped: i64,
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
    pub fn is_dead_at(&self, at: i64) -> bool {
        self.live == 0 && self.reshaped <= at
    }

    /// After a write.
    pub fn add(&mut self, delta: Delta) {
        self.live = self.live.strict_add_signed(delta.live);
        self.bytes = self.bytes.strict_add_signed(delta.bytes);
        self.stale = self.stale.strict_add_signed(delta.stale);
        self.reshaped = self.reshaped.max(delta.reshaped);
    }

    /// Of two subtrees together.
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            live: self.live + other.live,
            bytes: self.bytes + other.bytes,
            stale: self.stale + other.stale,
            reshaped: self.reshaped.max(other.reshaped),
        }
    }
}

/// What one entry adds to the statistics.
#[derive(Clone, Copy)]
pub struct Share {
    is_live: bool,
    is_stale: bool,
    bytes: i64,
}

impl Share {
    /// As the entry is.
    pub fn of(entry: Entry<'_>) -> Self {
        Self { is_live: entry.live().is_some(), is_stale: entry.is_stale(), bytes: entry.live_bytes().cast_signed() }
    }
}

impl Delta {
    /// From no entry to one with this version.
    pub fn of_first(version: &Version) -> Self {
        if version.is_tombstone() {
            return Self { stale: 1, ..Self::default() };
        }
        Self { live: 1, bytes: version.record().size() as i64, stale: 0, reshaped: version.revision().main }
    }

    /// From what an entry was to what it is.
    pub fn between(before: Share, entry: Entry<'_>) -> Self {
        let now = Share::of(entry);
        Self {
            live: i64::from(now.is_live) - i64::from(before.is_live),
            bytes: now.bytes - before.bytes,
            stale: i64::from(now.is_stale) - i64::from(before.is_stale),
            reshaped: if now.is_live == before.is_live { 0 } else { entry.newest().revision().main },
        }
    }
}

impl Bounds<'_> {
    /// Whether every key lies within.
    pub fn is_open(&self) -> bool {
        self.lower.is_none() && self.upper.is_none()
    }
}
