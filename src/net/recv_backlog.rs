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

use crate::api::grpc::limits::request_budget::{Intake, Place};
use crate::api::middleware::message_count::Tally;

/// The calls on which a client may say something again and again.
pub const TWO_WAY: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

/// Bytes that come from one look at the streams to the next. Less than this of a connection is not counted, either.
const LOOK_BYTES: usize = 64 << 10;
/// So many for each stream, where that is more: a look goes through all of them, and a connection may have ten thousand watches. Each
/// takes more by itself.
const STREAM_BYTES: usize = 1 << 10;
/// More is not taken over of a stream before some of it is asked for. HTTP/2 may hold as much behind it, and takes no more.
const TAKEN_BYTES_MAX: usize = 1 << 20;
/// Short frames are put together up to so much, for each takes some room of its own.
const PIECE_BYTES: usize = 16 << 10;

/// What a connection's client has said on all of its streams.
pub struct Backlog {
    streams: Streams,
    intake: Intake,
    /// There while it is much.
    place: Option<Place>,
}

/// The streams of one connection, which are added as they begin. Clones are the same connection's.
#[derive(Clone, Default)]
pub struct Streams(Arc<Open>);

#[derive(Default)]
struct Open {
    /// Came since the last look. Only the connection's task writes to it.
    came_bytes: AtomicUsize,
    /// Taken over, or part of a message that is not whole.
    held_bytes: AtomicUsize,
    // Guards the requests of the streams that are open. Locked when one begins or ends, and for a look at all.
    requests: Mutex<Slab<Arc<dyn Unread>>>,
}

/// Requests that may not be asked for, whatever bodies they come in.
trait Unread: Send + Sync {
    /// Takes over what has come.
    fn take_over(&self, held_bytes: &AtomicUsize);
}

type Next = Option<Result<Frame<Bytes>, StdError>>;

/// The requests on a stream, until they are asked for.
struct Requests<B> {
    body: B,
    /// What was taken over, in pieces that are given away one by one, and its length.
    taken: VecDeque<BytesMut>,
    taken_bytes: usize,
    /// What came behind that, and is no data.
    end: Option<Next>,
    /// Of whoever asked last, and waits.
    waker: Waker,
    /// Of what was given away.
    messages: Tally,
    /// Of these here, all that is in [`Open::held_bytes`].
    held_bytes: usize,
}

/// A request's body, as its service reads it.
struct Said<B> {
    // Guards the requests between the service and the connection, which are on one thread.
    requests: Arc<Mutex<Requests<B>>>,
    number: usize,
    streams: Streams,
}

impl Backlog {
    /// Of a new connection.
    pub fn new(intake: Intake) -> Self {
        Self { streams: Streams::default(), intake, place: None }
    }

    /// Where its streams are added.
    pub fn streams(&self) -> Streams {
        self.streams.clone()
    }

    /// Looks at what there is; ready when the connection is to end for it.
    pub fn poll_too_much(&mut self, cx: &Context<'_>) -> Poll<()> {
        let open = &*self.streams.0;
        if open.came_bytes.load(Relaxed) >= LOOK_BYTES {
            open.look();
        }
        let held_bytes = open.held_bytes.load(Relaxed);
        if held_bytes < LOOK_BYTES {
            self.place = None;
            return Poll::Pending;
        }
        let place = self.place.get_or_insert_with(|| self.intake.place());
        place.hold(held_bytes);
        place.poll_refused(cx)
    }
}

impl Open {
    /// Takes over what lies on the streams, if enough has come for a look at so many.
    fn look(&self) {
        let streams = self.requests.lock();
        if self.came_bytes.load(Relaxed) >= streams.len() * STREAM_BYTES {
            self.came_bytes.store(0, Relaxed);
            streams.iter().for_each(|(_, requests)| requests.take_over(&self.held_bytes));
        }
    }
}

impl Streams {
    /// Notes that so many bytes have come which do not end a request.
    pub fn came(&self, bytes: usize) {
        let came_bytes = &self.0.came_bytes;
        came_bytes.store(came_bytes.load(Relaxed) + bytes, Relaxed);
    }

    /// Adds a stream: the same body, of which nothing is left with HTTP/2.
    pub fn body<B>(self, body: B) -> Body
    where
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let requests = Arc::new(Mutex::new(Requests {
            body,
            taken: VecDeque::new(),
            taken_bytes: 0,
            end: None,
            waker: Waker::noop().clone(),
            messages: Tally::default(),
            held_bytes: 0,
        }));
        let number = self.0.requests.lock().insert(requests.clone());
        Body::new(Said { requests, number, streams: self })
    }
}

impl<B> Requests<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        let next = if let Some(piece) = self.taken.pop_front() {
            self.taken_bytes -= piece.len();
            Some(Ok(Frame::data(piece.freeze())))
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
    fn take(&mut self) {
        let waker = self.waker.clone();
        let mut cx = Context::from_waker(&waker);
        while self.end.is_none()
            && self.taken_bytes < TAKEN_BYTES_MAX
            && let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(&mut cx)
        {
            match next.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => self.keep(&data),
                Some(Ok(Err(trailers))) => self.end = Some(Some(Ok(trailers))),
                Some(Err(error)) => self.end = Some(Some(Err(error.into()))),
                None => self.end = Some(None),
            }
        }
    }
}

impl<B> Requests<B> {
    fn keep(&mut self, data: &[u8]) {
        self.taken_bytes += data.len();
        match self.taken.back_mut() {
            Some(last) if last.len() + data.len() <= PIECE_BYTES => last.extend_from_slice(data),
            _ => self.taken.push_back(BytesMut::from(data)),
        }
    }

    /// Says what is held by now.
    fn note(&mut self, sum: &AtomicUsize) {
        let behind_bytes = if self.taken_bytes < TAKEN_BYTES_MAX { 0 } else { TAKEN_BYTES_MAX };
        let held_bytes = self.taken_bytes + behind_bytes + self.messages.unfinished_bytes();
        if held_bytes != self.held_bytes {
            // Where it is less than before, the sum goes around to that.
            sum.fetch_add(held_bytes.wrapping_sub(self.held_bytes), Relaxed);
            self.held_bytes = held_bytes;
        }
    }
}

impl<B> Unread for Mutex<Requests<B>>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin,
{
    fn take_over(&self, held_bytes: &AtomicUsize) {
        let mut requests = self.lock();
        requests.take();
        requests.note(held_bytes);
    }
}

impl<B> Drop for Said<B> {
    fn drop(&mut self) {
        let requests = self.streams.0.requests.lock().remove(self.number);
        drop(requests);
        self.streams.0.held_bytes.fetch_sub(self.requests.lock().held_bytes, Relaxed);
    }
}

impl<B> http_body::Body for Said<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next> {
        let mut requests = self.requests.lock();
        let polled = requests.poll_next(cx);
        requests.note(&self.streams.0.held_bytes);
        polled
    }

    fn is_end_stream(&self) -> bool {
        let requests = self.requests.lock();
        requests.taken.is_empty() && requests.end.is_none() && requests.body.is_end_stream()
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
    use crate::api::grpc::limits::response_budget::Untaken;

    fn backlog(bytes_max: usize) -> Backlog {
        Backlog::new(Intake::new(bytes_max, Untaken::new(0)))
    }

    /// A stream, and where its client speaks.
    fn stream(backlog: &Backlog) -> (mpsc::Sender<Bytes>, Body) {
        let (say, said) = mpsc::channel(8);
        let frames = ReceiverStream::new(said).map(|data| Ok::<_, StdError>(Frame::data(data)));
        (say, backlog.streams().body(StreamBody::new(frames)))
    }

    /// Looks as it does when much has come.
    fn look(backlog: &mut Backlog) -> Poll<()> {
        backlog.streams.came(LOOK_BYTES);
        backlog.poll_too_much(&Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn what_nobody_asks_for_counts_until_somebody_does() {
        let mut backlog = backlog(usize::MAX);
        let (say, body) = stream(&backlog);
        let parts = [vec![1; LOOK_BYTES], vec![2; 10], vec![3; 10], vec![4; PIECE_BYTES]];
        for part in &parts[..3] {
            say.send(part.clone().into()).await.unwrap();
        }
        assert!(look(&mut backlog).is_pending());
        assert!(backlog.intake.bytes() >= LOOK_BYTES + 20);
        say.send(parts[3].clone().into()).await.unwrap();
        drop(say);
        assert!(body.collect().await.unwrap().to_bytes() == parts.concat());
        assert!(look(&mut backlog).is_pending());
        assert_eq!((backlog.intake.bytes(), backlog.streams.0.requests.lock().len()), (0, 0));
    }

    /// Each large value that was written over a connection with many watches cost a look at all of them.
    #[tokio::test]
    async fn where_there_are_many_streams_more_comes_from_one_look_to_the_next() {
        let mut backlog = backlog(usize::MAX);
        let _others: Vec<_> = (0..=LOOK_BYTES / STREAM_BYTES).map(|_| stream(&backlog)).collect();
        let (say, _body) = stream(&backlog);
        say.send(vec![1; LOOK_BYTES].into()).await.unwrap();
        assert!(look(&mut backlog).is_pending());
        assert_eq!(backlog.intake.bytes(), 0);
        assert!(look(&mut backlog).is_pending());
        assert!(backlog.intake.bytes() >= LOOK_BYTES);
    }

    #[tokio::test]
    async fn who_waits_for_a_request_is_woken_though_somebody_has_looked_meanwhile() {
        let mut backlog = backlog(usize::MAX);
        let (say, mut body) = stream(&backlog);
        let waiting = tokio::spawn(async move { body.frame().await.unwrap().unwrap().into_data().unwrap() });
        tokio::task::yield_now().await;
        assert!(look(&mut backlog).is_pending());
        say.send(Bytes::from_static(b"request")).await.unwrap();
        let said = tokio::time::timeout(Duration::from_secs(60), waiting).await.expect("it is woken");
        assert_eq!(said.unwrap(), "request");
    }

    #[tokio::test]
    async fn a_connection_ends_for_what_nobody_asks_for_when_others_need_the_room() {
        let mut backlog = backlog(LOOK_BYTES);
        let (say, _body) = stream(&backlog);
        say.send(vec![1; LOOK_BYTES].into()).await.unwrap();
        assert!(look(&mut backlog).is_pending());
        say.send(vec![1; LOOK_BYTES].into()).await.unwrap();
        assert!(look(&mut backlog).is_ready());
    }
}
