//! Drops what a compaction has passed: in slices from the state, and then in durable steps from the engine. Part of a round.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{COMMIT_INTERVAL, Inner, REMOVALS_KEY, Writer, memory_budget_bytes, write_buffered};
use crate::storage::backend;

/// Keys visited by one slice of compaction; bounds the time the state is locked.
const COMPACT_SLICE_KEYS: usize = 512;
/// Records that are taken out of the engine between two flushes. Few in tests, so that these take several.
pub(super) const REMOVAL_STEP_RECORDS: usize = if cfg!(test) { 8 } else { 1 << 14 };
/// Fewer where they would be more than this: the engine reads them to remove them, and holds them until it is relieved.
const REMOVAL_STEP_BYTES: u64 = 8 << 20;
/// Bytes of their pages that are changed at a time; each is in memory several times meanwhile.
const DIRTY_GROUP_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// Slices of one round: what they drop is held in memory until it is deleted from the engine.
const COMPACT_SLICES_MAX: usize = 2048;
/// A compaction waits no longer for a hash, whose thread may get little of a busy processor.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(10);

impl Writer {
    /// Whether a compaction is to wait for a [hash](crate::raft::compaction::Compactions::is_hashing), whose maker asks for a round
    /// afterwards. Not at an end, nor while an alarm is raised: the quota goes by what has been dropped.
    pub(super) fn should_wait_for_hash(&mut self, inner: &Inner) -> bool {
        let (applier, now) = (&self.applier, inner.clock.now());
        applier.compactions.is_hashing()
            && now.saturating_sub(*self.hash_awaited_since.get_or_insert(now)) < HASH_TIMEOUT
            && !inner.requests.lock().close
            && applier.store.alarms().is_empty()
    }

    /// Compaction without the engine, whose disk may be full for want of it: memory need not keep the past for an engine
    /// that will be brought to the state as a whole.
    pub(super) fn compact_store_only(&mut self, inner: &Inner) {
        let compact_revision = self.applier.store.compact_revision();
        if *inner.compacted.borrow() < compact_revision {
            self.needs_rebuild = true;
            self.compact(inner, compact_revision);
        }
    }

    /// Drops what this compacted revision has passed, which the engine knows of. If there is a later one by now, its turn comes
    /// with the next round: what it drops, the engine's state still has.
    pub(super) fn compact(&mut self, inner: &Inner, compact_revision: i64) {
        // Those before the applied index are there for the last time.
        self.applier.writes.catch_up(&self.applier.store);
        let meter = &self.applier.meter;
        let call_start = meter.clock.now();
        let compaction_start = *self.compacting_since.get_or_insert(call_start);
        let keys_max = inner.pauses.map_or(COMPACT_SLICE_KEYS, |pauses| pauses.revisions.clamp(1, COMPACT_SLICE_KEYS));
        let mut since_pause = 0;
        for _ in 0..COMPACT_SLICES_MAX {
            let slice_start = meter.clock.now();
            let slice = self.applier.store.compact_slice(compact_revision, keys_max);
            meter.record_compaction_step(slice_start, slice.dropped.len());
            since_pause += slice.dropped.len();
            self.survivor_bytes += slice.released_history_bytes;
            if !slice.dropped.is_empty() && self.unfinished_compaction.take() == Some(compact_revision) {
                self.applier.compactions.resume(compact_revision);
            }
            if self.reopen.is_some() && !self.needs_rebuild {
                self.dropped.extend(slice.dropped);
                self.dropped_bytes += slice.dropped_bytes;
            }
            if slice.done {
                meter.record_compaction(compaction_start);
                (self.compacting_since, self.hash_awaited_since, self.unfinished_compaction) = (None, None, None);
                inner.compacted.send_replace(compact_revision);
                return;
            }
            let Some(pauses) = inner.pauses.filter(|pauses| since_pause >= pauses.revisions) else { continue };
            since_pause = 0;
            if !inner.pause(pauses.time) {
                return;
            }
            if meter.since(call_start) >= COMMIT_INTERVAL {
                // What was written meanwhile has its turn, and then the compaction goes on.
                inner.requests.lock().commit_soon = true;
                return;
            }
        }
    }

    /// Takes out of the engine what compaction dropped. If the member is to end, the next start goes on with it.
    pub(super) fn remove_dropped(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.backend.is_none() || self.dropped.is_empty() {
            return Ok(());
        }
        // The oldest last, which go first; in order, so that neighbours are written once.
        self.dropped.sort_unstable_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let mean_bytes = self.dropped_bytes / self.dropped.len() as u64;
        let step_bytes = REMOVAL_STEP_BYTES.min(memory_budget_bytes());
        let step_records = (step_bytes / mean_bytes.max(1)).clamp(1, REMOVAL_STEP_RECORDS as u64) as usize;
        while !self.dropped.is_empty() && !inner.requests.lock().close {
            self.maintain_image(inner);
            let backend = self.backend.as_deref_mut().ok_or(backend::Error::Failed)?;
            let remaining = self.dropped.len().saturating_sub(step_records);
            for &dropped in self.dropped[remaining..].iter().rev() {
                if self.groups.bytes() >= DIRTY_GROUP_BYTES_MAX {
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
