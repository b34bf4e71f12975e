//! Limits the memory held by unsent responses, across all connections.
//!
//! The budget counts encoded bytes waiting to be sent and the record handles of large responses;
//! the records themselves belong to the store. Over the limit, large reads wait for other responses
//! to drain. Small reads, writes, lease calls and health checks never wait. `slow_client` aborts
//! responses that are not being read, which bounds the wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// Memory budget for responses. Clones share state.
#[derive(Clone, Debug)]
pub struct ResponseBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Notified whenever `bytes` falls below `bytes_max`.
    below_limit: Notify,
}

/// One response's share of the budget, released on drop.
#[derive(Debug)]
pub struct Charge {
    shared: Arc<Shared>,
    bytes: usize,
}

impl ResponseBudget {
    /// Creates a budget of `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Shared { bytes_max, bytes: AtomicUsize::new(0), below_limit: Notify::new() }))
    }

    /// Charges `bytes`, even if that exceeds the limit.
    pub fn charge(&self, bytes: usize) -> Charge {
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        Charge { shared: self.0.clone(), bytes }
    }

    /// Returns the bytes currently charged.
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Returns true if large reads must wait.
    pub fn is_full(&self) -> bool {
        self.bytes() >= self.0.bytes_max
    }

    /// Waits until usage is below the limit.
    pub async fn wait_for_capacity(&self) {
        loop {
            let notified = self.0.below_limit.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !self.is_full() {
                return;
            }
            notified.await;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let before = self.shared.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if before >= self.shared.bytes_max && before - self.bytes < self.shared.bytes_max {
            self.shared.below_limit.notify_waiters();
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
    async fn releasing_a_charge_wakes_waiters() {
        let budget = ResponseBudget::new(100);
        let (first, second) = (budget.charge(90), budget.charge(90));
        assert!(budget.is_full());
        assert!(tokio::time::timeout(Duration::from_millis(1), budget.wait_for_capacity()).await.is_err());
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.wait_for_capacity().await }
        });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert!(!budget.is_full());
    }

    #[tokio::test]
    async fn burst_of_reads_does_not_overshoot_the_budget() {
        let (budget, pool) = (ResponseBudget::new(100), Pool::new(1, 10));
        let read = async || {
            pool.run_after(budget.wait_for_capacity(), || ()).await.unwrap();
            budget.charge(100)
        };
        let mut reads: FuturesUnordered<_> = (0..3).map(|_| read()).collect();
        let first = reads.next().await;
        assert!(tokio::time::timeout(Duration::from_millis(20), reads.next()).await.is_err());
        drop(first);
        assert!(reads.next().await.is_some());
    }
}
