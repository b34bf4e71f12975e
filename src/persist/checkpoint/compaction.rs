//! Physical compaction, run as part of a checkpoint commit. Compacted versions are dropped from the
//! store in slices, and then removed from the backend in durable steps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{COMMIT_INTERVAL, Inner, REMOVALS_KEY, Writer, memory_budget_bytes, write_buffered};
use crate::base::tunable::Tunable;
use crate::storage::backend;

/// Keys visited per compaction slice. Bounds how long the store is locked.
const COMPACT_SLICE_KEYS: usize = 512;
/// Maximum number of records removed from the backend between two flushes. Small in tests, to force
/// several steps.
pub(super) const REMOVAL_STEP_RECORDS: Tunable<usize> = Tunable::new(1 << 14, 8);
/// Size limit for one removal step. The backend reads records to remove them, and caches them until
/// it releases memory.
const REMOVAL_STEP_BYTES: u64 = 8 << 20;
/// Size limit for the record groups modified at a time. Each is in memory several times while it is
/// rewritten.
const DIRTY_GROUP_BYTES_MAX: Tunable<usize> = Tunable::new(1 << 20, 1 << 10);
/// Maximum number of slices per commit. The dropped versions are tracked in memory until they are
/// removed from the backend.
const COMPACT_SLICES_MAX: usize = 2048;
/// Maximum time that a compaction waits for its hash. The hashing thread can be starved on a busy
/// machine.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(10);

impl Writer {
    /// Returns true if compaction should wait for the compaction hash that is being computed. The
    /// hashing task requests a commit when it finishes.
    ///
    /// Compaction does not wait during shutdown, or while an alarm is active, because only dropping
    /// versions frees quota.
    pub(super) fn should_wait_for_hash(&mut self, inner: &Inner) -> bool {
        let (live, now) = (&self.live, inner.clock.now());
        live.compactions.is_hashing()
            && now.saturating_sub(*self.hash_awaited_since.get_or_insert(now)) < HASH_TIMEOUT
            && !inner.requests.lock().close
            && live.store.alarms().is_empty()
    }

    /// Compacts the store without touching the backend, whose disk may be full until the compaction
    /// runs. The backend is marked for a rebuild, so the store need not retain history for it.
    pub(super) fn compact_store_only(&mut self, inner: &Inner) {
        let compact_revision = self.live.store.compact_revision();
        if *inner.compacted.borrow() < compact_revision {
            self.needs_rebuild = true;
            self.compact(inner, compact_revision);
        }
    }

    /// Drops the versions made obsolete by `compact_revision`, which the backend has already
    /// recorded. A later compaction waits for the next commit, because the backend's durable state
    /// still includes its versions.
    pub(super) fn compact(&mut self, inner: &Inner, compact_revision: i64) {
        // Update the prefix statistics before the revisions that they count are dropped.
        self.live.writes.catch_up(&self.live.store);
        let live = &self.live;
        let call_start = live.clock.now();
        let compaction_start = *self.compacting_since.get_or_insert(call_start);
        let keys_max = inner.pauses.map_or(COMPACT_SLICE_KEYS, |pauses| pauses.revisions.clamp(1, COMPACT_SLICE_KEYS));
        let mut since_pause = 0;
        for _ in 0..COMPACT_SLICES_MAX {
            let slice_start = live.clock.now();
            let slice = self.live.store.compact_slice(compact_revision, keys_max);
            live.record_compaction_step(slice_start, slice.dropped.len());
            since_pause += slice.dropped.len();
            self.survivor_bytes += slice.released_history_bytes;
            if !slice.dropped.is_empty() && self.unfinished_compaction.take() == Some(compact_revision) {
                self.live.compactions.resume(compact_revision);
            }
            if self.reopen.is_some() && !self.needs_rebuild {
                self.dropped.extend(slice.dropped);
                self.dropped_bytes += slice.dropped_bytes;
            }
            if slice.done {
                live.record_compaction(compaction_start);
                (self.compacting_since, self.hash_awaited_since, self.unfinished_compaction) = (None, None, None);
                inner.compacted.send_replace(compact_revision);
                return;
            }
            let Some(pauses) = inner.pauses.filter(|pauses| since_pause >= pauses.revisions) else { continue };
            since_pause = 0;
            if !inner.pause(pauses.time) {
                return;
            }
            if live.since(call_start) >= COMMIT_INTERVAL {
                // Let a commit write the new revisions, then resume compacting.
                inner.requests.lock().commit_soon = true;
                return;
            }
        }
    }

    /// Removes the dropped versions from the backend. Stops early on shutdown; the next start
    /// resumes the work.
    pub(super) fn remove_dropped(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.backend.is_none() || self.dropped.is_empty() {
            return Ok(());
        }
        // Sort in descending order and remove from the end, oldest first, so that each record group
        // is rewritten once.
        self.dropped.sort_unstable_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let mean_bytes = self.dropped_bytes / self.dropped.len() as u64;
        let step_bytes = REMOVAL_STEP_BYTES.min(memory_budget_bytes());
        let step_records = (step_bytes / mean_bytes.max(1)).clamp(1, REMOVAL_STEP_RECORDS.get() as u64) as usize;
        while !self.dropped.is_empty() && !inner.requests.lock().close {
            self.maintain_image(inner);
            let backend = self.backend.as_deref_mut().ok_or(backend::Error::Failed)?;
            let remaining = self.dropped.len().saturating_sub(step_records);
            for &dropped in self.dropped[remaining..].iter().rev() {
                if self.groups.bytes() >= DIRTY_GROUP_BYTES_MAX.get() {
                    self.groups.drain_into(&mut self.batch);
                    backend.write(&self.batch)?;
                    self.batch.clear();
                }
                self.groups.remove(backend, &mut self.batch, dropped)?;
            }
            self.batch.put(&backend::meta_key(REMOVALS_KEY), &(self.removals + 1).to_le_bytes());
            write_buffered(backend, &mut self.groups, &mut self.batch)?;
            backend.flush()?;
            self.removals += 1;
            self.dropped.truncate(remaining);
            self.dropped_bytes = mean_bytes * remaining as u64;
            backend.trim_cache(step_bytes)?;
        }
        let Some(backend) = self.backend.as_deref_mut().filter(|_| self.dropped.is_empty()) else { return Ok(()) };
        backend.collect_blob_garbage()?;
        inner.size_on_disk.store(backend.size_on_disk()?, Ordering::Relaxed);
        Ok(())
    }
}
