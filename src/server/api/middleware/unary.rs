//! Fast path for unary gRPC calls, which `services` uses for the most frequent methods.
//!
//! It exists because tonic treats a unary call as two one-message streams, each with its own
//! buffer, and that overhead costs more than a key lookup.
//!
//! Only the common case is handled here: exactly one uncompressed message that ends the stream. Any
//! other request (compressed, oversized or malformed) is replayed in full to tonic,
//! so protocol errors still come from there.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::{Response, header};
use http_body::{Frame, SizeHint};
use kelson_base::proto::Codec;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec as _, Streaming};

use super::response_body::{IntoBody, PREFIX_BYTES};

/// Smaller frames are coalesced, because each buffered frame has a fixed overhead.
const SMALL_FRAME_BYTES: usize = 4 << 10;
/// Target size of a coalesced frame.
const COALESCED_BYTES: usize = 4 * SMALL_FRAME_BYTES;

/// The result of [`read`].
pub(crate) enum UnaryRequest<Q, B: http_body::Body> {
    /// The decoded message and its encoding.
    Message(Q, Bytes),
    /// The request needs tonic's general path.
    Fallback(BufferedFrames<B>),
}

/// Reads a body that should hold one message of at most `bytes_max` bytes.
pub(crate) async fn read<Q, B>(body: &mut B, bytes_max: usize) -> UnaryRequest<Q, B>
where
    Q: Message + Default,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let (mut frames, mut small) = (VecDeque::new(), BytesMut::new());
    let (mut bytes, mut has_frames) = (0, false);
    let is_end = loop {
        let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await else { break true };
        // All but large messages arrive in a single frame.
        if bytes == 0
            && body.is_end_stream()
            && let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref)
            && let Some(encoded) = single_message(data, bytes_max)
            && let Ok(message) = Q::decode(encoded.clone())
        {
            return UnaryRequest::Message(message, encoded);
        }
        let len = frame.as_ref().ok().and_then(|frame| frame.data_ref()).map(Bytes::len);
        has_frames = true;
        match frame {
            Ok(frame) if len.is_some_and(|len| len < SMALL_FRAME_BYTES) => {
                small.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                if small.len() >= COALESCED_BYTES {
                    frames.push_back(Ok(Frame::data(small.split().freeze())));
                }
            }
            frame => {
                flush_small(&mut frames, &mut small);
                frames.push_back(frame);
            }
        }
        bytes += len.unwrap_or(0);
        if len.is_none() || bytes > PREFIX_BYTES + bytes_max {
            break false;
        }
        if body.is_end_stream() {
            flush_small(&mut frames, &mut small);
            if let Some(encoded) = single_message(&concat_frames(&frames, bytes), bytes_max)
                && let Ok(message) = Q::decode(encoded.clone())
            {
                return UnaryRequest::Message(message, encoded);
            }
            break false;
        }
    };
    flush_small(&mut frames, &mut small);
    if has_frames && frames.is_empty() {
        frames.push_back(Ok(Frame::data(Bytes::new())));
    }
    UnaryRequest::Fallback(BufferedFrames { is_end: is_end && frames.is_empty(), frames })
}

/// Reads a request that [`read`] has declined, as tonic's generated services do. The stream in the
/// result keeps the request charged.
///
/// # Errors
/// Fails if the request is missing, malformed or larger than `bytes_max`.
pub(crate) async fn read_with_tonic<Q: Message + Default + 'static>(
    body: Body,
    bytes_max: usize,
) -> Result<(Q, Streaming<Q>), Status> {
    let mut messages = Streaming::new_request(Codec::<(), Q>::default().decoder(), body, None, Some(bytes_max));
    let message = messages.message().await?.ok_or_else(|| Status::internal("Missing request message."))?;
    messages.trailers().await?;
    Ok((message, messages))
}

/// Appends the coalesced small frames to `frames`.
fn flush_small<E>(frames: &mut VecDeque<Result<Frame<Bytes>, E>>, small: &mut BytesMut) {
    if !small.is_empty() {
        frames.push_back(Ok(Frame::data(small.split().freeze())));
    }
}

/// Frames already consumed from a body.
pub(crate) struct BufferedFrames<B: http_body::Body> {
    frames: VecDeque<Result<Frame<B::Data>, B::Error>>,
    /// The body had no frame at all.
    is_end: bool,
}

impl<B: http_body::Body> BufferedFrames<B> {
    /// Reconstructs the original body from these frames and its unread `rest`.
    pub(crate) fn chain(self, rest: B) -> ReplayBody<B> {
        ReplayBody { frames: self.frames, rest, is_end: self.is_end }
    }
}

/// Concatenates the frames' data. A single frame is not copied.
fn concat_frames<E>(frames: &VecDeque<Result<Frame<Bytes>, E>>, bytes: usize) -> Bytes {
    let mut parts = frames.iter().filter_map(|frame| frame.as_ref().ok()?.data_ref());
    if frames.len() == 1 {
        return parts.next().cloned().unwrap_or_default();
    }
    let mut all = BytesMut::with_capacity(bytes);
    parts.for_each(|part| all.extend_from_slice(part));
    all.freeze()
}

/// Returns the payload if `data` is exactly one uncompressed message within the size limit.
fn single_message(data: &Bytes, bytes_max: usize) -> Option<Bytes> {
    let (prefix, message) = data.split_first_chunk::<PREFIX_BYTES>()?;
    let [0, len @ ..] = *prefix else { return None };
    let len = u32::from_be_bytes(len) as usize;
    (len == message.len() && len <= bytes_max).then(|| data.slice(PREFIX_BYTES..))
}

/// Builds a unary response: headers, message and trailers, or a trailers-only response for an
/// error.
pub(crate) fn respond(response: Result<impl IntoBody, Status>) -> Response<Body> {
    match response.and_then(IntoBody::into_body) {
        Ok(body) => {
            let mut response = Response::new(body);
            response.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
            response
        }
        Err(status) => status.into_http(),
    }
}

/// A body that replays buffered frames and then continues with the original body.
pub(crate) struct ReplayBody<B: http_body::Body> {
    frames: VecDeque<Result<Frame<B::Data>, B::Error>>,
    rest: B,
    /// True once the original body is exhausted.
    is_end: bool,
}

impl<B> http_body::Body for ReplayBody<B>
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
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower() + read);
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper + read);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use http_body::Body as _;
    use http_body_util::BodyExt;
    use kelson_base::proto::etcdserverpb as pb;

    use super::*;

    struct Frames(VecDeque<Frame<Bytes>>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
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

    async fn read_frames(frames: Vec<Vec<u8>>) -> Result<pb::RangeRequest, ReplayBody<Frames>> {
        let frames = frames.into_iter().map(|bytes| Frame::data(Bytes::from(bytes))).collect();
        let mut body = Frames(frames);
        match read(&mut body, 100).await {
            UnaryRequest::Message(message, _) => Ok(message),
            UnaryRequest::Fallback(buffered) => Err(buffered.chain(body)),
        }
    }

    #[tokio::test]
    async fn single_message_is_decoded_across_frames() {
        let (left, right) = (encoded()[..3].to_vec(), encoded()[3..].to_vec());
        for frames in [vec![encoded()], vec![left, right], vec![encoded(), vec![]]] {
            match read_frames(frames).await {
                Ok(message) => assert_eq!(message, request()),
                Err(_) => panic!("expected the fast path"),
            }
        }
    }

    #[tokio::test]
    async fn small_frames_are_coalesced() {
        let message = pb::RangeRequest { key: vec![b'k'; 50_000].into(), ..Default::default() };
        let truncated = &encode(&message)[..50_000];
        let mut body = Frames(truncated.iter().map(|byte| Frame::data(Bytes::copy_from_slice(&[*byte]))).collect());
        let UnaryRequest::<pb::RangeRequest, _>::Fallback(buffered) = read(&mut body, 1 << 20).await else {
            panic!("a truncated message must fall back")
        };
        assert!(buffered.frames.len() < 10, "{} frames", buffered.frames.len());
        assert_eq!(buffered.chain(body).collect().await.unwrap().to_bytes(), truncated);
    }

    #[tokio::test]
    async fn other_requests_fall_back_with_their_body_intact() {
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
            let Err(replayed) = read_frames(frames.clone()).await else { panic!("expected a fallback: {frames:?}") };
            assert_eq!(replayed.is_end_stream(), frames.is_empty());
            assert_eq!(replayed.collect().await.unwrap().to_bytes(), frames.concat(), "{frames:?}");
        }
    }

    #[tokio::test]
    async fn success_is_a_message_and_ok_trailers() {
        let message = pb::CompactionResponse { header: Some(pb::ResponseHeader { revision: 3, ..Default::default() }) };
        let response = respond(Ok(message));
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let bytes = body.to_bytes();
        assert_eq!(pb::CompactionResponse::decode(&bytes[PREFIX_BYTES..]).unwrap(), message);
        assert_eq!(bytes[..PREFIX_BYTES], [0, 0, 0, 0, (bytes.len() - PREFIX_BYTES) as u8]);
    }

    #[test]
    fn error_is_a_trailers_only_response() {
        let response = respond(Err::<pb::CompactionResponse, _>(Status::not_found("no such thing")));
        assert_eq!(response.headers()["grpc-status"], "5");
        assert!(response.body().is_end_stream());
    }
}
