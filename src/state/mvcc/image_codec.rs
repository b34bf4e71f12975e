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
struct Before {
    word: u64,
    start: i64,
    main: i64,
}

/// Where a store is written to.
pub struct Output<'a> {
    sink: Sink<'a>,
    bytes: Vec<u8>,
    is_refused: bool,
    /// The number of each block, by where it lies.
    blocks: BTreeMap<*const Block, u64>,
    /// The one that was written last; neighbours lie in one.
    recent: Option<(*const Block, u64)>,
    copies: &'a [(Revision, Record)],
    before: Before,
}

/// What a store is read from.
pub struct Input<'a> {
    source: Source<'a>,
    /// The part at hand, and how much of it was read. Neither a word nor bytes stand first in one.
    part: Vec<u8>,
    at: usize,
    blocks: &'a [Arc<Block>],
    before: Before,
}

impl<'a> Output<'a> {
    /// Records that are written have to lie in these blocks, or their `copies` do, which are sorted by revision.
    pub fn new<'b>(
        sink: Sink<'a>,
        blocks: impl Iterator<Item = &'b Arc<Block>>,
        copies: &'a [(Revision, Record)],
    ) -> Self {
        let blocks = blocks.map(Arc::as_ptr).zip(0..).collect();
        Self { sink, bytes: Vec::new(), is_refused: false, blocks, recent: None, copies, before: Before::default() }
    }

    /// A number, the shorter the smaller it is.
    #[inline]
    pub fn number(&mut self, number: u64) {
        encode_varint(number, &mut self.bytes);
    }

    /// A number that may be negative, the shorter the nearer it is to 0.
    #[inline]
    fn step(&mut self, step: i64) {
        self.number(((step << 1) ^ (step >> 63)) as u64);
    }

    /// Eight bytes.
    pub fn word(&mut self, word: u64) {
        let before = std::mem::replace(&mut self.before.word, word);
        self.bytes.extend_from_slice(&word.wrapping_sub(before).to_le_bytes());
    }

    /// Any bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    /// Which block it is. One that is none of them ends the writing.
    pub fn block(&mut self, block: &Arc<Block>) {
        let address = Arc::as_ptr(block);
        if self.recent.is_none_or(|(recent, _)| recent != address) {
            self.recent = self.blocks.get(&address).map(|number| (address, *number));
        }
        match self.recent {
            Some((_, number)) => self.number(number),
            None => self.is_refused = true,
        }
    }

    /// Where the record of a revision lies, and the main revision. One that lies in no such block ends the writing.
    #[inline]
    pub fn place(&mut self, record: &Record, revision: Revision) {
        let copies = self.copies;
        let copy = || Some(&copies[copies.binary_search_by_key(&revision, |(copied, _)| *copied).ok()?].1);
        let Some((block, place)) = record.in_block().or_else(|| copy()?.in_block()) else {
            self.is_refused = true;
            return;
        };
        self.block(block);
        self.number(place.len() as u64);
        self.step(place.start as i64 - self.before.start);
        self.step(revision.main - self.before.main);
        (self.before.start, self.before.main) = (place.start as i64, revision.main);
    }

    /// Whether to go on; to be asked now and then, for only then something is handed on.
    pub fn goes_on(&mut self) -> bool {
        if self.bytes.len() >= CHUNK_BYTES {
            self.hand_on();
        }
        !self.is_refused
    }

    /// Hands on what is left; whether everything was written.
    pub fn finish(mut self) -> bool {
        self.hand_on();
        !self.is_refused
    }

    fn hand_on(&mut self) {
        self.is_refused = self.is_refused || !(self.sink)(&self.bytes);
        self.bytes.clear();
    }
}

impl<'a> Input<'a> {
    /// From all that was written, with the blocks that there were.
    pub fn new(source: Source<'a>, blocks: &'a [Arc<Block>]) -> Self {
        Self { source, part: Vec::new(), at: 0, blocks, before: Before::default() }
    }

    /// What [`Output::number`] wrote; as of everything here, `None` when there is no such thing.
    #[inline]
    pub fn number(&mut self) -> Option<u64> {
        match self.part.get(self.at) {
            Some(&byte) if byte < 0x80 => {
                self.at += 1;
                Some(byte.into())
            }
            _ => self.long_number(),
        }
    }

    fn long_number(&mut self) -> Option<u64> {
        while self.at == self.part.len() {
            (self.part, self.at) = ((self.source)()?, 0);
        }
        let mut rest = &self.part[self.at..];
        let number = decode_varint(&mut rest).ok()?;
        self.at = self.part.len() - rest.len();
        Some(number)
    }

    #[inline]
    fn step(&mut self) -> Option<i64> {
        self.number().map(|number| (number >> 1) as i64 ^ -((number & 1) as i64))
    }

    /// A number of things for each of which at least a byte follows in the same part.
    pub fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.number()?).ok()?;
        (count <= self.part.len() - self.at).then_some(count)
    }

    /// What [`Output::word`] wrote.
    pub fn word(&mut self) -> Option<u64> {
        let step = *self.part[self.at..].first_chunk()?;
        self.before.word = self.before.word.wrapping_add(u64::from_le_bytes(step));
        self.at += step.len();
        Some(self.before.word)
    }

    /// What [`Output::bytes`] wrote.
    pub fn bytes(&mut self) -> Option<&[u8]> {
        let len = self.count()?;
        self.at += len;
        Some(&self.part[self.at - len..self.at])
    }

    /// The number of the block that [`Output::block`] wrote.
    #[inline]
    pub fn block(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|number| *number < self.blocks.len())
    }

    /// The record and the main revision that [`Output::place`] wrote.
    #[inline]
    pub fn place(&mut self) -> Option<(Record, i64)> {
        let (number, len) = (self.block()?, usize::try_from(self.number()?).ok()?);
        self.before.start = self.before.start.checked_add(self.step()?)?;
        self.before.main = self.before.main.checked_add(self.step()?)?;
        let (block, start) = (&self.blocks[number], usize::try_from(self.before.start).ok()?);
        let end = start.checked_add(len)?;
        (len > 0 && end <= block.unread().len()).then(|| (Record::within(block, start..end), self.before.main))
    }
}
