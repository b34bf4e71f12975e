//! Receipts: small objects which record that a base backup in an object store was read and found
//! intact. The chain check and expiry consult them, so that no leader downloads it again.
//!
//! ```text
//! name    := timeline "/read-" crc32(name of the base backup) "-" crc32(its size and ETag)
//! content := "key " name of the base backup's key-encryption key | "plain" | "unknown"
//! ```
//!
//! Each CRC has eight hex digits. Restores and earlier releases ignore receipts, and a lost one costs
//! one download. All functions block.

use std::collections::BTreeSet;
use std::io;

use super::EncryptedStore;
use super::store::BackupStore;

/// The content for a base backup that was read with any of the member's keys.
pub(crate) const UNKNOWN_KEY: &str = "unknown";

/// Returns the content for a base backup that has the store's current key.
pub(crate) fn current_key(store: &EncryptedStore) -> String {
    store.key_name().map_or_else(|| "plain".to_owned(), |name| format!("key {name}"))
}

fn stem(base_name: &str) -> String {
    let timeline = base_name.split('/').next().unwrap_or_default();
    format!("{timeline}/read-{:08x}", crc32fast::hash(base_name.as_bytes()))
}

/// Returns the name of the receipt for the present content of a base backup, or `None` if the store
/// keeps no checksums.
pub(crate) fn name(store: &EncryptedStore, base_name: &str) -> io::Result<Option<String>> {
    let fingerprint = store.fingerprint(base_name)?;
    Ok(fingerprint.map(|text| format!("{}-{:08x}", stem(base_name), crc32fast::hash(text.as_bytes()))))
}

/// Stores a receipt, best effort.
pub(crate) fn write(store: &EncryptedStore, name: &str, key: &str) {
    if let Err(error) = store.put(name, key.as_bytes()) {
        tracing::info!(%error, "backup: failed to store a receipt; the base backup may be downloaded again");
    }
}

/// Returns the receipts among `names` whose base backups are not among them.
pub(crate) fn orphans<'a>(names: &[&'a str]) -> Vec<&'a str> {
    let stems: BTreeSet<_> = names.iter().filter(|name| name.contains("/base-")).map(|name| stem(name)).collect();
    let is_crc = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_orphan = |name: &&str| {
        let Some((stem, content_crc)) = name.rsplit_once('-') else { return false };
        let is_receipt = is_crc(content_crc) && stem.split_once("/read-").is_some_and(|(_, crc)| is_crc(crc));
        is_receipt && !stems.contains(stem)
    };
    names.iter().copied().filter(is_orphan).collect()
}
