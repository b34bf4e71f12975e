//! Shows a transaction as the model evaluates it, because random ones are too long to read whole.

use pb::compare::{CompareResult, CompareTarget};
use pb::request_op::Request as Op;

use crate::api::message::{Request, leaves};
use crate::api::model::Model;
use crate::decoded::Value;
use crate::proto::etcdserverpb as pb;

/// Maximum length of a transaction that is printed whole.
const TEXT_BYTES_MAX: usize = 300;
/// Maximum number of writes named for a longer one.
const WRITES_MAX: usize = 6;

/// Prints a request. Of a long transaction it names only the writes, first those to `subjects`.
pub fn brief(request: &Request, subjects: &[Value]) -> String {
    let text = request.to_string();
    let (Request::Txn(txn), true) = (request, text.len() > TEXT_BYTES_MAX) else { return text };
    let ops = leaves(txn);
    let mut writes: Vec<Request> = ops.iter().copied().map(request_of).filter(Request::may_write).collect();
    writes.sort_by_cached_key(|write| !write.decoded().field("key").is_some_and(|key| subjects.contains(key)));
    let named: Vec<String> = writes.iter().take(WRITES_MAX).map(Request::to_string).collect();
    let including = if named.is_empty() { "" } else { ", including " };
    format!("KV/Txn with {} operations in all branches{including}{}", ops.len(), named.join(", "))
}

/// Returns each comparison with its result, and the operations of the branch that must run. It
/// omits the reads other than operation `focus`, if that is given.
pub fn evaluation(txn: &pb::TxnRequest, focus: Option<usize>, model: &Model) -> Vec<String> {
    let holds = |compare: &pb::Compare| is_true(compare, model);
    let line = |compare| format!("if {}: {}, because {}", condition(compare), holds(compare), stored(compare, model));
    let mut lines: Vec<String> = txn.compare.iter().map(line).collect();
    let (name, branch) =
        if txn.compare.iter().all(holds) { ("success", &txn.success) } else { ("failure", &txn.failure) };
    if branch.is_empty() {
        lines.push(format!("the {name} branch runs, and is empty"));
    }
    for (index, op) in branch.iter().enumerate() {
        match &op.request {
            Some(op) if focus.is_some_and(|focus| focus != index) && !request_of(op).may_write() => {}
            Some(Op::RequestTxn(nested)) => {
                lines.push(format!("{name}[{index}]: a nested transaction"));
                lines.extend(evaluation(nested, None, model).iter().map(|line| format!("  {line}")));
            }
            Some(op) => lines.push(format!("{name}[{index}]: {}", request_of(op))),
            None => lines.push(format!("{name}[{index}]: no operation")),
        }
    }
    lines
}

/// Returns the path and text of the first part that alone gets `error`, in any branch.
pub fn cause(txn: &pb::TxnRequest, user: &str, error: &str, model: &Model) -> Option<String> {
    let fails = |txn| model.clone().apply(user, &Request::Txn(txn), None).err() == Some(error);
    for (index, compare) in txn.compare.iter().enumerate() {
        if fails(pb::TxnRequest { compare: vec![compare.clone()], ..Default::default() }) {
            return Some(format!("compare[{index}]: {}", condition(compare)));
        }
    }
    for (name, branch) in [("success", &txn.success), ("failure", &txn.failure)] {
        for (index, op) in branch.iter().enumerate() {
            let mut alone = pb::TxnRequest { compare: txn.compare.clone(), ..Default::default() };
            let list = if name == "success" { &mut alone.success } else { &mut alone.failure };
            list.push(op.clone());
            if fails(alone) {
                return Some(match op.request.as_ref()? {
                    Op::RequestTxn(nested) => format!("{name}[{index}].{}", cause(nested, user, error, model)?),
                    op => format!("{name}[{index}]: {}", request_of(op)),
                });
            }
        }
    }
    None
}

fn request_of(op: &Op) -> Request {
    match op.clone() {
        Op::RequestRange(range) => Request::Range(range),
        Op::RequestPut(put) => Request::Put(put),
        Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
        Op::RequestTxn(txn) => Request::Txn(txn),
    }
}

fn condition(compare: &pb::Compare) -> String {
    let fields = Value::of_message("Compare", compare);
    let operator = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => "=",
        Ok(CompareResult::NotEqual) => "!=",
        Ok(CompareResult::Greater) => ">",
        Ok(CompareResult::Less) => "<",
        Err(_) => return format!("{fields} (with an invalid result)"),
    };
    let (target, zero) = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => ("version", "0"),
        Ok(CompareTarget::Create) => ("create_revision", "0"),
        Ok(CompareTarget::Mod) => ("mod_revision", "0"),
        Ok(CompareTarget::Value) => ("value", "\"\""),
        Ok(CompareTarget::Lease) => ("lease", "0"),
        Err(_) => return format!("{fields} (an unknown target compares as equal)"),
    };
    let end = fields.field("range_end").map(|end| format!("..{end}")).unwrap_or_default();
    let operand = fields.field(target).map_or(zero.into(), Value::to_string);
    format!("{target}({}{end}) {operator} {operand}", Value::Bytes(compare.key.to_vec()))
}

fn is_true(compare: &pb::Compare, model: &Model) -> bool {
    let alone = pb::TxnRequest { compare: vec![compare.clone()], ..Default::default() };
    model.store.begin(&model.leases).txn(&alone, None).is_ok_and(|response| response.succeeded)
}

/// Shows the first key for which the comparison is false, or else all compared keys.
fn stored(compare: &pb::Compare, model: &Model) -> String {
    let range =
        pb::RangeRequest { key: compare.key.clone(), range_end: compare.range_end.clone(), ..Default::default() };
    let mut response = model.store.begin(&model.leases).range(&range, None).unwrap_or_default();
    let of_key = |key| pb::Compare { key, range_end: Default::default(), ..compare.clone() };
    if let Some(kv) = response.kvs.iter().find(|kv| !is_true(&of_key(kv.key.clone()), model)) {
        response.kvs = vec![kv.clone()];
    }
    let response = Value::of_message("RangeResponse", &response);
    response.field("kvs").map_or("no such key exists".into(), |kvs| format!("the store has {kvs}"))
}
