//! The on-disk format of the WAL: segment headers, records and tail pages.
//!
//! This module only encodes and decodes byte slices. The writer and recovery do the I/O and
//! interpret the record stream.
//!
//! ```text
//! segment file := header (4096)  record*  unused  tail page (4096)  tail page (4096)
//! unused       := zeroes, or stale records of an older epoch
//! tail page    := a TailPage record whose payload is the partly filled last page of records
//!
//! header: little endian, zero-padded to a page, synced before any record of its epoch
//!   0  magic    8   "kelsonlg"
//!   8  crc      u32 CRC32 of bytes 12..40
//!  12  format   u32 2, or 3 if encrypted; format 1 has records in place of the tail pages
//!  16  segment  u32 sequence number, as in the file name
//!  20  group    u32 = 0
//!  24  epoch    u64 greater than that of any earlier header
//!  32  bytes    u64 length of the file
//!  40  key      u64 format 3: ID of the data key that encrypts the entry payloads,
//!                   with tag, index and term as associated data
//!  48  crc      u32 format 3: CRC32 of bytes 40..48
//!
//! record: little endian, 8-byte aligned, never starts in the last 47 bytes of a page
//!   0  crc      u32 CRC32 of bytes 4..48+length
//!   4  length   u32 payload size
//!   8  format   u8  = 1
//!   9  kind     u8  see Kind
//!  10  tag      u8  entry type, opaque to the WAL
//!  11  0        u8
//!  12  group    u32 = 0
//!  16  epoch    u64 as in the header; stale records in a recycled file have a lower one
//!  24  index    u64 Entry: its index; Truncate: first index removed; Purge: last index removed;
//!                   Start: next index; TailPage: file offset of the page; otherwise 0
//!  32  term     u64 Entry: its term; otherwise 0
//!  40  durable  u64 all records before this position were synced when this one was written
//!  48  payload, zero-padded to a multiple of 8
//! ```
//!
//! A page of records is written to its final offset only once, when it is full. Until then, each
//! batch writes the partial page to one of the two tail pages, alternating between them. No write
//! ever touches the only copy of synced data. A power failure that garbles an in-flight write
//! therefore loses nothing acknowledged, whatever the disk's sector size.
//!
//! A position is `segment << 32 | offset`. Positions sort in stream order and identify their file.

use std::fmt;

use bytes::Bytes;

use crate::storage::fs::PAGE_BYTES;

/// Format version of records.
pub(crate) const FORMAT: u8 = 1;
/// Format version of new unencrypted segments. Older versions are read but never written.
pub(crate) const SEGMENT_FORMAT: u32 = 2;
/// Format version of new encrypted segments.
pub(crate) const ENCRYPTED_FORMAT: u32 = 3;
/// Number of tail pages at the end of a segment.
pub(crate) const TAIL_PAGES: usize = 2;
/// Size of a segment header. It takes a full page, so that writing a record cannot corrupt it.
pub const SEGMENT_HEADER_BYTES: usize = 4096;
/// Size of a record header.
pub const RECORD_HEADER_BYTES: usize = 48;
/// Alignment of records, in bytes.
pub(crate) const RECORD_ALIGN: usize = 8;
/// The Raft group ID. There is only one group.
pub(crate) const GROUP: u32 = 0;

const MAGIC: &[u8; 8] = b"kelsonlg";
const HEADER_FIELDS_END: usize = 40;
const KEY_END: usize = HEADER_FIELDS_END + 8;

/// The type of a record. The values are stored on disk and must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The first record of every segment. Its payload is a [`StreamState`].
    Start = 1,
    /// A Raft entry.
    Entry = 2,
    /// The Raft vote, as opaque bytes.
    Vote = 3,
    /// An opaque hint of the commit position. It triggers no sync.
    Committed = 4,
    /// Discards the entries from `index` on.
    Truncate = 5,
    /// Discards the entries up to and including `index`. The payload is the caller's log ID for
    /// that entry.
    Purge = 6,
    /// Carries only the `durable` field. The payload pads the page.
    Durable = 7,
    /// A copy of the partly filled last page.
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

/// A position in the record stream: a segment number and a file offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

impl Position {
    /// Returns the position at `offset` in segment `segment`.
    pub fn new(segment: u32, offset: u32) -> Self {
        Self(u64::from(segment) << 32 | u64::from(offset))
    }

    /// Returns the segment number.
    pub(crate) fn segment(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the byte offset within the segment file.
    pub fn offset(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.segment(), self.offset())
    }
}

/// The first page of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The segment's sequence number.
    pub segment: u32,
    /// Identifies this use of the file. Greater than the epoch of any earlier header.
    pub epoch: u64,
    /// Length of the file.
    pub bytes: u64,
    /// The format version, at most [`ENCRYPTED_FORMAT`].
    pub format: u32,
    /// ID of the data key for entry payloads. 0 unless the format is [`ENCRYPTED_FORMAT`].
    pub key: u64,
}

/// An error from decoding a segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The header is truncated, or has a wrong magic number or checksum.
    #[error("invalid segment header")]
    Corrupt,
    /// The format version is not supported.
    #[error("the segment has format {0}, but this version supports only formats up to {ENCRYPTED_FORMAT}")]
    Format(u32),
}

impl SegmentHeader {
    /// Creates a header in the current format. A `key` of 0 means unencrypted.
    pub fn new(segment: u32, epoch: u64, bytes: u64, key: u64) -> Self {
        let format = if key == 0 { SEGMENT_FORMAT } else { ENCRYPTED_FORMAT };
        Self { segment, epoch, bytes, format, key }
    }

    /// Returns true if the segment's format has tail pages.
    pub(crate) fn has_tail_pages(&self) -> bool {
        self.format > 1
    }

    /// Encodes the header as a full page.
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

    /// Returns the file offset at which the record area ends.
    pub fn records_end(&self) -> u64 {
        if self.has_tail_pages() { self.bytes.saturating_sub((TAIL_PAGES * PAGE_BYTES) as u64) } else { self.bytes }
    }

    /// Returns the offset of the next record, given the end of the previous one.
    pub fn next_offset(&self, end: usize) -> usize {
        let header_crosses_page = PAGE_BYTES - end % PAGE_BYTES < RECORD_HEADER_BYTES;
        if self.has_tail_pages() && header_crosses_page { end.next_multiple_of(PAGE_BYTES) } else { end }
    }

    /// Encodes a tail page. `partial` is the content so far of the page at `offset`.
    pub(crate) fn encode_tail_page(&self, offset: usize, partial: &[u8], durable: Position) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE_BYTES);
        let tail_page = Record { index: offset as u64, ..Record::plain(Kind::TailPage, partial) };
        tail_page.encode(self.epoch, durable, &mut page);
        assert!(page.len() <= PAGE_BYTES, "a partial page of {} bytes does not fit in a tail page", partial.len());
        page.resize(PAGE_BYTES, 0);
        page
    }

    /// Decodes the tail pages in `bytes`, the complete file, and copies their contents into the
    /// record area, which ends at [`SegmentHeader::records_end`]. A page that has since been
    /// written in full already contains them.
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
                // If both tail pages cover the same page, the shorter one is a prefix of the
                // longer.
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

/// A decoded tail page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailPage {
    /// File offset of the page that this is a copy of.
    pub offset: usize,
    /// File offset at which the copied bytes end.
    pub end: usize,
    /// The durable position when the tail page was written.
    pub durable: Position,
    /// True if the record area did not already contain the copied bytes.
    pub(crate) is_missing: bool,
}

/// A WAL record with a borrowed payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The record type.
    pub kind: Kind,
    /// The entry type, opaque to the WAL. 0 for other records.
    pub tag: u8,
    /// An index or offset, depending on `kind`. See the module documentation.
    pub index: u64,
    /// An entry's term; 0 for other records.
    pub term: u64,
    /// Opaque bytes, or for [`Kind::Start`] an encoded [`StreamState`].
    pub payload: &'a [u8],
}

/// Returns the encoded size of a record with `payload` bytes of payload.
pub(crate) fn record_bytes(payload: usize) -> usize {
    (RECORD_HEADER_BYTES + payload).next_multiple_of(RECORD_ALIGN)
}

impl<'a> Record<'a> {
    /// Creates a record whose index, term and tag are 0.
    pub fn plain(kind: Kind, payload: &'a [u8]) -> Self {
        Self { kind, tag: 0, index: 0, term: 0, payload }
    }

    /// Appends the record's bytes to `out`, whose length must be a multiple of [`RECORD_ALIGN`].
    pub fn encode(&self, epoch: u64, durable: Position, out: &mut Vec<u8>) {
        let start = out.len();
        debug_assert!(start.is_multiple_of(RECORD_ALIGN), "records are aligned");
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

    /// Decodes the record at the start of `bytes` and returns it with its `durable` field. Returns
    /// `None` unless the record is intact and has this epoch and format.
    pub fn decode(bytes: &'a [u8], epoch: u64) -> Option<(Self, Position)> {
        let header = bytes.get(..RECORD_HEADER_BYTES)?;
        // Run the cheap checks first, because recovery probes every aligned offset after a bad
        // record.
        if header[8] != FORMAT || u64_at(header, 16) != epoch || u32_at(header, 12) != GROUP {
            return None;
        }
        let kind = Kind::from_number(header[9])?;
        let payload = bytes.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + u32_at(header, 4) as usize)?;
        let crc = crc32fast::hash(&bytes[4..RECORD_HEADER_BYTES + payload.len()]);
        if crc != u32_at(header, 0) {
            return None;
        }
        let record = Self { kind, tag: header[10], index: u64_at(header, 24), term: u64_at(header, 32), payload };
        Some((record, Position(u64_at(header, 40))))
    }

    /// Returns the epoch field of the record at the start of `bytes` without validating the record.
    /// `bytes` must hold at least a record header.
    pub fn epoch_of(bytes: &[u8]) -> u64 {
        u64_at(bytes, 16)
    }

    /// Returns the encoded size, including padding.
    pub fn bytes(&self) -> usize {
        record_bytes(self.payload.len())
    }
}

/// The state accumulated from earlier segments. It is repeated at the start of each segment, so
/// that earlier segments can be deleted.
///
/// ```text
/// payload := previous_end:u64  purged_index:u64  purged:field  vote:field  committed:field
/// field   := length:u32 (u32::MAX if absent)  bytes
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// End of the previous segment's records. 0 in the first segment of a new WAL.
    pub previous_end: Position,
    /// Index of the next entry. Stored in the record's `index` field.
    pub next_index: u64,
    /// The last purged index and the caller's log ID for that entry.
    pub purged: Option<(u64, Bytes)>,
    /// The last vote.
    pub vote: Option<Bytes>,
    /// The last commit hint.
    pub committed: Option<Bytes>,
}

impl StreamState {
    /// Encodes the payload of a [`Kind::Start`] record.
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

    /// Decodes a [`Kind::Start`] record. Returns `None` if the payload is malformed.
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
