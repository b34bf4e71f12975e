//! Hand-written encoding for transaction operations and their responses, which can nest.
//!
//! prost's generated code decodes at most 50 nested transactions and recomputes each one's length
//! for every enclosing level. etcd accepts as many levels as `--max-txn-ops`, 128 by default. The
//! code here measures every transaction once, and rejects nesting beyond `DEPTH_MAX` before
//! descending into it.

use std::vec;

use bytes::{Buf, BufMut};
use prost::encoding::{
    DecodeContext, WireType, decode_key, encode_key, encode_varint, encoded_len_varint, merge_loop, message, skip_field,
};
use prost::{DecodeError, Message};

use super::etcdserverpb as pb;
use request_op::Request;
use response_op::Response;

/// The most transactions nested inside the outermost one. This is the deepest nesting that the
/// default `--max-txn-ops` allows, with an empty innermost transaction. Every thread that decodes,
/// applies or drops a transaction has enough stack for it.
const DEPTH_MAX: u32 = 128;
/// The field number of an operation's nested transaction.
const TXN_FIELD: u32 = 4;

/// One operation of a transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestOp {
    /// The operation to perform.
    pub request: Option<request_op::Request>,
}

/// Nested types of [`RequestOp`].
pub mod request_op {
    use crate::proto::etcdserverpb as pb;

    /// The operation to perform.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub enum Request {
        /// Reads a range of keys.
        #[prost(message, tag = "1")]
        RequestRange(pb::RangeRequest),
        /// Writes a key.
        #[prost(message, tag = "2")]
        RequestPut(pb::PutRequest),
        /// Deletes a range of keys.
        #[prost(message, tag = "3")]
        RequestDeleteRange(pb::DeleteRangeRequest),
        /// Runs a nested transaction.
        #[prost(message, tag = "4")]
        RequestTxn(pb::TxnRequest),
    }
}

/// The response to one operation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResponseOp {
    /// The operation's result.
    pub response: Option<response_op::Response>,
}

/// Nested types of [`ResponseOp`].
pub mod response_op {
    use crate::proto::etcdserverpb as pb;

    /// The result of an operation.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub enum Response {
        /// The result of a range.
        #[prost(message, tag = "1")]
        ResponseRange(pb::RangeResponse),
        /// The result of a put.
        #[prost(message, tag = "2")]
        ResponsePut(pb::PutResponse),
        /// The result of a delete.
        #[prost(message, tag = "3")]
        ResponseDeleteRange(pb::DeleteRangeResponse),
        /// The result of a nested transaction.
        #[prost(message, tag = "4")]
        ResponseTxn(pb::TxnResponse),
    }
}

/// Abstracts over [`RequestOp`] and [`ResponseOp`], so that both share the recursive encoder and
/// decoder.
trait Op: Message + Default + 'static {
    /// The transaction message that contains operations of this type.
    type Txn: Message + Default;

    /// Returns the operation lists of `txn` with their field numbers.
    fn op_lists(txn: &Self::Txn) -> [(u32, &[Self]); 2];

    /// Returns the operation list with the given field number.
    fn op_list_mut(txn: &mut Self::Txn, field: u32) -> Option<&mut Vec<Self>>;

    /// Returns a copy of `txn` without its operation lists. The remaining fields are encoded before
    /// the lists.
    fn without_ops(txn: &Self::Txn) -> Self::Txn;

    /// Returns the nested transaction, if this operation is one.
    fn txn(&self) -> Option<&Self::Txn>;

    /// Returns the nested transaction, first replacing any other operation with an empty
    /// transaction.
    fn txn_mut(&mut self) -> &mut Self::Txn;

    /// Decodes any field other than a nested transaction.
    fn merge_other(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError>;
}

impl Op for RequestOp {
    type Txn = pb::TxnRequest;

    fn op_lists(txn: &pb::TxnRequest) -> [(u32, &[Self]); 2] {
        [(2, &txn.success), (3, &txn.failure)]
    }

    fn op_list_mut(txn: &mut pb::TxnRequest, field: u32) -> Option<&mut Vec<Self>> {
        match field {
            2 => Some(&mut txn.success),
            3 => Some(&mut txn.failure),
            _ => None,
        }
    }

    fn without_ops(txn: &pb::TxnRequest) -> pb::TxnRequest {
        pb::TxnRequest { compare: txn.compare.clone(), ..pb::TxnRequest::default() }
    }

    fn txn(&self) -> Option<&pb::TxnRequest> {
        if let Some(Request::RequestTxn(txn)) = &self.request { Some(txn) } else { None }
    }

    fn txn_mut(&mut self) -> &mut pb::TxnRequest {
        if self.txn().is_none() {
            self.request = Some(Request::RequestTxn(pb::TxnRequest::default()));
        }
        match &mut self.request {
            Some(Request::RequestTxn(txn)) => txn,
            _ => unreachable!("the variant was set above"),
        }
    }

    fn merge_other(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            1..=TXN_FIELD => Request::merge(&mut self.request, field, wire_type, buf, ctx),
            _ => skip_field(wire_type, field, buf, ctx),
        }
    }
}

impl Op for ResponseOp {
    type Txn = pb::TxnResponse;

    fn op_lists(txn: &pb::TxnResponse) -> [(u32, &[Self]); 2] {
        [(3, &txn.responses), (3, &[])]
    }

    fn op_list_mut(txn: &mut pb::TxnResponse, field: u32) -> Option<&mut Vec<Self>> {
        if field == 3 { Some(&mut txn.responses) } else { None }
    }

    fn without_ops(txn: &pb::TxnResponse) -> pb::TxnResponse {
        pb::TxnResponse { header: txn.header, succeeded: txn.succeeded, responses: Vec::new() }
    }

    fn txn(&self) -> Option<&pb::TxnResponse> {
        if let Some(Response::ResponseTxn(txn)) = &self.response { Some(txn) } else { None }
    }

    fn txn_mut(&mut self) -> &mut pb::TxnResponse {
        if self.txn().is_none() {
            self.response = Some(Response::ResponseTxn(pb::TxnResponse::default()));
        }
        match &mut self.response {
            Some(Response::ResponseTxn(txn)) => txn,
            _ => unreachable!("the variant was set above"),
        }
    }

    fn merge_other(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            1..=TXN_FIELD => Response::merge(&mut self.response, field, wire_type, buf, ctx),
            _ => skip_field(wire_type, field, buf, ctx),
        }
    }
}

impl Message for RequestOp {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        match &self.request {
            Some(Request::RequestTxn(txn)) => encode::<Self>(txn, buf),
            Some(other) => other.encode(buf),
            None => {}
        }
    }

    fn encoded_len(&self) -> usize {
        self.request.as_ref().map_or(0, Request::encoded_len)
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        merge(self, DEPTH_MAX, field, wire_type, buf, ctx)
    }

    fn clear(&mut self) {
        self.request = None;
    }
}

impl Message for ResponseOp {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        match &self.response {
            Some(Response::ResponseTxn(txn)) => encode::<Self>(txn, buf),
            Some(other) => other.encode(buf),
            None => {}
        }
    }

    fn encoded_len(&self) -> usize {
        self.response.as_ref().map_or(0, Response::encoded_len)
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        merge(self, DEPTH_MAX, field, wire_type, buf, ctx)
    }

    fn clear(&mut self) {
        self.response = None;
    }
}

/// Returns the encoded size of a `len`-byte message field, including its tag and length prefix.
pub fn len_with_header(len: usize) -> usize {
    // All field numbers here fit in a one-byte tag.
    1 + encoded_len_varint(len as u64) + len
}

/// Writes the tag and length prefix of a message field.
pub fn put_field_header(field: u32, len: usize, buf: &mut impl BufMut) {
    encode_key(field, WireType::LengthDelimited, buf);
    encode_varint(len as u64, buf);
}

/// Encodes an operation that is a transaction.
fn encode<O: Op>(txn: &O::Txn, buf: &mut impl BufMut) {
    let mut lengths = Vec::new();
    put_field_header(TXN_FIELD, measure::<O>(txn, &mut lengths), buf);
    write::<O>(txn, &mut lengths.into_iter(), buf);
}

/// Returns the encoded length of `txn`, and appends those of its nested transactions to `lengths`.
fn measure<O: Op>(txn: &O::Txn, lengths: &mut Vec<usize>) -> usize {
    let mut total = O::without_ops(txn).encoded_len();
    for op in O::op_lists(txn).into_iter().flat_map(|(_, ops)| ops) {
        let len = match op.txn() {
            None => op.encoded_len(),
            Some(inner) => {
                let slot = lengths.len();
                lengths.push(0);
                let len = measure::<O>(inner, lengths);
                lengths[slot] = len;
                len_with_header(len)
            }
        };
        total += len_with_header(len);
    }
    total
}

fn write<O: Op>(txn: &O::Txn, lengths: &mut vec::IntoIter<usize>, buf: &mut impl BufMut) {
    O::without_ops(txn).encode_raw(buf);
    for (field, ops) in O::op_lists(txn) {
        for op in ops {
            match op.txn() {
                None => message::encode(field, op, buf),
                Some(inner) => {
                    let len = lengths.next().expect("every nested transaction was measured");
                    put_field_header(field, len_with_header(len), buf);
                    put_field_header(TXN_FIELD, len, buf);
                    write::<O>(inner, lengths, buf);
                }
            }
        }
    }
}

/// Decodes one field of `op`, allowing `depth` more levels of nested transactions.
fn merge<O: Op>(
    op: &mut O,
    depth: u32,
    field: u32,
    wire_type: WireType,
    buf: &mut impl Buf,
    ctx: DecodeContext,
) -> Result<(), DecodeError> {
    if (field, wire_type) != (TXN_FIELD, WireType::LengthDelimited) {
        return op.merge_other(field, wire_type, buf, ctx);
    }
    let depth = depth.checked_sub(1).ok_or_else(recursion_limit_error)?;
    merge_loop(op.txn_mut(), buf, ctx, |txn, buf, ctx| {
        let (field, wire_type) = decode_key(buf)?;
        if wire_type == WireType::LengthDelimited
            && let Some(ops) = O::op_list_mut(txn, field)
        {
            let mut op = O::default();
            merge_loop(&mut op, buf, ctx, |op, buf, ctx| {
                let (field, wire_type) = decode_key(buf)?;
                merge(op, depth, field, wire_type, buf, ctx)
            })?;
            ops.push(op);
            return Ok(());
        }
        txn.merge_field(field, wire_type, buf, ctx)
    })
}

/// Returns prost's recursion limit error. Its constructor is private, so this provokes the error
/// with nested groups.
fn recursion_limit_error() -> DecodeError {
    let groups = [0x0b_u8; 128];
    skip_field(WireType::StartGroup, 1, &mut &groups[..], DecodeContext::default())
        .expect_err("prost's recursion limit is 100")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transaction and its operations as prost itself would generate them.
    #[derive(Clone, PartialEq, Message)]
    struct ProstTxn {
        #[prost(message, repeated, tag = "1")]
        compare: Vec<pb::Compare>,
        #[prost(message, repeated, tag = "2")]
        success: Vec<ProstOp>,
        #[prost(message, repeated, tag = "3")]
        failure: Vec<ProstOp>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct ProstOp {
        #[prost(message, optional, tag = "2")]
        put: Option<pb::PutRequest>,
        #[prost(message, optional, tag = "4")]
        txn: Option<ProstTxn>,
    }

    fn put(key: &str) -> RequestOp {
        let put = pb::PutRequest { key: key.to_owned().into(), value: vec![7; 200].into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    /// Builds `depth` nested transactions with a put in the innermost.
    fn nested(depth: usize) -> pb::TxnRequest {
        let innermost = pb::TxnRequest { success: vec![put("k")], ..Default::default() };
        (1..depth).fold(innermost, |inner, level| {
            let inner = RequestOp { request: Some(Request::RequestTxn(inner)) };
            let compare = vec![pb::Compare { key: "c".into(), ..Default::default() }; level % 2];
            pb::TxnRequest { compare, success: vec![put("a"), inner], failure: vec![put("b")] }
        })
    }

    #[test]
    fn encoding_matches_prost() {
        let txn = nested(20);
        let bytes = txn.encode_to_vec();
        let plain = ProstTxn::decode(&*bytes).unwrap();
        assert_eq!((plain.encode_to_vec(), txn.encoded_len()), (bytes.clone(), bytes.len()));
        assert_eq!(pb::TxnRequest::decode(&*bytes), Ok(txn));
        // Unknown fields are skipped.
        let op = RequestOp::decode(&[0x30, 1, 0x12, 3, 0x0a, 1, b'k'][..]).unwrap();
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        assert_eq!(op.request, Some(Request::RequestPut(put)));
        assert!(RequestOp::decode(&[0x20, 1][..]).is_err(), "a varint is not a transaction");
    }

    #[test]
    fn nesting_limit_matches_etcd() {
        let deepest = 1 + DEPTH_MAX as usize;
        let txn = nested(deepest);
        assert_eq!(pb::TxnRequest::decode(&*txn.encode_to_vec()), Ok(txn));
        // 150,000 levels fit in one request and would overflow any stack.
        for depth in [deepest + 1, 150_000] {
            let error = pb::TxnRequest::decode(&*encode_nested_empty(depth)).unwrap_err().to_string();
            assert!(error.ends_with("recursion limit reached"), "{depth}: {error}");
        }
        assert!(pb::TxnRequest::decode(&*encode_nested_empty(deepest)).is_ok());
    }

    /// Encodes `depth` nested transactions, the innermost of which is empty.
    fn encode_nested_empty(depth: usize) -> Vec<u8> {
        let mut len = 0;
        let headers = (1..depth).map(|_| {
            let mut header = Vec::new();
            put_field_header(2, len_with_header(len), &mut header);
            put_field_header(TXN_FIELD, len, &mut header);
            len += header.len();
            header
        });
        let mut headers: Vec<_> = headers.collect();
        headers.reverse();
        headers.concat()
    }

    #[test]
    fn responses_round_trip_at_maximum_depth() {
        let innermost = pb::TxnResponse { succeeded: true, ..Default::default() };
        let response = (0..DEPTH_MAX).fold(innermost, |inner, _| {
            let header = Some(pb::ResponseHeader { revision: 300, ..Default::default() });
            let responses = vec![ResponseOp { response: Some(Response::ResponseTxn(inner)) }, ResponseOp::default()];
            pb::TxnResponse { header, succeeded: false, responses }
        });
        let bytes = response.encode_to_vec();
        assert_eq!(bytes.len(), response.encoded_len());
        assert_eq!(pb::TxnResponse::decode(&*bytes), Ok(response));
    }
}
