//! Backpressure on responses: limits the encoded bytes that a connection holds before the socket
//! accepts them. `listener` wraps every response body here.
//!
//! `h2` buffers per stream, and a client can open many streams and read none. Frames are therefore
//! counted from when they are produced until they are written or dropped: per stream, per
//! connection and in the member-wide response budget. There are two limits:
//!
//! - Above the soft limit, a stream produces a frame only after its previous one is gone. Streams
//!   do not wait for each other, because a client may read them in any order.
//! - Above the hard limit, all streams wait while the response budget is exhausted. One frame per
//!   stream is not a bound, because a watch frame can be hundreds of kilobytes.
//!
//! Large frames are also indexed by address, so that `write_coalesce` can queue them without a copy
//! ([`SendMonitor::find_slice`]).

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use kelson_base::charge::Charge;
use kelson_base::memory_budget;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::grpc::limits::slow_client::PROGRESS_BYTES_MIN;

/// A stream that holds this much waits until all of it is written. That is two frames of a large
/// response. They are still in the CPU cache when they are written, and the next two reuse their
/// memory before the allocator returns it to the system.
const STREAM_BYTES_MAX: usize = 96 << 10;
/// Bytes that a connection may hold before each stream is limited to one frame.
const SOFT_LIMIT_BYTES: usize = 1 << 20;
/// Bytes that a connection may hold before all its streams wait, if the response budget is
/// exhausted.
const HARD_LIMIT_BYTES: usize = 4 * SOFT_LIMIT_BYTES;
/// Tracking a smaller frame costs more than the frame. Small frames accumulate and are charged to
/// the frame that reaches this size, which is written after them. They cannot be ignored, because a
/// watch may queue thousands.
const TRACKED_BYTES_MIN: usize = 4 << 10;
/// Approximate overhead of a frame queued in `h2`.
const FRAME_OVERHEAD_BYTES: usize = 256;
/// Frames that a stream may produce before it yields.
const YIELD_AFTER_FRAMES: u32 = 8;
/// A stream also yields after a single frame of this size, because encoding that many watch events
/// takes milliseconds.
const YIELD_FRAME_BYTES: usize = 128 << 10;

/// In a memory shortage, a client that reads nothing for this long is stalled. It is less than the
/// time for which the memory guard delays writes.
const SHORTAGE_TIMEOUT: Duration = Duration::from_millis(400);

/// Minimum size of a frame that is indexed for zero-copy writes.
const INDEXED_BYTES_MIN: usize = 16 << 10;
/// Minimum size of a zero-copy slice. Copying a shorter one is faster than looking it up.
const SLICE_BYTES_MIN: usize = 4 << 10;

/// Tracks the unsent response bytes of one connection. Clones share the same state.
#[derive(Clone)]
pub(crate) struct SendLimit(Arc<Connection>);

struct Connection {
    budget: ResponseBudget,
    bytes: AtomicUsize,
    /// Total bytes written or dropped so far.
    released_bytes: AtomicUsize,
    /// True if response data was produced since the flag was last taken.
    has_responded: AtomicBool,
    /// Notified when `bytes` drops below [`HARD_LIMIT_BYTES`].
    below_hard_limit: Notify,
    // The live large frames, by start address. Locked briefly, and only by the connection's tasks.
    large_frames: Mutex<BTreeMap<usize, Weak<TrackedFrame>>>,
}

/// The unsent bytes of one stream.
#[derive(Default)]
struct Stream {
    bytes: AtomicUsize,
    // Woken when `bytes` drops to zero.
    waker: Mutex<Option<Waker>>,
}

impl SendLimit {
    /// Creates the limit for a new connection.
    pub(crate) fn new(budget: ResponseBudget) -> Self {
        let (bytes, released_bytes, has_responded, below_hard_limit, large_frames) = Default::default();
        Self(Arc::new(Connection { budget, bytes, released_bytes, has_responded, below_hard_limit, large_frames }))
    }

    /// Returns a weak handle for the code that writes to or closes the connection.
    pub(crate) fn monitor(&self) -> SendMonitor {
        SendMonitor(Arc::downgrade(&self.0))
    }

    /// Returns true if response data was produced since the previous call, or is still unsent.
    pub(crate) fn take_has_responded(&self) -> bool {
        self.0.has_responded.swap(false, Ordering::Relaxed) || self.0.bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns true if a call is in flight. Each call holds a reference, in addition to those of
    /// the service and the ping policy.
    pub(crate) fn has_calls(&self) -> bool {
        Arc::strong_count(&self.0) > 2
    }

    /// Applies the connection's limits to a response body.
    pub(crate) fn wrap(&self, body: Body) -> LimitedBody {
        self.0.has_responded.store(true, Ordering::Relaxed);
        LimitedBody { body, connection: self.0.clone(), stream: None, frames: 0, untracked_bytes: 0, unblocked: None }
    }
}

impl Connection {
    /// Returns true if the hard limit blocks all streams, even those without unsent frames.
    fn is_blocked(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= HARD_LIMIT_BYTES && self.budget.is_full()
    }

    /// Waits until the client has read enough or the response budget has capacity again.
    async fn wait_unblocked(self: Arc<Self>) {
        loop {
            let notified = self.below_hard_limit.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !self.is_blocked() {
                return;
            }
            tokio::select! {
                () = notified => {}
                () = self.budget.wait_for_capacity() => {}
            }
        }
    }
}

/// Observes a connection's unsent frames. The reference is weak, because strong references count as
/// calls.
#[derive(Clone, Default)]
pub(crate) struct SendMonitor(Weak<Connection>);

impl SendMonitor {
    fn sample(&self) -> Option<(usize, usize, bool)> {
        let connection = self.0.upgrade()?;
        let [held, released] =
            [&connection.bytes, &connection.released_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
        Some((held, released, connection.budget.is_full()))
    }

    /// Returns an owned reference to `bytes` if the slice is large enough and lies within an
    /// indexed frame.
    pub(crate) fn find_slice(&self, bytes: &[u8]) -> Option<FrameSlice> {
        if bytes.len() < SLICE_BYTES_MIN {
            return None;
        }
        let (connection, address) = (self.0.upgrade()?, bytes.as_ptr().addr());
        let frame = connection.large_frames.lock().range(..=address).next_back()?.1.upgrade()?;
        // Both are live and immutable, so a slice within the frame's address range belongs to the
        // frame.
        let start = address - frame.bytes.as_ptr().addr();
        let range = start..start + bytes.len();
        (range.end <= frame.bytes.len()).then_some(FrameSlice { frame, range })
    }

    /// Completes if the client has stalled and the member needs the memory of its responses. The caller
    /// then closes the connection, because frames queued in `h2` cannot be reclaimed otherwise.
    pub(crate) async fn wait_stalled(self, timeout: Duration) {
        tokio::select! {
            () = self.wait_stalled_over_budget(timeout) => {}
            () = self.wait_stalled_in_shortage() => {}
        }
    }

    /// Completes if the client reads nothing while unread responses are about to stop writes.
    async fn wait_stalled_in_shortage(&self) {
        loop {
            memory_budget::shortage().await;
            // The memory guard does not count responses that are within their budget.
            let Some((1.., released, true)) = self.sample() else { continue };
            tokio::time::sleep(SHORTAGE_TIMEOUT).await;
            if self.sample().is_some_and(|(_, released_now, _)| released_now == released) {
                return;
            }
        }
    }

    /// Completes if the client reads neither its pending bytes nor [`PROGRESS_BYTES_MIN`] within
    /// `timeout` while the response budget is exhausted.
    async fn wait_stalled_over_budget(&self, timeout: Duration) {
        while let Some((held, released, was_full)) = self.sample() {
            tokio::time::sleep(timeout).await;
            if self.sample().is_some_and(|(_, released_now, is_full)| {
                was_full && is_full && released_now.wrapping_sub(released) < held.min(PROGRESS_BYTES_MIN as usize)
            }) {
                return;
            }
        }
        std::future::pending().await
    }
}

/// An unsent frame, charged to its stream, its connection and the budget until it is dropped.
struct TrackedFrame {
    bytes: Bytes,
    /// The charge, including the untracked small frames before this one.
    held_bytes: usize,
    connection: Arc<Connection>,
    stream: Arc<Stream>,
    _charge: Charge,
}

/// A slice of a frame. The whole frame stays charged until its last slice is dropped.
pub(crate) struct FrameSlice {
    frame: Arc<TrackedFrame>,
    range: Range<usize>,
}

impl FrameSlice {
    /// Skips up to `count` bytes and returns the number skipped.
    pub(crate) fn advance(&mut self, count: usize) -> usize {
        let count = count.min(self.range.len());
        self.range.start += count;
        count
    }
}

impl AsRef<[u8]> for FrameSlice {
    fn as_ref(&self) -> &[u8] {
        &self.frame.bytes[self.range.clone()]
    }
}

impl Drop for TrackedFrame {
    fn drop(&mut self) {
        if self.bytes.len() >= INDEXED_BYTES_MIN {
            let (mut frames, address) = (self.connection.large_frames.lock(), self.bytes.as_ptr().addr());
            // Several streams may send the same buffer, so the entry may belong to another live
            // frame.
            if frames.get(&address).is_some_and(|frame| frame.strong_count() == 0) {
                frames.remove(&address);
            }
        }
        let held_bytes = self.held_bytes;
        let before = self.connection.bytes.fetch_sub(held_bytes, Ordering::AcqRel);
        if before >= HARD_LIMIT_BYTES && before - held_bytes < HARD_LIMIT_BYTES {
            self.connection.below_hard_limit.notify_waiters();
        }
        self.connection.released_bytes.fetch_add(held_bytes, Ordering::Relaxed);
        if self.stream.bytes.fetch_sub(held_bytes, Ordering::AcqRel) == held_bytes {
            let waiting = self.stream.waker.lock().take();
            if let Some(waker) = waiting {
                waker.wake();
            }
        }
    }
}

/// A response body that is subject to a [`SendLimit`].
pub(crate) struct LimitedBody {
    body: Body,
    connection: Arc<Connection>,
    /// Allocated for the first tracked frame.
    stream: Option<Arc<Stream>>,
    /// Frames produced since the body last returned `Pending`.
    frames: u32,
    /// Size of the small frames that are not charged yet.
    untracked_bytes: usize,
    /// Set while the hard limit blocks this stream.
    unblocked: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.frames == YIELD_AFTER_FRAMES {
            self.frames = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_hard_limit(cx));
        ready!(self.poll_soft_limit(cx));
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.frames = if polled.is_pending() { 0 } else { self.frames + 1 };
        let frame = ready!(polled);
        self.connection.has_responded.store(true, Ordering::Relaxed);
        let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
        if frame.data_ref().is_some_and(|bytes| bytes.len() >= YIELD_FRAME_BYTES) {
            self.frames = YIELD_AFTER_FRAMES;
        }
        Poll::Ready(Some(Ok(frame.map_data(|bytes| self.track(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl LimitedBody {
    /// Returns `Pending` while the hard limit blocks the connection.
    fn poll_hard_limit(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unblocked.is_none() && !self.connection.is_blocked() {
            return Poll::Ready(());
        }
        let unblocked = self.unblocked.get_or_insert_with(|| Box::pin(self.connection.clone().wait_unblocked()));
        ready!(unblocked.as_mut().poll(cx));
        self.unblocked = None;
        Poll::Ready(())
    }

    fn poll_soft_limit(&self, cx: &Context<'_>) -> Poll<()> {
        let Some(stream) = &self.stream else { return Poll::Ready(()) };
        let is_below_soft_limit = self.connection.bytes.load(Ordering::Acquire) < SOFT_LIMIT_BYTES;
        let held_bytes = stream.bytes.load(Ordering::Acquire);
        if held_bytes == 0
            || (held_bytes < STREAM_BYTES_MAX && is_below_soft_limit && !self.connection.budget.is_full())
        {
            return Poll::Ready(());
        }
        *stream.waker.lock() = Some(cx.waker().clone());
        // Check again, in case the last frame was released before the waker was stored.
        if stream.bytes.load(Ordering::Acquire) == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    fn track(&mut self, bytes: Bytes) -> Bytes {
        self.untracked_bytes += bytes.len() + FRAME_OVERHEAD_BYTES;
        if self.untracked_bytes < TRACKED_BYTES_MIN {
            return bytes;
        }
        let held_bytes = std::mem::take(&mut self.untracked_bytes);
        let (connection, stream) = (self.connection.clone(), self.stream.get_or_insert_default().clone());
        connection.bytes.fetch_add(held_bytes, Ordering::AcqRel);
        stream.bytes.fetch_add(held_bytes, Ordering::AcqRel);
        let charge = connection.budget.charge(held_bytes);
        let frame = Arc::new(TrackedFrame { bytes, held_bytes, connection, stream, _charge: charge });
        if frame.bytes.len() >= INDEXED_BYTES_MIN {
            self.connection.large_frames.lock().insert(frame.bytes.as_ptr().addr(), Arc::downgrade(&frame));
        }
        Bytes::from_owner(FrameSlice { range: 0..frame.bytes.len(), frame })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt;
    use http_body_util::BodyExt;

    use super::*;

    /// A body that yields the given frames.
    struct Frames(VecDeque<Bytes>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|bytes| Ok(Frame::data(bytes))))
        }
    }

    fn body(limit: &SendLimit, frame_bytes: usize) -> LimitedBody {
        limit.wrap(Body::new(Frames([vec![0; frame_bytes].into(), vec![0; frame_bytes].into()].into())))
    }

    fn next(body: &mut LimitedBody) -> Option<Bytes> {
        // The first poll may only yield.
        let frame = body.frame().now_or_never().or_else(|| body.frame().now_or_never())?;
        Some(frame.unwrap().unwrap().into_data().unwrap())
    }

    #[tokio::test]
    async fn soft_limit_makes_stream_wait_only_for_its_own_frames() {
        let limit = SendLimit::new(ResponseBudget::new(usize::MAX));
        let (mut first, mut second) = (body(&limit, SOFT_LIMIT_BYTES), body(&limit, SOFT_LIMIT_BYTES));
        let frame = next(&mut first).expect("nothing is held");
        assert!(next(&mut first).is_none(), "the previous frame is still unsent");
        assert!(next(&mut second).is_some(), "other streams are not blocked");
        let waiting = tokio::spawn(async move { first.frame().await.is_some() });
        tokio::task::yield_now().await;
        // A slice keeps the whole frame charged.
        let slice = frame.slice(..1);
        drop(frame);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(slice);
        assert!(waiting.await.unwrap());

        let mut small = body(&SendLimit::new(ResponseBudget::new(usize::MAX)), TRACKED_BYTES_MIN);
        let _frames = [next(&mut small).unwrap(), next(&mut small).unwrap()];
    }

    #[tokio::test]
    async fn unsent_bytes_per_stream_are_bounded() {
        let frames = (0..3).map(|_| vec![0; STREAM_BYTES_MAX / 2].into()).collect();
        let mut body = SendLimit::new(ResponseBudget::new(usize::MAX)).wrap(Body::new(Frames(frames)));
        let held = [next(&mut body).unwrap(), next(&mut body).unwrap()];
        assert!(next(&mut body).is_none());
        drop(held);
        assert!(next(&mut body).is_some());
    }

    #[tokio::test]
    async fn slices_are_found_only_within_a_live_large_frame() {
        let all: Bytes = (0..3 * INDEXED_BYTES_MIN).map(|n| (n % 251) as u8).collect();
        let (start, end) = (INDEXED_BYTES_MIN, 2 * INDEXED_BYTES_MIN);
        let limit = SendLimit::new(ResponseBudget::new(usize::MAX));
        let send = || next(&mut limit.wrap(Body::new(Frames([all.slice(start..end)].into())))).unwrap();
        let find = |range: Range<usize>| limit.monitor().find_slice(&all[range]);
        let (earlier, frame) = (send(), send());
        drop(earlier);
        assert!(find(start - 1..end).is_none() && find(start..end + 1).is_none() && find(end..all.len()).is_none());
        let slice = find(start + 7..end).expect("the second stream still holds the shared buffer");
        assert!(slice.as_ref() == &all[start + 7..end]);
        drop(frame);
        assert!(limit.0.bytes.load(Ordering::Relaxed) > 0, "a slice keeps the frame charged");
        drop(slice);
        assert_eq!((limit.0.bytes.load(Ordering::Relaxed), limit.0.large_frames.lock().len()), (0, 0));
    }

    #[tokio::test]
    async fn small_frames_are_charged_together() {
        let frames = (0..1000).map(|_| vec![0; 100].into()).collect();
        let mut body = SendLimit::new(ResponseBudget::new(1)).wrap(Body::new(Frames(frames)));
        let mut held = Vec::new();
        (0..1000).for_each(|_| held.extend(next(&mut body)));
        assert!(held.len() <= TRACKED_BYTES_MIN / FRAME_OVERHEAD_BYTES, "{} frames", held.len());
        held.clear();
        assert!(next(&mut body).is_some());
    }

    #[tokio::test]
    async fn stalled_client_is_detected_when_budget_is_exhausted() {
        let limit = SendLimit::new(ResponseBudget::new(1));
        let timeout = Duration::from_millis(5);
        let frame = next(&mut body(&limit, TRACKED_BYTES_MIN)).unwrap();
        limit.monitor().wait_stalled(timeout).await;
        drop(frame);
        assert!(tokio::time::timeout(10 * timeout, limit.monitor().wait_stalled(timeout)).await.is_err());
    }

    #[tokio::test]
    async fn memory_shortage_closes_only_a_connection_that_reads_nothing_over_the_budget() {
        kelson_base::member_scope::standalone(async {
            for (is_reading, budget_frames, stays_open) in [(false, 2, false), (true, 2, true), (false, 4, true)] {
                let limit = SendLimit::new(ResponseBudget::new(budget_frames * TRACKED_BYTES_MIN));
                let mut frames = Vec::from([(); 2].map(|()| next(&mut body(&limit, TRACKED_BYTES_MIN)).unwrap()));
                let mut stalled = std::pin::pin!(limit.monitor().wait_stalled(Duration::from_secs(3600)));
                assert!(futures_util::poll!(&mut stalled).is_pending());
                memory_budget::announce_shortage();
                assert!(futures_util::poll!(&mut stalled).is_pending());
                if is_reading {
                    frames.pop();
                }
                tokio::time::sleep(2 * SHORTAGE_TIMEOUT).await;
                assert_eq!(futures_util::poll!(&mut stalled).is_pending(), stays_open);
            }
        })
        .await;
    }

    #[tokio::test]
    async fn client_that_reads_part_of_its_backlog_is_not_stalled() {
        let (limit, timeout) = (SendLimit::new(ResponseBudget::new(1)), Duration::from_millis(50));
        let [read, _unread] = [(); 2].map(|()| next(&mut body(&limit, PROGRESS_BYTES_MIN as usize)).unwrap());
        let mut stalled = std::pin::pin!(limit.monitor().wait_stalled(timeout));
        assert!(futures_util::poll!(&mut stalled).is_pending());
        drop(read);
        tokio::time::sleep(2 * timeout).await;
        assert!(futures_util::poll!(&mut stalled).is_pending());
        stalled.await;
    }

    #[tokio::test]
    async fn exhausted_budget_allows_one_frame_per_stream() {
        let budget = ResponseBudget::new(1);
        let _charge = budget.charge(1);
        let mut body = body(&SendLimit::new(budget), TRACKED_BYTES_MIN);
        let _frame = next(&mut body).unwrap();
        assert!(next(&mut body).is_none());
    }

    /// Otherwise a client could pin a megabyte of history for each of any number of unread watches.
    #[tokio::test]
    async fn hard_limit_blocks_connection_when_budget_is_exhausted() {
        let budget = ResponseBudget::new(2 * HARD_LIMIT_BYTES);
        let others = budget.charge(2 * HARD_LIMIT_BYTES);
        let limit = SendLimit::new(budget);
        let mut frames = Vec::new();
        while let Some(frame) = next(&mut body(&limit, SOFT_LIMIT_BYTES)) {
            frames.push(frame);
        }
        assert_eq!(frames.len(), HARD_LIMIT_BYTES / SOFT_LIMIT_BYTES);
        let spawn_stream = || {
            let mut body = body(&limit, SOFT_LIMIT_BYTES);
            tokio::spawn(async move { body.frame().await.unwrap().unwrap() })
        };
        let waiting = spawn_stream();
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        frames.pop();
        let _frame = waiting.await.unwrap();
        let waiting = spawn_stream();
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(others);
        waiting.await.unwrap();
    }
}
