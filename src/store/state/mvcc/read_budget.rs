//! Limits the work that a read may do on a latency-sensitive thread. A read that exceeds its budget
//! is aborted, and the caller discards the partial result and retries on the blocking pool. Used by
//! `range`, `txn` and `view`; commands have no budget.
//!
//! One step is about 40 ns, the time to advance from one key to the next. Steps are charged as the
//! work is done, or in advance if its cost is known. The charge therefore reflects the actual work,
//! not how expensive the request looks.

use std::cell::Cell;
use std::sync::{Arc, Weak};

/// The cost of looking up a key or counting a range.
pub(crate) const LOOKUP_STEPS: u64 = 16;
/// Bytes compared per step.
const COMPARED_BYTES_PER_STEP: usize = 1024;
/// Steps between two checks that the caller is still waiting.
const STEPS_PER_CANCEL_CHECK: u64 = 10_000;

/// The remaining allowance of one read.
#[derive(Debug)]
pub struct ReadBudget {
    remaining: Cell<Option<u64>>,
    /// The budget refills for as long as this token is alive.
    waiter: Option<Weak<WaiterToken>>,
    /// True if the read may block on disk I/O.
    may_block: bool,
}

/// Held by the caller that waits for a read. Dropping it cancels the read.
#[derive(Debug)]
pub struct WaiterToken;

impl ReadBudget {
    /// Creates a budget of `steps` for a read that must not block.
    pub fn new(steps: u64) -> Self {
        Self { remaining: Cell::new(Some(steps)), waiter: None, may_block: false }
    }

    /// Creates a budget that allows blocking and is unlimited until `waiter` is dropped.
    pub fn until_cancelled(waiter: &Arc<WaiterToken>) -> Self {
        Self { waiter: Some(Arc::downgrade(waiter)), ..Self::new(STEPS_PER_CANCEL_CHECK).allow_blocking() }
    }

    /// Allows the read to block on disk I/O.
    pub fn allow_blocking(self) -> Self {
        Self { may_block: true, ..self }
    }

    /// Charges `steps`. If too few remain, exhausts the budget and returns false.
    pub fn charge(&self, steps: u64) -> bool {
        let remaining =
            self.remaining.get().and_then(|remaining| remaining.checked_sub(steps).or_else(|| self.refill()));
        self.remaining.set(remaining);
        remaining.is_some()
    }

    fn refill(&self) -> Option<u64> {
        self.waiter.as_ref().filter(|waiter| waiter.strong_count() > 0).map(|_| STEPS_PER_CANCEL_CHECK)
    }

    /// Returns true if the read may block on disk I/O.
    pub(crate) fn may_block(&self) -> bool {
        self.may_block
    }

    /// Returns true if the read serves a client, and so may fail.
    pub(crate) fn has_waiter(&self) -> bool {
        self.waiter.is_some()
    }

    /// Exhausts the budget.
    pub(crate) fn exhaust(&self) {
        self.remaining.set(None);
    }

    /// Returns the remaining steps.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining.get().unwrap_or(0)
    }

    /// Returns true if the budget ran out, in which case the read's result is incomplete.
    pub fn is_exhausted(&self) -> bool {
        self.remaining.get().is_none()
    }
}

/// Returns the cost of sorting `items` by fields that total `bytes`.
pub(crate) fn sort_steps(items: usize, bytes: usize) -> u64 {
    let depth = u64::from(items.max(1).ilog2()) + 1;
    (items + bytes / COMPARED_BYTES_PER_STEP) as u64 * depth
}

/// Returns the cost of comparing `bytes` bytes.
pub(crate) fn compare_steps(bytes: usize) -> u64 {
    1 + (bytes / COMPARED_BYTES_PER_STEP) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Store, View};
    use kelson_base::proto::etcdserverpb as pb;
    use pb::range_request::{SortOrder, SortTarget};
    use pb::request_op::Request;

    const KEYS: usize = 2_000;

    /// Builds a store with `KEYS` keys and deletes the second half.
    fn store() -> Store {
        let store = Store::new();
        for n in 0..KEYS {
            let put =
                pb::PutRequest { key: format!("k{n:04}").into(), value: vec![b'v'; 4096].into(), ..Default::default() };
            store.apply(&Command::Put(put)).0.response.unwrap();
        }
        let half = pb::DeleteRangeRequest { key: "k1000".into(), range_end: "l".into(), ..Default::default() };
        store.apply(&Command::DeleteRange(half)).0.response.unwrap();
        store
    }

    fn all() -> pb::RangeRequest {
        pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
    }

    fn costs_more_than(view: &View, request: &pb::RangeRequest, steps: u64) -> bool {
        let budget = ReadBudget::new(steps);
        let response = view.range_with_budget(request, &budget, usize::MAX).map(|partial| partial.message);
        assert!(budget.is_exhausted() || response == view.range(request), "{request:?}");
        budget.is_exhausted()
    }

    #[test]
    fn read_is_charged_for_actual_work() {
        let view = store().view();
        let sorted_by = |target: SortTarget| pb::RangeRequest {
            sort_target: target.into(),
            sort_order: SortOrder::Ascend.into(),
            limit: 1,
            ..all()
        };
        let cheap = [
            pb::RangeRequest { count_only: true, ..all() },
            pb::RangeRequest { limit: 10, ..all() },
            pb::RangeRequest { key: "k0001".into(), range_end: "".into(), ..all() },
            pb::RangeRequest { max_mod_revision: 5, limit: 1, ..all() },
        ];
        for request in cheap {
            assert!(!costs_more_than(&view, &request, 100), "{request:?}");
        }
        let costly = [
            all(),
            sorted_by(SortTarget::Mod),
            sorted_by(SortTarget::Value),
            pb::RangeRequest { min_mod_revision: 1 << 40, limit: 1, ..all() },
            pb::RangeRequest { revision: KEYS as i64, count_only: true, ..all() },
        ];
        for request in costly {
            assert!(costs_more_than(&view, &request, 900), "{request:?}");
            assert!(!costs_more_than(&view, &request, 1 << 40), "{request:?}");
        }
        assert!(costs_more_than(&view, &sorted_by(SortTarget::Value), 5_000), "large values are expensive to compare");
    }

    #[test]
    fn read_is_cancelled_when_the_waiter_is_dropped() {
        let view = store().view();
        let old = pb::RangeRequest { revision: KEYS as i64, ..all() };
        let op = pb::RequestOp { request: Some(Request::RequestRange(old)) };
        let txn = pb::TxnRequest { success: vec![op; 100], ..Default::default() };
        let waiter = Arc::new(WaiterToken);
        let budget = ReadBudget::until_cancelled(&waiter);
        assert_eq!(
            view.txn_with_budget(&txn, &budget, usize::MAX).map(|partial| partial.message),
            view.txn(&txn),
            "the budget refills at each cancellation check"
        );
        assert!(!budget.is_exhausted());
        drop(waiter);
        drop(view.txn_with_budget(&txn, &budget, usize::MAX).map(|partial| partial.message));
        assert!(budget.is_exhausted());
    }

    #[test]
    fn txn_is_charged_for_ranges_and_comparisons() {
        let view = store().view();
        let few = pb::RangeRequest { limit: 10, ..all() };
        let op = pb::RequestOp { request: Some(Request::RequestRange(few)) };
        let ranges = pb::TxnRequest { success: vec![op; 100], ..Default::default() };
        let result = pb::compare::CompareResult::Greater.into();
        let compare = pb::Compare { result, key: "k".into(), range_end: "l".into(), ..Default::default() };
        let comparisons = pb::TxnRequest { compare: vec![compare; 100], ..Default::default() };
        for txn in [ranges, comparisons] {
            let [small, large] = [ReadBudget::new(1_000), ReadBudget::new(1 << 40)];
            drop(view.txn_with_budget(&txn, &small, usize::MAX).map(|partial| partial.message));
            assert!(small.is_exhausted());
            assert_eq!(view.txn_with_budget(&txn, &large, usize::MAX).map(|partial| partial.message), view.txn(&txn));
            assert!(!large.is_exhausted());
        }
    }
}
