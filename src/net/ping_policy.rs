//! Clients that ping too often are sent away, by the rule of Go's gRPC (`--grpc-keepalive-min-time`): they keep to a longer
//! interval then, while one that pings for nothing costs every member that it is connected to.
//!
//! `authority`, which looks at all frames, says when a ping comes; `listen` ends the connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use hyper::rt::{Read, ReadBuf, Write};
use tokio::io::{AsyncRead, AsyncWrite};

use super::send_limit::Pace;
use super::write_coalesce::Gathered;
use crate::base::clock::Clock;

/// Pings that may come too early, until the client has had an answer.
const EARLY_MAX: u32 = 2;
/// Least time between two pings of a client who waits for nothing.
const IDLE_LEAST: Duration = Duration::from_secs(2 * 60 * 60);
/// How long a client has to read why he is sent away.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2's GOAWAY: any stream may have been served, ENHANCE_YOUR_CALM, and the word for which gRPC clients look.
const GOAWAY: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// The pings of one connection.
pub struct Pings {
    /// `--grpc-keepalive-min-time`.
    least: Duration,
    clock: Clock,
    pace: Pace,
    last: Option<Duration>,
    early: u32,
    are_too_many: Arc<AtomicBool>,
}

impl Pings {
    /// Of a new connection; the flag turns true when it is to end.
    pub fn new(least: Duration, clock: Clock, pace: Pace) -> (Self, Arc<AtomicBool>) {
        let are_too_many = Arc::<AtomicBool>::default();
        (Self { least, clock, pace, last: None, early: 0, are_too_many: are_too_many.clone() }, are_too_many)
    }

    /// Notes that one has come.
    pub fn count(&mut self) {
        let now = self.clock.now();
        let last = self.last.replace(now);
        if self.pace.has_answered() {
            self.early = 0;
            return;
        }
        let least = if self.pace.has_calls() { self.least } else { IDLE_LEAST };
        self.early += u32::from(last.is_some_and(|last| now.saturating_sub(last) < least));
        if self.early > EARLY_MAX {
            self.are_too_many.store(true, Ordering::Relaxed);
        }
    }
}

/// Ends a connection with word of why. Nothing is being written then, or the client would have had an answer.
pub async fn send_away<S: AsyncRead + AsyncWrite + Unpin>(mut socket: Gathered<S>) {
    let farewell = async {
        let mut rest = GOAWAY;
        while !rest.is_empty() {
            let written = poll_fn(|cx| {
                ready!(socket.drain(cx))?;
                Pin::new(&mut socket).poll_write(cx, rest)
            });
            rest = &rest[written.await?..];
        }
        poll_fn(|cx| Pin::new(&mut socket).poll_shutdown(cx)).await?;
        // What still comes must be read: if anything is left, the kernel tells the client of a reset and nothing else.
        let mut bytes = [0; 1024];
        loop {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = poll_fn(|cx| match socket.drain(cx) {
                Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                Poll::Ready(Ok(())) | Poll::Pending => Pin::new(&mut socket).poll_read(cx, buffer.unfilled()),
            });
            read.await?;
            if buffer.filled().is_empty() {
                return Ok::<_, std::io::Error>(());
            }
        }
    };
    // Whether he has read it or not, he is gone.
    drop(tokio::time::timeout(FAREWELL_TIMEOUT, farewell).await);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::limits::response_budget::Untaken;
    use tonic::body::Body;

    #[test]
    fn early_pings_count_until_the_client_has_an_answer() {
        let (clock, pace) = (Clock::system(), Pace::new(Untaken::new(usize::MAX)));
        let (mut pings, are_too_many) = Pings::new(Duration::from_secs(5), clock.clone(), pace.clone());
        let mut ping_after = |seconds: i64| {
            clock.skew(seconds * 1_000_000_000);
            pings.count();
            are_too_many.load(Ordering::Relaxed)
        };
        let call = pace.body(Body::empty());
        assert!(!ping_after(0) && !ping_after(6) && !ping_after(6) && !ping_after(6), "often enough is well");
        assert!(!ping_after(1) && !ping_after(1));
        let next = pace.body(Body::empty());
        assert!(!ping_after(1), "he had an answer");
        drop((call, next));
        assert!(!ping_after(3600) && !ping_after(3600), "who waits for nothing has no reason to ping");
        assert!(ping_after(3600));
    }
}
