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

use crate::base::memory_budget;
use crate::persist::manifest::Manifest;
use crate::proto::Revision;
use crate::storage::backend::{self, Backend, Error, RevisionKey, WriteBatch};
use crate::storage::data_file::{DataFile, is_data_loss};

const BATCH_BYTES: usize = 1 << 20;
const USUAL_BLOCK_BYTES: usize = 4 << 10;
/// The space that the backend may take for an entry block.
const STORED_BLOCK_BYTES: u64 = 2 * USUAL_BLOCK_BYTES as u64;
/// The backend reads and writes over a hundred blocks at once, so a block with a very long key is
/// left out.
const BLOCK_BYTES_MAX: usize = 16 << 10;

/// The CRC-32 of each block in a backend, by the revision of its first entry.
pub(super) type Checksums = BTreeMap<Revision, u32>;

/// An open backend, and the checksum of each block in it.
pub struct OpenIndex {
    pub(super) backend: Box<dyn Backend>,
    pub(super) checksums: Checksums,
}

/// Visits all entry blocks in revision order, and returns their checksums.
pub(super) fn scan(backend: &dyn Backend, mut visit: impl FnMut(Revision, &[u8])) -> Result<Checksums, Error> {
    let mut checksums = Checksums::new();
    backend.scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut |key, block| {
        if let Some(RevisionKey { main, sub, .. }) = RevisionKey::decode(key) {
            checksums.insert(Revision { main, sub }, crc32fast::hash(block));
            visit(Revision { main, sub }, block);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(checksums)
}

/// Copies all entry blocks of a small backend to the heap.
///
/// # Errors
/// Fails if the backend is unreadable.
#[cfg(any(test, feature = "simulation"))]
pub fn read(backend: &dyn Backend) -> Result<Vec<(Revision, bytes::Bytes)>, Error> {
    let mut blocks = Vec::new();
    scan(backend, |first, block| blocks.push((first, block.to_vec().into())))?;
    Ok(blocks)
}

/// Returns the file, number, first revision and checksum of each block that the index should hold:
/// the oldest, which change least, up to the size of the backend's cache. Reading more takes a reopen
/// of sled for each cacheful, which costs a start far more than reading them from the data files.
fn wanted_blocks(manifest: &Manifest) -> impl Iterator<Item = (&DataFile, usize, Revision, u32)> {
    let files = manifest.files.iter().map(|file| &**file);
    let blocks = files.flat_map(|file| file.entry_blocks().map(move |(number, first, crc)| (file, number, first, crc)));
    blocks.take(memory_budget::INDEX_BACKEND.bytes() / USUAL_BLOCK_BYTES)
}

impl OpenIndex {
    /// Estimates the space that [`OpenIndex::update`] needs. It deletes obsolete blocks last.
    pub(super) fn growth_bytes_max(&self, manifest: &Manifest) -> u64 {
        let blocks = wanted_blocks(manifest);
        blocks.filter(|(_, _, first, crc)| self.checksums.get(first) != Some(crc)).count() as u64 * STORED_BLOCK_BYTES
    }

    /// Makes the backend match `manifest`. After an error, it must be opened again.
    pub(super) fn update(&mut self, manifest: &Manifest, is_cancelled: impl Fn() -> bool) -> Result<(), Error> {
        let key = |Revision { main, sub }| RevisionKey { main, sub, tombstone: false }.encode();
        let (mut obsolete, mut batch) = (std::mem::take(&mut self.checksums), WriteBatch::default());
        for (file, number, first, crc) in wanted_blocks(manifest) {
            if obsolete.get(&first) != Some(&crc) {
                match file.read_block(number) {
                    Ok(block) if block.len() > BLOCK_BYTES_MAX => batch.delete(&key(first)),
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
        self.backend.trim_cache(memory_budget::INDEX_BACKEND.bytes().min(memory_budget::cache_bytes_max()) as u64)
    }
}
