//! Tests cluster guarantees over gRPC while members are killed, partitioned or paused.
//!
//! No result depends on how long an operation takes. A test that needs time to pass advances a
//! member's clock.

mod chaos;
mod membership;
mod peer_authentication;
mod snapshots;

use std::time::Duration;

use kelson::testing::Cluster;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::tunable::test_size;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use test_support::wait::until;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::helpers::grpc::*;

const TIMED_OUT: &str = "etcdserver: request timed out";

fn kv(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(cluster.member(member).channel())
}

fn lease(cluster: &Cluster, member: usize) -> LeaseClient<Channel> {
    LeaseClient::new(cluster.member(member).channel())
}

fn membership(cluster: &Cluster, member: usize) -> ClusterClient<Channel> {
    ClusterClient::new(cluster.member(member).channel())
}

fn maintenance(cluster: &Cluster, member: usize) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(cluster.member(member).channel())
}

/// Starts three members with an election timeout long enough to avoid spurious elections on a busy
/// machine.
async fn start_stable_cluster() -> Cluster {
    Cluster::builder().timing(50, 1000).start().await.expect("a cluster starts")
}

/// Writes a key through `member` and returns the new revision.
async fn write(cluster: &Cluster, member: usize, key: &str, value: &str) -> i64 {
    let response = kv(cluster, member).put(put(key, value)).await.expect("a put").into_inner();
    response.header.expect("a header").revision
}

/// Reads a key through `member`.
async fn read(cluster: &Cluster, member: usize, key: &str, serializable: bool) -> Result<Option<String>, Status> {
    let request = pb::RangeRequest { serializable, ..range(key, "") };
    let response = kv(cluster, member).range(request).await?.into_inner();
    Ok(response.kvs.first().map(|kv| text(kv.value())))
}

/// Returns the indexes of all members except `leader`.
fn followers(cluster: &Cluster, leader: usize) -> Vec<usize> {
    (0..cluster.size()).filter(|&member| member != leader).collect()
}

/// A watch on all keys from revision 1, served by one member.
struct Watcher(Duplex<pb::WatchRequest, pb::WatchResponse>);

impl Watcher {
    async fn open(cluster: &Cluster, member: usize) -> Self {
        let mut client = WatchClient::new(cluster.member(member).channel());
        let stream = Duplex::open(|requests| async move { client.watch(requests).await });
        let create = pb::WatchCreateRequest {
            key: bytes("\0"),
            range_end: bytes("\0"),
            start_revision: 1,
            ..pb::WatchCreateRequest::default()
        };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        stream.send(pb::WatchRequest { request_union: Some(create) }).await;
        let mut watching = Self(stream);
        let created = watching.0.next().await.expect("an answer").expect("no error");
        assert!(created.created && !created.canceled, "{created:?}");
        watching
    }

    /// Collects events, in delivery order, up to and including `revision`.
    async fn events_through(&mut self, revision: i64) -> Vec<(String, i64)> {
        let mut events: Vec<(String, i64)> = Vec::new();
        while events.last().is_none_or(|(_, last)| *last < revision) {
            let response = self.0.next().await.expect("the stream goes on").expect("no error");
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events.iter().map(event));
        }
        events
    }
}

#[tokio::test]
async fn write_through_any_member_is_immediately_readable_on_all() {
    let cluster = start_stable_cluster().await;
    for by in 0..3 {
        for round in 0..5 {
            let value = format!("{by}-{round}");
            write(&cluster, by, "k", &value).await;
            for at in 0..3 {
                assert_eq!(read(&cluster, at, "k", false).await.unwrap(), Some(value.clone()), "{by} to {at}");
            }
        }
    }
    let state = cluster.await_same_state().await;
    assert_eq!(state.revision, 16);
    for at in 0..3 {
        assert_eq!(read(&cluster, at, "k", true).await.unwrap().as_deref(), Some("2-4"), "serializable at {at}");
        let hash = maintenance(&cluster, at).hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        assert_eq!((hash.hash, hash.hash_revision), (state.hash, state.revision));
    }
}

#[tokio::test]
async fn binary_values_and_txns_replicate_identically() {
    let cluster = start_stable_cluster().await;
    let binary: bytes::Bytes = (0..=255).collect::<Vec<u8>>().into();
    let request = pb::PutRequest { key: binary.clone(), value: binary.clone(), ..pb::PutRequest::default() };
    kv(&cluster, 0).put(request).await.unwrap();
    let revision = write(&cluster, 1, "k", "before").await;
    for by in 0..3 {
        let txn = pb::TxnRequest {
            compare: vec![unchanged_since("k", revision)],
            success: vec![put_op("k", "after"), delete_op("gone", ""), put_op("more", "x")],
            failure: vec![get_op("k")],
        };
        let response = kv(&cluster, by).txn(txn).await.unwrap().into_inner();
        assert_eq!(response.succeeded, by == 0, "only the first finds the key unchanged");
    }
    cluster.await_same_state().await;
    let all = pb::RangeRequest { serializable: true, ..range("\0", "\0") };
    let first = kv(&cluster, 0).range(all.clone()).await.unwrap().into_inner();
    assert_eq!((first.kvs[0].key(), first.kvs[0].value()), (&binary[..], &binary[..]));
    for at in 1..3 {
        assert_eq!(kv(&cluster, at).range(all.clone()).await.unwrap().into_inner().kvs, first.kvs);
    }
}

#[tokio::test]
async fn follower_watches_deliver_exactly_once_across_leader_crash() {
    let mut cluster = start_stable_cluster().await;
    let leader = cluster.leader().await;
    let others = followers(&cluster, leader);
    let mut watching = Vec::new();
    for &by in &others {
        watching.push(Watcher::open(&cluster, by).await);
    }
    let mut expected = Vec::new();
    for n in 0..30 {
        if n == 10 {
            cluster.kill(leader).await;
            // Wait for the new leader. A write sent during the election would have an unknown
            // outcome.
            cluster.leader().await;
        }
        let revision = write(&cluster, others[n % 2], "k", &n.to_string()).await;
        expected.push((format!("PUT k={n}"), revision));
        if n == 20 {
            cluster.restart(leader).await.unwrap();
            watching.push(Watcher::open(&cluster, leader).await);
        }
    }
    let last = expected.last().unwrap().1;
    for mut watching in watching {
        assert_eq!(watching.events_through(last).await, expected);
    }
}

async fn grant(cluster: &Cluster, member: usize, ttl: i64) -> i64 {
    let response = lease(cluster, member).lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await.unwrap().into_inner();
    let leased = pb::PutRequest { lease: response.id, ..put("leased", "v") };
    kv(cluster, member).put(leased).await.unwrap();
    response.id
}

async fn renew(cluster: &Cluster, member: usize, id: i64) -> i64 {
    let mut client = lease(cluster, member);
    let mut stream = Duplex::open(|requests| async move { client.lease_keep_alive(requests).await });
    stream.send(pb::LeaseKeepAliveRequest { id }).await;
    stream.next().await.expect("an answer").expect("no error").ttl
}

async fn remaining_ttl(cluster: &Cluster, member: usize, id: i64) -> i64 {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    lease(cluster, member).lease_time_to_live(request).await.unwrap().into_inner().ttl
}

#[tokio::test]
async fn resumed_leader_does_not_expire_lease_renewed_by_successor() {
    let mut cluster = start_stable_cluster().await;
    let asleep = cluster.leader().await;
    let others = followers(&cluster, asleep);
    let id = grant(&cluster, others[0], 60).await;
    assert_eq!(renew(&cluster, others[1], id).await, 60);
    let term = cluster.member(asleep).server().node().leadership().term;
    cluster.pause(asleep).await;
    // By the paused leader's clock, the lease has expired.
    cluster.skew(asleep, Duration::from_secs(1000));
    cluster.leader().await;
    for &by in &others {
        assert_eq!(renew(&cluster, by, id).await, 60);
    }
    cluster.resume(asleep);
    until("the old leader follows", || async {
        let leadership = cluster.member(asleep).server().node().leadership();
        leadership.leader.is_some() && leadership.term > term
    })
    .await;
    // Any revocation that the old leader proposed either precedes this write or never commits.
    write(&cluster, asleep, "k", "v").await;
    cluster.await_same_state().await;
    for at in 0..3 {
        assert!(remaining_ttl(&cluster, at, id).await > 0, "at {at}");
        assert_eq!(read(&cluster, at, "leased", false).await.unwrap().as_deref(), Some("v"));
    }
    assert_eq!(renew(&cluster, asleep, id).await, 60);
}

/// Keep-alives are batched, and those for a missing lease take a slower path. Neither may reorder
/// responses.
#[tokio::test]
async fn pipelined_keepalives_get_responses_in_order() {
    let cluster = start_stable_cluster().await;
    let leader = cluster.leader().await;
    let id = grant(&cluster, leader, 60).await;
    let mut client = lease(&cluster, leader);
    let mut stream = Duplex::open(|requests| async move { client.lease_keep_alive(requests).await });
    for crowd in [200, 200, 1] {
        let asked = || [(id, 60), (id ^ 1, 0), (id, 60)].into_iter().cycle().take(crowd);
        for (id, _) in asked() {
            stream.send(pb::LeaseKeepAliveRequest { id }).await;
        }
        for expected in asked() {
            let response = stream.next().await.expect("an answer").expect("no error");
            assert_eq!((response.id, response.ttl), expected);
        }
    }
}

/// The leader's clocks stop while it is paused. On resuming, it must not respond to queued
/// keep-alives with the full TTL.
#[tokio::test]
async fn resumed_leader_does_not_renew_lease_expired_by_successor() {
    let mut cluster = Cluster::builder().timing(50, 1000).config(|config| config.io_threads = 2).start().await.unwrap();
    let asleep = cluster.leader().await;
    let others = followers(&cluster, asleep);
    let id = grant(&cluster, others[0], 60).await;
    let mut streams = Vec::new();
    for _ in 0..16 {
        let mut client = lease(&cluster, asleep);
        let mut stream = Duplex::open(|requests| async move { client.lease_keep_alive(requests).await });
        stream.send(pb::LeaseKeepAliveRequest { id }).await;
        assert_eq!(stream.next().await.expect("an answer").expect("no error").ttl, 60);
        streams.push(stream);
    }
    cluster.pause(asleep).await;
    for stream in &streams {
        stream.send(pb::LeaseKeepAliveRequest { id }).await;
    }
    until("its successor ends the lease", || async {
        cluster.skew(cluster.leader_among(&others).await, Duration::from_secs(1000));
        read(&cluster, others[0], "leased", false).await.is_ok_and(|value| value.is_none())
    })
    .await;
    cluster.resume(asleep);
    for mut stream in streams {
        // The request may fail if the member does not know the new leader yet.
        if let Some(Ok(response)) = stream.next().await {
            assert_eq!(response.ttl, 0);
        }
    }
}

/// Transfers leadership away from `old` while dropping all messages to it. `old` then considers
/// itself the leader for one more election timeout, which should be long. Returns the new leader.
async fn replace_leader_unnoticed(cluster: &Cluster, old: usize) -> usize {
    let others = followers(cluster, old);
    for &other in &others {
        cluster.cut(other, old);
    }
    let target_id = cluster.member(others[0]).id();
    let mut client = maintenance(cluster, old);
    let asked = tokio::spawn(async move { client.move_leader(pb::MoveLeaderRequest { target_id }).await });
    let new = cluster.leader_among(&others).await;
    // The response to `MoveLeader` is irrelevant here.
    asked.abort();
    new
}

async fn wait_for_step_down(cluster: &Cluster, old: usize) {
    let node = cluster.member(old).server().node();
    until("it has noticed", || async { node.leadership().leader != Some(cluster.member(old).id()) }).await;
}

#[tokio::test]
async fn stale_leader_does_not_expire_lease_renewed_by_successor() {
    let cluster = start_stable_cluster().await;
    let old = cluster.leader().await;
    let id = grant(&cluster, old, 60).await;
    let new = replace_leader_unnoticed(&cluster, old).await;
    assert_eq!(renew(&cluster, new, id).await, 60);
    cluster.skew(old, Duration::from_secs(1000));
    wait_for_step_down(&cluster, old).await;
    cluster.heal();
    write(&cluster, old, "k", "v").await;
    cluster.await_same_state().await;
    for at in 0..3 {
        assert!(remaining_ttl(&cluster, at, id).await > 0, "at {at}");
    }
}

/// The lease has expired by the stale leader's clock, but the revocation cannot commit and the
/// successor restarts the TTL. Reporting expiry would let a client see the lease come back to life.
#[tokio::test]
async fn stale_leader_does_not_report_renewed_lease_as_expired() {
    let cluster = Cluster::builder().timing(20, 1000).start().await.unwrap();
    let old = cluster.leader().await;
    let id = grant(&cluster, old, 60).await;
    let new = replace_leader_unnoticed(&cluster, old).await;
    assert_eq!(renew(&cluster, new, id).await, 60);
    cluster.skew(old, Duration::from_secs(1000));
    let mut client = lease(&cluster, old);
    let asked = tokio::spawn(async move {
        let mut stream = Duplex::open(|requests| async move { client.lease_keep_alive(requests).await });
        stream.send(pb::LeaseKeepAliveRequest { id }).await;
        stream.next().await.expect("an answer")
    });
    wait_for_step_down(&cluster, old).await;
    cluster.heal();
    // The request may fail for lack of a leader, but a successful response must be correct.
    if let Ok(response) = asked.await.unwrap() {
        assert_eq!(response.ttl, 60);
    }
    assert_eq!(renew(&cluster, old, id).await, 60);
}

#[tokio::test]
async fn stale_leader_serves_no_stale_read() {
    let cluster = start_stable_cluster().await;
    let old = cluster.leader().await;
    write(&cluster, old, "k", "old").await;
    let new = replace_leader_unnoticed(&cluster, old).await;
    write(&cluster, new, "k", "new").await;
    let asked: Vec<_> = (0..5)
        .map(|n| {
            let mut client = kv(&cluster, old);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(n * 20)).await;
                client.range(range("k", "")).await
            })
        })
        .collect();
    wait_for_step_down(&cluster, old).await;
    cluster.heal();
    for response in asked {
        if let Ok(response) = response.await.unwrap() {
            assert_eq!(text(response.into_inner().kvs[0].value()), "new");
        }
    }
}

#[tokio::test]
async fn new_leader_restarts_lease_ttl_then_expires_it() {
    let mut cluster = start_stable_cluster().await;
    let old = cluster.leader().await;
    let id = grant(&cluster, old, 1000).await;
    cluster.skew(old, Duration::from_secs(900));
    if remaining_ttl(&cluster, old, id).await >= 200 {
        // Leadership has already changed, and the new leader has restarted the TTL.
        assert_ne!(cluster.leader().await, old);
    }
    cluster.kill(old).await;
    let new = cluster.leader().await;
    let by = followers(&cluster, old).into_iter().find(|&member| member != new).unwrap();
    until("the new leader has the lease", || async { remaining_ttl(&cluster, by, id).await > 200 }).await;
    let term = cluster.member(new).server().node().leadership().term;
    cluster.skew(new, Duration::from_secs(2000));
    until("the lease ends", || async {
        // On a busy machine another election may have restarted the TTL.
        let leader = cluster.leader().await;
        let now = cluster.member(leader).server().node().leadership();
        if now.term != term {
            cluster.skew(leader, Duration::from_secs(2000));
        }
        read(&cluster, by, "leased", false).await.unwrap().is_none()
    })
    .await;
    assert_eq!(remaining_ttl(&cluster, by, id).await, -1);
    assert_eq!(renew(&cluster, by, id).await, 0);
    cluster.restart(old).await.unwrap();
    assert_eq!(read(&cluster, old, "leased", false).await.unwrap(), None);
    cluster.await_same_state().await;
}

#[tokio::test]
async fn minority_serves_only_serializable_requests() {
    let cluster = start_stable_cluster().await;
    let old = cluster.leader().await;
    let others = followers(&cluster, old);
    write(&cluster, old, "k", "old").await;
    cluster.partition(&[&[old], &others]);
    // These requests wait for a quorum until they time out, while the majority makes progress.
    let (mut reads, mut writes) = (kv(&cluster, old), kv(&cluster, old));
    let (mut lists, mut adds) = (membership(&cluster, old), membership(&cluster, old));
    let refused_all = async {
        tokio::join!(
            reads.range(range("k", "")),
            writes.put(put("lost", "perhaps")),
            lists.member_list(pb::MemberListRequest { linearizable: true }),
            adds.member_add(pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: false }),
        )
    };
    let served = async {
        let new = cluster.leader_among(&others).await;
        write(&cluster, new, "k", "new").await;
        for &at in &others {
            assert_eq!(read(&cluster, at, "k", false).await.unwrap().as_deref(), Some("new"));
        }
        assert_eq!(read(&cluster, old, "k", true).await.unwrap().as_deref(), Some("old"));
        let list = membership(&cluster, old).member_list(pb::MemberListRequest { linearizable: false }).await;
        assert_eq!(list.unwrap().into_inner().members.len(), 3);
    };
    let ((reads, writes, lists, adds), ()) = tokio::join!(refused_all, served);
    let timed_out = grpc_error(Code::Unavailable, TIMED_OUT);
    // A linearizable read needs a quorum, so it must fail even if it precedes the new leader's
    // write.
    if let Ok(response) = &reads {
        panic!("cut off, the old leader answered a linearizable read: {response:?}");
    }
    assert_eq!(error_of(reads), timed_out);
    assert_eq!(error_of(writes), timed_out);
    assert_eq!(error_of(lists), timed_out);
    assert_eq!(error_of(adds).0, Code::Unavailable);
    cluster.heal();
    assert_eq!(read(&cluster, old, "k", false).await.unwrap().as_deref(), Some("new"));
    // The timed-out write may or may not have been applied, but all members must agree.
    cluster.await_same_state().await;
    let lost = read(&cluster, 0, "lost", false).await.unwrap();
    for at in 1..3 {
        assert_eq!(read(&cluster, at, "lost", false).await.unwrap(), lost);
    }
}

#[tokio::test]
async fn linearizable_reads_see_all_acknowledged_writes() {
    let mut cluster = start_stable_cluster().await;
    for (round, asleep, cut_off) in [(0, true, true), (1, false, true), (2, true, false)] {
        let old = cluster.leader().await;
        let others = followers(&cluster, old);
        write(&cluster, old, "k", &format!("{round}-old")).await;
        let mut client = kv(&cluster, old);
        client.range(range("k", "")).await.expect("a connection");
        if cut_off {
            cluster.partition(&[&[old], &others]);
        }
        if asleep {
            // On resuming, the member still considers itself the leader, and the reads are the
            // first messages it receives.
            cluster.pause(old).await;
        }
        let new = cluster.leader_among(&others).await;
        let newest = format!("{round}-new");
        write(&cluster, new, "k", &newest).await;
        // From here on, no member may return the old value, including the old leader.
        let asked: Vec<_> = (0..20)
            .map(|n| {
                let mut client = client.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(n * 10)).await;
                    client.range(range("k", "")).await
                })
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.resume(old);
        if cut_off {
            let node = cluster.member(old).server().node();
            until("it has noticed", || async { node.leadership().leader.is_none() }).await;
            cluster.heal();
        }
        for response in asked {
            if let Ok(response) = response.await.unwrap() {
                assert_eq!(text(response.into_inner().kvs[0].value()), newest);
            }
        }
    }
    cluster.await_same_state().await;
}

#[tokio::test]
async fn member_with_inbound_partition_triggers_no_election() {
    // The election timeout is long enough that a machine stall cannot make a connected follower
    // campaign.
    let cluster = Cluster::builder().timing(50, 5000).start().await.unwrap();
    cluster.await_connections().await;
    let leader = cluster.leader().await;
    let [deaf, other] = followers(&cluster, leader)[..] else { panic!("three members") };
    let term = cluster.member(leader).server().node().leadership().term;
    cluster.cut(leader, deaf);
    cluster.cut(other, deaf);
    until("it misses the leader", || async { cluster.member(deaf).server().node().leadership().leader.is_none() })
        .await;
    for n in 0..10 {
        write(&cluster, other, "k", &n.to_string()).await;
    }
    cluster.heal();
    cluster.await_same_state().await;
    assert_eq!(read(&cluster, deaf, "k", false).await.unwrap().as_deref(), Some("9"));
    assert_eq!(cluster.member(leader).server().node().leadership().term, term, "no election took place");
}

/// Followers may have persisted an entry that the leader lost in the crash. If the leader resumed
/// in the same term, it could write a different entry at that index, and the members would diverge
/// undetected.
#[tokio::test]
async fn crashed_leader_leads_again_only_in_a_new_term() {
    let mut cluster = Cluster::start(3).await.unwrap();
    let term = async |cluster: &Cluster, member: usize| {
        let response = kv(cluster, member).put(put("k", "v")).await.expect("a put").into_inner();
        response.header.expect("a header").raft_term
    };
    let leader = cluster.leader().await;
    let before = term(&cluster, leader).await;
    cluster.kill(leader).await;
    cluster.restart(leader).await.unwrap();
    let after = term(&cluster, leader).await;
    assert!(after > before, "{after} is not behind {before}");
    cluster.shutdown().await;
}

/// Deleting several hundred thousand keys takes seconds on each member. That work must stay off the
/// thread that sends heartbeats and serves clients, or each successive leader would be deposed
/// while applying it.
#[tokio::test]
async fn slow_txn_causes_no_election_and_blocks_no_reads() {
    let config = |config: &mut kelson::Config| config.max_txn_ops = 2_000;
    let cluster = Cluster::builder().timing(50, 1000).config(config).start().await.expect("a cluster starts");
    write(&cluster, 0, "a", "1").await;
    for round in 0..test_size(50, 150) {
        let keys = (0..2_000).map(|n| put_op(&format!("k{round:03}{n:04}"), "v"));
        kv(&cluster, 0).txn(unconditional_txn(keys.collect())).await.expect("many puts");
    }
    cluster.await_same_state().await;
    let leader = cluster.leader().await;
    let status = |member: usize| cluster.member(member).server().node().status();
    let (term, applied) = (status(leader).term, status(leader).applied_index);

    let txn = unconditional_txn(vec![delete_op("k", "l"), put_op("a", "2")]);
    // The request may time out, which is irrelevant here.
    let long = tokio::spawn({
        let mut client = kv(&cluster, leader);
        async move { drop(client.txn(txn).await) }
    });
    let (mut reads, mut has_rested) = (0, false);
    while (0..3).any(|member| status(member).applied_index <= applied) {
        for member in 0..3 {
            assert!(read(&cluster, member, "a", true).await.unwrap().is_some());
        }
        reads += 1;
        let before = tokio::time::Instant::now();
        tokio::time::sleep(Duration::from_millis(20)).await;
        // A stall of the entire machine also delays heartbeats, which excuses an election.
        has_rested |= before.elapsed() > Duration::from_millis(500);
    }
    assert!(reads > 2, "{reads}: it was no long work");
    long.await.unwrap();
    assert_eq!(read(&cluster, leader, "a", false).await.unwrap().as_deref(), Some("2"));
    assert!(has_rested || status(leader).term == term, "no election took place");
    cluster.shutdown().await;
}
