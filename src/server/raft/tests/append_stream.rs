//! Tests of both ends of the AppendEntries stream: commit notices, and the end of a stopped stream.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::raft::network::RaftClient;
use crate::raft::transport::connection::encode_frame;
use crate::raft::transport::{DialFuture, Io};

const TIMEOUT: Duration = Duration::from_secs(60);
const LEADER: u64 = 5;

fn id(index: u64) -> Option<peer::LogId> {
    Some(peer::LogId { term: 1, index })
}

fn entry(index: u64) -> peer::AppendRequest {
    peer::AppendRequest {
        vote: Some(peer::Ballot { term: 1, member_id: LEADER, committed: true }),
        previous: index.checked_sub(1).and_then(id),
        entries: vec![peer::Entry { term: 1, index, ..Default::default() }],
        ..Default::default()
    }
}

fn commit(index: u64) -> peer::AppendRequest {
    peer::AppendRequest { committed: id(index), entries: Vec::new(), ..entry(index + 1) }
}

/// A follower that acknowledges its requests, but never ends its response stream.
#[derive(Clone)]
struct MockFollower;

impl MockFollower {
    async fn acknowledge(self, mut requests: h2::RecvStream, mut respond: h2::server::SendResponse<Bytes>) {
        let mut responses = respond.send_response(http::Response::new(()), false).unwrap();
        while let Some(frame) = requests.data().await.and_then(Result::ok).filter(|frame| !frame.is_empty()) {
            let request = peer::AppendRequest::decode(frame.slice(5..)).unwrap();
            assert_eq!(request.is_commit_notice, request.entries.is_empty());
            if !request.is_commit_notice {
                let matching = codec::last_log_id(&request).map(codec::encode_log_id);
                let response = peer::AppendResponse { matching, ..Default::default() };
                responses.send_data(encode_frame(&response), false).unwrap();
            }
        }
        std::future::pending().await
    }

    async fn client(self) -> RaftClient {
        let identity = Arc::new(Identity::new(LEADER, 1));
        let peers = Peers::new(identity, Arc::new(self), None, metrics(), Clock::system(), TIMEOUT);
        let info = MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], becomes_voter: false };
        Network(Arc::new(peers), empty_log(), Arc::new(Batcher::new(1))).new_client(2, &info).await
    }
}

impl Dial for MockFollower {
    fn dial<'a>(&'a self, _: &'a kelson_base::config::Url) -> DialFuture<'a> {
        let (client_io, server_io) = tokio::io::duplex(1 << 16);
        let follower = self.clone();
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(server_io).await.unwrap();
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(follower.clone().acknowledge(request.into_body(), respond));
            }
        });
        Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
    }
}

/// Sends an entry, its commit and another entry, and stops. Returns the indexes reported to Raft.
async fn replicate_and_stop(follower: MockFollower) -> Vec<u64> {
    let mut client = follower.client().await;
    let (sender, requests) = mpsc::channel(2);
    let requests = ReceiverStream::new(requests).map(|request| codec::decode_append(request).unwrap());
    sender.try_send(entry(0)).unwrap();
    let results = client.stream_append(requests, RPCOption::new(TIMEOUT)).await.unwrap();
    let mut indexes = results.map(|result| result.unwrap().unwrap().unwrap().index);
    let first = indexes.next().await;
    sender.try_send(commit(0)).unwrap();
    sender.try_send(entry(1)).unwrap();
    drop(sender);
    // openraft polls a stopped stream to its end, and would otherwise keep its task forever.
    tokio::time::timeout(TIMEOUT, stream::iter(first).chain(indexes).collect()).await.expect("the stream ends")
}

#[tokio::test]
async fn stopped_stream_ends_once_every_request_but_the_notices_has_a_response() {
    assert_eq!(replicate_and_stop(MockFollower).await, [0, 1]);
}

#[tokio::test]
async fn follower_applies_a_commit_notice_without_responding() {
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        // The node does not campaign during the test.
        options.election_timeout_ms = 1_000_000;
        options.initial_members.insert(LEADER, MemberInfo::default());
    })
    .await;
    let notice = peer::AppendRequest { is_commit_notice: true, ..commit(1) };
    let responses = node.handle_append_stream(stream::iter([entry(0), commit(0), entry(1), notice, entry(2)]));
    let responses = responses.map(Result::unwrap).inspect(|response| assert!(response.accepts_commit_notices));
    assert_eq!(responses.map(|response| response.matching).collect::<Vec<_>>().await, [0, 0, 1, 2].map(id));
    wait_until("the entry is applied", || node.replica.applier.applied_index() == 1).await;
    node.shutdown().await;
}
