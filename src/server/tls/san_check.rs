//! Checks for `acceptor` that a peer's certificate names the address that the peer connects from.
//!
//! The rules are those of etcd's `checkCertSAN`. A certificate passes if it has the address, a name
//! that resolves to it, or a name or wildcard that matches any name of the address. A certificate
//! with neither addresses nor host names also passes.

use std::io;
use std::net::IpAddr;

use futures_util::{StreamExt, stream};

use super::Error;
use super::resolver::Resolver;
use super::x509::Certificate;

/// Names are resolved concurrently, so that the delays of a slow resolver do not add up.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// Checks a certificate against the address that it came from.
///
/// # Errors
/// [`Error::Address`] with the certificate's names.
pub(crate) async fn check(certificate: &[u8], ip: IpAddr, resolver: &impl Resolver) -> Result<(), Error> {
    // A dual-stack listener reports IPv4-mapped addresses.
    let ip = ip.to_canonical();
    let alt_names = Certificate::parse(certificate).map_err(Error::Address)?.extensions.alt_names;
    let names = &alt_names.dns;
    match alt_names.verify_host(&ip.to_string()) {
        Err(_) if !names.is_empty() => {}
        Err(reason) if !alt_names.ips.is_empty() => return Err(Error::Address(reason)),
        _ => return Ok(()),
    }
    match matches_any_name(ip, names, resolver).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Address(format!("tls: \"{ip}\" does not match any of DNSNames {names:?}"))),
        Err(error) => Err(Error::Address(format!("tls: \"{ip}\" does not match any of DNSNames {names:?} ({error})"))),
    }
}

async fn matches_any_name(ip: IpAddr, names: &[String], resolver: &impl Resolver) -> io::Result<bool> {
    let mut outcome = Ok(false);
    // Forward lookups come first, because an unanswered reverse lookup outlasts the peer's timeout.
    let lookups: Vec<_> =
        names.iter().filter(|name| !name.starts_with("*.")).map(|name| resolver.addresses_of(name)).collect();
    let mut lookups = stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    while let Some(addresses) = lookups.next().await {
        match addresses {
            Ok(addresses) if addresses.iter().any(|address| address.to_canonical() == ip) => return Ok(true),
            Ok(_) => {}
            Err(error) => outcome = Err(error),
        }
    }
    for hostname in resolver.names_of(ip).await? {
        let hostname = hostname.strip_suffix('.').unwrap_or(&hostname);
        // The suffix includes the dot, so that *.example.com does not match evil-example.com.
        let matches = |name: &String| match name.strip_prefix('*') {
            Some(suffix) if suffix.starts_with('.') => hostname.ends_with(suffix),
            _ => name == hostname,
        };
        if names.iter().any(matches) {
            return Ok(true);
        }
    }
    outcome
}
