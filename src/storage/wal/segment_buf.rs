//! A segment's bytes in memory that comes from the system and goes back there, past the allocator: 16 MiB, of which a new segment
//! has hardly any. The allocator would write zeroes to all of them, and keep them for as long as the process lives.

use std::io;
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// See the module.
#[derive(Default)]
pub(super) struct SegmentBuf {
    /// `None` where there are no bytes.
    memory: Option<MmapMut>,
    len: usize,
}

impl SegmentBuf {
    /// Zeroes, which take no memory until they are written to.
    pub fn zeroed(len: usize) -> io::Result<Self> {
        let memory = if len > 0 { Some(MmapMut::map_anon(len)?) } else { None };
        Ok(Self { memory, len })
    }

    /// Whatever was there before, for whoever writes to all of it.
    pub fn reuse(self, len: usize) -> io::Result<Self> {
        match self.memory {
            Some(memory) if memory.len() >= len => Ok(Self { memory: Some(memory), len }),
            _ => Self::zeroed(len),
        }
    }

    /// Puts bytes behind its end, where the segment has room for them.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let end = self.len;
        self.len += bytes.len();
        self[end..].copy_from_slice(bytes);
    }

    /// Leaves out what lies behind.
    pub fn truncate(&mut self, len: usize) {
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
