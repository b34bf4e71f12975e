//! The handshake between members: a `Confirm` call whose response carries the responder's origin
//! (`transport::restore_digest`) and the acknowledgements that it knows of (`transport::acks`).
//!
//! A member makes that call to authenticate each new peer process (`peer_auth`), so it has both
//! before it acts on any message from that process. It also calls all members at startup, before
//! its first vote, and for as long as it has no leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch as channel;

use super::member_files::ORIGIN_FILE;
use super::rollback::RollbackGuard;
use crate::raft::error::Error;
use crate::raft::leadership::LeaderTracker;
use crate::raft::reads;
use crate::raft::replica::Replica;

/// Starts handshakes, and owns the signals that they raise.
pub(in crate::raft) struct Handshakes {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    rollback_guard: Arc<RollbackGuard>,
    /// Set once the startup handshakes are complete. Vote requests wait for this.
    handshakes_done: channel::Sender<bool>,
    /// Signalled by each handshake that a peer starts.
    handshake_received: tokio::sync::Notify,
}

impl Handshakes {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        tracker: &Arc<LeaderTracker>,
        rollback_guard: &Arc<RollbackGuard>,
    ) -> Self {
        Self {
            replica: replica.clone(),
            tracker: tracker.clone(),
            rollback_guard: rollback_guard.clone(),
            handshakes_done: channel::Sender::new(false),
            handshake_received: tokio::sync::Notify::new(),
        }
    }

    /// Waits until the startup handshakes are complete.
    pub(crate) async fn await_startup(&self) -> Result<(), Error> {
        self.handshakes_done.subscribe().wait_for(|is_done| *is_done).await.map(drop).map_err(|_| Error::Stopped)
    }

    /// Records that a peer has started a handshake.
    pub(crate) fn record_received(&self) {
        self.handshake_received.notify_one();
    }

    /// Performs the handshake with every member that responds in time.
    pub(crate) async fn handshake_all(&self) {
        join_all(self.replica.peers.all().iter().map(|peer| peer.handshake())).await;
        self.rollback_guard.detect_own_rollback();
    }

    /// Performs the startup handshakes, then adopts the leader's origin if this member has none.
    pub(crate) async fn run_handshakes(&self) {
        // A new member has nothing to compare, and most of a new cluster may not be up yet.
        if self.replica.log_store.vote().is_some() {
            self.handshake_all().await;
        }
        self.handshakes_done.send_replace(true);
        let mut leadership = self.tracker.watch_leadership();
        while self.replica.identity.origin.get().is_none() {
            if let Some(origin) = self.tracker.leader_peer().and_then(|leader| leader.origin()) {
                self.replica.identity.origin.get_or_init(|| origin);
                if let Some(files) = &self.replica.identity.files
                    && let Err(error) = files.write(ORIGIN_FILE, origin.to_file()).await
                {
                    tracing::warn!(%error, "cannot store the cluster's origin; the next start adopts it again");
                }
            } else if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Ends the leader's replication backoff after each handshake, so that a member that has just
    /// started gets its entries at once. Handshakes are not authenticated, so this happens at most
    /// once per heartbeat interval.
    pub(crate) async fn run_backoff_resets(&self) {
        loop {
            self.handshake_received.notified().await;
            // An empty list selects all followers.
            if self.replica.raft.trigger().reset_backoff(Vec::<u64>::new()).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.replica.options.heartbeat_interval_ms)).await;
        }
    }

    /// Returns the reason to exit, if so many members were restored from other snapshots that this
    /// member cannot form a quorum.
    pub(crate) fn origin_failure(&self) -> Option<String> {
        self.replica.identity.origin.get()?;
        let peers = self.replica.peers.all();
        let others: BTreeSet<u64> = peers.iter().filter(|peer| peer.has_other_origin()).map(|peer| peer.id).collect();
        if others.is_empty() {
            return None;
        }
        let cluster_members = self.replica.applier.cluster_members();
        let membership = cluster_members.membership.membership();
        let rest = membership.voter_ids().filter(|id| !others.contains(id)).collect();
        if reads::is_quorum(membership, &rest) {
            return None;
        }
        let me = self.replica.identity.member_id;
        let others = others.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ");
        Some(format!(
            "member {me:x} was not restored from the same snapshot as {others}, and has no quorum without them. \
             Restore every member from one file, with the same --bump-revision and --replica. The default bump \
             depends on the tool and on the backups, and each restore prints its own. If the others serve already, \
             restore only this member from their file, or remove it from the cluster (etcdctl member remove {me:x}) \
             and add it again without data"
        ))
    }
}
