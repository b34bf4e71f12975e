//! Limits the memory held by requests, across all connections.
//!
//! A small request that arrives in one piece, as nearly all do, is not tracked. A large or slowly
//! arriving request is charged until its call completes, in one of two classes:
//!
//! - *Partial* requests are still being received. Over the limit, the oldest are rejected. A prompt
//!   client finishes long before it becomes the oldest, and a stalled client cannot block writes.
//! - *Complete* requests are waiting for their response. Over the limit, new large requests are
//!   rejected. Small requests never are.
//!
//! Each class gets the full limit plus whatever the other leaves unused, because a burst of large
//! requests is first all partial and then all complete. Peer traffic has a separate budget that
//! counts only partial messages.
//!
//! Responses have their own limit, [`ResponseBudget`], so that unread responses cannot block writes
//! either. Listeners and the gateway reach it through this budget.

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

/// Approximate memory used by a call while it waits for its request.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// Size from which a request is charged even if it arrives in one piece.
pub(crate) const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// Memory budget for requests. Clones share state.
#[derive(Clone)]
pub struct RequestBudget(Arc<Shared>);

struct Shared {
    /// Limit for each of the two classes.
    bytes_max: usize,
    response_budget: ResponseBudget,
    // Locked briefly, and only for tracked requests.
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    last_id: u64,
    /// Partial requests by ID, and so oldest first.
    partial: BTreeMap<u64, PartialRequest>,
    partial_bytes: usize,
    /// Bytes held by complete requests.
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

/// One request's share of the budget, released on drop.
pub(crate) struct Reservation {
    budget: RequestBudget,
    id: u64,
    signal: Arc<RejectSignal>,
    /// Zero until the request is complete.
    complete_bytes: usize,
}

impl RequestBudget {
    /// Creates a budget of `bytes_max` per class.
    pub fn new(bytes_max: usize, response_budget: ResponseBudget) -> Self {
        Self(Arc::new(Shared { bytes_max, response_budget, requests: Mutex::default() }))
    }

    /// Returns the budget for responses.
    pub(crate) fn response_budget(&self) -> &ResponseBudget {
        &self.0.response_budget
    }

    /// Returns the bytes currently charged.
    pub fn bytes(&self) -> usize {
        let requests = self.0.requests.lock();
        requests.partial_bytes + requests.complete_bytes
    }

    /// Registers a partial request. Nothing is charged until [`Reservation::resize`].
    pub(crate) fn reserve(&self) -> Reservation {
        let signal = Arc::<RejectSignal>::default();
        let mut requests = self.0.requests.lock();
        requests.last_id += 1;
        let id = requests.last_id;
        requests.partial.insert(id, PartialRequest { bytes: 0, signal: signal.clone() });
        Reservation { budget: self.clone(), id, signal, complete_bytes: 0 }
    }

    /// Charges a complete request of `bytes` if it is large.
    ///
    /// # Errors
    /// Fails if it does not fit.
    pub(crate) fn admit(&self, bytes: usize) -> Result<Option<Reservation>, Status> {
        if bytes < LARGE_REQUEST_BYTES {
            return Ok(None);
        }
        let mut reservation = self.reserve();
        reservation.resize(bytes);
        reservation.finish();
        if reservation.is_rejected() { Err(too_many_requests()) } else { Ok(Some(reservation)) }
    }

    /// Wraps a request body so that it is charged if it turns out to be large or slow.
    pub(crate) fn track<B>(&self, body: B) -> BudgetedBody<B> {
        BudgetedBody { body, budget: self.clone(), reservation: None, bytes: 0 }
    }
}

impl Requests {
    /// Returns true if a class holding `bytes` exceeds its limit plus the other class's unused
    /// share.
    fn is_over_limit(&self, bytes: usize, bytes_max: usize) -> bool {
        bytes > bytes_max && self.partial_bytes + self.complete_bytes > bytes_max.saturating_mul(2)
    }

    /// Evicts the oldest partial requests until the rest fit. The caller must fire the returned
    /// signals.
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
    /// Sets the charge to the `bytes` received so far, plus the per-call overhead.
    pub(crate) fn resize(&self, bytes: usize) {
        let rejected = {
            let mut requests = self.budget.0.requests.lock();
            let Some(entry) = requests.partial.get_mut(&self.id) else { return };
            let before = std::mem::replace(&mut entry.bytes, CALL_OVERHEAD_BYTES + bytes);
            requests.partial_bytes = requests.partial_bytes - before + CALL_OVERHEAD_BYTES + bytes;
            requests.evict_oldest(self.budget.0.bytes_max)
        };
        // Wake outside the lock, because a woken task may hold a reservation too.
        for signal in rejected {
            signal.is_set.store(true, Ordering::Release);
            signal.waker.wake();
        }
    }

    /// Marks the request as complete. This is the last point at which it can be rejected; otherwise
    /// its charge stays until drop.
    pub(crate) fn finish(&mut self) {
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

    /// Returns true if the request has been rejected.
    pub(crate) fn is_rejected(&self) -> bool {
        self.signal.is_set.load(Ordering::Acquire)
    }

    /// Polls for the request's rejection.
    pub(crate) fn poll_rejected(&self, cx: &Context<'_>) -> Poll<()> {
        self.signal.waker.register(cx.waker());
        if self.is_rejected() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the request is rejected.
    pub(crate) async fn rejected(&self) {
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

/// Returns the status sent for a rejected request.
pub(crate) fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

/// A request body whose received bytes stay charged until it is dropped.
pub(crate) struct BudgetedBody<B> {
    body: B,
    budget: RequestBudget,
    /// `None` until the request needs tracking.
    reservation: Option<Reservation>,
    bytes: usize,
}

impl<B> BudgetedBody<B> {
    /// Charges the bytes received so far and polls for rejection.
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

    /// Returns a budget that fits five requests of `BYTES`, but not six.
    fn budget() -> RequestBudget {
        RequestBudget::new(3 * BYTES, ResponseBudget::new(0))
    }

    /// Returns a body that yields `bytes` bytes and then stalls.
    fn stalled_body(
        budget: &RequestBudget,
        bytes: usize,
    ) -> impl http_body::Body<Data = Bytes, Error = StdError> + Unpin + use<> {
        let received = stream::iter([Ok::<_, StdError>(Frame::data(Bytes::from(vec![0; bytes])))]);
        budget.track(StreamBody::new(received.chain(stream::pending())))
    }

    /// Polls once. Returns the next frame's length or the error, or `None` if the body is pending.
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

    /// Without borrowing, a 512 MB member would reject some of 64 clients that each write 1.5 MB.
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
