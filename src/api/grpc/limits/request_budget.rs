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

use super::response_budget::ResponseBudget;

/// What a call takes besides its request while it waits for that, about.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// A request that comes at once is counted from so many bytes on.
pub const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// The sum over all connections. Clones are the same.
#[derive(Clone)]
pub struct RequestBudget(Arc<Shared>);

struct Shared {
    /// For requests that are not whole, and as much for the others.
    bytes_max: usize,
    response_budget: ResponseBudget,
    // Guards what is held. Locked for a moment, and only for requests that count.
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    last_id: u64,
    /// Those that are not whole yet, in the order in which they began, and what they hold.
    partial: BTreeMap<u64, PartialRequest>,
    partial_bytes: usize,
    /// What the others hold.
    complete_bytes: usize,
}

struct PartialRequest {
    bytes: usize,
    signal: Arc<RejectSignal>,
}

#[derive(Default)]
struct RejectSignal {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

/// What a request holds of the sum, until this is dropped.
pub struct Reservation {
    budget: RequestBudget,
    id: u64,
    signal: Arc<RejectSignal>,
    /// Nothing until the request is whole.
    complete_bytes: usize,
}

impl RequestBudget {
    /// Nothing yet, and a limit; with the sum of what answers hold.
    pub fn new(bytes_max: usize, response_budget: ResponseBudget) -> Self {
        Self(Arc::new(Shared { bytes_max, response_budget, requests: Mutex::default() }))
    }

    /// What answers hold.
    pub fn response_budget(&self) -> &ResponseBudget {
        &self.0.response_budget
    }

    /// The sum.
    pub fn bytes(&self) -> usize {
        let requests = self.0.requests.lock();
        requests.partial_bytes + requests.complete_bytes
    }

    /// For a request that has begun. It holds nothing until [`Place::hold`].
    pub fn reserve(&self) -> Reservation {
        let signal = Arc::<RejectSignal>::default();
        let mut requests = self.0.requests.lock();
        requests.last_id += 1;
        let id = requests.last_id;
        requests.partial.insert(id, PartialRequest { bytes: 0, signal: signal.clone() });
        Reservation { budget: self.clone(), id, signal, complete_bytes: 0 }
    }

    /// The body of a client's request, which is counted if need be.
    pub fn track<B>(&self, body: B) -> BudgetedBody<B> {
        BudgetedBody { body, budget: self.clone(), reservation: None, bytes: 0 }
    }
}

impl Requests {
    /// Whether one of the two kinds, with so many bytes, has more than is its own and what the other one leaves.
    fn is_over_limit(&self, bytes: usize, bytes_max: usize) -> bool {
        bytes > bytes_max && self.partial_bytes + self.complete_bytes > bytes_max.saturating_mul(2)
    }

    /// Lets go of the oldest until the rest is not too much.
    fn evict_oldest(&mut self, bytes_max: usize) -> Vec<Arc<RejectSignal>> {
        let mut rejected = Vec::new();
        while self.is_over_limit(self.partial_bytes, bytes_max)
            && let Some((_, oldest)) = self.partial.pop_first()
        {
            self.partial_bytes -= oldest.bytes;
            rejected.push(oldest.signal);
        }
        rejected
    }
}

impl Reservation {
    /// Says how many bytes there are of the request by now; its call takes some more.
    pub fn resize(&self, bytes: usize) {
        let rejected = {
            let mut requests = self.budget.0.requests.lock();
            let Some(entry) = requests.partial.get_mut(&self.id) else { return };
            let before = std::mem::replace(&mut entry.bytes, CALL_OVERHEAD_BYTES + bytes);
            requests.partial_bytes = requests.partial_bytes - before + CALL_OVERHEAD_BYTES + bytes;
            requests.evict_oldest(self.budget.0.bytes_max)
        };
        // Not under the lock: whoever is woken may have a place, too.
        for signal in rejected {
            signal.is_set.store(true, Ordering::Release);
            signal.waker.wake();
        }
    }

    /// All of the request has come. If it is not refused by now, it is not any more, and holds what it holds.
    pub fn finish(&mut self) {
        let mut requests = self.budget.0.requests.lock();
        let Some(entry) = requests.partial.remove(&self.id) else { return };
        let is_over_limit = requests.is_over_limit(requests.complete_bytes + entry.bytes, self.budget.0.bytes_max);
        requests.partial_bytes -= entry.bytes;
        if entry.bytes >= LARGE_REQUEST_BYTES && is_over_limit {
            return self.signal.is_set.store(true, Ordering::Release);
        }
        requests.complete_bytes += entry.bytes;
        self.complete_bytes = entry.bytes;
    }

    /// Whether the request is refused.
    pub fn is_rejected(&self) -> bool {
        self.signal.is_set.load(Ordering::Acquire)
    }

    /// Ready when the request is refused.
    pub fn poll_rejected(&self, cx: &Context<'_>) -> Poll<()> {
        self.signal.waker.register(cx.waker());
        if self.is_rejected() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns when the request is refused.
    pub async fn rejected(&self) {
        poll_fn(|cx| self.poll_rejected(cx)).await;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut requests = self.budget.0.requests.lock();
        let partial_bytes = requests.partial.remove(&self.id).map_or(0, |entry| entry.bytes);
        requests.partial_bytes -= partial_bytes;
        requests.complete_bytes -= self.complete_bytes;
    }
}

/// What a client hears whose request is refused.
pub fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// A request's body; what came of it counts until this is dropped.
pub struct BudgetedBody<B> {
    body: B,
    budget: RequestBudget,
    /// There from when it counts.
    reservation: Option<Reservation>,
    bytes: usize,
}

impl<B> BudgetedBody<B> {
    /// As [`Intake::untaken`].
    pub fn response_budget(&self) -> &ResponseBudget {
        self.budget.response_budget()
    }

    /// Counts what has come; ready when it is refused.
    fn poll_rejected(&mut self, is_complete: bool, cx: &Context<'_>) -> Poll<()> {
        let reservation = self.reservation.get_or_insert_with(|| self.budget.reserve());
        reservation.resize(self.bytes);
        if is_complete {
            reservation.finish();
        }
        reservation.poll_rejected(cx)
    }
}

impl<B> http_body::Body for BudgetedBody<B>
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
        if polled.is_pending() || this.bytes >= LARGE_REQUEST_BYTES || this.reservation.is_some() {
            let is_complete = match &polled {
                Poll::Pending => false,
                Poll::Ready(None) => true,
                Poll::Ready(Some(_)) => this.body.is_end_stream(),
            };
            if this.poll_rejected(is_complete, cx).is_ready() {
                return Poll::Ready(Some(Err(too_many_requests().into())));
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

    const BYTES: usize = LARGE_REQUEST_BYTES;

    /// With room for five requests of that size, and not for six.
    fn budget() -> RequestBudget {
        RequestBudget::new(3 * BYTES, ResponseBudget::new(0))
    }

    /// A body of which so many bytes come, and then nothing.
    fn stalled_body(
        budget: &RequestBudget,
        bytes: usize,
    ) -> impl http_body::Body<Data = Bytes, Error = StdError> + Unpin + use<> {
        let received = stream::iter([Ok::<_, StdError>(Frame::data(Bytes::from(vec![0; bytes])))]);
        budget.track(StreamBody::new(received.chain(stream::pending())))
    }

    /// The bytes of the next frame, or the refusal; `None` while there is neither.
    fn next<B>(body: &mut B) -> Option<Result<usize, String>>
    where
        B: http_body::Body<Data = Bytes, Error = StdError> + Unpin,
    {
        let frame = body.frame().now_or_never()?.expect("the body has not ended");
        Some(frame.map(|frame| frame.data_ref().map_or(0, Bytes::len)).map_err(|error| error.to_string()))
    }

    #[test]
    fn oldest_partial_request_is_rejected_over_the_limit() {
        let budget = budget();
        let [mut first, mut second, mut third] = [(); 3].map(|()| stalled_body(&budget, 2 * BYTES));
        for body in [&mut first, &mut second] {
            assert_eq!(next(body), Some(Ok(2 * BYTES)));
            assert_eq!(next(body), None);
        }
        assert_eq!(next(&mut third), Some(Ok(2 * BYTES)));
        assert!(next(&mut first).unwrap().unwrap_err().contains("too many requests"));
        assert_eq!((next(&mut second), next(&mut third)), (None, None));
        drop((first, second, third));
        assert_eq!(budget.bytes(), 0);
    }

    #[tokio::test]
    async fn rejection_wakes_the_pending_reader() {
        let budget = budget();
        let mut first = stalled_body(&budget, 1);
        assert_eq!(next(&mut first), Some(Ok(1)));
        let waiting = tokio::spawn(async move { first.frame().await.unwrap().is_err() });
        tokio::task::yield_now().await;
        let later = budget.reserve();
        later.resize(6 * BYTES - CALL_OVERHEAD_BYTES);
        assert!(waiting.await.unwrap());
    }

    #[test]
    fn only_large_complete_requests_are_rejected_over_the_limit() {
        let budget = budget();
        let complete = |bytes| budget.track(Full::new(Bytes::from(vec![0; bytes])));
        let [mut first, mut second] = [(); 2].map(|()| complete(2 * BYTES));
        for body in [&mut first, &mut second] {
            assert_eq!(next(body), Some(Ok(2 * BYTES)));
        }
        assert!(next(&mut complete(2 * BYTES)).unwrap().is_err());
        assert_eq!(next(&mut stalled_body(&budget, 1)), Some(Ok(1)));
        let mut small = budget.reserve();
        small.resize(2);
        small.finish();
        assert!(!small.is_rejected());
        drop(first);
        assert_eq!(next(&mut complete(2 * BYTES)), Some(Ok(2 * BYTES)));
    }

    /// Of 64 clients that write 1.5 MB at a time to a member with half a gigabyte, some were refused.
    #[test]
    fn class_borrows_unused_capacity_until_it_is_needed() {
        let budget = budget();
        let partial = budget.reserve();
        partial.resize(5 * BYTES);
        assert!(!partial.is_rejected());
        let mut complete = budget.track(Full::new(Bytes::from(vec![0; 2 * BYTES])));
        assert_eq!(next(&mut complete), Some(Ok(2 * BYTES)));
        assert!(partial.is_rejected());
    }

    #[test]
    fn small_complete_request_is_not_tracked() {
        let budget = budget();
        let mut small = budget.track(Full::new(Bytes::from_static(b"short")));
        assert_eq!(next(&mut small), Some(Ok(5)));
        assert!(small.reservation.is_none());
    }
}
