//! grpc-go's keepalive enforcement policy (`--grpc-keepalive-min-time`).
//!
//! A client that pings too often puts needless load on every member that it connects to. It is
//! disconnected with a GOAWAY frame, which makes it increase its ping interval. `authority_filter`
//! reports each ping, and `listener` closes the connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use hyper::rt::{Read, ReadBuf, Write};
use kelson_base::clock::Clock;
use tokio::io::{AsyncRead, AsyncWrite};

use super::send_limit::SendLimit;
use super::write_coalesce::CoalescingSocket;

/// Number of early pings tolerated between responses.
const STRIKES_MAX: u32 = 2;
/// Minimum ping interval for a client without active calls.
const IDLE_MIN_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// Time allowed for the client to read the GOAWAY frame.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// A GOAWAY frame with the maximum stream ID, ENHANCE_YOUR_CALM, and the debug data that gRPC
/// clients check.
const GOAWAY: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// The ping policy state of one connection.
pub(crate) struct PingPolicy {
    /// `--grpc-keepalive-min-time`.
    min_interval: Duration,
    clock: Clock,
    send_limit: SendLimit,
    last_ping: Option<Duration>,
    strikes: u32,
    is_violated: Arc<AtomicBool>,
}

impl PingPolicy {
    /// Returns the policy for a new connection, and a flag that is set when the connection must be
    /// closed.
    pub(crate) fn new(min_interval: Duration, clock: Clock, send_limit: SendLimit) -> (Self, Arc<AtomicBool>) {
        let is_violated = Arc::<AtomicBool>::default();
        (
            Self { min_interval, clock, send_limit, last_ping: None, strikes: 0, is_violated: is_violated.clone() },
            is_violated,
        )
    }

    /// Records a ping from the client.
    pub(crate) fn on_ping(&mut self) {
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

/// Sends GOAWAY and closes the connection. No other frame is half written, because a response would
/// have reset the strikes.
pub(crate) async fn send_goaway<S: AsyncRead + AsyncWrite + Unpin>(mut socket: CoalescingSocket<S>) {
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
        // Read until EOF. Closing with unread input makes the kernel send a reset, which hides the
        // GOAWAY.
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
    // Close even if the client has not read the frame.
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
