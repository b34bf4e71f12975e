//! A request larger than the limit, in the words of Go's gRPC, which clients of etcd know: tonic refuses it by itself,
//! before any service sees it, with another code and another text. Streams reword the refusal with [`reword`], unary
//! calls by `server` passing every answer's head through [`reword_head`].

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};

/// How tonic's refusal begins; what stands between and behind the two numbers follows.
const TONIC_MESSAGE_PARTS: [&str; 3] =
    ["Error, decoded message length too large: found ", " bytes, the limit is: ", " bytes"];
/// gRPC's header of a call's code.
pub const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// gRPC's header of a call's text, percent-encoded.
pub const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// A stream's refusal of a large message in Go's words; any other status as it is.
pub fn translate_status(status: Status) -> Status {
    match grpc_go_message(status.message()) {
        Some(text) if status.code() == Code::OutOfRange => Status::resource_exhausted(text),
        _ => status,
    }
}

/// Rewords the refusal in the head of an answer that consists of a head only, as refusals do. Other answers cost one
/// look-up.
pub fn translate_headers(headers: &mut HeaderMap) {
    let Some(code) = headers.get(GRPC_STATUS) else { return };
    if code.as_bytes() != b"11" {
        return;
    }
    let Some(text) = headers.get(GRPC_MESSAGE).and_then(|text| grpc_go_message(&percent_decode(text))) else { return };
    // tonic percent-encodes texts; of what stands in this one, only the space would need it, and gRPC allows it plain.
    let text = HeaderValue::try_from(text).expect("the message is printable ASCII");
    headers.insert(GRPC_STATUS, HeaderValue::from_static("8"));
    headers.insert(GRPC_MESSAGE, text);
}

fn grpc_go_message(tonic_text: &str) -> Option<String> {
    let [before, between, after] = TONIC_MESSAGE_PARTS;
    let (size, limit) = tonic_text.strip_prefix(before)?.strip_suffix(after)?.split_once(between)?;
    Some(format!("grpc: received message larger than max ({size} vs. {limit})"))
}

/// Undoes the percent-encoding that tonic's own text has.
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
