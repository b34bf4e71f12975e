//! Slow-client timeout for resources that a response holds while it is sent, such as a snapshot or
//! the records of a large range.
//!
//! HTTP/2 polls a response body only after the client has consumed the earlier data, so the body
//! cannot notice a stalled client. A watchdog task drops the resource instead, if the client reads
//! less than `PROGRESS_BYTES_MIN` in one timeout period while other clients wait for it.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking;
use kelson_base::task::{self, Task};
use parking_lot::Mutex;
use tokio::time::sleep;

/// Time in which a client must read `PROGRESS_BYTES_MIN`.
pub(crate) const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum progress per timeout period: about 9 kB/s.
pub(crate) const PROGRESS_BYTES_MIN: u64 = 512 << 10;
/// Periods allowed for that progress while no other client waits. A slow client can take minutes to
/// consume what its socket and its HTTP/2 window hold, and the member sees nothing of that.
const UNCONTENDED_PERIODS_MAX: u32 = 10;

/// A resource that is dropped early if the client reads too slowly.
pub(crate) struct Reclaimable<T: Send + 'static> {
    slot: Arc<Mutex<Slot<T>>>,
    _watchdog: Task<()>,
}

// Locked while the next chunk of the response is produced, and briefly by the watchdog.
struct Slot<T> {
    resource: Option<T>,
    /// Bytes consumed since the watchdog last saw enough progress.
    progress_bytes: u64,
}

impl<T: Send + 'static> Reclaimable<T> {
    /// Wraps `resource` and starts its watchdog. `is_contended` returns true if other clients are
    /// waiting for such a resource, or would have to.
    pub(crate) fn new(resource: T, timeout: Duration, is_contended: impl Fn() -> bool + Send + 'static) -> Self {
        let periods_max = move || periods_allowed(is_contended());
        let slot = Arc::new(Mutex::new(Slot { resource: Some(resource), progress_bytes: 0 }));
        let watchdog = task::spawn(reclaim_when_stalled(slot.clone(), timeout, periods_max));
        Self { slot, _watchdog: watchdog.abort_on_drop() }
    }

    /// Runs a closure on the resource. The closure returns its output and the number of bytes
    /// passed to the client. Returns `None` if the resource has been reclaimed.
    pub(crate) fn consume<R>(&self, consume: impl FnOnce(&mut T) -> (R, u64)) -> Option<R> {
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
            if slot.progress_bytes >= PROGRESS_BYTES_MIN {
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
        let slot = Arc::new(Mutex::new(Slot { resource: Some(()), progress_bytes: 0 }));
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
}
