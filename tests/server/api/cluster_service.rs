//! Tests of the Cluster service over gRPC, mostly on a single member.

use kelson::config::{ClusterState, Url};
use kelson::{Config, Server};
use kelson_base::proto::etcdserverpb as pb;
use test_support::port;
use test_support::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;

use crate::helpers::embedded_cluster::*;
use crate::helpers::grpc::{error_of, grpc_error};
use crate::helpers::test_server::TestServer;

async fn list(member: &TestServer, linearizable: bool) -> pb::MemberListResponse {
    member.cluster().member_list(pb::MemberListRequest { linearizable }).await.unwrap().into_inner()
}

async fn sole_member(member: &TestServer) -> pb::Member {
    list(member, true).await.members.remove(0)
}

#[tokio::test]
async fn member_list_has_name_and_urls() {
    let member = TestServer::start().await;
    for linearizable in [false, true] {
        let response = list(&member, linearizable).await;
        let header = response.header.unwrap();
        assert_eq!(header.revision, 0, "the membership has no revision");
        assert!(header.member_id != 0 && header.cluster_id != 0);
        let [one] = &response.members[..] else { panic!("{response:?}") };
        assert_eq!((one.id, one.name.as_str(), one.is_learner), (header.member_id, "default", false));
        assert_eq!(one.client_ur_ls, std::slice::from_ref(&member.endpoint));
        assert_eq!(one.peer_ur_ls.len(), 1, "{one:?}");
    }
}

#[tokio::test]
async fn member_add_rejects_invalid_or_duplicate_urls() {
    let member = TestServer::start().await;
    let add = async |urls: &[&str]| {
        let peer_ur_ls = urls.iter().map(ToString::to_string).collect();
        error_of(member.cluster().member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: false }).await)
    };
    let bad = grpc_error(Code::InvalidArgument, "etcdserver: given member URLs are invalid");
    for urls in [&[][..], &["garbage"], &["http://127.0.0.1"], &["http://127.0.0.1:1/path"]] {
        assert_eq!(add(urls).await, bad, "{urls:?}");
    }
    let used = sole_member(&member).await.peer_ur_ls.remove(0);
    let exists = grpc_error(Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
    assert_eq!(add(&[&used]).await, exists);
}

#[tokio::test]
async fn remove_and_promote_reject_sole_voter_and_unknown_ids() {
    let member = TestServer::start().await;
    let id = sole_member(&member).await.id;
    let unknown = grpc_error(Code::NotFound, "etcdserver: member not found");
    let remove = async |id| error_of(member.cluster().member_remove(pb::MemberRemoveRequest { id }).await);
    let text = "etcdserver: re-configuration failed due to not enough started members";
    assert_eq!(remove(id).await, grpc_error(Code::Unknown, text));
    assert_eq!(remove(1).await, unknown);
    let promote = async |id| error_of(member.cluster().member_promote(pb::MemberPromoteRequest { id }).await);
    let voter = grpc_error(Code::FailedPrecondition, "etcdserver: can only promote a learner member");
    assert_eq!(promote(id).await, voter);
    assert_eq!(promote(1).await, unknown);
}

#[tokio::test]
async fn member_update_validates_id_and_urls() {
    let member = TestServer::start().await;
    let one = sole_member(&member).await;
    let update =
        async |id, peer_ur_ls| member.cluster().member_update(pb::MemberUpdateRequest { id, peer_ur_ls }).await;
    let unknown = grpc_error(Code::NotFound, "etcdserver: member not found");
    assert_eq!(error_of(update(1, vec!["http://127.0.0.1:1".into()]).await), unknown);
    let same = update(one.id, one.peer_ur_ls.clone()).await.unwrap().into_inner();
    assert_eq!(same.members, std::slice::from_ref(&one));
    if !member.is_etcd() {
        let bad = grpc_error(Code::InvalidArgument, "etcdserver: given member URLs are invalid");
        assert_eq!(error_of(update(one.id, vec!["garbage".into()]).await), bad);
    }
}

/// The member has caught up, and may be a voter, by the time it fails to bind its client port. When
/// it restarts without data, the leader must discard its old replication progress, or the member
/// would wait forever.
#[tokio::test]
async fn new_member_can_join_after_failed_first_start() {
    let mut both = configs(2);
    let (mut joining, mut first) = (both.remove(1), both.remove(0));
    first.initial_cluster.remove(&joining.name);
    joining.initial_cluster_state = ClusterState::Existing;
    let first = Server::start(first).await.unwrap();
    let mut cluster = pb::cluster_client::ClusterClient::new(channel(&first).await);
    let peer_ur_ls = joining.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
    cluster.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: false }).await.unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    let failing = Config { listen_client_urls: vec![Url::parse(&url).unwrap()], ..joining.clone() };
    assert!(Server::start(failing).await.is_err());
    let joined = tokio::select! {
        reason = first.failed() => panic!("{reason}"),
        joined = Server::start(joining) => joined.unwrap(),
    };
    let target_id = id(&joined);
    let maintenance = pb::maintenance_client::MaintenanceClient::new(channel(&first).await);
    until("it has a vote", async || maintenance.clone().move_leader(pb::MoveLeaderRequest { target_id }).await.is_ok())
        .await;
    shutdown(vec![joined, first]).await;
}

#[tokio::test]
async fn peer_port_serves_version_over_http1() {
    let config = configs(1).remove(0);
    let address = config.listen_peer_urls[0].to_string();
    let address = address.strip_prefix("http://").unwrap();
    let servers = start(vec![config]).await;
    let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET /version HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("\"etcdserver\":\"3.7.5\""), "{response}");
    shutdown(servers).await;
}

/// The response must match that of Go's HTTP server, which etcd uses.
#[tokio::test]
async fn http11_requires_host_header_on_every_port() {
    let metrics = kelson::config::Url::parse(&port::free_url()).unwrap();
    let config = kelson::Config { listen_metrics_urls: vec![metrics.clone()], ..configs(1).remove(0) };
    let peers = config.listen_peer_urls[0].to_string();
    let servers = start(vec![config]).await;
    let ask = async |url: &str, request: &str| {
        let mut socket = tokio::net::TcpStream::connect(url.strip_prefix("http://").unwrap()).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        response
    };
    for url in [servers[0].client_endpoint(), peers, metrics.to_string()] {
        let response = ask(&url, "GET /health HTTP/1.1\r\n\r\n").await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let reason = "400 Bad Request: missing required Host header";
        assert_eq!((head.lines().next(), body), (Some(&*format!("HTTP/1.1 {reason}")), reason), "{url}");
        for header in ["content-type: text/plain; charset=utf-8", "connection: close"] {
            assert!(head.lines().any(|line| line == header), "{url}: {head}");
        }
        let response = ask(&url, "GET /health HTTP/1.0\r\n\r\n").await;
        assert!(!response.contains(" 400 "), "older ones know no such header: {response}");
    }
    shutdown(servers).await;
}
