//! Where each entry of the log stands (see [`places`](super::places)), and the newest entries themselves.
//!
//! Pure memory, shared by recovery (which fills it) and the running log (which answers reads from it).

use std::collections::VecDeque;

use super::LogEntry;
use super::offsets::{EntryLocation, OffsetTable};
use crate::storage::wal::format::Position;

/// Offset 0 of a segment is its header, so no record is ever there.
const UNWRITTEN: Position = Position(0);

/// Entries `first .. next`, without gaps; the last ones also in memory.
///
/// Invariant: an entry that is not yet written is in the tail.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    offsets: OffsetTable,
    /// The last `tail.len()` entries.
    cache: VecDeque<LogEntry>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    generation: u32,
}

impl EntryIndex {
    /// Nothing yet; the first entry must have index `first`.
    pub fn new(first: u64, cache_bytes_max: usize) -> Self {
        Self { offsets: OffsetTable::new(first), cache_bytes_max, ..Self::default() }
    }

    /// Index of the oldest entry, or of the next one if there is none.
    pub fn first(&self) -> u64 {
        self.offsets.first()
    }

    /// Index that the next entry must have.
    pub fn next(&self) -> u64 {
        self.offsets.next()
    }

    /// Index and term of the newest entry.
    pub fn last(&self) -> Option<(u64, u64)> {
        self.offsets.last().map(|location| (location.index, location.term))
    }

    /// Truncations so far.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Bytes of payload of all entries, and what those in memory take.
    pub fn bytes(&self) -> (u64, usize) {
        (self.offsets.bytes(), self.cache_bytes)
    }

    /// What the places of all entries take in memory.
    pub fn offset_table_bytes(&self) -> usize {
        self.offsets.memory_bytes()
    }

    /// Bytes of payload of the entries behind `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.offsets.bytes_after(index)
    }

    /// The least index behind which the entries have no more than `bytes` of payload.
    pub fn purge_index_retaining(&self, bytes: u64) -> u64 {
        self.offsets.purge_index_retaining(bytes)
    }

    /// The last entry that stands in segment `number` or one before it; 0 if none does.
    pub fn last_in_segment(&self, number: u32) -> u64 {
        let (mut from, mut to) = (self.first(), self.next());
        while from < to {
            let middle = from + (to - from) / 2;
            let position = self.offsets.get(middle).position;
            if position != UNWRITTEN && position.segment() <= number { from = middle + 1 } else { to = middle }
        }
        if from == self.first() { 0 } else { from - 1 }
    }

    /// Number of the segment in which the oldest entry stands, if there is one.
    pub fn first_segment(&self) -> Option<u32> {
        (self.first() < self.next()).then(|| self.offsets.get(self.first()).position.segment())
    }

    /// The oldest entry of those that are in memory up to the newest.
    pub fn first_cached(&self) -> u64 {
        self.next() - self.cache.len() as u64
    }

    /// Adds an entry that is not yet written.
    pub fn append(&mut self, entry: LogEntry) {
        self.append_at(entry, UNWRITTEN);
    }

    /// Adds an entry that stands at `position`.
    pub fn append_at(&mut self, entry: LogEntry, position: Position) {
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

    /// Adds an entry that only the disk has. Those before it leave the memory, where only the newest are; they must be written.
    pub fn append_on_disk(&mut self, index: u64, term: u64, position: Position, payload_bytes: u32) {
        self.cache.clear();
        self.cache_bytes = 0;
        self.offsets.push(EntryLocation { index, term, position, payload_bytes, generation: self.generation });
    }

    /// Notes where an entry was written, unless it was truncated or purged since.
    pub fn mark_written(&mut self, index: u64, generation: u32, position: Position) {
        self.offsets.mark_written(index, generation, position);
    }

    /// Drops written entries from memory, oldest first, down to the budget.
    pub fn evict(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let oldest = self.offsets.get(self.first_cached());
            if oldest.position == UNWRITTEN {
                break;
            }
            self.cache_bytes -= oldest.memory_bytes();
            self.cache.pop_front();
        }
    }

    /// Removes the entries from `from` on.
    pub fn truncate_from(&mut self, from: u64) {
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

    /// Forgets the entries before `first`; if that is past the end, the next entry is `first`.
    pub fn purge_before(&mut self, first: u64) {
        while self.first_cached() < first.min(self.next()) {
            self.cache_bytes -= self.offsets.get(self.first_cached()).memory_bytes();
            self.cache.pop_front();
        }
        self.offsets.purge_before(first);
    }

    /// Entries of `start .. end`, at most `bytes_max` bytes of payload but at least one: the places of those that are
    /// only on disk, then those in memory.
    pub fn select(&self, start: u64, end: u64, bytes_max: usize) -> (Vec<EntryLocation>, Vec<LogEntry>) {
        let (mut locations, mut entries) = (Vec::new(), Vec::new());
        let first_cached = self.first_cached();
        let mut bytes = 0;
        for index in start..end.min(self.next()) {
            let location = self.offsets.get(index);
            bytes += location.payload_bytes as usize;
            if bytes > bytes_max && index > start {
                break;
            }
            match index.checked_sub(first_cached) {
                Some(offset) => entries.push(self.cache[offset as usize].clone()),
                None => locations.push(location),
            }
        }
        (locations, entries)
    }
}
