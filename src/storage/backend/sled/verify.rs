//! Verifies sled's entries against the content checksum and the manifest when the backend opens.

use std::ops::ControlFlow;
use std::thread;
use std::time::Duration;

use super::SledBackend;
use super::cache::{scaled_cache_limit, scan_cache_bytes_max};
use super::legacy::BlobRef;
use super::manifest::ContentChecksum;
use crate::storage::backend::{Error, MAIN_ZERO, REVISIONS_END, REVISIONS_START};

/// Bytes verified between rate-limiting sleeps.
const THROTTLE_BYTES: u64 = 1 << 20;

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
            let mut from = from.to_vec();
            while let Some(next) = self.verify_batch(&from, to, manifest_checksum.entries, &mut summary)? {
                // Opening needs disk space. While the disk is full, let the cache grow.
                if self.check_free_space(0).is_ok() {
                    self.reopen(stored_checksum.as_deref())?;
                }
                from = next;
            }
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

    /// Adds the entries in `from..to` to `summary`. `entries` is the approximate size of the
    /// database. If rate limited, stops at the cache limit and returns the key at which to resume.
    fn verify_batch(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        entries: u64,
        summary: &mut ScanSummary,
    ) -> Result<Option<Vec<u8>>, Error> {
        let read_bytes_max = scaled_cache_limit(scan_cache_bytes_max(), entries);
        let (mut read_bytes, mut unthrottled_bytes, mut next) = (0, 0, None);
        let mut visit = |key: &[u8], value: &[u8]| {
            if self.config.bytes_per_second.is_some() && read_bytes >= read_bytes_max {
                next = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            if key != MAIN_ZERO {
                summary.add(key, value);
            }
            if let Some(blob) = BlobRef::decode(key, value) {
                unthrottled_bytes += u64::from(blob.bytes);
                self.read_blob(&blob)?;
            }
            read_bytes += (key.len() + value.len()) as u64;
            unthrottled_bytes += (key.len() + value.len()) as u64;
            if let Some(rate) = self.config.bytes_per_second.filter(|_| unthrottled_bytes >= THROTTLE_BYTES) {
                thread::sleep(Duration::from_nanos(unthrottled_bytes * 1_000_000_000 / rate));
                unthrottled_bytes = 0;
            }
            Ok(ControlFlow::Continue(()))
        };
        self.with_db("verify", |db| self.scan_raw(db, from, to, &mut visit))?;
        Ok(next)
    }
}
