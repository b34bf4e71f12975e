//! Client endpoints, in the forms that etcd's client dials (`client/v3/internal/endpoint`). Every
//! command that connects to a member uses this parser, and so does discovery.

use super::text::excerpt;
use super::url::{Scheme, Url};

/// A parsed endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The address to dial.
    pub url: Url,
    /// Set if the scheme requires or forbids TLS. Otherwise the TLS flags decide.
    pub tls: Option<bool>,
}

impl Target {
    /// Parses one endpoint. The error quotes it and lists the accepted forms.
    pub fn parse(endpoint: &str) -> Result<Self, String> {
        Self::try_parse(endpoint.trim()).ok_or_else(|| {
            format!(
                "invalid endpoint \"{}\": expected HOST:PORT, http://HOST:PORT, https://HOST:PORT, unix:PATH or \
                 unixs:PATH",
                excerpt(endpoint)
            )
        })
    }

    fn try_parse(endpoint: &str) -> Option<Self> {
        let (name, rest) = endpoint.split_once(':')?;
        let (scheme, address, tls) = match (Scheme::parse(name), rest.strip_prefix("//")) {
            (Some(scheme @ (Scheme::Unix | Scheme::Unixs)), path) => {
                let path = path.unwrap_or(rest);
                // After two slashes, `Url::peer_address` would keep only the first component.
                let slashes = if path.contains('/') && !path.starts_with('/') { "" } else { "//" };
                let url = Url::parse(&format!("{name}:{slashes}{path}")).ok()?;
                return Some(Self { url, tls: (scheme == Scheme::Unixs).then_some(true) });
            }
            (Some(scheme), Some(rest)) => {
                let authority = rest.split(['/', '?', '#']).next()?;
                (scheme, authority.rsplit('@').next()?, Some(scheme == Scheme::Https))
            }
            (None, Some(_)) => return None,
            (_, None) => (Scheme::Http, endpoint, None),
        };
        let host = if address.starts_with(':') { "localhost" } else { "" };
        let url = Url::parse(&format!("{}://{host}{address}", scheme.name())).ok()?;
        (!address.ends_with(':')).then_some(Self { url, tls })
    }
}

/// Splits the value of `--endpoints`. As in pflag's CSV lists, an item may be in double quotes.
/// Empty items are dropped.
pub fn split(list: &str) -> Vec<String> {
    let mut is_quoted = false;
    let items = list.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    items
        .map(str::trim)
        .map(|item| item.strip_prefix('"').and_then(|item| item.strip_suffix('"')).unwrap_or(item))
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}
