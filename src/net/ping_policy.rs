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

use super::send_limit::SendLimit;
use super::write_coalesce::CoalescingSocket;
use crate::base::clock::Clock;

/// Pings that may come too early, until the client has had an answer.
const STRIKES_MAX: u32 = 2;
/// Least time between two pings of a client who waits for nothing.
const IDLE_MIN_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// How long a client has to read why he is sent away.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2's GOAWAY: any stream may have been served, ENHANCE_YOUR_CALM, and the word for which gRPC clients look.
const GOAWAY: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// The pings of one connection.
pub struct PingPolicy {
    /// `--grpc-keepalive-min-time`.
    min_interval: Duration,
    clock: Clock,
    send_limit: SendLimit,
    last_ping: Option<Duration>,
    strikes: u32,
    is_violated: Arc<AtomicBool>,
}

impl PingPolicy {
    /// Of a new connection; the flag turns true when it is to end.
    pub fn new(min_interval: Duration, clock: Clock, send_limit: SendLimit) -> (Self, Arc<AtomicBool>) {
        let is_violated = Arc::<AtomicBool>::default();
        (
            Self { min_interval, clock, send_limit, last_ping: None, strikes: 0, is_violated: is_violated.clone() },
            is_violated,
        )
    }

    /// Notes that one has come.
    pub fn on_ping(&mut self) {
        let now = self.clock.now();
        let last_ping = self.last_ping.replace(now);
        if self.send_limit.take_has_responded() {
            self.strikes = 0;
            return;
        }
        let min_interval = if self.send_limit.has_calls() { self.min_interval } else { IDLE_MIN_INTERVAL };
        self.strikes += u32::from(last_ping.is_some_and(|last_ping| now.saturating_sub(last_ping) < min_interval));
        if self.strikes > STRIKES_MAX {
            self.is_violated.store(true, Ordering::Relaxed);
        }
    }
}

/// Ends a connection with word of why. Nothing is being written then, or the client would have had an answer.
pub async fn send_goaway<S: AsyncRead + AsyncWrite + Unpin>(mut socket: CoalescingSocket<S>) {
    let close = async {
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
    drop(tokio::time::timeout(GOAWAY_TIMEOUT, close).await);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::limits::response_budget::ResponseBudget;
    use tonic::body::Body;

    #[test]
    fn strikes_accumulate_until_a_response() {
        let (clock, send_limit) = (Clock::system(), SendLimit::new(ResponseBudget::new(usize::MAX)));
        let (mut policy, is_violated) = PingPolicy::new(Duration::from_secs(5), clock.clone(), send_limit.clone());
        let mut ping_after = |seconds: i64| {
            clock.skew(seconds * 1_000_000_000);
            policy.on_ping();
            is_violated.load(Ordering::Relaxed)
        };
        let call = send_limit.wrap(Body::empty());
        assert!(
            !ping_after(0) && !ping_after(6) && !ping_after(6) && !ping_after(6),
            "pings above the minimum interval are allowed"
        );
        assert!(!ping_after(1) && !ping_after(1));
        let next = send_limit.wrap(Body::empty());
        assert!(!ping_after(1), "a response resets the strikes");
        drop((call, next));
        assert!(!ping_after(3600) && !ping_after(3600), "two early pings are tolerated while idle");
        assert!(ping_after(3600));
    }
}
