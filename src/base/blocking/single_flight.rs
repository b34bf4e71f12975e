//! Single flight: runs an operation once for all callers that join before it starts.
//!
//! Unlike in Go's `singleflight`, a caller that arrives after the start gets the next run. No
//! result therefore reflects a state older than its request.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared};
use parking_lot::Mutex;

/// One run of the operation. Clones resolve to the same result.
pub(crate) type Flight<T> = Shared<Pin<Box<dyn Future<Output = T> + Send>>>;

type WeakFlight<T> = WeakShared<Pin<Box<dyn Future<Output = T> + Send>>>;

/// Coalesces concurrent requests for one operation. Clones share their state.
#[derive(Clone)]
pub struct SingleFlight<T: Clone> {
    // The flight that has not started yet, which new callers join. Locked only briefly. The
    // reference is weak, because a flight without waiters would otherwise keep its position in a
    // queue and never be polled.
    next: Arc<Mutex<Option<WeakFlight<T>>>>,
}

/// Closes a flight to new callers when dropped, which happens when the flight starts or is
/// cancelled.
pub struct StartGuard<T: Clone>(SingleFlight<T>);

impl<T: Clone> StartGuard<T> {
    /// Marks the flight as started. Later callers join the next one.
    pub fn mark_started(self) {}
}

impl<T: Clone> Drop for StartGuard<T> {
    fn drop(&mut self) {
        let started = self.0.next.lock().take();
        // Drop outside the lock: this may be the last reference, and a destructor may call `join`.
        drop(started);
    }
}

impl<T: Clone> Default for SingleFlight<T> {
    fn default() -> Self {
        Self { next: Arc::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Joins the pending flight, or creates one from `work`. `work` must call
    /// [`StartGuard::mark_started`] before it reads any state.
    pub fn join<F>(&self, work: impl FnOnce(StartGuard<T>) -> F) -> Flight<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut next = self.next.lock();
        if let Some(flight) = next.as_ref().and_then(WeakShared::upgrade) {
            return flight;
        }
        let flight = work(StartGuard(self.clone())).boxed().shared();
        *next = flight.downgrade();
        flight
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn flight_without_waiters_is_cancelled() {
        let (single_flight, semaphore) = (SingleFlight::<u32>::default(), Arc::new(tokio::sync::Semaphore::new(0)));
        let join = || {
            let semaphore = semaphore.clone();
            single_flight.join(|guard| async move {
                drop(semaphore.acquire().await);
                guard.mark_started();
                7
            })
        };
        let mut cancelled = join();
        assert!(futures_util::poll!(&mut cancelled).is_pending());
        drop(cancelled);
        semaphore.add_permits(1);
        let permit = tokio::time::timeout(std::time::Duration::from_secs(60), semaphore.acquire()).await;
        drop(permit.expect("the cancelled flight left the queue").unwrap());
        assert_eq!(join().await, 7);
    }

    #[tokio::test]
    async fn callers_joining_before_the_start_share_the_result() {
        let (single_flight, started) = (SingleFlight::<u32>::default(), Arc::new(AtomicU32::new(0)));
        let join = || {
            let started = started.clone();
            single_flight.join(|guard| async move {
                guard.mark_started();
                let number = started.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
                number
            })
        };
        let (first, second) = (join(), join());
        let first = tokio::spawn(first);
        tokio::task::yield_now().await;
        let third = join();
        assert_eq!((first.await.unwrap(), second.await, third.await), (0, 0, 1));
    }
}
