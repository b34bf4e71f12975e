//! Protocol sniffing: reads a connection's first byte so that listeners can tell TLS from
//! plaintext.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// Content type of a TLS handshake record.
const HANDSHAKE_RECORD: u8 = 22;

/// A stream that replays the sniffed byte before the rest of its data.
#[derive(Debug)]
pub struct SniffedStream<S> {
    first_byte: Option<u8>,
    stream: S,
}

impl<S: AsyncRead + Unpin> SniffedStream<S> {
    /// Waits for the first byte of `stream`.
    ///
    /// # Errors
    /// Returns the stream's error, or [`io::ErrorKind::UnexpectedEof`] if it closes first.
    pub(crate) async fn sniff(mut stream: S) -> io::Result<Self> {
        let first_byte = Some(stream.read_u8().await?);
        Ok(Self { first_byte, stream })
    }

    /// Returns true if the stream starts with a TLS handshake. Valid only before the first read.
    pub fn is_tls(&self) -> bool {
        self.first_byte == Some(HANDSHAKE_RECORD)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SniffedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(first_byte) = self.first_byte.take()
        {
            buffer.put_slice(&[first_byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SniffedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sniffed_byte_is_replayed() {
        for (bytes, is_tls) in [(&[22, 3, 1][..], true), (b"GET /", false)] {
            let mut sniffed = SniffedStream::sniff(bytes).await.unwrap();
            assert_eq!(sniffed.is_tls(), is_tls);
            let mut read = Vec::new();
            sniffed.read_to_end(&mut read).await.unwrap();
            assert_eq!(read, bytes);
        }
        assert_eq!(SniffedStream::sniff(&[][..]).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
