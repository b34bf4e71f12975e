//! A connection of which the first byte was read: it tells who speaks TLS from who does not.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// What every handshake begins with.
const HANDSHAKE_RECORD: u8 = 22;

/// The connection as if nothing had been read of it.
#[derive(Debug)]
pub struct SniffedStream<S> {
    first_byte: Option<u8>,
    stream: S,
}

impl<S: AsyncRead + Unpin> SniffedStream<S> {
    /// Waits for the first byte.
    ///
    /// # Errors
    /// The connection's; its end is [`io::ErrorKind::UnexpectedEof`].
    pub async fn sniff(mut stream: S) -> io::Result<Self> {
        let first_byte = Some(stream.read_u8().await?);
        Ok(Self { first_byte, stream })
    }

    /// Whether the other side begins a TLS handshake.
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
