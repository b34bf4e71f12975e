//! Listen and advertise URLs, parsed by etcd's rules. This is not a general URL parser. Used by
//! `config`, the listeners and the dialers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// A URL scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A plain Unix socket.
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

impl Scheme {
    const ALL: [Self; 4] = [Self::Http, Self::Https, Self::Unix, Self::Unixs];

    /// Parses a scheme name, ignoring case.
    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scheme| scheme.name().eq_ignore_ascii_case(name))
    }

    /// Returns the lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }
}

/// A scheme with either `host:port` or a Unix socket path. `Display` reproduces the input, with the
/// scheme in lowercase.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    scheme: Scheme,
    /// The text after the scheme's colon. Member IDs are computed from it.
    raw: String,
    /// `host:port`, or for Unix sockets the whole path.
    address: String,
}

/// An address that a listener can bind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// An IP address and port. Port 0 selects a free port.
    Tcp(SocketAddr),
    /// A Unix socket's path.
    Unix(PathBuf),
}

impl Url {
    /// Parses a URL. Error messages follow etcd's.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let parts = text.split_once(':').and_then(|(name, raw)| Some((Scheme::parse(name)?, raw)));
        let Some((scheme, raw)) = parts else {
            return Err(format!("URL scheme must be http, https, unix, or unixs: {text}"));
        };
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            let path = raw.strip_prefix("//").unwrap_or(raw);
            if path.is_empty() {
                return Err(format!("a Unix socket's URL needs a path: {text}"));
            }
            if path.contains(|c: char| c.is_whitespace() && c != ' ') {
                return Err(format!("a Unix socket's path must not contain tabs or line breaks: {text:?}"));
            }
            return Ok(Self { scheme, raw: raw.to_owned(), address: path.to_owned() });
        }
        if raw.contains(char::is_whitespace) {
            return Err(format!("invalid character \" \" in host name: {text}; expected commas between URLs"));
        }
        let malformed = || format!("URL address does not have the form \"host:port\": {text}");
        let raw = raw.strip_suffix('/').filter(|rest| !rest.contains(['?', '#'])).unwrap_or(raw);
        let rest = raw.strip_prefix("//").ok_or_else(malformed)?;
        let authority = rest.split(['?', '#']).next().unwrap_or_default();
        if authority.contains('/') {
            return Err(format!("URL must not contain a path: {text}"));
        }
        // %25 introduces the zone of an IPv6 address (RFC 6874).
        let address = authority.rsplit('@').next().unwrap_or_default();
        let address = if address.contains("%25]") { address.to_owned() } else { address.replacen("%25", "%", 1) };
        let url = Self { scheme, raw: raw.to_owned(), address };
        url.split_port().ok_or_else(malformed)?;
        Ok(url)
    }

    /// Parses a comma-separated list, preserving its order. An empty string gives an empty list.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(Self::parse).collect()
    }

    /// Returns the scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns true if the scheme requires TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// Returns the host without brackets or port, or the path of a Unix socket.
    pub fn host(&self) -> &str {
        self.split_port().map_or(&self.address, |(host, _)| host)
    }

    /// Returns the TCP port, or `None` for a Unix socket.
    pub fn port(&self) -> Option<u16> {
        self.split_port().map(|(_, port)| port)
    }

    /// Returns the address to bind.
    ///
    /// # Errors
    /// As in etcd, DNS names other than `localhost` are rejected, because their address can change.
    pub fn listen_address(&self) -> Result<Address, String> {
        let Some((host, port)) = self.split_port() else {
            return Ok(Address::Unix(PathBuf::from(&self.address)));
        };
        let ip = match host {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            "" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            _ => host.parse().map_err(|_| format!("expected IP in URL for binding ({self})"))?,
        };
        Ok(Address::Tcp(SocketAddr::new(ip, port)))
    }

    /// Returns the socket address of a peer URL. As in etcd, a Unix socket is named by the URL's
    /// host component and the path is ignored. The path is used only if there is no host.
    ///
    /// # Errors
    /// Fails in the same cases as [`Url::listen_address`].
    pub fn peer_address(&self) -> Result<Address, String> {
        match self.listen_address()? {
            Address::Unix(path) => {
                let name = self.address.split('/').next().filter(|name| !name.is_empty() && self.raw.starts_with("//"));
                Ok(Address::Unix(name.map_or(path, PathBuf::from)))
            }
            address @ Address::Tcp(_) => Ok(address),
        }
    }

    /// Returns true if a listener on this URL accepts plaintext connections from other machines.
    pub fn is_open(&self) -> bool {
        !self.is_tls() && self.is_exposed()
    }

    /// Returns true if a listener on this URL accepts connections from other machines.
    #[doc(hidden)]
    pub fn is_exposed(&self) -> bool {
        matches!(self.listen_address(), Ok(Address::Tcp(address)) if !address.ip().is_loopback())
    }

    /// Host and port of a TCP URL; `None` for a Unix socket or a malformed address.
    fn split_port(&self) -> Option<(&str, u16)> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return None;
        }
        let (host, port) = self.address.rsplit_once(':')?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']')?,
            None if host.contains(':') => return None,
            None => host,
        };
        // Go reads an empty port as 0.
        Some((host, if port.is_empty() { 0 } else { port.parse().ok()? }))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.scheme.name(), self.raw)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_preserves_order_and_spelling() {
        let urls = Url::parse_list("http://10.0.0.1:2379, https://[::1]:2380,unix:///run/k.sock").unwrap();
        let printed: Vec<_> = urls.iter().map(ToString::to_string).collect();
        assert_eq!(printed, ["http://10.0.0.1:2379", "https://[::1]:2380", "unix:///run/k.sock"]);
        assert_eq!((urls[1].host(), urls[1].port()), ("::1", Some(2380)));
        assert_eq!(urls[2].listen_address(), Ok(Address::Unix("/run/k.sock".into())));
    }

    #[test]
    fn scheme_is_case_insensitive() {
        assert_eq!(Url::parse("HTTP://127.0.0.1:1/").unwrap().to_string(), "http://127.0.0.1:1");
    }

    #[test]
    fn unix_peer_address_uses_host_component() {
        let address = |text: &str| Url::parse(text).unwrap().peer_address();
        assert_eq!(address("unix://localhost:20011/ignored"), Ok(Address::Unix("localhost:20011".into())));
        assert_eq!(address("unixs:///run/peer.sock"), Ok(Address::Unix("/run/peer.sock".into())));
        assert_eq!(address("http://127.0.0.1:1"), Ok(Address::Tcp("127.0.0.1:1".parse().unwrap())));
    }

    #[test]
    fn listen_address_rejects_dns_names_except_localhost() {
        assert_eq!(
            Url::parse("http://localhost:1").unwrap().listen_address(),
            Ok(Address::Tcp("127.0.0.1:1".parse().unwrap()))
        );
        let error = Url::parse("http://example.com:2379").unwrap().listen_address().unwrap_err();
        assert_eq!(error, "expected IP in URL for binding (http://example.com:2379)");
    }

    #[test]
    fn only_plaintext_non_loopback_urls_are_open() {
        let open = |text: &str| Url::parse(text).unwrap().is_open();
        assert!(open("http://10.0.0.1:2380") && open("http://0.0.0.0:2380") && open("http://[::]:2380"));
        assert!(!open("https://10.0.0.1:2380") && !open("http://localhost:2380") && !open("http://127.0.0.9:2380"));
        assert!(!open("unix:///run/k.sock"));
    }

    #[test]
    fn invalid_urls_are_rejected_with_reason() {
        for (text, part) in [
            ("127.0.0.1:2379", "URL scheme must be"),
            ("tcp://127.0.0.1:2379", "URL scheme must be"),
            ("http://127.0.0.1", "does not have the form"),
            ("http://127.0.0.1:99999", "does not have the form"),
            ("http://127.0.0.1:1/x", "must not contain a path"),
            ("unix://", "needs a path"),
            ("http://127.0.0.1 :1", "invalid character"),
        ] {
            let error = Url::parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
