//! Blob store: immutable, memory-mapped files that hold cold records, and the index image that
//! refers to them. The content can always be rebuilt from other files. Used by the checkpoint and
//! by startup.
//!
//! A blob file is deleted when its last reference is dropped, unless the [`IMAGE`] refers to it.
//! Opening and reading the store do not modify the disk: files inherited from the previous process
//! remain until [`BlobStore::sweep`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::fs::{self, Disk, File, Mapping, OpenMode};
use crate::base::blocking::DropQueue;
use crate::base::member_scope::MemberScope;
use crate::base::mmap::{self, MappedRegion};

/// File name of the index image. The image is deleted if a blob file is found to be corrupt.
pub const IMAGE: &str = "image";
/// Temporary name of an image that is being written.
const NEW_IMAGE: &str = "image.new";
/// A sparse file whose length counts the starts from an image since the last graceful stop.
const STARTS: &str = "starts";

/// Pages are not evicted while fewer than this many bytes are mapped.
const EVICT_BYTES_MIN: u64 = 32 << 20;
/// Size of each write. Linux caches one write as a single folio of up to 2 MiB, and reading one
/// record then keeps the entire folio resident.
const WRITE_CHUNK_BYTES: usize = 64 << 10;
/// Buffer size for reading a file without mapping it.
const READ_CHUNK_BYTES: usize = 256 << 10;

/// Creates, maps and deletes the blob files in one directory.
pub struct BlobStore {
    blob_dir: Arc<BlobDir>,
    next_number: AtomicU64,
    // Mapped files by base address. Locked only to insert, look up or iterate.
    files: Mutex<BTreeMap<usize, Weak<MappedFile>>>,
    written_bytes: AtomicU64,
    /// The memory pressure state that the read-ahead advice of all files reflects.
    under_pressure: AtomicBool,
    // Serializes `madvise` passes, so that the final advice matches `under_pressure`.
    advice_lock: Mutex<()>,
    /// Drops unreferenced files in the background.
    drop_queue: DropQueue<Arc<MappedFile>>,
}

struct BlobDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    // Never held during disk I/O.
    retention: Mutex<Retention>,
    has_dir: AtomicBool,
    /// Set once any blob file is found to be corrupt.
    is_corrupt: AtomicBool,
    /// The member that owns the files, whichever thread maps or reads them.
    scope: MemberScope,
}

/// The files that must outlive their last reference.
#[derive(Default)]
struct Retention {
    /// Files left by the previous process, until they are adopted or swept.
    inherited: BTreeSet<String>,
    /// Blob files that the image refers to.
    pinned: BTreeSet<u64>,
    /// Pinned files that have no in-memory reference left, with their sizes in bytes.
    retained: BTreeMap<u64, u64>,
}

/// Identifies a blob file in an index image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobMeta {
    /// The file number, which is also the file name.
    pub number: u64,
    /// CRC-32 of the content.
    pub crc: u32,
    /// The file length, if known.
    pub bytes: Option<u64>,
}

/// A mapped blob file, kept alive by the [`Bytes`] that point into it.
struct MappedFile {
    map: Arc<dyn Mapping>,
    /// The file's directory and number, used to delete it on drop. `None` for a shared file that
    /// could not be hard-linked into the blob store.
    link: Option<(Arc<BlobDir>, u64)>,
    crc: u32,
    _mapped: MappedRegion,
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        let Some((blob_dir, number)) = &self.link else { return };
        let mut retention = blob_dir.retention.lock();
        if retention.pinned.contains(number) {
            retention.retained.insert(*number, self.map.bytes().len() as u64);
        } else if !retention.inherited.contains(&number.to_string()) {
            drop(retention);
            blob_dir.discard(&number.to_string());
        }
    }
}

/// A weak handle to a mapped blob file, used for scrubbing.
pub struct BlobHandle(Weak<MappedFile>);

impl BlobHandle {
    /// Verifies the file's checksum and returns its size in bytes, or 0 if the file has been
    /// dropped. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] if the file is corrupt or unreadable.
    pub fn verify(&self) -> io::Result<u64> {
        let Some(file) = self.0.upgrade() else { return Ok(0) };
        let bytes = file.map.bytes();
        // Prefer `read` to the mapping, where an unreadable or truncated file raises SIGBUS.
        let opened = file
            .link
            .as_ref()
            .and_then(|(blob_dir, number)| blob_dir.disk.open(&blob_dir.path(*number), OpenMode::Read).ok());
        let crc = match opened.map(|opened| file_crc(&*opened)) {
            Some(Err(error)) if !fs::is_transient(&error) => Err(error),
            Some(Ok(crc)) => Ok(crc),
            _ => Ok(crc32fast::hash(bytes)),
        };
        evict_map(&*file.map, mmap::is_oversubscribed());
        let reason = match crc {
            Ok(crc) if crc == file.crc => return Ok(bytes.len() as u64),
            Ok(_) => "checksum mismatch in a blob file".to_owned(),
            Err(error) => format!("a blob file cannot be read: {error}"),
        };
        mmap::mark_corrupt(bytes);
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }
}

/// The owner of a blob file's [`Bytes`]. Defers dropping the file, because the last reference may
/// be released on a thread that serves clients: a read that is in flight during a compaction holds
/// every file that the compaction empties.
struct MappedBytes {
    /// Always `Some` until dropped.
    file: Option<Arc<MappedFile>>,
    drop_queue: DropQueue<Arc<MappedFile>>,
}

impl Drop for MappedBytes {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            self.drop_queue.push(file);
        }
    }
}

impl AsRef<[u8]> for MappedBytes {
    fn as_ref(&self) -> &[u8] {
        self.file.as_ref().map_or(&[], |file| file.map.bytes())
    }
}

impl BlobDir {
    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        self.disk.remove(&self.path(number))
    }

    /// Deletes an unneeded file. On failure, the next startup sweeps it.
    fn discard(&self, name: &str) {
        match self.disk.remove(&self.dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(
                    %error,
                    name,
                    "cannot delete a file of the blob store; it remains until the next start"
                );
            }
            _ => {}
        }
    }

    /// Pins exactly these blob files, and deletes the others that only an image retained.
    fn pin(&self, numbers: BTreeSet<u64>) {
        let mut retention = self.retention.lock();
        let released: Vec<_> = retention.retained.extract_if(.., |number, _| !numbers.contains(number)).collect();
        retention.pinned = numbers;
        drop(retention);
        released.into_iter().for_each(|(number, _)| self.discard(&number.to_string()));
    }

    fn mark_corrupt(&self) {
        self.is_corrupt.store(true, Ordering::SeqCst);
        if !self.retention.lock().inherited.contains(IMAGE) {
            // In this order, so that a concurrent `replace_image` has nothing to rename into place.
            self.discard(NEW_IMAGE);
            self.discard(IMAGE);
        }
        let dir = self.dir.display();
        self.scope.fail(format!("a blob file in {dir} is corrupt; the next start rebuilds the state without it"));
    }

    fn create_dir(&self) -> io::Result<()> {
        if !self.has_dir.load(Ordering::Acquire) {
            self.disk.create_dir_all(&self.dir)?;
            self.has_dir.store(true, Ordering::Release);
        }
        Ok(())
    }
}

impl BlobStore {
    /// Opens the blob store in its dedicated directory, without modifying the disk. A missing
    /// directory is created by the first write.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        let has_dir = disk.exists(&dir)?;
        let inherited: BTreeSet<String> =
            if has_dir { disk.read_dir(&dir)?.into_iter().collect() } else { BTreeSet::new() };
        // Do not reuse numbers. An earlier instance in this process may still hold a file and
        // unlink it later.
        let next_number = inherited.iter().filter_map(|name| name.parse::<u64>().ok()).max().map_or(0, |last| last + 1);
        let retention = Mutex::new(Retention { inherited, ..Retention::default() });
        let (has_dir, scope) = (has_dir.into(), MemberScope::current());
        let blob_dir = Arc::new(BlobDir { disk, dir, retention, has_dir, is_corrupt: false.into(), scope });
        let (files, written_bytes, under_pressure, advice_lock) = Default::default();
        Ok(Self {
            blob_dir,
            next_number: next_number.into(),
            files,
            written_bytes,
            under_pressure,
            advice_lock,
            drop_queue: DropQueue::default(),
        })
    }

    /// Deletes the inherited files that were not [adopted](BlobStore::adopt_image). The deletion of
    /// an image is durable.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted, or the directory cannot be created or synced.
    pub fn sweep(&self) -> io::Result<()> {
        self.blob_dir.create_dir()?;
        let inherited = std::mem::take(&mut self.blob_dir.retention.lock().inherited);
        let has_image = inherited.iter().any(|name| name.parse::<u64>().is_err());
        // Letters sort after digits, so reverse order deletes an image before its blob files.
        inherited.into_iter().rev().try_for_each(|name| {
            match self.blob_dir.disk.remove(&self.blob_dir.dir.join(name)) {
                // An earlier instance in this process has already deleted the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })?;
        if has_image { self.blob_dir.disk.sync_dir(&self.blob_dir.dir) } else { Ok(()) }
    }

    /// Returns true if the previous process left a file with this name.
    pub fn has_inherited(&self, name: &str) -> bool {
        self.blob_dir.retention.lock().inherited.contains(name)
    }

    /// Opens a file left by the previous process for reading.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn open_inherited(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.blob_dir.disk.open(&self.blob_dir.dir.join(name), OpenMode::Read)
    }

    /// Makes the inherited file `name` the current [`IMAGE`], pins its blob files and increments
    /// the start count.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed.
    pub fn adopt_image(&self, name: &str, blobs: &[u64]) -> io::Result<()> {
        let BlobDir { disk, dir, .. } = &*self.blob_dir;
        if name != IMAGE {
            disk.rename(&dir.join(name), &dir.join(IMAGE))?;
        }
        self.blob_dir.pin(blobs.iter().copied().collect());
        let adopted = [name, STARTS].map(str::to_owned).into_iter().chain(blobs.iter().map(u64::to_string));
        let adopted: BTreeSet<String> = adopted.collect();
        self.blob_dir.retention.lock().inherited.retain(|name| !adopted.contains(name));
        let starts = self.start_count() + 1;
        if let Err(error) = disk.open(&dir.join(STARTS), OpenMode::Create).and_then(|file| file.set_len(starts)) {
            tracing::debug!(%error, "cannot update the start count of the index image");
        }
        Ok(())
    }

    /// Returns the number of starts from an image since the last graceful stop, or 0 if unknown.
    pub fn start_count(&self) -> u64 {
        self.open_inherited(STARTS).and_then(|file| file.len()).unwrap_or(0)
    }

    /// Records a graceful stop.
    pub fn reset_start_count(&self) {
        self.blob_dir.discard(STARTS);
    }

    /// Replaces the [`IMAGE`] with the file that `write` fills and syncs. The caller must hold a
    /// reference to each of `blobs`. The old image and its blob files remain until the new image is
    /// durable.
    ///
    /// # Errors
    /// Returns I/O errors, including those from `write`.
    pub fn replace_image<T>(
        &self,
        blobs: &[BlobMeta],
        write: impl FnOnce(Arc<dyn File>) -> io::Result<T>,
    ) -> io::Result<T> {
        let BlobDir { disk, dir, .. } = &*self.blob_dir;
        self.blob_dir.create_dir()?;
        let numbers: BTreeSet<u64> = blobs.iter().map(|blob| blob.number).collect();
        let replaced = disk.open(&dir.join(NEW_IMAGE), OpenMode::Create).and_then(write).and_then(|written| {
            // The blob files' directory entries must be durable before the image is.
            disk.sync_dir(dir)?;
            // The process exits soon after finding corruption, maybe right after the rename.
            if self.blob_dir.is_corrupt.load(Ordering::SeqCst) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a blob file is corrupt"));
            }
            disk.rename(&dir.join(NEW_IMAGE), &dir.join(IMAGE))?;
            // Until the next sync, a power failure may leave either image.
            self.blob_dir.retention.lock().pinned.extend(&numbers);
            disk.sync_dir(dir).map(|()| written)
        });
        match &replaced {
            Ok(_) => self.blob_dir.pin(numbers),
            Err(_) => self.blob_dir.discard(NEW_IMAGE),
        }
        if self.blob_dir.is_corrupt.load(Ordering::SeqCst) {
            self.remove_image();
        }
        replaced
    }

    /// Deletes the [`IMAGE`] and the blob files that only it retains. The deletion need not be
    /// durable, because startup rejects an image that is invalid or lacks a blob file.
    pub fn remove_image(&self) {
        self.blob_dir.discard(IMAGE);
        self.blob_dir.pin(BTreeSet::new());
    }

    /// Returns the total size of the blob files that only the image retains.
    pub fn retained_bytes(&self) -> u64 {
        self.blob_dir.retention.lock().retained.values().sum()
    }

    /// Returns the total bytes written by [`BlobStore::put`].
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Writes `bytes` to a new blob file, syncs it and returns its mapping.
    ///
    /// # Errors
    /// Fails if the file cannot be written or mapped. The caller can keep using its own copy.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Bytes> {
        let number = self.allocate_number()?;
        let file = self.blob_dir.disk.create_new(&self.blob_dir.path(number))?;
        let mapped = self.write_and_map(&*file, bytes, Some((self.blob_dir.clone(), number)));
        self.written_bytes.fetch_add(mapped.as_ref().map_or(0, |put| put.len() as u64), Ordering::Relaxed);
        if mapped.is_err() {
            // The disk may be full, so free the partial file's space.
            self.blob_dir.remove(number)?;
        }
        mapped
    }

    /// Like [`BlobStore::put`], but creates the file at `path`. The caller owns that path, and must
    /// sync its directory.
    ///
    /// # Errors
    /// Fails like [`BlobStore::put`], leaving no new file. An existing file is never overwritten.
    pub fn put_at(&self, path: &Path, bytes: &[u8]) -> io::Result<Bytes> {
        let number = self.allocate_number()?;
        // Truncating a file that is mapped would raise SIGBUS in its readers.
        let file = self.blob_dir.disk.create_new(path)?;
        // Not every file system supports hard links.
        let is_linked = self.blob_dir.disk.link(path, &self.blob_dir.path(number)).is_ok();
        let mapped = self.write_and_map(&*file, bytes, is_linked.then(|| (self.blob_dir.clone(), number)));
        if mapped.is_err() {
            self.blob_dir.disk.remove(path)?;
            // The disk may be full, so free the partial file's space.
            if is_linked {
                self.blob_dir.remove(number)?;
            }
        }
        mapped
    }

    /// Maps an existing file that the caller owns. The entire file is read first, because touching
    /// a bad sector through the mapping would kill this process, and every restart too.
    ///
    /// If the process has reached `vm.max_map_count`, the file is read onto the heap, where records
    /// also stay after a failed [`BlobStore::put`]. Otherwise the member could never start again.
    ///
    /// # Errors
    /// Fails if the file cannot be read or mapped.
    pub fn map_shared(&self, path: &Path) -> io::Result<Bytes> {
        let file = self.blob_dir.disk.open(path, OpenMode::Read)?;
        let crc = file_crc(&*file)?;
        let map = match file.map() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                tracing::warn!(
                    %error,
                    "cannot map more files; keeping records on the heap. Consider raising vm.max_map_count"
                );
                return fs::read(&*self.blob_dir.disk, path).map(Bytes::from);
            }
            map => map?,
        };
        let number = self.allocate_number()?;
        let is_linked = self.blob_dir.disk.link(path, &self.blob_dir.path(number)).is_ok();
        Ok(self.register(map, is_linked.then(|| (self.blob_dir.clone(), number)), crc))
    }

    /// Returns the total size of the files that have no link in the blob store. Writing an image
    /// has to copy them.
    pub fn unlinked_bytes(&self) -> u64 {
        let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
        files.iter().filter(|file| file.link.is_none()).map(|file| file.map.bytes().len() as u64).sum()
    }

    /// Returns true if writing `bytes` would leave at least as much space free, or if the disk does
    /// not report its free space.
    pub fn has_free_space(&self, bytes: u64) -> bool {
        let space = self.blob_dir.create_dir().and_then(|()| self.blob_dir.disk.space(&self.blob_dir.dir));
        space.is_ok_and(|space| space.is_none_or(|space| space.free_bytes / 2 >= bytes))
    }

    /// See [`Disk::boot_id`].
    pub fn boot_id(&self) -> Option<String> {
        self.blob_dir.disk.boot_id()
    }

    /// Returns the blob file whose mapping starts at `bytes`, if it has a link in the blob store.
    pub fn meta_of(&self, bytes: &[u8]) -> Option<BlobMeta> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).and_then(Weak::upgrade)?;
        Some(BlobMeta { number: file.link.as_ref()?.1, crc: file.crc, bytes: Some(file.map.bytes().len() as u64) })
    }

    /// Maps a blob file left by the previous process. Checks its checksum first if `verify` is set.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or does not match `blob`. The error includes the
    /// path.
    pub fn map_inherited(&self, blob: BlobMeta, verify: bool) -> io::Result<Bytes> {
        let (BlobMeta { number, crc, bytes }, path) = (blob, self.blob_dir.path(blob.number));
        let map = self.blob_dir.disk.open(&path, OpenMode::Read).and_then(|file| {
            let len = file.len()?;
            if bytes.is_some_and(|bytes| bytes != len) || verify && file_crc(&*file)? != crc {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "length or checksum mismatch"));
            }
            file.map()
        });
        let map =
            map.map_err(|error| io::Error::new(error.kind(), format!("blob file {}: {error}", path.display())))?;
        Ok(self.register(map, Some((self.blob_dir.clone(), number)), crc))
    }

    /// Verifies the checksum of the file whose mapping starts at `bytes`, if there is one. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    /// See [`BlobHandle::verify`].
    pub fn verify(&self, bytes: &[u8]) -> io::Result<()> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).cloned();
        file.map_or(Ok(0), |file| BlobHandle(file).verify()).map(drop)
    }

    /// Returns a handle to each mapped file.
    pub fn handles(&self) -> Vec<BlobHandle> {
        self.files.lock().values().cloned().map(BlobHandle).collect()
    }

    /// Allocates a file number, creating the directory if necessary.
    fn allocate_number(&self) -> io::Result<u64> {
        self.blob_dir.create_dir().map(|()| self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    fn write_and_map(&self, file: &dyn File, bytes: &[u8], link: Option<(Arc<BlobDir>, u64)>) -> io::Result<Bytes> {
        write_chunked(file, bytes)?;
        file.sync_data()?;
        let map = file.map()?;
        if map.bytes().len() != bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(self.register(map, link, crc32fast::hash(bytes)))
    }

    fn register(&self, map: Arc<dyn Mapping>, link: Option<(Arc<BlobDir>, u64)>, crc: u32) -> Bytes {
        let evictable = map.clone();
        let evict_hook = Arc::new(move || evict_map(&*evictable, mmap::is_oversubscribed()));
        let mapped = self.blob_dir.scope.enter(|| MappedRegion::new(map.bytes(), evict_hook));
        let blob_dir = self.blob_dir.clone();
        let mapped = mapped.with_corruption_hook(Arc::new(move || blob_dir.mark_corrupt()));
        map.set_read_ahead(!self.under_pressure.load(Ordering::Relaxed));
        let file = Arc::new(MappedFile { map, link, crc, _mapped: mapped });
        let mut files = self.files.lock();
        files.retain(|_, file| file.strong_count() > 0);
        files.insert(file.map.bytes().as_ptr().addr(), Arc::downgrade(&file));
        Bytes::from_owner(MappedBytes { file: Some(file), drop_queue: self.drop_queue.clone() })
    }

    /// Checks whether all files fit in memory, and disables read-ahead if they do not. Call
    /// periodically, once startup has finished reading.
    pub fn update_read_ahead(&self) {
        let under_pressure = mmap::update_oversubscribed();
        if self.under_pressure.swap(under_pressure, Ordering::Relaxed) != under_pressure {
            if under_pressure {
                tracing::info!("the records no longer fit in memory; some reads will go to disk");
            } else {
                tracing::info!("all records fit in memory again");
            }
            let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
            let _guard = self.advice_lock.lock();
            files.iter().for_each(|file| file.map.set_read_ahead(!self.under_pressure.load(Ordering::Relaxed)));
        }
    }

    /// Evicts the resident pages of all files, unless little is mapped. Later reads come from the
    /// page cache or the disk.
    pub fn evict(&self) {
        self.evict_pages();
        self.update_read_ahead();
    }

    /// Returns true if enough is mapped to justify evicting ahead of schedule. Returns false under
    /// memory pressure, where the kernel reclaims pages itself.
    pub fn should_evict_early(&self) -> bool {
        !self.under_pressure.load(Ordering::Relaxed) && mmap::mapped_bytes() >= EVICT_BYTES_MIN
    }

    /// Returns true if [`BlobStore::evict`] has anything to release.
    pub fn should_evict(&self) -> bool {
        self.under_pressure.load(Ordering::Relaxed) || mmap::mapped_bytes() >= EVICT_BYTES_MIN
    }

    fn evict_pages(&self) {
        let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
        let _guard = self.advice_lock.lock();
        let under_pressure = self.under_pressure.load(Ordering::Relaxed);
        if under_pressure || files.iter().map(|file| file.map.bytes().len() as u64).sum::<u64>() >= EVICT_BYTES_MIN {
            files.iter().for_each(|file| evict_map(&*file.map, under_pressure));
        }
    }
}

/// Evicts a file's pages from the process, which tells the kernel which pages were accessed. The
/// page cache then favours repeatedly used pages over those that a list or snapshot touched once.
///
/// Since Linux 6.3, accesses are not recorded for a mapping with read-ahead disabled, so read-ahead
/// is enabled during the call.
fn evict_map(map: &dyn Mapping, under_pressure: bool) {
    if under_pressure {
        map.set_read_ahead(true);
    }
    map.evict();
    if under_pressure {
        map.set_read_ahead(false);
    }
}

/// Writes `bytes` to an empty file in chunks of [`WRITE_CHUNK_BYTES`].
fn write_chunked(file: &dyn File, bytes: &[u8]) -> io::Result<()> {
    bytes
        .chunks(WRITE_CHUNK_BYTES)
        .zip((0..).step_by(WRITE_CHUNK_BYTES))
        .try_for_each(|(chunk, offset)| file.write_at(offset, chunk))
}

/// Reads the entire file and returns its CRC-32.
fn file_crc(file: &dyn File) -> io::Result<u32> {
    let (mut hasher, mut buffer, mut offset) = (crc32fast::Hasher::new(), vec![0; READ_CHUNK_BYTES], 0);
    loop {
        let read = file.read_at(offset, &mut buffer)?;
        if read == 0 {
            return Ok(hasher.finalize());
        }
        hasher.update(&buffer[..read]);
        offset += read as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::{Faults, RealDisk, SimDisk};

    fn check_put_and_cleanup(disk: Arc<dyn Disk>, dir: &Path) {
        disk.create_dir_all(dir).unwrap();
        let leftover = dir.join("5");
        disk.open(&leftover, OpenMode::Create).unwrap().write_at(0, b"of a killed process").unwrap();
        let blob_store = BlobStore::open(disk.clone(), dir.to_owned()).unwrap();
        blob_store.sweep().unwrap();
        let bytes: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let put = blob_store.put(&bytes).unwrap();
        assert_eq!(disk.read_dir(dir).unwrap().len(), 1);
        let slice = put.slice(4000..8000);
        drop(put);
        blob_store.files.lock().values().filter_map(Weak::upgrade).for_each(|file| file.map.evict());
        assert_eq!(slice, bytes[4000..8000]);
        drop(slice);
        assert!(
            blob_store.files.lock().values().all(|file| file.upgrade().is_none()),
            "the file is dropped with its last reference"
        );
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    fn write_image(blob_store: &BlobStore, files: &[&Bytes]) -> io::Result<Vec<BlobMeta>> {
        let blobs: Vec<BlobMeta> = files.iter().map(|bytes| blob_store.meta_of(bytes).unwrap()).collect();
        blob_store.replace_image(&blobs, |file| file.sync_all()).map(|()| blobs)
    }

    fn check_image_retains_blob_files(disk: Arc<dyn Disk>, root: &Path) {
        let dir = root.join("blobs");
        let (open, names) = (|| BlobStore::open(disk.clone(), dir.clone()).unwrap(), || disk.read_dir(&dir).unwrap());
        let first = open();
        assert!(!disk.exists(&dir).unwrap(), "opening creates nothing");
        let (own, shared) = (first.put(&[1; 5000]).unwrap(), first.put(&[7; 9000]).unwrap());
        let blobs = write_image(&first, &[&own, &shared]).unwrap();
        drop((own, shared, first.put(b"garbage").unwrap()));
        assert_eq!(first.retained_bytes(), 14_000);
        assert_eq!(names(), ["0", "1", IMAGE]);

        drop(open().map_inherited(blobs[0], true).unwrap());
        assert_eq!(names(), ["0", "1", IMAGE], "reading deletes nothing");

        let next = open();
        let [own, shared] = [0, 1].map(|index| next.map_inherited(blobs[index], true).unwrap());
        assert!(own == [1; 5000][..] && shared == [7; 9000][..]);
        next.adopt_image(IMAGE, &[0, 1]).unwrap();
        next.sweep().unwrap();
        drop(own);
        assert!(next.replace_image(&[], |_| Err::<(), _>(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(names(), ["0", "1", IMAGE, STARTS], "a failed write leaves the old image");
        write_image(&next, &[&shared]).unwrap();
        drop(shared);
        assert_eq!(names(), ["1", IMAGE, STARTS]);
        next.remove_image();
        assert_eq!(names(), [STARTS]);
    }

    #[test]
    fn swept_image_stays_deleted_after_power_failure() {
        let (disk, dir) = (SimDisk::new(), Path::new("/blobs"));
        let open = || BlobStore::open(Arc::new(disk.clone()), dir.to_owned()).unwrap();
        write_image(&open(), &[]).unwrap();
        open().sweep().unwrap();
        disk.crash(0.0, 1);
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    /// Reading the truncated file through its mapping would raise SIGBUS.
    #[test]
    fn verify_detects_corruption_or_truncation_and_deletes_image() {
        for is_truncated in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let blob_store = BlobStore::open(Arc::new(RealDisk), dir.path().to_owned()).unwrap();
            let put = blob_store.put(&[7; 90_000]).unwrap();
            write_image(&blob_store, &[&put]).unwrap();
            assert_eq!(blob_store.handles()[0].verify().unwrap(), 90_000);
            let file = RealDisk.open(&dir.path().join("0"), OpenMode::Write).unwrap();
            if is_truncated { file.set_len(1) } else { file.write_at(5, b"x") }.unwrap();
            assert_eq!(blob_store.verify(&put).unwrap_err().kind(), io::ErrorKind::InvalidData);
            assert!(!dir.path().join(IMAGE).exists());
            assert!(write_image(&blob_store, &[&put]).is_err(), "no later image is published");
            assert!(!dir.path().join(IMAGE).exists());
        }
    }

    /// The process may exit at any point after it has found the corruption.
    #[test]
    fn corruption_cancels_an_image_in_progress() {
        let (disk, dir) = (Arc::new(SimDisk::new()), Path::new("/blobs"));
        let blob_store = BlobStore::open(disk.clone(), dir.to_owned()).unwrap();
        let replaced = blob_store.replace_image(&[], |_| {
            blob_store.blob_dir.mark_corrupt();
            assert_eq!(disk.read_dir(dir)?, [""; 0]);
            Ok(())
        });
        assert!(replaced.is_err());
    }

    #[test]
    fn mapped_file_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        for disk in [Arc::new(RealDisk) as Arc<dyn Disk>, Arc::new(SimDisk::new())] {
            let (blob_store, path) =
                (BlobStore::open(disk.clone(), dir.path().join("blobs")).unwrap(), dir.path().join("1"));
            let put = blob_store.put_at(&path, &[7; 90_000]).unwrap();
            assert_eq!(blob_store.put_at(&path, b"short").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            assert!(put == [7; 90_000][..] && fs::read(&*disk, &path).unwrap() == put);
        }
    }

    /// Returns the RSS of the mapping that starts at `bytes`, in kB.
    fn resident_kilobytes(bytes: &[u8]) -> u64 {
        let (maps, start) = (std::fs::read_to_string("/proc/self/smaps").unwrap(), bytes.as_ptr().addr());
        let mut lines = maps.lines().skip_while(|line| !line.starts_with(&format!("{start:08x}-")));
        let resident = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
        resident.trim_end_matches("kB").trim().parse().unwrap()
    }

    /// A scrub or snapshot must not leave every file resident.
    #[test]
    fn verified_or_evicted_file_is_not_resident() {
        let dir = tempfile::tempdir().unwrap();
        let blob_store = BlobStore::open(Arc::new(RealDisk), dir.path().to_owned()).unwrap();
        let (on_heap, put) = (vec![7; 1 << 20], blob_store.put(&vec![7; 1 << 20]).unwrap());
        blob_store.verify(&put).unwrap();
        assert_eq!(resident_kilobytes(&put), 0);
        mmap::page_in(&put);
        mmap::evict(&put);
        assert_eq!(resident_kilobytes(&put), 0);
        mmap::evict(&on_heap);
        assert!(put == on_heap, "eviction preserves both mapped and heap data");
    }

    /// Under memory pressure the kernel must learn which pages are hot, or one full scan displaces
    /// them all.
    #[test]
    fn eviction_temporarily_enables_read_ahead() {
        #[derive(Default)]
        struct RecordingMap {
            read_ahead: AtomicBool,
            evicted_with_read_ahead: AtomicBool,
        }
        impl Mapping for RecordingMap {
            fn bytes(&self) -> &[u8] {
                b"records"
            }
            fn evict(&self) {
                self.evicted_with_read_ahead.store(self.read_ahead.load(Ordering::Relaxed), Ordering::Relaxed);
            }
            fn set_read_ahead(&self, enabled: bool) {
                self.read_ahead.store(enabled, Ordering::Relaxed);
            }
        }
        for under_pressure in [false, true] {
            let map = RecordingMap::default();
            map.set_read_ahead(!under_pressure);
            evict_map(&map, under_pressure);
            assert!(map.evicted_with_read_ahead.into_inner());
            assert_eq!(map.read_ahead.into_inner(), !under_pressure);
        }
    }

    #[test]
    fn blob_files_are_retained_while_an_image_refers_to_them() {
        let dir = tempfile::tempdir().unwrap();
        check_image_retains_blob_files(Arc::new(RealDisk), dir.path());
        check_image_retains_blob_files(Arc::new(SimDisk::new()), Path::new("/"));
    }

    #[test]
    fn blob_file_is_deleted_with_last_reference() {
        let dir = tempfile::tempdir().unwrap();
        check_put_and_cleanup(Arc::new(RealDisk), &dir.path().join("blobs"));
        check_put_and_cleanup(Arc::new(SimDisk::new()), Path::new("/blobs"));
    }

    /// Startup needs as many mappings as the previous process had, so hitting the limit must not be
    /// fatal.
    #[test]
    fn unmappable_file_is_read_onto_the_heap() {
        let disk = SimDisk::new();
        let blob_store = BlobStore::open(Arc::new(disk.clone()), "/blobs".into()).unwrap();
        let path = Path::new("/another's");
        drop(blob_store.put_at(path, &[7; 9000]).unwrap());
        disk.set_faults(Faults { fail_mmap: true, ..Faults::default() });
        assert!(blob_store.put(&[8; 9000]).is_err(), "put fails, because the caller still has a copy");
        assert_eq!(blob_store.map_shared(path).unwrap(), [7; 9000][..]);
    }

    /// One bad sector in a checkpoint's blob file must not cause a crash loop, because the snapshot
    /// and the WAL hold the same data.
    #[test]
    fn unreadable_file_is_rejected_before_mapping() {
        let disk = SimDisk::new();
        let blob_store = BlobStore::open(Arc::new(disk.clone()), "/blobs".into()).unwrap();
        let path = Path::new("/another's");
        let put = blob_store.put_at(path, &[7; 3 * READ_CHUNK_BYTES / 2]).unwrap();
        for reads in 0..2 {
            disk.set_faults(Faults { fail_read_after: Some(reads), ..Faults::default() });
            assert!(blob_store.map_shared(path).is_err(), "after {reads} reads");
        }
        assert_eq!(blob_store.map_shared(path).unwrap(), put);
    }
}
