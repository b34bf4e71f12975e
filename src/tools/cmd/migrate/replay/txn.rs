//! Turns source revisions into transactions that can be in flight together.
//!
//! They may arrive out of order. A replica checks the order itself. For any other target, each
//! transaction is conditional on evidence of its predecessor: a condition that is false from the
//! start of the batch until that revision is applied. Either way, a transaction that arrives early
//! has no effect and is sent again.

use std::collections::HashSet;

use bytes::Bytes;
use kelson_base::proto::{Record, etcdserverpb as pb, mvccpb};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

use crate::cmd::migrate::target::bytes_of;

/// Maximum operations per transaction level. etcd's default limit of 128 applies to the sum over
/// nested levels, so three levels fit.
const TXN_OPS_MAX: usize = 40;
/// Limits on a batch. A revision that exceeds one by itself is sent alone.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_EVENTS_MAX: usize = 10_000;
/// Maximum number of conditions in the evidence of one revision.
const EVIDENCE_MAX: usize = 4;

/// Returns one transaction for each of the leading `revisions` that can be sent together. Returns
/// none if the first revision is too large for a batch.
pub(crate) fn batch(revisions: &[&[mvccpb::Event]], is_for_replica: bool) -> Vec<pb::TxnRequest> {
    let mut txns = Vec::new();
    let mut evidence: Vec<pb::Compare> = Vec::new();
    let mut written = HashSet::new();
    let mut bytes = 0;
    let mut count = 0;
    for events in revisions {
        bytes += bytes_of(events);
        count += events.len();
        if bytes > BATCH_BYTES_MAX || count > BATCH_EVENTS_MAX {
            break;
        }
        let ops = events.iter().filter_map(op_for).collect();
        if is_for_replica {
            txns.push(nest(ops));
            continue;
        }
        let mut txn = guarded(events, ops);
        txn.compare.extend(evidence.iter().cloned());
        txns.push(txn);

        let mut records = events.iter().filter_map(|event| event.kv.as_ref());
        if let Some(put) = puts(events).next() {
            evidence = vec![compare_revision(put, CompareResult::Equal)];
            written.extend(puts(events).map(Record::key));
        } else if let Some(old) = records.clone().find(|record| !written.contains(record.key())) {
            // The key has existed since the start of the batch.
            evidence = vec![compare_version(old, CompareResult::Equal, 0)];
        } else {
            // The keys may also be absent because their puts have yet to arrive, so the previous
            // evidence is needed too, and it must still hold.
            let is_evidence = |record: &Record| evidence.iter().any(|compare| compare.key == record.key());
            if evidence.len() == EVIDENCE_MAX || records.clone().any(is_evidence) {
                break;
            }
            evidence.extend(records.next().map(|record| compare_version(record, CompareResult::Equal, 0)));
        }
    }
    txns
}

/// Returns the records that a revision puts.
pub(crate) fn puts(events: &[mvccpb::Event]) -> impl Iterator<Item = &Record> {
    events.iter().filter(|event| is_put(event)).filter_map(|event| event.kv.as_ref())
}

/// Returns true for a put, and false for a deletion.
pub(crate) fn is_put(event: &mvccpb::Event) -> bool {
    event.r#type() == mvccpb::event::EventType::Put
}

/// Returns the operation that reproduces an event.
pub(crate) fn op_for(event: &mvccpb::Event) -> Option<Op> {
    let record = event.kv.as_ref()?;
    let key = Bytes::copy_from_slice(record.key());
    if !is_put(event) {
        return Some(Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }));
    }
    let value = Bytes::copy_from_slice(record.value());
    Some(Op::RequestPut(pb::PutRequest { key, value, lease: record.lease(), ..Default::default() }))
}

/// Builds the transaction of `ops`, which reproduce `events`. Its conditions keep a copy that
/// arrives late, over a connection that was given up, from being applied again. `unanswered` covers
/// the exception.
pub(crate) fn guarded(events: &[mvccpb::Event], ops: Vec<Op>) -> pb::TxnRequest {
    let mut txn = nest(ops);
    if let Some(event) = events.first()
        && let Some(record) = &event.kv
    {
        txn.compare.push(compare_revision(record, CompareResult::Less));
        txn.compare.push(match is_put(event) {
            true => compare_version(record, CompareResult::Equal, record.version() - 1),
            false => compare_version(record, CompareResult::Greater, 0),
        });
    }
    txn
}

/// Builds one transaction from more operations than etcd allows on one level.
fn nest(mut ops: Vec<Op>) -> pb::TxnRequest {
    let flat = |ops: &[Op]| pb::TxnRequest {
        success: ops.iter().map(|op| pb::RequestOp { request: Some(op.clone()) }).collect(),
        ..Default::default()
    };
    while ops.len() > TXN_OPS_MAX {
        ops = ops.chunks(TXN_OPS_MAX).map(|chunk| Op::RequestTxn(flat(chunk))).collect();
    }
    flat(&ops)
}

/// Compares the key's current mod revision with that of `record`.
fn compare_revision(record: &Record, result: CompareResult) -> pb::Compare {
    compare(record, CompareTarget::Mod, result, TargetUnion::ModRevision(record.mod_revision()))
}

fn compare_version(record: &Record, result: CompareResult, version: i64) -> pb::Compare {
    compare(record, CompareTarget::Version, result, TargetUnion::Version(version))
}

fn compare(record: &Record, target: CompareTarget, result: CompareResult, operand: TargetUnion) -> pb::Compare {
    pb::Compare {
        key: Bytes::copy_from_slice(record.key()),
        target: target.into(),
        result: result.into(),
        target_union: Some(operand),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use kelson_base::proto::Put;
    use kelson_store::state::{Command, Store};
    use proptest::prelude::*;

    use super::*;

    /// Returns one event per change. A change to an absent key is always a put.
    fn history(changes: &[(u8, bool)]) -> Vec<[mvccpb::Event; 1]> {
        let mut versions = [0; 256];
        let event = |(&(key, deletes), mod_revision): (&(u8, bool), i64)| {
            let version = &mut versions[usize::from(key)];
            *version = if deletes && *version > 0 { 0 } else { *version + 1 };
            let (kind, record) = match *version {
                0 => (mvccpb::event::EventType::Delete, Record::tombstone(&[key], mod_revision)),
                version => {
                    let put = Put { key: &[key], mod_revision, version, ..Put::default() };
                    (mvccpb::event::EventType::Put, Record::put(put))
                }
            };
            [mvccpb::Event { r#type: kind.into(), kv: Some(record), ..Default::default() }]
        };
        changes.iter().zip(2..).map(event).collect()
    }

    proptest! {
        #[test]
        fn transaction_takes_effect_only_after_its_predecessor(
            changes in prop::collection::vec((1_u8..6, any::<bool>()), 1..30),
        ) {
            let history = history(&changes);
            let revisions: Vec<&[_]> = history.iter().map(|events| &events[..]).collect();
            let store = Store::new();
            let mut applied = 0;
            while applied < revisions.len() {
                let txns = batch(&revisions[applied..], false);
                for (index, txn) in txns.iter().enumerate() {
                    let before = store.revision();
                    for early in &txns[index + 1..] {
                        prop_assert_eq!(store.apply(&Command::Txn(early.clone())).0.revision, before);
                    }
                    for _ in 0..2 {
                        prop_assert_eq!(store.apply(&Command::Txn(txn.clone())).0.revision, before + 1);
                    }
                }
                applied += txns.len();
            }
        }
    }

    #[test]
    fn deletions_of_older_keys_share_a_batch() {
        let history = history(&[(1, false), (2, false), (3, false), (1, true), (2, true), (3, true)]);
        let revisions: Vec<&[_]> = history.iter().map(|events| &events[..]).collect();
        assert_eq!(batch(&revisions[3..], false).len(), 3);
    }

    /// Returns the operation count that etcd checks against its limit, and appends all keys,
    /// including nested ones, to `keys`.
    fn count_ops(txn: &pb::TxnRequest, keys: &mut Vec<Bytes>) -> usize {
        let mut nested = 0;
        for op in txn.success.iter().filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestTxn(txn) => nested = nested.max(count_ops(txn, keys)),
                Op::RequestPut(put) => keys.push(put.key.clone()),
                Op::RequestDeleteRange(deletion) => keys.push(deletion.key.clone()),
                Op::RequestRange(_) => unreachable!("replay sends no reads"),
            }
        }
        txn.success.len().max(txn.compare.len()) + nested
    }

    /// Large revisions are common: Kubernetes attaches a thousand Events to one lease.
    #[test]
    fn large_revision_fits_etcd_txn_op_limit() {
        for size in [1, 40, 41, 1000, 60_000] {
            let key = |number: usize| Bytes::from(format!("/{number}"));
            let change = |number| {
                let put = pb::PutRequest { key: key(number), ..Default::default() };
                Op::RequestPut(put)
            };
            let mut keys = Vec::new();
            let counted = count_ops(&nest((0..size).map(change).collect()), &mut keys);
            assert!(counted <= 128, "{counted} for {size}");
            assert_eq!(keys, (0..size).map(key).collect::<Vec<_>>());
        }
    }
}
