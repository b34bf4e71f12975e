//! A bitmap-indexed sparse array, for data that only some entries of a leaf have. It stores one bit
//! per entry and one item per set bit.

use std::ops::Range;

/// Items at some of the positions `0..64`, stored without spare capacity.
#[derive(Clone, Debug, Default)]
pub(crate) struct SparseArray<T> {
    /// Invariant: `bits.count_ones() == items.len()`.
    bits: u64,
    /// The items in position order.
    items: Box<[T]>,
}

impl<T: Default> SparseArray<T> {
    /// Returns the bitmap of occupied positions.
    #[inline]
    pub(crate) fn bits(&self) -> u64 {
        self.bits
    }

    /// Returns the size of the item array, excluding memory that the items point to.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.items)
    }

    /// Returns the item at `pos`.
    #[inline]
    pub(crate) fn get(&self, pos: usize) -> Option<&T> {
        is_bit_set(self.bits, pos).then(|| &self.items[self.rank(pos)])
    }

    /// Returns the item at `pos` mutably.
    pub(crate) fn get_mut(&mut self, pos: usize) -> Option<&mut T> {
        let rank = self.rank(pos);
        is_bit_set(self.bits, pos).then(|| &mut self.items[rank])
    }

    /// Returns the item at `pos`, first inserting the default if there is none.
    pub(crate) fn get_or_default(&mut self, pos: usize) -> &mut T {
        let rank = self.rank(pos);
        if !is_bit_set(self.bits, pos) {
            self.bits |= 1 << pos;
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.reserve_exact(1);
            items.insert(rank, T::default());
            self.items = items.into_boxed_slice();
        }
        debug_assert_eq!(self.bits.count_ones() as usize, self.items.len(), "one item per bit");
        &mut self.items[rank]
    }

    /// Removes the item at `pos` if it satisfies `predicate`.
    pub(crate) fn remove_if(&mut self, pos: usize, predicate: impl FnOnce(&T) -> bool) {
        if self.get(pos).is_some_and(predicate) {
            self.bits &= !(1 << pos);
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.remove(self.rank(pos));
            self.items = items.into_boxed_slice();
        }
    }

    /// Shifts the items from `pos` on up by one position. The last position must be vacant.
    pub(crate) fn insert_gap(&mut self, pos: usize) {
        self.bits = with_gap(self.bits, pos);
    }

    /// Returns the number of items before `pos`.
    #[inline]
    fn rank(&self, pos: usize) -> usize {
        (self.bits & mask(0..pos)).count_ones() as usize
    }
}

/// Returns a mask with the bits in `positions` set.
#[inline]
pub(crate) fn mask(positions: Range<usize>) -> u64 {
    let below = |end: usize| if end >= 64 { u64::MAX } else { (1 << end) - 1 };
    below(positions.end) & !below(positions.start)
}

/// Returns true if bit `pos` is set.
#[inline]
pub(crate) fn is_bit_set(bits: u64, pos: usize) -> bool {
    bits >> pos & 1 == 1
}

/// Inserts a zero bit at `pos`, shifting the higher bits up.
pub(crate) fn with_gap(bits: u64, pos: usize) -> u64 {
    debug_assert!(!is_bit_set(bits, 63), "the last position is vacant");
    let below = mask(0..pos);
    bits & below | (bits & !below) << 1
}

/// Moves `items` into a new, exactly sized allocation. `shrink_to_fit` is not enough, because
/// allocators keep the old allocation when it is only halved.
pub(crate) fn take_exact<T>(items: &mut Vec<T>) -> Vec<T> {
    let mut exact = Vec::with_capacity(items.len());
    exact.append(items);
    exact
}
