//! Builds and parses the blocks that hold records. [`format`](super::format) shows their bytes.

use std::io;

use bytes::Bytes;
use kelson_base::proto::{Record, Revision, Version, take_varint};
use prost::encoding::encode_varint;

use super::compression::{self, Dictionary};
use super::format::{CELLS, COMPRESSED_ITEMS, ITEMS, Item};

const START_BYTES: usize = size_of::<u16>();

/// One record as a block stores it.
pub(super) struct Cell<'a> {
    pub revision: Revision,
    pub is_tombstone: bool,
    pub is_compressed: bool,
    pub content: &'a [u8],
}

impl<'a> Cell<'a> {
    fn parse(mut content: &'a [u8]) -> Option<Self> {
        let main = take_varint(&mut content)? as i64;
        let tagged_sub = take_varint(&mut content)?;
        let revision = Revision { main, sub: u32::try_from(tagged_sub >> 2).ok()?.into() };
        Some(Self { revision, is_tombstone: tagged_sub & 1 != 0, is_compressed: tagged_sub & 2 != 0, content })
    }

    fn of_item(Item { revision, is_tombstone, record }: Item<'a>) -> Self {
        Self { revision, is_tombstone, is_compressed: false, content: record }
    }

    /// Copies the record to the heap. Returns `None` if it is malformed.
    pub(crate) fn decode(&self, dictionary: Option<&Dictionary>) -> Option<(Version, Record)> {
        let parse = |record: &[u8]| Item { revision: self.revision, is_tombstone: self.is_tombstone, record }.parse();
        if self.is_compressed {
            parse(&compression::decompress(self.content, dictionary)?)
        } else {
            parse(self.content)
        }
    }
}

/// A block of cells that is being filled.
#[derive(Default)]
pub(super) struct BlockBuilder {
    starts: Vec<u8>,
    cells: Vec<u8>,
}

impl BlockBuilder {
    pub(crate) fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    pub(crate) fn push(&mut self, cell: &Cell<'_>) {
        if !self.is_empty() {
            let start = u16::try_from(self.cells.len()).expect("only the last cell of a block is large");
            self.starts.extend_from_slice(&start.to_le_bytes());
        }
        let flags = u64::from(cell.is_compressed) << 1 | u64::from(cell.is_tombstone);
        encode_varint(cell.revision.main as u64, &mut self.cells);
        encode_varint((cell.revision.sub as u64) << 2 | flags, &mut self.cells);
        self.cells.extend_from_slice(cell.content);
    }

    /// Returns the block, and starts the next.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        let mut block = vec![CELLS];
        encode_varint((self.starts.len() / START_BYTES) as u64, &mut block);
        block.append(&mut self.starts);
        block.append(&mut self.cells);
        block
    }
}

/// A parsed block, without its first byte.
#[derive(Clone)]
pub(super) enum RecordBlock {
    Cells(Bytes),
    /// A block of format 1, after decompression.
    Items {
        items: Bytes,
        was_compressed: bool,
    },
}

impl RecordBlock {
    /// Returns `None` if `block` is malformed or holds no records.
    pub(crate) fn parse(block: &Bytes) -> Option<Self> {
        match block.split_first()? {
            (&CELLS, _) => Some(Self::Cells(block.slice(1..))),
            (&ITEMS, _) => Some(Self::Items { items: block.slice(1..), was_compressed: false }),
            (&COMPRESSED_ITEMS, rest) => {
                Some(Self::Items { items: compression::decompress(rest, None)?.into(), was_compressed: true })
            }
            _ => None,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let (Self::Cells(bytes) | Self::Items { items: bytes, .. }) = self;
        bytes.len()
    }

    /// Returns the cell at position `pos`, or `None` if it is missing or malformed.
    pub(crate) fn cell(&self, pos: usize) -> Option<Cell<'_>> {
        match self {
            Self::Cells(bytes) => {
                let (starts, cells) = split_cells(bytes)?;
                let start_after = |pos: usize| starts.get(pos).map(|start| usize::from(u16::from_le_bytes(*start)));
                let start = pos.checked_sub(1).map_or(Some(0), start_after)?;
                Cell::parse(cells.get(start..start_after(pos).unwrap_or(cells.len()))?)
            }
            Self::Items { items, .. } => Item::iter(items).nth(pos).map(Cell::of_item),
        }
    }

    /// Returns all cells, or `None` if one is malformed.
    pub(crate) fn cells(&self) -> Option<Vec<Cell<'_>>> {
        match self {
            Self::Cells(bytes) => (0..=split_cells(bytes)?.0.len()).map(|pos| self.cell(pos)).collect(),
            Self::Items { items, .. } => Some(Item::iter(items).map(Cell::of_item).collect()),
        }
    }

    /// Encodes some of this block's `cells` as a block of the same kind.
    pub(crate) fn encode_subset(&self, cells: &[Cell<'_>]) -> io::Result<Vec<u8>> {
        let Self::Items { was_compressed, .. } = self else {
            let mut builder = BlockBuilder::default();
            cells.iter().for_each(|cell| builder.push(cell));
            return Ok(builder.take());
        };
        let mut plain = vec![ITEMS];
        for cell in cells {
            Item { revision: cell.revision, is_tombstone: cell.is_tombstone, record: cell.content }.encode(&mut plain);
        }
        let compressed = was_compressed.then(|| compression::compress_block(COMPRESSED_ITEMS, &plain[1..]));
        Ok(compressed.transpose()?.filter(|compressed| compressed.len() < plain.len()).unwrap_or(plain))
    }
}

/// Returns the start of every cell but the first, and the cells.
fn split_cells(mut bytes: &[u8]) -> Option<(&[[u8; START_BYTES]], &[u8])> {
    let count = usize::try_from(take_varint(&mut bytes)?).ok()?;
    let (starts, cells) = bytes.split_at_checked(count.checked_mul(START_BYTES)?)?;
    Some((starts.as_chunks().0, cells))
}
