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
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes that show that a client reads.
const TAKEN_BYTES_MIN: u64 = 512 << 10;

/// Who reads no faster than this keeps nothing that others wait for: half a megabyte a second.
const TAKEN_BYTES_MIN_IN_NEED: u64 = 64 * TAKEN_BYTES_MIN;

/// Something lent; it goes back when this is dropped, or earlier.
pub struct Lent<T: Send + 'static> {
    loan: Arc<Mutex<Loan<T>>>,
    _clock: AbortOnDropHandle<()>,
}

// Guarded by a lock that is held while the next part of an answer is made, and by the clock for a moment.
struct Loan<T> {
    thing: Option<T>,
    /// Since the clock last looked.
    taken_bytes: u64,
}

impl<T: Send + 'static> Lent<T> {
    /// Lends something to a client that may take so long. `is_needed` says whether others wait for such a thing, or would.
    pub fn new(thing: T, patience: Duration, is_needed: impl Fn() -> bool + Send + 'static) -> Self {
        let loan = Arc::new(Mutex::new(Loan { thing: Some(thing), taken_bytes: 0 }));
        let clock = tokio::spawn(take_back(loan.clone(), patience, is_needed));
        Self { loan, _clock: AbortOnDropHandle::new(clock) }
    }

    /// What is lent, of which the client takes so many bytes now; `None` once it was taken back.
    pub fn take<R>(&self, take: impl FnOnce(&mut T) -> (R, u64)) -> Option<R> {
        let loan = &mut *self.loan.lock();
        let (taken, bytes) = take(loan.thing.as_mut()?);
        loan.taken_bytes += bytes;
        Some(taken)
    }
}

impl<T: Send + 'static> Drop for Lent<T> {
    fn drop(&mut self) {
        // The clock ends a moment later and would keep it so long.
        let thing = self.loan.lock().thing.take();
        drop(thing);
    }
}

async fn take_back<T: Send + 'static>(
    loan: Arc<Mutex<Loan<T>>>,
    patience: Duration,
    is_needed: impl Fn() -> bool + Send,
) {
    loop {
        sleep(patience).await;
        let least = if is_needed() { TAKEN_BYTES_MIN_IN_NEED } else { TAKEN_BYTES_MIN };
        let thing = {
            let mut loan = loan.lock();
            if std::mem::take(&mut loan.taken_bytes) >= least {
                continue;
            }
            loan.thing.take()
        };
        tracing::debug!("a client does not read its answer, which is given up");
        blocking::drop_later(thing);
        return;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_takes_keeps_it_and_who_does_not_loses_it() {
        let lent = Lent::new(7, Duration::from_millis(50), || false);
        while lent.take(|&mut thing| (thing, 0)).is_some() {
            sleep(Duration::from_millis(5)).await;
        }
        for is_needed in [false, true] {
            let lent = Lent::new(7, Duration::from_millis(50), move || is_needed);
            let taken = if is_needed { TAKEN_BYTES_MIN_IN_NEED } else { TAKEN_BYTES_MIN };
            for _ in 0..20 {
                assert_eq!(lent.take(|&mut thing| (thing, taken)), Some(7));
                sleep(Duration::from_millis(5)).await;
            }
        }
        let lent = Lent::new(7, Duration::from_millis(50), || true);
        lent.take(|_| ((), TAKEN_BYTES_MIN)).unwrap();
        while lent.take(|&mut thing| (thing, 0)).is_some() {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
