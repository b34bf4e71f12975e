//! The store's side of flushing and garbage collection: it hands out the records that are only on
//! the heap, and accepts the files that `persist` has written.
//!
//! These methods and [`Store::compact_slice`] may run beside the writer, but not beside each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Store;
use crate::base::memory_budget;
use crate::proto::{Record, Revision};
use crate::state::mvcc::records::Records;
use crate::storage::data_file::{DataFile, tombstone_bytes_max};

/// The point up to which the files hold a store's records.
#[derive(Clone, Debug, Default)]
pub struct Flushed {
    pub(super) revision: i64,
    /// [`Records::pushed_bytes`] at `revision`.
    bytes: u64,
    /// The later versions that compaction has dropped, which the next flush omits.
    pub(super) dropped: Arc<Mutex<BTreeSet<Revision>>>,
}

/// A store's files, and the records that they lack, at one revision.
pub struct Unflushed {
    records: Records,
    flushed: Flushed,
    revision: i64,
    generation: u64,
}

impl Unflushed {
    /// Returns the existing files.
    pub fn files(&self) -> &[Arc<DataFile>] {
        self.records.files()
    }

    /// Yields the revision, tombstone flag and record of each retained version that the files lack.
    pub fn records(&self) -> impl Iterator<Item = (Revision, bool, &Record)> {
        let dropped = self.flushed.dropped.lock();
        (self.flushed.revision.max(1) + 1..=self.revision)
            .flat_map(|main| self.records.batch(main).expect("an unflushed batch is on the heap").records())
            .filter(move |(revision, ..)| !dropped.contains(revision))
    }
}

impl Store {
    /// Returns the approximate heap size of the unflushed history.
    pub fn unflushed_bytes(&self) -> usize {
        let data = self.data.read();
        (data.records.pushed_bytes() - data.flushed.bytes) as usize
    }

    /// Returns the most disk space that a flush needs if clients write nothing more, but delete every
    /// key. No file can be deleted before that flush.
    pub fn flush_bytes_max(&self) -> u64 {
        let unflushed_bytes = self.unflushed_bytes() as u64;
        let data = self.data.read();
        unflushed_bytes + tombstone_bytes_max(data.index.live_keys(), data.key_bytes)
    }

    /// Returns the data files in revision order.
    pub fn files(&self) -> Vec<Arc<DataFile>> {
        self.data.read().records.files().to_vec()
    }

    /// Captures the input of a flush.
    pub fn unflushed(&self) -> Unflushed {
        let mut data = self.data.write();
        data.records.seal();
        let (records, flushed) = (data.records.clone(), data.flushed.clone());
        Unflushed { records, flushed, revision: data.revision, generation: data.generation }
    }

    /// Completes a flush. `files` are those of `unflushed`, followed by new ones with its records.
    /// Up to `heap_bytes` of recent history stay on the heap, where it is read most often. Does
    /// nothing if the state has been replaced.
    pub fn install_flushed(&self, unflushed: &Unflushed, files: &[Arc<DataFile>], heap_bytes: u64) {
        let _writer = self.writer.lock();
        let mut data = self.data.write();
        if data.generation == unflushed.generation {
            // `unflushed` shares what this drops, so little is freed under the locks.
            let bytes = unflushed.records.pushed_bytes();
            data.flushed = Flushed { revision: unflushed.revision, bytes, dropped: Arc::default() };
            data.records.set_files(files);
            data.records.trim(bytes, heap_bytes.min(memory_budget::cache_bytes_max() as u64));
            drop(data.index.trim_key_count_log());
        }
    }

    /// Replaces the adjacent files `old` with `new`, which hold their live records. Does nothing if
    /// the state has been replaced.
    pub fn replace_files(&self, old: &[Arc<DataFile>], new: Vec<Arc<DataFile>>) {
        let mut data = self.data.write();
        let mut files = data.records.files().to_vec();
        if let Some(start) = files.iter().position(|file| Arc::ptr_eq(file, &old[0])) {
            files.splice(start..start + old.len(), new);
            data.records.set_files(&files);
        }
    }
}
