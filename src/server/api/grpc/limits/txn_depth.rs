//! Translates the decode error for a transaction that is nested too deeply (see
//! [`kelson_base::proto::txn`]) into etcd's "too many operations" error. `api::services` passes all
//! response headers through [`translate_headers`].
//!
//! etcd allows `--max-txn-ops` levels, 128 by default. kelson's depth limit matches that default
//! but does not grow with the flag.

use http::{HeaderMap, HeaderValue};

use super::request_size::{GRPC_MESSAGE, GRPC_STATUS};

/// The message sent to the client, with the code `InvalidArgument`.
pub(crate) const TOO_DEEP: &str = "etcdserver: too many operations in txn request";
/// End of prost's error message, percent-encoded by tonic.
const PROST_ERROR_SUFFIX: &str = "recursion%20limit%20reached";
/// Appears in the field path of prost's error if the request is a transaction.
const TXN_FIELD_PREFIX: &str = "TxnRequest.";

/// Translates a recursion-limit status in a trailers-only response. Other responses cost one header
/// lookup.
pub(crate) fn translate_headers(headers: &mut HeaderMap) {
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
    use kelson_base::proto::etcdserverpb as pb;
    use prost::Message;
    use tonic::Status;

    use super::*;
    use pb::request_op::Request;

    /// Encodes a range request nested in `levels` transactions.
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
