//! Segment indexes: small files that list the entry offsets, truncations and purges of a completed
//! segment. They let `recover` skip most of a large WAL. Votes and commit hints are omitted,
//! because the next segment's start record repeats them.
//!
//! An index is written once its segment is synced and the next segment exists, so it also proves
//! that there was a next segment. The index itself is not synced. If it is missing or corrupt,
//! recovery scans the segment.
//!
//! ```text
//! 0000000007.outline := format  segment  epoch  previous_end  next_index  op*  END end  crc
//! op                 := ENTRY offset_delta payload_bytes
//!                     | TERM term | TRUNCATE index | PURGE index
//! ```
//!
//! `crc` is a little-endian CRC32 of all preceding bytes. The other fields are varints. Each entry
//! has the next index and the term of the latest `TERM` op.

use std::io;
use std::path::Path;

use prost::encoding::{decode_varint, encode_varint};

use super::INDEX_MAX;
use super::segment::{FIRST_OFFSET, SEGMENT_INDEX, Segment};
use crate::storage::fs::{self, Disk, OpenMode};
use crate::storage::wal::format::{Kind, Position, Record, SegmentHeader, StreamState};

const FORMAT: u64 = 1;
const CRC_BYTES: usize = 4;

/// Op codes. The values are stored on disk and must never be reused.
const END: u64 = 0;
const ENTRY: u64 = 1;
const TERM: u64 = 2;
const TRUNCATE: u64 = 3;
const PURGE: u64 = 4;

/// Builds the index of a segment while the segment is written or scanned.
#[derive(Default)]
pub(super) struct SegmentIndexBuilder {
    bytes: Vec<u8>,
    /// Offset of the previous entry.
    offset: u32,
    term: u64,
}

/// The decoded index of a completed segment.
pub(super) struct SegmentIndex {
    /// The segment's start state. Only `previous_end` and `next_index` are set.
    pub start: StreamState,
    pub ops: Vec<IndexOp>,
    /// End of the segment's records.
    pub end: Position,
}

/// A record that adds or removes entries.
pub(super) enum IndexOp {
    /// An entry. `payload_bytes` is the on-disk size, including encryption overhead.
    Entry {
        term: u64,
        offset: u32,
        payload_bytes: u32,
    },
    Truncate(u64),
    Purge(u64),
}

impl SegmentIndexBuilder {
    /// Starts the index of a segment with this header and start state.
    pub(crate) fn new(header: &SegmentHeader, start: &StreamState) -> Self {
        let mut builder = Self { offset: FIRST_OFFSET, ..Self::default() };
        builder.put_varints([FORMAT, header.segment.into(), header.epoch, start.previous_end.0, start.next_index]);
        builder
    }

    /// Adds the segment's next record.
    pub(crate) fn add(&mut self, record: &Record<'_>, position: Position) {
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

    /// Writes the index file. The segment must be complete, with all records up to `end` durable at
    /// their final offsets. A failure only slows down the next start.
    pub(crate) fn write(mut self, disk: &dyn Disk, segment: &Segment, end: Position) {
        self.put_varints([END, end.0]);
        let crc = crc32fast::hash(&self.bytes);
        self.bytes.extend_from_slice(&crc.to_le_bytes());
        let path = segment.path.with_extension(SEGMENT_INDEX);
        if let Err(error) = disk.open(&path, OpenMode::Create).and_then(|file| file.write_at(0, &self.bytes)) {
            tracing::debug!(
                %error,
                file = %path.display(),
                "cannot write a WAL segment index; the next start will scan the segment"
            );
        }
    }

    fn put_varints<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            encode_varint(number, &mut self.bytes);
        }
    }
}

impl SegmentIndex {
    /// Reads the index of `segment`. Returns `None` if it is missing, corrupt or belongs to another
    /// segment or epoch.
    pub(crate) fn read(disk: &dyn Disk, segment: &Segment) -> Option<Self> {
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

/// Removes the index of the segment at this path, if there is one.
pub(super) fn remove(disk: &dyn Disk, segment: &Path) -> io::Result<()> {
    let path = segment.with_extension(SEGMENT_INDEX);
    if !disk.exists(&path)? {
        return Ok(());
    }
    // A reader that found corruption may be removing the file concurrently.
    disk.remove(&path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
