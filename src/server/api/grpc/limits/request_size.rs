//! Translates tonic's error for an oversized request into grpc-go's, which etcd clients expect.
//!
//! tonic rejects the request before any service sees it, with a different code and message.
//! Streaming handlers call [`translate_status`]. For unary calls, `api::services` passes all
//! response headers through [`translate_headers`].

use std::borrow::Cow;
use std::fmt::Display;

use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};

/// The parts of tonic's message before, between and after its two numbers.
const TONIC_MESSAGE_PARTS: [&str; 3] =
    ["Error, decoded message length too large: found ", " bytes, the limit is: ", " bytes"];
/// Header that carries the gRPC status code.
pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// Header that carries the percent-encoded gRPC status message.
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Translates an oversized-message status. Returns any other status unchanged.
pub(crate) fn translate_status(status: Status) -> Status {
    match grpc_go_message(status.message()) {
        Some(text) if status.code() == Code::OutOfRange => Status::resource_exhausted(text),
        _ => status,
    }
}

/// Translates an oversized-message status in a trailers-only response. Other responses cost one
/// header lookup.
pub(crate) fn translate_headers(headers: &mut HeaderMap) {
    let Some(code) = headers.get(GRPC_STATUS) else { return };
    if code.as_bytes() != b"11" {
        return;
    }
    let Some(text) = headers.get(GRPC_MESSAGE).and_then(|text| grpc_go_message(&percent_decode(text))) else { return };
    // No percent-encoding is needed: gRPC allows spaces and all other characters in this message.
    let text = HeaderValue::try_from(text).expect("the message is printable ASCII");
    headers.insert(GRPC_STATUS, HeaderValue::from_static("8"));
    headers.insert(GRPC_MESSAGE, text);
}

fn grpc_go_message(tonic_text: &str) -> Option<String> {
    let [before, between, after] = TONIC_MESSAGE_PARTS;
    let (size, limit) = tonic_text.strip_prefix(before)?.strip_suffix(after)?.split_once(between)?;
    Some(too_large_message(size, limit))
}

/// Returns grpc-go's message for a request of `size` bytes.
pub(crate) fn too_large_message(size: impl Display, limit: impl Display) -> String {
    format!("grpc: received message larger than max ({size} vs. {limit})")
}

/// Decodes the percent escapes that occur in tonic's message.
fn percent_decode(text: &HeaderValue) -> Cow<'_, str> {
    let text = text.to_str().unwrap_or_default();
    if text.contains('%') {
        Cow::Owned(text.replace("%20", " ").replace("%3A", ":").replace("%2C", ","))
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TONIC: &str = "Error, decoded message length too large: found 2097200 bytes, the limit is: 2097152 bytes";
    const GO: &str = "grpc: received message larger than max (2097200 vs. 2097152)";

    #[test]
    fn oversized_message_error_matches_grpc_go() {
        let status = translate_status(Status::out_of_range(TONIC));
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, GO));

        let mut headers = Status::out_of_range(TONIC).into_http::<String>().into_parts().0.headers;
        translate_headers(&mut headers);
        assert_eq!(headers[GRPC_STATUS], "8");
        assert_eq!(headers[GRPC_MESSAGE], GO);
    }

    #[test]
    fn other_errors_are_unchanged() {
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        let status = translate_status(Status::out_of_range(compacted));
        assert_eq!((status.code(), status.message()), (Code::OutOfRange, compacted));
        let before = Status::out_of_range(compacted).into_http::<String>().into_parts().0.headers;
        let mut headers = before.clone();
        translate_headers(&mut headers);
        assert_eq!(headers, before);
        translate_headers(&mut HeaderMap::new());
    }
}
