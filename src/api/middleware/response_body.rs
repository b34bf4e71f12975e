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
use crate::api::grpc::limits::response_budget::{Charge, Untaken};
use crate::api::grpc::limits::slow_client::{Lent, PATIENCE};
use crate::base::blocking;
use crate::base::mmap;
use crate::proto::txn::{self, put_head, with_head};
use crate::proto::{Record, etcdserverpb as pb, peer};
use pb::response_op::Response as Op;

/// Before each message: whether it is compressed, and its length.
pub const HEAD_BYTES: usize = 5;
/// An answer up to this size is encoded at once, and so much of a larger one.
const FRAME_BYTES: usize = 64 << 10;
/// A record of this size is sent as it lies in the store, without a copy.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// More records than this are let go by a helper thread: the last reference to each may be here.
const RECORDS_DROPPED_MAX: usize = 10_000;

/// A message that may be long, and how it is taken apart.
pub trait Answer: Message + Sized {
    /// Adds its encoding to the pieces.
    fn lay_out(self, pieces: &mut Pieces) {
        pieces.message(&self);
    }

    /// How many operations were asked for, and how many keys the answer is about, as etcd's log counts them.
    fn counts(&self) -> (i64, i64);
}

impl Answer for pb::PutResponse {
    fn counts(&self) -> (i64, i64) {
        (1, 0)
    }
}

impl Answer for pb::RangeResponse {
    fn lay_out(mut self, pieces: &mut Pieces) {
        let kvs = std::mem::take(&mut self.kvs);
        pieces.message(&Self { header: self.header.take(), ..Self::default() });
        pieces.records(2, kvs);
        pieces.message(&self);
    }

    fn counts(&self) -> (i64, i64) {
        (0, self.count)
    }
}

impl Answer for pb::DeleteRangeResponse {
    fn lay_out(mut self, pieces: &mut Pieces) {
        let prev_kvs = std::mem::take(&mut self.prev_kvs);
        pieces.message(&self);
        pieces.records(3, prev_kvs);
    }

    fn counts(&self) -> (i64, i64) {
        (0, self.deleted)
    }
}

impl Answer for pb::TxnResponse {
    fn lay_out(self, pieces: &mut Pieces) {
        let mut lengths = txn::lengths(&self);
        lay_out_txn(self, &mut lengths, pieces);
    }

    fn counts(&self) -> (i64, i64) {
        (self.responses.len() as i64, 0)
    }
}

/// Adds a transaction's answer; `lengths` are those of the answers within it.
fn lay_out_txn(mut answer: pb::TxnResponse, lengths: &mut vec::IntoIter<usize>, pieces: &mut Pieces) {
    let responses = std::mem::take(&mut answer.responses);
    pieces.message(&answer);
    for op in responses {
        match op.response {
            Some(Op::ResponseRange(range)) => {
                pieces.operation(1, range.encoded_len());
                range.lay_out(pieces);
            }
            Some(Op::ResponseDeleteRange(deleted)) => {
                pieces.operation(3, deleted.encoded_len());
                deleted.lay_out(pieces);
            }
            Some(Op::ResponseTxn(within)) => {
                pieces.operation(4, lengths.next().expect("each of them was measured"));
                lay_out_txn(within, lengths, pieces);
            }
            Some(Op::ResponsePut(_)) | None => {
                put_head(3, op.encoded_len(), pieces.encoded());
                pieces.message(&op);
            }
        }
    }
}

macro_rules! of_members {
    ($($answer:ident)*) => {
        $(impl Answer for peer::$answer {
            fn counts(&self) -> (i64, i64) {
                (0, 0)
            }
        })*
    };
}

of_members! { ProposeResponse ReadIndexResponse ConfirmResponse RenewResponse }

/// A message in the order of its bytes.
#[derive(Debug, Default)]
pub struct Pieces(VecDeque<Piece>);

#[derive(Debug)]
enum Piece {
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

impl Pieces {
    fn encoded(&mut self) -> &mut BytesMut {
        if !matches!(self.0.back(), Some(Piece::Encoded(_))) {
            self.0.push_back(Piece::Encoded(BytesMut::new()));
        }
        match self.0.back_mut() {
            Some(Piece::Encoded(bytes)) => bytes,
            _ => unreachable!("it was added just now"),
        }
    }

    fn message(&mut self, message: &impl Message) {
        let out = self.encoded();
        out.reserve(message.encoded_len());
        message.encode_raw(out);
    }

    /// The heads of one operation's answer in a transaction's, of which this field follows.
    fn operation(&mut self, field: u32, len: usize) {
        put_head(3, with_head(len), self.encoded());
        put_head(field, len, self.encoded());
    }

    fn records(&mut self, field: u32, records: Vec<Record>) {
        if !records.is_empty() {
            self.0.push_back(Piece::Records(field, records.into_iter()));
        }
    }

    /// The next bytes, about [`FRAME_BYTES`] or one large record; `None` at the end.
    fn next_frame(&mut self) -> Option<Bytes> {
        let mut frame = BytesMut::new();
        while frame.len() < FRAME_BYTES {
            match self.0.pop_front() {
                Some(Piece::Encoded(bytes)) if frame.is_empty() => frame = bytes,
                Some(Piece::Encoded(bytes)) => frame.extend_from_slice(&bytes),
                // Until a client has taken it, its pages may have gone and come from the disk again, which nobody would compare.
                Some(Piece::Record(record)) if mmap::is_crowded() => frame.extend_from_slice(record.as_bytes()),
                Some(Piece::Record(record)) if frame.is_empty() => return Some(Bytes::from_owner(RecordBytes(record))),
                Some(piece @ Piece::Record(_)) => {
                    self.0.push_front(piece);
                    break;
                }
                Some(Piece::Records(field, mut records)) => {
                    frame.reserve(FRAME_BYTES - frame.len());
                    let large = fill(&mut frame, field, &mut records);
                    let is_left = records.len() > 0;
                    if is_left {
                        self.0.push_front(Piece::Records(field, records));
                    }
                    if let Some(record) = large {
                        self.0.push_front(Piece::Record(record));
                    } else if is_left {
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
fn fill(frame: &mut BytesMut, field: u32, records: &mut vec::IntoIter<Record>) -> Option<Record> {
    let fits = |frame: &BytesMut, record: &Record| {
        let copied = if record.size() >= SHARED_BYTES_MIN { 0 } else { record.size() };
        frame.len() + with_head(record.size()) - record.size() + copied <= FRAME_BYTES
    };
    while fits(frame, records.as_slice().first()?) {
        let record = records.next()?;
        put_head(field, record.size(), frame);
        if record.size() >= SHARED_BYTES_MIN {
            return Some(record);
        }
        frame.extend_from_slice(record.as_bytes());
    }
    None
}

impl Pieces {
    /// Records that are not encoded yet.
    fn records_left(&self) -> usize {
        self.0.iter().map(|piece| if let Piece::Records(_, records) = piece { records.len() } else { 0 }).sum()
    }
}

impl Drop for Pieces {
    fn drop(&mut self) {
        if self.records_left() > RECORDS_DROPPED_MAX {
            blocking::drop_later(std::mem::take(&mut self.0));
        }
    }
}

/// The body of an answer: its message, and the trailers behind it.
pub struct Body {
    first: Option<Bytes>,
    /// What follows, of a long answer, and what it holds of the memory for all of them.
    rest: Option<Lent<(Pieces, Charge)>>,
    is_over: bool,
}

impl Body {
    /// Of an answer that went well.
    ///
    /// # Errors
    /// When it is longer than gRPC can say.
    pub fn new(answer: impl Answer, untaken: &Untaken) -> Result<Self, Status> {
        let len = answer.encoded_len();
        let Ok(len_field) = u32::try_from(len) else {
            return Err(Status::resource_exhausted(format!("the answer has {len} bytes, more than gRPC can carry")));
        };
        let is_small = len <= FRAME_BYTES;
        let mut first = BytesMut::with_capacity(HEAD_BYTES + if is_small { len } else { 0 });
        first.put_u8(0);
        first.put_u32(len_field);
        if is_small {
            answer.encode_raw(&mut first);
            return Ok(Self { first: Some(first.freeze()), rest: None, is_over: false });
        }
        let mut pieces = Pieces(VecDeque::from([Piece::Encoded(first)]));
        answer.lay_out(&mut pieces);
        let charge = untaken.charge(pieces.records_left() * size_of::<Record>());
        let untaken = untaken.clone();
        let is_needed = move || untaken.is_full();
        Ok(Self { first: None, rest: Some(Lent::new((pieces, charge), PATIENCE, is_needed)), is_over: false })
    }

    /// The next part of the message; `None` at its end.
    fn next_part(&mut self) -> Option<Result<Bytes, Status>> {
        if let Some(first) = self.first.take() {
            return Some(Ok(first));
        }
        let next = self.rest.as_ref()?.take(|(pieces, _)| {
            let frame = pieces.next_frame();
            let bytes = frame.as_ref().map_or(0, Bytes::len) as u64;
            (frame, bytes)
        });
        match next {
            Some(frame) => frame.map(Ok),
            None => Some(Err(Status::aborted("etcdserver: the answer was not read for too long"))),
        }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(part) = self.next_part() {
            return Poll::Ready(Some(part.map(Frame::data)));
        }
        if std::mem::replace(&mut self.is_over, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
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
    async fn frames(answer: impl Answer + Clone) -> Vec<usize> {
        let expected = answer.encode_to_vec();
        let mut body = Body::new(answer, &Untaken::new(0)).unwrap();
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
        assert_eq!(bytes[..HEAD_BYTES], [&[0][..], &(expected.len() as u32).to_be_bytes()].concat());
        assert!(bytes[HEAD_BYTES..] == expected, "{} bytes, expected {}", bytes.len() - HEAD_BYTES, expected.len());
        sizes
    }

    #[tokio::test]
    async fn a_long_answer_comes_in_pieces_that_are_together_what_it_encodes_to() {
        assert_eq!(frames(range(3, 10)).await.len(), 1);
        let sizes = frames(range(10_000, 100)).await;
        assert!(sizes.len() > 10 && sizes.iter().all(|&size| size <= FRAME_BYTES), "{sizes:?}");
        let sizes = frames(range(5, 1 << 20)).await;
        assert!(sizes.iter().filter(|&&size| size > 1 << 20).count() == 5, "a large record is not copied: {sizes:?}");
    }

    #[tokio::test]
    async fn a_transactions_answer_is_taken_apart_to_its_records() {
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
        assert!(frames(txn).await.len() > 5);
    }
}
