//! Work that is done once for all who want its result: whoever asks before it begins gets the same one.
//!
//! Whoever asks later gets a later one, so that nobody is answered with what was true before he asked.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared};
use parking_lot::Mutex;

/// Work that somebody waits for; clones wait for the same.
pub type Flight<T> = Shared<Pin<Box<dyn Future<Output = T> + Send>>>;

type WeakFlight<T> = WeakShared<Pin<Box<dyn Future<Output = T> + Send>>>;

/// One kind of work. Clones are the same.
#[derive(Clone)]
pub struct SingleFlight<T: Clone> {
    // Guards the work that has not begun, for whoever asks now. Locked for a moment. Held by those who wait alone: without them it
    // would have a place in a queue, and nobody who takes its turn.
    next: Arc<Mutex<Option<WeakFlight<T>>>>,
}

/// Says that work begins. Dropped without a word it says so, too: then the work was given up.
pub struct StartGuard<T: Clone>(SingleFlight<T>);

impl<T: Clone> StartGuard<T> {
    /// Who asks from here on gets the next result.
    pub fn mark_started(self) {}
}

impl<T: Clone> Drop for StartGuard<T> {
    fn drop(&mut self) {
        let started = self.0.next.lock().take();
        // Not under the lock: it may be the last reference, and what it drops may ask again.
        drop(started);
    }
}

impl<T: Clone> Default for SingleFlight<T> {
    fn default() -> Self {
        Self { next: Arc::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// The result of the work that has not begun yet; if there is none, of `work`, which must call [`Begin::now`] before it
    /// looks at anything.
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
