//! An index of which keys changed at which revisions, shared by all streams. Used by `slice`.
//!
//! The first watcher to read a part of the history indexes it. Later watchers find their changes by
//! binary search, so their cost follows their events and not the length of the history.
//!
//! The index is a cache of immutable facts, so it needs no invalidation. It copies keys and holds
//! no records, so it pins nothing in the store.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kelson_base::tunable::Tunable;
use parking_lot::Mutex;

use super::range_index::KeyRange;
use crate::state::SharedBatch;

/// Adjacent segments are merged up to this size. Watchers with many different start revisions would
/// otherwise leave many small segments, each of which costs a search.
const MERGED_BYTES_MAX: Tunable<usize> = Tunable::new(192 << 10, 400);

/// The indexed parts of the history.
#[derive(Debug)]
pub(super) struct ChangeIndex {
    bytes_max: usize,
    // Held for one lookup or insertion, and never while the history is read.
    segments: Mutex<Segments>,
}

#[derive(Debug, Default)]
struct Segments {
    /// Keyed by their last revision. Segments do not overlap.
    by_end: BTreeMap<i64, Arc<Segment>>,
    bytes: usize,
}

/// All changes with revisions in `from..=to`.
#[derive(Debug)]
pub(super) struct Segment {
    from: i64,
    pub to: i64,
    /// True if the only changes are those of the large revision `to`. They are either all indexed, or
    /// none of them.
    is_placeholder: bool,
    /// The distinct keys, back to back.
    keys: Box<[u8]>,
    /// Sorted by key.
    entries: Box<[Entry]>,
}

#[derive(Debug)]
struct Entry {
    key: Range<usize>,
    revision: i64,
    record_bytes: usize,
}

/// A change without its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedChange<'a> {
    pub key: &'a [u8],
    pub revision: i64,
    pub record_bytes: usize,
}

/// Result of [`ChangeIndex::get`].
pub(super) enum Lookup {
    /// The segment that covers the revision.
    Indexed(Arc<Segment>),
    /// Nothing is indexed from the revision through `to`.
    Gap { to: i64 },
}

impl ChangeIndex {
    /// Creates an empty index that grows to at most `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, segments: Mutex::default() }
    }

    /// Returns the memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.segments.lock().bytes
    }

    /// Returns true if an insertion is unlikely to evict anything.
    pub(crate) fn has_free_space(&self) -> bool {
        self.bytes() < self.bytes_max / 4 * 3
    }

    /// Looks up `revision`.
    pub(crate) fn get(&self, revision: i64) -> Lookup {
        match self.segments.lock().at_or_after(revision) {
            Some(segment) if segment.from <= revision => Lookup::Indexed(segment.clone()),
            next => Lookup::Gap { to: next.map_or(i64::MAX, |next| next.from - 1) },
        }
    }

    /// Indexes `batches`, which must be complete for `from..=to`. Evicts the oldest revisions if
    /// necessary, because the fewest watchers need them. Returns false if the batches are too
    /// large, or if another thread has indexed some of them.
    pub(crate) fn insert(&self, from: i64, to: i64, batches: &[SharedBatch]) -> bool {
        let changes = batches.iter().flat_map(|batch| {
            batch.changes.iter().map(|change| IndexedChange {
                key: change.record.key(),
                revision: batch.revision,
                record_bytes: change.record.size(),
            })
        });
        if batches.iter().map(|batch| batch.changes.len()).sum::<usize>() > self.bytes_max / size_of::<Entry>() {
            return false;
        }
        self.insert_segment(Segment::new(from, to, changes.collect()))
    }

    /// Like [`ChangeIndex::insert`], for the large revision `to`. `keys` is empty if it has too many.
    pub(crate) fn insert_placeholder(&self, from: i64, to: i64, keys: &[Vec<u8>]) -> bool {
        let changes = keys.iter().map(|key| IndexedChange { key, revision: to, record_bytes: 0 });
        self.insert_segment(Segment { is_placeholder: true, ..Segment::new(from, to, changes.collect()) })
    }

    fn insert_segment(&self, mut segment: Segment) -> bool {
        let Segment { from, to, .. } = segment;
        let mut segments = self.segments.lock();
        if segment.bytes() > self.bytes_max || segments.at_or_after(from).is_some_and(|next| next.from <= to) {
            return false;
        }
        for adjacent in [from - 1, to + 1] {
            if let Some(other) = segments.at_or_after(adjacent).filter(|other| other.from <= adjacent).cloned()
                && !(other.is_placeholder || segment.is_placeholder)
                && other.bytes() + segment.bytes() <= MERGED_BYTES_MAX.get().min(self.bytes_max)
            {
                segments.remove(other.to);
                segment = segment.merge(&other);
            }
        }
        while segments.bytes + segment.bytes() > self.bytes_max
            && let Some(&oldest) = segments.by_end.keys().next()
        {
            segments.remove(oldest);
        }
        segments.bytes += segment.bytes();
        segments.by_end.insert(segment.to, Arc::new(segment));
        true
    }

    /// Drops the segments that end before revision `compacted`.
    pub(crate) fn prune(&self, compacted: i64) {
        let mut segments = self.segments.lock();
        while let Some((&oldest, _)) = segments.by_end.range(..compacted).next() {
            segments.remove(oldest);
        }
    }
}

impl Segments {
    fn at_or_after(&self, revision: i64) -> Option<&Arc<Segment>> {
        self.by_end.range(revision..).next().map(|(_, segment)| segment)
    }

    fn remove(&mut self, to: i64) {
        self.bytes -= self.by_end.remove(&to).map_or(0, |segment| segment.bytes());
    }
}

impl Segment {
    fn new(from: i64, to: i64, mut changes: Vec<IndexedChange<'_>>) -> Self {
        // The stable sort takes linear time for the two sorted runs of a merge.
        changes.sort_by_key(|change| change.key);
        let (mut keys, mut last_start) = (Vec::<u8>::new(), 0);
        let entries = changes.into_iter().map(|IndexedChange { key, revision, record_bytes }| {
            if keys[last_start..] != *key {
                last_start = keys.len();
                keys.extend_from_slice(key);
            }
            Entry { key: last_start..keys.len(), revision, record_bytes }
        });
        let entries = entries.collect();
        Self { from, to, is_placeholder: false, keys: keys.into(), entries }
    }

    fn merge(&self, adjacent: &Self) -> Self {
        let changes = [self, adjacent].into_iter().flat_map(|part| part.entries.iter().map(|entry| part.change(entry)));
        Self::new(self.from.min(adjacent.from), self.to.max(adjacent.to), changes.collect())
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.keys.len() + size_of_val(&*self.entries)
    }

    fn change(&self, entry: &Entry) -> IndexedChange<'_> {
        IndexedChange { key: &self.keys[entry.key.clone()], revision: entry.revision, record_bytes: entry.record_bytes }
    }

    /// Returns true if the segment is a large revision that may have changes in `range`.
    pub(crate) fn needs_cursor(&self, range: &KeyRange) -> bool {
        self.is_placeholder && (self.entries.is_empty() || self.matches(range).next().is_some())
    }

    /// Returns the number of changes.
    pub(crate) fn change_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the changes in `range`, in key order.
    pub(crate) fn matches<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl ExactSizeIterator<Item = IndexedChange<'a>> + use<'a> {
        let (start, _) = range.to_request();
        let rest = &self.entries[self.entries.partition_point(|entry| self.change(entry).key < start)..];
        let is_match = |entry: &Entry| range.contains(self.change(entry).key);
        let count = if rest.first().is_some_and(is_match) { rest.partition_point(is_match) } else { 0 };
        rest[..count].iter().map(|entry| self.change(entry))
    }
}
