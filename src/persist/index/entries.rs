//! The content of the index's backend.
//!
//! ```text
//! revision of a block's first entry -> an entry block, as in `storage::data_file::format`
//! meta "manifest"                   -> the applied index of the manifest that it matches:u64le
//! ```
//!
//! Entries are grouped because a backend entry has a high fixed cost. A start uses a block only if
//! its checksum is the one that its data file lists, so a stale or foreign index is harmless.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::base::memory_budget;
use crate::persist::manifest::Manifest;
use crate::proto::Revision;
use crate::storage::backend::{self, Backend, Error, RevisionKey, WriteBatch};
use crate::storage::data_file::{EntryBlocks, is_data_loss};

const BATCH_BYTES: usize = 1 << 20;
/// The space that the backend may take for an entry block: twice its usual size.
const STORED_BLOCK_BYTES: u64 = 8 << 10;

/// An open backend, and the checksum of each block in it.
pub struct OpenIndex {
    pub(super) backend: Box<dyn Backend>,
    checksums: BTreeMap<Revision, u32>,
}

/// Reads all entry blocks.
///
/// # Errors
/// Fails if the backend is unreadable.
pub fn read(backend: &dyn Backend) -> Result<EntryBlocks, Error> {
    let mut blocks = EntryBlocks::new();
    backend.scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut |key, block| {
        blocks.extend(
            RevisionKey::decode(key)
                .map(|key| (Revision { main: key.main, sub: key.sub }, Bytes::copy_from_slice(block))),
        );
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(blocks)
}

impl OpenIndex {
    /// Wraps a backend that holds `blocks`.
    pub fn new(backend: Box<dyn Backend>, blocks: &EntryBlocks) -> Self {
        Self { backend, checksums: blocks.iter().map(|(first, block)| (*first, crc32fast::hash(block))).collect() }
    }

    /// Estimates the space that [`OpenIndex::update`] needs. It deletes obsolete blocks last.
    pub(super) fn growth_bytes_max(&self, manifest: &Manifest) -> u64 {
        let blocks = manifest.files.iter().flat_map(|file| file.entry_blocks());
        blocks.filter(|(_, first, crc)| self.checksums.get(first) != Some(crc)).count() as u64 * STORED_BLOCK_BYTES
    }

    /// Makes the backend match `manifest`. After an error, it must be opened again.
    pub(super) fn update(&mut self, manifest: &Manifest, is_cancelled: impl Fn() -> bool) -> Result<(), Error> {
        let key = |Revision { main, sub }| RevisionKey { main, sub, tombstone: false }.encode();
        let (mut obsolete, mut batch) = (std::mem::take(&mut self.checksums), WriteBatch::default());
        for file in &manifest.files {
            for (number, first, crc) in file.entry_blocks() {
                if obsolete.get(&first) != Some(&crc) {
                    match file.read_block(number) {
                        Ok(block) => batch.put(&key(first), &block),
                        Err(error) if is_data_loss(&error) => {
                            file.mark_damaged();
                            continue;
                        }
                        Err(source) => return Err(Error::Io { what: "read", path: file.path(), source }),
                    }
                }
                obsolete.remove(&first);
                self.checksums.insert(first, crc);
                if batch.bytes() >= BATCH_BYTES {
                    self.write(&mut batch, &is_cancelled)?;
                }
            }
        }
        for first in obsolete.into_keys() {
            batch.delete(&key(first));
            // The backend reads each block that it deletes.
            if batch.len() >= BATCH_BYTES >> 12 {
                self.write(&mut batch, &is_cancelled)?;
            }
        }
        batch.put(&backend::meta_key("manifest"), &manifest.applied_state.index().to_le_bytes());
        self.write(&mut batch, &is_cancelled)?;
        self.backend.flush()
    }

    fn write(&mut self, batch: &mut WriteBatch, is_cancelled: &impl Fn() -> bool) -> Result<(), Error> {
        if is_cancelled() {
            return Err(Error::Ending);
        }
        self.backend.write(batch)?;
        batch.clear();
        self.backend.trim_cache(memory_budget::INDEX_BACKEND.bytes() as u64)
    }
}
