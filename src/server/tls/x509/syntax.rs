//! The syntax of the domains, mailboxes and URIs in alternative names and name constraints.

use std::net::Ipv6Addr;

/// Returns true if `name` is empty, or consists of non-empty labels of visible ASCII.
pub(crate) fn is_domain(name: &str) -> bool {
    name.is_empty() || (name.bytes().all(|byte| byte.is_ascii_graphic()) && !name.split('.').any(str::is_empty))
}

/// Splits a mailbox (RFC 2821, section 4.1.2) into its unescaped local part and its domain.
pub(crate) fn mailbox(address: &str) -> Option<(String, &str)> {
    let is_quoted = address.starts_with('"');
    let mut rest = address[usize::from(is_quoted)..].chars();
    let mut local = String::new();
    loop {
        match rest.next()? {
            '\\' => local.push(rest.next()?),
            '"' if is_quoted => break,
            '@' if !is_quoted => break,
            '\t' => return None,
            c if is_quoted || c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(c) => local.push(c),
            _ => return None,
        }
    }
    let (is_valid, domain) = match is_quoted {
        true => (!local.contains(['\0', '\n', '\r']), rest.as_str().strip_prefix('@')?),
        false => (!local.split('.').any(str::is_empty), rest.as_str()),
    };
    (is_valid && is_domain(domain)).then_some((local, domain))
}

/// The host of a URI without its port, or "" if it has none. Returns `None` for a URI that Go's
/// `net/url` rejects. A WHATWG parser does not fit here, because it repairs and normalizes hosts.
pub(crate) fn uri_host(uri: &str) -> Option<&str> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|c: char| c.is_ascii_control()) || !has_valid_escapes(fragment) {
        return None;
    }
    let uri = uri.split_once('?').map_or(uri, |(before, _)| before);
    let (scheme, rest) = match uri.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
        None => ("", uri),
        Some((scheme, _)) if !scheme.starts_with(char::is_alphabetic) || !consists_of(scheme, "+-.") => return None,
        Some((_, opaque)) if !opaque.starts_with('/') => return Some(""),
        Some(parts) => parts,
    };
    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, ""));
    let is_http = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
    let is_host = match host.strip_prefix('[') {
        Some(literal) => literal.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => consists_of(host, "-_.~!$&'()*+,;=:]<>\"") && !(is_http && host.contains(':')),
    };
    let is_valid = is_host
        && is_domain(address)
        && has_valid_escapes(rest)
        && consists_of(user, "-._:~!$&'()*+,;=%@")
        && port.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then_some(host)
}

/// Returns true if `text` has only ASCII letters, digits and the given punctuation.
pub(crate) fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%').skip(1).all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}
