//! Transactions within transactions, deeper than they are decoded here ([`crate::proto::txn`]), are refused in etcd's words for too
//! many operations. `server` passes every answer's head through [`reword_head`].
//!
//! etcd takes as many levels as `--max-txn-ops`, 128 by default, and so do we; where that was raised, etcd takes more.

use http::{HeaderMap, HeaderValue};

use super::request_size::{GRPC_MESSAGE, GRPC_STATUS};

/// The refusal, an invalid argument.
pub const TOO_DEEP: &str = "etcdserver: too many operations in txn request";
/// How prost's ends, as tonic encodes it for a header.
const PROST_ERROR_SUFFIX: &str = "recursion%20limit%20reached";
/// What stands before it.
const TXN_FIELD_PREFIX: &str = "TxnRequest.";

/// Rewords the refusal in the head of an answer that consists of a head only. Other answers cost one look-up.
pub fn translate_headers(headers: &mut HeaderMap) {
    if headers.get(GRPC_STATUS).is_none_or(|code| code.as_bytes() != b"13") {
        return;
    }
    let text = headers.get(GRPC_MESSAGE).and_then(|text| text.to_str().ok()).unwrap_or_default();
    if text.ends_with(PROST_ERROR_SUFFIX) && text.contains(TXN_FIELD_PREFIX) {
        headers.insert(GRPC_STATUS, HeaderValue::from_static("3"));
        headers.insert(GRPC_MESSAGE, HeaderValue::from_static(TOO_DEEP));
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tonic::Status;

    use super::*;
    use crate::proto::etcdserverpb as pb;
    use pb::request_op::Request;

    /// A range in so many transactions.
    fn nested(levels: usize) -> Vec<u8> {
        let mut request = Request::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() });
        let mut txn = pb::TxnRequest::default();
        for _ in 0..levels {
            txn = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() };
            request = Request::RequestTxn(txn.clone());
        }
        txn.encode_to_vec()
    }

    fn translated_headers(status: &Status) -> HeaderMap {
        let mut headers = status.clone().into_http::<String>().into_parts().0.headers;
        translate_headers(&mut headers);
        headers
    }

    #[test]
    fn excessive_nesting_error_matches_etcd() {
        assert!(pb::TxnRequest::decode(&*nested(129)).is_ok());
        let error = pb::TxnRequest::decode(&*nested(130)).unwrap_err();
        let headers = translated_headers(&Status::internal(error.to_string()));
        assert_eq!(headers[GRPC_STATUS], "3");
        assert_eq!(headers[GRPC_MESSAGE], TOO_DEEP);
    }

    #[test]
    fn other_errors_are_unchanged() {
        let error = pb::TxnRequest::decode(&[0xff][..]).unwrap_err();
        for status in [Status::internal(error.to_string()), Status::internal("recursion limit reached")] {
            assert_eq!(translated_headers(&status), status.into_http::<String>().into_parts().0.headers);
        }
    }
}
