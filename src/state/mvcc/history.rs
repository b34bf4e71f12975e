//! The batches since the compacted revision, oldest first: the newest in memory, older ones as [`Volume`]s, from which they are
//! made anew for whoever asks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::blob_file::Volume;
use super::event::{Change, ChangeKind, EventBatch, SharedBatch};
use super::image_codec::{Input, Output};
use super::key_index::KeyIndex;
use crate::proto::Record;

/// Batches in one segment. Segments keep growth from ever moving the whole history under the lock.
const SEGMENT: usize = 1024;

/// Revisions whose previous records are asked of the disk together, when memory is short.
const CALLED_AHEAD_MAX: usize = 1000;

/// What a batch with one change takes beside the record.
const BATCH_BYTES: usize = 144;

/// Batches that are looked at to say what all of them take.
const MEASURED_BATCHES_MAX: usize = 256;

/// Batches in revision order.
#[derive(Debug, Default)]
pub struct History {
    /// Those before the batches in memory.
    volumes: VecDeque<Volume>,
    /// The last revision that was ever put away.
    settled: i64,
    /// None is empty.
    segments: VecDeque<VecDeque<SharedBatch>>,
    /// About what they take.
    bytes: usize,
    /// Changes in them.
    changes: usize,
}

/// How much of the history is wanted, from its oldest on; but at least one batch, when there is one.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The last revision.
    pub up_to: i64,
    /// Batches.
    pub revisions_max: usize,
    /// About so many bytes of records.
    pub bytes_max: usize,
}

impl History {
    /// That of a store which is rebuilt and lies in these volumes, from main revision `first` on.
    pub fn of(volumes: &[Volume], first: i64) -> Self {
        let settled = volumes.last().map_or(0, Volume::last);
        let volumes = volumes.iter().filter(|volume| volume.last() >= first).cloned().collect();
        Self { volumes, settled, ..Self::default() }
    }

    /// That part of it which lies in volumes.
    pub fn without_batches(&self) -> Self {
        Self { volumes: self.volumes.clone(), settled: self.settled, ..Self::default() }
    }

    /// Writes which of a store's volumes are history from main revision `first` on, where no batch is in memory any more.
    pub fn write_to(&self, first: i64, output: &mut Output<'_>) {
        let volumes = self.volumes.iter().skip_while(|volume| volume.last() < first);
        output.number(self.settled as u64);
        output.number(volumes.clone().count() as u64);
        volumes.for_each(|volume| output.block(volume.block()));
    }

    /// The history of which that was written; `all` volumes of the store in their order.
    pub fn read_from(all: &[Volume], input: &mut Input<'_>) -> Option<Self> {
        let settled = input.number()? as i64;
        let volumes = (0..input.count()?).map(|_| all.get(input.block()?).cloned()).collect::<Option<_>>()?;
        Some(Self { volumes, settled, ..Self::default() })
    }

    /// Adds the newest batch.
    pub fn push(&mut self, batch: SharedBatch) {
        self.bytes += BATCH_BYTES + batch_bytes(&batch);
        self.changes += batch.changes.len();
        match self.segments.back_mut() {
            Some(segment) if segment.len() < SEGMENT => segment.push_back(batch),
            _ => {
                let mut segment = VecDeque::with_capacity(SEGMENT);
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
    pub fn batch_bytes(&self) -> u64 {
        let batches: usize = self.segments.iter().map(VecDeque::len).sum();
        let step = batches.div_ceil(MEASURED_BATCHES_MAX).clamp(1, SEGMENT);
        let measured = self.segments.iter().flat_map(|segment| segment.iter().step_by(step));
        let previous = measured.flat_map(|batch| &batch.changes).filter_map(|change| change.previous.as_ref());
        // One in a file is not looked at.
        let is_left = |record: &&Record| record.block().is_none() && record.mod_revision() <= self.settled;
        let left_bytes: usize = previous.filter(is_left).map(Record::heap_bytes).sum();
        (batches * BATCH_BYTES + self.changes * size_of::<Change>() + left_bytes * step) as u64
    }

    /// The volume that has the first revision after `after`, if it is not in memory and not after `up_to`.
    pub fn volume(&self, after: i64, up_to: i64) -> Option<&Volume> {
        let at = self.volumes.partition_point(|volume| volume.last() <= after);
        self.volumes.get(at).filter(|volume| volume.first() <= up_to)
    }

    /// Batches in memory that are newer than `after`, oldest first.
    pub fn slice(&self, after: i64, limits: Limits) -> Vec<SharedBatch> {
        let is_before = |segment: &VecDeque<SharedBatch>| segment.back().is_some_and(|last| last.revision <= after);
        let first = self.segments.partition_point(is_before);
        let mut found = Vec::new();
        let mut bytes = 0;
        for segment in self.segments.range(first..) {
            let start = segment.partition_point(|batch| batch.revision <= after);
            for batch in segment.range(start..) {
                if batch.revision > limits.up_to || limits.are_reached(found.len(), bytes) {
                    return found;
                }
                bytes += batch_bytes(batch);
                found.push(batch.clone());
            }
        }
        found
    }

    /// Puts a volume in the place of the batches that it holds, which are given back. One with revisions that were put away
    /// before is not history, and nothing is done.
    pub fn settle(&mut self, volume: &Volume) -> Vec<SharedBatch> {
        if volume.first() <= self.settled {
            return Vec::new();
        }
        self.settled = volume.last();
        self.volumes.push_back(volume.clone());
        self.drop_batches(volume.last() + 1, usize::MAX)
    }

    /// Takes out batches with `revision < before`, at most about `max`, and all volumes without others.
    pub fn drop_before(&mut self, before: i64, max: usize) -> (Vec<SharedBatch>, Vec<Volume>) {
        let volumes = std::iter::from_fn(|| self.volumes.pop_front_if(|volume| volume.last() < before)).collect();
        (self.drop_batches(before, max), volumes)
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
        let bytes: usize = dropped.iter().map(|batch| BATCH_BYTES + batch_bytes(batch)).sum();
        self.bytes -= bytes;
        self.changes -= dropped.iter().map(|batch| batch.changes.len()).sum::<usize>();
        dropped
    }
}

impl Limits {
    fn are_reached(&self, revisions: usize, bytes: usize) -> bool {
        revisions > 0 && (revisions >= self.revisions_max || bytes >= self.bytes_max)
    }
}

/// The batches of a volume that are newer than `after`, oldest first. The index, which has every version since the
/// compacted revision, says what each change replaced.
pub fn batches(volume: &Volume, index: &KeyIndex, after: i64, limits: Limits) -> Vec<SharedBatch> {
    let mut found = Vec::new();
    let mut bytes = 0;
    if Record::may_be_far() {
        let wanted = volume.items(after).take_while(|item| item.revision.main <= limits.up_to);
        for item in wanted.take(limits.revisions_max.min(CALLED_AHEAD_MAX)) {
            index.records_looked_at(item.record.key(), item.revision.main - 1).for_each(|record| record.call_for());
        }
    }
    // What each key has after the changes so far: the index finds old versions slowly where there are very many.
    let mut latest: BTreeMap<Vec<u8>, Option<Record>> = BTreeMap::new();
    let mut items = volume.items(after).take_while(|item| item.revision.main <= limits.up_to).peekable();
    while let Some(revision) = items.peek().map(|item| item.revision.main) {
        if limits.are_reached(found.len(), bytes) {
            break;
        }
        let mut changes = Vec::with_capacity(1);
        while let Some(item) = items.next_if(|item| item.revision.main == revision) {
            let key = item.record.key();
            let now = (!item.is_tombstone).then(|| item.record.clone());
            let previous = if let Some(latest) = latest.get_mut(key) {
                std::mem::replace(latest, now)
            } else {
                latest.insert(key.to_vec(), now);
                let version = index.get(key).and_then(|entry| entry.before(item.revision));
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
        found.push(Arc::new(batch));
    }
    found
}

/// Bytes of a batch's records.
pub fn batch_bytes(batch: &EventBatch) -> usize {
    batch.changes.iter().map(|change| change.record.size()).sum()
}
