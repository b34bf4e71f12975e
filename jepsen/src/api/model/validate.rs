//! The model's stateless request checks, in the order of etcd's `v3rpc/key.go`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Op, Predicted, Request, contains, ensure, errors, leaves, pb};
use crate::api::values::padded_len;

/// The default of `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;
/// The default of `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 1536 << 10;

pub fn request(request: &Request) -> Predicted<()> {
    match request {
        Request::Range(request) => range(request),
        Request::RangeStream(request) => {
            range(request)?;
            let filters = [
                request.min_mod_revision,
                request.max_mod_revision,
                request.min_create_revision,
                request.max_create_revision,
            ];
            ensure(filters == [0; 4], errors::STREAM_FILTERS)
        }
        Request::Put(request) => put(request).and_then(|()| size(request)),
        Request::DeleteRange(request) => key(&request.key),
        Request::Txn(request) => {
            txn(request, TXN_OPS_MAX)?;
            disjoint_writes(&request.success)?;
            disjoint_writes(&request.failure)?;
            leaves(request).iter().try_for_each(|op| if let Op::RequestPut(put) = op { size(put) } else { Ok(()) })
        }
        Request::WatchCreate(create) | Request::WatchAdd(create) => {
            ensure(create.start_revision >= 0, errors::WATCH_NEGATIVE)
        }
        _ => Ok(()),
    }
}

/// Counts only the value, because the workload sends no request whose other bytes would decide.
fn size(request: &pb::PutRequest) -> Predicted<()> {
    ensure(padded_len(&request.value) <= REQUEST_BYTES_MAX, errors::TOO_LARGE)
}

fn key(key: &[u8]) -> Predicted<()> {
    ensure(!key.is_empty(), errors::EMPTY_KEY)
}

fn range(request: &pb::RangeRequest) -> Predicted<()> {
    use pb::range_request::{SortOrder, SortTarget};
    key(&request.key)?;
    ensure(SortOrder::try_from(request.sort_order).is_ok(), errors::INVALID_SORT)?;
    ensure(SortTarget::try_from(request.sort_target).is_ok(), errors::INVALID_SORT)
}

fn put(request: &pb::PutRequest) -> Predicted<()> {
    key(&request.key)?;
    ensure(!request.ignore_value || request.value.is_empty(), errors::VALUE_PROVIDED)?;
    ensure(!request.ignore_lease || request.lease == 0, errors::LEASE_PROVIDED)
}

fn txn(request: &pb::TxnRequest, ops_max: usize) -> Predicted<()> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    ensure(ops <= ops_max, errors::TOO_MANY_OPS)?;
    request.compare.iter().try_for_each(|compare| key(&compare.key))?;
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Op::RequestRange(request)) => range(request),
        Some(Op::RequestPut(request)) => put(request),
        Some(Op::RequestDeleteRange(request)) => key(&request.key),
        Some(Op::RequestTxn(request)) => txn(request, ops_max - ops),
        None => Err(errors::KEY_NOT_FOUND),
    })
}

#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<&'a pb::DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    fn put(&mut self, key: &'a Bytes) -> Predicted<()> {
        let is_deleted = self.deletes.iter().any(|delete| contains(&delete.key, &delete.range_end, key));
        ensure(self.puts.insert(key) && !is_deleted, errors::DUPLICATE_KEY)
    }
}

/// Collects the writes of a branch, and rejects a put that overlaps another write.
fn disjoint_writes(branch: &[pb::RequestOp]) -> Predicted<Writes<'_>> {
    let mut ops: Vec<&Op> = branch.iter().filter_map(|op| op.request.as_ref()).collect();
    // etcd visits deletes, then nested transactions, then puts.
    ops.sort_by_key(|op| (matches!(op, Op::RequestPut(_)), matches!(op, Op::RequestTxn(_))));
    let mut writes = Writes::default();
    for op in ops {
        match op {
            Op::RequestDeleteRange(delete) => writes.deletes.push(delete),
            Op::RequestTxn(nested) => {
                let (success, failure) = (disjoint_writes(&nested.success)?, disjoint_writes(&nested.failure)?);
                success.puts.union(&failure.puts).try_for_each(|key| writes.put(key))?;
                writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
            }
            Op::RequestPut(put) => writes.put(&put.key)?,
            Op::RequestRange(_) => {}
        }
    }
    Ok(writes)
}
