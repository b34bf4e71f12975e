//! How a new cluster begins, and a member that is alone elects itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Node, POLL_INTERVAL, read_index, transport};
use crate::persist::raft_types;
use crate::proto::peer::ConfirmRequest;

/// How long the members of a new cluster leave it to the one with the smallest id to begin.
const GRACE_ELECTION_TIMEOUTS: u32 = 1;

impl Node {
    /// Nobody else votes: there is nothing to wait for. The log's membership counts, as nothing may be applied yet.
    async fn elect_if_sole_voter(&self) -> Result<(), openraft::errors::Fatal<raft_types::TypeConfig>> {
        let me = BTreeSet::from([self.identity.member_id]);
        let is_sole_voter = self.raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            membership.voter_ids().next().is_some() && read_index::is_quorum(membership, &me)
        });
        if is_sole_voter.await? { self.raft.trigger().elect(false).await } else { Ok(()) }
    }

    /// Gets a new cluster going, or a member that is alone. In a new cluster the member with the smallest id begins, as
    /// soon as a quorum is there, so that the members do not vote against each other; if it is not there, the others do not
    /// wait for it for ever.
    pub(super) async fn initialize(self: Arc<Self>) {
        let me = self.identity.member_id;
        let initialized = match self.raft.is_initialized().await {
            Ok(initialized) => initialized,
            // Whoever waits for the node's end is told why.
            Err(error) => return tracing::error!(%error, "raft stopped during startup"),
        };
        if initialized {
            if let Err(error) = self.elect_if_sole_voter().await {
                tracing::error!(%error, "raft stopped during startup");
            }
            return;
        }
        let members = &self.options.initial_members;
        if members.is_empty() {
            // It joins: the leader will find it.
            return;
        }
        // Held, for no membership has them yet.
        let others: Vec<_> =
            members.iter().filter(|(id, _)| **id != me).map(|(&id, info)| self.peers.get_or_add(id, info)).collect();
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
        match self.raft.initialize(members.clone()).await {
            Ok(()) => {}
            // A leader was quicker, and what it says counts.
            Err(openraft::errors::RaftError::APIError(error)) => {
                tracing::debug!(%error, "the cluster is already initialized")
            }
            Err(error) => tracing::error!(%error, "raft stopped during startup"),
        }
    }
}

/// How many members of the new cluster are there, this one included.
async fn count_reachable(others: &[Arc<transport::Peer>]) -> usize {
    let mut reachable = 1;
    for peer in others {
        let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
        reachable += usize::from(peer.call_control(POLL_INTERVAL * 50, &request).await.is_ok());
    }
    reachable
}
