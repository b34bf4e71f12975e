//! Subject alternative names, and host name matching as in Go's `Certificate.VerifyHostname`.

use std::net::IpAddr;

use super::schema::{GeneralName, decode_list};
use super::syntax::{consists_of, uri_host};

/// The number of names that an error message lists.
const LISTED_MAX: usize = 16;

/// The subjectAltName extension.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AltNames {
    pub dns: Vec<String>,
    pub(crate) ips: Vec<IpAddr>,
    pub(crate) emails: Vec<String>,
    pub(crate) uris: Vec<String>,
}

impl AltNames {
    /// Parses the extension's value, skipping other types of names.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let mut names = Self::default();
        for name in decode_list(value)? {
            match name {
                GeneralName::Dns(name) => names.dns.push(name.as_str().to_owned()),
                GeneralName::Email(address) => names.emails.push(address.as_str().to_owned()),
                GeneralName::Uri(uri) if uri_host(uri.as_str()).is_none() => return None,
                GeneralName::Uri(uri) => names.uris.push(uri.as_str().to_owned()),
                GeneralName::Ip(octets) => names.ips.push(ip_address(octets)?),
                GeneralName::Other(_) => {}
            }
        }
        Some(names)
    }

    /// The number of names of all four types.
    pub(crate) fn count(&self) -> usize {
        self.dns.len() + self.ips.len() + self.emails.len() + self.uris.len()
    }

    /// Checks that the names cover a host name or an IP address.
    ///
    /// # Errors
    /// Go's message.
    pub(crate) fn verify_host(&self, host: &str) -> Result<(), String> {
        let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let valid: Vec<String> = match unbracketed.parse::<IpAddr>() {
            Ok(ip) if self.ips.iter().any(|own| own.to_canonical() == ip.to_canonical()) => return Ok(()),
            Ok(ip) if self.ips.is_empty() => {
                return Err(format!(
                    "x509: cannot validate certificate for {ip} because it doesn't contain any IP SANs"
                ));
            }
            Ok(_) => self.ips.iter().map(IpAddr::to_string).collect(),
            Err(_) if self.dns.iter().any(|pattern| matches_host(pattern, host)) => return Ok(()),
            Err(_) => self.dns.iter().map(|name| name.escape_debug().to_string()).collect(),
        };
        Err(match valid.len() {
            0 => format!("x509: certificate is not valid for any names, but wanted to match {host}"),
            1..=LISTED_MAX => format!("x509: certificate is valid for {}, not {host}", valid.join(", ")),
            count => format!("x509: certificate is valid for {count} names, but none matched {host}"),
        })
    }
}

/// Decodes an address of 4 or 16 octets.
pub(crate) fn ip_address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

/// A wildcard stands for exactly one leftmost label. Text that is not a host name matches only itself.
fn matches_host(pattern: &str, host: &str) -> bool {
    if pattern.eq_ignore_ascii_case(host) {
        return !matches!(host, "" | ".");
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| !label.is_empty() && !label.starts_with('-') && consists_of(label, "-_");
    host.split('.').all(is_label)
        && match pattern.strip_prefix("*.") {
            Some(domain) => host.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain)),
            None => pattern.eq_ignore_ascii_case(host),
        }
}
