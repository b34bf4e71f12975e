//! Counts the bytes that are held against a memory budget. Each budget has its own policy for what
//! happens at its limit, but all count in this way.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The sum of the live [`Charge`]s. Clones share it.
#[derive(Clone, Debug)]
pub struct Account(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Notified whenever `bytes` falls below `bytes_max`.
    below_limit: Notify,
}

/// Bytes that count in an [`Account`] until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Account,
    bytes: usize,
}

impl Account {
    /// Creates an account that is full at `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Shared { bytes_max, bytes: AtomicUsize::new(0), below_limit: Notify::new() }))
    }

    /// Charges `bytes`, even if that exceeds the limit.
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Returns the bytes currently charged.
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Returns the limit.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    /// Returns true if the charges have reached the limit.
    pub fn is_full(&self) -> bool {
        self.bytes() >= self.0.bytes_max
    }

    /// Waits until the charges are below the limit.
    pub async fn wait_for_capacity(&self) {
        loop {
            // This sees every later `notify_waiters`, even before it is polled.
            let notified = self.0.below_limit.notified();
            if !self.is_full() {
                return;
            }
            notified.await;
        }
    }
}

/// An account without a limit.
impl Default for Account {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl Charge {
    /// Returns the account in which this counts.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Changes the charge to `bytes`, even if that exceeds the limit.
    pub fn resize(&mut self, bytes: usize) {
        let Shared { bytes: total, bytes_max, below_limit } = &*self.account.0;
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            total.fetch_add(bytes - before, Ordering::Relaxed);
        } else if bytes < before {
            let total_before = total.fetch_sub(before - bytes, Ordering::Relaxed);
            if total_before >= *bytes_max && total_before - (before - bytes) < *bytes_max {
                below_limit.notify_waiters();
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn waiter_resumes_once_the_charges_shrink_below_the_limit() {
        let account = Account::new(10);
        let (mut first, second) = (account.charge(4), account.charge(7));
        let mut waiter = pin!(account.wait_for_capacity());
        first.resize(3);
        assert!(waiter.as_mut().now_or_never().is_none());
        first.resize(2);
        assert!(waiter.now_or_never().is_some());
        drop(second);
        assert_eq!(account.bytes(), 2);
    }
}
