//! The event history since the compacted revision, read by unsynced watchers and the checkpoint.
//! Recent batches are kept in memory. Older ones are rebuilt on demand from [`BlobFile`]s.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::blob_file::BlobFile;
use super::key_index::{KeyIndex, VersionRef};
use crate::proto::Record;
use crate::state::event::{Change, ChangeKind, EventBatch, Revision, SharedBatch};
use crate::state::image_codec::{ImageReader, ImageWriter};

/// Batches per segment. With segments, growing the history never reallocates all of it under the
/// lock.
const SEGMENT_LEN: usize = 1024;

/// The most revisions whose previous records are prefetched at once while memory is oversubscribed.
const PREFETCH_REVISIONS_MAX: usize = 1000;

/// The memory used by a batch with one change, excluding its record.
const BATCH_OVERHEAD_BYTES: usize = 144;

/// The number of batches sampled to estimate memory usage.
const SAMPLED_BATCHES_MAX: usize = 256;

/// Event batches in revision order.
#[derive(Debug, Default)]
pub struct History {
    /// The flushed history, which precedes `segments`.
    blob_files: VecDeque<BlobFile>,
    /// The highest revision ever flushed.
    flushed_revision: i64,
    /// The unflushed batches. No segment is empty.
    segments: VecDeque<VecDeque<SharedBatch>>,
    /// The approximate size of `segments`.
    bytes: usize,
    /// The number of changes in `segments`.
    change_count: usize,
}

/// Bounds one read of the history. A read returns at least one batch if any is in range.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The highest revision to return.
    pub up_to: i64,
    /// The most batches to return.
    pub revisions_max: usize,
    /// A soft limit on the total record size.
    pub bytes_max: usize,
}

impl History {
    /// Creates the history of a restored store, starting at main revision `first`.
    pub fn from_blob_files(blob_files: &[BlobFile], first: i64) -> Self {
        let flushed_revision = blob_files.last().map_or(0, BlobFile::last_revision);
        let blob_files = blob_files.iter().filter(|blob_file| blob_file.last_revision() >= first).cloned().collect();
        Self { blob_files, flushed_revision, ..Self::default() }
    }

    /// Returns a copy of the flushed part of the history.
    pub fn without_batches(&self) -> Self {
        Self { blob_files: self.blob_files.clone(), flushed_revision: self.flushed_revision, ..Self::default() }
    }

    /// Writes to an index image which blob files hold history from main revision `first` on. All
    /// batches must have been flushed.
    pub fn write_to(&self, first: i64, output: &mut ImageWriter<'_>) {
        let blob_files = self.blob_files.iter().skip_while(|blob_file| blob_file.last_revision() < first);
        output.write_varint(self.flushed_revision as u64);
        output.write_varint(blob_files.clone().count() as u64);
        blob_files.for_each(|blob_file| output.write_block_id(blob_file.block()));
    }

    /// Reads the output of [`History::write_to`]. `all` holds all of the store's blob files, in
    /// order.
    pub fn read_from(all: &[BlobFile], input: &mut ImageReader<'_>) -> Option<Self> {
        let flushed_revision = input.read_varint()? as i64;
        let blob_files =
            (0..input.read_count()?).map(|_| all.get(input.read_block_id()?).cloned()).collect::<Option<_>>()?;
        Some(Self { blob_files, flushed_revision, ..Self::default() })
    }

    /// Adds the newest batch.
    pub fn push(&mut self, batch: SharedBatch) {
        self.bytes += BATCH_OVERHEAD_BYTES + batch_bytes(&batch);
        self.change_count += batch.changes.len();
        match self.segments.back_mut() {
            Some(segment) if segment.len() < SEGMENT_LEN => segment.push_back(batch),
            _ => {
                let mut segment = VecDeque::with_capacity(SEGMENT_LEN);
                segment.push_back(batch);
                self.segments.push_back(segment);
            }
        }
    }

    /// Returns the approximate size of the unflushed batches.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Estimates the memory used by the unflushed batches, excluding records shared with the index.
    /// A previous record that has been flushed is included, because only its batch keeps the heap
    /// copy alive.
    pub fn overhead_bytes(&self) -> u64 {
        let batches: usize = self.segments.iter().map(VecDeque::len).sum();
        let step = batches.div_ceil(SAMPLED_BATCHES_MAX).clamp(1, SEGMENT_LEN);
        let sampled = self.segments.iter().flat_map(|segment| segment.iter().step_by(step));
        let previous = sampled.flat_map(|batch| &batch.changes).filter_map(|change| change.previous.as_ref());
        // Check the block first, to avoid paging in a file-backed record.
        let is_history_only =
            |record: &&Record| record.block().is_none() && record.mod_revision() <= self.flushed_revision;
        let history_only_bytes: usize = previous.filter(is_history_only).map(Record::heap_bytes).sum();
        (batches * BATCH_OVERHEAD_BYTES + self.change_count * size_of::<Change>() + history_only_bytes * step) as u64
    }

    /// Returns the blob file with the first revision after `after`, unless that revision is
    /// unflushed or above `up_to`.
    pub fn blob_file_after(&self, after: i64, up_to: i64) -> Option<&BlobFile> {
        let position = self.blob_files.partition_point(|blob_file| blob_file.last_revision() <= after);
        self.blob_files.get(position).filter(|blob_file| blob_file.first_revision() <= up_to)
    }

    /// Returns the unflushed batches newer than `after`, oldest first.
    pub fn slice(&self, after: i64, limits: ReadLimits) -> Vec<SharedBatch> {
        let is_before = |segment: &VecDeque<SharedBatch>| segment.back().is_some_and(|last| last.revision <= after);
        let first = self.segments.partition_point(is_before);
        let mut batches = Vec::new();
        let mut bytes = 0;
        for segment in self.segments.range(first..) {
            let start = segment.partition_point(|batch| batch.revision <= after);
            for batch in segment.range(start..) {
                if batch.revision > limits.up_to || limits.are_reached(batches.len(), bytes) {
                    return batches;
                }
                bytes += batch_bytes(batch);
                batches.push(batch.clone());
            }
        }
        batches
    }

    /// Replaces the batches that `blob_file` holds with the file, and returns them. Ignores a file
    /// with already flushed revisions, because such a file is not history.
    pub fn install(&mut self, blob_file: &BlobFile) -> Vec<SharedBatch> {
        if blob_file.first_revision() <= self.flushed_revision {
            return Vec::new();
        }
        self.flushed_revision = blob_file.last_revision();
        self.blob_files.push_back(blob_file.clone());
        self.drop_batches(blob_file.last_revision() + 1, usize::MAX)
    }

    /// Removes and returns up to about `max` batches with `revision < before`, and all blob files
    /// that hold only such revisions.
    pub fn drop_before(&mut self, before: i64, max: usize) -> (Vec<SharedBatch>, Vec<BlobFile>) {
        let blob_files =
            std::iter::from_fn(|| self.blob_files.pop_front_if(|blob_file| blob_file.last_revision() < before))
                .collect();
        (self.drop_batches(before, max), blob_files)
    }

    fn drop_batches(&mut self, before: i64, max: usize) -> Vec<SharedBatch> {
        let mut dropped = Vec::new();
        while let Some(segment) = self.segments.front_mut() {
            let end = segment.partition_point(|batch| batch.revision < before).min(max.saturating_sub(dropped.len()));
            if end == 0 {
                break;
            }
            dropped.extend(segment.drain(..end));
            if segment.is_empty() {
                self.segments.pop_front();
            }
        }
        let bytes: usize = dropped.iter().map(|batch| BATCH_OVERHEAD_BYTES + batch_bytes(batch)).sum();
        self.bytes -= bytes;
        self.change_count -= dropped.iter().map(|batch| batch.changes.len()).sum::<usize>();
        dropped
    }
}

impl ReadLimits {
    fn are_reached(&self, revisions: usize, bytes: usize) -> bool {
        revisions > 0 && (revisions >= self.revisions_max || bytes >= self.bytes_max)
    }
}

/// Rebuilds the batches in `blob_file` that are newer than `after`, oldest first. Previous records
/// come from `index`, which has every version since the compacted revision. Without an index they
/// are omitted.
pub fn read_batches(
    blob_file: &BlobFile,
    index: Option<&KeyIndex>,
    after: i64,
    limits: ReadLimits,
) -> Vec<SharedBatch> {
    let mut batches = Vec::new();
    let mut bytes = 0;
    if let Some(index) = index
        && Record::may_be_paged_out()
    {
        let upcoming = blob_file.items(after).take_while(|item| item.revision.main <= limits.up_to);
        for item in upcoming.take(limits.revisions_max.min(PREFETCH_REVISIONS_MAX)) {
            index
                .records_needed_to_read(item.record.key(), item.revision.main - 1)
                .for_each(|record| record.prefetch());
        }
    }
    // Cache each key's latest record, because looking up an old version in the index is slow for a
    // key with very many.
    let mut latest: BTreeMap<Vec<u8>, Option<Record>> = BTreeMap::new();
    let mut items = blob_file.items(after).take_while(|item| item.revision.main <= limits.up_to).peekable();
    while let Some(revision) = items.peek().map(|item| item.revision.main) {
        if limits.are_reached(batches.len(), bytes) {
            break;
        }
        let mut changes = Vec::with_capacity(1);
        while let Some(item) = items.next_if(|item| item.revision.main == revision) {
            let previous = index.and_then(|index| {
                let key = item.record.key();
                let current = (!item.is_tombstone).then(|| item.record.clone());
                if let Some(latest) = latest.get_mut(key) {
                    return std::mem::replace(latest, current);
                }
                latest.insert(key.to_vec(), current);
                index.get(key)?.version_before(item.revision).and_then(live_record)
            });
            changes.push(Change {
                kind: if item.is_tombstone { ChangeKind::Delete } else { ChangeKind::Put },
                previous,
                record: item.record,
            });
        }
        let batch = EventBatch { revision, changes };
        bytes += batch_bytes(&batch);
        batches.push(Arc::new(batch));
    }
    batches
}

/// Rebuilds the changes of the distinct `keys` with revisions in `(after, up_to]`, oldest first.
/// `after` must not be below the compacted revision.
pub fn read_keys(index: &KeyIndex, keys: &[&[u8]], after: i64, up_to: i64) -> Vec<SharedBatch> {
    if Record::may_be_paged_out() {
        keys.iter().flat_map(|key| index.records_needed_to_read(key, up_to)).for_each(|record| record.prefetch());
    }
    let revisions = Revision { main: after + 1, sub: 0 }..Revision { main: up_to.saturating_add(1), sub: 0 };
    let (mut changes, mut versions) = (Vec::new(), Vec::new());
    for entry in keys.iter().filter_map(|key| index.get(key)) {
        entry.for_each_version_in(&revisions, |version| versions.push(version));
        let mut before = entry.version_before(revisions.start);
        while let Some(version) = versions.pop() {
            let kind = if version.is_tombstone() { ChangeKind::Delete } else { ChangeKind::Put };
            let previous = before.replace(version).and_then(live_record);
            changes.push((version.revision(), Change { kind, record: version.record().into_owned(), previous }));
        }
    }
    changes.sort_unstable_by_key(|(revision, _)| *revision);
    let mut batches = Vec::<EventBatch>::new();
    for (revision, change) in changes {
        match batches.last_mut() {
            Some(batch) if batch.revision == revision.main => batch.changes.push(change),
            _ => batches.push(EventBatch { revision: revision.main, changes: vec![change] }),
        }
    }
    batches.into_iter().map(Arc::new).collect()
}

fn live_record(version: VersionRef<'_>) -> Option<Record> {
    (!version.is_tombstone()).then(|| version.record().into_owned())
}

/// Returns the total size of a batch's records.
pub fn batch_bytes(batch: &EventBatch) -> usize {
    batch.changes.iter().map(|change| change.record.size()).sum()
}
