//! Small questions to a member that share one call, for as long as the connection lasts.
//!
//! Whoever renews a lease or reads has members ask each other something of some ten bytes, and nobody else may be there to share that. A
//! call of its own has three heads to write and to read, and a stream and a task to make and to end, which cost several times what the
//! message does. Here a question is one frame, and its reply another. A member of a former version does not know such a call, and is asked
//! as before.

use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::{Answers, Ask, CallError, Requests, broken, framed};
use crate::proto::peer;

/// What is asked so: nothing that is large, or does harm when it is asked twice.
pub const METHODS: [&str; 3] = ["Confirm", "ReadIndex", "Renew"];
/// The method that carries them.
pub const METHOD: &str = "Talk";

/// What comes back for a question, or why nothing does.
type Replied = Result<peer::Reply, Status>;

/// The questions on one connection.
#[derive(Default)]
pub struct Talk {
    /// Guards the call; locked to put a question, and to give a reply to whoever waits for it.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// There from the first question on.
    call: Option<Call>,
    /// The other end does not know such a call.
    is_unknown: bool,
}

struct Call {
    questions: Requests,
    /// The number of the last one.
    last: u64,
    /// Who waits for which reply. There are few.
    waiting: Vec<(u64, oneshot::Sender<Replied>)>,
    /// Takes the replies.
    _reader: AbortOnDropHandle<()>,
}

impl Talk {
    /// Puts a question, in a call that is begun if there is none. `None`, or an end without a reply: the other end does not know such
    /// calls.
    ///
    /// # Errors
    /// The connection has broken.
    pub fn put<Q: Ask>(
        self: &Arc<Self>,
        request: &Q,
        runtime: &Handle,
        begin: impl FnOnce() -> Result<(Requests, Answers<peer::Reply>), CallError>,
    ) -> Result<Option<oneshot::Receiver<Replied>>, CallError> {
        let mut state = self.state.lock();
        if state.is_unknown {
            return Ok(None);
        }
        let call = match state.call.take() {
            Some(call) => call,
            None => {
                let (questions, replies) = begin()?;
                let reader = AbortOnDropHandle::new(runtime.spawn(read(Arc::downgrade(self), replies)));
                Call { questions, last: 0, waiting: Vec::new(), _reader: reader }
            }
        };
        let call = state.call.insert(call);
        // Some have given up.
        call.waiting.retain(|(_, asker)| !asker.is_closed());
        call.last += 1;
        let question =
            peer::Question { number: call.last, method: Q::METHOD.to_owned(), message: request.encode_to_vec().into() };
        let sent = call.questions.0.send_data(framed(&question), false);
        sent.map_err(|error| CallError::Unknown(broken(&error)))?;
        let (asker, replied) = oneshot::channel();
        call.waiting.push((call.last, asker));
        Ok(Some(replied))
    }

    fn pass_on(&self, reply: peer::Reply) {
        let mut state = self.state.lock();
        let Some(call) = &mut state.call else { return };
        if let Some(at) = call.waiting.iter().position(|(number, _)| *number == reply.number) {
            // Whoever has given up needs it no more.
            call.waiting.swap_remove(at).1.send(Ok(reply)).ok();
        }
    }

    /// The call is over. Those who wait are told why, or that they are to ask otherwise.
    fn end(&self, status: &Status) {
        let is_unknown = matches!(status.code(), Code::Unimplemented | Code::Ok);
        let call = {
            let mut state = self.state.lock();
            state.is_unknown = is_unknown;
            state.call.take()
        };
        for (_, asker) in call.into_iter().flat_map(|call| call.waiting).filter(|_| !is_unknown) {
            // As above.
            asker.send(Err(status.clone())).ok();
        }
    }
}

/// Takes the replies of a call, for as long as somebody may put questions.
async fn read(talk: Weak<Talk>, mut replies: Answers<peer::Reply>) {
    loop {
        let next = replies.next().await.unwrap_or_else(|| Err(Status::ok("")));
        let Some(talk) = talk.upgrade() else { return };
        match next {
            Ok(reply) => talk.pass_on(reply),
            Err(status) => return talk.end(&status),
        }
    }
}

/// The answer in a reply.
pub fn answer<A: Message + Default>(reply: peer::Reply) -> Result<A, Status> {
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
    use crate::raft::transport::conn_stats::Wire;
    use crate::raft::transport::connection::{HEAD_BYTES, Line};

    /// What a member is asked for, and when a connection to it ends.
    type Called = Arc<Mutex<Vec<String>>>;

    fn status(code: &'static str) -> HeaderMap {
        HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(code))])
    }

    /// Replies to two questions at a time, to the later one first, with the term that was named; refuses term 0, and ends the call with the
    /// last one that there is.
    async fn reply_in_pairs(mut questions: RecvStream, mut respond: SendResponse<Bytes>) {
        let mut replies = respond.send_response(Response::new(()), false).unwrap();
        let mut pair = Vec::new();
        while let Some(Ok(frame)) = questions.data().await {
            let peer::Question { number, message, .. } = peer::Question::decode(frame.slice(HEAD_BYTES..)).unwrap();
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
                pair.drain(..).rev().for_each(|reply| replies.send_data(framed(&reply), false).unwrap());
            }
        }
    }

    async fn serve(far: DuplexStream, talks: bool, called: Called) {
        let mut connection = h2::server::handshake(far).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let method = request.uri().path().trim_start_matches("/kelson_peer.Peer/").to_owned();
            called.lock().push(method.clone());
            if method != METHOD {
                let mut answer = respond.send_response(Response::new(()), false).unwrap();
                answer.send_data(framed(&peer::ReadIndexResponse { index: 7 }), false).unwrap();
                answer.send_trailers(status("0")).unwrap();
            } else if talks {
                tokio::spawn(reply_in_pairs(request.into_body(), respond));
            } else {
                let mut unknown = Response::new(());
                *unknown.headers_mut() = status("12");
                respond.send_response(unknown, true).unwrap();
            }
        }
        called.lock().push("end".to_owned());
    }

    /// A line to a member that knows of such calls, or does not.
    fn line(talks: bool) -> (Line, Called) {
        let called = Called::default();
        let count = called.clone();
        let open = move || {
            let (near, far) = duplex(1 << 16);
            tokio::spawn(serve(far, talks, count.clone()));
            async { Ok(Wire::new(Box::new(near), None)) }.boxed()
        };
        (Line::new(Box::new(open)), called)
    }

    async fn ask(line: &Line, term: u64) -> Result<u64, Code> {
        let vote = Some(peer::Ballot { term, ..Default::default() });
        match line.talk(&peer::ReadIndexRequest { envelope: None, vote }).await {
            Ok(answer) => Ok(answer.index),
            Err(CallError::Unknown(status)) => Err(status.code()),
            Err(failure) => panic!("{failure}"),
        }
    }

    #[tokio::test]
    async fn questions_share_a_call_and_each_has_its_own_reply() {
        let (line, called) = line(true);
        assert_eq!(tokio::join!(ask(&line, 5), ask(&line, 6)), (Ok(5), Ok(6)));
        assert_eq!(tokio::join!(ask(&line, 0), ask(&line, 6)), (Err(Code::FailedPrecondition), Ok(6)));
        assert!(futures_util::poll!(Box::pin(ask(&line, 5))).is_pending());
        assert_eq!(ask(&line, 6).await, Ok(6), "whoever was before has given up");
        assert_eq!(*called.lock(), ["Talk"]);
        assert_eq!(ask(&line, u64::MAX).await, Err(Code::Unavailable));
        assert_eq!(tokio::join!(ask(&line, 5), ask(&line, 6)), (Ok(5), Ok(6)));
        assert_eq!(*called.lock(), ["Talk", "Talk"], "it had ended");
    }

    #[tokio::test]
    async fn a_member_of_a_former_version_is_asked_in_calls_of_their_own() {
        let (line, called) = line(false);
        assert_eq!([ask(&line, 7).await, ask(&line, 7).await], [Ok(7), Ok(7)]);
        assert_eq!(*called.lock(), ["Talk", "ReadIndex", "ReadIndex"]);
    }

    /// The call goes on for ever by itself.
    #[tokio::test]
    async fn a_connection_that_is_let_go_ends_when_nobody_waits_there() {
        let (line, called) = line(true);
        let mut first = Box::pin(ask(&line, 5));
        while called.lock().is_empty() {
            assert!(futures_util::poll!(&mut first).is_pending());
            tokio::task::yield_now().await;
        }
        line.hang_up();
        drop(first);
        let ended = async {
            while called.lock().last().is_none_or(|last| last != "end") {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), ended).await.expect("it ends");
    }
}
