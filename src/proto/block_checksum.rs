//! Checksums of the pieces of a block that lies in a file, and which of them were found right lately.
//!
//! The system reads a page from the disk again whenever it has needed the memory, and tells nobody. So a comparison holds for one
//! [age](crate::paging::age) only. Called by [`Block`](super::Block) at every look.

use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};

/// A piece is 2 to the power of so many bytes. None is longer than a page: a comparison brings nothing from the disk that the look would not.
const PIECE_BITS: RangeInclusive<u32> = 9..=12;
/// A piece holds about so many records: their checksum costs each a byte, and a look at one compares little else.
const RECORDS_PER_PIECE: usize = 4;
/// Pieces that share a word of [`Sums::compared`].
const PIECES_PER_WORD: usize = 32;

/// What a block's bytes must be.
#[derive(Debug)]
pub struct Sums {
    piece_bits: u32,
    /// The CRC-32 of each piece.
    crcs: Box<[u32]>,
    /// In the upper half of a word an age, in the lower one a bit for each piece that was found right in it.
    compared: Box<[AtomicU64]>,
}

impl Sums {
    /// Of bytes that are as they should be, and hold records of about `record_bytes`.
    pub fn of(bytes: &[u8], record_bytes: usize) -> Self {
        let piece_bits = (RECORDS_PER_PIECE * record_bytes).next_power_of_two().ilog2();
        let piece_bits = piece_bits.clamp(*PIECE_BITS.start(), *PIECE_BITS.end());
        Self::with(piece_bits, bytes.chunks(1 << piece_bits).map(crc32fast::hash).collect())
    }

    fn with(piece_bits: u32, crcs: Box<[u32]>) -> Self {
        let compared = (0..crcs.len().div_ceil(PIECES_PER_WORD)).map(|_| AtomicU64::new(0)).collect();
        Self { piece_bits, crcs, compared }
    }

    /// For another process: `piece_bits:u8 crc:u32le*`.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = vec![self.piece_bits as u8];
        encoded.extend(self.crcs.iter().flat_map(|crc| crc.to_le_bytes()));
        encoded
    }

    /// `None` if these are not the sums of a block of so many bytes.
    pub fn decode(encoded: &[u8], block_bytes: usize) -> Option<Self> {
        let (piece_bits, crcs) = encoded.split_first()?;
        let piece_bits = Some(u32::from(*piece_bits)).filter(|bits| PIECE_BITS.contains(bits))?;
        let (crcs, []) = crcs.as_chunks() else { return None };
        let fits = crcs.len() == block_bytes.div_ceil(1 << piece_bits);
        fits.then(|| Self::with(piece_bits, crcs.iter().copied().map(u32::from_le_bytes).collect()))
    }

    /// What they take on the heap.
    pub fn heap_bytes(&self) -> usize {
        size_of_val(&*self.crcs) + size_of_val(&*self.compared)
    }

    /// Whether a place was found right in this age. It looks at one word, and so says no of a place that goes beyond its pieces.
    #[inline]
    pub(super) fn vouch_for(&self, place: &Range<usize>, age: u32) -> bool {
        let (first, last) = (place.start >> self.piece_bits, place.end.saturating_sub(1) >> self.piece_bits);
        let word = self.compared.get(first / PIECES_PER_WORD).map_or(0, |word| word.load(Ordering::Relaxed));
        let right = (bits_of(word, age) >> (first % PIECES_PER_WORD)).trailing_ones();
        first + right as usize > last
    }

    /// Compares the pieces of a place that were not found right in this age, and remembers them if that `lasts`.
    ///
    /// # Errors
    /// Where the first piece begins that is not as it was written.
    pub(super) fn compare(&self, block: &[u8], place: &Range<usize>, age: u32, lasts: bool) -> Result<(), usize> {
        let piece_bytes = 1 << self.piece_bits;
        for piece in place.start >> self.piece_bits..place.end.div_ceil(piece_bytes) {
            let (word, bit) = (&self.compared[piece / PIECES_PER_WORD], 1 << (piece % PIECES_PER_WORD));
            let bits = bits_of(word.load(Ordering::Relaxed), age);
            if bits & bit != 0 {
                continue;
            }
            let start = piece * piece_bytes;
            if crc32fast::hash(&block[start..block.len().min(start + piece_bytes)]) != self.crcs[piece] {
                return Err(start);
            }
            if lasts {
                // What another thread has noted meanwhile is lost, and compared once more.
                word.store(u64::from(age) << u32::BITS | u64::from(bits | bit), Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

/// The pieces of a word that were found right in this age.
#[inline]
fn bits_of(word: u64, age: u32) -> u32 {
    if word >> u32::BITS == u64::from(age) { word as u32 } else { 0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BYTES: usize = 40_000;

    fn block() -> Vec<u8> {
        (0..BYTES).map(|at| (at % 251) as u8).collect()
    }

    /// As a block does it.
    fn is_read(sums: &Sums, block: &[u8], place: Range<usize>, age: u32, lasts: bool) -> bool {
        sums.vouch_for(&place, age) || sums.compare(block, &place, age, lasts).is_ok()
    }

    proptest! {
        #[test]
        fn a_flipped_bit_is_never_read_whatever_was_read_before(
            record_bytes in 0..2000_usize,
            flipped in 0..BYTES,
            looks in prop::collection::vec((0..BYTES, prop_oneof![1..600_usize, 1..BYTES]), 1..60),
        ) {
            let mut block = block();
            let sums = Sums::decode(&Sums::of(&block, record_bytes).encode(), BYTES).unwrap();
            prop_assert!(is_read(&sums, &block, 0..BYTES, 1, true));
            block[flipped] ^= 4;
            let piece_of = |at: usize| at >> sums.piece_bits;
            for (start, bytes) in looks {
                let end = BYTES.min(start + bytes);
                let is_damaged = (piece_of(start)..=piece_of(end - 1)).contains(&piece_of(flipped));
                prop_assert_eq!(is_read(&sums, &block, start..end, 2, true), !is_damaged);
            }
        }
    }

    #[test]
    fn a_comparison_holds_for_its_age_or_not_at_all() {
        let (block, place) = (block(), 1000..1100);
        let sums = Sums::of(&block, 100);
        assert!(!sums.vouch_for(&place, 1));
        assert!(is_read(&sums, &block, place.clone(), 1, false) && !sums.vouch_for(&place, 1));
        assert!(is_read(&sums, &block, place.clone(), 1, true) && sums.vouch_for(&place, 1));
        assert!(!sums.vouch_for(&(1000..1600), 1) && !sums.vouch_for(&place, 2));
    }

    #[test]
    fn sums_take_about_a_byte_for_each_record() {
        let block = vec![0; 1 << 20];
        for record_bytes in [100, 150, 600, 1100] {
            let (taken, records) = (Sums::of(&block, record_bytes).heap_bytes(), block.len() / record_bytes);
            assert!(taken * 10 <= records * 12, "{taken} bytes for {records} records");
        }
    }

    #[test]
    fn the_sums_of_another_block_are_refused() {
        let encoded = Sums::of(&block(), 100).encode();
        assert!(Sums::decode(&encoded, 2 * BYTES).is_none());
        assert!(Sums::decode(&encoded[..encoded.len() - 1], BYTES).is_none());
        assert!(Sums::decode(&[64, 0, 0, 0, 0], BYTES).is_none() && Sums::decode(&[], 0).is_none());
    }
}
