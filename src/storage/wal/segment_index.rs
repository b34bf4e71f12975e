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
use super::segment::{FIRST_OFFSET, OUTLINE, Segment};
use crate::storage::fs::{self, Disk, Open};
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
pub(super) struct Draft {
    bytes: Vec<u8>,
    /// Of the entry before.
    offset: u32,
    term: u64,
}

/// Of a segment that is full.
pub(super) struct Outline {
    /// What its first record says of its place in the stream, and no more.
    pub start: StreamState,
    pub steps: Vec<Step>,
    /// Where its records end.
    pub end: Position,
}

/// A record that changes which entries there are.
pub(super) enum Step {
    /// The payload's length is that in the file.
    Entry {
        term: u64,
        offset: u32,
        payload_bytes: u32,
    },
    Truncate(u64),
    Purge(u64),
}

impl Draft {
    /// Of a segment that begins so.
    pub fn new(header: &SegmentHeader, start: &StreamState) -> Self {
        let mut draft = Self { offset: FIRST_OFFSET, ..Self::default() };
        draft.put([FORMAT, header.segment.into(), header.epoch, start.previous_end.0, start.next_index]);
        draft
    }

    /// Takes the segment's next record.
    pub fn note(&mut self, record: &Record<'_>, position: Position) {
        match record.kind {
            Kind::Entry => {
                if std::mem::replace(&mut self.term, record.term) != record.term {
                    self.put([TERM, record.term]);
                }
                let before = std::mem::replace(&mut self.offset, position.offset());
                self.put([ENTRY, (position.offset() - before).into(), record.payload.len() as u64]);
            }
            Kind::Truncate => self.put([TRUNCATE, record.index]),
            Kind::Purge => self.put([PURGE, record.index]),
            Kind::Start | Kind::Vote | Kind::Committed | Kind::Durable | Kind::Stub => {}
        }
    }

    /// Puts it beside its segment, whose records up to `end` are all that it will have, and are durable at their places. Failing costs a
    /// start some time.
    pub fn leave(mut self, disk: &dyn Disk, segment: &Segment, end: Position) {
        self.put([END, end.0]);
        let crc = crc32fast::hash(&self.bytes);
        self.bytes.extend_from_slice(&crc.to_le_bytes());
        let path = segment.path.with_extension(OUTLINE);
        if let Err(error) = disk.open(&path, Open::Create).and_then(|file| file.write_at(0, &self.bytes)) {
            tracing::debug!(%error, file = %path.display(), "a log segment has no outline, and is read whole at a start");
        }
    }

    fn put<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            encode_varint(number, &mut self.bytes);
        }
    }
}

impl Outline {
    /// That of this very segment, if it is there and whole.
    pub fn read(disk: &dyn Disk, segment: &Segment) -> Option<Self> {
        let bytes = fs::read(disk, &segment.path.with_extension(OUTLINE)).ok()?;
        let (bytes, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
        (crc32fast::hash(bytes) == u32::from_le_bytes(*crc)).then(|| Self::decode(bytes, &segment.header))?
    }

    fn decode(mut rest: &[u8], header: &SegmentHeader) -> Option<Self> {
        let mut up_to = |most: u64| decode_varint(&mut rest).ok().filter(|number| *number <= most);
        for expected in [FORMAT, header.segment.into(), header.epoch] {
            up_to(u64::MAX).filter(|found| *found == expected)?;
        }
        let (previous_end, next_index) = (Position(up_to(u64::MAX)?), up_to(INDEX_MAX)?);
        let start = StreamState { previous_end, next_index, ..StreamState::default() };
        let (mut steps, mut offset, mut term) = (Vec::new(), u64::from(FIRST_OFFSET), 0);
        loop {
            match up_to(u64::MAX)? {
                END => return Some(Self { start, steps, end: Position(up_to(u64::MAX)?) }),
                ENTRY => {
                    offset += up_to(header.bytes.checked_sub(offset)?)?;
                    let payload_bytes = up_to(header.bytes - offset)?.try_into().ok()?;
                    steps.push(Step::Entry { term, offset: offset.try_into().ok()?, payload_bytes });
                }
                TERM => term = up_to(INDEX_MAX)?,
                TRUNCATE => steps.push(Step::Truncate(up_to(INDEX_MAX)?)),
                PURGE => steps.push(Step::Purge(up_to(INDEX_MAX)?)),
                _ => return None,
            }
        }
    }
}

/// Removes the outline of the segment at this path, if it has one.
pub(super) fn remove(disk: &dyn Disk, segment: &Path) -> io::Result<()> {
    let path = segment.with_extension(OUTLINE);
    if !disk.exists(&path)? {
        return Ok(());
    }
    // A reader who has met damage may be doing the same.
    disk.remove(&path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
