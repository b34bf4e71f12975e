//! Reference counting for the sled backend's blob files.
//!
//! Large values live in blob files, which the MVCC store also memory-maps, so each value is on disk
//! only once. sled holds only the location of such a value. This module tracks how much of each
//! file is still referenced.
//!
//! Blob files are inside sled's directory so that they move with it. A file is written once and is
//! durable before any entry refers to it. It is deleted once the removal of its last reference is
//! durable.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use super::sync::{io_error, sync_dir};
use crate::storage::backend::{BlobRef, Error, is_reserved};

/// First byte of a sled entry that refers to a value in a blob file.
pub(super) const TAG_BLOB: u8 = 2;

/// Name of the blob directory inside sled's directory.
pub const BLOB_DIR: &str = "values";
/// Encoded size of a [`BlobRef`].
pub const BLOB_REF_BYTES: usize = 16;
/// A file is garbage collected when its live bytes fall below its size divided by this value.
const GC_LIVE_DIVISOR: u64 = 2;

/// Tracks the blob files of one backend.
#[derive(Default)]
pub struct BlobTracker {
    /// Usage of each referenced file, by file number.
    files: BTreeMap<u32, Usage>,
    /// Files that may have lost references since they were last checked.
    shrunk: BTreeSet<u32>,
    /// The most recently allocated file number.
    last_number: u32,
    /// True if the blob directory may have unsynced entries.
    is_dir_dirty: bool,
    /// Cache of the last file read. Neighbouring keys usually share a file.
    read_cache: RefCell<Option<(u32, Vec<u8>)>>,
}

/// The live references to one blob file.
#[derive(Default)]
struct Usage {
    entries: u64,
    bytes: u64,
    /// `min_key..=max_key` covers every key that refers to the file.
    min_key: Vec<u8>,
    max_key: Vec<u8>,
}

/// Encodes the sled entry for a value in a blob file.
pub fn encode_blob_ref(blob: &BlobRef) -> Vec<u8> {
    let mut entry = vec![TAG_BLOB];
    for number in [blob.file, blob.offset, blob.bytes, blob.crc] {
        entry.extend_from_slice(&number.to_le_bytes());
    }
    entry
}

/// Returns the blob reference in `entry`, if any. Reserved entries, such as chunks, hold arbitrary
/// bytes and are never references.
pub fn decode_blob_ref(key: &[u8], entry: &[u8]) -> Option<BlobRef> {
    let [TAG_BLOB, numbers @ ..] = entry else { return None };
    if is_reserved(key) {
        return None;
    }
    let numbers: &[u8; BLOB_REF_BYTES] = numbers.try_into().ok()?;
    let number = |offset: usize| {
        u32::from_le_bytes([numbers[offset], numbers[offset + 1], numbers[offset + 2], numbers[offset + 3]])
    };
    Some(BlobRef { file: number(0), offset: number(4), bytes: number(8), crc: number(12) })
}

impl BlobTracker {
    /// Counts the blob reference in a new entry, if any.
    pub fn add_ref(&mut self, key: &[u8], entry: &[u8]) {
        let Some(blob) = decode_blob_ref(key, entry) else { return };
        let usage = self.files.entry(blob.file).or_default();
        if usage.entries == 0 || *key < *usage.min_key {
            usage.min_key = key.to_vec();
        }
        if *key > *usage.max_key {
            usage.max_key = key.to_vec();
        }
        usage.entries += 1;
        usage.bytes += u64::from(blob.bytes);
    }

    /// Releases the blob reference in a removed entry, if any.
    pub fn remove_ref(&mut self, key: &[u8], entry: &[u8]) {
        let Some(blob) = decode_blob_ref(key, entry) else { return };
        if let Some(usage) = self.files.get_mut(&blob.file) {
            usage.entries = usage.entries.saturating_sub(1);
            usage.bytes = usage.bytes.saturating_sub(blob.bytes.into());
            self.shrunk.insert(blob.file);
        }
    }

    /// Reads a value and verifies its checksum.
    pub fn read(&self, sled_dir: impl Fn() -> PathBuf, blob: &BlobRef) -> Result<Vec<u8>, Error> {
        let mut read_cache = self.read_cache.borrow_mut();
        let path = || path(&sled_dir(), blob.file);
        if read_cache.as_ref().is_none_or(|(file, _)| *file != blob.file) {
            let path = path();
            // Reuse the buffer, because startup reads every file.
            let (_, mut bytes) = read_cache.take().unwrap_or_default();
            bytes.clear();
            let read = fs::File::open(&path).and_then(|mut file| file.read_to_end(&mut bytes));
            read.map_err(io_error("read", &path))?;
            *read_cache = Some((blob.file, bytes));
        }
        let file = read_cache.as_ref().map_or_else(Default::default, |(_, bytes)| bytes.as_slice());
        blob.read(file).map(<[u8]>::to_vec).ok_or_else(|| Error::Corrupt {
            path: path(),
            reason: format!("checksum mismatch in the value at byte {}", blob.offset),
        })
    }

    /// Frees the read cache.
    pub fn clear_cache(&self) {
        self.read_cache.take();
    }

    /// Returns the number and path for a new blob file.
    pub fn allocate(&mut self, sled_dir: &Path) -> Result<(u32, PathBuf), Error> {
        let dir = sled_dir.join(BLOB_DIR);
        match fs::create_dir(&dir) {
            Ok(()) => sync_dir(sled_dir)?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(io_error("create", &dir)(error)),
        }
        self.is_dir_dirty = true;
        self.last_number += 1;
        Ok((self.last_number, path(sled_dir, self.last_number)))
    }

    /// Syncs the directory entries of new files. Must be called before a sled entry refers to them.
    pub fn sync(&mut self, sled_dir: &Path) -> Result<(), Error> {
        if std::mem::take(&mut self.is_dir_dirty) { sync_dir(&sled_dir.join(BLOB_DIR)) } else { Ok(()) }
    }

    /// Deletes unreferenced files. The removal of their references must be durable.
    ///
    /// Set `is_opening` after all entries have been scanned, to also delete files that were never
    /// referenced. A failed deletion is retried on the next open.
    pub fn remove_unused(&mut self, sled_dir: &Path, is_opening: bool) {
        let unused: Vec<u32> = match is_opening {
            false => self.shrunk.iter().copied().filter(|file| self.is_unused(*file)).collect(),
            true => {
                let on_disk = list(sled_dir).unwrap_or_else(|error| {
                    tracing::warn!(
                        %error,
                        "cannot list the checkpoint's blob files; unused files remain until the next open"
                    );
                    Vec::new()
                });
                // The references cover every file in use, even if the listing failed.
                self.last_number = on_disk.iter().chain(self.files.keys()).copied().max().unwrap_or(0);
                self.shrunk = self.files.keys().copied().collect();
                on_disk.into_iter().filter(|file| self.is_unused(*file)).collect()
            }
        };
        for file in unused {
            self.files.remove(&file);
            self.shrunk.remove(&file);
            let path = path(sled_dir, file);
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot delete an unused blob file of the checkpoint");
            }
        }
    }

    fn is_unused(&self, file: u32) -> bool {
        self.files.get(&file).is_none_or(|usage| usage.entries == 0)
    }

    /// Returns the next file that is mostly garbage.
    pub fn next_gc_candidate(&mut self, sled_dir: &Path) -> Result<Option<GcCandidate>, Error> {
        while let Some(file) = self.shrunk.pop_first() {
            let Some(usage) = self.files.get(&file).filter(|usage| usage.entries > 0) else { continue };
            let path = path(sled_dir, file);
            let bytes = fs::metadata(&path).map_err(io_error("stat", &path))?.len();
            if usage.bytes * GC_LIVE_DIVISOR < bytes {
                return Ok(Some((file, usage.min_key.clone(), usage.max_key.clone())));
            }
        }
        Ok(None)
    }
}

/// Returns the numbers of all blob files on disk.
fn list(sled_dir: &Path) -> Result<Vec<u32>, Error> {
    let dir = sled_dir.join(BLOB_DIR);
    let names = match fs::read_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        names => names.and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(io_error("list", &dir))?,
    };
    Ok(names.iter().filter_map(|name| name.file_name().to_str()?.parse().ok()).collect())
}

/// A file number with the lowest and highest key that may refer to the file.
type GcCandidate = (u32, Vec<u8>, Vec<u8>);

/// Returns the path of a blob file.
pub fn path(sled_dir: &Path, file: u32) -> PathBuf {
    sled_dir.join(BLOB_DIR).join(file.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_listing_does_not_reuse_live_file_number() {
        let (dir, mut tracker) = (tempfile::tempdir().unwrap(), BlobTracker::default());
        tracker.add_ref(b"key", &encode_blob_ref(&BlobRef { file: 7, offset: 0, bytes: 1, crc: 0 }));
        fs::write(dir.path().join(BLOB_DIR), "not a directory").unwrap();
        tracker.remove_unused(dir.path(), true);
        assert_eq!(tracker.allocate(dir.path()).unwrap().0, 8);
    }
}
