//! The ordered index of all keys and their versions: a persistent (copy-on-write) B+tree. It has
//! the role of etcd's `treeIndex`.
//!
//! A clone costs a few reference counts and pins the current state; the writer then copies only the
//! nodes it changes. Readers therefore scan a clone without locks. The index knows about revisions,
//! but not about leases or requests. Called by `apply`, `view`, `store::compaction` and
//! `store::restore`.

mod block_table;
mod branch;
mod entries;
mod entry;
mod key_count_log;
mod leaf;
mod list;
mod node;
mod packed;
pub(super) mod prefetch;
mod search;
mod separators;
mod sparse;
mod stats;
mod versions;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::base::tunable::Tunable;
use crate::proto::{Block, Record};
use crate::state::event::Revision;
use crate::state::image_codec::{ImageReader, ImageWriter};
use block_table::BlockTable;
use branch::BRANCH_MAX;
use entries::Entries;
use key_count_log::KeyCountLog;
use leaf::LEAF_MAX;
use node::Subtree;
use stats::{Bounds, Stats};
use versions::IndexMemory;

pub use entry::Entry;
pub use prefetch::{PREFETCH_BATCH, prefetch_records};
pub use search::{HEAD_BYTES, head};
pub use versions::{Garbage, Version, VersionRef, Versions};

/// A sentinel main revision that selects the latest state.
pub const NEWEST: i64 = i64::MAX;

/// An upper bound on the tree's height.
const HEIGHT_MAX: usize = 64;

/// Bulk-loaded nodes are three quarters full, so that the first inserts do not split them all.
const FILL_QUARTERS: usize = 3;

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
pub enum KeyRange<'a> {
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

/// An ordered map from each key to its versions.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    root: Subtree,
    /// Key creations and deletions since the compacted revision.
    key_count_log: KeyCountLog,
    /// The blocks that packed versions refer to. Each stays here until it is
    /// [released](KeyIndex::release_block).
    blocks: BlockTable,
}

impl<'a> KeyRange<'a> {
    /// Follows the etcd API's convention: an empty `range_end` selects one key, and a zero byte
    /// selects all keys from `key` on.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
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

/// Bulk-loads an index bottom-up from sorted entries.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    leaves: Vec<Subtree>,
    /// The leaf being filled.
    entries: Entries,
    count_changed_at: i64,
    blocks: BlockTable,
}

impl IndexBuilder {
    /// Appends a key, which must sort after all earlier ones. It must not have been created or
    /// deleted after main revision `count_changed_at`.
    pub fn push(&mut self, mut versions: Versions, count_changed_at: i64) {
        if self.entries.len() == LEAF_MAX.get() / 4 * FILL_QUARTERS {
            self.finish_leaf();
        }
        if self.entries.is_empty() {
            self.entries.reserve_exact(LEAF_MAX.get() / 4 * FILL_QUARTERS);
        }
        if !versions.loose.is_empty() {
            versions::pack_flushed(&mut versions.loose, &mut versions.packed, &mut self.blocks, usize::MAX);
        }
        self.entries.push(versions);
        self.count_changed_at = self.count_changed_at.max(count_changed_at);
    }

    /// Builds the branches and returns the index.
    pub fn finish(mut self) -> KeyIndex {
        self.finish_leaf();
        let mut level = self.leaves;
        while level.len() > 1 {
            let mut children = level.into_iter().peekable();
            level = Vec::new();
            while children.peek().is_some() {
                level.push(Subtree::branch(children.by_ref().take(BRANCH_MAX.get() / 4 * FILL_QUARTERS).collect()));
            }
        }
        KeyIndex {
            root: level.pop().unwrap_or_else(Subtree::empty),
            key_count_log: KeyCountLog::default(),
            blocks: self.blocks,
        }
    }

    fn finish_leaf(&mut self) {
        if !self.entries.is_empty() {
            self.leaves.push(Subtree::leaf(std::mem::take(&mut self.entries), self.count_changed_at));
            self.count_changed_at = 0;
        }
    }
}

impl Default for KeyIndex {
    fn default() -> Self {
        Self { root: Subtree::empty(), key_count_log: KeyCountLog::default(), blocks: BlockTable::default() }
    }
}

impl KeyIndex {
    /// Writes the index, without its records, to an index image.
    pub fn write_to(&self, output: &mut ImageWriter<'_>) {
        self.key_count_log.write_to(output);
        self.root.write_to(&self.blocks, output);
    }

    /// Reads the output of [`KeyIndex::write_to`].
    pub fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let (key_count_log, mut blocks) = (KeyCountLog::read_from(input)?, BlockTable::default());
        Some(Self { root: Subtree::read_from(input, &mut blocks, HEIGHT_MAX)?, key_count_log, blocks })
    }

    /// Returns the number of keys that exist at the latest revision.
    pub fn live_keys(&self) -> u64 {
        self.root.stats.live
    }

    /// Estimates the bytes used by the index and by heap records, in that order. Visits every entry
    /// of a small index, and a sample of a large one.
    pub fn memory_usage(&self) -> (u64, u64) {
        let mut size = IndexMemory { index: self.key_count_log.bytes(), records: 0 };
        let step = if self.live_keys() > UNSAMPLED_KEYS_MAX.get() { LEAF_SAMPLE_INTERVAL } else { 1 };
        self.root.measure(&self.blocks, &mut size, step);
        (size.index as u64, size.records as u64)
    }

    /// Returns the entry for `key`, even if the key has been deleted.
    pub fn get(&self, key: &[u8]) -> Option<Entry<'_>> {
        self.root.get(key, &self.blocks)
    }

    /// Returns the version written at `revision`, if it is still retained. That revision must have
    /// written `key`.
    pub fn get_version(&self, key: &[u8], revision: Revision) -> Option<VersionRef<'_>> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.get(leaf.position_of_version(key, revision, &self.blocks)?, &self.blocks).written_at(revision)
    }

    /// Returns the records that a lookup of `key` at `at_rev` reads, including the result.
    pub fn records_needed_to_read(&self, key: &[u8], at_rev: i64) -> impl Iterator<Item = Cow<'_, Record>> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.range(leaf.candidates(key), &self.blocks).flat_map(move |entry| {
            let newest = entry.newest();
            let older = if newest.revision().main > at_rev { entry.live_at(at_rev) } else { None };
            std::iter::once(newest.record()).chain(older)
        })
    }

    /// Returns the records that a write to `key` reads.
    pub fn records_needed_to_write(&self, key: &[u8]) -> impl Iterator<Item = &Record> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.records(leaf.write_candidates(key))
    }

    /// Counts the keys in `range` that existed at `at_rev`.
    ///
    /// This takes O(log n) at the latest revision. At an older revision, it either scans the leaves
    /// where keys have since been created or deleted, or replays the key count log, whichever is
    /// cheaper.
    pub fn count(&self, range: KeyRange<'_>, at_rev: i64) -> u64 {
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
        if let Some(count) = self.root.count_at(bounds, at_rev, &self.blocks, &mut leaves_max) {
            return count;
        }
        let net_created = self.key_count_log.net_created_since(at_rev, |key| range.contains(key));
        self.root.count(bounds).strict_add_signed(-net_created)
    }

    /// Returns the number of live keys in `range` and the total size of their records, using the
    /// subtree statistics.
    pub fn count_and_bytes(&self, range: KeyRange<'_>) -> (u64, u64) {
        match range {
            KeyRange::One(key) => {
                self.get(key).map_or((0, 0), |entry| (u64::from(entry.live().is_some()), entry.live_bytes()))
            }
            KeyRange::Span { start, end } => {
                KeyRange::bounds(start, end).map_or((0, 0), |bounds| self.root.count_and_bytes(bounds))
            }
        }
    }

    /// Returns the worst-case cost of [`KeyIndex::count`] at `at_rev`, in read budget steps.
    /// Results above `max` are not exact.
    pub fn count_steps(&self, at_rev: i64, max: u64) -> u64 {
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
    pub fn scan<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        at_rev: i64,
        mut visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        match range {
            KeyRange::One(key) => self.get(key).map_or(ControlFlow::Continue(()), visit),
            KeyRange::Span { start, end } => match KeyRange::bounds(start, end) {
                Some(bounds) => {
                    self.root.scan(bounds, &self.blocks, &|stats: &Stats| stats.is_dead_at(at_rev), &mut visit)
                }
                None => ControlFlow::Continue(()),
            },
        }
    }

    /// Like [`KeyIndex::scan`], in descending key order.
    pub fn scan_reverse<'a, B>(
        &'a self,
        range: KeyRange<'_>,
        at_rev: i64,
        mut visit: impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        match range {
            KeyRange::One(key) => self.get(key).map_or(ControlFlow::Continue(()), visit),
            KeyRange::Span { start, end } => match KeyRange::bounds(start, end) {
                Some(bounds) => {
                    self.root.scan_reverse(bounds, &self.blocks, &|stats: &Stats| stats.is_dead_at(at_rev), &mut visit)
                }
                None => ControlFlow::Continue(()),
            },
        }
    }

    /// Visits every entry, including deleted keys.
    pub fn for_each<'a>(&'a self, mut visit: impl FnMut(Entry<'a>)) {
        self.root.for_each(&self.blocks, &mut visit);
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    pub fn write(&mut self, key: &[u8], make_version: impl FnOnce(Option<Entry<'_>>) -> Version) {
        let Self { root, key_count_log, blocks } = self;
        let split = root.write(key, blocks, |entry| {
            let version = make_version(entry);
            if entry.is_some_and(|entry| entry.live().is_some()) == version.is_tombstone() {
                key_count_log.push(key, version.revision().main, !version.is_tombstone());
            }
            version
        });
        if let Some(split) = split {
            *root = std::mem::replace(root, Subtree::empty()).grow(split);
        }
    }

    /// Adds a tombstone, built by `make_version`, to every live key in `range`, in key order.
    pub fn delete_range(&mut self, range: KeyRange<'_>, mut make_version: impl FnMut(Entry<'_>) -> Version) {
        match range {
            KeyRange::One(key) => {
                if self.get(key).is_some_and(|entry| entry.live().is_some()) {
                    self.write(key, |entry| make_version(entry.expect("the key was found above")));
                }
            }
            KeyRange::Span { start, end } => {
                let Some(bounds) = KeyRange::bounds(start, end) else { return };
                let Self { root, key_count_log, blocks } = self;
                root.delete_range(bounds, blocks, &mut |entry| {
                    let tombstone = make_version(entry);
                    key_count_log.push(entry.key(), tombstone.revision().main, false);
                    tombstone
                });
            }
        }
    }

    /// Points the version written at `revision` to `record`, an identical copy in a block. Does
    /// nothing if that version no longer exists.
    pub fn relocate(&mut self, revision: Revision, record: Record) {
        record.mark_live();
        self.root.relocate(revision, record, &mut self.blocks).mark_dead();
    }

    /// Drops the index's reference to `block`, which must have no live records. Until then, the
    /// index may keep the block alive.
    pub fn release_block(&mut self, block: &Arc<Block>) {
        self.blocks.remove(block);
    }

    /// Records that `version` created or deleted its key, in an index built by [`IndexBuilder`].
    /// Must be called in revision order for every such version since the compacted revision.
    pub fn log_count_change(&mut self, version: &Version) {
        self.key_count_log.push(version.record().key(), version.revision().main, !version.is_tombstone());
    }

    /// Prunes the key count log up to `at_rev`, below which counts are no longer requested. Drop
    /// the result outside any lock.
    #[must_use]
    pub fn prune_key_count_log(&mut self, at_rev: i64) -> impl Sized + use<> {
        self.key_count_log.prune(at_rev)
    }

    /// Trims the key count log to the length that is worth replaying. Drop the result outside any
    /// lock.
    #[must_use]
    pub fn trim_key_count_log(&mut self) -> impl Sized + use<> {
        let max = self.useful_log_len();
        self.key_count_log.trim(max)
    }

    /// Moves the versions that a compaction at `at_rev` makes unreachable into `garbage`. Starts at
    /// key `from`, and stops after visiting about `keys_max` entries in leaves that have stale
    /// entries. Returns the key to resume from, or `None` when finished.
    pub fn compact(
        &mut self,
        from: Option<&[u8]>,
        at_rev: i64,
        keys_max: usize,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        let mut budget = keys_max.max(1);
        let next = self.root.compact(from, at_rev, &mut budget, &mut self.blocks, garbage);
        garbage.blocks = self.blocks.clone();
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
    pub fn check_invariants(&self) {
        self.root.check_invariants(&self.blocks, Bounds::default());
    }

    /// Returns the blocks that are kept alive for packed versions.
    #[cfg(test)]
    pub fn blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.blocks.iter()
    }

    /// Counts the keys whose packed versions are inline, in one run, and in several runs.
    #[cfg(test)]
    pub fn packed_keys(&self) -> [usize; 3] {
        let mut keys = [0; 3];
        self.for_each(|entry| match entry.packed() {
            None => {}
            Some(packed::PackedVersions::Inline(_)) => keys[0] += 1,
            Some(packed::PackedVersions::One(_)) => keys[1] += 1,
            Some(packed::PackedVersions::Many(_)) => keys[2] += 1,
        });
        keys
    }
}
