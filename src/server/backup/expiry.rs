//! Deletes the backups that no retained restore point needs. The uploader calls this after each base
//! backup. All functions block.
//!
//! The oldest retained restore points start from the *anchor*: the last base backup before the
//! retention period. Older objects are their only fallback, so the anchor is read before those go,
//! unless it has a [receipt](super::receipt).

use std::collections::BTreeSet;
use std::io;

use kelson_base::config::Backup;
use kelson_store::storage::etcd_snapshot::verify_stream;

use super::EncryptedStore;
use super::catalog::{BaseBackup, Catalog, parse_timeline};
use super::encrypted::is_key_error;
use super::receipt;
use super::store::BackupStore;

/// Anchors that one run reads before it gives up.
const ANCHORS_MAX: usize = 4;
/// Failed deletions after which one run gives up.
const FAILURES_MAX: usize = 100;
/// Age that a timeline must have before earlier ones expire. The source of a test restore may be
/// idle, and shows that it is alive only with its next base backup.
const SUPERSEDING_AGE_MILLIS: u64 = 24 * 3600 * 1000;

/// Removes the expired objects of the cluster that writes `timeline`.
///
/// # Errors
/// Fails if the store is unavailable, or no intact anchor is found.
pub(crate) fn remove_expired(
    store: &EncryptedStore,
    timeline: &str,
    options: &Backup,
    unix_millis: u64,
) -> io::Result<()> {
    let Some((cluster_id, start_millis)) = parse_timeline(timeline) else { return Ok(()) };
    let mut catalog = Catalog::read(store)?;
    let [retention, interval] = [options.retention, options.interval].map(|time| time.as_millis());
    let bases_min = usize::try_from(retention / interval.max(1)).unwrap_or(usize::MAX);
    let now = catalog.retention_now(timeline, unix_millis);
    let since = now.saturating_sub(u64::try_from(retention).unwrap_or(u64::MAX));
    let since = since.min(catalog.nth_newest_base_time(cluster_id, bases_min));
    if now < start_millis + SUPERSEDING_AGE_MILLIS {
        catalog = catalog.restrict_to(timeline);
    }
    let mut has_spare = false;
    for _ in 0..ANCHORS_MAX {
        let expired = catalog.expired_objects(timeline, since);
        let Some(anchor) = catalog.anchor(timeline, since).filter(|_| !expired.is_empty()).cloned() else {
            return Ok(());
        };
        match read_anchor(store, &anchor)? {
            Anchor::Corrupt => {}
            // Otherwise nothing would ever expire if keys are retired within the retention period.
            Anchor::WithoutKey if !has_spare => has_spare = true,
            Anchor::Intact | Anchor::WithoutKey => {
                // An incomplete listing can make a live timeline look abandoned.
                let listing = store.list()?;
                let second = Catalog::from_objects(&listing);
                let confirmed = BTreeSet::from_iter(second.expired_objects(timeline, since));
                let expired: BTreeSet<_> = expired.into_iter().filter(|name| confirmed.contains(name)).collect();
                let cluster = format!("{cluster_id:016x}-");
                let names = listing.iter().map(|item| &*item.name);
                let kept: Vec<_> = names.filter(|name| name.starts_with(&cluster) && !expired.contains(name)).collect();
                let results = expired.into_iter().chain(receipt::orphans(&kept)).map(|name| store.remove(name));
                return results.filter_map(Result::err).take(FAILURES_MAX).last().map_or(Ok(()), Err);
            }
        }
        catalog.timelines.iter_mut().for_each(|timeline| timeline.bases.retain(|base| *base != anchor));
    }
    Err(io::Error::other("the base backups before the retention period are corrupt"))
}

enum Anchor {
    Intact,
    Corrupt,
    /// It cannot be decrypted here, so the base backup before it is kept as well.
    WithoutKey,
}

fn read_anchor(store: &EncryptedStore, base: &BaseBackup) -> io::Result<Anchor> {
    if !store.exists(&base.name)? {
        return Ok(Anchor::Corrupt);
    }
    let receipt = receipt::name(store, &base.name)?;
    if let Some(name) = &receipt
        && store.exists(name)?
    {
        return Ok(Anchor::Intact);
    }
    match store.reader(&base.name).and_then(verify_stream) {
        Ok(()) => {
            if let Some(name) = &receipt {
                receipt::write(store, name, receipt::UNKNOWN_KEY);
            }
            Ok(Anchor::Intact)
        }
        Err(error) if is_key_error(&error) => Ok(Anchor::WithoutKey),
        // A failed request says nothing about the object.
        Err(error) if !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) => Err(error),
        Err(error) => {
            tracing::warn!(name = base.name, %error, "backup: corrupt base backup; keeping the one before it");
            Ok(Anchor::Corrupt)
        }
    }
}
