//! The bytes of the Raft log: the segment header and the records behind it.
//!
//! Pure functions on byte slices; `log` decides where the bytes go and what they mean together.
//!
//! ```text
//! segment file  := header (4096)  record*  zeroes or leftovers of an older epoch  stub (4096)  stub (4096)
//!
//! header, little endian, rest of its page 0; written and fsynced before any record of its epoch
//!   0  magic    8   "kelsonlg"
//!   8  crc      u32 CRC32 of bytes 12..40
//!  12  format   u32 = 2; 3 if entries are encrypted; 1 has no stubs, and records everywhere
//!  16  segment  u32 number in the stream, as in the file's name
//!  20  group    u32 = 0
//!  24  epoch    u64 greater than that of any header written before
//!  32  bytes    u64 length of the file
//!  40  key      u64 format 3: the data key with which the payloads of all entries are encrypted, about their tag, index and term
//!  48  crc      u32 format 3: CRC32 of bytes 40..48
//!
//! record, little endian, aligned to 8; none begins in the last 47 bytes of a page
//!   0  crc      u32 CRC32 of bytes 4..48+length
//!   4  length   u32 bytes of payload
//!   8  format   u8  = 1
//!   9  kind     u8  see Kind
//!  10  tag      u8  the entry's own kind, opaque here
//!  11  0        u8
//!  12  group    u32 = 0
//!  16  epoch    u64 that of the segment's header; a recycled file's old records have a smaller one
//!  24  index    u64 Entry: its index; Truncate, Purge: the index after or up to which; Start: the next index;
//!                  Stub: the offset of its page; else 0
//!  32  term     u64 Entry: its term; else 0
//!  40  durable  u64 every record before this position was fsynced when this one was written
//!  48  payload, padded with zeroes to a multiple of 8
//!
//! stub := record of kind Stub, whose payload is what the page that is not full yet begins with
//! ```
//!
//! A page of records is written to its place once, when it is full. Until then its beginning is written whole with each
//! batch, to one stub and the other in turn. So a write that a power cut leaves as garbage damages nothing that was
//! synced, however large the disk's own sectors are: neither its pages nor its stub held any of that.
//!
//! A position is `segment << 32 | offset`: ordered along the stream, and it names the file by itself.

use std::fmt;

use bytes::Bytes;

use crate::base::mutants::{Mutant, planted};
use crate::storage::fs::PAGE_BYTES;

/// Version of the records.
pub const FORMAT: u8 = 1;
/// Version of new segments; older ones are read, and not written any more.
pub const SEGMENT_FORMAT: u32 = 2;
/// Version of new segments whose entries are encrypted.
pub const ENCRYPTED_FORMAT: u32 = 3;
/// Stubs at the end of a segment.
pub const TAIL_PAGES: usize = 2;
/// Bytes of a segment's header; a page, so that no record shares one with it.
pub const SEGMENT_HEADER_BYTES: usize = 4096;
/// Bytes of a record before its payload.
pub const RECORD_HEADER_BYTES: usize = 48;
/// Records begin at multiples of this.
pub const RECORD_ALIGN: usize = 8;
/// The only group there is today.
pub const GROUP: u32 = 0;

const MAGIC: &[u8; 8] = b"kelsonlg";
const HEADER_FIELDS_END: usize = 40;
const KEY_END: usize = HEADER_FIELDS_END + 8;

/// What a record says. The numbers are on disk: never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// First record of every segment: where the one before ended, and what records in older segments said.
    Start = 1,
    /// A Raft entry.
    Entry = 2,
    /// The vote, opaque.
    Vote = 3,
    /// How far the log is known to be committed, opaque; a hint without an fsync of its own.
    Committed = 4,
    /// Entries behind `index` are void.
    Truncate = 5,
    /// Entries up to `index` are no longer needed; the payload is the owner's id of that entry.
    Purge = 6,
    /// Nothing but `durable`; its payload fills a page up.
    Durable = 7,
    /// The beginning of a page that was not full yet.
    TailPage = 8,
}

impl Kind {
    fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Start,
            2 => Self::Entry,
            3 => Self::Vote,
            4 => Self::Committed,
            5 => Self::Truncate,
            6 => Self::Purge,
            7 => Self::Durable,
            8 => Self::TailPage,
            _ => return None,
        })
    }
}

/// A place in the stream: segment number, then offset in its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

impl Position {
    /// The place at `offset` of segment number `segment`.
    pub fn new(segment: u32, offset: u32) -> Self {
        Self(u64::from(segment) << 32 | u64::from(offset))
    }

    /// Number of the segment.
    pub fn segment(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Offset in the segment's file, in bytes.
    pub fn offset(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.segment(), self.offset())
    }
}

/// What stands before a segment's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// Number in the stream.
    pub segment: u32,
    /// Greater than that of any header written before.
    pub epoch: u64,
    /// Length of the file.
    pub bytes: u64,
    /// Version of the segment, at most [`ENCRYPTED_FORMAT`].
    pub format: u32,
    /// The data key of its entries; 0 in every format but [`ENCRYPTED_FORMAT`].
    pub key: u64,
}

/// Why the first page of a segment is no header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// Other magic, other CRC or too short.
    #[error("invalid segment header")]
    Corrupt,
    /// Written by a version with another format.
    #[error("the segment has format {0}, but this version supports only formats up to {ENCRYPTED_FORMAT}")]
    Format(u32),
}

impl SegmentHeader {
    /// Of a segment that is written now, with entries encrypted with `key`, or in clear if that is 0.
    pub fn new(segment: u32, epoch: u64, bytes: u64, key: u64) -> Self {
        let format = if key == 0 { SEGMENT_FORMAT } else { ENCRYPTED_FORMAT };
        Self { segment, epoch, bytes, format, key }
    }

    /// Whether what does not fill a page yet goes to a stub.
    pub fn has_tail_pages(&self) -> bool {
        self.format > 1
    }

    /// The header's page.
    pub fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut page = [0; SEGMENT_HEADER_BYTES];
        page[0..8].copy_from_slice(MAGIC);
        page[12..16].copy_from_slice(&self.format.to_le_bytes());
        page[16..20].copy_from_slice(&self.segment.to_le_bytes());
        page[20..24].copy_from_slice(&GROUP.to_le_bytes());
        page[24..32].copy_from_slice(&self.epoch.to_le_bytes());
        page[32..40].copy_from_slice(&self.bytes.to_le_bytes());
        let crc = crc32fast::hash(&page[12..HEADER_FIELDS_END]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        if self.format == ENCRYPTED_FORMAT {
            page[HEADER_FIELDS_END..KEY_END].copy_from_slice(&self.key.to_le_bytes());
            let crc = crc32fast::hash(&page[HEADER_FIELDS_END..KEY_END]);
            page[KEY_END..KEY_END + 4].copy_from_slice(&crc.to_le_bytes());
        }
        page
    }

    /// Reads a header from the start of a file.
    pub fn decode(page: &[u8]) -> Result<Self, HeaderError> {
        if page.len() < HEADER_FIELDS_END
            || &page[0..8] != MAGIC
            || crc32fast::hash(&page[12..HEADER_FIELDS_END]) != u32_at(page, 8)
        {
            return Err(HeaderError::Corrupt);
        }
        let format = u32_at(page, 12);
        if !(1..=ENCRYPTED_FORMAT).contains(&format) {
            return Err(HeaderError::Format(format));
        }
        let mut key = 0;
        if format == ENCRYPTED_FORMAT {
            let is_intact = page.len() >= KEY_END + 4
                && crc32fast::hash(&page[HEADER_FIELDS_END..KEY_END]) == u32_at(page, KEY_END);
            key = if is_intact { u64_at(page, HEADER_FIELDS_END) } else { return Err(HeaderError::Corrupt) };
        }
        Ok(Self { segment: u32_at(page, 16), epoch: u64_at(page, 24), bytes: u64_at(page, 32), format, key })
    }

    /// Where records end at the latest, in bytes from the start of the file.
    pub fn records_end(&self) -> u64 {
        if self.has_tail_pages() { self.bytes.saturating_sub((TAIL_PAGES * PAGE_BYTES) as u64) } else { self.bytes }
    }

    /// Where the record behind one that ends at this offset begins.
    pub fn next_offset(&self, end: usize) -> usize {
        let header_crosses_page = PAGE_BYTES - end % PAGE_BYTES < RECORD_HEADER_BYTES;
        if self.has_tail_pages() && header_crosses_page { end.next_multiple_of(PAGE_BYTES) } else { end }
    }

    /// The page of a stub: `begun` is what the page at `offset` begins with.
    pub fn encode_tail_page(&self, offset: usize, partial: &[u8], durable: Position) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE_BYTES);
        let tail_page = Record { index: offset as u64, ..Record::plain(Kind::TailPage, partial) };
        tail_page.encode(self.epoch, durable, &mut page);
        assert!(page.len() <= PAGE_BYTES, "a partial page of {} bytes does not fit in a tail page", partial.len());
        page.resize(PAGE_BYTES, 0);
        page
    }

    /// Finds the stubs in the bytes of the whole file, and puts what they hold at its place among the records, which end at
    /// [`SegmentHeader::records_end`]: there it is already, if the page was written since.
    pub fn apply_tail_pages(&self, bytes: &mut [u8]) -> Vec<TailPage> {
        let records_end = (self.records_end() as usize).min(bytes.len());
        let (bytes, trailer) = bytes.split_at_mut(records_end);
        let mut tail_pages = Vec::new();
        for page in trailer.chunks(PAGE_BYTES) {
            if let Some((Record { kind: Kind::TailPage, index, payload, .. }, durable)) =
                Record::decode(page, self.epoch)
                && let Ok(offset) = usize::try_from(index)
                && offset.is_multiple_of(PAGE_BYTES)
                && offset >= SEGMENT_HEADER_BYTES
                && let Some(target) = offset.checked_add(payload.len()).and_then(|end| bytes.get_mut(offset..end))
            {
                // Of two for one page the longer one has all that the other one has.
                let end = offset + payload.len();
                let is_superseded =
                    tail_pages.iter().any(|tail_page: &TailPage| tail_page.offset == offset && tail_page.end >= end);
                let is_missing = !is_superseded && target != payload;
                if is_missing {
                    target.copy_from_slice(payload);
                }
                tail_pages.push(TailPage { offset, end, durable, is_missing });
            }
        }
        tail_pages
    }
}

/// What a stub said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailPage {
    /// Of its page in the file.
    pub offset: usize,
    /// Where what it holds of the page ends.
    pub end: usize,
    /// Everything before was fsynced when it was written.
    pub durable: Position,
    /// It was not at its place.
    pub is_missing: bool,
}

/// One record; the payload is borrowed from where it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// What it says.
    pub kind: Kind,
    /// The entry's own kind, opaque here; 0 for other records.
    pub tag: u8,
    /// See the drawing.
    pub index: u64,
    /// An entry's term; 0 for other records.
    pub term: u64,
    /// Opaque bytes, or for [`Kind::Start`] an encoded [`StreamState`].
    pub payload: &'a [u8],
}

/// Bytes that a record with `payload` bytes of payload takes in a segment.
pub fn record_bytes(payload: usize) -> usize {
    (RECORD_HEADER_BYTES + payload).next_multiple_of(RECORD_ALIGN)
}

impl<'a> Record<'a> {
    /// A record without index, term and tag.
    pub fn plain(kind: Kind, payload: &'a [u8]) -> Self {
        Self { kind, tag: 0, index: 0, term: 0, payload }
    }

    /// Appends the record's bytes to `out`, whose length must be a multiple of [`RECORD_ALIGN`].
    pub fn encode(&self, epoch: u64, durable: Position, out: &mut Vec<u8>) {
        let start = out.len();
        let length = u32::try_from(self.payload.len()).expect("the WAL rejects payloads of 4 GiB or more");
        let mut header = [0; RECORD_HEADER_BYTES];
        header[4..8].copy_from_slice(&length.to_le_bytes());
        header[8] = FORMAT;
        header[9] = self.kind as u8;
        header[10] = self.tag;
        header[12..16].copy_from_slice(&GROUP.to_le_bytes());
        header[16..24].copy_from_slice(&epoch.to_le_bytes());
        header[24..32].copy_from_slice(&self.index.to_le_bytes());
        header[32..40].copy_from_slice(&self.term.to_le_bytes());
        header[40..48].copy_from_slice(&durable.0.to_le_bytes());
        let mut crc = crc32fast::Hasher::new();
        crc.update(&header[4..]);
        crc.update(self.payload);
        header[0..4].copy_from_slice(&crc.finalize().to_le_bytes());
        out.extend_from_slice(&header);
        out.extend_from_slice(self.payload);
        out.resize(start + record_bytes(self.payload.len()), 0);
    }

    /// Reads the record at the start of `bytes`; `None` if none of this epoch and format stands there whole.
    /// Returns what it states to be durable, too.
    pub fn decode(bytes: &'a [u8], epoch: u64) -> Option<(Self, Position)> {
        let header = bytes.get(..RECORD_HEADER_BYTES)?;
        // The cheap checks first: recovery tries every aligned offset behind a bad record.
        if header[8] != FORMAT || u64_at(header, 16) != epoch || u32_at(header, 12) != GROUP {
            return None;
        }
        let kind = Kind::from_number(header[9])?;
        let payload = bytes.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + u32_at(header, 4) as usize)?;
        let crc = crc32fast::hash(&bytes[4..RECORD_HEADER_BYTES + payload.len()]);
        if crc != u32_at(header, 0) && !planted(Mutant::CrcUnchecked) {
            return None;
        }
        let record = Self { kind, tag: header[10], index: u64_at(header, 24), term: u64_at(header, 32), payload };
        Some((record, Position(u64_at(header, 40))))
    }

    /// The epoch that a record at the start of `bytes` has, valid or not. At least a record's header must be there.
    pub fn epoch_of(bytes: &[u8]) -> u64 {
        u64_at(bytes, 16)
    }

    /// Bytes that the record takes in a segment.
    pub fn bytes(&self) -> usize {
        record_bytes(self.payload.len())
    }
}

/// What the records of older segments said, repeated at the start of each segment so that those can be purged.
///
/// ```text
/// previous_end u64  purged_index u64  purged  vote  committed      each of the three: length u32 (all ones: absent)  bytes
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// Where the records of the segment before end; 0 in a new log's first segment.
    pub previous_end: Position,
    /// Index that the next entry must have; stands in the record's `index`.
    pub next_index: u64,
    /// Last index purged, and the owner's id of that entry.
    pub purged: Option<(u64, Bytes)>,
    /// The last vote.
    pub vote: Option<Bytes>,
    /// The last hint of what is committed.
    pub committed: Option<Bytes>,
}

impl StreamState {
    /// The payload of a [`Kind::Start`] record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.previous_end.0.to_le_bytes());
        out.extend_from_slice(&self.purged.as_ref().map_or(0, |(index, _)| *index).to_le_bytes());
        for field in [self.purged.as_ref().map(|(_, id)| id), self.vote.as_ref(), self.committed.as_ref()] {
            let length = field.map_or(u32::MAX, |field| field.len() as u32);
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(field.map_or(&[], |field| field));
        }
        out
    }

    /// Reads a [`Kind::Start`] record; `None` if its payload is not one.
    pub fn decode(record: &Record<'_>) -> Option<Self> {
        let mut rest = record.payload;
        let mut take = |bytes: usize| rest.split_off(..bytes);
        let previous_end = Position(u64_at(take(8)?, 0));
        let purged_index = u64_at(take(8)?, 0);
        let mut field = || {
            let length = u32_at(take(4)?, 0);
            Some(if length == u32::MAX { None } else { Some(Bytes::copy_from_slice(take(length as usize)?)) })
        };
        let purged = field()?.map(|id| (purged_index, id));
        Some(Self { previous_end, next_index: record.index, purged, vote: field()?, committed: field()? })
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn kinds() -> impl Strategy<Value = Kind> {
        (1_u8..=8).prop_map(|number| Kind::from_number(number).unwrap())
    }

    fn opaque() -> impl Strategy<Value = Option<Bytes>> {
        proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from))
    }

    proptest! {
        #[test]
        fn record_round_trips_and_detects_bit_flips(
            kind in kinds(), tag: u8, index: u64, term: u64, epoch: u64, durable: u64,
            payload in proptest::collection::vec(any::<u8>(), 0..100), flip: prop::sample::Index,
        ) {
            let record = Record { kind, tag, index, term, payload: &payload };
            let mut bytes = Vec::new();
            record.encode(epoch, Position(durable), &mut bytes);
            prop_assert_eq!(bytes.len(), record.bytes());
            prop_assert_eq!(Record::decode(&bytes, epoch), Some((record, Position(durable))));
            prop_assert_eq!(Record::decode(&bytes, epoch ^ 1), None);
            let flip = flip.index((RECORD_HEADER_BYTES + payload.len()) * 8);
            let mut corrupted = bytes.clone();
            corrupted[flip / 8] ^= 1 << (flip % 8);
            prop_assert_eq!(Record::decode(&corrupted, epoch), None);
            prop_assert_eq!(Record::decode(&bytes[..RECORD_HEADER_BYTES + payload.len() - 1], epoch), None);
        }

        #[test]
        fn stream_state_round_trips(
            previous_end: u64, next_index: u64, purged_index: u64, purged in opaque(), vote in opaque(), committed in opaque(),
        ) {
            let purged = purged.map(|id| (purged_index, id));
            let state = StreamState { previous_end: Position(previous_end), next_index, purged, vote, committed };
            let payload = state.encode();
            let record = Record { kind: Kind::Start, tag: 0, index: next_index, term: 0, payload: &payload };
            prop_assert_eq!(StreamState::decode(&record), Some(state));
            let short = Record { payload: &payload[..payload.len() - 1], ..record };
            prop_assert_eq!(StreamState::decode(&short), None);
        }
    }

    #[test]
    fn header_round_trips_and_distinguishes_corruption_from_newer_formats() {
        let header = SegmentHeader::new(7, 9, 1 << 24, 0);
        let encrypted = SegmentHeader::new(7, 9, 1 << 24, u64::MAX);
        let page = header.encode();
        for (header, fields_end) in [(header, HEADER_FIELDS_END), (encrypted, KEY_END + 4)] {
            let page = header.encode();
            assert_eq!(SegmentHeader::decode(&page), Ok(header));
            for bit in 0..fields_end * 8 {
                let mut corrupted = page;
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(SegmentHeader::decode(&corrupted), Err(HeaderError::Corrupt), "bit {bit}");
            }
        }
        let mut newer = page;
        newer[12] = 4;
        let crc = crc32fast::hash(&newer[12..HEADER_FIELDS_END]);
        newer[8..12].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&newer), Err(HeaderError::Format(4)));
    }

    #[test]
    fn longer_tail_page_wins_and_other_epochs_are_ignored() {
        let header = SegmentHeader::new(7, 9, 6 * 4096, 0);
        let file = |tail_pages: [Vec<u8>; 2]| [vec![1; header.records_end() as usize], tail_pages.concat()].concat();
        let durable = Position::new(7, 4096);
        let (short, long) =
            (header.encode_tail_page(8192, b"ab", durable), header.encode_tail_page(8192, b"abc", durable));
        for tail_pages in [[short.clone(), long.clone()], [long.clone(), short.clone()]] {
            let mut bytes = file(tail_pages);
            assert_eq!(header.apply_tail_pages(&mut bytes).len(), 2);
            assert_eq!(bytes[8191..8196], b"\x01abc\x01"[..]);
        }
        let old = SegmentHeader { epoch: 8, ..header }.encode_tail_page(8192, b"old", durable);
        let mut bytes = file([old, header.encode_tail_page(4096, b"x", durable)]);
        assert_eq!(
            header.apply_tail_pages(&mut bytes),
            [TailPage { offset: 4096, end: 4097, durable, is_missing: true }]
        );
        let fullest = header.next_offset(4096 - RECORD_HEADER_BYTES);
        assert_eq!(
            (header.encode_tail_page(0, &vec![0; fullest], durable).len(), header.next_offset(fullest + 8)),
            (4096, 4096)
        );
    }

    #[test]
    fn record_format_1_is_stable() {
        let record = Record { kind: Kind::Entry, tag: 5, index: 3, term: 2, payload: b"abc" };
        let mut bytes = Vec::new();
        record.encode(4, Position::new(1, 4096), &mut bytes);
        let hex: String = bytes[4..].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "03000000010205000000000004000000000000000300000000000000020000000000000000100000010000006162630000000000"
        );
    }
}
