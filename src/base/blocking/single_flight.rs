//! Work that is done once for all who want its result: whoever asks before it begins gets the same one.
//!
//! Whoever asks later gets a later one, so that nobody is answered with what was true before he asked.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared};
use parking_lot::Mutex;

/// Work that somebody waits for; clones wait for the same.
pub type Joined<T> = Shared<Pin<Box<dyn Future<Output = T> + Send>>>;

type WeakJoined<T> = WeakShared<Pin<Box<dyn Future<Output = T> + Send>>>;

/// One kind of work. Clones are the same.
#[derive(Clone)]
pub struct Together<T: Clone> {
    // Guards the work that has not begun, for whoever asks now. Locked for a moment. Held by those who wait alone: without them it
    // would have a place in a queue, and nobody who takes its turn.
    next: Arc<Mutex<Option<WeakJoined<T>>>>,
}

/// Says that work begins. Dropped without a word it says so, too: then the work was given up.
pub struct Begin<T: Clone>(Together<T>);

impl<T: Clone> Begin<T> {
    /// Who asks from here on gets the next result.
    pub fn now(self) {}
}

impl<T: Clone> Drop for Begin<T> {
    fn drop(&mut self) {
        let begun = self.0.next.lock().take();
        // Not under the lock: it may be the last reference, and what it drops may ask again.
        drop(begun);
    }
}

impl<T: Clone> Default for Together<T> {
    fn default() -> Self {
        Self { next: Arc::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> Together<T> {
    /// The result of the work that has not begun yet; if there is none, of `work`, which must call [`Begin::now`] before it
    /// looks at anything.
    pub fn join<F>(&self, work: impl FnOnce(Begin<T>) -> F) -> Joined<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut next = self.next.lock();
        if let Some(joined) = next.as_ref().and_then(WeakShared::upgrade) {
            return joined;
        }
        let joined = work(Begin(self.clone())).boxed().shared();
        *next = joined.downgrade();
        joined
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn work_that_nobody_waits_for_any_more_is_given_up() {
        let (together, place) = (Together::<u32>::default(), Arc::new(tokio::sync::Semaphore::new(0)));
        let ask = || {
            let place = place.clone();
            together.join(|begin| async move {
                drop(place.acquire().await);
                begin.now();
                7
            })
        };
        let mut given_up = ask();
        assert!(futures_util::poll!(&mut given_up).is_pending());
        drop(given_up);
        place.add_permits(1);
        let others = tokio::time::timeout(std::time::Duration::from_secs(60), place.acquire()).await;
        drop(others.expect("the place in the queue is free").unwrap());
        assert_eq!(ask().await, 7);
    }

    #[tokio::test]
    async fn who_asks_before_the_work_begins_shares_its_result() {
        let (together, begun) = (Together::<u32>::default(), Arc::new(AtomicU32::new(0)));
        let ask = || {
            let begun = begun.clone();
            together.join(|begin| async move {
                begin.now();
                let number = begun.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
                number
            })
        };
        let (first, second) = (ask(), ask());
        let first = tokio::spawn(first);
        tokio::task::yield_now().await;
        let third = ask();
        assert_eq!((first.await.unwrap(), second.await, third.await), (0, 0, 1));
    }
}
