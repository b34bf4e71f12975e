//! Where each entry of the log stands, however many there are: nothing here takes longer for more of them but a search,
//! and that by its logarithm.

use std::collections::VecDeque;

use crate::storage::wal::format::Position;

/// Entries in one chunk. Chunks keep growth from ever moving millions of entries under the log's lock.
const CHUNK_ENTRIES: usize = 4096;

/// What an entry in memory takes besides its payload, about.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// One entry's place on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub index: u64,
    pub term: u64,
    pub position: Position,
    pub payload_bytes: u32,
    /// Truncations before the entry was appended; tells it from a later entry of the same index.
    pub generation: u32,
}

impl EntryLocation {
    /// What the entry takes in memory.
    pub fn memory_bytes(&self) -> usize {
        self.payload_bytes as usize + ENTRY_OVERHEAD_BYTES
    }
}

/// One entry; its index follows from its place here.
#[derive(Clone, Copy, Debug)]
struct Slot {
    term: u64,
    position: Position,
    /// Payload of all entries that ever stood before it, so that the difference of two is what lies between them.
    bytes_before: u64,
    payload_bytes: u32,
    generation: u32,
}

/// Entries `first .. next`, without gaps.
#[derive(Debug, Default)]
pub(super) struct OffsetTable {
    first: u64,
    len: usize,
    /// All but the last are full; of the first one, `skipped` are gone.
    chunks: VecDeque<Vec<Slot>>,
    skipped: usize,
    bytes_end: u64,
}

impl OffsetTable {
    /// Nothing yet; the first entry must have index `first`.
    pub fn new(first: u64) -> Self {
        Self { first, ..Self::default() }
    }

    /// What they take in memory.
    pub fn memory_bytes(&self) -> usize {
        self.chunks.len() * CHUNK_ENTRIES * size_of::<Slot>()
    }

    /// Index of the oldest entry, or of the next one if there is none.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Index that the next entry must have.
    pub fn next(&self) -> u64 {
        self.first + self.len as u64
    }

    fn slot(&self, offset: usize) -> &Slot {
        let slot_index = self.skipped + offset;
        &self.chunks[slot_index / CHUNK_ENTRIES][slot_index % CHUNK_ENTRIES]
    }

    /// The entry at `index`, which must be there.
    pub fn get(&self, index: u64) -> EntryLocation {
        let Slot { term, position, payload_bytes, generation, .. } = *self.slot((index - self.first) as usize);
        EntryLocation { index, term, position, payload_bytes, generation }
    }

    /// The newest entry.
    pub fn last(&self) -> Option<EntryLocation> {
        (self.len > 0).then(|| self.get(self.next() - 1))
    }

    /// Adds an entry, which must have the next index.
    pub fn push(&mut self, location: EntryLocation) {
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

    /// Takes the newest entry out.
    pub fn pop(&mut self) -> Option<EntryLocation> {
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

    /// Notes where an entry was written, unless it was truncated or purged since.
    pub fn mark_written(&mut self, index: u64, generation: u32, position: Position) {
        let Some(offset) = index.checked_sub(self.first).filter(|offset| *offset < self.len as u64) else { return };
        let slot_index = self.skipped + offset as usize;
        let slot = &mut self.chunks[slot_index / CHUNK_ENTRIES][slot_index % CHUNK_ENTRIES];
        if slot.generation == generation {
            slot.position = position;
        }
    }

    /// Forgets the entries before `first`; if that is past the end, the next entry is `first`.
    pub fn purge_before(&mut self, first: u64) {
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

    /// With nothing in it, the next entry may have a smaller index, too.
    pub fn lower_first(&mut self, first: u64) {
        if self.len == 0 {
            self.first = self.first.min(first);
        }
    }

    /// Bytes of payload of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes_from(0)
    }

    fn bytes_from(&self, offset: usize) -> u64 {
        if offset < self.len { self.bytes_end - self.slot(offset).bytes_before } else { 0 }
    }

    /// Bytes of payload of the entries behind `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.bytes_from((index + 1).saturating_sub(self.first) as usize)
    }

    /// The least index behind which the entries have no more than `bytes` of payload.
    pub fn purge_index_retaining(&self, bytes: u64) -> u64 {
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

    /// As a list with one item after the other has it, over the borders of chunks.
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
