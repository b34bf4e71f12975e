//! Counts the live keys in a snapshot from its records in revision order. Each key is represented
//! by a 16-byte entry, regardless of its length.
//!
//! Entries are deduplicated by sorting them in large batches. A hash table is ten times slower,
//! because every lookup misses the CPU cache.

use std::hash::{BuildHasher, RandomState};

use kelson_base::tunable::Tunable;

/// An entry packs, from the most significant bit: 90 bits of key hash, the record index, and two
/// flags.
const HASH_SHIFT: u32 = 38;
const INDEX_SHIFT: u32 = 2;
const IS_TOMBSTONE: u128 = 1;
const IS_COMPACTED: u128 = 2;
/// Minimum number of entries to accumulate before deduplicating.
const DEDUP_ENTRIES_MIN: Tunable<usize> = Tunable::new(1 << 18, 3);

/// Accumulates records in order to count the live keys.
#[derive(Debug, Default)]
pub struct LiveKeys {
    /// Accidental hash collisions are negligible, and secret seeds prevent crafted ones.
    seeds: [RandomState; 2],
    entries: Vec<u128>,
    /// Number of entries after the last deduplication, one for each key that was live then.
    deduped_len: usize,
    superseded: Vec<bool>,
}

/// The result of [`LiveKeys::finish`].
#[derive(Debug, PartialEq, Eq)]
pub struct LiveKeySummary {
    /// Number of live keys.
    pub keys: usize,
    /// For each record, true if it is a put and the next record of its key is at or below the
    /// compacted revision.
    pub superseded: Vec<bool>,
}

impl LiveKeys {
    /// Adds the next record. `is_compacted` is true if the record is at or below the compacted
    /// revision.
    pub fn add(&mut self, key: &[u8], is_tombstone: bool, is_compacted: bool) {
        let [high, low] = self.seeds.each_ref().map(|seed| u128::from(seed.hash_one(key)));
        let (hash, index) = ((high << 64 | low) >> HASH_SHIFT, self.superseded.len() as u128);
        let flags = (u128::from(is_tombstone) * IS_TOMBSTONE) | (u128::from(is_compacted) * IS_COMPACTED);
        self.entries.push(hash << HASH_SHIFT | index << INDEX_SHIFT | flags);
        self.superseded.push(false);
        if self.entries.len() >= DEDUP_ENTRIES_MIN.get().max(self.deduped_len + self.deduped_len / 2) {
            self.dedup();
        }
    }

    /// Returns the result after the last record has been added.
    pub fn finish(mut self) -> LiveKeySummary {
        self.dedup();
        LiveKeySummary { keys: self.entries.len(), superseded: self.superseded }
    }

    fn dedup(&mut self) {
        self.entries.sort_unstable();
        self.entries.dedup_by(|next, previous| {
            let is_same = *next >> HASH_SHIFT == *previous >> HASH_SHIFT;
            if is_same {
                let index = ((*previous % (1 << HASH_SHIFT)) >> INDEX_SHIFT) as usize;
                self.superseded[index] = *previous & IS_TOMBSTONE == 0 && *next & IS_COMPACTED != 0;
                *previous = *next;
            }
            is_same
        });
        self.entries.retain(|entry| entry & IS_TOMBSTONE == 0);
        self.deduped_len = self.entries.len();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_map_based_model(
            records in prop::collection::vec(("[ab]{0,3}", prop::bool::weighted(0.3)), 0..60),
            compacted in 0..60_usize,
        ) {
            let (mut keys, mut table, mut superseded) = (LiveKeys::default(), BTreeMap::new(), Vec::new());
            for (index, (key, is_tombstone)) in records.iter().enumerate() {
                keys.add(key.as_bytes(), *is_tombstone, index < compacted);
                superseded.push(false);
                if let Some(previous) = if *is_tombstone { table.remove(key) } else { table.insert(key, index) } {
                    superseded[previous] = index < compacted;
                }
            }
            prop_assert_eq!(keys.finish(), LiveKeySummary { keys: table.len(), superseded });
        }
    }
}
