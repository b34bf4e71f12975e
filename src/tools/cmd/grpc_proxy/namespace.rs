//! Implements `grpc-proxy --namespace`, which confines clients to a key prefix that they do not
//! see. The proxy adds the prefix to the keys in requests and strips it from responses, like etcd's
//! `client/v3/namespace`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body::Frame;
use kelson_base::proto::{Put, Record, etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use kelson_server::client::prefix_end;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_request::RequestUnion;
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::body::Body;

/// The gRPC frame header: a compression flag and a four-byte length.
const FRAME_HEADER_BYTES: usize = 5;

/// A key prefix. An empty prefix disables rewriting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace(Bytes);

/// Decodes a message, rewrites its keys and encodes it again.
pub(crate) type RewriteFn = fn(&Namespace, Bytes) -> Result<Vec<u8>, DecodeError>;

impl Namespace {
    /// Creates the namespace for `prefix`.
    pub(crate) fn new(prefix: &str) -> Self {
        Self(Bytes::copy_from_slice(prefix.as_bytes()))
    }

    /// Returns `true` without a prefix: clients then see all keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the request and response rewriters for a gRPC method, or `None` if it needs none.
    ///
    /// etcd's proxy leaves out locks and elections. They would then read and delete keys outside
    /// the namespace, and not exclude a client library's lock of the same name.
    pub(crate) fn rewriters(&self, path: &str) -> Option<(RewriteFn, RewriteFn)> {
        match path {
            _ if self.0.is_empty() => None,
            "/etcdserverpb.KV/Range" => Some(rewriter_pair::<pb::RangeRequest, pb::RangeResponse>()),
            "/etcdserverpb.KV/RangeStream" => Some(rewriter_pair::<pb::RangeRequest, pb::RangeStreamResponse>()),
            "/etcdserverpb.KV/Put" => Some(rewriter_pair::<pb::PutRequest, pb::PutResponse>()),
            "/etcdserverpb.KV/DeleteRange" => Some(rewriter_pair::<pb::DeleteRangeRequest, pb::DeleteRangeResponse>()),
            "/etcdserverpb.KV/Txn" => Some(rewriter_pair::<pb::TxnRequest, pb::TxnResponse>()),
            "/etcdserverpb.Watch/Watch" => Some(rewriter_pair::<pb::WatchRequest, pb::WatchResponse>()),
            "/etcdserverpb.Lease/LeaseTimeToLive" => {
                Some(rewriter_pair::<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse>())
            }
            "/v3lockpb.Lock/Lock" => Some(rewriter_pair::<lock::LockRequest, lock::LockResponse>()),
            "/v3lockpb.Lock/Unlock" => Some((rewrite_message::<lock::UnlockRequest>, UNCHANGED)),
            "/v3electionpb.Election/Campaign" => {
                Some(rewriter_pair::<election::CampaignRequest, election::CampaignResponse>())
            }
            "/v3electionpb.Election/Leader" | "/v3electionpb.Election/Observe" => {
                Some(rewriter_pair::<election::LeaderRequest, election::LeaderResponse>())
            }
            "/v3electionpb.Election/Proclaim" => Some((rewrite_message::<election::ProclaimRequest>, UNCHANGED)),
            "/v3electionpb.Election/Resign" => Some((rewrite_message::<election::ResignRequest>, UNCHANGED)),
            _ => None,
        }
    }

    /// Wraps a body so that each message is rewritten. A message larger than `message_bytes_max`
    /// fails the stream.
    pub(crate) fn rewrite_body(
        &self,
        headers: &mut HeaderMap,
        body: Body,
        rewrite: RewriteFn,
        message_bytes_max: usize,
    ) -> Body {
        // Rewriting changes the length.
        headers.remove(header::CONTENT_LENGTH);
        Body::new(RewritingBody { body, namespace: self.clone(), rewrite, message_bytes_max, buffer: BytesMut::new() })
    }

    fn prefix_key(&self, key: &[u8]) -> Bytes {
        [&self.0[..], key].concat().into()
    }

    /// Adds the prefix to a key range. An unbounded range stops at the end of the namespace. An
    /// empty key is left unchanged, so that the member rejects it.
    fn prefix_range(&self, key: &mut Bytes, range_end: &mut Bytes) {
        if key.is_empty() {
            return;
        }
        *key = self.prefix_key(key);
        if **range_end == *b"\0" {
            *range_end = prefix_end(&self.0);
        } else if !range_end.is_empty() {
            *range_end = self.prefix_key(range_end);
        }
    }

    fn strip_key(&self, key: &[u8]) -> Bytes {
        Bytes::copy_from_slice(key.strip_prefix(&self.0[..]).unwrap_or_default())
    }

    /// Removes the prefix from a record's key.
    fn strip_prefix(&self, record: &mut Record) {
        let stripped = Record::put(Put {
            key: record.key().strip_prefix(&self.0[..]).unwrap_or_default(),
            value: record.value(),
            create_revision: record.create_revision(),
            mod_revision: record.mod_revision(),
            version: record.version(),
            lease: record.lease(),
        });
        *record = stripped;
    }
}

/// A message that may contain keys.
trait RewriteKeys: Message + Default {
    /// Adds the prefix to the keys of a request, or strips it from the keys of a response.
    fn rewrite_keys(&mut self, namespace: &Namespace);
}

fn rewriter_pair<Q: RewriteKeys, A: RewriteKeys>() -> (RewriteFn, RewriteFn) {
    (rewrite_message::<Q>, rewrite_message::<A>)
}

fn rewrite_message<M: RewriteKeys>(namespace: &Namespace, encoded: Bytes) -> Result<Vec<u8>, DecodeError> {
    let mut message = M::decode(encoded)?;
    message.rewrite_keys(namespace);
    Ok(message.encode_to_vec())
}

const UNCHANGED: RewriteFn = |_, encoded| Ok(encoded.into());

impl RewriteKeys for pb::RangeRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        namespace.prefix_range(&mut self.key, &mut self.range_end);
    }
}

impl RewriteKeys for pb::RangeResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.kvs.iter_mut().for_each(|record| namespace.strip_prefix(record));
    }
}

impl RewriteKeys for pb::RangeStreamResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.range_response.iter_mut().for_each(|response| response.rewrite_keys(namespace));
    }
}

impl RewriteKeys for pb::PutRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        namespace.prefix_range(&mut self.key, &mut Bytes::new());
    }
}

impl RewriteKeys for pb::PutResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.prev_kv.iter_mut().for_each(|record| namespace.strip_prefix(record));
    }
}

impl RewriteKeys for pb::DeleteRangeRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        namespace.prefix_range(&mut self.key, &mut self.range_end);
    }
}

impl RewriteKeys for pb::DeleteRangeResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.prev_kvs.iter_mut().for_each(|record| namespace.strip_prefix(record));
    }
}

impl RewriteKeys for pb::TxnRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        for compare in &mut self.compare {
            namespace.prefix_range(&mut compare.key, &mut compare.range_end);
        }
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(request)) => request.rewrite_keys(namespace),
                Some(Request::RequestPut(request)) => request.rewrite_keys(namespace),
                Some(Request::RequestDeleteRange(request)) => request.rewrite_keys(namespace),
                Some(Request::RequestTxn(request)) => request.rewrite_keys(namespace),
                None => {}
            }
        }
    }
}

impl RewriteKeys for pb::TxnResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        for operation in &mut self.responses {
            match &mut operation.response {
                Some(Response::ResponseRange(response)) => response.rewrite_keys(namespace),
                Some(Response::ResponsePut(response)) => response.rewrite_keys(namespace),
                Some(Response::ResponseDeleteRange(response)) => response.rewrite_keys(namespace),
                Some(Response::ResponseTxn(response)) => response.rewrite_keys(namespace),
                None => {}
            }
        }
    }
}

impl RewriteKeys for pb::WatchRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        if let Some(RequestUnion::CreateRequest(watch)) = &mut self.request_union {
            if watch.key.is_empty() {
                // An empty watch key means the smallest possible key.
                watch.key = Bytes::from_static(b"\0");
            }
            namespace.prefix_range(&mut watch.key, &mut watch.range_end);
        }
    }
}

impl RewriteKeys for pb::WatchResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        let records = self.events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv));
        records.for_each(|record| namespace.strip_prefix(record));
    }
}

impl RewriteKeys for pb::LeaseTimeToLiveRequest {
    fn rewrite_keys(&mut self, _: &Namespace) {}
}

impl RewriteKeys for pb::LeaseTimeToLiveResponse {
    /// Also hides attached keys that are outside the namespace.
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        let visible = self.keys.iter().filter_map(|key| key.strip_prefix(&namespace.0[..]));
        self.keys = visible.map(Bytes::copy_from_slice).collect();
    }
}

impl RewriteKeys for lock::LockRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.name = namespace.prefix_key(&self.name);
    }
}

impl RewriteKeys for lock::LockResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.key = namespace.strip_key(&self.key);
    }
}

impl RewriteKeys for lock::UnlockRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        namespace.prefix_range(&mut self.key, &mut Bytes::new());
    }
}

impl RewriteKeys for election::CampaignRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.name = namespace.prefix_key(&self.name);
    }
}

impl RewriteKeys for election::CampaignResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        if let Some(leader) = &mut self.leader {
            leader.name = namespace.strip_key(&leader.name);
            leader.key = namespace.strip_key(&leader.key);
        }
    }
}

impl RewriteKeys for election::LeaderRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.name = namespace.prefix_key(&self.name);
    }
}

impl RewriteKeys for election::LeaderResponse {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.kv.iter_mut().for_each(|record| namespace.strip_prefix(record));
    }
}

impl RewriteKeys for election::ProclaimRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.leader.iter_mut().for_each(|leader| namespace.prefix_range(&mut leader.key, &mut Bytes::new()));
    }
}

impl RewriteKeys for election::ResignRequest {
    fn rewrite_keys(&mut self, namespace: &Namespace) {
        self.leader.iter_mut().for_each(|leader| namespace.prefix_range(&mut leader.key, &mut Bytes::new()));
    }
}

/// A gRPC body that reassembles and rewrites one message at a time.
struct RewritingBody {
    body: Body,
    namespace: Namespace,
    rewrite: RewriteFn,
    message_bytes_max: usize,
    /// Received bytes that have not been forwarded yet.
    buffer: BytesMut,
}

impl RewritingBody {
    /// Returns the next rewritten message with its frame header, or `None` if more data is needed.
    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[_, length @ ..]) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if length > self.message_bytes_max {
            let reason = format!("grpc: received message larger than max ({length} vs. {})", self.message_bytes_max);
            return Err(Status::resource_exhausted(reason));
        }
        if self.buffer.len() - FRAME_HEADER_BYTES < length {
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEADER_BYTES);
        let message = (self.rewrite)(&self.namespace, self.buffer.split_to(length).freeze());
        let message = message.map_err(|error| Status::internal(error.to_string()))?;
        let length = u32::try_from(message.len()).map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let mut framed = BytesMut::with_capacity(FRAME_HEADER_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(length);
        framed.extend_from_slice(&message);
        Ok(Some(framed.freeze()))
    }
}

impl http_body::Body for RewritingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            match self.next_message() {
                Ok(None) => {}
                Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Err(status) => return Poll::Ready(Some(Err(status))),
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else { return Poll::Ready(None) };
            match frame.map(Frame::into_data) {
                Ok(Ok(data)) => self.buffer.extend_from_slice(&data),
                // The trailers carry the call's status.
                Ok(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
        }
    }

    /// A trailers-only response must stay trailers-only, or clients miss the end of the stream.
    fn is_end_stream(&self) -> bool {
        self.buffer.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// Returns the message as rewritten for the namespace `ns/`.
    fn rewritten<M: RewriteKeys>(message: &M) -> M {
        let namespace = Namespace::new("ns/");
        M::decode(&*rewrite_message::<M>(&namespace, message.encode_to_vec().into()).unwrap()).unwrap()
    }

    fn record(key: &str) -> Record {
        Record::put(Put { key: key.as_bytes(), value: b"v", create_revision: 2, mod_revision: 3, version: 4, lease: 5 })
    }

    fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
        pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
    }

    #[test]
    fn request_keys_are_prefixed() {
        assert_eq!(rewritten(&range("a", "")), range("ns/a", ""));
        assert_eq!(rewritten(&range("a", "b")), range("ns/a", "ns/b"));
        assert_eq!(rewritten(&range("\0", "\0")), range("ns/\0", "ns0"));
        assert_eq!(rewritten(&range("", "\0")), range("", "\0"), "an empty key must stay invalid");
        let txn = |request: pb::RangeRequest| {
            let compare = pb::Compare { key: request.key.clone(), ..Default::default() };
            let read = pb::RequestOp { request: Some(Request::RequestRange(request)) };
            pb::TxnRequest { compare: vec![compare], success: vec![read.clone()], failure: vec![read] }
        };
        assert_eq!(rewritten(&txn(range("a", "\0"))), txn(range("ns/a", "ns0")));
        let watch = |key: &'static str, range_end: &'static str| {
            let watch = pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
        };
        assert_eq!(rewritten(&watch("", "\0")), watch("ns/\0", "ns0"));
    }

    #[test]
    fn response_keys_are_stripped() {
        let response = |keys: [&str; 2]| pb::RangeResponse { kvs: keys.map(record).into(), ..Default::default() };
        assert_eq!(rewritten(&response(["ns/a", "ns/b"])), response(["a", "b"]));
        let lease = |keys: &[&'static str]| pb::LeaseTimeToLiveResponse {
            keys: keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect(),
            ..Default::default()
        };
        assert_eq!(rewritten(&lease(&["ns/a", "theirs"])), lease(&["a"]));
    }

    #[tokio::test]
    async fn messages_are_rewritten_for_any_chunk_size() {
        let framed = |message: &pb::RangeRequest| {
            let encoded = message.encode_to_vec();
            [&[0, 0, 0, 0, encoded.len() as u8][..], &encoded[..]].concat()
        };
        let (sent, expected) = ([range("a", "b"), range("c", "")], [range("ns/a", "ns/b"), range("ns/c", "")]);
        let (sent, expected) = (sent.each_ref().map(framed).concat(), expected.each_ref().map(framed).concat());
        let namespace = Namespace::new("ns/");
        let (rewrite, _) = namespace.rewriters("/etcdserverpb.KV/Range").unwrap();
        for size in [1, 3, sent.len()] {
            let part = |part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
            let parts: Vec<_> = sent.chunks(size).map(part).collect();
            let body = Body::new(StreamBody::new(futures_util::stream::iter(parts)));
            let output = namespace.rewrite_body(&mut HeaderMap::new(), body, rewrite, usize::MAX);
            assert_eq!(output.collect().await.unwrap().to_bytes(), expected, "chunk size {size}");
        }
        assert!(Namespace::default().rewriters("/etcdserverpb.KV/Range").is_none());
    }

    /// Otherwise a client could make the proxy buffer up to 4 GiB.
    #[tokio::test]
    async fn oversized_message_is_rejected_before_buffering() {
        let namespace = Namespace::new("ns/");
        let (rewrite, _) = namespace.rewriters("/etcdserverpb.KV/Put").unwrap();
        let header_frame = Frame::data(Bytes::from_static(&[0, 0, 0, 0, 11]));
        let body = Body::new(StreamBody::new(futures_util::stream::iter([Ok::<_, Status>(header_frame)])));
        let error = namespace.rewrite_body(&mut HeaderMap::new(), body, rewrite, 10).collect().await.unwrap_err();
        assert_eq!(error.message(), "grpc: received message larger than max (11 vs. 10)");
    }
}
