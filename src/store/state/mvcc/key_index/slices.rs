//! A short sequence of byte strings in one buffer, for the keys and versions of a leaf.

/// A full buffer grows by 1/N, because doubling would leave much of the index unused.
const GROWTH_DIVISOR: usize = 4;

/// Makes room for one more item. A start inserts keys in another order than the clients did, so with
/// much spare capacity it would build a larger index than the one that fitted before.
pub(crate) fn reserve_one<T>(items: &mut Vec<T>) {
    const STEP: usize = 8;
    if items.len() == items.capacity() {
        items.reserve_exact(STEP - items.len() % STEP);
    }
}

/// Byte strings, stored back to back.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slices {
    ends: Vec<u32>,
    content: Vec<u8>,
}

impl Slices {
    /// Stores `slices` without spare capacity.
    pub(crate) fn new<'a>(slices: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Self {
        let mut content = Vec::with_capacity(slices.clone().map(<[u8]>::len).sum());
        let ends = slices.map(|slice| {
            content.extend_from_slice(slice);
            content.len() as u32
        });
        Self { ends: ends.collect(), content }
    }

    /// Returns the total length of the strings.
    pub(crate) fn content_bytes(&self) -> usize {
        self.content.len()
    }

    /// Returns the heap memory used.
    pub(crate) fn bytes(&self) -> usize {
        self.ends.capacity() * size_of::<u32>() + self.content.capacity()
    }

    #[inline]
    fn start(&self, pos: usize) -> usize {
        if pos == 0 { 0 } else { self.ends[pos - 1] as usize }
    }

    /// Returns string `pos`.
    #[inline]
    pub(crate) fn get(&self, pos: usize) -> &[u8] {
        &self.content[self.start(pos)..self.ends[pos] as usize]
    }

    /// Inserts a string at `pos`.
    pub(crate) fn insert(&mut self, pos: usize, slice: &[u8]) {
        reserve_one(&mut self.ends);
        self.ends.insert(pos, self.start(pos) as u32);
        self.set(pos, slice);
    }

    /// Replaces string `pos`.
    pub(crate) fn set(&mut self, pos: usize, slice: &[u8]) {
        let (start, old_end, old_len) = (self.start(pos), self.ends[pos] as usize, self.content.len());
        let end = start + slice.len();
        if end != old_end {
            let len = old_len + end - old_end;
            if len > self.content.capacity() {
                self.content.reserve_exact(len - old_len + old_len / GROWTH_DIVISOR);
            }
            self.content.extend_from_slice(&slice[..len.saturating_sub(old_len)]);
            self.content.copy_within(old_end..old_len, end);
            self.content.truncate(len);
            for later in &mut self.ends[pos..] {
                *later = *later - old_end as u32 + end as u32;
            }
        }
        self.content[start..end].copy_from_slice(slice);
    }
}
