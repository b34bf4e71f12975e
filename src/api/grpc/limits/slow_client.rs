//! Slow-client timeout for resources that a response holds while it is sent, such as a snapshot or
//! the records of a large range.
//!
//! HTTP/2 polls a response body only after the client has consumed the earlier data, so the body
//! cannot notice a stalled client. A watchdog task drops the resource instead, if the client reads
//! less than `PROGRESS_BYTES_MIN` in one timeout period.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::base::blocking;
use crate::base::task::{self, Task};

/// Time in which a client must read `PROGRESS_BYTES_MIN`.
pub const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum progress per timeout period.
const PROGRESS_BYTES_MIN: u64 = 512 << 10;

/// Minimum progress while other clients wait for the resource: about 0.5 MB/s.
const CONTENDED_PROGRESS_BYTES_MIN: u64 = 64 * PROGRESS_BYTES_MIN;

/// A resource that is dropped early if the client reads too slowly.
pub struct Reclaimable<T: Send + 'static> {
    slot: Arc<Mutex<Slot<T>>>,
    _watchdog: Task<()>,
}

// Locked while the next chunk of the response is produced, and briefly by the watchdog.
struct Slot<T> {
    resource: Option<T>,
    /// Bytes consumed since the watchdog's last check.
    progress_bytes: u64,
}

impl<T: Send + 'static> Reclaimable<T> {
    /// Wraps `resource` and starts its watchdog. `is_contended` returns true if other clients are
    /// waiting for such a resource, or would have to.
    pub fn new(resource: T, timeout: Duration, is_contended: impl Fn() -> bool + Send + 'static) -> Self {
        let slot = Arc::new(Mutex::new(Slot { resource: Some(resource), progress_bytes: 0 }));
        let watchdog = task::spawn(reclaim_when_stalled(slot.clone(), timeout, is_contended));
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

async fn reclaim_when_stalled<T: Send + 'static>(
    slot: Arc<Mutex<Slot<T>>>,
    timeout: Duration,
    is_contended: impl Fn() -> bool + Send,
) {
    loop {
        sleep(timeout).await;
        let required_bytes = if is_contended() { CONTENDED_PROGRESS_BYTES_MIN } else { PROGRESS_BYTES_MIN };
        let resource = {
            let mut slot = slot.lock();
            if std::mem::take(&mut slot.progress_bytes) >= required_bytes {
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

    #[tokio::test]
    async fn resource_is_reclaimed_only_from_slow_clients() {
        let reclaimable = Reclaimable::new(7, Duration::from_millis(50), || false);
        while reclaimable.consume(|&mut resource| (resource, 0)).is_some() {
            sleep(Duration::from_millis(5)).await;
        }
        for is_contended in [false, true] {
            let reclaimable = Reclaimable::new(7, Duration::from_millis(50), move || is_contended);
            let progress = if is_contended { CONTENDED_PROGRESS_BYTES_MIN } else { PROGRESS_BYTES_MIN };
            for _ in 0..20 {
                assert_eq!(reclaimable.consume(|&mut resource| (resource, progress)), Some(7));
                sleep(Duration::from_millis(5)).await;
            }
        }
        let reclaimable = Reclaimable::new(7, Duration::from_millis(50), || true);
        reclaimable.consume(|_| ((), PROGRESS_BYTES_MIN)).unwrap();
        while reclaimable.consume(|&mut resource| (resource, 0)).is_some() {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
