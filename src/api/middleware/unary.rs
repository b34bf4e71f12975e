//! The usual shape of a unary gRPC call, answered without tonic's streams: the request is one whole message that ends the
//! stream. Whatever looks otherwise (compressed, too large, malformed) goes to the generated service with nothing lost, so
//! that every refusal is tonic's.
//!
//! tonic reads a unary request as a stream of messages through a buffer of its own and writes the answer as one; measured
//! in `benches/HISTORY.md`, that costs more than looking up a key does.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::{Response, header};
use http_body::{Frame, SizeHint};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

pub use super::response_body::Answer;
use super::response_body::{self, HEAD_BYTES};
use crate::api::grpc::limits::response_budget::Untaken;

/// Frames shorter than this are put together, for each takes some room of its own …
const SHORT_BYTES: usize = 4 << 10;
/// … up to so much.
const JOINED_BYTES: usize = 4 * SHORT_BYTES;

/// A request's message, or what was read of its body.
pub enum Asked<Q, B: http_body::Body> {
    /// The usual shape, and the bytes that it had.
    Message(Q, Bytes),
    /// Any other.
    Other(Begun<B>),
}

/// Reads the body of a request of the usual shape, of at most `bytes_max` bytes.
pub async fn read<Q, B>(body: &mut B, bytes_max: usize) -> Asked<Q, B>
where
    Q: Message + Default,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let (mut frames, mut short) = (VecDeque::new(), BytesMut::new());
    let (mut bytes, mut is_begun) = (0, false);
    let is_end = loop {
        let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await else { break true };
        // It is one frame, but for a large message.
        if bytes == 0
            && body.is_end_stream()
            && let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref)
            && let Some(encoded) = whole(data, bytes_max)
            && let Ok(message) = Q::decode(encoded.clone())
        {
            return Asked::Message(message, encoded);
        }
        let len = frame.as_ref().ok().and_then(|frame| frame.data_ref()).map(Bytes::len);
        is_begun = true;
        match frame {
            Ok(frame) if len.is_some_and(|len| len < SHORT_BYTES) => {
                short.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                if short.len() >= JOINED_BYTES {
                    frames.push_back(Ok(Frame::data(short.split().freeze())));
                }
            }
            frame => {
                keep(&mut frames, &mut short);
                frames.push_back(frame);
            }
        }
        bytes += len.unwrap_or(0);
        if len.is_none() || bytes > HEAD_BYTES + bytes_max {
            break false;
        }
        if body.is_end_stream() {
            keep(&mut frames, &mut short);
            if let Some(encoded) = whole(&joined(&frames, bytes), bytes_max)
                && let Ok(message) = Q::decode(encoded.clone())
            {
                return Asked::Message(message, encoded);
            }
            break false;
        }
    };
    keep(&mut frames, &mut short);
    if is_begun && frames.is_empty() {
        frames.push_back(Ok(Frame::data(Bytes::new())));
    }
    Asked::Other(Begun { is_end: is_end && frames.is_empty(), frames })
}

/// Puts the short frames behind those before, as one.
fn keep<E>(frames: &mut VecDeque<Result<Frame<Bytes>, E>>, short: &mut BytesMut) {
    if !short.is_empty() {
        frames.push_back(Ok(Frame::data(short.split().freeze())));
    }
}

/// The frames that were read of a body.
pub struct Begun<B: http_body::Body> {
    frames: VecDeque<Result<Frame<B::Data>, B::Error>>,
    /// The body had no frame at all.
    is_end: bool,
}

impl<B: http_body::Body> Begun<B> {
    /// The whole body again.
    pub fn and(self, rest: B) -> Rejoined<B> {
        Rejoined { frames: self.frames, rest, is_end: self.is_end }
    }
}

/// What frames hold together; nobody copies what came as one.
fn joined<E>(frames: &VecDeque<Result<Frame<Bytes>, E>>, bytes: usize) -> Bytes {
    let mut parts = frames.iter().filter_map(|frame| frame.as_ref().ok()?.data_ref());
    if frames.len() == 1 {
        return parts.next().cloned().unwrap_or_default();
    }
    let mut all = BytesMut::with_capacity(bytes);
    parts.for_each(|part| all.extend_from_slice(part));
    all.freeze()
}

/// The message in bytes that hold exactly one, not compressed.
fn whole(data: &Bytes, bytes_max: usize) -> Option<Bytes> {
    let (head, message) = data.split_first_chunk::<HEAD_BYTES>()?;
    let [0, len @ ..] = *head else { return None };
    let len = u32::from_be_bytes(len) as usize;
    (len == message.len() && len <= bytes_max).then(|| data.slice(HEAD_BYTES..))
}

/// The answer to a unary call: head, message, and the code behind it.
pub fn answer<A: Answer>(answer: Result<A, Status>, untaken: &Untaken) -> Response<Body> {
    match answer.and_then(|answer| response_body::Body::new(answer, untaken)) {
        Ok(body) => {
            let mut response = Response::new(Body::new(body));
            response.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
            response
        }
        Err(status) => status.into_http(),
    }
}

/// A body whose first frames were looked at.
pub struct Rejoined<B: http_body::Body> {
    frames: VecDeque<Result<Frame<B::Data>, B::Error>>,
    rest: B,
    /// The body had no frame at all.
    is_end: bool,
}

impl<B> http_body::Body for Rejoined<B>
where
    B: http_body::Body<Data = Bytes, Error: Unpin> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.is_end {
            return Poll::Ready(None);
        }
        if let Some(frame) = self.frames.pop_front() {
            return Poll::Ready(Some(frame));
        }
        let frame = ready!(Pin::new(&mut self.rest).poll_frame(cx));
        self.is_end = frame.is_none();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.is_end || (self.frames.is_empty() && self.rest.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.size_hint();
        let data = self.frames.iter().filter_map(|frame| frame.as_ref().ok()?.data_ref());
        let read = data.map(Buf::remaining).sum::<usize>() as u64;
        let mut whole = SizeHint::new();
        whole.set_lower(rest.lower() + read);
        if let Some(upper) = rest.upper() {
            whole.set_upper(upper + read);
        }
        whole
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;

    use http_body::Body as _;
    use http_body_util::BodyExt;

    use super::*;
    use crate::proto::etcdserverpb as pb;

    struct Frames(VecDeque<Frame<Bytes>>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.pop_front().map(Ok))
        }

        fn is_end_stream(&self) -> bool {
            self.0.is_empty()
        }
    }

    fn request() -> pb::RangeRequest {
        pb::RangeRequest { key: "k".into(), limit: 7, ..Default::default() }
    }

    fn encoded() -> Vec<u8> {
        encode(&request())
    }

    fn encode(request: &pb::RangeRequest) -> Vec<u8> {
        [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat()
    }

    async fn ask(frames: Vec<Vec<u8>>) -> Result<pb::RangeRequest, Rejoined<Frames>> {
        let frames = frames.into_iter().map(|bytes| Frame::data(Bytes::from(bytes))).collect();
        let mut body = Frames(frames);
        match read(&mut body, 100).await {
            Asked::Message(message, _) => Ok(message),
            Asked::Other(begun) => Err(begun.and(body)),
        }
    }

    #[tokio::test]
    async fn one_whole_message_is_taken_in_however_many_frames_it_comes() {
        let (left, right) = (encoded()[..3].to_vec(), encoded()[3..].to_vec());
        for frames in [vec![encoded()], vec![left, right], vec![encoded(), vec![]]] {
            match ask(frames).await {
                Ok(message) => assert_eq!(message, request()),
                Err(_) => panic!("the usual shape"),
            }
        }
    }

    #[tokio::test]
    async fn very_many_short_frames_take_no_more_room_than_their_bytes() {
        let message = pb::RangeRequest { key: vec![b'k'; 50_000].into(), ..Default::default() };
        let begin = &encode(&message)[..50_000];
        let mut body = Frames(begin.iter().map(|byte| Frame::data(Bytes::copy_from_slice(&[*byte]))).collect());
        let Asked::<pb::RangeRequest, _>::Other(begun) = read(&mut body, 1 << 20).await else {
            panic!("it is cut off")
        };
        assert!(begun.frames.len() < 10, "{} frames", begun.frames.len());
        assert_eq!(begun.and(body).collect().await.unwrap().to_bytes(), begin);
    }

    #[tokio::test]
    async fn every_other_shape_is_passed_on_whole() {
        let good = encoded();
        let compressed = [&[1][..], &good[1..]].concat();
        let malformed = [&[0, 0, 0, 0, 1][..], &[0xff]].concat();
        let large = encode(&pb::RangeRequest { key: vec![b'k'; 200].into(), ..Default::default() });
        let (left, right) = large.split_at(150);
        let cases: [Vec<Vec<u8>>; 8] = [
            vec![],
            vec![vec![]],
            vec![left.to_vec(), right.to_vec()],
            vec![good[..7].to_vec()],
            vec![[&good[..], &good].concat()],
            vec![compressed],
            vec![malformed],
            vec![large.clone()],
        ];
        for frames in cases {
            let Err(passed) = ask(frames.clone()).await else { panic!("taken: {frames:?}") };
            assert_eq!(passed.is_end_stream(), frames.is_empty());
            assert_eq!(passed.collect().await.unwrap().to_bytes(), frames.concat(), "{frames:?}");
        }
    }

    #[tokio::test]
    async fn an_answer_is_its_message_and_a_code_of_zero() {
        let message =
            pb::PutResponse { header: Some(pb::ResponseHeader { revision: 3, ..Default::default() }), prev_kv: None };
        let response = answer(Ok(message.clone()), &Untaken::new(0));
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let bytes = body.to_bytes();
        assert_eq!(pb::PutResponse::decode(&bytes[HEAD_BYTES..]).unwrap(), message);
        assert_eq!(bytes[..HEAD_BYTES], [0, 0, 0, 0, (bytes.len() - HEAD_BYTES) as u8]);
    }

    #[test]
    fn a_refusal_is_a_head_only() {
        let response = answer::<pb::PutResponse>(Err(Status::not_found("no such thing")), &Untaken::new(0));
        assert_eq!(response.headers()["grpc-status"], "5");
        assert!(response.body().is_end_stream());
    }
}
