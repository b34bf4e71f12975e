//! Incremental verification of a snapshot file's SHA-256, so that a scrub can pause between reads.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::digest::{Context, SHA256};

use super::bolt_writer::finish_hash;
use super::layout::HASH_BYTES;
use super::{Error, io_error};
use crate::storage::fs::{Disk, File, OpenMode, compressed};

/// A hash verification in progress.
pub struct HashCheck {
    file: Arc<dyn File>,
    path: PathBuf,
    offset: u64,
    image_bytes: u64,
    hash: Context,
}

impl HashCheck {
    /// Opens a snapshot file, which must end with a hash.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or is too short.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        let file = disk.open(path, OpenMode::Read).and_then(compressed::reader).map_err(io_error("open", path))?;
        let bytes = file.len().map_err(io_error("stat", path))?;
        let Some(image_bytes) = bytes.checked_sub(HASH_BYTES as u64) else {
            return Err(Error::corrupt(path, format!("the file is too short to be a snapshot ({bytes} bytes)")));
        };
        Ok(Self { file, path: path.to_owned(), offset: 0, image_bytes, hash: Context::new(&SHA256) })
    }

    /// Hashes about `bytes` more bytes. Returns true once the entire file is verified.
    ///
    /// # Errors
    /// Fails if a read fails, the file is truncated, or the hash does not match.
    pub fn step(&mut self, bytes: usize) -> Result<bool, Error> {
        let remaining = usize::try_from(self.image_bytes - self.offset).unwrap_or(usize::MAX);
        let mut buffer = vec![0; bytes.min(remaining).max(HASH_BYTES)];
        let read = self.file.read_at(self.offset, &mut buffer).map_err(io_error("read", &self.path))?;
        if remaining > 0 {
            let image = &buffer[..read.min(remaining)];
            if image.is_empty() {
                return Err(Error::corrupt(&self.path, "unexpected end of file"));
            }
            self.hash.update(image);
            self.offset += image.len() as u64;
            return Ok(false);
        }
        let computed = finish_hash(self.hash.clone());
        if buffer[..read] != computed {
            return Err(Error::corrupt(&self.path, "the SHA-256 does not match"));
        }
        Ok(true)
    }
}
