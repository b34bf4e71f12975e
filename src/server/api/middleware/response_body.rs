//! Response bodies for the calls that bypass tonic: a single buffer for a small message, or frames
//! that are produced as the client reads them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use kelson_base::proto::{etcdserverpb as pb, peer};
use kelson_store::state;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc::Error;
use crate::api::grpc::kv::{Encoding, KvResponse, RangeStream, Reply};
use crate::api::grpc::lease_lists::Listed;
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::middleware::slow_log::RequestStats;

/// Size of the gRPC message prefix: a compression flag and a 4-byte length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The result of a successful call.
pub trait IntoBody: Sized {
    /// Returns the messages, followed by trailers.
    ///
    /// # Errors
    /// Fails if a message's length does not fit gRPC's 32-bit prefix.
    fn into_body(self) -> Result<Body, Status>;

    /// Returns the details for the slow log, if it has any for this method.
    fn stats(_request: Bytes, _response: Option<&Self>) -> Option<RequestStats> {
        None
    }
}

impl<M: KvResponse> IntoBody for Reply<M> {
    fn into_body(self) -> Result<Body, Status> {
        match self.encode() {
            Encoding::Complete(message) => single_frame(&message),
            Encoding::Frames(frames) => {
                let prefix = prefix(frames.bytes(), 0)?;
                Ok(Body::new(FramesBody(Some(Box::pin(frames.into_stream(prefix))))))
            }
        }
    }

    fn stats(request: Bytes, response: Option<&Self>) -> Option<RequestStats> {
        let (request_count, response_count) = response.map_or((0, 0), Self::counts);
        Some(RequestStats { request, request_count, response_count, response_bytes: response.map_or(0, Self::bytes) })
    }
}

impl IntoBody for RangeStream {
    fn into_body(self) -> Result<Body, Status> {
        Ok(Body::new(FramesBody(Some(Box::pin(self.into_frames())))))
    }
}

impl<M: Message> IntoBody for Listed<M> {
    fn into_body(self) -> Result<Body, Status> {
        let Some(tail) = self.tail else { return single_frame(&self.head) };
        let head_bytes = self.head.encoded_len();
        let mut head = prefix(head_bytes + tail.bytes, head_bytes)?;
        self.head.encode_raw(&mut head);
        Ok(Body::new(FramesBody(Some(stream::iter([Ok(head.freeze())]).chain(tail.frames)))))
    }
}

macro_rules! impl_for_small_responses {
    ($($response:ty),*) => {
        $(impl IntoBody for $response {
            fn into_body(self) -> Result<Body, Status> {
                single_frame(&self)
            }
        })*
    };
}

impl_for_small_responses! {
    pb::CompactionResponse, peer::ProposeResponse, peer::ReadIndexResponse, peer::ConfirmResponse, peer::RenewResponse
}

/// Returns the prefix of a message of `len` bytes, with `spare_bytes` of capacity after it.
fn prefix(len: usize, spare_bytes: usize) -> Result<BytesMut, Status> {
    let len = u32::try_from(len).map_err(|_| {
        Status::resource_exhausted(format!("response of {len} bytes exceeds the maximum gRPC message size"))
    })?;
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + spare_bytes);
    buffer.put_u8(0);
    buffer.put_u32(len);
    Ok(buffer)
}

fn single_frame(message: &impl Message) -> Result<Body, Status> {
    let len = message.encoded_len();
    let mut buffer = prefix(len, len)?;
    message.encode_raw(&mut buffer);
    Ok(Body::new(FramesBody(Some(stream::iter([Ok(buffer.freeze())])))))
}

/// Sends a stream's frames and then trailers. It holds `None` after those.
struct FramesBody<S>(Option<S>);

impl<S: Stream<Item = Result<Bytes, Error>> + Unpin> http_body::Body for FramesBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frames) = &mut self.0 else { return Poll::Ready(None) };
        let error = match ready!(Pin::new(frames).poll_next(cx)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
            Some(Err(error)) => Some(error),
            None => None,
        };
        self.0 = None;
        let mut trailers = HeaderMap::with_capacity(1);
        match error {
            None => drop(trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"))),
            Some(error @ Error::State(state::Error::Compacted)) => Status::from(error).add_header(&mut trailers)?,
            // Other errors may come in the middle of a message, so the stream is reset.
            Some(error) => return Poll::Ready(Some(Err(error.into()))),
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}
