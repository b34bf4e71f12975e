//! Small numbers for the blocks in which [packed](super::packed) versions lie, so that each of these need not hold a pointer.
//!
//! The numbers are those of one index and never leave the process. Clones share the table, which changes once for each volume.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::proto::Block;

/// Keeps every block alive that has a number.
#[derive(Clone, Default)]
pub struct Blocks(Arc<Table>);

/// `by_number[numbers[address]]` lies at `address`, and all others are `None`.
#[derive(Clone, Default)]
struct Table {
    by_number: Vec<Option<Arc<Block>>>,
    numbers: BTreeMap<usize, u32>,
}

impl Blocks {
    /// The number of a block; the least that is free, if it has none yet.
    pub fn number(&mut self, block: &Arc<Block>) -> u32 {
        if let Some(number) = self.0.numbers.get(&address(block)) {
            return *number;
        }
        let Table { by_number, numbers } = Arc::make_mut(&mut self.0);
        let free = by_number.iter().position(Option::is_none).unwrap_or_else(|| {
            by_number.push(None);
            by_number.len() - 1
        });
        by_number[free] = Some(block.clone());
        let number = u32::try_from(free).expect("there are less than 2^32 blocks");
        numbers.insert(address(block), number);
        number
    }

    /// The block of a number.
    #[inline]
    pub fn get(&self, number: u32) -> &Arc<Block> {
        self.0.by_number[number as usize].as_ref().expect("a block keeps its number while a version lies there")
    }

    /// Lets go of a block in which no version of the index lies; another will get its number.
    pub fn forget(&mut self, block: &Arc<Block>) {
        if let Some(&number) = self.0.numbers.get(&address(block)) {
            let Table { by_number, numbers } = Arc::make_mut(&mut self.0);
            numbers.remove(&address(block));
            by_number[number as usize] = None;
        }
    }

    /// All that have a number.
    #[cfg(test)]
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.0.by_number.iter().flatten()
    }
}

/// Not their bytes.
impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} blocks", self.0.numbers.len())
    }
}

fn address(block: &Arc<Block>) -> usize {
    Arc::as_ptr(block).addr()
}
