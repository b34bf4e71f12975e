//! Passes the snapshots that `peer_handler` has received to Raft, one at a time.

use std::io;
use std::sync::Arc;

use kelson_base::blocking::DeferredDrop;
use kelson_store::persist::raft_types::Vote;
use kelson_store::persist::snapshot::Snapshot;
use openraft::raft::AppendEntriesRequest;

use super::error::Error;
use super::replica::Replica;

/// Runs a read of a received snapshot on a dedicated thread.
pub(super) async fn read_on_own_thread<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    kelson_base::blocking::run_on_thread("install", read)
        .await
        .ok_or_else(|| io::Error::other("the reader thread panicked"))?
}

/// Owns the permit to load and install a received snapshot.
pub(super) struct SnapshotInstaller {
    replica: Arc<Replica>,
    /// Held while a received snapshot is loaded and installed, because each one puts a full state
    /// in memory.
    install_permit: Arc<tokio::sync::Semaphore>,
}

impl SnapshotInstaller {
    pub(crate) fn new(replica: &Arc<Replica>) -> Self {
        Self { replica: replica.clone(), install_permit: Arc::new(tokio::sync::Semaphore::new(1)) }
    }

    /// Loads a received snapshot, passes it to Raft, and returns the resulting vote.
    /// An unreadable snapshot is rejected here, because a storage error inside Raft is fatal.
    pub(crate) fn install_received(
        &self,
        snapshot: Snapshot,
        vote: Vote,
    ) -> impl Future<Output = Result<Vote, Error>> + Send + use<> {
        let (raft, applier) = (self.replica.raft.clone(), self.replica.applier.clone());
        let install_permit = self.install_permit.clone();
        async move {
            // If Raft discards the snapshot, free its state off this thread.
            let _deferred_drop = DeferredDrop::new(snapshot.snapshot.clone());
            let _permit = install_permit.acquire().await.map_err(|_| Error::Stopped)?;
            let received = Some(snapshot.snapshot.clone())
                .filter(|received| received.manifest.applied_state.index() > applier.applied_index());
            read_on_own_thread(move || received.map_or(Ok(()), |received| received.preload(&applier.state.store)))
                .await
                .map_err(|error| {
                    tracing::warn!(%error, "rejecting a peer's snapshot");
                    Error::Fatal(format!("snapshot: {error}"))
                })?;
            // The leader takes the response as an acknowledgement of the snapshot's last entry. If
            // the log has that entry, this waits until it is durable. If the log conflicts there,
            // this truncates it from there on; openraft's install would truncate acknowledged
            // entries too, before the snapshot is durable.
            let prev_log_id = snapshot.meta.last_log_id;
            let probe = AppendEntriesRequest { vote, prev_log_id, leader_commit: None, entries: Vec::new() };
            // The install itself handles a conflict or a higher vote.
            let _outcome = raft.append_entries(probe).await.map_err(|error| Error::Fatal(error.to_string()))?;
            let installed = raft.install_full_snapshot(vote, snapshot).await;
            Ok(installed.map_err(|error| Error::Fatal(error.to_string()))?.vote)
        }
    }
}
