//! Parsers for comma-separated flag values.

use super::url::Url;

/// Splits a list at commas, trims each item and drops empty items.
pub(crate) fn split_list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// Parses a URL list. As in etcd, the result is sorted and deduplicated, so the URLs that a member
/// reports do not depend on their order in the flag.
pub(crate) fn parse_urls(text: &str) -> Result<Vec<Url>, String> {
    let mut urls = Url::parse_list(text)?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}
