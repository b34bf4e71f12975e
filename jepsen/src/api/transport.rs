//! Carries the driver's requests to members as raw gRPC streams, and classifies their errors.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use test_support::codec::Raw;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::{Body, StdError};
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Status};

use super::inbox::Inbox;
use super::message::{Outcome, Request, Response};
use super::support::{NO_IDS, is_unsupported};
use super::{errors, values};
use crate::proto::etcdserverpb as pb;

/// Capacity of a stream's queue in each direction.
const QUEUED_MAX: usize = 16;
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 28;
/// Interval between progress requests, which etcd drops while a watch catches up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);
/// The watch ID of a progress notification for a whole stream.
const ALL_WATCHES: i64 = -1;
/// The rejections of a simple token and of a JWT that are no longer valid.
pub const STALE_TOKEN: [&str; 2] = ["invalid auth token", "revision of auth store is old"];
/// Rejections that depend on a member's role, load or token cache.
const TRANSIENT: [&str; 5] =
    [STALE_TOKEN[0], STALE_TOKEN[1], "too many requests", "not supported for learner", "not capable"];

/// Starts a call on the member with the given index. Dropping the call breaks its stream.
pub type Transport = Box<dyn Fn(u32, Call) + Send + Sync>;

/// Returns a transport with one connection per member.
pub fn over_channels(channels: Vec<Channel>) -> Transport {
    Box::new(move |node, call| drop(tokio::spawn(call.run(channels[node as usize].clone()))))
}

/// Adapts a transport to a server that sets no cluster and member IDs in its headers.
pub(super) fn supply_ids(transport: &mut Transport) {
    let inner = std::mem::replace(transport, Box::new(|_, _| {}));
    *transport = Box::new(move |node, call| inner(node, Call { supplies_ids: true, ..call }));
}

/// An RPC that has not been sent yet.
pub struct Call {
    /// The method, such as `KV/Put`.
    pub method: &'static str,
    token: Option<String>,
    supplies_ids: bool,
    requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Result<Option<Bytes>, Status>>,
}

impl Call {
    /// Runs the RPC on a connection or an in-process service, until it ends or the driver drops it.
    pub async fn run<S>(self, service: S)
    where
        S: GrpcService<tonic::body::Body>,
        S::ResponseBody: Body<Data = Bytes> + Send + 'static,
        <S::ResponseBody as Body>::Error: Into<StdError>,
    {
        let Self { method, token, supplies_ids, requests, responses } = self;
        let relay = async {
            let mut request = tonic::Request::new(ReceiverStream::new(requests));
            if let Some(token) = token {
                request
                    .metadata_mut()
                    .insert("token", token.parse().map_err(|_| Status::data_loss("malformed token"))?);
            }
            let mut grpc = Grpc::new(service).max_decoding_message_size(RESPONSE_BYTES_MAX);
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            let package = match method.split('/').next() {
                Some("Lock") => "v3lockpb",
                Some("Election") => "v3electionpb",
                _ => "etcdserverpb",
            };
            let path = format!("/{package}.{method}").parse().expect("method names are valid paths");
            let mut stream = grpc.streaming(request, path, Raw).await?.into_inner();
            while let Some(message) = stream.message().await? {
                let message = if supplies_ids && method != "KV/RangeStream" { with_ids(&message) } else { message };
                responses.send(Ok(Some(message))).await.map_err(|_| broken())?;
            }
            Ok::<_, Status>(None)
        };
        tokio::select! {
            biased;
            end = relay => drop(responses.send(end).await),
            () = responses.closed() => {}
        }
    }
}

/// The driver's end of a [`Call`].
pub struct Stream {
    /// Only a watch keeps its request stream open.
    requests: Option<mpsc::Sender<Bytes>>,
    responses: mpsc::Receiver<Result<Option<Bytes>, Status>>,
    inbox: Inbox,
}

impl Stream {
    pub fn open(transport: &Transport, node: u32, token: Option<String>, request: &Request) -> Self {
        let ((sender, requests), (responses, receiver)) = (mpsc::channel(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
        sender.try_send(values::pad_request(request.clone()).encode().into()).expect("a new queue has room");
        transport(node, Call { method: request.method(), token, supplies_ids: false, requests, responses });
        Self {
            requests: matches!(request, Request::WatchCreate(_)).then_some(sender),
            responses: receiver,
            inbox: Inbox::default(),
        }
    }

    /// Waits for the outcome of `request`. A watch's events are read up to `revision`.
    pub async fn outcome(&mut self, request: &Request, revision: i64, timeout: Duration) -> Outcome {
        match tokio::time::timeout(timeout, self.response(request, revision)).await {
            Ok(Ok(Response::WatchCreate(response) | Response::WatchAdd(response))) if response.canceled => {
                rejection(response.cancel_reason.replace("rpc error: code = ", "").replace(" desc = ", ": "))
            }
            Ok(Ok(response)) if lacks_ids(&response) => Outcome::Rejected(NO_IDS.into()),
            Ok(Ok(response)) => Outcome::Ok(normalize(response)),
            Ok(Err(status)) => classify(&status),
            Err(_) => Outcome::Indeterminate(format!("deadline: timed out after {timeout:?}")),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.responses.recv().await.ok_or_else(broken)?
    }

    async fn send(&self, request: &Request) -> Result<(), Status> {
        self.requests.as_ref().ok_or_else(broken)?.send(request.encode().into()).await.map_err(|_| broken())
    }

    /// Passes the next message of a watch stream to the inbox. Returns it unless it had events.
    async fn receive(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        let mut message = pb::WatchResponse::decode(self.next().await?.ok_or_else(broken)?).map_err(malformed)?;
        let is_control = message.events.is_empty();
        self.inbox.receive(&mut message).map_err(Status::data_loss)?;
        Ok(is_control.then_some(message))
    }

    async fn created(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            if let Some(message) = self.receive().await?.filter(|message| message.created) {
                return Ok(message);
            }
        }
    }

    /// Returns a watch's events up to its cancellation, or up to a progress notification for
    /// `revision`, which `request` asks for.
    async fn events(&mut self, request: &Request, id: i64, revision: i64) -> Result<pb::WatchResponse, Status> {
        let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
        let requests = self.requests.clone().ok_or_else(broken)?;
        while !self.inbox.is_canceled(id) {
            let message = tokio::select! {
                biased;
                message = self.receive() => message?,
                _ = interval.tick() => {
                    // A full queue already holds progress requests.
                    drop(requests.try_send(request.encode().into()));
                    continue;
                }
            };
            if let Some(pb::WatchResponse { header, watch_id, canceled: false, .. }) = message
                && [id, ALL_WATCHES].contains(&watch_id)
                && header.is_some_and(|header| header.revision >= revision)
            {
                return Ok(pb::WatchResponse { header, ..self.inbox.take(id) });
            }
        }
        Ok(self.inbox.take(id))
    }

    async fn response(&mut self, request: &Request, revision: i64) -> Result<Response, Status> {
        match request {
            Request::RangeStream(_) => {
                let mut merged = pb::RangeStreamResponse::default();
                while let Some(chunk) = self.next().await? {
                    merged.merge(chunk).map_err(malformed)?;
                }
                merged
                    .range_response
                    .filter(|range| range.header.is_some())
                    .map(Response::RangeStream)
                    .ok_or_else(broken)
            }
            Request::WatchCreate(_) => self.created().await.map(Response::WatchCreate),
            Request::WatchAdd(_) => {
                self.send(request).await?;
                self.created().await.map(Response::WatchAdd)
            }
            Request::WatchEvents(create) => {
                self.events(request, create.watch_id, revision).await.map(Response::WatchEvents)
            }
            Request::WatchCancel(cancel) => {
                self.send(request).await?;
                while !self.inbox.is_canceled(cancel.watch_id) {
                    self.receive().await?;
                }
                Ok(Response::WatchCancel(self.inbox.close(cancel.watch_id)))
            }
            _ => {
                let message = self.next().await?.ok_or_else(broken)?;
                if !matches!(request, Request::Observe(_)) {
                    // Wait for the trailers. Servers close a connection that resets many streams.
                    self.next().await?;
                }
                request.decode_response(&message).map_err(malformed)
            }
        }
    }
}

fn broken() -> Status {
    Status::unavailable("the stream ended")
}

fn malformed(error: prost::DecodeError) -> Status {
    Status::data_loss(error.to_string())
}

/// Appends a second header, which protobuf merges into the first.
fn with_ids(message: &[u8]) -> Bytes {
    let header = Some(pb::ResponseHeader { cluster_id: 1, member_id: 1, ..Default::default() });
    [message, &pb::CompactionResponse { header }.encode_to_vec()].concat().into()
}

fn lacks_ids(response: &Response) -> bool {
    let header = match response {
        Response::Range(range) => range.header,
        Response::Put(put) => put.header,
        Response::DeleteRange(delete) => delete.header,
        Response::Txn(txn) => txn.header,
        _ => return false,
    };
    header.is_none_or(|header| header.cluster_id == 0 || header.member_id == 0)
}

/// Removes the member's identity from the header, and sorts the lists that have no defined order.
fn normalize(mut response: Response) -> Response {
    response.set_header(response.revision());
    values::strip_response(&mut response);
    match &mut response {
        Response::LeaseLeases(list) => list.leases.sort_by_key(|lease| lease.id),
        Response::LeaseTimeToLive(lease) => lease.keys.sort(),
        Response::Alarm(list) => list.alarms.sort_by_key(|alarm| (alarm.alarm, alarm.member_id)),
        _ => {}
    }
    response
}

fn classify(status: &Status) -> Outcome {
    use Code::{Aborted, Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    let text = format!("{:?}: {}", status.code(), status.message());
    let is_vague = matches!(status.code(), Aborted | Cancelled | DeadlineExceeded | Internal | Unavailable | Unknown);
    if std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<ConnectError>()) {
        Outcome::Unserved(text)
    } else if status.source().is_some() || is_vague && !errors::ALL.contains(&text.as_str()) && !is_unsupported(&text) {
        Outcome::Indeterminate(text)
    } else {
        rejection(text)
    }
}

fn rejection(text: String) -> Outcome {
    if TRANSIENT.iter().any(|part| text.contains(part)) { Outcome::Unserved(text) } else { Outcome::Rejected(text) }
}
