//! What the client of a watch is sent: as tonic would send it, but that a message which many streams get alike, as they do an event
//! of a key that all of them watch, is encoded once.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::Stream;
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::response_body::HEAD_BYTES;
use crate::proto::Record;
use crate::proto::etcdserverpb as pb;
use crate::watch::WatchStream;

/// Messages that wait go out together, until they are so long.
const JOINED_BYTES: usize = 32 << 10;
/// A longer message is not kept for other streams.
const SHARED_BYTES_MAX: usize = 1 << 20;

/// Encodes what all streams of a server send.
#[derive(Default)]
pub struct Encoder {
    /// The last event, and the message that it came to. Whoever would wait for it encodes for himself.
    last: Mutex<Option<(pb::WatchResponse, Bytes)>>,
}

impl Encoder {
    /// The message with gRPC's head.
    ///
    /// # Errors
    /// It is longer than the head can say.
    fn encode(&self, response: pb::WatchResponse) -> Result<Bytes, Status> {
        if response.events.len() != 1 {
            return encode(&response);
        }
        let Some(mut last) = self.last.try_lock() else { return encode(&response) };
        if let Some((known, message)) = &*last
            && is_same(known, &response)
        {
            return Ok(message.clone());
        }
        let message = encode(&response)?;
        let before =
            std::mem::replace(&mut *last, (message.len() <= SHARED_BYTES_MAX).then(|| (response, message.clone())));
        drop(last);
        drop(before);
        Ok(message)
    }
}

fn encode(response: &pb::WatchResponse) -> Result<Bytes, Status> {
    let len = response.encoded_len();
    let head = head(len)?;
    let mut message = BytesMut::with_capacity(HEAD_BYTES + len);
    message.put_slice(&head);
    response.encode_raw(&mut message);
    Ok(message.freeze())
}

/// What stands before a message of so many bytes. The events of one revision are not parted, unless the client asks for fragments: one
/// deletion may be of any length.
fn head(len: usize) -> Result<[u8; HEAD_BYTES], Status> {
    let Ok(bytes) = u32::try_from(len) else {
        return Err(Status::resource_exhausted(format!("events of one revision have {len} bytes: ask for fragments")));
    };
    let [a, b, c, d] = bytes.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Whether both have the same bytes. Records are compared by where they lie, which says so while both are there.
fn is_same(one: &pb::WatchResponse, other: &pb::WatchResponse) -> bool {
    let [(one_event, one), (other_event, other)] = [one, other].map(|response| {
        let pb::WatchResponse {
            header,
            watch_id,
            created,
            canceled,
            compact_revision,
            cancel_reason,
            fragment,
            events,
        } = response;
        (events.first(), (header, watch_id, created, canceled, compact_revision, cancel_reason, fragment, events.len()))
    });
    let lies_there = |one: &Option<Record>, other: &Option<Record>| match (one, other) {
        (Some(one), Some(other)) => std::ptr::eq(one.as_bytes(), other.as_bytes()),
        (one, other) => one.is_none() && other.is_none(),
    };
    let is_same_event = one_event.zip(other_event).is_none_or(|(one, other)| {
        one.r#type == other.r#type && lies_there(&one.kv, &other.kv) && lies_there(&one.prev_kv, &other.prev_kv)
    });
    one == other && is_same_event
}

/// The body of a watch's answer.
pub struct Events<S> {
    stream: WatchStream<S>,
    encoder: Arc<Encoder>,
    /// How the stream has ended; told when all before it is sent.
    ended: Option<Status>,
    is_over: bool,
}

impl<S> Events<S>
where
    S: Stream<Item = Result<pb::WatchRequest, Status>> + Send + Unpin + 'static,
{
    /// Everything that the stream has for its client, and then how it ended.
    pub fn body(stream: WatchStream<S>, encoder: Arc<Encoder>) -> Body {
        Body::new(Self { stream, encoder, ended: None, is_over: false })
    }
}

impl<S> http_body::Body for Events<S>
where
    S: Stream<Item = Result<pb::WatchRequest, Status>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let (mut message, mut joined) = (Bytes::new(), BytesMut::new());
        while self.ended.is_none() && message.len().max(joined.len()) < JOINED_BYTES {
            match Pin::new(&mut self.stream).poll_next(cx) {
                Poll::Ready(Some(Ok(response))) => match self.encoder.encode(response) {
                    Ok(first) if message.is_empty() => message = first,
                    Ok(next) => {
                        if joined.is_empty() {
                            joined.extend_from_slice(&message);
                        }
                        joined.extend_from_slice(&next);
                    }
                    Err(status) => self.ended = Some(status),
                },
                Poll::Ready(Some(Err(status))) => self.ended = Some(status),
                Poll::Ready(None) => self.ended = Some(Status::ok("")),
                Poll::Pending if message.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if !joined.is_empty() {
            message = joined.freeze();
        }
        if !message.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        self.is_over = true;
        Poll::Ready(self.ended.take().map(|status| Ok(Frame::trailers(trailers(&status)))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

/// The trailers of a stream that ends so.
pub fn trailers(status: &Status) -> HeaderMap {
    let (head, _) = status.clone().into_http::<Body>().into_parts();
    let mut trailers = head.headers;
    trailers.remove(http::header::CONTENT_TYPE);
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Put;
    use crate::proto::mvccpb::Event;

    fn response(revision: i64, watch_id: i64, kv: &Record) -> pb::WatchResponse {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        let events = vec![Event { kv: Some(kv.clone()), ..Default::default() }];
        pb::WatchResponse { header, watch_id, events, ..Default::default() }
    }

    #[test]
    fn a_message_that_is_too_long_for_its_head_ends_the_stream_and_not_the_thread() {
        assert_eq!(head(u32::MAX as usize).unwrap(), [0, 255, 255, 255, 255]);
        assert_eq!(head(1 << 32).unwrap_err().code(), tonic::Code::ResourceExhausted);
    }

    #[test]
    fn streams_that_are_told_the_same_share_its_bytes_and_others_get_their_own() {
        let put = Put { key: b"k", value: b"v", create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
        let (record, equal) = (Record::put(put), Record::put(put));
        let encoder = Encoder::default();
        let first = encoder.encode(response(2, 0, &record)).unwrap();
        assert_eq!(first.as_ptr(), encoder.encode(response(2, 0, &record)).unwrap().as_ptr());
        let deleted = |mut response: pb::WatchResponse| {
            response.events[0].r#type = 1;
            response
        };
        let with_previous = |mut response: pb::WatchResponse| {
            response.events[0].prev_kv = Some(equal.clone());
            response
        };
        for other in [
            response(3, 0, &record),
            response(2, 1, &record),
            response(2, 0, &equal),
            deleted(response(2, 0, &record)),
            with_previous(response(2, 0, &record)),
            pb::WatchResponse { fragment: true, ..response(2, 0, &record) },
            pb::WatchResponse { events: Vec::new(), ..response(2, 0, &record) },
        ] {
            encoder.encode(response(2, 0, &record)).unwrap();
            let message = encoder.encode(other.clone()).unwrap();
            assert_ne!(message.as_ptr(), first.as_ptr());
            let (head, body) = message.split_at(HEAD_BYTES);
            assert_eq!(head, [&[0][..], &(body.len() as u32).to_be_bytes()].concat());
            assert_eq!(pb::WatchResponse::decode(body).unwrap(), other);
        }
    }
}
