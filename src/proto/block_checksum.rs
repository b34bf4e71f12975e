//! Per-chunk checksums of a file-backed block, with a cache of recently verified chunks.
//!
//! The kernel may reclaim a mapped page and reread it from disk without notice, so a verification
//! is valid for one [epoch](crate::base::mmap::checksum_epoch) only. [`Block`](super::Block) calls
//! this module on every read.

use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};

/// The allowed log2 of the chunk size. A chunk is at most one page, so verifying it causes no disk
/// I/O beyond the read itself.
const CHUNK_BITS: RangeInclusive<u32> = 9..=12;
/// The target number of records per chunk. Checksums then cost one byte per record, and reading a
/// record verifies little extra data.
const RECORDS_PER_CHUNK: usize = 4;
/// Chunks tracked by one word of [`BlockChecksums::verified`].
const CHUNKS_PER_WORD: usize = 32;

/// The expected checksums of a block.
#[derive(Debug)]
pub struct BlockChecksums {
    chunk_bits: u32,
    /// The CRC-32 of each chunk.
    crcs: Box<[u32]>,
    /// Each word holds an epoch in its upper half and, in its lower half, one bit per chunk
    /// verified in that epoch.
    verified: Box<[AtomicU64]>,
}

impl BlockChecksums {
    /// Computes the checksums of known-good `bytes`, whose records average `record_bytes`.
    pub fn compute(bytes: &[u8], record_bytes: usize) -> Self {
        let chunk_bits = (RECORDS_PER_CHUNK * record_bytes).next_power_of_two().ilog2();
        let chunk_bits = chunk_bits.clamp(*CHUNK_BITS.start(), *CHUNK_BITS.end());
        Self::from_crcs(chunk_bits, bytes.chunks(1 << chunk_bits).map(crc32fast::hash).collect())
    }

    fn from_crcs(chunk_bits: u32, crcs: Box<[u32]>) -> Self {
        let verified = (0..crcs.len().div_ceil(CHUNKS_PER_WORD)).map(|_| AtomicU64::new(0)).collect();
        Self { chunk_bits, crcs, verified }
    }

    /// Serializes the checksums as `chunk_bits:u8 crc:u32le*`.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = vec![self.chunk_bits as u8];
        encoded.extend(self.crcs.iter().flat_map(|crc| crc.to_le_bytes()));
        encoded
    }

    /// Deserializes checksums. Returns `None` if they are malformed or do not fit a block of
    /// `block_bytes`.
    pub fn decode(encoded: &[u8], block_bytes: usize) -> Option<Self> {
        let (chunk_bits, crcs) = encoded.split_first()?;
        let chunk_bits = Some(u32::from(*chunk_bits)).filter(|bits| CHUNK_BITS.contains(bits))?;
        let (crcs, []) = crcs.as_chunks() else { return None };
        let has_expected_len = crcs.len() == block_bytes.div_ceil(1 << chunk_bits);
        has_expected_len.then(|| Self::from_crcs(chunk_bits, crcs.iter().copied().map(u32::from_le_bytes).collect()))
    }

    /// Returns the heap memory used.
    pub fn heap_bytes(&self) -> usize {
        size_of_val(&*self.crcs) + size_of_val(&*self.verified)
    }

    /// Returns true if `range` was verified in `epoch`. This fast path reads a single word, so it
    /// returns false for a range that spans several.
    #[inline]
    pub(super) fn is_verified(&self, range: &Range<usize>, epoch: u32) -> bool {
        let (first, last) = (range.start >> self.chunk_bits, range.end.saturating_sub(1) >> self.chunk_bits);
        let word = self.verified.get(first / CHUNKS_PER_WORD).map_or(0, |word| word.load(Ordering::Relaxed));
        let verified_run = (verified_bits(word, epoch) >> (first % CHUNKS_PER_WORD)).trailing_ones();
        first + verified_run as usize > last
    }

    /// Verifies the chunks of `range` that have not been verified in `epoch`. Marks them as
    /// verified if `cache_result` is set.
    ///
    /// # Errors
    /// Returns the offset of the first corrupt chunk.
    pub(super) fn verify(
        &self,
        block: &[u8],
        range: &Range<usize>,
        epoch: u32,
        cache_result: bool,
    ) -> Result<(), usize> {
        let chunk_bytes = 1 << self.chunk_bits;
        for chunk in range.start >> self.chunk_bits..range.end.div_ceil(chunk_bytes) {
            let (word, bit) = (&self.verified[chunk / CHUNKS_PER_WORD], 1 << (chunk % CHUNKS_PER_WORD));
            let bits = verified_bits(word.load(Ordering::Relaxed), epoch);
            if bits & bit != 0 {
                continue;
            }
            let start = chunk * chunk_bytes;
            if crc32fast::hash(&block[start..block.len().min(start + chunk_bytes)]) != self.crcs[chunk] {
                return Err(start);
            }
            if cache_result {
                // This may overwrite another thread's update, which only causes a repeated
                // verification.
                word.store(u64::from(epoch) << u32::BITS | u64::from(bits | bit), Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

/// Returns the bitmap of the chunks in `word` that were verified in `epoch`.
#[inline]
fn verified_bits(word: u64, epoch: u32) -> u32 {
    if word >> u32::BITS == u64::from(epoch) { word as u32 } else { 0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BYTES: usize = 40_000;

    fn block() -> Vec<u8> {
        (0..BYTES).map(|offset| (offset % 251) as u8).collect()
    }

    /// Performs the checks of `Block::read`.
    fn read_succeeds(
        checksums: &BlockChecksums,
        block: &[u8],
        range: Range<usize>,
        epoch: u32,
        cache_result: bool,
    ) -> bool {
        checksums.is_verified(&range, epoch) || checksums.verify(block, &range, epoch, cache_result).is_ok()
    }

    proptest! {
        #[test]
        fn bit_flip_is_detected_regardless_of_earlier_reads(
            record_bytes in 0..2000_usize,
            flipped in 0..BYTES,
            reads in prop::collection::vec((0..BYTES, prop_oneof![1..600_usize, 1..BYTES]), 1..60),
        ) {
            let mut block = block();
            let checksums =
                BlockChecksums::decode(&BlockChecksums::compute(&block, record_bytes).encode(), BYTES).unwrap();
            prop_assert!(read_succeeds(&checksums, &block, 0..BYTES, 1, true));
            block[flipped] ^= 4;
            let chunk_of = |offset: usize| offset >> checksums.chunk_bits;
            for (start, bytes) in reads {
                let end = BYTES.min(start + bytes);
                let is_corrupt = (chunk_of(start)..=chunk_of(end - 1)).contains(&chunk_of(flipped));
                prop_assert_eq!(read_succeeds(&checksums, &block, start..end, 2, true), !is_corrupt);
            }
        }
    }

    #[test]
    fn verification_is_cached_for_at_most_one_epoch() {
        let (block, range) = (block(), 1000..1100);
        let checksums = BlockChecksums::compute(&block, 100);
        assert!(!checksums.is_verified(&range, 1));
        assert!(read_succeeds(&checksums, &block, range.clone(), 1, false) && !checksums.is_verified(&range, 1));
        assert!(read_succeeds(&checksums, &block, range.clone(), 1, true) && checksums.is_verified(&range, 1));
        assert!(!checksums.is_verified(&(1000..1600), 1) && !checksums.is_verified(&range, 2));
    }

    #[test]
    fn checksums_cost_about_one_byte_per_record() {
        let block = vec![0; 1 << 20];
        for record_bytes in [100, 150, 600, 1100] {
            let (overhead, records) =
                (BlockChecksums::compute(&block, record_bytes).heap_bytes(), block.len() / record_bytes);
            assert!(overhead * 10 <= records * 12, "{overhead} bytes for {records} records");
        }
    }

    #[test]
    fn mismatched_checksums_fail_to_decode() {
        let encoded = BlockChecksums::compute(&block(), 100).encode();
        assert!(BlockChecksums::decode(&encoded, 2 * BYTES).is_none());
        assert!(BlockChecksums::decode(&encoded[..encoded.len() - 1], BYTES).is_none());
        assert!(BlockChecksums::decode(&[64, 0, 0, 0, 0], BYTES).is_none() && BlockChecksums::decode(&[], 0).is_none());
    }
}
