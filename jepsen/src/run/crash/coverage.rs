//! Finds what the clients of the mixed rounds did not exercise. The reads after a crash do not count.

use pb::request_op::Request as Op;

use crate::api::Request;
use crate::history::{Action, Operation, Outcome};
use crate::proto::etcdserverpb as pb;
use crate::report::coverage::Gaps;

/// Returns the gaps of one round, which followed `fault` unless it was the first.
pub fn gaps(round: &[Operation], fault: Option<&str>) -> Gaps {
    let served = round.iter().filter(|operation| operation.answer().is_some());
    let mut gaps = Gaps::of_requests(served.filter_map(|operation| outline(&operation.action)), fault);
    for operation in round {
        if let Outcome::Refused(error) = &operation.outcome {
            gaps.errors.remove(error);
        }
    }
    gaps
}

/// Returns a request that sets the same fields as the client does for a valid action.
fn outline(action: &Action) -> Option<Request> {
    let put = |lease| pb::PutRequest { key: "k".into(), value: "v".into(), lease, ..Default::default() };
    let get = |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    let delete = |end: Option<String>| pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: end.unwrap_or_default().into(),
        prev_kv: false,
    };
    let op = |op| pb::RequestOp { request: Some(op) };
    Some(match *action {
        Action::Put { lease, .. } => Request::Put(put(lease)),
        Action::Delete { ref end, .. } => Request::DeleteRange(delete(end.clone())),
        Action::Get { serializable, .. } => Request::Range(get(serializable)),
        Action::Cas { expected, .. } => Request::Txn(pb::TxnRequest {
            compare: vec![pb::Compare {
                key: "k".into(),
                target: pb::compare::CompareTarget::Mod.into(),
                target_union: Some(pb::compare::TargetUnion::ModRevision(expected)),
                ..Default::default()
            }],
            success: vec![op(Op::RequestPut(put(0)))],
            failure: vec![op(Op::RequestRange(get(false)))],
        }),
        Action::Many { ref puts, ref deletes } => {
            let puts = puts.iter().map(|_| op(Op::RequestPut(put(0))));
            let deletes = deletes.iter().map(|_| op(Op::RequestDeleteRange(delete(None))));
            Request::Txn(pb::TxnRequest { success: puts.chain(deletes).collect(), ..Default::default() })
        }
        Action::Grant { id, ttl } => Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl }),
        Action::Revoke { id } => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
        Action::Compact { revision } => Request::Compact(pb::CompactionRequest { revision, physical: false }),
        Action::Doomed { .. } => return None,
    })
}
