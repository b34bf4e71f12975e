//! Finds a record by its revision: in the recent event batches on the heap, or else in the data
//! files. The index holds no locations, so flushes and garbage collection never touch it.

use std::io;
use std::sync::{Arc, OnceLock};

use kelson_base::proto::{Record, RecordRef, Revision, Version};
use kelson_base::tunable::Tunable;

use crate::state::{Change, EventBatch, Previous, SharedBatch};
use crate::storage::data_file::{DataFile, PreviousRecords, tombstone_bytes_max};

/// Batches leave the heap in chunks of at most this many, and of about `CHUNK_BYTES`.
const CHUNK_BATCHES: Tunable<usize> = Tunable::small_in_simulation(1024, 4);
const CHUNK_BYTES: u64 = 512 << 10;
/// The memory used by a batch, excluding its changes.
const BATCH_OVERHEAD_BYTES: usize = 64;

/// The records of a store. A clone keeps those that exist now readable, and may see later batches.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// In revision order, without overlap. They hold every retained version that `chunks` lacks.
    files: Arc<[Arc<DataFile>]>,
    /// The batches of the latest revisions. Only a revision bump leaves a gap, between two chunks.
    chunks: Arc<Vec<Arc<Chunk>>>,
    /// The total size of all batches that were ever pushed.
    pushed_bytes: u64,
    /// The most disk space for the bulk deletions in those batches.
    pushed_bulk_bytes: u64,
    /// True if the next batch must start a chunk.
    is_sealed: bool,
}

/// The batches of consecutive revisions. The writer fills the slots while readers share the chunk.
#[derive(Debug)]
struct Chunk {
    first_revision: i64,
    /// [`Records::pushed_bytes`] before the first batch.
    start_bytes: u64,
    slots: Box<[OnceLock<SharedBatch>]>,
}

impl Records {
    /// Returns the data files in revision order.
    pub fn files(&self) -> &[Arc<DataFile>] {
        &self.files
    }

    /// Replaces the data files.
    pub(crate) fn set_files(&mut self, files: &[Arc<DataFile>]) {
        self.files = files.into();
    }

    /// Returns the total size of all batches that were ever pushed.
    pub(crate) fn pushed_bytes(&self) -> u64 {
        self.pushed_bytes
    }

    /// Returns the most disk space for all bulk deletions that were ever pushed.
    pub(crate) fn pushed_bulk_bytes(&self) -> u64 {
        self.pushed_bulk_bytes
    }

    /// Returns the approximate size of the batches on the heap.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.chunks.first().map_or(0, |first| self.pushed_bytes - first.start_bytes)
    }

    /// Adds the batch of the next revision.
    pub fn push(&mut self, batch: SharedBatch) {
        debug_assert!(!batch.is_placeholder(), "a revision has a change");
        debug_assert!(
            self.is_sealed || self.chunks.is_empty() || self.batch(batch.revision - 1).is_some(),
            "a chunk has no gap"
        );
        let is_full = |chunk: &Arc<Chunk>| {
            (batch.revision - chunk.first_revision) as usize == chunk.slots.len()
                || self.pushed_bytes - chunk.start_bytes >= CHUNK_BYTES
        };
        if self.is_sealed || self.chunks.last().is_none_or(is_full) {
            self.is_sealed = false;
            let slots = vec![OnceLock::new(); CHUNK_BATCHES.get()].into();
            let chunk = Chunk { first_revision: batch.revision, start_bytes: self.pushed_bytes, slots };
            Arc::make_mut(&mut self.chunks).push(Arc::new(chunk));
        }
        let mut overhead = BATCH_OVERHEAD_BYTES + batch.changes.len() * Change::OVERHEAD_BYTES;
        if let Some(bulk) = &batch.bulk {
            overhead += bulk.bytes();
            self.pushed_bulk_bytes += tombstone_bytes_max(bulk.count().into(), bulk.key_bytes());
        }
        self.pushed_bytes += (overhead + batch_bytes(&batch)) as u64;
        let chunk = self.chunks.last().expect("added above");
        assert!(
            chunk.slots[(batch.revision - chunk.first_revision) as usize].set(batch).is_ok(),
            "a revision is pushed once"
        );
    }

    /// Completes the newest chunk, so that later writes cannot keep [`Records::trim`] from dropping it.
    pub(crate) fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// Drops the oldest chunks while the heap holds more than `bytes_max`, but only those that were
    /// complete when [`Records::pushed_bytes`] was `flushed_bytes`.
    pub fn trim(&mut self, flushed_bytes: u64, bytes_max: u64) {
        let ends = self.chunks.iter().skip(1).map(|next| next.start_bytes).chain([self.pushed_bytes]);
        let chunks = self.chunks.iter().zip(ends);
        let kept = chunks
            .skip_while(|(chunk, end)| *end <= flushed_bytes && self.pushed_bytes - chunk.start_bytes > bytes_max);
        self.chunks = Arc::new(kept.map(|(chunk, _)| chunk.clone()).collect());
    }

    /// Returns the oldest revision on the heap, or `i64::MAX` if there is none.
    pub(crate) fn first_heap_revision(&self) -> i64 {
        self.chunks.first().map_or(i64::MAX, |chunk| chunk.first_revision)
    }

    /// Returns the batch of revision `main` if it is on the heap.
    #[inline]
    pub(crate) fn batch(&self, main: i64) -> Option<&SharedBatch> {
        let chunk = &self.chunks[self.chunks.partition_point(|chunk| chunk.first_revision <= main).checked_sub(1)?];
        chunk.slots.get((main - chunk.first_revision) as usize)?.get()
    }

    /// Returns the batches on the heap with revisions in `from..=up_to`, oldest first.
    pub(crate) fn batches(&self, from: i64, up_to: i64) -> impl Iterator<Item = &SharedBatch> {
        let first = self.chunks.partition_point(|chunk| chunk.first_revision <= from).saturating_sub(1);
        let batches = self.chunks[first..].iter().flat_map(move |chunk| {
            let earlier = (from.max(chunk.first_revision) - chunk.first_revision) as usize;
            chunk.slots.iter().skip(earlier).map_while(OnceLock::get)
        });
        batches.take_while(move |batch| batch.revision <= up_to)
    }

    /// Returns the first file with a record at or after `revision`.
    pub(crate) fn file_from(&self, revision: Revision) -> Option<&Arc<DataFile>> {
        self.files.get(self.files.partition_point(|file| file.last_revision() < revision))
    }

    /// Finds the record of a retained version. Reads no file.
    #[inline]
    pub fn locate(&self, version: Version) -> RecordRef {
        match self.batch(version.main) {
            Some(batch) => RecordRef::Loaded(batch.record(version.sub)),
            None => RecordRef::Stored(self.file_of(&version).clone(), version),
        }
    }

    /// Like [`Records::locate`], for a version that only watchers still need.
    pub(crate) fn locate_previous(&self, version: Version) -> RecordRef {
        match self.batch(version.main) {
            Some(batch) => RecordRef::Loaded(batch.record(version.sub)),
            None => RecordRef::Stored(Arc::new(PreviousRecords(self.file_of(&version).clone())), version),
        }
    }

    /// Returns a retained version as the previous record of a change.
    #[inline]
    pub(crate) fn previous(&self, version: Version) -> Previous {
        self.batch(version.main)
            .map_or(Previous::Unloaded(version), |batch| Previous::Loaded(batch.record(version.sub)))
    }

    /// Estimates the number of changes in revision `main`, within a factor of two. Reads no file.
    pub(crate) fn estimate_change_count(&self, main: i64) -> u32 {
        if let Some(batch) = self.batch(main) {
            return batch.change_count();
        }
        let is_stored = |revision| self.file_from(revision).is_some_and(|file| file.ordinal(revision).is_some());
        let mut counts = (0..u32::BITS).map(|bit| 1_u32 << bit);
        counts.find(|count| !is_stored(Revision { main, sub: (*count).into() })).unwrap_or(u32::MAX)
    }

    /// Returns the file that holds a flushed version.
    pub(crate) fn file_of(&self, version: &Version) -> &Arc<DataFile> {
        self.file_from(version.revision()).expect("a flushed version is in a file")
    }

    /// Reads the records of `versions`, which must ascend, and bypasses the block cache. Blocks.
    pub(crate) fn read_all(
        &self,
        versions: impl Iterator<Item = Version>,
    ) -> impl Iterator<Item = io::Result<(Version, Record)>> {
        let mut block = Vec::new().into_iter();
        versions.map(move |version| {
            let mut found = block.find(|(other, _)| *other == version);
            if found.is_none() && self.batch(version.main).is_none() {
                block = self.file_of(&version).read_from(version.revision())?.into_iter();
                found = block.find(|(other, _)| *other == version);
            }
            // If the file has another record, loading it reports the corruption.
            found.map_or_else(|| Ok((version, self.locate(version).load()?)), Ok)
        })
    }
}

/// Returns the total size of the records that a batch lists.
pub(crate) fn batch_bytes(batch: &EventBatch) -> usize {
    batch.changes.iter().map(|change| change.record.size()).sum()
}
