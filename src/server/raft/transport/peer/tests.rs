//! Tests of a [`Peer`] against mock members.

use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue};
use kelson_base::config::{Config, Url};
use kelson_base::metrics::Metrics;
use kelson_store::persist::raft_types::MemberInfo;
use prost::Message;
use tokio::io::{DuplexStream, duplex};

use super::*;
use crate::raft::transport::connection::encode_frame;
use crate::raft::transport::dial::RESPONSE_TIMEOUT_MIN;
use crate::raft::transport::dial::TcpDialer;
use crate::raft::transport::tests::peers;
use crate::raft::transport::{DialFuture, Io};

/// Responds to every request with an empty message and the gRPC status `code`.
async fn serve_empty(server_io: DuplexStream, code: &'static str) {
    serve_fixed(server_io, Bytes::from_static(&[0; 5]), code).await;
}

/// Responds to every request with `message` and `code`, like a member that has not started Raft.
async fn serve_fixed(server_io: DuplexStream, message: Bytes, code: &'static str) {
    let mut connection = h2::server::handshake(server_io).await.unwrap();
    while let Some(Ok((request, respond))) = connection.accept().await {
        match request.uri().path().ends_with("/Talk") {
            true => send_unimplemented(respond),
            false => send_reply(respond, message.clone(), code),
        }
    }
}

fn send_unimplemented(mut respond: SendResponse<Bytes>) {
    let unimplemented = http::Response::builder().header("grpc-status", "12").body(()).unwrap();
    respond.send_response(unimplemented, true).unwrap();
}

fn send_reply(mut respond: SendResponse<Bytes>, message: Bytes, code: &'static str) {
    let mut body = respond.send_response(http::Response::new(()), false).unwrap();
    body.send_data(message, false).unwrap();
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(code))]);
    body.send_trailers(trailers).unwrap();
}

/// Reaches the wrong member on the first dial, like a stale DNS record.
#[derive(Default)]
struct MisroutedDialer(AtomicUsize);

impl Dial for MisroutedDialer {
    fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
        let (client_io, server_io) = duplex(1 << 16);
        let is_first = self.0.fetch_add(1, Ordering::Relaxed) == 0;
        tokio::spawn(serve_empty(server_io, if is_first { "9" } else { "0" }));
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }
}

/// Responds to `Confirm` with the entry format that the test has stored.
struct ReleaseDialer(Arc<AtomicUsize>);

impl Dial for ReleaseDialer {
    fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
        let (client_io, server_io) = duplex(1 << 16);
        let entry_format = self.0.load(Ordering::Relaxed) as u32;
        let response = encode_frame(&peer::ConfirmResponse { entry_format, ..Default::default() });
        tokio::spawn(serve_fixed(server_io, response, "0"));
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }
}

#[tokio::test]
async fn outdated_peer_gets_no_raft_message_until_it_is_upgraded() {
    let entry_format = Arc::new(AtomicUsize::new(2));
    let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
    let (dial, timeout) = (Arc::new(ReleaseDialer(entry_format.clone())), Duration::from_secs(60));
    let peers = Peers::new(identity, dial, None, metrics, Clock::system(), timeout);
    let peer = peers.get_or_add(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], becomes_voter: false });
    while !peer.handshake().await {}
    let error = peer.request_vote(timeout, &peer::VoteRequest::default()).await.unwrap_err();
    assert!(error.to_string().contains("member 2 runs a release before 0.3.0"), "{error}");
    assert!(peer.append(timeout, futures_util::stream::empty()).await.is_err());

    entry_format.store(3, Ordering::Relaxed);
    peer.control.reset();
    while !peer.handshake().await {}
    peer.request_vote(timeout, &peer::VoteRequest::default()).await.unwrap();
}

/// Otherwise the connection stays open for as long as the wrong member runs.
#[tokio::test]
async fn peer_is_redialed_after_reaching_wrong_member() {
    let peers = peers(MisroutedDialer::default());
    let member =
        peers.get_or_add(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
    let request = peer::ConfirmRequest::default();
    let call = || member.call_control(Duration::from_secs(60), &request);
    let error = call().await.unwrap_err();
    assert!(matches!(error, CallError::Unknown(status) if status.code() == Code::FailedPrecondition));
    assert!(call().await.is_ok());
}

/// Connects to a mock peer that takes longer than the minimum response timeout.
struct HighLatencyDialer;

impl Dial for HighLatencyDialer {
    fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
        let (client_io, server_io) = duplex(1 << 16);
        tokio::spawn(async move {
            tokio::time::sleep(RESPONSE_TIMEOUT_MIN * 3 / 2).await;
            serve_empty(server_io, "0").await;
        });
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1000)
    }
}

/// With a fixed timeout, distant members could never authenticate each other.
#[tokio::test]
async fn response_timeout_scales_with_election_timeout() {
    let peers = peers(HighLatencyDialer);
    let member =
        peers.get_or_add(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
    assert!(matches!(member.verify_secret(7).await, Ok(false)), "the peer responds in time and denies the secret");
    assert_eq!(response_timeout(&TcpDialer), RESPONSE_TIMEOUT_MIN);
}

/// Connects to mock peers that return a leader-confirmed member list. The list at port 1 omits
/// member 1, and all others include it.
struct MemberListDialer;

impl Dial for MemberListDialer {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        let (client_io, server_io) = duplex(1 << 16);
        let local_member = pb::Member { id: 1, ..pb::Member::default() };
        let members = if url.port() == Some(1) { Vec::new() } else { vec![local_member] };
        let list =
            peer::MembersResponse { cluster_id: 1, members, confirmed: true, ..peer::MembersResponse::default() };
        tokio::spawn(serve_fixed(server_io, encode_frame(&list), "0"));
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }
}

/// An impostor at a dead member's address could invent a majority of peers that report the
/// removal.
#[tokio::test]
async fn only_confirmed_peers_count_towards_removal() {
    let peers = peers(MemberListDialer);
    let urls_at = |port: u16| vec![format!("http://127.0.0.1:{port}")];
    let add_peer = |id, port| peers.get_or_add(id, &MemberInfo { peer_urls: urls_at(port), ..MemberInfo::default() });
    let _others = [add_peer(2, 2), add_peer(3, 1)];
    (100..110).for_each(|id| peers.add_discovered(id, urls_at(1), true));
    peers.check_still_member(Duration::from_secs(60)).await;
    assert!(!peers.is_removal_confirmed());
    let _majority = add_peer(4, 1);
    peers.check_still_member(Duration::from_secs(60)).await;
    assert!(peers.is_removal_confirmed());
}

/// A member that is removed while it waits for its first snapshot must still exit.
#[tokio::test]
async fn new_member_accepts_removal_unless_a_discovered_peer_lists_it() {
    for (port_of_last, is_removed) in [(2, false), (1, true)] {
        let peers = peers(MemberListDialer);
        for (id, port) in [(2, 1), (3, 1), (4, 1), (5, port_of_last)] {
            peers.add_discovered(id, vec![format!("http://127.0.0.1:{port}")], true);
        }
        peers.check_still_member(Duration::from_secs(60)).await;
        assert_eq!(peers.is_removal_confirmed(), is_removed);
    }
}

const SECRET: u64 = 7;

/// Connects to a mock peer that owns `SECRET` and counts verification calls.
struct SecretDialer(Arc<AtomicUsize>);

impl Dial for SecretDialer {
    fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
        let ((client_io, server_io), calls) = (duplex(1 << 16), self.0.clone());
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(server_io).await.unwrap();
            while let Some(Ok((request, respond))) = connection.accept().await {
                if request.uri().path().ends_with("/Talk") {
                    send_unimplemented(respond);
                    continue;
                }
                calls.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let confirm = request.into_body().data().await.unwrap().unwrap();
                    let confirm = peer::ConfirmRequest::decode(&confirm[5..]).unwrap();
                    let own = if confirm.others.contains(&SECRET) { SECRET } else { 0 };
                    let is_own = Some(confirm.shown == Some(SECRET));
                    send_reply(
                        respond,
                        encode_frame(&peer::ConfirmResponse { is_own, own, ..Default::default() }),
                        "0",
                    );
                });
            }
        });
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(120)
    }
}

/// With one call per secret, an impostor could flood the peer or lock it out after a restart.
#[tokio::test]
async fn concurrent_secrets_are_verified_in_one_call() {
    let calls = Arc::<AtomicUsize>::default();
    let peers = peers(SecretDialer(calls.clone()));
    let member =
        peers.get_or_add(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
    let forged = join_all((100..120).map(|secret| member.verify_secret(secret)));
    let (forged, own) = tokio::join!(forged, member.verify_secret(SECRET));
    assert!(forged.iter().all(|result| matches!(result, Ok(false))), "{forged:?}");
    assert!(matches!(own, Ok(true)), "{own:?}");
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    assert!(matches!(member.verify_secret(SECRET + 1).await, Ok(false)));
    assert!(member.is_secret_verified(SECRET));
}

/// Behaves as the host name says. Only `wrong` rejects calls.
struct ScriptedDialer;

impl Dial for ScriptedDialer {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        Box::pin(async move {
            match url.host() {
                "closed" => return Err(std::io::ErrorKind::ConnectionRefused.into()),
                "silent" => std::future::pending().await,
                "slow" => tokio::time::sleep(RESPONSE_TIMEOUT_MIN).await,
                _ => {}
            }
            let (client_io, server_io) = duplex(1 << 16);
            tokio::spawn(serve_empty(server_io, if url.host() == "wrong" { "9" } else { "0" }));
            Ok(Box::new(client_io) as Box<dyn Io>)
        })
    }
}

fn peer_at(hosts: &[&str]) -> Arc<Peer> {
    let peer_urls = hosts.iter().map(|host| format!("http://{host}:1")).collect();
    peers(ScriptedDialer).get_or_add(2, &MemberInfo { peer_urls, ..MemberInfo::default() })
}

async fn responds(peer: &Peer) -> bool {
    peer.call_control(Duration::from_secs(60), &peer::ConfirmRequest::default()).await.is_ok()
}

#[tokio::test]
async fn silent_url_is_no_refusal_and_hides_none() {
    assert!(!peer_at(&["silent", "silent"]).refuses_redial().await);
    for hosts in [["closed", "silent"], ["silent", "closed"]] {
        let peer = peer_at(&hosts);
        let refused = async { while !peer.refuses_redial().await {} };
        tokio::time::timeout(Duration::from_secs(60), refused).await.expect("the refusal is noticed");
    }
}

#[tokio::test]
async fn url_that_accepts_outweighs_silent_and_closed_ones() {
    assert!(!peer_at(&["closed", "open"]).refuses_redial().await);
    assert!(responds(&peer_at(&["silent", "open"])).await);
    assert!(responds(&peer_at(&["closed", "slow"])).await);
}

#[tokio::test]
async fn wrong_member_does_not_overtake_a_slow_url_after_a_miss() {
    let peer = peer_at(&["wrong", "slow"]);
    assert!(!responds(&peer).await);
    assert!(responds(&peer).await);
}
