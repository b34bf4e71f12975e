//! openraft's state machine: hands committed entries to the replica, and snapshots to and fro. An entry with much work is
//! applied on a thread of its own while the log waits for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use super::applier::Applier;
use crate::base::mutants::{Mutant, planted};
use crate::base::{memory_budget, mmap};
use crate::persist::checkpoint::Checkpoint;
use crate::persist::flush_policy;
use crate::persist::raft_types::{LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::persist::snapshot::{Snapshot, SnapshotBuilder, SnapshotFile, Snapshots};
use crate::proto::Record;
use crate::state::Command;

/// An entry with more work than this (see [`Store::work`]) does not run beside heartbeats: some milliseconds.
const INLINE_WORK_MAX: u64 = 5000;
/// The same where each key may have to come from a disk.
const COLD_INLINE_WORK_MAX: u64 = 100;

/// An entry waits so long where the history on the heap is twice what writes wait for, and at least its share. It is applied then whatever
/// the checkpoint has done: it may be the compaction that makes room.
const APPLY_STALL: Duration = Duration::from_millis(100);

/// The state machine that openraft drives.
pub struct StateMachine {
    applier: Arc<Applier>,
    snapshots: Snapshots,
    checkpoint: Checkpoint,
    /// As in the member's options.
    history_bytes: Option<usize>,
}

impl StateMachine {
    /// Over the shared state, the member's snapshot files and its checkpoint.
    pub fn new(applier: Arc<Applier>, snapshots: Snapshots, checkpoint: Checkpoint) -> Self {
        Self { applier, snapshots, checkpoint, history_bytes: None }
    }

    /// The same, no faster than the checkpoint takes records from the heap, where writes wait from so much history on. Nobody else holds
    /// back what a member applies that catches up.
    #[must_use]
    pub fn with_history_limit(self, history_bytes: Option<usize>) -> Self {
        Self { history_bytes, ..self }
    }

    fn is_far_ahead_of_checkpoint(&self) -> bool {
        let Some(history_limit) = self.history_bytes else { return false };
        let heap_bytes = self.applier.store.history_heap_bytes();
        let spare_bytes = self.applier.spare_bytes.load(Ordering::Relaxed);
        heap_bytes >= memory_budget::APPLY_STALL_HISTORY.bytes()
            && heap_bytes / 2 >= flush_policy::write_stall_bytes(history_limit, heap_bytes, spare_bytes)
            && self.checkpoint.last_error().is_none()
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
            observer.installed(last.index, last.leader_id.term, &self.applier.store);
        }
        // Freeing a large state takes long, and nothing waits for it.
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
        let applied_state = self.applier.applied_state.lock();
        Ok((applied_state.log_id, applied_state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            if self.is_far_ahead_of_checkpoint() {
                self.applier.progress.notify_waiters();
                self.checkpoint.request_commit();
                tokio::time::sleep(APPLY_STALL).await;
            }
            let commands = match &entry.payload {
                EntryPayload::Normal(proposal) => {
                    Command::decode_batch(proposal.parts().2).map_err(io::Error::other)?
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
            };
            let cold_records = self.applier.store.paged_out_records(&commands);
            if !cold_records.is_empty() {
                // Not while this thread, and whoever reads, waits for the disk.
                self.applier.progress.notify_waiters();
                // Without a thread this one waits for the disk itself.
                drop(crate::base::blocking::run_on_thread("apply", move || Record::page_in(&cold_records)).await);
            }
            let work =
                commands.iter().map(|command| self.applier.store.estimate_cost(command)).fold(0, u64::saturating_add);
            let work_max = if mmap::is_oversubscribed() { COLD_INLINE_WORK_MAX } else { INLINE_WORK_MAX };
            let is_cheap = work <= work_max && !self.applier.is_widely_watched(&commands);
            if is_cheap || planted(Mutant::LongWorkInPlace) {
                self.applier.apply(entry, &commands)?;
            } else {
                // Who waits for an entry before this one need not wait for it.
                self.applier.progress.notify_waiters();
                let applier = self.applier.clone();
                let applied =
                    crate::base::blocking::run_on_thread("apply", move || applier.apply(entry, &commands)).await?;
                applied.ok_or_else(|| io::Error::other("applying an entry panicked"))??;
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        self.applier.progress.notify_waiters();
        Ok(())
    }

    /// Shows openraft the newest snapshot that is finished. It insists on one at a start only, when the log was purged and
    /// there is no file.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let must_build = force || planted(Mutant::SnapshotErrorFatal);
        let finished = if must_build { None } else { Some(self.snapshots.finished()?) };
        Some(SnapshotBuilder::new(self.applier.clone(), self.snapshots.clone(), finished))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder::new(self.applier.clone(), self.snapshots.clone(), None)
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
