//! openraft's calls to other members, over [`Peers`].
//!
//! Log entries go as one stream with many requests under way, bounded in bytes, so that a follower's disk and the way to
//! it are both kept busy and a slow one holds back nobody else. Who is not needed for a quorum gets several at once
//! ([`super::quickest`]). A request without entries goes by the control connection instead: a heartbeat must not wait behind a
//! megabyte of entries.

use std::collections::VecDeque;
use std::future::{Future, pending, poll_fn, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::lazy_replication::{LAZY_DELAY, StreamTracker};
use crate::base::blocking::DeferredDrop;
use crate::base::memory_budget;
use crate::persist::raft_types::{LogId, MemberInfo, TypeConfig, Vote};
use crate::persist::snapshot::SnapshotFile;
use crate::proto::peer;
use crate::raft::log_store::LogStore;
use crate::raft::transport::codec::{self, Malformed};
use crate::raft::transport::connection::ResponseStream;
use crate::raft::transport::{CallError, Peer, Peers};
use crate::storage::fs::File;

/// Requests sent to one follower and not answered yet.
const IN_FLIGHT_REQUESTS_MAX: usize = 64;
/// A follower that answers nothing for so long, with requests under way, is taken to be out of reach.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// A snapshot goes in pieces of this size …
const CHUNK_BYTES: usize = 256 << 10;
/// … of which so many wait for the network …
const QUEUED_CHUNKS_MAX: usize = 4;
/// … and not faster than this, so that the log's disk and the network keep room for writes.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 128 << 20;
/// A way that is slower than this is too slow for files. That a member is gone is noticed long before their deadline.
const SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// How long a file may take beyond what its size explains, with its installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// For so long Raft need not hear how far a follower is, where that commits nothing.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(10);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Makes a [`Connection`] for each other member, whose answers this log hears of.
pub struct Network(pub Arc<Peers>, pub LogStore);

/// openraft's way to one other member; it makes several for one.
///
/// The last field is this member's term when it was made.
pub struct RaftClient(Arc<Peer>, LogStore, u64);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &MemberInfo) -> RaftClient {
        RaftClient(self.0.get_or_add(target, node), self.1.clone(), term_of(&self.1))
    }
}

fn term_of(log_store: &LogStore) -> u64 {
    log_store.vote().map_or(0, |vote| vote.leader_id.term)
}

/// Ends openraft's requests once this member has left `term`.
///
/// A deposed leader's stream must not be polled: openraft would take the next leader's entries for
/// its own, and compute a reversed range if they end at a lower index.
fn within_term<S: Stream + Unpin>(mut input: S, log_store: LogStore, term: u64) -> impl Stream<Item = S::Item> + Unpin {
    stream::poll_fn(move |context| match term_of(&log_store) > term {
        true => Poll::Ready(None),
        false => input.poll_next_unpin(context),
    })
}

/// What a follower had acknowledged when a request, or a stream of them, began. A conflict is
/// judged by that, because a later acknowledgement may overtake the response.
#[derive(Clone, Copy)]
struct AckBaseline {
    term: u64,
    matching: Option<LogId>,
}

impl AckBaseline {
    fn capture(peer: &Peer, vote: &Vote) -> Self {
        let term = vote.leader_id.term;
        Self { term, matching: peer.acks.matching(peer.id, term) }
    }

    /// Records an acknowledgement. A conflict at an acknowledged entry is a
    /// [rollback](super::rollback), which openraft would retry without a pause, so it becomes an error.
    fn check(self, peer: &Peer, result: StreamAppendResult<TypeConfig>) -> RpcResult<StreamAppendResult<TypeConfig>> {
        match result {
            Ok(matching) => peer.acks.record(peer.id, self.term, matching),
            Err(StreamAppendError::Conflict(at)) if Some(at) <= self.matching => {
                peer.acks.mark_rolled_back(peer.id);
                return Err(RPCError::Unreachable(unreachable(&"the follower has lost entries that it acknowledged")));
            }
            Err(_) => {}
        }
        Ok(result)
    }
}

fn unreachable(reason: &dyn std::fmt::Display) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason.to_string())
}

fn to_rpc_error(failure: CallError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(unreachable(&failure))
}

fn malformed(error: Malformed) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&AnyError::new(&error)))
}

/// What a follower answers to requests that went up to `newest`. Whatever it is, the leader must be able to go by it.
fn validate_response(
    peer: &Peer,
    response: peer::AppendResponse,
    newest: Option<LogId>,
) -> RpcResult<StreamAppendResult<TypeConfig>> {
    peer.check_term(response.higher.as_ref()).map_err(malformed)?;
    peer.activity.set_has_watchers(response.watched);
    let result = codec::decode_append_response(response).map_err(malformed)?;
    let reported = match &result {
        Ok(matching) => *matching,
        Err(StreamAppendError::Conflict(at)) => Some(*at),
        Err(StreamAppendError::HigherVote(_)) => None,
    };
    if reported > newest {
        return Err(malformed(Malformed(format!(
            "the response refers to {reported:?}, but the newest entry sent is {newest:?}"
        ))));
    }
    Ok(result)
}

/// Requests under way to one follower, by size.
#[derive(Default)]
struct InFlight {
    // Guards the sizes; held to add or take one.
    window: Mutex<Window>,
    drained: Notify,
}

#[derive(Default)]
struct Window {
    request_sizes: VecDeque<usize>,
    total_bytes: usize,
    /// How far the furthest request went.
    newest: Option<LogId>,
    /// What the follower was told to be committed.
    committed: Option<LogId>,
    /// No request follows.
    is_closed: bool,
}

impl InFlight {
    fn has_capacity(&self) -> bool {
        let window = self.window.lock();
        // A request that is larger than the share goes alone.
        window.request_sizes.is_empty()
            || (window.total_bytes < memory_budget::IN_FLIGHT_ENTRIES.bytes()
                && window.request_sizes.len() < IN_FLIGHT_REQUESTS_MAX)
    }

    async fn await_capacity(&self) {
        while !self.has_capacity() {
            let drained = self.drained.notified();
            if self.has_capacity() {
                return;
            }
            drained.await;
        }
    }

    fn on_sent(&self, request: &peer::AppendRequest) {
        let bytes = codec::payload_bytes(request);
        let mut window = self.window.lock();
        window.request_sizes.push_back(bytes);
        window.total_bytes += bytes;
        window.newest = window.newest.max(codec::last_log_id(request));
        window.committed = window.committed.max(request.committed.map(codec::decode_log_id));
    }

    /// Whether the log was sent up to here.
    fn has_sent(&self, index: u64) -> bool {
        self.window.lock().newest.is_some_and(|newest| newest.index >= index)
    }

    /// Notes that there is no other request.
    fn close(&self) {
        self.window.lock().is_closed = true;
    }

    /// Whether another answer is to come when so much is committed: to a request under way, or to the one that will tell of that.
    fn expects_more(&self, committed: Option<LogId>) -> bool {
        let window = self.window.lock();
        !window.request_sizes.is_empty() || (!window.is_closed && window.committed < committed)
    }

    /// Notes an answer; gives how far the furthest request went.
    fn on_response(&self) -> Option<LogId> {
        let mut window = self.window.lock();
        if let Some(bytes) = window.request_sizes.pop_front() {
            window.total_bytes -= bytes;
        }
        let newest = window.newest;
        drop(window);
        self.drained.notify_one();
        newest
    }

    fn is_empty(&self) -> bool {
        self.window.lock().request_sizes.is_empty()
    }
}

/// Sends a request without entries. openraft gives up a heartbeat when the next one is due. A member on another site, or a busy one, may
/// answer each of them later than that, and still follow. So an answer counts for whichever heartbeat waits when it comes.
async fn heartbeat(
    peer: &Arc<Peer>,
    request: AppendEntriesRequest<TypeConfig>,
) -> RpcResult<StreamAppendResult<TypeConfig>> {
    let (vote, started, baseline) = (request.vote, peer.now(), AckBaseline::capture(peer, &request.vote));
    let request = codec::encode_append(peer.envelope(), request);
    let last = codec::last_log_id(&request);
    peer.record_heartbeat(started);
    let (target, mut responses) = (peer.clone(), peer.heartbeat_ack.subscribe());
    let call = tokio::spawn(async move {
        let response = target.call_control(target.heartbeat_timeout(), &request).await.map_err(to_rpc_error)?;
        target.record_round_trip(started);
        let result = baseline.check(&target, validate_response(&target, response, last)?)?;
        // One that has lain here while this process slept says nothing of now.
        if let Ok(matching) = result
            && target.now().saturating_sub(started) < target.heartbeat_timeout()
        {
            target.heartbeat_ack.send_replace(Some((vote, matching)));
        }
        Ok::<_, RPCError<TypeConfig>>(result)
    });
    tokio::select! {
        biased;
        response = call => response.map_err(|error| RPCError::Unreachable(unreachable(&error)))?,
        matching = next_heartbeat_ack(&mut responses, vote, last) => Ok(Ok(matching)),
    }
}

/// Returns when the follower is next heard to have the log of the leader with this vote, at least up to `last`; how far it has it.
async fn next_heartbeat_ack(
    responses: &mut watch::Receiver<Option<(Vote, Option<LogId>)>>,
    vote: Vote,
    last: Option<LogId>,
) -> Option<LogId> {
    while responses.changed().await.is_ok() {
        let response = *responses.borrow();
        if let Some((_, matching)) = response.filter(|(acked_vote, matching)| *acked_vote == vote && *matching >= last)
        {
            return matching;
        }
    }
    pending().await
}

/// Turns in which the entries come that a commit has let go: so many tasks run one after the other, on this thread, from the
/// one that commits a batch to the one that has written the next.
const PIGGYBACK_YIELDS: u32 = 6;
/// For so long nobody minds whether a follower hears of a commit, where no client waits for it.
const COMMIT_NOTIFY_DELAY: Duration = Duration::from_millis(10);

/// What is sent next. openraft gives the news of a commit as soon as there are any, in a request without entries, and the next
/// entries, which know of it too, a moment later in another; the first is left out when the second comes in time.
///
/// `patience` is the stream's own. A timer that is new and due before all others has the runtime wake itself, for each commit.
async fn next_request<S>(
    input: &mut S,
    mut commit_timer: Pin<&mut Sleep>,
    peer: &Peer,
) -> Option<AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let mut request = input.next().await?;
    if request.entries.is_empty() {
        commit_timer.as_mut().reset(Instant::now() + COMMIT_NOTIFY_DELAY);
    }
    while request.entries.is_empty() {
        let next = if peer.activity.needs_commit_index(peer.now()) {
            next_within_yields(input, PIGGYBACK_YIELDS).await
        } else {
            tokio::select! {
                biased;
                next = input.next() => next,
                () = peer.activity.next_read() => None,
                () = &mut commit_timer => None,
            }
        };
        let Some(next) = next else { break };
        request = next;
    }
    Some(request)
}

/// The next of `input`, if it comes while so many turns of this thread pass.
async fn next_within_yields<T>(input: &mut (impl Stream<Item = T> + Unpin), yields: u32) -> Option<T> {
    let mut yields_left = yields;
    poll_fn(|context| match input.poll_next_unpin(context) {
        Poll::Pending if yields_left > 0 => {
            yields_left -= 1;
            context.waker().wake_by_ref();
            Poll::Pending
        }
        Poll::Pending => Poll::Ready(None),
        next @ Poll::Ready(_) => next,
    })
    .await
}

/// Lets a moment pass where nobody waits for the next entries, so that more go together.
async fn delay_if_lazy(peer: &Peer, tracker: &StreamTracker) {
    let now = peer.now();
    if tracker.should_delay(peer.activity.needs_entries(now), now) {
        tokio::select! {
            biased;
            () = peer.activity.next_request() => {}
            () = tokio::time::sleep(LAZY_DELAY) => {}
        }
    }
}

type AppendResults<'s> = BoxStream<'s, RpcResult<StreamAppendResult<TypeConfig>>>;

/// Opens a stream that carries all of `input`.
async fn append<S>(peer: Arc<Peer>, log_store: LogStore, mut input: S) -> RpcResult<AppendResults<'static>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
    let baseline = AckBaseline::capture(&peer, &first.vote);
    // That was about another stream.
    peer.needs_snapshot.store(false, Ordering::Relaxed);
    let (in_flight, tracker) = (Arc::new(InFlight::default()), Arc::new(peer.lazy_replication.track_stream(peer.id)));
    let requests = {
        let (peer, in_flight, tracker, log_store) =
            (peer.clone(), in_flight.clone(), tracker.clone(), log_store.clone());
        let input = stream::once(ready(first)).chain(input).fuse();
        let commit_timer = Box::pin(tokio::time::sleep(COMMIT_NOTIFY_DELAY));
        stream::unfold((input, commit_timer, true), move |(mut input, mut commit_timer, is_first)| {
            let (peer, in_flight, tracker) = (peer.clone(), in_flight.clone(), tracker.clone());
            let is_caught_up = in_flight.has_sent(log_store.last_index());
            async move {
                in_flight.await_capacity().await;
                if is_caught_up {
                    delay_if_lazy(&peer, &tracker).await;
                } else {
                    tracker.mark_catching_up();
                }
                let next = next_request(&mut input, commit_timer.as_mut(), &peer).await;
                let Some(request) = next.filter(|_| peer.is_outbound_open()) else {
                    in_flight.close();
                    tracker.mark_catching_up();
                    return None;
                };
                let request = codec::encode_append(peer.envelope().filter(|_| is_first), request);
                in_flight.on_sent(&request);
                if let Some(last) = codec::last_log_id(&request).filter(|_| !request.entries.is_empty()) {
                    tracker.on_sent(last, peer.now());
                }
                Some((request, (input, commit_timer, false)))
            }
        })
    };
    let responses = peer.append(APPEND_TIMEOUT, requests).await.map_err(to_rpc_error)?;
    let progress = FollowerProgress { responses, peer, in_flight, tracker, log_store, baseline, reported_at: None };
    let results = stream::unfold(Some(progress), |progress| async {
        let mut progress = progress?;
        let result = progress.next().await?;
        let succeeded = matches!(result, Ok(Ok(_)));
        Some((result, succeeded.then_some(progress)))
    });
    Ok(results.boxed())
}

/// How far a follower is, by what it answers.
struct FollowerProgress {
    responses: ResponseStream<peer::AppendResponse>,
    peer: Arc<Peer>,
    in_flight: Arc<InFlight>,
    tracker: Arc<StreamTracker>,
    log_store: LogStore,
    baseline: AckBaseline,
    /// When Raft was last told.
    reported_at: Option<Duration>,
}

impl FollowerProgress {
    /// What Raft is to hear of next.
    ///
    /// Most entries are committed before the last member has answered. For such an answer alone Raft would go through a turn, and make all its
    /// metrics anew. It is passed over when another one is sure to come, which says as much; but Raft hears of some every few milliseconds.
    async fn next(&mut self) -> Option<RpcResult<StreamAppendResult<TypeConfig>>> {
        loop {
            let result = next_response(&mut self.responses, &self.peer, &self.in_flight).await?;
            let result = result.and_then(|result| self.baseline.check(&self.peer, result));
            let Ok(Ok(matching)) = result else { return Some(result) };
            self.log_store.on_follower_ack(matching);
            let (now, committed) = (self.peer.now(), self.log_store.committed());
            self.tracker.on_ack(matching, now);
            let is_report_due =
                self.reported_at.is_none_or(|reported_at| now.saturating_sub(reported_at) >= PROGRESS_REPORT_INTERVAL);
            if is_report_due || matching > committed || !self.in_flight.expects_more(committed) {
                self.reported_at = Some(now);
                return Some(Ok(Ok(matching)));
            }
        }
    }
}

async fn next_response(
    responses: &mut ResponseStream<peer::AppendResponse>,
    peer: &Peer,
    in_flight: &InFlight,
) -> Option<RpcResult<StreamAppendResult<TypeConfig>>> {
    loop {
        let has_in_flight = !in_flight.is_empty();
        let response = match tokio::time::timeout(APPEND_TIMEOUT, responses.next()).await {
            Ok(response) => response?,
            Err(_) if has_in_flight => {
                peer.metrics.sent_failures.inc();
                return Some(Err(RPCError::Unreachable(unreachable(&format!(
                    "member {:x} did not respond for {APPEND_TIMEOUT:?}",
                    peer.id
                )))));
            }
            Err(_) => continue,
        };
        if !peer.is_inbound_open() {
            return Some(Err(RPCError::Unreachable(unreachable(&"the inbound link is cut"))));
        }
        if peer.needs_snapshot.swap(false, Ordering::Relaxed) {
            let member = format!("{:x}", peer.id);
            tracing::info!(member, "follower cannot keep up with the log; switching to a snapshot");
            return Some(Err(RPCError::Unreachable(unreachable(&"the log is no longer retained for this follower"))));
        }
        return Some(match response {
            Ok(response) => {
                let newest = in_flight.on_response();
                peer.record_response();
                validate_response(peer, response, newest)
            }
            Err(status) => {
                let failure = CallError::Unknown(status);
                peer.record_failure(&failure);
                Err(to_rpc_error(failure))
            }
        });
    }
}

impl RaftNetworkV2<TypeConfig> for RaftClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        let result = heartbeat(&self.0, rpc).await?;
        Ok(match result {
            Ok(_) => AppendEntriesResponse::Success,
            Err(StreamAppendError::Conflict(_)) => AppendEntriesResponse::Conflict,
            Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> futures_util::future::BoxFuture<'s, RpcResult<AppendResults<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let (peer, log_store) = (self.0.clone(), self.1.clone());
        let mut input = within_term(input, log_store.clone(), self.2);
        Box::pin(async move {
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            if !first.entries.is_empty() {
                return append(peer, log_store, stream::once(ready(first)).chain(input)).await;
            }
            let result = heartbeat(&peer, first).await?;
            if let Ok(matching) = &result {
                log_store.on_follower_ack(*matching);
            }
            let succeeded = result.is_ok();
            let head = stream::once(ready(Ok(result)));
            if !succeeded {
                return Ok(head.boxed());
            }
            // Opened when openraft asks for more, which for a heartbeat is never.
            let rest = stream::once(append(peer, log_store, input)).flat_map(|opened| match opened {
                Ok(responses) => responses,
                Err(error) => stream::once(ready(Err(error))).boxed(),
            });
            Ok(head.chain(rest).boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(rpc, false, vote_timeout(&option)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(rpc, true, vote_timeout(&option)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = codec::encode_transfer(self.0.envelope(), &request);
        let response = self.0.call_control(option.soft_ttl(), &request).await.map_err(to_rpc_error)?;
        if response.refusal.is_empty() {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(response.refusal)))
    }
}

impl RaftClient {
    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        timeout: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        if self.0.acks.own_rollback().is_some() {
            return Err(RPCError::Unreachable(unreachable(&"a rolled-back member does not campaign")));
        }
        let request = codec::encode_vote_request(self.0.envelope(), request, pre_vote);
        let response = self.0.call_control(timeout, &request).await.map_err(to_rpc_error)?;
        self.0.check_term(response.vote.as_ref()).map_err(malformed)?;
        codec::decode_vote_response(response).map_err(malformed)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // There may be a newer one when it has arrived, and this file goes with its last reader.
        let snapshot = DeferredDrop::new(snapshot);
        // All of the file is read before any of it is sent, and openraft tries again twice a second for as long as a member is away.
        let request = peer::ConfirmRequest { envelope: self.0.envelope(), ..peer::ConfirmRequest::default() };
        if let Err(failure) = self.0.call_control(self.0.response_timeout * 2, &request).await {
            return Err(StreamingError::Unreachable(unreachable(&failure)));
        }
        let unreadable = |error: io::Error| {
            StreamingError::Unreachable(unreachable(&format!("{}: {error}", snapshot.snapshot.path().display())))
        };
        let header = |bytes| {
            let (envelope, vote) = (self.0.envelope(), Some(codec::encode_vote(&vote)));
            let head =
                peer::SnapshotHead { envelope, vote, last: snapshot.meta.last_log_id.map(codec::encode_log_id), bytes };
            peer::SnapshotRequest { head: Some(head), chunk: Bytes::new() }
        };
        if self.0.is_out_of_space.load(Ordering::Relaxed) {
            let file = snapshot.snapshot.clone();
            let bytes = crate::base::blocking::spawn(move || file.open()?.len()).await.map_err(io::Error::other);
            self.probe_free_space(header(bytes.and_then(|bytes| bytes).map_err(unreadable)?)).await?;
        }
        let file = snapshot.snapshot.open_verified().await.map_err(unreadable)?;
        let bytes = file.len().map_err(unreadable)?;
        tracing::info!(to = format!("{:x}", self.0.id), bytes, "sending a snapshot");
        let (transfer, started) = (self.0.metrics.snapshots_sent.begin(), self.0.now());
        let (reader, chunks) = stream_file(file);
        let requests = stream::once(ready(header(bytes))).chain(chunks);
        let response = self.0.send_file(snapshot_timeout(bytes), requests).await;
        self.0.is_out_of_space.store(is_rejected_with(&response, Code::ResourceExhausted), Ordering::Relaxed);
        // Ends with the stream, whichever way that ended; an unreadable file cut the stream short.
        reader.await.map_err(io::Error::other).and_then(|read| read).map_err(unreadable)?;
        let response = response.map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))?;
        let leader_vote = vote;
        let vote = self.0.check_term(response.vote.as_ref()).and_then(|()| codec::decode_vote(response.vote));
        let vote = vote.map_err(|error| StreamingError::Network(NetworkError::new(&AnyError::new(&error))))?;
        if vote == leader_vote {
            self.0.acks.record(self.0.id, leader_vote.leader_id.term, snapshot.meta.last_log_id);
        }
        transfer.succeeded(self.0.now().saturating_sub(started).as_secs_f64());
        tracing::info!(to = format!("{:x}", self.0.id), bytes, "snapshot sent");
        Ok(SnapshotResponse::new(vote))
    }

    /// Announces a file to a member that had no room for the one before, and sends nothing of it: all of it would be read for that.
    async fn probe_free_space(&self, header: peer::SnapshotRequest) -> Result<(), StreamingError<TypeConfig>> {
        let response = self.0.send_file(self.0.response_timeout * 2, stream::once(ready(header))).await;
        if is_rejected_with(&response, Code::InvalidArgument) {
            // It has room, and waited for the rest.
            return Ok(());
        }
        response.map(drop).map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))
    }
}

fn is_rejected_with<T>(response: &Result<T, CallError>, code: Code) -> bool {
    matches!(response, Err(CallError::Unknown(status)) if status.code() == code)
}

/// How long a vote may take, with the way there and back and the voter's disk: nearly as long as Raft waits, so that one which is lost is
/// still counted.
fn vote_timeout(option: &RPCOption) -> Duration {
    option.hard_ttl() / 20 * 19
}

/// By when a member has a file of so many bytes, and has answered.
fn snapshot_timeout(bytes: u64) -> Duration {
    INSTALL_TIMEOUT + Duration::from_secs(bytes / SNAPSHOT_BYTES_PER_SECOND_MIN)
}

/// The bytes of a file, no faster than a snapshot may go, and the work that reads it.
pub(crate) fn stream_file(
    file: Arc<dyn File>,
) -> (JoinHandle<io::Result<()>>, impl Stream<Item = peer::SnapshotRequest> + Send + 'static) {
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    #[cfg(not(feature = "simulation"))]
    let reader = tokio::task::spawn_blocking(move || read_chunks(&*file, &sender));
    #[cfg(feature = "simulation")]
    let reader = tokio::spawn(async move { read_chunks(&*file, &sender).await });
    (reader, throttled(ReceiverStream::new(chunks)))
}

/// Reads a file to its end, or until nobody wants it any more.
#[cfg(not(feature = "simulation"))]
fn read_chunks(file: &dyn File, chunks: &mpsc::Sender<peer::SnapshotRequest>) -> io::Result<()> {
    let mut offset = 0;
    while let Some(chunk) = read_chunk(file, &mut offset)? {
        if chunks.blocking_send(chunk).is_err() {
            break;
        }
    }
    Ok(())
}

/// The same as a task.
#[cfg(feature = "simulation")]
async fn read_chunks(file: &dyn File, chunks: &mpsc::Sender<peer::SnapshotRequest>) -> io::Result<()> {
    let mut offset = 0;
    while let Some(chunk) = read_chunk(file, &mut offset)? {
        if chunks.send(chunk).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn read_chunk(file: &dyn File, offset: &mut u64) -> io::Result<Option<peer::SnapshotRequest>> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let read = file.read_at(*offset, &mut chunk)?;
    chunk.truncate(read);
    *offset += read as u64;
    Ok((read > 0).then(|| peer::SnapshotRequest { head: None, chunk: chunk.into() }))
}

/// A pause behind each chunk, as long as the chunk may take.
fn throttled(
    chunks: impl Stream<Item = peer::SnapshotRequest> + Send + 'static,
) -> impl Stream<Item = peer::SnapshotRequest> + Send + 'static {
    chunks.then(|chunk| async {
        let nanos = chunk.chunk.len() as u64 * 1_000_000_000 / SNAPSHOT_BYTES_PER_SECOND;
        tokio::time::sleep(Duration::from_nanos(nanos)).await;
        chunk
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use http::{HeaderMap, HeaderValue};
    use openraft::storage::RaftLogStorage as _;
    use tokio::io::{DuplexStream, duplex};
    use tokio_stream::wrappers::WatchStream;

    use super::*;
    use crate::base::clock::Clock;
    use crate::config::{Config, Url};
    use crate::metrics::Metrics;
    use crate::persist::raft_types::log_id;
    use crate::raft::Identity;
    use crate::raft::transport::{Dial, DialFuture, Io, TcpDialer};
    use crate::storage::fs::{Disk as _, SimDisk};
    use crate::storage::wal::{Wal, WalOptions};

    /// Answers each request when the next one has come.
    async fn respond_late(server_io: DuplexStream, received: mpsc::Sender<()>) {
        let (mut connection, mut waiting) = (h2::server::handshake(server_io).await.unwrap(), None);
        while let Some(Ok((_, respond))) = connection.accept().await {
            if let Some(mut before) = waiting.replace(respond) {
                let mut body = before.send_response(http::Response::new(()), false).unwrap();
                // A message without any field, as gRPC sends it.
                body.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
                let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);
                body.send_trailers(trailers).unwrap();
            }
            received.send(()).await.unwrap();
        }
    }

    /// The way to a member that is further away than heartbeats are apart; told of each request there.
    struct HighLatencyDialer(mpsc::Sender<()>);

    impl Dial for HighLatencyDialer {
        fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
            let (client_io, server_io) = duplex(1 << 16);
            tokio::spawn(respond_late(server_io, self.0.clone()));
            Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
        }
    }

    /// A leader whose followers were that far away had no quorum in its own eyes when there was nothing to write, and fell silent, so that
    /// others were elected without end.
    #[tokio::test]
    async fn late_response_completes_next_heartbeat() {
        let (received, mut requests) = mpsc::channel(9);
        let peers = Peers::new(
            Arc::new(Identity::new(1, 1)),
            Arc::new(HighLatencyDialer(received)),
            None,
            Arc::new(Metrics::new(&Config::for_test())),
            Clock::system(),
            Duration::from_secs(60),
        );
        let peer =
            peers.get_or_add(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], becomes_voter: false });
        let beat = || {
            let vote = Vote::new_committed(1, 1);
            heartbeat(&peer, AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() })
        };
        tokio::select! {
            response = beat() => panic!("{response:?}"),
            Some(()) = requests.recv() => {}
        }
        assert!(matches!(beat().await, Ok(Ok(None))));
    }

    /// A follower of an older release reports its rollback only by a conflict.
    #[tokio::test]
    async fn conflict_is_rollback_only_at_previously_acknowledged_entry() {
        let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
        let peers = Peers::new(identity, Arc::new(TcpDialer), None, metrics, Clock::system(), Duration::from_secs(60));
        let peer = peers.get_or_add(2, &MemberInfo::default());
        peers.acks().track([2].into());
        let begin = |term| AckBaseline::capture(&peer, &Vote::new_committed(term, 1));
        let conflict = |index| Err(StreamAppendError::Conflict(log_id(3, index)));
        let overtaken = begin(3);
        assert!(begin(3).check(&peer, Ok(Some(log_id(3, 9)))).is_ok());
        assert!(overtaken.check(&peer, conflict(5)).is_ok());
        assert!(begin(3).check(&peer, conflict(10)).is_ok());
        assert!(begin(5).check(&peer, conflict(9)).is_ok(), "the leader of term 4 may have truncated it");
        assert!(peers.acks().rolled_back().is_empty());
        assert!(matches!(begin(3).check(&peer, conflict(9)), Err(RPCError::Unreachable(_))));
        assert_eq!(peers.acks().rolled_back(), [2]);
    }

    /// openraft panicked with "read_log_entries received reversed range" when it was polled.
    #[tokio::test]
    async fn deposed_leader_does_not_poll_replication_stream() {
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all(Path::new("/log")).unwrap();
        let (wal, recovered) = Wal::open(disk, Path::new("/log"), WalOptions::in_memory(Clock::system())).unwrap();
        let mut log_store = LogStore::new(Arc::new(wal), &recovered).unwrap();
        log_store.save_vote(&Vote::new_committed(4, 1)).await.unwrap();
        let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
        let peers = Peers::new(identity, Arc::new(TcpDialer), None, metrics, Clock::system(), Duration::from_secs(60));
        let mut connection = Network(Arc::new(peers), log_store.clone()).new_client(2, &MemberInfo::default()).await;
        log_store.save_vote(&Vote::new_committed(5, 3)).await.unwrap();
        let input =
            stream::poll_fn(|_| -> Poll<Option<AppendEntriesRequest<TypeConfig>>> { panic!("unexpected poll") });
        let mut responses = connection.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
        assert!(responses.next().await.is_none());
    }

    /// Whoever was to get one by a slow way was cut off after half an hour, each time.
    #[test]
    fn snapshot_timeout_allows_ten_megabits_per_second() {
        let bytes = 8 << 30;
        assert!(snapshot_timeout(bytes) >= Duration::from_secs(bytes / (10_000_000 / 8)));
    }

    /// A quarter of the time was left unused, and behind a slow disk or a long way nobody was elected.
    #[test]
    fn vote_timeout_is_just_below_raft_timeout() {
        let raft_timeout = Duration::from_millis(400);
        let timeout = vote_timeout(&RPCOption::new(raft_timeout));
        assert!(timeout < raft_timeout && timeout > raft_timeout / 10 * 9, "{timeout:?}");
    }

    #[test]
    fn response_is_expected_for_in_flight_request_or_unsent_commit() {
        let (in_flight, id) = (InFlight::default(), |index| Some(log_id(1, index)));
        assert!(!in_flight.expects_more(None));
        in_flight.on_sent(&peer::AppendRequest { committed: id(4).map(codec::encode_log_id), ..Default::default() });
        assert!(in_flight.expects_more(id(4)), "a request is in flight");
        in_flight.on_response();
        assert!(!in_flight.expects_more(id(4)));
        assert!(in_flight.expects_more(id(5)), "the commit is not announced yet");
        in_flight.close();
        assert!(!in_flight.expects_more(id(5)), "the stream is closed");
    }

    #[tokio::test]
    async fn item_arriving_within_yield_limit_is_returned() {
        let (commit, updates) = watch::channel(0);
        let mut requests = WatchStream::from_changes(updates);
        assert_eq!(next_within_yields(&mut requests, 6).await, None);
        let producer = tokio::spawn(async move {
            tokio::task::yield_now().await;
            commit.send_replace(1);
            commit
        });
        assert_eq!(next_within_yields(&mut requests, 6).await, Some(1));
        drop(producer.await.unwrap());
        assert_eq!(next_within_yields(&mut requests, 6).await, None, "the stream has ended");
    }
}
