//! Accepts and serves connections. One port carries HTTP/2 for gRPC and HTTP/1.1 for the HTTP
//! endpoints, in plaintext or over TLS. The protocol is detected from the first bytes.
//!
//! `embed` starts an [`accept`] loop for each socket, and `serve` wires up the per-connection
//! limits of this directory.

pub mod pipe;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::rt::Executor;
use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch as channel;
use tonic::body::Body;

use super::authority_filter::AuthorityFilter;
use super::cancellation;
use super::conn_limit::ConnLimit;
use super::header_timeout::HeaderTimer;
use super::io_threads::{ConnExecutor, IoThreads};
use super::overflow::{self, Slot};
use super::ping_policy::{self, PingPolicy};
use super::send_limit::SendLimit;
use super::socket::{AcceptedSocket, BoundSocket};
use super::write_coalesce::{CoalescingSocket, TrafficCounters};
use crate::api::gateway::websocket::UpgradeSlot;
use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::limits::slow_client::SLOW_CLIENT_TIMEOUT;
use crate::api::grpc::peer::PeerAuthFlag;
use crate::api::middleware::conn_stats::{ConnStats, Registration};
use crate::api::middleware::recv_backlog::{BIDI_METHODS, RecvBacklog};
use crate::api::router::{Handler, ResponseFuture, format_remote_addr};
use crate::base::clock::Clock;
use crate::config::tls::Side;
use crate::raft::transport::Io;
use crate::raft::transport::connection::progress::{self, ReceivedBytes};
use crate::tls::{self, ClientIdentity, Encrypted, HandshakeInfo, SniffedStream, TlsStream};

/// HTTP/2 flow-control window per client stream. Large enough that a big request does not stall
/// every 64 KiB.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Flow-control window per peer stream: a lagging follower receives at most this much per round
/// trip.
const PEER_STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Maximum frame size on the peer port. The sender makes one system call per frame.
const PEER_FRAME_BYTES_MAX: u32 = 128 << 10;
/// Flow-control window per connection. `h2` counts each small unread message as about 256 bytes,
/// and closes the connection when they add up to half of this window. A stream window full of
/// 15-byte lease keepalives must fit.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// Response bytes that `h2` may buffer per stream beyond its window.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Maximum size of a request's headers. An HTTP/1 connection buffers up to this much of an
/// incomplete request.
pub const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum streams that a client may reset before they are accepted. This is more than a connection
/// reads per turn, which is the effective limit. `h2`'s default of 20 would disconnect a client
/// that cancels many calls at once, and end its watches.
pub const PENDING_RESETS_MAX: usize = 1 << 14;
/// Maximum number of HTTP/1 headers. Go limits only their size.
const HEADERS_MAX: usize = 1024;
/// The [`Options::preface_timeout`] of all listeners.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// The [`Options::header_timeout`] of all listeners.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Idle timeout between HTTP/1 requests. Go's server has none, and client pools keep connections
/// for minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Delay after a failed accept, typically caused by running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Settings of a listener and its connections.
#[derive(Clone)]
pub struct Options {
    /// `--max-concurrent-streams`.
    pub max_concurrent_streams: u32,
    /// `--grpc-keepalive-interval`; zero disables keepalive pings.
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// `--grpc-keepalive-min-time`; `None` disables the ping policy.
    pub ping_min_interval: Option<Duration>,
    /// Time allowed for a client to start an HTTP exchange, counted from the end of any TLS
    /// handshake.
    pub preface_timeout: Duration,
    /// Time allowed from the first byte of an HTTP/1 request to the end of its headers.
    pub header_timeout: Duration,
    /// Counters for the bytes sent and received.
    pub traffic: Option<TrafficCounters>,
    /// Per-connection statistics for the status page.
    pub conn_stats: Option<Arc<ConnStats>>,
    /// The TLS acceptor; `None` for a plaintext listener.
    pub tls: Option<Arc<tls::Acceptor>>,
    /// Also accepts plaintext connections on a TLS listener.
    pub allows_plaintext: bool,
    /// Distinguishes client listeners from peer listeners.
    pub side: Side,
    /// The connection limit, which several listeners may share.
    pub conn_limit: ConnLimit,
    /// The clock that times a connection's turns.
    pub clock: Clock,
    /// The memory budget for requests and responses.
    pub request_budget: RequestBudget,
}

impl Options {
    /// Returns the options of a plaintext client listener without keepalive pings or statistics.
    pub fn new(streams_max: u32, conn_limit: ConnLimit, clock: Clock, request_budget: RequestBudget) -> Self {
        Self {
            max_concurrent_streams: streams_max,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            ping_min_interval: None,
            preface_timeout: PREFACE_TIMEOUT,
            header_timeout: HEADER_TIMEOUT,
            traffic: None,
            conn_stats: None,
            tls: None,
            allows_plaintext: false,
            side: Side::Client,
            conn_limit,
            clock,
            request_budget,
        }
    }
}

/// A socket, TLS session or pipe. Streams and handlers are trait objects, because every combination
/// of their types would compile its own copy of `hyper` and `h2`.
type Stream = Box<dyn Io>;

/// Everything needed to serve one connection.
struct ConnContext {
    /// The remote address; `None` for a Unix socket or a pipe.
    address: Option<SocketAddr>,
    executor: ConnExecutor,
    handler: Arc<dyn Handler>,
    options: Arc<Options>,
    draining: channel::Receiver<bool>,
    /// Set if the connection is over the limit, and may only serve a probe.
    overflow: Option<Arc<Slot>>,
}

/// Drives a connection until it closes. Each phase is boxed separately, so a connection holds only
/// the memory of its current phase.
type ConnFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until `draining` becomes true, and distributes them over `io_threads`.
///
/// # Errors
/// Fails if the socket cannot be registered with the runtime.
pub async fn accept(
    bound: BoundSocket,
    io_threads: Arc<IoThreads>,
    handler: Arc<dyn Handler>,
    options: Options,
    mut draining: channel::Receiver<bool>,
) -> io::Result<()> {
    let (listener, options) = (bound.listen()?, Arc::new(options));
    let mut accepted_count = 0_usize;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = draining.wait_for(|&draining| draining) => return Ok(()),
        };
        match accepted {
            Ok(accepted) if cancellation::is_abandoned(&accepted) => {}
            Ok(accepted) => {
                let mut permit = options.conn_limit.try_acquire(accepted.address().map(|address| address.ip()));
                let (mut overflow, mut expired) = (None, None);
                if permit.is_none() {
                    tracing::warn!(max = options.conn_limit.capacity, "too many connections; rejecting new ones");
                    let Some(slots) = &options.conn_limit.overflow else { continue };
                    (overflow, expired) = tokio::select! {
                        (slot, expired) = slots.acquire() => (Some(Arc::new(slot)), Some(Box::pin(expired))),
                        _ = draining.wait_for(|&draining| draining) => return Ok(()),
                    };
                }
                let (handler, options, draining) = (handler.clone(), options.clone(), draining.clone());
                let auth = permit.as_ref().map_or_else(PeerAuthFlag::default, |permit| permit.auth.clone());
                let (guard, executor) = (io_threads.track_connection(), io_threads.new_executor(&auth));
                let address = accepted.address();
                let context = ConnContext { address, executor: executor.clone(), handler, options, draining, overflow };
                executor.execute(async move {
                    let evicted = permit.as_mut().and_then(|permit| permit.evicted.take());
                    let max = context.options.conn_limit.capacity;
                    let _guards = (guard, permit, context.overflow.clone());
                    if let Some(slot) = &context.overflow {
                        Box::pin(tokio::time::sleep(overflow::START_DELAY)).await;
                        slot.set_idle();
                    }
                    let executor = context.executor.clone();
                    let connection = match serve_accepted(accepted, context) {
                        Ok(connection) => connection,
                        Err(error) => return tracing::warn!(%error, "cannot register the connection with the runtime"),
                    };
                    tokio::select! {
                        () = connection => {}
                        Some(()) = OptionFuture::from(expired) => {}
                        Some(_) = OptionFuture::from(evicted) => {
                            tracing::warn!(max, "too many connections; evicted one from the address with the most");
                        }
                    }
                    executor.close();
                });
                accepted_count = accepted_count.wrapping_add(1);
                io_threads.pace_accepts(accepted_count).await;
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Registers an accepted socket with the current runtime and serves it.
fn serve_accepted(accepted: AcceptedSocket, context: ConnContext) -> io::Result<ConnFuture> {
    Ok(match accepted {
        AcceptedSocket::Tcp(stream, _) => {
            let stream = TcpStream::from_std(stream)?;
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "cannot set TCP_NODELAY");
            }
            serve_stream(Box::new(stream), context)
        }
        AcceptedSocket::Unix(stream) => serve_stream(Box::new(UnixStream::from_std(stream)?), context),
    })
}

fn serve_stream(stream: Stream, context: ConnContext) -> ConnFuture {
    match context.options.tls.clone() {
        None => serve(stream, None, context),
        Some(acceptor) => Box::pin(Box::pin(handshake(stream, acceptor, context)).then(async |connection| {
            if let Some(connection) = connection {
                connection.await;
            }
        })),
    }
}

/// Performs the TLS handshake, or detects an allowed plaintext connection. Returns `None` if the
/// connection is rejected.
async fn handshake(stream: Stream, acceptor: Arc<tls::Acceptor>, mut context: ConnContext) -> Option<ConnFuture> {
    let (address, options) = (context.address, context.options.clone());
    let mut client_info = HandshakeInfo { address, ..HandshakeInfo::default() };
    let accepting = async {
        if !options.allows_plaintext && context.overflow.is_none() {
            return acceptor
                .accept(stream, &mut client_info)
                .await
                .map(|stream| Transport::Encrypted(Box::new(stream)));
        }
        let sniffed = tokio::time::timeout(options.preface_timeout, SniffedStream::sniff(stream)).await;
        let sniffed =
            sniffed.map_err(|_| tls::Error::Timeout(options.preface_timeout))?.map_err(tls::Error::Handshake)?;
        if options.allows_plaintext && !sniffed.is_tls() {
            return Ok(Transport::Plain(sniffed));
        }
        if let Some(slot) = &context.overflow
            && sniffed.is_tls()
        {
            slot.set_grace(overflow::HANDSHAKE_GRACE);
        }
        acceptor.accept_sniffed(sniffed, &mut client_info).await.map(|stream| Transport::Encrypted(Box::new(stream)))
    };
    let transport = tokio::select! {
        transport = accepting => transport,
        _ = context.draining.wait_for(|&draining| draining) => return None,
    };
    match transport {
        Ok(Transport::Encrypted(stream)) => {
            let identity = ClientIdentity::from_stream(&stream);
            Some(serve(stream, Some(identity), context))
        }
        Ok(Transport::Plain(stream)) => Some(serve(Box::new(stream), None, context)),
        Err(error) => {
            log_rejected_connection(&error, &client_info, options.side);
            None
        }
    }
}

/// The transport that a client chose on a TLS listener.
enum Transport {
    Encrypted(Box<TlsStream<SniffedStream<Stream>>>),
    Plain(SniffedStream<Stream>),
}

/// Logs a failed handshake with etcd's messages.
fn log_rejected_connection(error: &tls::Error, client_info: &HandshakeInfo, side: Side) {
    let (address, name) = (format_remote_addr(client_info.address), &*client_info.server_name);
    match side {
        _ if error.is_hangup() => tracing::debug!("remote-addr" = address, %error, "connection ended"),
        Side::Client => tracing::warn!(
            "remote-addr" = address,
            "server-name" = name,
            %error,
            "rejected connection on client endpoint"
        ),
        Side::Peer => tracing::warn!(
            "remote-addr" = address,
            "server-name" = name,
            %error,
            "rejected connection on peer endpoint"
        ),
    }
}

/// Returns true if Go's server would reject the request for its missing `Host` header.
fn lacks_host_header<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_11
        && !request.headers().contains_key(header::HOST)
        && request.method() != Method::CONNECT
}

/// Builds Go's response to a missing `Host` header, which repeats the reason in the status line.
fn missing_host_response() -> Response<Body> {
    const REASON: &str = "Bad Request: missing required Host header";
    let mut response = Response::new(Body::new(Full::from(format!("400 {REASON}"))));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response.extensions_mut().insert(ReasonPhrase::from_static(REASON.as_bytes()));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Serves HTTP on a connection. `encrypted` is `Some` for TLS, and holds the identity from the
/// client certificate, if any.
///
/// This is not an `async fn`, because that future would reserve space for every setup temporary,
/// often twice.
fn serve(stream: Stream, encrypted: Option<Option<ClientIdentity>>, context: ConnContext) -> ConnFuture {
    let ConnContext { address, executor, handler, options, mut draining, overflow } = context;
    // An overflow connection closes gracefully after its first request.
    let overflow = overflow.map(|slot| {
        slot.set_idle();
        (slot, Arc::<AtomicBool>::default())
    });
    let mut has_request = overflow.as_ref().map(|(_, has_request)| has_request.clone());
    let mut builder = auto::Builder::new(executor.clone());
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(options.max_concurrent_streams)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // `h2` treats late frames of rejected calls as errors, and closes a connection after 1,024
        // of them over its lifetime. That limit exists to bound unread resets, which
        // `write_coalesce` already does.
        .max_local_error_reset_streams(None::<usize>)
        // As in Go, gRPC responses have no `Date` header. `api::router` adds it to HTTP responses.
        .auto_date_header(false);
    if options.side == Side::Peer {
        builder.http2().initial_stream_window_size(PEER_STREAM_WINDOW_BYTES).max_frame_size(PEER_FRAME_BYTES_MAX);
    }
    // A zero interval or timeout disables keepalive pings.
    if !options.keepalive_interval.is_zero() && !options.keepalive_timeout.is_zero() {
        builder.http2().keep_alive_interval(options.keepalive_interval).keep_alive_timeout(options.keepalive_timeout);
    }
    let http1_activity = Arc::<AtomicBool>::default();
    builder
        .http1()
        .keep_alive(overflow.is_none())
        .timer(HeaderTimer::new(options.header_timeout, http1_activity.clone()))
        .header_read_timeout(IDLE_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    let response_budget = options.request_budget.response_budget().clone();
    let send_limit = SendLimit::new(response_budget.clone());
    let (monitor, mut slow_client) = (send_limit.monitor(), None);
    let pings = options
        .ping_min_interval
        .map(|min_interval| PingPolicy::new(min_interval, options.clock.clone(), send_limit.clone()));
    let (pings, too_many_pings) = pings.unzip();
    // Peer connections are exempt from the backlog limit.
    let mut backlog = (options.side == Side::Client).then(|| RecvBacklog::new(options.request_budget.clone()));
    let streams = backlog.as_ref().map(RecvBacklog::streams);
    let upgrade_slot = UpgradeSlot::default();
    let upgrade = upgrade_slot.clone();
    let registration = options.conn_stats.as_ref().map(|conn_stats| conn_stats.register(address));
    let counts = registration.as_ref().map(Registration::counts);
    let traffic = options.traffic.clone().map(|traffic| TrafficCounters { per_connection: counts.clone(), ..traffic });
    let peer_traffic = (options.side == Side::Peer).then(TrafficCounters::unregistered);
    let received_bytes = peer_traffic.as_ref().map(|traffic| ReceivedBytes::new(traffic.received.clone()));
    let traffic = peer_traffic.or(traffic);
    // True if the connection has read a RST_STREAM frame in this turn.
    let has_resets = Arc::<AtomicBool>::default();
    let may_be_reset = has_resets.clone();
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        if let Some(identity) = &encrypted {
            request.extensions_mut().insert(Encrypted);
            if let Some(identity) = identity {
                request.extensions_mut().insert(identity.clone());
            }
        }
        if let Some(counts) = &counts {
            counts.record_request(&request);
        }
        // Only `/v3` paths need these extensions, so other calls skip the cost.
        if request.uri().path().starts_with("/v3") {
            if let Some(address) = address {
                request.extensions_mut().insert(address);
            }
            request.extensions_mut().insert(upgrade_slot.clone());
        }
        if let Some(received_bytes) = received_bytes.as_ref().filter(|_| request.uri().path() == progress::PATH) {
            request.extensions_mut().insert(received_bytes.clone());
        }
        if let Some(auth) = executor.pending_auth() {
            request.extensions_mut().insert(auth.clone());
        }
        if let Some(streams) = &streams
            && BIDI_METHODS.contains(&request.uri().path())
        {
            request.extensions_mut().insert(streams.clone());
        }
        let send_limit = send_limit.clone();
        let slot = overflow.as_ref().map(|(slot, has_request)| {
            has_request.store(true, Ordering::Relaxed);
            slot.clone()
        });
        let is_admitted = slot.is_none() || overflow::is_probe(request.uri().path());
        let response = is_admitted.then(|| match lacks_host_header(&request) {
            true => Box::pin(std::future::ready(missing_host_response())) as ResponseFuture,
            false => handler.call(request, address),
        });
        let may_be_reset = may_be_reset.load(Ordering::Relaxed);
        async move {
            cancellation::check_reset(may_be_reset).await;
            // This tells a gRPC client that it can safely retry elsewhere. HTTP/1 just disconnects.
            let response = response.ok_or_else(|| h2::Error::from(h2::Reason::REFUSED_STREAM))?;
            if let Some(slot) = &slot {
                slot.set_grace(overflow::LIFETIME);
            }
            let response = response.await;
            if let Some(slot) = &slot {
                slot.set_idle();
            }
            Ok::<_, h2::Error>(response.map(|body| send_limit.wrap(body)))
        }
    });
    let is_established = Arc::<AtomicBool>::default();
    let socket = AuthorityFilter::new(stream, is_established.clone())
        .with_observers(pings, backlog.as_ref().map(RecvBacklog::streams));
    let socket = CoalescingSocket::new(
        socket.with_http1_activity(http1_activity).with_reset_flag(has_resets.clone()),
        traffic,
        monitor.clone(),
        options.clock.clone(),
    );
    let mut connection = Box::pin(builder.serve_connection_with_upgrades(socket.clone(), service).into_owned());
    // Each future is dropped once it has fired or no longer applies.
    let mut drain = Some(Box::pin(async move { draining.wait_for(|&draining| draining).await.is_ok() }));
    let mut preface_deadline = Some(Box::pin(tokio::time::sleep(options.preface_timeout)));
    let too_many_pings = move || too_many_pings.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
    let (retained_socket, had_too_many_pings) = (socket.clone(), too_many_pings.clone());
    let mut driver = std::future::poll_fn(move |cx| {
        if drain.take_if(|drain| drain.as_mut().poll(cx).is_ready()).is_some() {
            connection.as_mut().graceful_shutdown();
        }
        has_resets.store(false, Ordering::Relaxed);
        let polled = connection.as_mut().poll(cx);
        if polled.is_pending() && has_request.take_if(|has_request| has_request.load(Ordering::Relaxed)).is_some() {
            connection.as_mut().graceful_shutdown();
            cx.waker().wake_by_ref();
        }
        if is_established.load(Ordering::Relaxed) {
            preface_deadline = None;
        }
        if preface_deadline.as_mut().is_some_and(|preface_deadline| preface_deadline.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err("timed out waiting for the client to start HTTP".into()));
        }
        // End of the turn: flush the coalesced writes. A full socket wakes this task when it is
        // writable.
        let drained = socket.drain(cx);
        if too_many_pings() {
            return Poll::Ready(Err("the client pings too often".into()));
        }
        // A connection is polled when it adds to the response budget. Once that is significant,
        // watch its progress.
        if (slow_client.is_some() || response_budget.is_significant())
            && slow_client
                .get_or_insert_with(|| Box::pin(monitor.clone().wait_stalled(SLOW_CLIENT_TIMEOUT)))
                .as_mut()
                .poll(cx)
                .is_ready()
        {
            return Poll::Ready(Err("the client is not reading and the memory for responses is exhausted".into()));
        }
        if backlog.as_mut().is_some_and(|backlog| backlog.poll_over_budget(cx).is_ready()) {
            return Poll::Ready(Err("the client's unprocessed requests exceed the request budget".into()));
        }
        match drained {
            Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
            // `hyper` stops reading after a truncated HTTP/1 request, and would keep the connection
            // forever.
            Poll::Ready(Ok(())) if polled.is_pending() && socket.is_eof() => {
                Poll::Ready(Err("the client closed the connection".into()))
            }
            Poll::Ready(_) | Poll::Pending => polled,
        }
    });
    Box::pin(async move {
        let _registration = registration;
        if let Err(error) = (&mut driver).await {
            tracing::debug!(%error, "connection ended");
        }
        if had_too_many_pings() {
            Box::pin(ping_policy::send_goaway(retained_socket)).await;
        } else if let Some(upgraded) = upgrade.take() {
            serve_upgraded(upgraded, retained_socket).await;
        }
    })
}

/// Drives a connection that was upgraded from HTTP to another protocol.
async fn serve_upgraded<S: AsyncRead + AsyncWrite + Unpin>(mut upgraded: ConnFuture, socket: CoalescingSocket<S>) {
    std::future::poll_fn(|cx| {
        let polled = upgraded.as_mut().poll(cx);
        match socket.drain(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            Poll::Ready(Ok(())) | Poll::Pending => polled,
        }
    })
    .await;
}

#[cfg(test)]
mod tests;
