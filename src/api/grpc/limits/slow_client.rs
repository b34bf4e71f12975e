//! What a client is lent while it takes its answer: a copy of the data, the records of a long list.
//!
//! HTTP/2 asks for the next part of an answer when the client has taken what there was; of a client that takes nothing
//! nobody hears again. So a clock takes back what is lent to one that takes less than `TAKEN_BYTES_MIN` in its time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::base::blocking;

/// How long a client may take to read `TAKEN_BYTES_MIN`.
pub const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes that show that a client reads.
const PROGRESS_BYTES_MIN: u64 = 512 << 10;

/// Who reads no faster than this keeps nothing that others wait for: half a megabyte a second.
const CONTENDED_PROGRESS_BYTES_MIN: u64 = 64 * PROGRESS_BYTES_MIN;

/// Something lent; it goes back when this is dropped, or earlier.
pub struct Reclaimable<T: Send + 'static> {
    slot: Arc<Mutex<Slot<T>>>,
    _watchdog: AbortOnDropHandle<()>,
}

// Guarded by a lock that is held while the next part of an answer is made, and by the clock for a moment.
struct Slot<T> {
    resource: Option<T>,
    /// Since the clock last looked.
    progress_bytes: u64,
}

impl<T: Send + 'static> Reclaimable<T> {
    /// Lends something to a client that may take so long. `is_needed` says whether others wait for such a thing, or would.
    pub fn new(resource: T, timeout: Duration, is_contended: impl Fn() -> bool + Send + 'static) -> Self {
        let slot = Arc::new(Mutex::new(Slot { resource: Some(resource), progress_bytes: 0 }));
        let watchdog = tokio::spawn(reclaim_when_stalled(slot.clone(), timeout, is_contended));
        Self { slot, _watchdog: AbortOnDropHandle::new(watchdog) }
    }

    /// What is lent, of which the client takes so many bytes now; `None` once it was taken back.
    pub fn consume<R>(&self, consume: impl FnOnce(&mut T) -> (R, u64)) -> Option<R> {
        let slot = &mut *self.slot.lock();
        let (output, bytes) = consume(slot.resource.as_mut()?);
        slot.progress_bytes += bytes;
        Some(output)
    }
}

impl<T: Send + 'static> Drop for Reclaimable<T> {
    fn drop(&mut self) {
        // The clock ends a moment later and would keep it so long.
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
