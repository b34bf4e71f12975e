//! Tests of graceful shutdown as clients see it, and of leadership transfer.

use kelson_base::proto::etcdserverpb::lease_client::LeaseClient;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

use super::*;

/// Starts a cluster with elections disabled, so that only a transfer can change the leader.
async fn without_elections() -> Cluster {
    let cluster = Cluster::builder().timing(50, 2000).start().await.unwrap();
    cluster.leader().await;
    for number in cluster.running() {
        cluster.member(number).server().node().disable_elections();
    }
    cluster
}

fn assert_is_stopped(error: &Status) {
    assert_eq!((error.code(), error.message()), (Code::Unavailable, "etcdserver: server stopped"));
}

#[tokio::test]
async fn stopping_leader_transfers_leadership() {
    let mut cluster = without_elections().await;
    let old = cluster.leader().await;
    cluster.stop(old).await;
    let new = cluster.leader().await;
    assert_ne!(new, old);
    put(&cluster, new, "k").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn first_ranked_follower_does_not_succeed_a_killed_leader_while_its_elections_are_disabled() {
    let mut cluster = Cluster::builder().timing(50, 50_000).start().await.unwrap();
    let old = cluster.leader().await;
    let mut followers = [1, 2].map(|offset| (old + offset) % 3);
    followers.sort_by_key(|&index| cluster.member(index).id());
    cluster.member(followers[0]).server().node().disable_elections();
    put(&cluster, old, "k").await.unwrap();
    cluster.await_same_state().await;
    cluster.kill(old).await;
    assert_eq!(cluster.leader().await, followers[1]);
    cluster.shutdown().await;
}

/// openraft sends the transfer request once and then stops heartbeats. Without a retry, a lost
/// request costs an election timeout.
#[tokio::test]
async fn lost_leadership_transfer_is_retried() {
    let cluster = without_elections().await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    cluster.cut(leader, target);
    let node = cluster.member(leader).server().node();
    let healing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.heal();
    };
    let (moved, ()) = tokio::join!(node.change_membership(Change::MoveLeader(cluster.member(target).id())), healing);
    moved.expect("a retry reaches the target");
    assert_eq!(cluster.leader().await, target);
    cluster.shutdown().await;
}

#[tokio::test]
async fn leadership_transfer_ends_when_all_peers_stop() {
    let mut cluster = without_elections().await;
    let leader = cluster.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // Drop the transfer requests.
    others.into_iter().for_each(|other| cluster.cut(leader, other));
    let server = cluster.members[leader].take_server().unwrap();
    let stopping = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for other in others {
            cluster.members[other].take_server().unwrap().stop().await;
        }
    };
    let transfer = tokio::time::timeout(WAIT_TIMEOUT, server.transfer_leadership(2 * WAIT_TIMEOUT));
    let (transferred, ()) = tokio::join!(transfer, stopping);
    transferred.expect("the transfer ends when no peer is left");
    server.stop().await;
}

/// The peer port must stay open during the drain. The new leader is still probing this member's
/// log, and in-flight calls wait for its entries.
#[tokio::test]
async fn in_flight_calls_complete_when_leader_stops() {
    let mut cluster = without_elections().await;
    let leader = cluster.leader().await;
    let writers: Vec<_> = (0..16)
        .map(|n| {
            let mut client = KvClient::new(cluster.member(leader).channel());
            let request = pb::PutRequest { key: format!("k{n}").into(), ..pb::PutRequest::default() };
            tokio::spawn(async move {
                loop {
                    if let Err(error) = client.put(request.clone()).await {
                        return error;
                    }
                }
            })
        })
        .collect();
    while cluster.member(leader).server().node().store().revision() < 1000 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let server = cluster.members[leader].take_server().unwrap();
    server.transfer_leadership(WAIT_TIMEOUT).await;
    server.stop_within(WAIT_TIMEOUT).await;
    for writer in writers {
        // The only acceptable error is a transport error from the closed port.
        let error = writer.await.unwrap();
        assert!(!error.message().starts_with("etcdserver"), "{error}");
    }
    assert_ne!(cluster.leader().await, leader);
    cluster.shutdown().await;
}

#[tokio::test]
async fn stopping_member_replicates_until_clients_drain() {
    let mut cluster = Cluster::start(3).await.unwrap();
    let leader = cluster.leader().await;
    let stopped = (leader + 1) % 3;
    // This call stays open until the client ends it.
    let (requests, receiver) = tokio::sync::mpsc::channel::<ServerReflectionRequest>(1);
    let mut reflection = ServerReflectionClient::new(cluster.member(stopped).channel());
    let responses = reflection.server_reflection_info(ReceiverStream::new(receiver)).await.unwrap();
    let mut health = HealthClient::new(cluster.member(stopped).channel());
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let server = cluster.members[stopped].take_server().unwrap();
    let node = server.node().clone();
    let stopping = tokio::spawn(server.stop_within(WAIT_TIMEOUT));
    while states.message().await.unwrap().unwrap().status != ServingStatus::NotServing as i32 {}

    // Force the leader to open a new replication stream.
    cluster.cut(leader, stopped);
    put(&cluster, leader, "k").await.unwrap();
    cluster.heal();
    let revision = put(&cluster, leader, "k").await.unwrap();
    let following = async {
        while node.store().revision() < revision {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, following).await.expect("the peer port still accepts the leader");
    drop((requests, responses, reflection, node));
    stopping.await.unwrap();
    cluster.shutdown().await;
}

/// Waiting for the drain timeout would use up the time for writing the index image.
#[tokio::test]
async fn shutdown_does_not_wait_for_keepalive_streams() {
    let mut cluster = Cluster::start(1).await.unwrap();
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    requests.send(pb::LeaseKeepAliveRequest { id: 1 }).await.unwrap();
    let mut client = LeaseClient::new(cluster.member(0).channel());
    let mut responses = client.lease_keep_alive(ReceiverStream::new(receiver)).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 0, "there is no such lease");
    cluster.members[0].take_server().unwrap().stop_within(WAIT_TIMEOUT).await;
    assert_is_stopped(&responses.message().await.unwrap_err());
    drop(requests);
}

#[tokio::test]
async fn shutdown_does_not_wait_for_health_watchers() {
    let mut cluster = Cluster::start(1).await.unwrap();
    let mut health = HealthClient::new(cluster.member(0).channel());
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    for status in [ServingStatus::Serving, ServingStatus::NotServing] {
        assert_eq!(states.message().await.unwrap().unwrap().status, status as i32);
        if let Some(member) = cluster.members[0].take_server() {
            member.stop_within(WAIT_TIMEOUT).await;
        }
    }
    assert_is_stopped(&states.message().await.unwrap_err());
}

#[tokio::test]
async fn shutdown_rejects_calls_that_lack_a_quorum() {
    let mut cluster = Cluster::start(3).await.unwrap();
    let member = (cluster.leader().await + 1) % 3;
    cluster.partition(&[]);
    let [mut reader, mut writer] = [0, 1].map(|_| KvClient::new(cluster.member(member).channel()));
    let read = pb::RangeRequest { key: "k".into(), ..pb::RangeRequest::default() };
    let write = pb::PutRequest { key: "k".into(), ..pb::PutRequest::default() };
    let read = tokio::spawn(async move { reader.range(read).await.map(drop) });
    let write = tokio::spawn(async move { writer.put(write).await.map(drop) });
    let metrics = cluster.member(member).server().node().meter().metrics.clone();
    for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"] {
        while metrics.grpc.method(path).unwrap().started.get() == 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    cluster.stop(member).await;
    for call in [read, write] {
        assert_is_stopped(&call.await.unwrap().unwrap_err());
    }
    cluster.shutdown().await;
}
