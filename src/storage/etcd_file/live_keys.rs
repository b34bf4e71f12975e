//! Counts the keys that exist, from a file's records in their order. Of each it holds a few bytes, however long it is.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};

/// See the module.
#[derive(Debug, Default)]
pub struct LiveKeys {
    /// Two keys that have both hashes in common are not met by chance, and nobody can choose any: the seeds are secret.
    seeds: [RandomState; 2],
    places: HashMap<u128, usize, BuildHasherDefault<Marked>>,
}

impl LiveKeys {
    /// Notes the place of a key's next record, or that it was removed; gives that of the record before, if the key was there.
    pub fn note(&mut self, key: &[u8], place: Option<usize>) -> Option<usize> {
        let [high, low] = self.seeds.each_ref().map(|seed| u128::from(seed.hash_one(key)));
        let mark = high << 64 | low;
        match place {
            Some(place) => self.places.insert(mark, place),
            None => self.places.remove(&mark),
        }
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.places.len()
    }
}

/// What is looked up is a hash already.
#[derive(Debug, Default)]
struct Marked(u64);

impl Hasher for Marked {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.0 = self.0.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u128(&mut self, mark: u128) {
        self.0 = mark as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_once_until_it_is_removed() {
        let mut keys = LiveKeys::default();
        let records = [("a", Some(0)), ("a", Some(1)), ("b", Some(2)), ("a", None), ("a", None), ("", Some(5))];
        let seen = records.map(|(key, place)| (keys.note(key.as_bytes(), place), keys.count()));
        assert_eq!(seen, [(None, 1), (Some(0), 1), (None, 2), (Some(1), 1), (None, 1), (None, 2)]);
    }
}
