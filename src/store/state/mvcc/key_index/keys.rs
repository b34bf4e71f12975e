//! The keys of a leaf, which store their common prefix once.

use super::search::{common_prefix_len, find, head};
use super::slices::{Slices, reserve_one};

/// Sorted keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    prefix: Box<[u8]>,
    /// The [head](super::search) of each suffix.
    heads: Vec<u64>,
    suffixes: Slices,
}

impl Keys {
    /// Stores `keys`, which must be sorted.
    pub(crate) fn new(keys: &[Vec<u8>]) -> Self {
        debug_assert!(keys.is_sorted_by(|a, b| a < b), "the keys of a leaf ascend");
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Self::default() };
        let shared = common_prefix_len(first, last);
        Self {
            prefix: first[..shared].into(),
            heads: keys.iter().map(|key| head(key, shared)).collect(),
            suffixes: Slices::new(keys.iter().map(|key| &key[shared..])),
        }
    }

    /// Returns the number of keys.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.heads.len()
    }

    /// Returns the total length of the keys.
    pub(crate) fn key_bytes(&self) -> usize {
        self.len() * self.prefix.len() + self.suffixes.content_bytes()
    }

    /// Returns the memory used.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.prefix.len() + self.heads.capacity() * size_of::<u64>() + self.suffixes.bytes()
    }

    /// Returns a copy of key `pos`.
    pub(crate) fn get(&self, pos: usize) -> Vec<u8> {
        [&self.prefix, self.suffixes.get(pos)].concat()
    }

    /// Returns the length of key `pos`.
    #[inline]
    pub(crate) fn len_of(&self, pos: usize) -> usize {
        self.prefix.len() + self.suffixes.get(pos).len()
    }

    /// Returns `Ok` with the position of `key`, or `Err` with its insertion point.
    #[inline]
    pub(crate) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        match key.strip_prefix(&*self.prefix) {
            Some(suffix) => find(&self.heads, 0, |pos| self.suffixes.get(pos), suffix),
            None => Err(if *key < *self.prefix { 0 } else { self.len() }),
        }
    }

    /// Inserts `key` at its insertion point `pos`.
    pub(crate) fn insert(&mut self, pos: usize, key: &[u8]) {
        debug_assert_eq!(self.find(key), Err(pos), "a key is inserted in order");
        if let Some(suffix) = key.strip_prefix(&*self.prefix).filter(|_| self.len() > 0) {
            reserve_one(&mut self.heads);
            self.heads.insert(pos, head(suffix, 0));
            return self.suffixes.insert(pos, suffix);
        }
        let mut keys: Vec<_> = (0..self.len()).map(|pos| self.get(pos)).collect();
        keys.insert(pos, key.to_vec());
        *self = Self::new(&keys);
    }
}
