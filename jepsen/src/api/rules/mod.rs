//! Requests that enumerate the combinations of the API's rules, for the driver's scenarios. Random
//! requests seldom have exactly one reason for their outcome, so a missing check goes unnoticed.

mod access;
mod reads;
mod writes;

use pb::compare::CompareResult;
use pb::request_op::Request as Op;

pub use self::access::access;
pub use self::reads::{comparisons, ranges, watches};
pub use self::writes::{clean_up, fixtures, invalid, writes};
use super::changes::{delete, ops, put, txn};
use super::message::Request;
use crate::proto::etcdserverpb as pb;

fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), ..Default::default() }
}

fn alone(op: Op) -> Request {
    match op {
        Op::RequestRange(range) => Request::Range(range),
        Op::RequestPut(put) => Request::Put(put),
        Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
        Op::RequestTxn(txn) => Request::Txn(txn),
    }
}

fn comparing(compare: Vec<pb::Compare>) -> Op {
    Op::RequestTxn(pb::TxnRequest { compare, ..Default::default() })
}

/// Returns a comparison of an absent key that the limited user may read.
fn condition(holds: bool) -> pb::Compare {
    let result = if holds { CompareResult::Equal } else { CompareResult::NotEqual };
    pb::Compare { key: "absent".into(), result: result.into(), ..Default::default() }
}

/// Returns a transaction with `body` in one branch, between two harmless reads.
fn branch(body: &[Op], is_success: bool, is_taken: bool) -> Op {
    let read = [Op::RequestRange(range("absent", ""))];
    let mut txn = pb::TxnRequest { compare: vec![condition(is_success == is_taken)], ..Default::default() };
    let list = if is_success { &mut txn.success } else { &mut txn.failure };
    *list = ops([&read, body, &read].concat());
    Op::RequestTxn(txn)
}

/// Places `body` alone, in each branch whether taken or not, and in nested branches.
fn placements(body: &[Op]) -> Vec<Request> {
    let mut placed = if body.len() == 1 { body.to_vec() } else { Vec::new() };
    for is_success in [true, false] {
        placed.extend([true, false].map(|is_taken| branch(body, is_success, is_taken)));
        placed.push(branch(&[branch(body, !is_success, true)], is_success, true));
    }
    placed.into_iter().map(alone).collect()
}
