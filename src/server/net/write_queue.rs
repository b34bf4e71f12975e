//! The queue of unsent bytes in `write_coalesce`. Small writes are copied into one buffer, and
//! slices of large frames are interleaved by reference.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::IoSlice;

use super::send_limit::FrameSlice;

/// Capacity limit of the copy buffer.
pub(crate) const COPIED_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// A copy buffer that the connections of this thread reuse. Allocating one per turn costs as
    /// much as filling it, and one per connection would dominate a connection's memory. A
    /// connection keeps the buffer only while its socket is full.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Unsent bytes in write order. An empty queue holds no allocation.
#[derive(Default)]
pub(crate) struct WriteQueue {
    copied: Vec<u8>,
    /// Non-empty frame slices, each with the offset in `copied` that it precedes. The offsets never
    /// decrease.
    parts: VecDeque<(usize, FrameSlice)>,
    /// Total length of `copied` and `parts`.
    bytes: usize,
}

impl WriteQueue {
    /// Returns the number of queued bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the copy buffer is full.
    pub(crate) fn is_full(&self) -> bool {
        self.copied.len() >= COPIED_BYTES_MAX
    }

    /// Copies as much of `bytes` as fits, and returns that length.
    pub(crate) fn push_copy(&mut self, bytes: &[u8]) -> usize {
        if self.copied.capacity() == 0 && !bytes.is_empty() {
            self.copied = SPARE_BUFFER.take();
        }
        let count = bytes.len().min(COPIED_BYTES_MAX - self.copied.len());
        self.copied.extend_from_slice(&bytes[..count]);
        self.bytes += count;
        count
    }

    /// Queues a non-empty frame slice without copying it, and returns its length.
    pub(crate) fn push_slice(&mut self, part: FrameSlice) -> usize {
        let count = part.as_ref().len();
        self.parts.push_back((self.copied.len(), part));
        self.bytes += count;
        count
    }

    /// Returns the queued bytes if they are all in the copy buffer.
    pub(crate) fn as_contiguous(&self) -> Option<&[u8]> {
        self.parts.is_empty().then_some(&self.copied)
    }

    /// Returns the queued bytes as non-empty slices for a vectored write.
    pub(crate) fn slices(&self) -> Vec<IoSlice<'_>> {
        let (mut slices, mut start) = (Vec::with_capacity(2 * self.parts.len() + 1), 0);
        for (offset, part) in &self.parts {
            slices.extend([&self.copied[start..*offset], part.as_ref()].map(IoSlice::new));
            start = *offset;
        }
        slices.push(IoSlice::new(&self.copied[start..]));
        slices.retain(|slice| !slice.is_empty());
        slices
    }

    /// Removes the first `count` bytes. Requires `count <= self.bytes()`.
    pub(crate) fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        // Subtract the consumed frame slices, so that `count` ends up as an offset in `copied`.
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

    /// Returns the allocated capacity.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.copied.capacity() + self.parts.capacity()
    }
}
