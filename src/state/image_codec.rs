//! The encoding of integers, byte strings and record locations in an [index
//! image](super::store::index_image). Key heads, offsets and revisions are delta-encoded, because
//! neighbouring values are often close.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::event::Revision;
use crate::base::tunable::Tunable;
use crate::proto::{Block, Record};

/// The buffer size at which output is passed to the sink.
const CHUNK_BYTES: Tunable<usize> = Tunable::new(1 << 20, 64);

/// Receives the output in chunks. Returns false to abort the write.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> bool;

/// Yields the chunks that a sink received, with the same boundaries, and then `None`.
pub type Source<'a> = &'a mut dyn FnMut() -> Option<Vec<u8>>;

/// The previous value of each delta-encoded kind.
#[derive(Default)]
struct DeltaBase {
    word: u64,
    start: i64,
    main: i64,
}

/// Encodes an index image into a [`Sink`].
pub struct ImageWriter<'a> {
    sink: Sink<'a>,
    bytes: Vec<u8>,
    has_failed: bool,
    /// Block IDs by address.
    blocks: BTreeMap<*const Block, u64>,
    /// Caches the last block lookup, because neighbouring records usually share a block.
    last_block: Option<(*const Block, u64)>,
    copies: &'a [(Revision, Record)],
    previous: DeltaBase,
}

/// Decodes an index image from a [`Source`]. All read methods return `None` on truncated or
/// malformed input.
pub struct ImageReader<'a> {
    source: Source<'a>,
    /// The current chunk, consumed up to `offset`. A chunk never starts with a word or with the
    /// content of a byte string.
    chunk: Vec<u8>,
    offset: usize,
    blocks: &'a [Arc<Block>],
    previous: DeltaBase,
}

impl<'a> ImageWriter<'a> {
    /// Creates a writer. Every record written must be stored in one of `blocks`, or have an entry
    /// in `copies` that is. `copies` must be sorted by revision.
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

    /// Writes an unsigned varint.
    #[inline]
    pub fn write_varint(&mut self, value: u64) {
        encode_varint(value, &mut self.bytes);
    }

    /// Writes a signed, zigzag-encoded varint.
    #[inline]
    fn write_zigzag(&mut self, delta: i64) {
        self.write_varint(((delta << 1) ^ (delta >> 63)) as u64);
    }

    /// Writes the difference from the previous word as eight bytes.
    pub fn write_word(&mut self, word: u64) {
        let previous = std::mem::replace(&mut self.previous.word, word);
        self.bytes.extend_from_slice(&word.wrapping_sub(previous).to_le_bytes());
    }

    /// Writes a length-prefixed byte string.
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_varint(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes the ID of `block`. An unknown block fails the write.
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

    /// Writes the location of `record` and its main revision. A record outside the known blocks
    /// fails the write.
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

    /// Passes the buffer to the sink if it is full. Callers must call this periodically, because no
    /// write method flushes. Returns false if the write has failed.
    pub fn flush_if_full(&mut self) -> bool {
        if self.bytes.len() >= CHUNK_BYTES.get() {
            self.flush();
        }
        !self.has_failed
    }

    /// Flushes the remaining output. Returns true if everything was written.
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
    /// Creates a reader. `blocks` must match the blocks given to the writer.
    pub fn new(source: Source<'a>, blocks: &'a [Arc<Block>]) -> Self {
        Self { source, chunk: Vec::new(), offset: 0, blocks, previous: DeltaBase::default() }
    }

    /// Reads a value written by [`ImageWriter::write_varint`].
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

    /// Reads an element count, and checks that the current chunk has at least one byte left per
    /// element.
    pub fn read_count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.read_varint()?).ok()?;
        (count <= self.chunk.len() - self.offset).then_some(count)
    }

    /// Reads a value written by [`ImageWriter::write_word`].
    pub fn read_word(&mut self) -> Option<u64> {
        let delta = *self.chunk[self.offset..].first_chunk()?;
        self.previous.word = self.previous.word.wrapping_add(u64::from_le_bytes(delta));
        self.offset += delta.len();
        Some(self.previous.word)
    }

    /// Reads a byte string written by [`ImageWriter::write_bytes`].
    pub fn read_bytes(&mut self) -> Option<&[u8]> {
        let len = self.read_count()?;
        self.offset += len;
        Some(&self.chunk[self.offset - len..self.offset])
    }

    /// Reads an ID written by [`ImageWriter::write_block_id`].
    #[inline]
    pub fn read_block_id(&mut self) -> Option<usize> {
        usize::try_from(self.read_varint()?).ok().filter(|id| *id < self.blocks.len())
    }

    /// Reads the record and main revision written by [`ImageWriter::write_location`].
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
