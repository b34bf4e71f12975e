//! Executes transactions in the same three phases as etcd's `txn` package:
//!
//! 1. Evaluate all comparisons, including nested ones, against the state before the transaction.
//! 2. Validate every operation on the chosen path.
//! 3. Execute those operations.
//!
//! Called by `apply` and `view`.

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::tunable::Tunable;
use pb::request_op::Request;
use pb::response_op::Response;

use super::compare;
use super::key_index::{KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::response::Reads;
use super::write_txn::WriteTxn;
use crate::state::error::Error;

/// The number of keys that can be compared in the time of one write.
const STEPS_PER_WRITE: u64 = 16;
/// The budget for evaluating comparisons sequentially, stopping at the first failure. Almost every
/// transaction fits. It is small in tests, so that they exercise both strategies.
const SEQUENTIAL_STEPS_MAX: Tunable<u64> = Tunable::new(20_000, 8);
/// The cost of batch evaluation relative to a single comparison over the same keys.
const BATCH_COST_FACTOR: u64 = 4;

/// The branch that a transaction and each of its nested transactions take, in execution order.
type TxnPath = Vec<bool>;

/// Executes a transaction. The top-level response has no header. As in etcd, each operation's
/// header carries only the revision, and a nested transaction's header is empty. The response's
/// records are noted in `reads`.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::LeaseNotFound`] or
/// [`Error::KeyNotFound`]. Nothing has been written in that case.
pub(crate) fn execute(
    write_txn: &mut WriteTxn<'_>,
    reads: &mut Reads,
    request: &pb::TxnRequest,
) -> Result<pb::TxnResponse, Error> {
    let path = choose_path(write_txn.reader(), request);
    validate(write_txn, request, &mut path.iter().copied())?;
    execute_path(write_txn, reads, request, &mut path.into_iter())
}

/// Returns an upper bound on a transaction's cost over all branches; see
/// [`crate::state::Store::estimate_cost`].
pub(crate) fn estimate_cost(reader: Reader<'_>, request: &pb::TxnRequest) -> u64 {
    let cost = cost_breakdown(reader, request);
    let mut compare_steps = cost.compare_steps;
    if compare_steps > SEQUENTIAL_STEPS_MAX.get() {
        let full_scan = compare::estimate_steps(reader, KeyRange::Span { start: &[], end: None }, cost.operand_bytes);
        compare_steps = compare_steps.min(BATCH_COST_FACTOR.saturating_mul(full_scan).max(SEQUENTIAL_STEPS_MAX.get()));
    }
    (compare_steps / STEPS_PER_WRITE).saturating_add(cost.op_count)
}

/// The components of a transaction's cost.
#[derive(Clone, Copy, Default)]
struct TxnCost {
    /// The cost of sequential evaluation: one step per key, and more for large values.
    compare_steps: u64,
    /// The length of the longest value operand.
    operand_bytes: usize,
    /// The number of keys written or deleted, plus one per comparison and range.
    op_count: u64,
}

fn cost_breakdown(reader: Reader<'_>, request: &pb::TxnRequest) -> TxnCost {
    let count_keys = |key: &[u8], range_end: &[u8]| match KeyRange::new(key, range_end) {
        KeyRange::One(_) => 1,
        range @ KeyRange::Span { .. } => reader.index.count(range, NEWEST),
    };
    let compares = request.compare.iter().map(|compare| {
        let operand_bytes = compare::operand_bytes(compare);
        let compare_steps =
            compare::estimate_steps(reader, KeyRange::new(&compare.key, &compare.range_end), operand_bytes);
        TxnCost { compare_steps, operand_bytes, op_count: 1 }
    });
    let ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
    let ops = ops.map(|op| match op {
        Request::RequestDeleteRange(delete) => {
            TxnCost { op_count: count_keys(&delete.key, &delete.range_end), ..TxnCost::default() }
        }
        Request::RequestTxn(txn) => cost_breakdown(reader, txn),
        Request::RequestRange(_) | Request::RequestPut(_) => TxnCost { op_count: 1, ..TxnCost::default() },
    });
    compares.chain(ops).fold(TxnCost::default(), |sum, cost| TxnCost {
        compare_steps: sum.compare_steps.saturating_add(cost.compare_steps),
        operand_bytes: sum.operand_bytes.max(cost.operand_bytes),
        op_count: sum.op_count.saturating_add(cost.op_count),
    })
}

/// Returns true if `is_cold` holds for a range whose values the transaction may need while it is
/// applied.
pub(crate) fn needs_values(request: &pb::TxnRequest, is_cold: &mut impl FnMut(KeyRange<'_>) -> bool) -> bool {
    let mut by_value =
        request.compare.iter().filter(|compare| compare.target == pb::compare::CompareTarget::Value as i32);
    by_value.any(|compare| is_cold(KeyRange::new(&compare.key, &compare.range_end)))
        || request.success.iter().chain(&request.failure).any(|op| match &op.request {
            Some(Request::RequestPut(put)) => put.ignore_value && is_cold(KeyRange::One(&put.key)),
            Some(Request::RequestTxn(nested)) => needs_values(nested, is_cold),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
        })
}

/// Returns true if either branch contains a put, at any depth.
pub fn has_put(request: &pb::TxnRequest) -> bool {
    let ops = request.success.iter().chain(&request.failure);
    ops.filter_map(|op| op.request.as_ref()).any(|op| match op {
        Request::RequestPut(_) => true,
        Request::RequestTxn(txn) => has_put(txn),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => false,
    })
}

fn nested_txns(request: &pb::TxnRequest, succeeded: bool) -> impl Iterator<Item = &pb::TxnRequest> {
    branch_ops(request, succeeded)
        .filter_map(|op| if let Some(Request::RequestTxn(nested)) = op { Some(nested) } else { None })
}

fn branch_ops(request: &pb::TxnRequest, succeeded: bool) -> impl Iterator<Item = Option<&Request>> {
    let ops = if succeeded { &request.success } else { &request.failure };
    ops.iter().map(|op| op.request.as_ref())
}

/// Evaluates the comparisons and returns the path. Starts sequentially, and switches to batch
/// evaluation if that proves expensive.
fn choose_path(reader: Reader<'_>, request: &pb::TxnRequest) -> TxnPath {
    let budget = ReadBudget::new(SEQUENTIAL_STEPS_MAX.get()).allow_blocking();
    let mut path = TxnPath::new();
    // A caller with its own budget retries an expensive transaction itself, so use that budget
    // instead.
    choose_path_sequentially(Reader { budget: reader.budget.or(Some(&budget)), ..reader }, request, &mut path);
    if budget.is_exhausted() {
        path.clear();
        let mut compares = Vec::new();
        collect_compares(request, &mut compares);
        let mut results = compare::evaluate_batch(reader, &compares).into_iter();
        choose_path_from_results(&mut results, request, true, &mut path);
    }
    path
}

fn choose_path_sequentially(reader: Reader<'_>, request: &pb::TxnRequest, path: &mut TxnPath) {
    let succeeded = request.compare.iter().all(|compare| compare::evaluate(reader, compare));
    path.push(succeeded);
    for nested in nested_txns(request, succeeded) {
        choose_path_sequentially(reader, nested, path);
    }
}

/// Collects the comparisons of all branches, taken or not, in the order in which
/// [`choose_path_from_results`] consumes their results.
fn collect_compares<'a>(request: &'a pb::TxnRequest, compares: &mut Vec<&'a pb::Compare>) {
    compares.extend(&request.compare);
    for nested in [true, false].into_iter().flat_map(|succeeded| nested_txns(request, succeeded)) {
        collect_compares(nested, compares);
    }
}

fn choose_path_from_results(
    results: &mut dyn Iterator<Item = bool>,
    request: &pb::TxnRequest,
    is_taken: bool,
    path: &mut TxnPath,
) {
    // Do not short-circuit: all of this transaction's results must be consumed.
    let succeeded = results.take(request.compare.len()).fold(true, |all, holds| all & holds);
    if is_taken {
        path.push(succeeded);
    }
    for side in [true, false] {
        for nested in nested_txns(request, side) {
            choose_path_from_results(results, nested, is_taken && side == succeeded, path);
        }
    }
}

fn validate(
    write_txn: &WriteTxn<'_>,
    request: &pb::TxnRequest,
    path: &mut dyn Iterator<Item = bool>,
) -> Result<(), Error> {
    let succeeded = path.next().expect("the path covers this transaction");
    for op in branch_ops(request, succeeded).flatten() {
        match op {
            Request::RequestRange(range) => write_txn.reader().check_txn_revision(range.revision)?,
            Request::RequestPut(put) => write_txn.check_put(put)?,
            Request::RequestDeleteRange(_) => {}
            Request::RequestTxn(nested) => validate(write_txn, nested, path)?,
        }
    }
    Ok(())
}

fn execute_path(
    write_txn: &mut WriteTxn<'_>,
    reads: &mut Reads,
    request: &pb::TxnRequest,
    path: &mut dyn Iterator<Item = bool>,
) -> Result<pb::TxnResponse, Error> {
    let succeeded = path.next().expect("the path covers this transaction");
    let responses = branch_ops(request, succeeded).map(|op| {
        let response = match op {
            None => None,
            Some(Request::RequestRange(range)) => {
                let mut response = reads.range(write_txn, range)?;
                response.header = header(write_txn);
                Some(Response::ResponseRange(response))
            }
            Some(Request::RequestPut(put)) => {
                let mut response = reads.put(write_txn, put);
                response.header = header(write_txn);
                Some(Response::ResponsePut(response))
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let mut response = reads.delete_range(write_txn, delete);
                response.header = header(write_txn);
                Some(Response::ResponseDeleteRange(response))
            }
            Some(Request::RequestTxn(nested)) => {
                let mut response = execute_path(write_txn, reads, nested, path)?;
                response.header = Some(pb::ResponseHeader::default());
                Some(Response::ResponseTxn(response))
            }
        };
        Ok(pb::ResponseOp { response })
    });
    let responses = responses.collect::<Result<_, Error>>()?;
    Ok(pb::TxnResponse { header: None, succeeded, responses })
}

fn header(write_txn: &WriteTxn<'_>) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: write_txn.revision(), ..pb::ResponseHeader::default() })
}
