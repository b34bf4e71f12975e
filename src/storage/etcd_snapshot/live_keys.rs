//! Counts the keys that exist, from a file's records in their order. Of each it holds a few bytes, however long it is.
//!
//! They are sorted, many at a time: to look each up in a table costs ten times as much, for it is in no cache.

use std::hash::{BuildHasher, RandomState};

/// A mark has, from its highest bits down, 90 of its key's hash, the record's place, and two flags.
const HASH_SHIFT: u32 = 38;
const INDEX_SHIFT: u32 = 2;
const IS_TOMBSTONE: u128 = 1;
const IS_COMPACTED: u128 = 2;
/// So many marks are gathered at least before those of keys that came again are dropped.
const DEDUP_ENTRIES_MIN: usize = if cfg!(test) { 3 } else { 1 << 21 };

/// See the module.
#[derive(Debug, Default)]
pub struct LiveKeys {
    /// Two keys that have their hash in common are not met by chance, and nobody can choose any: the seeds are secret.
    seeds: [RandomState; 2],
    entries: Vec<u128>,
    /// How many of them are sorted, and each of a key that existed then.
    deduped_len: usize,
    superseded: Vec<bool>,
}

/// What all records have shown.
#[derive(Debug, PartialEq, Eq)]
pub struct LiveKeySummary {
    /// How many keys exist.
    pub keys: usize,
    /// For each record whether it gave a value, and compaction has passed the next one of its key.
    pub superseded: Vec<bool>,
}

impl LiveKeys {
    /// Notes the next record: whether it removes its key, and whether it is no newer than the compacted revision.
    pub fn add(&mut self, key: &[u8], is_tombstone: bool, is_compacted: bool) {
        let [high, low] = self.seeds.each_ref().map(|seed| u128::from(seed.hash_one(key)));
        let (hash, index) = ((high << 64 | low) >> HASH_SHIFT, self.superseded.len() as u128);
        let flags = (u128::from(is_tombstone) * IS_TOMBSTONE) | (u128::from(is_compacted) * IS_COMPACTED);
        self.entries.push(hash << HASH_SHIFT | index << INDEX_SHIFT | flags);
        self.superseded.push(false);
        if self.entries.len() >= DEDUP_ENTRIES_MIN.max(2 * self.deduped_len) {
            self.dedup();
        }
    }

    /// Behind the last record.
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
