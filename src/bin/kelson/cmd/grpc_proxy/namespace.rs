//! `--namespace`: whoever comes through the proxy has a part of the cluster's keys to himself, and does not see the prefix that
//! they have in common. Messages with keys in them are written anew on their way.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body::Frame;
use kelson::client::prefix_end;
use kelson::proto::etcdserverpb as pb;
use kelson::proto::{Put, Record};
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_request::RequestUnion;
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::body::Body;

/// Before each message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;

/// The prefix; without one nothing is changed.
#[derive(Clone, Debug, Default)]
pub struct Namespace(Bytes);

/// Writes an encoded message anew.
pub type Rename = fn(&Namespace, Bytes) -> Result<Vec<u8>, DecodeError>;

impl Namespace {
    /// That of a prefix.
    pub fn new(prefix: &str) -> Self {
        Self(Bytes::copy_from_slice(prefix.as_bytes()))
    }

    /// Returns `true` without a prefix: clients then see all keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What is done to the requests of a call and to its answers, if there are keys in them. Locks and elections stay as they are, as
    /// with etcd's proxy.
    pub fn renames(&self, path: &str) -> Option<(Rename, Rename)> {
        match path {
            _ if self.0.is_empty() => None,
            "/etcdserverpb.KV/Range" => Some(both::<pb::RangeRequest, pb::RangeResponse>()),
            "/etcdserverpb.KV/RangeStream" => Some(both::<pb::RangeRequest, pb::RangeStreamResponse>()),
            "/etcdserverpb.KV/Put" => Some(both::<pb::PutRequest, pb::PutResponse>()),
            "/etcdserverpb.KV/DeleteRange" => Some(both::<pb::DeleteRangeRequest, pb::DeleteRangeResponse>()),
            "/etcdserverpb.KV/Txn" => Some(both::<pb::TxnRequest, pb::TxnResponse>()),
            "/etcdserverpb.Watch/Watch" => Some(both::<pb::WatchRequest, pb::WatchResponse>()),
            "/etcdserverpb.Lease/LeaseTimeToLive" => {
                Some(both::<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse>())
            }
            _ => None,
        }
    }

    /// The body behind these headers with all its messages written anew, of which none may be longer than so many bytes.
    pub fn renamed(&self, headers: &mut HeaderMap, body: Body, rename: Rename, bytes_max: usize) -> Body {
        // It gets another length.
        headers.remove(header::CONTENT_LENGTH);
        Body::new(Renamed { body, namespace: self.clone(), rename, bytes_max, bytes: BytesMut::new() })
    }

    fn below(&self, key: &[u8]) -> Bytes {
        [&self.0[..], key].concat().into()
    }

    /// Puts a range below the prefix; where all keys end, those below it do. One without a key is refused as it is.
    fn take_in(&self, key: &mut Bytes, range_end: &mut Bytes) {
        if key.is_empty() {
            return;
        }
        *key = self.below(key);
        if **range_end == *b"\0" {
            *range_end = prefix_end(&self.0);
        } else if !range_end.is_empty() {
            *range_end = self.below(range_end);
        }
    }

    /// Shows a record as those below the prefix know it.
    fn let_out(&self, record: &mut Record) {
        let shown = Record::put(Put {
            key: record.key().strip_prefix(&self.0[..]).unwrap_or_default(),
            value: record.value(),
            create_revision: record.create_revision(),
            mod_revision: record.mod_revision(),
            version: record.version(),
            lease: record.lease(),
        });
        *record = shown;
    }
}

/// A message that may have keys in it.
trait Keyed: Message + Default {
    /// Puts the prefix before the keys of a request, and takes it from those of an answer.
    fn rename(&mut self, namespace: &Namespace);
}

fn both<Q: Keyed, A: Keyed>() -> (Rename, Rename) {
    (renamed::<Q>, renamed::<A>)
}

fn renamed<M: Keyed>(namespace: &Namespace, encoded: Bytes) -> Result<Vec<u8>, DecodeError> {
    let mut message = M::decode(encoded)?;
    message.rename(namespace);
    Ok(message.encode_to_vec())
}

impl Keyed for pb::RangeRequest {
    fn rename(&mut self, namespace: &Namespace) {
        namespace.take_in(&mut self.key, &mut self.range_end);
    }
}

impl Keyed for pb::RangeResponse {
    fn rename(&mut self, namespace: &Namespace) {
        self.kvs.iter_mut().for_each(|record| namespace.let_out(record));
    }
}

impl Keyed for pb::RangeStreamResponse {
    fn rename(&mut self, namespace: &Namespace) {
        self.range_response.iter_mut().for_each(|answer| answer.rename(namespace));
    }
}

impl Keyed for pb::PutRequest {
    fn rename(&mut self, namespace: &Namespace) {
        namespace.take_in(&mut self.key, &mut Bytes::new());
    }
}

impl Keyed for pb::PutResponse {
    fn rename(&mut self, namespace: &Namespace) {
        self.prev_kv.iter_mut().for_each(|record| namespace.let_out(record));
    }
}

impl Keyed for pb::DeleteRangeRequest {
    fn rename(&mut self, namespace: &Namespace) {
        namespace.take_in(&mut self.key, &mut self.range_end);
    }
}

impl Keyed for pb::DeleteRangeResponse {
    fn rename(&mut self, namespace: &Namespace) {
        self.prev_kvs.iter_mut().for_each(|record| namespace.let_out(record));
    }
}

impl Keyed for pb::TxnRequest {
    fn rename(&mut self, namespace: &Namespace) {
        for compare in &mut self.compare {
            namespace.take_in(&mut compare.key, &mut compare.range_end);
        }
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(request)) => request.rename(namespace),
                Some(Request::RequestPut(request)) => request.rename(namespace),
                Some(Request::RequestDeleteRange(request)) => request.rename(namespace),
                Some(Request::RequestTxn(request)) => request.rename(namespace),
                None => {}
            }
        }
    }
}

impl Keyed for pb::TxnResponse {
    fn rename(&mut self, namespace: &Namespace) {
        for operation in &mut self.responses {
            match &mut operation.response {
                Some(Response::ResponseRange(answer)) => answer.rename(namespace),
                Some(Response::ResponsePut(answer)) => answer.rename(namespace),
                Some(Response::ResponseDeleteRange(answer)) => answer.rename(namespace),
                Some(Response::ResponseTxn(answer)) => answer.rename(namespace),
                None => {}
            }
        }
    }
}

impl Keyed for pb::WatchRequest {
    fn rename(&mut self, namespace: &Namespace) {
        if let Some(RequestUnion::CreateRequest(watch)) = &mut self.request_union {
            if watch.key.is_empty() {
                // It means the first key there may be.
                watch.key = Bytes::from_static(b"\0");
            }
            namespace.take_in(&mut watch.key, &mut watch.range_end);
        }
    }
}

impl Keyed for pb::WatchResponse {
    fn rename(&mut self, namespace: &Namespace) {
        let records = self.events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv));
        records.for_each(|record| namespace.let_out(record));
    }
}

impl Keyed for pb::LeaseTimeToLiveRequest {
    fn rename(&mut self, _: &Namespace) {}
}

impl Keyed for pb::LeaseTimeToLiveResponse {
    /// Keys of others that hang on the lease are theirs.
    fn rename(&mut self, namespace: &Namespace) {
        let own = self.keys.iter().filter_map(|key| key.strip_prefix(&namespace.0[..]));
        self.keys = own.map(Bytes::copy_from_slice).collect();
    }
}

/// The body of a call, message by message.
struct Renamed {
    body: Body,
    namespace: Namespace,
    rename: Rename,
    /// Of a message.
    bytes_max: usize,
    /// What has come of messages that are not passed on yet.
    bytes: BytesMut,
}

impl Renamed {
    /// The next message, if all of it has come.
    fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[_, length @ ..]) = self.bytes.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if length > self.bytes_max {
            let refusal = format!("grpc: received message larger than max ({length} vs. {})", self.bytes_max);
            return Err(Status::resource_exhausted(refusal));
        }
        if self.bytes.len() - HEAD_BYTES < length {
            return Ok(None);
        }
        self.bytes.advance(HEAD_BYTES);
        let message = (self.rename)(&self.namespace, self.bytes.split_to(length).freeze());
        let message = message.map_err(|error| Status::internal(error.to_string()))?;
        let length = u32::try_from(message.len()).map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let mut framed = BytesMut::with_capacity(HEAD_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(length);
        framed.extend_from_slice(&message);
        Ok(Some(framed.freeze()))
    }
}

impl http_body::Body for Renamed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            match self.next() {
                Ok(None) => {}
                Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Err(refusal) => return Poll::Ready(Some(Err(refusal))),
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else { return Poll::Ready(None) };
            match frame.map(Frame::into_data) {
                Ok(Ok(data)) => self.bytes.extend_from_slice(&data),
                // How the call has ended.
                Ok(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
        }
    }

    /// A refusal without a message has to stay one, or clients miss its end.
    fn is_end_stream(&self) -> bool {
        self.bytes.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// What becomes of a message on its way.
    fn passed<M: Keyed>(message: &M) -> M {
        let namespace = Namespace::new("ns/");
        M::decode(&*renamed::<M>(&namespace, message.encode_to_vec().into()).unwrap()).unwrap()
    }

    fn record(key: &str) -> Record {
        Record::put(Put { key: key.as_bytes(), value: b"v", create_revision: 2, mod_revision: 3, version: 4, lease: 5 })
    }

    fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
        pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
    }

    #[test]
    fn requests_stay_below_the_prefix() {
        assert_eq!(passed(&range("a", "")), range("ns/a", ""));
        assert_eq!(passed(&range("a", "b")), range("ns/a", "ns/b"));
        assert_eq!(passed(&range("\0", "\0")), range("ns/\0", "ns0"));
        assert_eq!(passed(&range("", "\0")), range("", "\0"), "to be refused");
        let txn = |request: pb::RangeRequest| {
            let compare = pb::Compare { key: request.key.clone(), ..Default::default() };
            let read = pb::RequestOp { request: Some(Request::RequestRange(request)) };
            pb::TxnRequest { compare: vec![compare], success: vec![read.clone()], failure: vec![read] }
        };
        assert_eq!(passed(&txn(range("a", "\0"))), txn(range("ns/a", "ns0")));
        let watch = |key: &'static str, range_end: &'static str| {
            let watch = pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
        };
        assert_eq!(passed(&watch("", "\0")), watch("ns/\0", "ns0"));
    }

    #[test]
    fn answers_do_not_show_it() {
        let answer = |keys: [&str; 2]| pb::RangeResponse { kvs: keys.map(record).into(), ..Default::default() };
        assert_eq!(passed(&answer(["ns/a", "ns/b"])), answer(["a", "b"]));
        let lease = |keys: &[&'static str]| pb::LeaseTimeToLiveResponse {
            keys: keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect(),
            ..Default::default()
        };
        assert_eq!(passed(&lease(&["ns/a", "theirs"])), lease(&["a"]));
    }

    #[tokio::test]
    async fn messages_are_written_anew_however_they_come() {
        let framed = |message: &pb::RangeRequest| {
            let encoded = message.encode_to_vec();
            [&[0, 0, 0, 0, encoded.len() as u8][..], &encoded[..]].concat()
        };
        let (sent, expected) = ([range("a", "b"), range("c", "")], [range("ns/a", "ns/b"), range("ns/c", "")]);
        let (sent, expected) = (sent.each_ref().map(framed).concat(), expected.each_ref().map(framed).concat());
        let namespace = Namespace::new("ns/");
        let (rename, _) = namespace.renames("/etcdserverpb.KV/Range").unwrap();
        for size in [1, 3, sent.len()] {
            let part = |part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
            let parts: Vec<_> = sent.chunks(size).map(part).collect();
            let body = Body::new(StreamBody::new(futures_util::stream::iter(parts)));
            let passed = namespace.renamed(&mut HeaderMap::new(), body, rename, usize::MAX);
            assert_eq!(passed.collect().await.unwrap().to_bytes(), expected, "in pieces of {size}");
        }
        assert!(Namespace::default().renames("/etcdserverpb.KV/Range").is_none());
    }

    /// The proxy kept up to four gigabytes of it.
    #[tokio::test]
    async fn a_message_that_is_to_be_too_long_is_refused_before_it_has_come() {
        let namespace = Namespace::new("ns/");
        let (rename, _) = namespace.renames("/etcdserverpb.KV/Put").unwrap();
        let head = Frame::data(Bytes::from_static(&[0, 0, 0, 0, 11]));
        let body = Body::new(StreamBody::new(futures_util::stream::iter([Ok::<_, Status>(head)])));
        let refused = namespace.renamed(&mut HeaderMap::new(), body, rename, 10).collect().await.unwrap_err();
        assert_eq!(refused.message(), "grpc: received message larger than max (11 vs. 10)");
    }
}
