//! Copies of entry blocks, which a start receives from the index while it loads the data files.

use std::iter::Peekable;

use bytes::Bytes;

use crate::proto::Revision;

/// A stream of entry blocks, each with the revision of its first entry, in ascending order.
pub struct EntryBlocks(Peekable<Box<dyn Iterator<Item = (Revision, Bytes)>>>);

impl EntryBlocks {
    /// Creates an empty stream.
    pub fn new() -> Self {
        Self::from_stream(std::iter::empty())
    }

    /// Wraps `blocks`, which is only read as far as needed.
    pub fn from_stream(blocks: impl Iterator<Item = (Revision, Bytes)> + 'static) -> Self {
        let blocks: Box<dyn Iterator<Item = _>> = Box::new(blocks.fuse());
        Self(blocks.peekable())
    }

    /// Takes the block that starts at `first`, and discards all earlier ones. Blocks.
    pub(super) fn remove(&mut self, first: &Revision) -> Option<Bytes> {
        while self.0.next_if(|(other, _)| other < first).is_some() {}
        self.0.next_if(|(other, _)| other == first).map(|(_, block)| block)
    }
}

impl Default for EntryBlocks {
    fn default() -> Self {
        Self::new()
    }
}
