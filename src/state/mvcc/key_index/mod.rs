//! The ordered index of all keys with all their versions: a persistent B+tree.
//!
//! Cloning it is one reference count and pins its state; the writer then copies only the nodes it changes. So a reader
//! walks a clone without any lock. It knows revisions, but neither leases nor requests. Called by `apply`, `view`,
//! `compaction`, `restore`.

mod blob_table;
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

use blob_table::BlockTable;
use branch::BRANCH_MAX;
use entries::Entries;
pub use entry::Entry;
use key_count_log::KeyCountLog;
use leaf::LEAF_MAX;
use node::Subtree;
pub use prefetch::{PREFETCH_BATCH, prefetch_records};
pub use search::{HEAD_BYTES, head};
use stats::{Bounds, Stats};
use versions::IndexMemory;
pub use versions::{Garbage, Version, VersionRef, Versions};

use super::event::Revision;
use super::image_codec::{ImageReader, ImageWriter};
use crate::proto::{Block, Record};

/// Main revision that stands for the newest state.
pub const NEWEST: i64 = i64::MAX;

/// No index is higher.
const HEIGHT_MAX: usize = 64;

/// Nodes built from sorted entries are filled to three quarters, so that the first inserts do not split them all.
const FILL_QUARTERS: usize = 3;

/// Looking through one leaf costs about as much as this many steps in the log of creations and removals (measured).
const LOG_ITEMS_PER_LEAF: usize = 8;

/// Following that log costs so many steps from one key to the next for each entry, or a leaf for eight of them.
const STEPS_PER_LOG_ITEM: u64 = 4;

/// Leaves have about so many entries at least, on average. Those of tests have fewer, so that counts there take every way.
const ENTRIES_PER_LEAF_MIN: u64 = 32;

/// With more keys than this, one leaf of so many is looked at for the memory that all take.
const UNSAMPLED_KEYS_MAX: u64 = if cfg!(test) { 2000 } else { 1 << 16 };
const LEAF_SAMPLE_INTERVAL: usize = 16;

/// The keys a request is about.
#[derive(Clone, Copy, Debug)]
pub enum KeyRange<'a> {
    /// One key.
    One(&'a [u8]),
    /// `start <= key < end`; no end = all that follow. Empty when `start >= end`.
    Span {
        /// First key.
        start: &'a [u8],
        /// First key behind the range.
        end: Option<&'a [u8]>,
    },
}

/// All keys by order, each with its versions.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    root: Subtree,
    /// Every creation and removal since the compacted revision.
    key_count_log: KeyCountLog,
    /// Every block in which a packed version lies, until it is [forgotten](KeyIndex::forget_block).
    blocks: BlockTable,
}

impl<'a> KeyRange<'a> {
    /// By the API's convention: no `range_end` = one key, a zero byte = all from `key` on.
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

    /// `None` when the range is empty whatever is stored.
    fn bounds(start: &'a [u8], end: Option<&'a [u8]>) -> Option<Bounds<'a>> {
        end.is_none_or(|end| start < end).then_some(Bounds { lower: Some(start), upper: end })
    }
}

/// Makes an index of sorted entries, bottom up.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    leaves: Vec<Subtree>,
    /// The leaf being filled.
    entries: Entries,
    count_changed_at: i64,
    blocks: BlockTable,
}

impl IndexBuilder {
    /// Adds a key that follows all those before; it was not created or removed after `reshaped`.
    pub fn push(&mut self, mut versions: Versions, count_changed_at: i64) {
        if self.entries.len() == LEAF_MAX / 4 * FILL_QUARTERS {
            self.finish_leaf();
        }
        if self.entries.is_empty() {
            self.entries.reserve_exact(LEAF_MAX / 4 * FILL_QUARTERS);
        }
        if !versions.loose.is_empty() {
            versions::pack_flushed(&mut versions.loose, &mut versions.packed, &mut self.blocks, usize::MAX);
        }
        self.entries.push(versions);
        self.count_changed_at = self.count_changed_at.max(count_changed_at);
    }

    /// The index.
    pub fn finish(mut self) -> KeyIndex {
        self.finish_leaf();
        let mut level = self.leaves;
        while level.len() > 1 {
            let mut children = level.into_iter().peekable();
            level = Vec::new();
            while children.peek().is_some() {
                level.push(Subtree::branch(children.by_ref().take(BRANCH_MAX / 4 * FILL_QUARTERS).collect()));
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
    /// Writes it without its records.
    pub fn write_to(&self, output: &mut ImageWriter<'_>) {
        self.key_count_log.write_to(output);
        self.root.write_to(&self.blocks, output);
    }

    /// The index that was written.
    pub fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let (key_count_log, mut blocks) = (KeyCountLog::read_from(input)?, BlockTable::default());
        Some(Self { root: Subtree::read_from(input, &mut blocks, HEIGHT_MAX)?, key_count_log, blocks })
    }

    /// Keys that exist at the newest revision.
    pub fn live_keys(&self) -> u64 {
        self.root.stats.live
    }

    /// About what it takes in memory, and what the records do that lie on the heap. Looks at every entry, or at some when they
    /// are many.
    pub fn memory_usage(&self) -> (u64, u64) {
        let mut size = IndexMemory { index: self.key_count_log.bytes(), records: 0 };
        let step = if self.live_keys() > UNSAMPLED_KEYS_MAX { LEAF_SAMPLE_INTERVAL } else { 1 };
        self.root.measure(&self.blocks, &mut size, step);
        (size.index as u64, size.records as u64)
    }

    /// The entry of a key, which may be a removed one.
    pub fn get(&self, key: &[u8]) -> Option<Entry<'_>> {
        self.root.get(key, &self.blocks)
    }

    /// The version that was written at a revision, if it is kept; it was one of this key.
    pub fn get_version(&self, key: &[u8], revision: Revision) -> Option<VersionRef<'_>> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.get(leaf.position_of_version(key, revision, &self.blocks)?, &self.blocks).written_at(revision)
    }

    /// Records that are looked at to find the one of a key at main revision `at`, that one included.
    pub fn records_needed_to_read(&self, key: &[u8], at_rev: i64) -> impl Iterator<Item = Cow<'_, Record>> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.range(leaf.candidates(key), &self.blocks).flat_map(move |entry| {
            let newest = entry.newest();
            let older = if newest.revision().main > at_rev { entry.live_at(at_rev) } else { None };
            std::iter::once(newest.record()).chain(older)
        })
    }

    /// The same to write a key.
    pub fn records_needed_to_write(&self, key: &[u8]) -> impl Iterator<Item = &Record> {
        let leaf = self.root.find_leaf(key);
        leaf.entries.records(leaf.write_candidates(key))
    }

    /// Keys in `range` that existed at main revision `at`. At the newest revision O(log n). At an older one it walks the
    /// leaves in which keys were created or removed since, or follows the log of that, whichever is less.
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

    /// Keys in `range` that exist, and the bytes of their records, without looking at each.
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

    /// What [`KeyIndex::count`] costs at worst at main revision `at`, in steps of a walk from key to key; once it is more
    /// than `max`, something above that.
    pub fn count_steps(&self, at_rev: i64, max: u64) -> u64 {
        if self.root.stats.count_changed_at <= at_rev {
            0
        } else if self.key_count_log.covers(at_rev) {
            STEPS_PER_LOG_ITEM * self.key_count_log.count_newer(at_rev, max) as u64
        } else {
            STEPS_PER_LOG_ITEM * self.useful_log_len()
        }
    }

    /// To follow more creations and removals than this takes longer than to look through all leaves.
    fn useful_log_len(&self) -> u64 {
        let Stats { live, stale, .. } = self.root.stats;
        (live + stale) / ENTRIES_PER_LEAF_MIN * LOG_ITEMS_PER_LEAF as u64
    }

    /// Visits the entries in `range` in key order, at least all that existed at main revision `at`.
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

    /// As [`KeyIndex::scan`], from the last key to the first.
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

    /// Visits every entry, removed keys included.
    pub fn for_each<'a>(&'a self, mut visit: impl FnMut(Entry<'a>)) {
        self.root.for_each(&self.blocks, &mut visit);
    }

    /// Gives `key` the version that `make` makes of its entry so far.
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

    /// Gives every key in `range` that exists the tombstone that `make` makes for it, in key order.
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

    /// Lets the version of a key that was written at `revision` be read from a block, where the same record lies.
    /// Nothing is done when there is no such version any more.
    pub fn relocate(&mut self, revision: Revision, record: Record) {
        record.mark_live();
        self.root.relocate(revision, record, &mut self.blocks).mark_dead();
    }

    /// Lets go of a block in which nothing counts as live, and so no version lies. Until then the index may keep it alive.
    pub fn release_block(&mut self, block: &Arc<Block>) {
        self.blocks.remove(block);
    }

    /// Says of an index made by a [`Builder`] that `version` created or removed its key; to be called in
    /// revision order for all that did since the compacted revision.
    pub fn log_count_change(&mut self, version: &Version) {
        self.key_count_log.push(version.record().key(), version.revision().main, !version.is_tombstone());
    }

    /// Forgets creations and removals up to main revision `at`; counts at older revisions are no longer asked for. The
    /// result is to be dropped outside any lock.
    #[must_use]
    pub fn prune_key_count_log(&mut self, at_rev: i64) -> impl Sized + use<> {
        self.key_count_log.prune(at_rev)
    }

    /// Forgets creations and removals that no count would follow, for there are so many after them. The result is to be dropped
    /// outside any lock.
    #[must_use]
    pub fn trim_key_count_log(&mut self) -> impl Sized + use<> {
        let max = self.useful_log_len();
        self.key_count_log.trim(max)
    }

    /// Drops versions that nobody may ask for when nothing before `at` may be read, from key `from` on, until about
    /// `keys_max` entries with something to drop, or neighbours of such, were visited. Returns where to go on, `None`
    /// at the end.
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

    /// The blocks that it keeps alive for packed versions.
    #[cfg(test)]
    pub fn blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.blocks.iter()
    }

    /// How many keys have packed versions in their leaf, in one run, and in many.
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
