//! What a start wants to know of a segment that is full, in a small file beside it: where its entries stand, and what voids others. With
//! these `recover` passes over most of a long log. Votes and hints are not here, for the next segment begins with them.
//!
//! An outline is written once its segment is synced and the next segment exists, so it proves that
//! there was a next one. It is not synced itself. If it is missing or corrupt, the segment is read.
//!
//! ```text
//! 0000000007.outline := format  segment  epoch  previous_end  next_index  step*  END end  crc32:u32le of all before
//! step               := ENTRY bytes_since_the_entry_before  payload_bytes  |  TERM term  |  TRUNCATE index  |  PURGE index
//! ```
//!
//! All but the checksum are varints. Entries have the term that was named last, and the index that comes next.

use std::io;
use std::path::Path;

use prost::encoding::{decode_varint, encode_varint};

use super::INDEX_MAX;
use super::segment::{FIRST_OFFSET, SEGMENT_INDEX, Segment};
use crate::storage::fs::{self, Disk, OpenMode};
use crate::storage::wal::format::{Kind, Position, Record, SegmentHeader, StreamState};

const FORMAT: u64 = 1;
const CRC_BYTES: usize = 4;

/// What follows; on disk, never reuse a number.
const END: u64 = 0;
const ENTRY: u64 = 1;
const TERM: u64 = 2;
const TRUNCATE: u64 = 3;
const PURGE: u64 = 4;

/// Of a segment that is being written, or read whole.
#[derive(Default)]
pub(super) struct SegmentIndexBuilder {
    bytes: Vec<u8>,
    /// Of the entry before.
    offset: u32,
    term: u64,
}

/// Of a segment that is full.
pub(super) struct SegmentIndex {
    /// What its first record says of its place in the stream, and no more.
    pub start: StreamState,
    pub ops: Vec<IndexOp>,
    /// Where its records end.
    pub end: Position,
}

/// A record that changes which entries there are.
pub(super) enum IndexOp {
    /// The payload's length is that in the file.
    Entry {
        term: u64,
        offset: u32,
        payload_bytes: u32,
    },
    Truncate(u64),
    Purge(u64),
}

impl SegmentIndexBuilder {
    /// Of a segment that begins so.
    pub fn new(header: &SegmentHeader, start: &StreamState) -> Self {
        let mut builder = Self { offset: FIRST_OFFSET, ..Self::default() };
        builder.put_varints([FORMAT, header.segment.into(), header.epoch, start.previous_end.0, start.next_index]);
        builder
    }

    /// Takes the segment's next record.
    pub fn add(&mut self, record: &Record<'_>, position: Position) {
        match record.kind {
            Kind::Entry => {
                if std::mem::replace(&mut self.term, record.term) != record.term {
                    self.put_varints([TERM, record.term]);
                }
                let previous = std::mem::replace(&mut self.offset, position.offset());
                self.put_varints([ENTRY, (position.offset() - previous).into(), record.payload.len() as u64]);
            }
            Kind::Truncate => self.put_varints([TRUNCATE, record.index]),
            Kind::Purge => self.put_varints([PURGE, record.index]),
            Kind::Start | Kind::Vote | Kind::Committed | Kind::Durable | Kind::TailPage => {}
        }
    }

    /// Puts it beside its segment, whose records up to `end` are all that it will have, and are durable at their places. Failing costs a
    /// start some time.
    pub fn write(mut self, disk: &dyn Disk, segment: &Segment, end: Position) {
        self.put_varints([END, end.0]);
        let crc = crc32fast::hash(&self.bytes);
        self.bytes.extend_from_slice(&crc.to_le_bytes());
        let path = segment.path.with_extension(SEGMENT_INDEX);
        if let Err(error) = disk.open(&path, OpenMode::Create).and_then(|file| file.write_at(0, &self.bytes)) {
            tracing::debug!(%error, file = %path.display(), "cannot write a WAL segment index; the next start will scan the segment");
        }
    }

    fn put_varints<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            encode_varint(number, &mut self.bytes);
        }
    }
}

impl SegmentIndex {
    /// That of this very segment, if it is there and whole.
    pub fn read(disk: &dyn Disk, segment: &Segment) -> Option<Self> {
        let bytes = fs::read(disk, &segment.path.with_extension(SEGMENT_INDEX)).ok()?;
        let (bytes, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
        (crc32fast::hash(bytes) == u32::from_le_bytes(*crc)).then(|| Self::decode(bytes, &segment.header))?
    }

    fn decode(mut rest: &[u8], header: &SegmentHeader) -> Option<Self> {
        let mut read_varint = |max: u64| decode_varint(&mut rest).ok().filter(|number| *number <= max);
        for expected in [FORMAT, header.segment.into(), header.epoch] {
            read_varint(u64::MAX).filter(|actual| *actual == expected)?;
        }
        let (previous_end, next_index) = (Position(read_varint(u64::MAX)?), read_varint(INDEX_MAX)?);
        let start = StreamState { previous_end, next_index, ..StreamState::default() };
        let (mut ops, mut offset, mut term) = (Vec::new(), u64::from(FIRST_OFFSET), 0);
        loop {
            match read_varint(u64::MAX)? {
                END => return Some(Self { start, ops, end: Position(read_varint(u64::MAX)?) }),
                ENTRY => {
                    offset += read_varint(header.bytes.checked_sub(offset)?)?;
                    let payload_bytes = read_varint(header.bytes - offset)?.try_into().ok()?;
                    ops.push(IndexOp::Entry { term, offset: offset.try_into().ok()?, payload_bytes });
                }
                TERM => term = read_varint(INDEX_MAX)?,
                TRUNCATE => ops.push(IndexOp::Truncate(read_varint(INDEX_MAX)?)),
                PURGE => ops.push(IndexOp::Purge(read_varint(INDEX_MAX)?)),
                _ => return None,
            }
        }
    }
}

/// Removes the outline of the segment at this path, if it has one.
pub(super) fn remove(disk: &dyn Disk, segment: &Path) -> io::Result<()> {
    let path = segment.with_extension(SEGMENT_INDEX);
    if !disk.exists(&path)? {
        return Ok(());
    }
    // A reader who has met damage may be doing the same.
    disk.remove(&path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
