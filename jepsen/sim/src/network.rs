//! The simulated peer network: kelson's gRPC transport over turmoil's TCP, with connection resets
//! and refusals added.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kelson_base::config::Url;
use kelson_base::proto::peer::peer_server::PeerServer;
use kelson_server::api::grpc::peer::PeerService;
use kelson_server::bootstrap::self_heal::Applicant;
use kelson_server::raft::transport::{Dial, DialFuture, Io, MESSAGE_BYTES_MAX, connect_timeout};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use turmoil::net::{TcpListener, TcpStream};

use crate::duplicator::Duplicator;
use crate::trace::Trace;

/// The peer port of every member.
pub const PORT: u16 = 2380;
/// The HTTP/2 settings match the production server's.
const WINDOW_BYTES: u32 = 4 << 20;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a refused dial takes.
const REFUSAL_LATENCY: Duration = Duration::from_millis(1);

/// Returns the host name of `slot`.
pub fn host(slot: usize) -> String {
    format!("n{slot}")
}

/// Returns the peer URL of `slot`.
pub fn peer_url(slot: usize) -> String {
    format!("http://{}:{PORT}", host(slot))
}

/// Returns [`peer_url`] as the value of a flag.
pub fn peer_urls(slot: usize) -> Vec<Url> {
    vec![Url::parse(&peer_url(slot)).expect("generated peer URLs are valid")]
}

/// Returns the slot that has the host name `host`.
pub fn slot_of(host: &str) -> usize {
    host.trim_start_matches('n').parse().unwrap_or(usize::MAX)
}

/// Tracks open connections so that the nemesis can reset them, and decides which dials are refused.
#[derive(Default)]
pub struct Connections {
    open: Mutex<BTreeMap<u64, Open>>,
    /// The reject rules, as pairs of caller and callee.
    rejected: Mutex<BTreeSet<(usize, usize)>>,
    /// The machines that are up without a process. turmoil would leave a dial to them pending.
    closed_ports: Mutex<BTreeSet<usize>>,
}

struct Open {
    ends: (usize, usize),
    cut: Weak<Cut>,
}

#[derive(Default)]
struct Cut {
    is_cut: AtomicBool,
    waker: AtomicWaker,
}

impl Connections {
    /// Resets all connections between two members and returns their number.
    pub fn reset(&self, a: usize, b: usize) -> u64 {
        self.reset_outgoing(a, b) + self.reset_outgoing(b, a)
    }

    /// Adds a reject rule: resets the connections that `from` has opened to `to`, and refuses new ones.
    pub fn reject(&self, from: usize, to: usize) {
        self.rejected.lock().insert((from, to));
        self.reset_outgoing(from, to);
    }

    /// Removes the reject rules to and from `slot`.
    pub fn accept(&self, slot: usize) {
        self.rejected.lock().retain(|&(from, to)| from != slot && to != slot);
    }

    /// Sets whether the machine in `slot` refuses all connections.
    pub fn set_port_closed(&self, slot: usize, is_closed: bool) {
        if is_closed {
            self.closed_ports.lock().insert(slot);
        } else {
            self.closed_ports.lock().remove(&slot);
        }
    }

    fn refuses(&self, from: usize, to: usize) -> bool {
        self.closed_ports.lock().contains(&to) || self.rejected.lock().contains(&(from, to))
    }

    fn reset_outgoing(&self, from: usize, to: usize) -> u64 {
        let mut open = self.open.lock();
        let mut reset = 0;
        open.retain(|_, wire| {
            let Some(cut) = wire.cut.upgrade() else { return false };
            if wire.ends != (from, to) {
                return true;
            }
            cut.is_cut.store(true, Ordering::SeqCst);
            cut.waker.wake();
            reset += 1;
            false
        });
        reset
    }

    fn add(&self, ends: (usize, usize)) -> (u64, Arc<Cut>) {
        let mut open = self.open.lock();
        let number = open.last_key_value().map_or(0, |(number, _)| number + 1);
        let cut = Arc::new(Cut::default());
        open.insert(number, Open { ends, cut: Arc::downgrade(&cut) });
        (number, cut)
    }
}

/// Opens one member's outgoing peer connections.
pub struct SimDial {
    /// The slot of the dialing member.
    pub slot: usize,
    /// The registry of open connections.
    pub connections: Arc<Connections>,
    /// The trace that records the traffic.
    pub trace: Arc<Trace>,
}

impl Dial for SimDial {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        Box::pin(async move {
            let to = slot_of(url.host());
            if self.connections.refuses(self.slot, to) {
                self.trace.note(format_args!("{} is refused by {to}", self.slot));
                tokio::time::sleep(REFUSAL_LATENCY).await;
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let dialling = TcpStream::connect((url.host(), url.port().unwrap_or(PORT)));
            let dialled =
                tokio::time::timeout(connect_timeout(self), dialling).await.unwrap_or_else(|late| Err(late.into()));
            self.trace.note(format_args!("{} dials {to} {}", self.slot, dialled.is_ok()));
            let (number, cut) = self.connections.add((self.slot, to));
            let (slot, trace) = (self.slot, self.trace.clone());
            Ok(Box::new(Connection { io: dialled?, cut, number, slot, to, trace }) as Box<dyn Io>)
        })
    }
}

/// The dialing end of a connection.
struct Connection {
    io: TcpStream,
    cut: Arc<Cut>,
    number: u64,
    slot: usize,
    to: usize,
    trace: Arc<Trace>,
}

impl Connection {
    fn check(&self, cx: &Context<'_>) -> io::Result<()> {
        self.cut.waker.register(cx.waker());
        if self.cut.is_cut.load(Ordering::SeqCst) { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }

    fn note(&self, way: &str, bytes: &[u8]) {
        let (slot, to, number, len) = (self.slot, self.to, self.number, bytes.len());
        self.trace.note(format_args!("{slot} {way} {to} #{number} {len} {:08x}", crc32c::crc32c(bytes)));
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        if matches!(read, Poll::Ready(Ok(()))) {
            self.note("<-", &buffer.filled()[before..]);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        if let Poll::Ready(Ok(written)) = &written {
            self.note("->", &bytes[..*written]);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Serves a member's peer service, including duplicated requests, until the member exits.
///
/// # Errors
/// Fails if the port is in use.
pub async fn serve(peer: PeerService, copies: Arc<Duplicator>) -> io::Result<!> {
    let service =
        PeerServer::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    tokio::select! {
        biased;
        never = copies.clone().run(service.clone()) => match never {},
        accepted = accept(&listener, &service, &copies) => accepted,
    }
}

/// Serves the peer port of a member without an ID while `work` runs, and closes it afterwards.
///
/// # Errors
/// Fails if the port is in use.
pub async fn serve_applicant<T>(applicant: &Arc<Applicant>, work: impl Future<Output = T>) -> io::Result<T> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let mut connections = JoinSet::new();
    tokio::pin!(work);
    loop {
        let (stream, _) = tokio::select! {
            biased;
            result = &mut work => return Ok(result),
            accepted = listener.accept() => accepted?,
        };
        let applicant = applicant.clone();
        let handler = service_fn(move |request: Request<Incoming>| {
            let applicant = applicant.clone();
            async move { Ok::<_, !>(applicant.respond(request.map(Body::new)).await) }
        });
        connections.spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), handler));
    }
}

async fn accept(listener: &TcpListener, service: &PeerServer<PeerService>, copies: &Arc<Duplicator>) -> io::Result<!> {
    loop {
        let (stream, _) = listener.accept().await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT);
        let (service, copies) = (service.clone(), copies.clone());
        let handler = service_fn(move |request: Request<Incoming>| {
            let (mut service, copies) = (service.clone(), copies.clone());
            async move {
                let request = copies.pass(request.map(Body::new)).await;
                service.call(request).await
            }
        });
        let connection = builder.serve_connection(TokioIo::new(stream), handler);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "peer connection failed");
            }
        });
    }
}
