//! The ordered index of all keys and their versions: a persistent (copy-on-write) B+tree. It has
//! the role of etcd's `treeIndex`.
//!
//! A clone costs a few reference counts and pins the current state; the writer then copies only the
//! nodes it changes. Readers therefore scan a clone without locks. The index holds no values: a version
//! leads to its record through `records`. Called by `apply`, `view`, `store::compaction` and
//! `store::restore`.

mod branch;
mod entry;
mod key_count_log;
mod keys;
mod leaf;
mod list;
mod node;
mod search;
mod separators;
mod shared_keys;
mod slices;
mod sparse;
mod stats;
mod tombstones;
mod versions;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::convert::Infallible;
use std::ops::ControlFlow;

use kelson_base::proto::{Revision, Version};
use kelson_base::tunable::Tunable;

use key_count_log::KeyCountLog;
use node::Subtree;
use stats::{Bounds, Stats};

pub(crate) use leaf::Entry;
pub(crate) use shared_keys::SharedKeys;
pub use stats::Space;
pub(crate) use versions::Garbage;

/// A sentinel main revision that selects the latest state.
pub(crate) const NEWEST: i64 = i64::MAX;

/// Scanning one leaf costs about as much as replaying this many items of the key count log
/// (measured).
const LOG_ITEMS_PER_LEAF: usize = 8;

/// Read budget steps per replayed item of the key count log. Eight items cost as much as a leaf.
const STEPS_PER_LOG_ITEM: u64 = 4;

/// An approximate lower bound on the mean number of entries per leaf. Leaves in tests are smaller,
/// so that counting exercises every strategy.
const ENTRIES_PER_LEAF_MIN: u64 = 32;

/// Above this many keys, memory usage is estimated from one leaf in every `LEAF_SAMPLE_INTERVAL`.
const UNSAMPLED_KEYS_MAX: Tunable<u64> = Tunable::new(1 << 16, 2000);
const LEAF_SAMPLE_INTERVAL: usize = 16;

/// The keys that a request selects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRange<'a> {
    /// One key.
    One(&'a [u8]),
    /// The keys with `start <= key < end`. Empty if `start >= end`.
    Span {
        /// The inclusive lower bound.
        start: &'a [u8],
        /// The exclusive upper bound, or `None` if unbounded.
        end: Option<&'a [u8]>,
    },
}

/// The deletion of one key; see [`KeyIndex::delete_range`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deletion {
    /// The revision of the tombstone.
    pub revision: Revision,
    /// True if the key must not be copied to the key count log. Counts at older revisions then scan
    /// the changed leaves, which is also faster after a large delete.
    pub is_bulk: bool,
}

/// An ordered map from each key to its versions.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    root: Subtree,
    /// Key creations and deletions since the compacted revision.
    key_count_log: KeyCountLog,
}

impl<'a> KeyRange<'a> {
    /// Follows the etcd API's convention: an empty `range_end` selects one key, and a zero byte
    /// selects all keys from `key` on.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::Span { start: key, end: None },
            end => Self::Span { start: key, end: Some(end) },
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(single) => *single == key,
            Self::Span { start, end } => *start <= key && end.is_none_or(|end| key < end),
        }
    }

    /// Returns the scan bounds, or `None` if the range cannot contain any key.
    fn bounds(start: &'a [u8], end: Option<&'a [u8]>) -> Option<Bounds<'a>> {
        end.is_none_or(|end| start < end).then_some(Bounds { lower: Some(start), upper: end })
    }
}

impl Default for KeyIndex {
    fn default() -> Self {
        Self { root: Subtree::empty(), key_count_log: KeyCountLog::default() }
    }
}

impl KeyIndex {
    /// Returns the number of keys that exist at the latest revision.
    pub(crate) fn live_keys(&self) -> u64 {
        self.root.stats.live
    }

    /// Returns the number of keys that are deleted or have older versions.
    pub(crate) fn stale_keys(&self) -> u64 {
        self.root.stats.stale
    }

    /// Estimates the bytes used. Visits every entry of a small index, and a sample of a large one.
    pub(crate) fn memory_usage(&self) -> u64 {
        let step = if self.live_keys() > UNSAMPLED_KEYS_MAX.get() { LEAF_SAMPLE_INTERVAL } else { 1 };
        (self.key_count_log.bytes() + self.root.measure(step)) as u64
    }

    /// Returns the entry for `key`, even if the key has been deleted.
    pub fn get(&self, key: &[u8]) -> Option<Entry<'_>> {
        self.root.get(key)
    }

    /// Counts the keys in `range` that existed at `at_rev`.
    ///
    /// This takes O(log n) at the latest revision. At an older revision, it either scans the leaves
    /// where keys have since been created or deleted, or replays the key count log, whichever is
    /// cheaper.
    pub(crate) fn count(&self, range: KeyRange<'_>, at_rev: i64) -> u64 {
        let bounds = match range {
            KeyRange::One(key) => return u64::from(self.get(key).is_some_and(|entry| entry.exists_at(at_rev))),
            KeyRange::Span { start, end } => KeyRange::bounds(start, end),
        };
        let Some(bounds) = bounds else { return 0 };
        if self.root.stats.count_changed_at <= at_rev {
            return self.root.count(bounds);
        }
        let mut leaves_max = if self.key_count_log.covers(at_rev) {
            self.key_count_log.count_newer(at_rev, u64::MAX) / LOG_ITEMS_PER_LEAF + 1
        } else {
            usize::MAX
        };
        if let Some(count) = self.root.count_at(bounds, at_rev, &mut leaves_max) {
            return count;
        }
        let net_created = self.key_count_log.net_created_since(at_rev, |key| range.contains(key));
        self.root.count(bounds).strict_add_signed(-net_created)
    }

    /// Returns the space that all keys take.
    pub(crate) fn total_space(&self) -> Space {
        self.root.stats.space()
    }

    /// Returns the space that the keys in `range` take, in O(log n).
    pub(crate) fn space(&self, range: KeyRange<'_>) -> Space {
        match range {
            KeyRange::One(key) => self.get(key).map(Entry::space),
            KeyRange::Span { start, end } => KeyRange::bounds(start, end).map(|bounds| self.root.space(bounds)),
        }
        .unwrap_or_default()
    }

    /// Returns the entry at `offset`, if the keys from `start` on are laid out in order with the
    /// lengths that `weight` gives them. Takes O(log n).
    pub(crate) fn entry_at(&self, start: &[u8], offset: u64, weight: fn(&Space) -> u64) -> Option<Entry<'_>> {
        let before = self.root.space(Bounds { lower: None, upper: Some(start) });
        self.root.entry_at(weight(&before) + offset, weight)
    }

    /// Returns the entry in `range` that was changed last, among those that `is_wanted` accepts.
    pub(crate) fn last_changed(&self, range: KeyRange<'_>, is_wanted: impl Fn(Entry<'_>) -> bool) -> Option<Entry<'_>> {
        let KeyRange::Span { start, end } = range else { return self.scan_first(range).filter(|one| is_wanted(*one)) };
        let (revision, mut last) = (Cell::new(0), None);
        // New keys tend to sort last, so a descending scan skips more.
        let is_older = |stats: &Stats| stats.changed_at <= revision.get();
        let ControlFlow::<Infallible>::Continue(()) =
            self.root.scan_reverse(KeyRange::bounds(start, end)?, &is_older, &mut |entry| {
                if entry.newest_revision().main > revision.get() && is_wanted(entry) {
                    revision.set(entry.newest_revision().main);
                    last = Some(entry);
                }
                ControlFlow::Continue(())
            });
        last
    }

    /// Returns the first entry in `range`, even if its key has been deleted.
    pub(crate) fn scan_first(&self, range: KeyRange<'_>) -> Option<Entry<'_>> {
        self.scan_except(range, |_| false, ControlFlow::Break).break_value()
    }

    /// Returns the worst-case cost of [`KeyIndex::count`] at `at_rev`, in read budget steps.
    /// Results above `max` are not exact.
    pub(crate) fn count_steps(&self, at_rev: i64, max: u64) -> u64 {
        if self.root.stats.count_changed_at <= at_rev {
            0
        } else if self.key_count_log.covers(at_rev) {
            STEPS_PER_LOG_ITEM * self.key_count_log.count_newer(at_rev, max) as u64
        } else {
            STEPS_PER_LOG_ITEM * self.useful_log_len()
        }
    }

    /// Returns the length above which replaying the key count log is slower than scanning all
    /// leaves.
    fn useful_log_len(&self) -> u64 {
        let Stats { live, stale, .. } = self.root.stats;
        (live + stale) / ENTRIES_PER_LEAF_MIN * LOG_ITEMS_PER_LEAF as u64
    }

    /// Visits the entries in `range` in key order. Visits every key that existed at `at_rev`, and
    /// possibly others.
    pub(crate) fn scan<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        at_rev: i64,
        visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        self.scan_except(range, |stats| stats.is_dead_at(at_rev), visit)
    }

    /// Like [`KeyIndex::scan`], but visits every key that has a version at or after `from_rev`.
    pub(crate) fn scan_changed<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        from_rev: i64,
        visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        self.scan_except(range, |stats| stats.changed_at < from_rev, visit)
    }

    fn scan_except<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        skip: impl Fn(&Stats) -> bool,
        mut visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        match range {
            KeyRange::One(key) => self.get(key).map_or(ControlFlow::Continue(()), visit),
            KeyRange::Span { start, end } => match KeyRange::bounds(start, end) {
                Some(bounds) => self.root.scan(bounds, &skip, &mut visit),
                None => ControlFlow::Continue(()),
            },
        }
    }

    /// Like [`KeyIndex::scan`], in descending key order.
    pub(crate) fn scan_reverse<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        at_rev: i64,
        mut visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        match range {
            KeyRange::One(key) => self.get(key).map_or(ControlFlow::Continue(()), visit),
            KeyRange::Span { start, end } => match KeyRange::bounds(start, end) {
                Some(bounds) => self.root.scan_reverse(bounds, &|stats: &Stats| stats.is_dead_at(at_rev), &mut visit),
                None => ControlFlow::Continue(()),
            },
        }
    }

    /// Visits every entry, including deleted keys.
    pub fn for_each<'a>(&'a self, mut visit: impl FnMut(Entry<'a>)) {
        self.root.for_each(&mut visit);
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    pub fn write(&mut self, key: &[u8], make_version: impl FnOnce(Option<Entry<'_>>) -> Version) {
        let Self { root, key_count_log } = self;
        let split = root.write(key, |entry| {
            let version = make_version(entry);
            if entry.is_some_and(|entry| entry.is_live()) == version.is_tombstone {
                key_count_log.push(key, version.revision().main, !version.is_tombstone);
            }
            version
        });
        if let Some(split) = split {
            *root = std::mem::replace(root, Subtree::empty()).grow(split);
        }
    }

    /// Like [`KeyIndex::write`], but the versions of different keys may come in any order. The key
    /// count log cannot record them, so it must be [pruned](Self::prune_key_count_log) past them.
    pub(crate) fn load(&mut self, key: &[u8], make_version: impl FnOnce(Option<Entry<'_>>) -> Version) {
        if let Some(split) = self.root.write(key, make_version) {
            self.root = std::mem::replace(&mut self.root, Subtree::empty()).grow(split);
        }
    }

    /// Deletes every live key in `range`, in key order. `on_delete` sees each entry beforehand.
    pub(crate) fn delete_range(&mut self, range: KeyRange<'_>, mut on_delete: impl FnMut(Entry<'_>) -> Deletion) {
        let Self { root, key_count_log } = self;
        let mut log_deletion = |entry: Entry<'_>| {
            let Deletion { revision, is_bulk } = on_delete(entry);
            if is_bulk {
                key_count_log.omit(revision.main);
            } else {
                key_count_log.push(&entry.key(), revision.main, false);
            }
            revision
        };
        match range {
            KeyRange::One(key) => {
                if root.get(key).is_some_and(|entry| entry.is_live()) {
                    root.delete(key, log_deletion);
                }
            }
            KeyRange::Span { start, end } => {
                if let Some(bounds) = KeyRange::bounds(start, end) {
                    root.delete_range(bounds, &mut log_deletion);
                }
            }
        }
    }

    /// Prunes the key count log up to `at_rev`, below which counts are no longer requested. Drop
    /// the result outside any lock.
    #[must_use]
    pub(crate) fn prune_key_count_log(&mut self, at_rev: i64) -> impl Sized + use<> {
        self.key_count_log.prune(at_rev)
    }

    /// Trims the key count log to the length that is worth replaying. Drop the result outside any
    /// lock.
    #[must_use]
    pub(crate) fn trim_key_count_log(&mut self) -> impl Sized + use<> {
        let max = self.useful_log_len();
        self.key_count_log.trim(max)
    }

    /// Moves the versions that a compaction at `at_rev` makes unreachable into `garbage`. Starts at
    /// key `from`, and stops after visiting about `keys_max` entries in leaves that have stale
    /// entries. Returns the key to resume from, or `None` when finished.
    pub(crate) fn compact(
        &mut self,
        from: Option<&[u8]>,
        at_rev: i64,
        keys_max: usize,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        let mut budget = keys_max.max(1);
        let next = self.root.compact(from, at_rev, &mut budget, garbage);

        while let Some(child) = self.root.only_child() {
            self.root = child;
        }
        if self.root.is_empty() {
            self.root = Subtree::empty();
        }
        next
    }

    /// Asserts the tree's invariants.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        self.root.check_invariants(Bounds::default());
    }
}
