//! Name constraints (RFC 5280, section 4.2.1.10), evaluated for `path`.
//!
//! As in Go, they apply to alternative names and not to the subject, and a domain in an e-mail or
//! URI constraint includes its subdomains.

use std::net::IpAddr;

use asn1::IA5String;

use super::alt_names::{AltNames, ip_address};
use super::schema::{self, GeneralName, GeneralSubtree, decode};
use super::syntax::{is_domain, mailbox, uri_host};

/// The nameConstraints extension.
#[derive(Debug)]
pub(crate) struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

#[derive(Debug, Default)]
struct Subtrees {
    is_exclusion: bool,
    dns: Vec<String>,
    emails: Vec<String>,
    uris: Vec<String>,
    /// Sorted.
    networks: Vec<Network>,
    has_other_types: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl NameConstraints {
    /// Parses the extension's value.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let schema::NameConstraints { permitted, excluded } = decode(value)?;
        let constraints = Self {
            permitted: Subtrees::parse(permitted.into_iter().flatten(), false)?,
            excluded: Subtrees::parse(excluded.into_iter().flatten(), true)?,
        };
        (constraints.count() > 0 || constraints.has_other_types()).then_some(constraints)
    }

    /// Returns true if a constraint has a type that is not evaluated, such as directoryName.
    pub(crate) fn has_other_types(&self) -> bool {
        self.permitted.has_other_types || self.excluded.has_other_types
    }

    /// The number of evaluated constraints.
    pub(crate) fn count(&self) -> usize {
        let count = |trees: &Subtrees| trees.dns.len() + trees.emails.len() + trees.uris.len() + trees.networks.len();
        count(&self.permitted) + count(&self.excluded)
    }

    /// Checks the names of a subordinate certificate.
    ///
    /// # Errors
    /// The first name that is not allowed. A malformed name fails even if its type is unconstrained.
    pub(crate) fn check(&self, names: &AltNames) -> Result<(), String> {
        self.permitted.check(names)?;
        self.excluded.check(names)
    }
}

impl Subtrees {
    fn parse<'a>(list: impl Iterator<Item = GeneralSubtree<'a>>, is_exclusion: bool) -> Option<Self> {
        let domain = |base: IA5String<'_>| {
            let text = base.as_str();
            (text != "." && is_domain(text.strip_prefix('.').unwrap_or(text))).then(|| text.to_owned())
        };
        let mut trees = Self { is_exclusion, ..Self::default() };
        for subtree in list {
            match subtree.base {
                GeneralName::Dns(base) => trees.dns.push(domain(base)?),
                GeneralName::Email(base) if mailbox(base.as_str()).is_some() => {
                    trees.emails.push(base.as_str().to_owned());
                }
                GeneralName::Email(base) => trees.emails.push(domain(base).filter(|text| !text.contains('@'))?),
                GeneralName::Uri(base) => trees.uris.push(domain(base).filter(|host| host.parse::<IpAddr>().is_err())?),
                GeneralName::Ip(base) => trees.networks.push(Network::parse(base)?),
                GeneralName::Other(_) => trees.has_other_types = true,
            }
        }
        trees.networks.sort();
        Some(trees)
    }

    fn check(&self, names: &AltNames) -> Result<(), String> {
        for ip in &names.ips {
            // Go finds a network by binary search on its unmasked address. Unless it is the first of
            // its family, a network written as 10.0.0.5/8 therefore permits nothing below 10.0.0.5.
            let first = self.networks.iter().find(|network| network.address.is_ipv4() == ip.is_ipv4());
            self.check_name("IP address", &ip.to_string(), &self.networks, |network| {
                network.contains(*ip) && (self.is_exclusion || network.address <= *ip || Some(network) == first)
            })?;
        }
        for name in &names.dns {
            if !is_domain(name) {
                return Err(format!("cannot parse dnsName {name:?}"));
            }
            self.check_name("DNS name", name, &self.dns, |base| self.covers(base, name))?;
        }
        for uri in &names.uris {
            let host = uri_host(uri).filter(|host| !host.is_empty() && is_domain(host));
            let host = host.filter(|host| !host.contains([':', ']']) && host.parse::<IpAddr>().is_err());
            let host = host.ok_or_else(|| format!("URI {uri:?} has no domain to match against constraints"))?;
            self.check_name("URI", uri, &self.uris, |base| self.covers(base, host))?;
        }
        for address in &names.emails {
            let (local, domain) = mailbox(address).ok_or_else(|| format!("cannot parse rfc822Name {address:?}"))?;
            self.check_name("email address", address, &self.emails, |base| match mailbox(base) {
                Some((base_local, base_domain)) => base_local == local && base_domain.eq_ignore_ascii_case(domain),
                None => self.covers(base, domain),
            })?;
        }
        Ok(())
    }

    fn check_name<T>(&self, kind: &str, name: &str, bases: &[T], matches: impl Fn(&T) -> bool) -> Result<(), String> {
        match (self.is_exclusion, bases.iter().any(matches)) {
            (true, true) => Err(format!("{kind} {name:?} is excluded by a constraint")),
            (false, false) if !bases.is_empty() => Err(format!("{kind} {name:?} is not permitted by any constraint")),
            _ => Ok(()),
        }
    }

    /// Returns true if `name` is in the domain `base`. Both are ASCII.
    fn covers(&self, base: &str, name: &str) -> bool {
        // A wildcard is excluded if any host that it matches is.
        if self.is_exclusion
            && name.starts_with('*')
            && let Some(((_, parent), (_, base_parent))) = name.split_once('.').zip(base.split_once('.'))
            && parent.eq_ignore_ascii_case(base_parent)
        {
            return true;
        }
        let (head, tail) = name.split_at(name.len().saturating_sub(base.len()));
        let is_at_label = base.is_empty() || base.starts_with('.') || head.is_empty() || head.ends_with('.');
        is_at_label && tail.eq_ignore_ascii_case(base)
    }
}

impl Network {
    fn parse(octets: &[u8]) -> Option<Self> {
        let (address, mask) = octets.split_at(octets.len() / 2);
        let (address, mask) = (ip_address(address)?, left_aligned(ip_address(mask)?));
        (mask.leading_ones() == mask.count_ones()).then_some(Self { address, prefix_bits: mask.leading_ones() })
    }

    fn contains(&self, ip: IpAddr) -> bool {
        // Go treats IPv4-mapped addresses as a third family.
        let family = |ip: IpAddr| (ip.is_ipv4(), ip.to_canonical().is_ipv4());
        family(ip) == family(self.address)
            && (left_aligned(ip) ^ left_aligned(self.address)).leading_zeros() >= self.prefix_bits
    }
}

fn left_aligned(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    }
}
