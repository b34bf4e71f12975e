//! What a command answers, and when the long ranges of a transaction are read: after it, by whoever asked, from the state
//! that the range found. So applying takes no longer for what is only read, and a member on which nobody waits reads
//! nothing. Called by `draft`, and by `rpc` for the rest of an answer.

use std::collections::VecDeque;

use super::mvcc::key_index::KeyIndex;
use super::mvcc::range::Reader;
use super::mvcc::read_budget::Budget;
use crate::proto::etcdserverpb as pb;
use pb::response_op::Response;

/// Which answer a command gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answers {
    /// All of it.
    Whole,
    /// What takes long to read is left to [`LongTxn::read`].
    Brief,
    /// Nobody waits: whether it was done, and nothing that was read.
    Unheard,
}

/// A range of a transaction that is still to be read.
#[derive(Clone, Debug)]
pub struct LateRange {
    /// Which of the transaction's ranges it is, from 1 on, in the order in which they are done.
    pub number: u64,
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
pub struct LongTxn {
    response: pb::TxnResponse,
    /// `None`: more than anybody reads.
    late: Option<VecDeque<LateRange>>,
}

impl LongTxn {
    pub(super) fn new(response: pb::TxnResponse, late: Option<Vec<LateRange>>) -> Self {
        Self { response, late: late.map(VecDeque::from) }
    }

    /// The whole answer. Takes long: to be called where nobody else waits. If the budget is spent then, it is worth nothing.
    pub fn read(self, budget: Option<&Budget>) -> pb::TxnResponse {
        let Self { mut response, late } = self;
        match late {
            Some(mut late) => fill(&mut response, &mut 0, &mut late, budget),
            // The answer would be too long.
            None => budget.into_iter().for_each(|budget| budget.keep(usize::MAX)),
        }
        response
    }
}

impl PartialEq for LongTxn {
    /// Whether both answer the same.
    fn eq(&self, other: &Self) -> bool {
        self.clone().read(None) == other.clone().read(None)
    }
}

fn fill(response: &mut pb::TxnResponse, ranges: &mut u64, late: &mut VecDeque<LateRange>, budget: Option<&Budget>) {
    for op in response.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match op {
            Response::ResponseTxn(nested) => fill(nested, ranges, late, budget),
            Response::ResponseRange(range) => {
                *ranges += 1;
                if let Some(late) = late.pop_front_if(|late| late.number == *ranges) {
                    let LateRange { request, index, revision, compact_revision, .. } = &late;
                    let (revision, compact_revision) = (*revision, *compact_revision);
                    let reader = Reader { index, revision, compact_revision, budget };
                    let read = reader.range(request).expect("its revision was checked when the transaction was done");
                    *range = pb::RangeResponse { header: range.header.take(), ..read };
                }
            }
            Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => {}
        }
    }
}
