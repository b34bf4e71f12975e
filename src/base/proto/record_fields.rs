//! Access to the fields of a response that hold records, so that they can be filled in later.

use super::etcdserverpb::response_op::Response as Op;
use super::{Record, etcdserverpb as pb};

/// The records of one operation.
pub enum RecordField<'a> {
    /// `kvs`.
    Range(&'a mut pb::RangeResponse),
    /// `prev_kv`.
    Put(&'a mut pb::PutResponse),
    /// `prev_kvs`.
    DeleteRange(&'a mut pb::DeleteRangeResponse),
}

impl RecordField<'_> {
    /// Replaces the records. A put has at most one.
    pub fn set(self, mut records: Vec<Record>) {
        match self {
            Self::Range(range) => range.kvs = records,
            Self::Put(put) => put.prev_kv = records.pop(),
            Self::DeleteRange(deleted) => deleted.prev_kvs = records,
        }
    }
}

/// A response that may hold records.
pub trait HasRecords {
    /// Visits the field of each range, put and delete, in the order of execution.
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>));
}

impl HasRecords for pb::RangeResponse {
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>)) {
        visit(RecordField::Range(self));
    }
}

impl HasRecords for pb::PutResponse {
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>)) {
        visit(RecordField::Put(self));
    }
}

impl HasRecords for pb::DeleteRangeResponse {
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>)) {
        visit(RecordField::DeleteRange(self));
    }
}

impl HasRecords for pb::TxnResponse {
    fn for_each_field(&mut self, visit: &mut dyn FnMut(RecordField<'_>)) {
        for op in self.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
            match op {
                Op::ResponseRange(range) => range.for_each_field(visit),
                Op::ResponsePut(put) => put.for_each_field(visit),
                Op::ResponseDeleteRange(deleted) => deleted.for_each_field(visit),
                Op::ResponseTxn(nested) => nested.for_each_field(visit),
            }
        }
    }
}
