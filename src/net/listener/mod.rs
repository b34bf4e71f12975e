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

use super::authority_filter::Lenient;
use super::cached_timer::TurnTimer;
use super::conn_limit::Places;
use super::conn_stats::{Load, Registration};
use super::header_timeout::HeadTimer;
use super::idle_buffer::Rest;
use super::io_threads::{Home, Workers};
use super::ping_policy::{self, Pings};
use super::recv_backlog::{Backlog, TWO_WAY};
use super::send_limit::Pace;
use super::socket::{Accepted, Bound};
use super::write_coalesce::{Gathered, Traffic};
use crate::api::gateway::websocket::Afterwards;
use crate::api::grpc::concurrency;
use crate::api::grpc::limits::request_budget::Intake;
use crate::api::grpc::limits::slow_client::PATIENCE;
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
use crate::config::tls::Side;
use crate::tls::{self, Begun, ClientIdentity, Encrypted, TlsStream, Visitor};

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
const GIVEN_UP_MAX: usize = 1 << 14;
/// Headers of a request by HTTP/1, where Go counts bytes only.
const HEADERS_MAX: usize = 1024;
/// [`Options::greeting_timeout`] for everybody.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(20);
/// [`Options::head_timeout`] for everybody.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a connection by HTTP/1 may wait for its next request. Go's server waits for ever, and pools keep theirs for minutes.
const IDLE_MAX: Duration = Duration::from_secs(60 * 60);
/// Pause after an accept that failed for want of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Handles one request; cloned per connection.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Answers somebody at this address; `None` is by a Unix socket.
    fn call(
        &self,
        request: Request<Incoming>,
        from: Option<SocketAddr>,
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
    pub pings_least: Option<Duration>,
    /// How long a client may take to show that it speaks HTTP, over TLS from the end of the handshake on.
    pub greeting_timeout: Duration,
    /// How long a request by HTTP/1 may take from its first byte to the end of its head.
    pub head_timeout: Duration,
    /// Counts the bytes of the connections.
    pub traffic: Option<Traffic>,
    /// Where it is seen which of them do most.
    pub load: Option<Arc<Load>>,
    /// Speaks TLS with whoever connects; `None` is in clear.
    pub tls: Option<Arc<tls::Acceptor>>,
    /// Serves those, too, who come without TLS where others speak it.
    pub is_plain_too: bool,
    /// Who connects: clients or peers.
    pub side: Side,
    /// How many may be connected at once, on all listeners that share these.
    pub places: Places,
    /// By which a connection's turns are measured.
    pub clock: Clock,
    /// What requests and answers hold of the memory.
    pub intake: Intake,
}

/// What a connection is served with.
struct Arrival<H> {
    /// Of the other end; `None` is at a Unix socket.
    address: Option<SocketAddr>,
    home: Home,
    handler: H,
    options: Arc<Options>,
    draining: channel::Receiver<bool>,
}

/// A connection, until it ends. Each part is a future of its own on the heap, so that a connection takes no more than what it is at.
type Served = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until `draining` turns true, and serves each on the worker whose turn it is.
///
/// # Errors
/// When the listener cannot be given to the runtime.
pub async fn accept<H: Handler>(
    bound: Bound,
    workers: Arc<Workers>,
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
                let Some(mut place) = options.places.take(accepted.address().map(|address| address.ip())) else {
                    tracing::warn!(max = options.places.count, "too many connections; more are turned away");
                    continue;
                };
                let (handler, options, draining) = (handler.clone(), options.clone(), draining.clone());
                let (open, home) = (workers.opened(), workers.home(&place.known));
                let arrival = Arrival { address: accepted.address(), home: home.clone(), handler, options, draining };
                home.execute(async move {
                    let (revoked, max) = (place.revoked.take(), arrival.options.places.count);
                    let _open = (open, place);
                    let served = match take_over(accepted, arrival) {
                        Ok(served) => served,
                        Err(error) => return tracing::warn!(%error, "connection could not be taken over"),
                    };
                    let Some(revoked) = revoked else { return served.await };
                    tokio::select! {
                        () = served => {}
                        _ = revoked => tracing::warn!(max, "too many connections; whoever has most makes room"),
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Serves a connection on the runtime that this is called in.
fn take_over<H: Handler>(accepted: Accepted, arrival: Arrival<H>) -> io::Result<Served> {
    Ok(match accepted {
        Accepted::Tcp(stream, _) => {
            let stream = TcpStream::from_std(stream)?;
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "no TCP_NODELAY");
            }
            connected(stream, arrival)
        }
        Accepted::Unix(stream) => connected(UnixStream::from_std(stream)?, arrival),
    })
}

fn connected<S, H>(stream: S, arrival: Arrival<H>) -> Served
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    match arrival.options.tls.clone() {
        None => serve(stream, None, arrival),
        Some(acceptor) => Box::pin(Box::pin(meet(stream, acceptor, arrival)).then(async |served| {
            if let Some(served) = served {
                served.await;
            }
        })),
    }
}

/// Shakes hands at a port where TLS is spoken; `None` is somebody who is not let in.
async fn meet<S, H>(stream: S, acceptor: Arc<tls::Acceptor>, mut arrival: Arrival<H>) -> Option<Served>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    let (address, options) = (arrival.address, arrival.options.clone());
    let mut visitor = Visitor { address, ..Visitor::default() };
    let accepting = async {
        if !options.is_plain_too {
            return acceptor.accept(stream, &mut visitor).await.map(|stream| Met::Encrypted(Box::new(stream)));
        }
        let begun = tokio::time::timeout(options.greeting_timeout, Begun::read(stream)).await;
        let begun = begun.map_err(|_| tls::Error::Timeout(options.greeting_timeout))?.map_err(tls::Error::Handshake)?;
        if !begun.is_tls() {
            return Ok(Met::Plain(begun));
        }
        acceptor.accept_begun(begun, &mut visitor).await.map(|stream| Met::Encrypted(Box::new(stream)))
    };
    let met = tokio::select! {
        met = accepting => met,
        _ = arrival.draining.wait_for(|&draining| draining) => return None,
    };
    match met {
        Ok(Met::Encrypted(stream)) => {
            let identity = ClientIdentity::of(&stream);
            Some(serve(stream, Some(identity), arrival))
        }
        Ok(Met::Plain(stream)) => Some(serve(stream, None, arrival)),
        Err(error) => {
            tell_of_refusal(&error, &visitor, options.side);
            None
        }
    }
}

/// A connection to a port where some speak TLS.
enum Met<S> {
    Encrypted(Box<TlsStream<Begun<S>>>),
    Plain(Begun<S>),
}

/// Says in etcd's words who was not let in.
fn tell_of_refusal(error: &tls::Error, visitor: &Visitor, side: Side) {
    let (address, name) = (remote(visitor.address), &*visitor.server_name);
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
pub fn remote(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "@".to_owned(), |address| address.to_string())
}

/// Whether Go's server refuses a request for its missing `Host`.
fn is_without_host<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_11
        && !request.headers().contains_key(header::HOST)
        && request.method() != Method::CONNECT
}

/// As it does so: the reason stands in the first line, too.
fn host_is_missing() -> Response<Body> {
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
fn serve<S, H>(stream: S, encrypted: Option<Option<ClientIdentity>>, arrival: Arrival<H>) -> Served
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Handler,
{
    let Arrival { address, home, handler, options, mut draining } = arrival;
    let timer = TurnTimer::new();
    let mut builder = auto::Builder::new(home.clone());
    builder
        .http2()
        .timer(timer.clone())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(options.max_concurrent_streams)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        // What still comes of calls that were refused is an error to the library, which ends the connection after 1,024 of them in all its
        // time. That is there to bound the resets that nobody reads, as `gather` does.
        .max_local_error_reset_streams(None::<usize>)
        // gRPC's answers have none, in Go either; `dispatch` gives the pages theirs.
        .auto_date_header(false);
    // Without one of them nobody is asked whether he is there.
    if !options.keepalive_interval.is_zero() && !options.keepalive_timeout.is_zero() {
        builder.http2().keep_alive_interval(options.keepalive_interval).keep_alive_timeout(options.keepalive_timeout);
    }
    let heard = Arc::<AtomicBool>::default();
    builder
        .http1()
        .timer(HeadTimer::new(timer.clone(), options.head_timeout, heard.clone()))
        .header_read_timeout(IDLE_MAX)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    let untaken = options.intake.untaken().clone();
    let pace = Pace::new(untaken.clone());
    let (lookout, mut in_the_way) = (pace.lookout(), None);
    let pings = options.pings_least.map(|least| Pings::new(least, options.clock.clone(), pace.clone()));
    let (pings, are_too_many) = pings.unzip();
    // Nobody holds up other members.
    let mut backlog = (options.side == Side::Client).then(|| Backlog::new(options.intake.clone()));
    let streams = backlog.as_ref().map(Backlog::streams);
    let (caller, afterwards) = (concurrency::Connection::new(address), Afterwards::default());
    let then = afterwards.clone();
    let registration = options.load.as_ref().map(|load| load.connected(address));
    let counts = registration.as_ref().map(Registration::counts);
    let traffic = options.traffic.clone().map(|traffic| Traffic { own: counts.clone(), ..traffic });
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        if let Some(identity) = &encrypted {
            request.extensions_mut().insert(Encrypted);
            if let Some(identity) = identity {
                request.extensions_mut().insert(identity.clone());
            }
        }
        if let Some(counts) = &counts {
            counts.request(&request);
        }
        // Nobody else asks for it, and it would cost each call.
        if request.uri().path().starts_with("/v3") {
            request.extensions_mut().insert(caller.caller());
            request.extensions_mut().insert(afterwards.clone());
        }
        if let Some(known) = home.unknown() {
            request.extensions_mut().insert(known.clone());
        }
        if let Some(streams) = &streams
            && TWO_WAY.contains(&request.uri().path())
        {
            request.extensions_mut().insert(streams.clone());
        }
        let pace = pace.clone();
        let answer = match is_without_host(&request) {
            true => Either::Left(std::future::ready(host_is_missing())),
            false => Either::Right(handler.call(request, address)),
        };
        answer.map(move |answer| Ok::<_, Infallible>(answer.map(|body| pace.body(body))))
    });
    let has_greeted = Arc::<AtomicBool>::default();
    let socket = Lenient::new(stream, has_greeted.clone()).counted_by(pings, backlog.as_ref().map(Backlog::streams));
    let socket = Gathered::new(socket.heard_by(heard), traffic, lookout.clone(), options.clock.clone());
    let socket = socket.resting(Rest::new(Lenient::is_between_frames));
    let mut connection = Box::pin(builder.serve_connection_with_upgrades(socket.clone(), service).into_owned());
    // Each is there until it has come, or cannot come any more.
    let mut drain = Some(Box::pin(async move { draining.wait_for(|&draining| draining).await.is_ok() }));
    let mut silence = Some(Box::pin(tokio::time::sleep(options.greeting_timeout)));
    let are_too_many = move || are_too_many.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
    let (left, were_too_many) = (socket.clone(), are_too_many.clone());
    let mut turn = std::future::poll_fn(move |cx| {
        if drain.take_if(|drain| drain.as_mut().poll(cx).is_ready()).is_some() {
            connection.as_mut().graceful_shutdown();
        }
        timer.look();
        let turn = connection.as_mut().poll(cx);
        if has_greeted.load(Ordering::Relaxed) {
            silence = None;
        }
        if silence.as_mut().is_some_and(|silence| silence.as_mut().poll(cx).is_ready()) && !planted(Mutant::SilentKept)
        {
            return Poll::Ready(Err("the client has not begun to speak HTTP".into()));
        }
        // The end of the turn: what it wrote goes to the kernel. A full socket wakes this task when it is not.
        let drained = socket.drain(cx);
        if are_too_many() {
            return Poll::Ready(Err("the client pings too often".into()));
        }
        // Whoever fills the room has his turn then, and is looked at every minute from then on.
        if (in_the_way.is_some() || untaken.is_full())
            && in_the_way
                .get_or_insert_with(|| Box::pin(lookout.clone().gets_in_the_way(PATIENCE)))
                .as_mut()
                .poll(cx)
                .is_ready()
        {
            return Poll::Ready(Err("the client does not read, and others wait for the room".into()));
        }
        if backlog.as_mut().is_some_and(|backlog| backlog.poll_too_much(cx).is_ready()) {
            return Poll::Ready(
                Err("the client sends more than it lets anybody read, and others need the room".into()),
            );
        }
        match drained {
            Poll::Ready(Err(error)) if turn.is_pending() => Poll::Ready(Err(error.into())),
            // HTTP/1 looks no more once a request has broken off, and would serve it for ever.
            Poll::Ready(Ok(())) if turn.is_pending() && socket.has_ended() => {
                Poll::Ready(Err("the client has gone".into()))
            }
            Poll::Ready(_) | Poll::Pending => turn,
        }
    });
    Box::pin(async move {
        let _counted = registration;
        if let Err(error) = (&mut turn).await {
            tracing::debug!(%error, "connection ended");
        }
        if were_too_many() {
            Box::pin(ping_policy::send_away(left)).await;
        } else if let Some(speaking) = then.take() {
            go_on(speaking, left).await;
        }
    })
}

/// Serves a connection that has left HTTP for another protocol.
async fn go_on<S: AsyncRead + AsyncWrite + Unpin>(mut speaking: Served, socket: Gathered<S>) {
    std::future::poll_fn(|cx| {
        let turn = speaking.as_mut().poll(cx);
        match socket.drain(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            Poll::Ready(Ok(())) | Poll::Pending => turn,
        }
    })
    .await;
}

#[cfg(test)]
mod tests;
