//! What writes weigh, by the rules of etcd's `quota.go`, and the quota at the moment when they are applied.
//!
//! A write is weighed where it comes in (`rpc::quota`), by that member's quota. Others may have a smaller one, and many writes
//! may be let in at once: whoever finds his own quota passed by what he applies raises the alarm. The write stays, for all
//! members must hold the same.

use std::sync::Arc;

use tokio::sync::Notify;

use super::Node;
use crate::config::go_parse::byte_size;
use crate::proto::etcdserverpb as pb;
use crate::state::{self, Command, Store};
use pb::request_op::Request;

/// What a put weighs besides key and value (etcd's `kvOverhead`).
const PUT_OVERHEAD_BYTES: u64 = 256;
/// What a lease weighs (etcd's `leaseOverhead`).
const LEASE_BYTES: u64 = 64;

/// The quota of a member that applies.
#[derive(Debug, Default)]
pub struct Quota {
    /// `--quota-backend-bytes`; `None` is no limit.
    bytes_max: Option<u64>,
    /// Woken when something was applied that did not fit.
    exceeded: Notify,
}

impl Quota {
    /// Of so many bytes.
    pub fn new(bytes_max: Option<u64>) -> Self {
        Self { bytes_max, exceeded: Notify::new() }
    }

    /// Whether a command fits that is about to be applied.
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

    /// Notes that one did not.
    pub(super) fn notify_exceeded(&self) {
        self.exceeded.notify_one();
    }
}

impl Node {
    /// Raises NOSPACE when what was applied has passed this member's quota, for ever.
    pub(super) async fn run_quota(self: Arc<Self>) {
        let quota = &self.applier.quota;
        let alarm = pb::AlarmMember { member_id: self.identity.member_id, alarm: pb::AlarmType::Nospace.into() };
        loop {
            quota.exceeded.notified().await;
            if self.store().alarms().contains(&alarm) {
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
                // The next write that does not fit tries again.
                tracing::warn!(%error, "failed to raise the NOSPACE alarm");
            }
        }
    }
}

/// Bytes that count against the quota. Unlike etcd's it is live and historic bytes and not a file's size, so that compaction
/// alone frees space.
pub fn used_bytes(store: &Store) -> u64 {
    let sizes = store.sizes();
    sizes.live_bytes + sizes.history_bytes
}

/// What a put weighs, in bytes.
pub fn put_cost(request: &pb::PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + (request.key.len() + request.value.len()) as u64
}

/// What the heavier branch of a transaction weighs, in bytes; nested transactions count.
pub fn txn_cost(request: &pb::TxnRequest) -> u64 {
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

/// What a lease weighs, in bytes.
pub fn lease_cost() -> u64 {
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
