//! Leaf nodes of the key index: keys in order, each with its encoded newest version. Older versions
//! are in a sparse side array, because most keys have none. A deletion only sets a bit, until the
//! key is written again.

use std::ops::Range;
use std::sync::Arc;

use kelson_base::proto::{Revision, Version};
use kelson_base::tunable::Tunable;

use super::keys::Keys;
use super::separators::shortest_separator;
use super::slices::Slices;
use super::sparse::{SparseArray, with_gap};
use super::stats::{Bounds, Space, Stats, StatsDelta};
use super::tombstones::Tombstones;
use super::versions::{Garbage, OlderVersions};

/// The most entries per leaf. Tests use small nodes, so that a few keys make a deep tree.
pub(crate) const LEAF_MAX: Tunable<usize> = Tunable::new(64, 8);
const _: () = assert!(LEAF_MAX.production() <= u64::BITS as usize, "a leaf has one bit for each entry");
/// A leaf is also full at this total length of keys, because an insert may copy them all.
const KEY_BYTES_MAX: usize = 32 << 10;
/// An upper bound on the size of an encoded version.
const VERSION_BYTES_MAX: usize = 64;

/// The number of children by which a branch's capacity grows.
pub(crate) const GROWTH_STEP: usize = 8;

/// The separator and the right half of a split node.
pub(crate) type RightHalf<N> = (Box<[u8]>, N);

/// A leaf node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaf {
    /// Shared between the copies of a leaf until a key is added or removed.
    pub keys: Arc<Keys>,
    /// Shared between the copies of a leaf until a key is put or compacted.
    pub versions: triomphe::Arc<StoredVersions>,
    /// Bit `i` is set if entry `i` exists at the latest revision, so that counting is a popcount.
    pub live: u64,
    /// Invariant: the newest stored version of each of these entries is a put, if it has any.
    pub tombstones: Tombstones,
}

/// The versions of a leaf's entries, except for [`Leaf::tombstones`].
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredVersions {
    /// The newest version of each key. It is empty if the key has only a tombstone.
    pub newest: Slices,
    /// Invariant: no element is empty.
    pub older: SparseArray<OlderVersions>,
}

/// A borrowed index entry.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    pub(super) leaf: &'a Leaf,
    pub(super) pos: usize,
}

impl Leaf {
    /// Creates a leaf with copies of sorted entries.
    pub(crate) fn new<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Self {
        let entries: Vec<_> = entries.collect();
        assert!(entries.len() <= u64::BITS as usize, "a leaf has one bit for each entry");
        let keys: Vec<_> = entries.iter().map(|entry| entry.key()).collect();
        let newest = Slices::new(entries.iter().map(|entry| entry.leaf.versions.newest.get(entry.pos)));
        let mut versions = StoredVersions { newest, older: SparseArray::default() };
        let mut live = 0;
        let mut tombstones = Tombstones::default();
        for (pos, entry) in entries.iter().enumerate() {
            live |= u64::from(entry.is_live()) << pos;
            if let Some(older) = entry.older() {
                debug_assert!(!older.is_empty(), "no list of older versions is empty");
                *versions.older.get_or_default(pos) = older.clone();
            }
            if let Some(revision) = entry.deleted_at() {
                tombstones.insert(pos, revision);
            }
        }
        Self { keys: Arc::new(Keys::new(&keys)), versions: triomphe::Arc::new(versions), live, tombstones }
    }

    fn versions_mut(&mut self) -> &mut StoredVersions {
        triomphe::Arc::make_mut(&mut self.versions)
    }

    /// Returns the number of entries.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns entry `pos`.
    #[inline]
    pub(crate) fn get(&self, pos: usize) -> Entry<'_> {
        Entry { leaf: self, pos }
    }

    /// Iterates over the entries at `positions`.
    pub(crate) fn range(&self, positions: Range<usize>) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        positions.map(|pos| self.get(pos))
    }

    /// Iterates over all entries.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        self.range(0..self.len())
    }

    /// Returns the heap memory used.
    pub(crate) fn bytes(&self) -> usize {
        let older: usize = self.iter().filter_map(Entry::older).map(OlderVersions::bytes).sum();
        let versions = size_of::<StoredVersions>() + self.versions.newest.bytes() + self.versions.older.bytes();
        self.keys.bytes() + versions + older + self.tombstones.bytes()
    }

    /// Returns true if both leaves fit in one that the next insert does not split again.
    pub(crate) fn can_merge_with(&self, right: &Self) -> bool {
        self.len() + right.len() <= LEAF_MAX.get() / 4 * 3
            && self.keys.key_bytes() + right.keys.key_bytes() < KEY_BYTES_MAX
    }

    /// Returns the positions of the entries in `bounds`.
    pub(crate) fn positions_in(&self, bounds: Bounds<'_>) -> Range<usize> {
        let pos = |key| self.keys.find(key).unwrap_or_else(|pos| pos);
        let start = bounds.lower.map_or(0, pos);
        start..bounds.upper.map_or(self.len(), pos).max(start)
    }

    /// Computes the leaf's statistics. The revisions are 0, because they cannot be derived from
    /// the entries.
    pub(crate) fn stats(&self) -> Stats {
        let Space { keys, live_bytes, history_bytes } = self.iter().map(Entry::space).sum();
        Stats {
            live: keys,
            bytes: live_bytes,
            history_bytes,
            stale: self.iter().filter(|entry| entry.is_stale()).count() as u64,
            ..Stats::default()
        }
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    /// Returns the change in statistics and, if the leaf split, its right half.
    pub(crate) fn write(
        &mut self,
        key: &[u8],
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> (StatsDelta, Option<RightHalf<Self>>) {
        let pos = match self.keys.find(key) {
            Ok(pos) => return (self.supersede(pos, &make_version(Some(self.get(pos)))), None),
            Err(pos) => pos,
        };
        let version = make_version(None);
        let delta = StatsDelta::for_new_entry(&version);
        if self.len() < LEAF_MAX.get() && (self.len() < 2 || self.keys.key_bytes() < KEY_BYTES_MAX) {
            self.insert(pos, key, &version);
            return (delta, None);
        }
        (delta, Some(self.insert_and_split(pos, key, &version)))
    }

    /// Makes `version` the newest version of entry `pos`. Returns the change in statistics.
    fn supersede(&mut self, pos: usize, version: &Version) -> StatsDelta {
        let entry = self.get(pos);
        debug_assert!(version.revision() > entry.newest_revision(), "{version:?} is out of order");
        if version.is_tombstone && entry.is_live() && *version == entry.tombstone(version.revision()) {
            return self.delete(pos, version.revision());
        }
        let before = EntryStats::of(entry);
        if let Some(tombstone) = entry.deleted_at().map(|revision| entry.tombstone(revision)) {
            self.tombstones.remove(pos);
            self.push_version(pos, &tombstone);
        }
        self.push_version(pos, version);
        StatsDelta::between(before, self.get(pos))
    }

    /// Deletes the live entry `pos` at `revision`. Returns the change in statistics.
    pub(crate) fn delete(&mut self, pos: usize, revision: Revision) -> StatsDelta {
        debug_assert!(self.get(pos).is_live(), "a tombstone follows a put");
        debug_assert!(self.get(pos).newest_revision() < revision, "the versions of a key ascend");
        let before = EntryStats::of(self.get(pos));
        self.tombstones.insert(pos, revision);
        self.live &= !(1 << pos);
        StatsDelta::between(before, self.get(pos))
    }

    fn push_version(&mut self, pos: usize, version: &Version) {
        let StoredVersions { newest, older } = self.versions_mut();
        if !newest.get(pos).is_empty() {
            older.get_or_default(pos).push(newest.get(pos));
        }
        self.set_newest(pos, version);
    }

    fn set_newest(&mut self, pos: usize, version: &Version) {
        let mut encoded = Vec::with_capacity(VERSION_BYTES_MAX);
        version.encode(&mut encoded);
        self.versions_mut().newest.set(pos, &encoded);
        self.live = self.live & !(1 << pos) | u64::from(!version.is_tombstone) << pos;
    }

    fn insert(&mut self, pos: usize, key: &[u8], version: &Version) {
        Arc::make_mut(&mut self.keys).insert(pos, key);
        self.versions_mut().newest.insert(pos, &[]);
        self.live = with_gap(self.live, pos);
        self.versions_mut().older.insert_gap(pos);
        self.tombstones.insert_gap(pos);
        if version.is_tombstone && *version == self.get(pos).tombstone(version.revision()) {
            self.tombstones.insert(pos, version.revision());
        } else {
            self.set_newest(pos, version);
        }
    }

    /// Inserts into a full leaf and returns the right half. Sequential inserts split at the
    /// insertion point rather than in the middle, so that they leave full leaves even when other
    /// keys sort after them.
    fn insert_and_split(&mut self, pos: usize, key: &[u8], version: &Version) -> RightHalf<Self> {
        let (len, middle) = (self.len(), self.len() / 2);
        let split = if pos == len || pos > middle && self.is_latest_insert(pos - 1) { pos } else { middle };
        let mut right = Self::new(self.range(split..len));
        *self = Self::new(self.range(0..split));
        if pos <= split && pos < len {
            self.insert(pos, key, version)
        } else {
            right.insert(pos - split, key, version)
        }
        (shortest_separator(&self.keys.get(self.len() - 1), &right.keys.get(0)).into(), right)
    }

    /// Returns true if the most recent write to this leaf created the key at `pos`. An update does
    /// not count, because a hot key is no sign of sequential inserts.
    fn is_latest_insert(&self, pos: usize) -> bool {
        let newest = self.get(pos).newest();
        newest.number == 1 && self.iter().all(|other| other.newest_revision() <= newest.revision())
    }

    /// Moves the versions that a compaction at `at_rev` [drops](Entry::garbage_end) into `garbage`.
    pub(crate) fn compact(&mut self, at_rev: i64, garbage: &mut Garbage) {
        for pos in 0..self.len() {
            let entry = self.get(pos);
            let deleted_at = entry.deleted_at().filter(|revision| revision.main <= at_rev);
            let garbage_end = deleted_at.or_else(|| entry.garbage_end(at_rev));
            if deleted_at.is_some() {
                garbage.versions.extend(entry.newest_stored());
                self.versions_mut().newest.set(pos, &[]);
            }
            if let Some(end) = garbage_end
                && let Some(older) = self.versions_mut().older.get_mut(pos)
            {
                older.remove_before(end, garbage);
                self.versions_mut().older.remove_if(pos, OlderVersions::is_empty);
            }
        }
        let is_gone = |entry: &Entry<'_>| !entry.is_live() && entry.newest_revision().main < at_rev;
        if self.iter().any(|entry| is_gone(&entry)) {
            garbage.versions.extend(self.iter().filter(is_gone).map(Entry::newest));
            *self = Self::new(self.iter().filter(|entry| !is_gone(entry)));
        }
    }
}

/// One entry's contribution to [`Stats`].
#[derive(Clone, Copy)]
struct EntryStats {
    is_live: bool,
    is_stale: bool,
    space: Space,
}

impl EntryStats {
    /// Returns the current contribution of `entry`.
    fn of(entry: Entry<'_>) -> Self {
        Self { is_live: entry.is_live(), is_stale: entry.is_stale(), space: entry.space() }
    }
}

impl StatsDelta {
    /// Returns the delta from `before` to the current state of `entry`.
    fn between(before: EntryStats, entry: Entry<'_>) -> Self {
        let after = EntryStats::of(entry);
        let changed_at = entry.newest_revision().main;
        Self {
            live: i64::from(after.is_live) - i64::from(before.is_live),
            bytes: after.space.live_bytes.cast_signed() - before.space.live_bytes.cast_signed(),
            history_bytes: after.space.history_bytes.cast_signed() - before.space.history_bytes.cast_signed(),
            stale: i64::from(after.is_stale) - i64::from(before.is_stale),
            count_changed_at: if after.is_live == before.is_live { 0 } else { changed_at },
            changed_at,
        }
    }
}
