//! What a connection has written and its socket has not taken, for `gather`: copies of what is short, and between them the parts of long
//! frames, which stay where they lie.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::IoSlice;

use super::send_limit::FrameSlice;

/// Bytes that may be copied.
pub const COPIED_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// Where the connections of this thread gather, one after the other: making a buffer anew each turn costs as much as filling
    /// it, and one of its own is most of what a connection takes that once had a long answer. Only one whose socket is full keeps it.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Bytes in the order in which they were written. Has room only while something waits.
#[derive(Default)]
pub struct WriteQueue {
    copied: Vec<u8>,
    /// Each with the place in `copied` before which it stands; these do not descend. None is empty.
    parts: VecDeque<(usize, FrameSlice)>,
    /// Of both together.
    bytes: usize,
}

impl WriteQueue {
    /// How many bytes wait.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether nothing more can be copied.
    pub fn is_full(&self) -> bool {
        self.copied.len() >= COPIED_BYTES_MAX
    }

    /// Adds as many of these bytes as there is room for, and says how many.
    pub fn push_copy(&mut self, bytes: &[u8]) -> usize {
        if self.copied.capacity() == 0 && !bytes.is_empty() {
            self.copied = SPARE_BUFFER.take();
        }
        let count = bytes.len().min(COPIED_BYTES_MAX - self.copied.len());
        self.copied.extend_from_slice(&bytes[..count]);
        self.bytes += count;
        count
    }

    /// Adds a part that is not empty, and says how many bytes it has.
    pub fn push_slice(&mut self, part: FrameSlice) -> usize {
        let count = part.as_ref().len();
        self.parts.push_back((self.copied.len(), part));
        self.bytes += count;
        count
    }

    /// All of it, if it lies in one place.
    pub fn as_contiguous(&self) -> Option<&[u8]> {
        self.parts.is_empty().then_some(&self.copied)
    }

    /// All of it; no slice is empty.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        let (mut slices, mut start) = (Vec::with_capacity(2 * self.parts.len() + 1), 0);
        for (offset, part) in &self.parts {
            slices.extend([&self.copied[start..*offset], part.as_ref()].map(IoSlice::new));
            start = *offset;
        }
        slices.push(IoSlice::new(&self.copied[start..]));
        slices.retain(|slice| !slice.is_empty());
        slices
    }

    /// Lets go of the first bytes, `count <= self.bytes()`.
    pub fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        // From here on `count` is without the bytes of the parts that are gone.
        while let Some((offset, part)) = self.parts.front_mut()
            && count > *offset
        {
            count -= part.advance(count - *offset);
            if part.as_ref().is_empty() {
                self.parts.pop_front();
            }
        }
        self.copied.drain(..count);
        self.parts.iter_mut().for_each(|(offset, _)| *offset -= count);
        if self.bytes == 0 {
            let Self { copied, .. } = std::mem::take(self);
            if copied.capacity() > 0 {
                SPARE_BUFFER.set(copied);
            }
        }
    }

    /// Bytes for which there is room.
    #[cfg(test)]
    pub fn capacity(&self) -> usize {
        self.copied.capacity() + self.parts.capacity()
    }
}
