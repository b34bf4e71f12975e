//! Drops what a compaction has passed: in slices from the state, and then in durable steps from the engine. Part of a round.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{INTERVAL, Inner, REMOVALS_KEY, Writer, held_bytes_max, write_out};
use crate::storage::backend;

/// Keys visited by one slice of compaction; bounds the time the state is locked.
const COMPACT_KEYS: usize = 512;
/// Records that are taken out of the engine between two flushes. Few in tests, so that these take several.
pub(super) const DROPPED_AT_ONCE: usize = if cfg!(test) { 8 } else { 1 << 14 };
/// Fewer where they would be more than this: the engine reads them to remove them, and holds them until it is relieved.
const DROPPED_BYTES_AT_ONCE: u64 = 8 << 20;
/// Bytes of their pages that are changed at a time; each is in memory several times meanwhile.
const DROPPED_PAGES_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// Slices of one round: what they drop is held in memory until it is deleted from the engine.
const COMPACT_SLICES_MAX: usize = 2048;
/// A compaction waits no longer for a hash, whose thread may get little of a busy processor.
pub(super) const HASH_PATIENCE: Duration = Duration::from_secs(10);

impl Writer {
    /// Whether a compaction is to wait for a [hash](crate::raft::compaction::Compactions::is_hashing), whose maker asks for a round
    /// afterwards. Not at an end, nor while an alarm is raised: the quota goes by what has been dropped.
    pub(super) fn awaits_hash(&mut self, inner: &Inner) -> bool {
        let (replica, now) = (&self.replica, inner.clock.now());
        replica.compactions.is_hashing()
            && now.saturating_sub(*self.hash_awaited_since.get_or_insert(now)) < HASH_PATIENCE
            && !inner.requests.lock().close
            && replica.store.alarms().is_empty()
    }

    /// Compaction without the engine, whose disk may be full for want of it: memory need not keep the past for an engine
    /// that will be brought to the state as a whole.
    pub(super) fn compact_alone(&mut self, inner: &Inner) {
        let compact_revision = self.replica.store.compact_revision();
        if *inner.compacted.borrow() < compact_revision {
            self.rebuild = true;
            self.compact(inner, compact_revision);
        }
    }

    /// Drops what this compacted revision has passed, which the engine knows of. If there is a later one by now, its turn comes
    /// with the next round: what it drops, the engine's state still has.
    pub(super) fn compact(&mut self, inner: &Inner, compact_revision: i64) {
        // Those before the applied index are there for the last time.
        self.replica.writes.follow(&self.replica.store);
        let meter = &self.replica.meter;
        let called = meter.clock.now();
        let began = *self.compacting_since.get_or_insert(called);
        let keys_max = inner.pauses.map_or(COMPACT_KEYS, |pauses| pauses.revisions.clamp(1, COMPACT_KEYS));
        let mut since_pause = 0;
        for _ in 0..COMPACT_SLICES_MAX {
            let started = meter.clock.now();
            let slice = self.replica.store.compact_slice(compact_revision, keys_max);
            meter.compaction_slice(started, slice.dropped.len());
            since_pause += slice.dropped.len();
            self.left_bytes += slice.left_bytes;
            if !slice.dropped.is_empty() && self.unfinished.take() == Some(compact_revision) {
                self.replica.compactions.resume(compact_revision);
            }
            if self.reopen.is_some() && !self.rebuild {
                self.dropped.extend(slice.dropped);
                self.dropped_bytes += slice.dropped_bytes;
            }
            if slice.done {
                meter.compaction(began);
                (self.compacting_since, self.hash_awaited_since, self.unfinished) = (None, None, None);
                inner.compacted.send_replace(compact_revision);
                return;
            }
            let Some(pauses) = inner.pauses.filter(|pauses| since_pause >= pauses.revisions) else { continue };
            since_pause = 0;
            if !inner.pause(pauses.time) {
                return;
            }
            if meter.since(called) >= INTERVAL {
                // What was written meanwhile has its turn, and then the compaction goes on.
                inner.requests.lock().hurry = true;
                return;
            }
        }
    }

    /// Takes out of the engine what compaction dropped. If the member is to end, the next start goes on with it.
    pub(super) fn remove_dropped(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.engine.is_none() || self.dropped.is_empty() {
            return Ok(());
        }
        // The oldest last, which go first; in order, so that neighbours are written once.
        self.dropped.sort_unstable_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let mean_bytes = self.dropped_bytes / self.dropped.len() as u64;
        let bytes_at_once = DROPPED_BYTES_AT_ONCE.min(held_bytes_max());
        let at_once = (bytes_at_once / mean_bytes.max(1)).clamp(1, DROPPED_AT_ONCE as u64) as usize;
        while !self.dropped.is_empty() && !inner.requests.lock().close {
            self.maintain_image(inner);
            let engine = self.engine.as_deref_mut().ok_or(backend::Error::Failed)?;
            let left = self.dropped.len().saturating_sub(at_once);
            for &dropped in self.dropped[left..].iter().rev() {
                if self.pages.bytes() >= DROPPED_PAGES_BYTES {
                    self.pages.put_into(&mut self.batch);
                    engine.write(&self.batch)?;
                    self.batch.clear();
                }
                self.pages.remove(engine, &mut self.batch, dropped)?;
            }
            self.batch.put(&backend::meta_key(REMOVALS_KEY), &(self.removals + 1).to_le_bytes());
            write_out(engine, &mut self.pages, &mut self.batch)?;
            engine.flush()?;
            self.removals += 1;
            self.dropped.truncate(left);
            self.dropped_bytes = mean_bytes * left as u64;
            engine.relieve(bytes_at_once)?;
        }
        let Some(engine) = self.engine.as_deref_mut().filter(|_| self.dropped.is_empty()) else { return Ok(()) };
        engine.tidy()?;
        inner.size_on_disk.store(engine.size_on_disk()?, Ordering::Relaxed);
        Ok(())
    }
}
