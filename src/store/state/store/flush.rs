//! The store's side of flushing and garbage collection: it hands out the records that are only on
//! the heap, and accepts the files that `persist` has written.
//!
//! These methods and [`Store::compact_slice`] may run beside the writer, but not beside each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use kelson_base::memory_budget;
use kelson_base::proto::{Record, Revision};
use parking_lot::Mutex;

use super::{Store, StoreData};
use crate::state::mvcc::records::Records;
use crate::storage::data_file::{DataFile, tombstone_bytes_max};

/// The point up to which the files hold a store's records.
#[derive(Clone, Debug, Default)]
pub struct Flushed {
    pub(super) revision: i64,
    /// [`Records::pushed_bytes`] at `revision`.
    bytes: u64,
    /// [`Records::pushed_bulk_bytes`] at `revision`.
    bulk_bytes: u64,
    /// The later versions that compaction has dropped, which the next flush omits.
    pub(super) dropped: Arc<Mutex<RevisionSet>>,
}

/// A set of revisions, in bitmaps of 64 sub-revisions, because one delete can have millions.
#[derive(Debug, Default)]
pub(super) struct RevisionSet(BTreeMap<(i64, i64), u64>);

impl RevisionSet {
    pub(crate) fn insert(&mut self, Revision { main, sub }: Revision) {
        *self.0.entry((main, sub / 64)).or_default() |= 1 << (sub % 64);
    }

    fn contains(&self, Revision { main, sub }: Revision) -> bool {
        self.0.get(&(main, sub / 64)).is_some_and(|bits| bits >> (sub % 64) & 1 == 1)
    }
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
    pub(crate) fn records(&self) -> impl Iterator<Item = (Revision, bool, Record)> {
        let dropped = self.flushed.dropped.lock();
        self.records
            .batches(self.flushed.revision + 1, self.revision)
            .flat_map(|batch| batch.records())
            .filter(move |(revision, ..)| !dropped.contains(*revision))
    }
}

impl StoreData {
    /// Returns the memory of the batches that the files lack.
    pub(crate) fn unflushed_heap_bytes(&self) -> u64 {
        self.records.pushed_bytes() - self.flushed.bytes
    }

    fn unflushed_bulk_bytes(&self) -> u64 {
        self.records.pushed_bulk_bytes() - self.flushed.bulk_bytes
    }
}

impl Store {
    /// Returns the approximate heap size of the unflushed history. Bulk deletions take almost no
    /// memory, so they count enough to start a flush, but not enough to stall writes.
    pub fn unflushed_bytes(&self) -> usize {
        let data = self.data.read();
        (data.unflushed_heap_bytes() + data.unflushed_bulk_bytes().min(memory_budget::FLUSH.bytes() as u64)) as usize
    }

    /// Returns the most disk space that a flush needs now. No file can be deleted before that flush.
    pub fn flush_bytes_max(&self) -> u64 {
        let data = self.data.read();
        data.unflushed_heap_bytes() + data.unflushed_bulk_bytes()
    }

    /// Returns the most disk space that deleting every key would add to a flush.
    pub fn future_tombstone_bytes_max(&self) -> u64 {
        let data = self.data.read();
        tombstone_bytes_max(data.index.live_keys(), data.key_bytes)
    }

    /// Returns the most disk space that the tombstones take, if they are all the history that is left.
    pub fn retained_tombstone_bytes_max(&self) -> u64 {
        let data = self.data.read();
        tombstone_bytes_max(data.index.stale_keys(), data.index.total_space().history_bytes)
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
    pub(crate) fn install_flushed(&self, unflushed: &Unflushed, files: &[Arc<DataFile>], heap_bytes: u64) {
        let _writer = self.writer.lock();
        let mut data = self.data.write();
        if data.generation == unflushed.generation {
            assert_eq!(data.flushed.revision, unflushed.flushed.revision, "only one thread flushes a store");
            assert!(starts_with(files, data.records.files()), "a flush keeps the existing files");
            assert_ordered(files, unflushed.revision);
            // `unflushed` shares what this drops, so little is freed under the locks.
            let bytes = unflushed.records.pushed_bytes();
            let bulk_bytes = unflushed.records.pushed_bulk_bytes();
            // A batch would keep its deleted keys in memory after their compaction.
            let heap_bytes = if bulk_bytes > data.flushed.bulk_bytes { 0 } else { heap_bytes };
            data.flushed = Flushed { revision: unflushed.revision, bytes, bulk_bytes, dropped: Arc::default() };
            data.records.set_files(files);
            data.records.trim(bytes, heap_bytes.min(memory_budget::cache_bytes_max() as u64));
            assert!(data.records.heap_bytes() >= data.unflushed_heap_bytes(), "unflushed batches stay on the heap");
            drop(data.index.trim_key_count_log());
        }
    }

    /// Replaces the adjacent files `old` with `new`, which hold their live records. Does nothing if
    /// the state has been replaced.
    pub fn replace_files(&self, old: &[Arc<DataFile>], new: Vec<Arc<DataFile>>) {
        let mut data = self.data.write();
        let mut files = data.records.files().to_vec();
        if let Some(start) = files.iter().position(|file| Arc::ptr_eq(file, &old[0])) {
            assert!(starts_with(&files[start..], old), "the replaced files are adjacent");
            files.splice(start..start + old.len(), new);
            assert_ordered(&files, data.flushed.revision);
            data.records.set_files(&files);
        }
    }
}

fn starts_with(files: &[Arc<DataFile>], prefix: &[Arc<DataFile>]) -> bool {
    files.iter().take(prefix.len()).map(Arc::as_ptr).eq(prefix.iter().map(Arc::as_ptr))
}

/// Keeps a list of files out of the manifest if the next start would reject it. [`Store::load`] has
/// made the same checks on the files that came from the disk or a peer.
fn assert_ordered(files: &[Arc<DataFile>], flushed_revision: i64) {
    assert!(files.is_sorted_by(|a, b| a.last_revision() < b.first_revision()), "data files do not overlap");
    let last_revision = files.last().map_or(0, |file| file.last_revision().main);
    assert!(last_revision <= flushed_revision, "data files hold only flushed revisions");
}
