//! Converts between the history's types and protobuf, for the client and for the model.

use bytes::Bytes;

use super::Key;
use super::op::{Compare, Delete, Expected, Kv, Put, Range, Relation, Reply, Request, SortBy, Txn};
use super::stream::Event;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb;

/// Decodes a key or a value lossily.
pub fn text(key: &[u8]) -> Key {
    String::from_utf8_lossy(key).into_owned()
}

/// Encodes a key or a value.
pub fn bytes_of(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

/// Returns a header's revision, or 0 without a header.
pub fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Wraps a request for a transaction.
pub fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Builds a reply that has only the header's revision.
pub fn at(header: Option<pb::ResponseHeader>) -> Reply {
    Reply { rev: revision(header), ..Reply::default() }
}

/// Converts a range request to protobuf.
pub fn range_of(range: &Range) -> pb::RangeRequest {
    use pb::range_request::{SortOrder, SortTarget};
    let (sort_order, sort_target) = match range.sort {
        None => (SortOrder::None, SortTarget::Key),
        Some((by, descending)) => {
            let target = match by {
                SortBy::Key => SortTarget::Key,
                SortBy::Version => SortTarget::Version,
                SortBy::Create => SortTarget::Create,
                SortBy::Mod => SortTarget::Mod,
                SortBy::Value => SortTarget::Value,
            };
            (if descending { SortOrder::Descend } else { SortOrder::Ascend }, target)
        }
    };
    let [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] = range.bounds;
    pb::RangeRequest {
        key: bytes_of(&range.key),
        range_end: range.end.as_deref().map(bytes_of).unwrap_or_default(),
        limit: range.limit,
        revision: range.revision,
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable: range.serializable,
        keys_only: range.keys_only,
        count_only: range.count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    }
}

/// Converts a put request to protobuf.
pub fn put_of(put: &Put) -> pb::PutRequest {
    pb::PutRequest {
        key: bytes_of(&put.key),
        value: bytes_of(&put.value),
        lease: put.lease,
        prev_kv: put.prev_kv,
        ..Default::default()
    }
}

/// Converts a delete request to protobuf.
pub fn delete_of(delete: &Delete) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: bytes_of(&delete.key),
        range_end: delete.end.as_deref().map(bytes_of).unwrap_or_default(),
        prev_kv: delete.prev_kv,
    }
}

fn compare_of(compare: &Compare) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (target, union) = match &compare.is {
        Expected::Version(number) => (CompareTarget::Version, TargetUnion::Version(*number)),
        Expected::Create(number) => (CompareTarget::Create, TargetUnion::CreateRevision(*number)),
        Expected::Mod(number) => (CompareTarget::Mod, TargetUnion::ModRevision(*number)),
        Expected::Value(value) => (CompareTarget::Value, TargetUnion::Value(bytes_of(value))),
        Expected::Lease(number) => (CompareTarget::Lease, TargetUnion::Lease(*number)),
    };
    let result = match compare.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Greater => CompareResult::Greater,
        Relation::Less => CompareResult::Less,
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: bytes_of(&compare.key),
        range_end: compare.end.as_deref().map(bytes_of).unwrap_or_default(),
        target_union: Some(union),
    }
}

fn op_of(request: &Request) -> pb::RequestOp {
    use pb::request_op::Request as One;
    match request {
        Request::Range(range) => op(One::RequestRange(range_of(range))),
        Request::Put(put) => op(One::RequestPut(put_of(put))),
        Request::Delete(delete) => op(One::RequestDeleteRange(delete_of(delete))),
        Request::Txn(txn) => op(One::RequestTxn(txn_of(txn))),
        // No other request is valid in a transaction. The server rejects an empty operation.
        _ => pb::RequestOp { request: None },
    }
}

/// Converts a transaction to protobuf.
pub fn txn_of(txn: &Txn) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: txn.compare.iter().map(compare_of).collect(),
        success: txn.success.iter().map(op_of).collect(),
        failure: txn.failure.iter().map(op_of).collect(),
    }
}

/// Converts a range response from protobuf.
pub fn of_range(answer: pb::RangeResponse) -> Reply {
    let kvs = answer.kvs.into_iter().map(kv_of).collect();
    Reply { kvs, more: answer.more, count: answer.count, ..at(answer.header) }
}

/// Converts a put response from protobuf.
pub fn of_put(answer: pb::PutResponse) -> Reply {
    Reply { prev: answer.prev_kv.into_iter().map(kv_of).collect(), ..at(answer.header) }
}

/// Converts a delete response from protobuf.
pub fn of_delete(answer: pb::DeleteRangeResponse) -> Reply {
    let prev = answer.prev_kvs.into_iter().map(kv_of).collect();
    Reply { deleted: answer.deleted, prev, ..at(answer.header) }
}

/// Converts a transaction response from protobuf.
pub fn of_txn(answer: pb::TxnResponse) -> Reply {
    use pb::response_op::Response;
    // The nested headers are redundant.
    let inner = |response: pb::ResponseOp| match response.response {
        Some(Response::ResponseRange(range)) => Reply { rev: 0, ..of_range(range) },
        Some(Response::ResponsePut(put)) => Reply { rev: 0, ..of_put(put) },
        Some(Response::ResponseDeleteRange(delete)) => Reply { rev: 0, ..of_delete(delete) },
        Some(Response::ResponseTxn(txn)) => Reply { rev: 0, ..of_txn(txn) },
        None => Reply::default(),
    };
    let replies = answer.responses.into_iter().map(inner).collect();
    Reply { succeeded: answer.succeeded, replies, ..at(answer.header) }
}

/// Converts a key-value pair from protobuf.
pub fn kv_of(kv: mvccpb::KeyValue) -> Kv {
    Kv {
        key: text(&kv.key),
        value: text(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

/// Converts a key-value pair to protobuf.
pub fn key_value_of(kv: &Kv) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: bytes_of(&kv.key),
        value: bytes_of(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

/// Converts a watch event from protobuf.
pub fn event_of(event: mvccpb::Event) -> Event {
    Event {
        deleted: event.r#type() == mvccpb::event::EventType::Delete,
        kv: event.kv.map(kv_of).unwrap_or_default(),
        prev: event.prev_kv.map(kv_of),
    }
}
