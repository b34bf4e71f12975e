//! Lists the backups in a bucket that may also hold foreign objects.

use std::collections::{BTreeMap, BTreeSet};

use http_body_util::{BodyExt, Limited};
use object_store::ListResult;
use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use quick_xml::events::Event;

use super::error::permanent;
use crate::backup::catalog::parse_timeline;
use crate::backup::store::ObjectInfo;

/// Pages of one directory. A page usually has 1,000 entries.
const PAGES_MAX: usize = 100_000;
const PAGE_BYTES_MAX: usize = 64 << 20;

/// Returns the objects of all timelines below `prefix`, sorted by name. Other directories are not
/// entered.
///
/// # Errors
/// If a page cannot be read.
pub(crate) async fn list(store: &dyn PaginatedListStore, prefix: &Path) -> object_store::Result<Vec<ObjectInfo>> {
    let root = if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") };
    let mut timelines = BTreeSet::new();
    for_each_page(store, &root, |page| {
        // A server that ignores the delimiter returns objects instead of prefixes.
        let paths = page.common_prefixes.iter().chain(page.objects.iter().map(|object| &object.location));
        let names = paths.filter_map(|path| path.as_ref().strip_prefix(&root)?.split('/').next());
        timelines.extend(names.filter(|name| parse_timeline(name).is_some()).map(str::to_owned));
    })
    .await?;
    let mut sizes = BTreeMap::new();
    for timeline in timelines {
        for_each_page(store, &format!("{root}{timeline}/"), |page| {
            for object in page.objects {
                let name = object.location.as_ref().strip_prefix(&root).filter(|name| name.matches('/').count() == 1);
                sizes.extend(name.map(|name| (name.to_owned(), object.size)));
            }
        })
        .await?;
    }
    Ok(sizes.into_iter().map(|(name, bytes)| ObjectInfo { name, bytes }).collect())
}

async fn for_each_page(
    store: &dyn PaginatedListStore,
    directory: &str,
    mut visit: impl FnMut(ListResult),
) -> object_store::Result<()> {
    let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
    options.extensions.insert(IsListing);
    for _ in 0..PAGES_MAX {
        let page = store.list_paginated(Some(directory).filter(|name| !name.is_empty()), options.clone()).await?;
        visit(page.result);
        match page.page_token.filter(|token| !token.is_empty()) {
            None => return Ok(()),
            token if token == options.page_token => break,
            token => options.page_token = token,
        }
    }
    let reason = format!("the store repeats a page or returns more than {PAGES_MAX} pages");
    Err(object_store::Error::Generic { store: "listing", source: reason.into() })
}

/// Marks the requests whose responses [`ListingFilter`] rewrites.
#[derive(Clone)]
struct IsListing;

/// HTTP middleware that removes foreign entries from a page before `object_store` parses it.
///
/// `object_store` rejects a whole page, continuation token included, for one legal key such as
/// `a//b` or `./a`. A delimiter does not help, because it also rejects the prefix `./`.
#[derive(Debug)]
pub(crate) struct ListingFilter {
    /// The next layer.
    pub inner: HttpClient,
}

#[tonic::async_trait]
impl HttpService for ListingFilter {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.extensions().get::<IsListing>().is_some();
        let response = self.inner.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = Limited::new(body, PAGE_BYTES_MAX).collect().await.map_err(permanent)?.to_bytes();
        let page = String::from_utf8_lossy(&page);
        // `object_store` would take a proxy's error page for the end of the listing, and a restore
        // would miss the newest state.
        if !is_complete_listing(&page) {
            return Err(HttpError::new_boxed(HttpErrorKind::Interrupted, "the response is not a listing".into()));
        }
        Ok(HttpResponse::from_parts(head, filter(&page)?.into()))
    }
}

/// Returns true if `page` has a complete root element of a listing. Its name varies among S3 servers.
fn is_complete_listing(page: &str) -> bool {
    let is_root = |name: &str| name.starts_with("List") || name == "EnumerationResults";
    let mut reader = quick_xml::Reader::from_str(page);
    loop {
        match reader.read_event() {
            Ok(Event::Start(tag)) => {
                return is_root(tag.local_name().as_ref()) && reader.read_to_end(tag.name()).is_ok();
            }
            Ok(Event::Empty(tag)) => return is_root(tag.local_name().as_ref()),
            Ok(Event::Eof) | Err(_) => return false,
            Ok(_) => {}
        }
    }
}

fn filter(page: &str) -> Result<String, HttpError> {
    // `object_store` would take such a page for the last one, and a restore would miss the newest state.
    if page.contains("<IsTruncated>true<") && !page.contains("<NextContinuationToken>") {
        return Err(permanent("the listing is truncated, but has no continuation token"));
    }
    let mut reader = quick_xml::Reader::from_str(page);
    let mut kept = String::new();
    // Positions do not count a byte order mark, so the reader's remaining input is used.
    loop {
        let rest = &page[page.len() - reader.get_ref().len()..];
        let is_entry = match reader.read_event().map_err(permanent)? {
            Event::Eof => return Ok(kept),
            // The first two are S3's and Google's elements, the others Azure's.
            Event::Start(tag)
                if matches!(tag.local_name().as_ref(), "Contents" | "CommonPrefixes" | "Blob" | "BlobPrefix") =>
            {
                reader.read_to_end(tag.name()).map_err(permanent)?;
                true
            }
            _ => false,
        };
        let text = &rest[..rest.len() - reader.get_ref().len()];
        if !is_entry || is_in_timeline(text) {
            kept.push_str(text);
        }
    }
}

/// True for an entry of a timeline whose name `object_store` parses without changing it.
fn is_in_timeline(entry: &str) -> bool {
    #[derive(serde::Deserialize)]
    struct Entry {
        #[serde(rename = "Key", alias = "Prefix", alias = "Name")]
        name: String,
    }
    let Ok(Entry { name }) = quick_xml::de::from_str(entry) else { return false };
    let is_timeline = name.rsplit('/').nth(1).and_then(parse_timeline).is_some();
    is_timeline && !name.starts_with('/') && Path::parse(&name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_entries_are_removed_from_the_pages_of_every_cloud() {
        let timeline = "0000000000000007-20261219T010733.123Z";
        let own = [format!("a&amp;b/{timeline}/"), format!("{timeline}/log")];
        let foreign =
            ["./", "p//", "é&#x0;", "T/a&#x1B;", "T/..", "T/log/", "/T/log"].map(|name| name.replace('T', timeline));
        for (element, field) in
            [("Contents", "Key"), ("CommonPrefixes", "Prefix"), ("Blob", "Name"), ("BlobPrefix", "Name")]
        {
            let page = |names: &[String]| {
                let entries =
                    names.iter().map(|name| format!(" <{element}><{field}>{name}</{field}><Size>1</Size></{element}>"));
                format!("\u{feff}<?xml?><List>{}<Next>a&amp;b</Next></List>", entries.collect::<String>())
            };
            let filtered = filter(&page(&[&foreign[..], &own, &foreign].concat())).unwrap();
            assert_eq!(filtered.replace(' ', ""), page(&own).replace(' ', ""));
        }
        assert!(filter("<List><Contents><Key>truncated").is_err());
        assert!(filter("<List><IsTruncated>true</IsTruncated></List>").is_err());
    }
}
