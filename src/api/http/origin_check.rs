//! Access control for browsers: `--host-whitelist` against DNS rebinding, `--cors` for web origins.

use std::collections::BTreeSet;
use std::net::IpAddr;

use http::StatusCode;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, HeaderMap,
    HeaderValue, ORIGIN, UPGRADE,
};
use http::request::Parts;

use super::Probe;
use super::response::{self, HttpResponse};
use crate::base::escape;
use crate::config::{Config, Url};
use crate::tls::Encrypted;

const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");
const ANY: HeaderValue = HeaderValue::from_static("*");

/// The allowed hosts and origins of the client listeners.
pub struct OriginPolicy {
    /// `None` allows all.
    hosts: Option<BTreeSet<String>>,
    /// `None` allows all.
    origins: Option<BTreeSet<String>>,
    /// Only in `kelson dev`: the URLs that serve its status page, besides the members' client URLs.
    dev_urls: Option<Vec<String>>,
}

impl OriginPolicy {
    /// Builds the policy from `--host-whitelist` and `--cors`.
    pub fn new(config: &Config) -> Self {
        let metrics_urls = config.listen_metrics_urls.iter().map(ToString::to_string);
        let dev_urls = config.control_url.clone().map(|control| metrics_urls.chain([control]).collect());
        Self { hosts: allowlist(&config.host_whitelist), origins: allowlist(&config.cors), dev_urls }
    }

    /// Returns the error response for a request whose host or origin is not allowed.
    pub fn rejection(&self, request: &Parts, probe: &dyn Probe) -> Option<HttpResponse> {
        self.host_rejection(request).or_else(|| self.origin_rejection(request, probe))
    }

    /// Omitting the CORS headers is not enough, because a browser sends a simple POST and opens a
    /// WebSocket without a preflight request.
    fn origin_rejection(&self, request: &Parts, probe: &dyn Probe) -> Option<HttpResponse> {
        let origin = request.headers.get(ORIGIN)?;
        let is_guarded = self.dev_urls.is_some() || !request.method.is_safe() || request.headers.contains_key(UPGRADE);
        if !is_guarded || self.allows(origin, probe) || self.is_same_origin(origin, request) {
            return None;
        }
        let origin = escape::name(origin);
        tracing::warn!(origin, "rejecting HTTP request from an origin that --cors does not allow");
        Some(response::error(
            StatusCode::FORBIDDEN,
            &format!("the origin \"{origin}\" is not allowed: add it to --cors"),
        ))
    }

    fn allows(&self, origin: &HeaderValue, probe: &dyn Probe) -> bool {
        let Some(origins) = &self.origins else { return true };
        origin.to_str().is_ok_and(|origin| origins.contains(origin) || self.is_dev_page(origin, probe))
    }

    fn is_dev_page(&self, origin: &str, probe: &dyn Probe) -> bool {
        let (Some(dev_urls), Ok(origin)) = (&self.dev_urls, Url::parse(origin)) else { return false };
        let is_local = |url: &Url| ["localhost", "127.0.0.1", "::1", "0.0.0.0", "::"].contains(&url.host());
        let members = probe.members();
        let urls = dev_urls.iter().chain(members.iter().flat_map(|member| &member.client_ur_ls));
        urls.filter_map(|url| Url::parse(url).ok()).any(|url| {
            (url.scheme(), url.port()) == (origin.scheme(), origin.port())
                && (url.host() == origin.host() || is_local(&url) && is_local(&origin))
        })
    }

    /// Recognizes a page that this listener served, possibly through a proxy that terminates TLS.
    fn is_same_origin(&self, origin: &HeaderValue, request: &Parts) -> bool {
        let is_tls = request.extensions.get::<Encrypted>().is_some();
        let Some((scheme, address)) = origin.to_str().ok().and_then(|origin| origin.split_once("://")) else {
            return false;
        };
        // Any site can point its DNS name at this address. A server relies on `--host-whitelist`
        // against that, but `kelson dev` must be safe without flags.
        let host = without_port(address);
        let is_verified = is_tls || self.hosts.is_some() || host == "localhost" || host.parse::<IpAddr>().is_ok();
        (scheme == "https" || scheme == "http" && !is_tls)
            && address.eq_ignore_ascii_case(authority(request))
            && (is_verified || self.dev_urls.is_none())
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
    pub fn cors_headers(&self, request: &Parts, probe: &dyn Probe) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let allowed = match &self.origins {
            None => ANY,
            Some(_) => match request.headers.get(ORIGIN) {
                Some(origin) if self.allows(origin, probe) => origin.clone(),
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
