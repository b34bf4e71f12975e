//! Tracks which records of a data file compaction has dropped, and the bytes that they take.
//!
//! The block index has the size of each block, but not of each record. A dead record therefore counts
//! as an equal share of its block until garbage collection [weighs](DataFile::weigh_records) the file.
//! The weights come from the entry blocks, so they need no place in the file format or the manifest.

use std::io;

use kelson_base::proto::Revision;

use super::block_index::BlockIndex;
use super::{DataFile, format, is_data_loss};

/// The weight of a record that fills its block.
const BLOCK_WEIGHT: u64 = u16::MAX as u64;
/// A file keeps no weights if equal shares miss at most 1/N of its size.
const TOLERANCE_DIVISOR: u64 = 64;

/// The records that compaction has dropped.
#[derive(Default)]
pub(super) struct Garbage {
    /// One bit per ordinal, least significant first. Trailing zero bytes may be omitted.
    bitmap: Vec<u8>,
    records: usize,
    /// Their share of the record blocks.
    bytes: u64,
    /// Each record's share of its block, once the file is weighed. Empty if the shares are equal.
    weights: Option<Box<[u16]>>,
}

/// Returns true if `ordinal` is set in a bitmap of dead records.
pub(super) fn is_dead(bitmap: &[u8], ordinal: usize) -> bool {
    bitmap.get(ordinal / 8).is_some_and(|byte| byte >> (ordinal % 8) & 1 == 1)
}

impl Garbage {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bitmap.len() + self.weights.as_deref().map_or(0, size_of_val)
    }

    fn mark(&mut self, index: &BlockIndex, ordinal: usize) {
        // A record that counted twice would get a file deleted with a live record in it.
        assert!(!is_dead(&self.bitmap, ordinal), "a version is dropped once");
        self.bitmap.resize(self.bitmap.len().max(ordinal / 8 + 1), 0);
        self.bitmap[ordinal / 8] |= 1 << (ordinal % 8);
        let block = index.block_of(ordinal);
        self.records += 1;
        self.bytes += match self.weights.as_ref().and_then(|weights| weights.get(ordinal)) {
            Some(weight) => (index.block_bytes(block) * u64::from(*weight)).div_ceil(BLOCK_WEIGHT),
            None => index.block_bytes(block).div_ceil(index.ordinals(block).len() as u64),
        };
    }

    fn reset(&mut self, index: &BlockIndex, bitmap: &[u8]) {
        *self = Self { weights: self.weights.take(), ..Self::default() };
        let ordinals = 0..index.record_count().min(bitmap.len() * 8);
        ordinals.filter(|ordinal| is_dead(bitmap, *ordinal)).for_each(|ordinal| self.mark(index, ordinal));
    }
}

/// Returns the weights of records with these nonzero `sizes`, or none if equal shares are close enough.
fn weights_of(index: &BlockIndex, sizes: &[u32]) -> Box<[u16]> {
    let mut weights = Vec::with_capacity(sizes.len());
    let mut missed_bytes = 0;
    for block in index.blocks_with_records() {
        let sizes = &sizes[index.ordinals(block)];
        let total: u64 = sizes.iter().copied().map(u64::from).sum();
        let equal_weight = BLOCK_WEIGHT / sizes.len() as u64;
        for size in sizes {
            let weight = (u64::from(*size) * BLOCK_WEIGHT).div_ceil(total);
            missed_bytes += weight.saturating_sub(equal_weight) * index.block_bytes(block) / BLOCK_WEIGHT;
            weights.push(weight as u16);
        }
    }
    let is_uneven = missed_bytes > index.bytes_before(index.record_blocks) / TOLERANCE_DIVISOR;
    if is_uneven { weights.into() } else { Box::default() }
}

impl DataFile {
    /// Records that compaction has dropped the version at `revision`, which must be in this file.
    pub(crate) fn mark_dead(&self, revision: Revision) {
        self.garbage.lock().mark(&self.index, self.index.find(revision).expect("a flushed version is in its file"));
    }

    /// Returns the bitmap of dead records, for a manifest.
    pub fn dead(&self) -> Vec<u8> {
        self.garbage.lock().bitmap.clone()
    }

    /// Replaces the dead records with those in a manifest's bitmap.
    pub fn set_dead(&self, bitmap: &[u8]) {
        self.garbage.lock().reset(&self.index, bitmap);
    }

    /// Estimates the bytes that a rewrite would free. Equals [`DataFile::bytes`] exactly if every
    /// record is dead, and 0 exactly if none is.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        let garbage = self.garbage.lock();
        let records = self.index.record_count();
        if garbage.records == records {
            return self.bytes();
        }
        let overhead = self.bytes() - self.index.bytes_before(self.index.record_blocks);
        (garbage.bytes + overhead / records as u64 * garbage.records as u64).min(self.bytes() - 1)
    }

    /// Estimates the bytes that a defragmentation would erase: the garbage, or else a stale dictionary.
    pub fn compacted_bytes(&self) -> u64 {
        match self.garbage_bytes() {
            0 if self.has_stale_dictionary() => self.index.block_bytes(0),
            bytes => bytes,
        }
    }

    /// Returns the number of records that are not dead.
    pub(crate) fn live_record_count(&self) -> usize {
        self.index.record_count() - self.garbage.lock().records
    }

    /// Estimates the size of the file after a rewrite.
    pub fn live_bytes(&self) -> u64 {
        self.bytes() - self.garbage_bytes()
    }

    /// Estimates the size of the live records before compression.
    pub(crate) fn estimate_live_record_bytes(&self) -> u64 {
        let blocks = self.index.blocks_with_records();
        let stored_bytes = self.index.bytes_before(blocks.end) - self.index.bytes_before(blocks.start);
        let live_bytes = stored_bytes.saturating_sub(self.garbage.lock().bytes);
        self.record_bytes().saturating_mul(live_bytes) / stored_bytes.max(1)
    }

    /// Returns the blocks with a record that is not in the bitmap `dead`.
    pub(super) fn live_blocks(&self, dead: &[u8]) -> impl Iterator<Item = usize> {
        let is_live = move |number: &usize| self.index.ordinals(*number).any(|ordinal| !is_dead(dead, ordinal));
        self.index.blocks_with_records().filter(is_live)
    }

    /// Returns true if [`DataFile::weigh_records`] may correct [`DataFile::garbage_bytes`].
    pub(crate) fn needs_weighing(&self) -> bool {
        let garbage = self.garbage.lock();
        garbage.weights.is_none() && (1..self.index.record_count()).contains(&garbage.records)
    }

    /// Reads the sizes of the records, by which dead ones count from now on.
    pub(crate) fn weigh_records(&self) -> io::Result<()> {
        let mut sizes = vec![1; self.index.record_count()];
        for (number, ..) in self.entry_blocks() {
            let entries = match self.read_block(number) {
                // The scrubber finds the corruption, and the repaired file is weighed again.
                Err(error) if is_data_loss(&error) => continue,
                block => format::decode_entries(&block?),
            };
            for (ordinal, (_, version)) in self.index.ordinals(number).zip(entries.into_iter().flatten()) {
                sizes[ordinal] = version.size.max(1);
            }
        }
        let weights = weights_of(&self.index, &sizes);
        let mut garbage = self.garbage.lock();
        garbage.weights = Some(weights);
        let bitmap = std::mem::take(&mut garbage.bitmap);
        garbage.reset(&self.index, &bitmap);
        Ok(())
    }
}
