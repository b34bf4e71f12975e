//! Path normalization, as in Go's `ServeMux`: `/%68ealth` means `/health`, and `//health` redirects
//! to it. Clients produce the latter when their base URL ends in `/`.
//!
//! The router decodes the path before dispatching; the HTTP endpoints send the redirect.

use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Uri};

/// Percent-decodes the unreserved characters (letters, digits and `-._~`) in the request's path.
/// Endpoint names contain no others, and under RFC 3986 only these can be decoded without changing
/// the meaning.
pub(crate) fn decode_unreserved<B>(mut request: Request<B>) -> Request<B> {
    if request.uri().path().contains('%')
        && let Some(uri) = with_path(request.uri(), decode(request.uri().path()))
    {
        *request.uri_mut() = uri;
    }
    request
}

/// Returns the redirect target if the path is not canonical.
pub(crate) fn redirect_location(uri: &Uri) -> Option<HeaderValue> {
    let clean = clean(uri.path())?;
    HeaderValue::try_from(with_query(clean, uri).into_bytes()).ok()
}

fn with_path(uri: &Uri, path: String) -> Option<Uri> {
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(with_query(path, uri)).ok()?);
    Uri::from_parts(parts).ok()
}

fn with_query(mut path: String, uri: &Uri) -> String {
    if let Some(query) = uri.query().filter(|query| !query.is_empty()) {
        path.push('?');
        path.push_str(query);
    }
    path
}

fn decode(path: &str) -> String {
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(byte)) {
            Some(byte) => {
                decoded.push(char::from(byte));
                decoded.push_str(&part[2..]);
            }
            None => {
                decoded.push('%');
                decoded.push_str(part);
            }
        }
    }
    decoded
}

/// Resolves empty, `.` and `..` segments, like `cleanPath` in Go's `net/http`. Returns `None` if
/// the path is already canonical.
fn clean(path: &str) -> Option<String> {
    let may_need_cleaning = path.as_bytes().windows(2).any(|pair| pair == b"//" || pair == b"/.");
    if !may_need_cleaning {
        return None;
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    let clean = format!("/{}{end}", parts.join("/"));
    // Browsers treat `/\host` as a URL on another host, which would be an open redirect.
    (clean != path).then(|| clean.replace('\\', "%5C"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_canonical_paths_are_redirected() {
        for (input, expected) in [
            ("//v3/kv/range", Some("/v3/kv/range")),
            ("/v3//kv/range?a=//b", Some("/v3/kv/range?a=//b")),
            ("/v3/./kv/../kv/range/", Some("/v3/kv/range/")),
            ("/v3/kv/..", Some("/v3")),
            ("//", Some("/")),
            ("/../..", Some("/")),
            ("//\\host/", Some("/%5Chost/")),
            ("//ä?ö", Some("/ä?ö")),
            ("/", None),
            ("/v3/kv/", None),
            ("/.well-known", None),
            ("/health?a=//b", None),
            ("*", None),
        ] {
            let location = redirect_location(&input.parse().unwrap());
            assert_eq!(location.as_ref().map(HeaderValue::as_bytes), expected.map(str::as_bytes), "{input}");
        }
    }

    #[test]
    fn only_unreserved_characters_are_decoded() {
        for (input, expected) in [
            ("/v3/kv/%72ange?a=%72", "/v3/kv/range?a=%72"),
            ("/%68%65alth", "/health"),
            ("/a%2Fb%3Fc%2572%zz%6", "/a%2Fb%3Fc%2572%zz%6"),
            ("/%c3%a4", "/%c3%a4"),
        ] {
            let request = Request::builder().uri(input).body(()).unwrap();
            assert_eq!(decode_unreserved(request).uri(), expected, "{input}");
        }
    }
}
