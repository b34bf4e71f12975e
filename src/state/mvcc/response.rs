//! Response modes and deferred range reads.
//!
//! A transaction's large ranges are not read while it is applied. Each pins the index as of that
//! operation, and the request handler reads it afterwards. Reads therefore do not slow down
//! applying, and members without a waiting client skip them entirely. Used by `mvcc::write_txn`,
//! and by `api::grpc` to complete a response.

use std::collections::VecDeque;

use pb::response_op::Response;

use super::key_index::KeyIndex;
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::records::Records;
use crate::proto::etcdserverpb as pb;

/// Selects how much of a command's response is built while it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseMode {
    /// Builds the complete response.
    Full,
    /// Leaves large ranges to [`DeferredTxn::resolve`].
    Deferred,
    /// Reports only success or failure and skips all reads, because no client is waiting.
    StatusOnly,
}

/// A transaction's range that has yet to be read.
#[derive(Clone, Debug)]
pub struct DeferredRange {
    /// The range's position among the transaction's ranges, in execution order and starting at 1.
    pub ordinal: u64,
    /// The range request.
    pub request: pb::RangeRequest,
    /// The index as of this operation.
    pub index: KeyIndex,
    /// The revision as of this operation.
    pub revision: i64,
    /// The compacted revision as of this operation.
    pub compact_revision: i64,
}

/// A transaction response whose large ranges have yet to be read.
#[derive(Clone, Debug)]
pub struct DeferredTxn {
    response: pb::TxnResponse,
    /// `None` if there were too many ranges to defer.
    deferred: Option<VecDeque<DeferredRange>>,
    /// Set once the transaction has been published.
    pub(in crate::state) records: Records,
}

impl DeferredTxn {
    pub(in crate::state) fn new(response: pb::TxnResponse, deferred: Option<Vec<DeferredRange>>) -> Self {
        Self { response, deferred: deferred.map(VecDeque::from), records: Records::default() }
    }

    /// Reads the deferred ranges and returns the complete response. This is slow, so call it off
    /// the serving threads. If the budget is exhausted afterwards, the response must be discarded.
    pub fn resolve(self, budget: Option<&ReadBudget>) -> pb::TxnResponse {
        let Self { mut response, deferred, records } = self;
        match deferred {
            Some(mut deferred) => fill_deferred(&mut response, &mut 0, &mut deferred, &records, budget),
            // Report the response as too large.
            None => budget.into_iter().for_each(|budget| budget.charge_records(usize::MAX)),
        }
        response
    }
}

impl PartialEq for DeferredTxn {
    /// Compares the resolved responses.
    fn eq(&self, other: &Self) -> bool {
        self.clone().resolve(None) == other.clone().resolve(None)
    }
}

fn fill_deferred(
    response: &mut pb::TxnResponse,
    ranges_seen: &mut u64,
    deferred: &mut VecDeque<DeferredRange>,
    records: &Records,
    budget: Option<&ReadBudget>,
) {
    for op in response.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match op {
            Response::ResponseTxn(nested) => fill_deferred(nested, ranges_seen, deferred, records, budget),
            Response::ResponseRange(range) => {
                *ranges_seen += 1;
                if let Some(deferred) = deferred.pop_front_if(|deferred| deferred.ordinal == *ranges_seen) {
                    let DeferredRange { request, index, revision, compact_revision, .. } = &deferred;
                    let (revision, compact_revision) = (*revision, *compact_revision);
                    let reader = Reader { index, records, pending: &[], revision, compact_revision, budget };
                    let result =
                        reader.range(request).expect("the revision was validated when the transaction was applied");
                    *range = pb::RangeResponse { header: range.header.take(), ..result };
                }
            }
            Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => {}
        }
    }
}
