//! Tracks gRPC message boundaries in a streaming body, without decoding the messages.
//!
//! `services` uses this for the message counters of streaming calls; unary client calls always have
//! one message each way. On the peer port, it also charges partial messages to a budget, because
//! any host can send half a message and stall.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use kelson_base::metrics::GrpcMethod;
use tonic::body::Body;
use tonic::codegen::StdError;

use super::response_body::PREFIX_BYTES;
use crate::api::grpc::limits::request_budget::{RequestBudget, Reservation, too_many_requests};

/// Finds message boundaries in a body that arrives in arbitrary chunks.
#[derive(Default)]
pub(crate) struct MessageCounter {
    /// The next message's prefix, of which `prefix_len` bytes have arrived.
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Length of the current message.
    len: usize,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
}

impl MessageCounter {
    /// Consumes a chunk and returns the number of message prefixes that it completes.
    pub(crate) fn count(&mut self, mut bytes: &[u8]) -> u64 {
        let mut started = 0;
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                return started;
            }
            let (part, tail) = bytes.split_at(bytes.len().min(PREFIX_BYTES - self.prefix_len));
            self.prefix[self.prefix_len..][..part.len()].copy_from_slice(part);
            self.prefix_len += part.len();
            bytes = tail;
            if self.prefix_len == PREFIX_BYTES {
                let [_, len @ ..] = self.prefix;
                (self.len, self.prefix_len) = (u32::from_be_bytes(len) as usize, 0);
                self.remaining = self.len;
                started += 1;
            }
        }
    }

    /// Returns true if the last chunk ended on a message boundary.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.prefix_len == 0 && self.remaining == 0
    }

    /// Returns the bytes received so far of an incomplete message.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.prefix_len + if self.remaining > 0 { self.len - self.remaining } else { 0 }
    }
}

/// Wraps a request body so that its messages are counted in `method`'s metrics.
pub(crate) fn count_received<B>(body: B, method: Arc<GrpcMethod>) -> Body
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let mut counter = MessageCounter::default();
    Body::new(body.map_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            method.received.inc_by(counter.count(data));
        }
        frame
    }))
}

/// A request body on the peer port. It is charged to the budget while it waits for its first
/// message or for the rest of a partial one.
pub(crate) struct PeerBody<B> {
    body: B,
    counter: MessageCounter,
    /// True if data has arrived and ends on a message boundary.
    is_at_boundary: bool,
    budget: RequestBudget,
    /// Set while the body is charged.
    reservation: Option<Reservation>,
}

impl<B> PeerBody<B> {
    /// Wraps `body`, charging it to `budget`.
    pub(crate) fn new(body: B, budget: RequestBudget) -> Self {
        Self { body, counter: MessageCounter::default(), is_at_boundary: false, budget, reservation: None }
    }
}

impl<B> http_body::Body for PeerBody<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref().filter(|data| !data.is_empty())
        {
            this.counter.count(data);
            this.is_at_boundary = this.counter.is_at_boundary();
        }
        if this.is_at_boundary {
            this.reservation = None;
        } else if polled.is_pending() {
            let reservation = this.reservation.get_or_insert_with(|| this.budget.reserve());
            reservation.resize(this.counter.partial_bytes());
            if reservation.poll_rejected(cx).is_ready() {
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
    use http_body_util::StreamBody;

    use super::*;
    use crate::api::grpc::limits::response_budget::ResponseBudget;

    /// Returns a body that yields `message` and then stalls.
    fn stalled_body(
        message: Vec<u8>,
        budget: &RequestBudget,
    ) -> PeerBody<impl http_body::Body<Data = Bytes, Error = StdError> + Unpin + use<>> {
        let frames = stream::iter([Ok::<_, StdError>(Frame::data(Bytes::from(message)))]);
        PeerBody::new(StreamBody::new(frames.chain(stream::pending())), budget.clone())
    }

    /// Polls once. Returns true for a frame, false for an error and `None` if the body is pending.
    fn next(body: &mut (impl http_body::Body<Data = Bytes, Error = StdError> + Unpin)) -> Option<bool> {
        Some(body.frame().now_or_never()?.expect("the body has not ended").is_ok())
    }

    /// Without the budget, each unauthenticated stream could hold 64 MiB.
    #[test]
    fn oldest_partial_message_is_rejected_over_the_limit() {
        const BYTES: usize = 100_000;
        let budget = RequestBudget::new(3 * BYTES / 2, ResponseBudget::new(0));
        let message = [&[0][..], &(BYTES as u32).to_be_bytes(), &vec![1; BYTES]].concat();
        let mut complete = stalled_body(message.clone(), &budget);
        assert_eq!([next(&mut complete), next(&mut complete)], [Some(true), None]);
        assert_eq!(budget.bytes(), 0);
        let mut halves = [(); 3].map(|()| stalled_body(message[..BYTES].to_vec(), &budget));
        assert_eq!(halves.each_mut().map(next), [Some(true); 3]);
        assert_eq!(halves.each_mut().map(next), [None; 3]);
        assert_eq!(halves.each_mut().map(next), [Some(false), None, None]);
        assert_eq!(next(&mut complete), None);
        drop(halves);
        assert_eq!(budget.bytes(), 0);
    }

    #[test]
    fn messages_are_counted_across_chunk_boundaries() {
        let message = |len: usize| [&[0][..], &(len as u32).to_be_bytes(), &vec![1; len]].concat();
        let body = [message(0), message(3), message(0), message(300)].concat();
        for chunk_bytes in 1..=body.len() {
            let mut counter = MessageCounter::default();
            let started: u64 = body.chunks(chunk_bytes).map(|chunk| counter.count(chunk)).sum();
            assert_eq!(started, 4, "chunks of {chunk_bytes} bytes");
        }
        let mut counter = MessageCounter::default();
        assert_eq!([&body[..4], &body[4..6], &body[6..]].map(|chunk| counter.count(chunk)), [0, 1, 3]);
        assert_eq!(counter.partial_bytes(), 0);
        let mut feed = |chunk| (counter.count(chunk), counter.partial_bytes());
        assert_eq!([feed(&body[..3]), feed(&body[3..12])], [(0, 3), (2, 2)]);
    }
}
