//! openraft's network layer, implemented on [`Peers`].
//!
//! Entries are pipelined over one stream per follower, with a limit on the bytes in flight (Raft
//! thesis, §10.2.2). This keeps the link and the follower's disk busy, and a slow follower delays
//! no other. Heartbeats use the control connection, so that they never queue behind a megabyte of
//! entries.
//!
//! A *commit notice* is a request that only announces the commit index, and gets no response. Each
//! one follows an entry, so the limit on entries in flight also bounds the notices.

use std::collections::VecDeque;
use std::future::{Future, pending, poll_fn, ready};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use kelson_base::memory_budget;
use kelson_base::pending_io::PendingIo;
use kelson_base::proto::peer;
use kelson_base::task::{self, Task};
use kelson_store::persist::raft_types::{LogId, MemberInfo, TypeConfig, Vote};
use kelson_store::persist::snapshot::SnapshotData;
use kelson_store::persist::snapshot::transfer::Outgoing;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::{IntervalStream, ReceiverStream};
use tonic::Code;

use crate::raft::batcher::Batcher;
use crate::raft::log_store::LogStore;
use crate::raft::transport::codec::{self, Malformed};
use crate::raft::transport::connection::ResponseStream;
use crate::raft::transport::connection::progress::unless_stalled;
use crate::raft::transport::{CallError, Peer, Peers};

/// Maximum unacknowledged requests per follower. Several members may each have a full window of
/// batches in flight, and a batch can take one request for its entry and one for its commit.
const IN_FLIGHT_REQUESTS_MAX: usize = 512;
/// A follower with requests in flight is considered unreachable after this long without a response
/// or a progress report.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Time that a receiver waits for one chunk, which allows for 4 kB/s.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum snapshot chunks read ahead of the network.
const QUEUED_CHUNKS_MAX: usize = 4;
/// Snapshot rate limit, which leaves disk and network bandwidth for writes.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 512 << 20;
/// Slowest installation that the snapshot timeout allows for. A dead member is detected long before
/// that timeout, and progress reports restart it.
const SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Time allowed for a snapshot and its installation, in addition to the transfer time.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval for reporting follower progress to Raft when that progress commits nothing.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(10);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates a [`RaftClient`] for each peer. The clients read the vote, the last index and the commit
/// position from the log store. The batcher tells them if another entry is about to follow.
pub struct Network(pub Arc<Peers>, pub LogStore, pub Arc<Batcher>);

/// openraft's client for one peer. openraft creates several clients per peer.
pub struct RaftClient {
    peer: Arc<Peer>,
    log_store: LogStore,
    batcher: Arc<Batcher>,
    /// True for the client of openraft's heartbeat worker.
    is_for_heartbeats: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &MemberInfo) -> RaftClient {
        let Self(peers, log_store, batcher) = self;
        let peer = peers.get_or_add(target, node);
        RaftClient { peer, log_store: log_store.clone(), batcher: batcher.clone(), is_for_heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &MemberInfo) -> RaftClient {
        RaftClient { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// A follower's acknowledged position when a request or stream started. Conflicts are checked
/// against this baseline, because a later acknowledgement may overtake the response.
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

    /// Records an acknowledgement. A conflict at an acknowledged entry is a rollback (see
    /// `guards::rollback`). openraft would retry it without a pause, so it becomes an error.
    fn check(self, peer: &Peer, result: AppendResult<TypeConfig>) -> RpcResult<AppendResult<TypeConfig>> {
        match result {
            Ok(matching) => peer.acks.record(peer.id, self.term, matching),
            Err(AppendError::Conflict { log_id: at, .. }) if Some(at) <= self.matching => {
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

/// Decodes and validates a follower's response. `newest` is the last entry sent, and the response
/// must not refer to a later entry.
fn validate_response(
    peer: &Peer,
    response: peer::AppendResponse,
    newest: Option<LogId>,
) -> RpcResult<AppendResult<TypeConfig>> {
    peer.check_term(response.higher.as_ref()).map_err(malformed)?;
    let result = codec::decode_append_response(response).map_err(malformed)?;
    let reported = match &result {
        Ok(matching) => *matching,
        Err(AppendError::Conflict { log_id: at, .. }) => Some(*at),
        Err(AppendError::HigherVote(_)) => None,
    };
    if reported > newest {
        return Err(malformed(Malformed(format!(
            "the response refers to {reported:?}, but the newest entry sent is {newest:?}"
        ))));
    }
    Ok(result)
}

/// Flow control for the unacknowledged requests to one follower.
#[derive(Default)]
struct InFlight {
    // Locked briefly per request and per response.
    window: Mutex<Window>,
    drained: Notify,
}

#[derive(Default)]
struct Window {
    request_sizes: VecDeque<usize>,
    total_bytes: usize,
    /// The last entry sent.
    newest: Option<LogId>,
    /// True once the request stream has ended.
    is_closed: bool,
}

impl InFlight {
    fn has_capacity(&self) -> bool {
        let window = self.window.lock();
        // A request that exceeds the whole budget is sent alone.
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

    /// Records a request. Turns it into a commit notice if its response would repeat an earlier one.
    fn on_send(&self, request: &mut peer::AppendRequest) {
        let last = codec::last_log_id(request);
        let mut window = self.window.lock();
        request.is_commit_notice = request.entries.is_empty() && last.is_some() && last == window.newest;
        if request.is_commit_notice {
            return;
        }
        let bytes = codec::payload_bytes(request);
        window.request_sizes.push_back(bytes);
        window.total_bytes += bytes;
        window.newest = window.newest.max(last);
    }

    /// Records the end of the request stream.
    fn close(&self) {
        self.window.lock().is_closed = true;
    }

    /// Releases the oldest request, and returns the last entry sent.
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

    /// Returns true if the request stream has ended and every request has its response.
    fn has_finished(&self) -> bool {
        let window = self.window.lock();
        window.is_closed && window.request_sizes.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.window.lock().request_sizes.is_empty()
    }
}

/// Sends a request without entries.
///
/// The wait for a heartbeat ends when the next one is due, but a distant or busy follower may
/// always take longer than that. A late response therefore completes whichever heartbeat is waiting
/// when it arrives.
async fn heartbeat(peer: &Arc<Peer>, request: AppendEntriesRequest<TypeConfig>) -> RpcResult<AppendResult<TypeConfig>> {
    let (vote, started, baseline) = (request.vote, peer.now(), AckBaseline::capture(peer, &request.vote));
    let request = codec::encode_append(peer.envelope(), request);
    let last = codec::last_log_id(&request);
    peer.record_heartbeat(started);
    let (target, mut responses) = (peer.clone(), peer.heartbeat_ack.subscribe());
    let call = task::spawn(async move {
        let response = target.call_control(target.heartbeat_timeout(), &request).await.map_err(to_rpc_error)?;
        target.record_round_trip(started);
        let result = baseline.check(&target, validate_response(&target, response, last)?)?;
        // A response that was buffered while this process was paused is stale.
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

/// Waits for the next heartbeat response that acknowledges `vote` and the log up to at least
/// `last`. Returns the follower's matching log ID.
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

/// Scheduler yields to wait for the next batch after a commit. This many tasks run in sequence on
/// this thread between committing one batch and appending the next.
const PIGGYBACK_YIELDS: u32 = 6;

/// Returns the next request to send. openraft announces each commit in an empty request, often just
/// before the next entries, which carry the commit index too. The empty request is dropped if those
/// entries are already queued. Otherwise it leaves at once, ahead of the client's response.
async fn next_request<S>(input: &mut S, batcher: &Batcher) -> Option<AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let mut request = input.next().await?;
    while request.entries.is_empty() && batcher.has_queued() {
        let Some(next) = next_within_yields(input, PIGGYBACK_YIELDS).await else { break };
        request = next;
    }
    Some(request)
}

/// Returns the next item of `input`, if it arrives within `yields` scheduler yields.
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

type AppendResults<'s> = BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>;

/// Opens a stream that carries all of `input`.
async fn append<S>(
    peer: Arc<Peer>,
    log_store: LogStore,
    batcher: Arc<Batcher>,
    mut input: S,
) -> RpcResult<AppendResults<'static>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
    let baseline = AckBaseline::capture(&peer, &first.vote);
    // The flag applied to the previous stream.
    peer.needs_snapshot.store(false, Ordering::Relaxed);
    let (in_flight, is_on_fallback) = (Arc::new(InFlight::default()), peer.uses_fallback());
    let requests = {
        let (peer, in_flight) = (peer.clone(), in_flight.clone());
        let input = stream::once(ready(first)).chain(input).fuse();
        stream::unfold((input, true), move |(mut input, is_first)| {
            let (peer, in_flight, batcher) = (peer.clone(), in_flight.clone(), batcher.clone());
            async move {
                in_flight.await_capacity().await;
                // Leave a fallback once the stream's own connection is back.
                let should_move = is_on_fallback && !peer.uses_fallback();
                let is_usable =
                    || !should_move && peer.is_outbound_open() && !peer.has_other_history() && !peer.is_outdated();
                let Some(request) = next_request(&mut input, &batcher).await.filter(|_| is_usable()) else {
                    in_flight.close();
                    return None;
                };
                let mut request = codec::encode_append(peer.envelope().filter(|_| is_first), request);
                in_flight.on_send(&mut request);
                Some((request, (input, false)))
            }
        })
    };
    let responses = peer.append(APPEND_TIMEOUT, requests).await.map_err(to_rpc_error)?;
    let progress = FollowerProgress { responses, peer, in_flight, log_store, baseline, reported_at: None };
    let results = stream::unfold(Some(progress), |progress| async {
        let mut progress = progress?;
        let result = progress.next().await?;
        let succeeded = matches!(result, Ok(Ok(_)));
        Some((result, succeeded.then_some(progress)))
    });
    Ok(results.boxed())
}

/// Turns a follower's responses into progress reports for Raft.
struct FollowerProgress {
    responses: ResponseStream<peer::AppendResponse>,
    peer: Arc<Peer>,
    in_flight: Arc<InFlight>,
    log_store: LogStore,
    baseline: AckBaseline,
    /// Time of the last report to Raft.
    reported_at: Option<Duration>,
}

impl FollowerProgress {
    /// Returns the next result to report to Raft.
    ///
    /// Most entries commit before the slowest follower responds. Reporting that response would cost
    /// a Raft loop iteration and a metrics rebuild. It is skipped if a later response is certain to
    /// supersede it, unless the report interval has passed.
    async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        loop {
            let result = next_response(&mut self.responses, &self.peer, &self.in_flight).await?;
            match (&result, self.in_flight.is_empty()) {
                (Err(error), false) => self.peer.record_broken_transfer(error),
                (Ok(Ok(_)), true) => self.peer.record_finished_transfer(),
                _ => {}
            }
            let result = result.and_then(|result| self.baseline.check(&self.peer, result));
            let Ok(Ok(matching)) = result else { return Some(result) };
            let (now, committed) = (self.peer.now(), self.log_store.committed());
            let is_report_due =
                self.reported_at.is_none_or(|reported_at| now.saturating_sub(reported_at) >= PROGRESS_REPORT_INTERVAL);
            if is_report_due || matching > committed || self.in_flight.is_empty() {
                self.reported_at = Some(now);
                self.peer.record_heartbeat(now);
                return Some(Ok(Ok(matching)));
            }
        }
    }
}

async fn next_response(
    responses: &mut ResponseStream<peer::AppendResponse>,
    peer: &Peer,
    in_flight: &InFlight,
) -> Option<RpcResult<AppendResult<TypeConfig>>> {
    loop {
        let has_in_flight = !in_flight.is_empty();
        let response = match unless_stalled(APPEND_TIMEOUT, || peer.append_progress(), responses.next()).await {
            Some(response) => response?,
            None if has_in_flight => {
                peer.metrics.sent_failures.inc();
                return Some(Err(RPCError::Unreachable(unreachable(&format!(
                    "member {:x} did not respond for {APPEND_TIMEOUT:?}",
                    peer.id
                )))));
            }
            // openraft polls a stopped stream to its end, which a hung follower never sends.
            None if in_flight.has_finished() => return None,
            None => continue,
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
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let response = heartbeat(&self.peer, rpc);
        if !self.is_for_heartbeats {
            return response.await;
        }
        // openraft sends no heartbeat while one is pending. A lost one would silence the leader, and
        // a long round trip would let its lease expire between responses.
        let response = tokio::time::timeout(option.hard_ttl(), response).await;
        response.map_err(|elapsed| RPCError::Unreachable(unreachable(&elapsed)))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> futures_util::future::BoxFuture<'s, RpcResult<AppendResults<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let peer = self.peer.clone();
        let log_store = self.log_store.clone();
        let batcher = self.batcher.clone();
        Box::pin(async move {
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            if !first.entries.is_empty() {
                return append(peer, log_store, batcher, stream::once(ready(first)).chain(input)).await;
            }
            let result = self.append_entries(first, option).await?;
            let succeeded = result.is_ok();
            let head = stream::once(ready(Ok(result)));
            if !succeeded {
                return Ok(head.boxed());
            }
            // The stream opens only if another request follows, which none does after a heartbeat.
            let rest = stream::once(append(peer, log_store, batcher, input)).flat_map(|opened| match opened {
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
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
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
        let request = codec::encode_transfer(self.peer.envelope(), &request);
        let response = self.peer.call_control(option.soft_ttl(), &request).await.map_err(to_rpc_error)?;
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
        if self.peer.acks.own_rollback().is_some() {
            return Err(RPCError::Unreachable(unreachable(&"a rolled-back member does not campaign")));
        }
        let request = codec::encode_vote_request(self.peer.envelope(), request, pre_vote);
        let response = self.peer.request_vote(timeout, &request).await.map_err(to_rpc_error)?;
        self.peer.check_term(response.vote.as_ref()).map_err(malformed)?;
        codec::decode_vote_response(response).map_err(malformed)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // Probe the peer first, because openraft retries twice per second while a member is down.
        let request = peer::ConfirmRequest {
            envelope: self.peer.envelope(),
            precedes_snapshot: true,
            ..peer::ConfirmRequest::default()
        };
        let receiver = self
            .peer
            .call_control(self.peer.response_timeout * 2, &request)
            .await
            .map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))?;
        if self.peer.is_out_of_space.load(Ordering::Relaxed)
            && self.send_entries_up_to(vote, snapshot.meta.last_log_id).await
        {
            self.peer.is_out_of_space.store(false, Ordering::Relaxed);
            return Ok(SnapshotResponse::new(vote));
        }
        let unreadable = |error: io::Error| StreamingError::Unreachable(unreachable(&error));
        let outgoing = Outgoing::new(&snapshot.snapshot.manifest, &receiver.received_files);
        // The transfer pins only the files that it needs.
        drop(snapshot.snapshot);
        let bytes = outgoing.bytes;
        let header = |bytes| {
            let (envelope, vote) = (self.peer.envelope(), Some(codec::encode_vote(&vote)));
            let head =
                peer::SnapshotHead { envelope, vote, last: snapshot.meta.last_log_id.map(codec::encode_log_id), bytes };
            peer::SnapshotRequest { head: Some(head), chunk: Bytes::new() }
        };
        if self.peer.is_out_of_space.load(Ordering::Relaxed) {
            self.probe_free_space(header(bytes)).await?;
        }
        tracing::info!(to = format!("{:x}", self.peer.id), bytes, "sending a snapshot");
        let (transfer, started) = (self.peer.metrics.snapshots_sent.begin(), self.peer.now());
        let (reader, chunks) = stream_snapshot(outgoing, self.log_store.catch_up_io.clone());
        let requests = stream::once(ready(header(bytes))).chain(chunks);
        let response = self.peer.send_file(snapshot_timeout(bytes), requests).await;
        self.peer.is_out_of_space.store(is_rejected_with(&response, Code::ResourceExhausted), Ordering::Relaxed);
        // The reader finishes when the stream ends. Check it first, because a read error truncates
        // the stream.
        reader.await.map_err(io::Error::other).and_then(|read| read).map_err(unreadable)?;
        let response = response.inspect_err(|failure| self.peer.record_broken_transfer(failure));
        let response = response.map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))?;
        let leader_vote = vote;
        let vote = self.peer.check_term(response.vote.as_ref()).and_then(|()| codec::decode_vote(response.vote));
        let vote = vote.map_err(|error| StreamingError::Network(NetworkError::new(&AnyError::new(&error))))?;
        if vote == leader_vote {
            self.peer.acks.record(self.peer.id, leader_vote.leader_id.term, snapshot.meta.last_log_id);
        }
        transfer.succeeded(self.peer.now().saturating_sub(started).as_secs_f64());
        tracing::info!(to = format!("{:x}", self.peer.id), bytes, "snapshot sent");
        Ok(SnapshotResponse::new(vote))
    }

    /// Sends the committed entries up to `last` instead of a snapshot, if the log continues the
    /// follower's. Returns true if the follower has acknowledged `last`.
    ///
    /// A follower without space for two states fetches a snapshot outside Raft. openraft never probes a
    /// follower again once it needs a snapshot, and would offer one forever.
    async fn send_entries_up_to(&self, vote: Vote, last: Option<LogId>) -> bool {
        let Some((purged, last)) = self.log_store.purged().zip(last) else { return false };
        if !self.has_entry(vote, purged).await {
            return false;
        }
        let requests = stream::unfold((self.log_store.clone(), purged), move |(log_store, previous)| async move {
            if previous.index >= last.index {
                return None;
            }
            let read = log_store.read(previous.index + 1, last.index + 1).await;
            // A purge may overtake the reads.
            let entries = read
                .ok()
                .filter(|entries| entries.first().is_some_and(|first| first.log_id.index == previous.index + 1))?;
            let end = entries.last()?.log_id;
            let request = AppendEntriesRequest::<TypeConfig> {
                vote,
                prev_log_id: Some(previous),
                leader_commit: Some(end),
                entries,
            };
            Some((request, (log_store, end)))
        });
        let Ok(mut results) =
            append(self.peer.clone(), self.log_store.clone(), self.batcher.clone(), Box::pin(requests)).await
        else {
            return false;
        };
        while matches!(results.next().await, Some(Ok(Ok(matching))) if matching < Some(last)) {}
        self.has_entry(vote, last).await
    }

    /// Returns true if the follower confirms that its log is durable up to `id`.
    async fn has_entry(&self, vote: Vote, id: LogId) -> bool {
        let probe = AppendEntriesRequest { vote, prev_log_id: Some(id), leader_commit: None, entries: Vec::new() };
        matches!(heartbeat(&self.peer, probe).await, Ok(Ok(_)))
    }

    /// Sends only the snapshot header to a peer that had no space for the previous snapshot. This
    /// avoids reading the files for another rejection.
    async fn probe_free_space(&self, header: peer::SnapshotRequest) -> Result<(), StreamingError<TypeConfig>> {
        let response = self.peer.send_file(self.peer.response_timeout * 2, stream::once(ready(header))).await;
        if is_rejected_with(&response, Code::InvalidArgument) {
            // The peer has space, and rejected the snapshot only because the data was missing.
            return Ok(());
        }
        response.map(drop).map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))
    }
}

fn is_rejected_with<T>(response: &Result<T, CallError>, code: Code) -> bool {
    matches!(response, Err(CallError::Unknown(status)) if status.code() == code)
}

/// Returns the timeout for a vote request, which covers the round trip and the voter's fsync. It is
/// just below Raft's own timeout, so that a lost request is still counted as a failure.
fn vote_timeout(option: &RPCOption) -> Duration {
    option.hard_ttl() / 20 * 19
}

/// Returns the timeout for sending and installing a snapshot of `bytes` bytes.
fn snapshot_timeout(bytes: u64) -> Duration {
    INSTALL_TIMEOUT + Duration::from_secs(bytes / SNAPSHOT_BYTES_PER_SECOND_MIN)
}

/// Streams a snapshot at the rate limit. Returns the reader task and the chunks.
pub(crate) fn stream_snapshot(
    outgoing: Outgoing,
    disk: PendingIo,
) -> (Task<io::Result<()>>, impl Stream<Item = peer::SnapshotRequest> + Send + 'static) {
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    (task::spawn(read_chunks(outgoing, disk, sender)), throttled(ReceiverStream::new(chunks)))
}

/// Reads a snapshot into `chunks` until it ends or the receiver is dropped. Holds no thread while it
/// waits for a slow receiver.
async fn read_chunks(
    mut outgoing: Outgoing,
    disk: PendingIo,
    chunks: mpsc::Sender<peer::SnapshotRequest>,
) -> io::Result<()> {
    loop {
        let chunk;
        (chunk, outgoing) = disk.spawn(move || (outgoing.next(), outgoing)).await.map_err(io::Error::other)?;
        let Some(chunk) = chunk.transpose()? else { return Ok(()) };
        if chunks.send(peer::SnapshotRequest { head: None, chunk }).await.is_err() {
            return Ok(());
        }
    }
}

/// Paces chunks at the snapshot rate limit. A sleep per chunk would fall far short of that rate,
/// because it is rounded up to a millisecond and adds to the time spent sending.
fn throttled(
    chunks: impl Stream<Item = peer::SnapshotRequest> + Send + 'static,
) -> impl Stream<Item = peer::SnapshotRequest> + Send + 'static {
    let period = Duration::from_nanos(CHUNK_BYTES as u64 * 1_000_000_000 / SNAPSHOT_BYTES_PER_SECOND);
    let mut ticks = tokio::time::interval(period);
    // tokio still makes up for a few milliseconds, but a longer stall earns no burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    chunks.zip(IntervalStream::new(ticks)).map(|(chunk, _)| chunk)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use http::{HeaderMap, HeaderValue};
    use kelson_base::clock::Clock;
    use kelson_base::config::{Config, Url};
    use kelson_base::metrics::Metrics;
    use kelson_store::persist::raft_types::log_id;
    use kelson_store::storage::fs::{Disk as _, SimDisk};
    use kelson_store::storage::wal::{Wal, WalOptions};
    use tokio::io::{DuplexStream, duplex};
    use tokio_stream::wrappers::WatchStream;

    use super::*;
    use crate::raft::Identity;
    use crate::raft::transport::dial::TcpDialer;
    use crate::raft::transport::{Dial, DialFuture, Io};

    /// Responds to each request only when the next request arrives.
    async fn respond_late(server_io: DuplexStream, received: mpsc::Sender<()>) {
        let (mut connection, mut waiting) = (h2::server::handshake(server_io).await.unwrap(), None);
        while let Some(Ok((_, respond))) = connection.accept().await {
            if let Some(mut before) = waiting.replace(respond) {
                let mut body = before.send_response(http::Response::new(()), false).unwrap();
                // An empty gRPC message.
                body.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
                let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);
                body.send_trailers(trailers).unwrap();
            }
            received.send(()).await.unwrap();
        }
    }

    /// Connects to a mock peer whose latency exceeds the heartbeat interval. The channel reports
    /// each request received.
    struct HighLatencyDialer(mpsc::Sender<()>);

    impl Dial for HighLatencyDialer {
        fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
            let (client_io, server_io) = duplex(1 << 16);
            tokio::spawn(respond_late(server_io, self.0.clone()));
            Box::pin(async move { Ok(Box::new(client_io) as Box<dyn Io>) })
        }
    }

    /// Otherwise an idle leader with distant followers concludes that it has lost its quorum, and
    /// elections never stop.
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
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all(Path::new("/log")).unwrap();
        let (wal, recovered) = Wal::open(disk, Path::new("/log"), WalOptions::in_memory(Clock::system())).unwrap();
        let log_store = LogStore::new(Arc::new(wal), &recovered).unwrap();
        let mut network = Network(Arc::new(peers), log_store, Arc::new(Batcher::new(1)));
        let info = MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], becomes_voter: false };
        let mut client = network.new_heartbeat_client(2, &info).await;
        let mut beat = async |interval| {
            let vote = Vote::new_committed(1, 1);
            let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
            client.stream_append(stream::iter([request]), RPCOption::new(interval)).await?.next().await.unwrap()
        };
        let first = tokio::time::timeout(Duration::from_secs(60), beat(Duration::from_millis(1))).await;
        assert!(first.expect("a pending heartbeat makes way for the next").is_err());
        requests.recv().await.unwrap();
        assert!(matches!(beat(Duration::from_secs(60)).await, Ok(Ok(None))));
    }

    #[tokio::test]
    async fn conflict_is_rollback_only_at_previously_acknowledged_entry() {
        let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
        let peers = Peers::new(identity, Arc::new(TcpDialer), None, metrics, Clock::system(), Duration::from_secs(60));
        let peer = peers.get_or_add(2, &MemberInfo::default());
        peers.acks().track([2].into());
        let begin = |term| AckBaseline::capture(&peer, &Vote::new_committed(term, 1));
        let conflict = |index| Err(AppendError::Conflict { log_id: log_id(3, index), hint: None });
        let overtaken = begin(3);
        assert!(begin(3).check(&peer, Ok(Some(log_id(3, 9)))).is_ok());
        assert!(overtaken.check(&peer, conflict(5)).is_ok());
        assert!(begin(3).check(&peer, conflict(10)).is_ok());
        assert!(begin(5).check(&peer, conflict(9)).is_ok(), "the leader of term 4 may have truncated it");
        assert!(peers.acks().rolled_back().is_empty());
        assert!(matches!(begin(3).check(&peer, conflict(9)), Err(RPCError::Unreachable(_))));
        assert_eq!(peers.acks().rolled_back(), [2]);
    }

    /// A fixed timeout would abort every attempt to send a large snapshot over a slow link.
    #[test]
    fn snapshot_timeout_allows_ten_megabits_per_second() {
        let bytes = 8 << 30;
        assert!(snapshot_timeout(bytes) >= Duration::from_secs(bytes / (10_000_000 / 8)));
    }

    /// A shorter timeout can prevent elections with slow disks or high latency.
    #[test]
    fn vote_timeout_is_just_below_raft_timeout() {
        let raft_timeout = Duration::from_millis(400);
        let timeout = vote_timeout(&RPCOption::new(raft_timeout));
        assert!(timeout < raft_timeout && timeout > raft_timeout / 10 * 9, "{timeout:?}");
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
