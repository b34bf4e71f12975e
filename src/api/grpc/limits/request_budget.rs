//! What clients' requests hold of the memory, over all connections, against one limit.
//!
//! A request that comes at once, as nearly all do, is not counted. One that is long, or that keeps its service waiting, is, until
//! its call is over. When those that are not whole yet are too much together, the ones that began first are refused: whoever sends
//! a request at once is through long before it is his turn, and whoever sends half of one and waits keeps nobody from writing. When
//! those that wait for their answers are too much, long ones are refused, and short ones never. Each of the two kinds has as much
//! as the limit says, and what the other one leaves of that: clients that send long requests at once have all of them under way at
//! first, and then all of them waiting. What other members send has a sum of its own, in which only messages count that are not whole.
//!
//! Answers have a limit of their own ([`Untaken`]), so that whoever leaves them unread keeps nobody from writing, either. It is
//! found here, for whoever serves a call needs both, and a second reference to what all threads share costs more than counting.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::StdError;

use super::response_budget::Untaken;

/// What a call takes besides its request while it waits for that, about.
const CALL_BYTES: usize = 4 << 10;
/// A request that comes at once is counted from so many bytes on.
pub const LONG_BYTES_MIN: usize = 64 << 10;

/// The sum over all connections. Clones are the same.
#[derive(Clone)]
pub struct Intake(Arc<Sum>);

struct Sum {
    /// For requests that are not whole, and as much for the others.
    bytes_max: usize,
    untaken: Untaken,
    // Guards what is held. Locked for a moment, and only for requests that count.
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    begun: u64,
    /// Those that are not whole yet, in the order in which they began, and what they hold.
    unfinished: BTreeMap<u64, Unfinished>,
    unfinished_bytes: usize,
    /// What the others hold.
    whole_bytes: usize,
}

struct Unfinished {
    bytes: usize,
    refusal: Arc<Refusal>,
}

#[derive(Default)]
struct Refusal {
    is_spoken: AtomicBool,
    waker: AtomicWaker,
}

/// What a request holds of the sum, until this is dropped.
pub struct Place {
    intake: Intake,
    number: u64,
    refusal: Arc<Refusal>,
    /// Nothing until the request is whole.
    whole_bytes: usize,
}

impl Intake {
    /// Nothing yet, and a limit; with the sum of what answers hold.
    pub fn new(bytes_max: usize, untaken: Untaken) -> Self {
        Self(Arc::new(Sum { bytes_max, untaken, requests: Mutex::default() }))
    }

    /// What answers hold.
    pub fn untaken(&self) -> &Untaken {
        &self.0.untaken
    }

    /// The sum.
    pub fn bytes(&self) -> usize {
        let requests = self.0.requests.lock();
        requests.unfinished_bytes + requests.whole_bytes
    }

    /// For a request that has begun. It holds nothing until [`Place::hold`].
    pub fn place(&self) -> Place {
        let refusal = Arc::<Refusal>::default();
        let mut requests = self.0.requests.lock();
        requests.begun += 1;
        let number = requests.begun;
        requests.unfinished.insert(number, Unfinished { bytes: 0, refusal: refusal.clone() });
        Place { intake: self.clone(), number, refusal, whole_bytes: 0 }
    }

    /// The body of a client's request, which is counted if need be.
    pub fn entering<B>(&self, body: B) -> Entering<B> {
        Entering { body, intake: self.clone(), place: None, bytes: 0 }
    }
}

impl Requests {
    /// Whether one of the two kinds, with so many bytes, has more than is its own and what the other one leaves.
    fn is_too_much(&self, bytes: usize, bytes_max: usize) -> bool {
        bytes > bytes_max && self.unfinished_bytes + self.whole_bytes > bytes_max.saturating_mul(2)
    }

    /// Lets go of the oldest until the rest is not too much.
    fn make_room(&mut self, bytes_max: usize) -> Vec<Arc<Refusal>> {
        let mut refused = Vec::new();
        while self.is_too_much(self.unfinished_bytes, bytes_max)
            && let Some((_, oldest)) = self.unfinished.pop_first()
        {
            self.unfinished_bytes -= oldest.bytes;
            refused.push(oldest.refusal);
        }
        refused
    }
}

impl Place {
    /// Says how many bytes there are of the request by now; its call takes some more.
    pub fn hold(&self, bytes: usize) {
        let refused = {
            let mut requests = self.intake.0.requests.lock();
            let Some(own) = requests.unfinished.get_mut(&self.number) else { return };
            let before = std::mem::replace(&mut own.bytes, CALL_BYTES + bytes);
            requests.unfinished_bytes = requests.unfinished_bytes - before + CALL_BYTES + bytes;
            requests.make_room(self.intake.0.bytes_max)
        };
        // Not under the lock: whoever is woken may have a place, too.
        for refusal in refused {
            refusal.is_spoken.store(true, Ordering::Release);
            refusal.waker.wake();
        }
    }

    /// All of the request has come. If it is not refused by now, it is not any more, and holds what it holds.
    pub fn finish(&mut self) {
        let mut requests = self.intake.0.requests.lock();
        let Some(own) = requests.unfinished.remove(&self.number) else { return };
        let is_too_much = requests.is_too_much(requests.whole_bytes + own.bytes, self.intake.0.bytes_max);
        requests.unfinished_bytes -= own.bytes;
        if own.bytes >= LONG_BYTES_MIN && is_too_much {
            return self.refusal.is_spoken.store(true, Ordering::Release);
        }
        requests.whole_bytes += own.bytes;
        self.whole_bytes = own.bytes;
    }

    /// Whether the request is refused.
    pub fn is_refused(&self) -> bool {
        self.refusal.is_spoken.load(Ordering::Acquire)
    }

    /// Ready when the request is refused.
    pub fn poll_refused(&self, cx: &Context<'_>) -> Poll<()> {
        self.refusal.waker.register(cx.waker());
        if self.is_refused() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns when the request is refused.
    pub async fn refused(&self) {
        poll_fn(|cx| self.poll_refused(cx)).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut requests = self.intake.0.requests.lock();
        let unfinished_bytes = requests.unfinished.remove(&self.number).map_or(0, |own| own.bytes);
        requests.unfinished_bytes -= unfinished_bytes;
        requests.whole_bytes -= self.whole_bytes;
    }
}

/// What a client hears whose request is refused.
pub fn refusal() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// A request's body; what came of it counts until this is dropped.
pub struct Entering<B> {
    body: B,
    intake: Intake,
    /// There from when it counts.
    place: Option<Place>,
    bytes: usize,
}

impl<B> Entering<B> {
    /// As [`Intake::untaken`].
    pub fn untaken(&self) -> &Untaken {
        self.intake.untaken()
    }

    /// Counts what has come; ready when it is refused.
    fn poll_refused(&mut self, is_whole: bool, cx: &Context<'_>) -> Poll<()> {
        let place = self.place.get_or_insert_with(|| self.intake.place());
        place.hold(self.bytes);
        if is_whole {
            place.finish();
        }
        place.poll_refused(cx)
    }
}

impl<B> http_body::Body for Entering<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            this.bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        if polled.is_pending() || this.bytes >= LONG_BYTES_MIN || this.place.is_some() {
            let is_whole = match &polled {
                Poll::Pending => false,
                Poll::Ready(None) => true,
                Poll::Ready(Some(_)) => this.body.is_end_stream(),
            };
            if this.poll_refused(is_whole, cx).is_ready() {
                return Poll::Ready(Some(Err(refusal().into())));
            }
        }
        polled.map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    const BYTES: usize = LONG_BYTES_MIN;

    /// With room for five requests of that size, and not for six.
    fn intake() -> Intake {
        Intake::new(3 * BYTES, Untaken::new(0))
    }

    /// A body of which so many bytes come, and then nothing.
    fn half(intake: &Intake, bytes: usize) -> impl http_body::Body<Data = Bytes, Error = StdError> + Unpin + use<> {
        let come = stream::iter([Ok::<_, StdError>(Frame::data(Bytes::from(vec![0; bytes])))]);
        intake.entering(StreamBody::new(come.chain(stream::pending())))
    }

    /// The bytes of the next frame, or the refusal; `None` while there is neither.
    fn next<B>(body: &mut B) -> Option<Result<usize, String>>
    where
        B: http_body::Body<Data = Bytes, Error = StdError> + Unpin,
    {
        let frame = body.frame().now_or_never()?.expect("none of them ends");
        Some(frame.map(|frame| frame.data_ref().map_or(0, Bytes::len)).map_err(|error| error.to_string()))
    }

    #[test]
    fn half_a_request_is_refused_when_others_need_the_room() {
        let intake = intake();
        let [mut first, mut second, mut third] = [(); 3].map(|()| half(&intake, 2 * BYTES));
        for body in [&mut first, &mut second] {
            assert_eq!(next(body), Some(Ok(2 * BYTES)));
            assert_eq!(next(body), None);
        }
        assert_eq!(next(&mut third), Some(Ok(2 * BYTES)));
        assert!(next(&mut first).unwrap().unwrap_err().contains("too many requests"));
        assert_eq!((next(&mut second), next(&mut third)), (None, None));
        drop((first, second, third));
        assert_eq!(intake.bytes(), 0);
    }

    #[tokio::test]
    async fn who_waits_for_the_rest_of_a_request_is_woken_when_it_is_refused() {
        let intake = intake();
        let mut first = half(&intake, 1);
        assert_eq!(next(&mut first), Some(Ok(1)));
        let waiting = tokio::spawn(async move { first.frame().await.unwrap().is_err() });
        tokio::task::yield_now().await;
        let later = intake.place();
        later.hold(6 * BYTES - CALL_BYTES);
        assert!(waiting.await.unwrap());
    }

    #[test]
    fn long_requests_are_refused_while_too_many_wait_for_their_answers_and_short_ones_are_not() {
        let intake = intake();
        let whole = |bytes| intake.entering(Full::new(Bytes::from(vec![0; bytes])));
        let [mut first, mut second] = [(); 2].map(|()| whole(2 * BYTES));
        for body in [&mut first, &mut second] {
            assert_eq!(next(body), Some(Ok(2 * BYTES)));
        }
        assert!(next(&mut whole(2 * BYTES)).unwrap().is_err());
        assert_eq!(next(&mut half(&intake, 1)), Some(Ok(1)));
        let mut short = intake.place();
        short.hold(2);
        short.finish();
        assert!(!short.is_refused());
        drop(first);
        assert_eq!(next(&mut whole(2 * BYTES)), Some(Ok(2 * BYTES)));
    }

    /// Of 64 clients that write 1.5 MB at a time to a member with half a gigabyte, some were refused.
    #[test]
    fn requests_of_one_kind_have_the_room_that_the_others_leave_until_these_need_it() {
        let intake = intake();
        let unfinished = intake.place();
        unfinished.hold(5 * BYTES);
        assert!(!unfinished.is_refused());
        let mut whole = intake.entering(Full::new(Bytes::from(vec![0; 2 * BYTES])));
        assert_eq!(next(&mut whole), Some(Ok(2 * BYTES)));
        assert!(unfinished.is_refused());
    }

    #[test]
    fn a_short_request_that_comes_at_once_is_not_counted() {
        let intake = intake();
        let mut short = intake.entering(Full::new(Bytes::from_static(b"short")));
        assert_eq!(next(&mut short), Some(Ok(5)));
        assert!(short.place.is_none());
    }
}
