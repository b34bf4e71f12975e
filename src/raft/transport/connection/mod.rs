//! A connection to a member: gRPC straight on HTTP/2.
//!
//! Members speak with each other for nearly every write and read of a client, in messages of some ten bytes. A general
//! client has layers for each call, with a queue and a task of their own, that cost more than the message; this one has none.
//! The other end cannot tell the difference.

mod mux;

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, Stream, StreamExt};
use h2::client::{ResponseFuture, SendRequest};
use h2::{PingPong, RecvStream, SendStream};
use http::{HeaderValue, Request, StatusCode, header};
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::conn_stats::Wire;
use crate::proto::peer;
use mux::Talk;

/// Silence after which a connection is tried for life, and how long the other end may take to answer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Flow-control windows, so that a batch of entries need not wait for the receiver's window at every 64 KiB.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// What a connection may bring in its life of answers to calls that were given up, each counted as 256 bytes. Reads give up the slower of
/// two members; the library's own limit, half of the window, ended connections between members that are far apart after some minutes.
const LATE_BYTES_MAX: usize = usize::MAX;
/// Before each message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;
/// A buffer for answers up to this size is kept.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The largest message; one entry may be a little more than a client's largest request, and a read of the log returns
/// 8 MiB and one entry.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Why a call to a peer has no answer.
#[derive(Debug)]
pub enum CallError {
    /// No connection could be made: nothing was sent.
    NotSent(String),
    /// Sent, perhaps, and not answered, or answered with an error.
    Unknown(Status),
}

impl CallError {
    /// Whether the message got lost, or its answer; otherwise it was understood and refused.
    pub(super) fn is_the_ways(&self) -> bool {
        const REFUSALS: [Code; 5] = [
            Code::OutOfRange,
            Code::FailedPrecondition,
            Code::PermissionDenied,
            Code::Unauthenticated,
            Code::InvalidArgument,
        ];
        match self {
            Self::NotSent(_) => true,
            Self::Unknown(status) => !REFUSALS.contains(&status.code()),
        }
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(reason) => f.write_str(reason),
            Self::Unknown(status) => write!(f, "{:?}: {}", status.code(), status.message()),
        }
    }
}

/// A request to a member that has one answer.
pub trait Ask: Message {
    /// The method of `kelson_peer.Peer`.
    const METHOD: &str;
    /// What it answers.
    type Answer: Message + Default;
}

macro_rules! asks {
    ($($request:ident $method:literal $answer:ty;)*) => {
        $(impl Ask for peer::$request {
            const METHOD: &str = $method;
            type Answer = $answer;
        })*
    };
}

asks! {
    AppendRequest "Heartbeat" peer::AppendResponse;
    VoteRequest "Vote" peer::VoteResponse;
    TransferLeaderRequest "TransferLeader" peer::TransferLeaderResponse;
    BarrierRequest "Barrier" peer::BarrierResponse;
    ConfirmRequest "Confirm" peer::ConfirmResponse;
    ReadIndexRequest "ReadIndex" peer::ReadIndexResponse;
    ProposeRequest "Propose" peer::ProposeResponse;
    RenewRequest "Renew" peer::RenewResponse;
    RemainingRequest "Remaining" peer::RemainingResponse;
    ChangeRequest "Change" peer::ChangeResponse;
    MembersRequest "Members" peer::MembersResponse;
    HashKvRequest "HashKv" crate::proto::etcdserverpb::HashKvResponse;
}

/// Opens the byte stream of a connection.
pub type Open = Box<dyn Fn() -> BoxFuture<'static, Result<Wire, String>> + Send + Sync>;

/// A connection that is there or being made, or why there is none.
type Connection = Shared<BoxFuture<'static, Result<Link, String>>>;

/// A connection that is there.
#[derive(Clone)]
struct Link {
    sender: SendRequest<Bytes>,
    talk: Arc<Talk>,
}

/// One connection, made when it is first needed, and anew when it has broken.
pub struct Line {
    open: Open,
    /// What drives the connection, whoever asks.
    runtime: Handle,
    /// Guards the newest connection; locked to copy or change the way to it.
    newest: Mutex<Option<Connection>>,
}

impl Line {
    /// None yet. Must be called on the runtime that is to drive it.
    pub fn new(open: Open) -> Self {
        Self { open, runtime: Handle::current(), newest: Mutex::new(None) }
    }

    /// Asks for one answer.
    ///
    /// # Errors
    /// No connection; the other end refuses, or goes away before it has answered.
    pub async fn ask<Q: Ask>(&self, request: &Q) -> Result<Q::Answer, CallError> {
        let (mut requests, answers) = self.call(Q::METHOD).await?;
        requests.0.send_data(framed(request), true).map_err(|error| CallError::Unknown(broken(&error)))?;
        answers.only().await.map_err(CallError::Unknown)
    }

    /// The same; small questions share a call, where the other end knows that (`talk`).
    ///
    /// # Errors
    /// As [`Line::ask`].
    pub async fn talk<Q: Ask>(&self, request: &Q) -> Result<Q::Answer, CallError> {
        if mux::METHODS.contains(&Q::METHOD) {
            let Link { mut sender, talk } = self.link().await.map_err(CallError::NotSent)?;
            let replied = talk.put(request, &self.runtime, || begin(&mut sender, mux::METHOD))?;
            if let Some(replied) = replied
                && let Ok(reply) = replied.await
            {
                return reply.and_then(mux::answer).map_err(CallError::Unknown);
            }
        }
        self.ask(request).await
    }

    /// Sends many requests, and gives what comes back.
    ///
    /// # Errors
    /// No connection.
    pub async fn exchange<Q, A>(
        &self,
        method: &str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Answers<A>, CallError>
    where
        Q: Message + 'static,
        A: Message + Default,
    {
        let (outgoing, answers) = self.call(method).await?;
        Ok(Answers { sending: Some(send_all(outgoing, requests).boxed()), ..answers })
    }

    async fn call<A>(&self, method: &str) -> Result<(Requests, Answers<A>), CallError> {
        begin(&mut self.link().await.map_err(CallError::NotSent)?.sender, method)
    }

    /// A connection that has room for a request.
    async fn link(&self) -> Result<Link, String> {
        loop {
            let connection = self.newest.lock().get_or_insert_with(|| self.connect()).clone();
            let was_there = connection.peek().is_some();
            let ready = match connection.clone().await {
                Ok(Link { sender, talk }) => {
                    sender.ready().await.map(|sender| Link { sender, talk }).map_err(|error| error.to_string())
                }
                Err(error) => Err(error),
            };
            if ready.is_err() {
                self.newest.lock().take_if(|newest| newest.ptr_eq(&connection));
            }
            // What was there may have broken long ago.
            if ready.is_ok() || !was_there {
                return ready;
            }
        }
    }

    /// What is asked from now on goes over a new connection; what is under way goes on.
    pub fn hang_up(&self) {
        drop(self.newest.lock().take());
    }

    /// Makes a connection, also when nobody waits for it any more.
    fn connect(&self) -> Connection {
        let opening = (self.open)();
        let connecting = self.runtime.spawn(async move {
            let wire = opening.await?;
            let mut builder = h2::client::Builder::new();
            builder
                .enable_push(false)
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .max_local_error_reset_streams(None)
                .data_frame_budget(LATE_BYTES_MAX);
            let (sender, mut connection) = builder.handshake(wire).await.map_err(|error| error.to_string())?;
            let silence = connection.ping_pong().map(silence);
            tokio::spawn(async move {
                let ended = tokio::select! {
                    ended = connection => ended.map_err(|error| error.to_string()),
                    () = async { if let Some(silence) = silence { silence.await } } => Err("it has fallen silent".to_owned()),
                };
                if let Err(error) = ended {
                    tracing::debug!(error, "the connection to a member broke");
                }
            });
            Ok(Link { sender, talk: Arc::default() })
        });
        connecting.map(|made| made.unwrap_or_else(|_| Err("this member stops".to_owned()))).boxed().shared()
    }
}

/// Begins a call.
fn begin<A>(sender: &mut SendRequest<Bytes>, method: &str) -> Result<(Requests, Answers<A>), CallError> {
    let request = Request::post(format!("http://peer/kelson_peer.Peer/{method}"))
        .header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
        .header(header::TE, HeaderValue::from_static("trailers"))
        .body(())
        .expect("a method's name is part of a URL");
    let (answer, requests) =
        sender.send_request(request, false).map_err(|error| CallError::NotSent(error.to_string()))?;
    let answers = Answers { sending: None, at: At::Head(answer), read: BytesMut::new(), answer: PhantomData };
    Ok((Requests(requests), answers))
}

/// Returns when the other end does not answer any more.
async fn silence(mut pings: PingPong) {
    loop {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        if !matches!(tokio::time::timeout(KEEPALIVE_TIMEOUT, pings.ping(h2::Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

/// A message as gRPC sends it.
pub fn framed(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + len);
    frame.put_u8(0);
    frame.put_u32(len as u32);
    message.encode_raw(&mut frame);
    frame.freeze()
}

/// Where a call's requests go.
struct Requests(SendStream<Bytes>);

/// Sends as much as the other end takes. It says itself why it takes no more.
async fn send_all<Q: Message>(mut outgoing: Requests, requests: impl Stream<Item = Q>) {
    let mut requests = std::pin::pin!(requests);
    let stream = &mut outgoing.0;
    while let Some(request) = requests.next().await {
        // A whole message once there is room for its beginning: nothing waits here but one.
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            if !matches!(std::future::poll_fn(|cx| stream.poll_capacity(cx)).await, Some(Ok(_))) {
                return;
            }
        }
        if stream.send_data(framed(&request), false).is_err() {
            return;
        }
    }
    if let Err(error) = stream.send_data(Bytes::new(), true) {
        tracing::trace!(%error, "the other end had ended the call");
    }
}

/// What comes back from a call. Whoever waits for it moves the requests on, too.
pub struct Answers<A> {
    sending: Option<BoxFuture<'static, ()>>,
    at: At,
    /// Of the next message.
    read: BytesMut,
    answer: PhantomData<fn() -> A>,
}

/// How far the answer to a call has come.
enum At {
    Head(ResponseFuture),
    Body(RecvStream),
    Trailers(RecvStream),
    End,
}

impl<A: Message + Default> Answers<A> {
    /// The answer of a call that has one.
    ///
    /// # Errors
    /// There is none, or more.
    pub async fn only(mut self) -> Result<A, Status> {
        let answer = self.next().await.unwrap_or_else(|| Err(Status::internal("no answer")))?;
        match self.next().await {
            None => Ok(answer),
            Some(another) => another.and_then(|_| Err(Status::internal("more than one answer"))),
        }
    }

    /// The next message, if all of it was read.
    fn take_message(&mut self) -> Option<Result<A, Status>> {
        let head = self.read.first_chunk::<HEAD_BYTES>()?;
        let [compressed, len @ ..] = *head;
        let len = u32::from_be_bytes(len) as usize;
        if compressed != 0 || len > MESSAGE_BYTES_MAX {
            return Some(Err(Status::internal(format!("an answer of {len} bytes, compression {compressed}"))));
        }
        if self.read.len() < HEAD_BYTES + len {
            return None;
        }
        self.read.advance(HEAD_BYTES);
        let answer = A::decode(&self.read[..len]).map_err(|error| Status::internal(error.to_string()));
        self.read.advance(len);
        if self.read.is_empty() && self.read.capacity() > BUFFER_BYTES_MAX {
            self.read = BytesMut::new();
        }
        Some(answer)
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<A, Status>>> {
        loop {
            match &mut self.at {
                At::Head(answer) => {
                    let (head, body) = ready!(answer.poll_unpin(cx)).map_err(|error| broken(&error))?.into_parts();
                    if let Some(status) = Status::from_header_map(&head.headers) {
                        return self.end(status);
                    }
                    if head.status != StatusCode::OK {
                        return self.end(Status::new(code(head.status), format!("HTTP status {}", head.status)));
                    }
                    self.at = At::Body(body);
                }
                At::Body(body) => {
                    let read = ready!(body.poll_data(cx)).transpose().map_err(|error| broken(&error))?;
                    if let Some(read) = read {
                        body.flow_control().release_capacity(read.len()).map_err(|error| broken(&error))?;
                        self.read.extend_from_slice(&read);
                        if let Some(answer) = self.take_message() {
                            return Poll::Ready(Some(answer));
                        }
                    } else if let At::Body(body) = std::mem::replace(&mut self.at, At::End) {
                        self.at = At::Trailers(body);
                    }
                }
                At::Trailers(body) => {
                    let trailers = ready!(body.poll_trailers(cx)).map_err(|error| broken(&error))?;
                    let status = trailers.as_ref().and_then(Status::from_header_map);
                    return self.end(status.unwrap_or_else(|| Status::unknown("the answer has no end")));
                }
                At::End => return Poll::Ready(None),
            }
        }
    }

    fn end(&mut self, status: Status) -> Poll<Option<Result<A, Status>>> {
        (self.at, self.sending) = (At::End, None);
        Poll::Ready((status.code() != Code::Ok).then_some(Err(status)))
    }
}

impl<A: Message + Default> Stream for Answers<A> {
    type Item = Result<A, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.sending.as_mut().is_some_and(|sending| sending.poll_unpin(cx).is_ready()) {
            self.sending = None;
        }
        if let Some(answer) = self.take_message() {
            return Poll::Ready(Some(answer));
        }
        let answer = ready!(self.poll_answer(cx));
        if matches!(answer, Some(Err(_))) {
            (self.at, self.sending) = (At::End, None);
        }
        Poll::Ready(answer)
    }
}

fn broken(error: &h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// What gRPC takes an answer for that is none of its own.
fn code(status: StatusCode) -> Code {
    match status {
        StatusCode::BAD_REQUEST => Code::Internal,
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::Unimplemented,
        StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT => Code::Unavailable,
        _ => Code::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, IoSlice};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::stream;
    use h2::server::SendResponse;
    use http::{HeaderMap, Response};
    use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};

    use super::*;

    /// How a member of the tests answers: in what pieces, and with which code behind them.
    #[derive(Clone)]
    struct Reply {
        http: u16,
        pieces: Vec<Bytes>,
        code: &'static str,
    }

    fn reply(pieces: Vec<Bytes>, code: &'static str) -> Reply {
        Reply { http: 200, pieces, code }
    }

    fn answer(index: u64) -> Bytes {
        framed(&peer::ReadIndexResponse { index })
    }

    async fn respond(mut to: SendResponse<Bytes>, reply: Reply) {
        let response = Response::builder().status(reply.http).body(()).unwrap();
        let mut body = to.send_response(response, false).unwrap();
        for piece in reply.pieces {
            body.send_data(piece, false).unwrap();
            tokio::task::yield_now().await;
        }
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(reply.code))]);
        body.send_trailers(trailers).unwrap();
    }

    /// A line to one that answers each call so, and ends each connection after so many; and how many connections there were.
    fn line(reply: Reply, calls: usize) -> (Line, Arc<AtomicUsize>) {
        let made = Arc::<AtomicUsize>::default();
        let count = made.clone();
        let open = move || {
            count.fetch_add(1, Ordering::Relaxed);
            let (near, far) = duplex(1 << 16);
            tokio::spawn(serve(far, reply.clone(), calls));
            async { Ok(Wire::new(Box::new(near), None)) }.boxed()
        };
        (Line::new(Box::new(open)), made)
    }

    /// Answers so many calls, and ends the connection.
    async fn serve(far: DuplexStream, reply: Reply, calls: usize) {
        let mut connection = h2::server::Builder::new().handshake::<_, Bytes>(far).await.unwrap();
        for _ in 0..calls {
            let Some(Ok((_, respond_to))) = connection.accept().await else { return };
            tokio::spawn(respond(respond_to, reply.clone()));
        }
        connection.graceful_shutdown();
        while connection.accept().await.is_some() {}
    }

    async fn ask(reply: Reply) -> Result<u64, Code> {
        match line(reply, 1).0.ask(&peer::ReadIndexRequest::default()).await {
            Ok(answer) => Ok(answer.index),
            Err(CallError::Unknown(status)) => Err(status.code()),
            Err(failure) => panic!("{failure}"),
        }
    }

    #[tokio::test]
    async fn a_call_has_one_whole_answer_or_says_why_not() {
        assert_eq!(ask(reply(vec![answer(7)], "0")).await, Ok(7));
        let whole = answer(1 << 40);
        let pieces = whole.iter().map(|&byte| Bytes::copy_from_slice(&[byte])).collect();
        assert_eq!(ask(reply(pieces, "0")).await, Ok(1 << 40), "however it is cut");
        assert_eq!(ask(reply(vec![], "9")).await, Err(Code::FailedPrecondition));
        assert_eq!(ask(reply(vec![answer(7)], "14")).await, Err(Code::Unavailable), "its end counts");
        assert_eq!(ask(reply(vec![], "0")).await, Err(Code::Internal), "no answer");
        assert_eq!(ask(reply(vec![answer(7), answer(8)], "0")).await, Err(Code::Internal), "two answers");
        assert_eq!(ask(reply(vec![whole.slice(..6)], "0")).await, Err(Code::Internal), "half of one");
        assert_eq!(
            ask(reply(vec![Bytes::from_static(&[0, 0xff, 0, 0, 0])], "0")).await,
            Err(Code::Internal),
            "too long"
        );
        assert_eq!(ask(Reply { http: 403, ..reply(vec![], "0") }).await, Err(Code::PermissionDenied), "no member");
    }

    /// A socket that counts its packets.
    struct Counted(DuplexStream, Arc<AtomicUsize>);

    impl AsyncRead for Counted {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, buffer)
        }
    }

    impl AsyncWrite for Counted {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            slices: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            Pin::new(&mut self.0).poll_write_vectored(cx, slices)
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    /// A second packet would wake the other member for nothing.
    #[tokio::test]
    async fn a_call_is_one_packet() {
        let packets = Arc::<AtomicUsize>::default();
        let count = packets.clone();
        let open = move || {
            let (near, far) = duplex(1 << 16);
            tokio::spawn(serve(far, reply(vec![answer(7)], "0"), usize::MAX));
            let near = Counted(near, count.clone());
            async { Ok(Wire::new(Box::new(near), None)) }.boxed()
        };
        let line = Line::new(Box::new(open));
        line.ask(&peer::ReadIndexRequest::default()).await.unwrap();
        let before = packets.load(Ordering::Relaxed);
        for bytes in [0, 10, 5000].repeat(9) {
            let request = peer::ProposeRequest { proposal: vec![0; bytes].into(), ..Default::default() };
            line.ask(&request).await.unwrap();
        }
        let packets = packets.load(Ordering::Relaxed) - before;
        // On a slow machine there may be a ping between them.
        assert!(packets < 2 * 27, "{packets} packets for 27 calls");
    }

    #[tokio::test]
    async fn a_connection_that_has_ended_is_made_anew() {
        let (line, made) = line(reply(vec![answer(7)], "0"), 2);
        for _ in 0..6 {
            assert_eq!(line.ask(&peer::ReadIndexRequest::default()).await.unwrap().index, 7);
        }
        assert_eq!(made.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn one_that_takes_long_to_make_serves_who_comes_later() {
        let (go, gone) = tokio::sync::watch::channel(false);
        let open = move || {
            let mut gone = gone.clone();
            async move { gone.wait_for(|go| *go).await.map(|_| ()).map_err(|error| error.to_string()).and(Err("no".into())) }
                .boxed()
        };
        let line = Line::new(Box::new(open));
        let request = peer::ReadIndexRequest::default();
        {
            let mut impatient = Box::pin(line.ask(&request));
            assert!(futures_util::poll!(&mut impatient).is_pending());
        }
        let connection = line.newest.lock().clone().expect("it is being made");
        go.send_replace(true);
        assert!(matches!(line.ask(&request).await, Err(CallError::NotSent(reason)) if reason == "no"));
        assert!(connection.peek().is_some() && line.newest.lock().is_none());
    }

    #[tokio::test]
    async fn requests_go_on_while_answers_are_waited_for() {
        let answers = reply((1..=3).map(answer).collect(), "0");
        let (line, _) = line(answers, 1);
        let (taken, count) = (Arc::<AtomicUsize>::default(), 2000);
        let requests = {
            let taken = taken.clone();
            stream::iter(0..count).map(move |_| {
                taken.fetch_add(1, Ordering::Relaxed);
                peer::ProposeRequest { proposal: vec![0; 1000].into(), ..Default::default() }
            })
        };
        let mut answers = line.exchange::<_, peer::ReadIndexResponse>("Append", requests).await.unwrap();
        let mut got = Vec::new();
        while let Some(answer) = answers.next().await {
            got.push(answer.unwrap().index);
        }
        assert_eq!(got, [1, 2, 3]);
        assert!(
            taken.load(Ordering::Relaxed) < count,
            "the other end has ended the call, and taken no more than its window"
        );
    }
}
