//! [`LiveState`]: the in-memory state that `persist` copies to disk. The Raft layer's applier
//! writes it; the flusher and backups read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::metrics::Metrics;
use parking_lot::Mutex;

use super::applied_state::AppliedState;
use super::compaction_hash::CompactionHashes;
use crate::state::Store;

/// A running member's store, together with its position in the Raft log.
pub struct LiveState {
    /// The replicated state; apply is its only writer.
    pub store: Arc<Store>,
    /// Locked while an entry is applied, so a holder sees a store that matches the applied index.
    /// An entry can take a long time: do not lock this on a runtime thread.
    pub applied_state: Mutex<AppliedState>,
    /// Lock-free copy of the last applied index.
    pub applied_index: AtomicU64,
    /// Recent compactions, for their hashes.
    pub compactions: CompactionHashes,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
    /// The member's time source.
    pub clock: Clock,
}

impl LiveState {
    /// Wraps a store that was recovered up to `applied_state`.
    pub fn new(store: Arc<Store>, applied_state: AppliedState, metrics: Arc<Metrics>, clock: Clock) -> Self {
        Self {
            applied_index: AtomicU64::new(applied_state.log_id.map_or(0, |id| id.index)),
            applied_state: Mutex::new(applied_state),
            compactions: CompactionHashes::default(),
            store,
            metrics,
            clock,
        }
    }

    /// Returns the index of the last applied entry. Never blocks.
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }

    /// Returns the size of the records that a snapshot would hold.
    pub fn record_bytes(&self) -> u64 {
        let sizes = self.store.sizes();
        sizes.live_bytes + sizes.history_bytes
    }

    /// Returns the time elapsed since `started`.
    pub(crate) fn since(&self, started: Duration) -> Duration {
        self.clock.now().saturating_sub(started)
    }

    /// Records one compaction step, which locked the key index and dropped `dropped` revisions.
    pub(super) fn record_compaction_step(&self, started: Duration, dropped: usize) {
        let (mvcc, milliseconds) = (&self.metrics.mvcc, self.since(started).as_secs_f64() * 1e3);
        mvcc.db_compaction_pause_milliseconds.observe(milliseconds);
        mvcc.index_compaction_pause_milliseconds.observe(milliseconds);
        mvcc.db_compaction_keys.inc_by(dropped as u64);
    }

    /// Records a finished compaction.
    pub(super) fn record_compaction(&self, started: Duration) {
        let mvcc = &self.metrics.mvcc;
        mvcc.db_compaction_total_milliseconds.observe(self.since(started).as_secs_f64() * 1e3);
        mvcc.db_compaction_last.set(i64::try_from(self.clock.unix_millis() / 1000).unwrap_or(i64::MAX));
    }
}
