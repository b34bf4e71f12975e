//! Parses and validates gRPC request headers before `services` dispatches a call. Status codes,
//! messages and the order of checks match grpc-go, which etcd clients expect.

use std::borrow::Cow;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::grpc::authn;
use crate::api::grpc::validate::HAS_LEADER;

/// Header size above which unused headers are dropped at the start of a call.
const RETAINED_HEADER_BYTES_MAX: usize = 1024;
/// Size limit for a header that [`strip_unused`] keeps; enough for a JWT with many claims.
const CREDENTIAL_BYTES_MAX: usize = 16 << 10;
/// Header that names the compression of a request's or response's messages.
pub(crate) const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// The call options carried in a request's headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GrpcHeaders {
    /// The client's `grpc-timeout`.
    pub timeout: Option<Duration>,
    /// True if the request may contain gzipped messages. The response is then compressed too.
    pub(crate) is_gzip: bool,
}

impl GrpcHeaders {
    /// Parses the headers of `request`.
    ///
    /// # Errors
    /// Returns the response to send if they are invalid.
    pub(crate) fn parse<B>(request: &Request<B>) -> Result<Self, Box<Response<Body>>> {
        let [mut content_type, mut timeout, mut encoding] = [None; 3];
        // Requests have few headers, so one pass is cheaper than three lookups.
        for (name, value) in request.headers() {
            let slot = match name.as_str() {
                "content-type" => &mut content_type,
                "grpc-timeout" => &mut timeout,
                "grpc-encoding" => &mut encoding,
                _ => continue,
            };
            slot.get_or_insert(value);
        }
        let content_type = header_text(content_type).unwrap_or_default();
        if !is_grpc(&content_type) {
            let text = format!("invalid gRPC request content-type \"{content_type}\"");
            return Err(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument, text));
        }
        let timeout = header_text(timeout).map(|text| parse_timeout(&text)).transpose().map_err(|error| {
            error_response(StatusCode::BAD_REQUEST, Code::Internal, format!("malformed grpc-timeout: {error}"))
        })?;
        if request.method() != Method::POST {
            let text = format!("Received a HEADERS frame with :method \"{}\" which should be POST", request.method());
            return Err(error_response(StatusCode::METHOD_NOT_ALLOWED, Code::Internal, text));
        }
        if timeout.is_some_and(|timeout| timeout.is_zero()) {
            return Err(Box::new(deadline_exceeded().into_http()));
        }
        let is_gzip = match header_text(encoding).as_deref() {
            None | Some("" | "identity") => false,
            Some("gzip") => true,
            Some(other) => {
                let text = format!("grpc: Decompressor is not installed for grpc-encoding \"{other}\"");
                return Err(error_response(StatusCode::OK, Code::Unimplemented, text));
            }
        };
        Ok(Self { timeout, is_gzip })
    }
}

/// Drops unused headers if the headers are large. They would otherwise stay in memory for the whole
/// call, and a client can open any number of calls.
pub(crate) fn strip_unused<B>(mut request: Request<B>) -> Request<B> {
    let bytes: usize = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes <= RETAINED_HEADER_BYTES_MAX {
        return request;
    }
    // Copy the values, because all headers share one allocation.
    let copied =
        |value: &HeaderValue| HeaderValue::from_bytes(value.as_bytes()).expect("copied from a valid header value");
    let needed = [&[HAS_LEADER][..], &authn::CREDENTIAL_HEADERS].concat().into_iter();
    let retained = needed.filter_map(|name| {
        let value = request.headers().get(&name).filter(|value| value.len() < CREDENTIAL_BYTES_MAX).map(copied)?;
        Some((name, value))
    });
    *request.headers_mut() = retained.collect();
    *request.uri_mut() = Uri::try_from(request.uri().path()).expect("copied from a valid path");
    request
}

/// Returns the status for a call whose `grpc-timeout` has expired.
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn header_text(value: Option<&HeaderValue>) -> Option<Cow<'_, str>> {
    value.map(|value| String::from_utf8_lossy(value.as_bytes()))
}

fn error_response(status: StatusCode, code: Code, text: String) -> Box<Response<Body>> {
    let mut response = Status::new(code, text).into_http();
    *response.status_mut() = status;
    Box::new(response)
}

/// Returns true for `application/grpc`, with an optional suffix such as `+proto`.
fn is_grpc(content_type: &str) -> bool {
    let rest = content_type.strip_prefix("application/grpc");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';']))
}

/// Parses a `grpc-timeout` value: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: \"{text}\""));
    }
    if text.len() > 9 {
        return Err(format!("transport: timeout string is too long: \"{text}\""));
    }
    let unit = match text.as_bytes()[text.len() - 1] {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return Err(format!("transport: timeout unit is not recognized: \"{text}\"")),
    };
    let number = &text[..text.len() - 1];
    let is_number = number.bytes().all(|digit| digit.is_ascii_digit());
    let count = number.parse::<u32>().ok().filter(|_| is_number);
    let count = count.ok_or_else(|| format!("strconv.ParseUint: parsing \"{number}\": invalid syntax"))?;
    Ok(unit * count)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the HTTP status, gRPC code and message of a rejection. Expected values come from
    /// etcd 3.7.3.
    fn rejection(method: &str, headers: &[(&str, &str)]) -> (u16, String, String) {
        let mut request = Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = GrpcHeaders::parse(&request.body(()).unwrap()).unwrap_err();
        let header = |name: &str| response.headers()[name].to_str().unwrap().replace("%20", " ").replace("%22", "\"");
        (response.status().as_u16(), header("grpc-status"), header("grpc-message"))
    }

    const GRPC: (&str, &str) = ("content-type", "application/grpc");

    #[test]
    fn header_errors_match_grpc_go() {
        let cases = [
            (rejection("POST", &[]), 415, "3", "invalid gRPC request content-type \"\""),
            (
                rejection("POST", &[("content-type", "application/grpcx")]),
                415,
                "3",
                "invalid gRPC request content-type \"application/grpcx\"",
            ),
            (
                rejection("GET", &[GRPC]),
                405,
                "13",
                "Received a HEADERS frame with :method \"GET\" which should be POST",
            ),
            (
                rejection("POST", &[GRPC, ("grpc-encoding", "snappy")]),
                200,
                "12",
                "grpc: Decompressor is not installed for grpc-encoding \"snappy\"",
            ),
            (rejection("POST", &[GRPC, ("grpc-timeout", "0n")]), 200, "4", "context deadline exceeded"),
            (
                rejection("POST", &[GRPC, ("grpc-timeout", "0")]),
                400,
                "13",
                "malformed grpc-timeout: transport: timeout string is too short: \"0\"",
            ),
        ];
        for ((status, code, text), expected_status, expected_code, expected_text) in cases {
            assert_eq!((status, &*code, &*text), (expected_status, expected_code, expected_text));
        }
    }

    #[test]
    fn large_unused_headers_are_stripped() {
        let request = |value: String| {
            let request = Request::builder().uri("http://h/etcdserverpb.Watch/Watch").header("hasleader", "true");
            strip_unused(request.header("x", value).body(()).unwrap())
        };
        assert_eq!(request("small".into()).headers().len(), 2);
        let slim = request("x".repeat(2000));
        assert_eq!((slim.headers().len(), &slim.headers()["hasleader"]), (1, &HeaderValue::from_static("true")));
        assert_eq!(slim.uri().path(), "/etcdserverpb.Watch/Watch");
    }

    #[test]
    fn timeout_parsing_matches_grpc_go() {
        let seconds = Duration::from_secs;
        for (text, timeout) in [
            ("1n", Duration::from_nanos(1)),
            ("5000000u", seconds(5)),
            ("250m", Duration::from_millis(250)),
            ("01S", seconds(1)),
            ("2M", seconds(120)),
            ("99999999H", seconds(99_999_999 * 3600)),
        ] {
            assert_eq!(parse_timeout(text), Ok(timeout), "{text}");
        }
        for (text, error) in [
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("+1S", "strconv.ParseUint: parsing \"+1\": invalid syntax"),
            ("123456789m", "transport: timeout string is too long: \"123456789m\""),
            ("5x", "transport: timeout unit is not recognized: \"5x\""),
            ("1\u{e9}", "transport: timeout unit is not recognized: \"1\u{e9}\""),
        ] {
            assert_eq!(parse_timeout(text), Err(error.to_owned()), "{text}");
        }
    }
}
