//! Where each entry of the log stands (see [`places`](super::places)), and the newest entries themselves.
//!
//! Pure memory, shared by recovery (which fills it) and the running log (which answers reads from it).

use std::collections::VecDeque;

use super::LogEntry;
use super::offsets::{Place, Places};
use crate::storage::wal::format::Position;

/// Offset 0 of a segment is its header, so no record is ever there.
const UNWRITTEN: Position = Position(0);

/// Entries `first .. next`, without gaps; the last ones also in memory.
///
/// Invariant: an entry that is not yet written is in the tail.
#[derive(Debug, Default)]
pub(super) struct Index {
    places: Places,
    /// The last `tail.len()` entries.
    tail: VecDeque<LogEntry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
    cut: u32,
}

impl Index {
    /// Nothing yet; the first entry must have index `first`.
    pub fn new(first: u64, tail_bytes_max: usize) -> Self {
        Self { places: Places::new(first), tail_bytes_max, ..Self::default() }
    }

    /// Index of the oldest entry, or of the next one if there is none.
    pub fn first(&self) -> u64 {
        self.places.first()
    }

    /// Index that the next entry must have.
    pub fn next(&self) -> u64 {
        self.places.next()
    }

    /// Index and term of the newest entry.
    pub fn last(&self) -> Option<(u64, u64)> {
        self.places.last().map(|place| (place.index, place.term))
    }

    /// Truncations so far.
    pub fn cut(&self) -> u32 {
        self.cut
    }

    /// Bytes of payload of all entries, and what those in memory take.
    pub fn bytes(&self) -> (u64, usize) {
        (self.places.bytes(), self.tail_bytes)
    }

    /// What the places of all entries take in memory.
    pub fn place_bytes(&self) -> usize {
        self.places.memory_bytes()
    }

    /// Bytes of payload of the entries behind `index`.
    pub fn bytes_behind(&self, index: u64) -> u64 {
        self.places.bytes_behind(index)
    }

    /// The least index behind which the entries have no more than `bytes` of payload.
    pub fn least_with_behind(&self, bytes: u64) -> u64 {
        self.places.least_with_behind(bytes)
    }

    /// The last entry that stands in segment `number` or one before it; 0 if none does.
    pub fn last_in(&self, number: u32) -> u64 {
        let (mut from, mut to) = (self.first(), self.next());
        while from < to {
            let middle = from + (to - from) / 2;
            let position = self.places.get(middle).position;
            if position != UNWRITTEN && position.segment() <= number { from = middle + 1 } else { to = middle }
        }
        if from == self.first() { 0 } else { from - 1 }
    }

    /// Number of the segment in which the oldest entry stands, if there is one.
    pub fn first_segment(&self) -> Option<u32> {
        (self.first() < self.next()).then(|| self.places.get(self.first()).position.segment())
    }

    /// The oldest entry of those that are in memory up to the newest.
    pub fn in_memory_from(&self) -> u64 {
        self.next() - self.tail.len() as u64
    }

    /// Adds an entry that is not yet written.
    pub fn append(&mut self, entry: LogEntry) {
        self.append_at(entry, UNWRITTEN);
    }

    /// Adds an entry that stands at `position`.
    pub fn append_at(&mut self, entry: LogEntry, position: Position) {
        let payload_bytes = entry.payload.len() as u32;
        let place = Place { index: entry.index, term: entry.term, position, payload_bytes, cut: self.cut };
        self.places.push(place);
        self.tail_bytes += place.memory_bytes();
        self.tail.push_back(entry);
        self.evict();
    }

    /// Adds an entry that only the disk has. Those before it leave the memory, where only the newest are; they must be written.
    pub fn append_on_disk(&mut self, index: u64, term: u64, position: Position, payload_bytes: u32) {
        self.tail.clear();
        self.tail_bytes = 0;
        self.places.push(Place { index, term, position, payload_bytes, cut: self.cut });
    }

    /// Notes where an entry was written, unless it was truncated or purged since.
    pub fn written(&mut self, index: u64, cut: u32, position: Position) {
        self.places.written(index, cut, position);
    }

    /// Drops written entries from memory, oldest first, down to the budget.
    pub fn evict(&mut self) {
        while self.tail_bytes > self.tail_bytes_max {
            let oldest = self.places.get(self.in_memory_from());
            if oldest.position == UNWRITTEN {
                break;
            }
            self.tail_bytes -= oldest.memory_bytes();
            self.tail.pop_front();
        }
    }

    /// Removes the entries from `from` on.
    pub fn truncate_from(&mut self, from: u64) {
        self.cut += 1;
        while self.next() > from
            && let Some(place) = self.places.pop()
        {
            if self.tail.pop_back().is_some() {
                self.tail_bytes -= place.memory_bytes();
            }
        }
        self.places.lower_first(from);
    }

    /// Forgets the entries before `first`; if that is past the end, the next entry is `first`.
    pub fn purge_before(&mut self, first: u64) {
        while self.in_memory_from() < first.min(self.next()) {
            self.tail_bytes -= self.places.get(self.in_memory_from()).memory_bytes();
            self.tail.pop_front();
        }
        self.places.purge_before(first);
    }

    /// Entries of `start .. end`, at most `bytes_max` bytes of payload but at least one: the places of those that are
    /// only on disk, then those in memory.
    pub fn select(&self, start: u64, end: u64, bytes_max: usize) -> (Vec<Place>, Vec<LogEntry>) {
        let (mut places, mut entries) = (Vec::new(), Vec::new());
        let in_memory_from = self.in_memory_from();
        let mut bytes = 0;
        for index in start..end.min(self.next()) {
            let place = self.places.get(index);
            bytes += place.payload_bytes as usize;
            if bytes > bytes_max && index > start {
                break;
            }
            match index.checked_sub(in_memory_from) {
                Some(offset) => entries.push(self.tail[offset as usize].clone()),
                None => places.push(place),
            }
        }
        (places, entries)
    }
}
