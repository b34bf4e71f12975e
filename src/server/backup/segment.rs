//! Backup segment format: committed Raft log entries, interleaved with time marks that record when
//! the member had applied them. Written by the uploader; read by restore and verify.
//!
//! ```text
//! segment := "kelsonbk"  format:u32 (=1)  record*
//!          | "kelsonbk"  format:u32 (=2)  crc32c:u32  length:u32  zstd(record*)
//! record  := crc32c:u32  length:u32  kind:u8  tag:u8  0:u16  index:u64  term:u64  payload
//!
//! kind 1, entry      tag: entry kind; payload: entry payload
//! kind 2, time mark  index: last applied; payload: unix_millis:u64  revision:i64 (0 = unknown)
//! kind 3, end        index: number of preceding records
//! ```
//!
//! Integers are little-endian. `crc32c` covers the rest of the record, and `length` is the payload
//! length. Entries are consecutive, and the last entry is at or before a time mark.
//!
//! In the header of format 2, `crc32c` covers the rest of the segment, and `length` is the size of the
//! records. Both formats have the same object names, so that a restore by an earlier release fails
//! at a compressed segment instead of ending before it.

use bytes::{Buf, BufMut, Bytes};
use kelson_store::storage::wal::LogEntry;

use crate::backup::source::TimeMark;

const MAGIC: &[u8; 8] = b"kelsonbk";
const FORMAT: u32 = 1;
const FORMAT_COMPRESSED: u32 = 2;
/// Limit on the records of a compressed segment, and so on the memory that a corrupt one can claim.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// zstd's default level, whose window of 2 MiB reaches the earlier versions of a value.
const LEVEL: i32 = 3;
const HEADER_BYTES: usize = 12;
const RECORD_HEADER_BYTES: usize = 28;
const TIME_MARK_BYTES: usize = 16;

const KIND_ENTRY: u8 = 1;
const KIND_TIME_MARK: u8 = 2;
const KIND_END: u8 = 3;

/// The end of the error for an unknown format.
pub(super) const NEWER_FORMAT: &str = "use a newer kelson";

/// A record in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A committed entry.
    Entry(LogEntry),
    /// The member's applied position at a wall-clock time.
    TimeMark(TimeMark),
}

/// Encodes `records` as a segment.
pub fn encode(records: &[Record]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_slice(MAGIC);
    out.put_u32_le(FORMAT);
    for record in records {
        match record {
            Record::Entry(entry) => {
                put_record(&mut out, [KIND_ENTRY, entry.kind], entry.index, entry.term, &entry.payload);
            }
            Record::TimeMark(mark) => {
                let mut payload = [0; TIME_MARK_BYTES];
                payload[..8].copy_from_slice(&mark.unix_millis.to_le_bytes());
                payload[8..].copy_from_slice(&mark.revision.to_le_bytes());
                put_record(&mut out, [KIND_TIME_MARK, 0], mark.index, 0, &payload);
            }
        }
    }
    put_record(&mut out, [KIND_END, 0], records.len() as u64, 0, &[]);
    out
}

/// Like [`encode`], but compresses the segment if that makes it smaller.
///
/// # Errors
/// Fails if zstd runs out of memory.
pub fn encode_compressed(records: &[Record]) -> std::io::Result<Vec<u8>> {
    let plain = encode(records);
    let body = &plain[HEADER_BYTES..];
    if body.len() > DECOMPRESSED_BYTES_MAX {
        return Ok(plain);
    }
    let length = (body.len() as u32).to_le_bytes();
    let frame = zstd::bulk::compress(body, LEVEL)?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&length), &frame);
    let parts: [&[u8]; 5] = [MAGIC, &FORMAT_COMPRESSED.to_le_bytes(), &crc.to_le_bytes(), &length, &frame];
    let is_smaller = parts.iter().map(|part| part.len()).sum::<usize>() < plain.len();
    Ok(if is_smaller { parts.concat() } else { plain })
}

/// Returns the records that follow the format number of a compressed segment, unless they are corrupt.
fn decompress(mut rest: &[u8]) -> Option<Bytes> {
    let crc = rest.try_get_u32_le().ok()?;
    if crc32c::crc32c(rest) != crc {
        return None;
    }
    let length = rest.try_get_u32_le().ok()? as usize;
    let records = zstd::bulk::decompress(rest, length.min(DECOMPRESSED_BYTES_MAX)).ok()?;
    (records.len() == length).then(|| records.into())
}

fn put_record(out: &mut Vec<u8>, [kind, tag]: [u8; 2], index: u64, term: u64, payload: &[u8]) {
    let start = out.len();
    out.put_u32_le(0);
    out.put_u32_le(u32::try_from(payload.len()).expect("a log entry is smaller than 4 GiB"));
    out.put_slice(&[kind, tag, 0, 0]);
    out.put_u64_le(index);
    out.put_u64_le(term);
    out.put_slice(payload);
    let crc = crc32c::crc32c(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Decodes a complete segment.
///
/// # Errors
/// Fails if the segment is corrupt, truncated or in an unknown format.
pub fn decode(bytes: impl Into<Bytes>) -> Result<Vec<Record>, String> {
    let mut rest: Bytes = bytes.into();
    if rest.len() < HEADER_BYTES || rest[..8] != MAGIC[..] {
        return Err("not a backup segment".to_owned());
    }
    rest.advance(8);
    let format = rest.get_u32_le();
    if format == FORMAT_COMPRESSED {
        rest = decompress(&rest).ok_or("the compressed segment is corrupt or truncated")?;
    } else if format != FORMAT {
        return Err(format!("segment has format {format}, but this version reads formats 1 and 2: {NEWER_FORMAT}"));
    }
    let mut records = Vec::new();
    loop {
        let number = records.len() + 1;
        if rest.len() < RECORD_HEADER_BYTES {
            return Err(format!("segment is truncated in record {number}"));
        }
        let (crc, length) = ((&rest[..]).get_u32_le(), (&rest[4..]).get_u32_le() as usize);
        if rest.len() - RECORD_HEADER_BYTES < length {
            return Err(format!("record {number} is truncated or has a corrupt length"));
        }
        let mut record = rest.split_to(RECORD_HEADER_BYTES + length);
        if crc32c::crc32c(&record[4..]) != crc {
            return Err(format!("checksum mismatch in record {number}"));
        }
        record.advance(8);
        let (kind, tag) = (record.get_u8(), record.get_u8());
        record.advance(2);
        let (index, term) = (record.get_u64_le(), record.get_u64_le());
        records.push(match kind {
            KIND_ENTRY => Record::Entry(LogEntry { index, term, kind: tag, payload: record }),
            KIND_TIME_MARK if record.len() == TIME_MARK_BYTES => {
                Record::TimeMark(TimeMark { unix_millis: record.get_u64_le(), revision: record.get_i64_le(), index })
            }
            KIND_END if index == records.len() as u64 && rest.is_empty() => return Ok(records),
            _ => return Err(format!("record {number} is malformed")),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        let entry = |index, payload: &'static [u8]| LogEntry { index, term: 3, kind: 1, payload: payload.into() };
        vec![
            Record::Entry(entry(7, b"one")),
            Record::TimeMark(TimeMark { index: 7, revision: 12, unix_millis: 1_797_642_453_123 }),
            Record::Entry(entry(8, b"")),
            Record::TimeMark(TimeMark { index: 8, revision: 0, unix_millis: 1_797_642_454_123 }),
        ]
    }

    #[test]
    fn segment_round_trips() {
        assert_eq!(decode(encode(&records())), Ok(records()));
        assert_eq!(decode(encode(&[])), Ok(Vec::new()));
    }

    #[test]
    fn every_truncation_and_bit_flip_is_detected() {
        let encoded = encode(&records());
        for end in 0..encoded.len() {
            assert!(decode(encoded[..end].to_vec()).is_err(), "truncated at {end}");
        }
        for bit in 0..encoded.len() * 8 {
            let mut flipped = encoded.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(flipped).is_err(), "bit {bit}");
        }
        assert!(decode([encoded, vec![0]].concat()).is_err(), "trailing byte");
    }
}
