//! Transactions: what must hold, and what is done then.

use bytes::Bytes;

use super::{KeyValue, revision};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{self as pb, request_op::Request, response_op::Response};

/// What is done if all comparisons hold, and what otherwise. See [`Client::txn`](super::Client::txn).
///
/// ```
/// use kelson::client::{Compare, Op, Txn};
///
/// let take = Txn::when([Compare::absent("lock")]).then([Op::put("lock", "me")]).otherwise([Op::get("lock")]);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Txn(pb::TxnRequest);

impl Txn {
    /// What must hold; nothing holds always.
    pub fn when(comparisons: impl IntoIterator<Item = Compare>) -> Self {
        let compare = comparisons.into_iter().map(|comparison| comparison.0).collect();
        Self(pb::TxnRequest { compare, ..pb::TxnRequest::default() })
    }

    /// What is done if it holds.
    #[must_use]
    pub fn then(mut self, operations: impl IntoIterator<Item = Op>) -> Self {
        self.0.success = requests(operations);
        self
    }

    /// What is done if it does not.
    #[must_use]
    pub fn otherwise(mut self, operations: impl IntoIterator<Item = Op>) -> Self {
        self.0.failure = requests(operations);
        self
    }

    pub(super) fn into_request(self) -> pb::TxnRequest {
        self.0
    }
}

fn requests(operations: impl IntoIterator<Item = Op>) -> Vec<pb::RequestOp> {
    operations.into_iter().map(|operation| pb::RequestOp { request: Some(operation.0) }).collect()
}

/// Something that holds of a key, or does not.
#[derive(Clone, Debug)]
pub struct Compare(pb::Compare);

impl Compare {
    /// It has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::equal(key.into(), CompareTarget::Value, TargetUnion::Value(value.into()))
    }

    /// Its last change was this revision: nobody has changed it since.
    pub fn mod_revision(key: impl Into<Bytes>, revision: i64) -> Self {
        Self::equal(key.into(), CompareTarget::Mod, TargetUnion::ModRevision(revision))
    }

    /// It is not there.
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self::equal(key.into(), CompareTarget::Create, TargetUnion::CreateRevision(0))
    }

    fn equal(key: Bytes, target: CompareTarget, target_union: TargetUnion) -> Self {
        Self(pb::Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key,
            target_union: Some(target_union),
            ..pb::Compare::default()
        })
    }
}

/// One thing that a transaction does.
#[derive(Clone, Debug)]
pub struct Op(Request);

impl Op {
    /// Gives a key a value.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::put_leased(key, value, 0)
    }

    /// As [`Op::put`]; the key goes when the [lease](super::Client::grant) does.
    pub fn put_leased(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Self {
        let (key, value) = (key.into(), value.into());
        Self(Request::RequestPut(pb::PutRequest { key, value, lease, ..pb::PutRequest::default() }))
    }

    /// Reads a key; see [`TxnAnswer::found`].
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self(Request::RequestRange(pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() }))
    }

    /// Deletes a key, if it is there.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self(Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..pb::DeleteRangeRequest::default()
        }))
    }
}

/// What a transaction has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResponse {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The store's newest revision: the transaction's own, if it changed anything.
    pub revision: i64,
    /// What each [`Op::get`] found, in their order.
    pub found: Vec<Option<KeyValue>>,
}

impl From<pb::TxnResponse> for TxnResponse {
    fn from(response: pb::TxnResponse) -> Self {
        let found = response.responses.iter().filter_map(|operation| match &operation.response {
            Some(Response::ResponseRange(range)) => Some(range.kvs.first().map(KeyValue::from)),
            _ => None,
        });
        Self { succeeded: response.succeeded, revision: revision(response.header), found: found.collect() }
    }
}
