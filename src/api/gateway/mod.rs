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

pub use errors::plain;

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
use crate::api::grpc::concurrency::Caller;
use crate::api::grpc::limits::request_budget::{self, Intake, Place};
use crate::base::blocking::Pool;
use json::Method;
use json_split::Documents;

/// An answer under way.
pub type Answer = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Whoever answers gRPC calls.
pub trait Services: Send + Sync + 'static {
    /// The answer to a call, as gRPC has it on HTTP/2.
    fn call(&self, request: Request<Body>) -> Answer;

    /// Takes note of a call that is none, for its request cannot be read, and was refused so.
    fn refused(&self, call: Request<()>, refusal: &Status);
}

/// Headers that begin with this are metadata of the call.
const METADATA: &str = "grpc-metadata-";
/// What gRPC says itself, and Go's client lets nobody say for it: answers would be compressed, say, which nobody here reads.
const RESERVED: [&str; 8] = [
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
const READS_WAITING_MAX: usize = 256;

/// The gateway of one member.
pub struct Gateway {
    services: Arc<dyn Services>,
    message_bytes_max: usize,
    intake: Intake,
    /// Made for the first request: most members never see one.
    methods: OnceLock<HashMap<&'static str, Method>>,
    readers: Pool,
}

impl Gateway {
    /// In front of these services, which take messages of so many bytes.
    pub fn new(services: Arc<dyn Services>, message_bytes_max: usize, intake: Intake) -> Self {
        let (methods, readers) = (OnceLock::new(), Pool::new(1, READS_WAITING_MAX));
        Self { services, message_bytes_max, intake, methods, readers }
    }

    /// Answers one request for a path below `/v3/`, over WebSocket if it asks for that.
    pub async fn serve<B>(self: Arc<Self>, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let (head, body) = request.into_parts();
        if websocket::is_asked(&head) {
            return websocket::accept(self, head);
        }
        self.answer(Request::from_parts(head, body)).await
    }

    async fn answer<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let (head, body) = request.into_parts();
        let answer = match self.method(&head) {
            Ok(method) => self.call(method, &head, body).await,
            Err(refusal) => Err(refusal),
        };
        answer.unwrap_or_else(|refusal| response::refusal(&refusal))
    }

    fn method(&self, head: &Parts) -> Result<&Method, Status> {
        let methods = self.methods.get_or_init(json::methods);
        let path = head.uri.path().trim_start_matches('/').split_once('/').map_or("", |(_, path)| path);
        let method = methods.get(path).ok_or_else(|| Status::not_found("Not Found"))?;
        if head.method == Verb::POST { Ok(method) } else { Err(Status::unimplemented("Method Not Allowed")) }
    }

    async fn call<B>(&self, method: &Method, head: &Parts, body: B) -> Result<Response<Body>, Status>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Send,
    {
        let mut requests = Requests {
            method: method.clone(),
            body,
            documents: Documents::default(),
            bytes_max: self.message_bytes_max,
            readers: self.readers.clone(),
            intake: self.intake.clone(),
            place: None,
        };
        let body = if method.client_streams {
            Body::new(StreamBody::new(requests.stream()))
        } else {
            match requests.next().await.unwrap_or_else(|| frame(method, b"")) {
                Ok(request) => Body::new(Full::new(request)),
                Err(refusal) => {
                    self.services.refused(call(method, head), &json::without_input(&refusal));
                    return Err(refusal);
                }
            }
        };
        response::of(self.services.call(call(method, head).map(|()| body)).await, method).await
    }
}

/// The gRPC call that a request stands for, without its message.
///
/// The client certificate is not passed on, so only a token identifies a user. A browser would
/// present the certificate on behalf of any web page.
fn call(method: &Method, head: &Parts) -> Request<()> {
    let mut call = Request::new(());
    *call.method_mut() = Verb::POST;
    *call.version_mut() = Version::HTTP_2;
    *call.uri_mut() = http::Uri::from_static(method.path);
    *call.headers_mut() = metadata(&head.headers);
    if let Some(caller) = head.extensions.get::<Caller>() {
        call.extensions_mut().insert(caller.clone());
    }
    call
}

/// What a call is told of the request's headers.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    metadata.insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            Some(name) if RESERVED.contains(&name) => None,
            Some(name) => HeaderName::try_from(name).ok(),
            None => [header::AUTHORIZATION, GRPC_TIMEOUT].into_iter().find(|passed| passed == name),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// One message as gRPC frames it.
fn frame(method: &Method, json: &[u8]) -> Result<Bytes, Status> {
    let message = json::request(&method.input, json).map_err(Status::invalid_argument)?;
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).map_err(|_| too_large(message.len(), u32::MAX as usize))?);
    frame.extend_from_slice(&message);
    Ok(frame.freeze())
}

/// The same, and nobody else waits for a long one.
async fn read(method: &Method, readers: &Pool, json: Bytes) -> Result<Bytes, Status> {
    if json.len() <= INLINE_BYTES_MAX {
        return frame(method, &json);
    }
    let method = method.clone();
    readers.run(move || frame(&method, &json)).await.map_err(grpc::Error::from)?
}

/// Returns when the request is refused that has this place.
async fn refused(place: Option<&Place>) {
    match place {
        Some(place) => place.refused().await,
        None => std::future::pending().await,
    }
}

fn too_large(bytes: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({bytes} vs. {bytes_max})"))
}

/// The requests in a body.
struct Requests<B> {
    method: Method,
    body: B,
    documents: Documents,
    /// Of a message in protobuf.
    bytes_max: usize,
    readers: Pool,
    intake: Intake,
    /// Of the one that is not whole yet.
    place: Option<Place>,
}

impl<B> Requests<B>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Send,
{
    /// The next one, encoded; nobody waits for what is behind it.
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            if let Some(document) = self.documents.next() {
                return Some(self.read(document).await);
            }
            if self.documents.len() > self.bytes_max * JSON_GROWTH_MAX {
                return Some(Err(too_large(self.documents.len(), self.bytes_max)));
            }
            if self.method.client_streams && self.documents.len() == 0 {
                // Between the requests of a stream its client may be silent for as long as he likes.
                self.place = None;
            } else {
                self.hold();
            }
            let frame = tokio::select! {
                frame = self.body.frame() => frame,
                () = refused(self.place.as_ref()) => return Some(Err(request_budget::refusal())),
            };
            match frame {
                None => {
                    let rest = self.documents.rest()?;
                    return Some(self.read(rest).await);
                }
                Some(Err(_)) => return Some(Err(Status::invalid_argument("unexpected EOF"))),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.documents.push(&data);
                        // All of it may have come, and then wait for its reader.
                        self.hold();
                    }
                }
            }
        }
    }

    /// Says how much has come of the next one.
    fn hold(&mut self) {
        self.place.get_or_insert_with(|| self.intake.place()).hold(self.documents.len());
    }

    /// One of them, encoded. It counts while it waits for its reader.
    async fn read(&mut self, json: Bytes) -> Result<Bytes, Status> {
        let mut place = self.place.take();
        if let Some(place) = &mut place {
            place.finish();
            if place.is_refused() {
                return Err(request_budget::refusal());
            }
        }
        read(&self.method, &self.readers, json).await
    }

    /// All of them, as they come. One that is none ends them, as the end of the body does.
    fn stream(self) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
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
    use crate::api::grpc::limits::response_budget::Untaken;

    fn requests<B>(method: &str, body: B, threads: usize, intake: &Intake) -> Requests<B> {
        Requests {
            method: json::methods().remove(method).unwrap(),
            body,
            documents: Documents::default(),
            bytes_max: 1 << 20,
            readers: Pool::new(threads, 1),
            intake: intake.clone(),
            place: None,
        }
    }

    #[tokio::test]
    async fn a_long_request_holds_up_nobody_while_it_is_read() {
        let intake = Intake::new(usize::MAX, Untaken::new(0));
        let txn = |operations: usize, threads| {
            let text = format!(r#"{{"success":[{}]}}"#, vec!["{}"; operations].join(","));
            requests("kv/txn", Full::new(Bytes::from(text)), threads, &intake)
        };
        // Where there is no helper thread it waits for one.
        assert!(txn(10, 0).next().now_or_never().is_some());
        assert!(txn(INLINE_BYTES_MAX, 0).next().now_or_never().is_none());
        let message = txn(INLINE_BYTES_MAX, 1).next().await.unwrap().unwrap();
        assert_eq!(message.len(), 5 + 2 * INLINE_BYTES_MAX);
    }

    #[tokio::test]
    async fn half_a_request_is_refused_when_others_need_the_room() {
        const BYTES: usize = 100_000;
        let intake = Intake::new(3 * BYTES / 4, Untaken::new(0));
        let half = || {
            let text = format!(r#"{{"key":"{}"#, "a".repeat(BYTES));
            let come = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(text)))]);
            requests("kv/put", StreamBody::new(come.chain(stream::pending())), 1, &intake)
        };
        let (mut first, mut second) = (half(), half());
        assert!(first.next().now_or_never().is_none());
        assert!(second.next().now_or_never().is_none());
        let refusal = first.next().now_or_never().expect("it is refused").unwrap().unwrap_err();
        assert_eq!(refusal.message(), request_budget::refusal().message());
        assert!(second.next().now_or_never().is_none());
    }

    /// A WebSocket that had nothing to ask was the first to be refused, and heard nothing of the next watches on it.
    #[tokio::test]
    async fn who_is_silent_between_the_requests_of_a_stream_is_not_refused() {
        const BYTES: usize = 1 << 20;
        let intake = Intake::new(BYTES, Untaken::new(0));
        let come = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from_static(b"{}\n")))]);
        let mut watches = requests("watch", StreamBody::new(come.chain(stream::pending())), 1, &intake);
        assert!(watches.next().now_or_never().expect("it has come").unwrap().is_ok());
        assert!(watches.next().now_or_never().is_none());
        let other = intake.place();
        other.hold(2 * BYTES);
        assert!(other.is_refused());
        assert!(watches.next().now_or_never().is_none());
    }
}
