//! The in-memory index of the WAL: the [location](super::offsets) of every entry, plus a cache of
//! the newest entries.
//!
//! Recovery builds the index, and the running WAL updates it and serves reads from it. It does no
//! I/O.

use std::collections::VecDeque;

use super::LogEntry;
use super::offsets::{EntryLocation, OffsetTable};
use crate::storage::wal::format::Position;

/// The position of an entry that has not been written yet. Offset 0 holds the segment header, so no
/// record can have it.
const UNWRITTEN: Position = Position(0);

/// The contiguous entries `first..next`. The newest are cached.
///
/// Invariant: every unwritten entry is in the cache.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    offsets: OffsetTable,
    /// The newest entries, oldest first.
    cache: VecDeque<LogEntry>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    generation: u32,
}

impl EntryIndex {
    /// Creates an empty index whose first entry will be `first`.
    pub(crate) fn new(first: u64, cache_bytes_max: usize) -> Self {
        Self { offsets: OffsetTable::new(first), cache_bytes_max, ..Self::default() }
    }

    /// Returns the index of the oldest entry, or of the next entry if there is none.
    pub(crate) fn first(&self) -> u64 {
        self.offsets.first()
    }

    /// Returns the index that the next entry must have.
    pub(crate) fn next(&self) -> u64 {
        self.offsets.next()
    }

    /// Returns the index and term of the newest entry.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        self.offsets.last().map(|location| (location.index, location.term))
    }

    /// Returns the number of truncations so far.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the total payload size and the memory used by the cache.
    pub(crate) fn bytes(&self) -> (u64, usize) {
        (self.offsets.bytes(), self.cache_bytes)
    }

    /// Returns the memory used by the offset table.
    pub(crate) fn offset_table_bytes(&self) -> usize {
        self.offsets.memory_bytes()
    }

    /// Returns the total payload size of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.offsets.bytes_after(index)
    }

    /// Returns the lowest index that has at most `bytes` of payload after it.
    pub(crate) fn purge_index_retaining(&self, bytes: u64) -> u64 {
        self.offsets.purge_index_retaining(bytes)
    }

    /// Returns the last index stored in segment `number` or an earlier one, or 0 if there is none.
    pub(crate) fn last_in_segment(&self, number: u32) -> u64 {
        let (mut from, mut to) = (self.first(), self.next());
        while from < to {
            let middle = from + (to - from) / 2;
            let position = self.offsets.get(middle).position;
            if position != UNWRITTEN && position.segment() <= number { from = middle + 1 } else { to = middle }
        }
        if from == self.first() { 0 } else { from - 1 }
    }

    /// Returns the number of the segment that holds the oldest entry.
    pub(crate) fn first_segment(&self) -> Option<u32> {
        (self.first() < self.next()).then(|| self.offsets.get(self.first()).position.segment())
    }

    /// Returns the index of the oldest cached entry. All later entries are cached too.
    pub(crate) fn first_cached(&self) -> u64 {
        self.next() - self.cache.len() as u64
    }

    /// Appends an entry that has not been written yet.
    pub(crate) fn append(&mut self, entry: LogEntry) {
        self.append_at(entry, UNWRITTEN);
    }

    /// Appends and caches an entry that is stored at `position`.
    pub(crate) fn append_at(&mut self, entry: LogEntry, position: Position) {
        let payload_bytes = entry.payload.len() as u32;
        let location = EntryLocation {
            index: entry.index,
            term: entry.term,
            position,
            payload_bytes,
            generation: self.generation,
        };
        self.offsets.push(location);
        self.cache_bytes += location.memory_bytes();
        self.cache.push_back(entry);
        self.evict();
    }

    /// Appends an entry without caching it. This clears the cache, which must be a suffix of the
    /// log, so all earlier entries must have been written.
    pub(crate) fn append_on_disk(&mut self, index: u64, term: u64, position: Position, payload_bytes: u32) {
        debug_assert!(
            self.offsets.last().is_none_or(|last| last.position != UNWRITTEN),
            "unwritten entries stay cached"
        );
        self.cache.clear();
        self.cache_bytes = 0;
        self.offsets.push(EntryLocation { index, term, position, payload_bytes, generation: self.generation });
    }

    /// Records where an entry was written, unless it has since been truncated or purged.
    pub(crate) fn mark_written(&mut self, index: u64, generation: u32, position: Position) {
        self.offsets.mark_written(index, generation, position);
    }

    /// Evicts written entries, oldest first, until the cache fits its budget.
    pub(crate) fn evict(&mut self) {
        while self.cache_bytes > self.cache_bytes_max.min(kelson_base::memory_budget::cache_bytes_max()) {
            let oldest = self.offsets.get(self.first_cached());
            if oldest.position == UNWRITTEN {
                break;
            }
            self.cache_bytes -= oldest.memory_bytes();
            self.cache.pop_front();
        }
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate_from(&mut self, from: u64) {
        self.generation += 1;
        while self.next() > from
            && let Some(location) = self.offsets.pop()
        {
            if self.cache.pop_back().is_some() {
                self.cache_bytes -= location.memory_bytes();
            }
        }
        self.offsets.lower_first(from);
    }

    /// Removes the entries before `first`. If `first` is past the end, it becomes the next index.
    pub(crate) fn purge_before(&mut self, first: u64) {
        while self.first_cached() < first.min(self.next()) {
            self.cache_bytes -= self.offsets.get(self.first_cached()).memory_bytes();
            self.cache.pop_front();
        }
        self.offsets.purge_before(first);
    }

    /// Returns the locations of the written entries from `start` on, cached or not, up to about
    /// `bytes_max` bytes.
    pub(crate) fn written(&self, start: u64, bytes_max: usize) -> Vec<EntryLocation> {
        let (mut locations, mut bytes) = (Vec::new(), 0);
        for index in start.max(self.first())..self.next() {
            let location = self.offsets.get(index);
            if location.position == UNWRITTEN || bytes >= bytes_max {
                break;
            }
            bytes += location.memory_bytes();
            locations.push(location);
        }
        locations
    }

    /// Selects the entries in `start..end`, up to `bytes_max` bytes of payload but at least one
    /// entry. Returns the locations of the uncached entries, and the cached entries that follow
    /// them.
    pub(crate) fn select(&self, start: u64, end: u64, bytes_max: usize) -> (Vec<EntryLocation>, Vec<LogEntry>) {
        let (mut locations, mut entries) = (Vec::new(), Vec::new());
        let first_cached = self.first_cached();
        let mut bytes = 0;
        for index in start..end.min(self.next()) {
            let location = self.offsets.get(index);
            bytes += location.payload_bytes as usize;
            if bytes > bytes_max && index > start {
                break;
            }
            debug_assert!(index >= first_cached || location.position != UNWRITTEN, "unwritten entries stay cached");
            match index.checked_sub(first_cached) {
                Some(offset) => entries.push(self.cache[offset as usize].clone()),
                None => locations.push(location),
            }
        }
        (locations, entries)
    }
}
