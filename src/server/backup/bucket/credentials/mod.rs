//! Selects the identity for an object store from the environment, without network access.
//!
//! `object_store` skips credentials that are incomplete or unknown to it, and ends up with the
//! machine's identity. Each cloud's module lists the sources in `object_store`'s order, together
//! with those that only the cloud's own tools support, and turns such a skip into an error.

pub(crate) mod aws;
pub(crate) mod azure;
pub(crate) mod google;
#[cfg(test)]
mod tests;

use reqwest::Url;

use super::environment::Environment;

/// The selected identity, for the log.
#[derive(Debug)]
pub(crate) struct Identity {
    /// The kind of credentials.
    pub source: &'static str,
    /// Variables that are set, but belong to sources of lower precedence.
    pub(crate) overridden: Vec<&'static str>,
}

impl From<&'static str> for Identity {
    fn from(source: &'static str) -> Self {
        Self { source, overridden: Vec::new() }
    }
}

type Variables = &'static [&'static str];

/// A source of credentials.
enum Source {
    /// Any variable of `selected_by` selects the source, which then needs all of `requires`.
    Supported { name: &'static str, selected_by: Variables, requires: Variables },
    /// The cloud's own tools would use these variables.
    Unsupported(Variables),
}

impl Source {
    fn variables(&self) -> impl Iterator<Item = &'static str> {
        let (Self::Supported { selected_by: variables, .. } | Self::Unsupported(variables)) = self;
        variables.iter().copied()
    }
}

/// Returns the first source that the environment selects. `advice` names supported alternatives.
fn select(env: &Environment, sources: &[Source], advice: &str) -> Result<Option<Identity>, String> {
    for (position, source) in sources.iter().enumerate() {
        let Some(variable) = source.variables().find(|name| env.has(name)) else { continue };
        let Source::Supported { name, requires, .. } = source else {
            return Err(format!("{variable} is not supported: unset it and {advice}"));
        };
        if let Some(missing) = requires.iter().find(|name| !env.has(name)) {
            return Err(format!("{variable} is set, but {missing} is not: set both or neither"));
        }
        let overridden = sources[position + 1..].iter().flat_map(Source::variables).filter(|name| env.has(name));
        return Ok(Some(Identity { source: name, overridden: overridden.collect() }));
    }
    // An empty secret is usually a template that was not filled in.
    let supported = sources.iter().filter(|source| matches!(source, Source::Supported { .. }));
    match supported.flat_map(Source::variables).find(|name| env.is_blank(name)) {
        Some(blank) => Err(format!("{blank} is empty: give it a value, or unset it to use the machine's identity")),
        None => Ok(None),
    }
}

/// Rejects values that cannot be sent in an HTTP header. `object_store` panics on them.
fn check_header_values(env: &Environment, names: Variables) -> Result<(), String> {
    match names.iter().find(|name| env.get(name).is_some_and(|value| value.contains(char::is_control))) {
        Some(name) => Err(format!("{name} contains a line break or another control character")),
        None => Ok(()),
    }
}

/// Rejects endpoints that are not HTTP URLs. `object_store` panics on them.
fn check_urls(env: &Environment, names: Variables) -> Result<(), String> {
    for name in names {
        let Some(value) = env.get(name) else { continue };
        let is_http = value.parse::<http::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        if !is_http || Url::parse(value).is_err() {
            return Err(format!("{name}: {value:?} is not a URL such as https://host:port"));
        }
    }
    Ok(())
}
