//! Assigns small IDs to blocks, so that a [packed](super::packed) version does not need a full
//! pointer.
//!
//! IDs are local to one index and are never persisted. Clones share the table, which is copied on
//! write and changes once per blob file.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::proto::Block;

/// Maps between blocks and IDs, and keeps every block with an ID alive.
#[derive(Clone, Default)]
pub struct BlockTable(Arc<Inner>);

/// Invariant: `by_id[ids[address]]` is the block at `address`, and all other slots are `None`.
#[derive(Clone, Default)]
struct Inner {
    by_id: Vec<Option<Arc<Block>>>,
    ids: BTreeMap<usize, u32>,
}

impl BlockTable {
    /// Returns the ID of `block`, assigning the lowest free ID if it has none.
    pub fn intern(&mut self, block: &Arc<Block>) -> u32 {
        if let Some(id) = self.0.ids.get(&address(block)) {
            return *id;
        }
        let Inner { by_id, ids } = Arc::make_mut(&mut self.0);
        let free = by_id.iter().position(Option::is_none).unwrap_or_else(|| {
            by_id.push(None);
            by_id.len() - 1
        });
        by_id[free] = Some(block.clone());
        let id = u32::try_from(free).expect("there are fewer than 2^32 blocks");
        ids.insert(address(block), id);
        id
    }

    /// Returns the block with the given ID.
    #[inline]
    pub fn get(&self, id: u32) -> &Arc<Block> {
        self.0.by_id[id as usize].as_ref().expect("a block keeps its ID while a version refers to it")
    }

    /// Removes a block that no version refers to. Its ID will be reused.
    pub fn remove(&mut self, block: &Arc<Block>) {
        if let Some(&id) = self.0.ids.get(&address(block)) {
            let Inner { by_id, ids } = Arc::make_mut(&mut self.0);
            ids.remove(&address(block));
            by_id[id as usize] = None;
        }
    }

    /// Iterates over all blocks in the table.
    #[cfg(test)]
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.0.by_id.iter().flatten()
    }
}

/// Prints only the count, not the blocks' content.
impl fmt::Debug for BlockTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} blocks", self.0.ids.len())
    }
}

fn address(block: &Arc<Block>) -> usize {
    Arc::as_ptr(block).addr()
}
