//! Ends the streams that are open on a side when it stops being the active one. They end between
//! two messages with `Unavailable`, on which clients resume them.
//!
//! A watch resumes after the last revision that it has heard of. For a quiet key, that revision may
//! be compacted by now, and the client would have to list again. The old side is therefore asked
//! for a progress notification first, which it sends only once the stream has every event.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kelson::proto::etcdserverpb as pb;
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// A gRPC message starts with a compression flag and its length.
pub const PREFIX_BYTES: usize = 5;
/// The start of a message that is kept. A progress notification is shorter.
const HEAD_BYTES_MAX: usize = 128;
/// A `WatchRequest` with an empty `progress_request`.
const PROGRESS_REQUEST: Bytes = Bytes::from_static(&[0, 0, 0, 0, 2, 0x1a, 0]);
/// The ID in a response that concerns all watchers of a stream.
const ALL_WATCHERS: i64 = -1;
/// Time for which a watch waits for the notification. A stream that is behind gets none.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the status that ends a stream.
pub fn switched() -> Status {
    Status::unavailable("the migration has switched to another cluster")
}

/// Returns true if etcd of this version never sends a requested notification ahead of an event.
pub fn has_ordered_progress(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect();
    let [major, minor, patch, ..] = numbers[..] else { return false };
    matches!((major, minor, patch), (3, 4, 31..) | (3, 5, 13..) | (3, 6.., _) | (4.., _, _))
}

/// Forwards a watch's requests until `retired`. Then it asks for progress if `may_ask` says so.
pub fn watch_requests(body: Body, retired: CancellationToken, may_ask: impl Fn() -> bool + Send + 'static) -> Body {
    let frames = stream::unfold(Some((Messages::new(body), retired, may_ask)), async |state| {
        let (mut messages, retired, may_ask) = state?;
        tokio::select! {
            biased;
            () = retired.cancelled(), if messages.is_at_boundary() => {
                may_ask().then_some((Ok(Frame::data(PROGRESS_REQUEST)), None))
            }
            // A client's error must not be mistaken for a failure of the member.
            frame = messages.next() => Some((Ok::<_, Status>(frame?.ok()?), Some((messages, retired, may_ask)))),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Forwards responses until `retired`. A watch goes on until its progress notification.
pub fn responses(body: Body, retired: CancellationToken, is_watch: bool) -> Body {
    let deadline = retired.clone().cancelled_owned().then(async move |()| {
        if is_watch {
            tokio::time::sleep(PROGRESS_TIMEOUT).await;
        }
    });
    let frames = stream::unfold(Some((Messages::new(body), retired, deadline.boxed())), async |state| {
        let (mut messages, retired, mut deadline) = state?;
        let frame = tokio::select! {
            biased;
            () = &mut deadline, if messages.is_at_boundary() => {
                let mut trailers = HeaderMap::new();
                return Some((switched().add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None));
            }
            frame = messages.next() => frame?,
        };
        if retired.is_cancelled() && messages.has_ended_progress() {
            deadline = std::future::ready(()).boxed();
        }
        let goes_on = frame.as_ref().is_ok_and(Frame::is_data);
        Some((frame, goes_on.then_some((messages, retired, deadline))))
    });
    Body::new(StreamBody::new(frames))
}

/// Splits a body so that no frame spans two messages. It does not buffer messages.
struct Messages {
    body: Body,
    /// Received and not yet returned.
    pending: Bytes,
    /// The start of the current message, or of the last one at a boundary.
    head: Vec<u8>,
    /// The bytes of the current message that have been returned.
    position: usize,
}

impl Messages {
    fn new(body: Body) -> Self {
        Self { body, pending: Bytes::new(), head: Vec::new(), position: 0 }
    }

    fn is_at_boundary(&self) -> bool {
        self.position == 0
    }

    /// Returns true if the last frame completed a progress notification for all watchers.
    fn has_ended_progress(&self) -> bool {
        let Some(([0, ..], message)) = self.head.split_first_chunk::<PREFIX_BYTES>() else { return false };
        let is_progress = |response: pb::WatchResponse| response.watch_id == ALL_WATCHERS && !response.canceled;
        self.is_at_boundary() && pb::WatchResponse::decode(message).is_ok_and(is_progress)
    }

    /// Returns the next frame. Cancelling the call loses nothing.
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        while self.pending.is_empty() {
            match self.body.frame().await?.map(Frame::into_data) {
                Ok(Ok(data)) => self.pending = data,
                Ok(Err(trailers)) => return Some(Ok(trailers)),
                Err(status) => return Some(Err(status)),
            }
        }
        if self.is_at_boundary() {
            self.head.clear();
        }
        self.head.extend(self.pending.iter().take(HEAD_BYTES_MAX - self.head.len()));
        let length = match self.head.first_chunk::<PREFIX_BYTES>() {
            Some([_, length @ ..]) => PREFIX_BYTES + u32::from_be_bytes(*length) as usize,
            None => usize::MAX,
        };
        self.head.truncate(length);
        let data = self.pending.split_to(self.pending.len().min(length - self.position));
        self.position = (self.position + data.len()) % length;
        Some(Ok(Frame::data(data)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    fn framed(message: &impl Message) -> Vec<u8> {
        [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
    }

    /// Returns a body that stays open after `bytes`.
    fn open_body(bytes: &[u8], chunk_bytes: usize) -> Body {
        let frame = |chunk| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(chunk)));
        let frames: Vec<_> = bytes.chunks(chunk_bytes).map(frame).collect();
        Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())))
    }

    #[tokio::test]
    async fn stream_ends_between_messages_for_any_chunk_size() {
        let long = framed(&pb::WatchResponse { cancel_reason: "x".repeat(200), ..Default::default() });
        let progress = framed(&pb::WatchResponse { watch_id: ALL_WATCHERS, ..Default::default() });
        let sent = [&long[..], &progress, &long].concat();
        for chunk_bytes in 1..=sent.len() {
            for (is_watch, length) in [(false, long.len()), (true, long.len() + progress.len())] {
                let retired = CancellationToken::new();
                let mut body = responses(open_body(&sent, chunk_bytes), retired.clone(), is_watch);
                let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
                retired.cancel();
                let rest = tokio::task::unconstrained(body.collect()).await.unwrap();
                assert_eq!(rest.trailers().unwrap()["grpc-status"], "14");
                assert_eq!([first, rest.to_bytes()].concat(), sent[..length], "{chunk_bytes}");
            }
        }
    }

    #[test]
    fn progress_is_requested_only_where_it_cannot_overtake_events() {
        let request = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        assert_eq!(framed(&pb::WatchRequest { request_union: Some(request) }), PROGRESS_REQUEST);
        assert!(["3.4.31", "3.5.13", "3.6.0-rc.1", "3.7.3"].into_iter().all(has_ordered_progress));
        assert!(!["3.3.27", "3.4.30", "3.5.12", ""].into_iter().any(has_ordered_progress));
    }
}
