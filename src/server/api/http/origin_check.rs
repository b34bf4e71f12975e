//! Access control for browsers: `--host-whitelist` against DNS rebinding, `--cors` for web origins.

use std::collections::BTreeSet;
use std::net::IpAddr;

use http::StatusCode;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, HeaderMap,
    HeaderValue, ORIGIN,
};
use http::request::Parts;
use kelson_base::config::{Config, Url};
use kelson_base::escape;

use super::Probe;
use super::response::{self, HttpResponse};
use crate::tls::Encrypted;

const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");
const ANY: HeaderValue = HeaderValue::from_static("*");

/// Top-level domains that are not open to public registration.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// The allowed hosts and origins of the client listeners.
pub(crate) struct OriginPolicy {
    /// `None` allows all.
    hosts: Option<BTreeSet<String>>,
    /// `None` allows all.
    origins: Option<BTreeSet<String>>,
    /// The URLs that serve the status page, besides the members' client URLs.
    page_urls: Vec<Url>,
}

impl OriginPolicy {
    /// Builds the policy from `--host-whitelist` and `--cors`.
    pub(crate) fn new(config: &Config) -> Self {
        let control_url = config.control_url.iter().filter_map(|url| Url::parse(url).ok());
        Self {
            hosts: allowlist(&config.host_whitelist),
            origins: if config.cors.is_empty() { Some(BTreeSet::new()) } else { allowlist(&config.cors) },
            page_urls: config.listen_metrics_urls.iter().cloned().chain(control_url).collect(),
        }
    }

    /// Returns the error response for a request whose host or origin is not allowed.
    pub(crate) fn rejection(&self, request: &Parts, probe: &dyn Probe) -> Option<HttpResponse> {
        self.host_rejection(request).or_else(|| self.origin_rejection(request, probe))
    }

    /// Omitting the CORS headers is not enough, because a browser sends a simple POST and opens a
    /// WebSocket without a preflight request.
    fn origin_rejection(&self, request: &Parts, probe: &dyn Probe) -> Option<HttpResponse> {
        let origin = request.headers.get(ORIGIN)?;
        if self.allows(origin, request, probe) {
            return None;
        }
        let origin = escape::name(origin);
        tracing::warn!(origin, "rejecting HTTP request from an origin that --cors does not allow");
        Some(response::error(
            StatusCode::FORBIDDEN,
            &format!("the origin \"{origin}\" is not allowed: add it to --cors"),
        ))
    }

    fn allows(&self, origin: &HeaderValue, request: &Parts, probe: &dyn Probe) -> bool {
        let Some(origins) = &self.origins else { return true };
        origin.to_str().is_ok_and(|origin| {
            origins.contains(origin) || self.is_same_origin(origin, request) || self.is_own_page(origin, request, probe)
        })
    }

    /// Recognizes a page that this listener served, possibly through a proxy that terminates TLS.
    fn is_same_origin(&self, origin: &str, request: &Parts) -> bool {
        let Some((scheme, address)) = origin.split_once("://") else { return false };
        let is_tls = request.extensions.get::<Encrypted>().is_some();
        address.eq_ignore_ascii_case(authority(request))
            && (scheme == "https" || scheme == "http" && !is_tls && self.is_own_host(request))
    }

    /// Returns false if another site may have pointed the name in a plaintext request at this address.
    fn is_own_host(&self, request: &Parts) -> bool {
        let host = without_port(authority(request));
        let is_private = host.rsplit_once('.').is_none_or(|(_, domain)| PRIVATE_DOMAINS.contains(&domain));
        // `host_rejection` has checked the name against a whitelist.
        is_private || host.parse::<IpAddr>().is_ok() || self.hosts.is_some()
    }

    /// Recognizes a page that another listener of this cluster served.
    fn is_own_page(&self, origin: &str, request: &Parts, probe: &dyn Probe) -> bool {
        let Ok(origin) = Url::parse(origin) else { return false };
        let is_wildcard = |url: &Url| ["0.0.0.0", "::"].contains(&url.host());
        let is_local = |url: &Url| ["localhost", "127.0.0.1", "::1"].contains(&url.host()) || is_wildcard(url);
        let is_this_machine = origin.host() == without_port(authority(request)) && self.is_own_host(request);
        let members = probe.members();
        let client_urls = members.iter().flat_map(|member| &member.client_ur_ls).filter_map(|url| Url::parse(url).ok());
        self.page_urls.iter().cloned().chain(client_urls).any(|url| {
            let is_same_host = url.host() == origin.host() || is_local(&url) && is_local(&origin);
            (url.scheme(), url.port()) == (origin.scheme(), origin.port())
                && (is_same_host || is_wildcard(&url) && is_this_machine)
        })
    }

    /// Rejects a host name that is not allowed, because another site may have rebound its own name
    /// to this address. TLS requests are exempt: the client has verified the name against the
    /// certificate.
    fn host_rejection(&self, request: &Parts) -> Option<HttpResponse> {
        if request.extensions.get::<Encrypted>().is_some() {
            return None;
        }
        let hosts = self.hosts.as_ref()?;
        let host = without_port(authority(request));
        if hosts.contains(host) {
            return None;
        }
        let host = escape::name(host);
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let text =
            format!("the host \"{host}\" is not allowed: use a name listed in --host-whitelist, or add this one to it");
        Some(response::error(StatusCode::MISDIRECTED_REQUEST, &text))
    }

    /// Returns the CORS response headers, or none if the origin is not allowed.
    pub(crate) fn cors_headers(&self, request: &Parts, probe: &dyn Probe) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let allowed = match &self.origins {
            None => ANY,
            Some(_) => match request.headers.get(ORIGIN) {
                Some(origin) if self.allows(origin, request, probe) => origin.clone(),
                _ => return headers,
            },
        };
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        headers
    }
}

/// Returns the host and port that a request is addressed to.
fn authority(request: &Parts) -> &str {
    let header = || request.headers.get(HOST).and_then(|host| host.to_str().ok());
    request.uri.authority().map(http::uri::Authority::as_str).or_else(header).unwrap_or_default()
}

/// Converts a flag's values to a set. Returns `None`, which allows everything, if the list is empty
/// or contains `*`.
pub(super) fn allowlist(names: &[String]) -> Option<BTreeSet<String>> {
    let any = names.is_empty() || names.iter().any(|name| name == "*");
    (!any).then(|| names.iter().cloned().collect())
}

/// Strips the port and any IPv6 brackets: `[::1]:2379` becomes `::1`.
fn without_port(host: &str) -> &str {
    if let Some((inner, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return inner;
    }
    host.rsplit_once(':').map_or(host, |(name, _)| name)
}
