//! Listening sockets and the connections on them: HTTP/2 for gRPC and HTTP/1.1 for pages, told apart by their first
//! bytes, on one port, in clear or over TLS.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Either;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::rt::Executor;
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch as channel;
use tonic::body::Body;

use super::authority_filter::AuthorityFilter;
use super::cached_timer::CachedTimer;
use super::conn_limit::ConnLimit;
use super::conn_stats::{ConnStats, Registration};
use super::header_timeout::HeaderTimer;
use super::idle_buffer::Rest;
use super::io_threads::{ConnExecutor, IoThreads};
use super::ping_policy::{self, PingPolicy};
use super::recv_backlog::{BIDI_METHODS, RecvBacklog};
use super::send_limit::SendLimit;
use super::socket::{AcceptedSocket, BoundSocket};
use super::write_coalesce::{CoalescingSocket, TrafficCounters};
use crate::api::gateway::websocket::UpgradeSlot;
use crate::api::grpc::concurrency;
use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::limits::slow_client::SLOW_CLIENT_TIMEOUT;
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
use crate::config::tls::Side;
use crate::tls::{self, ClientIdentity, Encrypted, HandshakeInfo, SniffedStream, TlsStream};

/// Flow-control windows: a stream may have this much under way, a connection so much in all. Large enough that a page
/// or a snapshot does not wait for the client's window at every 64 KiB.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The library ends a connection when small messages wait to be read that come to half of this, each counted as 256 bytes, or nearly. So a
/// stream's window full of renewals, of 15 bytes each, has to fit.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// Bytes of answers that HTTP/2 may buffer for one stream beyond its window.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Bytes of a request's headers. By HTTP/1 a connection keeps as much of them while the rest does not come.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Calls that a client has given up before anybody looked at them. More than a connection reads in a turn, which is the real limit: the
/// library's own, 20, ends the connection of whoever gives up many calls at once, and his watches with it.
const PENDING_RESETS_MAX: usize = 1 << 14;
/// Headers of a request by HTTP/1, where Go counts bytes only.
const HEADERS_MAX: usize = 1024;
/// [`Options::greeting_timeout`] for everybody.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// [`Options::head_timeout`] for everybody.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a connection by HTTP/1 may wait for its next request. Go's server waits for ever, and pools keep theirs for minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Pause after an accept that failed for want of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Handles one request; cloned per connection.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Answers somebody at this address; `None` is by a Unix socket.
    fn call(
        &self,
        request: Request<Incoming>,
        remote_addr: Option<SocketAddr>,
    ) -> impl Future<Output = Response<Body>> + Send + use<Self>;
}

/// How connections are served.
#[derive(Clone)]
pub struct Options {
    /// `--max-concurrent-streams`.
    pub max_concurrent_streams: u32,
    /// `--grpc-keepalive-interval`; zero is never.
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// `--grpc-keepalive-min-time`, where pings are counted.
    pub ping_min_interval: Option<Duration>,
    /// How long a client may take to show that it speaks HTTP, over TLS from the end of the handshake on.
    pub preface_timeout: Duration,
    /// How long a request by HTTP/1 may take from its first byte to the end of its head.
    pub header_timeout: Duration,
    /// Counts the bytes of the connections.
    pub traffic: Option<TrafficCounters>,
    /// Where it is seen which of them do most.
    pub conn_stats: Option<Arc<ConnStats>>,
    /// Speaks TLS with whoever connects; `None` is in clear.
    pub tls: Option<Arc<tls::Acceptor>>,
    /// Serves those, too, who come without TLS where others speak it.
    pub allows_plaintext: bool,
    /// Who connects: clients or peers.
    pub side: Side,
    /// How many may be connected at once, on all listeners that share these.
    pub conn_limit: ConnLimit,
    /// By which a connection's turns are measured.
    pub clock: Clock,
    /// What requests and answers hold of the memory.
    pub request_budget: RequestBudget,
}

/// What a connection is served with.
struct ConnContext<H> {
    /// Of the other end; `None` is at a Unix socket.
    address: Option<SocketAddr>,
    executor: ConnExecutor,
    handler: H,
    options: Arc<Options>,
    draining: channel::Receiver<bool>,
}

/// A connection, until it ends. Each part is a future of its own on the heap, so that a connection takes no more than what it is at.
type ConnFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until `draining` turns true, and serves each on the worker whose turn it is.
///
/// # Errors
/// When the listener cannot be given to the runtime.
pub async fn accept<H: Handler>(
    bound: BoundSocket,
    io_threads: Arc<IoThreads>,
    handler: H,
    options: Options,
    mut draining: channel::Receiver<bool>,
) -> io::Result<()> {
    let (listener, options) = (bound.listen()?, Arc::new(options));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = draining.wait_for(|&draining| draining) => return Ok(()),
        };
        match accepted {
            Ok(accepted) => {
                let Some(mut permit) = options.conn_limit.try_acquire(accepted.address().map(|address| address.ip()))
                else {
                    tracing::warn!(max = options.conn_limit.capacity, "too many connections; rejecting new ones");
                    continue;
                };
                let (handler, options, draining) = (handler.clone(), options.clone(), draining.clone());
                let (guard, executor) = (io_threads.track_connection(), io_threads.new_executor(&permit.auth));
                let context =
                    ConnContext { address: accepted.address(), executor: executor.clone(), handler, options, draining };
                executor.execute(async move {
                    let (evicted, max) = (permit.evicted.take(), context.options.conn_limit.capacity);
                    let _guards = (guard, permit);
                    let connection = match serve_accepted(accepted, context) {
                        Ok(connection) => connection,
                        Err(error) => return tracing::warn!(%error, "cannot register the connection with the runtime"),
                    };
                    let Some(evicted) = evicted else { return connection.await };
                    tokio::select! {
                        () = connection => {}
                        _ = evicted => tracing::warn!(max, "too many connections; evicted one from the address with the most"),
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves a connection on the runtime that this is called in.
fn serve_accepted<H: Handler>(accepted: AcceptedSocket, context: ConnContext<H>) -> io::Result<ConnFuture> {
    Ok(match accepted {
        AcceptedSocket::Tcp(stream, _) => {
            let stream = TcpStream::from_std(stream)?;
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "cannot set TCP_NODELAY");
            }
            serve_stream(stream, context)
        }
        AcceptedSocket::Unix(stream) => serve_stream(UnixStream::from_std(stream)?, context),
    })
}

fn serve_stream<S, H>(stream: S, context: ConnContext<H>) -> ConnFuture
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    match context.options.tls.clone() {
        None => serve(stream, None, context),
        Some(acceptor) => Box::pin(Box::pin(handshake(stream, acceptor, context)).then(async |connection| {
            if let Some(connection) = connection {
                connection.await;
            }
        })),
    }
}

/// Shakes hands at a port where TLS is spoken; `None` is somebody who is not let in.
async fn handshake<S, H>(stream: S, acceptor: Arc<tls::Acceptor>, mut context: ConnContext<H>) -> Option<ConnFuture>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    let (address, options) = (context.address, context.options.clone());
    let mut client_info = HandshakeInfo { address, ..HandshakeInfo::default() };
    let accepting = async {
        if !options.allows_plaintext {
            return acceptor
                .accept(stream, &mut client_info)
                .await
                .map(|stream| Transport::Encrypted(Box::new(stream)));
        }
        let sniffed = tokio::time::timeout(options.preface_timeout, SniffedStream::sniff(stream)).await;
        let sniffed =
            sniffed.map_err(|_| tls::Error::Timeout(options.preface_timeout))?.map_err(tls::Error::Handshake)?;
        if !sniffed.is_tls() {
            return Ok(Transport::Plain(sniffed));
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
        Ok(Transport::Plain(stream)) => Some(serve(stream, None, context)),
        Err(error) => {
            log_rejected_connection(&error, &client_info, options.side);
            None
        }
    }
}

/// A connection to a port where some speak TLS.
enum Transport<S> {
    Encrypted(Box<TlsStream<SniffedStream<S>>>),
    Plain(SniffedStream<S>),
}

/// Says in etcd's words who was not let in.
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

/// The other end of a connection as Go prints it, where that of a Unix socket has no name.
pub fn format_remote_addr(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "@".to_owned(), |address| address.to_string())
}

/// Whether Go's server refuses a request for its missing `Host`.
fn lacks_host_header<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_11
        && !request.headers().contains_key(header::HOST)
        && request.method() != Method::CONNECT
}

/// As it does so: the reason stands in the first line, too.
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

/// Serves a connection; `encrypted` is given over TLS, with who is at the other end if that was asked.
///
/// No `async fn`, whose future would have room for all that is made on the way, and twice for much of it.
fn serve<S, H>(stream: S, encrypted: Option<Option<ClientIdentity>>, context: ConnContext<H>) -> ConnFuture
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    let ConnContext { address, executor, handler, options, mut draining } = context;
    let timer = CachedTimer::new();
    let mut builder = auto::Builder::new(executor.clone());
    builder
        .http2()
        .timer(timer.clone())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(options.max_concurrent_streams)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // What still comes of calls that were refused is an error to the library, which ends the connection after 1,024 of them in all its
        // time. That is there to bound the resets that nobody reads, as `gather` does.
        .max_local_error_reset_streams(None::<usize>)
        // gRPC's answers have none, in Go either; `dispatch` gives the pages theirs.
        .auto_date_header(false);
    // Without one of them nobody is asked whether he is there.
    if !options.keepalive_interval.is_zero() && !options.keepalive_timeout.is_zero() {
        builder.http2().keep_alive_interval(options.keepalive_interval).keep_alive_timeout(options.keepalive_timeout);
    }
    let http1_activity = Arc::<AtomicBool>::default();
    builder
        .http1()
        .timer(HeaderTimer::new(timer.clone(), options.header_timeout, http1_activity.clone()))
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
    // Nobody holds up other members.
    let mut backlog = (options.side == Side::Client).then(|| RecvBacklog::new(options.request_budget.clone()));
    let streams = backlog.as_ref().map(RecvBacklog::streams);
    let (caller, upgrade_slot) = (concurrency::ConnectionGuard::new(address), UpgradeSlot::default());
    let upgrade = upgrade_slot.clone();
    let registration = options.conn_stats.as_ref().map(|conn_stats| conn_stats.register(address));
    let counts = registration.as_ref().map(Registration::counts);
    let traffic = options.traffic.clone().map(|traffic| TrafficCounters { per_connection: counts.clone(), ..traffic });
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
        // Nobody else asks for it, and it would cost each call.
        if request.uri().path().starts_with("/v3") {
            request.extensions_mut().insert(caller.handle());
            request.extensions_mut().insert(upgrade_slot.clone());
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
        let response = match lacks_host_header(&request) {
            true => Either::Left(std::future::ready(missing_host_response())),
            false => Either::Right(handler.call(request, address)),
        };
        response.map(move |response| Ok::<_, Infallible>(response.map(|body| send_limit.wrap(body))))
    });
    let is_established = Arc::<AtomicBool>::default();
    let socket = AuthorityFilter::new(stream, is_established.clone())
        .with_observers(pings, backlog.as_ref().map(RecvBacklog::streams));
    let socket = CoalescingSocket::new(
        socket.with_http1_activity(http1_activity),
        traffic,
        monitor.clone(),
        options.clock.clone(),
    );
    let socket = socket.resting(Rest::new(AuthorityFilter::is_between_frames));
    let mut connection = Box::pin(builder.serve_connection_with_upgrades(socket.clone(), service).into_owned());
    // Each is there until it has come, or cannot come any more.
    let mut drain = Some(Box::pin(async move { draining.wait_for(|&draining| draining).await.is_ok() }));
    let mut preface_deadline = Some(Box::pin(tokio::time::sleep(options.preface_timeout)));
    let too_many_pings = move || too_many_pings.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
    let (retained_socket, had_too_many_pings) = (socket.clone(), too_many_pings.clone());
    let mut driver = std::future::poll_fn(move |cx| {
        if drain.take_if(|drain| drain.as_mut().poll(cx).is_ready()).is_some() {
            connection.as_mut().graceful_shutdown();
        }
        timer.refresh();
        let polled = connection.as_mut().poll(cx);
        if is_established.load(Ordering::Relaxed) {
            preface_deadline = None;
        }
        if preface_deadline.as_mut().is_some_and(|preface_deadline| preface_deadline.as_mut().poll(cx).is_ready())
            && !planted(Mutant::SilentKept)
        {
            return Poll::Ready(Err("timed out waiting for the client to start HTTP".into()));
        }
        // The end of the turn: what it wrote goes to the kernel. A full socket wakes this task when it is not.
        let drained = socket.drain(cx);
        if too_many_pings() {
            return Poll::Ready(Err("the client pings too often".into()));
        }
        // Whoever fills the room has his turn then, and is looked at every minute from then on.
        if (slow_client.is_some() || response_budget.is_full())
            && slow_client
                .get_or_insert_with(|| Box::pin(monitor.clone().wait_stalled(SLOW_CLIENT_TIMEOUT)))
                .as_mut()
                .poll(cx)
                .is_ready()
        {
            return Poll::Ready(Err("the client is not reading and the response budget is exhausted".into()));
        }
        if backlog.as_mut().is_some_and(|backlog| backlog.poll_over_budget(cx).is_ready()) {
            return Poll::Ready(Err("the client's unprocessed requests exceed the request budget".into()));
        }
        match drained {
            Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
            // HTTP/1 looks no more once a request has broken off, and would serve it for ever.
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

/// Serves a connection that has left HTTP for another protocol.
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
