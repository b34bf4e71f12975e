//! `hasleader: true`, clientv3's `WithRequireLeader`: whoever sends it wants no answer from a member that may be cut off
//! from the cluster. By etcd's rules (`v3rpc/interceptor.go`) a call is refused at once while no leader is known, and an
//! open stream ends when there has been none for three election timeouts.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch as channel;
use tokio::time::timeout;

use crate::raft::Node;
use crate::watch::Hub;

/// How many election timeouts without a leader a stream outlives.
const GRACE_ELECTION_TIMEOUTS: u32 = 3;

/// Tells the hub and `lost` when streams that need a leader must end, and when there is a leader again; returns when the
/// node has ended.
pub async fn monitor_leader(node: Arc<Node>, hub: Arc<Hub>, leader_lost: channel::Sender<bool>) {
    let grace_period: Duration = node.election_timeout() * GRACE_ELECTION_TIMEOUTS;
    let mut leadership = node.watch_leadership();
    loop {
        if leadership.wait_for(|state| state.leader.is_none()).await.is_err() {
            return;
        }
        match timeout(grace_period, leadership.wait_for(|state| state.leader.is_some())).await {
            Ok(Ok(_)) => continue,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        tracing::warn!(?grace_period, "still no leader; closing streams that require one");
        leader_lost.send_replace(true);
        hub.leader_lost();
        if leadership.wait_for(|state| state.leader.is_some()).await.is_err() {
            return;
        }
        leader_lost.send_replace(false);
        hub.leader_found();
    }
}
