//! Transactions, as etcd evaluates them: all compares, nested ones too, are decided on the state before the transaction;
//! then every operation of the taken path is checked; only then is anything done. Called by `apply` and `view`.

use super::compare;
use super::key_index::{KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::write_txn::{INLINE_KEYS_READ_MAX, WriteTxn};
use crate::proto::etcdserverpb as pb;
use crate::state::error::Error;
use pb::request_op::Request;
use pb::response_op::Response;

/// Keys that are compared in the time that it takes to write one.
const STEPS_PER_WRITE: u64 = 16;
/// What comparisons may cost one by one, of which one that fails ends the search; those of nearly every transaction cost
/// less. Little in tests, so that they meet both ways.
const SEQUENTIAL_STEPS_MAX: u64 = if cfg!(test) { 8 } else { 20_000 };
/// Comparing all keys with many things at once takes so many times as long as with one.
const BATCH_COST_FACTOR: u64 = 4;

/// Which branch each transaction of a nest takes, in the order in which they are met.
type TxnPath = Vec<bool>;

/// Executes a transaction. The response's own header is absent; those inside carry the revision only, or nothing in a
/// nested response, as in etcd.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::LeaseNotFound`], [`Error::KeyNotFound`]; then nothing was
/// done.
pub fn execute(write_txn: &mut WriteTxn<'_>, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
    let path = choose_path(write_txn.reader(), request);
    validate(write_txn, request, &mut path.iter().copied())?;
    execute_path(write_txn, request, &mut path.into_iter())
}

/// The work of a transaction at most, see [`super::Store::work`], whichever branches are taken.
pub fn estimate_cost(reader: Reader<'_>, request: &pb::TxnRequest) -> u64 {
    let cost = cost_breakdown(reader, request);
    let mut compare_steps = cost.compare_steps;
    if compare_steps > SEQUENTIAL_STEPS_MAX {
        let full_scan = compare::estimate_steps(reader, KeyRange::Span { start: &[], end: None }, cost.operand_bytes);
        compare_steps = compare_steps.min(BATCH_COST_FACTOR.saturating_mul(full_scan).max(SEQUENTIAL_STEPS_MAX));
    }
    // What is beyond that is read later.
    let steps = compare_steps.saturating_add(cost.keys_read.min(INLINE_KEYS_READ_MAX));
    (steps / STEPS_PER_WRITE).saturating_add(cost.op_count)
}

/// What a transaction has to do.
#[derive(Clone, Copy, Default)]
struct TxnCost {
    /// Keys compared, one by one; long values count as several.
    compare_steps: u64,
    /// The longest that values are compared with.
    operand_bytes: usize,
    /// Keys that ranges look at.
    keys_read: u64,
    /// Keys written or removed, and one for each comparison and each range.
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
        TxnCost { compare_steps, operand_bytes, op_count: 1, ..TxnCost::default() }
    });
    let ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
    let ops = ops.map(|op| match op {
        Request::RequestDeleteRange(delete) => {
            TxnCost { op_count: count_keys(&delete.key, &delete.range_end), ..TxnCost::default() }
        }
        Request::RequestTxn(txn) => cost_breakdown(reader, txn),
        Request::RequestRange(range) => {
            TxnCost { keys_read: reader.estimate_keys_read(range), op_count: 1, ..TxnCost::default() }
        }
        Request::RequestPut(_) => TxnCost { op_count: 1, ..TxnCost::default() },
    });
    compares.chain(ops).fold(TxnCost::default(), |sum, cost| TxnCost {
        compare_steps: sum.compare_steps.saturating_add(cost.compare_steps),
        operand_bytes: sum.operand_bytes.max(cost.operand_bytes),
        keys_read: sum.keys_read.saturating_add(cost.keys_read),
        op_count: sum.op_count.saturating_add(cost.op_count),
    })
}

/// Calls `visit` with each key, and with the first of each range, that a transaction may look at to be done.
pub fn for_each_key(request: &pb::TxnRequest, visit: &mut impl FnMut(&[u8])) {
    request.compare.iter().for_each(|compare| visit(&compare.key));
    for op in request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref()) {
        match op {
            Request::RequestPut(put) => visit(&put.key),
            Request::RequestDeleteRange(delete) => visit(&delete.key),
            Request::RequestRange(range) => visit(&range.key),
            Request::RequestTxn(txn) => for_each_key(txn, visit),
        }
    }
}

/// Whether a transaction contains a put in either branch, nested ones included.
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

/// Finds the path. Comparisons are decided one by one until that turns out to be long, and then all at once.
fn choose_path(reader: Reader<'_>, request: &pb::TxnRequest) -> TxnPath {
    let budget = ReadBudget::new(SEQUENTIAL_STEPS_MAX).allow_blocking();
    let mut path = TxnPath::new();
    // Whoever has a budget of its own does a long transaction again without one.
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

/// All comparisons of a nest, those of branches that are not taken included, in the order in which [`decide_by`] meets them.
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
    // Each is taken from the verdicts, whichever fails first.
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
    request: &pb::TxnRequest,
    path: &mut dyn Iterator<Item = bool>,
) -> Result<pb::TxnResponse, Error> {
    let succeeded = path.next().expect("the path covers this transaction");
    let responses = branch_ops(request, succeeded).map(|op| {
        let response = match op {
            None => None,
            Some(Request::RequestRange(range)) => {
                let mut response = write_txn.range(range)?;
                response.header = header(write_txn);
                Some(Response::ResponseRange(response))
            }
            Some(Request::RequestPut(put)) => {
                let mut response = write_txn.put(put);
                response.header = header(write_txn);
                Some(Response::ResponsePut(response))
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let mut response = write_txn.delete_range(delete);
                response.header = header(write_txn);
                Some(Response::ResponseDeleteRange(response))
            }
            Some(Request::RequestTxn(nested)) => {
                let mut response = execute_path(write_txn, nested, path)?;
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
