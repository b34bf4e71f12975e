//! Transactions, as etcd evaluates them: all compares, nested ones too, are decided on the state before the transaction;
//! then every operation of the taken path is checked; only then is anything done. Called by `apply` and `view`.

use super::compare;
use super::key_index::{KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::Budget;
use super::write_txn::{Draft, KEYS_READ_MAX};
use crate::proto::etcdserverpb as pb;
use crate::state::error::Error;
use pb::request_op::Request;
use pb::response_op::Response;

/// Keys that are compared in the time that it takes to write one.
const LOOKS_A_WRITE: u64 = 16;
/// What comparisons may cost one by one, of which one that fails ends the search; those of nearly every transaction cost
/// less. Little in tests, so that they meet both ways.
const ONE_BY_ONE_STEPS: u64 = if cfg!(test) { 8 } else { 20_000 };
/// Comparing all keys with many things at once takes so many times as long as with one.
const AT_ONCE_LOOKS: u64 = 4;

/// Which branch each transaction of a nest takes, in the order in which they are met.
type Path = Vec<bool>;

/// Executes a transaction. The response's own header is absent; those inside carry the revision only, or nothing in a
/// nested response, as in etcd.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::LeaseNotFound`], [`Error::KeyNotFound`]; then nothing was
/// done.
pub fn execute(draft: &mut Draft<'_>, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
    let path = decide(draft.reader(), request);
    check(draft, request, &mut path.iter().copied())?;
    run(draft, request, &mut path.into_iter())
}

/// The work of a transaction at most, see [`super::Store::work`], whichever branches are taken.
pub fn work(reader: Reader<'_>, request: &pb::TxnRequest) -> u64 {
    let work = work_of(reader, request);
    let mut compared = work.compared;
    if compared > ONE_BY_ONE_STEPS {
        let all = compare::looks(reader, KeyRange::Span { start: &[], end: None }, work.wanted_bytes);
        compared = compared.min(AT_ONCE_LOOKS.saturating_mul(all).max(ONE_BY_ONE_STEPS));
    }
    // What is beyond that is read later.
    let looks = compared.saturating_add(work.read.min(KEYS_READ_MAX));
    (looks / LOOKS_A_WRITE).saturating_add(work.other)
}

/// What a transaction has to do.
#[derive(Clone, Copy, Default)]
struct Work {
    /// Keys compared, one by one; long values count as several.
    compared: u64,
    /// The longest that values are compared with.
    wanted_bytes: usize,
    /// Keys that ranges look at.
    read: u64,
    /// Keys written or removed, and one for each comparison and each range.
    other: u64,
}

fn work_of(reader: Reader<'_>, request: &pb::TxnRequest) -> Work {
    let keys = |key: &[u8], range_end: &[u8]| match KeyRange::new(key, range_end) {
        KeyRange::One(_) => 1,
        range @ KeyRange::Span { .. } => reader.index.count(range, NEWEST),
    };
    let compares = request.compare.iter().map(|compare| {
        let wanted_bytes = compare::wanted_bytes(compare);
        let compared = compare::looks(reader, KeyRange::new(&compare.key, &compare.range_end), wanted_bytes);
        Work { compared, wanted_bytes, other: 1, ..Work::default() }
    });
    let ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
    let ops = ops.map(|op| match op {
        Request::RequestDeleteRange(delete) => Work { other: keys(&delete.key, &delete.range_end), ..Work::default() },
        Request::RequestTxn(txn) => work_of(reader, txn),
        Request::RequestRange(range) => Work { read: reader.keys_read(range), other: 1, ..Work::default() },
        Request::RequestPut(_) => Work { other: 1, ..Work::default() },
    });
    compares.chain(ops).fold(Work::default(), |sum, work| Work {
        compared: sum.compared.saturating_add(work.compared),
        wanted_bytes: sum.wanted_bytes.max(work.wanted_bytes),
        read: sum.read.saturating_add(work.read),
        other: sum.other.saturating_add(work.other),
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

fn nested(request: &pb::TxnRequest, succeeded: bool) -> impl Iterator<Item = &pb::TxnRequest> {
    branch(request, succeeded)
        .filter_map(|op| if let Some(Request::RequestTxn(nested)) = op { Some(nested) } else { None })
}

fn branch(request: &pb::TxnRequest, succeeded: bool) -> impl Iterator<Item = Option<&Request>> {
    let ops = if succeeded { &request.success } else { &request.failure };
    ops.iter().map(|op| op.request.as_ref())
}

/// Finds the path. Comparisons are decided one by one until that turns out to be long, and then all at once.
fn decide(reader: Reader<'_>, request: &pb::TxnRequest) -> Path {
    let budget = Budget::new(ONE_BY_ONE_STEPS).waiting();
    let mut path = Path::new();
    // Whoever has a budget of its own does a long transaction again without one.
    decide_one_by_one(Reader { budget: reader.budget.or(Some(&budget)), ..reader }, request, &mut path);
    if budget.is_spent() {
        path.clear();
        let mut compares = Vec::new();
        collect(request, &mut compares);
        let mut verdicts = compare::all_at_once(reader, &compares).into_iter();
        decide_by(&mut verdicts, request, true, &mut path);
    }
    path
}

fn decide_one_by_one(reader: Reader<'_>, request: &pb::TxnRequest, path: &mut Path) {
    let succeeded = request.compare.iter().all(|compare| compare::holds(reader, compare));
    path.push(succeeded);
    for nested in nested(request, succeeded) {
        decide_one_by_one(reader, nested, path);
    }
}

/// All comparisons of a nest, those of branches that are not taken included, in the order in which [`decide_by`] meets them.
fn collect<'a>(request: &'a pb::TxnRequest, compares: &mut Vec<&'a pb::Compare>) {
    compares.extend(&request.compare);
    for nested in [true, false].into_iter().flat_map(|succeeded| nested(request, succeeded)) {
        collect(nested, compares);
    }
}

fn decide_by(verdicts: &mut dyn Iterator<Item = bool>, request: &pb::TxnRequest, is_taken: bool, path: &mut Path) {
    // Each is taken from the verdicts, whichever fails first.
    let succeeded = verdicts.take(request.compare.len()).fold(true, |all, holds| all & holds);
    if is_taken {
        path.push(succeeded);
    }
    for side in [true, false] {
        for nested in nested(request, side) {
            decide_by(verdicts, nested, is_taken && side == succeeded, path);
        }
    }
}

fn check(draft: &Draft<'_>, request: &pb::TxnRequest, path: &mut dyn Iterator<Item = bool>) -> Result<(), Error> {
    let succeeded = path.next().expect("the path was decided for this transaction");
    for op in branch(request, succeeded).flatten() {
        match op {
            Request::RequestRange(range) => draft.reader().check_in_txn(range.revision)?,
            Request::RequestPut(put) => draft.check_put(put)?,
            Request::RequestDeleteRange(_) => {}
            Request::RequestTxn(nested) => check(draft, nested, path)?,
        }
    }
    Ok(())
}

fn run(
    draft: &mut Draft<'_>,
    request: &pb::TxnRequest,
    path: &mut dyn Iterator<Item = bool>,
) -> Result<pb::TxnResponse, Error> {
    let succeeded = path.next().expect("the path was decided for this transaction");
    let responses = branch(request, succeeded).map(|op| {
        let response = match op {
            None => None,
            Some(Request::RequestRange(range)) => {
                let mut response = draft.range(range)?;
                response.header = header(draft);
                Some(Response::ResponseRange(response))
            }
            Some(Request::RequestPut(put)) => {
                let mut response = draft.put(put);
                response.header = header(draft);
                Some(Response::ResponsePut(response))
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let mut response = draft.delete_range(delete);
                response.header = header(draft);
                Some(Response::ResponseDeleteRange(response))
            }
            Some(Request::RequestTxn(nested)) => {
                let mut response = run(draft, nested, path)?;
                response.header = Some(pb::ResponseHeader::default());
                Some(Response::ResponseTxn(response))
            }
        };
        Ok(pb::ResponseOp { response })
    });
    let responses = responses.collect::<Result<_, Error>>()?;
    Ok(pb::TxnResponse { header: None, succeeded, responses })
}

fn header(draft: &Draft<'_>) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: draft.revision(), ..pb::ResponseHeader::default() })
}
