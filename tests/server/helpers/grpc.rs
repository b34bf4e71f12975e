//! Builders for gRPC requests, and helpers for their responses and streams.

use bytes::Bytes;
use kelson_base::proto::{etcdserverpb as pb, mvccpb};
use pb::request_op::Request;
use test_support::wait::WAIT_TIMEOUT;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

pub fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(range_end), ..Default::default() }
}

pub fn delete(key: &str, range_end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

pub fn put_op(key: &str, value: &str) -> pb::RequestOp {
    op(Request::RequestPut(put(key, value)))
}

pub fn get_op(key: &str) -> pb::RequestOp {
    op(Request::RequestRange(range(key, "")))
}

pub fn delete_op(key: &str, range_end: &str) -> pb::RequestOp {
    op(Request::RequestDeleteRange(delete(key, range_end)))
}

pub fn txn_op(txn: pb::TxnRequest) -> pb::RequestOp {
    op(Request::RequestTxn(txn))
}

pub fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A transaction without compares.
pub fn unconditional_txn(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

/// Builds `MOD(key) == revision`, the compare that Kubernetes uses.
pub fn unchanged_since(key: &str, revision: i64) -> pb::Compare {
    pb::Compare {
        key: bytes(key),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("the tests write text")
}

pub fn keys(answer: &pb::RangeResponse) -> Vec<String> {
    answer.kvs.iter().map(|kv| text(kv.key())).collect()
}

/// Formats an event as `PUT key=value` or `DELETE key`, paired with its revision.
pub fn event(event: &mvccpb::Event) -> (String, i64) {
    let kv = event.kv.as_ref().expect("an event has a key");
    let line = match event.r#type() {
        mvccpb::event::EventType::Put => format!("PUT {}={}", text(kv.key()), text(kv.value())),
        mvccpb::event::EventType::Delete => format!("DELETE {}", text(kv.key())),
    };
    (line, kv.mod_revision())
}

/// A bidirectional gRPC stream. etcd sends response headers only with its first message, so a
/// separate task waits for them to avoid blocking the first request.
pub struct Duplex<Q, A> {
    requests: mpsc::Sender<Q>,
    answers: mpsc::Receiver<Result<A, Status>>,
}

impl<Q: Send + 'static, A: Send + 'static> Duplex<Q, A> {
    pub fn open<F>(call: impl FnOnce(ReceiverStream<Q>) -> F) -> Self
    where
        F: Future<Output = Result<Response<Streaming<A>>, Status>> + Send + 'static,
    {
        let (requests, sent) = mpsc::channel(16);
        let (forward, answers) = mpsc::channel(16);
        let call = call(ReceiverStream::new(sent));
        tokio::spawn(async move {
            let mut streaming = match call.await {
                Ok(response) => response.into_inner(),
                Err(status) => return drop(forward.send(Err(status)).await),
            };
            while let Some(answer) = streaming.message().await.transpose() {
                if forward.send(answer).await.is_err() {
                    return;
                }
            }
        });
        Self { requests, answers }
    }

    pub async fn send(&self, request: Q) {
        self.requests.send(request).await.expect("the stream is open");
    }

    /// Returns the next response, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Result<A, Status>> {
        tokio::time::timeout(WAIT_TIMEOUT, self.answers.recv()).await.expect("an answer in time")
    }

    /// Half-closes the stream and returns the remaining responses.
    pub async fn finish(self) -> Vec<Result<A, Status>> {
        let Self { requests, mut answers } = self;
        drop(requests);
        let mut rest = Vec::new();
        while let Some(answer) = tokio::time::timeout(WAIT_TIMEOUT, answers.recv()).await.expect("an end in time") {
            rest.push(answer);
        }
        rest
    }
}

/// Returns the status code and message of a result that must be an error.
#[track_caller]
pub fn error_of<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.expect_err("a refusal");
    (status.code(), status.message().to_owned())
}

/// Builds an expected value to compare with the result of [`error_of`].
pub fn grpc_error(code: Code, text: &str) -> (Code, String) {
    (code, text.to_owned())
}
