//! Frames, encrypts and writes the blocks of one data file, for `file_builder` and for a snapshot
//! transfer. A finished file is synced, but its directory is not. Every method that returns an
//! [`io::Result`] blocks, and fails on an I/O error.

use std::io;
use std::sync::Arc;

use kelson_base::member_scope::check_cancelled;
use prost::Message;

use super::format::{Framing, KEY_FRAME};
use super::{DataFile, DataFiles, FileMeta, with_path};
use crate::storage::encryption::DataKey;
use crate::storage::fs::{self, File, OpenMode};

const WRITE_BYTES: usize = 256 << 10;

/// Writes one file from finished blocks. Dropping it leaves the file to [`DataFiles::remove_unused`].
pub(crate) struct BlockWriter {
    dir: Arc<DataFiles>,
    /// Describes the blocks written so far.
    pub(super) meta: FileMeta,
    key: Option<Arc<DataKey>>,
    /// `None` once a [`DataFile`] owns the file.
    file: Option<Arc<dyn File>>,
    offset: u64,
    buffer: Vec<u8>,
}

impl BlockWriter {
    /// Creates a file with a new number and the current key. See [`FileMeta::format`].
    pub(crate) fn create(dir: &Arc<DataFiles>, format: Option<u32>, salt: impl FnOnce(u64) -> u64) -> io::Result<Self> {
        check_cancelled()?;
        let _guard = dir.enter()?;
        let number = dir.next_number();
        let key = dir.key();
        let meta = FileMeta { number, salt: salt(number), format, ..FileMeta::default() };
        let mut buffer = meta.preamble();
        let wrapped = key.as_ref().map(|key| key.wrapped().encode_to_vec()).unwrap_or_default();
        Framing { salt: meta.salt, key: None }.encode(KEY_FRAME, &wrapped, &mut buffer);
        let path = dir.path.join(meta.name());
        let file = dir.disk.open(&path, OpenMode::Create).map_err(|error| with_path(&path, error))?;
        dir.keys.lock().insert(number, (key.as_ref().map_or(0, |key| key.id()), buffer.len() as u64));
        Ok(Self { dir: dir.clone(), meta, key, file: Some(file), offset: 0, buffer })
    }

    /// Returns the number of blocks written so far.
    pub(crate) fn blocks(&self) -> u32 {
        self.meta.blocks
    }

    /// Appends a block.
    pub(crate) fn push(&mut self, block: &[u8]) -> io::Result<()> {
        Framing { salt: self.meta.salt, key: self.key.as_deref() }.encode(self.meta.blocks, block, &mut self.buffer);
        self.meta.blocks += 1;
        self.meta.block_bytes = self.meta.block_bytes.saturating_add(block.len() as u32);
        if self.buffer.len() >= WRITE_BYTES { self.write(false) } else { Ok(()) }
    }

    fn write(&mut self, is_last: bool) -> io::Result<()> {
        let _guard = self.dir.options.write_gate.enter()?;
        let file = self.file.as_deref().expect("the file is not finished");
        let written = match self.dir.temporary {
            Some(_) => file.write_at(self.offset, &self.buffer),
            None if is_last => file.write_at(self.offset, &self.buffer).and_then(|()| file.sync_all()),
            None => fs::write_with_periodic_sync(file, self.offset, &self.buffer),
        };
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        written.map_err(|error| with_path(&self.dir.path.join(self.meta.name()), error))
    }

    /// Syncs the file, whose last block must be its block index, and opens it as `meta` describes it.
    pub(crate) fn finish(mut self, meta: FileMeta) -> io::Result<Arc<DataFile>> {
        self.write(true)?;
        let file = DataFile::open(&self.dir, FileMeta { number: self.meta.number, ..meta })?;
        file.set_committed(false);
        self.file = None;
        Ok(file)
    }
}

impl Drop for BlockWriter {
    fn drop(&mut self) {
        if self.file.is_some() {
            self.dir.unused.lock().push(self.meta);
        }
    }
}
