//! Server side of the peer protocol. Authenticates each message and dispatches it to
//! `raft::peer_handler`, the lessor, the autopilot or the store.

mod lazy_decode;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use kelson_base::blocking::Pool;
use kelson_base::metrics::peers::PeerMetrics as Series;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::peer_server::{self, Peer as _};
use kelson_base::proto::peer::{self, Question, Reply};
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::limits::slow_client::Reclaimable;
use super::service_impl::service_impl;
use crate::autopilot;
use crate::lease::Lessor;
use crate::raft::peer_handler::{Rejection, RequestError};
use crate::raft::{self, Node, resync};

pub(crate) use lazy_decode::LazyMessage;

/// Maximum number of queued hash requests.
const QUEUED_HASHES_MAX: usize = 16;
/// A snapshot transfer that makes almost no progress for this long is aborted. Progress shows only
/// after half a flow-control window, which takes 42 s at 50 kB/s.
const FETCH_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent requests per multiplexed stream. Handling a request may require
/// authenticating its sender, which may be authenticating this member at the same time. Serving
/// requests in order would deadlock.
const CONCURRENT_REQUESTS_MAX: usize = 256;

/// Per-connection flag, set once an authenticated member has sent a message on the connection.
/// Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct PeerAuthFlag(Arc<AtomicBool>);

impl PeerAuthFlag {
    /// Marks the connection as authenticated.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns true if the connection belongs to an authenticated member.
    pub(crate) fn is_member(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The `Peer` service.
#[derive(Clone)]
pub struct PeerService {
    node: Arc<Node>,
    lessor: Arc<Lessor>,
    /// The current connection's flag, if the connection is not authenticated yet.
    auth_flag: Option<PeerAuthFlag>,
    /// Computes one hash at a time. Each scans the whole store, and a peer that retries has
    /// abandoned its earlier request.
    hash_pool: Pool,
    /// Allows one snapshot at a time to be hashed for `Fetch`.
    fetch_slot: Arc<Semaphore>,
    health: Option<HealthSource>,
}

/// Checks the local member for `Health`.
pub type HealthSource = Arc<dyn Fn(peer::HealthRequest) -> BoxFuture<'static, peer::HealthResponse> + Send + Sync>;

/// Response stream of `Fetch`.
pub type SnapshotStream = Pin<Box<dyn Stream<Item = Result<peer::SnapshotRequest, Status>> + Send>>;

/// Response stream of `Append`.
pub type AppendResponses = Pin<Box<dyn Stream<Item = Result<peer::AppendResponse, Status>> + Send>>;

/// Response stream of `Talk`, which multiplexes small RPCs.
pub type ReplyStream = Pin<Box<dyn Stream<Item = Result<Reply, Status>> + Send>>;

impl PeerService {
    /// Creates the service.
    pub fn new(node: Arc<Node>, lessor: Arc<Lessor>) -> Self {
        let (hash_pool, fetch_slot) = (Pool::new(1, QUEUED_HASHES_MAX), Arc::new(Semaphore::new(1)));
        Self { node, lessor, auth_flag: None, hash_pool, fetch_slot, health: None }
    }

    /// Enables `Health`, which needs the client services.
    #[must_use]
    pub(crate) fn with_health(self, health: HealthSource) -> Self {
        Self { health: Some(health), ..self }
    }

    /// Returns a handle that sets `auth_flag` when it authenticates a message.
    #[must_use]
    pub(crate) fn with_auth_flag(&self, auth_flag: PeerAuthFlag) -> Self {
        Self { auth_flag: Some(auth_flag), ..self.clone() }
    }

    /// Authenticates a message and records it in the sender's metrics.
    async fn admit(&self, envelope: Option<&peer::Envelope>, message: &impl Message) -> Result<(), Status> {
        let admitted = self.node.admit(envelope).await;
        if let (Some(auth_flag), Ok(())) = (&self.auth_flag, &admitted) {
            auth_flag.set();
        }
        let from = self.sender_metrics(envelope);
        match (&from, &admitted) {
            (Some(from), Ok(())) => from.received_bytes.inc_by(message.encoded_len() as u64),
            (Some(from), Err(_)) => from.received_failures.inc(),
            // Unknown senders must not create metric series.
            (None, _) => {}
        }
        admitted.map_err(|rejection| {
            let from = envelope.map(|envelope| format!("{:x}", envelope.from));
            tracing::debug!(%rejection, from, "rejected a peer message");
            rejection_status(&rejection)
        })
    }

    /// Returns the sender's metrics, if it is a known peer.
    fn sender_metrics(&self, envelope: Option<&peer::Envelope>) -> Option<Arc<Series>> {
        Some(self.node.peers().get(envelope?.from)?.metrics.clone())
    }

    /// Serves a leader's AppendEntries stream until it ends.
    ///
    /// # Errors
    /// Fails if the first message is rejected or malformed.
    pub(crate) async fn serve_appends(
        &self,
        mut requests: impl Stream<Item = Result<LazyMessage, Status>> + Send + Unpin + 'static,
    ) -> Result<AppendResponses, Status> {
        let Some(first) = requests.next().await.transpose()? else {
            return Ok(Box::pin(futures_util::stream::empty()));
        };
        let envelope = first.envelope();
        self.admit(envelope.as_ref(), &first).await?;
        let first = first.into_decoded::<peer::AppendRequest>()?;
        let from = envelope.map_or(0, |envelope| envelope.from);
        let rest = requests.map(|request| {
            let request = request?;
            Ok::<_, Status>((request.encoded_len(), request.into_decoded::<peer::AppendRequest>()?))
        });
        // End the stream if the sender is removed from the cluster, or turns out to hold another
        // history.
        let sender = self.node.peers().get(from);
        let (node, metrics) = (self.node.clone(), self.sender_metrics(envelope.as_ref()));
        let rest = rest.take_while(move |request| {
            match (request, &metrics) {
                (Ok((bytes, _)), Some(metrics)) => metrics.received_bytes.inc_by(*bytes as u64),
                (Ok(_), None) => {}
                (Err(error), metrics) => {
                    if let Some(metrics) = metrics {
                        metrics.received_failures.inc();
                    }
                    tracing::debug!(%error, "AppendEntries stream from a peer failed");
                }
            }
            let is_foreign = sender.as_ref().is_some_and(|sender| sender.has_other_history());
            std::future::ready(request.is_ok() && !node.is_removed(from) && !is_foreign)
        });
        let rest = rest.filter_map(|request| std::future::ready(request.ok().map(|(_, request)| request)));
        let requests = futures_util::stream::once(std::future::ready(first)).chain(rest);
        let responses = self.node.handle_append_stream(requests);
        Ok(Box::pin(responses.map(|response| response.map_err(|error| failure_status(&error)))))
    }

    /// Proposes a batch forwarded by another member.
    ///
    /// # Errors
    /// Fails if the sender is rejected or the outcome of the proposal is unknown.
    pub(crate) async fn serve_proposal(
        &self,
        request: Request<LazyMessage>,
    ) -> Result<Response<peer::ProposeResponse>, Status> {
        let request = request.into_inner();
        self.admit(request.envelope().as_ref(), &request).await?;
        let proposed = self.node.handle_propose(request.into_decoded()?).await;
        proposed.map(Response::new).map_err(|error| request_error_status(&error))
    }

    /// Serves a multiplexed stream. Replies are sent in completion order.
    pub(crate) fn serve_multiplexed(
        &self,
        questions: impl Stream<Item = Result<Question, Status>> + Send + 'static,
    ) -> ReplyStream {
        let peer = Arc::new(self.clone());
        let replies = questions.map(move |question| {
            let peer = peer.clone();
            async move { Ok::<_, Status>(peer.reply(question?).await) }
        });
        Box::pin(replies.buffer_unordered(CONCURRENT_REQUESTS_MAX))
    }

    /// Dispatches a multiplexed request to the method that it names.
    async fn reply(&self, question: Question) -> Reply {
        let Question { number, method, message } = question;
        let result = match &*method {
            "Confirm" => call_encoded(message, |request| self.confirm(request)).await,
            "ReadIndex" => call_encoded(message, |request| self.read_index(request)).await,
            "Renew" => call_encoded(message, |request| self.renew(request)).await,
            _ => Err(Status::unimplemented(method)),
        };
        match result {
            Ok(message) => Reply { number, message, ..Reply::default() },
            Err(status) => {
                Reply { number, code: status.code().into(), reason: status.message().to_owned(), ..Reply::default() }
            }
        }
    }
}

/// Decodes a request, calls its handler and encodes the response.
async fn call_encoded<Q, A, R>(message: Bytes, handler: impl FnOnce(Request<Q>) -> R) -> Result<Bytes, Status>
where
    Q: Message + Default,
    A: Message,
    R: Future<Output = Result<Response<A>, Status>>,
{
    let request = Q::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(handler(Request::new(request)).await?.into_inner().encode_to_vec().into())
}

/// Wraps a snapshot stream so that a stalled peer releases the only transfer slot.
fn with_stall_timeout(parts: resync::ChunkStream, timeout: Duration) -> SnapshotStream {
    let reclaimable = Reclaimable::new(parts, timeout, || true);
    Box::pin(futures_util::stream::poll_fn(move |cx| {
        let next = reclaimable.consume(|parts| {
            let next = parts.poll_next_unpin(cx);
            let bytes = if let Poll::Ready(Some(part)) = &next { part.chunk.len() as u64 } else { 0 };
            (next, bytes)
        });
        match next {
            Some(next) => next.map(|part| part.map(Ok)),
            None => Poll::Ready(Some(Err(Status::aborted("snapshot transfer aborted: the receiver read too slowly")))),
        }
    }))
}

fn rejection_status(rejection: &Rejection) -> Status {
    match rejection {
        Rejection::Removed => Status::permission_denied(rejection.to_string()),
        Rejection::Unauthenticated(_) => Status::unauthenticated(rejection.to_string()),
        Rejection::RolledBack => Status::data_loss(rejection.to_string()),
        Rejection::Malformed(_) => Status::invalid_argument(rejection.to_string()),
        Rejection::NoSpace { .. } => Status::resource_exhausted(rejection.to_string()),
        Rejection::ClusterMismatch
        | Rejection::MemberMismatch { .. }
        | Rejection::UnknownGroup(_)
        | Rejection::Diverged(_)
        | Rejection::HistoryMismatch
        | Rejection::NoKey
        | Rejection::Outdated(_)
        | Rejection::OriginMismatch => Status::failed_precondition(rejection.to_string()),
    }
}

fn failure_status(error: &raft::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn request_error_status(error: &RequestError) -> Status {
    match error {
        RequestError::Rejected(rejection) => rejection_status(rejection),
        RequestError::Failed(error) => failure_status(error),
    }
}

service_impl!(
    /// The RPCs of `kelson_peer.Peer`.
    impl peer_server::Peer for PeerService {
        type AppendStream = AppendResponses;
        type FetchStream = SnapshotStream;
        type TalkStream = ReplyStream;

        async fn append(
            &self,
            request: Request<Streaming<peer::AppendRequest>>,
        ) -> Result<Response<AppendResponses>, Status> {
            let requests =
                request.into_inner().map(|request| request.map(|request| LazyMessage::from_message(&request)));
            self.serve_appends(requests).await.map(Response::new)
        }

        async fn heartbeat(
            &self,
            request: Request<peer::AppendRequest>,
        ) -> Result<Response<peer::AppendResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            self.node.handle_heartbeat(request).await.map(Response::new).map_err(|error| request_error_status(&error))
        }

        async fn vote(&self, request: Request<peer::VoteRequest>) -> Result<Response<peer::VoteResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            self.node.handle_vote(request).await.map(Response::new).map_err(|error| request_error_status(&error))
        }

        async fn transfer_leader(
            &self,
            request: Request<peer::TransferLeaderRequest>,
        ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            self.node
                .handle_transfer_leader(request)
                .await
                .map(Response::new)
                .map_err(|error| request_error_status(&error))
        }

        async fn snapshot(
            &self,
            request: Request<Streaming<peer::SnapshotRequest>>,
        ) -> Result<Response<peer::SnapshotResponse>, Status> {
            let mut requests = request.into_inner();
            let first = requests.message().await?.and_then(|first| first.head);
            let head = first.ok_or_else(|| Status::invalid_argument("snapshot stream has no header"))?;
            self.admit(head.envelope.as_ref(), &head).await?;
            let metrics = self.sender_metrics(head.envelope.as_ref());
            // The installer detects a broken stream, because it is shorter than its header declares.
            let chunks = requests.take_while(|request| std::future::ready(request.is_ok()));
            let chunks = chunks.filter_map(|request| std::future::ready(request.ok().map(|request| request.chunk)));
            let chunks = chunks.inspect(move |chunk| {
                if let Some(metrics) = &metrics {
                    metrics.received_bytes.inc_by(chunk.len() as u64);
                }
            });
            let installed = self.node.handle_snapshot(head, Box::pin(chunks)).await;
            installed.map(Response::new).map_err(|error| request_error_status(&error))
        }

        async fn fetch(&self, request: Request<peer::FetchRequest>) -> Result<Response<SnapshotStream>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            // The whole file is hashed before it is sent.
            let _one_at_a_time =
                self.fetch_slot.acquire().await.map_err(|_| Status::unavailable("the member is shutting down"))?;
            let parts = self.node.handle_fetch(request.into_inner()).await.map_err(|error| failure_status(&error))?;
            Ok(Response::new(with_stall_timeout(parts, FETCH_STALL_TIMEOUT)))
        }

        async fn barrier(
            &self,
            request: Request<peer::BarrierRequest>,
        ) -> Result<Response<peer::BarrierResponse>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            let index = self.node.handle_barrier().await.map_err(|error| failure_status(&error))?;
            Ok(Response::new(peer::BarrierResponse { index }))
        }

        async fn records(
            &self,
            request: Request<peer::RecordsRequest>,
        ) -> Result<Response<peer::RecordsResponse>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            self.node.handle_records(request.get_ref()).await.map(Response::new).map_err(|error| failure_status(&error))
        }

        async fn confirm(
            &self,
            request: Request<peer::ConfirmRequest>,
        ) -> Result<Response<peer::ConfirmResponse>, Status> {
            let request = request.get_ref();
            if request.shown.is_some() {
                // This request is part of peer authentication. Authenticating it in turn would deadlock
                // both members.
                self.node
                    .check_envelope(request.envelope.as_ref())
                    .map_err(|rejection| rejection_status(&rejection))?;
            } else {
                self.admit(request.envelope.as_ref(), request).await?;
                self.node.handle_ack_report(request);
            }
            Ok(Response::new(self.node.handle_confirm(request)))
        }

        async fn read_index(
            &self,
            request: Request<peer::ReadIndexRequest>,
        ) -> Result<Response<peer::ReadIndexResponse>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            self.node
                .handle_read_index(request.into_inner())
                .await
                .map(Response::new)
                .map_err(|error| failure_status(&error))
        }

        async fn propose(
            &self,
            request: Request<peer::ProposeRequest>,
        ) -> Result<Response<peer::ProposeResponse>, Status> {
            self.serve_proposal(request.map(|request| LazyMessage::from_message(&request))).await
        }

        async fn renew(&self, request: Request<peer::RenewRequest>) -> Result<Response<peer::RenewResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            let from = request.envelope.map_or(0, |envelope| envelope.from);
            // The requester checks on its own clock that the response is fresh enough.
            let is_leader = self.node.is_leadership_confirmed_by(from, request.vote)
                || self.node.confirm_leadership().await.is_some();
            let leases = std::iter::once(&request.lease).chain(&request.others);
            let ttls = leases.map(|lease| self.lessor.renew(*lease).map(Option::unwrap_or_default));
            Ok(Response::new(match ttls.collect::<Result<Vec<i64>, _>>() {
                Ok(ttls) if is_leader => {
                    peer::RenewResponse { leading: true, ttl: ttls[0], others: ttls[1..].to_vec() }
                }
                Ok(_) | Err(_) => peer::RenewResponse::default(),
            }))
        }

        async fn talk(&self, request: Request<Streaming<Question>>) -> Result<Response<ReplyStream>, Status> {
            Ok(Response::new(self.serve_multiplexed(request.into_inner())))
        }

        async fn remaining(
            &self,
            request: Request<peer::RemainingRequest>,
        ) -> Result<Response<peer::RemainingResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            let is_leader = self.node.confirm_leadership().await.is_some();
            Ok(Response::new(match self.lessor.remaining(request.lease) {
                Ok(remaining) if is_leader => peer::RemainingResponse {
                    leading: true,
                    found: remaining.is_some(),
                    remaining_ms: remaining.map_or(0, |left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
                },
                Ok(_) | Err(_) => peer::RemainingResponse::default(),
            }))
        }

        async fn change(
            &self,
            request: Request<peer::ChangeRequest>,
        ) -> Result<Response<peer::ChangeResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            self.node.handle_change(request).await.map(Response::new).map_err(|error| request_error_status(&error))
        }

        async fn members(
            &self,
            request: Request<peer::MembersRequest>,
        ) -> Result<Response<peer::MembersResponse>, Status> {
            let envelope = request.get_ref().envelope.as_ref();
            // A joining member does not know the cluster ID yet and cannot be authenticated.
            if envelope.is_some_and(|envelope| envelope.cluster_id != 0) {
                self.admit(envelope, request.get_ref()).await?;
            }
            Ok(Response::new(self.node.handle_members(request.get_ref().linearizable).await))
        }

        async fn probe(&self, request: Request<peer::ProbeRequest>) -> Result<Response<peer::ProbeResponse>, Status> {
            Ok(Response::new(autopilot::handle_probe(&self.node, request.get_ref())))
        }

        async fn join(&self, request: Request<peer::JoinRequest>) -> Result<Response<peer::JoinResponse>, Status> {
            // The sender has no ID yet. The autopilot authenticates it by calling back.
            Ok(Response::new(autopilot::handle_join(&self.node, request.into_inner()).await))
        }

        async fn report(
            &self,
            request: Request<peer::ReportRequest>,
        ) -> Result<Response<peer::ReportResponse>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            Ok(Response::new(autopilot::handle_report(&self.node, request.get_ref())))
        }

        async fn health(
            &self,
            request: Request<peer::HealthRequest>,
        ) -> Result<Response<peer::HealthResponse>, Status> {
            self.admit(request.get_ref().envelope.as_ref(), request.get_ref()).await?;
            let check = self.health.as_ref().ok_or_else(|| Status::unimplemented("Health"))?;
            Ok(Response::new(check(request.into_inner()).await))
        }

        async fn hash_kv(&self, request: Request<peer::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
            let request = request.into_inner();
            self.admit(request.envelope.as_ref(), &request).await?;
            let store = Arc::clone(self.node.store());
            let hash = self.hash_pool.run(move || store.hash_kv(request.revision)).await.map_err(super::Error::from)?;
            let hash = hash.map_err(super::Error::from)?;
            Ok(Response::new(pb::HashKvResponse {
                header: super::header::current(&self.node),
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                hash_revision: hash.revision,
            }))
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    /// A stalled transfer must not starve other peers, or `--resync-from-peers` would time out.
    #[tokio::test]
    async fn stalled_snapshot_transfer_releases_its_slot() {
        let slots = Arc::new(Semaphore::new(1));
        let permit = slots.clone().try_acquire_owned().unwrap();
        let endless = futures_util::stream::repeat((peer::SnapshotRequest::default(), Arc::new(permit)));
        let mut parts = with_stall_timeout(Box::pin(endless.map(|(part, _permit)| part)), Duration::from_millis(1));
        assert!(parts.next().await.unwrap().is_ok());
        let free = tokio::time::timeout(Duration::from_secs(60), slots.acquire()).await;
        drop(free.expect("the slot is released").unwrap());
        assert!(parts.next().await.unwrap().is_err());
    }
}
