//! Multiplexes small peer requests over one long-lived `Talk` stream per connection.
//!
//! A lease renewal or linearizable read causes a peer request of a few dozen bytes, often with
//! nothing to batch it with. A separate gRPC call needs three header blocks, a stream and a task,
//! which cost several times as much as the message. On the shared stream, a request and its reply
//! are one frame each. Without it, a lone linearizable read costs about 14 % more CPU.
//! A member that has not started Raft yet does not implement `Talk`, and gets ordinary unary calls.

use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use kelson_base::proto::peer;
use kelson_base::task::{self, Task};
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::{CallError, RequestSink, ResponseStream, UnaryRequest, encode_frame, unavailable};

/// The methods that are multiplexed. Their requests must be small and idempotent.
pub(crate) const MULTIPLEXED_METHODS: [&str; 3] = ["Confirm", "ReadIndex", "Renew"];
/// The streaming method that carries the multiplexed requests.
pub(crate) const STREAM_METHOD: &str = "Talk";

/// The reply to a request, or the error that ended the stream.
type ReplyResult = Result<peer::Reply, Status>;

/// The multiplexer of one connection.
#[derive(Default)]
pub(crate) struct Mux {
    /// Locked to send a request and to dispatch a reply.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Opened by the first request.
    call: Option<SharedCall>,
    /// True if the peer does not implement the shared stream.
    is_unsupported: bool,
}

struct SharedCall {
    requests: RequestSink,
    /// Sequence number of the last request.
    last_number: u64,
    /// Callers by sequence number. There are few, so a linear search suffices.
    waiters: Vec<(u64, oneshot::Sender<ReplyResult>)>,
    /// The task that reads and dispatches replies.
    _reader: Task<()>,
}

impl Mux {
    /// Sends a request, opening the shared stream if necessary, and returns a receiver for the
    /// reply. If the peer does not support multiplexing, returns `None` or a receiver that closes
    /// without a reply.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub(crate) fn send<Q: UnaryRequest>(
        self: &Arc<Self>,
        request: &Q,
        runtime: &Handle,
        open_stream: impl FnOnce() -> Result<(RequestSink, ResponseStream<peer::Reply>), CallError>,
    ) -> Result<Option<oneshot::Receiver<ReplyResult>>, CallError> {
        let mut state = self.state.lock();
        if state.is_unsupported {
            return Ok(None);
        }
        let call = match state.call.take() {
            Some(call) => call,
            None => {
                let (requests, replies) = open_stream()?;
                let reader = task::spawn_on(runtime, read_replies(Arc::downgrade(self), replies)).abort_on_drop();
                SharedCall { requests, last_number: 0, waiters: Vec::new(), _reader: reader }
            }
        };
        let call = state.call.insert(call);
        // Drop cancelled callers.
        call.waiters.retain(|(_, waiter)| !waiter.is_closed());
        call.last_number += 1;
        let question = peer::Question {
            number: call.last_number,
            method: Q::METHOD.to_owned(),
            message: request.encode_to_vec().into(),
        };
        let sent = call.requests.0.send_data(encode_frame(&question), false);
        sent.map_err(|error| CallError::Unknown(unavailable(&error)))?;
        let (waiter, receiver) = oneshot::channel();
        call.waiters.push((call.last_number, waiter));
        Ok(Some(receiver))
    }

    fn dispatch(&self, reply: peer::Reply) {
        let mut state = self.state.lock();
        let Some(call) = &mut state.call else { return };
        if let Some(position) = call.waiters.iter().position(|(number, _)| *number == reply.number) {
            // The caller may have been cancelled.
            call.waiters.swap_remove(position).1.send(Ok(reply)).ok();
        }
    }

    /// Handles the end of the stream. Waiters get the error, or are dropped so that they fall back
    /// to unary calls.
    fn on_stream_end(&self, status: &Status) {
        let is_unsupported = matches!(status.code(), Code::Unimplemented | Code::Ok);
        let call = {
            let mut state = self.state.lock();
            state.is_unsupported = is_unsupported;
            state.call.take()
        };
        for (_, waiter) in call.into_iter().flat_map(|call| call.waiters).filter(|_| !is_unsupported) {
            // The caller may have been cancelled.
            waiter.send(Err(status.clone())).ok();
        }
    }
}

/// Dispatches replies until the stream ends or the multiplexer is dropped.
async fn read_replies(mux: Weak<Mux>, mut replies: ResponseStream<peer::Reply>) {
    loop {
        let next = replies.next().await.unwrap_or_else(|| Err(Status::ok("")));
        let Some(mux) = mux.upgrade() else { return };
        match next {
            Ok(reply) => mux.dispatch(reply),
            Err(status) => return mux.on_stream_end(&status),
        }
    }
}

/// Decodes a reply into its response message or error status.
pub(crate) fn decode_reply<A: Message + Default>(reply: peer::Reply) -> Result<A, Status> {
    if reply.code != i32::from(Code::Ok) {
        return Err(Status::new(Code::from(reply.code), reply.reason));
    }
    A::decode(reply.message).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::FutureExt;
    use h2::RecvStream;
    use h2::server::SendResponse;
    use http::{HeaderMap, HeaderValue, Response};
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::raft::transport::conn_stats::MeteredStream;
    use crate::raft::transport::connection::{Connection, PREFIX_BYTES};

    /// The methods called on a mock peer, followed by "end" when the connection closes.
    type CallLog = Arc<Mutex<Vec<String>>>;

    fn status(code: &'static str) -> HeaderMap {
        HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(code))])
    }

    /// Replies to requests in pairs, in reverse order, echoing each request's term as the index.
    /// Rejects term 0, and ends the stream on term `u64::MAX`.
    async fn reply_in_pairs(mut requests: RecvStream, mut respond: SendResponse<Bytes>) {
        let mut replies = respond.send_response(Response::new(()), false).unwrap();
        let mut pair = Vec::new();
        while let Some(Ok(frame)) = requests.data().await {
            let peer::Question { number, message, .. } = peer::Question::decode(frame.slice(PREFIX_BYTES..)).unwrap();
            let request = peer::ReadIndexRequest::decode(message).unwrap();
            let reply = match request.vote.unwrap().term {
                0 => peer::Reply { number, code: 9, reason: "none".to_owned(), ..Default::default() },
                u64::MAX => return replies.send_trailers(status("14")).unwrap(),
                index => {
                    let message = peer::ReadIndexResponse { index }.encode_to_vec().into();
                    peer::Reply { number, message, ..Default::default() }
                }
            };
            pair.push(reply);
            if pair.len() == 2 {
                pair.drain(..).rev().for_each(|reply| replies.send_data(encode_frame(&reply), false).unwrap());
            }
        }
    }

    async fn serve(server_io: DuplexStream, supports_mux: bool, calls: CallLog) {
        let mut connection = h2::server::handshake(server_io).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let method = request.uri().path().trim_start_matches("/kelson_peer.Peer/").to_owned();
            calls.lock().push(method.clone());
            if method != STREAM_METHOD {
                let mut response = respond.send_response(Response::new(()), false).unwrap();
                response.send_data(encode_frame(&peer::ReadIndexResponse { index: 7 }), false).unwrap();
                response.send_trailers(status("0")).unwrap();
            } else if supports_mux {
                tokio::spawn(reply_in_pairs(request.into_body(), respond));
            } else {
                let mut unimplemented = Response::new(());
                *unimplemented.headers_mut() = status("12");
                respond.send_response(unimplemented, true).unwrap();
            }
        }
        calls.lock().push("end".to_owned());
    }

    /// Returns a connection to a mock peer with or without multiplexing support.
    fn mock_connection(supports_mux: bool) -> (Connection, CallLog) {
        let calls = CallLog::default();
        let server_calls = calls.clone();
        let open = move || {
            let (client_io, server_io) = duplex(1 << 16);
            tokio::spawn(serve(server_io, supports_mux, server_calls.clone()));
            async { Ok(MeteredStream::new(Box::new(client_io), None)) }.boxed()
        };
        (Connection::new(Box::new(open)), calls)
    }

    async fn read_index(client: &Connection, term: u64) -> Result<u64, Code> {
        let vote = Some(peer::Ballot { term, ..Default::default() });
        match client.unary_multiplexed(&peer::ReadIndexRequest { envelope: None, vote }).await {
            Ok(response) => Ok(response.index),
            Err(CallError::Unknown(status)) => Err(status.code()),
            Err(failure) => panic!("{failure}"),
        }
    }

    #[tokio::test]
    async fn requests_share_stream_and_get_matching_replies() {
        let (client, calls) = mock_connection(true);
        assert_eq!(tokio::join!(read_index(&client, 5), read_index(&client, 6)), (Ok(5), Ok(6)));
        assert_eq!(
            tokio::join!(read_index(&client, 0), read_index(&client, 6)),
            (Err(Code::FailedPrecondition), Ok(6))
        );
        assert!(futures_util::poll!(Box::pin(read_index(&client, 5))).is_pending());
        assert_eq!(read_index(&client, 6).await, Ok(6), "the cancelled request's reply is ignored");
        assert_eq!(*calls.lock(), ["Talk"]);
        assert_eq!(read_index(&client, u64::MAX).await, Err(Code::Unavailable));
        assert_eq!(tokio::join!(read_index(&client, 5), read_index(&client, 6)), (Ok(5), Ok(6)));
        assert_eq!(*calls.lock(), ["Talk", "Talk"], "the stream was reopened");
    }

    #[tokio::test]
    async fn peer_without_the_stream_gets_unary_calls() {
        let (client, calls) = mock_connection(false);
        assert_eq!([read_index(&client, 7).await, read_index(&client, 7).await], [Ok(7), Ok(7)]);
        assert_eq!(*calls.lock(), ["Talk", "ReadIndex", "ReadIndex"]);
    }

    /// The shared stream never ends by itself, so it must not keep the connection alive.
    #[tokio::test]
    async fn reset_connection_closes_after_last_waiter() {
        let (client, calls) = mock_connection(true);
        let mut first = Box::pin(read_index(&client, 5));
        while calls.lock().is_empty() {
            assert!(futures_util::poll!(&mut first).is_pending());
            tokio::task::yield_now().await;
        }
        client.reset();
        drop(first);
        let ended = async {
            while calls.lock().last().is_none_or(|last| last != "end") {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), ended).await.expect("the connection closes");
    }
}
