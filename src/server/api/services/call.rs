//! [`Call`] follows one gRPC call to its end, to enforce its deadline and record its metrics.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, Request, Response};
use bytes::Bytes;
use futures_util::FutureExt;
use http_body::Frame;
use kelson_base::metrics::GrpcMethod;
use tokio::sync::watch as channel;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::{Service, StdError as BoxError};

use crate::api::grpc;
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::middleware::gzip::{Direction, GzipBody};
use crate::api::middleware::headers::{self, GrpcHeaders};
use crate::api::middleware::message_count::{self, MessageCounter};
use crate::api::middleware::slow_log::{FinishedCall, RequestStats, SlowLog};
use crate::api::middleware::traces::SpanContext;
use crate::api::middleware::watch_body::trailers;
use crate::api::router::ResponseFuture;
use crate::raft;

/// Methods that wait for other clients by design, and so are excluded from the slow log.
const BLOCKING_METHODS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// Tracks a call in flight. A call that is dropped before it finishes is recorded as cancelled.
pub(super) struct Call {
    pub method: Arc<GrpcMethod>,
    pub(crate) slow_log: Arc<SlowLog>,
    pub started: Duration,
    pub(crate) is_streaming: bool,
    /// Set for a stream that must end when the leader is lost.
    pub(crate) leader_lost: Option<channel::Receiver<bool>>,
    pub(crate) grpc_headers: GrpcHeaders,
    pub(crate) remote_addr: Option<SocketAddr>,
    /// Set if the call is sampled for tracing.
    pub trace: Option<Box<SpanContext>>,
    /// Set if the slow log needs the request's details.
    pub stats: Option<Box<RequestStats>>,
    pub is_finished: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(Code::Cancelled);
        }
    }
}

impl Call {
    /// Returns the time until the client's deadline, if it set one.
    fn time_left(&self) -> Option<Duration> {
        let waited = || self.slow_log.clock.now().saturating_sub(self.started);
        self.grpc_headers.timeout.map(|timeout| timeout.saturating_sub(waited()))
    }

    /// Records the outcome.
    pub(crate) fn finish(&mut self, code: Code) {
        self.is_finished = true;
        let now = self.slow_log.clock.now();
        let elapsed = now.saturating_sub(self.started);
        self.method.record_handled(code, elapsed);
        if let (Some(trace), Some(traces)) = (self.trace.take(), &self.slow_log.traces) {
            traces.end(*trace, &self.method.path, code, elapsed);
        }
        if !self.is_streaming
            && self.slow_log.needs_stats(elapsed, now)
            && !BLOCKING_METHODS.contains(&&*self.method.path)
        {
            let (method, remote_addr, stats) = (&*self.method.path, self.remote_addr, self.stats.as_deref());
            self.slow_log.record(&FinishedCall { method, remote_addr, code, elapsed, stats }, now);
        }
    }
}

/// Converts a request body for tonic, counting its messages if the call is streaming.
pub(super) fn counted_body<B>(body: B, call: Option<&Call>) -> Body
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    match call.filter(|call| call.is_streaming) {
        Some(call) => message_count::count_received(body, call.method.clone()),
        None => Body::new(body),
    }
}

pub(super) fn serve<S>(service: &S, request: Request<Body>, call: Option<Call>) -> ResponseFuture
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !> + Clone,
    S::Future: Send + 'static,
{
    let outcome = service.clone().call(request).map(|response| {
        let Ok(response) = response;
        response
    });
    with_deadline(outcome, call)
}

/// Drives a call's future and records its outcome. If the deadline passes first, the future is
/// dropped, which cancels the work.
pub(super) fn with_deadline(
    future: impl Future<Output = Response<Body>> + Send + 'static,
    call: Option<Call>,
) -> ResponseFuture {
    // Use combinators: an `async` block would store the inner future twice and make every move
    // larger.
    let Some(time_left) = call.as_ref().and_then(Call::time_left) else {
        return Box::pin(future.map(|response| finish_response(response, call)));
    };
    let future = tokio::time::timeout(time_left, Box::pin(future));
    Box::pin(future.map(|result| {
        // The timer is coarse, so check the deadline again.
        let response = match result {
            Ok(response) if call.as_ref().and_then(Call::time_left) > Some(Duration::ZERO) => response,
            Ok(_) | Err(_) => headers::deadline_exceeded().into_http(),
        };
        finish_response(response, call)
    }))
}

/// Translates errors and applies compression. Finishes a unary call, or wraps a stream so that its
/// call finishes with it.
pub(super) fn finish_response(mut response: Response<Body>, call: Option<Call>) -> Response<Body> {
    let has_only_content_type = response.headers().len() <= 1;
    if !has_only_content_type {
        grpc::limits::request_size::translate_headers(response.headers_mut());
        grpc::limits::txn_depth::translate_headers(response.headers_mut());
    }
    let Some(mut call) = call else { return response };
    call.stats = response.extensions_mut().remove::<Box<RequestStats>>();
    // Skip the lookup in the common case.
    let code = if has_only_content_type { None } else { response.headers().get(GRPC_STATUS) };
    let code = code.map(|code| Code::from_bytes(code.as_bytes()));
    if call.grpc_headers.is_gzip && code.is_none() {
        response.headers_mut().insert(headers::GRPC_ENCODING, HeaderValue::from_static("gzip"));
        response = response.map(|body| Body::new(GzipBody::new(body, Direction::Deflate)));
    }
    if call.is_streaming && code.is_none() {
        let abort = abort_signal(&mut call);
        return response
            .map(|body| Body::new(StreamingBody { body, call: Some(call), sent: MessageCounter::default(), abort }));
    }
    // A unary response has a status in its headers only if it is an error.
    call.finish(code.unwrap_or(Code::Ok));
    response
}

fn status_code(headers: &HeaderMap) -> Code {
    headers.get(GRPC_STATUS).map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()))
}

/// Resolves to a status when a stream must end before its service ends it.
type AbortSignal = Pin<Box<dyn Future<Output = tonic::Status> + Send>>;

/// Returns a signal for the call's deadline and for leader loss, if either applies.
fn abort_signal(call: &mut Call) -> Option<AbortSignal> {
    let (leader_lost, time_left) = (call.leader_lost.take(), call.time_left());
    if leader_lost.is_none() && time_left.is_none() {
        return None;
    }
    Some(Box::pin(async move {
        tokio::select! {
            () = wait_for_leader_loss(leader_lost) => grpc::Error::from(raft::Error::NoLeader).into(),
            () = wait_for_deadline(time_left) => headers::deadline_exceeded(),
        }
    }))
}

/// Waits until the grace period without a leader expires.
async fn wait_for_leader_loss(leader_lost: Option<channel::Receiver<bool>>) {
    if let Some(mut leader_lost) = leader_lost
        && leader_lost.wait_for(|&is_lost| is_lost).await.is_ok()
    {
        return;
    }
    // The call needs no leader, or the member is shutting down, which ends streams with a different
    // status.
    std::future::pending().await
}

async fn wait_for_deadline(time_left: Option<Duration>) {
    match time_left {
        Some(time_left) => tokio::time::sleep(time_left).await,
        None => std::future::pending().await,
    }
}

/// Body of a streaming response. Counts messages, finishes the call with the code in the trailers,
/// and ends the stream early when `abort` fires.
struct StreamingBody {
    body: Body,
    call: Option<Call>,
    sent: MessageCounter,
    abort: Option<AbortSignal>,
}

impl StreamingBody {
    fn finish(&mut self, trailers: &HeaderMap) {
        if let Some(mut call) = self.call.take() {
            call.finish(status_code(trailers));
        }
    }
}

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if let Some(abort) = &mut self.abort
            && let Poll::Ready(status) = abort.as_mut().poll(cx)
        {
            (self.abort, self.body) = (None, Body::empty());
            let trailers = trailers(&status);
            self.finish(&trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(Ok(forwarded)) = &frame else { return Poll::Ready(frame) };
        if let Some(trailers) = forwarded.trailers_ref() {
            self.finish(trailers);
            self.abort = None;
        } else if let (Some(data), Self { call: Some(call), sent, .. }) = (forwarded.data_ref(), &mut *self) {
            call.method.sent.inc_by(sent.count(data));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

pub(super) fn reject(rejection: tonic::Status) -> ResponseFuture {
    Box::pin(std::future::ready(rejection.into_http()))
}
