//! Minimal gRPC client on top of the `h2` crate, with unary calls and bidirectional streams.
//!
//! It has no deadlines or retries. In exchange it uses less CPU than a full client, which
//! matters because it shares a machine with the server. `Gather` coalesces a connection's output
//! from one event-loop iteration into a single write.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Version, header};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::wire::FRAME_HEADER_BYTES;

/// Flow-control windows are large enough that the client never stalls a server sending an entire
/// range in one response.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Write buffer size at which the connection gets backpressure.
const GATHER_BYTES_MAX: usize = 1 << 20;

/// Error from a call or a stream.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection could not be established.
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    /// The connection or stream failed.
    #[error("http/2: {0}")]
    Http2(#[from] h2::Error),
    /// The server returned an error status.
    #[error("grpc status {code}: {message}")]
    Status {
        /// The raw `grpc-status` value.
        code: String,
        /// The `grpc-message` value, still percent-encoded.
        message: String,
    },
    /// The response was not valid gRPC or had unexpected content.
    #[error("malformed answer: {0}")]
    Malformed(&'static str),
}

impl Error {
    /// Returns true for a gRPC error status, after which the connection is still usable.
    pub fn is_status(&self) -> bool {
        matches!(self, Self::Status { .. })
    }
}

/// The RPCs that the workloads call.
#[derive(Clone, Copy, Debug)]
pub enum Method {
    /// `KV/Range`
    Range,
    /// `KV/RangeStream`
    RangeStream,
    /// `KV/Put`
    Put,
    /// `KV/Txn`
    Txn,
    /// `Watch/Watch`
    Watch,
    /// `Lease/LeaseGrant`
    LeaseGrant,
    /// `Lease/LeaseRevoke`
    LeaseRevoke,
    /// `Lease/LeaseKeepAlive`
    LeaseKeepAlive,
    /// `Auth/Authenticate`
    Authenticate,
}

const METHODS: [&str; 9] = [
    "KV/Range",
    "KV/RangeStream",
    "KV/Put",
    "KV/Txn",
    "Watch/Watch",
    "Lease/LeaseGrant",
    "Lease/LeaseRevoke",
    "Lease/LeaseKeepAlive",
    "Auth/Authenticate",
];

/// One HTTP/2 connection; clones share it.
#[derive(Clone)]
pub struct Channel {
    send: SendRequest<Bytes>,
    /// Prebuilt request headers for each method.
    heads: Arc<[Request<()>]>,
}

impl Channel {
    /// Connects and spawns a task that drives the connection until all handles are dropped.
    ///
    /// # Errors
    /// Fails if the server refuses the connection or does not speak HTTP/2.
    pub async fn connect(server: SocketAddr, tls: Option<Arc<ClientConfig>>) -> Result<Self, Error> {
        let tcp = TcpStream::connect(server).await?;
        tcp.set_nodelay(true)?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let socket = match tls {
            Some(config) => Either::Right(TlsConnector::from(config).connect(server.ip().into(), tcp).await?),
            None => Either::Left(tcp),
        };
        let gather = Gather(Arc::new(Mutex::new(GatherState { socket, waiting: BytesMut::new() })));
        let (send, mut connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .enable_push(false)
            .handshake(gather.clone())
            .await?;
        tokio::spawn(poll_fn(move |context| {
            let driven = Pin::new(&mut connection).poll(context);
            // Buffered bytes cannot get stuck: either they are written before this task sleeps, or
            // the task's waker is registered with the socket.
            let written = gather.lock().poll_drain(context);
            match (driven, written) {
                (Poll::Pending, Poll::Pending | Poll::Ready(Ok(()))) => Poll::Pending,
                // Callers see a connection failure through their own futures.
                _ => Poll::Ready(()),
            }
        }));
        let heads = METHODS.iter().map(|method| head(scheme, server, method)).collect();
        Ok(Self { send, heads })
    }

    /// Attaches an auth token to all subsequent calls.
    pub fn show(&mut self, token: &str) {
        let with_token = |head: &Request<()>| {
            let mut head = head.clone();
            head.headers_mut().insert("token", token.parse().expect("tokens are texts"));
            head
        };
        self.heads = self.heads.iter().map(with_token).collect();
    }

    /// Makes a unary call and returns the response message. `frame` is a complete gRPC frame.
    ///
    /// # Errors
    /// Fails if the connection breaks or the server returns an error status.
    pub async fn unary(&mut self, method: Method, frame: Bytes) -> Result<Bytes, Error> {
        let (response, mut send) = self.start(method).await?;
        send.send_data(frame, true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut first = Bytes::new();
        let mut rest: Option<BytesMut> = None;
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            match &mut rest {
                _ if first.is_empty() => first = chunk,
                Some(rest) => rest.extend_from_slice(&chunk),
                None => {
                    let mut joined = BytesMut::with_capacity(frame_len(&first).unwrap_or(0).max(first.len()));
                    joined.extend_from_slice(&first);
                    joined.extend_from_slice(&chunk);
                    rest = Some(joined);
                }
            }
        }
        match body.trailers().await? {
            Some(trailers) => check_status(&trailers)?,
            None => check_status(&head.headers)?,
        }
        let mut whole = rest.map_or(first, BytesMut::freeze);
        if frame_len(&whole) != Some(whole.len()) {
            return Err(Error::Malformed("not exactly one message"));
        }
        whole.advance(FRAME_HEADER_BYTES);
        Ok(whole)
    }

    /// Opens a bidirectional stream.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub async fn stream(&mut self, method: Method) -> Result<(Sender, Receiver), Error> {
        let (response, send) = self.start(method).await?;
        Ok((Sender(send), Receiver { body: Body::Waiting(response), buffer: BytesMut::new() }))
    }

    async fn start(&mut self, method: Method) -> Result<(ResponseFuture, SendStream<Bytes>), Error> {
        poll_fn(|context| self.send.poll_ready(context)).await?;
        Ok(self.send.send_request(self.heads[method as usize].clone(), false)?)
    }
}

/// The sending half of a stream.
pub struct Sender(SendStream<Bytes>);

impl Sender {
    /// Sends one gRPC frame.
    ///
    /// # Errors
    /// Fails if the stream is closed.
    pub fn send(&mut self, frame: Bytes) -> Result<(), Error> {
        Ok(self.0.send_data(frame, false)?)
    }

    /// Sends the last gRPC frame.
    ///
    /// # Errors
    /// Fails if the stream is closed.
    pub fn finish(mut self, frame: Bytes) -> Result<(), Error> {
        Ok(self.0.send_data(frame, true)?)
    }
}

/// The receiving half of a stream.
pub struct Receiver {
    body: Body,
    /// Received bytes that have not been returned as a message yet.
    buffer: BytesMut,
}

enum Body {
    /// The server has sent nothing yet; etcd sends its headers with the first message.
    Waiting(ResponseFuture),
    Open(RecvStream),
}

impl Receiver {
    /// Returns the next message, without its frame header. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the stream has ended.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        self.next_or_end().await?.ok_or(Error::Malformed("the server ended the stream"))
    }

    /// Returns the next message, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the stream breaks or ends with an error status.
    pub async fn next_or_end(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some(len) = frame_len(&self.buffer)
                && self.buffer.len() >= len
            {
                let mut frame = self.buffer.split_to(len);
                frame.advance(FRAME_HEADER_BYTES);
                return Ok(Some(frame.freeze()));
            }
            match &mut self.body {
                Body::Waiting(response) => {
                    let (head, body) = response.await?.into_parts();
                    if head.headers.contains_key("grpc-status") {
                        check_status(&head.headers)?;
                    }
                    self.body = Body::Open(body);
                }
                Body::Open(body) => match body.data().await {
                    Some(chunk) => {
                        let chunk = chunk?;
                        body.flow_control().release_capacity(chunk.len())?;
                        self.buffer.extend_from_slice(&chunk);
                    }
                    None => {
                        if let Some(trailers) = body.trailers().await? {
                            check_status(&trailers)?;
                        }
                        return Ok(None);
                    }
                },
            }
        }
    }
}

fn head(scheme: &str, server: SocketAddr, method: &str) -> Request<()> {
    Request::post(format!("{scheme}://{server}/etcdserverpb.{method}"))
        .version(Version::HTTP_2)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(())
        .expect("these parts are valid")
}

/// Returns the length of the first gRPC frame including its header, or `None` if the header is
/// incomplete.
fn frame_len(bytes: &[u8]) -> Option<usize> {
    let len = bytes.get(1..FRAME_HEADER_BYTES)?;
    Some(FRAME_HEADER_BYTES + u32::from_be_bytes(len.try_into().ok()?) as usize)
}

fn check_status(headers: &HeaderMap) -> Result<(), Error> {
    let code = headers.get("grpc-status").ok_or(Error::Malformed("no grpc-status"))?;
    if code.as_bytes() == b"0" {
        return Ok(());
    }
    let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    Err(Error::Status {
        code: text("grpc-status").unwrap_or_default(),
        message: text("grpc-message").unwrap_or_default(),
    })
}

/// A socket that buffers writes until the connection task drains them.
#[derive(Clone)]
struct Gather(Arc<Mutex<GatherState>>);

struct GatherState {
    socket: Either<TcpStream, TlsStream<TcpStream>>,
    waiting: BytesMut,
}

impl Gather {
    fn lock(&self) -> MutexGuard<'_, GatherState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GatherState {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(context, &self.waiting))?;
            self.waiting.advance(written);
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.waiting.len() < GATHER_BYTES_MAX { Poll::Ready(Ok(())) } else { self.poll_drain(context) }
    }
}

impl AsyncRead for Gather {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().socket).poll_read(context, buf)
    }
}

impl AsyncWrite for Gather {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.lock();
        ready!(state.poll_room(context))?;
        state.waiting.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.lock();
        ready!(state.poll_room(context))?;
        slices.iter().for_each(|slice| state.waiting.extend_from_slice(slice));
        Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        ready!(state.poll_drain(context))?;
        Pin::new(&mut state.socket).poll_shutdown(context)
    }
}
