//! The valid and invalid writes, for keys that begin with `t`.

use bytes::Bytes;
use pb::compare::{CompareTarget, TargetUnion};

use super::{Op, Request, alone, branch, comparing, condition, delete, ops, pb, placements, put, range, txn};
use crate::api::changes::{grant, revoke};
use crate::api::model::{TTL_MAX_SECONDS, TXN_OPS_MAX};

const LEASES: [i64; 2] = [3001, 3002];
/// A lease that is never granted.
const MISSING: i64 = 3003;

fn put_op(key: &str, lease: i64) -> Op {
    Op::RequestPut(put(key, lease))
}

fn delete_op(key: &str, end: &str) -> Op {
    Op::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..delete(key, end) })
}

/// Creates four keys and a tombstone. Each field orders them differently, with `t/1` in the middle.
pub fn fixtures() -> Vec<Request> {
    let mut requests = LEASES.map(|id| grant(id, TTL_MAX_SECONDS)).to_vec();
    requests.extend(["t/5", "t/2", "t/1", "t/3", "t/3"].map(|key| Request::Put(put(key, 0))));
    for (key, value, lease) in [("t/4", "z", 0), ("t/1", "m", LEASES[0]), ("t/5", "mm", LEASES[1]), ("t/3", "a", 0)] {
        requests.push(Request::Put(pb::PutRequest { value: value.into(), ..put(key, lease) }));
    }
    requests.push(alone(delete_op("t/2", "")));
    requests
}

/// Applies each form of a write to a leased, a plain and a deleted key.
pub fn writes() -> Vec<Request> {
    // Within one revision, the changes leave and enter each watched range.
    let reset = txn([
        put_op("t/1", LEASES[0]),
        put_op("t0", LEASES[0]),
        put_op("t/3", 0),
        delete_op("t/2", ""),
        put_op("t", 0),
        put_op("t/5", LEASES[1]),
        put_op("t/1\0", 0),
    ]);
    let read = || Op::RequestRange(range("t", "u"));
    let forms = |key: &'static str| {
        let base = |lease| pb::PutRequest { prev_kv: true, ..put(key, lease) };
        let same_value = |lease| pb::PutRequest { value: Bytes::new(), ignore_value: true, ..base(lease) };
        // This is the shape of Kubernetes' writes, for which a server may have a shortcut.
        let is_new = pb::Compare {
            key: key.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Default::default()
        };
        let failure = ops([Op::RequestRange(range(key, ""))]);
        [
            Op::RequestPut(base(0)),
            Op::RequestPut(base(LEASES[0])),
            Op::RequestPut(same_value(0)),
            Op::RequestPut(same_value(LEASES[1])),
            Op::RequestPut(pb::PutRequest { ignore_lease: true, ..base(0) }),
            Op::RequestPut(pb::PutRequest { ignore_lease: true, ..same_value(0) }),
            Op::RequestTxn(pb::TxnRequest { compare: vec![is_new], success: ops([put_op(key, LEASES[1])]), failure }),
            delete_op(key, ""),
            delete_op(key, "t0"),
        ]
    };
    let mut requests = Vec::new();
    for ((leased, deleted), plain) in forms("t/1").into_iter().zip(forms("t/2")).zip(forms("t/3")) {
        requests.extend([reset.clone(), txn([read(), plain, read()]), alone(deleted), alone(leased)]);
        requests.extend(LEASES.map(|id| Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true })));
    }
    // A nested comparison does not see the earlier write, and overlapping deletions count a key once.
    let is_absent = comparing(vec![pb::Compare { key: "t/2".into(), ..Default::default() }]);
    requests.extend([reset.clone(), txn([put_op("t/2", 0), is_absent, read()])]);
    requests.extend([txn([delete_op("t/2", "t/4"), delete_op("t/", "t0"), read()]), reset]);
    requests
}

/// Places each reason for a rejection in each part of a transaction.
pub fn invalid() -> Vec<Request> {
    let single = [
        put_op("", 0),
        delete_op("", ""),
        Op::RequestRange(range("", "")),
        comparing(vec![condition(true), pb::Compare::default()]),
        put_op("t/1", MISSING),
        Op::RequestPut(pb::PutRequest { ignore_value: true, ..put("t/1", 0) }),
        Op::RequestPut(pb::PutRequest { ignore_lease: true, ..put("t/1", LEASES[0]) }),
        Op::RequestPut(pb::PutRequest { ignore_lease: true, ..put("t/2", 0) }),
        Op::RequestRange(pb::RangeRequest { revision: 1, ..range("t/1", "") }),
        Op::RequestRange(pb::RangeRequest { revision: i64::MAX, ..range("t/1", "") }),
    ];
    let mut requests = Vec::new();
    for op in single {
        requests.push(alone(op.clone()));
        requests.extend(placements(&[put_op("t/4", 0), op]));
    }
    let write = || put_op("t/3", 0);
    requests.extend(placements(&[write(), put_op("t/4", 0), write()]));
    // The last range ends just before the key, and is valid.
    for other in
        [write(), delete_op("t/3", ""), delete_op("t/3", "t/4"), delete_op("t/", "t0"), delete_op("t/2", "t/3")]
    {
        requests.extend([
            txn([write(), other.clone()]),
            txn([other.clone(), branch(&[write()], false, true)]),
            txn([branch(&[other], false, true), write()]),
        ]);
    }
    for count in [TXN_OPS_MAX, TXN_OPS_MAX + 1] {
        let reads = vec![Op::RequestRange(range("absent", "")); count - 2];
        requests.extend([true, false].map(|is_success| alone(branch(&reads, is_success, false))));
        requests.push(txn([branch(&reads[1..], true, false)]));
        requests.push(alone(comparing(vec![condition(true); count])));
    }
    requests
}

/// Removes the leases and the keys.
pub fn clean_up() -> Vec<Request> {
    LEASES.map(revoke).into_iter().chain([alone(delete_op("t", "u"))]).collect()
}
