//! [`Backend`] implementation on sled 1.0 alpha, opened through `backend::open`.
//!
//! sled is an unmaintained alpha, so this module verifies its content and works around these
//! behaviours, found by reading its source:
//!
//! | sled behaviour | Workaround |
//! |---|---|
//! | The flusher thread aborts the process on error | No flusher; only [`Backend::flush`] flushes |
//! | After a failed flush, a flush or drop hangs | After any error the handle is leaked |
//! | Dropping an iterator flushes and hides errors | Scans flush first |
//! | `durability_cookie` and new directories are not synced | `sync_tree` on create and open |
//! | A corrupt metadata log silently rolls it back | `ContentChecksum`, verified on open |
//! | Corrupt pages cause panics or endless loops | Open and verify on a thread, with a timeout |
//! | Open can hang on its own failed flush | `hang_detector` notices within seconds |
//! | An abandoned thread still deletes files by path | A replacement uses a new generation's path |
//! | A metadata snapshot without a log is deleted | An empty log is created first |
//! | A failed instance keeps its file lock | `advance_generation` relinks the files |
//! | A full disk is a permanent failure | `check_free_space` before calling sled |
//! | Accessed data stays in memory despite the cache limit | `cache` reopens sled, also during a scan |
//! | A bounded range also reads the leaves past its end | Ranges have no upper bound |
//! | A 128-entry leaf is rewritten in full | Values of about 4 KB; a separate leaf for meta keys |
//!
//! ```text
//! <dir>/MANIFEST               checksum of the last flush, see `manifest`
//! <dir>/APPLIED                written by earlier releases, see `offline`
//! <dir>/UNFINISHED             present and locked during creation; without a MANIFEST next to
//!                              it, the backend never held data
//! <dir>/sled-<generation>/...  sled's files, in the format of version 1.0.0-alpha.124
//!
//! entry    := key -> 00 value                                           other tags: see `legacy`
//! checksum := MAIN_ZERO -> ContentChecksum of all other entries, updated in every batch
//! filler   := RESERVED 'f' number:u8 -> empty                           see SledBackend::create
//! ```
//!
//! If the manifest names a data key, each value is encrypted with it. The entry's key, which is a
//! revision, is the associated data.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::mem;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self::cache::scan_cache_bytes_max;
use self::legacy::BlobCache;
use self::manifest::{ContentChecksum, Manifest};
use self::quarantine::discard_quarantined;
use self::sync::{dir_size_bytes, io_error};
use self::verify::ScanSummary;
use self::write::ENTRY_OVERHEAD_BYTES;
use super::{Backend, Error, MAIN_ZERO, REVISIONS_END, REVISIONS_START, Visitor, WriteBatch, assert_key, is_reserved};
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{Disk, RealDisk};

mod cache;
mod entry;
mod hang_detector;
mod legacy;
mod manifest;
mod offline;
mod open;
mod quarantine;
mod sync;
#[cfg(test)]
mod tests;
mod verify;
mod write;

/// Entries per sled leaf. Cannot be changed for an existing database.
const FANOUT: usize = 128;
const SLED_DIR: &str = "sled";
/// Disk space that sled may need beyond the data, because it rewrites entire leaves and its
/// metadata.
const FREE_BYTES_MIN: u64 = 4 << 20;

type Db = sled::Db<FANOUT>;

/// Location and resource limits of a [`SledBackend`].
#[derive(Clone, Debug)]
pub struct SledConfig {
    /// The directory, owned exclusively by this backend.
    pub dir: PathBuf,
    /// sled's nominal cache size. sled exceeds it; see [`SledBackend::reopen_if_over`].
    pub cache_bytes: usize,
    /// The backend is quarantined if opening and checking make no read progress for this long. A
    /// large backend on a slow disk therefore does not time out.
    pub open_timeout: Duration,
    /// Provides the data keys. `None` if values are unencrypted.
    pub cipher: Option<Cipher>,
}

impl SledConfig {
    fn key_id(&self) -> u64 {
        self.cipher.as_ref().map_or(0, Cipher::current_id)
    }
}

/// Describes a quarantined backend. The owner must rebuild the content from the data files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// The reason for the quarantine.
    pub reason: String,
    /// The new path of the directory.
    pub path: PathBuf,
}

/// A [`Backend`] stored in sled, with a content checksum.
pub struct SledBackend {
    config: SledConfig,
    /// Starts at 1 and increases with each replacement. Part of the path of sled's files.
    generation: u32,
    /// The data key that encrypts values. Fixed for the lifetime of the database.
    key: Option<Arc<DataKey>>,
    /// `None` only while reopening.
    db: RefCell<Option<Db>>,
    /// Until verification ends, this is the checksum in the manifest.
    checksum: ContentChecksum,
    /// The highest key ever written. Writes above it skip the lookup of the old value.
    max_key: Vec<u8>,
    /// Used only for the backends of earlier releases.
    blob_cache: BlobCache,
    /// True if sled holds unflushed batches.
    dirty: Cell<bool>,
    /// The checksum recorded in the manifest.
    manifest_checksum: Option<ContentChecksum>,
    /// Set when a call fails. sled is never called afterwards.
    poisoned: Cell<bool>,
    /// Bytes written and read since sled was opened, all of which sled keeps in memory.
    cached_bytes: Cell<u64>,
    /// Bytes written since the last flush.
    unflushed_bytes: Cell<u64>,
    /// Approximate leaf number of the last point read.
    last_leaf: Cell<u64>,
    /// Number of times sled was reopened to release memory.
    reopen_count: Cell<u64>,
    /// True until verification starts. Before that, a full scan of the revisions saves its result
    /// in `revision_summary` so that they are read only once.
    is_unverified: bool,
    revision_summary: Cell<Option<ScanSummary>>,
}

impl SledBackend {
    fn sled_dir(&self) -> PathBuf {
        sled_dir(&self.config.dir, self.generation)
    }

    /// Checks that the disk has space for the unflushed data plus `extra_bytes`. Otherwise sled
    /// must not be called, because it would fail permanently.
    fn check_free_space(&self, extra_bytes: u64) -> Result<(), Error> {
        if self.poisoned.get() {
            return Err(Error::Failed);
        }
        check_free_space(&self.config.dir, self.unflushed_bytes.get() + extra_bytes)
    }

    /// Calls into sled. A panic, or any error other than a visitor's, poisons the backend.
    fn with_db<T>(&self, operation: &'static str, run: impl FnOnce(&Db) -> Result<T, Error>) -> Result<T, Error> {
        let db = self.db.borrow();
        let Some(db) = db.as_ref().filter(|_| !self.poisoned.get()) else {
            return Err(Error::Failed);
        };
        catch_panic(operation, || run(db)).inspect_err(|error| self.poisoned.set(!matches!(error, Error::Visitor(_))))
    }

    fn corrupt(&self, reason: String) -> Error {
        Error::Corrupt { path: self.config.dir.clone(), reason }
    }

    fn get_raw(&self, db: &Db, key: &[u8]) -> Result<Option<sled::InlineArray>, Error> {
        let entry = db.get(key).map_err(io_error("read", &self.config.dir))?;
        // sled loads the entry's entire leaf, which holds neighbouring revisions and is typically
        // half full.
        let leaf = key.first_chunk::<8>().map_or(0, |main| u64::from_be_bytes(*main) / (FANOUT / 2) as u64);
        let entries = if self.last_leaf.replace(leaf) == leaf { 1 } else { FANOUT / 2 };
        self.charge_cache(entry.as_ref().map_or(0, |entry| (entry.len() * entries) as u64));
        Ok(entry)
    }

    /// Visits the raw sled entries from `from` up to, but excluding, the optional bound `to`.
    /// sled must have been flushed, because it is reopened whenever it has cached too much.
    fn scan_raw(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&Db, &[u8], &[u8]) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let mut from = from.to_vec();
        let mut visited = 0;
        loop {
            let cached_bytes_max = self.cached_bytes.get() + scan_cache_bytes_max(self.checksum.entries, visited);
            let next = self.with_db("scan", |db| {
                for entry in db.range(&from[..]..) {
                    let (key, value) = entry.map_err(io_error("read", &self.config.dir))?;
                    if to.is_some_and(|to| *key >= *to) {
                        break;
                    }
                    if self.cached_bytes.get() >= cached_bytes_max {
                        return Ok(Some(key.to_vec()));
                    }
                    self.charge_cache((key.len() + value.len()) as u64 + ENTRY_OVERHEAD_BYTES);
                    visited += 1;
                    if visit(db, &key, &value)?.is_break() {
                        break;
                    }
                }
                Ok(None)
            })?;
            self.with_db("scan", |db| db.check_error().map_err(io_error("scan", &self.config.dir)))?;
            let Some(next) = next else { return Ok(()) };
            self.check_free_space(0)?;
            self.reopen(self.with_db("read", |db| self.get_raw(db, &MAIN_ZERO))?.as_deref())?;
            from = next;
        }
    }
}

impl Backend for SledBackend {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if is_reserved(key) {
            return Ok(None);
        }
        self.with_db("read", |db| {
            let Some(entry) = self.get_raw(db, key)? else { return Ok(None) };
            Ok(Some(self.read_value(db, key, &entry)?.into_owned()))
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<(), Error> {
        // sled flushes when an iterator is dropped and swallows any error, so flush first.
        self.flush_sled()?;
        let is_full_scan = (from, to) == (REVISIONS_START, REVISIONS_END);
        let mut summary = (self.is_unverified && is_full_scan).then(ScanSummary::default);
        self.scan_raw(from, Some(to), |db, key, entry| {
            if is_reserved(key) {
                return Ok(ControlFlow::Continue(()));
            }
            if let Some(summary) = &mut summary {
                summary.add(key, entry);
            }
            let flow = visit(key, &self.read_value(db, key, entry)?)?;
            if flow.is_break() {
                summary = None;
            }
            Ok(flow)
        })?;
        if summary.is_some() {
            self.revision_summary.set(summary);
        }
        Ok(())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), Error> {
        let _operation = crate::base::pending_io::begin();
        self.check_free_space(batch.bytes() as u64)?;
        let changes = batch.changes();
        changes.iter().for_each(|(key, _)| assert_key(key));
        let plan = self.with_db("write", |db| self.plan(db, &changes))?;
        self.apply(plan)
    }

    fn flush(&mut self) -> Result<(), Error> {
        let _operation = crate::base::pending_io::begin();
        self.flush_sled()?;
        if self.manifest_checksum == Some(self.checksum) {
            return Ok(());
        }
        let manifest = Manifest { generation: self.generation, checksum: self.checksum, key_id: self.key_id() };
        let written = manifest::write(&self.config.dir, &manifest);
        // After a failed fsync, no earlier write can be assumed durable.
        written.inspect_err(|_| self.poisoned.set(true))?;
        self.manifest_checksum = Some(self.checksum);
        Ok(())
    }

    fn key_id(&self) -> u64 {
        self.key.as_ref().map_or(0, |key| key.id())
    }

    fn has_outdated_key(&self) -> bool {
        self.key_id() != self.config.key_id()
    }

    fn cached_bytes(&self) -> u64 {
        self.cached_bytes.get()
    }

    fn trim_cache(&mut self, cached_bytes_max: u64) -> Result<(), Error> {
        self.reopen_if_over(cached_bytes_max).map(drop)
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        dir_size_bytes(&self.config.dir)
    }
}

impl Drop for SledBackend {
    fn drop(&mut self) {
        let Some(db) = self.db.take() else { return };
        if self.poisoned.get() || (self.dirty.get() && self.check_free_space(0).is_err()) {
            // Dropping the handle would flush, which hangs after a failure.
            mem::forget(db);
        } else if let Err(error) = catch_panic("close", || {
            drop(db);
            Ok(())
        }) {
            tracing::warn!(dir = %self.config.dir.display(), %error, "failed to close the backend");
        }
    }
}

fn sled_dir(dir: &Path, generation: u32) -> PathBuf {
    dir.join(format!("{SLED_DIR}-{generation}"))
}

/// Checks that the file system of `dir` has space to write `bytes`. Deletes quarantined directories
/// if space is short.
fn check_free_space(dir: &Path, bytes: u64) -> Result<(), Error> {
    let needed = FREE_BYTES_MIN + 2 * bytes;
    let free = || -> Result<u64, Error> {
        let space = RealDisk.space(dir).map_err(io_error("read the free space of", dir))?;
        Ok(space.map_or(u64::MAX, |space| space.free_bytes))
    };
    if free()? >= needed || (discard_quarantined(dir) && free()? >= needed) {
        return Ok(());
    }
    Err(Error::NoRoom { path: dir.to_owned(), free: free()?, needed })
}

/// Converts a panic into an error, because sled panics on unexpected data.
fn catch_panic<T>(operation: &'static str, run: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    let panicked = |payload: Box<dyn Any + Send>| {
        let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_default();
        Error::Panicked { what: operation, message }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| Err(panicked(payload)))
}
