//! Moves the numbers in a random request to the boundaries that the current state has for them.
//! Blind draws rarely meet an off-by-one error.

use pb::request_op::Request as Op;

use super::auth_requests::ROOT;
use super::message::{Request, Response};
use super::model::Model;
use super::random::Random;
use super::values;
use crate::proto::etcdserverpb as pb;

/// Distances from a boundary.
const OFFSETS: [i64; 4] = [-1, 0, 0, 1];
/// Longer lists repeat one item, to reach a limit or a cost, and are left alone.
const COMPARES_MAX: usize = 3;

/// Adjusts some of the request's comparisons, revision filters and limits.
pub fn aim(random: &mut Random, request: &mut Request, model: &Model) {
    match request {
        Request::Range(range) => aim_range(random, range, model),
        Request::Txn(txn) => aim_txn(random, txn, model),
        _ => {}
    }
}

fn aim_txn(random: &mut Random, txn: &mut pb::TxnRequest, model: &Model) {
    if txn.compare.len() <= COMPARES_MAX {
        txn.compare.iter_mut().for_each(|compare| aim_compare(random, compare, model));
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestTxn(nested)) => aim_txn(random, nested, model),
            Some(Op::RequestRange(range)) => aim_range(random, range, model),
            _ => {}
        }
    }
}

/// Often moves a filter to the revision of a matching key, and the limit to the number of matches.
fn aim_range(random: &mut Random, range: &mut pb::RangeRequest, model: &Model) {
    if range.range_end.is_empty() || random.percent(50) {
        return;
    }
    let matching = |range: &pb::RangeRequest| {
        let all = Request::Range(pb::RangeRequest { limit: 0, count_only: false, ..range.clone() });
        match model.clone().apply(ROOT, &all, None) {
            Ok(Response::Range(response)) => response.kvs,
            _ => Vec::new(),
        }
    };
    let kvs = matching(range);
    if kvs.is_empty() {
        return;
    }
    let (kv, offset) = (&kvs[random.below(kvs.len())], random.pick(&OFFSETS));
    match random.below(7) {
        0 => range.min_mod_revision = kv.mod_revision + offset,
        1 => range.max_mod_revision = kv.mod_revision + offset,
        2 => range.min_create_revision = kv.create_revision + offset,
        3 => range.max_create_revision = kv.create_revision + offset,
        _ => {}
    }
    if random.percent(70) {
        range.limit = (matching(range).len() as i64 + random.pick(&OFFSETS)).max(0);
    }
}

/// Often moves a comparison's operand to the key's actual value or next to it.
fn aim_compare(random: &mut Random, compare: &mut pb::Compare, model: &Model) {
    use pb::compare::TargetUnion;
    let kv = model.store.kvs().into_iter().find(|kv| kv.key >= compare.key);
    let Some(kv) = kv.filter(|_| random.percent(60)) else { return };
    let offset = random.pick(&OFFSETS);
    match &mut compare.target_union {
        Some(TargetUnion::Version(version)) => *version = kv.version + offset,
        Some(TargetUnion::CreateRevision(revision)) => *revision = kv.create_revision + offset,
        Some(TargetUnion::ModRevision(revision)) => *revision = kv.mod_revision + offset,
        // Several larger operands could exceed the request limit.
        Some(TargetUnion::Value(value)) if values::padded_len(&kv.value) < 20_000 => *value = kv.value.clone(),
        Some(TargetUnion::Lease(lease)) => *lease = kv.lease,
        _ => {}
    }
}
