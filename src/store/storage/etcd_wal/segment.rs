//! Record framing for one segment of etcd's WAL. Each record carries a running checksum of all
//! records up to it.

use std::io::{BufReader, Read};
use std::path::PathBuf;

use bytes::Bytes;
use prost::Message;

use super::message::{CRC, Record};
use crate::storage::etcd_snapshot::{Error, io_error};
use crate::storage::fs::{Disk, OpenMode, Stream};

/// Size of a frame's length field.
const LENGTH_BYTES: usize = 8;
/// Alignment of frames.
const ALIGN: usize = 8;
/// The unit that etcd assumes a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Number of low bits of the length field that hold the record size.
const LENGTH_BITS: u32 = 56;
/// Padding flag in the top byte of the length field. The low three bits of that byte hold the
/// padding size.
const PADDED: u64 = 0x80;

/// Decodes the records of one segment, one at a time, because a segment has 64 MB.
pub(crate) struct Segment {
    pub path: PathBuf,
    reader: BufReader<Stream>,
    len: usize,
    /// Offset of the next frame.
    pub offset: usize,
    /// True for the last segment, the only one in which a torn write is tolerated.
    is_last: bool,
}

impl Segment {
    /// Opens the segment at `path`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn open(disk: &dyn Disk, path: PathBuf, is_last: bool) -> Result<Self, Error> {
        let file = disk.open(&path, OpenMode::Read).map_err(io_error("read", &path))?;
        let len = file.len().map_err(io_error("read", &path))?;
        Ok(Self { path, reader: BufReader::new(Stream::new(file, 0, len)), len: len as usize, offset: 0, is_last })
    }

    /// Returns the next record and updates the running `crc`. Returns `None` at the end of the
    /// segment or at a torn tail, after which it must not be called again.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] for any other invalid record.
    pub(crate) fn next(&mut self, crc: &mut u32) -> Result<Option<Record>, Error> {
        match self.len - self.offset {
            0 => return Ok(None),
            1..LENGTH_BYTES => return self.on_truncated("truncated length field"),
            _ => {}
        }
        let mut length = [0; LENGTH_BYTES];
        self.reader.read_exact(&mut length).map_err(io_error("read", &self.path))?;
        let length = u64::from_le_bytes(length);
        if length == 0 {
            return Ok(None);
        }
        let record_bytes = usize::try_from(length & ((1 << LENGTH_BITS) - 1)).unwrap_or(usize::MAX);
        let padding = if length >> 63 == 1 { (length >> LENGTH_BITS) as usize % ALIGN } else { 0 };
        let start = self.offset + LENGTH_BYTES;
        let end = record_bytes.checked_add(padding).and_then(|bytes| bytes.checked_add(start));
        let Some(end) = end.filter(|&end| end <= self.len) else {
            return self.on_truncated("truncated record");
        };
        let mut frame = vec![0; end - start];
        self.reader.read_exact(&mut frame).map_err(io_error("read", &self.path))?;
        let frame = Bytes::from(frame);
        let Ok(record) = Record::decode(frame.slice(..record_bytes)) else {
            return self.on_invalid_record(&frame, "an invalid record");
        };
        if record.kind != Some(CRC) {
            let computed = crc32c::crc32c_append(*crc, record.data.as_deref().unwrap_or_default());
            if record.crc.unwrap_or_default() != computed {
                return self.on_invalid_record(&frame, "a checksum mismatch");
            }
            *crc = computed;
        }
        self.offset = end;
        Ok(Some(record))
    }

    /// Handles a truncated frame, which is valid only in the last segment.
    fn on_truncated(&self, problem: &str) -> Result<Option<Record>, Error> {
        if self.is_last { Ok(None) } else { Err(self.corrupt(problem)) }
    }

    /// Handles an invalid record. As in etcd, it is a torn write if it is in the last segment and
    /// one of its sectors is all zeroes. Otherwise it is corrupt.
    fn on_invalid_record(&self, frame: &[u8], problem: &str) -> Result<Option<Record>, Error> {
        let first_bytes = SECTOR_BYTES - (self.offset + LENGTH_BYTES) % SECTOR_BYTES;
        let (first, rest) = frame.split_at(first_bytes.min(frame.len()));
        let mut sectors = first.chunks(SECTOR_BYTES).chain(rest.chunks(SECTOR_BYTES));
        if self.is_last && sectors.any(|sector| sector.iter().all(|byte| *byte == 0)) {
            return Ok(None);
        }
        Err(self.corrupt(&format!("found {problem}")))
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::corrupt(&self.path, format!("{problem} at byte {}", self.offset))
    }
}

/// Appends a framed record to `out`.
pub(crate) fn append_frame(out: &mut Vec<u8>, record: &Record) {
    let record = record.encode_to_vec();
    let padding = record.len().next_multiple_of(ALIGN) - record.len();
    let padding_bits = if padding > 0 { (PADDED | padding as u64) << LENGTH_BITS } else { 0 };
    out.extend_from_slice(&(record.len() as u64 | padding_bits).to_le_bytes());
    out.extend_from_slice(&record);
    out.resize(out.len() + padding, 0);
}
