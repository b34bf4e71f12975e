//! The flusher's compaction job: drops compacted versions from the key index, a few slices per round.

use std::time::Duration;

use super::Context;
use crate::state::Store;

/// Keys visited per slice. Bounds how long the store is locked.
const SLICE_KEYS: usize = 512;
const SLICES_PER_ROUND: usize = 64;
/// The delay before a compaction that waits for a hash or an export is tried again.
const HELD_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Compaction {
    /// The start of the running compaction, including the wait for its hash.
    running_since: Option<Duration>,
    paused_until: Duration,
    dropped_since_pause: usize,
    /// A compaction that the previous process may have left unfinished.
    unfinished_revision: Option<i64>,
    /// The store's generation when the last compaction finished.
    generation: u64,
}

impl Compaction {
    pub(crate) fn new(store: &Store) -> Self {
        Self {
            running_since: None,
            paused_until: Duration::ZERO,
            dropped_since_pause: 0,
            unfinished_revision: Some(store.compact_revision()),
            generation: store.generation(),
        }
    }

    /// Drops some compacted versions. Returns the delay before the next call if there are more.
    pub(crate) fn step(&mut self, context: &Context) -> Option<Duration> {
        let Context { shared, live, .. } = context;
        // An installed snapshot may come from the middle of a compaction.
        let generation = live.store.generation();
        let revision = live.store.compact_revision();
        if *shared.compacted.borrow() >= revision && (generation == self.generation || revision == 0) {
            return None;
        }
        let now = live.clock.now();
        let started = *self.running_since.get_or_insert(now);
        if now < self.paused_until {
            return Some(self.paused_until - now);
        }
        let keys_max = shared.pauses.map_or(SLICE_KEYS, |pauses| pauses.revisions.clamp(1, SLICE_KEYS));
        for _ in 0..SLICES_PER_ROUND {
            let slice_start = live.clock.now();
            let slice = live.store.compact_slice(revision, keys_max);
            if slice.is_held {
                return Some(HELD_INTERVAL);
            }
            live.record_compaction_step(slice_start, slice.dropped);
            if slice.dropped > 0 && self.unfinished_revision.take() == Some(revision) {
                live.compactions.resume(revision);
            }
            shared.compacted.send_if_modified(|reached| {
                let previous = std::mem::replace(reached, slice.completed_revision.max(*reached));
                previous != *reached
            });
            if slice.done {
                live.record_compaction(started);
                self.running_since = None;
                self.unfinished_revision = None;
                self.generation = generation;
                return None;
            }
            self.dropped_since_pause += slice.dropped;
            if let Some(pauses) = shared.pauses.filter(|pauses| self.dropped_since_pause >= pauses.revisions) {
                self.dropped_since_pause = 0;
                self.paused_until = live.clock.now() + pauses.time;
                return Some(pauses.time);
            }
        }
        Some(Duration::ZERO)
    }
}
