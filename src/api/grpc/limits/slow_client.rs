//! Slow-client timeout for resources that a response holds while it is sent, such as a snapshot or
//! the records of a large range.
//!
//! HTTP/2 polls a response body only after the client has consumed the earlier data, so the body
//! cannot notice a stalled client. A watchdog task drops the resource instead, if the client reads
//! less than `PROGRESS_BYTES_MIN` in one timeout period while other clients wait for it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use crate::base::blocking;
use crate::base::task::{self, Task};

/// Time in which a client must read `PROGRESS_BYTES_MIN`.
pub const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum progress per timeout period: about 9 kB/s.
pub const PROGRESS_BYTES_MIN: u64 = 512 << 10;
/// Periods allowed for that progress while no other client waits. A slow client can take minutes to
/// consume what its socket and its HTTP/2 window hold, and the member sees nothing of that.
const UNCONTENDED_PERIODS_MAX: u32 = 10;

/// A resource that is dropped early if the client reads too slowly.
pub struct Reclaimable<T: Send + 'static> {
    slot: Arc<Mutex<Slot<T>>>,
    _watchdog: Task<()>,
}

// Locked while the next chunk of the response is produced, and briefly by the watchdog.
struct Slot<T> {
    resource: Option<T>,
    /// Bytes consumed since the watchdog last saw enough progress.
    progress_bytes: u64,
    /// True while the response waits for the member instead of the client.
    is_idle: bool,
}

impl<T: Send + 'static> Reclaimable<T> {
    /// Wraps `resource` and starts its watchdog. `is_contended` returns true if other clients are
    /// waiting for such a resource, or would have to.
    pub fn new(resource: T, timeout: Duration, is_contended: impl Fn() -> bool + Send + 'static) -> Self {
        Self::with_periods(resource, timeout, move || periods_allowed(is_contended()))
    }

    fn with_periods(resource: T, timeout: Duration, periods_max: impl Fn() -> u32 + Send + 'static) -> Self {
        let slot = Arc::new(Mutex::new(Slot { resource: Some(resource), progress_bytes: 0, is_idle: false }));
        let watchdog = task::spawn(reclaim_when_stalled(slot.clone(), timeout, periods_max));
        Self { slot, _watchdog: watchdog.abort_on_drop() }
    }

    /// Runs a closure on the resource. The closure returns its output and the number of bytes
    /// passed to the client. Returns `None` if the resource has been reclaimed.
    pub fn consume<R>(&self, consume: impl FnOnce(&mut T) -> (R, u64)) -> Option<R> {
        let slot = &mut *self.slot.lock();
        let (output, bytes) = consume(slot.resource.as_mut()?);
        slot.progress_bytes += bytes;
        Some(output)
    }
}

impl<T: Send + 'static> Drop for Reclaimable<T> {
    fn drop(&mut self) {
        // The watchdog is aborted asynchronously and would keep the resource alive until then.
        let resource = self.slot.lock().resource.take();
        drop(resource);
    }
}

impl Reclaimable<Body> {
    /// Wraps the body of an endless stream, whose client may pause for as long as `is_contended`
    /// returns false. Any read counts as progress.
    pub fn stream(body: Body, timeout: Duration, is_contended: impl Fn() -> bool + Send + 'static) -> Body {
        Body::new(Self::with_periods(body, timeout, move || if is_contended() { 1 } else { u32::MAX }))
    }
}

impl http_body::Body for Reclaimable<Body> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let slot = &mut *self.slot.lock();
        let Some(body) = &mut slot.resource else {
            // The stream may be in the middle of a message, so it is reset.
            return Poll::Ready(Some(Err(Status::unavailable("the client read too slowly"))));
        };
        let frame = Pin::new(body).poll_frame(cx);
        (slot.is_idle, slot.progress_bytes) = (frame.is_pending(), PROGRESS_BYTES_MIN);
        frame
    }
}

fn periods_allowed(is_contended: bool) -> u32 {
    if is_contended { 1 } else { UNCONTENDED_PERIODS_MAX }
}

async fn reclaim_when_stalled<T: Send + 'static>(
    slot: Arc<Mutex<Slot<T>>>,
    timeout: Duration,
    periods_max: impl Fn() -> u32 + Send,
) {
    let mut periods = 0;
    loop {
        sleep(timeout).await;
        periods += 1;
        let periods_max = periods_max();
        let resource = {
            let mut slot = slot.lock();
            if slot.is_idle || slot.progress_bytes >= PROGRESS_BYTES_MIN {
                (slot.progress_bytes, periods) = (0, 0);
            }
            if periods < periods_max {
                continue;
            }
            slot.resource.take()
        };
        tracing::debug!("aborting a response because the client reads too slowly");
        blocking::drop_later(resource);
        return;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the period in which a client that reads `reads` in turn and then stalls is aborted.
    async fn aborted_in(is_contended: bool, reads: &[u64]) -> usize {
        let slot = Arc::new(Mutex::new(Slot { resource: Some(()), progress_bytes: 0, is_idle: false }));
        let periods = Mutex::new(0_usize);
        let end_period = || {
            let mut periods = periods.lock();
            slot.lock().progress_bytes += reads.get(*periods).unwrap_or(&0);
            *periods += 1;
            periods_allowed(is_contended)
        };
        reclaim_when_stalled(slot.clone(), Duration::ZERO, end_period).await;
        assert!(slot.lock().resource.is_none());
        periods.into_inner()
    }

    #[tokio::test]
    async fn client_at_50_kb_per_second_is_aborted_only_after_it_stalls() {
        let bytes = 50_000 * SLOW_CLIENT_TIMEOUT.as_secs();
        assert_eq!(aborted_in(true, &[bytes; 5]).await, 6);
        assert_eq!(aborted_in(true, &[1; 5]).await, 1);
        assert_eq!(aborted_in(false, &[0, 0, 3 * bytes]).await, 3 + UNCONTENDED_PERIODS_MAX as usize);
    }

    #[tokio::test]
    async fn stream_is_reclaimed_only_if_unread_and_contended() {
        use futures_util::{FutureExt, StreamExt, stream};
        use http_body_util::{BodyExt, StreamBody};

        let timeout = Duration::from_millis(1);
        let [mut unread, mut uncontended, mut idle] =
            [(1, true), (1, false), (0, true)].map(|(frames, is_contended)| {
                let frames = stream::iter(0..frames).map(|_| Ok::<_, Status>(Frame::data(Bytes::new())));
                let mut body = Reclaimable::stream(
                    Body::new(StreamBody::new(frames.chain(stream::pending()))),
                    timeout,
                    move || is_contended,
                );
                body.frame().now_or_never();
                body
            });
        for _ in 0..3 * UNCONTENDED_PERIODS_MAX {
            sleep(2 * timeout).await;
        }
        assert!(unread.frame().now_or_never().unwrap().unwrap().is_err());
        assert!(uncontended.frame().now_or_never().is_none() && idle.frame().now_or_never().is_none());
    }
}
