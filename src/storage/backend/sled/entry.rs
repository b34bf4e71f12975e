//! Encodes values as sled entries and chunks. The [parent module](super) shows the format.

use std::borrow::Cow;

use super::blob_refs::{BLOB_REF_BYTES, TAG_BLOB, decode_blob_ref};
use super::{Db, SledBackend};
use crate::storage::backend::{Error, RESERVED};

/// Maximum value bytes per entry. Bounds a leaf at 128 times this size.
pub(super) const CHUNK_BYTES: usize = 16 << 10;
const TAG_INLINE: u8 = 0;
const TAG_CHUNKED: u8 = 1;

impl SledBackend {
    pub(super) fn encrypt<'a>(&self, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
        self.key.as_ref().map_or(value.into(), |data_key| data_key.encrypt(key, value).into())
    }

    pub(super) fn decrypt<'a>(&self, key: &[u8], value: Cow<'a, [u8]>) -> Result<Cow<'a, [u8]>, Error> {
        let Some(data_key) = &self.key else { return Ok(value) };
        let decrypted = data_key.decrypt(key, &value).map(Cow::from);
        decrypted.ok_or_else(|| self.corrupt("a value failed to decrypt".to_owned()))
    }

    /// Resolves an entry to its value, reading chunks or a blob file as needed.
    pub(super) fn read_value<'a>(&self, db: &Db, key: &[u8], entry: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        if let Some(blob) = decode_blob_ref(key, entry) {
            return self.blobs.read(|| self.sled_dir(), &blob).map(Cow::Owned);
        }
        let chunks = chunk_count(entry).map_err(|reason| self.corrupt(reason))?;
        if chunks == 0 {
            return Ok(entry[1..].into());
        }
        let mut value = Vec::new();
        for number in 0..chunks {
            let chunk = self.get_raw(db, &chunk_key(key, number))?;
            let missing = || self.corrupt(format!("chunk {number} of a value is missing"));
            value.extend_from_slice(&chunk.ok_or_else(missing)?);
        }
        Ok(value.into())
    }
}

pub(super) fn chunk_key(key: &[u8], number: u32) -> Vec<u8> {
    [&RESERVED[..], b"c", key, &number.to_be_bytes()].concat()
}

/// Encodes the entry for `value`: the value itself, or its length if it is chunked.
pub(super) fn encode_entry(value: &[u8]) -> Vec<u8> {
    let mut entry = Vec::with_capacity(1 + value.len().min(CHUNK_BYTES));
    if value.len() <= CHUNK_BYTES {
        entry.push(TAG_INLINE);
        entry.extend_from_slice(value);
    } else {
        entry.push(TAG_CHUNKED);
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    }
    entry
}

/// Returns the chunks of `value`. An inline value has none.
pub(super) fn split_chunks(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.chunks(CHUNK_BYTES).filter(|_| value.len() > CHUNK_BYTES)
}

/// Returns the number of chunks that belong to `entry`.
pub(super) fn chunk_count(entry: &[u8]) -> Result<u32, String> {
    let bytes = match entry {
        [TAG_INLINE, ..] => return Ok(0),
        [TAG_BLOB, blob @ ..] if blob.len() == BLOB_REF_BYTES => return Ok(0),
        [TAG_CHUNKED, bytes @ ..] => <[u8; 8]>::try_from(bytes).ok().map(u64::from_le_bytes),
        _ => None,
    };
    let chunks = bytes.and_then(|bytes| u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).ok());
    chunks.ok_or_else(|| "an entry has an invalid tag or length".to_owned())
}
