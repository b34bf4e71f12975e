//! Limits the memory of `ignore_value` puts. Such a request is small, so no other limit notices it,
//! but applying it copies the key's whole value. Used by the KV service before it proposes.

use kelson_base::memory_budget;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Store;
use pb::request_op::Request;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::api::grpc::{Error, validate};

/// A semaphore hands out at most 2^32 permits at once.
const BYTES_PER_PERMIT: u64 = 1 << 10;

/// The values that a request copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Copies {
    /// Their total size in the current state.
    pub bytes: u64,
    count: usize,
}

impl Copies {
    /// Returns the copies of a put.
    pub(crate) fn of_put(store: &Store, request: &pb::PutRequest) -> Self {
        if request.ignore_value { Self { bytes: store.record_bytes(&request.key), count: 1 } } else { Self::default() }
    }

    /// Returns the copies of a transaction's more expensive branch.
    pub(crate) fn of_txn(store: &Store, request: &pb::TxnRequest) -> Self {
        let of_branch = |ops: &[pb::RequestOp]| {
            let copies = ops.iter().map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Self::of_put(store, put),
                Some(Request::RequestTxn(nested)) => Self::of_txn(store, nested),
                Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => Self::default(),
            });
            copies.fold(Self::default(), |sum, op| Self { bytes: sum.bytes + op.bytes, count: sum.count + op.count })
        };
        of_branch(&request.success).max(of_branch(&request.failure))
    }
}

/// The memory for the copies of a member's proposals in flight.
pub(crate) struct CopyBudget {
    permits: Semaphore,
    permits_max: u32,
}

impl Default for CopyBudget {
    fn default() -> Self {
        Self::new(memory_budget::COPIED_VALUES.bytes() as u64)
    }
}

impl CopyBudget {
    fn new(bytes_max: u64) -> Self {
        let permits_max = (bytes_max / BYTES_PER_PERMIT) as u32;
        Self { permits: Semaphore::new(permits_max as usize), permits_max }
    }

    /// Waits until `copies` fit. The caller keeps the permit until the request has been applied.
    ///
    /// # Errors
    /// Fails if several values together exceed the whole budget. A single one runs alone.
    pub(crate) async fn admit(&self, copies: Copies) -> Result<SemaphorePermit<'_>, Error> {
        let permits = copies.bytes.div_ceil(BYTES_PER_PERMIT);
        if copies.count > 1 && permits > u64::from(self.permits_max) {
            return Err(validate::Error::CopiesTooLarge.into());
        }
        let permits = permits.min(self.permits_max.into()) as u32;
        Ok(self.permits.acquire_many(permits).await.expect("it is never closed"))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kelson_store::state::Command;

    use super::*;

    #[test]
    fn copies_wait_for_each_other_and_too_many_are_rejected() {
        let store = Store::new();
        let put = pb::PutRequest { key: "k".into(), value: vec![0; 20 << 10].into(), ..Default::default() };
        store.apply(&Command::Put(put)).0.response.unwrap();
        let touch = pb::PutRequest { key: "k".into(), ignore_value: true, ..Default::default() };
        let op = pb::RequestOp { request: Some(Request::RequestPut(touch)) };
        let budget = CopyBudget::new(10 << 10);
        let admit = |puts| {
            let txn = pb::TxnRequest { failure: vec![op.clone(); puts], ..Default::default() };
            budget.admit(Copies::of_txn(&store, &txn)).now_or_never()
        };

        assert_eq!(admit(2).unwrap().unwrap_err(), validate::Error::CopiesTooLarge.into());
        let first = admit(1).unwrap().unwrap();
        assert!(admit(1).is_none());
        drop(first);
        assert!(admit(1).unwrap().is_ok());
    }
}
