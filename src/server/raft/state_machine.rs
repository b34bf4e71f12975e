//! openraft's state machine: passes committed entries to the applier, and builds and installs
//! snapshots. An expensive entry is applied on a dedicated thread, and later entries wait for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use kelson_base::os::memory::ResidentSet;
use kelson_base::{member_scope, memory_budget};
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::flusher::Flusher;
use kelson_store::persist::raft_types::{Entry, LogId, Proposal, SnapshotMeta, StoredMembership, TypeConfig};
use kelson_store::persist::snapshot::{Snapshot, SnapshotData, Snapshots};
use kelson_store::persist::write_failures::Fault;
use kelson_store::persist::write_stall;
use kelson_store::state::Command;
use kelson_store::storage::fs;
use openraft::storage::{EntryResponder, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, LogIdOptionExt, OptionalSend};

use super::applier::Applier;
use super::log_store::LogStore;

/// An entry with more work than this (see `Store::estimate_cost`) takes several milliseconds, and
/// is applied off the thread that sends heartbeats.
const INLINE_WORK_MAX: u64 = 5000;

/// Polling interval while apply is stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum polls per entry. The entry is then applied regardless, because it may be the compaction
/// that frees memory.
const STALL_POLLS_MAX: u32 = 20;
/// Replaces [`STALL_POLLS_MAX`] while more history would not fit in memory.
const OVERFLOW_POLLS_MAX: u32 = 2000;
/// Interval between attempts to commit a received snapshot.
const INSTALL_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The state machine that openraft drives.
pub(crate) struct StateMachine {
    applier: Arc<Applier>,
    log: LogStore,
    /// The rest of the last log read. These entries are committed, so they never change.
    read_ahead: std::vec::IntoIter<Entry>,
    snapshots: Snapshots,
    flusher: Flusher,
    /// The write stall limit, from `Options::history_bytes`.
    history_bytes: Option<usize>,
}

impl StateMachine {
    /// Creates a state machine without backpressure.
    pub(crate) fn new(applier: Arc<Applier>, log: LogStore, snapshots: Snapshots, flusher: Flusher) -> Self {
        Self { applier, log, read_ahead: Vec::new().into_iter(), snapshots, flusher, history_bytes: None }
    }

    /// Slows apply down to the flusher's rate, based on the write stall limit
    /// `history_bytes`. This is the only backpressure on a follower that is catching up.
    #[must_use]
    pub(crate) fn with_history_limit(self, history_bytes: Option<usize>) -> Self {
        Self { history_bytes, ..self }
    }

    /// Applies the committed entries that the state lacks. openraft would do so itself, but
    /// it reads 64 entries at a time, whatever their size.
    pub(super) async fn replay(&mut self) -> io::Result<()> {
        let (applied, _) = self.applied_state().await?;
        let committed = self.log.read_committed().await?;
        // openraft reports a gap between the state and the log.
        if applied >= committed || applied.next_index() < self.log.purged().next_index() {
            return Ok(());
        }
        let entries = self.log.entries(applied.next_index(), committed.next_index());
        self.apply(Box::pin(entries.map_ok(|entry| (entry, None)))).await
    }

    /// Returns `entry` with its proposal, which [`LogStore`] withholds from openraft's apply queue.
    async fn load(&mut self, entry: Entry) -> io::Result<Entry> {
        if entry.payload != EntryPayload::Normal(Proposal::UNLOADED) {
            return Ok(entry);
        }
        let id = entry.log_id;
        if let Some(loaded) = self.read_ahead.find(|loaded| loaded.log_id == id) {
            return Ok(loaded);
        }
        self.read_ahead = self.log.read(id.index, self.log.committed().next_index()).await?.into_iter();
        let loaded = self.read_ahead.next().filter(|loaded| loaded.log_id == id);
        loaded.ok_or_else(|| io::Error::other(format!("the log lacks committed entry {id}")))
    }

    /// Returns the memory left before the reserve. The memory guard does not run during the replay.
    fn spare_bytes(&self) -> u64 {
        match self.applier.spare_bytes.load(Ordering::Relaxed) {
            u64::MAX if !member_scope::is_embedded() => {
                let allowed_bytes = memory_budget::limit_bytes() - memory_budget::RESERVE.bytes() as u64;
                allowed_bytes.saturating_sub(ResidentSet::current().map_or(0, |resident| resident.anon_bytes))
            }
            bytes => bytes,
        }
    }

    /// Waits while unflushed history exceeds both its memory budget and twice the write stall
    /// limit, or does not fit in memory. Wakes the flusher as soon as a flush is due.
    async fn await_flush(&self) {
        if self.applier.state.store.unflushed_bytes() < self.snapshots.dir().file_bytes()
            || self.flusher.last_error().is_some()
        {
            return;
        }
        self.flusher.wake();
        let Some(history_limit) = self.history_bytes else { return };
        for poll in 0..OVERFLOW_POLLS_MAX {
            let heap_bytes = self.applier.state.store.unflushed_bytes();
            let spare_bytes = self.spare_bytes();
            let write_stall_bytes = write_stall::write_stall_bytes(history_limit, heap_bytes, spare_bytes);
            let stall_bytes = write_stall_bytes.saturating_mul(2).max(memory_budget::APPLY_STALL_HISTORY.bytes());
            let must_wait = heap_bytes >= stall_bytes && poll < STALL_POLLS_MAX
                || heap_bytes >= write_stall::history_bytes_max(heap_bytes, spare_bytes);
            if !must_wait || self.flusher.last_error().is_some() || self.snapshots.has_stopped() {
                return;
            }
            self.stall().await;
        }
    }

    /// Lets a compaction drop its versions first if no memory is left. A member that catches up
    /// would otherwise hold more of them than the leader ever did.
    async fn await_compaction(&self) {
        for _ in 0..STALL_POLLS_MAX {
            if !self.applier.state.store.is_compaction_pending() || self.spare_bytes() > 0 {
                return;
            }
            self.flusher.wake();
            self.stall().await;
        }
    }

    async fn stall(&self) {
        self.applier.progress.notify_waiters();
        tokio::time::sleep(STALL_POLL_INTERVAL).await;
    }

    /// Commits a received snapshot. The disk may have filled up since the transfer, and openraft
    /// treats an error as fatal, so this waits for resources as the WAL does. Raft stores no entry
    /// or vote meanwhile, which the hang monitor reports.
    async fn commit_received(&self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<Option<LoadedState>> {
        let is_shortage = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull || fs::is_transient(error);
        let mut blocked = None;
        loop {
            let (snapshots, meta, snapshot) = (self.snapshots.clone(), meta.clone(), snapshot.clone());
            let install = kelson_base::blocking::spawn(move || snapshots.install(&meta, &snapshot));
            match install.await.map_err(io::Error::other)? {
                Err(error) if is_shortage(&error) && !self.snapshots.has_stopped() => {
                    blocked.get_or_insert_with(|| {
                        tracing::error!(%error, "cannot install a received snapshot yet; retrying");
                        self.snapshots.blocked_install().begin()
                    });
                    tokio::time::sleep(INSTALL_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn install(&self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let manifest = snapshot.manifest.clone();
        let replaced = match self.commit_received(meta, snapshot).await? {
            Some(loaded) => self.applier.replace(loaded)?,
            None => {
                let applier = self.applier.clone();
                let reloaded = kelson_base::blocking::run_on_thread("install", move || applier.reload(&manifest)).await;
                reloaded.ok_or_else(|| io::Error::other("loading a snapshot panicked"))??
            }
        };
        let revision = self.applier.state.store.revision();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        #[cfg(feature = "simulation")]
        if let (Some(observer), Some(last)) = (self.applier.observer.get(), meta.last_log_id) {
            observer.installed(last.index, last.leader_id.term, &self.applier.state.store);
        }
        // Dropping a large state is slow, so do it in the background.
        kelson_base::blocking::spawn(move || drop(replaced));
        self.flusher.wake();
        tracing::info!(applied_index = index, revision, "snapshot installed");
        self.applier.progress.notify_waiters();
        Ok(())
    }

    /// Waits while the history is at its limit and the disk is broken or hung. Fails on a lasting fault,
    /// because no hang monitor runs during the replay at a start.
    async fn await_writable_disk(&self) -> io::Result<()> {
        let Some(history_limit) = self.history_bytes else { return Ok(()) };
        let failures = self.flusher.failures();
        // No alarm stops the writes for a learner whose disk is full.
        let is_full_learner = || {
            self.applier.is_learner.load(Ordering::Acquire) && failures.flush_lacks_space() && self.spare_bytes() == 0
        };
        while (failures.is_blocked() || is_full_learner()) && !self.snapshots.has_stopped() {
            let heap_bytes = self.applier.state.store.unflushed_bytes();
            let spare_bytes = self.applier.spare_bytes.load(Ordering::Relaxed);
            if heap_bytes < write_stall::write_stall_bytes(history_limit, heap_bytes, spare_bytes) {
                break;
            }
            if let Some(fault) = failures.fault().filter(Fault::is_lasting) {
                return Err(io::Error::other(fault.message));
            }
            self.applier.progress.notify_waiters();
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Snapshots;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied_state = self.applier.state.applied_state.lock();
        Ok((applied_state.log_id, applied_state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.await_writable_disk().await?;
            self.await_flush().await;
            self.await_compaction().await;
            let entry = self.load(entry).await?;
            let commands = match &entry.payload {
                EntryPayload::Normal(proposal) => {
                    Command::decode_batch(proposal.parts().2).map_err(io::Error::other)?
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
            };

            let work = commands
                .iter()
                .map(|command| member_scope::critical(|| self.applier.state.store.estimate_cost(command)))
                .fold(0, u64::saturating_add);
            let is_cheap = work <= INLINE_WORK_MAX && !self.applier.is_widely_watched(&commands);
            if is_cheap {
                self.applier.apply(entry, &commands)?;
            } else {
                // Wake the waiters of earlier entries before the slow apply.
                self.applier.progress.notify_waiters();
                let applier = self.applier.clone();
                let applied =
                    kelson_base::blocking::run_on_thread("apply", move || applier.apply(entry, &commands)).await;
                applied.ok_or_else(|| io::Error::other("applying an entry panicked"))??;
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        self.applier.progress.notify_waiters();
        Ok(())
    }

    /// Offers openraft the current manifest. Recovery has ensured that a purged log has one.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Snapshots> {
        (force || self.snapshots.manifest().is_some()).then(|| self.snapshots.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Snapshots {
        self.snapshots.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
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
