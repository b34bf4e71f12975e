//! The connections to a peer, counted with what they carry.
//!
//! What is written goes at once. HTTP/2 puts together by itself what tasks have for a member by the time that it has its turn, a call's head
//! and message among that.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::base::clock::Clock;
use crate::metrics::peers::Peer as Series;

/// A byte stream to a peer.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// All open connections to a peer, and what they carry, before it is encrypted.
pub struct Wires {
    /// Whom they lead to.
    id: u64,
    open: AtomicU64,
    /// Since when there is one without a break, milliseconds of the clock, plus one; 0 = there is none.
    since_ms: AtomicU64,
    clock: Clock,
    metrics: Arc<Series>,
}

impl Wires {
    /// None yet.
    pub fn new(id: u64, clock: Clock, metrics: Arc<Series>) -> Self {
        Self { id, open: AtomicU64::new(0), since_ms: AtomicU64::new(0), clock, metrics }
    }

    /// For how long there has been one without a break; `None` when there is none.
    pub fn open_for(&self) -> Option<Duration> {
        let since = self.since_ms.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.clock.now().saturating_sub(Duration::from_millis(since)))
    }

    fn opened(&self) {
        if self.open.fetch_add(1, Ordering::AcqRel) == 0 {
            self.since_ms.store(self.clock.now().as_millis() as u64 + 1, Ordering::Release);
            tracing::info!("peer-id" = format!("{:x}", self.id), "peer became active");
            self.metrics.active.set(1);
        }
    }

    fn closed(&self) {
        if self.open.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.since_ms.store(0, Ordering::Release);
            tracing::warn!("peer-id" = format!("{:x}", self.id), "peer became inactive (message send to peer failed)");
            self.metrics.active.set(0);
            self.metrics.disconnected.inc();
        }
    }
}

/// One connection; counted while it is open, with the bytes on it if it is to somebody known.
pub struct Wire {
    io: Box<dyn Io>,
    wires: Option<Arc<Wires>>,
}

impl Wire {
    /// Counts a connection among `wires`, for as long as it lives.
    pub fn new(io: Box<dyn Io>, wires: Option<Arc<Wires>>) -> Self {
        if let Some(wires) = &wires {
            wires.opened();
        }
        Self { io, wires }
    }

    fn sent(&self, bytes: usize) {
        if let Some(wires) = &self.wires {
            wires.metrics.sent_bytes.inc_by(bytes as u64);
        }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        if let Some(wires) = &self.wires {
            wires.closed();
        }
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        if let Some(wires) = &self.wires {
            wires.metrics.received_bytes.inc_by((buffer.filled().len() - before) as u64);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.sent(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices))?;
        self.sent(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn what_is_written_waits_for_no_other_turn() {
        let (near, mut far) = duplex(1 << 10);
        let mut wire = Wire::new(Box::new(near), None);
        wire.write_all(b"message").await.unwrap();
        assert!(poll_fn(|cx| Poll::Ready(Pin::new(&mut wire).poll_flush(cx).is_ready())).await);
        let mut got = [0; 16];
        assert_eq!(far.read(&mut got).await.unwrap(), 7);
    }
}
