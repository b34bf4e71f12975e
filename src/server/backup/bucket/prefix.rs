//! The prefix of a bucket's object names.
//!
//! New timelines use the prefix as typed, so that bucket policies and other tools match it. Releases
//! up to a1a0f98 percent-encoded characters such as `~` and `ü`. Their timelines stay in use there.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use object_store::list::PaginatedListStore;
use object_store::path::{Path, PathPart};
use parking_lot::Mutex;

use super::error::describe;
use super::listing;
use crate::backup::store::ObjectInfo;

/// A prefix in both spellings, which are usually equal.
pub(crate) struct Prefix {
    typed: Path,
    encoded: Path,
    /// The timelines that a listing has shown under `encoded`.
    encoded_timelines: Mutex<BTreeSet<String>>,
    /// True if the bucket's policy allows only `encoded`.
    is_typed_denied: AtomicBool,
}

impl Prefix {
    /// Creates a prefix from the path of a URL.
    pub(crate) fn new(text: &str) -> Self {
        // `.`, `..` and control characters cannot be sent as typed.
        let typed = text.split('/').map(|part| PathPart::parse(part).unwrap_or_else(|_| part.into())).collect();
        Self { typed, encoded: text.into(), encoded_timelines: Mutex::default(), is_typed_denied: false.into() }
    }

    /// Returns the path of an object. The store must have been listed before.
    pub(crate) fn locate(&self, name: &str) -> Path {
        let is_encoded =
            self.is_typed_denied.load(Ordering::Relaxed) || self.encoded_timelines.lock().contains(timeline_of(name));
        let root = if is_encoded { &self.encoded } else { &self.typed };
        name.split('/').fold(root.clone(), |path, part| path.join(part))
    }

    /// Lists the objects under both spellings, sorted by name.
    ///
    /// # Errors
    /// Fails if a listing fails, unless a policy denies that spelling and allows the other.
    pub(crate) async fn list(&self, store: &dyn PaginatedListStore) -> object_store::Result<Vec<ObjectInfo>> {
        let typed = listing::list(store, &self.typed).await;
        if self.typed == self.encoded {
            return typed;
        }
        // The error of a listing does not expose this status.
        let is_denied = |error: &object_store::Error| describe(error).contains("403 Forbidden");
        let is_typed_denied = typed.as_ref().is_err_and(is_denied);
        let mut items = if is_typed_denied { Vec::new() } else { typed? };
        let mut encoded = match listing::list(store, &self.encoded).await {
            Err(error) if is_denied(&error) && !is_typed_denied => Vec::new(),
            encoded => encoded?,
        };
        self.is_typed_denied.store(is_typed_denied, Ordering::Relaxed);
        // A timeline that an operator has copied to the typed prefix continues there.
        let copied: BTreeSet<&str> = items.iter().map(|item| timeline_of(&item.name)).collect();
        encoded.retain(|item| !copied.contains(timeline_of(&item.name)));
        let mut timelines = self.encoded_timelines.lock();
        if timelines.is_empty() && !encoded.is_empty() {
            tracing::warn!(prefix = %self.encoded, "backup: some timelines are stored under a percent-encoded prefix");
        }
        timelines.retain(|timeline| !copied.contains(&**timeline));
        timelines.extend(encoded.iter().map(|item| timeline_of(&item.name).to_owned()));
        items.extend(encoded);
        items.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(items)
    }
}

fn timeline_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(timeline, _)| timeline)
}
