//! What a command answers, and when the long ranges of a transaction are read: after it, by whoever asked, from the state
//! that the range found. So applying takes no longer for what is only read, and a member on which nobody waits reads
//! nothing. Called by `draft`, and by `rpc` for the rest of an answer.

use std::collections::VecDeque;

use super::mvcc::key_index::KeyIndex;
use super::mvcc::range::Reader;
use super::mvcc::read_budget::ReadBudget;
use crate::proto::etcdserverpb as pb;
use pb::response_op::Response;

/// Which answer a command gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseMode {
    /// All of it.
    Full,
    /// What takes long to read is left to [`LongTxn::read`].
    Deferred,
    /// Nobody waits: whether it was done, and nothing that was read.
    StatusOnly,
}

/// A range of a transaction that is still to be read.
#[derive(Clone, Debug)]
pub struct DeferredRange {
    /// Which of the transaction's ranges it is, from 1 on, in the order in which they are done.
    pub ordinal: u64,
    /// What was asked.
    pub request: pb::RangeRequest,
    /// The state that it found.
    pub index: KeyIndex,
    /// Its newest revision.
    pub revision: i64,
    /// Its compacted revision.
    pub compact_revision: i64,
}

/// The answer to a transaction with long ranges, which are still to be read.
#[derive(Clone, Debug)]
pub struct DeferredTxn {
    response: pb::TxnResponse,
    /// `None`: more than anybody reads.
    deferred: Option<VecDeque<DeferredRange>>,
}

impl DeferredTxn {
    pub(super) fn new(response: pb::TxnResponse, deferred: Option<Vec<DeferredRange>>) -> Self {
        Self { response, deferred: deferred.map(VecDeque::from) }
    }

    /// The whole answer. Takes long: to be called where nobody else waits. If the budget is spent then, it is worth nothing.
    pub fn resolve(self, budget: Option<&ReadBudget>) -> pb::TxnResponse {
        let Self { mut response, deferred } = self;
        match deferred {
            Some(mut deferred) => fill_deferred(&mut response, &mut 0, &mut deferred, budget),
            // The answer would be too long.
            None => budget.into_iter().for_each(|budget| budget.charge_records(usize::MAX)),
        }
        response
    }
}

impl PartialEq for DeferredTxn {
    /// Whether both answer the same.
    fn eq(&self, other: &Self) -> bool {
        self.clone().resolve(None) == other.clone().resolve(None)
    }
}

fn fill_deferred(
    response: &mut pb::TxnResponse,
    ranges_seen: &mut u64,
    deferred: &mut VecDeque<DeferredRange>,
    budget: Option<&ReadBudget>,
) {
    for op in response.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match op {
            Response::ResponseTxn(nested) => fill_deferred(nested, ranges_seen, deferred, budget),
            Response::ResponseRange(range) => {
                *ranges_seen += 1;
                if let Some(deferred) = deferred.pop_front_if(|deferred| deferred.ordinal == *ranges_seen) {
                    let DeferredRange { request, index, revision, compact_revision, .. } = &deferred;
                    let (revision, compact_revision) = (*revision, *compact_revision);
                    let reader = Reader { index, revision, compact_revision, budget };
                    let result =
                        reader.range(request).expect("the revision was validated when the transaction was applied");
                    *range = pb::RangeResponse { header: range.header.take(), ..result };
                }
            }
            Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => {}
        }
    }
}
