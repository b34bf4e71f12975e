//! Per-subtree statistics, which let counts, scans and compaction skip whole subtrees, and the key
//! bounds of a scan.

use std::iter::Sum;
use std::ops::{Add, Sub};

use kelson_base::proto::Version;

/// The space that a set of keys takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The keys that exist at the latest revision.
    pub keys: u64,
    /// The total size of the live keys' newest records.
    pub live_bytes: u64,
    /// The total size of superseded records and tombstones, which compaction frees.
    pub history_bytes: u64,
}

/// Totals for a subtree. They are stored next to its pointer, so that skipping it does not load the
/// node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    /// The number of keys that exist at the latest revision.
    pub live: u64,
    /// The total size of the live keys' newest records.
    pub bytes: u64,
    /// The total size of all other records.
    pub history_bytes: u64,
    /// The number of entries that are deleted or have older versions.
    pub stale: u64,
    /// No key in the subtree was created or deleted after this main revision, so `live` is exact
    /// from it on. It may be too high after a split, but is never too low.
    pub(crate) count_changed_at: i64,
    /// No key in the subtree has a version after this main revision. It may also be too high.
    pub(crate) changed_at: i64,
}

/// The change that a write makes to the statistics of its leaf and all ancestors.
#[derive(Clone, Copy, Default)]
pub(crate) struct StatsDelta {
    /// The change in live keys.
    pub live: i64,
    /// The change in live bytes.
    pub bytes: i64,
    /// The change in history bytes.
    pub history_bytes: i64,
    /// The change in stale entries.
    pub stale: i64,
    /// The write's main revision if it created or deleted a key, and 0 otherwise.
    pub(crate) count_changed_at: i64,
    /// The write's main revision.
    pub(crate) changed_at: i64,
}

/// The bounds of a scan: `lower <= key < upper`. `None` is unbounded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bounds<'a> {
    /// The inclusive lower bound.
    pub lower: Option<&'a [u8]>,
    /// The exclusive upper bound.
    pub upper: Option<&'a [u8]>,
}

impl Space {
    /// Returns the bytes that count against a quota.
    pub fn bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

impl Add for Space {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            live_bytes: self.live_bytes + other.live_bytes,
            history_bytes: self.history_bytes + other.history_bytes,
        }
    }
}

impl Sub for Space {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            keys: self.keys - other.keys,
            live_bytes: self.live_bytes - other.live_bytes,
            history_bytes: self.history_bytes - other.history_bytes,
        }
    }
}

impl Sum for Space {
    fn sum<I: Iterator<Item = Self>>(spaces: I) -> Self {
        spaces.fold(Self::default(), Self::add)
    }
}

impl Stats {
    /// Returns the space that the subtree's keys take.
    pub(crate) fn space(&self) -> Space {
        Space { keys: self.live, live_bytes: self.bytes, history_bytes: self.history_bytes }
    }

    /// Returns true if the subtree has had no live keys from `at_rev` on.
    pub(crate) fn is_dead_at(&self, at_rev: i64) -> bool {
        self.live == 0 && self.count_changed_at <= at_rev
    }

    /// Updates the statistics after a write.
    pub(crate) fn apply(&mut self, delta: StatsDelta) {
        self.live = self.live.strict_add_signed(delta.live);
        self.bytes = self.bytes.strict_add_signed(delta.bytes);
        self.history_bytes = self.history_bytes.strict_add_signed(delta.history_bytes);
        self.stale = self.stale.strict_add_signed(delta.stale);
        self.count_changed_at = self.count_changed_at.max(delta.count_changed_at);
        self.changed_at = self.changed_at.max(delta.changed_at);
    }

    /// Returns the statistics with the revisions of `other`, which a leaf's entries do not give.
    pub(crate) fn with_revisions_of(self, other: &Self) -> Self {
        Self { count_changed_at: other.count_changed_at, changed_at: other.changed_at, ..self }
    }

    /// Returns the combined statistics of two subtrees.
    pub(crate) fn plus(&self, other: &Self) -> Self {
        Self {
            live: self.live + other.live,
            bytes: self.bytes + other.bytes,
            history_bytes: self.history_bytes + other.history_bytes,
            stale: self.stale + other.stale,
            count_changed_at: self.count_changed_at.max(other.count_changed_at),
            changed_at: self.changed_at.max(other.changed_at),
        }
    }
}

impl StatsDelta {
    /// Returns the delta for inserting an entry whose first version is `version`.
    pub(crate) fn for_new_entry(version: &Version) -> Self {
        let changed_at = version.main;
        if version.is_tombstone {
            return Self { history_bytes: version.size.into(), stale: 1, changed_at, ..Self::default() };
        }
        Self { live: 1, bytes: version.size.into(), count_changed_at: changed_at, changed_at, ..Self::default() }
    }
}

impl Bounds<'_> {
    /// Returns true if neither bound is set.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.lower.is_none() && self.upper.is_none()
    }
}
