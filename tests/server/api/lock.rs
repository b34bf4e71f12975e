//! Tests of the Lock and Election services over gRPC.

use std::io::Read;
use std::process::{Command, Stdio};

use kelson_base::proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use test_support::member::Member;
use test_support::wait::{WAIT_TIMEOUT, until};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};
use v3electionpb::election_client::ElectionClient;
use v3lockpb::lock_client::LockClient;

use crate::helpers::KELSON;
use crate::helpers::grpc::{error_of, grpc_error, range, text};
use crate::helpers::test_server::TestServer;

fn locks(member: &TestServer) -> LockClient<Channel> {
    LockClient::new(member.channel())
}

fn elections(member: &TestServer) -> ElectionClient<Channel> {
    ElectionClient::new(member.channel())
}

async fn grant(member: &TestServer, id: i64) {
    member.lease().lease_grant(pb::LeaseGrantRequest { ttl: 600, id }).await.unwrap();
}

async fn lock(member: &TestServer, name: &'static str, lease: i64) -> Result<v3lockpb::LockResponse, Status> {
    let response = locks(member).lock(v3lockpb::LockRequest { name: name.into(), lease }).await;
    response.map(tonic::Response::into_inner)
}

async fn campaign(
    member: &TestServer,
    name: &'static str,
    lease: i64,
    value: &'static str,
) -> Result<v3electionpb::CampaignResponse, Status> {
    let request = v3electionpb::CampaignRequest { name: name.into(), lease, value: value.into() };
    elections(member).campaign(request).await.map(tonic::Response::into_inner)
}

/// Requests a lock in the background and waits until the request is queued.
async fn queue(
    member: &TestServer,
    name: &'static str,
    lease: i64,
) -> JoinHandle<Result<v3lockpb::LockResponse, Status>> {
    let mut client = locks(member);
    let request = v3lockpb::LockRequest { name: name.into(), lease };
    let waiting = tokio::spawn(async move { client.lock(request).await.map(tonic::Response::into_inner) });
    let key = format!("{name}/{lease:x}");
    until("a place in the queue", || async { member.get(&key).await.is_some() }).await;
    waiting
}

#[tokio::test]
async fn lock_is_granted_in_fifo_order() {
    let member = TestServer::start().await;
    for lease in [0xa, 0xb, 0xc] {
        grant(&member, lease).await;
    }
    let first = lock(&member, "l", 0xa).await.unwrap();
    assert_eq!(first.key, "l/a");
    let header = first.header.unwrap();
    assert_eq!(header.revision, 2);
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
    let again = lock(&member, "l", 0xa).await.unwrap();
    assert_eq!((again.key, again.header.unwrap().revision), ("l/a".into(), 2), "a session has a lock or has it not");
    let second = queue(&member, "l", 0xb).await;
    let third = queue(&member, "l", 0xc).await;

    let unlocked = locks(&member).unlock(v3lockpb::UnlockRequest { key: first.key }).await.unwrap().into_inner();
    assert_eq!(unlocked.header.unwrap().revision, 5);
    let second = second.await.unwrap().unwrap();
    assert_eq!((second.key, second.header.unwrap().revision), ("l/b".into(), 5));
    assert!(!third.is_finished());
    member.lease().lease_revoke(pb::LeaseRevokeRequest { id: 0xb }).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap().key, "l/c", "the lock is lost with the lease");
}

#[tokio::test]
async fn cancelled_waiter_leaves_the_queue() {
    let member = TestServer::start().await;
    for lease in [0xa, 0xb, 0xc] {
        grant(&member, lease).await;
    }
    lock(&member, "l", 0xa).await.unwrap();
    let second = queue(&member, "l", 0xb).await;
    let third = queue(&member, "l", 0xc).await;
    second.abort();
    until("the place is given back", || async { member.get("l/b").await.is_none() }).await;
    locks(&member).unlock(v3lockpb::UnlockRequest { key: "l/a".into() }).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap().key, "l/c");
}

#[tokio::test]
async fn waiter_with_expired_session_gets_no_lock() {
    let member = TestServer::start().await;
    for lease in [0xa, 0xb] {
        grant(&member, lease).await;
    }
    lock(&member, "l", 0xa).await.unwrap();
    let second = queue(&member, "l", 0xb).await;
    member.lease().lease_revoke(pb::LeaseRevokeRequest { id: 0xb }).await.unwrap();
    locks(&member).unlock(v3lockpb::UnlockRequest { key: "l/a".into() }).await.unwrap();
    assert_eq!(error_of(second.await.unwrap()), grpc_error(Code::Unknown, "mutex: session is expired"));
}

#[tokio::test]
async fn lock_without_lease_grants_a_default_lease() {
    let member = TestServer::start().await;
    let held = lock(&member, "l", 0).await.unwrap();
    let lease = member.range(range("l/", "l0")).await.kvs[0].lease();
    assert_eq!(held.key, format!("l/{lease:x}"));
    let lease = member.lease().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: lease, keys: false }).await.unwrap();
    assert_eq!(lease.into_inner().granted_ttl, 60);
}

/// The connection stays open, as that of a proxy does after its client has died.
#[tokio::test]
async fn default_lease_is_renewed_only_while_the_call_waits() {
    let member = TestServer::start().await;
    let (mut client, mut candidate) = (locks(&member), elections(&member));
    let request = v3lockpb::LockRequest { name: "l".into(), lease: 0 };
    let held = client.lock(request.clone()).await.unwrap().into_inner();
    candidate.campaign(v3electionpb::CampaignRequest { name: "e".into(), ..Default::default() }).await.unwrap();
    let mut waiter = client.clone();
    let waiting = tokio::spawn(async move { waiter.lock(request).await });
    until("a place in the queue", || async { member.range(range("l/", "l0")).await.count == 2 }).await;
    let keys = member.range(range("e/", "l0")).await.kvs;
    let (owners, waiters): (Vec<_>, Vec<_>) =
        keys.iter().partition(|record| record.key() == held.key || record.key().starts_with(b"e/"));
    let ttl = async |id| {
        member.lease().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await.unwrap().get_ref().ttl
    };

    // A renewal every 15 s would keep the TTL at 45 s or more.
    for owner in &owners {
        until("the owner's lease runs down", || async { ttl(owner.lease()).await < 42 }).await;
    }
    until("the waiter's lease is renewed", || async { ttl(waiters[0].lease()).await > 45 }).await;

    client.unlock(v3lockpb::UnlockRequest { key: held.key }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().get_ref().key, waiters[0].key());
}

#[tokio::test]
async fn lock_and_election_errors_have_code_unknown() {
    let member = TestServer::start().await;
    let lost = lock(&member, "l", 0xdead).await;
    assert_eq!(error_of(lost), grpc_error(Code::Unknown, "etcdserver: requested lease not found"));
    let empty = locks(&member).unlock(v3lockpb::UnlockRequest::default()).await;
    assert_eq!(error_of(empty), grpc_error(Code::Unknown, "etcdserver: key is not provided"));
    let absent = locks(&member).unlock(v3lockpb::UnlockRequest { key: "l/1".into() }).await.unwrap();
    assert_eq!(absent.into_inner().header.unwrap().revision, 1);
    let no_leader = elections(&member).leader(v3electionpb::LeaderRequest { name: "e".into() }).await;
    assert_eq!(error_of(no_leader), grpc_error(Code::Unknown, "election: no leader"));
    let resigned = elections(&member).resign(v3electionpb::ResignRequest { leader: None }).await;
    assert_eq!(error_of(resigned), grpc_error(Code::Unknown, "\"leader\" field must be provided"));
    let proclaimed = elections(&member).proclaim(v3electionpb::ProclaimRequest::default()).await;
    assert_eq!(error_of(proclaimed), grpc_error(Code::Unknown, "\"leader\" field must be provided"));
    grant(&member, 7).await;
    let impostor = v3electionpb::LeaderKey { name: "e".into(), key: "e/7".into(), rev: 3, lease: 7 };
    let proclaimed = v3electionpb::ProclaimRequest { leader: Some(impostor.clone()), value: "v".into() };
    let proclaimed = elections(&member).proclaim(proclaimed).await;
    assert_eq!(error_of(proclaimed), grpc_error(Code::Unknown, "election: not leader"));
    let resigned = elections(&member).resign(v3electionpb::ResignRequest { leader: Some(impostor) }).await.unwrap();
    assert!(resigned.into_inner().header.is_some(), "who does not lead may resign");
}

#[tokio::test]
async fn observe_streams_leader_changes_and_proclamations() {
    let member = TestServer::start().await;
    for lease in [0xa, 0xb] {
        grant(&member, lease).await;
    }
    let (mut client, request) = (elections(&member), v3electionpb::LeaderRequest { name: "e".into() });
    // etcd sends the response headers only once there is a leader.
    let mut heard = tokio::spawn(async move { client.observe(request).await.unwrap().into_inner() });
    let one = campaign(&member, "e", 0xa, "one").await.unwrap();
    let leader = one.leader.unwrap();
    assert_eq!(leader, v3electionpb::LeaderKey { name: "e".into(), key: "e/a".into(), rev: 2, lease: 0xa });
    assert_eq!(one.header.unwrap().revision, 2);
    let mut heard = tokio::time::timeout(WAIT_TIMEOUT, &mut heard).await.unwrap().unwrap();
    let mut next = async || {
        let next = tokio::time::timeout(WAIT_TIMEOUT, heard.message()).await.unwrap().unwrap().unwrap();
        let kv = next.kv.unwrap();
        (text(kv.key()), text(kv.value()), next.header.unwrap().revision)
    };
    assert_eq!(next().await, ("e/a".into(), "one".into(), 2));

    let mut client = elections(&member);
    let candidate = v3electionpb::CampaignRequest { name: "e".into(), lease: 0xb, value: "two".into() };
    let waiting = tokio::spawn(async move { client.campaign(candidate).await });
    until("a candidate", || async { member.get("e/b").await.is_some() }).await;
    let proclaim = v3electionpb::ProclaimRequest { leader: Some(leader.clone()), value: "uno".into() };
    let proclaimed = elections(&member).proclaim(proclaim).await.unwrap().into_inner();
    assert_eq!(proclaimed.header.unwrap().revision, 4);
    assert_eq!(next().await, ("e/a".into(), "uno".into(), 4));
    let leads = elections(&member).leader(v3electionpb::LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    assert_eq!(leads.kv.unwrap().value(), b"uno");

    let resigned = elections(&member).resign(v3electionpb::ResignRequest { leader: Some(leader) }).await.unwrap();
    assert_eq!(resigned.into_inner().header.unwrap().revision, 5);
    let two = waiting.await.unwrap().unwrap().into_inner();
    assert_eq!((two.header.unwrap().revision, two.leader.unwrap().rev), (3, 3), "the revision of the campaign");
    assert_eq!(next().await, ("e/b".into(), "two".into(), 5));
    let again = campaign(&member, "e", 0xb, "due").await.unwrap();
    assert_eq!(again.leader.unwrap().rev, 3, "a second campaign only changes the value");
    assert_eq!(next().await, ("e/b".into(), "due".into(), 6));
}

/// A disconnected holder cannot tell whether another client has acquired the lock, so it must give
/// the lock up.
#[tokio::test]
async fn ctl_lock_exits_when_lease_cannot_be_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, dir.path(), "m");
    member.start("", "new");
    member.ready().await;
    let mut holder = Command::new(KELSON)
        .args(["ctl", "--endpoints", &member.client_url, "lock", "l", "--ttl", "2"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut held = [0];
    holder.stdout.as_mut().unwrap().read_exact(&mut held).unwrap();
    member.kill();
    let ended = tokio::task::spawn_blocking(move || holder.wait().unwrap());
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, ended).await.unwrap().unwrap().code(), Some(1));
}
