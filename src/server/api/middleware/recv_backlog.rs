//! Accounts for request data that has arrived on bidirectional streams but has not been read.
//!
//! Watch and keepalive requests are read only while the client consumes the responses. The rest
//! stays inside `h2`, up to 1 MiB per stream and 64 MiB per connection, and `h2` does not report
//! how much. After enough data has arrived, this module therefore moves it into its own buffers and
//! charges it to the request budget. If the budget rejects the charge, the connection is closed.
//!
//! `net::authority_filter` reports incoming DATA frames, and `net::listener` polls the backlog
//! after each turn.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use kelson_base::charge::{Account, Charge};
use parking_lot::Mutex;
use slab::Slab;
use tonic::body::Body;
use tonic::codegen::StdError;

use crate::api::grpc::limits::request_budget::{RequestBudget, Reservation};
use crate::api::middleware::message_count::MessageCounter;

/// The bidirectional streaming methods.
pub(crate) const BIDI_METHODS: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

/// Bytes received between scans of the streams. A smaller backlog is not charged.
const SCAN_BYTES: usize = 64 << 10;
/// Bytes received between scans per open stream, if that totals more than [`SCAN_BYTES`]. A scan
/// visits every stream, and a connection may have ten thousand. Each stream already uses more
/// memory than this.
const SCAN_BYTES_PER_STREAM: usize = 1 << 10;
/// Maximum bytes buffered per stream. `h2` may hold as much again before flow control stops the
/// client.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// Small frames are merged into chunks of up to this size, to limit the per-frame overhead.
const CHUNK_BYTES: usize = 16 << 10;

/// The unread request data of one connection.
pub(crate) struct RecvBacklog {
    streams: StreamSet,
    budget: RequestBudget,
    /// Held while the backlog is at least [`SCAN_BYTES`].
    reservation: Option<Reservation>,
}

/// The tracked streams of one connection. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct StreamSet(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Bytes received since the last scan. Written only by the connection's task.
    received_bytes: AtomicUsize,
    /// Bytes that are buffered or belong to an incomplete message.
    held: Account,
    // One buffer per open stream. Locked when a stream opens or closes, and for a scan.
    buffers: Mutex<Slab<Arc<dyn BufferUnread>>>,
}

/// A [`StreamBuffer`] with its body type erased.
trait BufferUnread: Send + Sync {
    /// Moves the available data out of `h2`, and charges it.
    fn buffer_unread(&self);
}

type NextFrame = Option<Result<Frame<Bytes>, StdError>>;

/// Buffers a stream's requests until the service reads them.
struct StreamBuffer<B> {
    body: B,
    /// Data moved out of `h2`, returned one chunk at a time.
    chunks: VecDeque<BytesMut>,
    buffered_bytes: usize,
    /// The trailers, error or EOF that follows the buffered data.
    end: Option<NextFrame>,
    /// The waker of the last pending read.
    waker: Waker,
    /// Tracks message boundaries in the data returned so far.
    messages: MessageCounter,
    /// This stream's contribution to [`Shared::held`].
    charge: Charge,
}

/// The request body that the service reads.
struct TrackedBody<B> {
    // Shared by the service and the connection, which run on the same thread.
    buffer: Arc<Mutex<StreamBuffer<B>>>,
    key: usize,
    streams: StreamSet,
}

impl RecvBacklog {
    /// Creates the backlog of a new connection.
    pub(crate) fn new(budget: RequestBudget) -> Self {
        Self { streams: StreamSet::default(), budget, reservation: None }
    }

    /// Returns the handle for registering streams.
    pub(crate) fn streams(&self) -> StreamSet {
        self.streams.clone()
    }

    /// Updates the charge. Returns `Ready` if the connection must be closed.
    pub(crate) fn poll_over_budget(&mut self, cx: &Context<'_>) -> Poll<()> {
        let shared = &*self.streams.0;
        if shared.received_bytes.load(Relaxed) >= SCAN_BYTES {
            shared.scan();
        }
        let held_bytes = shared.held.bytes();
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
    /// Buffers the unread data of all streams, if enough has arrived to justify a scan.
    fn scan(&self) {
        let streams = self.buffers.lock();
        if self.received_bytes.load(Relaxed) >= streams.len() * SCAN_BYTES_PER_STREAM {
            self.received_bytes.store(0, Relaxed);
            streams.iter().for_each(|(_, buffer)| buffer.buffer_unread());
        }
    }
}

impl StreamSet {
    /// Records the size of a DATA frame that does not end its stream.
    pub(crate) fn record_received(&self, bytes: usize) {
        let received_bytes = &self.0.received_bytes;
        received_bytes.store(received_bytes.load(Relaxed) + bytes, Relaxed);
    }

    /// Registers a stream and returns an equivalent body whose unread data is accounted for.
    pub(crate) fn track<B>(self, body: B) -> Body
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
            charge: self.0.held.charge(0),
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

    /// Buffers the available frames. Polls with the reader's waker, so that the next frame still
    /// wakes the reader.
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

    /// Charges what this stream holds now.
    fn update_charge(&mut self) {
        let h2_bytes = if self.buffered_bytes < BUFFERED_BYTES_MAX { 0 } else { BUFFERED_BYTES_MAX };
        self.charge.resize(self.buffered_bytes + h2_bytes + self.messages.partial_bytes());
    }
}

impl<B> BufferUnread for Mutex<StreamBuffer<B>>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin,
{
    fn buffer_unread(&self) {
        let mut buffer = self.lock();
        buffer.fill();
        buffer.update_charge();
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        let buffer = self.streams.0.buffers.lock().remove(self.key);
        drop(buffer);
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
        buffer.update_charge();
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

    /// Returns the client's sender and the tracked body of a new stream.
    fn stream(backlog: &RecvBacklog) -> (mpsc::Sender<Bytes>, Body) {
        let (sender, receiver) = mpsc::channel(8);
        let frames = ReceiverStream::new(receiver).map(|data| Ok::<_, StdError>(Frame::data(data)));
        (sender, backlog.streams().track(StreamBody::new(frames)))
    }

    /// Polls the backlog as if [`SCAN_BYTES`] had arrived.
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

    /// Otherwise every large put on a connection with many watches would scan all streams.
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
