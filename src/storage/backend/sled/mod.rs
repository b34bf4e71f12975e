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
//! | Accessed data stays in memory despite the cache limit | [`SledBackend::reopen_if_over`] |
//! | A bounded range also reads the leaves past its end | Ranges have no upper bound |
//! | A 128-entry leaf is rewritten in full | Large values are chunked; meta keys get their own leaf |
//!
//! ```text
//! <dir>/MANIFEST               checksum of the last flush, see `manifest`
//! <dir>/APPLIED                hint of the last applied WAL entry
//! <dir>/UNFINISHED             present and locked during creation; without a MANIFEST next to
//!                              it, the backend never held data
//! <dir>/sled-<generation>/...  sled's files, in the format of version 1.0.0-alpha.124
//!
//! entry    := key -> 00 value                                           inline
//!                  | 01 value_bytes:u64le                               chunked
//!                  | 02 file:u32le offset:u32le bytes:u32le crc:u32le   in values/<file> under
//!                                                                       sled's directory
//! chunk    := RESERVED 'c' key number:u32be -> up to CHUNK_BYTES of the value
//! checksum := MAIN_ZERO -> ContentChecksum of all other entries, updated in every batch
//! filler   := RESERVED 'f' number:u8 -> empty                           see SledBackend::create
//! ```
//!
//! If the manifest names a data key, each value is encrypted with it. The entry's key, which is a
//! revision, is the associated data.

use std::any::Any;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::fs;
use std::io::ErrorKind;
use std::mem;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use self::blob_refs::{BLOB_REF_BYTES, BlobTracker, decode_blob_ref};
use self::hang_detector::{HangDetector, POLL_INTERVAL};
use self::manifest::{ContentChecksum, Manifest};
use self::quarantine::{
    advance_generation, discard_outdated, discard_quarantined, is_lock_leaked, quarantine, remove_other_generations,
};
use self::sync::{dir_size_bytes, io_error, sync_dir, sync_tree};
use super::{
    Backend, Error, LazyValue, LazyVisitor, MAIN_ZERO, RESERVED, REVISIONS_END, REVISIONS_START, Visitor, WriteBatch,
    assert_key, is_reserved,
};
use crate::base::mutants::{Mutant, planted};
use crate::base::{memory_budget, mmap};
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{Disk, RealDisk, is_transient};

mod blob_refs;
mod hang_detector;
mod manifest;
mod offline;
mod quarantine;
mod sync;
#[cfg(test)]
mod tests;

/// Entries per sled leaf. Cannot be changed for an existing database.
const FANOUT: usize = 128;
/// Maximum value bytes per entry. Bounds a leaf at 128 times this size.
const CHUNK_BYTES: usize = 16 << 10;
/// The open timeout is extended if the process read at least this much during it. The threshold is
/// above zero because polling `/proc` also counts as reading.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of timeout periods per open. A cap is needed because other threads of a serving
/// member also read.
const OPEN_TIMEOUTS_MAX: u32 = 24;
/// sled's default level, 3, takes twice as long for 10% less output.
const ZSTD_LEVEL: i32 = 1;
const HANG_REASON: &str = "the backend is corrupt: opening it hangs";
const SLED_DIR: &str = "sled";
const UNFINISHED: &str = "UNFINISHED";
/// sled's memory overhead per entry: a leaf slot and two reference counts, with padding.
const ENTRY_OVERHEAD_BYTES: u64 = 48;
/// Bytes verified between rate-limiting sleeps.
const THROTTLE_BYTES: u64 = 1 << 20;
/// Limit on sled's cache during verification or blob garbage collection in a serving member.
const SCAN_CACHE_BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 16 << 20 };
/// Reopening sled takes time proportional to its leaf count. Above this many entries, the cache
/// limit scales with the entry count, which keeps the amortized cost per byte constant.
const SMALL_ENTRIES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 1 << 19 };
/// The scaled cache limit is capped at free memory divided by this value, because small entries
/// occupy several times their size.
const FREE_MEMORY_DIVISOR: u64 = 8;
/// Disk space that sled may need beyond the data, because it rewrites entire leaves and its
/// metadata.
const FREE_BYTES_MIN: u64 = 4 << 20;
const FIRST_GENERATION: u32 = 1;
const TAG_INLINE: u8 = 0;
const TAG_CHUNKED: u8 = 1;
const TAG_BLOB: u8 = 2;
/// Number of attempts to open a locked database. The threads of a closed instance release the lock
/// after a short delay.
const LOCK_ATTEMPTS: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

type Db = sled::Db<FANOUT>;

/// A batch translated into changes to sled entries, by key.
type Plan = BTreeMap<Vec<u8>, Change>;

/// The value of one sled entry before and after a batch.
struct Change {
    old: Option<sled::InlineArray>,
    new: Option<Vec<u8>>,
}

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
    /// Rate limit for verification in a serving member. `None` means unlimited.
    pub bytes_per_second: Option<u64>,
    /// Provides the data keys. `None` if values are unencrypted.
    pub cipher: Option<Cipher>,
}

impl SledConfig {
    fn key_id(&self) -> u64 {
        self.cipher.as_ref().map_or(0, Cipher::current_id)
    }
}

/// Describes a quarantined backend. The owner must rebuild the content from a snapshot and the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// The reason for the quarantine.
    pub reason: String,
    /// The new path of the directory.
    pub path: PathBuf,
}

/// A [`Backend`] stored in sled, with a content checksum and optional blob files.
pub struct SledBackend {
    config: SledConfig,
    /// Starts at 1 and increases with each replacement. Part of the path of sled's files.
    generation: u32,
    /// The data key that encrypts values. Fixed for the lifetime of the database.
    key: Option<Arc<DataKey>>,
    /// `None` only while reopening.
    db: Option<Db>,
    checksum: ContentChecksum,
    /// The highest key ever written. Writes above it skip the lookup of the old value.
    max_key: Vec<u8>,
    /// Tracks the blob files, which hold large values outside sled.
    blobs: BlobTracker,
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
    reopen_count: u64,
    /// True until verification starts. Before that, a full scan of the revisions saves its result
    /// in `revision_summary` so that they are read only once.
    is_unverified: bool,
    revision_summary: Cell<Option<ScanSummary>>,
}

/// State accumulated by scanning entries during verification.
#[derive(Default)]
struct ScanSummary {
    checksum: ContentChecksum,
    /// The highest key seen.
    max_key: Vec<u8>,
    /// The blob references seen.
    blobs: BlobTracker,
}

impl ScanSummary {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.checksum.add(key, value);
        self.blobs.add_ref(key, value);
        if *key > *self.max_key {
            self.max_key.clear();
            self.max_key.extend_from_slice(key);
        }
    }
}

impl SledBackend {
    /// Opens the backend, or creates it if absent, and verifies its entries against the content
    /// checksum and the manifest. Runs on the calling thread, which a corrupt database can block
    /// forever. Servers use [`SledBackend::open_or_quarantine`].
    ///
    /// sled runs the `sync` command twice on open, which waits for all dirty pages on the machine.
    /// If `sync` is not on the `PATH`, sled continues without it, and durability is unaffected. The
    /// kelson binary arranges that in `process::sled_workaround`.
    ///
    /// # Errors
    /// Fails on I/O errors, corruption or a full disk.
    pub fn open(config: SledConfig) -> Result<Self, Error> {
        let is_new = is_absent(&config.dir)?;
        Self::open_with_check(config, is_new, |_| Ok(Ok(()))).map(|opened| opened.expect("the no-op check cannot fail"))
    }

    /// Opens the backend and runs `check` before verification, so that both share one scan of the
    /// revisions. Data read by `check` is valid only if the backend is returned. A failed check is
    /// returned as `Ok(Err(reason))`.
    ///
    /// `is_new` is true if the backend was absent when the open was requested. The caller decides
    /// this so that a thread that runs late, after its backend has been replaced, does not create
    /// another.
    fn open_with_check(
        config: SledConfig,
        is_new: bool,
        check: impl FnOnce(&Self) -> Result<Result<(), String>, Error>,
    ) -> Result<Result<Self, String>, Error> {
        if is_new {
            let backend = Self::create(config, FIRST_GENERATION)?;
            return Ok(check(&backend)?.map(|()| backend));
        }
        let last_flush = manifest::read(&config.dir)?;
        // sled rewrites its metadata on open.
        check_free_space(&config.dir, 0)?;
        remove_other_generations(&config.dir, last_flush.generation);
        repair_metadata(&sled_dir(&config.dir, last_flush.generation))?;
        // This replaces sled's `sync` command. A killed process may have left unsynced files and
        // directory entries, which sled builds on.
        sync_tree(&sled_dir(&config.dir, last_flush.generation))?;
        config.dir.ancestors().take(2).filter(|dir| !dir.as_os_str().is_empty()).try_for_each(sync_dir)?;
        let key = match last_flush.key_id {
            0 => None,
            id => {
                let unknown = || crate::storage::encryption::Error::Unknown(id).to_string();
                let key = config.cipher.as_ref().and_then(|cipher| cipher.key(id));
                Some(key.ok_or_else(|| Error::Corrupt { path: config.dir.clone(), reason: unknown() })?)
            }
        };
        let mut backend = Self::new(config, last_flush.generation, key)?;
        backend.is_unverified = true;
        if let Err(reason) = check(&backend)? {
            return Ok(Err(reason));
        }
        backend.verify(&last_flush.checksum)?;
        sync_tree(&backend.sled_dir())?;
        Ok(Ok(backend))
    }

    /// Opens the backend and runs `check` on a dedicated thread. On failure, panic or timeout,
    /// renames the directory to `<dir>.bad-<n>` and creates an empty backend.
    ///
    /// `check` reports inconsistencies, such as an applied index before the start of the WAL.
    ///
    /// # Errors
    /// Fails on environment errors (missing permission, full disk, lock held by another process),
    /// or if the rename or the creation of the empty backend fails.
    pub fn open_or_quarantine(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String> + Send + 'static,
    ) -> Result<(Self, Option<Quarantine>), Error> {
        // Quarantined directories with an outdated key are not needed and may be unencrypted.
        discard_outdated(&config.dir, config.key_id());
        let reason = match Self::open_on_thread(config.clone(), check)? {
            Ok(backend) => return Ok((backend, None)),
            Err(reason) => reason,
        };
        let (path, generation) = quarantine(&config.dir)?;
        tracing::error!(
            dir = %config.dir.display(), moved_to = %path.display(), %reason,
            "quarantined the checkpoint; rebuilding it from the snapshot file and the WAL"
        );
        discard_outdated(&config.dir, config.key_id());
        Ok((Self::create(config, generation)?, Some(Quarantine { reason, path })))
    }

    /// Like [`SledBackend::open_or_quarantine`], for a directory that no other process has open. A
    /// held lock must then belong to a poisoned instance in this process, so the files move on to a
    /// new generation.
    ///
    /// # Errors
    /// See [`SledBackend::open_or_quarantine`].
    pub fn reopen_or_quarantine(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String> + Send + 'static,
    ) -> Result<(Self, Option<Quarantine>), Error> {
        if !is_absent(&config.dir)? && is_lock_leaked(&config.dir) {
            check_free_space(&config.dir, 0)?;
            if let Err(error) = advance_generation(&config.dir) {
                let (path, generation) = quarantine(&config.dir)?;
                let reason = error.to_string();
                tracing::error!(moved_to = %path.display(), %reason, "quarantined the checkpoint after a failure; rebuilding it");
                return Ok((Self::create(config, generation)?, Some(Quarantine { reason, path })));
            }
        }
        Self::open_or_quarantine(config, check)
    }

    /// Replaces the backend with an empty one if its encryption differs from the configuration.
    /// Deletes the old backend and any outdated quarantined directories. Returns `None` if there is
    /// nothing to replace. The backend must not be open.
    ///
    /// # Errors
    /// See [`SledBackend::open_or_quarantine`].
    pub fn replace_outdated(config: &SledConfig) -> Result<Option<Self>, Error> {
        let key = config.key_id();
        if is_absent(&config.dir)? || manifest::read(&config.dir).is_ok_and(|manifest| manifest.key_id == key) {
            return Ok(None);
        }
        check_free_space(&config.dir, 0)?;
        let (_, generation) = quarantine(&config.dir)?;
        discard_outdated(&config.dir, key);
        Self::create(config.clone(), generation).map(Some)
    }

    /// Opens and checks the backend like [`SledBackend::open_or_quarantine`], then closes it.
    /// Corruption is reported as `Ok(Err(reason))`, and nothing is quarantined.
    ///
    /// # Errors
    /// Returns only environment errors.
    pub fn examine(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String> + Send + 'static,
    ) -> Result<Result<(), String>, Error> {
        Ok(Self::open_on_thread(config, check)?.map(drop))
    }

    /// Returns the backend, `Ok(Err(reason))` if it is unusable, or `Err` for an environment error.
    fn open_on_thread(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String> + Send + 'static,
    ) -> Result<Result<Self, String>, Error> {
        let (dir, timeout) = (config.dir.clone(), config.open_timeout);
        let is_new = is_absent(&dir)?;
        let ((done, opened), mut detector) = (sync_channel(1), HangDetector::default());
        let register_thread = detector.registration();
        let opener = thread::Builder::new().name("sled-open".to_owned()).spawn(move || {
            register_thread();
            let result = Self::open_with_check(config, is_new, |backend| catch_panic("check", || Ok(check(backend))));
            // After a timeout the receiver is gone, and the backend is dropped here.
            drop(done.send(result));
        });
        opener.map_err(io_error("start a thread for", &dir))?;
        let mut bytes_read = process_bytes_read();
        let mut wait = || {
            let mut remaining = timeout;
            loop {
                let outcome = opened.recv_timeout(remaining.min(POLL_INTERVAL));
                remaining = remaining.saturating_sub(POLL_INTERVAL);
                match outcome {
                    Err(RecvTimeoutError::Timeout) if detector.poll_hung() => {
                        return Ok(Ok(Err(HANG_REASON.to_owned())));
                    }
                    Err(RecvTimeoutError::Timeout) if !remaining.is_zero() => {}
                    outcome => return outcome,
                }
            }
        };
        let mut outcome = wait();
        for _ in 1..OPEN_TIMEOUTS_MAX {
            let before = mem::replace(&mut bytes_read, process_bytes_read());
            if !matches!(outcome, Err(RecvTimeoutError::Timeout)) || bytes_read < before + PROGRESS_BYTES_MIN {
                break;
            }
            tracing::info!(dir = %dir.display(), "the checkpoint is still being read");
            outcome = wait();
        }
        match outcome {
            Ok(Ok(verdict)) => Ok(verdict),
            Ok(Err(error)) if is_environment_error(&error) => Err(error),
            Ok(Err(error)) => Ok(Err(error.to_string())),
            Err(RecvTimeoutError::Timeout) => {
                Ok(Err(Error::Deadline { path: dir, seconds: timeout.as_secs() }.to_string()))
            }
            Err(RecvTimeoutError::Disconnected) => Ok(Err("the opening thread panicked".to_owned())),
        }
    }

    /// Durably creates an empty backend.
    ///
    /// Filler entries force sled to split its first leaf, with the checksum and all meta keys on
    /// the left. Each flush then rewrites that small leaf and the rightmost leaf, but not the
    /// oldest revisions.
    fn create(config: SledConfig, generation: u32) -> Result<Self, Error> {
        let sled_dir = sled_dir(&config.dir, generation);
        let existing_ancestor = sled_dir.ancestors().find(|dir| dir.is_dir()).map(Path::to_owned);
        fs::create_dir_all(&config.dir).map_err(io_error("create", &config.dir))?;
        check_free_space(&config.dir, 0)?;
        let unfinished = config.dir.join(UNFINISHED);
        let creation_lock = fs::File::create(&unfinished).map_err(io_error("create", &unfinished))?;
        creation_lock.lock().map_err(io_error("lock", &unfinished))?;
        fs::create_dir_all(&sled_dir).map_err(io_error("create", &sled_dir))?;
        let key = config.cipher.as_ref().and_then(Cipher::current);
        let mut backend = Self::new(config, generation, key)?;
        sync_tree(&sled_dir)?;
        let filler = |number: usize| [&RESERVED[..], b"f", &[number as u8]].concat();
        let put = |number| (filler(number), Change { old: None, new: Some(Vec::new()) });
        let remove = |number| (filler(number), Change { old: Some(sled::InlineArray::default()), new: None });
        backend.apply((0..FANOUT).map(put).collect())?;
        backend.apply((1..FANOUT).map(remove).collect())?;
        backend.flush()?;
        fs::remove_file(&unfinished).map_err(io_error("remove", &unfinished))?;
        drop(creation_lock);
        // The flush synced the directory's content. Also sync its entry in the parent, and any
        // newly created ancestors.
        for dir in backend.config.dir.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty()) {
            sync_dir(dir)?;
            if Some(dir) == existing_ancestor.as_deref() {
                break;
            }
        }
        Ok(backend)
    }

    fn new(config: SledConfig, generation: u32, key: Option<Arc<DataKey>>) -> Result<Self, Error> {
        let db = catch_panic("open", || open_db(&sled_dir(&config.dir, generation), config.cache_bytes))?;
        Ok(Self {
            config,
            generation,
            key,
            db: Some(db),
            checksum: ContentChecksum::default(),
            max_key: Vec::new(),
            blobs: BlobTracker::default(),
            dirty: Cell::new(false),
            manifest_checksum: None,
            poisoned: Cell::new(false),
            cached_bytes: Cell::new(0),
            last_leaf: Cell::new(0),
            reopen_count: 0,
            unflushed_bytes: Cell::new(0),
            is_unverified: false,
            revision_summary: Cell::new(None),
        })
    }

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

    /// Reopens sled if it has cached more than `bytes`, because sled releases memory only on close.
    /// The limit is scaled up for large databases. Returns true if sled was reopened.
    ///
    /// Takes hundreds of milliseconds, so it must not run on the request path.
    ///
    /// # Errors
    /// After an error, open the backend again with [`SledBackend::open_or_quarantine`].
    pub fn reopen_if_over(&mut self, bytes: u64) -> Result<bool, Error> {
        // Opening needs disk space. While the disk is full, let the cache grow.
        let cached = self.cached_bytes.get();
        if cached <= bytes
            || cached <= scaled_cache_limit(bytes, self.checksum.entries)
            || self.check_free_space(0).is_err()
        {
            return Ok(false);
        }
        // Flush explicitly, because the flush on drop cannot report errors.
        self.flush()?;
        self.reopen(Some(&self.checksum.encode()))?;
        Ok(true)
    }

    /// Closes and reopens sled, which must have been flushed, and checks that it still holds
    /// `checksum`.
    fn reopen(&mut self, checksum: Option<&[u8]>) -> Result<(), Error> {
        let db = self.db.take();
        let reopened = catch_panic("reopen", || {
            drop(db);
            open_db(&self.sled_dir(), self.config.cache_bytes)
        });
        let db = reopened.inspect_err(|_| self.poisoned.set(true))?;
        let actual = catch_panic("read", || self.get_raw(&db, &MAIN_ZERO)).inspect_err(|_| self.poisoned.set(true))?;
        if actual.as_deref() != checksum {
            self.poisoned.set(true);
            mem::forget(db);
            return Err(self.corrupt("the content checksum changed while the backend was reopened".to_owned()));
        }
        self.db = Some(db);
        self.reopen_count += 1;
        tracing::debug!(
            times = self.reopen_count,
            held_bytes = self.cached_bytes.get(),
            "reopened the backend to release memory"
        );
        self.cached_bytes.set(0);
        Ok(())
    }

    /// Calls into sled. A panic, or any error other than a visitor's, poisons the backend.
    fn with_db<T>(&self, operation: &'static str, run: impl FnOnce(&Db) -> Result<T, Error>) -> Result<T, Error> {
        let Some(db) = self.db.as_ref().filter(|_| !self.poisoned.get()) else {
            return Err(Error::Failed);
        };
        catch_panic(operation, || run(db)).inspect_err(|error| self.poisoned.set(!matches!(error, Error::Visitor(_))))
    }

    /// Verifies the entries against the stored checksum, and that checksum against the manifest.
    fn verify(&mut self, manifest_checksum: &ContentChecksum) -> Result<(), Error> {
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
        let ScanSummary { checksum: mut computed, max_key, blobs } = summary;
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
        self.blobs = blobs;
        self.blobs.remove_unused(&self.sled_dir(), true);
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
            if let Some(blob) = decode_blob_ref(key, value) {
                unthrottled_bytes += u64::from(blob.bytes);
                self.blobs.read(|| self.sled_dir(), &blob)?;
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

    fn corrupt(&self, reason: String) -> Error {
        Error::Corrupt { path: self.config.dir.clone(), reason }
    }

    fn get_raw(&self, db: &Db, key: &[u8]) -> Result<Option<sled::InlineArray>, Error> {
        let entry = db.get(key).map_err(io_error("read", &self.config.dir))?;
        // sled loads the entry's entire leaf, which holds neighbouring revisions and is typically
        // half full.
        let leaf = key.first_chunk::<8>().map_or(0, |main| u64::from_be_bytes(*main) / (FANOUT / 2) as u64);
        if self.last_leaf.replace(leaf) != leaf {
            self.charge_cache(entry.as_ref().map_or(0, |entry| (entry.len() * FANOUT / 2) as u64));
        }
        Ok(entry)
    }

    fn charge_cache(&self, bytes: u64) {
        self.cached_bytes.set(self.cached_bytes.get() + bytes);
    }

    /// Visits the raw sled entries from `from` up to, but excluding, the optional bound `to`.
    fn scan_raw(&self, db: &Db, from: &[u8], to: Option<&[u8]>, visit: &mut Visitor<'_>) -> Result<(), Error> {
        for entry in db.range(from..) {
            let (key, value) = entry.map_err(io_error("read", &self.config.dir))?;
            if to.is_some_and(|to| *key >= *to) {
                break;
            }
            self.charge_cache((key.len() + value.len()) as u64);
            if let ControlFlow::Break(()) = visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }

    fn encrypt<'a>(&self, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
        self.key.as_ref().map_or(value.into(), |data_key| data_key.encrypt(key, value).into())
    }

    fn decrypt<'a>(&self, key: &[u8], value: Cow<'a, [u8]>) -> Result<Cow<'a, [u8]>, Error> {
        let Some(data_key) = &self.key else { return Ok(value) };
        let decrypted = data_key.decrypt(key, &value).map(Cow::from);
        decrypted.ok_or_else(|| self.corrupt("a value failed to decrypt".to_owned()))
    }

    /// Resolves an entry to its value, reading chunks or a blob file as needed.
    fn read_value<'a>(&self, db: &Db, key: &[u8], entry: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        if let Some(blob) = decode_blob_ref(key, entry) {
            return self.blobs.read(|| self.sled_dir(), &blob).map(Cow::Owned);
        }
        let chunks = chunk_count(entry).map_err(|reason| self.corrupt(reason))?;
        if chunks == 0 {
            return Ok(entry[1..].into());
        }
        let mut value = Vec::new();
        for number in 0..chunks {
            let chunk = self.get_raw(db, &chunk_key(key, number))?;
            let missing = || self.corrupt(format!("chunk {number} of a value is missing"));
            value.extend_from_slice(&chunk.ok_or_else(missing)?);
        }
        Ok(value.into())
    }

    /// Adds a change to `plan`, along with the entry's current value.
    fn plan_change(&self, db: &Db, plan: &mut Plan, key: Vec<u8>, new: Option<Vec<u8>>) -> Result<(), Error> {
        match plan.entry(key) {
            MapEntry::Occupied(mut planned) => planned.get_mut().new = new,
            MapEntry::Vacant(unplanned) => {
                let old = if *unplanned.key() > self.max_key { None } else { self.get_raw(db, unplanned.key())? };
                unplanned.insert(Change { old, new });
            }
        }
        Ok(())
    }

    /// Plans the replacement of an entry and the removal of its old chunks.
    fn plan_replace(&self, db: &Db, plan: &mut Plan, key: &[u8], new: Option<Vec<u8>>) -> Result<(), Error> {
        self.plan_change(db, plan, key.to_vec(), new)?;
        let old = plan.get(key).and_then(|change| change.old.as_deref());
        let old_chunks = old.map_or(Ok(0), chunk_count).map_err(|reason| self.corrupt(reason))?;
        (0..old_chunks).try_for_each(|number| self.plan_change(db, plan, chunk_key(key, number), None))
    }

    /// Atomically writes `plan` and the updated checksum.
    fn apply(&mut self, plan: Plan) -> Result<(), Error> {
        let mut checksum = self.checksum;
        let mut bytes = 0;
        let mut batch = sled::Batch::default();
        for (key, change) in &plan {
            if let Some(old) = &change.old {
                checksum.remove(key, old);
                self.blobs.remove_ref(key, old);
            }
            match &change.new {
                Some(new) => {
                    checksum.add(key, new);
                    self.blobs.add_ref(key, new);
                    bytes += (key.len() + new.len()) as u64;
                    batch.insert(&key[..], &new[..]);
                }
                None if change.old.is_some() => batch.remove(&key[..]),
                None => {}
            }
        }
        checksum.batches += 1;
        batch.insert(&MAIN_ZERO[..], &checksum.encode()[..]);
        self.dirty.set(true);
        self.with_db("write", |db| db.apply_batch(batch).map_err(io_error("write", &self.config.dir)))?;
        self.checksum = checksum;
        self.charge_cache(bytes + ENTRY_OVERHEAD_BYTES * plan.len() as u64);
        self.unflushed_bytes.set(self.unflushed_bytes.get() + bytes);
        let last_put = plan.into_iter().rev().find(|(_, change)| change.new.is_some());
        if let Some((key, _)) = last_put.filter(|(key, _)| *key > self.max_key) {
            self.max_key = key;
        }
        Ok(())
    }

    /// Flushes pending batches without updating the manifest.
    fn flush_sled(&self) -> Result<(), Error> {
        if self.dirty.get() {
            self.check_free_space(0)?;
        }
        self.with_db("flush", |db| match self.dirty.get() {
            true => db.flush().map(drop).map_err(io_error("flush", &self.config.dir)),
            false => Ok(()),
        })?;
        self.dirty.set(false);
        self.unflushed_bytes.set(0);
        Ok(())
    }
}

impl Backend for SledBackend {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if is_reserved(key) {
            return Ok(None);
        }
        self.with_db("read", |db| {
            let Some(entry) = self.get_raw(db, key)? else { return Ok(None) };
            let value = self.decrypt(key, self.read_value(db, key, &entry)?)?;
            Ok(Some(value.into_owned()))
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<(), Error> {
        self.scan_lazy(from, to, &mut |key, lazy| match lazy {
            LazyValue::Inline(value) => visit(key, value),
            LazyValue::Blob(blob) => visit(key, &self.blobs.read(|| self.sled_dir(), &blob)?),
        })
    }

    fn scan_lazy(&self, from: &[u8], to: &[u8], visit: &mut LazyVisitor<'_>) -> Result<(), Error> {
        // sled flushes when an iterator is dropped and swallows any error, so flush first.
        self.flush_sled()?;
        let is_full_scan = (from, to) == (REVISIONS_START, REVISIONS_END);
        let mut summary = (self.is_unverified && is_full_scan).then(ScanSummary::default);
        self.with_db("scan", |db| {
            self.scan_raw(db, from, Some(to), &mut |key, entry| {
                if is_reserved(key) {
                    return Ok(ControlFlow::Continue(()));
                }
                if let Some(summary) = &mut summary {
                    summary.add(key, entry);
                }
                let flow = match decode_blob_ref(key, entry) {
                    Some(blob) => visit(key, LazyValue::Blob(blob))?,
                    None => visit(key, LazyValue::Inline(&self.decrypt(key, self.read_value(db, key, entry)?)?))?,
                };
                if flow.is_break() {
                    summary = None;
                }
                Ok(flow)
            })?;
            db.check_error().map_err(io_error("scan", &self.config.dir))
        })?;
        if summary.is_some() {
            self.revision_summary.set(summary);
        }
        Ok(())
    }

    fn blob_path(&self, number: u32) -> Option<PathBuf> {
        Some(blob_refs::path(&self.sled_dir(), number))
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), Error> {
        self.check_free_space(batch.bytes() as u64)?;
        let changes = batch.changes();
        changes.iter().for_each(|(key, _)| assert_key(key));
        self.blobs.sync(&self.sled_dir()).inspect_err(|_| self.poisoned.set(true))?;
        let plan = self.with_db("write", |db| {
            let mut plan = Plan::new();
            for (key, blob) in batch.blobs() {
                self.plan_replace(db, &mut plan, key, Some(blob_refs::encode_blob_ref(blob)))?;
            }
            for (key, value) in changes {
                let value = value.map(|value| self.encrypt(key, value));
                let value = value.as_deref();
                self.plan_replace(db, &mut plan, key, value.map(encode_entry))?;
                for (chunk, number) in value.into_iter().flat_map(split_chunks).zip(0..) {
                    self.plan_change(db, &mut plan, chunk_key(key, number), Some(chunk.to_vec()))?;
                }
            }
            Ok(plan)
        })?;
        self.apply(plan)
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.flush_sled()?;
        if self.manifest_checksum == Some(self.checksum) {
            return Ok(());
        }
        let manifest = Manifest { generation: self.generation, checksum: self.checksum, key_id: self.key_id() };
        let written = manifest::write(&self.config.dir, &manifest);
        // After a failed fsync, no earlier write can be assumed durable.
        written.inspect_err(|_| self.poisoned.set(true))?;
        self.manifest_checksum = Some(self.checksum);
        self.blobs.remove_unused(&self.sled_dir(), false);
        Ok(())
    }

    fn set_applied_hint(&mut self, index: u64) {
        if let Err(error) = offline::write_applied(&self.config.dir, index) {
            tracing::warn!(%error, dir = %self.config.dir.display(), "cannot record the checkpoint's applied index");
        }
    }

    fn allocate_blob_file(&mut self, bytes: usize) -> Result<Option<(u32, PathBuf)>, Error> {
        // Blob files are read through mmap, so they cannot be encrypted.
        if self.key.is_some() {
            return Ok(None);
        }
        self.check_free_space(bytes as u64)?;
        self.blobs.allocate(&self.sled_dir()).map(Some)
    }

    /// Moves the live values of mostly dead blob files into sled.
    fn collect_blob_garbage(&mut self) -> Result<(), Error> {
        while let Some((file, first, mut end)) = self.blobs.next_gc_candidate(&self.sled_dir())? {
            end.push(0);
            // Flush before iterating, as in `scan_lazy`.
            self.flush_sled()?;
            let mut batch = WriteBatch::default();
            self.with_db("blob garbage collection", |db| {
                self.scan_raw(db, &first, Some(&end), &mut |key, entry| {
                    if decode_blob_ref(key, entry).is_some_and(|blob| blob.file == file) {
                        batch.put(key, &self.read_value(db, key, entry)?);
                    }
                    Ok(ControlFlow::Continue(()))
                })
            })?;
            self.write(&batch)?;
            self.flush()?;
            self.reopen_if_over(scan_cache_bytes_max())?;
        }
        self.blobs.clear_cache();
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

fn scan_cache_bytes_max() -> u64 {
    SCAN_CACHE_BYTES_MAX.min(memory_budget::CHECKPOINT.bytes() as u64)
}

/// Scales the cache limit `bytes` of a small database to a database with `entries` entries.
fn scaled_cache_limit(bytes: u64, entries: u64) -> u64 {
    if entries <= SMALL_ENTRIES_MAX {
        return bytes;
    }
    let (limit, used) =
        (mmap::memory_limit_bytes(), mmap::ResidentSet::current().map_or(0, |resident| resident.anon_bytes));
    let spare = (limit - memory_budget::RESERVE.for_limit(limit)).saturating_sub(used);
    let cap = memory_budget::LARGE_CHECKPOINT.for_limit(limit).min(spare / FREE_MEMORY_DIVISOR);
    (bytes.saturating_mul(entries) / SMALL_ENTRIES_MAX).min(cap).max(bytes)
}

fn sled_dir(dir: &Path, generation: u32) -> PathBuf {
    dir.join(format!("{SLED_DIR}-{generation}"))
}

/// Returns the bytes that this process has read according to the kernel, or 0 if unavailable. This
/// is the only sign of progress while sled opens. Disk reads may be counted twice, because only
/// `read_bytes` includes mapped files.
fn process_bytes_read() -> u64 {
    let counts = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let count = |name: &str| counts.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    count("rchar:").unwrap_or(0) + count("read_bytes:").unwrap_or(0)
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

fn open_db(sled_dir: &Path, cache_bytes: usize) -> Result<Db, Error> {
    let options = sled::Config::new()
        .path(sled_dir)
        .flush_every_ms(None)
        .cache_capacity_bytes(cache_bytes)
        .zstd_compression_level(ZSTD_LEVEL);
    let mut attempts = 1;
    loop {
        match options.open() {
            Err(error) if error.kind() == ErrorKind::WouldBlock && attempts < LOCK_ATTEMPTS => {
                attempts += 1;
                thread::sleep(LOCK_RETRY_DELAY);
            }
            other => return other.map_err(io_error("open", sled_dir)),
        }
    }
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

fn chunk_key(key: &[u8], number: u32) -> Vec<u8> {
    [&RESERVED[..], b"c", key, &number.to_be_bytes()].concat()
}

/// Encodes the entry for `value`: the value itself, or its length if it is chunked.
fn encode_entry(value: &[u8]) -> Vec<u8> {
    let mut entry = Vec::with_capacity(1 + value.len().min(CHUNK_BYTES));
    if value.len() <= CHUNK_BYTES {
        entry.push(TAG_INLINE);
        entry.extend_from_slice(value);
    } else {
        entry.push(TAG_CHUNKED);
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    }
    entry
}

/// Returns the chunks of `value`. An inline value has none.
fn split_chunks(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.chunks(CHUNK_BYTES).filter(|_| value.len() > CHUNK_BYTES)
}

/// Returns the number of chunks that belong to `entry`.
fn chunk_count(entry: &[u8]) -> Result<u32, String> {
    let bytes = match entry {
        [TAG_INLINE, ..] => return Ok(0),
        [TAG_BLOB, blob @ ..] if blob.len() == BLOB_REF_BYTES => return Ok(0),
        [TAG_CHUNKED, bytes @ ..] => <[u8; 8]>::try_from(bytes).ok().map(u64::from_le_bytes),
        _ => None,
    };
    let chunks = bytes.and_then(|bytes| u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).ok());
    chunks.ok_or_else(|| "an entry has an invalid tag or length".to_owned())
}

/// Returns true if `dir` holds no backend: it is missing, empty, or left over from an interrupted
/// creation. Leftovers are deleted.
fn is_absent(dir: &Path) -> Result<bool, Error> {
    wait_for_creation(&dir.join(UNFINISHED))?;
    match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(true),
        Ok(false) if planted(Mutant::UnfinishedIsBad) => Ok(false),
        Ok(false) if dir.join(UNFINISHED).exists() && !dir.join(manifest::MANIFEST).exists() => {
            fs::remove_dir_all(dir).map_err(io_error("remove", dir))?;
            Ok(true)
        }
        Ok(false) => Ok(false),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(source) => Err(Error::Io { what: "list", path: dir.to_owned(), source }),
    }
}

/// Waits for a concurrent creation to finish. A member that was killed in-process may still have a
/// thread that is creating the backend.
fn wait_for_creation(unfinished: &Path) -> Result<(), Error> {
    let Ok(file) = fs::File::open(unfinished) else { return Ok(()) };
    for _ in 0..LOCK_ATTEMPTS {
        if file.try_lock().is_ok() {
            return Ok(());
        }
        thread::sleep(LOCK_RETRY_DELAY);
    }
    Err(io_error("lock", unfinished)(ErrorKind::WouldBlock.into()))
}

/// Creates an empty metadata log if the metadata snapshot has none, as happens after a crash
/// between writing the two. sled would otherwise rewrite the snapshot under the same name and then
/// delete it as obsolete.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the snapshot or a later log is missing. sled would open such a
/// database without some of its leaves, and then spin on the first lookup.
fn repair_metadata(sled_dir: &Path) -> Result<(), Error> {
    let dir = sled_dir.join("metadata");
    let (mut snapshot, mut logs) = (None, Vec::new());
    for entry in fs::read_dir(&dir).map_err(io_error("list", &dir))? {
        let name = entry.map_err(io_error("list", &dir))?.file_name();
        let number = |prefix: &str| {
            let hex = name.to_str()?.strip_prefix(prefix)?;
            u64::from_str_radix(hex, 16).ok()
        };
        snapshot = snapshot.max(number("snapshot_"));
        logs.extend(number("log_"));
    }
    // Logs are numbered from 1, and a snapshot has the number of the last log that it includes.
    let included = snapshot.unwrap_or(0);
    logs.retain(|log| *log > included);
    if logs.iter().max().is_some_and(|last| last - included != logs.len() as u64) {
        return Err(Error::Corrupt { path: dir, reason: "a metadata snapshot or log is missing".to_owned() });
    }
    if let Some(number) = snapshot.filter(|_| logs.is_empty()) {
        let path = dir.join(format!("log_{:016x}", number + 1));
        fs::File::create(&path).map_err(io_error("create", &path))?;
        sync_dir(&dir)?;
    }
    Ok(())
}

/// Returns true if `error` comes from the environment and does not indicate corruption.
fn is_environment_error(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } if is_transient(source) => true,
        Error::Io { source, .. } => matches!(
            source.kind(),
            ErrorKind::PermissionDenied
                | ErrorKind::StorageFull
                | ErrorKind::QuotaExceeded
                | ErrorKind::ReadOnlyFilesystem
        ),
        Error::NoRoom { .. } => true,
        Error::Corrupt { .. }
        | Error::Panicked { .. }
        | Error::Deadline { .. }
        | Error::Ending
        | Error::Failed
        | Error::Visitor(_) => false,
    }
}
