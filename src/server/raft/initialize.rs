//! Raft initialization: bootstraps a new cluster. Runs once, as a task started by [`Node::start`].

use std::sync::Arc;

use kelson_base::proto::peer::ConfirmRequest;

use super::{Node, POLL_INTERVAL, transport};

/// Election timeouts for which a new cluster waits for its lowest-ID member to initialize it.
const GRACE_ELECTION_TIMEOUTS: u32 = 1;

impl Node {
    /// Initializes a new cluster.
    ///
    /// To avoid split votes, the member with the lowest ID initializes a new cluster as soon as it
    /// reaches a quorum. The other members do so after a grace period, in case that member is down.
    pub(super) async fn initialize(self: Arc<Self>) {
        let me = self.replica.identity.member_id;
        let initialized = match self.replica.raft.is_initialized().await {
            Ok(initialized) => initialized,
            // `Node::failed` reports the cause.
            Err(error) => return tracing::error!(%error, "raft stopped during startup"),
        };
        if initialized {
            return;
        }
        let members = &self.replica.options.initial_members;
        if members.is_empty() {
            // This member joins an existing cluster, whose leader will contact it.
            return;
        }
        // Hold the peers, because no membership keeps them alive yet.
        let others: Vec<_> = members
            .iter()
            .filter(|(id, _)| **id != me)
            .map(|(&id, info)| self.replica.peers.get_or_add(id, info))
            .collect();
        let is_first = members.keys().next() == Some(&me);
        let grace_period = self.election_timeout() * GRACE_ELECTION_TIMEOUTS;
        let wait = tokio::time::timeout(grace_period, async {
            loop {
                let has_leader = !is_first && self.leadership().leader.is_some();
                if has_leader || is_first && count_reachable(&others).await > members.len() / 2 {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        if wait.await.is_err() {
            tracing::info!("not all members of the new cluster are reachable yet");
        }
        match self.replica.raft.initialize(members.clone()).await {
            Ok(()) => {}
            // A leader got here first, and its membership takes precedence.
            Err(openraft::errors::RaftError::APIError(error)) => {
                tracing::debug!(%error, "the cluster is already initialized")
            }
            Err(error) => tracing::error!(%error, "raft stopped during startup"),
        }
    }
}

/// Counts the reachable members of the new cluster, including this member.
async fn count_reachable(others: &[Arc<transport::Peer>]) -> usize {
    let mut reachable = 1;
    for peer in others {
        let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
        reachable += usize::from(peer.call_control(POLL_INTERVAL * 50, &request).await.is_ok());
    }
    reachable
}
