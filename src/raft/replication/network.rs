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

use super::lazy_replication::{Feed, REST};
use crate::base::blocking::Later;
use crate::base::memory_budget;
use crate::persist::raft_types::{LogId, MemberInfo, TypeConfig, Vote};
use crate::persist::snapshot::SnapshotFile;
use crate::proto::peer;
use crate::raft::log_store::LogStore;
use crate::raft::transport::codec::{self, Malformed};
use crate::raft::transport::connection::Answers;
use crate::raft::transport::{CallError, Peer, Peers};
use crate::storage::fs::File;

/// Requests sent to one follower and not answered yet.
const UNANSWERED_REQUESTS_MAX: usize = 64;
/// A follower that answers nothing for so long, with requests under way, is taken to be out of reach.
const APPEND_DEADLINE: Duration = Duration::from_secs(5);
/// A snapshot goes in pieces of this size …
const CHUNK_BYTES: usize = 256 << 10;
/// … of which so many wait for the network …
const CHUNKS_WAITING_MAX: usize = 4;
/// … and not faster than this, so that the log's disk and the network keep room for writes.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 128 << 20;
/// A way that is slower than this is too slow for files. That a member is gone is noticed long before their deadline.
const SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// How long a file may take beyond what its size explains, with its installation.
const INSTALL_DEADLINE: Duration = Duration::from_secs(600);

/// For so long Raft need not hear how far a follower is, where that commits nothing.
const PROGRESS_PATIENCE: Duration = Duration::from_millis(10);

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Makes a [`Connection`] for each other member, whose answers this log hears of.
pub struct Network(pub Arc<Peers>, pub LogStore);

/// openraft's way to one other member; it makes several for one.
///
/// The last field is this member's term when it was made.
pub struct Connection(Arc<Peer>, LogStore, u64);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &MemberInfo) -> Connection {
        Connection(self.0.peer(target, node), self.1.clone(), term_of(&self.1))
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
struct Acknowledged {
    term: u64,
    matching: Option<LogId>,
}

impl Acknowledged {
    fn by(peer: &Peer, vote: &Vote) -> Self {
        let term = vote.leader_id.term;
        Self { term, matching: peer.acks.matching(peer.id, term) }
    }

    /// Records an acknowledgement. A conflict at an acknowledged entry is a
    /// [rollback](super::rollback), which openraft would retry without a pause, so it becomes an error.
    fn check(self, peer: &Peer, result: StreamAppendResult<TypeConfig>) -> Rpc<StreamAppendResult<TypeConfig>> {
        match result {
            Ok(matching) => peer.acks.record(peer.id, self.term, matching),
            Err(StreamAppendError::Conflict(at)) if Some(at) <= self.matching => {
                peer.acks.note_rolled_back(peer.id);
                return Err(RPCError::Unreachable(unreachable(&"it has lost entries that it acknowledged")));
            }
            Err(_) => {}
        }
        Ok(result)
    }
}

fn unreachable(reason: &dyn std::fmt::Display) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason.to_string())
}

fn failed(failure: CallError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(unreachable(&failure))
}

fn malformed(error: Malformed) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&AnyError::new(&error)))
}

/// What a follower answers to requests that went up to `newest`. Whatever it is, the leader must be able to go by it.
fn to_appended(
    peer: &Peer,
    answer: peer::AppendResponse,
    newest: Option<LogId>,
) -> Rpc<StreamAppendResult<TypeConfig>> {
    peer.check_term(answer.higher.as_ref()).map_err(malformed)?;
    peer.haste.note_watched(answer.watched);
    let result = codec::to_appended(answer).map_err(malformed)?;
    let told = match &result {
        Ok(matching) => *matching,
        Err(StreamAppendError::Conflict(at)) => Some(*at),
        Err(StreamAppendError::HigherVote(_)) => None,
    };
    if told > newest {
        return Err(malformed(Malformed(format!(
            "an answer about {told:?}, when the newest entry sent is {newest:?}"
        ))));
    }
    Ok(result)
}

/// Requests under way to one follower, by size.
#[derive(Default)]
struct UnderWay {
    // Guards the sizes; held to add or take one.
    sizes: Mutex<Sizes>,
    answered: Notify,
}

#[derive(Default)]
struct Sizes {
    each: VecDeque<usize>,
    sum: usize,
    /// How far the furthest request went.
    newest: Option<LogId>,
    /// What the follower was told to be committed.
    committed: Option<LogId>,
    /// No request follows.
    is_over: bool,
}

impl UnderWay {
    fn has_room(&self) -> bool {
        let sizes = self.sizes.lock();
        // A request that is larger than the share goes alone.
        sizes.each.is_empty()
            || (sizes.sum < memory_budget::UNANSWERED.bytes() && sizes.each.len() < UNANSWERED_REQUESTS_MAX)
    }

    async fn room(&self) {
        while !self.has_room() {
            let answered = self.answered.notified();
            if self.has_room() {
                return;
            }
            answered.await;
        }
    }

    fn sent(&self, request: &peer::AppendRequest) {
        let bytes = codec::payload_bytes(request);
        let mut sizes = self.sizes.lock();
        sizes.each.push_back(bytes);
        sizes.sum += bytes;
        sizes.newest = sizes.newest.max(codec::last(request));
        sizes.committed = sizes.committed.max(request.committed.map(codec::to_id));
    }

    /// Whether the log was sent up to here.
    fn has_sent(&self, index: u64) -> bool {
        self.sizes.lock().newest.is_some_and(|newest| newest.index >= index)
    }

    /// Notes that there is no other request.
    fn end(&self) {
        self.sizes.lock().is_over = true;
    }

    /// Whether another answer is to come when so much is committed: to a request under way, or to the one that will tell of that.
    fn expects_more(&self, committed: Option<LogId>) -> bool {
        let sizes = self.sizes.lock();
        !sizes.each.is_empty() || (!sizes.is_over && sizes.committed < committed)
    }

    /// Notes an answer; gives how far the furthest request went.
    fn received(&self) -> Option<LogId> {
        let mut sizes = self.sizes.lock();
        if let Some(bytes) = sizes.each.pop_front() {
            sizes.sum -= bytes;
        }
        let newest = sizes.newest;
        drop(sizes);
        self.answered.notify_one();
        newest
    }

    fn is_empty(&self) -> bool {
        self.sizes.lock().each.is_empty()
    }
}

/// Sends a request without entries. openraft gives up a heartbeat when the next one is due. A member on another site, or a busy one, may
/// answer each of them later than that, and still follow. So an answer counts for whichever heartbeat waits when it comes.
async fn heartbeat(peer: &Arc<Peer>, request: AppendEntriesRequest<TypeConfig>) -> Rpc<StreamAppendResult<TypeConfig>> {
    let (vote, started, acknowledged) = (request.vote, peer.now(), Acknowledged::by(peer, &request.vote));
    let request = codec::append(peer.envelope(), request);
    let last = codec::last(&request);
    peer.beats(started);
    let (asking, mut answers) = (peer.clone(), peer.followed.subscribe());
    let asked = tokio::spawn(async move {
        let answer = asking.control(asking.patience(), &request).await.map_err(failed)?;
        asking.went_round(started);
        let result = acknowledged.check(&asking, to_appended(&asking, answer, last)?)?;
        // One that has lain here while this process slept says nothing of now.
        if let Ok(matching) = result
            && asking.now().saturating_sub(started) < asking.patience()
        {
            asking.followed.send_replace(Some((vote, matching)));
        }
        Ok::<_, RPCError<TypeConfig>>(result)
    });
    tokio::select! {
        biased;
        answer = asked => answer.map_err(|error| RPCError::Unreachable(unreachable(&error)))?,
        matching = next_followed(&mut answers, vote, last) => Ok(Ok(matching)),
    }
}

/// Returns when the follower is next heard to have the log of the leader with this vote, at least up to `last`; how far it has it.
async fn next_followed(
    answers: &mut watch::Receiver<Option<(Vote, Option<LogId>)>>,
    vote: Vote,
    last: Option<LogId>,
) -> Option<LogId> {
    while answers.changed().await.is_ok() {
        let answer = *answers.borrow();
        if let Some((_, matching)) = answer.filter(|(followed, matching)| *followed == vote && *matching >= last) {
            return matching;
        }
    }
    pending().await
}

/// Turns in which the entries come that a commit has let go: so many tasks run one after the other, on this thread, from the
/// one that commits a batch to the one that has written the next.
const TURNS_BEHIND_COMMIT: u32 = 6;
/// For so long nobody minds whether a follower hears of a commit, where no client waits for it.
const COMMIT_PATIENCE: Duration = Duration::from_millis(10);

/// What is sent next. openraft gives the news of a commit as soon as there are any, in a request without entries, and the next
/// entries, which know of it too, a moment later in another; the first is left out when the second comes in time.
///
/// `patience` is the stream's own. A timer that is new and due before all others has the runtime wake itself, for each commit.
async fn next_request<S>(
    input: &mut S,
    mut patience: Pin<&mut Sleep>,
    peer: &Peer,
) -> Option<AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let mut request = input.next().await?;
    if request.entries.is_empty() {
        patience.as_mut().reset(Instant::now() + COMMIT_PATIENCE);
    }
    while request.entries.is_empty() {
        let next = if peer.haste.wants_news(peer.now()) {
            within_turns(input, TURNS_BEHIND_COMMIT).await
        } else {
            tokio::select! {
                biased;
                next = input.next() => next,
                () = peer.haste.reads() => None,
                () = &mut patience => None,
            }
        };
        let Some(next) = next else { break };
        request = next;
    }
    Some(request)
}

/// The next of `input`, if it comes while so many turns of this thread pass.
async fn within_turns<T>(input: &mut (impl Stream<Item = T> + Unpin), turns: u32) -> Option<T> {
    let mut turns_left = turns;
    poll_fn(|context| match input.poll_next_unpin(context) {
        Poll::Pending if turns_left > 0 => {
            turns_left -= 1;
            context.waker().wake_by_ref();
            Poll::Pending
        }
        Poll::Pending => Poll::Ready(None),
        next @ Poll::Ready(_) => next,
    })
    .await
}

/// Lets a moment pass where nobody waits for the next entries, so that more go together.
async fn rest(peer: &Peer, feed: &Feed) {
    let now = peer.now();
    if feed.rests(peer.haste.is_great(now), now) {
        tokio::select! {
            biased;
            () = peer.haste.comes() => {}
            () = tokio::time::sleep(REST) => {}
        }
    }
}

type Appended<'s> = BoxStream<'s, Rpc<StreamAppendResult<TypeConfig>>>;

/// Opens a stream that carries all of `input`.
async fn append<S>(peer: Arc<Peer>, log_store: LogStore, mut input: S) -> Rpc<Appended<'static>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
    let acknowledged = Acknowledged::by(&peer, &first.vote);
    // That was about another stream.
    peer.is_left_behind.store(false, Ordering::Relaxed);
    let (under_way, feed) = (Arc::new(UnderWay::default()), Arc::new(peer.quickest.feed(peer.id)));
    let requests = {
        let (peer, under_way, feed, log_store) = (peer.clone(), under_way.clone(), feed.clone(), log_store.clone());
        let input = stream::once(ready(first)).chain(input).fuse();
        let patience = Box::pin(tokio::time::sleep(COMMIT_PATIENCE));
        stream::unfold((input, patience, true), move |(mut input, mut patience, is_first)| {
            let (peer, under_way, feed) = (peer.clone(), under_way.clone(), feed.clone());
            let has_all = under_way.has_sent(log_store.last_index());
            async move {
                under_way.room().await;
                if has_all {
                    rest(&peer, &feed).await;
                } else {
                    feed.note_behind();
                }
                let next = next_request(&mut input, patience.as_mut(), &peer).await;
                let Some(request) = next.filter(|_| peer.reaches()) else {
                    under_way.end();
                    feed.note_behind();
                    return None;
                };
                let request = codec::append(peer.envelope().filter(|_| is_first), request);
                under_way.sent(&request);
                if let Some(last) = codec::last(&request).filter(|_| !request.entries.is_empty()) {
                    feed.sent(last, peer.now());
                }
                Some((request, (input, patience, false)))
            }
        })
    };
    let answers = peer.append(APPEND_DEADLINE, requests).await.map_err(failed)?;
    let progress = Progress { answers, peer, under_way, feed, log_store, acknowledged, told: None };
    let results = stream::unfold(Some(progress), |progress| async {
        let mut progress = progress?;
        let result = progress.next().await?;
        let goes_on = matches!(result, Ok(Ok(_)));
        Some((result, goes_on.then_some(progress)))
    });
    Ok(results.boxed())
}

/// How far a follower is, by what it answers.
struct Progress {
    answers: Answers<peer::AppendResponse>,
    peer: Arc<Peer>,
    under_way: Arc<UnderWay>,
    feed: Arc<Feed>,
    log_store: LogStore,
    acknowledged: Acknowledged,
    /// When Raft was last told.
    told: Option<Duration>,
}

impl Progress {
    /// What Raft is to hear of next.
    ///
    /// Most entries are committed before the last member has answered. For such an answer alone Raft would go through a turn, and make all its
    /// metrics anew. It is passed over when another one is sure to come, which says as much; but Raft hears of some every few milliseconds.
    async fn next(&mut self) -> Option<Rpc<StreamAppendResult<TypeConfig>>> {
        loop {
            let result = next_answer(&mut self.answers, &self.peer, &self.under_way).await?;
            let result = result.and_then(|result| self.acknowledged.check(&self.peer, result));
            let Ok(Ok(matching)) = result else { return Some(result) };
            self.log_store.note_answer(matching);
            let (now, committed) = (self.peer.now(), self.log_store.committed());
            self.feed.answered(matching, now);
            let is_news = self.told.is_none_or(|told| now.saturating_sub(told) >= PROGRESS_PATIENCE);
            if is_news || matching > committed || !self.under_way.expects_more(committed) {
                self.told = Some(now);
                return Some(Ok(Ok(matching)));
            }
        }
    }
}

async fn next_answer(
    answers: &mut Answers<peer::AppendResponse>,
    peer: &Peer,
    under_way: &UnderWay,
) -> Option<Rpc<StreamAppendResult<TypeConfig>>> {
    loop {
        let waited_for = !under_way.is_empty();
        let answer = match tokio::time::timeout(APPEND_DEADLINE, answers.next()).await {
            Ok(answer) => answer?,
            Err(_) if waited_for => {
                peer.metrics.sent_failures.inc();
                return Some(Err(RPCError::Unreachable(unreachable(&format!(
                    "member {:x} answered nothing for {APPEND_DEADLINE:?}",
                    peer.id
                )))));
            }
            Err(_) => continue,
        };
        if !peer.hears() {
            return Some(Err(RPCError::Unreachable(unreachable(&"the answers are cut off"))));
        }
        if peer.is_left_behind.swap(false, Ordering::Relaxed) {
            let member = format!("{:x}", peer.id);
            tracing::info!(member, "it takes entries more slowly than they come, and gets a snapshot");
            return Some(Err(RPCError::Unreachable(unreachable(&"the log is not kept for it any longer"))));
        }
        return Some(match answer {
            Ok(answer) => {
                let newest = under_way.received();
                peer.answered();
                to_appended(peer, answer, newest)
            }
            Err(status) => {
                let failure = CallError::Unknown(status);
                peer.note(&failure);
                Err(failed(failure))
            }
        });
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<TypeConfig>> {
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
    ) -> futures_util::future::BoxFuture<'s, Rpc<Appended<'s>>>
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
                log_store.note_answer(*matching);
            }
            let goes_on = result.is_ok();
            let head = stream::once(ready(Ok(result)));
            if !goes_on {
                return Ok(head.boxed());
            }
            // Opened when openraft asks for more, which for a heartbeat is never.
            let rest = stream::once(append(peer, log_store, input)).flat_map(|opened| match opened {
                Ok(answers) => answers,
                Err(error) => stream::once(ready(Err(error))).boxed(),
            });
            Ok(head.chain(rest).boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        self.ballot(rpc, false, ballot_deadline(&option)).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        self.ballot(rpc, true, ballot_deadline(&option)).await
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
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let request = codec::transfer(self.0.envelope(), &request);
        let answer = self.0.control(option.soft_ttl(), &request).await.map_err(failed)?;
        if answer.refusal.is_empty() {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(answer.refusal)))
    }
}

impl Connection {
    async fn ballot(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        deadline: Duration,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        if self.0.acks.own_loss().is_some() {
            return Err(RPCError::Unreachable(unreachable(&"a rolled-back member does not campaign")));
        }
        let request = codec::vote_request(self.0.envelope(), request, pre_vote);
        let answer = self.0.control(deadline, &request).await.map_err(failed)?;
        self.0.check_term(answer.vote.as_ref()).map_err(malformed)?;
        codec::to_vote_response(answer).map_err(malformed)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // There may be a newer one when it has arrived, and this file goes with its last reader.
        let snapshot = Later::new(snapshot);
        // All of the file is read before any of it is sent, and openraft tries again twice a second for as long as a member is away.
        let request = peer::ConfirmRequest { envelope: self.0.envelope(), ..peer::ConfirmRequest::default() };
        if let Err(failure) = self.0.control(self.0.answer_deadline * 2, &request).await {
            return Err(StreamingError::Unreachable(unreachable(&failure)));
        }
        let unreadable = |error: io::Error| {
            StreamingError::Unreachable(unreachable(&format!("{}: {error}", snapshot.snapshot.path().display())))
        };
        let head = |bytes| {
            let (envelope, vote) = (self.0.envelope(), Some(codec::vote(&vote)));
            let head = peer::SnapshotHead { envelope, vote, last: snapshot.meta.last_log_id.map(codec::id), bytes };
            peer::SnapshotRequest { head: Some(head), chunk: Bytes::new() }
        };
        if self.0.lacks_room.load(Ordering::Relaxed) {
            let file = snapshot.snapshot.clone();
            let bytes = crate::base::blocking::spawn(move || file.open()?.len()).await.map_err(io::Error::other);
            self.ask_for_room(head(bytes.and_then(|bytes| bytes).map_err(unreadable)?)).await?;
        }
        let file = snapshot.snapshot.open_checked().await.map_err(unreadable)?;
        let bytes = file.len().map_err(unreadable)?;
        tracing::info!(to = format!("{:x}", self.0.id), bytes, "sending a snapshot");
        let (transfer, started) = (self.0.metrics.snapshots_sent.begin(), self.0.now());
        let (reading, parts) = stream_file(file);
        let requests = stream::once(ready(head(bytes))).chain(parts);
        let answer = self.0.send_file(file_deadline(bytes), requests).await;
        self.0.lacks_room.store(is_refused_with(&answer, Code::ResourceExhausted), Ordering::Relaxed);
        // Ends with the stream, whichever way that ended; an unreadable file cut the stream short.
        reading.await.map_err(io::Error::other).and_then(|read| read).map_err(unreadable)?;
        let answer = answer.map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))?;
        let own = vote;
        let vote = self.0.check_term(answer.vote.as_ref()).and_then(|()| codec::to_vote(answer.vote));
        let vote = vote.map_err(|error| StreamingError::Network(NetworkError::new(&AnyError::new(&error))))?;
        if vote == own {
            self.0.acks.record(self.0.id, own.leader_id.term, snapshot.meta.last_log_id);
        }
        transfer.succeeded(self.0.now().saturating_sub(started).as_secs_f64());
        tracing::info!(to = format!("{:x}", self.0.id), bytes, "snapshot sent");
        Ok(SnapshotResponse::new(vote))
    }

    /// Announces a file to a member that had no room for the one before, and sends nothing of it: all of it would be read for that.
    async fn ask_for_room(&self, head: peer::SnapshotRequest) -> Result<(), StreamingError<TypeConfig>> {
        let answer = self.0.send_file(self.0.answer_deadline * 2, stream::once(ready(head))).await;
        if is_refused_with(&answer, Code::InvalidArgument) {
            // It has room, and waited for the rest.
            return Ok(());
        }
        answer.map(drop).map_err(|failure| StreamingError::Unreachable(unreachable(&failure)))
    }
}

fn is_refused_with<T>(answer: &Result<T, CallError>, code: Code) -> bool {
    matches!(answer, Err(CallError::Unknown(status)) if status.code() == code)
}

/// How long a vote may take, with the way there and back and the voter's disk: nearly as long as Raft waits, so that one which is lost is
/// still counted.
fn ballot_deadline(option: &RPCOption) -> Duration {
    option.hard_ttl() / 20 * 19
}

/// By when a member has a file of so many bytes, and has answered.
fn file_deadline(bytes: u64) -> Duration {
    INSTALL_DEADLINE + Duration::from_secs(bytes / SNAPSHOT_BYTES_PER_SECOND_MIN)
}

/// The bytes of a file, no faster than a snapshot may go, and the work that reads it.
pub(crate) fn stream_file(
    file: Arc<dyn File>,
) -> (JoinHandle<io::Result<()>>, impl Stream<Item = peer::SnapshotRequest> + Send + 'static) {
    let (sender, chunks) = mpsc::channel(CHUNKS_WAITING_MAX);
    #[cfg(not(feature = "simulation"))]
    let reading = tokio::task::spawn_blocking(move || read_chunks(&*file, &sender));
    #[cfg(feature = "simulation")]
    let reading = tokio::spawn(async move { read_chunks(&*file, &sender).await });
    (reading, throttled(ReceiverStream::new(chunks)))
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
    use crate::raft::transport::{Dial, Dialled, Io, Tcp};
    use crate::storage::fs::{Disk as _, SimDisk};
    use crate::storage::wal::{Log, LogOptions};

    /// Answers each request when the next one has come.
    async fn answer_late(far: DuplexStream, asked: mpsc::Sender<()>) {
        let (mut connection, mut waiting) = (h2::server::handshake(far).await.unwrap(), None);
        while let Some(Ok((_, respond))) = connection.accept().await {
            if let Some(mut before) = waiting.replace(respond) {
                let mut body = before.send_response(http::Response::new(()), false).unwrap();
                // A message without any field, as gRPC sends it.
                body.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
                let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);
                body.send_trailers(trailers).unwrap();
            }
            asked.send(()).await.unwrap();
        }
    }

    /// The way to a member that is further away than heartbeats are apart; told of each request there.
    struct Far(mpsc::Sender<()>);

    impl Dial for Far {
        fn dial<'a>(&'a self, _: &'a Url) -> Dialled<'a> {
            let (near, far) = duplex(1 << 16);
            tokio::spawn(answer_late(far, self.0.clone()));
            Box::pin(async move { Ok(Box::new(near) as Box<dyn Io>) })
        }
    }

    /// A leader whose followers were that far away had no quorum in its own eyes when there was nothing to write, and fell silent, so that
    /// others were elected without end.
    #[tokio::test]
    async fn an_answer_counts_also_when_the_next_heartbeat_is_under_way() {
        let (asked, mut requests) = mpsc::channel(9);
        let peers = Peers::new(
            Arc::new(Identity::new(1, 1)),
            Arc::new(Far(asked)),
            None,
            Arc::new(Metrics::new(&Config::for_test())),
            Clock::system(),
            Duration::from_secs(60),
        );
        let peer = peers.peer(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], becomes_voter: false });
        let beat = || {
            let vote = Vote::new_committed(1, 1);
            heartbeat(&peer, AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() })
        };
        tokio::select! {
            answer = beat() => panic!("{answer:?}"),
            Some(()) = requests.recv() => {}
        }
        assert!(matches!(beat().await, Ok(Ok(None))));
    }

    /// A follower of an older release reports its rollback only by a conflict.
    #[tokio::test]
    async fn a_conflict_is_a_rollback_only_at_an_entry_acknowledged_before_the_request() {
        let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
        let peers = Peers::new(identity, Arc::new(Tcp), None, metrics, Clock::system(), Duration::from_secs(60));
        let peer = peers.peer(2, &MemberInfo::default());
        peers.acks().track([2].into());
        let begin = |term| Acknowledged::by(&peer, &Vote::new_committed(term, 1));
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
    async fn a_deposed_leader_does_not_poll_its_replication_stream() {
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all(Path::new("/log")).unwrap();
        let (log, recovered) = Log::open(disk, Path::new("/log"), LogOptions::in_memory(Clock::system())).unwrap();
        let mut log_store = LogStore::new(Arc::new(log), &recovered).unwrap();
        log_store.save_vote(&Vote::new_committed(4, 1)).await.unwrap();
        let (identity, metrics) = (Arc::new(Identity::new(1, 1)), Arc::new(Metrics::new(&Config::for_test())));
        let peers = Peers::new(identity, Arc::new(Tcp), None, metrics, Clock::system(), Duration::from_secs(60));
        let mut connection = Network(Arc::new(peers), log_store.clone()).new_client(2, &MemberInfo::default()).await;
        log_store.save_vote(&Vote::new_committed(5, 3)).await.unwrap();
        let input = stream::poll_fn(|_| -> Poll<Option<AppendEntriesRequest<TypeConfig>>> { panic!("it is polled") });
        let mut responses = connection.stream_append(input, RPCOption::new(Duration::from_secs(60))).await.unwrap();
        assert!(responses.next().await.is_none());
    }

    /// Whoever was to get one by a slow way was cut off after half an hour, each time.
    #[test]
    fn a_large_snapshot_has_the_time_that_ten_megabits_a_second_take() {
        let bytes = 8 << 30;
        assert!(file_deadline(bytes) >= Duration::from_secs(bytes / (10_000_000 / 8)));
    }

    /// A quarter of the time was left unused, and behind a slow disk or a long way nobody was elected.
    #[test]
    fn a_vote_has_nearly_all_the_time_that_raft_waits_for_it() {
        let waits = Duration::from_millis(400);
        let deadline = ballot_deadline(&RPCOption::new(waits));
        assert!(deadline < waits && deadline > waits / 10 * 9, "{deadline:?}");
    }

    #[test]
    fn an_answer_is_to_come_while_something_is_under_way_or_has_yet_to_be_told() {
        let (under_way, id) = (UnderWay::default(), |index| Some(log_id(1, index)));
        assert!(!under_way.expects_more(None));
        under_way.sent(&peer::AppendRequest { committed: id(4).map(codec::id), ..Default::default() });
        assert!(under_way.expects_more(id(4)), "to this one");
        under_way.received();
        assert!(!under_way.expects_more(id(4)));
        assert!(under_way.expects_more(id(5)), "it does not know of that");
        under_way.end();
        assert!(!under_way.expects_more(id(5)), "nor will it by this stream");
    }

    #[tokio::test]
    async fn what_comes_a_few_turns_later_is_waited_for() {
        let (commit, news) = watch::channel(0);
        let mut requests = WatchStream::from_changes(news);
        assert_eq!(within_turns(&mut requests, 6).await, None);
        let teller = tokio::spawn(async move {
            tokio::task::yield_now().await;
            commit.send_replace(1);
            commit
        });
        assert_eq!(within_turns(&mut requests, 6).await, Some(1));
        drop(teller.await.unwrap());
        assert_eq!(within_turns(&mut requests, 6).await, None, "it has ended");
    }
}
