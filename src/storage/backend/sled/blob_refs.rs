//! Files with long values: whoever writes them reads them, too, as memory that is mapped, and so the bytes are on the disk once.
//! The store has no more of such a value than where it lies, and counts which parts of a file are still named.
//!
//! Files lie within sled's own directory, so that they go wherever that goes. Each is written once, and is durable before an entry
//! names it; it is removed once the disk knows that none does any more.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use super::TAG_BLOB;
use super::sync::{io_error, sync_dir};
use crate::storage::backend::{BlobRef, Error, is_reserved};

/// The directory, within sled's.
pub const BLOB_DIR: &str = "values";
/// How an entry says where its value lies.
pub const BLOB_REF_BYTES: usize = 16;
/// A file of which less than one in so many bytes is named is given up.
const GC_LIVE_DIVISOR: u64 = 2;

/// The files of a store.
#[derive(Default)]
pub struct BlobTracker {
    /// By number, those that entries name.
    files: BTreeMap<u32, Usage>,
    /// Of which less may be named than when they were last looked at.
    shrunk: BTreeSet<u32>,
    /// The number of the next file.
    last_number: u32,
    /// Whether the directory has names that may not be durable.
    is_dir_dirty: bool,
    /// The file that was read last; neighbours lie in one.
    read_cache: RefCell<Option<(u32, Vec<u8>)>>,
}

/// What entries name of a file.
#[derive(Default)]
struct Usage {
    entries: u64,
    bytes: u64,
    /// The least and the greatest of their keys so far.
    min_key: Vec<u8>,
    max_key: Vec<u8>,
}

/// The entry of a value that lies in a file.
pub fn encode_blob_ref(blob: &BlobRef) -> Vec<u8> {
    let mut entry = vec![TAG_BLOB];
    for number in [blob.file, blob.offset, blob.bytes, blob.crc] {
        entry.extend_from_slice(&number.to_le_bytes());
    }
    entry
}

/// Where an entry's value lies, if in a file. The engine's own entries, pieces among them, may be any bytes.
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
    /// Notes an entry that is there.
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

    /// Notes an entry that is gone.
    pub fn remove_ref(&mut self, key: &[u8], entry: &[u8]) {
        let Some(blob) = decode_blob_ref(key, entry) else { return };
        if let Some(usage) = self.files.get_mut(&blob.file) {
            usage.entries = usage.entries.saturating_sub(1);
            usage.bytes = usage.bytes.saturating_sub(blob.bytes.into());
            self.shrunk.insert(blob.file);
        }
    }

    /// A value, if it is as it was written.
    pub fn read(&self, sled_dir: impl Fn() -> PathBuf, blob: &BlobRef) -> Result<Vec<u8>, Error> {
        let mut read_cache = self.read_cache.borrow_mut();
        let path = || path(&sled_dir(), blob.file);
        if read_cache.as_ref().is_none_or(|(file, _)| *file != blob.file) {
            let path = path();
            // Into the same memory again: a start reads all files.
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

    /// Gives back what reading took.
    pub fn clear_cache(&self) {
        self.read_cache.take();
    }

    /// Number and path of a new file.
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

    /// Makes the names of new files durable; before an entry names one.
    pub fn sync(&mut self, sled_dir: &Path) -> Result<(), Error> {
        if std::mem::take(&mut self.is_dir_dirty) { sync_dir(&sled_dir.join(BLOB_DIR)) } else { Ok(()) }
    }

    /// Removes files of which nothing is named, as soon as the disk knows that; and after an opening, which has counted all
    /// entries, what no entry ever named. Files that stay are removed at the next opening.
    pub fn remove_unused(&mut self, sled_dir: &Path, is_opening: bool) {
        let unused: Vec<u32> = match is_opening {
            false => self.shrunk.iter().copied().filter(|file| self.is_unused(*file)).collect(),
            true => {
                let on_disk = list(sled_dir).unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot list the checkpoint's blob files; unused files remain until the next open");
                    Vec::new()
                });
                // The entries name every file in use, even if the listing failed.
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

    /// A file that is mostly garbage.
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

/// The numbers of all files.
fn list(sled_dir: &Path) -> Result<Vec<u32>, Error> {
    let dir = sled_dir.join(BLOB_DIR);
    let names = match fs::read_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        names => names.and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(io_error("list", &dir))?,
    };
    Ok(names.iter().filter_map(|name| name.file_name().to_str()?.parse().ok()).collect())
}

/// A file's number, with the least and the greatest key whose entries may name it.
type GcCandidate = (u32, Vec<u8>, Vec<u8>);

/// Where a file is.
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
