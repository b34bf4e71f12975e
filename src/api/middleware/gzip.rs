//! gRPC messages that are compressed: a request's are inflated before the services see them, and whoever sent a compressed
//! request gets compressed answers, as Go's gRPC does it for etcd.
//!
//! No message costs more than the largest one that is accepted, however much would come out of it.

use std::io::{self, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use http_body::Frame;
use tonic::{Code, Status};

/// Before each message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;
/// Larger answers go as they are, which gRPC allows for each message: compressing them would hold the thread for long.
const DEFLATED_BYTES_MAX: usize = 256 << 10;
/// Gzip's data may consist of members, as Go reads it, too. Everybody sends one; each costs as much as tens of kilobytes, and an
/// empty one has 20 bytes.
const MEMBERS_MAX: usize = 1024;

/// What is done to messages.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Compressed ones are inflated, to so many bytes at most.
    Inflate { bytes_max: usize },
    /// All but large ones are compressed.
    Deflate,
}

/// A body whose messages are changed on their way.
pub struct Messages<B> {
    body: B,
    work: Work,
    /// What has come and was not given on yet.
    waiting: BytesMut,
    /// Bytes of a message that are still to pass as they are.
    rest: usize,
}

impl<B> Messages<B> {
    /// Of a request or an answer.
    pub fn new(body: B, work: Work) -> Self {
        Self { body, work, waiting: BytesMut::new(), rest: 0 }
    }

    /// The next message, or as much as there is of one that passes as it is.
    fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.rest == 0 {
            let Some((head, rest)) = self.waiting.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
            let [flag, len @ ..] = *head;
            let len = u32::from_be_bytes(len) as usize;
            match self.work {
                Work::Inflate { bytes_max } if len > bytes_max => {
                    let text = format!("grpc: received message larger than max ({len} vs. {bytes_max})");
                    return Err(Status::resource_exhausted(text));
                }
                Work::Deflate if len > DEFLATED_BYTES_MAX => self.rest = HEAD_BYTES + len,
                Work::Inflate { .. } | Work::Deflate if rest.len() < len => return Ok(None),
                Work::Inflate { bytes_max } if flag == 1 => {
                    let message = self.waiting.split_to(HEAD_BYTES + len);
                    return inflate(&message[HEAD_BYTES..], bytes_max).map(Some);
                }
                Work::Inflate { .. } => self.rest = HEAD_BYTES + len,
                Work::Deflate => {
                    let message = self.waiting.split_to(HEAD_BYTES + len);
                    return Ok(Some(deflate(&message[HEAD_BYTES..])));
                }
            }
        }
        let count = self.rest.min(self.waiting.len());
        self.rest -= count;
        Ok((count > 0).then(|| self.waiting.split_to(count).freeze()))
    }
}

impl<B> http_body::Body for Messages<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(message) = self.next()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.waiting.extend_from_slice(&data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
                // It ends within a message, which is for the service to refuse.
                None if !self.waiting.is_empty() => self.rest = self.waiting.len(),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// A message with its head.
fn message(flag: u8, bytes: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEAD_BYTES + bytes.len());
    out.put_u8(flag);
    out.put_u32(bytes.len() as u32);
    out.extend_from_slice(bytes);
    out.freeze()
}

fn inflate(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    if compressed.is_empty() {
        return Err(Status::internal("grpc: failed to decompress the message: EOF"));
    }
    let mut plain = Vec::new();
    inflate_to(&mut plain, compressed, bytes_max.saturating_add(1)).map_err(|error| {
        let reason = match error.kind() {
            std::io::ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
            _ => format!("gzip: {error}"),
        };
        Status::new(Code::Internal, format!("grpc: failed to read decompressed data: {reason}"))
    })?;
    if plain.len() > bytes_max {
        let text = format!("grpc: received message after decompression larger than max {bytes_max}");
        return Err(Status::resource_exhausted(text));
    }
    Ok(message(0, &plain))
}

/// Inflates until there are `bytes_max` bytes.
///
/// # Errors
/// It is no gzip, or breaks off. What was read until then is there.
pub fn inflate_to(plain: &mut Vec<u8>, mut compressed: &[u8], bytes_max: usize) -> io::Result<()> {
    for _ in 0..MEMBERS_MAX {
        let mut member = GzDecoder::new(compressed);
        let room = bytes_max.saturating_sub(plain.len()) as u64;
        member.by_ref().take(room).read_to_end(plain)?;
        compressed = member.into_inner();
        if compressed.is_empty() || plain.len() >= bytes_max {
            return Ok(());
        }
    }
    Err(io::Error::other("too many members"))
}

fn deflate(plain: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let compressed = encoder.write_all(plain).and_then(|()| encoder.finish()).expect("memory takes any bytes");
    message(1, &compressed)
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};

    use super::*;

    async fn through(bytes: Vec<u8>, work: Work) -> Result<Bytes, Status> {
        let body = Messages::new(Full::new(Bytes::from(bytes)), work);
        body.collect().await.map(http_body_util::Collected::to_bytes)
    }

    const INFLATE: Work = Work::Inflate { bytes_max: 1000 };

    #[tokio::test]
    async fn messages_come_back_as_they_were() {
        let large = message(0, &vec![7; DEFLATED_BYTES_MAX + 1]);
        let plain = [message(0, b"one"), message(0, b""), message(0, &[b'x'; 1000]), large].concat();
        let compressed = through(plain.clone(), Work::Deflate).await.unwrap();
        assert_eq!(compressed[0], 1);
        assert!(compressed.ends_with(&plain[1100..]), "a large message passes as it is");
        let small = plain.len() - DEFLATED_BYTES_MAX - 1 - HEAD_BYTES;
        let compressed = &compressed[..compressed.len() - DEFLATED_BYTES_MAX - 1 - HEAD_BYTES];
        assert_eq!(through(compressed.to_vec(), INFLATE).await.unwrap(), plain[..small]);
        assert_eq!(through(plain[..small].to_vec(), INFLATE).await.unwrap(), plain[..small]);
    }

    #[tokio::test]
    async fn what_cannot_be_inflated_is_refused_in_gos_words() {
        let bomb = deflate(&vec![0; 10 << 20]);
        assert!(bomb.len() > 1000, "its own size is judged first");
        let refused = |bytes: Vec<u8>| async {
            let error = through(bytes, INFLATE).await.unwrap_err();
            (error.code(), error.message().to_owned())
        };
        let max = |text: &str| (Code::ResourceExhausted, format!("grpc: received message {text}"));
        let larger = format!("larger than max ({} vs. 1000)", bomb.len() - HEAD_BYTES);
        assert_eq!(refused(bomb.to_vec()).await, max(&larger));
        assert_eq!(refused(deflate(&[0; 1001]).to_vec()).await, max("after decompression larger than max 1000"));
        let internal = |text: &str| (Code::Internal, format!("grpc: failed to {text}"));
        assert_eq!(refused(message(1, b"").to_vec()).await, internal("decompress the message: EOF"));
        let cut = &deflate(b"k")[HEAD_BYTES..][..15];
        assert_eq!(refused(message(1, cut).to_vec()).await, internal("read decompressed data: unexpected EOF"));
        let (code, text) = refused(message(1, b"nonsense, and no gzip").to_vec()).await;
        assert_eq!((code, text.contains("gzip: ")), (Code::Internal, true), "{text}");
    }

    #[tokio::test]
    async fn a_few_members_are_one_message_and_very_many_are_refused() {
        let members = |plain: &[u8], count| message(1, &deflate(plain)[HEAD_BYTES..].repeat(count)).to_vec();
        assert_eq!(through(members(b"part", 3), INFLATE).await.unwrap(), message(0, b"partpartpart"));
        let error = through(members(b"", 50_000), Work::Inflate { bytes_max: 2 << 20 }).await.unwrap_err();
        assert_eq!(error.code(), Code::Internal);
        assert!(error.message().ends_with("gzip: too many members"), "{error}");
    }

    #[tokio::test]
    async fn a_message_that_is_cut_off_is_passed_on() {
        let cut = message(0, b"whole")[..7].to_vec();
        assert_eq!(through(cut.clone(), INFLATE).await.unwrap(), cut);
    }
}
