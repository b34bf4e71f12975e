//! Reads the large values that earlier releases stored in chunks or blob files, for the upgrade.
//!
//! ```text
//! entry := key -> 01 value_bytes:u64le                               chunked
//!               | 02 file:u32le offset:u32le bytes:u32le crc:u32le   in values/<file> under sled's
//!                                                                    directory
//! chunk := RESERVED 'c' key number:u32be -> up to CHUNK_BYTES of the value
//! ```

use std::cell::RefCell;
use std::fs;

use super::sync::io_error;
use super::{Db, SledBackend};
use crate::storage::backend::{Error, RESERVED, is_reserved};

/// Name of the blob directory inside sled's directory.
pub(super) const BLOB_DIR: &str = "values";
pub(super) const CHUNK_BYTES: usize = 16 << 10;
const TAG_CHUNKED: u8 = 1;
const TAG_BLOB: u8 = 2;

/// The number and content of the last blob file read. Neighbouring keys usually share a file.
pub(super) type BlobCache = RefCell<Option<(u32, Vec<u8>)>>;

/// The location and CRC32 of a value in a blob file.
pub(super) struct BlobRef {
    file: u32,
    offset: u32,
    pub(super) bytes: u32,
    crc: u32,
}

impl BlobRef {
    /// Returns the reference in `entry`, if any. Reserved entries, such as chunks, hold arbitrary
    /// bytes and are never references.
    pub(super) fn decode(key: &[u8], entry: &[u8]) -> Option<Self> {
        let [TAG_BLOB, numbers @ ..] = entry else { return None };
        let (numbers, rest) = numbers.as_chunks::<4>();
        let [file, offset, bytes, crc] = <[[u8; 4]; 4]>::try_from(numbers).ok()?.map(u32::from_le_bytes);
        (rest.is_empty() && !is_reserved(key)).then_some(Self { file, offset, bytes, crc })
    }
}

impl SledBackend {
    /// Returns the stored bytes of a value that is not inline.
    pub(super) fn read_legacy(&self, db: &Db, key: &[u8], entry: &[u8]) -> Result<Vec<u8>, Error> {
        if let Some(blob) = BlobRef::decode(key, entry) {
            return self.read_blob(&blob);
        }
        let invalid = || self.corrupt("an entry has an invalid tag or length".to_owned());
        let mut value = Vec::new();
        for number in 0..chunk_count(entry).ok_or_else(invalid)? {
            let chunk = self.get_raw(db, &[&RESERVED[..], b"c", key, &u32::to_be_bytes(number)].concat())?;
            let missing = || self.corrupt(format!("chunk {number} of a value is missing"));
            value.extend_from_slice(&chunk.ok_or_else(missing)?);
        }
        Ok(value)
    }

    /// Reads a value from its blob file and verifies its checksum.
    pub(super) fn read_blob(&self, blob: &BlobRef) -> Result<Vec<u8>, Error> {
        let path = || self.sled_dir().join(BLOB_DIR).join(blob.file.to_string());
        let content = match self.blob_cache.take().filter(|(file, _)| *file == blob.file) {
            Some((_, content)) => content,
            None => fs::read(path()).map_err(io_error("read", &path()))?,
        };
        let value = content.get(blob.offset as usize..).and_then(|rest| rest.get(..blob.bytes as usize));
        let value = value.filter(|value| crc32fast::hash(value) == blob.crc).map(<[u8]>::to_vec);
        self.blob_cache.replace(Some((blob.file, content)));
        value.ok_or_else(|| Error::Corrupt {
            path: path(),
            reason: format!("checksum mismatch in the value at byte {}", blob.offset),
        })
    }
}

fn chunk_count(entry: &[u8]) -> Option<u32> {
    let [TAG_CHUNKED, bytes @ ..] = entry else { return None };
    u32::try_from(u64::from_le_bytes(bytes.try_into().ok()?).div_ceil(CHUNK_BYTES as u64)).ok()
}
