//! Checks behaviour that an openraft release can change without a compile error. See
//! `docs/upgrading-openraft.md`.

use std::future::pending;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use kelson_store::persist::raft_types::{Entry, LogId, Payload, Proposal, Vote, log_id};
use openraft::RaftLogReader as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use tokio::sync::mpsc;

use super::*;
use crate::raft::membership::{Change, Incoming};

type Request = AppendEntriesRequest<TypeConfig>;
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Builds a request of member 8, the leader of term 5.
fn request_of_next_leader(prev_log_id: Option<LogId>, entries: Vec<Entry>) -> Request {
    Request { vote: Vote::new_committed(5, 8), prev_log_id, leader_commit: None, entries }
}

/// A network that grants votes, acknowledges the probe, and hands each later stream to the test.
#[derive(Clone)]
struct CapturingNetwork {
    streams: mpsc::Sender<BoxStream<'static, Request>>,
    has_probed: bool,
}

impl RaftNetworkFactory<TypeConfig> for CapturingNetwork {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &MemberInfo) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for CapturingNetwork {
    type SnapshotData = snapshot::SnapshotData;

    async fn append_entries(&mut self, request: Request, _: RPCOption) -> RpcResult<AppendResult<TypeConfig>> {
        Ok(Ok(request.entries.last().map(|entry| entry.log_id)))
    }

    fn stream_append<'s, S: Stream<Item = Request> + Send + Unpin + 'static>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>> {
        Box::pin(async move {
            if !self.has_probed {
                let request = input.next().await.unwrap();
                self.has_probed = true;
                return Ok(stream::iter([self.append_entries(request, option).await]).boxed());
            }
            assert!(self.streams.send(input.boxed()).await.is_ok());
            pending().await
        })
    }

    async fn vote(&mut self, request: VoteRequest<TypeConfig>, _: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: snapshot::Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        unreachable!("the log is never purged")
    }
}

/// The next leader's log ends at a lower index, from which the stream would build a reversed range.
#[tokio::test]
async fn replication_stream_of_deposed_leader_ends() {
    let ((), log_store, machine) = InMemoryBuilder.build().await.unwrap();
    let config = openraft::Config {
        enable_heartbeat: false,
        election_timeout_min: 600_000,
        election_timeout_max: 700_000,
        ..openraft::Config::default()
    };
    let (streams, mut captured) = mpsc::channel(1);
    let network = CapturingNetwork { streams, has_probed: false };
    let raft = openraft::Raft::new(7, Arc::new(config), network, log_store, machine).await.unwrap();
    raft.initialize(BTreeMap::from([(7, MemberInfo::default()), (8, MemberInfo::default())])).await.unwrap();
    let mut requests = captured.recv().await.unwrap();
    for sequence in 1..=3 {
        let mut payload = BytesMut::new();
        Proposal::begin(1, &mut payload);
        raft.client_write_ff(Proposal::finish(payload, sequence), None).await.unwrap();
    }
    while requests.next().await.unwrap().entries.last().is_none_or(|last| last.log_id != log_id(1, 4)) {}

    let blank = Entry { log_id: log_id(5, 2), payload: Payload::Blank };
    raft.append_entries(request_of_next_leader(Some(log_id(1, 1)), vec![blank])).await.unwrap().unwrap();
    assert!(requests.next().await.is_none());
    raft.shutdown().await.unwrap();
}

async fn follower() -> Arc<Node> {
    start_node(Arc::new(SimDisk::new()), 2, Snapshots::memory_only(), |options| options.initial_members.clear()).await
}

#[tokio::test]
async fn committed_backlog_is_queued_without_its_proposals() {
    let leader = node(Arc::new(SimDisk::new()), 1).await;
    for number in 0..8 {
        leader.propose(put(&format!("k{number}"), &"v".repeat(300_000))).await.unwrap();
    }
    let mut log = leader.replica.log_store.clone();
    let queued: Vec<Entry> = log.entries_stream(..).await.try_collect().await.unwrap();
    let is_loaded = |entry: &Entry| matches!(&entry.payload, Payload::Normal(proposal) if !proposal.bytes().is_empty());
    assert!(queued.len() > 8 && !queued.iter().any(is_loaded));

    // One commit covers several log reads.
    let follower = follower().await;
    let entries = log.try_get_log_entries(..).await.unwrap();
    let last = entries.last().unwrap().log_id;
    let request = Request { leader_commit: Some(last), ..request_of_next_leader(None, entries) };
    follower.replica.raft.append_entries(request).await.unwrap().unwrap();
    follower.replica.raft.wait(None).applied_index_at_least(Some(last.index), "the backlog").await.unwrap();
    assert_eq!(follower.store().view().count(b"k", b"l"), 8);
    tokio::join!(leader.shutdown(), follower.shutdown());
}

#[tokio::test]
async fn change_of_one_voter_starts_with_joint_configuration() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let add = Change::Add { peer_urls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true };
    node.change_membership(add).await.unwrap();
    let learner = node.member_ids().into_iter().find(|&id| id != 7).unwrap();
    let base = node.membership_id().unwrap();
    let wait = node.replica.raft.wait(None);
    let metrics = tokio::select! {
        result = node.substitute(base, None, Incoming::Promoted(learner)) => panic!("no quorum exists: {result:?}"),
        metrics = wait.metrics(|metrics| *metrics.membership_config.log_id() > Some(base), "the change") => metrics,
    };
    assert_eq!(*metrics.unwrap().membership_config.get_joint_config(), [[7].into(), [7, learner].into()]);
    node.shutdown().await;
}

#[tokio::test]
async fn restarted_sole_voter_is_elected_once_without_timeout() {
    let disk = Arc::new(SimDisk::new());
    let first = node(disk.clone(), 1).await;
    let term = first.status().term;
    first.shutdown().await;
    let start = node_with(disk, 2, Snapshots::memory_only(), |options| options.election_timeout_ms = 3_600_000);
    let restarted = tokio::time::timeout(Duration::from_secs(600), start).await.unwrap();
    assert_eq!(restarted.status().term, term + 1);
    restarted.shutdown().await;
}

/// On a slow link, the snapshot can delay the heartbeats beyond the election timeout.
#[tokio::test]
async fn snapshot_chunk_of_current_leader_postpones_election() {
    let node = follower().await;
    node.replica.raft.append_entries(request_of_next_leader(None, Vec::new())).await.unwrap().unwrap();
    let contact = async || node.replica.raft.with_raft_state(|state| state.last_leader_contact()).await.unwrap();
    let send_chunk = async |term| {
        let vote = Some(peer::Ballot { term, member_id: 8, committed: true });
        let head = peer::SnapshotHead { vote, bytes: 1000, ..peer::SnapshotHead::default() };
        let chunks = Box::pin(stream::iter([Bytes::from_static(b"k")]));
        assert!(node.handle_snapshot(head, chunks).await.is_err(), "the snapshot is truncated");
    };
    let before = contact().await;
    send_chunk(4).await;
    assert_eq!(contact().await, before);
    send_chunk(5).await;
    assert!(contact().await > before);
    node.shutdown().await;
}
