//! Per-subtree statistics, which let counts, scans and compaction skip whole subtrees, and the key
//! bounds of a scan.

use kelson_base::proto::Version;

/// Totals for a subtree. They are stored next to its pointer, so that skipping it does not load the
/// node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    /// The number of keys that exist at the latest revision.
    pub live: u64,
    /// The total size of the live keys' newest records.
    pub bytes: u64,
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

impl Stats {
    /// Returns true if the subtree has had no live keys from `at_rev` on.
    pub(crate) fn is_dead_at(&self, at_rev: i64) -> bool {
        self.live == 0 && self.count_changed_at <= at_rev
    }

    /// Updates the statistics after a write.
    pub(crate) fn apply(&mut self, delta: StatsDelta) {
        self.live = self.live.strict_add_signed(delta.live);
        self.bytes = self.bytes.strict_add_signed(delta.bytes);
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
            return Self { stale: 1, changed_at, ..Self::default() };
        }
        Self { live: 1, bytes: version.size.into(), stale: 0, count_changed_at: changed_at, changed_at }
    }
}

impl Bounds<'_> {
    /// Returns true if neither bound is set.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.lower.is_none() && self.upper.is_none()
    }
}
