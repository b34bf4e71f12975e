//! Answers of unary calls, encoded as the network takes them.
//!
//! A small answer is one buffer. A large one, a list of a hundred thousand keys, holds the records as the store has them and
//! encodes [`FRAME_BYTES`] at a time, when HTTP/2 asks for more: a client that does not read costs no copy of its answer,
//! and nobody waits while all of it is written. The bytes are the same.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::vec;

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use prost::Message;
use tonic::Status;

use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::grpc::limits::response_budget::{Charge, ResponseBudget};
use crate::api::grpc::limits::slow_client::{Reclaimable, SLOW_CLIENT_TIMEOUT};
use crate::base::blocking;
use crate::base::mmap;
use crate::proto::txn::{self, len_with_header, put_field_header};
use crate::proto::{Record, etcdserverpb as pb, peer};
use pb::response_op::Response as Op;

/// Before each message: whether it is compressed, and its length.
pub const PREFIX_BYTES: usize = 5;
/// An answer up to this size is encoded at once, and so much of a larger one.
const FRAME_BYTES: usize = 64 << 10;
/// A record of this size is sent as it lies in the store, without a copy.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;
/// More records than this are let go by a helper thread: the last reference to each may be here.
const INLINE_DROP_RECORDS_MAX: usize = 10_000;

/// A message that may be long, and how it is taken apart.
pub trait UnaryResponse: Message + Sized {
    /// Adds its encoding to the pieces.
    fn append_to(self, segments: &mut Segments) {
        segments.push_message(&self);
    }

    /// How many operations were asked for, and how many keys the answer is about, as etcd's log counts them.
    fn counts(&self) -> (i64, i64);
}

impl UnaryResponse for pb::PutResponse {
    fn counts(&self) -> (i64, i64) {
        (1, 0)
    }
}

impl UnaryResponse for pb::RangeResponse {
    fn append_to(mut self, segments: &mut Segments) {
        let kvs = std::mem::take(&mut self.kvs);
        segments.push_message(&Self { header: self.header.take(), ..Self::default() });
        segments.push_records(2, kvs);
        segments.push_message(&self);
    }

    fn counts(&self) -> (i64, i64) {
        (0, self.count)
    }
}

impl UnaryResponse for pb::DeleteRangeResponse {
    fn append_to(mut self, segments: &mut Segments) {
        let prev_kvs = std::mem::take(&mut self.prev_kvs);
        segments.push_message(&self);
        segments.push_records(3, prev_kvs);
    }

    fn counts(&self) -> (i64, i64) {
        (0, self.deleted)
    }
}

impl UnaryResponse for pb::TxnResponse {
    fn append_to(self, segments: &mut Segments) {
        let mut lengths = txn::nested_lengths(&self);
        append_txn(self, &mut lengths, segments);
    }

    fn counts(&self) -> (i64, i64) {
        (self.responses.len() as i64, 0)
    }
}

/// Adds a transaction's answer; `lengths` are those of the answers within it.
fn append_txn(mut response: pb::TxnResponse, lengths: &mut vec::IntoIter<usize>, segments: &mut Segments) {
    let responses = std::mem::take(&mut response.responses);
    segments.push_message(&response);
    for op in responses {
        match op.response {
            Some(Op::ResponseRange(range)) => {
                segments.push_op_prefix(1, range.encoded_len());
                range.append_to(segments);
            }
            Some(Op::ResponseDeleteRange(deleted)) => {
                segments.push_op_prefix(3, deleted.encoded_len());
                deleted.append_to(segments);
            }
            Some(Op::ResponseTxn(nested)) => {
                segments.push_op_prefix(4, lengths.next().expect("every nested transaction has a length"));
                append_txn(nested, lengths, segments);
            }
            Some(Op::ResponsePut(_)) | None => {
                put_field_header(3, op.encoded_len(), segments.tail_buffer());
                segments.push_message(&op);
            }
        }
    }
}

macro_rules! impl_for_peer_responses {
    ($($response:ident)*) => {
        $(impl UnaryResponse for peer::$response {
            fn counts(&self) -> (i64, i64) {
                (0, 0)
            }
        })*
    };
}

impl_for_peer_responses! { ProposeResponse ReadIndexResponse ConfirmResponse RenewResponse }

/// A message in the order of its bytes.
#[derive(Debug, Default)]
pub struct Segments(VecDeque<Segment>);

#[derive(Debug)]
enum Segment {
    Encoded(BytesMut),
    /// One record, without its key and length.
    Record(Record),
    /// A repeated field of this number.
    Records(u32, vec::IntoIter<Record>),
}

struct RecordBytes(Record);

impl AsRef<[u8]> for RecordBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl Segments {
    fn tail_buffer(&mut self) -> &mut BytesMut {
        if !matches!(self.0.back(), Some(Segment::Encoded(_))) {
            self.0.push_back(Segment::Encoded(BytesMut::new()));
        }
        match self.0.back_mut() {
            Some(Segment::Encoded(bytes)) => bytes,
            _ => unreachable!("the last segment is a buffer"),
        }
    }

    fn push_message(&mut self, message: &impl Message) {
        let out = self.tail_buffer();
        out.reserve(message.encoded_len());
        message.encode_raw(out);
    }

    /// The heads of one operation's answer in a transaction's, of which this field follows.
    fn push_op_prefix(&mut self, field: u32, len: usize) {
        put_field_header(3, len_with_header(len), self.tail_buffer());
        put_field_header(field, len, self.tail_buffer());
    }

    fn push_records(&mut self, field: u32, records: Vec<Record>) {
        if !records.is_empty() {
            self.0.push_back(Segment::Records(field, records.into_iter()));
        }
    }

    /// The next bytes, about [`FRAME_BYTES`] or one large record; `None` at the end.
    fn next_frame(&mut self) -> Option<Bytes> {
        let mut frame = BytesMut::new();
        while frame.len() < FRAME_BYTES {
            match self.0.pop_front() {
                Some(Segment::Encoded(bytes)) if frame.is_empty() => frame = bytes,
                Some(Segment::Encoded(bytes)) => frame.extend_from_slice(&bytes),
                // Until a client has taken it, its pages may have gone and come from the disk again, which nobody would compare.
                Some(Segment::Record(record)) if mmap::is_oversubscribed() => {
                    frame.extend_from_slice(record.as_bytes())
                }
                Some(Segment::Record(record)) if frame.is_empty() => {
                    return Some(Bytes::from_owner(RecordBytes(record)));
                }
                Some(segment @ Segment::Record(_)) => {
                    self.0.push_front(segment);
                    break;
                }
                Some(Segment::Records(field, mut records)) => {
                    frame.reserve(FRAME_BYTES - frame.len());
                    let large = fill_frame(&mut frame, field, &mut records);
                    let has_more = records.len() > 0;
                    if has_more {
                        self.0.push_front(Segment::Records(field, records));
                    }
                    if let Some(record) = large {
                        self.0.push_front(Segment::Record(record));
                    } else if has_more {
                        break;
                    }
                }
                None => break,
            }
        }
        (!frame.is_empty()).then(|| frame.freeze())
    }
}

/// Encodes records until the next does not fit into the frame, which would be copied if it grew, or one is too large to be copied: its head
/// is written, it is given back.
fn fill_frame(frame: &mut BytesMut, field: u32, records: &mut vec::IntoIter<Record>) -> Option<Record> {
    let fits = |frame: &BytesMut, record: &Record| {
        let copied = if record.size() >= ZERO_COPY_BYTES_MIN { 0 } else { record.size() };
        frame.len() + len_with_header(record.size()) - record.size() + copied <= FRAME_BYTES
    };
    while fits(frame, records.as_slice().first()?) {
        let record = records.next()?;
        put_field_header(field, record.size(), frame);
        if record.size() >= ZERO_COPY_BYTES_MIN {
            return Some(record);
        }
        frame.extend_from_slice(record.as_bytes());
    }
    None
}

impl Segments {
    /// Records that are not encoded yet.
    fn records_left(&self) -> usize {
        self.0.iter().map(|segment| if let Segment::Records(_, records) = segment { records.len() } else { 0 }).sum()
    }
}

impl Drop for Segments {
    fn drop(&mut self) {
        if self.records_left() > INLINE_DROP_RECORDS_MAX {
            blocking::drop_later(std::mem::take(&mut self.0));
        }
    }
}

/// The body of an answer: its message, and the trailers behind it.
pub struct UnaryBody {
    small: Option<Bytes>,
    /// What follows, of a long answer, and what it holds of the memory for all of them.
    large: Option<Reclaimable<(Segments, Charge)>>,
    is_finished: bool,
}

impl UnaryBody {
    /// Of an answer that went well.
    ///
    /// # Errors
    /// When it is longer than gRPC can say.
    pub fn new(response: impl UnaryResponse, response_budget: &ResponseBudget) -> Result<Self, Status> {
        let len = response.encoded_len();
        let Ok(len_field) = u32::try_from(len) else {
            return Err(Status::resource_exhausted(format!(
                "response of {len} bytes exceeds the maximum gRPC message size"
            )));
        };
        let is_small = len <= FRAME_BYTES;
        let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + if is_small { len } else { 0 });
        buffer.put_u8(0);
        buffer.put_u32(len_field);
        if is_small {
            response.encode_raw(&mut buffer);
            return Ok(Self { small: Some(buffer.freeze()), large: None, is_finished: false });
        }
        let mut segments = Segments(VecDeque::from([Segment::Encoded(buffer)]));
        response.append_to(&mut segments);
        let charge = response_budget.charge(segments.records_left() * size_of::<Record>());
        let response_budget = response_budget.clone();
        let is_contended = move || response_budget.is_full();
        Ok(Self {
            small: None,
            large: Some(Reclaimable::new((segments, charge), SLOW_CLIENT_TIMEOUT, is_contended)),
            is_finished: false,
        })
    }

    /// The next part of the message; `None` at its end.
    fn next_chunk(&mut self) -> Option<Result<Bytes, Status>> {
        if let Some(message) = self.small.take() {
            return Some(Ok(message));
        }
        let next = self.large.as_ref()?.consume(|(segments, _)| {
            let frame = segments.next_frame();
            let bytes = frame.as_ref().map_or(0, Bytes::len) as u64;
            (frame, bytes)
        });
        match next {
            Some(frame) => frame.map(Ok),
            None => Some(Err(Status::aborted("etcdserver: response aborted because the client read too slowly"))),
        }
    }
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(part) = self.next_chunk() {
            return Poll::Ready(Some(part.map(Frame::data)));
        }
        if std::mem::replace(&mut self.is_finished, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::proto::Put;

    fn range(count: usize, value_bytes: usize) -> pb::RangeResponse {
        let record = |n: usize| {
            let (key, value) = (format!("key-{n}"), vec![b'v'; value_bytes]);
            Record::put(Put {
                key: key.as_bytes(),
                value: &value,
                create_revision: 1,
                mod_revision: 2,
                version: 3,
                lease: 0,
            })
        };
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        pb::RangeResponse { header, kvs: (0..count).map(record).collect(), more: true, count: count as i64 }
    }

    /// Sizes of the frames, once all of them together are the message.
    async fn frame_sizes(response: impl UnaryResponse + Clone) -> Vec<usize> {
        let expected = response.encode_to_vec();
        let mut body = UnaryBody::new(response, &ResponseBudget::new(0)).unwrap();
        let (mut bytes, mut sizes) = (Vec::new(), Vec::new());
        while let Some(frame) = body.frame().await {
            match frame.unwrap().into_data() {
                Ok(data) => {
                    sizes.push(data.len());
                    bytes.extend_from_slice(&data);
                }
                Err(frame) => assert_eq!(frame.into_trailers().unwrap()["grpc-status"], "0"),
            }
        }
        assert_eq!(bytes[..PREFIX_BYTES], [&[0][..], &(expected.len() as u32).to_be_bytes()].concat());
        assert!(bytes[PREFIX_BYTES..] == expected, "{} bytes, expected {}", bytes.len() - PREFIX_BYTES, expected.len());
        sizes
    }

    #[tokio::test]
    async fn large_response_is_encoded_incrementally() {
        assert_eq!(frame_sizes(range(3, 10)).await.len(), 1);
        let sizes = frame_sizes(range(10_000, 100)).await;
        assert!(sizes.len() > 10 && sizes.iter().all(|&size| size <= FRAME_BYTES), "{sizes:?}");
        let sizes = frame_sizes(range(5, 1 << 20)).await;
        assert!(sizes.iter().filter(|&&size| size > 1 << 20).count() == 5, "a large record is not copied: {sizes:?}");
    }

    #[tokio::test]
    async fn nested_txn_response_is_encoded_incrementally() {
        let op = |response| pb::ResponseOp { response: Some(response) };
        let deleted = pb::DeleteRangeResponse { header: None, deleted: 2, prev_kvs: range(700, 200).kvs };
        let nested = pb::TxnResponse {
            header: Some(pb::ResponseHeader::default()),
            succeeded: false,
            responses: vec![op(Op::ResponseRange(range(1_000, 300))), pb::ResponseOp { response: None }],
        };
        let txn = pb::TxnResponse {
            header: None,
            succeeded: true,
            responses: vec![
                op(Op::ResponsePut(pb::PutResponse { header: None, prev_kv: Some(Record::tombstone(b"k", 1)) })),
                op(Op::ResponseTxn(nested)),
                op(Op::ResponseDeleteRange(deleted)),
                op(Op::ResponseRange(range(2, 1 << 17))),
                op(Op::ResponseRange(pb::RangeResponse::default())),
            ],
        };
        assert!(frame_sizes(txn).await.len() > 5);
    }
}
