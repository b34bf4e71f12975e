//! openraft's state machine: passes committed entries to the applier, and builds and installs
//! snapshots. An expensive entry is applied on a dedicated thread, and later entries wait for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use super::applier::Applier;
use crate::base::{memory_budget, mmap};
use crate::persist::checkpoint::Checkpoint;
use crate::persist::flush_policy;
use crate::persist::raft_types::{LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::persist::snapshot::{Snapshot, SnapshotBuilder, SnapshotFile, Snapshots};
use crate::proto::Record;
use crate::state::Command;

/// An entry with more work than this (see `Store::estimate_cost`) takes several milliseconds, and
/// is applied off the thread that sends heartbeats.
const INLINE_WORK_MAX: u64 = 5000;
/// Replaces `INLINE_WORK_MAX` under memory pressure, when each key may need a disk read.
const COLD_INLINE_WORK_MAX: u64 = 100;

/// Polling interval while apply is stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum polls per entry. The entry is then applied regardless, because it may be the compaction
/// that frees memory.
const STALL_POLLS_MAX: u32 = 20;

/// The state machine that openraft drives.
pub struct StateMachine {
    applier: Arc<Applier>,
    snapshots: Snapshots,
    checkpoint: Checkpoint,
    /// The write stall limit, from `Options::history_bytes`.
    history_bytes: Option<usize>,
}

impl StateMachine {
    /// Creates a state machine without backpressure.
    pub fn new(applier: Arc<Applier>, snapshots: Snapshots, checkpoint: Checkpoint) -> Self {
        Self { applier, snapshots, checkpoint, history_bytes: None }
    }

    /// Slows apply down to the checkpoint's flush rate, based on the write stall limit
    /// `history_bytes`. This is the only backpressure on a follower that is catching up.
    #[must_use]
    pub fn with_history_limit(self, history_bytes: Option<usize>) -> Self {
        Self { history_bytes, ..self }
    }

    /// Waits while unflushed history exceeds both its memory budget and twice the write stall
    /// limit. Starts the flush at half that size, so that flushing and applying overlap.
    async fn await_flush(&self) {
        let Some(history_limit) = self.history_bytes else { return };
        for _ in 0..STALL_POLLS_MAX {
            let heap_bytes = self.applier.state.store.history_heap_bytes();
            let spare_bytes = self.applier.spare_bytes.load(Ordering::Relaxed);
            let write_stall_bytes = flush_policy::write_stall_bytes(history_limit, heap_bytes, spare_bytes);
            let stall_bytes = write_stall_bytes.saturating_mul(2).max(memory_budget::APPLY_STALL_HISTORY.bytes());
            let flush_bytes = (stall_bytes / 2).max(flush_policy::HISTORY_BYTES_MIN).min(stall_bytes);
            if heap_bytes < flush_bytes || self.checkpoint.last_error().is_some() {
                return;
            }
            self.checkpoint.request_commit();
            if heap_bytes < stall_bytes {
                return;
            }
            self.applier.progress.notify_waiters();
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    async fn install(&self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let install = {
            let (snapshots, meta) = (self.snapshots.clone(), meta.clone());
            move || snapshots.install(&meta, &snapshot)
        };
        let loaded = crate::base::blocking::spawn(install).await.map_err(io::Error::other)??;
        let (revision, index) = (loaded.store.revision(), meta.last_log_id.map_or(0, |id| id.index));
        let replaced = self.applier.replace(loaded)?;
        #[cfg(feature = "simulation")]
        if let (Some(observer), Some(last)) = (self.applier.observer.get(), meta.last_log_id) {
            observer.installed(last.index, last.leader_id.term, &self.applier.state.store);
        }
        // Dropping a large state is slow, so do it in the background.
        crate::base::blocking::spawn(move || drop(replaced));
        self.checkpoint.request_commit();
        tracing::info!(applied_index = index, revision, "snapshot installed");
        self.applier.progress.notify_waiters();
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied_state = self.applier.state.applied_state.lock();
        Ok((applied_state.log_id, applied_state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.await_flush().await;
            let commands = match &entry.payload {
                EntryPayload::Normal(proposal) => {
                    Command::decode_batch(proposal.parts().2).map_err(io::Error::other)?
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
            };
            let cold_records = self.applier.state.store.paged_out_records(&commands);
            if !cold_records.is_empty() {
                // Prefetch on another thread, so that page faults block neither this thread nor
                // readers.
                self.applier.progress.notify_waiters();
                crate::base::blocking::run_on_thread("apply", move || Record::page_in(&cold_records)).await;
            }
            let work = commands
                .iter()
                .map(|command| self.applier.state.store.estimate_cost(command))
                .fold(0, u64::saturating_add);
            let work_max = if mmap::is_oversubscribed() { COLD_INLINE_WORK_MAX } else { INLINE_WORK_MAX };
            let is_cheap = work <= work_max && !self.applier.is_widely_watched(&commands);
            if is_cheap {
                self.applier.apply(entry, &commands)?;
            } else {
                // Wake the waiters of earlier entries before the slow apply.
                self.applier.progress.notify_waiters();
                let applier = self.applier.clone();
                let applied =
                    crate::base::blocking::run_on_thread("apply", move || applier.apply(entry, &commands)).await;
                applied.ok_or_else(|| io::Error::other("applying an entry panicked"))??;
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        self.applier.progress.notify_waiters();
        Ok(())
    }

    /// Offers openraft the latest finished snapshot. openraft sets `force` only at startup, if the
    /// log has been purged and there is no snapshot file.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let finished = if force { None } else { Some(self.snapshots.finished()?) };
        Some(SnapshotBuilder::new(self.applier.state.clone(), self.snapshots.clone(), finished))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder::new(self.applier.state.clone(), self.snapshots.clone(), None)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let in_progress = self.applier.meter.metrics.server.snapshot_apply_in_progress.clone();
        in_progress.set(1);
        let installed = self.install(meta, snapshot).await;
        in_progress.set(0);
        installed
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current())
    }
}
