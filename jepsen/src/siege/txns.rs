//! Back-to-back expensive transactions. None modifies the store, because attacks are not recorded
//! in a run's history.

use super::raw_connection::RawConnection;
use super::store::{SMALL, SMALL_END};
use super::victim::Victim;
use crate::proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

/// Comparisons or operations per transaction: the default of `--max-txn-ops`.
const OPS: usize = 128;
/// A key that is never written.
const ABSENT_KEY: &str = "siege/txn";

/// Returns sorted ranges over all small keys.
fn ranges() -> Vec<pb::RequestOp> {
    let range = pb::RangeRequest {
        key: SMALL.into(),
        range_end: SMALL_END.into(),
        limit: 1,
        sort_order: pb::range_request::SortOrder::Descend.into(),
        sort_target: pb::range_request::SortTarget::Mod.into(),
        ..Default::default()
    };
    vec![pb::RequestOp { request: Some(Request::RequestRange(range)) }; OPS]
}

/// Returns a put, which forces a transaction through the Raft log.
fn write() -> Vec<pb::RequestOp> {
    let put = pb::PutRequest { key: ABSENT_KEY.into(), ..Default::default() };
    vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }]
}

fn exists(key: &'static str, range_end: &'static str) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        key: key.into(),
        range_end: range_end.into(),
        target_union: Some(TargetUnion::Version(0)),
    }
}

/// Sends read-only transactions of the ranges, from 4 clients.
pub async fn run_reads(victim: &Victim) {
    run(victim, 4, pb::TxnRequest { success: ranges(), ..Default::default() }).await;
}

/// Sends transactions with a put in the success branch and the ranges in the failure branch, from 2
/// clients. The comparison always fails.
pub async fn run_writes(victim: &Victim) {
    run(victim, 2, pb::TxnRequest { compare: vec![exists(ABSENT_KEY, "")], success: write(), failure: ranges() }).await;
}

/// Sends a put guarded by comparisons over all small keys, from 2 clients. The last comparison
/// always fails.
pub async fn run_compares(victim: &Victim) {
    let mut compare = vec![exists(SMALL, SMALL_END); OPS - 1];
    compare.push(exists(ABSENT_KEY, ""));
    run(victim, 2, pb::TxnRequest { compare, success: write(), ..Default::default() }).await;
}

async fn run(victim: &Victim, clients: usize, txn: pb::TxnRequest) {
    let asks = move |mut wire: RawConnection| {
        let txn = txn.clone();
        async move {
            loop {
                wire.call("KV/Txn", &txn);
                wire.send().await?;
                wire.read(1).await?;
            }
        }
    };
    victim.on_connections(clients, asks).await;
}
