//! Admits writes by the space that they need, before they are proposed.
//!
//! The store and each prefix with a quota are checked in the same way: a write passes if its cost,
//! estimated as in etcd's `quota.go`, fits, or if it is [upkeep]. The check uses what
//! this member has applied, so the writes in flight can exceed a quota. A full store also raises an
//! [alarm](super::quota_alarm).
//!
//! A member whose disk is full (see `storage::disk_space`) rejects all puts without waiting for an
//! alarm. Shortly before that, it paces them (`storage::write_budget`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kelson_base::config::go_parse::byte_size;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::{escape, member_scope, memory_budget, os};
use kelson_store::state::{self, Fill, QUOTA_ALARM};
use kelson_store::storage::write_budget::WritePermit;
use pb::request_op::Request;
use tokio::sync::SemaphorePermit;

use super::copy_budget::{Copies, CopyBudget};
use super::quota_alarm::QuotaAlarm;
use super::upkeep;
use crate::api::faults::Faults;
use crate::api::grpc::{Error, validate};
use crate::raft::{self, Node};

/// Cost of a put in addition to its key and value (etcd's `kvOverhead`).
const PUT_OVERHEAD_BYTES: u64 = 256;
/// Cost of a lease (etcd's `leaseOverhead`).
pub(crate) const LEASE_COST: u64 = 64;

/// Rejects writes that would exceed a quota. Shared by the KV and Lease services.
pub struct Quota {
    node: Arc<Node>,
    bytes_max: Option<u64>,
    /// The member runs its task.
    pub(crate) alarm: QuotaAlarm,
    faults: Option<Arc<Faults>>,
    copy_budget: CopyBudget,
}

impl Quota {
    /// Creates a quota of `bytes_max` bytes. `None` disables it.
    pub fn new(node: Arc<Node>, bytes_max: Option<u64>) -> Self {
        let alarm = QuotaAlarm::new(node.clone(), bytes_max.unwrap_or(u64::MAX));
        Self { node, bytes_max, alarm, faults: None, copy_budget: CopyBudget::default() }
    }

    /// Lets a test cluster simulate a full disk.
    #[must_use]
    pub(crate) fn with_faults(self, faults: Option<Arc<Faults>>) -> Self {
        Self { faults, ..self }
    }

    /// Returns true if `puts`, which cost `cost` bytes, fit within all quotas. Otherwise
    /// [`Quota::admit_when_full`] decides.
    pub(crate) fn has_room(&self, puts: &[&pb::PutRequest], cost: u64) -> bool {
        let store = self.node.store();
        puts.is_empty()
            || !self.is_full(store.fill(), cost)
                && puts.iter().all(|put| store.full_prefixes(&put.key, cost).is_empty())
    }

    /// Admits `puts` if they are upkeep wherever they do not fit. The answer depends on their keys,
    /// so the caller must have checked the client's permission.
    ///
    /// # Errors
    /// Returns [`Error::PrefixFull`], or [`state::Error::NoSpace`] after raising the alarm.
    pub(crate) async fn admit_when_full(&self, puts: &[&pb::PutRequest], cost: u64) -> Result<(), Error> {
        self.node.wait_for_index().await?;
        let store = self.node.store();
        let passes = |put: &pb::PutRequest, used, quota| upkeep::passes(put, store.space_of(&put.key), used, quota);
        for put in puts {
            for full in store.full_prefixes(&put.key, cost) {
                let inside = puts.iter().filter(|put| put.key.starts_with(&full.prefix));
                let own_cost: u64 = inside.map(|put| put_cost(put) + Copies::of_put(store, put).bytes).sum();
                let used = full.live_bytes + full.history_bytes + own_cost.min(cost);
                if used > full.quota_bytes && !passes(put, used, full.quota_bytes) {
                    self.node.meter().metrics.prefixes.refusals.inc();
                    return Err(Error::PrefixFull(escape::name(&full.prefix), byte_size(full.quota_bytes)));
                }
            }
        }
        let fill = store.fill();
        let quota_bytes = self.bytes_max.unwrap_or(fill.used_bytes);
        if !self.is_full(fill, cost) || puts.iter().all(|put| passes(put, fill.used_bytes + cost, quota_bytes)) {
            return Ok(());
        }
        if !fill.has_quota_alarm {
            self.alarm.raise(QUOTA_ALARM, fill).await;
        }
        Err(state::Error::NoSpace.into())
    }

    /// A spare only forwards writes, so its own quota stops none.
    fn is_full(&self, fill: Fill, cost: u64) -> bool {
        fill.has_quota_alarm
            || self.bytes_max.is_some_and(|bytes_max| fill.used_bytes + cost >= bytes_max) && !self.node.is_learner()
    }

    /// Admits a request that may delete keys. An alarm does not stop those, although their tombstones
    /// take memory. The first one after a compaction always passes, so there is always a way out.
    ///
    /// # Errors
    /// Fails during an alarm, once half of the memory reserve is used.
    pub(crate) fn admit_delete(&self) -> Result<(), Error> {
        let store = self.node.store();
        // The memory of an embedding process says nothing about its member.
        if !memory_budget::is_tight() || member_scope::is_embedded() || store.alarms().is_empty() {
            return Ok(());
        }
        let bytes_max = memory_budget::limit_bytes() - memory_budget::RESERVE.bytes() as u64 / 2;
        let is_short = os::memory::ResidentSet::current().is_some_and(|resident| resident.anon_bytes > bytes_max);
        if is_short && store.compact_revision() < store.revision() {
            return Err(validate::Error::CompactionRequired.into());
        }
        Ok(())
    }

    /// Admits the values that a request copies to their memory budget. The caller keeps
    /// the permit until the request has been applied.
    ///
    /// # Errors
    /// See [`CopyBudget::admit`]. Times out if earlier writes hold the budget for too long.
    pub(crate) async fn admit_copies(&self, copies: Copies) -> Result<Option<SemaphorePermit<'_>>, Error> {
        if copies.bytes == 0 {
            return Ok(None);
        }
        let permit = Box::pin(tokio::time::timeout(self.node.request_timeout(), self.copy_budget.admit(copies))).await;
        permit.map_err(|_| raft::Error::Timeout)?.map(Some)
    }

    /// Admits a request to the disk. It adds `cost` bytes, as estimated by functions such as
    /// [`put_cost`]. The caller keeps the permit until the request has been applied.
    ///
    /// # Errors
    /// Returns [`state::Error::NoSpace`] if the disk is nearly full. Times out if earlier writes
    /// hold the budget for too long.
    pub(crate) async fn admit(&self, cost: u64) -> Result<Option<WritePermit<'_>>, Error> {
        // A spare only forwards the write, and the voters check their own space.
        if cost == 0 || self.node.is_learner() {
            return Ok(None);
        }
        let space = &self.node.storage().disk_space;
        if space.is_full() {
            return Err(state::Error::NoSpace.into());
        }
        // The rare paths are boxed, so that they do not enlarge every put's future.
        if self.faults.as_ref().is_some_and(|faults| faults.is_disk_full.load(Ordering::SeqCst)) {
            Box::pin(self.alarm.raise(pb::AlarmType::Nospace.into(), self.node.store().fill())).await;
            return Err(state::Error::NoSpace.into());
        }
        let pace = self.node.storage().snapshots.dir().transfer_pace();
        if pace.is_behind() {
            Box::pin(pace.delay_write()).await;
        }
        let permit = match space.write_budget.try_acquire(cost) {
            Some(permit) => permit,
            None => Box::pin(self.wait_for_budget(cost)).await?,
        };
        Ok(Some(permit))
    }

    /// Without a quorum, the writes in flight use up the budget, so a timeout is not a full disk.
    async fn wait_for_budget(&self, cost: u64) -> Result<WritePermit<'_>, Error> {
        let space = &self.node.storage().disk_space;
        let permit = space.write_budget.acquire(cost, || space.is_full());
        let permit = tokio::time::timeout(self.node.request_timeout(), permit).await;
        Ok(permit.map_err(|_| raft::Error::Timeout)?.ok_or(state::Error::NoSpace)?)
    }
}

/// Returns the cost of a put, in bytes.
pub(crate) fn put_cost(request: &pb::PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + (request.key.len() + request.value.len()) as u64
}

/// Returns the cost of a transaction's more expensive branch, in bytes, including nested
/// transactions.
pub(crate) fn txn_cost(request: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Request::RequestPut(put)) => put_cost(put),
                Some(Request::RequestTxn(txn)) => txn_cost(txn),
                Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
            })
            .sum()
    };
    branch(&request.success).max(branch(&request.failure))
}

/// Returns the puts of both branches of a transaction, including nested transactions.
pub(crate) fn puts_of(request: &pb::TxnRequest) -> Vec<&pb::PutRequest> {
    let (mut puts, mut nested, mut next) = (Vec::new(), Vec::new(), Some(request));
    while let Some(txn) = next {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => puts.push(put),
                Some(Request::RequestTxn(txn)) => nested.push(txn),
                Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => {}
            }
        }
        next = nested.pop();
    }
    puts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> pb::RequestOp {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn txn(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::TxnRequest {
        pb::TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn txn_cost_is_larger_branch_including_nested_puts() {
        let delete = pb::RequestOp { request: Some(Request::RequestDeleteRange(pb::DeleteRangeRequest::default())) };
        assert_eq!(txn_cost(&txn(vec![delete], vec![])), 0);
        assert_eq!(txn_cost(&txn(vec![put("k", "v")], vec![])), 258);
        assert_eq!(txn_cost(&txn(vec![put("k", "v")], vec![put("k", "v"), put("l", "")])), 515);
        let nested = pb::RequestOp { request: Some(Request::RequestTxn(txn(vec![], vec![put("key", "value")]))) };
        assert_eq!(txn_cost(&txn(vec![nested, put("k", "v")], vec![])), 264 + 258);
    }
}
