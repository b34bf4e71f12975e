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

use super::{Gateway, wait_rejected};
use crate::api::grpc::concurrency::ConnectionHandle;
use crate::api::grpc::limits::request_budget::{LARGE_REQUEST_BYTES, RequestBudget, Reservation};

/// What a client may send in one message.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// What is read at once, for which each WebSocket has room all the time.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// Of a client's ping, before what it says: its kind, its length and a mask.
const PING_HEADER_BYTES: usize = 6;
/// More of a line is not kept for its end.
const FRAGMENT_BYTES: usize = 64 << 10;
/// How long a call may take to read what the client has said.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(60);
const BEARER: &str = "Bearer";
const VERSION: &str = "13";
/// The decoded length of `Sec-WebSocket-Key`.
const NONCE_BYTES: usize = 16;
/// Ignores trailing bits, as Go's decoder does.
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// What goes on with a connection when HTTP has left it. In the extensions of requests; whoever serves the connection runs
/// it in HTTP's place. Clones are the same connection's.
#[derive(Clone, Default)]
pub struct UpgradeSlot(Arc<Mutex<Option<UpgradeFuture>>>);

/// Speaks another protocol than HTTP until one side has had enough.
type UpgradeFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl UpgradeSlot {
    /// What there is to do, if anything.
    pub fn take(&self) -> Option<UpgradeFuture> {
        self.0.lock().take()
    }
}

/// Whether a request asks for a WebSocket.
pub fn is_upgrade_request(parts: &Parts) -> bool {
    has_token(parts, header::CONNECTION, "upgrade") && has_token(parts, header::UPGRADE, "websocket")
}

/// Looks for a token in a comma-separated header.
fn has_token(parts: &Parts, name: HeaderName, token: &str) -> bool {
    let values = parts.headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).any(|item| item.trim().eq_ignore_ascii_case(token))
}

/// Rejects a handshake with etcd's response, which names the supported version.
fn reject(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = super::text_error(status, text);
    response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    response
}

/// Validates the handshake (RFC 6455, section 4.2.1) and accepts it. The call starts after the upgrade.
pub fn accept(gateway: Arc<Gateway>, mut parts: Parts) -> Response<Body> {
    if parts.method != Verb::GET {
        return reject(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    }
    if !has_token(&parts, header::SEC_WEBSOCKET_VERSION, VERSION) {
        return reject(StatusCode::BAD_REQUEST, "Bad Request\n");
    }
    let is_nonce = |key: &&HeaderValue| BASE64.decode(key).is_ok_and(|nonce| nonce.len() == NONCE_BYTES);
    let key =
        parts.headers.get(header::SEC_WEBSOCKET_KEY).filter(is_nonce).map(|key| derive_accept_key(key.as_bytes()));
    let accept_key = key.and_then(|key| HeaderValue::try_from(key).ok());
    let (upgrade, slot) = (parts.extensions.remove::<OnUpgrade>(), parts.extensions.remove::<UpgradeSlot>());
    let (Some(accept_key), Some(upgrade), Some(slot)) = (accept_key, upgrade, slot) else {
        return reject(StatusCode::BAD_REQUEST, "Bad Request\n");
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept_key);
    let protocol = parts.headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|protocol| protocol.to_str().ok());
    if protocol.is_some_and(|protocol| protocol.starts_with(BEARER)) {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    let mut request = Request::new(());
    *request.method_mut() = Verb::POST;
    *request.uri_mut() = parts.uri;
    *request.headers_mut() =
        authorization(&parts.headers).map(|token| (header::AUTHORIZATION, token)).into_iter().collect();
    if let Some(caller) = parts.extensions.remove::<ConnectionHandle>() {
        request.extensions_mut().insert(caller);
    }
    *slot.0.lock() = Some(Box::pin(async move {
        match upgrade.await {
            Ok(socket) => {
                let mut inbound = InboundMessage::new(gateway.budget.clone());
                let bytes = inbound.bytes.clone();
                let socket = InspectReader::new(TokioIo::new(socket), move |received: &[u8]| {
                    bytes.fetch_add(received.len(), Relaxed);
                });
                let config = WebSocketConfig::default()
                    .read_buffer_size(READ_BUFFER_BYTES)
                    .max_message_size(Some(MESSAGE_BYTES_MAX))
                    .max_frame_size(Some(MESSAGE_BYTES_MAX));
                let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
                if let Err(error) = run_session(&gateway, request, socket, &mut inbound).await {
                    tracing::debug!(%error, "WebSocket closed with an error");
                }
            }
            Err(error) => tracing::debug!(%error, "WebSocket upgrade failed"),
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

async fn run_session<S>(
    gateway: &Gateway,
    request: Request<()>,
    socket: WebSocketStream<S>,
    inbound: &mut InboundMessage,
) -> Result<(), tungstenite::Error>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut responses, messages) = socket.split();
    let (sender, receiver) = mpsc::channel(1);
    let frames = ReceiverStream::new(receiver).map(|data| Ok::<_, tungstenite::Error>(Frame::data(data)));
    let request = request.map(|()| StreamBody::new(frames));
    let forwarding = async {
        let mut body = gateway.serve_http(request).await.into_body();
        let (mut line, mut is_continuation) = (Vec::new(), false);
        while let Some(Ok(frame)) = body.frame().await {
            let Ok(data) = frame.into_data() else { break };
            line.extend_from_slice(&data);
            let is_complete = line.ends_with(b"\n");
            if is_complete {
                line.pop();
            }
            if is_complete || line.len() >= FRAGMENT_BYTES {
                responses.send(take_fragment(&mut line, is_continuation, is_complete)).await?;
                is_continuation = !is_complete;
            }
            if is_continuation {
                // The records of a list are all there, and others on the thread want their turns.
                tokio::task::yield_now().await;
            }
        }
        if line.is_empty() && !is_continuation {
            Ok(())
        } else {
            responses.send(take_fragment(&mut line, is_continuation, true)).await
        }
    };
    let result = tokio::select! {
        result = forwarding => result,
        // When the client closes, the call is over, whatever it still answers.
        result = forward_requests(messages, sender, inbound) => result,
    };
    if inbound.reservation.as_ref().is_some_and(Reservation::is_rejected) {
        // What has come of the message goes at once, whether the client reads the end or not.
        tracing::debug!("closing a WebSocket because the request budget is exhausted");
        return Ok(());
    }
    responses.close().await?;
    result
}

/// What there is of a line, as a part of its message; behind it the line is empty.
fn take_fragment(line: &mut Vec<u8>, is_continuation: bool, is_last: bool) -> Message {
    let kind = if is_continuation { Data::Continue } else { Data::Text };
    Message::Frame(frame::Frame::message(std::mem::take(line), OpCode::Data(kind), is_last))
}

/// What has come of the client's next message, or of one that the call has yet to take.
struct InboundMessage {
    /// As it came, in frames.
    bytes: Arc<AtomicUsize>,
    budget: RequestBudget,
    /// There while it is much.
    reservation: Option<Reservation>,
}

impl InboundMessage {
    fn new(budget: RequestBudget) -> Self {
        Self { bytes: Arc::default(), budget, reservation: None }
    }

    /// The next message; none when the client says no more, or has to go.
    async fn next(
        &mut self,
        messages: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin),
    ) -> Option<Result<Message, tungstenite::Error>> {
        poll_fn(|cx| match messages.poll_next_unpin(cx) {
            Poll::Pending => self.poll_rejected(cx).map(|()| None),
            message => message,
        })
        .await
    }

    fn poll_rejected(&mut self, cx: &Context<'_>) -> Poll<()> {
        let bytes = self.bytes.load(Relaxed);
        if bytes < LARGE_REQUEST_BYTES {
            return Poll::Pending;
        }
        let reservation = self.reservation.get_or_insert_with(|| self.budget.reserve());
        reservation.resize(bytes);
        reservation.poll_rejected(cx)
    }

    /// A ping may come in the middle of a message, and is no part of it.
    fn exclude(&self, bytes: usize) {
        self.bytes.store(self.bytes.load(Relaxed).saturating_sub(bytes), Relaxed);
    }

    /// The call has the message.
    fn reset(&mut self) {
        self.bytes.store(0, Relaxed);
        self.reservation = None;
    }
}

/// Passes on what the client says, and returns when it says no more, whoever listens.
async fn forward_requests(
    mut messages: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin,
    sender: mpsc::Sender<Bytes>,
    inbound: &mut InboundMessage,
) -> Result<(), tungstenite::Error> {
    while let Some(message) = inbound.next(&mut messages).await {
        let data: Bytes = match message? {
            Message::Text(text) => text.into(),
            Message::Binary(data) => data,
            Message::Ping(data) | Message::Pong(data) => {
                inbound.exclude(PING_HEADER_BYTES + data.len());
                continue;
            }
            Message::Frame(_) => continue,
            Message::Close(_) => break,
        };
        let is_large = data.len() >= LARGE_REQUEST_BYTES;
        let forward = async {
            // A call that hears no more goes on until the client closes. One that hears has taken this when there is room for another.
            if sender.send(data).await.is_ok() && is_large {
                drop(sender.reserve().await);
            }
        };
        let is_forwarded = tokio::select! {
            result = tokio::time::timeout(FORWARD_TIMEOUT, forward) => result.is_ok(),
            () = wait_rejected(inbound.reservation.as_ref()) => false,
        };
        if !is_forwarded {
            // Behind this one the end would not be heard.
            break;
        }
        inbound.reset();
    }
    Ok(())
}
