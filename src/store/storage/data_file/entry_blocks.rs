//! Copies of entry blocks, which a start takes from the index before it loads the data files.

use std::iter::Peekable;
use std::vec;

use bytes::Bytes;
use kelson_base::proto::Revision;

/// Entry blocks, each with the revision of its first entry, in ascending order.
pub struct EntryBlocks(Peekable<vec::IntoIter<(Revision, Bytes)>>);

impl From<Vec<(Revision, Bytes)>> for EntryBlocks {
    fn from(blocks: Vec<(Revision, Bytes)>) -> Self {
        Self(blocks.into_iter().peekable())
    }
}

impl EntryBlocks {
    /// Returns no blocks.
    pub fn new() -> Self {
        Vec::new().into()
    }

    /// Takes the block that starts at `first`, and discards all earlier ones.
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
