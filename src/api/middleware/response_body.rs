//! Response body for the `unary` fast path, encoded incrementally as the client reads it.
//!
//! A small response is a single buffer. A large one, such as a range of 100,000 keys, keeps
//! references to the store's records and encodes `FRAME_BYTES` each time HTTP/2 polls. A stalled
//! client therefore pins no encoded copy, and encoding never blocks the thread for long. Records in data
//! files are loaded for one frame at a time. The output
//! is identical to prost's.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::vec;

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use pb::response_op::Response as Op;
use prost::Message;
use tonic::Status;

use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::grpc::limits::response_budget::{Charge, ResponseBudget};
use crate::api::grpc::limits::slow_client::{Reclaimable, SLOW_CLIENT_TIMEOUT};
use crate::base::blocking;
use crate::proto::txn::{self, len_with_header, put_field_header};
use crate::proto::{HasRecords, Loader, Record, etcdserverpb as pb, peer};

/// Size of the gRPC message prefix: a compression flag and a 4-byte length.
pub const PREFIX_BYTES: usize = 5;
/// Responses up to this size are encoded at once; larger ones in frames of this size.
const FRAME_BYTES: usize = 64 << 10;
/// Records of at least this size are sent from the store's memory without copying.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;
/// Larger sets of records are dropped on a background thread, because these may be the last
/// references.
const INLINE_DROP_RECORDS_MAX: usize = 10_000;

/// A response message that can be split into segments for incremental encoding.
pub trait UnaryResponse: Message + HasRecords + Sized {
    /// Appends the message to `segments`.
    fn append_to(self, segments: &mut Segments) {
        segments.push_message(&self);
    }

    /// Returns the "request count" and "response count" fields of etcd's request log: the number of
    /// operations and of keys.
    fn counts(&self) -> (i64, i64);
}

impl UnaryResponse for pb::PutResponse {
    fn append_to(mut self, segments: &mut Segments) {
        let prev_kv = self.prev_kv.take();
        segments.push_message(&self);
        segments.push_records(2, prev_kv.into_iter().collect());
    }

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

/// Appends a transaction response. `lengths` yields the encoded lengths of its nested transactions.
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
            Some(Op::ResponsePut(put)) => {
                segments.push_op_prefix(2, put.encoded_len());
                put.append_to(segments);
            }
            None => {
                put_field_header(3, op.encoded_len(), segments.tail_buffer());
                segments.push_message(&op);
            }
        }
    }
}

macro_rules! impl_for_peer_responses {
    ($($response:ident)*) => {
        $(impl HasRecords for peer::$response {})*
        $(impl UnaryResponse for peer::$response {
            fn counts(&self) -> (i64, i64) {
                (0, 0)
            }
        })*
    };
}

impl_for_peer_responses! { ProposeResponse ReadIndexResponse ConfirmResponse RenewResponse }

/// A partly encoded message, in wire order.
#[derive(Debug, Default)]
pub struct Segments(VecDeque<Segment>);

#[derive(Debug)]
enum Segment {
    Encoded(BytesMut),
    /// A large record whose field tag and length have already been written.
    Record(Record),
    /// The remaining records of the repeated field with this number.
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

    /// Writes the tags and lengths that open a `ResponseOp` whose oneof `field` has `len` bytes.
    fn push_op_prefix(&mut self, field: u32, len: usize) {
        put_field_header(3, len_with_header(len), self.tail_buffer());
        put_field_header(field, len, self.tail_buffer());
    }

    fn push_records(&mut self, field: u32, records: Vec<Record>) {
        if !records.is_empty() {
            self.0.push_back(Segment::Records(field, records.into_iter()));
        }
    }

    /// Returns about [`FRAME_BYTES`] of output or one large record, or `None` at the end.
    fn next_frame(&mut self) -> Option<Bytes> {
        let mut frame = BytesMut::new();
        while frame.len() < FRAME_BYTES {
            match self.0.pop_front() {
                Some(Segment::Encoded(bytes)) if frame.is_empty() => frame = bytes,
                Some(Segment::Encoded(bytes)) => frame.extend_from_slice(&bytes),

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

/// Encodes records into `frame` while they fit, so that it never reallocates. At a record that is
/// too large to copy, writes only the tag and length and returns the record.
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
    /// Returns the records that the next frame may contain.
    fn upcoming(&mut self) -> impl Iterator<Item = &mut Record> {
        let mut bytes = 0;
        let records = self.0.iter_mut().flat_map(|segment| match segment {
            Segment::Records(_, records) => records.as_mut_slice(),
            Segment::Record(record) => std::slice::from_mut(record),
            Segment::Encoded(_) => &mut [],
        });
        records.take_while(move |record| {
            let has_space = bytes < FRAME_BYTES;
            bytes += record.size();
            has_space
        })
    }

    /// Returns the number of records not yet encoded.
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

/// Body of a successful unary response: one message, then trailers.
pub struct UnaryBody {
    small: Option<Bytes>,
    /// The unsent segments of a large response, and their charge against the response budget.
    large: Option<Reclaimable<(Segments, Charge)>>,
    loader: Loader,
    is_finished: bool,
}

impl UnaryBody {
    /// Creates the body for `response`.
    ///
    /// # Errors
    /// Fails if the message's length does not fit gRPC's 32-bit prefix.
    pub fn new(mut response: impl UnaryResponse, response_budget: &ResponseBudget) -> Result<Self, Status> {
        let len = response.encoded_len();
        let Ok(len_field) = u32::try_from(len) else {
            return Err(Status::resource_exhausted(format!(
                "response of {len} bytes exceeds the maximum gRPC message size"
            )));
        };
        let (mut is_small, mut held_bytes, mut stored_bytes_max) = (len <= FRAME_BYTES, 0, 0);
        response.for_each_record(&mut |record| {
            if is_small && record.is_stored() {
                match record.try_load() {
                    Some(loaded) => *record = loaded,
                    None => is_small = false,
                }
            }

            held_bytes += if record.is_stored() { Record::STORED_BYTES } else { size_of::<Record>() };
            stored_bytes_max = stored_bytes_max.max(if record.is_stored() { record.size() } else { 0 });
        });
        let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + if is_small { len } else { 0 });
        buffer.put_u8(0);
        buffer.put_u32(len_field);
        if is_small {
            response.encode_raw(&mut buffer);
            return Ok(Self {
                small: Some(buffer.freeze()),
                large: None,
                loader: Loader::default(),
                is_finished: false,
            });
        }
        let mut segments = Segments(VecDeque::from([Segment::Encoded(buffer)]));
        response.append_to(&mut segments);
        let charge = response_budget.charge(held_bytes + stored_bytes_max);
        let response_budget = response_budget.clone();
        let is_contended = move || response_budget.is_full();
        Ok(Self {
            small: None,
            large: Some(Reclaimable::new((segments, charge), SLOW_CLIENT_TIMEOUT, is_contended)),
            loader: Loader::default(),
            is_finished: false,
        })
    }

    /// Returns the next chunk of the message, or `None` at its end.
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

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Self { large: Some(large), loader, .. } = &mut *self
            && let Some(loaded) = large.consume(|(segments, _)| (loader.poll_load(cx, segments.upcoming()), 0))
        {
            std::task::ready!(loaded)?;
        }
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
    use crate::proto::{Put, load_response};
    use crate::storage::data_file::tests::uncached;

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

    /// Checks that the body matches prost's encoding, also if its records need a blocking read, and
    /// returns its frame sizes.
    async fn frame_sizes(response: impl UnaryResponse + Clone) -> Vec<usize> {
        let expected = response.encode_to_vec();
        let mut stored = response.clone();
        stored.for_each_record(&mut |record| *record = uncached(record, true));
        assert!(load_response(stored.clone()).await.unwrap().encode_to_vec() == expected);
        read_body(stored, &expected).await;
        read_body(response, &expected).await
    }

    async fn read_body(response: impl UnaryResponse, expected: &[u8]) -> Vec<usize> {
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
        assert!(
            bytes[PREFIX_BYTES..] == *expected,
            "{} bytes, expected {}",
            bytes.len() - PREFIX_BYTES,
            expected.len()
        );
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

    #[tokio::test]
    async fn unreadable_record_fails_the_body_before_its_trailers() {
        for count in [1, 2000] {
            let mut response = range(count, 100);
            response.kvs[count - 1] = uncached(&response.kvs[count - 1], false);
            let body = UnaryBody::new(response, &ResponseBudget::new(0)).unwrap();
            assert_eq!(body.collect().await.unwrap_err().code(), tonic::Code::Unavailable);
        }
    }
}
