//! What clients notice when a member stops in good order, and how the leadership moves without an election.

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

use super::*;
use crate::proto::etcdserverpb::lease_client::LeaseClient;

/// Nobody stands for election by itself any more: whoever leads next has been given the leadership.
async fn without_elections() -> Cluster {
    let cluster = Cluster::builder().timing(50, 2000).start().await.unwrap();
    cluster.leader().await;
    for number in cluster.running() {
        cluster.member(number).server().node().forbid_elections();
    }
    cluster
}

fn assert_is_stopped(refusal: &Status) {
    assert_eq!((refusal.code(), refusal.message()), (Code::Unavailable, "etcdserver: server stopped"));
}

#[tokio::test]
async fn a_leader_that_is_stopped_gives_the_leadership_to_another() {
    let mut cluster = without_elections().await;
    let old = cluster.leader().await;
    cluster.stop(old).await;
    let new = cluster.leader().await;
    assert_ne!(new, old);
    put(&cluster, new, "k").await.unwrap();
    cluster.shutdown().await;
}

/// openraft tells it once, and its leader is silent from then on: everybody waited for an election.
#[tokio::test]
async fn a_leadership_is_offered_again_when_nobody_has_heard_of_it() {
    let cluster = without_elections().await;
    let leader = cluster.leader().await;
    let to = (leader + 1) % 3;
    cluster.cut(leader, to);
    let node = cluster.member(leader).server().node();
    let healing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.heal();
    };
    let (moved, ()) = tokio::join!(node.change(Change::MoveLeader(cluster.member(to).id())), healing);
    moved.expect("it hears of it in the end");
    assert_eq!(cluster.leader().await, to);
    cluster.shutdown().await;
}

/// Their leader went on looking for somebody to lead after it.
#[tokio::test]
async fn members_that_stop_at_the_same_time_wait_for_no_leader() {
    let mut cluster = without_elections().await;
    let leader = cluster.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // Nobody hears of the offer.
    others.into_iter().for_each(|other| cluster.cut(leader, other));
    let server = cluster.members[leader].take().unwrap();
    let stopping = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for other in others {
            cluster.members[other].take().unwrap().stop().await;
        }
    };
    let handing_over = tokio::time::timeout(PATIENCE, server.hand_over(2 * PATIENCE));
    let (handed_over, ()) = tokio::join!(handing_over, stopping);
    handed_over.expect("nobody is left");
    server.stop().await;
}

/// The port for other members closed with that for clients, while the next leader was looking for where this member's log agrees with its
/// own. So what these calls waited for did not come any more, and after a second they were refused.
#[tokio::test]
async fn calls_under_way_at_a_leader_that_stops_are_answered() {
    let mut cluster = without_elections().await;
    let leader = cluster.leader().await;
    let writers: Vec<_> = (0..16)
        .map(|n| {
            let mut client = KvClient::new(cluster.member(leader).channel());
            let request = pb::PutRequest { key: format!("k{n}").into(), ..pb::PutRequest::default() };
            tokio::spawn(async move {
                loop {
                    if let Err(refusal) = client.put(request.clone()).await {
                        return refusal;
                    }
                }
            })
        })
        .collect();
    while cluster.member(leader).server().node().store().revision() < 1000 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let server = cluster.members[leader].take().unwrap();
    server.hand_over(PATIENCE).await;
    server.stop_within(PATIENCE).await;
    for writer in writers {
        // In the end there is nobody at that port, which is not the member's word.
        let refusal = writer.await.unwrap();
        assert!(!refusal.message().starts_with("etcdserver"), "{refusal}");
    }
    assert_ne!(cluster.leader().await, leader);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_member_that_stops_follows_the_leader_until_its_clients_have_gone() {
    let mut cluster = Cluster::start(3).await.unwrap();
    let leader = cluster.leader().await;
    let stopped = (leader + 1) % 3;
    // A call that ends when its client likes.
    let (questions, asked) = tokio::sync::mpsc::channel::<ServerReflectionRequest>(1);
    let mut reflection = ServerReflectionClient::new(cluster.member(stopped).channel());
    let answers = reflection.server_reflection_info(ReceiverStream::new(asked)).await.unwrap();
    let mut health = HealthClient::new(cluster.member(stopped).channel());
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let server = cluster.members[stopped].take().unwrap();
    let node = server.node().clone();
    let stopping = tokio::spawn(server.stop_within(PATIENCE));
    while states.message().await.unwrap().unwrap().status != ServingStatus::NotServing as i32 {}

    // Whoever leads has to begin the stream of entries anew.
    cluster.cut(leader, stopped);
    put(&cluster, leader, "k").await.unwrap();
    cluster.heal();
    let revision = put(&cluster, leader, "k").await.unwrap();
    let following = async {
        while node.store().revision() < revision {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(PATIENCE, following).await.expect("it is still let in");
    drop((questions, answers, reflection, node));
    stopping.await.unwrap();
    cluster.shutdown().await;
}

/// It waited for a second, and left nothing of that for the state that the next process begins with.
#[tokio::test]
async fn a_member_that_stops_waits_for_no_client_that_renews_leases() {
    let mut cluster = Cluster::start(1).await.unwrap();
    let (requests, asked) = tokio::sync::mpsc::channel(1);
    requests.send(pb::LeaseKeepAliveRequest { id: 1 }).await.unwrap();
    let mut client = LeaseClient::new(cluster.member(0).channel());
    let mut answers = client.lease_keep_alive(ReceiverStream::new(asked)).await.unwrap().into_inner();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl, 0, "there is no such lease");
    cluster.members[0].take().unwrap().stop_within(PATIENCE).await;
    assert_is_stopped(&answers.message().await.unwrap_err());
    drop(requests);
}

/// As long as they were there it waited, for up to a second and a half.
#[tokio::test]
async fn a_member_that_stops_waits_for_nobody_who_watches_its_health() {
    let mut cluster = Cluster::start(1).await.unwrap();
    let mut health = HealthClient::new(cluster.member(0).channel());
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    for status in [ServingStatus::Serving, ServingStatus::NotServing] {
        assert_eq!(states.message().await.unwrap().unwrap().status, status as i32);
        if let Some(member) = cluster.members[0].take() {
            member.stop_within(PATIENCE).await;
        }
    }
    assert_is_stopped(&states.message().await.unwrap_err());
}

#[tokio::test]
async fn calls_that_nobody_can_answer_are_refused_when_their_member_stops() {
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
