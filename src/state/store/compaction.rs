//! Physical compaction: drops the versions and history that the compacted revision has made
//! unreachable. It works in short slices, so that it does not stall writes. Called by
//! `persist::checkpoint`, and by the backup and standby code for their own stores.

use super::Store;
use crate::state::event::Revision;
use crate::state::mvcc::compaction_cursor::CompactionPass;
use crate::state::mvcc::history;
use crate::state::mvcc::key_index::Garbage;

/// The result of one slice of physical compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactSlice {
    /// True if nothing is left to drop for the current compacted revision and `up_to`.
    pub done: bool,
    /// The main revision up to which compaction is complete. Older versions remain only if they are
    /// visible at it.
    pub completed_revision: i64,
    /// The revision and tombstone flag of each dropped version, in no particular order. The
    /// checkpoint deletes these from the backend.
    pub dropped: Vec<(Revision, bool)>,
    /// The total size of the dropped records.
    pub dropped_bytes: u64,
    /// The total size of the records in the dropped history batches. Those that are still current
    /// remain on the heap.
    pub released_history_bytes: u64,
}

impl Store {
    /// Runs one slice of physical compaction, visiting about `keys_max` keys and history batches.
    /// Drops nothing newer than `up_to`, the compacted revision known to the checkpoint, which must
    /// never decrease.
    ///
    /// May run concurrently with `apply`, which waits for at most one slice.
    pub fn compact_slice(&self, up_to: i64, keys_max: usize) -> CompactSlice {
        let mut cursor = self.writer.lock();
        let mut garbage = Garbage::default();
        let mut data = self.data.write();
        // A watcher may start at the compacted revision itself, so the batch there stays.
        let before = data.compact_revision.min(up_to.saturating_add(1));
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
        // Count and free the garbage outside the locks.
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
            // If the state was replaced in the meantime, its sizes never included these records.
            if data.generation == generation {
                data.sizes.history_bytes = data.sizes.history_bytes.saturating_sub(bytes);
            }
        }
        CompactSlice { done, completed_revision, dropped, dropped_bytes: bytes, released_history_bytes }
    }
}
