//! One file of etcd's log: records behind each other, each with a checksum over everything before it.

use std::path::PathBuf;

use bytes::Bytes;
use prost::Message;

use super::message::{CRC, Record};
use crate::storage::etcd_snapshot::Error;

/// Bytes of a frame before its record.
const LENGTH_BYTES: usize = 8;
/// Records begin at multiples of it.
const ALIGN: usize = 8;
/// What a disk writes whole or not at all, as etcd takes it.
const SECTOR_BYTES: usize = 512;
/// The length is below these bits.
const LENGTH_BITS: u32 = 56;
/// Says that there is padding; how much is in the three lowest bits of the same byte.
const PADDED: u64 = 0x80;

/// A file that is being read.
pub struct Segment {
    pub path: PathBuf,
    pub bytes: Bytes,
    /// Where the next record begins.
    pub offset: usize,
    /// What etcd was writing when it ended may be cut here, and nowhere else.
    pub is_last: bool,
}

impl Segment {
    /// The next record, whose checksum goes on from `crc`; `None` at the end, also where the rest was never written whole.
    ///
    /// # Errors
    /// [`Error::Corrupt`]
    pub fn next(&mut self, crc: &mut u32) -> Result<Option<Record>, Error> {
        let rest = &self.bytes[self.offset..];
        let Some(length) = rest.first_chunk::<LENGTH_BYTES>().map(|bytes| u64::from_le_bytes(*bytes)) else {
            return if rest.is_empty() { Ok(None) } else { self.on_truncated("truncated length field") };
        };
        if length == 0 {
            return Ok(None);
        }
        let record_bytes = usize::try_from(length & ((1 << LENGTH_BITS) - 1)).unwrap_or(usize::MAX);
        let padding = if length >> 63 == 1 { (length >> LENGTH_BITS) as usize % ALIGN } else { 0 };
        let start = self.offset + LENGTH_BYTES;
        let end = record_bytes.checked_add(padding).and_then(|bytes| bytes.checked_add(start));
        let Some(end) = end.filter(|&end| end <= self.bytes.len()) else {
            return self.on_truncated("truncated record");
        };
        let Ok(record) = Record::decode(self.bytes.slice(start..start + record_bytes)) else {
            return self.on_invalid_record(start..end, "an invalid record");
        };
        if record.kind != Some(CRC) {
            let computed = crc32c::crc32c_append(*crc, record.data.as_deref().unwrap_or_default());
            if record.crc.unwrap_or_default() != computed {
                return self.on_invalid_record(start..end, "a checksum mismatch");
            }
            *crc = computed;
        }
        self.offset = end;
        Ok(Some(record))
    }

    /// The file ends too early.
    fn on_truncated(&self, problem: &str) -> Result<Option<Record>, Error> {
        if self.is_last { Ok(None) } else { Err(self.corrupt(problem)) }
    }

    /// A record that is none: if one of its sectors was never written, etcd was cut off there, else it is damaged.
    fn on_invalid_record(&self, range: std::ops::Range<usize>, problem: &str) -> Result<Option<Record>, Error> {
        let mut from = range.start;
        while self.is_last && from < range.end {
            let to = range.end.min((from / SECTOR_BYTES + 1) * SECTOR_BYTES);
            if self.bytes[from..to].iter().all(|byte| *byte == 0) {
                return Ok(None);
            }
            from = to;
        }
        Err(self.corrupt(&format!("found {problem}")))
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::corrupt(&self.path, format!("{problem} at byte {}", self.offset))
    }
}

/// Appends a record with its frame.
pub fn append_frame(out: &mut Vec<u8>, record: &Record) {
    let record = record.encode_to_vec();
    let padding = record.len().next_multiple_of(ALIGN) - record.len();
    let padding_bits = if padding > 0 { (PADDED | padding as u64) << LENGTH_BITS } else { 0 };
    out.extend_from_slice(&(record.len() as u64 | padding_bits).to_le_bytes());
    out.extend_from_slice(&record);
    out.resize(out.len() + padding, 0);
}
