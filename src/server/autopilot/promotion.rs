//! Keeps a member that joins a cluster from looking ready before it votes. Operators
//! and Kubernetes take down the next member at that sign, which would lose the quorum.
//!
//! A promotion is complete once its final configuration is committed. A majority of the new voters
//! then has that entry, so after the loss of any minority, a survivor can win an election under it.

use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;

use super::local::{self, Local};
use crate::raft::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns true if `node` is meant to vote, but does not yet.
pub fn is_joining(node: &Node) -> bool {
    let id = node.status().member_id;
    node.becomes_voter(id) && !node.established_voters().contains(&id)
}

/// Returns true if `node` is a learner that rejects most requests, as in etcd. A spare forwards
/// them like a follower, because it may have been a voter that clients and health probes still
/// point at.
pub(crate) fn rejects_clients(node: &Node) -> bool {
    node.is_learner() && {
        let settings = &Local::of(node).settings;
        !settings.spare && !settings.self_heal
    }
}

/// Waits until a joining member has enough space to vote without raising NOSPACE.
pub async fn await_space(node: &Node) {
    node.storage().disk_space.poll();
    while node.would_raise_nospace() {
        tracing::warn!("this member is not promoted until it has more disk space, memory or quota");
        tokio::time::sleep(node.election_timeout()).await;
        node.storage().disk_space.poll();
    }
}

/// Waits until [`is_joining`] is false.
pub async fn await_promotion(node: &Node) {
    while is_joining(node) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the members for `MemberList`. If some member has `--self-heal`, a joining member is
/// listed as a learner. Otherwise it is listed as a voter, as in etcd.
pub(crate) fn listed_members(node: &Node) -> Vec<pb::Member> {
    let mut members = node.members();
    if local::is_enabled(node) && local::view(node).reports().any(|report| report.self_heal) {
        let voters = node.established_voters();
        for member in &mut members {
            member.is_learner = !voters.contains(&member.id);
        }
    }
    members
}
