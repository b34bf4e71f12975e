//! A socket whose writes are gathered: what HTTP/2 writes in one turn of a connection goes to the kernel at once.
//!
//! h2 writes each DATA frame of 256 bytes or more by itself, and a system call costs more than the frame: with many
//! streams on a connection, gathering halves what an event costs. Bytes are never stranded, because [`Gathered::drain`]
//! is called after every turn of the connection, whatever the turn did, and a turn is taken again when the socket can
//! take more; closing writes everything out first. Over TLS what was gathered is encrypted at once, too, and draining
//! lasts until the kernel has taken what came out of that.
//!
//! What is short is copied together. Long frames are held, and go to the kernel, or to TLS, from where they lie (`waiting`): HTTP/2 only
//! lends their bytes, but `pace` has seen each on its way there, and knows it by its address.
//!
//! The socket also ends a connection's turn, for HTTP/2 goes on as long as there is something to read or room to write:
//! after [`TURN_MAX`] there is nothing to read, after [`WRITTEN_BYTES_MAX`] no room, until the next turn. A client whose
//! bytes cost much (a change of settings costs a walk over all open streams) is read in small pieces. Of one that does not
//! take what is written little more is read until it does, so that its requests do not pile up as answers.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::conn_stats::Counts;
use super::idle_buffer::Rest;
use super::send_limit::Lookout;
use super::write_queue::Waiting;
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};

/// How long a connection may read in one turn; what it has read by then it still handles.
const TURN_MAX: Duration = Duration::from_micros(500);
/// Bytes it may write in one, and that may wait for the socket.
const WRITTEN_BYTES_MAX: usize = 512 << 10;
/// Bytes that take longer than this to handle were too many: half of them are read next time, but no less than a few
/// frames.
const PIECE_MAX: Duration = Duration::from_micros(500);
const PIECE_BYTES_MIN: usize = 64;
const PIECE_BYTES_MAX: usize = 8 << 10;

/// Bytes that are read while the other end takes nothing: resets and pings still get through.
const STUCK_BYTES_MAX: usize = 64 << 10;

/// The socket as HTTP sees it, plain or encrypted. Clones are the same socket.
pub struct Gathered<S>(Arc<Mutex<Inner<S>>>);

impl<S> Clone for Gathered<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

// The lock is never waited for: a connection and all that it does are one task.
struct Inner<S> {
    socket: TokioIo<Counted<S>>,
    waiting: Waiting,
    /// Knows the long frames.
    lookout: Lookout,
    clock: Clock,
    turn: Turn,
    /// Bytes that are read at once, while that is less than HTTP has room for.
    piece_bytes: Option<usize>,
    /// Bytes read since the other end does not take what is written; `None` while it does.
    stuck_bytes: Option<usize>,
    /// The other end has closed its side.
    has_ended: bool,
    rest: Option<Rest<S>>,
}

/// What a connection did since its turn began.
#[derive(Clone, Copy, Default)]
struct Turn {
    /// When it first read.
    started: Option<Duration>,
    /// When it last got something to handle, and how many bytes.
    given: Option<(Duration, usize)>,
    written_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Gathered<S> {
    /// Over a connected socket; what passes is counted in `traffic`, before it is encrypted.
    pub fn new(socket: S, traffic: Option<Traffic>, lookout: Lookout, clock: Clock) -> Self {
        let socket = TokioIo::new(Counted { socket, traffic, read_bytes: 0 });
        Self(Arc::new(Mutex::new(Inner {
            socket,
            waiting: Waiting::default(),
            lookout,
            clock,
            turn: Turn::default(),
            piece_bytes: None,
            stuck_bytes: None,
            has_ended: false,
            rest: None,
        })))
    }

    /// The same, and it rests when nothing comes.
    pub fn resting(self, rest: Rest<S>) -> Self {
        self.0.lock().rest = Some(rest);
        self
    }

    /// Whether the other end has closed its side.
    pub fn has_ended(&self) -> bool {
        self.0.lock().has_ended
    }

    /// Ends the connection's turn: writes out what was gathered. When the socket is full the task is woken once it is not.
    pub fn drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        inner.turn = Turn::default();
        let drained = inner.poll_drain(cx);
        if drained.is_pending() {
            inner.stuck_bytes.get_or_insert(0);
        } else if inner.stuck_bytes.take().is_some_and(|bytes| bytes >= STUCK_BYTES_MAX) {
            // What came meanwhile was not read.
            cx.waker().wake_by_ref();
        }
        drained
    }
}

/// Counters of the bytes on sockets, with all that HTTP puts around messages.
#[derive(Clone)]
pub struct Traffic {
    /// Bytes read.
    pub received: IntCounter,
    /// Bytes written.
    pub sent: IntCounter,
    /// Where the connection counts for itself, if it does.
    pub own: Option<Arc<Counts>>,
}

/// A socket whose bytes are counted.
struct Counted<S> {
    socket: S,
    traffic: Option<Traffic>,
    /// By the last read.
    read_bytes: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        self.read_bytes = buf.filled().len() - before;
        if let Some(traffic) = &self.traffic {
            traffic.received.inc_by(self.read_bytes as u64);
            if let Some(own) = &traffic.own {
                own.received(self.read_bytes);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S> Counted<S> {
    fn sent(&self, written: usize) -> usize {
        if let Some(traffic) = &self.traffic {
            traffic.sent.inc_by(written as u64);
            if let Some(own) = &traffic.own {
                own.sent(written);
            }
        }
        written
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes).map_ok(|written| self.sent(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices).map_ok(|written| self.sent(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Inner<S> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.waiting.bytes() > 0 {
            let socket = Pin::new(&mut self.socket);
            let written = match self.waiting.whole() {
                Some(bytes) => socket.poll_write(cx, bytes),
                None => socket.poll_write_vectored(cx, &self.waiting.slices()),
            };
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.waiting.advance(written),
            }
        }
        // TLS keeps what the kernel did not take; for a plain socket there is nothing to do.
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> Inner<S> {
    /// Notes how long what was read last took; returns whether the turn is over.
    fn note_cost(&mut self, now: Duration) -> bool {
        if planted(Mutant::EndlessTurns) {
            return false;
        }
        if let Some((given, bytes)) = self.turn.given.take() {
            let took = now.saturating_sub(given);
            if took > PIECE_MAX {
                self.piece_bytes = Some((bytes / 2).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX));
            } else if let Some(bytes) = self.piece_bytes
                && took < PIECE_MAX / 4
            {
                self.piece_bytes = Some(bytes * 2).filter(|&bytes| bytes < PIECE_BYTES_MAX);
            }
        }
        now.saturating_sub(*self.turn.started.get_or_insert(now)) >= TURN_MAX
    }
}

impl<S: AsyncRead + Unpin> Read for Gathered<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, mut buf: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        if inner.stuck_bytes.is_some_and(|bytes| bytes >= STUCK_BYTES_MAX) {
            // `drain` wakes the task when there is room.
            return Poll::Pending;
        }
        let now = inner.clock.now();
        if inner.note_cost(now) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(rest) = &mut inner.rest
            && rest.is_due()
            && rest.look(&inner.socket.inner().socket, now, cx, &mut buf)
        {
            return Poll::Ready(Ok(()));
        }
        let has_room = buf.remaining() > 0;
        if let Some(piece_bytes) = inner.piece_bytes {
            let mut piece = [MaybeUninit::uninit(); PIECE_BYTES_MAX];
            let mut piece = ReadBuf::uninit(&mut piece[..piece_bytes.min(buf.remaining())]);
            ready!(Pin::new(inner.socket.inner_mut()).poll_read(cx, &mut piece))?;
            buf.put_slice(piece.filled());
        } else {
            ready!(Pin::new(&mut inner.socket).poll_read(cx, buf))?;
        }
        let bytes = inner.socket.inner().read_bytes;
        inner.has_ended |= has_room && bytes == 0;
        inner.turn.given = Some((now, bytes));
        if let Some(rest) = &mut inner.rest {
            rest.note_read(now, cx);
        }
        if let Some(stuck_bytes) = &mut inner.stuck_bytes {
            *stuck_bytes += bytes;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Write for Gathered<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.lock();
        if inner.turn.written_bytes >= WRITTEN_BYTES_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if inner.waiting.is_full() || inner.waiting.bytes() >= WRITTEN_BYTES_MAX {
            ready!(inner.poll_drain(cx))?;
        }
        let mut taken = 0;
        for slice in slices {
            let fitting = &slice[..slice.len().min(WRITTEN_BYTES_MAX - inner.waiting.bytes())];
            let take = match inner.lookout.part(fitting) {
                Some(part) => inner.waiting.hold(part),
                None => inner.waiting.copy(fitting),
            };
            taken += take;
            if take < slice.len() {
                break;
            }
        }
        inner.turn.written_bytes += taken;
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Says that all is written, for it will be at the end of this turn.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_drain(cx))?;
        Pin::new(&mut inner.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::api::grpc::limits::response_budget::Untaken;
    use crate::net::send_limit::Pace;
    use crate::net::write_queue::COPIED_BYTES_MAX;

    /// Bytes that our socket takes before its client reads. A socket of the kernel's takes as many as the kernel likes.
    const SOCKET_BYTES: usize = 4 << 10;

    fn pair() -> (Gathered<DuplexStream>, DuplexStream) {
        let (server, client) = duplex(SOCKET_BYTES);
        (Gathered::new(server, None, Lookout::default(), Clock::system()), client)
    }

    async fn write(socket: &mut Gathered<DuplexStream>, bytes: &[u8]) -> usize {
        poll_fn(|cx| Pin::new(&mut *socket).poll_write(cx, bytes)).await.unwrap()
    }

    #[tokio::test]
    async fn a_turn_is_one_message_and_nothing_is_left_behind() {
        let (mut server, mut client) = pair();
        for part in [&b"a"[..], b"bc", b"def"] {
            assert_eq!(write(&mut server, part).await, part.len());
        }
        poll_fn(|cx| server.drain(cx)).await.unwrap();
        let mut got = [0; 16];
        assert_eq!(client.read(&mut got).await.unwrap(), 6);
        assert_eq!(&got[..6], b"abcdef");
    }

    #[tokio::test]
    async fn connections_share_a_buffer_and_nothing_of_what_was_in_it() {
        let ((mut stuck, mut slow), (mut server, mut client)) = (pair(), pair());
        write(&mut stuck, &[1; SOCKET_BYTES + 3]).await;
        assert!(poll_fn(|cx| Poll::Ready(stuck.drain(cx).is_pending())).await);
        let mut got = [0; SOCKET_BYTES];
        for is_stuck in [true, false] {
            write(&mut server, b"other").await;
            assert_eq!(server.0.lock().waiting.room() > SOCKET_BYTES, !is_stuck, "whether it has the other's");
            poll_fn(|cx| server.drain(cx)).await.unwrap();
            assert_eq!(server.0.lock().waiting.room(), 0);
            let count = client.read(&mut got).await.unwrap();
            assert_eq!(&got[..count], b"other");

            let count = slow.read(&mut got).await.unwrap();
            assert!(got[..count] == vec![1; if is_stuck { SOCKET_BYTES } else { 3 }]);
            poll_fn(|cx| stuck.drain(cx)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_holds_back_the_writer_and_loses_nothing() {
        let (mut server, mut client) = pair();
        let bytes: Vec<u8> = (0..1_000_000u32).map(|n| n as u8).collect();
        let expected = bytes.clone();
        let writer = tokio::spawn(async move {
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let taken = write(&mut server, rest).await;
                assert!(taken <= COPIED_BYTES_MAX);
                rest = &rest[taken..];
                poll_fn(|cx| server.drain(cx)).await.unwrap();
            }
            poll_fn(|cx| Pin::new(&mut server).poll_shutdown(cx)).await.unwrap();
        });
        tokio::task::yield_now().await;
        assert!(!writer.is_finished(), "a megabyte does not fit into {SOCKET_BYTES} bytes");
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        writer.await.unwrap();
        assert!(got == expected, "every byte, in order");
        client.shutdown().await.unwrap();
    }

    /// A frame as HTTP/2 gets it.
    async fn frame(pace: &Pace, len: usize) -> Bytes {
        let bytes: Bytes = (0..len).map(|n| (n % 251) as u8).collect();
        let mut body = pace.body(tonic::body::Body::new(Full::new(bytes)));
        body.frame().await.unwrap().unwrap().into_data().unwrap()
    }

    #[tokio::test]
    async fn long_frames_are_not_copied_and_count_until_the_socket_has_them() {
        // The socket is full within what was copied, within a part, and where they meet.
        for socket_bytes in [1, 3, 4096, 5000, 5004, 1 << 20] {
            let (untaken, (server, mut client)) = (Untaken::new(usize::MAX), duplex(socket_bytes));
            let pace = Pace::new(untaken.clone());
            let mut server = Gathered::new(server, None, pace.lookout(), Clock::system());
            let (frame, mut expected) = (frame(&pace, 20_000).await, Vec::new());
            let parts = [&frame[..5000], &frame[5000..10_000], &frame[10_000..19_990]];
            for bytes in [b"head", parts[0], parts[1], b"next", parts[2], &frame[19_990..]] {
                assert_eq!(write(&mut server, bytes).await, bytes.len());
                expected.extend_from_slice(bytes);
            }
            let slices: Vec<_> = server.0.lock().waiting.slices().iter().map(|slice| slice.as_ptr_range()).collect();
            assert!(parts.iter().all(|part| slices.contains(&part.as_ptr_range())));
            drop(frame);
            assert!(untaken.bytes() > 0);
            let mut got = vec![0; expected.len()];
            let (drained, read) = tokio::join!(poll_fn(|cx| server.drain(cx)), client.read_exact(&mut got));
            drained.and(read).unwrap();
            assert!(got == expected, "every byte, in order, {socket_bytes} at a time");
            assert_eq!((untaken.bytes(), server.0.lock().waiting.room()), (0, 0));
        }
    }

    #[tokio::test]
    async fn no_more_of_a_long_frame_waits_than_a_turn_may_write() {
        let (pace, (server, _client)) = (Pace::new(Untaken::new(usize::MAX)), duplex(SOCKET_BYTES));
        let mut server = Gathered::new(server, None, pace.lookout(), Clock::system());
        let frame = frame(&pace, 2 * WRITTEN_BYTES_MAX).await;
        assert_eq!(write(&mut server, &frame).await, WRITTEN_BYTES_MAX);
        assert!(poll_fn(|cx| Poll::Ready(server.drain(cx).is_pending())).await);
        assert_eq!(write(&mut server, &frame[WRITTEN_BYTES_MAX..]).await, SOCKET_BYTES);
        assert!(poll_fn(|cx| Poll::Ready(Pin::new(&mut server).poll_write(cx, b"more").is_pending())).await);
    }

    async fn read(socket: &mut Gathered<DuplexStream>, room: usize) -> Option<usize> {
        let mut bytes = vec![0; room];
        let mut buf = hyper::rt::ReadBuf::new(&mut bytes);
        let read = poll_fn(|cx| match Pin::new(&mut *socket).poll_read(cx, buf.unfilled()) {
            Poll::Ready(read) => Poll::Ready(Some(read)),
            Poll::Pending => Poll::Ready(None),
        });
        let read = read.await?;
        read.unwrap();
        Some(buf.filled().len())
    }

    #[tokio::test]
    async fn a_turn_ends_though_there_is_more_to_read_and_costly_bytes_are_read_in_pieces() {
        let (mut server, mut client) = pair();
        let clock = server.0.lock().clock.clone();
        client.write_all(&[7; SOCKET_BYTES]).await.unwrap();
        assert_eq!(read(&mut server, PIECE_BYTES_MAX).await, Some(SOCKET_BYTES));
        client.write_all(&[7; SOCKET_BYTES]).await.unwrap();
        // It took so long to handle these.
        clock.skew(1_000_000_000);
        assert_eq!(read(&mut server, PIECE_BYTES_MAX).await, None);
        poll_fn(|cx| server.drain(cx)).await.unwrap();
        assert_eq!(read(&mut server, PIECE_BYTES_MAX).await, Some(SOCKET_BYTES / 2));
    }

    /// HTTP/1 reads half a megabyte at once, if there is as much.
    #[tokio::test]
    async fn a_large_read_that_cost_much_is_followed_by_a_small_one() {
        let (server, mut client) = duplex(PIECE_BYTES_MAX * 8);
        let mut server = Gathered::new(server, None, Lookout::default(), Clock::system());
        let clock = server.0.lock().clock.clone();
        client.write_all(&[7; PIECE_BYTES_MAX * 4]).await.unwrap();
        assert_eq!(read(&mut server, PIECE_BYTES_MAX * 4).await, Some(PIECE_BYTES_MAX * 4));
        client.write_all(&[7; PIECE_BYTES_MAX * 4]).await.unwrap();
        clock.skew(1_000_000_000);
        assert_eq!(read(&mut server, PIECE_BYTES_MAX * 4).await, None);
        poll_fn(|cx| server.drain(cx)).await.unwrap();
        assert_eq!(read(&mut server, PIECE_BYTES_MAX * 4).await, Some(PIECE_BYTES_MAX));
    }

    #[tokio::test]
    async fn a_turn_ends_though_there_is_more_room_to_write() {
        let (mut server, mut client) = pair();
        let reader = tokio::spawn(async move {
            let mut all = Vec::new();
            client.read_to_end(&mut all).await.map(|_| all.len())
        });
        let bytes = vec![0; COPIED_BYTES_MAX];
        let mut written = 0;
        while written < WRITTEN_BYTES_MAX {
            written += write(&mut server, &bytes).await;
        }
        let more = poll_fn(|cx| Poll::Ready(Pin::new(&mut server).poll_write(cx, &bytes).is_ready()));
        assert!(!more.await);
        poll_fn(|cx| server.drain(cx)).await.unwrap();
        written += write(&mut server, &bytes).await;
        poll_fn(|cx| Pin::new(&mut server).poll_shutdown(cx)).await.unwrap();
        assert_eq!(reader.await.unwrap().unwrap(), written);
    }
}
