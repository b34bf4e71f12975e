//! Backend quota: the cost of each write, as in etcd's `quota.go`, and the quota check at apply
//! time.
//!
//! The member that receives a write first checks it against its own quota
//! (`api::grpc::limits::quota`). But other members may have a smaller quota, and many writes may be
//! admitted concurrently. A voter whose quota is exceeded at apply time therefore raises the
//! NOSPACE alarm. The write is still applied, because all members must have the same state.

use std::sync::Arc;

use kelson_base::config::go_parse::byte_size;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{self, Command, Store};
use pb::request_op::Request;
use tokio::sync::Notify;

use super::Node;

/// Cost of a put in addition to its key and value (etcd's `kvOverhead`).
const PUT_OVERHEAD_BYTES: u64 = 256;
/// Cost of a lease (etcd's `leaseOverhead`).
const LEASE_BYTES: u64 = 64;

/// The quota that the applier enforces.
#[derive(Debug, Default)]
pub struct Quota {
    /// `--quota-backend-bytes`; `None` is no limit.
    bytes_max: Option<u64>,
    /// Notified when an applied command exceeds the quota.
    exceeded: Notify,
}

impl Quota {
    /// Creates a quota of `bytes_max` bytes. `None` means unlimited.
    pub fn new(bytes_max: Option<u64>) -> Self {
        Self { bytes_max, exceeded: Notify::new() }
    }

    /// Returns true if `command`, which is about to be applied, fits within the quota.
    pub(super) fn allows(&self, store: &Store, command: &Command) -> bool {
        let Some(bytes_max) = self.bytes_max else { return true };
        let cost = match command.split_caller().1 {
            Command::Put(put) => put_cost(put),
            Command::Txn(txn) => txn_cost(txn),
            Command::LeaseGrant(_) => lease_cost(),
            _ => 0,
        };
        cost == 0 || used_bytes(store).saturating_add(cost) < bytes_max
    }

    /// Reports that an applied command exceeded the quota.
    pub(super) fn notify_exceeded(&self) {
        self.exceeded.notify_one();
    }
}

impl Node {
    /// Returns true if this member, as a voter, would stop writes that the cluster now accepts: its
    /// disk, its memory or its quota is used up.
    pub(crate) fn would_raise_nospace(&self) -> bool {
        let is_over_quota =
            self.replica.applier.quota.bytes_max.is_some_and(|bytes_max| used_bytes(self.store()) >= bytes_max);
        (is_over_quota || self.replica.storage.disk_space.is_out_of_space())
            && self.store().alarms().iter().all(|alarm| alarm.alarm() != pb::AlarmType::Nospace)
    }

    /// Raises the NOSPACE alarm whenever an applied command exceeds this voter's quota. Never
    /// returns.
    pub(super) async fn run_quota(self: Arc<Self>) {
        let quota = &self.replica.applier.quota;
        let alarm =
            pb::AlarmMember { member_id: self.replica.identity.member_id, alarm: pb::AlarmType::Nospace.into() };
        loop {
            quota.exceeded.notified().await;
            if self.store().alarms().contains(&alarm) || !self.voters().contains(&alarm.member_id) {
                continue;
            }
            let bytes = quota.bytes_max.unwrap_or(u64::MAX);
            tracing::warn!(
                "quota-size-bytes" = bytes,
                "quota-size" = byte_size(bytes),
                error = %state::Error::NoSpace,
                "message exceeded backend quota; raising alarm"
            );
            let raise = pb::AlarmRequest {
                action: pb::alarm_request::AlarmAction::Activate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            if let Err(error) = self.propose(Command::Alarm(raise)).await {
                // The next write over the quota triggers a retry.
                tracing::warn!(%error, "failed to raise the NOSPACE alarm");
            }
        }
    }
}

/// Returns the bytes that count against the quota: live data plus history. etcd counts the file
/// size instead. Here, compaction frees quota without a defragmentation.
pub(crate) fn used_bytes(store: &Store) -> u64 {
    let sizes = store.sizes();
    sizes.live_bytes + sizes.history_bytes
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

/// Returns the cost of a lease, in bytes.
pub(crate) fn lease_cost() -> u64 {
    LEASE_BYTES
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
