//! The batches since the compacted revision, oldest first: the newest in memory, older ones as [`Volume`]s, from which they are
//! made anew for whoever asks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::blob_file::BlobFile;
use super::event::{Change, ChangeKind, EventBatch, SharedBatch};
use super::image_codec::{ImageReader, ImageWriter};
use super::key_index::KeyIndex;
use crate::proto::Record;

/// Batches in one segment. Segments keep growth from ever moving the whole history under the lock.
const SEGMENT_LEN: usize = 1024;

/// Revisions whose previous records are asked of the disk together, when memory is short.
const PREFETCH_REVISIONS_MAX: usize = 1000;

/// What a batch with one change takes beside the record.
const BATCH_OVERHEAD_BYTES: usize = 144;

/// Batches that are looked at to say what all of them take.
const SAMPLED_BATCHES_MAX: usize = 256;

/// Batches in revision order.
#[derive(Debug, Default)]
pub struct History {
    /// Those before the batches in memory.
    blob_files: VecDeque<BlobFile>,
    /// The last revision that was ever put away.
    flushed_revision: i64,
    /// None is empty.
    segments: VecDeque<VecDeque<SharedBatch>>,
    /// About what they take.
    bytes: usize,
    /// Changes in them.
    change_count: usize,
}

/// How much of the history is wanted, from its oldest on; but at least one batch, when there is one.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The last revision.
    pub up_to: i64,
    /// Batches.
    pub revisions_max: usize,
    /// About so many bytes of records.
    pub bytes_max: usize,
}

impl History {
    /// That of a store which is rebuilt and lies in these volumes, from main revision `first` on.
    pub fn from_blob_files(blob_files: &[BlobFile], first: i64) -> Self {
        let flushed_revision = blob_files.last().map_or(0, BlobFile::last_revision);
        let blob_files = blob_files.iter().filter(|blob_file| blob_file.last_revision() >= first).cloned().collect();
        Self { blob_files, flushed_revision, ..Self::default() }
    }

    /// That part of it which lies in volumes.
    pub fn without_batches(&self) -> Self {
        Self { blob_files: self.blob_files.clone(), flushed_revision: self.flushed_revision, ..Self::default() }
    }

    /// Writes which of a store's volumes are history from main revision `first` on, where no batch is in memory any more.
    pub fn write_to(&self, first: i64, output: &mut ImageWriter<'_>) {
        let blob_files = self.blob_files.iter().skip_while(|blob_file| blob_file.last_revision() < first);
        output.write_varint(self.flushed_revision as u64);
        output.write_varint(blob_files.clone().count() as u64);
        blob_files.for_each(|blob_file| output.write_block_id(blob_file.block()));
    }

    /// The history of which that was written; `all` volumes of the store in their order.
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

    /// About what the batches in memory take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// About what they take without the records that the index has, too. Of a previous record that was put away since, they alone keep
    /// the copy on the heap.
    pub fn overhead_bytes(&self) -> u64 {
        let batches: usize = self.segments.iter().map(VecDeque::len).sum();
        let step = batches.div_ceil(SAMPLED_BATCHES_MAX).clamp(1, SEGMENT_LEN);
        let sampled = self.segments.iter().flat_map(|segment| segment.iter().step_by(step));
        let previous = sampled.flat_map(|batch| &batch.changes).filter_map(|change| change.previous.as_ref());
        // One in a file is not looked at.
        let is_history_only =
            |record: &&Record| record.block().is_none() && record.mod_revision() <= self.flushed_revision;
        let history_only_bytes: usize = previous.filter(is_history_only).map(Record::heap_bytes).sum();
        (batches * BATCH_OVERHEAD_BYTES + self.change_count * size_of::<Change>() + history_only_bytes * step) as u64
    }

    /// The volume that has the first revision after `after`, if it is not in memory and not after `up_to`.
    pub fn blob_file_after(&self, after: i64, up_to: i64) -> Option<&BlobFile> {
        let position = self.blob_files.partition_point(|blob_file| blob_file.last_revision() <= after);
        self.blob_files.get(position).filter(|blob_file| blob_file.first_revision() <= up_to)
    }

    /// Batches in memory that are newer than `after`, oldest first.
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

    /// Puts a volume in the place of the batches that it holds, which are given back. One with revisions that were put away
    /// before is not history, and nothing is done.
    pub fn install(&mut self, blob_file: &BlobFile) -> Vec<SharedBatch> {
        if blob_file.first_revision() <= self.flushed_revision {
            return Vec::new();
        }
        self.flushed_revision = blob_file.last_revision();
        self.blob_files.push_back(blob_file.clone());
        self.drop_batches(blob_file.last_revision() + 1, usize::MAX)
    }

    /// Takes out batches with `revision < before`, at most about `max`, and all volumes without others.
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

/// The batches of a volume that are newer than `after`, oldest first. The index, which has every version since the
/// compacted revision, says what each change replaced.
pub fn read_batches(blob_file: &BlobFile, index: &KeyIndex, after: i64, limits: ReadLimits) -> Vec<SharedBatch> {
    let mut batches = Vec::new();
    let mut bytes = 0;
    if Record::may_be_paged_out() {
        let upcoming = blob_file.items(after).take_while(|item| item.revision.main <= limits.up_to);
        for item in upcoming.take(limits.revisions_max.min(PREFETCH_REVISIONS_MAX)) {
            index
                .records_needed_to_read(item.record.key(), item.revision.main - 1)
                .for_each(|record| record.prefetch());
        }
    }
    // What each key has after the changes so far: the index finds old versions slowly where there are very many.
    let mut latest: BTreeMap<Vec<u8>, Option<Record>> = BTreeMap::new();
    let mut items = blob_file.items(after).take_while(|item| item.revision.main <= limits.up_to).peekable();
    while let Some(revision) = items.peek().map(|item| item.revision.main) {
        if limits.are_reached(batches.len(), bytes) {
            break;
        }
        let mut changes = Vec::with_capacity(1);
        while let Some(item) = items.next_if(|item| item.revision.main == revision) {
            let key = item.record.key();
            let current = (!item.is_tombstone).then(|| item.record.clone());
            let previous = if let Some(latest) = latest.get_mut(key) {
                std::mem::replace(latest, current)
            } else {
                latest.insert(key.to_vec(), current);
                let version = index.get(key).and_then(|entry| entry.version_before(item.revision));
                version.filter(|version| !version.is_tombstone()).map(|version| version.record().into_owned())
            };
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

/// Bytes of a batch's records.
pub fn batch_bytes(batch: &EventBatch) -> usize {
    batch.changes.iter().map(|change| change.record.size()).sum()
}
