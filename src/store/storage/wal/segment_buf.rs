//! A buffer that holds one segment during recovery, backed by an anonymous mapping.
//!
//! A segment has 16 MiB, but a new one is almost all zeroes. The allocator would touch every page
//! and keep the memory for the life of the process. A mapping allocates pages on demand and returns
//! them to the kernel on drop.

use std::io;
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// A byte buffer of fixed capacity that bypasses the allocator.
#[derive(Default)]
pub(super) struct SegmentBuf {
    /// `None` if the capacity is zero.
    memory: Option<MmapMut>,
    len: usize,
}

impl SegmentBuf {
    /// Creates a zeroed buffer. Its pages use no memory until they are written.
    pub(crate) fn zeroed(len: usize) -> io::Result<Self> {
        let memory = if len > 0 { Some(MmapMut::map_anon(len)?) } else { None };
        Ok(Self { memory, len })
    }

    /// Resizes the buffer to `len` bytes, reusing the mapping if it is large enough. The contents
    /// are unspecified, so the caller must overwrite them.
    pub(crate) fn reuse(self, len: usize) -> io::Result<Self> {
        match self.memory {
            Some(memory) if memory.len() >= len => Ok(Self { memory: Some(memory), len }),
            _ => Self::zeroed(len),
        }
    }

    /// Appends `bytes`, which must fit within the capacity.
    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        let end = self.len;
        self.len += bytes.len();
        self[end..].copy_from_slice(bytes);
    }

    /// Shortens the buffer to at most `len` bytes.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl Deref for SegmentBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.memory.as_ref().map_or(&[], |memory| &memory[..self.len])
    }
}

impl DerefMut for SegmentBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.memory.as_mut().map_or(&mut [], |memory| &mut memory[..self.len])
    }
}
