//! Tests of peer authentication: a non-member sends requests to a peer port or listens at a
//! member's address.
//!
//! Without peer client certificates, any host can do both, and can learn the members' names and
//! addresses from any member.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::{Response, StatusCode};
use kelson::testing::State;
use kelson_base::proto::peer;
use kelson_store::state::Command;
use peer::peer_client::PeerClient;
use prost::Message;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use super::*;

fn peer_url(cluster: &Cluster, member: usize) -> String {
    let id = cluster.member(member).id();
    let members = cluster.membership();
    members.iter().find(|member| member.id == id).expect("it is listed").peer_ur_ls[0].clone()
}

/// An unauthenticated peer client that claims to be member `from` when calling member `to`.
struct SpoofedPeer {
    client: PeerClient<Channel>,
    envelope: Option<peer::Envelope>,
}

impl SpoofedPeer {
    async fn connect(cluster: &Cluster, from: u64, to: usize) -> Self {
        let cluster_id = cluster.member(to).server().node().status().cluster_id;
        let envelope = peer::Envelope { cluster_id, from, to: cluster.member(to).id(), ..Default::default() };
        let client = PeerClient::new(Endpoint::from_shared(peer_url(cluster, to)).expect("a URL").connect_lazy());
        Self { client, envelope: Some(envelope) }
    }
}

fn endless_lease_grant() -> bytes::Bytes {
    let mut payload = bytes::BytesMut::new();
    kelson_store::persist::raft_types::Proposal::begin(77, &mut payload);
    Command::begin_batch(&mut payload);
    Command::LeaseGrant(pb::LeaseGrantRequest { id: 9, ttl: i64::MAX }).encode(&mut payload);
    kelson_store::persist::raft_types::Proposal::finish(payload, 1).bytes().clone()
}

/// If accepted, these requests would depose the leader, inject entries into a follower, raise the
/// term far enough to prevent elections, remove a member or leak all data.
#[tokio::test]
async fn spoofed_peer_requests_are_rejected() {
    let cluster = start_stable_cluster().await;
    write(&cluster, 0, "k", "before").await;
    let leader = cluster.leader().await;
    let node = cluster.member(leader).server().node();
    let (term, last) = (node.status().term, node.status().applied_index);
    let follower = followers(&cluster, leader)[0];
    let ids = [cluster.member(leader).id(), cluster.member(follower).id(), 99];
    for (to, from) in [(leader, ids[1]), (follower, ids[0]), (leader, ids[2]), (follower, ids[2])] {
        let SpoofedPeer { mut client, envelope } = SpoofedPeer::connect(&cluster, from, to).await;
        for term in [term, term + 1, term + 1_000_000, u64::MAX / 2] {
            let ballot = peer::Ballot { term, member_id: from, committed: true };
            let vote = Some(ballot);
            let id = |index| Some(peer::LogId { term, index });
            let entries = vec![peer::Entry { term, index: last + 1, kind: 1, payload: endless_lease_grant() }];
            let previous = Some(peer::LogId { term: node.status().term, index: last });
            let append = peer::AppendRequest {
                envelope,
                vote,
                previous,
                committed: id(last + 1),
                entries,
                ..Default::default()
            };
            let head = peer::SnapshotHead { envelope, vote, last: id(last + 9), bytes: 0 };
            let stands = Some(peer::Ballot { committed: false, ..ballot });
            let remove = pb::MemberRemoveRequest { id: ids[1] };
            let refusals = [
                client.append(futures_util::stream::iter([append.clone()])).await.map(drop),
                client.heartbeat(peer::AppendRequest { entries: Vec::new(), ..append }).await.map(drop),
                client
                    .vote(peer::VoteRequest {
                        envelope,
                        vote: stands,
                        last: id(last + 9),
                        leadership_transfer: true,
                        pre_vote: false,
                    })
                    .await
                    .map(drop),
                client
                    .snapshot(futures_util::stream::iter([peer::SnapshotRequest {
                        head: Some(head),
                        chunk: bytes::Bytes::new(),
                    }]))
                    .await
                    .map(drop),
                client.fetch(peer::FetchRequest { envelope, ..Default::default() }).await.map(drop),
                client.records(peer::RecordsRequest { envelope, ..Default::default() }).await.map(drop),
                client.barrier(peer::BarrierRequest { envelope }).await.map(drop),
                client.propose(peer::ProposeRequest { envelope, proposal: endless_lease_grant() }).await.map(drop),
                client
                    .change(peer::ChangeRequest {
                        envelope,
                        change: Some(peer::change_request::Change::Remove(remove)),
                    })
                    .await
                    .map(drop),
            ];
            for refusal in refusals {
                assert_eq!(refusal.expect_err("it is no member").code(), Code::Unauthenticated);
            }
        }
    }
    assert_eq!(cluster.membership().len(), 3);
    write(&cluster, follower, "k", "after").await;
    let State { revision, .. } = cluster.await_same_state().await;
    assert_eq!(revision, 3);
    assert!(cluster.member(leader).server().node().store().lease(9).is_none());
}

/// Members multiplex many requests over one stream.
#[tokio::test]
async fn multiplexed_requests_are_authenticated_individually() {
    let cluster = start_stable_cluster().await;
    let SpoofedPeer { mut client, envelope } = SpoofedPeer::connect(&cluster, cluster.member(1).id(), 0).await;
    let question = |number, method: &str, shown| {
        let message = peer::ConfirmRequest { envelope, shown, ..Default::default() }.encode_to_vec().into();
        peer::Question { number, method: method.to_owned(), message }
    };
    // Asking a member whether a secret is its own requires no authentication.
    let questions = [question(1, "Confirm", None), question(2, "Confirm", Some(7)), question(3, "None", None)];
    let mut replies = client.talk(futures_util::stream::iter(questions)).await.unwrap().into_inner();
    let mut codes = Vec::new();
    while let Some(peer::Reply { number, code, .. }) = replies.message().await.unwrap() {
        codes.push((number, Code::from(code)));
    }
    codes.sort_unstable_by_key(|(number, _)| *number);
    assert_eq!(codes, [(1, Code::Unauthenticated), (2, Code::Ok), (3, Code::Unimplemented)]);
}

/// A maximum-size message can hold thirty million two-byte entries. Decoding it would take
/// gigabytes of memory and block the Raft thread for a second.
#[tokio::test]
async fn unauthenticated_messages_are_not_decoded() {
    let cluster = start_stable_cluster().await;
    let SpoofedPeer { envelope, .. } = SpoofedPeer::connect(&cluster, cluster.member(1).id(), 0).await;
    let endpoint = Endpoint::from_shared(peer_url(&cluster, 0)).expect("a URL");
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.expect("it listens"));
    for method in ["Append", "Propose"] {
        client.ready().await.expect("it is connected");
        // This is the wrong message type, so a server that decoded it would return a different
        // error.
        let nonsense = tonic::Request::new(peer::HashKvRequest { envelope, revision: 1 });
        let path = format!("/kelson_peer.Peer/{method}").parse().expect("a path");
        let codec = kelson_base::proto::Codec::<peer::HashKvRequest, peer::ProposeResponse>::default();
        let refusal = client.unary(nonsense, path, codec).await.expect_err("it is no member");
        assert_eq!(refusal.code(), Code::Unauthenticated, "{method}: {refusal}");
    }
}

/// Otherwise the member would register itself as a peer. It asks its peers whether it has been
/// removed, so its own reply would keep it running forever.
#[tokio::test]
async fn member_rejects_requests_claiming_its_own_id() {
    let cluster = start_stable_cluster().await;
    let id = cluster.member(0).id();
    let SpoofedPeer { mut client, envelope } = SpoofedPeer::connect(&cluster, id, 0).await;
    let request = peer::ConfirmRequest { envelope, ..peer::ConfirmRequest::default() };
    let refusal = client.confirm(request).await.expect_err("it is another member");
    assert_eq!(refusal.code(), Code::Unauthenticated);
    assert!(cluster.member(0).server().node().peers().get(id).is_none());
}

/// Responds to every HTTP/2 request with `status` and counts the requests, until the future is
/// dropped.
async fn respond_to_all(listener: TcpListener, status: StatusCode, asked: Arc<AtomicUsize>) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.expect("connections come");
        let asked = asked.clone();
        connections.spawn(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let response = Response::builder().status(status).body(()).expect("a status");
                if respond.send_response(response, true).is_ok() {
                    asked.fetch_add(1, Ordering::SeqCst);
                }
            }
        });
    }
}

/// Binds the peer address of a stopped member.
fn bind_peer_address(url: &str) -> TcpListener {
    let address: std::net::SocketAddr = url.strip_prefix("http://").expect("no TLS").parse().expect("an address");
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.bind(&address.into()).unwrap();
    socket.listen(128).unwrap();
    TcpListener::from_std(socket.into()).unwrap()
}

/// An unrelated server's response must not be mistaken for a removal notice. Both remaining members
/// would exit and advise deleting their data.
#[tokio::test]
async fn unrelated_server_at_dead_members_address_stops_no_member() {
    for status in [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND, StatusCode::OK] {
        let mut cluster = start_stable_cluster().await;
        let dead = cluster.leader().await;
        let others = followers(&cluster, dead);
        let url = peer_url(&cluster, dead);
        cluster.kill(dead).await;
        let asked = Arc::new(AtomicUsize::new(0));
        let impostor = tokio::spawn(respond_to_all(bind_peer_address(&url), status, asked.clone()));
        let lives_on = async {
            let leader = cluster.leader_among(&others).await;
            write(&cluster, leader, "k", "v").await;
            let before = asked.load(Ordering::SeqCst);
            until("they have asked there", || async { asked.load(Ordering::SeqCst) > before + 10 }).await;
            write(&cluster, others[0], "k", "w").await;
        };
        assert_no_member_fails(&cluster, lives_on).await;
        impostor.abort();
        drop(impostor.await);
        cluster.restart(dead).await.unwrap();
        cluster.await_same_state().await;
    }
}

async fn assert_no_member_fails(cluster: &Cluster, work: impl Future<Output = ()>) {
    tokio::select! {
        reason = cluster.failed() => panic!("{reason}"),
        () = work => {}
    }
}

/// The follower is partitioned while the future leader joins, so its log does not mention that
/// member.
#[tokio::test]
async fn lagging_follower_accepts_leader_missing_from_its_membership() {
    let mut cluster = Cluster::builder()
        .timing(50, 1000)
        .config(|config| config.strict_reconfig_check = false)
        .start()
        .await
        .unwrap();
    let leader = cluster.leader().await;
    let [away, other] = followers(&cluster, leader)[..] else { panic!("three members") };
    cluster.partition(&[&[away], &[leader, other]]);
    let new = cluster.add_member().await.unwrap();
    cluster.partition(&[&[away], &[leader, other, new]]);
    let target_id = cluster.member(new).id();
    // Retry, because the new member becomes a voter only after it has caught up.
    until("the new member leads", || async {
        let led = cluster.leader_among(&[leader, other, new]).await;
        led == new || maintenance(&cluster, led).move_leader(pb::MoveLeaderRequest { target_id }).await.is_ok()
    })
    .await;
    write(&cluster, new, "k", "v").await;
    assert!(cluster.member(away).server().node().members().iter().all(|member| member.id != target_id));
    cluster.heal();
    cluster.await_same_state().await;
    assert_eq!(cluster.member(away).server().node().members().len(), 4);
    assert_eq!(read(&cluster, away, "k", false).await.unwrap().as_deref(), Some("v"));
}
