//! The separator keys of a branch. They are immutable and shared, so that copying a branch that a
//! view has pinned does not copy them.

use super::search::{common_prefix_len, find, head};

/// Sorted separators in one buffer. Child `i` of a branch holds the keys with
/// `get(i - 1) <= key < get(i)`.
#[derive(Debug, Default)]
pub(crate) struct Separators {
    prefix_len: usize,
    heads: Box<[u64]>,
    /// The end offset of each separator in `bytes`.
    ends: Box<[usize]>,
    bytes: Box<[u8]>,
}

impl Separators {
    /// Creates separators from sorted keys.
    pub(crate) fn new<'a>(keys: impl Iterator<Item = &'a [u8]> + Clone) -> Self {
        debug_assert!(keys.clone().is_sorted_by(|a, b| a < b), "separators ascend");
        let first = keys.clone().next().unwrap_or_default();
        let last = keys.clone().last().unwrap_or_default();
        let prefix_len = common_prefix_len(first, last);
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for key in keys.clone() {
            bytes.extend_from_slice(key);
            ends.push(bytes.len());
        }
        Self {
            prefix_len,
            heads: keys.map(|key| head(key, prefix_len)).collect(),
            ends: ends.into(),
            bytes: bytes.into(),
        }
    }

    /// Returns the memory used.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.heads) + size_of_val(&*self.ends) + self.bytes.len()
    }

    /// Returns the number of separators.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the separator between children `pos` and `pos + 1`.
    #[inline]
    pub(crate) fn get(&self, pos: usize) -> &[u8] {
        let start = if pos == 0 { 0 } else { self.ends[pos - 1] };
        &self.bytes[start..self.ends[pos]]
    }

    /// Iterates over the separators in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        (0..self.len()).map(|pos| self.get(pos))
    }

    /// Returns the position of the child that holds `key`.
    #[inline]
    pub(crate) fn child_position(&self, key: &[u8]) -> usize {
        match find(&self.heads, self.prefix_len, |pos| self.get(pos), key) {
            Ok(pos) => pos + 1,
            Err(pos) => pos,
        }
    }

    /// Returns a copy with `key` inserted at `pos`.
    pub(crate) fn with_inserted(&self, pos: usize, key: &[u8]) -> Self {
        let before = (0..pos).map(|i| self.get(i));
        Self::new(before.chain(std::iter::once(key)).chain((pos..self.len()).map(|i| self.get(i))))
    }

    /// Returns a copy of the separators in `range`.
    pub(crate) fn slice(&self, range: std::ops::Range<usize>) -> Self {
        Self::new(range.map(|pos| self.get(pos)))
    }
}

/// Returns the shortest prefix `s` of `right` with `left < s <= right`.
pub(crate) fn shortest_separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    debug_assert!(left < right, "the halves of a split are in order");
    &right[..(common_prefix_len(left, right) + 1).min(right.len())]
}
