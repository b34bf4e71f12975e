//! Answers in the form that Go's `net/http` gives them, and the query of a request.

use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use http::{Response, StatusCode};
use http_body_util::Full;

/// A whole answer in memory.
pub type HttpResponse = Response<Full<Bytes>>;

const TEXT: &str = "text/plain; charset=utf-8";
/// Prometheus' text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// 200 without content.
pub fn empty() -> HttpResponse {
    Response::new(Full::default())
}

/// 200 with plain text.
pub fn text(body: impl Into<Bytes>) -> HttpResponse {
    with_type(body, TEXT)
}

/// 200 with metrics, compressed or not.
pub fn metrics(body: Bytes, is_compressed: bool) -> HttpResponse {
    let mut response = with_type(body, METRICS);
    if is_compressed {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Whether a client takes an answer compressed by gzip.
pub fn accepts_gzip(request: &http::request::Parts) -> bool {
    let accepted = request.headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    accepted.flat_map(|value| value.split(',')).any(|part| {
        let (name, weight) = part.split_once(';').unwrap_or((part, ""));
        name.trim().eq_ignore_ascii_case("gzip") && !matches!(weight.replace(' ', "").as_str(), "q=0" | "q=0.0")
    })
}

/// 200 with JSON; the type is given because etcd's pages differ in it.
pub fn json(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    with_type(body, content_type)
}

/// An error as `http.Error` writes it: the text and a line feed.
pub fn error(status: StatusCode, text: &str) -> HttpResponse {
    let mut response = no_sniff(with_type(format!("{text}\n"), TEXT));
    *response.status_mut() = status;
    response
}

/// No such page.
pub fn not_found() -> HttpResponse {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// To be asked for there, in the same way.
pub fn redirect(location: HeaderValue) -> HttpResponse {
    let mut response = empty();
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    response
}

/// The page can only be read.
pub fn method_not_allowed() -> HttpResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// Tells browsers to believe the type.
pub fn no_sniff(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// 200 with a type of its own.
pub fn typed(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    with_type(body, content_type)
}

fn with_type(body: impl Into<Bytes>, content_type: &'static str) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The names and values after `?`, decoded.
pub struct Query(Vec<(String, String)>);

impl Query {
    /// The query of a request.
    pub fn parse(request: &http::request::Parts) -> Self {
        let query = request.uri.query().unwrap_or_default();
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        });
        Self(pairs.collect())
    }

    /// Whether a name occurs, with whatever value.
    pub fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    /// All values of a name.
    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// Replaces `+` and `%xx`; what is not well formed stays as it is.
fn decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while index < bytes.len() {
        let hex = || text.get(index + 1..index + 3).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match (bytes[index], hex()) {
            (b'%', Some(byte)) => {
                decoded.push(byte);
                index += 2;
            }
            (b'+', _) => decoded.push(b' '),
            (byte, _) => decoded.push(byte),
        }
        index += 1;
    }
    String::from_utf8_lossy(&decoded).into_owned()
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
