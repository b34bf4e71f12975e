//! Verifies sled's entries against the content checksum and the manifest when the backend opens.

use std::ops::ControlFlow;

use super::SledBackend;
use super::legacy::BlobRef;
use super::manifest::ContentChecksum;
use crate::storage::backend::{Error, MAIN_ZERO, REVISIONS_END, REVISIONS_START};

/// State accumulated by scanning entries during verification.
#[derive(Default)]
pub(super) struct ScanSummary {
    checksum: ContentChecksum,
    /// The highest key seen.
    max_key: Vec<u8>,
}

impl ScanSummary {
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.checksum.add(key, value);
        if *key > *self.max_key {
            self.max_key.clear();
            self.max_key.extend_from_slice(key);
        }
    }
}

impl SledBackend {
    /// Verifies the entries against the stored checksum, and that checksum against the manifest.
    pub(super) fn verify(&mut self, manifest_checksum: &ContentChecksum) -> Result<(), Error> {
        self.is_unverified = false;
        let scanned = self.revision_summary.take();
        let spans: &[(&[u8], Option<&[u8]>)] = match scanned {
            Some(_) => &[(b"", Some(REVISIONS_START)), (REVISIONS_END, None)],
            None => &[(b"", None)],
        };
        let mut summary = scanned.unwrap_or_default();
        let stored_checksum = self.with_db("verify", |db| self.get_raw(db, &MAIN_ZERO))?;
        for &(from, to) in spans {
            self.scan_raw(from, to, |_, key, value| {
                if key != MAIN_ZERO {
                    summary.add(key, value);
                }
                if let Some(blob) = BlobRef::decode(key, value) {
                    self.read_blob(&blob)?;
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        let checksum = stored_checksum.as_deref().and_then(ContentChecksum::decode);
        let ScanSummary { checksum: mut computed, max_key } = summary;
        let reject = |reason: String| {
            self.poisoned.set(true);
            Err(self.corrupt(reason))
        };
        let Some(checksum) = checksum else { return reject("the content checksum is missing".to_owned()) };
        computed.batches = checksum.batches;
        if computed != checksum {
            return reject(format!("content checksum mismatch: computed {computed:?}, stored {checksum:?}"));
        }
        if checksum.batches < manifest_checksum.batches
            || (checksum.batches == manifest_checksum.batches && checksum != *manifest_checksum)
        {
            return reject(format!("the backend is at {checksum:?}, but the manifest requires {manifest_checksum:?}"));
        }
        self.checksum = checksum;
        self.manifest_checksum = Some(*manifest_checksum);
        self.max_key = max_key;
        self.blob_cache.take();
        Ok(())
    }
}
