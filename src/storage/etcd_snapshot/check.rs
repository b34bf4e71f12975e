//! Compares a snapshot file with the hash behind its image, a part at a time, so that whoever reads it again to look for
//! damage need not do so in one breath.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::digest::{Context, SHA256};

use super::layout::HASH_BYTES;
use super::write::end_hash;
use super::{Error, io};
use crate::storage::fs::compressed;
use crate::storage::fs::{Disk, File, Open};

/// A comparison under way.
pub struct HashCheck {
    file: Arc<dyn File>,
    path: PathBuf,
    at: u64,
    image_bytes: u64,
    hash: Context,
}

impl HashCheck {
    /// Begins with a file that has a hash.
    ///
    /// # Errors
    /// [`Error`]
    pub fn begin(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        let file = disk.open(path, Open::Read).and_then(compressed::read).map_err(io("open", path))?;
        let bytes = file.len().map_err(io("stat", path))?;
        let Some(image_bytes) = bytes.checked_sub(HASH_BYTES as u64) else {
            return Err(Error::corrupt(path, format!("{bytes} bytes are no snapshot")));
        };
        Ok(Self { file, path: path.to_owned(), at: 0, image_bytes, hash: Context::new(&SHA256) })
    }

    /// Reads on; whether that was all of it.
    ///
    /// # Errors
    /// [`Error::Corrupt`] at the end when the hash is another.
    pub fn step(&mut self, bytes: usize) -> Result<bool, Error> {
        let left = usize::try_from(self.image_bytes - self.at).unwrap_or(usize::MAX);
        let mut buffer = vec![0; bytes.min(left).max(HASH_BYTES)];
        let read = self.file.read_at(self.at, &mut buffer).map_err(io("read", &self.path))?;
        if left > 0 {
            let image = &buffer[..read.min(left)];
            if image.is_empty() {
                return Err(Error::corrupt(&self.path, "it ends too early"));
            }
            self.hash.update(image);
            self.at += image.len() as u64;
            return Ok(false);
        }
        let found = end_hash(self.hash.clone());
        if buffer[..read] != found {
            return Err(Error::corrupt(&self.path, "the SHA-256 does not match"));
        }
        Ok(true)
    }
}
