//! The callers and the histories for which the second-cluster guard stops a member.

use kelson_store::state::ResponseMode;

use super::*;
use crate::raft::guards::history;
use crate::raft::membership::Change;

const MEMBER: u64 = 7;
const CLUSTER: u64 = 8;
const FORMER_PEER: u64 = 99;

/// Starts a single member whose history began empty `age_hours` ago, or with data.
async fn bootstrapped(age_hours: Option<u64>, is_peer_port_open: bool) -> Arc<Node> {
    let configure = |options: &mut Options| options.is_peer_port_open = is_peer_port_open;
    let node = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    let bootstrapped_at = age_hours.map(|hours| node.meter().clock.unix_time().as_secs() - hours * 3600);
    let record = serde_json::json!({ "id": 1, "bootstrapped_at": bootstrapped_at });
    node.propose(cluster_records::write(history::KEY, &record)).await.unwrap();
    wait_until("the member leads", || node.is_leader()).await;
    node
}

#[tokio::test]
async fn an_unknown_caller_with_the_same_cluster_id_stops_a_history_that_began_empty() {
    for (case, age_hours, is_peer_port_open, cluster_id, stops) in [
        ("a former peer", Some(0), true, CLUSTER, true),
        ("another cluster", Some(0), false, 1, false),
        ("a history that began with data", None, false, CLUSTER, false),
        ("any host, on the first day", Some(23), true, CLUSTER, true),
        ("any host, later", Some(25), true, CLUSTER, false),
        ("a trusted host, a year later", Some(9000), false, CLUSTER, true),
    ] {
        let node = bootstrapped(age_hours, is_peer_port_open).await;
        assert_eq!(node.second_cluster_guard.record_call(cluster_id, FORMER_PEER), stops, "{case}");
        if stops {
            assert!(node.failed().await.contains("second cluster"), "{case}");
        }
        assert_eq!(node.propose(cluster_records::write(1, &1)).await.is_err(), stops, "{case}");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_current_or_removed_member_is_no_former_peer() {
    let node = bootstrapped(Some(0), false).await;
    let add = Change::Add { peer_urls: vec!["unix://absent:2380".to_owned()], is_learner: true };
    node.change_membership(add).await.unwrap();
    let learner = node.member_ids().into_iter().find(|id| *id != MEMBER).unwrap();
    assert!(!node.second_cluster_guard.record_call(CLUSTER, learner));
    node.change_membership(Change::Remove(learner)).await.unwrap();
    assert!(!node.second_cluster_guard.record_call(CLUSTER, learner));
    node.shutdown().await;
}

/// The caller may learn this member's history from the member list, exit, and never call again.
#[tokio::test]
async fn a_call_before_the_election_counts() {
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |_| ()).await;
    assert!(!node.is_leader());
    node.second_cluster_guard.record_call(CLUSTER, FORMER_PEER);
    // As at a restart, the state has its history record before the election.
    let record = serde_json::json!({ "id": 1, "bootstrapped_at": 0 });
    node.store().apply_with_mode(&cluster_records::write(history::KEY, &record), ResponseMode::StatusOnly);
    let reason = tokio::time::timeout(Duration::from_secs(60), node.failed()).await.unwrap();
    assert!(reason.contains("second cluster"), "{reason}");
    node.shutdown().await;
}
