//! References to keys in the index. They let an event batch name millions of keys without a copy.

use std::sync::Arc;

use super::keys::Keys;
use super::leaf::Entry;
use super::sparse::{is_bit_set, mask};

/// Some keys of one leaf, in order. They stay readable whatever happens to the index.
#[derive(Clone, Debug)]
pub(crate) struct SharedKeys {
    keys: Arc<Keys>,
    /// Invariant: not zero.
    positions: u64,
}

impl SharedKeys {
    /// Creates the set with the key of `entry`.
    pub(crate) fn new(entry: Entry<'_>) -> Self {
        Self { keys: entry.leaf.keys.clone(), positions: 1 << entry.pos }
    }

    /// Adds the key of `entry`. Returns false unless it is a later key of the same leaf.
    pub(crate) fn try_push(&mut self, entry: Entry<'_>) -> bool {
        let follows = Arc::ptr_eq(&self.keys, &entry.leaf.keys) && self.positions >> entry.pos == 0;
        self.positions |= u64::from(follows) << entry.pos;
        follows
    }

    /// Returns the number of keys.
    pub(crate) fn count(&self) -> u32 {
        self.positions.count_ones()
    }

    /// Yields a copy of each key except the first `skipped`.
    pub(crate) fn iter_from(&self, skipped: u32) -> impl Iterator<Item = Vec<u8>> {
        let positions = (0..self.keys.len()).filter(|pos| is_bit_set(self.positions, *pos));
        positions.skip(skipped as usize).map(|pos| self.keys.get(pos))
    }

    /// Returns the first key at or after `from`.
    pub(crate) fn seek(&self, from: &[u8]) -> Option<Vec<u8>> {
        let later = self.positions & !mask(0..self.keys.find(from).unwrap_or_else(|pos| pos));
        (later != 0).then(|| self.keys.get(later.trailing_zeros() as usize))
    }
}
