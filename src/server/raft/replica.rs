//! [`Replica`]: the handles that all components of a node share, and the queries that need nothing
//! else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use kelson_base::proto::{etcdserverpb as pb, peer};
use kelson_store::persist::{Storage, raft_types};
use kelson_store::state::Store;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use super::applier::Applier;
use super::error::Error;
use super::log_store::LogStore;
use super::metrics::Meter;
use super::transport::{Peers, codec};
use super::{Identity, Options, POLL_INTERVAL, Raft};

/// This member's Raft instance, log, state and transport. It has no mutable state of its own: that
/// belongs in the component that maintains it.
pub(super) struct Replica {
    pub options: Options,
    pub identity: Arc<Identity>,
    pub raft: Raft,
    pub(crate) applier: Arc<Applier>,
    pub log_store: LogStore,
    pub storage: Arc<Storage>,
    pub peers: Arc<Peers>,
}

impl Replica {
    /// Returns the replicated state, for reading.
    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.applier.state.store
    }

    /// Returns the metrics recorder and its clock.
    pub(crate) fn meter(&self) -> &Meter {
        &self.applier.meter
    }

    /// Returns the election timeout, after which a silent leader is considered lost.
    pub(crate) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_ms)
    }

    /// Returns 5 s plus two election timeouts, like etcd's `ReqTimeout`.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(5000 + 2 * self.options.election_timeout_ms)
    }

    /// Returns the members: the peer URLs from the applied membership, joined with the names and
    /// client URLs that the members published.
    pub(crate) fn members(&self) -> Vec<pb::Member> {
        self.members_of(self.applier.cluster_members().membership.membership())
    }

    pub(crate) fn members_of(&self, membership: &raft_types::Membership) -> Vec<pb::Member> {
        let published: BTreeMap<u64, pb::Member> =
            self.store().members().into_iter().map(|member| (member.id, member)).collect();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let members = membership.nodes().map(|(id, info)| {
            let mut member = published.get(id).cloned().unwrap_or_default();
            member.id = *id;
            member.peer_ur_ls = info.peer_urls.clone();
            member.is_learner = !voters.contains(id) && !info.becomes_voter;
            member
        });
        members.collect()
    }

    /// Returns the IDs of the voters and learners in the applied membership, in ascending order.
    pub(crate) fn member_ids(&self) -> Vec<u64> {
        self.applier.cluster_members().membership.nodes().map(|(&id, _)| id).collect()
    }

    /// Returns the voter IDs of the applied membership.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.applier.cluster_members().membership.voter_ids().collect()
    }

    /// Returns the voters whose promotion is complete, which excludes those that a joint
    /// configuration adds.
    pub(crate) fn established_voters(&self) -> BTreeSet<u64> {
        let applied = self.applier.cluster_members();
        applied.membership.membership().get_joint_config().first().cloned().unwrap_or_default()
    }

    /// Returns true if member `id` was added as a voter, and so is promoted automatically.
    pub(crate) fn becomes_voter(&self, id: u64) -> bool {
        self.applier.cluster_members().membership.get_node(&id).is_some_and(|info| info.becomes_voter)
    }

    /// Returns true if member `id` has been removed from the cluster.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.applier.cluster_members().removed.contains(&id)
    }

    /// Returns true if member `id` has published its name in this member's history.
    pub(crate) fn has_served(&self, id: u64) -> bool {
        self.store().member(id).is_some_and(|member| !member.name.is_empty())
    }

    /// Returns the leader's last index and the match index of member `id`.
    pub(crate) fn replication_progress(&self, id: u64) -> (u64, Option<u64>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.and_then(|replication| replication.get(&id).copied().flatten());
        (metrics.last_log_index.unwrap_or(0), matched.map(|matched| matched.index))
    }

    /// Returns this member's latest vote: the candidate it voted for, or the leader it follows.
    pub(crate) fn latest_vote(&self) -> Option<peer::Ballot> {
        self.log_store.vote().as_ref().map(codec::encode_vote)
    }

    /// Waits until the entry at `index` is applied locally.
    pub(crate) async fn await_applied_index(&self, index: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_index() >= index).await
    }

    /// Waits until an entry of `term` or a later term is applied locally, which shows that a quorum
    /// follows that term's leader.
    pub(crate) async fn await_applied_term(&self, term: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_term() >= term).await
    }

    pub(crate) async fn await_applied(&self, is_reached: impl Fn() -> bool) -> Result<(), Error> {
        loop {
            let progress = self.applier.progress.notified();
            if is_reached() {
                return Ok(());
            }
            if self.applier.is_closed() {
                return Err(Error::Stopped);
            }
            progress.await;
        }
    }

    /// Waits until the connected members have applied what this member has, but for at most one
    /// heartbeat interval. This gives no guarantee, and is too costly for ordinary writes.
    pub(crate) async fn await_peers_applied(&self) {
        let (index, max_wait) =
            (self.applier.applied_index(), Duration::from_millis(self.options.heartbeat_interval_ms));
        let polls = self.peers.all().into_iter().filter(|peer| peer.is_connected()).map(|peer| async move {
            let request = peer::ReportRequest { envelope: peer.envelope(), has_flags: false };
            while peer
                .call_control(peer.response_timeout, &request)
                .await
                .is_ok_and(|report| report.applied_index < index)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        // A lagging member must not hold up the caller.
        timeout(max_wait, join_all(polls)).await.ok();
    }

    /// Requests a snapshot and a purge, even if none is due.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the node has stopped.
    pub(crate) async fn snapshot_now(&self) -> Result<(), Error> {
        if self.applier.is_closed() {
            return Err(Error::Stopped);
        }
        self.storage.snapshot_requested.notify_one();
        Ok(())
    }

    /// Returns true if this member is known to be rolled back. `Exit::failed` resolves soon
    /// after.
    pub(crate) fn is_rolled_back(&self) -> bool {
        self.peers.acks().own_rollback().is_some()
    }
}

/// Queues a request without entries, and discards its response. The request is dropped if Raft's
/// queue is full, because the leader's next message supersedes it.
pub(super) fn submit_append(raft: &Raft, request: AppendEntriesRequest<raft_types::TypeConfig>) {
    // One poll enqueues the request.
    drop(unconstrained(raft.append_entries(request)).now_or_never());
}
