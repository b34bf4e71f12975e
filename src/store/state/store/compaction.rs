//! Physical compaction: drops the versions that the compacted revision has made unreachable from the
//! index, and marks their records as dead. It works in short slices, so that it does not stall
//! writes. Called by `persist`, which then collects the garbage in the files.
//!
//! A slice drops a key's tombstone together with all its older versions, and a manifest records the
//! marks between two slices. A deleted key therefore cannot return at a restart, whichever of its
//! files are rewritten first.

use kelson_base::member_scope;
use parking_lot::{MutexGuard, RwLockWriteGuard};

use super::Store;
use crate::state::mvcc::compaction_cursor::CompactionPass;
use crate::state::mvcc::key_index::Garbage;

/// The result of one slice of physical compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactSlice {
    /// True if nothing is left to drop for the current compacted revision and `up_to`.
    pub done: bool,
    /// True if the rest must wait for a [scan](super::scan).
    pub is_held: bool,
    /// The main revision up to which compaction is complete. Older versions remain only if they are
    /// visible at it.
    pub(crate) completed_revision: i64,
    /// The number of dropped versions.
    pub dropped: usize,
}

impl Store {
    /// Returns true if the store has been compacted, and no slice is left to run.
    pub(crate) fn is_compaction_done(&self) -> bool {
        let completed_revision = self.writer.lock().completed_revision;
        (1..=completed_revision).contains(&self.compact_revision())
    }

    /// Runs one slice of physical compaction, visiting about `keys_max` keys.
    /// Drops nothing newer than `up_to`,  which must
    /// never decrease.
    ///
    /// May run concurrently with `apply`, which waits for at most one slice.
    pub fn compact_slice(&self, up_to: i64, keys_max: usize) -> CompactSlice {
        let mut cursor = self.writer.lock();
        let mut garbage = Garbage::default();
        let mut data = self.data.write();

        let compacted = data.compact_revision;
        let target = compacted.min(up_to);
        let mut pruned_log = None;
        if compacted > cursor.pruned_revision {
            pruned_log = Some(data.index.prune_key_count_log(compacted));
            cursor.pruned_revision = compacted;
        }
        let allowed = target.min(self.scans.compaction_limit());
        if cursor.current.is_none() && allowed > cursor.completed_revision {
            cursor.current = Some(CompactionPass { revision: allowed, next_key: None });
        }
        let is_held = cursor.current.is_none() && target > cursor.completed_revision;
        if let Some(current) = &mut cursor.current {
            let at_rev = current.revision;
            current.next_key = member_scope::critical(|| {
                data.index.compact(current.next_key.as_deref(), at_rev, keys_max, &mut garbage)
            });
            if current.next_key.is_none() {
                cursor.completed_revision = at_rev;
                cursor.current = None;
            }
        }
        let (records, flushed) = (data.records.clone(), data.flushed.clone());
        // Hand the locks to their waiters, because the next slice would usually get them first.
        RwLockWriteGuard::unlock_fair(data);
        let (completed_revision, is_pass_finished) = (cursor.completed_revision, cursor.current.is_none());
        MutexGuard::unlock_fair(cursor);
        // Count and free the garbage outside the locks.
        let done = is_pass_finished && completed_revision >= target;
        drop(pruned_log);
        let mut dropped = 0;
        for version in garbage.versions() {
            assert!(version.main <= compacted, "compaction at {compacted} keeps revision {}", version.main);
            dropped += 1;
            if version.main <= flushed.revision {
                records.file_of(&version).mark_dead(version.revision());
            } else {
                flushed.dropped.lock().insert(version.revision());
            }
        }
        CompactSlice { done, is_held, completed_revision, dropped }
    }

    /// Returns true if the index may still have versions that a compaction has made unreachable.
    pub fn is_compaction_pending(&self) -> bool {
        let completed_revision = self.writer.lock().completed_revision;
        completed_revision < self.compact_revision()
    }
}
