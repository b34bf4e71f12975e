//! The `MANIFEST` file, which records the content checksum of the last successful flush next to
//! sled's directory.
//!
//! sled silently rolls back to an older state if its metadata is corrupt. The backend detects this
//! on open by checking that sled is at least as new as the manifest.
//!
//! ```text
//! MANIFEST := "KELSONCK"  format:u32le (=1)  generation:u32le  checksum  crc32:u32le
//!           | "KELSONCK"  format:u32le (=2)  generation:u32le  checksum  key_id:u64le  crc32:u32le
//! checksum := batches:u64le  entries:u64le  hash:u64le
//! ```
//!
//! Format 2 is used if values are encrypted. The CRC covers all preceding bytes.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use super::sync::{io_error, sync_dir};
use crate::storage::backend::Error;
use crate::storage::fs::{RealDisk, reject_pipe};

/// File name within the backend's directory.
pub const MANIFEST: &str = "MANIFEST";
pub(super) const MANIFEST_TMP: &str = "MANIFEST.tmp";
const MAGIC: &[u8; 8] = b"KELSONCK";
const FORMAT: u32 = 1;
const ENCRYPTED_FORMAT: u32 = 2;
const CHECKSUM_BYTES: usize = 24;
const MANIFEST_BYTES: usize = MAGIC.len() + 4 + 4 + CHECKSUM_BYTES + 4;
const KEY_ID_BYTES: usize = 8;

/// The decoded `MANIFEST` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Selects the live `sled-<generation>` directory.
    pub generation: u32,
    /// The content checksum at the last successful flush.
    pub checksum: ContentChecksum,
    /// ID of the data key that encrypts values, or 0 if they are unencrypted.
    pub key_id: u64,
}

/// An incremental checksum over all entries. It is stored in sled and updated atomically with every
/// batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContentChecksum {
    /// Number of batches ever written.
    pub batches: u64,
    /// Number of entries, excluding the checksum entry.
    pub entries: u64,
    /// Wrapping sum of the entry hashes, which is independent of their order.
    pub hash: u64,
}

impl ContentChecksum {
    /// Adds an entry to the checksum.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.entries += 1;
        self.hash = self.hash.wrapping_add(entry_hash(key, value));
    }

    /// Removes an entry that was added earlier.
    pub fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.entries = self.entries.wrapping_sub(1);
        self.hash = self.hash.wrapping_sub(entry_hash(key, value));
    }

    /// Encodes the checksum as shown in the module documentation.
    pub fn encode(&self) -> [u8; CHECKSUM_BYTES] {
        let mut bytes = [0; CHECKSUM_BYTES];
        bytes[..8].copy_from_slice(&self.batches.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.entries.to_le_bytes());
        bytes[16..].copy_from_slice(&self.hash.to_le_bytes());
        bytes
    }

    /// Decodes a checksum. Returns `None` if the length is wrong.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; CHECKSUM_BYTES] = bytes.try_into().ok()?;
        let int = |offset: usize| Some(u64::from_le_bytes(bytes[offset..offset + 8].try_into().ok()?));
        Some(Self { batches: int(0)?, entries: int(8)?, hash: int(16)? })
    }
}

/// Hashes one entry. The CRC is mixed into 64 bits because hashes are summed and a CRC is linear.
/// Detects data loss and bit rot, but not tampering.
fn entry_hash(key: &[u8], value: &[u8]) -> u64 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&(key.len() as u64).to_le_bytes());
    crc.update(key);
    crc.update(value);
    let mut hash = (u64::from(crc.finalize()) << 32 | (value.len() as u64 & 0xffff_ffff)) ^ 0x9e37_79b9_7f4a_7c15;
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// Replaces the manifest atomically and durably.
///
/// # Errors
/// Returns [`Error::Io`] if a write, sync or rename fails.
pub fn write(dir: &Path, manifest: &Manifest) -> Result<(), Error> {
    let mut bytes = Vec::with_capacity(MANIFEST_BYTES + KEY_ID_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&if manifest.key_id == 0 { FORMAT } else { ENCRYPTED_FORMAT }.to_le_bytes());
    bytes.extend_from_slice(&manifest.generation.to_le_bytes());
    bytes.extend_from_slice(&manifest.checksum.encode());
    if manifest.key_id != 0 {
        bytes.extend_from_slice(&manifest.key_id.to_le_bytes());
    }
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    let tmp = dir.join(MANIFEST_TMP);
    let mut file = reject_pipe(&tmp).and_then(|()| File::create(&tmp)).map_err(io_error("create", &tmp))?;
    file.write_all(&bytes).map_err(io_error("write", &tmp))?;
    file.sync_all().map_err(io_error("sync", &tmp))?;
    fs::rename(&tmp, dir.join(MANIFEST)).map_err(io_error("rename", &tmp))?;
    sync_dir(dir)
}

/// Reads the manifest.
///
/// # Errors
/// Returns [`Error::Io`] if the file is missing or unreadable, and [`Error::Corrupt`] if it is
/// invalid.
pub fn read(dir: &Path) -> Result<Manifest, Error> {
    let path = dir.join(MANIFEST);
    let bytes = crate::storage::fs::read(&RealDisk, &path).map_err(io_error("read", &path))?;
    let corrupt = |reason: &str| Error::Corrupt { path: path.clone(), reason: reason.to_owned() };
    let is_encrypted = bytes.len() == MANIFEST_BYTES + KEY_ID_BYTES;
    let Some((body, crc)) = bytes.split_last_chunk::<4>().filter(|_| is_encrypted || bytes.len() == MANIFEST_BYTES)
    else {
        return Err(corrupt("invalid manifest length"));
    };
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return Err(corrupt("the CRC does not match"));
    }
    let format = if is_encrypted { ENCRYPTED_FORMAT } else { FORMAT };
    let rest = body.strip_prefix(MAGIC).and_then(|rest| rest.strip_prefix(&format.to_le_bytes()));
    let parts = rest.and_then(|rest| rest.split_first_chunk::<4>());
    let manifest = parts.and_then(|(generation, rest)| {
        let (checksum, key_id) = rest.split_at_checked(CHECKSUM_BYTES)?;
        let key_id = key_id.try_into().map_or(0, u64::from_le_bytes);
        Some(Manifest {
            generation: u32::from_le_bytes(*generation),
            checksum: ContentChecksum::decode(checksum)?,
            key_id,
        })
    });
    manifest.ok_or_else(|| corrupt("unsupported manifest format"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_round_trips_and_rejects_bit_flips() {
        let dir = tempfile::tempdir().unwrap();
        for key_id in [0, 9] {
            let manifest = Manifest {
                generation: 2,
                checksum: ContentChecksum { batches: 7, entries: 3, hash: u64::MAX },
                key_id,
            };
            write(dir.path(), &manifest).unwrap();
            assert_eq!(read(dir.path()).unwrap(), manifest);
            let path = dir.path().join(MANIFEST);
            let good = fs::read(&path).unwrap();
            for offset in 0..good.len() {
                let mut bad = good.clone();
                bad[offset] ^= 1;
                fs::write(&path, bad).unwrap();
                assert!(matches!(read(dir.path()), Err(Error::Corrupt { .. })), "byte {offset}");
            }
        }
    }

    #[test]
    fn checksum_is_order_independent_and_reversible() {
        let mut forward = ContentChecksum::default();
        forward.add(b"a", b"1");
        forward.add(b"b", b"2");
        let mut reverse = ContentChecksum::default();
        reverse.add(b"b", b"2");
        reverse.add(b"a", b"1");
        assert_eq!(forward, reverse);
        forward.remove(b"a", b"1");
        forward.remove(b"b", b"2");
        assert_eq!(forward, ContentChecksum::default());
    }
}
