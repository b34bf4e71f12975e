//! Limits the client writes between two polls of the free disk space.
//!
//! A burst can write more than the disk reserve before the next poll sees it. The flush that frees
//! space would then never fit. Each poll therefore refills a budget, and a write waits for it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

/// The write costs that a member may still admit. Unlimited until the first refill.
pub struct WriteBudget {
    /// The total costs of the admitted writes, and of those that have ended.
    admitted_bytes: AtomicU64,
    ended_bytes: AtomicU64,
    /// Writes are admitted while `admitted_bytes` is below this.
    limit_bytes: AtomicU64,
    /// The most that a refill grants.
    cap_bytes: AtomicU64,
    /// A larger write waits, however much of the budget is left.
    write_bytes_max: AtomicU64,
    /// True if a write has exceeded `write_bytes_max` since [`WriteBudget::take_oversized`].
    has_oversized: AtomicBool,
    refilled: Notify,
}

/// A write in flight. A refill does not forgive its cost, because the disk may not show it yet.
#[must_use]
pub struct WritePermit<'a> {
    budget: &'a WriteBudget,
    bytes: u64,
}

impl Default for WriteBudget {
    fn default() -> Self {
        Self {
            admitted_bytes: 0.into(),
            ended_bytes: 0.into(),
            limit_bytes: u64::MAX.into(),
            cap_bytes: u64::MAX.into(),
            write_bytes_max: u64::MAX.into(),
            has_oversized: false.into(),
            refilled: Notify::new(),
        }
    }
}

impl WriteBudget {
    /// Admits a write of `bytes` unless the budget is used up. The last write may exceed the budget,
    /// so that only [`WriteBudget::set_write_bytes_max`] makes one too large.
    pub fn try_acquire(&self, bytes: u64) -> Option<WritePermit<'_>> {
        let limit = self.limit_bytes.load(Ordering::Acquire);
        if bytes > self.write_bytes_max.load(Ordering::Relaxed) {
            self.has_oversized.store(true, Ordering::Relaxed);
            return None;
        }
        let admit = |admitted: u64| (admitted < limit).then_some(admitted + bytes);
        self.admitted_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, admit).ok()?;
        Some(WritePermit { budget: self, bytes })
    }

    /// Waits until a write of `bytes` is admitted. Returns `None` if `is_full` is true first.
    pub async fn acquire(&self, bytes: u64, is_full: impl Fn() -> bool) -> Option<WritePermit<'_>> {
        loop {
            let refilled = self.refilled.notified();
            if is_full() {
                return None;
            }
            if let Some(permit) = self.try_acquire(bytes) {
                return Some(permit);
            }
            refilled.await;
        }
    }

    /// Limits the current budget and later refills to `bytes`, because a burst must fit in memory too.
    pub fn set_cap(&self, bytes: u64) {
        self.cap_bytes.store(bytes, Ordering::Relaxed);
        self.limit_bytes.fetch_min(self.ended_bytes.load(Ordering::Acquire).saturating_add(bytes), Ordering::Release);
    }

    /// Makes each write above `bytes` wait. Call it before or during the refill that it applies to.
    pub(crate) fn set_write_bytes_max(&self, bytes: u64) {
        self.write_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns true if a write has been too large since the last call. A waiting write tries again
    /// after each refill.
    pub(crate) fn take_oversized(&self) -> bool {
        self.has_oversized.swap(false, Ordering::Relaxed)
    }

    /// Sets the budget to the bytes that `measure` returns, less the writes that had not ended
    /// before the measurement.
    pub(crate) fn refill(&self, measure: impl FnOnce() -> u64) {
        let ended = self.ended_bytes.load(Ordering::Acquire);
        let bytes = measure().min(self.cap_bytes.load(Ordering::Relaxed).max(1));
        self.limit_bytes.store(ended.saturating_add(bytes), Ordering::Release);
        self.refilled.notify_waiters();
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.budget.ended_bytes.fetch_add(self.bytes, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn refill_forgives_only_the_writes_that_have_ended() {
        let budget = WriteBudget::default();
        budget.refill(|| 100);
        drop(budget.try_acquire(60).unwrap());
        let large = budget.try_acquire(1000).unwrap();
        assert!(budget.try_acquire(1).is_none());
        budget.refill(|| 100);
        assert!(budget.try_acquire(1).is_none(), "the large write is in flight");
        budget.refill(|| {
            drop(large);
            100
        });
        assert!(budget.try_acquire(1).is_none(), "the measurement may have missed the large write");
        budget.refill(|| 0);
        assert!(budget.try_acquire(1).is_none());
        budget.refill(|| 1);
        assert_eq!([1, 1].map(|bytes| budget.try_acquire(bytes).is_some()), [true, false]);
    }

    #[test]
    fn cap_limits_a_burst_although_the_disk_has_space() {
        let budget = WriteBudget::default();
        budget.set_cap(100);
        for _ in 0..2 {
            assert_eq!([60; 3].map(|bytes| budget.try_acquire(bytes).is_some()), [true, true, false]);
            budget.refill(|| u64::MAX);
        }
    }

    #[test]
    fn waiting_write_is_admitted_or_rejected_by_the_next_refill() {
        let mut context = Context::from_waker(Waker::noop());
        for fills_up in [false, true] {
            let (budget, is_full) = (WriteBudget::default(), AtomicBool::new(false));
            budget.refill(|| 10);
            drop(budget.try_acquire(10).unwrap());
            let mut waiting = pin!(budget.acquire(10, || is_full.load(Ordering::Relaxed)));
            assert!(waiting.as_mut().poll(&mut context).is_pending());
            is_full.store(fills_up, Ordering::Relaxed);
            budget.refill(|| 10);
            assert_eq!(waiting.poll(&mut context).map(|permit| permit.is_none()), Poll::Ready(fills_up));
        }
    }
}
