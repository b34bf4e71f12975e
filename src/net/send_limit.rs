//! How much of its answers a connection may hold that the network has not taken: while that is much, each stream makes its
//! next frame only when its last one is gone.
//!
//! HTTP/2 gives every stream a buffer of its own, and a client may open any number of streams and read none. So what all
//! streams of a connection have encoded is counted, from when it is made until it is written or dropped; and over all
//! connections in [`Untaken`]. No stream waits for another one, for a client may read them in any order, unless their connection
//! holds much and others need the room: there may be any number of streams with a frame each, and a watch's has hundreds of kilobytes.
//!
//! Since all frames pass here, this is also where `gather` finds the long ones again, so that it need not copy them ([`Lookout::part`]).

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc::limits::response_budget::{Charge, Untaken};

/// A stream that holds so much makes no more until all of it is gone. That is two frames of a long answer: they are in the processor's
/// cache still when they are written, and the next two take their memory before the allocator has given it back to the system.
const STREAM_BYTES_MAX: usize = 96 << 10;
/// Bytes that a connection may hold before its streams have one frame each.
const CONNECTION_BYTES_MAX: usize = 1 << 20;
/// … and before they have none while all connections hold too much.
const CONNECTION_BYTES_END: usize = 4 * CONNECTION_BYTES_MAX;
/// A smaller frame costs less than counting it. So it counts with the next of its stream, which leaves behind it, when they are so
/// much together: a watch may have thousands of small ones.
const COUNTED_BYTES_MIN: usize = 4 << 10;
/// What HTTP/2 keeps of a frame besides its bytes, about.
const FRAME_BYTES: usize = 256;
/// Frames that a stream makes before others have their turn.
const FRAMES_MAX: u32 = 8;
/// So they have behind a single one of this length: the events of a watch take milliseconds to be made.
const LONG_FRAME_BYTES: usize = 128 << 10;

/// A frame of this length can be found by its bytes, and so be written without a copy …
const FOUND_BYTES_MIN: usize = 16 << 10;
/// … in parts of this length: shorter ones are copied sooner than found.
const PART_BYTES_MIN: usize = 4 << 10;

/// What a connection holds. Clones are the same connection.
#[derive(Clone)]
pub struct Pace(Arc<Connection>);

struct Connection {
    untaken: Untaken,
    bytes: AtomicUsize,
    /// Of what it held, all that is gone.
    gone_bytes: AtomicUsize,
    /// Something of an answer was made since somebody asked.
    has_answered: AtomicBool,
    /// Told when it holds less than at its end.
    left_end: Notify,
    // Guards the long frames that it holds, by the address of their first byte. Locked for one look, by the connection's tasks.
    long_frames: Mutex<BTreeMap<usize, Weak<Counted>>>,
}

/// What a stream holds of it.
#[derive(Default)]
struct Stream {
    bytes: AtomicUsize,
    // Guards who waits until that is nothing.
    waiting: Mutex<Option<Waker>>,
}

impl Pace {
    /// Of a new connection.
    pub fn new(untaken: Untaken) -> Self {
        let (bytes, gone_bytes, has_answered, left_end, long_frames) = Default::default();
        Self(Arc::new(Connection { untaken, bytes, gone_bytes, has_answered, left_end, long_frames }))
    }

    /// For whoever writes to the connection, or ends it.
    pub fn lookout(&self) -> Lookout {
        Lookout(Arc::downgrade(&self.0))
    }

    /// Whether something of an answer was made since the last time that this was asked, or is on its way.
    pub fn has_answered(&self) -> bool {
        self.0.has_answered.swap(false, Ordering::Relaxed) || self.0.bytes.load(Ordering::Relaxed) > 0
    }

    /// Whether a call is being served: each holds the connection, as do the two who serve it and count its pings.
    pub fn has_calls(&self) -> bool {
        Arc::strong_count(&self.0) > 2
    }

    /// The same body, at the pace of the connection.
    pub fn body(&self, body: Body) -> Paced {
        self.0.has_answered.store(true, Ordering::Relaxed);
        Paced { body, connection: self.0.clone(), stream: None, frames: 0, small_bytes: 0, waiting: None }
    }
}

impl Connection {
    /// Whether none of its streams gets a frame, though it had none before.
    fn is_at_end(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= CONNECTION_BYTES_END && self.untaken.is_full()
    }

    /// Returns when that is over: its client has read, or others have left room.
    async fn leaves_end(self: Arc<Self>) {
        loop {
            let left = self.left_end.notified();
            tokio::pin!(left);
            left.as_mut().enable();
            if !self.is_at_end() {
                return;
            }
            tokio::select! {
                () = left => {}
                () = self.untaken.room() => {}
            }
        }
    }
}

/// Looks after what a connection holds. Weak, for references to that count its calls.
#[derive(Clone, Default)]
pub struct Lookout(Weak<Connection>);

impl Lookout {
    fn look(&self) -> Option<(usize, usize, bool)> {
        let connection = self.0.upgrade()?;
        let [held, gone] = [&connection.bytes, &connection.gone_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
        Some((held, gone, connection.untaken.is_full()))
    }

    /// The same bytes, to keep, if they are many and lie in a frame that the connection holds.
    pub fn part(&self, bytes: &[u8]) -> Option<Part> {
        if bytes.len() < PART_BYTES_MIN {
            return None;
        }
        let (connection, address) = (self.0.upgrade()?, bytes.as_ptr().addr());
        let frame = connection.long_frames.lock().range(..=address).next_back()?.1.upgrade()?;
        // Both are alive and neither changes: what lies within the frame is the frame's.
        let start = address - frame.bytes.as_ptr().addr();
        let range = start..start + bytes.len();
        (range.end <= frame.bytes.len()).then_some(Part { frame, range })
    }

    /// Returns when the client has not taken in `patience` what it held, though others wait for the room. A frame that HTTP/2
    /// has is nobody's to take back.
    pub async fn gets_in_the_way(self, patience: Duration) {
        while let Some((held, gone, was_full)) = self.look() {
            tokio::time::sleep(patience).await;
            if self.look().is_some_and(|(_, now, is_full)| was_full && is_full && now.wrapping_sub(gone) < held) {
                return;
            }
        }
        std::future::pending().await
    }
}

/// Bytes on their way to the network.
struct Counted {
    bytes: Bytes,
    /// With those of the small frames before it.
    held_bytes: usize,
    connection: Arc<Connection>,
    stream: Arc<Stream>,
    _charge: Charge,
}

/// Some bytes of a frame, all of which counts as held until the last such is dropped.
pub struct Part {
    frame: Arc<Counted>,
    range: Range<usize>,
}

impl Part {
    /// Leaves out so many of its first bytes, or all; says how many.
    pub fn advance(&mut self, count: usize) -> usize {
        let count = count.min(self.range.len());
        self.range.start += count;
        count
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.frame.bytes[self.range.clone()]
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if self.bytes.len() >= FOUND_BYTES_MIN {
            let (mut frames, address) = (self.connection.long_frames.lock(), self.bytes.as_ptr().addr());
            // Several streams may send one record, or one event.
            if frames.get(&address).is_some_and(|frame| frame.strong_count() == 0) {
                frames.remove(&address);
            }
        }
        let held_bytes = self.held_bytes;
        let before = self.connection.bytes.fetch_sub(held_bytes, Ordering::AcqRel);
        if before >= CONNECTION_BYTES_END && before - held_bytes < CONNECTION_BYTES_END {
            self.connection.left_end.notify_waiters();
        }
        self.connection.gone_bytes.fetch_add(held_bytes, Ordering::Relaxed);
        if self.stream.bytes.fetch_sub(held_bytes, Ordering::AcqRel) == held_bytes {
            let waiting = self.stream.waiting.lock().take();
            if let Some(waker) = waiting {
                waker.wake();
            }
        }
    }
}

/// The body of an answer on a connection.
pub struct Paced {
    body: Body,
    connection: Arc<Connection>,
    /// There from the first frame that is counted.
    stream: Option<Arc<Stream>>,
    /// Made since it last had nothing to say.
    frames: u32,
    /// Of frames that are not counted yet.
    small_bytes: usize,
    /// There while the connection is at its end.
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl http_body::Body for Paced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.frames == FRAMES_MAX {
            self.frames = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_end(cx));
        ready!(self.poll_room(cx));
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.frames = if polled.is_pending() { 0 } else { self.frames + 1 };
        let frame = ready!(polled);
        self.connection.has_answered.store(true, Ordering::Relaxed);
        let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
        if frame.data_ref().is_some_and(|bytes| bytes.len() >= LONG_FRAME_BYTES) {
            self.frames = FRAMES_MAX;
        }
        Poll::Ready(Some(Ok(frame.map_data(|bytes| self.count(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Paced {
    /// Ready unless the connection is at its end.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.waiting.is_none() && !self.connection.is_at_end() {
            return Poll::Ready(());
        }
        let waiting = self.waiting.get_or_insert_with(|| Box::pin(self.connection.clone().leaves_end()));
        ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        Poll::Ready(())
    }

    fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        let Some(stream) = &self.stream else { return Poll::Ready(()) };
        let has_room = self.connection.bytes.load(Ordering::Acquire) < CONNECTION_BYTES_MAX;
        let held_bytes = stream.bytes.load(Ordering::Acquire);
        if held_bytes == 0 || (held_bytes < STREAM_BYTES_MAX && has_room && !self.connection.untaken.is_full()) {
            return Poll::Ready(());
        }
        *stream.waiting.lock() = Some(cx.waker().clone());
        // What it waits for may have happened just before.
        if stream.bytes.load(Ordering::Acquire) == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    fn count(&mut self, bytes: Bytes) -> Bytes {
        self.small_bytes += bytes.len() + FRAME_BYTES;
        if self.small_bytes < COUNTED_BYTES_MIN {
            return bytes;
        }
        let held_bytes = std::mem::take(&mut self.small_bytes);
        let (connection, stream) = (self.connection.clone(), self.stream.get_or_insert_default().clone());
        connection.bytes.fetch_add(held_bytes, Ordering::AcqRel);
        stream.bytes.fetch_add(held_bytes, Ordering::AcqRel);
        let charge = connection.untaken.charge(held_bytes);
        let frame = Arc::new(Counted { bytes, held_bytes, connection, stream, _charge: charge });
        if frame.bytes.len() >= FOUND_BYTES_MIN {
            self.connection.long_frames.lock().insert(frame.bytes.as_ptr().addr(), Arc::downgrade(&frame));
        }
        Bytes::from_owner(Part { range: 0..frame.bytes.len(), frame })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt;
    use http_body_util::BodyExt;

    use super::*;

    /// A body of frames of this size.
    struct Frames(VecDeque<Bytes>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|bytes| Ok(Frame::data(bytes))))
        }
    }

    fn body(pace: &Pace, frame_bytes: usize) -> Paced {
        pace.body(Body::new(Frames([vec![0; frame_bytes].into(), vec![0; frame_bytes].into()].into())))
    }

    fn next(body: &mut Paced) -> Option<Bytes> {
        // The first time it may only let others have their turn.
        let frame = body.frame().now_or_never().or_else(|| body.frame().now_or_never())?;
        Some(frame.unwrap().unwrap().into_data().unwrap())
    }

    #[tokio::test]
    async fn a_stream_waits_for_its_own_frames_only_and_only_while_the_connection_holds_much() {
        let pace = Pace::new(Untaken::new(usize::MAX));
        let (mut first, mut second) = (body(&pace, CONNECTION_BYTES_MAX), body(&pace, CONNECTION_BYTES_MAX));
        let frame = next(&mut first).expect("nothing is held");
        assert!(next(&mut first).is_none(), "the frame before is not taken yet");
        assert!(next(&mut second).is_some(), "what another stream holds is not its business");
        let waiting = tokio::spawn(async move { first.frame().await.is_some() });
        tokio::task::yield_now().await;
        // A part of it keeps all of it alive.
        let part = frame.slice(..1);
        drop(frame);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(part);
        assert!(waiting.await.unwrap());

        let mut small = body(&Pace::new(Untaken::new(usize::MAX)), COUNTED_BYTES_MIN);
        let _frames = [next(&mut small).unwrap(), next(&mut small).unwrap()];
    }

    #[tokio::test]
    async fn a_stream_is_only_a_little_ahead_of_the_network() {
        let frames = (0..3).map(|_| vec![0; STREAM_BYTES_MAX / 2].into()).collect();
        let mut body = Pace::new(Untaken::new(usize::MAX)).body(Body::new(Frames(frames)));
        let held = [next(&mut body).unwrap(), next(&mut body).unwrap()];
        assert!(next(&mut body).is_none());
        drop(held);
        assert!(next(&mut body).is_some());
    }

    #[tokio::test]
    async fn bytes_are_found_within_a_long_frame_and_while_it_is_held() {
        let all: Bytes = (0..3 * FOUND_BYTES_MIN).map(|n| (n % 251) as u8).collect();
        let (start, end) = (FOUND_BYTES_MIN, 2 * FOUND_BYTES_MIN);
        let pace = Pace::new(Untaken::new(usize::MAX));
        let send = || next(&mut pace.body(Body::new(Frames([all.slice(start..end)].into())))).unwrap();
        let find = |range: Range<usize>| pace.lookout().part(&all[range]);
        let (earlier, frame) = (send(), send());
        drop(earlier);
        assert!(find(start - 1..end).is_none() && find(start..end + 1).is_none() && find(end..all.len()).is_none());
        let part = find(start + 7..end).expect("another stream has sent the same, and this one has not");
        assert!(part.as_ref() == &all[start + 7..end]);
        drop(frame);
        assert!(pace.0.bytes.load(Ordering::Relaxed) > 0, "a part counts");
        drop(part);
        assert_eq!((pace.0.bytes.load(Ordering::Relaxed), pace.0.long_frames.lock().len()), (0, 0));
    }

    #[tokio::test]
    async fn small_frames_that_nobody_takes_count_together() {
        let frames = (0..1000).map(|_| vec![0; 100].into()).collect();
        let mut body = Pace::new(Untaken::new(1)).body(Body::new(Frames(frames)));
        let mut held = Vec::new();
        (0..1000).for_each(|_| held.extend(next(&mut body)));
        assert!(held.len() <= COUNTED_BYTES_MIN / FRAME_BYTES, "{} frames", held.len());
        held.clear();
        assert!(next(&mut body).is_some());
    }

    #[tokio::test]
    async fn whoever_reads_nothing_while_others_wait_for_the_room_gets_in_the_way() {
        let pace = Pace::new(Untaken::new(1));
        let patience = Duration::from_millis(5);
        let frame = next(&mut body(&pace, COUNTED_BYTES_MIN)).unwrap();
        pace.lookout().gets_in_the_way(patience).await;
        drop(frame);
        assert!(tokio::time::timeout(10 * patience, pace.lookout().gets_in_the_way(patience)).await.is_err());
    }

    #[tokio::test]
    async fn while_all_connections_hold_too_much_each_stream_still_gets_a_frame() {
        let untaken = Untaken::new(1);
        let _charge = untaken.charge(1);
        let mut body = body(&Pace::new(untaken), COUNTED_BYTES_MIN);
        let _frame = next(&mut body).unwrap();
        assert!(next(&mut body).is_none());
    }

    /// A client had a megabyte of the past encoded for each of as many watches as he liked, and read none.
    #[tokio::test]
    async fn while_all_connections_hold_too_much_one_comes_to_its_end() {
        let untaken = Untaken::new(2 * CONNECTION_BYTES_END);
        let others = untaken.charge(2 * CONNECTION_BYTES_END);
        let pace = Pace::new(untaken);
        let mut frames = Vec::new();
        while let Some(frame) = next(&mut body(&pace, CONNECTION_BYTES_MAX)) {
            frames.push(frame);
        }
        assert_eq!(frames.len(), CONNECTION_BYTES_END / CONNECTION_BYTES_MAX);
        let next_one = || {
            let mut body = body(&pace, CONNECTION_BYTES_MAX);
            tokio::spawn(async move { body.frame().await.unwrap().unwrap() })
        };
        let waiting = next_one();
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        frames.pop();
        let _frame = waiting.await.unwrap();
        let waiting = next_one();
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(others);
        waiting.await.unwrap();
    }
}
