//! What answers hold until the network has taken them, over all connections, against one limit.
//!
//! Counted are the bytes that are encoded and wait, and what a long answer needs to know of its records; the records
//! themselves are the store's. Above the limit a read that takes long waits until others have taken theirs; small reads,
//! writes, leases and health do not. Whoever takes nothing loses his answer ([`super::lent`]), so that nobody waits for ever.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use crate::base::mutants::{Mutant, planted};

/// The sum over all connections. Clones are the same.
#[derive(Clone, Debug)]
pub struct Untaken(Arc<Sum>);

#[derive(Debug)]
struct Sum {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Told whenever the sum falls below the limit.
    room: Notify,
}

/// A part of the sum, until it is dropped.
#[derive(Debug)]
pub struct Charge {
    sum: Arc<Sum>,
    bytes: usize,
}

impl Untaken {
    /// Nothing yet, and a limit.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Sum { bytes_max, bytes: AtomicUsize::new(0), room: Notify::new() }))
    }

    /// Adds bytes; nobody is refused here.
    pub fn charge(&self, bytes: usize) -> Charge {
        let bytes = if planted(Mutant::UnreadUncounted) { 0 } else { bytes };
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        Charge { sum: self.0.clone(), bytes }
    }

    /// The sum.
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Whether long reads must wait.
    pub fn is_full(&self) -> bool {
        self.bytes() >= self.0.bytes_max
    }

    /// Returns when there is room.
    pub async fn room(&self) {
        loop {
            let told = self.0.room.notified();
            tokio::pin!(told);
            told.as_mut().enable();
            if !self.is_full() {
                return;
            }
            told.await;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let before = self.sum.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if before >= self.sum.bytes_max && before - self.bytes < self.sum.bytes_max {
            self.sum.room.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::StreamExt;
    use futures_util::stream::FuturesUnordered;

    use super::*;
    use crate::base::blocking::Pool;

    #[tokio::test]
    async fn above_the_limit_there_is_room_when_somebody_has_taken_his_answer() {
        let untaken = Untaken::new(100);
        let (first, second) = (untaken.charge(90), untaken.charge(90));
        assert!(untaken.is_full());
        assert!(tokio::time::timeout(Duration::from_millis(1), untaken.room()).await.is_err());
        let waiting = tokio::spawn({
            let untaken = untaken.clone();
            async move { untaken.room().await }
        });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert!(!untaken.is_full());
    }

    #[tokio::test]
    async fn reads_that_come_at_once_do_not_all_find_the_same_room() {
        let (untaken, pool) = (Untaken::new(100), Pool::new(1, 10));
        let read = async || {
            pool.run_after(untaken.room(), || ()).await.unwrap();
            untaken.charge(100)
        };
        let mut reads: FuturesUnordered<_> = (0..3).map(|_| read()).collect();
        let first = reads.next().await;
        assert!(tokio::time::timeout(Duration::from_millis(20), reads.next()).await.is_err());
        drop(first);
        assert!(reads.next().await.is_some());
    }
}
