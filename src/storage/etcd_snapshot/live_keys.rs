//! Counts the keys that exist, from a file's records in their order. Of each it holds a few bytes, however long it is.
//!
//! They are sorted, many at a time: to look each up in a table costs ten times as much, for it is in no cache.

use std::hash::{BuildHasher, RandomState};

/// A mark has, from its highest bits down, 90 of its key's hash, the record's place, and two flags.
const HASH_SHIFT: u32 = 38;
const PLACE_SHIFT: u32 = 2;
const REMOVES: u128 = 1;
const IS_COMPACTED: u128 = 2;
/// So many marks are gathered at least before those of keys that came again are dropped.
const MARKS_MIN: usize = if cfg!(test) { 3 } else { 1 << 21 };

/// See the module.
#[derive(Debug, Default)]
pub struct LiveKeys {
    /// Two keys that have their hash in common are not met by chance, and nobody can choose any: the seeds are secret.
    seeds: [RandomState; 2],
    marks: Vec<u128>,
    /// How many of them are sorted, and each of a key that existed then.
    settled: usize,
    are_superseded: Vec<bool>,
}

/// What all records have shown.
#[derive(Debug, PartialEq, Eq)]
pub struct Counted {
    /// How many keys exist.
    pub keys: usize,
    /// For each record whether it gave a value, and compaction has passed the next one of its key.
    pub are_superseded: Vec<bool>,
}

impl LiveKeys {
    /// Notes the next record: whether it removes its key, and whether it is no newer than the compacted revision.
    pub fn note(&mut self, key: &[u8], removes: bool, is_compacted: bool) {
        let [high, low] = self.seeds.each_ref().map(|seed| u128::from(seed.hash_one(key)));
        let (hash, place) = ((high << 64 | low) >> HASH_SHIFT, self.are_superseded.len() as u128);
        let flags = (u128::from(removes) * REMOVES) | (u128::from(is_compacted) * IS_COMPACTED);
        self.marks.push(hash << HASH_SHIFT | place << PLACE_SHIFT | flags);
        self.are_superseded.push(false);
        if self.marks.len() >= MARKS_MIN.max(2 * self.settled) {
            self.settle();
        }
    }

    /// Behind the last record.
    pub fn finish(mut self) -> Counted {
        self.settle();
        Counted { keys: self.marks.len(), are_superseded: self.are_superseded }
    }

    fn settle(&mut self) {
        self.marks.sort_unstable();
        self.marks.dedup_by(|next, before| {
            let is_same = *next >> HASH_SHIFT == *before >> HASH_SHIFT;
            if is_same {
                let place = ((*before % (1 << HASH_SHIFT)) >> PLACE_SHIFT) as usize;
                self.are_superseded[place] = *before & REMOVES == 0 && *next & IS_COMPACTED != 0;
                *before = *next;
            }
            is_same
        });
        self.marks.retain(|mark| mark & REMOVES == 0);
        self.settled = self.marks.len();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_finds_what_a_table_of_all_keys_does(
            records in prop::collection::vec(("[ab]{0,3}", prop::bool::weighted(0.3)), 0..60),
            compacted in 0..60_usize,
        ) {
            let (mut keys, mut table, mut are_superseded) = (LiveKeys::default(), BTreeMap::new(), Vec::new());
            for (place, (key, removes)) in records.iter().enumerate() {
                keys.note(key.as_bytes(), *removes, place < compacted);
                are_superseded.push(false);
                if let Some(before) = if *removes { table.remove(key) } else { table.insert(key, place) } {
                    are_superseded[before] = place < compacted;
                }
            }
            prop_assert_eq!(keys.finish(), Counted { keys: table.len(), are_superseded });
        }
    }
}
