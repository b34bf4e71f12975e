//! Small numbers for the blocks in which [packed](super::packed) versions lie, so that each of these need not hold a pointer.
//!
//! The numbers are those of one index and never leave the process. Clones share the table, which changes once for each volume.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::proto::Block;

/// Keeps every block alive that has a number.
#[derive(Clone, Default)]
pub struct BlockTable(Arc<Inner>);

/// `by_number[numbers[address]]` lies at `address`, and all others are `None`.
#[derive(Clone, Default)]
struct Inner {
    by_id: Vec<Option<Arc<Block>>>,
    ids: BTreeMap<usize, u32>,
}

impl BlockTable {
    /// The number of a block; the least that is free, if it has none yet.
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

    /// The block of a number.
    #[inline]
    pub fn get(&self, id: u32) -> &Arc<Block> {
        self.0.by_id[id as usize].as_ref().expect("a block keeps its ID while a version refers to it")
    }

    /// Lets go of a block in which no version of the index lies; another will get its number.
    pub fn remove(&mut self, block: &Arc<Block>) {
        if let Some(&id) = self.0.ids.get(&address(block)) {
            let Inner { by_id, ids } = Arc::make_mut(&mut self.0);
            ids.remove(&address(block));
            by_id[id as usize] = None;
        }
    }

    /// All that have a number.
    #[cfg(test)]
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.0.by_id.iter().flatten()
    }
}

/// Not their bytes.
impl fmt::Debug for BlockTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} blocks", self.0.ids.len())
    }
}

fn address(block: &Arc<Block>) -> usize {
    Arc::as_ptr(block).addr()
}
