//! What clients have said on streams where nobody has asked for it yet.
//!
//! Requests for watches, and renewals of leases, are read while the client takes the answers. The rest lies with HTTP/2, up to a megabyte
//! of each stream and 64 of a connection, and says nothing of itself. So whenever much has come on a connection that ended no request, what
//! lies on such streams is taken over here. It counts among the requests that are not whole ([`Intake`]), and when that is too much,
//! it is the connection that ends.
//!
//! `authority`, which looks at all frames, says what comes; `listen` looks after each turn of the connection.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use parking_lot::Mutex;
use slab::Slab;
use tonic::body::Body;
use tonic::codegen::StdError;

use crate::api::grpc::limits::request_budget::{RequestBudget, Reservation};
use crate::api::middleware::message_count::MessageCounter;

/// The calls on which a client may say something again and again.
pub const BIDI_METHODS: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

/// Bytes that come from one look at the streams to the next. Less than this of a connection is not counted, either.
const SCAN_BYTES: usize = 64 << 10;
/// So many for each stream, where that is more: a look goes through all of them, and a connection may have ten thousand watches. Each
/// takes more by itself.
const SCAN_BYTES_PER_STREAM: usize = 1 << 10;
/// More is not taken over of a stream before some of it is asked for. HTTP/2 may hold as much behind it, and takes no more.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// Short frames are put together up to so much, for each takes some room of its own.
const CHUNK_BYTES: usize = 16 << 10;

/// What a connection's client has said on all of its streams.
pub struct RecvBacklog {
    streams: StreamSet,
    budget: RequestBudget,
    /// There while it is much.
    reservation: Option<Reservation>,
}

/// The streams of one connection, which are added as they begin. Clones are the same connection's.
#[derive(Clone, Default)]
pub struct StreamSet(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Came since the last look. Only the connection's task writes to it.
    received_bytes: AtomicUsize,
    /// Taken over, or part of a message that is not whole.
    held_bytes: AtomicUsize,
    // Guards the requests of the streams that are open. Locked when one begins or ends, and for a look at all.
    buffers: Mutex<Slab<Arc<dyn BufferUnread>>>,
}

/// Requests that may not be asked for, whatever bodies they come in.
trait BufferUnread: Send + Sync {
    /// Takes over what has come.
    fn buffer_unread(&self, held_bytes: &AtomicUsize);
}

type NextFrame = Option<Result<Frame<Bytes>, StdError>>;

/// The requests on a stream, until they are asked for.
struct StreamBuffer<B> {
    body: B,
    /// What was taken over, in pieces that are given away one by one, and its length.
    chunks: VecDeque<BytesMut>,
    buffered_bytes: usize,
    /// What came behind that, and is no data.
    end: Option<NextFrame>,
    /// Of whoever asked last, and waits.
    waker: Waker,
    /// Of what was given away.
    messages: MessageCounter,
    /// Of these here, all that is in [`Open::held_bytes`].
    held_bytes: usize,
}

/// A request's body, as its service reads it.
struct TrackedBody<B> {
    // Guards the requests between the service and the connection, which are on one thread.
    buffer: Arc<Mutex<StreamBuffer<B>>>,
    key: usize,
    streams: StreamSet,
}

impl RecvBacklog {
    /// Of a new connection.
    pub fn new(budget: RequestBudget) -> Self {
        Self { streams: StreamSet::default(), budget, reservation: None }
    }

    /// Where its streams are added.
    pub fn streams(&self) -> StreamSet {
        self.streams.clone()
    }

    /// Looks at what there is; ready when the connection is to end for it.
    pub fn poll_over_budget(&mut self, cx: &Context<'_>) -> Poll<()> {
        let shared = &*self.streams.0;
        if shared.received_bytes.load(Relaxed) >= SCAN_BYTES {
            shared.scan();
        }
        let held_bytes = shared.held_bytes.load(Relaxed);
        if held_bytes < SCAN_BYTES {
            self.reservation = None;
            return Poll::Pending;
        }
        let reservation = self.reservation.get_or_insert_with(|| self.budget.reserve());
        reservation.resize(held_bytes);
        reservation.poll_rejected(cx)
    }
}

impl Shared {
    /// Takes over what lies on the streams, if enough has come for a look at so many.
    fn scan(&self) {
        let streams = self.buffers.lock();
        if self.received_bytes.load(Relaxed) >= streams.len() * SCAN_BYTES_PER_STREAM {
            self.received_bytes.store(0, Relaxed);
            streams.iter().for_each(|(_, buffer)| buffer.buffer_unread(&self.held_bytes));
        }
    }
}

impl StreamSet {
    /// Notes that so many bytes have come which do not end a request.
    pub fn record_received(&self, bytes: usize) {
        let received_bytes = &self.0.received_bytes;
        received_bytes.store(received_bytes.load(Relaxed) + bytes, Relaxed);
    }

    /// Adds a stream: the same body, of which nothing is left with HTTP/2.
    pub fn track<B>(self, body: B) -> Body
    where
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let buffer = Arc::new(Mutex::new(StreamBuffer {
            body,
            chunks: VecDeque::new(),
            buffered_bytes: 0,
            end: None,
            waker: Waker::noop().clone(),
            messages: MessageCounter::default(),
            held_bytes: 0,
        }));
        let key = self.0.buffers.lock().insert(buffer.clone());
        Body::new(TrackedBody { buffer, key, streams: self })
    }
}

impl<B> StreamBuffer<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let next = if let Some(chunk) = self.chunks.pop_front() {
            self.buffered_bytes -= chunk.len();
            Some(Ok(Frame::data(chunk.freeze())))
        } else if let Some(end) = self.end.take() {
            end
        } else if let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(cx) {
            next.map(|frame| frame.map_err(Into::into))
        } else {
            self.waker.clone_from(cx.waker());
            return Poll::Pending;
        };
        if let Some(Ok(frame)) = &next
            && let Some(data) = frame.data_ref()
        {
            self.messages.count(data);
        }
        Poll::Ready(next)
    }

    /// Takes what there is, and has whoever waits woken for what comes next, as if he had asked himself.
    fn fill(&mut self) {
        let waker = self.waker.clone();
        let mut cx = Context::from_waker(&waker);
        while self.end.is_none()
            && self.buffered_bytes < BUFFERED_BYTES_MAX
            && let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(&mut cx)
        {
            match next.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => self.push(&data),
                Some(Ok(Err(trailers))) => self.end = Some(Some(Ok(trailers))),
                Some(Err(error)) => self.end = Some(Some(Err(error.into()))),
                None => self.end = Some(None),
            }
        }
    }
}

impl<B> StreamBuffer<B> {
    fn push(&mut self, data: &[u8]) {
        self.buffered_bytes += data.len();
        match self.chunks.back_mut() {
            Some(last) if last.len() + data.len() <= CHUNK_BYTES => last.extend_from_slice(data),
            _ => self.chunks.push_back(BytesMut::from(data)),
        }
    }

    /// Says what is held by now.
    fn update_total(&mut self, total: &AtomicUsize) {
        let h2_bytes = if self.buffered_bytes < BUFFERED_BYTES_MAX { 0 } else { BUFFERED_BYTES_MAX };
        let held_bytes = self.buffered_bytes + h2_bytes + self.messages.partial_bytes();
        if held_bytes != self.held_bytes {
            // Where it is less than before, the sum goes around to that.
            total.fetch_add(held_bytes.wrapping_sub(self.held_bytes), Relaxed);
            self.held_bytes = held_bytes;
        }
    }
}

impl<B> BufferUnread for Mutex<StreamBuffer<B>>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin,
{
    fn buffer_unread(&self, held_bytes: &AtomicUsize) {
        let mut buffer = self.lock();
        buffer.fill();
        buffer.update_total(held_bytes);
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        let buffer = self.streams.0.buffers.lock().remove(self.key);
        drop(buffer);
        self.streams.0.held_bytes.fetch_sub(self.buffer.lock().held_bytes, Relaxed);
    }
}

impl<B> http_body::Body for TrackedBody<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let mut buffer = self.buffer.lock();
        let polled = buffer.poll_next(cx);
        buffer.update_total(&self.streams.0.held_bytes);
        polled
    }

    fn is_end_stream(&self) -> bool {
        let buffer = self.buffer.lock();
        buffer.chunks.is_empty() && buffer.end.is_none() && buffer.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::StreamExt;
    use http_body_util::{BodyExt, StreamBody};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::api::grpc::limits::response_budget::ResponseBudget;

    fn backlog(bytes_max: usize) -> RecvBacklog {
        RecvBacklog::new(RequestBudget::new(bytes_max, ResponseBudget::new(0)))
    }

    /// A stream, and where its client speaks.
    fn stream(backlog: &RecvBacklog) -> (mpsc::Sender<Bytes>, Body) {
        let (sender, receiver) = mpsc::channel(8);
        let frames = ReceiverStream::new(receiver).map(|data| Ok::<_, StdError>(Frame::data(data)));
        (sender, backlog.streams().track(StreamBody::new(frames)))
    }

    /// Looks as it does when much has come.
    fn scan(backlog: &mut RecvBacklog) -> Poll<()> {
        backlog.streams.record_received(SCAN_BYTES);
        backlog.poll_over_budget(&Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn unread_data_is_charged_until_read() {
        let mut backlog = backlog(usize::MAX);
        let (sender, body) = stream(&backlog);
        let parts = [vec![1; SCAN_BYTES], vec![2; 10], vec![3; 10], vec![4; CHUNK_BYTES]];
        for part in &parts[..3] {
            sender.send(part.clone().into()).await.unwrap();
        }
        assert!(scan(&mut backlog).is_pending());
        assert!(backlog.budget.bytes() >= SCAN_BYTES + 20);
        sender.send(parts[3].clone().into()).await.unwrap();
        drop(sender);
        assert!(body.collect().await.unwrap().to_bytes() == parts.concat());
        assert!(scan(&mut backlog).is_pending());
        assert_eq!((backlog.budget.bytes(), backlog.streams.0.buffers.lock().len()), (0, 0));
    }

    /// Each large value that was written over a connection with many watches cost a look at all of them.
    #[tokio::test]
    async fn scan_interval_grows_with_stream_count() {
        let mut backlog = backlog(usize::MAX);
        let _others: Vec<_> = (0..=SCAN_BYTES / SCAN_BYTES_PER_STREAM).map(|_| stream(&backlog)).collect();
        let (sender, _body) = stream(&backlog);
        sender.send(vec![1; SCAN_BYTES].into()).await.unwrap();
        assert!(scan(&mut backlog).is_pending());
        assert_eq!(backlog.budget.bytes(), 0);
        assert!(scan(&mut backlog).is_pending());
        assert!(backlog.budget.bytes() >= SCAN_BYTES);
    }

    #[tokio::test]
    async fn scan_preserves_the_readers_waker() {
        let mut backlog = backlog(usize::MAX);
        let (sender, mut body) = stream(&backlog);
        let waiting = tokio::spawn(async move { body.frame().await.unwrap().unwrap().into_data().unwrap() });
        tokio::task::yield_now().await;
        assert!(scan(&mut backlog).is_pending());
        sender.send(Bytes::from_static(b"request")).await.unwrap();
        let received = tokio::time::timeout(Duration::from_secs(60), waiting).await.expect("the reader is woken");
        assert_eq!(received.unwrap(), "request");
    }

    #[tokio::test]
    async fn connection_is_closed_when_over_budget() {
        let mut backlog = backlog(SCAN_BYTES);
        let (sender, _body) = stream(&backlog);
        sender.send(vec![1; SCAN_BYTES].into()).await.unwrap();
        assert!(scan(&mut backlog).is_pending());
        sender.send(vec![1; SCAN_BYTES].into()).await.unwrap();
        assert!(scan(&mut backlog).is_ready());
    }
}
