//! How many messages a stream's body has, found by their heads: `services` counts them as they pass. Unary calls of clients have one each
//! way and do without this.
//!
//! At the peers' port it is also seen by this what has come of messages that are not whole. Anybody can send the half of one there.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::codegen::StdError;

use super::response_body::HEAD_BYTES;
use crate::api::grpc::limits::request_budget::{Intake, Place, refusal};
use crate::api::grpc::limits::response_budget::Untaken;
use crate::metrics::GrpcMethod;

/// Where a body is that comes in pieces of any length.
#[derive(Default)]
pub struct Tally {
    /// What has come of the next head.
    head: [u8; HEAD_BYTES],
    head_len: usize,
    /// The length of the present message.
    len: usize,
    /// Bytes of it that are still to come.
    rest: usize,
}

impl Tally {
    /// How many messages begin in the next piece; one whose head is cut begins with the head's last byte.
    pub fn count(&mut self, mut bytes: &[u8]) -> u64 {
        let mut begun = 0;
        loop {
            let passed = self.rest.min(bytes.len());
            self.rest -= passed;
            bytes = &bytes[passed..];
            if bytes.is_empty() {
                return begun;
            }
            let (part, behind) = bytes.split_at(bytes.len().min(HEAD_BYTES - self.head_len));
            self.head[self.head_len..][..part.len()].copy_from_slice(part);
            self.head_len += part.len();
            bytes = behind;
            if self.head_len == HEAD_BYTES {
                let [_, len @ ..] = self.head;
                (self.len, self.head_len) = (u32::from_be_bytes(len) as usize, 0);
                self.rest = self.len;
                begun += 1;
            }
        }
    }

    /// Whether no message is cut where the last piece ended.
    pub fn is_whole(&self) -> bool {
        self.head_len == 0 && self.rest == 0
    }

    /// Bytes that have come of a message that is not whole yet.
    pub fn unfinished_bytes(&self) -> usize {
        self.head_len + if self.rest > 0 { self.len - self.rest } else { 0 }
    }
}

/// A request's body, whose messages are counted as received by `method`.
pub fn received<B>(body: B, method: Arc<GrpcMethod>) -> Body
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let mut tally = Tally::default();
    Body::new(body.map_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            method.received.inc_by(tally.count(data));
        }
        frame
    }))
}

/// The body of a request at the peers' port. While the rest of a message is waited for, or the first one, it counts with all others for
/// which that is so.
pub struct Incomplete<B> {
    body: B,
    tally: Tally,
    /// Something has come, and it ends with a message.
    is_whole: bool,
    intake: Intake,
    /// There while it counts.
    place: Option<Place>,
}

impl<B> Incomplete<B> {
    /// `intake` has the sum.
    pub fn new(body: B, intake: Intake) -> Self {
        Self { body, tally: Tally::default(), is_whole: false, intake, place: None }
    }

    /// As [`Intake::untaken`].
    pub fn untaken(&self) -> &Untaken {
        self.intake.untaken()
    }
}

impl<B> http_body::Body for Incomplete<B>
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
            this.tally.count(data);
            this.is_whole = this.tally.is_whole();
        }
        if this.is_whole {
            this.place = None;
        } else if polled.is_pending() {
            let place = this.place.get_or_insert_with(|| this.intake.place());
            place.hold(this.tally.unfinished_bytes());
            if place.poll_refused(cx).is_ready() {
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
    use http_body_util::StreamBody;

    use super::*;

    /// A request of which this much comes, and then nothing.
    fn begun(
        message: Vec<u8>,
        intake: &Intake,
    ) -> Incomplete<impl http_body::Body<Data = Bytes, Error = StdError> + Unpin + use<>> {
        let come = stream::iter([Ok::<_, StdError>(Frame::data(Bytes::from(message)))]);
        Incomplete::new(StreamBody::new(come.chain(stream::pending())), intake.clone())
    }

    /// Whether its next frame is one; `None` while there is none.
    fn next(body: &mut (impl http_body::Body<Data = Bytes, Error = StdError> + Unpin)) -> Option<bool> {
        Some(body.frame().now_or_never()?.expect("none of them ends").is_ok())
    }

    /// Each held up to 64 MiB at the peers' port, whoever had sent it.
    #[test]
    fn half_a_message_is_refused_when_others_need_the_room() {
        const BYTES: usize = 100_000;
        let intake = Intake::new(3 * BYTES / 2, Untaken::new(0));
        let message = [&[0][..], &(BYTES as u32).to_be_bytes(), &vec![1; BYTES]].concat();
        let mut whole = begun(message.clone(), &intake);
        assert_eq!([next(&mut whole), next(&mut whole)], [Some(true), None]);
        assert_eq!(intake.bytes(), 0);
        let mut halves = [(); 3].map(|()| begun(message[..BYTES].to_vec(), &intake));
        assert_eq!(halves.each_mut().map(next), [Some(true); 3]);
        assert_eq!(halves.each_mut().map(next), [None; 3]);
        assert_eq!(halves.each_mut().map(next), [Some(false), None, None]);
        assert_eq!(next(&mut whole), None);
        drop(halves);
        assert_eq!(intake.bytes(), 0);
    }

    #[test]
    fn messages_are_counted_in_whatever_pieces_they_come() {
        let message = |len: usize| [&[0][..], &(len as u32).to_be_bytes(), &vec![1; len]].concat();
        let body = [message(0), message(3), message(0), message(300)].concat();
        for piece_bytes in 1..=body.len() {
            let mut tally = Tally::default();
            let begun: u64 = body.chunks(piece_bytes).map(|piece| tally.count(piece)).sum();
            assert_eq!(begun, 4, "in pieces of {piece_bytes} bytes");
        }
        let mut tally = Tally::default();
        assert_eq!([&body[..4], &body[4..6], &body[6..]].map(|piece| tally.count(piece)), [0, 1, 3]);
        assert_eq!(tally.unfinished_bytes(), 0);
        let mut unfinished = |piece| (tally.count(piece), tally.unfinished_bytes());
        assert_eq!([unfinished(&body[..3]), unfinished(&body[3..12])], [(0, 3), (2, 2)]);
    }
}
