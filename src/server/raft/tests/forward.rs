//! Tests of request forwarding: failover from a hung leader, and commit indexes in responses.

use std::collections::BTreeSet;

use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;

/// Starts a mock peer without `Talk` support that accepts all calls and never responds. Returns its
/// URL and the methods called.
async fn spawn_hung_peer() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (method_tx, methods) = mpsc::channel(1000);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let method_tx = method_tx.clone();
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                let mut pending = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let method = request.uri().path().trim_start_matches("/kelson_peer.Peer/").to_owned();
                    if method == "Talk" {
                        let unimplemented = http::Response::builder().header("grpc-status", "12").body(()).unwrap();
                        respond.send_response(unimplemented, true).unwrap();
                        continue;
                    }
                    pending.push((request, respond));
                    // The test may have dropped the receiver.
                    method_tx.try_send(method).ok();
                }
            });
        }
    });
    (url, methods)
}

async fn await_calls(mut methods: mpsc::Receiver<String>, expected: &[&str]) {
    let mut missing: BTreeSet<&str> = expected.iter().copied().collect();
    while !missing.is_empty() {
        let next = tokio::time::timeout(Duration::from_secs(60), methods.recv()).await;
        let method = next.unwrap_or_else(|_| panic!("timed out waiting for calls to {missing:?}")).unwrap();
        missing.remove(&*method);
    }
}

/// In-flight requests must move to the new leader immediately, not after their timeout of two
/// election timeouts.
#[tokio::test]
async fn requests_fail_over_from_hung_leader() {
    let ((old, old_calls), (new, new_calls)) = (spawn_hung_peer().await, spawn_hung_peer().await);
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        // No timeout fires during the test.
        options.election_timeout_ms = 1_000_000;
        for (id, url) in [(5, old), (6, new)] {
            options.initial_members.insert(id, MemberInfo { peer_urls: vec![url], ..MemberInfo::default() });
        }
    })
    .await;
    let set_leader = async |term: u64, member_id: u64| {
        let vote = Some(peer::Ballot { term, member_id, committed: true });
        node.handle_heartbeat(peer::AppendRequest { vote, ..Default::default() }).await.unwrap();
        wait_until("the node follows the leader", || node.leadership().leader == Some(member_id)).await;
    };
    set_leader(1, 5).await;
    let (writer, reader) = (node.clone(), node.clone());
    let write = tokio::spawn(async move { drop(writer.propose(put("k", "v")).await) });
    let read = tokio::spawn(async move { drop(reader.read_barrier().await) });
    let changer = node.clone();
    let change = tokio::spawn(async move { drop(changer.change_membership(membership::Change::Remove(5)).await) });
    let all = ["Propose", "ReadIndex", "Change"];
    await_calls(old_calls, &all).await;
    set_leader(2, 6).await;
    await_calls(new_calls, &all).await;
    change.abort();
    node.shutdown().await;
    write.await.unwrap();
    read.await.unwrap();
}

/// This saves the forwarding member the wait for the leader's next message.
#[tokio::test]
async fn propose_response_carries_commit_index() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let (before, peer_batcher) = (node.status().applied_index, Batcher::new(99));
    let waiting = peer_batcher.add(&put("k", "v"), 1).unwrap();
    let (_, proposal) = peer_batcher.next().await.unwrap();
    let request = peer::ProposeRequest { envelope: None, proposal: proposal.bytes().clone() };
    let response = node.handle_propose(request).await.unwrap();
    assert!(response.accepted && response.committed.is_some_and(|committed| committed.index > before), "{response:?}");
    drop(waiting);
    node.shutdown().await;
}

#[tokio::test]
async fn follower_applies_commit_index_from_leader_response() {
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        // The node does not campaign during the test.
        options.election_timeout_ms = 1_000_000;
        options.initial_members.insert(5, MemberInfo::default());
    })
    .await;
    let vote = Some(peer::Ballot { term: 1, member_id: 5, committed: true });
    let entries = (0..3).map(|index| peer::Entry { term: 1, index, ..Default::default() }).collect();
    node.handle_heartbeat(peer::AppendRequest { vote, entries, ..Default::default() }).await.unwrap();
    let committed = async || {
        let committed = node.replica.raft.with_raft_state(|state| state.cluster_committed().map(|id| id.index));
        committed.await.unwrap()
    };
    let id = |term, index| Some(peer::LogId { term, index });
    node.proposer.advance_commit(5, None);
    node.proposer.advance_commit(5, id(2, 1));
    node.proposer.advance_commit(6, id(1, 1));
    assert_eq!(committed().await, None, "wrong term or wrong leader");
    node.proposer.advance_commit(5, id(1, 1));
    assert_eq!(committed().await, Some(1));
    wait_until("the entry is applied", || node.replica.applier.applied_index() == 1).await;
    node.proposer.advance_commit(5, id(1, u64::MAX));
    assert_eq!(committed().await, Some(1), "the index is out of range");
    node.shutdown().await;
}
