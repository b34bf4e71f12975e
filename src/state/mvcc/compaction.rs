//! Physical compaction: dropping, slice by slice, what the compacted revision has put out of reach. Called by `compactor`.

use super::compaction_cursor::CompactionPass;
use super::event::Revision;
use super::history;
use super::key_index::Garbage;
use super::store::Store;
use crate::base::mutants::{Mutant, planted};

/// What one slice of physical compaction did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactSlice {
    /// Nothing is left to drop for this compacted revision and this `up_to`.
    pub done: bool,
    /// Nothing older than this main revision is kept but what is current at it.
    pub completed_revision: i64,
    /// What is no longer kept, and whether it was a tombstone; for the checkpoint to remove. In no particular order.
    pub dropped: Vec<(Revision, bool)>,
    /// Bytes of these records.
    pub dropped_bytes: u64,
    /// Bytes of the records whose history went with it; those that are current lie on the heap still.
    pub released_history_bytes: u64,
}

impl Store {
    /// One slice of physical compaction: looks at about `keys_max` keys and history batches and drops nothing newer than
    /// `up_to`, the compacted revision that the checkpoint knows of; `up_to` never falls.
    ///
    /// May run beside `apply`, which waits for one slice at most.
    pub fn compact_slice(&self, up_to: i64, keys_max: usize) -> CompactSlice {
        let mut cursor = self.writer.lock();
        let mut garbage = Garbage::default();
        let mut data = self.data.write();
        // A watcher may start at the compacted revision itself, so the batch there stays.
        let first_kept = data.compact_revision + i64::from(planted(Mutant::CompactionOffByOne));
        let before = first_kept.min(up_to.saturating_add(1));
        let (batches, blob_files) = data.history.drop_before(before, keys_max.max(1));
        let compacted = data.compact_revision;
        let target = compacted.min(up_to);
        let mut pruned_log = None;
        if compacted > cursor.pruned_revision {
            pruned_log = Some(data.index.prune_key_count_log(compacted));
            cursor.pruned_revision = compacted;
        }
        if cursor.current.is_none() && target > cursor.completed_revision {
            cursor.current = Some(CompactionPass { revision: target, next_key: None });
        }
        if let Some(current) = &mut cursor.current {
            let at_rev = current.revision;
            current.next_key = data.index.compact(current.next_key.as_deref(), at_rev, keys_max, &mut garbage);
            if current.next_key.is_none() {
                cursor.completed_revision = at_rev;
                cursor.current = None;
            }
        }
        let generation = data.generation;
        drop(data);
        let (completed_revision, is_pass_finished) = (cursor.completed_revision, cursor.current.is_none());
        drop(cursor);
        // What follows, counting and freeing, keeps nobody waiting.
        let done = is_pass_finished && completed_revision >= target && batches.len() < keys_max.max(1);
        let released_history_bytes = batches.iter().map(|batch| history::batch_bytes(batch) as u64).sum();
        drop((pruned_log, batches, blob_files));
        let mut bytes = 0;
        let mut dropped = Vec::new();
        for version in garbage.versions() {
            bytes += version.size() as u64;
            version.record().mark_dead();
            dropped.push((version.revision(), version.is_tombstone()));
        }
        if bytes > 0 {
            let mut data = self.data.write();
            // A state that was put here meanwhile never counted them.
            if data.generation == generation {
                data.sizes.history_bytes = data.sizes.history_bytes.saturating_sub(bytes);
            }
        }
        CompactSlice { done, completed_revision, dropped, dropped_bytes: bytes, released_history_bytes }
    }
}
