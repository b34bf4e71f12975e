//! The encoding of numbers, bytes and record positions in an [index image](super::image). Heads,
//! positions and revisions are delta-encoded, because neighbours are often alike.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::event::Revision;
use crate::proto::{Block, Record};

/// So much is handed on at a time.
const CHUNK_BYTES: usize = if cfg!(test) { 64 } else { 1 << 20 };

/// Takes what is written, some at a time; `false` when there is to be no more.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> bool;

/// Gives what a sink has taken, in the same parts; `None` when there is no more.
pub type Source<'a> = &'a mut dyn FnMut() -> Option<Vec<u8>>;

/// What was written last of each kind.
#[derive(Default)]
struct DeltaBase {
    word: u64,
    start: i64,
    main: i64,
}

/// Where a store is written to.
pub struct ImageWriter<'a> {
    sink: Sink<'a>,
    bytes: Vec<u8>,
    has_failed: bool,
    /// The number of each block, by where it lies.
    blocks: BTreeMap<*const Block, u64>,
    /// The one that was written last; neighbours lie in one.
    last_block: Option<(*const Block, u64)>,
    copies: &'a [(Revision, Record)],
    previous: DeltaBase,
}

/// What a store is read from.
pub struct ImageReader<'a> {
    source: Source<'a>,
    /// The part at hand, and how much of it was read. Neither a word nor bytes stand first in one.
    chunk: Vec<u8>,
    offset: usize,
    blocks: &'a [Arc<Block>],
    previous: DeltaBase,
}

impl<'a> ImageWriter<'a> {
    /// Records that are written have to lie in these blocks, or their `copies` do, which are sorted by revision.
    pub fn new<'b>(
        sink: Sink<'a>,
        blocks: impl Iterator<Item = &'b Arc<Block>>,
        copies: &'a [(Revision, Record)],
    ) -> Self {
        let blocks = blocks.map(Arc::as_ptr).zip(0..).collect();
        Self {
            sink,
            bytes: Vec::new(),
            has_failed: false,
            blocks,
            last_block: None,
            copies,
            previous: DeltaBase::default(),
        }
    }

    /// A number, the shorter the smaller it is.
    #[inline]
    pub fn write_varint(&mut self, value: u64) {
        encode_varint(value, &mut self.bytes);
    }

    /// A number that may be negative, the shorter the nearer it is to 0.
    #[inline]
    fn write_zigzag(&mut self, delta: i64) {
        self.write_varint(((delta << 1) ^ (delta >> 63)) as u64);
    }

    /// Eight bytes.
    pub fn write_word(&mut self, word: u64) {
        let previous = std::mem::replace(&mut self.previous.word, word);
        self.bytes.extend_from_slice(&word.wrapping_sub(previous).to_le_bytes());
    }

    /// Any bytes.
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_varint(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    /// Which block it is. One that is none of them ends the writing.
    pub fn write_block_id(&mut self, block: &Arc<Block>) {
        let address = Arc::as_ptr(block);
        if self.last_block.is_none_or(|(last_address, _)| last_address != address) {
            self.last_block = self.blocks.get(&address).map(|id| (address, *id));
        }
        match self.last_block {
            Some((_, id)) => self.write_varint(id),
            None => self.has_failed = true,
        }
    }

    /// Where the record of a revision lies, and the main revision. One that lies in no such block ends the writing.
    #[inline]
    pub fn write_location(&mut self, record: &Record, revision: Revision) {
        let copies = self.copies;
        let copy = || Some(&copies[copies.binary_search_by_key(&revision, |(copied, _)| *copied).ok()?].1);
        let Some((block, range)) = record.block_range().or_else(|| copy()?.block_range()) else {
            self.has_failed = true;
            return;
        };
        self.write_block_id(block);
        self.write_varint(range.len() as u64);
        self.write_zigzag(range.start as i64 - self.previous.start);
        self.write_zigzag(revision.main - self.previous.main);
        (self.previous.start, self.previous.main) = (range.start as i64, revision.main);
    }

    /// Whether to go on; to be asked now and then, for only then something is handed on.
    pub fn flush_if_full(&mut self) -> bool {
        if self.bytes.len() >= CHUNK_BYTES {
            self.flush();
        }
        !self.has_failed
    }

    /// Hands on what is left; whether everything was written.
    pub fn finish(mut self) -> bool {
        self.flush();
        !self.has_failed
    }

    fn flush(&mut self) {
        self.has_failed = self.has_failed || !(self.sink)(&self.bytes);
        self.bytes.clear();
    }
}

impl<'a> ImageReader<'a> {
    /// From all that was written, with the blocks that there were.
    pub fn new(source: Source<'a>, blocks: &'a [Arc<Block>]) -> Self {
        Self { source, chunk: Vec::new(), offset: 0, blocks, previous: DeltaBase::default() }
    }

    /// What [`Output::number`] wrote; as of everything here, `None` when there is no such thing.
    #[inline]
    pub fn read_varint(&mut self) -> Option<u64> {
        match self.chunk.get(self.offset) {
            Some(&byte) if byte < 0x80 => {
                self.offset += 1;
                Some(byte.into())
            }
            _ => self.read_varint_slow(),
        }
    }

    fn read_varint_slow(&mut self) -> Option<u64> {
        while self.offset == self.chunk.len() {
            (self.chunk, self.offset) = ((self.source)()?, 0);
        }
        let mut rest = &self.chunk[self.offset..];
        let value = decode_varint(&mut rest).ok()?;
        self.offset = self.chunk.len() - rest.len();
        Some(value)
    }

    #[inline]
    fn read_zigzag(&mut self) -> Option<i64> {
        self.read_varint().map(|value| (value >> 1) as i64 ^ -((value & 1) as i64))
    }

    /// A number of things for each of which at least a byte follows in the same part.
    pub fn read_count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.read_varint()?).ok()?;
        (count <= self.chunk.len() - self.offset).then_some(count)
    }

    /// What [`Output::word`] wrote.
    pub fn read_word(&mut self) -> Option<u64> {
        let delta = *self.chunk[self.offset..].first_chunk()?;
        self.previous.word = self.previous.word.wrapping_add(u64::from_le_bytes(delta));
        self.offset += delta.len();
        Some(self.previous.word)
    }

    /// What [`Output::bytes`] wrote.
    pub fn read_bytes(&mut self) -> Option<&[u8]> {
        let len = self.read_count()?;
        self.offset += len;
        Some(&self.chunk[self.offset - len..self.offset])
    }

    /// The number of the block that [`Output::block`] wrote.
    #[inline]
    pub fn read_block_id(&mut self) -> Option<usize> {
        usize::try_from(self.read_varint()?).ok().filter(|id| *id < self.blocks.len())
    }

    /// The record and the main revision that [`Output::place`] wrote.
    #[inline]
    pub fn read_location(&mut self) -> Option<(Record, i64)> {
        let (id, len) = (self.read_block_id()?, usize::try_from(self.read_varint()?).ok()?);
        self.previous.start = self.previous.start.checked_add(self.read_zigzag()?)?;
        self.previous.main = self.previous.main.checked_add(self.read_zigzag()?)?;
        let (block, start) = (&self.blocks[id], usize::try_from(self.previous.start).ok()?);
        let end = start.checked_add(len)?;
        (len > 0 && end <= block.unverified_bytes().len())
            .then(|| (Record::from_block(block, start..end), self.previous.main))
    }
}
