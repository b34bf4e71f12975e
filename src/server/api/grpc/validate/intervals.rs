//! Detects conflicting writes in a transaction branch, following `checkIntervals` in etcd's
//! `v3rpc/key.go`.
//!
//! A branch may not put a key twice, or both put and delete it, in either order. The two branches
//! of a nested transaction are mutually exclusive and may write the same key.
//!
//! Two gaps are kept for compatibility with etcd. Both are harmless, because operations run in
//! order:
//!
//! - A nested transaction's deletes conflict only with puts that are checked later, so it may
//!   delete a key that an earlier nested transaction puts.
//! - An open-ended delete (`range_end` is a single zero byte) conflicts with nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kelson_base::proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::Error;

/// The keys that a branch puts and the ranges that it deletes.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: DeletedRanges<'a>,
}

/// Deleted ranges, keyed by inclusive start. Overlapping ranges are merged.
#[derive(Default)]
struct DeletedRanges<'a>(BTreeMap<&'a [u8], RangeEnd<'a>>);

/// Upper bound of a deleted range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeEnd<'a> {
    Inclusive(&'a [u8]),
    Exclusive(&'a [u8]),
}

impl<'a> RangeEnd<'a> {
    fn covers(self, key: &[u8]) -> bool {
        match self {
            Self::Inclusive(last) => key <= last,
            Self::Exclusive(end) => key < end,
        }
    }

    /// Returns a sort key that orders an inclusive bound after an exclusive bound on the same key.
    fn sort_key(self) -> (&'a [u8], bool) {
        match self {
            Self::Inclusive(last) => (last, true),
            Self::Exclusive(end) => (end, false),
        }
    }
}

impl<'a> DeletedRanges<'a> {
    fn covers(&self, key: &[u8]) -> bool {
        let before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        before.is_some_and(|(_, end)| end.covers(key))
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: RangeEnd<'a>) {
        if !end.covers(start) {
            return;
        }
        // Merge every range that overlaps the new one. Each range is removed at most once, so n
        // insertions cost O(n log n).
        loop {
            let (end_key, _) = end.sort_key();
            let overlapping = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(end_key))).next_back();
            let Some((&other_start, &other_end)) = overlapping else { break };
            let touches = other_end.covers(start) || other_start >= start;
            if !touches {
                break;
            }
            self.0.remove(other_start);
            start = start.min(other_start);
            if other_end.sort_key() > end.sort_key() {
                end = other_end;
            }
        }
        self.0.insert(start, end);
    }
}

/// Checks one branch, including nested transactions.
///
/// # Errors
/// Returns [`Error::DuplicateKey`].
pub(crate) fn check_branch(ops: &[pb::RequestOp]) -> Result<(), Error> {
    // Fast path: a single operation that is not a transaction cannot conflict.
    match ops {
        [] => Ok(()),
        [op] if !matches!(op.request, Some(Request::RequestTxn(_))) => Ok(()),
        ops => collect_writes(ops).map(drop),
    }
}

fn collect_writes(ops: &[pb::RequestOp]) -> Result<WriteSet<'_>, Error> {
    let mut writes = WriteSet::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            let end = if delete.range_end.is_empty() {
                RangeEnd::Inclusive(&delete.key)
            } else {
                RangeEnd::Exclusive(&delete.range_end)
            };
            writes.deletes.insert(&delete.key, end);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            writes.merge_nested(collect_writes(&nested.success)?, collect_writes(&nested.failure)?)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (writes.deletes.covers(&put.key) || !writes.puts.insert(&put.key))
        {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(writes)
}

impl<'a> WriteSet<'a> {
    /// Adds the writes of a nested transaction, whose two branches do not conflict with each other.
    fn merge_nested(&mut self, success: Self, failure: Self) -> Result<(), Error> {
        for key in success.puts.iter().chain(&failure.puts) {
            if self.puts.contains(key) || self.deletes.covers(key) {
                return Err(Error::DuplicateKey);
            }
        }
        for mut puts in [success.puts, failure.puts] {
            // The smaller set is moved into the larger one.
            if puts.len() > self.puts.len() {
                std::mem::swap(&mut puts, &mut self.puts);
            }
            self.puts.extend(puts);
        }
        for deletes in [success.deletes, failure.deletes] {
            for (start, end) in deletes.0 {
                self.deletes.insert(start, end);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> pb::RequestOp {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn delete(key: &'static str, range_end: &'static str) -> pb::RequestOp {
        let delete = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    fn nested(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        let txn = pb::TxnRequest { compare: Vec::new(), success, failure };
        pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
    }

    #[test]
    fn conflicting_writes_in_a_branch_are_rejected() {
        let accepted: [Vec<pb::RequestOp>; 10] = [
            vec![put("a"), put("b")],
            vec![delete("a", "c"), delete("b", "d")],
            vec![put("a"), delete("b", "c"), put("c")],
            vec![delete("b", "a"), put("b")],
            vec![delete("a", "\0"), put("b")],
            vec![delete("a", ""), put("aa"), put("a\0")],
            vec![nested(vec![put("a")], vec![put("a")])],
            vec![nested(vec![delete("a", "")], vec![put("a")])],
            vec![nested(vec![put("a")], vec![]), nested(vec![delete("a", "")], vec![])],
            vec![delete("m", "p"), delete("a", "c"), delete("x", "z"), put("c"), put("p"), put("w"), put("z")],
        ];
        for ops in accepted {
            assert_eq!(check_branch(&ops), Ok(()), "{ops:?}");
        }
        let rejected: [Vec<pb::RequestOp>; 13] = [
            vec![put("a"), put("b"), put("a")],
            vec![delete("a", ""), put("a")],
            vec![put("a"), delete("a", "")],
            vec![put("ab"), delete("a", "b")],
            vec![delete("a", "c"), delete("b", "e"), put("d")],
            vec![delete("b", "e"), delete("a", "c"), put("d")],
            vec![delete("a", "z"), delete("b", "c"), put("y")],
            vec![delete("b", ""), delete("c", ""), delete("a", "d"), put("c")],
            vec![put("a"), nested(vec![put("a")], vec![])],
            vec![nested(vec![], vec![put("a")]), put("a")],
            vec![nested(vec![put("a")], vec![]), nested(vec![], vec![put("a")])],
            vec![nested(vec![], vec![delete("a", "c")]), nested(vec![put("b")], vec![])],
            vec![nested(vec![nested(vec![put("a"), put("a")], vec![])], vec![])],
        ];
        for ops in rejected {
            assert_eq!(check_branch(&ops), Err(Error::DuplicateKey), "{ops:?}");
        }
    }

    proptest::proptest! {
        /// Compares the merged ranges with a linear scan of the inputs.
        #[test]
        fn merged_ranges_cover_the_union_of_their_inputs(
            ranges in proptest::collection::vec(("[a-d]{1,3}", "[a-d]{0,3}"), 0..12),
            keys in proptest::collection::vec("[a-d]{1,4}", 1..40),
        ) {
            let mut joined = DeletedRanges::default();
            for (start, end) in &ranges {
                let end = if end.is_empty() {
                    RangeEnd::Inclusive(start.as_bytes())
                } else {
                    RangeEnd::Exclusive(end.as_bytes())
                };
                joined.insert(start.as_bytes(), end);
            }
            for key in &keys {
                let plain = ranges.iter().any(|(start, end)| {
                    if end.is_empty() { key == start } else { start <= key && key < end }
                });
                proptest::prop_assert_eq!(joined.covers(key.as_bytes()), plain, "{} in {:?}", key, ranges);
            }
        }
    }
}
