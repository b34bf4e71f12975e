//! Failover after the leader's process has died. The election timeout is too long to play a part.

use futures_util::future::join_all;
use kelson::testing::Cluster;
use kelson_base::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use test_support::port::free_url;
use tonic::Request;
use tonic::transport::Channel;

use crate::helpers::grpc::{put, range};

const LEASE: i64 = 7;

async fn start(size: usize) -> Cluster {
    let builder = Cluster::builder().members(size).timing(1000, 50_000);
    builder.config(|config| config.strict_reconfig_check = false).start().await.unwrap()
}

fn fast_elections(cluster: &Cluster, index: usize) -> u64 {
    cluster.member(index).server().node().meter().metrics.server.fast_elections.get()
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

/// Repeats each kind of call that involves the leader, until a term after `term` has begun.
async fn call_beyond_term(channel: Channel, term: u64) {
    let kv = || KvClient::new(channel.clone());
    let lease = || LeaseClient::new(channel.clone());
    let is_old = |header: Option<pb::ResponseHeader>| header.unwrap().raft_term <= term;
    let write = async || kv().put(requiring_leader(put("key", "value"))).await.unwrap().into_inner().header;
    let read = async |serializable| {
        let request = requiring_leader(pb::RangeRequest { serializable, ..range("key", "") });
        kv().range(request).await.unwrap().into_inner().header
    };
    let renew = async || {
        let requests = requiring_leader(tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE }));
        let mut responses = lease().lease_keep_alive(requests).await.unwrap().into_inner();
        let response = responses.message().await.unwrap().unwrap();
        assert!(response.ttl > 0);
        response.header
    };
    let query = async || {
        let request = requiring_leader(pb::LeaseTimeToLiveRequest { id: LEASE, keys: false });
        lease().lease_time_to_live(request).await.unwrap().into_inner().header
    };
    tokio::join!(
        async { while is_old(write().await) {} },
        async { while is_old(read(false).await) {} },
        async { while is_old(read(true).await) {} },
        async { while is_old(renew().await) {} },
        async { while is_old(query().await) {} },
    );
}

/// Kills the leader while the other voters serve calls.
async fn kill_leader_under_load(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    let mut survivors = cluster.running();
    survivors.retain(|&index| index != leader && !cluster.member(index).server().node().is_learner());
    let term = cluster.member(leader).server().node().status().term;
    let channels: Vec<Channel> = survivors.iter().map(|&index| cluster.member(index).channel()).collect();
    let load = |term| join_all(channels.iter().map(move |channel| call_beyond_term(channel.clone(), term)));
    // One pass connects every survivor to the leader.
    load(0).await;
    let kill = async {
        load(0).await;
        cluster.kill(leader).await;
    };
    tokio::join!(load(term), kill);
    assert!(fast_elections(cluster, cluster.leader().await) > 0);
}

async fn grant_lease(cluster: &Cluster) {
    let request = pb::LeaseGrantRequest { id: LEASE, ttl: 3600 };
    LeaseClient::new(cluster.member(0).channel()).lease_grant(request).await.unwrap();
}

#[tokio::test]
async fn five_members_lose_two_leaders_and_no_call() {
    let mut cluster = start(5).await;
    grant_lease(&cluster).await;
    kill_leader_under_load(&mut cluster).await;
    kill_leader_under_load(&mut cluster).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn learner_follows_a_fast_election_without_campaigning() {
    let mut cluster = start(3).await;
    let learner = cluster.add_learner().await.unwrap();
    grant_lease(&cluster).await;
    kill_leader_under_load(&mut cluster).await;
    cluster.await_same_state().await;
    assert_eq!(fast_elections(&cluster, learner), 0);
    cluster.shutdown().await;
}

#[tokio::test]
async fn membership_change_in_flight_moves_to_the_next_leader() {
    let mut cluster = start(3).await;
    grant_lease(&cluster).await;
    let leader = cluster.leader().await;
    join_all((0..3).map(|index| call_beyond_term(cluster.member(index).channel(), 0))).await;
    cluster.pause(leader).await;
    let mut client = pb::cluster_client::ClusterClient::new(cluster.member((leader + 1) % 3).channel());
    let request = pb::MemberAddRequest { peer_ur_ls: vec![free_url()], is_learner: true };
    let kill = async {
        // If this is too short, the request merely arrives after the kill.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        cluster.kill(leader).await;
    };
    let (added, ()) = tokio::join!(client.member_add(request), kill);
    assert_eq!(added.unwrap().into_inner().members.len(), 4);
    cluster.shutdown().await;
}
