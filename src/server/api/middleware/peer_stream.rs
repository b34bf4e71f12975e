//! Decodes the request streams of peers.
//!
//! tonic's decoder reserves a message's declared length as soon as it has the five-byte header. A
//! peer message may be 64 MiB long, and the sender is authenticated only by the message itself, so
//! this decoder allocates only for bytes that have arrived.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use prost::Message;
use tonic::Status;
use tonic::codegen::StdError;

use super::response_body::PREFIX_BYTES;

/// Decodes the messages of a request body. Rejects compressed messages, which peers never send.
pub(crate) struct RequestStream<Q, B> {
    body: B,
    bytes_max: usize,
    /// Received bytes that have not been decoded yet.
    buffer: BytesMut,
    message: PhantomData<fn() -> Q>,
}

impl<Q: Message + Default, B> RequestStream<Q, B> {
    /// Creates a stream that accepts messages of up to `bytes_max` bytes.
    pub(crate) fn new(body: B, bytes_max: usize) -> Self {
        Self { body, bytes_max, buffer: BytesMut::new(), message: PhantomData }
    }

    /// Decodes the next message if it is fully buffered.
    fn take_message(&mut self) -> Result<Option<Q>, Status> {
        let Some((prefix, rest)) = self.buffer.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [compressed, len @ ..] = *prefix;
        let (len, available) = (u32::from_be_bytes(len) as usize, rest.len());
        if compressed != 0 || len > self.bytes_max {
            return Err(Status::internal(format!(
                "oversized or compressed peer message: {len} bytes, compression flag {compressed}"
            )));
        }
        if available < len {
            return Ok(None);
        }
        // Log entries are long-lived and pin their allocation, so give up the whole buffer instead
        // of sharing it with later messages.
        let message =
            if available == len { std::mem::take(&mut self.buffer) } else { self.buffer.split_to(PREFIX_BYTES + len) };
        let message = message.freeze().slice(PREFIX_BYTES..);
        Q::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

impl<Q, B> Stream for RequestStream<Q, B>
where
    Q: Message + Default,
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Item = Result<Q, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.take_message()? {
                return Poll::Ready(Some(Ok(message)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
                None if self.buffer.is_empty() => return Poll::Ready(None),
                None => {
                    self.buffer.clear();
                    return Poll::Ready(Some(Err(Status::internal("stream ended in the middle of a message"))));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use kelson_base::proto::peer::ReadIndexResponse as Number;
    use tonic::Code;

    use super::*;
    use crate::raft::transport::connection::encode_frame;

    const BYTES_MAX: usize = 100;

    /// Decodes a request body made of `frames`.
    async fn read(frames: Vec<Vec<u8>>) -> Vec<Result<u64, Code>> {
        let frames = frames.into_iter().map(|bytes| Ok::<_, !>(Frame::data(Bytes::from(bytes))));
        let messages = RequestStream::<Number, _>::new(StreamBody::new(stream::iter(frames)), BYTES_MAX);
        messages
            .map(|message| message.map(|number| number.index).map_err(|status| status.code()))
            .take(9)
            .collect()
            .await
    }

    fn numbers() -> Vec<u8> {
        [1 << 40, 0, 7].map(|index| encode_frame(&Number { index }).to_vec()).concat()
    }

    #[tokio::test]
    async fn messages_are_decoded_across_frame_boundaries() {
        let all: [Result<u64, Code>; 3] = [Ok(1 << 40), Ok(0), Ok(7)];
        for frame_bytes in 1..=numbers().len() {
            assert_eq!(read(numbers().chunks(frame_bytes).map(<[u8]>::to_vec).collect()).await, all, "{frame_bytes}");
        }
        assert_eq!(read(vec![vec![], numbers(), vec![]]).await, all);
        assert!(read(Vec::new()).await.is_empty());
    }

    #[tokio::test]
    async fn invalid_messages_are_rejected() {
        let first_error = |frames: Vec<Vec<u8>>| async { read(frames).await.into_iter().find(Result::is_err) };
        let rejected = Some(Err(Code::Internal));
        assert_eq!(first_error(vec![numbers()[..7].to_vec()]).await, rejected, "truncated");
        assert_eq!(first_error(vec![vec![1, 0, 0, 0, 0]]).await, rejected, "compressed");
        assert_eq!(first_error(vec![vec![0, 0, 0, 0, BYTES_MAX as u8 + 1]]).await, rejected, "too long");
        assert_eq!(first_error(vec![vec![0, 0, 0, 0, 1, 0xff]]).await, rejected, "malformed");
    }
}
