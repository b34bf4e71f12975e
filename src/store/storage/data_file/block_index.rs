//! The block index of a data file, which stays in memory and finds a record by its revision.
//! [`format`](super::format) shows its encoding. A record's *ordinal* is its position in the file.

use std::ops::Range;

use kelson_base::proto::{Revision, take_varint};
use prost::encoding::encode_varint;

use super::format::BLOCK_INDEX;

/// The revisions and blocks of one file.
#[derive(Default)]
pub(super) struct BlockIndex {
    first_main: i64,
    /// `(main - first_main) << 32 | sub` of each record, strictly ascending.
    /// With `run_ends`, only that of each run's first record.
    revisions: Vec<u64>,
    /// The ordinal after each run of consecutive sub-revisions, such as the tombstones of one delete.
    /// It is empty unless the index is complete and runs make it smaller.
    run_ends: Vec<u32>,
    /// The record blocks, followed by the entry blocks. Each kind covers every record once.
    blocks: Vec<BlockInfo>,
    /// The number of record blocks, including the two copies of a dictionary.
    pub record_blocks: usize,
}

#[derive(Clone, Copy)]
struct BlockInfo {
    /// The total size of this block and all earlier ones.
    end_bytes: u32,
    /// The ordinal after the block's last record.
    end_ordinal: u32,
    crc: u32,
}

impl BlockIndex {
    pub(crate) fn new(first_main: i64) -> Self {
        Self { first_main, ..Self::default() }
    }

    /// Returns `None` if `revision` is too far from the first one to be in this file.
    pub(crate) fn pack(&self, revision: Revision) -> Option<u64> {
        let main = u32::try_from(revision.main.checked_sub(self.first_main)?).ok()?;
        Some(u64::from(main) << 32 | u64::from(u32::try_from(revision.sub).ok()?))
    }

    fn unpack(&self, packed: u64) -> Revision {
        Revision { main: self.first_main + (packed >> 32) as i64, sub: (packed as u32).into() }
    }

    /// Adds the next record. Returns `None` if its revision is out of order or range.
    pub(crate) fn push_revision(&mut self, revision: Revision) -> Option<()> {
        debug_assert!(self.run_ends.is_empty(), "a complete index takes no more records");
        let packed = self.pack(revision).filter(|packed| Some(packed) > self.revisions.last())?;
        self.revisions.push(packed);
        Some(())
    }

    /// Adds the next block. Returns `None` if the file would be too large.
    pub(crate) fn push_block(&mut self, bytes: u64, crc: u32, end_ordinal: usize) -> Option<()> {
        let end_bytes = u32::try_from(self.bytes_before(self.blocks.len()).checked_add(bytes)?).ok()?;
        self.blocks.push(BlockInfo { end_bytes, end_ordinal: u32::try_from(end_ordinal).ok()?, crc });
        Some(())
    }

    pub(crate) fn record_count(&self) -> usize {
        self.run_ends.last().map_or(self.revisions.len(), |end| *end as usize)
    }

    pub(crate) fn block_count(&self) -> usize {
        self.blocks.len()
    }

    pub(crate) fn revision(&self, ordinal: usize) -> Revision {
        if self.run_ends.is_empty() {
            return self.unpack(self.revisions[ordinal]);
        }
        let run = self.run_ends.partition_point(|end| *end as usize <= ordinal);
        self.unpack(self.revisions[run] + (ordinal - self.run_start(run)) as u64)
    }

    fn run_start(&self, run: usize) -> usize {
        run.checked_sub(1).map_or(0, |previous| self.run_ends[previous] as usize)
    }

    /// Frees the spare capacity of a complete index, and merges its runs if that saves memory.
    fn shrink(&mut self) {
        let runs = self.revisions.chunk_by(|a, b| a + 1 == *b && a >> 32 == b >> 32);
        if runs.clone().count() * 2 <= self.revisions.len() {
            for run in runs.clone() {
                self.run_ends.push(self.run_ends.last().unwrap_or(&0) + run.len() as u32);
            }
            self.revisions = runs.map(|run| run[0]).collect();
        }
        // Unlike `shrink_to_fit`, a copy always frees the spare capacity.
        self.revisions = self.revisions.clone();
        self.run_ends = self.run_ends.clone();
        self.blocks = self.blocks.clone();
    }

    /// Returns the ordinal of `revision`, or as the error that of the next record.
    pub(crate) fn find(&self, revision: Revision) -> Result<usize, usize> {
        let mains = self.revisions.last().map_or(0, |last| last >> 32) + 1;
        let fraction = revision.main.saturating_sub(self.first_main) as f64 / mains as f64;
        let pos = partition_point_near(&self.revisions, fraction, |packed| self.unpack(*packed) < revision);
        let is_listed = self.revisions.get(pos).is_some_and(|packed| self.unpack(*packed) == revision);
        match is_listed.then_some(pos).ok_or(pos) {
            found if self.run_ends.is_empty() => found,
            Ok(run) => Ok(self.run_start(run)),
            Err(0) => Err(0),
            Err(next) => {
                let first = self.unpack(self.revisions[next - 1]);
                let mut ordinals = self.run_start(next - 1)..self.run_start(next);
                let offset = (first.main == revision.main).then(|| (revision.sub - first.sub) as usize);
                offset.and_then(|offset| ordinals.nth(offset)).ok_or(self.run_start(next))
            }
        }
    }

    /// Returns the blocks with the two copies of the dictionary, if the file has one.
    pub(crate) fn dictionary_blocks(&self) -> Option<[usize; 2]> {
        self.ordinals(0).is_empty().then(|| [0, self.record_blocks - 1])
    }

    /// Returns the blocks that hold records.
    pub(crate) fn blocks_with_records(&self) -> Range<usize> {
        self.dictionary_blocks().map_or(0..self.record_blocks, |[first, second]| first + 1..second)
    }

    /// Returns the record block that holds `ordinal`.
    pub(crate) fn block_of(&self, ordinal: usize) -> usize {
        let fraction = ordinal as f64 / self.record_count() as f64;
        partition_point_near(&self.blocks[..self.record_blocks], fraction, |block| {
            block.end_ordinal as usize <= ordinal
        })
    }

    /// Returns the ordinals that a block covers.
    pub(crate) fn ordinals(&self, block: usize) -> Range<usize> {
        let is_first = block == 0 || block == self.record_blocks;
        (if is_first { 0 } else { self.blocks[block - 1].end_ordinal as usize })
            ..self.blocks[block].end_ordinal as usize
    }

    /// Returns the total size of the blocks before `block`.
    pub(crate) fn bytes_before(&self, block: usize) -> u64 {
        block.checked_sub(1).map_or(0, |previous| self.blocks[previous].end_bytes.into())
    }

    pub(crate) fn block_bytes(&self, block: usize) -> u64 {
        self.bytes_before(block + 1) - self.bytes_before(block)
    }

    pub(crate) fn crc(&self, block: usize) -> u32 {
        self.blocks[block].crc
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.revisions) + size_of_val(&*self.run_ends) + size_of_val(&*self.blocks)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let (mut out, mut previous) = (vec![BLOCK_INDEX], self.first_main);
        encode_varint(self.record_blocks as u64, &mut out);
        for block in 0..self.blocks.len() {
            encode_varint(self.block_bytes(block), &mut out);
            out.extend_from_slice(&self.crc(block).to_le_bytes());
            encode_varint(self.ordinals(block).len() as u64, &mut out);
            for ordinal in self.ordinals(block).filter(|_| block < self.record_blocks) {
                let Revision { main, sub } = self.revision(ordinal);
                encode_varint((main - std::mem::replace(&mut previous, main)) as u64, &mut out);
                encode_varint(sub as u64, &mut out);
            }
        }
        out
    }

    /// Returns `None` if `block` is malformed or describes no record.
    pub(crate) fn decode(block: &[u8], first_main: i64) -> Option<Self> {
        let rest = &mut block.strip_prefix(&[BLOCK_INDEX])?;
        let mut index = Self { record_blocks: usize::try_from(take_varint(rest)?).ok()?, ..Self::new(first_main) };
        let (mut main, mut entries) = (first_main, 0_usize);
        while !rest.is_empty() {
            let (bytes, crc) = (take_varint(rest)?, u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?));
            let records = usize::try_from(take_varint(rest)?).ok()?;
            if index.blocks.len() >= index.record_blocks {
                entries = entries.checked_add(records)?;
                index.push_block(bytes, crc, entries)?;
                continue;
            }
            for _ in 0..records {
                main = main.checked_add_unsigned(take_varint(rest)?)?;
                index.push_revision(Revision { main, sub: take_varint(rest)? as i64 })?;
            }
            index.push_block(bytes, crc, index.record_count())?;
        }
        index.shrink();
        let has_records = first_main > 0 && entries > 0 && entries == index.record_count();
        let empty_blocks = (0..index.block_count()).filter(|block| index.ordinals(*block).is_empty());
        (has_records && empty_blocks.eq(index.dictionary_blocks().into_iter().flatten())).then_some(index)
    }
}

/// Like [`slice::partition_point`], as an exponential search from this `fraction` of `items`. Records
/// are spread about evenly, so it misses the CPU's caches far less often than a binary search.
fn partition_point_near<T>(items: &[T], fraction: f64, is_before: impl Fn(&T) -> bool) -> usize {
    let mut start = ((items.len() as f64 * fraction) as usize).min(items.len());
    let mut end = start;
    let mut step = 1;
    while start > 0 && !is_before(&items[start - 1]) {
        end = start - 1;
        start = start.saturating_sub(step);
        step *= 2;
    }
    while items.get(end).is_some_and(&is_before) {
        start = end + 1;
        end = (end + step).min(items.len());
        step *= 2;
    }
    start + items[start..end].partition_point(is_before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_is_right_wherever_it_starts() {
        for items in (0..40).map(|len| Vec::from_iter(0..len)) {
            for point in 0..=items.len() {
                for fraction in [-1.0, 0.0, 0.1, 0.5, 0.9, 1.0, 1e30, f64::NAN] {
                    assert_eq!(partition_point_near(&items, fraction, |item| *item < point), point);
                }
            }
        }
    }

    #[test]
    fn runs_are_smaller_and_find_the_same_ordinals() {
        let all = || (1..7).flat_map(|main| (0..30).map(move |sub| Revision { main, sub }));
        let revisions: Vec<_> = all().filter(|at| [2, 3, 5].contains(&at.main) && at.sub % 13 > 1).collect();
        let mut index = BlockIndex::new(2);
        revisions.iter().for_each(|revision| index.push_revision(*revision).unwrap());
        index.shrink();
        assert!(index.memory_bytes() < 2 * revisions.len());
        assert!((0..index.record_count()).map(|ordinal| index.revision(ordinal)).eq(revisions.iter().copied()));
        all().for_each(|revision| assert_eq!(index.find(revision), revisions.binary_search(&revision)));
    }
}
