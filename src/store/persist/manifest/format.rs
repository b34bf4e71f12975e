//! The bytes of a manifest, and its two copies on the disk.
//!
//! ```text
//! manifest := "kelsonmf"  format:u32le  StoredManifest  crc32:u32le (of all preceding bytes)
//! ```
//!
//! The format is that of the newest data file: 1 or 2. A release that cannot read a file therefore
//! refuses the manifest, and does not mistake the file for a corrupt one. A replica's manifest has
//! format 2 for the same reason.
//!
//! With a key, the file is wrapped as `storage::fs::encrypted` describes. It has a copy because no
//! data file is usable without it.

use std::io;

use bytes::Bytes;
use prost::Message;

use crate::state::Meta;
use crate::storage::data_file::format::FORMAT;
use crate::storage::data_file::{DataFiles, FileMeta, invalid, is_data_loss, with_path};
use crate::storage::fs::{self, encrypted};

/// The names of the copies, in the order in which they are replaced.
pub const NAMES: [&str; 2] = ["MANIFEST", "MANIFEST.copy"];
const MAGIC: &[u8; 8] = b"kelsonmf";

/// A manifest whose files are not open.
#[derive(Clone, PartialEq, Message)]
pub struct StoredManifest {
    /// Increases with each commit of a member.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// The encoded `AppliedState`.
    #[prost(bytes = "bytes", tag = "2")]
    pub applied_state: Bytes,
    /// The encoded `state::Meta`.
    #[prost(bytes = "bytes", tag = "3")]
    pub meta: Bytes,
    /// The data files in revision order.
    #[prost(message, repeated, tag = "4")]
    pub files: Vec<StoredFile>,
    /// The incarnation of the member that wrote it, if known. See `storage::data_dir::pairing`.
    #[prost(fixed64, optional, tag = "5")]
    pub(crate) incarnation: Option<u64>,
    /// True if the bitmaps are known to cover the whole of the last compaction. Only a repair uses
    /// this hint, which earlier releases ignore.
    #[prost(bool, tag = "6")]
    pub is_compaction_done: bool,
}

/// One data file of a manifest.
#[derive(Clone, PartialEq, Message)]
pub struct StoredFile {
    /// The file's name, size and checksum.
    #[prost(message, required, tag = "1")]
    pub meta: FileMeta,
    /// One bit for each record that compaction has dropped, least significant first.
    #[prost(bytes = "bytes", tag = "2")]
    pub dead: Bytes,
}

/// The copies of the manifest in a directory.
#[derive(Default)]
pub struct Copies {
    /// The newest intact copy.
    pub newest: Option<StoredManifest>,
    /// True if both copies are intact and equal.
    pub(crate) are_equal: bool,
    /// The data key of `newest`, or 0.
    pub key_id: u64,
    /// The incarnation, which has been taken out of `newest` because no peer needs it.
    pub(crate) incarnation: Option<u64>,
    /// The error of each copy that exists and is corrupt.
    pub errors: Vec<String>,
}

impl StoredManifest {
    /// Returns the format that a reader of the manifest and its files must know.
    pub fn format(&self) -> u32 {
        let is_replica = || Meta::decode(&self.meta).is_ok_and(|meta| meta.is_replica);
        if self.files.iter().any(|file| file.meta.format() > 1) || is_replica() { FORMAT } else { 1 }
    }

    /// Returns the unencrypted content of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = [&MAGIC[..], &self.format().to_le_bytes()].concat();
        self.encode_raw(&mut bytes);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Reverses [`StoredManifest::to_bytes`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, or with [`io::ErrorKind::Unsupported`] for a newer format.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        let checked = bytes.split_last_chunk().filter(|(body, crc)| crc32fast::hash(body).to_le_bytes() == **crc);
        let parts = checked.and_then(|(body, _)| body.strip_prefix(MAGIC)?.split_first_chunk());
        let (format, message) = parts.ok_or_else(|| invalid("checksum mismatch"))?;
        match u32::from_le_bytes(*format) {
            1..=FORMAT => Ok(Self::decode(message)?),
            other => {
                Err(io::Error::new(io::ErrorKind::Unsupported, format!("unknown format {other}: use a newer kelson")))
            }
        }
    }

    /// Durably replaces both copies, one after the other. Returns the ID of their key.
    pub(super) fn write(&self, dir: &DataFiles) -> io::Result<u64> {
        let key = dir.key();
        let bytes = key.as_ref().map_or_else(|| self.to_bytes(), |key| encrypted::encode(key, &self.to_bytes()));
        for path in NAMES.map(|name| dir.path().join(name)) {
            fs::replace(&**dir.disk(), &path, &bytes).map_err(|error| with_path(&path, error))?;
        }
        Ok(key.map_or(0, |key| key.id()))
    }
}

impl Copies {
    /// Reads both copies.
    ///
    /// # Errors
    /// Fails on an error that does not show data loss, such as a missing key.
    pub fn read(dir: &DataFiles) -> io::Result<Self> {
        let (mut intact, mut errors) = (Vec::new(), Vec::new());
        for path in NAMES.map(|name| dir.path().join(name)) {
            match dir.disk().open_uncached(&path).and_then(|file| decode(dir, fs::read_all(&*file)?)) {
                Ok(copy) => intact.push(copy),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if is_data_loss(&error) => errors.push(with_path(&path, error).to_string()),
                Err(error) => return Err(with_path(&path, error)),
            }
        }
        let are_equal = matches!(&intact[..], [first, second] if first == second);
        let (mut newest, key_id) = intact.into_iter().max_by_key(|(copy, _)| copy.sequence).unzip();
        let incarnation = newest.as_mut().and_then(|newest| newest.incarnation.take());
        Ok(Self { newest, incarnation, are_equal, key_id: key_id.unwrap_or(0), errors })
    }
}

fn decode(dir: &DataFiles, bytes: Vec<u8>) -> io::Result<(StoredManifest, u64)> {
    let cipher = dir.options().cipher.as_ref();
    // The header is parsed before its checksum is known, so any error there counts as corruption.
    let key = encrypted::key_of_bytes(&bytes).map_err(|error| invalid(error.to_string()))?;
    if let Some(key) = &key {
        let missing = || Err(crate::storage::encryption::missing_key_error(key));
        cipher.map_or_else(missing, |cipher| cipher.unwrap_key(key)).map_err(io::Error::other)?;
    }
    Ok((StoredManifest::from_bytes(&encrypted::decode(cipher, bytes)?)?, key.map_or(0, |key| key.id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Store;

    /// Release 0.2.0 would take the metadata of a replica for corruption, and replace the state.
    #[test]
    fn replica_has_format_2_without_any_file_of_that_format() {
        for (is_replica, format) in [(false, 1), (true, 2)] {
            let mut meta = Meta { is_replica, ..Store::new().meta() };
            meta.format = meta.oldest_format();
            let stored = StoredManifest { meta: meta.encode(), ..StoredManifest::default() };
            assert_eq!(stored.format(), format);
            assert_eq!(StoredManifest::from_bytes(&stored.to_bytes()).unwrap(), stored);
        }
    }
}
