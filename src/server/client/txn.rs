//! The client's transaction builder and response type.

use bytes::Bytes;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_base::proto::etcdserverpb::request_op::Request;
use kelson_base::proto::etcdserverpb::response_op::Response;

use super::{KeyValue, revision};

/// A transaction: comparisons, and the operations to run if they succeed or fail. See
/// [`Client::txn`](super::Client::txn).
///
/// ```
/// # use kelson_server as kelson;
/// use kelson::client::{Compare, Op, Txn};
///
/// let take = Txn::when([Compare::absent("lock")])
///     .then([Op::put("lock", "me")])
///     .otherwise([Op::get("lock")]);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Txn(pb::TxnRequest);

impl Txn {
    /// Starts a transaction with the given comparisons. An empty list always succeeds.
    pub fn when(comparisons: impl IntoIterator<Item = Compare>) -> Self {
        let compare = comparisons.into_iter().map(|comparison| comparison.0).collect();
        Self(pb::TxnRequest { compare, ..pb::TxnRequest::default() })
    }

    /// Sets the operations to run if all comparisons succeed.
    #[must_use]
    pub fn then(mut self, operations: impl IntoIterator<Item = Op>) -> Self {
        self.0.success = requests(operations);
        self
    }

    /// Sets the operations to run if any comparison fails.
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

/// A condition on a key.
#[derive(Clone, Debug)]
pub struct Compare(pb::Compare);

impl Compare {
    /// Succeeds if the key has the given value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::equal(key.into(), CompareTarget::Value, TargetUnion::Value(value.into()))
    }

    /// Succeeds if the key was last modified at `revision`.
    pub fn mod_revision(key: impl Into<Bytes>, revision: i64) -> Self {
        Self::equal(key.into(), CompareTarget::Mod, TargetUnion::ModRevision(revision))
    }

    /// Succeeds if the key does not exist.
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

/// An operation in a transaction.
#[derive(Clone, Debug)]
pub struct Op(Request);

impl Op {
    /// Sets a key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::put_leased(key, value, 0)
    }

    /// Like [`Op::put`], but attaches the key to a [lease](super::Client::grant).
    pub fn put_leased(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Self {
        let (key, value) = (key.into(), value.into());
        Self(Request::RequestPut(pb::PutRequest { key, value, lease, ..pb::PutRequest::default() }))
    }

    /// Reads a key; see [`TxnResponse::found`].
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self(Request::RequestRange(pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() }))
    }

    /// Deletes a key if it exists.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self(Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..pb::DeleteRangeRequest::default()
        }))
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResponse {
    /// True if all comparisons succeeded.
    pub succeeded: bool,
    /// The store's latest revision, which is the transaction's own if it changed anything.
    pub revision: i64,
    /// The result of each [`Op::get`], in order.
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
