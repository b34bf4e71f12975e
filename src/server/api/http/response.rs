//! Helpers for the HTTP endpoints: responses formatted as Go's `net/http` does, and query string
//! parsing.

use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use http::{Response, StatusCode};
use http_body_util::Full;

/// A fully buffered response.
pub(crate) type HttpResponse = Response<Full<Bytes>>;

const TEXT: &str = "text/plain; charset=utf-8";
/// Prometheus' text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// Returns an empty 200 response.
pub(crate) fn empty() -> HttpResponse {
    Response::new(Full::default())
}

/// Returns a 200 response with plain text.
pub(crate) fn text(body: impl Into<Bytes>) -> HttpResponse {
    with_type(body, TEXT)
}

/// Returns a 200 response with metrics. `is_compressed` marks `body` as already gzipped.
pub(crate) fn metrics(body: Bytes, is_compressed: bool) -> HttpResponse {
    let mut response = with_type(body, METRICS);
    if is_compressed {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Returns true if the request's `Accept-Encoding` allows gzip.
pub(crate) fn accepts_gzip(request: &http::request::Parts) -> bool {
    let accepted = request.headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    accepted.flat_map(|value| value.split(',')).any(|part| {
        let (name, weight) = part.split_once(';').unwrap_or((part, ""));
        name.trim().eq_ignore_ascii_case("gzip") && !matches!(weight.replace(' ', "").as_str(), "q=0" | "q=0.0")
    })
}

/// Returns a 200 response with JSON. The exact content type varies between etcd's endpoints.
pub(crate) fn json(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    with_type(body, content_type)
}

/// Returns an error response like Go's `http.Error`: the text and a newline.
pub(crate) fn error(status: StatusCode, text: &str) -> HttpResponse {
    let mut response = no_sniff(with_type(format!("{text}\n"), TEXT));
    *response.status_mut() = status;
    response
}

/// Returns Go's default 404 response.
pub(crate) fn not_found() -> HttpResponse {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Returns a 307 redirect, which preserves the method and body.
pub(crate) fn redirect(location: HeaderValue) -> HttpResponse {
    let mut response = empty();
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Returns a 405 response that allows only GET.
pub(crate) fn method_not_allowed() -> HttpResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// Adds the header that disables MIME sniffing in browsers.
pub(crate) fn no_sniff(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a 200 response with the given content type.
pub(crate) fn typed(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    with_type(body, content_type)
}

fn with_type(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A decoded query string.
#[derive(Default)]
pub(crate) struct Query(Vec<(Vec<u8>, Vec<u8>)>);

impl Query {
    /// Parses the query string of `request`.
    pub(crate) fn parse(request: &http::request::Parts) -> Self {
        let query = request.uri.query().unwrap_or_default();
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        });
        Self(pairs.collect())
    }

    /// Returns true if the parameter is present, with or without a value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    /// Returns all values of a parameter.
    pub(crate) fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name.as_bytes()).filter_map(|(_, value)| str::from_utf8(value).ok())
    }

    /// Returns the first value of a parameter, or an empty one.
    pub(crate) fn bytes(&self, name: &str) -> &[u8] {
        self.0.iter().find(|(key, _)| key == name.as_bytes()).map_or(&[], |(_, value)| value)
    }
}

/// Decodes `+` and `%xx`. Malformed escapes are left unchanged.
fn decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_decoding_preserves_malformed_escapes() {
        let (parts, ()) = http::Request::builder().uri("/x?a=1&b&a=%32+%zz&%63=").body(()).unwrap().into_parts();
        let query = Query::parse(&parts);
        assert_eq!(query.values("a").collect::<Vec<_>>(), ["1", "2 %zz"]);
        assert!(query.has("b") && query.has("c") && !query.has("d"));
    }
}
