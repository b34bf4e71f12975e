//! Carries the driver's requests to members as raw gRPC streams, and classifies their errors.

use std::error::Error;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body, StdError};
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Status};

use super::errors;
use super::message::{Outcome, Request, Response};
use crate::proto::etcdserverpb as pb;

/// Capacity of a stream's queue in each direction.
const QUEUED_MAX: usize = 16;
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 28;
/// Interval between progress requests, which etcd drops while a watch catches up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);
/// Rejections that depend on a member's role, load or token cache.
const TRANSIENT: [&str; 5] = [
    "invalid auth token",
    "revision of auth store is old",
    "too many requests",
    "not supported for learner",
    "not capable",
];

/// Starts a call on the member with the given index. Dropping the call breaks its stream.
pub type Transport = Box<dyn Fn(u32, Call) + Send + Sync>;

/// Returns a transport with one connection per member.
pub fn over_channels(channels: Vec<Channel>) -> Transport {
    Box::new(move |node, call| drop(tokio::spawn(call.run(channels[node as usize].clone()))))
}

/// An RPC that has not been sent yet.
pub struct Call {
    /// The method, such as `KV/Put`.
    pub method: &'static str,
    token: Option<String>,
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
        let Self { method, token, requests, responses } = self;
        let relay = async {
            let mut request = tonic::Request::new(ReceiverStream::new(requests));
            if let Some(token) = token {
                request
                    .metadata_mut()
                    .insert("token", token.parse().map_err(|_| Status::data_loss("malformed token"))?);
            }
            let mut grpc = Grpc::new(service).max_decoding_message_size(RESPONSE_BYTES_MAX);
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            let path = format!("/etcdserverpb.{method}").parse().expect("method names are valid paths");
            let mut stream = grpc.streaming(request, path, Raw).await?.into_inner();
            while let Some(message) = stream.message().await? {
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
}

impl Stream {
    pub fn open(transport: &Transport, node: u32, token: Option<String>, request: &Request) -> Self {
        let ((sender, requests), (responses, receiver)) = (mpsc::channel(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
        sender.try_send(request.encode().into()).expect("a new queue has room");
        transport(node, Call { method: request.method(), token, requests, responses });
        Self { requests: matches!(request, Request::WatchCreate(_)).then_some(sender), responses: receiver }
    }

    /// Waits for the outcome of `request`. A watch's events are read up to `revision`.
    pub async fn outcome(&mut self, request: &Request, revision: i64, timeout: Duration) -> Outcome {
        match tokio::time::timeout(timeout, self.response(request, revision)).await {
            Ok(Ok(Response::WatchCreate(response))) if response.canceled => {
                rejection(response.cancel_reason.replace("rpc error: code = ", "").replace(" desc = ", ": "))
            }
            Ok(Ok(response)) => Outcome::Ok(normalize(response)),
            Ok(Err(status)) => classify(&status),
            Err(_) => Outcome::Indeterminate(format!("deadline: timed out after {timeout:?}")),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.responses.recv().await.ok_or_else(broken)?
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
            Request::WatchEvents(create) => {
                let mut merged = pb::WatchResponse { watch_id: create.watch_id, ..Default::default() };
                let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
                let requests = self.requests.clone().ok_or_else(broken)?;
                loop {
                    let message = tokio::select! {
                        biased;
                        message = self.next() => message?.ok_or_else(broken)?,
                        _ = interval.tick() => {
                            // A full queue already holds progress requests.
                            drop(requests.try_send(request.encode().into()));
                            continue;
                        }
                    };
                    let part = pb::WatchResponse::decode(message).map_err(malformed)?;
                    if part.canceled {
                        merged.events.extend(part.events);
                        return Ok(Response::WatchEvents(pb::WatchResponse { events: merged.events, ..part }));
                    } else if !part.events.is_empty() {
                        merged.watch_id = part.watch_id;
                        merged.events.extend(part.events);
                    } else if part.header.is_some_and(|header| header.revision >= revision) {
                        return Ok(Response::WatchEvents(pb::WatchResponse { header: part.header, ..merged }));
                    }
                }
            }
            Request::WatchCancel(_) => {
                self.requests.as_ref().ok_or_else(broken)?.send(request.encode().into()).await.map_err(|_| broken())?;
                loop {
                    let part = pb::WatchResponse::decode(self.next().await?.ok_or_else(broken)?).map_err(malformed)?;
                    if part.canceled {
                        return Ok(Response::WatchCancel(part));
                    }
                }
            }
            _ => {
                let message = self.next().await?.ok_or_else(broken)?;
                if self.requests.is_none() {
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

/// Removes the member's identity from the header, and sorts the lists that have no defined order.
fn normalize(mut response: Response) -> Response {
    response.set_header(response.revision());
    match &mut response {
        Response::LeaseLeases(list) => list.leases.sort_by_key(|lease| lease.id),
        Response::LeaseTimeToLive(lease) => lease.keys.sort(),
        Response::Alarm(list) => list.alarms.sort_by_key(|alarm| alarm.member_id),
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
    } else if status.source().is_some() || is_vague && !errors::ALL.contains(&text.as_str()) {
        Outcome::Indeterminate(text)
    } else {
        rejection(text)
    }
}

fn rejection(text: String) -> Outcome {
    if TRANSIENT.iter().any(|part| text.contains(part)) { Outcome::Unserved(text) } else { Outcome::Rejected(text) }
}

/// A codec that passes message bytes through unchanged.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(bytes.copy_to_bytes(bytes.remaining())))
    }
}
