//! The API over WebSocket, as etcd's gateway has it for browsers: each message from the client is a request, each line of
//! the answer a message to it. Watches are what it is for. A long line is a message in parts, and never stands in memory.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{Engine, alphabet};
use bytes::Bytes;
use futures_util::{SinkExt, Stream, StreamExt};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig, frame};
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_util::io::InspectReader;
use tonic::body::Body;

use super::{Gateway, refused};
use crate::api::grpc::concurrency::Caller;
use crate::api::grpc::limits::request_budget::{Intake, LONG_BYTES_MIN, Place};

/// What a client may send in one message.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// What is read at once, for which each WebSocket has room all the time.
const READ_BYTES: usize = 8 << 10;
/// Of a client's ping, before what it says: its kind, its length and a mask.
const PING_HEAD_BYTES: usize = 6;
/// More of a line is not kept for its end.
const PART_BYTES: usize = 64 << 10;
/// How long a call may take to read what the client has said.
const PATIENCE: Duration = Duration::from_secs(60);
const BEARER: &str = "Bearer";
const VERSION: &str = "13";
/// The decoded length of `Sec-WebSocket-Key`.
const NONCE_BYTES: usize = 16;
/// Ignores trailing bits, as Go's decoder does.
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// What goes on with a connection when HTTP has left it. In the extensions of requests; whoever serves the connection runs
/// it in HTTP's place. Clones are the same connection's.
#[derive(Clone, Default)]
pub struct Afterwards(Arc<Mutex<Option<Speaking>>>);

/// Speaks another protocol than HTTP until one side has had enough.
type Speaking = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Afterwards {
    /// What there is to do, if anything.
    pub fn take(&self) -> Option<Speaking> {
        self.0.lock().take()
    }
}

/// Whether a request asks for a WebSocket.
pub fn is_asked(head: &Parts) -> bool {
    has_token(head, header::CONNECTION, "upgrade") && has_token(head, header::UPGRADE, "websocket")
}

/// Looks for a token in a comma-separated header.
fn has_token(head: &Parts, name: HeaderName, token: &str) -> bool {
    let values = head.headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).any(|found| found.trim().eq_ignore_ascii_case(token))
}

/// Rejects a handshake with etcd's response, which names the supported version.
fn reject(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = super::plain(status, text);
    response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    response
}

/// Validates the handshake (RFC 6455, section 4.2.1) and accepts it. The call starts after the upgrade.
pub fn accept(gateway: Arc<Gateway>, mut head: Parts) -> Response<Body> {
    if head.method != Verb::GET {
        return reject(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    }
    if !has_token(&head, header::SEC_WEBSOCKET_VERSION, VERSION) {
        return reject(StatusCode::BAD_REQUEST, "Bad Request\n");
    }
    let is_nonce = |key: &&HeaderValue| BASE64.decode(key).is_ok_and(|nonce| nonce.len() == NONCE_BYTES);
    let key = head.headers.get(header::SEC_WEBSOCKET_KEY).filter(is_nonce).map(|key| derive_accept_key(key.as_bytes()));
    let accepted = key.and_then(|key| HeaderValue::try_from(key).ok());
    let (upgrade, afterwards) = (head.extensions.remove::<OnUpgrade>(), head.extensions.remove::<Afterwards>());
    let (Some(accepted), Some(upgrade), Some(afterwards)) = (accepted, upgrade, afterwards) else {
        return reject(StatusCode::BAD_REQUEST, "Bad Request\n");
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accepted);
    let protocol = head.headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|protocol| protocol.to_str().ok());
    if protocol.is_some_and(|protocol| protocol.starts_with(BEARER)) {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    let mut request = Request::new(());
    *request.method_mut() = Verb::POST;
    *request.uri_mut() = head.uri;
    *request.headers_mut() =
        authorization(&head.headers).map(|token| (header::AUTHORIZATION, token)).into_iter().collect();
    if let Some(caller) = head.extensions.remove::<Caller>() {
        request.extensions_mut().insert(caller);
    }
    *afterwards.0.lock() = Some(Box::pin(async move {
        match upgrade.await {
            Ok(socket) => {
                let mut coming = Coming::new(gateway.intake.clone());
                let bytes = coming.bytes.clone();
                let socket = InspectReader::new(TokioIo::new(socket), move |come: &[u8]| {
                    bytes.fetch_add(come.len(), Relaxed);
                });
                let config = WebSocketConfig::default()
                    .read_buffer_size(READ_BYTES)
                    .max_message_size(Some(MESSAGE_BYTES_MAX))
                    .max_frame_size(Some(MESSAGE_BYTES_MAX));
                let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
                if let Err(error) = speak(&gateway, request, socket, &mut coming).await {
                    tracing::debug!(%error, "a WebSocket ended");
                }
            }
            Err(error) => tracing::debug!(%error, "no WebSocket"),
        }
    }));
    response
}

/// The token that a browser, which cannot set other headers, sends as a protocol or a cookie.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let mut cookies = text(header::COOKIE).unwrap_or_default().split(';');
    let cookie = cookies.find_map(|cookie| cookie.trim().strip_prefix("token="));
    let protocol = || text(header::SEC_WEBSOCKET_PROTOCOL)?.split_once("Bearer,").map(|(_, token)| token.trim());
    HeaderValue::try_from(format!("{BEARER} {}", cookie.or_else(protocol)?)).ok()
}

async fn speak<S>(
    gateway: &Gateway,
    request: Request<()>,
    socket: WebSocketStream<S>,
    coming: &mut Coming,
) -> Result<(), tungstenite::Error>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut answers, messages) = socket.split();
    let (said, heard) = mpsc::channel(1);
    let frames = ReceiverStream::new(heard).map(|data| Ok::<_, tungstenite::Error>(Frame::data(data)));
    let request = request.map(|()| StreamBody::new(frames));
    let forwarding = async {
        let mut body = gateway.answer(request).await.into_body();
        let (mut line, mut is_begun) = (Vec::new(), false);
        while let Some(Ok(frame)) = body.frame().await {
            let Ok(data) = frame.into_data() else { break };
            line.extend_from_slice(&data);
            let is_whole = line.ends_with(b"\n");
            if is_whole {
                line.pop();
            }
            if is_whole || line.len() >= PART_BYTES {
                answers.send(part(&mut line, is_begun, is_whole)).await?;
                is_begun = !is_whole;
            }
            if is_begun {
                // The records of a list are all there, and others on the thread want their turns.
                tokio::task::yield_now().await;
            }
        }
        if line.is_empty() && !is_begun { Ok(()) } else { answers.send(part(&mut line, is_begun, true)).await }
    };
    let ended = tokio::select! {
        ended = forwarding => ended,
        // When the client closes, the call is over, whatever it still answers.
        ended = listen(messages, said, coming) => ended,
    };
    if coming.place.as_ref().is_some_and(Place::is_refused) {
        // What has come of the message goes at once, whether the client reads the end or not.
        tracing::debug!("a WebSocket ends, for others need the room");
        return Ok(());
    }
    answers.close().await?;
    ended
}

/// What there is of a line, as a part of its message; behind it the line is empty.
fn part(line: &mut Vec<u8>, is_begun: bool, is_last: bool) -> Message {
    let kind = if is_begun { Data::Continue } else { Data::Text };
    Message::Frame(frame::Frame::message(std::mem::take(line), OpCode::Data(kind), is_last))
}

/// What has come of the client's next message, or of one that the call has yet to take.
struct Coming {
    /// As it came, in frames.
    bytes: Arc<AtomicUsize>,
    intake: Intake,
    /// There while it is much.
    place: Option<Place>,
}

impl Coming {
    fn new(intake: Intake) -> Self {
        Self { bytes: Arc::default(), intake, place: None }
    }

    /// The next message; none when the client says no more, or has to go.
    async fn next(
        &mut self,
        messages: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin),
    ) -> Option<Result<Message, tungstenite::Error>> {
        poll_fn(|cx| match messages.poll_next_unpin(cx) {
            Poll::Pending => self.poll_refused(cx).map(|()| None),
            message => message,
        })
        .await
    }

    fn poll_refused(&mut self, cx: &Context<'_>) -> Poll<()> {
        let bytes = self.bytes.load(Relaxed);
        if bytes < LONG_BYTES_MIN {
            return Poll::Pending;
        }
        let place = self.place.get_or_insert_with(|| self.intake.place());
        place.hold(bytes);
        place.poll_refused(cx)
    }

    /// A ping may come in the middle of a message, and is no part of it.
    fn leave_out(&self, bytes: usize) {
        self.bytes.store(self.bytes.load(Relaxed).saturating_sub(bytes), Relaxed);
    }

    /// The call has the message.
    fn end(&mut self) {
        self.bytes.store(0, Relaxed);
        self.place = None;
    }
}

/// Passes on what the client says, and returns when it says no more, whoever listens.
async fn listen(
    mut messages: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin,
    said: mpsc::Sender<Bytes>,
    coming: &mut Coming,
) -> Result<(), tungstenite::Error> {
    while let Some(message) = coming.next(&mut messages).await {
        let data: Bytes = match message? {
            Message::Text(text) => text.into(),
            Message::Binary(data) => data,
            Message::Ping(data) | Message::Pong(data) => {
                coming.leave_out(PING_HEAD_BYTES + data.len());
                continue;
            }
            Message::Frame(_) => continue,
            Message::Close(_) => break,
        };
        let is_long = data.len() >= LONG_BYTES_MIN;
        let passing = async {
            // A call that hears no more goes on until the client closes. One that hears has taken this when there is room for another.
            if said.send(data).await.is_ok() && is_long {
                drop(said.reserve().await);
            }
        };
        let is_passed = tokio::select! {
            passed = tokio::time::timeout(PATIENCE, passing) => passed.is_ok(),
            () = refused(coming.place.as_ref()) => false,
        };
        if !is_passed {
            // Behind this one the end would not be heard.
            break;
        }
        coming.end();
    }
    Ok(())
}
