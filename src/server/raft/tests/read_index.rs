//! Tests overlapping rounds, and the properties of openraft that `reads` relies on.

use std::collections::BTreeSet;

use bytes::Bytes;
use h2::server::SendResponse;
use kelson_store::persist::raft_types::{Membership, Vote};
use openraft::ServerState;
use openraft::raft::VoteRequest;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::raft::membership::Change;
use crate::raft::reads::is_quorum;
use crate::raft::transport::connection::encode_frame;
use crate::raft::transport::dial::TcpDialer;
use crate::raft::transport::{Dial, DialFuture};

/// Starts a leader and adds an unreachable learner.
async fn leader_with_dead_learner(disk: Arc<SimDisk>) -> Arc<Node> {
    let node = node(disk, 1).await;
    let unreachable_urls = vec!["http://127.0.0.1:1".to_owned()];
    node.change_membership(Change::Add { peer_urls: unreachable_urls, is_learner: true }).await.unwrap();
    node
}

#[tokio::test]
async fn commit_index_covers_every_acknowledged_write() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    for n in 0..100 {
        node.propose(put("k", &n.to_string())).await.unwrap();
        let applied = node.replica.applier.applied_index();
        let leader_state = node.reads.leader_state().await.expect("the node is the leader");
        assert!(leader_state.committed >= applied, "{leader_state:?} {applied}");
    }
    node.shutdown().await;
}

#[tokio::test]
async fn vote_is_stored_before_it_is_granted() {
    let node = leader_with_dead_learner(Arc::new(SimDisk::new())).await;
    let term = node.status().term;
    for (term, id) in [(term + 1, 3), (term + 7, 4)] {
        let mut request = VoteRequest::new(Vote::new(term, id), Some(raft_types::log_id(term, 1000)));
        // Without a transfer, the node rejects the vote because it has a live leader.
        request.leadership_transfer_from = node.replica.log_store.vote();
        let response = node.replica.raft.vote(request).await.unwrap();
        assert!(response.vote_granted, "{response:?}");
        let stored = node.replica.log_store.vote().unwrap();
        assert!(stored >= Vote::new(term, id), "{stored:?}");
    }
    node.shutdown().await;
}

/// This must hold even though the metrics behind [`Node::leadership`] may lag.
#[tokio::test]
async fn leadership_ends_on_voting_for_another_member() {
    let node = leader_with_dead_learner(Arc::new(SimDisk::new())).await;
    assert!(node.tracker.is_sole_voter_leader() && node.reads.leader_state().await.is_some());
    let term = node.status().term;
    let last = Some(raft_types::log_id(term + 1, 1000));
    let mut request = VoteRequest::new(Vote::new(term + 1, 3), last);
    request.leadership_transfer_from = node.replica.log_store.vote();
    assert!(node.replica.raft.vote(request).await.unwrap().vote_granted);
    // As the only voter it may have been elected again by now.
    assert!(
        node.tracker.leader_term().is_none_or(|leader_term| leader_term > term + 1),
        "another member may have been elected"
    );
    assert!(node.reads.leader_state().await.is_none_or(|leader_state| leader_state.term > term + 1));
    node.shutdown().await;
}

/// Lease renewals forwarded by followers rely on this.
#[tokio::test]
async fn follower_vote_in_request_confirms_leadership() {
    let node = leader_with_dead_learner(Arc::new(SimDisk::new())).await;
    let term = node.status().term;
    let vote = |term, member_id| Some(peer::Ballot { term, member_id, committed: true });
    assert!(node.is_leadership_confirmed_by(8, vote(term, 7)));
    assert!(
        !node.is_leadership_confirmed_by(8, vote(term + 1, 7)) && !node.is_leadership_confirmed_by(8, vote(term, 8))
    );
    assert!(!node.is_leadership_confirmed_by(8, None));
    let mut request = VoteRequest::new(Vote::new(term + 1, 3), Some(raft_types::log_id(term + 1, 1000)));
    request.leadership_transfer_from = node.replica.log_store.vote();
    assert!(node.replica.raft.vote(request).await.unwrap().vote_granted);
    assert!(!node.is_leadership_confirmed_by(8, vote(term, 7)), "another member may have been elected since");
    node.shutdown().await;
}

/// The WAL holds a committed vote for this member, but it must win a new election first.
#[tokio::test]
async fn leadership_does_not_survive_restart() {
    let disk = Arc::new(SimDisk::new());
    let first = node(disk.clone(), 1).await;
    // With one of two voters unreachable, no further election can succeed.
    let both = BTreeSet::from([7, 8]);
    let nodes: BTreeMap<u64, MemberInfo> = both.iter().map(|&id| (id, MemberInfo::default())).collect();
    let joint = Membership::new(vec![BTreeSet::from([7]), both], nodes).unwrap();
    let raft = first.replica.raft.clone();
    let write = tokio::spawn(async move { raft.append_membership(joint, openraft::EntryPayload::Blank, []).await });
    let newest = async || {
        let newest =
            first.replica.raft.with_raft_state(|state| state.membership_state.effective().membership().clone());
        newest.await.unwrap()
    };
    while newest().await.voter_ids().all(|id| id != 8) {
        tokio::task::yield_now().await;
    }
    let leader_state = first.reads.leader_state().await.expect("the node is still the leader");
    assert!(leader_state.membership.voter_ids().any(|id| id == 8), "the uncommitted membership is in effect");
    assert!(!is_quorum(leader_state.membership.membership(), &BTreeSet::from([7])));
    write.abort();
    first.shutdown().await;
    drop(first);
    tokio::time::sleep(Duration::from_millis(1)).await;

    let restarted = start_node(disk, 2, Snapshots::memory_only(), |_| ()).await;
    assert!(restarted.replica.log_store.vote().unwrap().is_committed(), "the WAL records a won election");
    assert!(restarted.reads.leader_state().await.is_none());
    let state = restarted.replica.raft.with_raft_state(|state| state.server_state).await.unwrap();
    assert_ne!(state, ServerState::Leader);
    restarted.shutdown().await;
}

/// As soon as a new member is in the log, it may acknowledge writes that the leader has not applied
/// yet.
#[tokio::test]
async fn read_index_is_required_once_second_member_is_in_log() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    wait_until("the node is the leader", || node.reads.can_skip_read_index()).await;
    node.read_barrier().await.unwrap();
    // The other voter is unreachable, so this entry never commits.
    let both = BTreeSet::from([7, 8]);
    let nodes: BTreeMap<u64, MemberInfo> = both.iter().map(|&id| (id, MemberInfo::default())).collect();
    let joint = Membership::new(vec![BTreeSet::from([7]), both], nodes).unwrap();
    let raft = node.replica.raft.clone();
    let write = tokio::spawn(async move { raft.append_membership(joint, openraft::EntryPayload::Blank, []).await });
    wait_until("the membership is in the log", || node.replica.log_store.has_other_members()).await;
    assert!(
        node.tracker.is_sole_voter_leader() && node.replica.applier.is_only_member.load(Ordering::Acquire),
        "the membership is not applied"
    );
    assert!(!node.reads.can_skip_read_index());
    let mut read = Box::pin(node.read_barrier());
    assert!(futures_util::poll!(&mut read).is_pending());
    drop(read);
    write.abort();
    node.shutdown().await;
}

/// Keeps calls from timing out during a test.
struct LongTimeoutDialer;

impl Dial for LongTimeoutDialer {
    fn dial<'a>(&'a self, url: &'a kelson_base::config::Url) -> DialFuture<'a> {
        TcpDialer.dial(url)
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1000)
    }
}

/// Starts a mock leader that implements only unary `ReadIndex`. Returns its URL and its calls.
async fn spawn_mock_leader() -> (String, mpsc::Receiver<(h2::RecvStream, SendResponse<Bytes>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, calls) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let sender = sender.clone();
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    // Sending fails only if the caller or the test has ended.
                    if request.uri().path().ends_with("/ReadIndex") {
                        sender.try_send((request.into_body(), respond)).ok();
                    } else {
                        let unimplemented = http::Response::builder().header("grpc-status", "12").body(()).unwrap();
                        respond.send_response(unimplemented, true).ok();
                    }
                }
            });
        }
    });
    (url, calls)
}

#[tokio::test]
async fn overlapping_rounds_release_only_their_own_reads() {
    let (url, mut calls) = spawn_mock_leader().await;
    let configure = |options: &mut Options| {
        // The node does not campaign during the test.
        options.election_timeout_ms = 1_000_000;
        options.initial_members.insert(5, MemberInfo { peer_urls: vec![url], ..MemberInfo::default() });
    };
    let dial = |parts: &mut NodeParts| parts.dial = Arc::new(LongTimeoutDialer);
    let node = start_node_with_parts(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure, dial).await;
    let vote = Some(peer::Ballot { term: 1, member_id: 5, committed: true });
    node.handle_heartbeat(peer::AppendRequest { vote, ..Default::default() }).await.unwrap();
    wait_until("the node follows the leader", || node.leadership().leader == Some(5)).await;
    let mut in_flight = Vec::new();
    for index in 1..=3 {
        let node = node.clone();
        let read = tokio::spawn(async move { node.reads.next_round().await.unwrap().index });
        let call = tokio::time::timeout(Duration::from_secs(60), calls.recv()).await;
        in_flight.push((index, read, call.expect("a round starts").unwrap()));
    }
    // The second round finishes last.
    in_flight.swap(1, 2);
    for (index, read, (_request, mut respond)) in in_flight {
        let mut body = respond.send_response(http::Response::new(()), false).unwrap();
        body.send_data(encode_frame(&peer::ReadIndexResponse { index }), false).unwrap();
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        body.send_trailers(trailers).unwrap();
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), read).await.unwrap().unwrap(), index);
    }
    node.shutdown().await;
}
