//! etcd's JSON gateway: every call of the API by HTTP, with JSON for protobuf.
//!
//! A request is turned into the gRPC call that it stands for, which the services of `server` answer as if it had come
//! from the network, with all that they check, count and limit; the answer is turned back as it is read. This module opens no
//! port, and of the API it knows only which path is which method ([`paths`]).

pub(super) mod errors;
mod json;
mod json_split;
mod nested_txn;
mod paths;
mod request;
mod response;
mod scalar;
pub mod websocket;

pub use errors::text_error;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method as Verb, Request, Response, Version, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc;
use crate::api::grpc::concurrency::ConnectionHandle;
use crate::api::grpc::limits::request_budget::{self, RequestBudget, Reservation};
use crate::base::blocking::Pool;
use json::Method;
use json_split::JsonSplitter;

/// An answer under way.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Whoever answers gRPC calls.
pub trait GrpcHandler: Send + Sync + 'static {
    /// The answer to a call, as gRPC has it on HTTP/2.
    fn call(&self, request: Request<Body>) -> ResponseFuture;

    /// Takes note of a call that is none, for its request cannot be read, and was refused so.
    fn record_rejection(&self, call: Request<()>, status: &Status);
}

/// Headers that begin with this are metadata of the call.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// What gRPC says itself, and Go's client lets nobody say for it: answers would be compressed, say, which nobody here reads.
const RESERVED_METADATA: [&str; 8] = [
    "content-type",
    "user-agent",
    "grpc-message-type",
    "grpc-encoding",
    "grpc-message",
    "grpc-status",
    "grpc-timeout",
    "te",
];
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// How many times its bytes in protobuf a request may have in JSON. Base64 has a third more.
const JSON_GROWTH_MAX: usize = 2;
/// Longer ones are read by a helper thread, one at a time: what has three bytes in a list may have a hundred in memory.
const INLINE_BYTES_MAX: usize = 64 << 10;
const QUEUED_PARSES_MAX: usize = 256;

/// The gateway of one member.
pub struct Gateway {
    services: Arc<dyn GrpcHandler>,
    message_bytes_max: usize,
    budget: RequestBudget,
    /// Made for the first request: most members never see one.
    methods: OnceLock<HashMap<&'static str, Method>>,
    parse_pool: Pool,
}

impl Gateway {
    /// In front of these services, which take messages of so many bytes.
    pub fn new(services: Arc<dyn GrpcHandler>, message_bytes_max: usize, budget: RequestBudget) -> Self {
        let (methods, parse_pool) = (OnceLock::new(), Pool::new(1, QUEUED_PARSES_MAX));
        Self { services, message_bytes_max, budget, methods, parse_pool }
    }

    /// Answers one request for a path below `/v3/`, over WebSocket if it asks for that.
    pub async fn serve<B>(self: Arc<Self>, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let (parts, body) = request.into_parts();
        if websocket::is_upgrade_request(&parts) {
            return websocket::accept(self, parts);
        }
        self.serve_http(Request::from_parts(parts, body)).await
    }

    async fn serve_http<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let (parts, body) = request.into_parts();
        let result = match self.find_method(&parts) {
            Ok(method) => self.call(method, &parts, body).await,
            Err(status) => Err(status),
        };
        result.unwrap_or_else(|status| response::error_response(&status))
    }

    fn find_method(&self, parts: &Parts) -> Result<&Method, Status> {
        let methods = self.methods.get_or_init(json::methods);
        let path = parts.uri.path().trim_start_matches('/').split_once('/').map_or("", |(_, path)| path);
        let method = methods.get(path).ok_or_else(|| Status::not_found("Not Found"))?;
        if parts.method == Verb::POST { Ok(method) } else { Err(Status::unimplemented("Method Not Allowed")) }
    }

    async fn call<B>(&self, method: &Method, parts: &Parts, body: B) -> Result<Response<Body>, Status>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let mut requests = RequestReader {
            method: method.clone(),
            body,
            splitter: JsonSplitter::default(),
            bytes_max: self.message_bytes_max,
            parse_pool: self.parse_pool.clone(),
            budget: self.budget.clone(),
            reservation: None,
        };
        let body = if method.client_streams {
            Body::new(StreamBody::new(requests.into_stream()))
        } else {
            match requests.next().await.unwrap_or_else(|| encode_frame(method, b"")) {
                Ok(request) => Body::new(Full::new(request)),
                Err(status) => {
                    self.services.record_rejection(grpc_request(method, parts), &json::redact_error(&status));
                    return Err(status);
                }
            }
        };
        response::from_grpc(self.services.call(grpc_request(method, parts).map(|()| body)).await, method).await
    }
}

/// The gRPC call that a request stands for, without its message.
///
/// The client certificate is not passed on, so only a token identifies a user. A browser would
/// present the certificate on behalf of any web page.
fn grpc_request(method: &Method, parts: &Parts) -> Request<()> {
    let mut call = Request::new(());
    *call.method_mut() = Verb::POST;
    *call.version_mut() = Version::HTTP_2;
    *call.uri_mut() = http::Uri::from_static(method.path);
    *call.headers_mut() = metadata(&parts.headers);
    if let Some(caller) = parts.extensions.get::<ConnectionHandle>() {
        call.extensions_mut().insert(caller.clone());
    }
    call
}

/// What a call is told of the request's headers.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    metadata.insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) if RESERVED_METADATA.contains(&name) => None,
            Some(name) => HeaderName::try_from(name).ok(),
            None => [header::AUTHORIZATION, GRPC_TIMEOUT].into_iter().find(|forwarded| forwarded == name),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// One message as gRPC frames it.
fn encode_frame(method: &Method, json: &[u8]) -> Result<Bytes, Status> {
    let message = json::encode_request(&method.input, json).map_err(Status::invalid_argument)?;
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).map_err(|_| too_large(message.len(), u32::MAX as usize))?);
    frame.extend_from_slice(&message);
    Ok(frame.freeze())
}

/// The same, and nobody else waits for a long one.
async fn encode_or_offload(method: &Method, parse_pool: &Pool, json: Bytes) -> Result<Bytes, Status> {
    if json.len() <= INLINE_BYTES_MAX {
        return encode_frame(method, &json);
    }
    let method = method.clone();
    parse_pool.run(move || encode_frame(&method, &json)).await.map_err(grpc::Error::from)?
}

/// Returns when the request is refused that has this place.
async fn wait_rejected(reservation: Option<&Reservation>) {
    match reservation {
        Some(reservation) => reservation.rejected().await,
        None => std::future::pending().await,
    }
}

fn too_large(bytes: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({bytes} vs. {bytes_max})"))
}

/// The requests in a body.
struct RequestReader<B> {
    method: Method,
    body: B,
    splitter: JsonSplitter,
    /// Of a message in protobuf.
    bytes_max: usize,
    parse_pool: Pool,
    budget: RequestBudget,
    /// Of the one that is not whole yet.
    reservation: Option<Reservation>,
}

impl<B> RequestReader<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Send,
{
    /// The next one, encoded; nobody waits for what is behind it.
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            if let Some(document) = self.splitter.next() {
                return Some(self.encode(document).await);
            }
            if self.splitter.len() > self.bytes_max * JSON_GROWTH_MAX {
                return Some(Err(too_large(self.splitter.len(), self.bytes_max)));
            }
            if self.method.client_streams && self.splitter.len() == 0 {
                // Between the requests of a stream its client may be silent for as long as he likes.
                self.reservation = None;
            } else {
                self.update_reservation();
            }
            let frame = tokio::select! {
                frame = self.body.frame() => frame,
                () = wait_rejected(self.reservation.as_ref()) => return Some(Err(request_budget::too_many_requests())),
            };
            match frame {
                None => {
                    let rest = self.splitter.take_remainder()?;
                    return Some(self.encode(rest).await);
                }
                Some(Err(_)) => return Some(Err(Status::invalid_argument("unexpected EOF"))),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.splitter.push(&data);
                        // All of it may have come, and then wait for its reader.
                        self.update_reservation();
                    }
                }
            }
        }
    }

    /// Says how much has come of the next one.
    fn update_reservation(&mut self) {
        self.reservation.get_or_insert_with(|| self.budget.reserve()).resize(self.splitter.len());
    }

    /// One of them, encoded. It counts while it waits for its reader.
    async fn encode(&mut self, json: Bytes) -> Result<Bytes, Status> {
        let mut reservation = self.reservation.take();
        if let Some(reservation) = &mut reservation {
            reservation.finish();
            if reservation.is_rejected() {
                return Err(request_budget::too_many_requests());
            }
        }
        encode_or_offload(&self.method, &self.parse_pool, json).await
    }

    /// All of them, as they come. One that is none ends them, as the end of the body does.
    fn into_stream(self) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
        stream::unfold(self, |mut requests| async move {
            let frame = requests.next().await?.ok()?;
            Some((Ok(Frame::data(frame)), requests))
        })
        .fuse()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::grpc::limits::response_budget::ResponseBudget;

    fn requests<B>(method: &str, body: B, threads: usize, budget: &RequestBudget) -> RequestReader<B> {
        RequestReader {
            method: json::methods().remove(method).unwrap(),
            body,
            splitter: JsonSplitter::default(),
            bytes_max: 1 << 20,
            parse_pool: Pool::new(threads, 1),
            budget: budget.clone(),
            reservation: None,
        }
    }

    #[tokio::test]
    async fn large_request_is_parsed_on_blocking_pool() {
        let budget = RequestBudget::new(usize::MAX, ResponseBudget::new(0));
        let txn = |operations: usize, threads| {
            let text = format!(r#"{{"success":[{}]}}"#, vec!["{}"; operations].join(","));
            requests("kv/txn", Full::new(Bytes::from(text)), threads, &budget)
        };
        // Where there is no helper thread it waits for one.
        assert!(txn(10, 0).next().now_or_never().is_some());
        assert!(txn(INLINE_BYTES_MAX, 0).next().now_or_never().is_none());
        let message = txn(INLINE_BYTES_MAX, 1).next().await.unwrap().unwrap();
        assert_eq!(message.len(), 5 + 2 * INLINE_BYTES_MAX);
    }

    #[tokio::test]
    async fn partial_request_is_rejected_when_over_budget() {
        const BYTES: usize = 100_000;
        let budget = RequestBudget::new(3 * BYTES / 4, ResponseBudget::new(0));
        let partial_request = || {
            let text = format!(r#"{{"key":"{}"#, "a".repeat(BYTES));
            let received = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(text)))]);
            requests("kv/put", StreamBody::new(received.chain(stream::pending())), 1, &budget)
        };
        let (mut first, mut second) = (partial_request(), partial_request());
        assert!(first.next().now_or_never().is_none());
        assert!(second.next().now_or_never().is_none());
        let status = first.next().now_or_never().expect("the older request is rejected").unwrap().unwrap_err();
        assert_eq!(status.message(), request_budget::too_many_requests().message());
        assert!(second.next().now_or_never().is_none());
    }

    /// A WebSocket that had nothing to ask was the first to be refused, and heard nothing of the next watches on it.
    #[tokio::test]
    async fn idle_stream_is_not_rejected() {
        const BYTES: usize = 1 << 20;
        let budget = RequestBudget::new(BYTES, ResponseBudget::new(0));
        let received = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from_static(b"{}\n")))]);
        let mut watches = requests("watch", StreamBody::new(received.chain(stream::pending())), 1, &budget);
        assert!(watches.next().now_or_never().expect("the request is complete").unwrap().is_ok());
        assert!(watches.next().now_or_never().is_none());
        let other = budget.reserve();
        other.resize(2 * BYTES);
        assert!(other.is_rejected());
        assert!(watches.next().now_or_never().is_none());
    }
}
