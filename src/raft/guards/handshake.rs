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

use super::member_files::ORIGIN_FILE;
use crate::raft::{Node, read_index};

impl Node {
    /// Performs the handshake with every member that responds in time.
    pub(crate) async fn handshake_all(&self) {
        join_all(self.peers.all().iter().map(|peer| peer.handshake())).await;
        self.detect_own_rollback();
    }

    /// Performs the startup handshakes, then adopts the leader's origin if this member has none.
    pub(crate) async fn run_handshakes(self: Arc<Self>) {
        // A new member has nothing to compare, and most of a new cluster may not be up yet.
        if self.log_store.vote().is_some() {
            self.handshake_all().await;
        }
        self.handshakes_done.send_replace(true);
        let mut leadership = self.watch_leadership();
        while self.identity.origin.get().is_none() {
            if let Some(origin) = self.leader_peer().and_then(|leader| leader.origin()) {
                self.identity.origin.get_or_init(|| origin);
                if let Some(files) = &self.identity.files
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
    pub(crate) async fn run_backoff_resets(self: Arc<Self>) {
        loop {
            self.handshake_received.notified().await;
            // An empty list selects all followers.
            if self.raft.trigger().reset_backoff(Vec::<u64>::new()).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.options.heartbeat_interval_ms)).await;
        }
    }

    /// Returns the reason to exit, if so many members were restored from other snapshots that this
    /// member cannot form a quorum.
    pub(crate) fn origin_failure(&self) -> Option<String> {
        self.identity.origin.get()?;
        let peers = self.peers.all();
        let others: BTreeSet<u64> = peers.iter().filter(|peer| peer.has_other_origin()).map(|peer| peer.id).collect();
        if others.is_empty() {
            return None;
        }
        let cluster_members = self.applier.cluster_members();
        let membership = cluster_members.membership.membership();
        let rest = membership.voter_ids().filter(|id| !others.contains(id)).collect();
        if read_index::is_quorum(membership, &rest) {
            return None;
        }
        let me = self.identity.member_id;
        let others = others.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ");
        Some(format!(
            "member {me:x} was not restored from the same snapshot as {others}, and has no quorum without them. \
             Restore every member from one file, with the same --bump-revision and --replica. If the others serve \
             already, restore only this member from their file, or remove it from the cluster (etcdctl member remove \
             {me:x}) and add it again without data"
        ))
    }
}
