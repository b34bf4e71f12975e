//! Reproduces a revision whose events, one operation each, might exceed the target's request limit.
//! A small request caused it on the source: a range deletion or the end of a lease.

use bytes::Bytes;
use kelson_base::proto::{Record, etcdserverpb as pb, mvccpb};
use pb::request_op::Request as Op;

use super::{leases, txn};
use crate::cmd::migrate::connection::Connection;
use crate::cmd::migrate::error::Result;

/// Returns the lease whose revocation on `target` yields exactly `events`, if there is one.
pub(crate) async fn ended_lease(target: &Connection, events: &[mvccpb::Event]) -> Result<Option<i64>> {
    if events.iter().any(txn::is_put) {
        return Ok(None);
    }
    let first = pb::RangeRequest { key: Bytes::copy_from_slice(key_of(&events[0])), ..Default::default() };
    let found = target.call(target.range(first)).await?;
    let Some(id) = found.kvs.first().map(Record::lease).filter(|id| *id != 0) else { return Ok(None) };
    let mut keys = leases::keys_of(target, id).await?;
    keys.sort_unstable();
    Ok(keys.iter().map(|key| &key[..]).eq(events.iter().map(key_of)).then_some(id))
}

/// Returns a transaction for `events` in which the deletions of adjacent keys are ranges.
pub(crate) async fn with_ranges(target: &Connection, events: &[mvccpb::Event]) -> Result<pb::TxnRequest> {
    let mut ops = Vec::new();
    let are_ascending_deletions = |a: &_, b: &_| !txn::is_put(a) && !txn::is_put(b) && key_of(a) < key_of(b);
    let mut runs: Vec<_> = events.chunk_by(are_ascending_deletions).rev().collect();
    while let Some(run) = runs.pop() {
        let [first, .., last] = run else {
            ops.extend(run.iter().filter_map(txn::op_for));
            continue;
        };
        let key = Bytes::copy_from_slice(key_of(first));
        let range_end = Bytes::from([key_of(last), &[0]].concat());
        let count =
            pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), count_only: true, ..Default::default() };
        let has_put = txn::puts(events).any(|put| (&key[..]..&range_end[..]).contains(&put.key()));
        if !has_put && target.call(target.range(count)).await?.count == run.len() as i64 {
            ops.push(Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false }));
        } else {
            let (front, back) = run.split_at(run.len() / 2);
            runs.extend([back, front]);
        }
    }
    Ok(txn::guarded(events, ops))
}

fn key_of(event: &mvccpb::Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], Record::key)
}
