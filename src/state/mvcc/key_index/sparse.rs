//! What only some entries of a leaf have: one bit for each entry, and an item for each bit that is set.

use std::ops::Range;

/// Items at some of the places `0..64`, with room for no others.
#[derive(Clone, Debug, Default)]
pub struct SparseArray<T> {
    /// `bits.count_ones() == items.len()`.
    bits: u64,
    /// In the order of their places.
    items: Box<[T]>,
}

impl<T: Default> SparseArray<T> {
    /// One bit for each place, set if something is there.
    #[inline]
    pub fn bits(&self) -> u64 {
        self.bits
    }

    /// What the items take where they stand.
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.items)
    }

    /// What is at a place.
    #[inline]
    pub fn get(&self, pos: usize) -> Option<&T> {
        is_bit_set(self.bits, pos).then(|| &self.items[self.rank(pos)])
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, pos: usize) -> Option<&mut T> {
        let rank = self.rank(pos);
        is_bit_set(self.bits, pos).then(|| &mut self.items[rank])
    }

    /// The same; where there was nothing, the default is from now on.
    pub fn get_or_default(&mut self, pos: usize) -> &mut T {
        let rank = self.rank(pos);
        if !is_bit_set(self.bits, pos) {
            self.bits |= 1 << pos;
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.reserve_exact(1);
            items.insert(rank, T::default());
            self.items = items.into_boxed_slice();
        }
        &mut self.items[rank]
    }

    /// Leaves nothing at a place if what is there is of no use.
    pub fn remove_if(&mut self, pos: usize, predicate: impl FnOnce(&T) -> bool) {
        if self.get(pos).is_some_and(predicate) {
            self.bits &= !(1 << pos);
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.remove(self.rank(pos));
            self.items = items.into_boxed_slice();
        }
    }

    /// Moves what is at `at` and behind it one place on; nothing is at the last.
    pub fn insert_gap(&mut self, pos: usize) {
        self.bits = with_gap(self.bits, pos);
    }

    /// Takes out what is at `at` and behind it, with places that begin there.
    pub fn split_off(&mut self, pos: usize) -> Self {
        let mut items = std::mem::take(&mut self.items).into_vec();
        let right = Self { bits: bits_from(self.bits, pos), items: items.split_off(self.rank(pos)).into() };
        *self = Self { bits: self.bits & mask(0..pos), items: take_exact(&mut items).into() };
        right
    }

    /// What is at each place; the default where there is nothing.
    pub fn into_dense(self) -> impl Iterator<Item = T> {
        let (bits, mut items) = (self.bits, self.items.into_iter());
        (0..u64::BITS as usize)
            .map(move |pos| if is_bit_set(bits, pos) { items.next() } else { None }.unwrap_or_default())
    }

    /// How many items are at places before `at`.
    #[inline]
    fn rank(&self, pos: usize) -> usize {
        (self.bits & mask(0..pos)).count_ones() as usize
    }
}

/// The bits of `places`.
#[inline]
pub fn mask(positions: Range<usize>) -> u64 {
    let below = |end: usize| if end >= 64 { u64::MAX } else { (1 << end) - 1 };
    below(positions.end) & !below(positions.start)
}

/// Whether bit `at` is set.
#[inline]
pub fn is_bit_set(bits: u64, pos: usize) -> bool {
    bits >> pos & 1 == 1
}

/// With room for one more bit at `at`.
pub fn with_gap(bits: u64, pos: usize) -> u64 {
    let below = mask(0..pos);
    bits & below | (bits & !below) << 1
}

/// The bits from `at` on, which is the lowest then.
pub fn bits_from(bits: u64, pos: usize) -> u64 {
    bits.checked_shr(pos as u32).unwrap_or(0)
}

/// The same items, with room for no others. Allocators shrink nothing to its half, so they go to a place of their own.
pub fn take_exact<T>(items: &mut Vec<T>) -> Vec<T> {
    let mut exact = Vec::with_capacity(items.len());
    exact.append(items);
    exact
}
