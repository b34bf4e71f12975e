//! The offset table, which maps each entry index to its location in the WAL. Owned by the entry
//! index.
//!
//! The table is used under the WAL lock and can hold millions of entries. Lookups, appends and size
//! queries take constant time, and a search by size takes logarithmic time.

use std::collections::VecDeque;

use crate::storage::wal::format::Position;

/// Entries per chunk. Chunking avoids reallocating millions of entries under the WAL lock.
const CHUNK_ENTRIES: usize = 4096;

/// Approximate memory overhead of a cached entry.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The on-disk location of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub index: u64,
    pub term: u64,
    pub position: Position,
    pub payload_bytes: u32,
    /// Number of truncations before the entry was appended. Distinguishes it from a later entry
    /// with the same index.
    pub(crate) generation: u32,
}

impl EntryLocation {
    /// Returns the memory that the entry uses when cached.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.payload_bytes as usize + ENTRY_OVERHEAD_BYTES
    }
}

/// The stored form of an [`EntryLocation`]. The index is implied by the slot's position.
#[derive(Clone, Copy, Debug)]
struct Slot {
    term: u64,
    position: Position,
    /// Prefix sum of payload sizes. The difference between two slots is the size of the entries
    /// between them.
    bytes_before: u64,
    payload_bytes: u32,
    generation: u32,
}

/// The locations of the contiguous entries `first..next`.
#[derive(Debug, Default)]
pub(super) struct OffsetTable {
    first: u64,
    len: usize,
    /// All chunks but the last are full. The first `skipped` slots of the first chunk are purged.
    chunks: VecDeque<Vec<Slot>>,
    skipped: usize,
    bytes_end: u64,
}

impl OffsetTable {
    /// Creates an empty table whose first entry will be `first`.
    pub(crate) fn new(first: u64) -> Self {
        Self { first, ..Self::default() }
    }

    /// Returns the memory used by the table.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.chunks.len() * CHUNK_ENTRIES * size_of::<Slot>()
    }

    /// Returns the index of the oldest entry, or of the next entry if there is none.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Returns the index that the next entry must have.
    pub(crate) fn next(&self) -> u64 {
        self.first + self.len as u64
    }

    fn slot(&self, offset: usize) -> &Slot {
        let slot_index = self.skipped + offset;
        &self.chunks[slot_index / CHUNK_ENTRIES][slot_index % CHUNK_ENTRIES]
    }

    /// Returns the location of entry `index`, which must be in the table.
    pub(crate) fn get(&self, index: u64) -> EntryLocation {
        debug_assert!((self.first..self.next()).contains(&index), "entry {index} is in the table");
        let Slot { term, position, payload_bytes, generation, .. } = *self.slot((index - self.first) as usize);
        EntryLocation { index, term, position, payload_bytes, generation }
    }

    /// Returns the location of the newest entry.
    pub(crate) fn last(&self) -> Option<EntryLocation> {
        (self.len > 0).then(|| self.get(self.next() - 1))
    }

    /// Adds an entry, which must have the next index.
    pub(crate) fn push(&mut self, location: EntryLocation) {
        assert_eq!(location.index, self.next(), "entry indexes must be contiguous");
        let EntryLocation { term, position, payload_bytes, generation, .. } = location;
        let slot = Slot { term, position, bytes_before: self.bytes_end, payload_bytes, generation };
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() < CHUNK_ENTRIES => chunk.push(slot),
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK_ENTRIES);
                chunk.push(slot);
                self.chunks.push_back(chunk);
            }
        }
        self.len += 1;
        self.bytes_end += u64::from(payload_bytes);
    }

    /// Removes and returns the newest entry.
    pub(crate) fn pop(&mut self) -> Option<EntryLocation> {
        let last = self.last()?;
        let slot = self.chunks.back_mut().and_then(Vec::pop).expect("no chunk is empty");
        if self.chunks.back().is_some_and(Vec::is_empty) {
            self.chunks.pop_back();
        }
        self.len -= 1;
        self.bytes_end = slot.bytes_before;
        if self.len == 0 {
            self.clear(self.first);
        }
        Some(last)
    }

    /// Records where an entry was written, unless it has since been truncated or purged.
    pub(crate) fn mark_written(&mut self, index: u64, generation: u32, position: Position) {
        let Some(offset) = index.checked_sub(self.first).filter(|offset| *offset < self.len as u64) else { return };
        let slot_index = self.skipped + offset as usize;
        let slot = &mut self.chunks[slot_index / CHUNK_ENTRIES][slot_index % CHUNK_ENTRIES];
        if slot.generation == generation {
            slot.position = position;
        }
    }

    /// Removes the entries before `first`. If `first` is past the end, it becomes the next index.
    pub(crate) fn purge_before(&mut self, first: u64) {
        let Some(purged) = first.checked_sub(self.first) else { return };
        if purged >= self.len as u64 {
            return self.clear(first);
        }
        self.first = first;
        self.len -= purged as usize;
        self.skipped += purged as usize;
        self.chunks.drain(..self.skipped / CHUNK_ENTRIES);
        self.skipped %= CHUNK_ENTRIES;
    }

    fn clear(&mut self, first: u64) {
        *self = Self::new(first);
    }

    /// Lowers the next index to `first` if the table is empty.
    pub(crate) fn lower_first(&mut self, first: u64) {
        if self.len == 0 {
            self.first = self.first.min(first);
        }
    }

    /// Returns the total payload size of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes_from(0)
    }

    fn bytes_from(&self, offset: usize) -> u64 {
        if offset < self.len { self.bytes_end - self.slot(offset).bytes_before } else { 0 }
    }

    /// Returns the total payload size of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.bytes_from((index + 1).saturating_sub(self.first) as usize)
    }

    /// Returns the lowest index that has at most `bytes` of payload after it.
    pub(crate) fn purge_index_retaining(&self, bytes: u64) -> u64 {
        let (mut from, mut to) = (0, self.len);
        while from < to {
            let middle = usize::midpoint(from, to);
            if self.bytes_from(middle) > bytes { from = middle + 1 } else { to = middle }
        }
        (self.first + from as u64).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_queries_account_for_purges() {
        let mut table = OffsetTable::new(10);
        let location = |index, payload_bytes| EntryLocation {
            index,
            term: 1,
            position: Position(0),
            payload_bytes,
            generation: 0,
        };
        for (index, bytes) in (10..15).zip([5, 1, 2, 3, 4]) {
            table.push(location(index, bytes));
        }
        assert_eq!([0, 9, 10, 13, 14, 99].map(|index| table.bytes_after(index)), [15, 15, 10, 4, 0, 0]);
        assert_eq!(
            [0, 3, 4, 9, 10, 15, 99].map(|bytes| table.purge_index_retaining(bytes)),
            [14, 14, 13, 11, 10, 9, 9]
        );
        table.purge_before(13);
        assert_eq!((table.bytes(), table.bytes_after(0), table.purge_index_retaining(99)), (7, 7, 12));
        table.purge_before(20);
        assert_eq!((table.bytes(), table.bytes_after(0), table.purge_index_retaining(99)), (0, 0, 19));
        assert_eq!(OffsetTable::new(0).purge_index_retaining(99), 0);
    }

    /// Compares the table with a plain deque.
    #[test]
    fn table_matches_the_model_across_chunk_boundaries() {
        let (mut table, mut model) = (OffsetTable::new(3), VecDeque::<EntryLocation>::new());
        let mut index = 3;
        for (pushed, popped, purged) in [
            (CHUNK_ENTRIES, 0, 1),
            (2 * CHUNK_ENTRIES, 5, CHUNK_ENTRIES - 2),
            (1, 1, 0),
            (CHUNK_ENTRIES, 2 * CHUNK_ENTRIES, 3),
            (9, 0, 0),
        ] {
            for _ in 0..pushed {
                let position = Position(index * 7);
                let location =
                    EntryLocation { index, term: index / 9, position, payload_bytes: index as u32 % 50, generation: 0 };
                table.push(location);
                model.push_back(location);
                index += 1;
            }
            for _ in 0..popped {
                assert_eq!(table.pop(), model.pop_back());
                index -= 1;
            }
            model.drain(..purged);
            table.purge_before(table.first() + purged as u64);
            assert_eq!((table.len, table.next()), (model.len(), index));
            assert!(model.iter().all(|location| table.get(location.index) == *location));
            let model_bytes_after = |from| -> u64 {
                model
                    .iter()
                    .filter(|location| location.index > from)
                    .map(|location| u64::from(location.payload_bytes))
                    .sum()
            };
            for from in [0, table.first(), table.first() + 1, index - 2, index] {
                assert_eq!(table.bytes_after(from), model_bytes_after(from), "after index {from}");
            }
        }
        while table.pop().is_some() {}
        assert_eq!((table.len, table.bytes()), (0, 0));
    }
}
