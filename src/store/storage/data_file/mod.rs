//! Data files: immutable, checksummed files that hold each record once, in revision order.
//!
//! [`DataFiles`] is their directory, with the one block cache. A [`Writer`] creates files and a
//! [`DataFile`] reads one. `persist::manifest` records which files make up the state.
//!
//! A file is deleted only after its last [`DataFile`] handle is gone, and never while a manifest on
//! the disk may name it. Views, responses and transfers all hold such handles.

mod block_index;
mod block_writer;
mod cache;
mod cached_reads;
mod compression;
mod copy;
mod dictionary;
mod entry_blocks;
mod file_builder;
pub mod format;
mod garbage;
pub mod peer_records;
mod pin;
mod reader;
pub mod rebuild;
mod record_block;
mod repair;
mod salvage;
#[cfg(test)]
pub mod tests;
mod training;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

pub(crate) use self::block_writer::BlockWriter;
use self::cache::Cache;
use self::cached_reads::BlockCache;
pub(crate) use self::cached_reads::PreviousRecords;
use self::compression::Dictionary;
pub use self::entry_blocks::EntryBlocks;
pub use self::format::{FileMeta, invalid};
use self::peer_records::RecordPeers;
pub(crate) use self::pin::FilePin;
pub use self::reader::DataFile;
pub use self::salvage::Salvaged;
pub use self::writer::Writer;
pub(crate) use self::writer::{estimate_stored_bytes, tombstone_bytes_max};
use kelson_base::member_scope::MemberScope;
use kelson_base::proto::keys::WrappedKey;
use kelson_base::tunable::Tunable;
use kelson_base::{blocking, memory_budget};

use super::disk_space::require_free_space;
use super::encryption::{Cipher, DataKey, random_bytes};
use super::fs::{Disk, File, OpenMode, RealDisk, SimDisk, parent_of};
use super::temp_dir::ScratchDir;
use super::transfer_pace::TransferPace;
use super::write_gate::WriteGate;

const CACHE_BYTES_MAX: Tunable<usize> = Tunable::small_in_simulation(usize::MAX, 1 << 10);
/// Evicting more at once would stall the Raft thread, so another thread frees the whole cache.
const EVICTED_BYTES_MAX: usize = 32 << 20;
const OPEN_FILES_MAX: Tunable<usize> = Tunable::small_in_simulation(usize::MAX, 4);
const FILE_BYTES_MAX: Tunable<u64> = Tunable::small_in_simulation(u64::MAX, 2 << 10);
const FILE_BYTES_MIN: u64 = 64 << 10;
/// A file takes at most 1/N of its file system, so that the disk reserve can hold a few.
const DISK_CAPACITY_DIVISOR: u64 = 64;
/// The free space that the system's temporary directory needs beyond the expected records.
const TEMPORARY_HEADROOM_BYTES: u64 = 256 << 20;
/// The extension of the empty marker that makes the next start verify a file.
const SUSPECT: &str = "suspect";

/// Returns the most data files that a member keeps open, given the limit on descriptors.
pub fn open_files_max(files_max: usize) -> usize {
    (files_max / 8).clamp(16, 4096)
}

fn block_cache_bytes() -> usize {
    memory_budget::block_cache_bytes().min(CACHE_BYTES_MAX.get())
}

/// The settings of a directory of data files.
#[derive(Clone, Default)]
pub struct Options {
    /// The member's keys.
    pub cipher: Option<Cipher>,
    /// Compresses records before encrypting them, which reveals how well they compress.
    pub compresses_encrypted: bool,
    /// Shared with the member's other files.
    pub write_gate: Arc<WriteGate>,
}

/// A directory of data files.
pub struct DataFiles {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    options: Options,
    /// A temporary directory, with a key that exists only in memory.
    temporary: Option<(ScratchDir, Arc<DataKey>)>,
    /// The device and inode of the parent directory when this one was opened, if known.
    parent: Option<(u64, u64)>,
    file_bytes: usize,
    next_number: AtomicU64,
    blocks: BlockCache,
    /// See [`PreviousRecords`].
    previous_blocks: BlockCache,
    /// Apart from the blocks, so that a long list does not evict them.
    dictionaries: Mutex<Cache<u64, Arc<Dictionary>>>,
    /// The sum of [`DataFile::decoded_bytes`] over the open files.
    decoded_bytes: AtomicU64,
    handles: Mutex<Cache<u64, Arc<dyn File>>>,
    /// The files that wait for [`DataFiles::remove_unused`].
    unused: Mutex<Vec<FileMeta>>,
    /// True once a failed deletion has been logged.
    has_failed_removal: AtomicBool,
    transfer_pace: TransferPace,
    pins: Mutex<Vec<Weak<FilePin>>>,
    /// The data key and size of each file that has been opened or created, until it is deleted.
    keys: Mutex<BTreeMap<u64, (u64, u64)>>,
    corruption: OnceLock<String>,
    /// The files marked as damaged since [`DataFiles::take_damage_count`].
    damage_count: AtomicU64,
    /// The source of the records that are corrupt here, in a running member.
    peers: Mutex<Option<Arc<dyn RecordPeers>>>,
    /// True if reads bypass the page cache.
    is_uncached: bool,
    /// The owning member. Its records may be read on the threads of a host program.
    scope: MemberScope,
}

impl DataFiles {
    /// Opens the directory `path`, which may be missing. Changes nothing.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn open(disk: Arc<dyn Disk>, path: PathBuf, options: Options) -> io::Result<Arc<Self>> {
        let mut files = Self::new(disk, path, options);
        files.parent = files.current_parent()?;
        files.list()?.iter().filter_map(|name| number_of(name)).for_each(|number| files.reserve_number(number));
        Ok(Arc::new(files))
    }

    /// Returns the number of files that were marked as damaged since the last call.
    pub(crate) fn take_damage_count(&self) -> u64 {
        self.damage_count.swap(0, Ordering::Relaxed)
    }

    /// Creates an empty directory in memory.
    pub fn in_memory() -> Arc<Self> {
        Arc::new(Self::new(Arc::new(SimDisk::new()), "/".into(), Options::default()))
    }

    /// Creates an empty directory for about `bytes` of records, which is removed with its last
    /// handle. It is in memory if the system's temporary directory is unusable or too small.
    pub fn temporary(bytes: u64) -> Arc<Self> {
        Self::temporary_or_in(bytes, None)
    }

    /// Like [`DataFiles::temporary`], but prefers `fallback` to memory if that has space for two copies.
    fn temporary_or_in(bytes: u64, fallback: Option<&Path>) -> Arc<Self> {
        let parent = std::env::temp_dir();
        require_free_space(&RealDisk, &parent, bytes.saturating_add(TEMPORARY_HEADROOM_BYTES))
            .and_then(|()| Self::temporary_in(&parent))
            .or_else(|error| {
                let parent = fallback.ok_or(error)?;
                require_free_space(&RealDisk, parent, bytes.saturating_mul(2))?;
                Self::temporary_in(parent)
            })
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot use TMPDIR for temporary data files; keeping them in memory");
                Self::in_memory()
            })
    }

    /// Like [`DataFiles::temporary`], but in memory if the records are few and no more will follow.
    /// `fallback` is a directory to try after the system's.
    pub fn temporary_if_large(bytes: u64, fallback: Option<&Path>) -> Arc<Self> {
        if bytes <= memory_budget::FLUSH.bytes() as u64 {
            Self::in_memory()
        } else {
            Self::temporary_or_in(bytes, fallback)
        }
    }

    /// Like [`DataFiles::temporary`], under `parent`. The files are always encrypted, because their
    /// records may come from an encrypted member.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn temporary_in(parent: &Path) -> io::Result<Arc<Self>> {
        let dir = ScratchDir::create_in(parent)?;
        let key = DataKey::new(&random_bytes(), WrappedKey { id: 1, ..WrappedKey::default() });
        let options = Options { compresses_encrypted: true, ..Options::default() };
        let files = Self::new(Arc::new(RealDisk), dir.path().to_owned(), options);
        Ok(Arc::new(Self { temporary: Some((dir, Arc::new(key))), ..files }))
    }

    fn new(disk: Arc<dyn Disk>, path: PathBuf, options: Options) -> Self {
        let hot_bytes = memory_budget::hot_bytes();
        // An unknown capacity only leaves the size uncapped.
        let space = path.ancestors().find_map(|dir| disk.space(dir).ok().flatten());
        let caps = [hot_bytes.map(|bytes| bytes / 2), space.map(|space| space.total_bytes / DISK_CAPACITY_DIVISOR)];
        let file_bytes = caps.into_iter().flatten().fold(memory_budget::FLUSH.bytes() as u64, u64::min);
        let files_max = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
        Self {
            disk,
            path,
            options,
            temporary: None,
            parent: None,
            file_bytes: file_bytes.max(FILE_BYTES_MIN).min(FILE_BYTES_MAX.get()) as usize,
            next_number: AtomicU64::new(1),
            blocks: Mutex::new(Cache::new(block_cache_bytes())),
            previous_blocks: Mutex::new(Cache::new(memory_budget::PREVIOUS_RECORDS.bytes())),
            dictionaries: Mutex::new(Cache::new(memory_budget::DICTIONARIES.bytes())),
            decoded_bytes: AtomicU64::new(0),
            damage_count: AtomicU64::new(0),
            handles: Mutex::new(Cache::new(open_files_max(files_max).min(OPEN_FILES_MAX.get()))),
            unused: Mutex::default(),
            transfer_pace: TransferPace::default(),
            pins: Mutex::default(),
            has_failed_removal: AtomicBool::new(false),
            keys: Mutex::default(),
            corruption: OnceLock::new(),
            peers: Mutex::default(),
            is_uncached: false,
            scope: MemberScope::current(),
        }
    }

    fn current_parent(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(self.disk.stat(parent_of(&self.path))?.map(|stat| (stat.device, stat.inode)))
    }

    /// Allows the calling thread to change the member's state until the guard is dropped.
    ///
    /// # Errors
    /// Fails if the member has stopped, or if its path now leads to another directory. An operator may
    /// move a restored directory into place before stopping the old process.
    pub(crate) fn enter(&self) -> io::Result<impl Sized + '_> {
        let guard = self.options.write_gate.enter()?;
        if self.parent.is_some() && self.current_parent()? != self.parent {
            let reason = "the directory was moved or replaced while the member was running";
            return Err(with_path(parent_of(&self.path), io::Error::other(reason)));
        }
        Ok(guard)
    }

    /// Returns the disk that holds the directory.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the transfers that are reading these files.
    pub fn transfer_pace(&self) -> &TransferPace {
        &self.transfer_pace
    }

    /// Returns the settings.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the target size of a file, which is also the amount of history that is worth a flush.
    pub fn file_bytes(&self) -> usize {
        self.file_bytes
    }

    /// Returns the memory of the cached blocks and dictionaries.
    pub fn cached_bytes(&self) -> u64 {
        let block_bytes = self.blocks.lock().weight() + self.previous_blocks.lock().weight();
        (block_bytes + self.dictionaries.lock().weight()) as u64
    }

    /// Resizes each cache to its current budget, or to `bytes` if that is less.
    pub fn limit_cache(&self, bytes: usize) {
        self.dictionaries.lock().set_capacity(bytes.min(memory_budget::DICTIONARIES.bytes()));
        // The blocks of deleted files would otherwise fill a large cache, however small the store.
        let useful_bytes = self.decoded_bytes.load(Ordering::Relaxed).saturating_mul(2) as usize;
        // A cached dictionary saves more than a cached block, so blocks yield up to half their budget.
        let budget = block_cache_bytes() - self.dictionaries.lock().weight().min(block_cache_bytes() / 2);
        let capacity = bytes.min(budget).min(useful_bytes.max(memory_budget::BLOCK_CACHE.bytes()));
        let mut blocks = self.blocks.lock();
        if blocks.weight().saturating_sub(capacity) > EVICTED_BYTES_MAX {
            blocking::drop_later(std::mem::replace(&mut *blocks, Cache::new(capacity)));
        }
        blocks.set_capacity(capacity);
    }

    /// Returns true if the block cache can hold every record without compression.
    fn fits_decoded(&self) -> bool {
        self.decoded_bytes.load(Ordering::Relaxed) <= self.blocks.lock().capacity() as u64
    }

    /// Returns the key for new files.
    pub fn key(&self) -> Option<Arc<DataKey>> {
        self.temporary.as_ref().map(|(_, key)| key.clone()).or_else(|| self.options.cipher.as_ref()?.current())
    }

    /// Returns the ID of [`DataFiles::key`], or 0 if there is none.
    pub(crate) fn key_id(&self) -> u64 {
        self.key().map_or(0, |key| key.id())
    }

    /// Returns the size of the files without the current key, including those that only readers use.
    pub fn outdated_bytes(&self) -> u64 {
        let key_id = self.key_id();
        self.keys.lock().values().filter(|(key, _)| *key != key_id).map(|(_, bytes)| bytes).sum()
    }

    /// Returns the size of all finished files, including those that only readers use.
    pub fn total_bytes(&self) -> u64 {
        self.keys.lock().values().map(|(_, bytes)| bytes).sum()
    }

    /// Returns true if new files are compressed.
    pub(crate) fn compresses(&self) -> bool {
        self.options.compresses_encrypted || self.key().is_none()
    }

    /// Returns the names in the directory.
    ///
    /// # Errors
    /// Fails if it exists and cannot be listed.
    pub fn list(&self) -> io::Result<BTreeSet<String>> {
        match self.disk.read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            names => Ok(names.map_err(|error| with_path(&self.path, error))?.into_iter().collect()),
        }
    }

    /// Ensures that new files get higher numbers than `number`.
    pub(crate) fn reserve_number(&self, number: u64) {
        self.next_number.fetch_max(number.saturating_add(1), Ordering::Relaxed);
    }

    /// Returns a number that no file has had.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Leaves a file that is not open to [`DataFiles::remove_unused`].
    pub fn mark_unused(&self, number: u64) {
        self.unused.lock().push(FileMeta { number, ..FileMeta::default() });
    }

    /// Deletes the files whose last handle is gone. Handles are dropped on any thread, so they leave
    /// this blocking work to the owner. The next call retries what this one cannot delete.
    pub fn remove_unused(&self) {
        let Ok(_guard) = self.enter() else { return };
        let unused = std::mem::take(&mut *self.unused.lock());
        for meta in unused {
            // Closed outside the lock, because that frees the file's space.
            let _handle = self.handles.lock().remove(meta.number);
            self.dictionaries.lock().remove(meta.number);
            let path = self.path.join(meta.name());
            match self.disk.remove(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    if !self.has_failed_removal.swap(true, Ordering::Relaxed) {
                        tracing::warn!(%error, path = %path.display(), "cannot delete an unused data file");
                    }
                    self.unused.lock().push(meta);
                }
                _ => drop(self.keys.lock().remove(&meta.number)),
            }
        }
    }

    /// Makes reads and rewrites fetch corrupt records from `peers`.
    pub fn set_peers(&self, peers: Arc<dyn RecordPeers>) {
        *self.peers.lock() = Some(peers);
    }

    /// Returns the first failure to read a needed record. The member must stop after one.
    pub(crate) fn corruption(&self) -> Option<&str> {
        self.corruption.get().map(String::as_str)
    }

    fn handle(&self, meta: &FileMeta) -> io::Result<Arc<dyn File>> {
        if let Some(handle) = self.handles.lock().get(meta.number) {
            return Ok(handle);
        }
        let path = self.path.join(meta.name());
        let handle =
            if self.is_uncached { self.disk.open_uncached(&path) } else { self.disk.open(&path, OpenMode::Read) }?;
        self.handles.lock().insert(meta.number, handle.clone(), 1);
        Ok(handle)
    }

    /// Makes the next start verify the file `path`, and repair it before it starts Raft.
    fn mark_suspect(&self, path: &Path) {
        let marked = self.enter().and_then(|_guard| {
            self.disk.open(&path.with_extension(SUSPECT), OpenMode::Create)?;
            self.disk.sync_dir(&self.path)
        });
        if let Err(error) = marked {
            tracing::debug!(%error, "cannot mark a data file as suspect");
        }
    }

    /// Stops the member because it cannot read the file `path`, and makes the next start verify it.
    fn report_corruption(&self, path: &Path, error: &io::Error) {
        let reason = self.corruption.get_or_init(|| {
            self.mark_suspect(path);
            format!(
                "cannot read a data file: {error}. A member of a cluster fetches the data from its peers at the next \
                 start. For a single member, restore a backup or run `kelson recover`"
            )
        });
        tracing::error!("{reason}");
        self.scope.fail(reason.clone());
    }
}

/// Returns the number of a data file or of its marker, or `None` for any other name.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    let (number, _) = name
        .split_once('.')
        .filter(|(number, extension)| number.len() == 10 && ["data", SUSPECT].contains(extension))?;
    number.parse().ok()
}

/// Adds `path` to the message of `error`, and keeps its kind and its cause.
pub(crate) fn with_path(path: &Path, error: io::Error) -> io::Error {
    #[derive(Debug, thiserror::Error)]
    #[error("{}: {source}", path.display())]
    struct FileError {
        path: PathBuf,
        source: io::Error,
    }
    io::Error::new(error.kind(), FileError { path: path.to_owned(), source: error })
}

/// Returns true if `error` shows that stored data is corrupt or missing. Any other error, such as a
/// timeout or the lack of a key, says nothing about the data.
pub fn is_data_loss(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, Other, UnexpectedEof};
    match error.kind() {
        InvalidData | NotFound | UnexpectedEof => !super::fs::is_transient(error),
        // This kind wraps the errors of other files, such as the key file.
        Other => false,
        _ => std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source())
            .any(|cause| cause.downcast_ref().is_some_and(kelson_base::os::fs::is_media_error)),
    }
}
