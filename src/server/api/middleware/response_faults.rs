//! Delays responses and disconnects watch streams in a test cluster. `api::services` applies it
//! outside all other steps, where the network would be, so it also covers the JSON gateway.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::watch_body::trailers;
use crate::api::faults::Faults;
use crate::api::router::ResponseFuture;

/// Selects the faults that apply to a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A watch stream. Each message is delayed, and the stream can be disconnected.
    Watch,
    /// Another stream that stays open. Each message is delayed.
    OpenEnded,
    /// A unary call or a download. The response is delayed once.
    Finite,
}

impl CallKind {
    /// Classifies a gRPC method.
    pub(crate) fn of(path: &str) -> Self {
        match path {
            "/etcdserverpb.Watch/Watch" => Self::Watch,
            "/etcdserverpb.Lease/LeaseKeepAlive" | "/v3electionpb.Election/Observe" => Self::OpenEnded,
            _ => Self::Finite,
        }
    }
}

/// Applies a member's faults to a call that has not been polled yet.
pub(crate) fn apply(faults: Arc<Faults>, kind: CallKind, call: ResponseFuture) -> ResponseFuture {
    Box::pin(async move {
        let disconnect = if kind == CallKind::Watch { Some(connect_watch(&faults).await) } else { None };
        let response = call.await;
        if kind != CallKind::Finite && !http_body::Body::is_end_stream(response.body()) {
            return response.map(|body| Body::new(FaultyStream { body, faults, disconnect, delayed: None }));
        }
        if let Some(delay) = start_delay(&faults) {
            delay.await;
        }
        response
    })
}

/// Waits until watches may connect. Returns a future that resolves at the next disconnection.
async fn connect_watch(faults: &Faults) -> BoxFuture<'static, ()> {
    // Neither wait can fail, because the call keeps the sender alive.
    let mut disconnected = faults.cluster.watches_disconnected.subscribe();
    disconnected.wait_for(|&is_disconnected| !is_disconnected).await.ok();
    // Unconstrained, because a task that has used up its budget must still see the disconnection.
    Box::pin(tokio::task::coop::unconstrained(async move {
        disconnected.changed().await.ok();
    }))
}

/// If responses are slow, returns a future that resolves after the delay or when it is removed.
fn start_delay(faults: &Faults) -> Option<BoxFuture<'static, ()>> {
    let delay = *faults.response_delay.borrow();
    if delay.is_zero() {
        return None;
    }
    let mut setting = faults.response_delay.subscribe();
    Some(Box::pin(async move {
        tokio::time::timeout(delay, setting.wait_for(|delay| delay.is_zero())).await.ok();
    }))
}

type NextFrame = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// The response body of a long-lived stream. It holds at most one frame, to preserve backpressure.
struct FaultyStream {
    body: Body,
    faults: Arc<Faults>,
    disconnect: Option<BoxFuture<'static, ()>>,
    delayed: Option<(BoxFuture<'static, ()>, Frame<Bytes>)>,
}

impl FaultyStream {
    fn poll_delayed(&mut self, cx: &mut Context<'_>) -> NextFrame {
        if self.delayed.is_none() {
            let next = ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), cx));
            match (next, start_delay(&self.faults)) {
                (Some(Ok(frame)), Some(delay)) => self.delayed = Some((delay, frame)),
                (next, _) => return Poll::Ready(next),
            }
        }
        if let Some((delay, _)) = &mut self.delayed {
            ready!(delay.as_mut().poll(cx));
        }
        Poll::Ready(self.delayed.take().map(|(_, frame)| Ok(frame)))
    }
}

impl http_body::Body for FaultyStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        // Take the frame first, so that no event from after the disconnection can be sent.
        let next = self.poll_delayed(cx);
        let has_ended = matches!(next, Poll::Ready(None));
        if has_ended || self.disconnect.as_mut().is_none_or(|disconnect| disconnect.as_mut().poll(cx).is_pending()) {
            return next;
        }
        (self.body, self.disconnect, self.delayed) = (Body::empty(), None, None);
        // grpc-go reports a closed connection with this status.
        Poll::Ready(Some(Ok(Frame::trailers(trailers(&Status::unavailable("transport is closing"))))))
    }

    fn is_end_stream(&self) -> bool {
        self.delayed.is_none() && self.body.is_end_stream()
    }
}
