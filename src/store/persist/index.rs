//! The on-disk index: a cache of the data files' entry blocks in sled, from which a start loads keys.
//!
//! A graceful stop writes it, and the next start reads and deletes it. A running member therefore has
//! none, and neither has one that was killed. A start uses a block only if its checksum is the one that
//! its data file lists, so a stale, foreign or corrupt index is harmless.
//!
//! ```text
//! index/blocks/    RevisionKey of a block's first entry -> the block, as in `data_file::format`
//! index.*/         an index that is being written, read or deleted
//! ```
//!
//! With encryption, each block is encrypted with the current data key, and its key as associated data.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kelson_base::proto::Revision;

use super::manifest::Manifest;
use crate::storage::data_dir::{DataDir, remove_all};
use crate::storage::data_file::{EntryBlocks, invalid};
use crate::storage::disk_space::DiskSpace;
use crate::storage::encryption::Cipher;
use crate::storage::fs::{Disk, RealDisk, parent_of};
use crate::storage::revision_key::RevisionKey;
use crate::storage::sled;

/// The size of the index. sled keeps all that it reads in memory, and a larger index would make a
/// start slower than the data files do.
const BYTES_MAX: usize = 2 << 20;
/// The longest delay of a start or a stop by a sled that hangs.
const TIMEOUT: Duration = Duration::from_secs(10);
const BLOCKS: &str = "blocks";

/// The index of one member.
#[derive(Clone)]
pub struct Index {
    dir: PathBuf,
    cipher: Option<Cipher>,
    has_failed: bool,
}

impl Index {
    /// Refers to the index in `data_dir`, which may not exist.
    pub fn new(data_dir: &DataDir) -> Self {
        Self { dir: data_dir.index_dir(), cipher: data_dir.cipher().cloned(), has_failed: false }
    }

    /// Returns true if [`Index::take`] has found an index that it could not read.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns the blocks of the index, if there is a readable one, and deletes it. Blocks.
    ///
    /// # Errors
    /// See [`Index::delete`].
    pub fn take(&mut self) -> io::Result<EntryBlocks> {
        let blocks = if self.dir.join(BLOCKS).exists() { self.read() } else { Ok(Vec::new()) };
        if let Err(error) = &blocks {
            self.has_failed = true;
            tracing::warn!(%error, "cannot read the index; reading the data files instead");
        }
        self.delete()?;
        Ok(blocks.unwrap_or_default().into())
    }

    fn read(&self) -> io::Result<Vec<(Revision, Bytes)>> {
        // sled can abort the process, and the next start must not try the same files again.
        let dir = self.dir.with_extension("reading");
        self.delete_where(|path| path != self.dir)?;
        RealDisk.rename(&self.dir, &dir)?;
        let data_key = self.cipher.as_ref().and_then(Cipher::current);
        let mut blocks = Vec::new();
        for (key, value) in sled::read(&dir.join(BLOCKS), TIMEOUT)? {
            let RevisionKey { main, sub, .. } = RevisionKey::decode(&key).ok_or_else(|| invalid("a key is invalid"))?;
            // After a change of the data key, no block decrypts.
            let block = match &data_key {
                Some(data_key) => data_key.decrypt(&key, &value),
                None => Some(value),
            };
            blocks.extend(block.map(|block| (Revision { main, sub }, block.into())));
        }
        Ok(blocks)
    }

    /// Writes the oldest entry blocks of `manifest`, if the disk has space to spare. Blocks.
    ///
    /// # Errors
    /// Fails if a data file is unreadable or sled fails. The next start deletes what is left.
    pub(crate) fn save(&self, manifest: &Manifest, disk_space: &DiskSpace) -> io::Result<()> {
        if manifest.files.is_empty() || !disk_space.can_spare(2 * BYTES_MAX as u64) {
            return Ok(());
        }
        let data_key = self.cipher.as_ref().and_then(Cipher::current);
        let blocks = manifest.files.iter().flat_map(|file| file.entry_blocks().map(move |block| (file, block)));
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (file, (number, Revision { main, sub }, _)) in blocks {
            let block = file.read_block(number)?;
            bytes += block.len();
            if bytes > BYTES_MAX {
                break;
            }
            let key = RevisionKey { main, sub, tombstone: false }.encode().to_vec();
            let value = data_key.as_ref().map_or_else(|| block.to_vec(), |data_key| data_key.encrypt(&key, &block));
            entries.push((key, value));
        }
        let dir = self.dir.with_extension("writing");
        sled::write(&dir.join(BLOCKS), entries, TIMEOUT)?;
        RealDisk.sync_dir(&dir)?;
        RealDisk.rename(&dir, &self.dir)
    }

    /// Deletes the index, and whatever an interrupted call or an earlier release has left beside it.
    ///
    /// # Errors
    /// Fails on an I/O error, because the files would keep deleted keys on the disk.
    pub fn delete(&self) -> io::Result<()> {
        self.delete_where(|_| true)
    }

    fn delete_where(&self, is_wanted: impl Fn(&Path) -> bool) -> io::Result<()> {
        let (parent, doomed) = (parent_of(&self.dir), self.dir.with_extension("deleting"));
        if !RealDisk.exists(parent)? {
            return Ok(());
        }
        let mut paths: Vec<_> = RealDisk.read_dir(parent)?.iter().map(|name| parent.join(name)).collect();
        paths.retain(|path| self.is_own(path) && is_wanted(path));
        paths.sort_by_key(|path| *path != doomed);
        for path in paths {
            // sled's threads may still create files under the old name.
            RealDisk.rename(&path, &doomed).map_err(|error| cannot_delete(&path, &error))?;
            remove_all(&RealDisk, &doomed).map_err(|error| cannot_delete(&doomed, &error))?;
        }
        Ok(())
    }

    /// Returns false for anything that no release has made, such as an operator's `index.bak`.
    fn is_own(&self, path: &Path) -> bool {
        let stage = path.extension().unwrap_or_default().to_string_lossy();
        let is_known = matches!(&*stage, "" | "reading" | "writing" | "deleting") || stage.starts_with("bad-");
        path.file_stem() == self.dir.file_name() && is_known
    }
}

fn cannot_delete(path: &Path, error: &io::Error) -> io::Error {
    let message = format!("cannot delete {}: {error}. It is only a cache: remove it, and start again", path.display());
    io::Error::new(error.kind(), message)
}
