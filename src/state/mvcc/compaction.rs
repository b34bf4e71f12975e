//! Physical compaction: dropping, slice by slice, what the compacted revision has put out of reach. Called by `compactor`.

use super::compaction_cursor::Current;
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
    pub reached: i64,
    /// What is no longer kept, and whether it was a tombstone; for the checkpoint to remove. In no particular order.
    pub dropped: Vec<(Revision, bool)>,
    /// Bytes of these records.
    pub dropped_bytes: u64,
    /// Bytes of the records whose history went with it; those that are current lie on the heap still.
    pub left_bytes: u64,
}

impl Store {
    /// One slice of physical compaction: looks at about `keys_max` keys and history batches and drops nothing newer than
    /// `up_to`, the compacted revision that the checkpoint knows of; `up_to` never falls.
    ///
    /// May run beside `apply`, which waits for one slice at most.
    pub fn compact_slice(&self, up_to: i64, keys_max: usize) -> CompactSlice {
        let mut pass = self.writer.lock();
        let mut garbage = Garbage::default();
        let mut data = self.data.write();
        // A watcher may start at the compacted revision itself, so the batch there stays.
        let first_kept = data.compact_revision + i64::from(planted(Mutant::CompactionOffByOne));
        let before = first_kept.min(up_to.saturating_add(1));
        let (batches, volumes) = data.history.drop_before(before, keys_max.max(1));
        let compacted = data.compact_revision;
        let target = compacted.min(up_to);
        let mut forgotten = None;
        if compacted > pass.forgotten {
            forgotten = Some(data.index.forget_reshapings(compacted));
            pass.forgotten = compacted;
        }
        if pass.current.is_none() && target > pass.reached {
            pass.current = Some(Current { at: target, from: None });
        }
        if let Some(current) = &mut pass.current {
            let at = current.at;
            current.from = data.index.compact(current.from.as_deref(), at, keys_max, &mut garbage);
            if current.from.is_none() {
                pass.reached = at;
                pass.current = None;
            }
        }
        let replacements = data.replacements;
        drop(data);
        let (reached, ended) = (pass.reached, pass.current.is_none());
        drop(pass);
        // What follows, counting and freeing, keeps nobody waiting.
        let done = ended && reached >= target && batches.len() < keys_max.max(1);
        let left_bytes = batches.iter().map(|batch| history::batch_bytes(batch) as u64).sum();
        drop((forgotten, batches, volumes));
        let mut bytes = 0;
        let mut dropped = Vec::new();
        for version in garbage.versions() {
            bytes += version.size() as u64;
            version.record().count_out();
            dropped.push((version.revision(), version.is_tombstone()));
        }
        if bytes > 0 {
            let mut data = self.data.write();
            // A state that was put here meanwhile never counted them.
            if data.replacements == replacements {
                data.sizes.history_bytes = data.sizes.history_bytes.saturating_sub(bytes);
            }
        }
        CompactSlice { done, reached, dropped, dropped_bytes: bytes, left_bytes }
    }
}
