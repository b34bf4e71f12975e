//! Support for `hasleader: true` (clientv3's `WithRequireLeader`), which clients set to avoid a
//! member that may be partitioned from the cluster.
//!
//! As in etcd's `v3rpc/interceptor.go`, new calls fail while no leader is known, and open streams
//! fail after three election timeouts without one.

use std::sync::Arc;
use std::time::Duration;

use kelson_store::watch::Hub;
use tokio::sync::watch as channel;
use tokio::time::timeout;

use crate::raft::Node;

/// Number of election timeouts for which a stream survives without a leader.
const GRACE_ELECTION_TIMEOUTS: u32 = 3;

/// Notifies `hub` and `leader_lost` when the grace period expires, and again when a leader is
/// elected. Returns when the node stops.
pub(crate) async fn monitor_leader(node: Arc<Node>, hub: Arc<Hub>, leader_lost: channel::Sender<bool>) {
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
