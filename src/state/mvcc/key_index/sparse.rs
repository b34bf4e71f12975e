//! What only some entries of a leaf have: one bit for each entry, and an item for each bit that is set.

use std::ops::Range;

/// Items at some of the places `0..64`, with room for no others.
#[derive(Clone, Debug, Default)]
pub struct Sparse<T> {
    /// `bits.count_ones() == items.len()`.
    bits: u64,
    /// In the order of their places.
    items: Box<[T]>,
}

impl<T: Default> Sparse<T> {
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
    pub fn get(&self, at: usize) -> Option<&T> {
        has(self.bits, at).then(|| &self.items[self.before(at)])
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        let before = self.before(at);
        has(self.bits, at).then(|| &mut self.items[before])
    }

    /// The same; where there was nothing, the default is from now on.
    pub fn get_or_default(&mut self, at: usize) -> &mut T {
        let before = self.before(at);
        if !has(self.bits, at) {
            self.bits |= 1 << at;
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.reserve_exact(1);
            items.insert(before, T::default());
            self.items = items.into_boxed_slice();
        }
        &mut self.items[before]
    }

    /// Leaves nothing at a place if what is there is of no use.
    pub fn remove_if(&mut self, at: usize, is_useless: impl FnOnce(&T) -> bool) {
        if self.get(at).is_some_and(is_useless) {
            self.bits &= !(1 << at);
            let mut items = std::mem::take(&mut self.items).into_vec();
            items.remove(self.before(at));
            self.items = items.into_boxed_slice();
        }
    }

    /// Moves what is at `at` and behind it one place on; nothing is at the last.
    pub fn make_gap(&mut self, at: usize) {
        self.bits = with_gap(self.bits, at);
    }

    /// Takes out what is at `at` and behind it, with places that begin there.
    pub fn split_off(&mut self, at: usize) -> Self {
        let mut items = std::mem::take(&mut self.items).into_vec();
        let right = Self { bits: behind(self.bits, at), items: items.split_off(self.before(at)).into() };
        *self = Self { bits: self.bits & mask(0..at), items: moved(&mut items).into() };
        right
    }

    /// What is at each place; the default where there is nothing.
    pub fn into_each(self) -> impl Iterator<Item = T> {
        let (bits, mut items) = (self.bits, self.items.into_iter());
        (0..u64::BITS as usize).map(move |at| if has(bits, at) { items.next() } else { None }.unwrap_or_default())
    }

    /// How many items are at places before `at`.
    #[inline]
    fn before(&self, at: usize) -> usize {
        (self.bits & mask(0..at)).count_ones() as usize
    }
}

/// The bits of `places`.
#[inline]
pub fn mask(places: Range<usize>) -> u64 {
    let below = |end: usize| if end >= 64 { u64::MAX } else { (1 << end) - 1 };
    below(places.end) & !below(places.start)
}

/// Whether bit `at` is set.
#[inline]
pub fn has(bits: u64, at: usize) -> bool {
    bits >> at & 1 == 1
}

/// With room for one more bit at `at`.
pub fn with_gap(bits: u64, at: usize) -> u64 {
    let below = mask(0..at);
    bits & below | (bits & !below) << 1
}

/// The bits from `at` on, which is the lowest then.
pub fn behind(bits: u64, at: usize) -> u64 {
    bits.checked_shr(at as u32).unwrap_or(0)
}

/// The same items, with room for no others. Allocators shrink nothing to its half, so they go to a place of their own.
pub fn moved<T>(items: &mut Vec<T>) -> Vec<T> {
    let mut moved = Vec::with_capacity(items.len());
    moved.append(items);
    moved
}
