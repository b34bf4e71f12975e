//! Opens or creates the sled backend, and quarantines one that is corrupt or hangs.

use std::cell::Cell;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::{fs, mem, thread};

use super::hang_detector::{HangDetector, POLL_INTERVAL};
use super::legacy::BlobCache;
use super::manifest::{self, ContentChecksum};
use super::quarantine::{
    LOCK_RETRY_DELAY, advance_generation, discard_outdated, discard_quarantined, is_lock_leaked, quarantine,
    remove_other_generations,
};
use super::sync::{io_error, sync_dir, sync_tree};
use super::write::Change;
use super::{Db, FANOUT, Quarantine, SledBackend, SledConfig, catch_panic, check_free_space, sled_dir};
use crate::base::{member_scope, os};
use crate::storage::backend::{Backend, Error, RESERVED};
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{Disk, RealDisk, RealLock, is_transient, reject_pipe};

/// The open timeout is extended if the process read at least this much during it. The threshold is
/// above zero because polling `/proc` also counts as reading.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of timeout periods per open. A cap is needed because other threads of a serving
/// member also read.
const OPEN_TIMEOUTS_MAX: u32 = 24;
/// sled's default level, 3, takes twice as long for 10% less output.
const ZSTD_LEVEL: i32 = 1;
pub(super) const HANG_REASON: &str = "the backend is corrupt: opening it hangs";
pub(super) const UNFINISHED: &str = "UNFINISHED";
const FIRST_GENERATION: u32 = 1;
/// Number of attempts to open a locked database. The threads of a closed instance release the lock
/// after a short delay.
const LOCK_ATTEMPTS: u32 = 100;

impl SledBackend {
    /// Opens the backend, or creates it if absent, and verifies its entries against the content
    /// checksum and the manifest. Runs on the calling thread, which a corrupt database can block
    /// forever. Servers use [`SledBackend::reopen_or_quarantine`].
    ///
    /// sled runs the `sync` command twice on open, which waits for all dirty pages on the machine.
    /// If `sync` is not on the `PATH`, sled continues without it, and durability is unaffected. The
    /// kelson binary arranges that in `process::sled_workaround`. An embedded member cannot, so it
    /// runs without this backend.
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
        backend.checksum = last_flush.checksum;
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
    /// `check` reports inconsistencies, such as entries that do not match the data files.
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
            "quarantined the index; rebuilding it from the data files"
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
                tracing::error!(
                    moved_to = %path.display(),
                    %reason,
                    "quarantined the index after a failure; rebuilding it"
                );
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

    /// Deletes the closed backend in `dir`, if any, and all quarantined ones. The directory is
    /// renamed first, so a crash leaves no partial backend.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed.
    pub fn discard(dir: &Path) -> Result<(), Error> {
        if dir.exists() {
            quarantine(dir)?;
        }
        discard_quarantined(dir);
        Ok(())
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
        let opener = thread::Builder::new().name("sled-open".to_owned()).spawn(member_scope::inherit(move || {
            register_thread();
            let result = Self::open_with_check(config, is_new, |backend| catch_panic("check", || Ok(check(backend))));
            // After a timeout the receiver is gone, and the backend is dropped here.
            drop(done.send(result));
        }));
        opener.map_err(io_error("start a thread for", &dir))?;
        let mut bytes_read = os::process::bytes_read();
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
            let before = mem::replace(&mut bytes_read, os::process::bytes_read());
            if !matches!(outcome, Err(RecvTimeoutError::Timeout)) || bytes_read < before + PROGRESS_BYTES_MIN {
                break;
            }
            tracing::info!(dir = %dir.display(), "the index is still being read");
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
    pub(super) fn create(config: SledConfig, generation: u32) -> Result<Self, Error> {
        let sled_dir = sled_dir(&config.dir, generation);
        let existing_ancestor = sled_dir.ancestors().find(|dir| dir.is_dir()).map(Path::to_owned);
        fs::create_dir_all(&config.dir).map_err(io_error("create", &config.dir))?;
        check_free_space(&config.dir, 0)?;
        let unfinished = config.dir.join(UNFINISHED);
        let file = fs::File::create(&unfinished).map_err(io_error("create", &unfinished))?;
        let creation_lock = RealLock { file };
        creation_lock.file.lock().map_err(io_error("lock", &unfinished))?;
        // sled creates its files with the default permissions, so their directory must be private.
        RealDisk.create_dir_all(&sled_dir).map_err(io_error("create", &sled_dir))?;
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
            db: Some(db).into(),
            checksum: ContentChecksum::default(),
            max_key: Vec::new(),
            blob_cache: BlobCache::default(),
            dirty: Cell::new(false),
            manifest_checksum: None,
            poisoned: Cell::new(false),
            cached_bytes: Cell::new(0),
            last_leaf: Cell::new(0),
            reopen_count: Cell::new(0),
            unflushed_bytes: Cell::new(0),
            is_unverified: false,
            revision_summary: Cell::new(None),
        })
    }
}

pub(super) fn open_db(sled_dir: &Path, cache_bytes: usize) -> Result<Db, Error> {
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

/// Returns true if `dir` holds no backend: it is missing, empty, or left over from an interrupted
/// creation. Leftovers are deleted.
fn is_absent(dir: &Path) -> Result<bool, Error> {
    wait_for_creation(&dir.join(UNFINISHED))?;
    match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(true),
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
    reject_pipe(unfinished).map_err(io_error("open", unfinished))?;
    let Ok(file) = fs::File::open(unfinished) else { return Ok(()) };
    let probe = RealLock { file };
    for _ in 0..LOCK_ATTEMPTS {
        if probe.file.try_lock().is_ok() {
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
