//! File system abstraction. A [`Disk`] opens [`File`]s, and kelson's durable I/O goes through these
//! two traits.
//!
//! The API covers only what the WAL, the data directory and snapshots need, and makes the
//! durability steps explicit ([`File::sync_data`], [`Disk::sync_dir`]). [`RealDisk`] uses the
//! operating system. [`SimDisk`] is in memory and can simulate a power failure at any write. It
//! also backs a server that has no data directory.

mod anchored;
pub mod compressed;
mod direct_writer;
pub mod encrypted;
pub mod progress;
mod read_only;
mod real;
mod sim;
#[cfg(test)]
mod tests;
mod uncached;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

pub(crate) use anchored::AnchoredDisk;
pub use read_only::ReadOnlyDisk;
pub(crate) use real::RealLock;
pub use real::{RealDisk, reject_pipe};
pub use sim::{Faults, SimDisk};

/// The write unit of the page cache and the disk. Writing full pages avoids a read-modify-write
/// cycle.
pub const PAGE_BYTES: usize = 4096;

/// Bytes written to a large file between syncs.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;
/// Bytes between syncs for a file that is written in the background, on the same disk as the WAL.
/// At this size the p99 put latency is 1.3 times its baseline, compared with 2.3 times at 4 MiB.
pub(crate) const BACKGROUND_SYNC_BYTES: u64 = 512 << 10;

/// The mode for [`Disk::open`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Like [`OpenMode::Write`], with direct I/O (`O_DIRECT`).
    ///
    /// Writes must be full pages from a [`PageBuffer`]. They block until the device has the data,
    /// and are visible through other handles. Reads of full pages return what is on the device,
    /// which after a failed sync can be less than the page cache shows.
    ///
    /// If direct I/O is unavailable or needs a larger alignment, the open or a write fails without
    /// effect, with an error that satisfies `os::fs::is_refused`.
    Direct,
    /// Opens a file for reading and writing. Creates it with mode 0600, or truncates it if it
    /// exists.
    Create,
}

/// Returns true if `error` reports a temporary lack of resources, such as memory or file
/// descriptors. Such an error says nothing about the data, and a retry may succeed.
pub fn is_transient(error: &(dyn std::error::Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else { return error.source().is_some_and(is_transient) };
    let is_transient_kind =
        matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
            || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE));
    // `io::Error::source` skips the wrapped error itself, so use `get_ref`.
    is_transient_kind || error.get_ref().is_some_and(|cause| is_transient(cause))
}

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Dir,
    /// Anything else.
    File,
}

/// Free and total space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes available for writing.
    pub free_bytes: u64,
    /// Total capacity in bytes.
    pub total_bytes: u64,
}

/// The identity, size and last change of a file. Hard links compare equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileStat {
    /// The file system.
    pub device: u64,
    /// The file within its file system.
    pub inode: u64,
    /// The space that the file takes.
    pub allocated_bytes: u64,
    /// The time of the last change, in seconds and nanoseconds.
    pub changed_at: (i64, i64),
}

/// A file lock, released on drop or when the process exits.
pub trait Lock: Send + Sync {}

/// A file system.
///
/// # Contract
/// A directory change (create, rename, remove) may or may not survive a power failure until
/// [`Disk::sync_dir`] on the containing directory returns. Renames are atomic. All methods may be
/// called concurrently.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file. Fails with `NotFound` if the file is missing or, for [`OpenMode::Create`], if
    /// its directory is.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Like [`OpenMode::Read`], but reads go to the device if the system has a way to do that.
    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path, OpenMode::Read)
    }
    /// Like [`OpenMode::Create`], for a potentially large file that is written sequentially and not
    /// read soon. Writes, and their errors, may be deferred until the file is synced or read
    /// through this handle.
    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path, OpenMode::Create)
    }
    /// Like [`OpenMode::Create`], but fails with `AlreadyExists` if the path exists.
    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if self.exists(path)? { Err(io::ErrorKind::AlreadyExists.into()) } else { self.open(path, OpenMode::Create) }
    }
    /// Returns the type of `path`, or `None` if it does not exist.
    fn kind(&self, path: &Path) -> io::Result<Option<Kind>>;
    /// Returns the sorted file names in a directory.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory with mode 0700 in an existing parent, without syncing.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Renames a file, replacing any file at `to`. A directory can replace only an empty directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks a file. Its space is freed when the last handle is dropped.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes all changes to the directory's own entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on a directory or file. A missing file is created, and an existing
    /// file is not truncated. Returns `None` if the lock is already held.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;

    /// Like [`Disk::lock`], but takes a shared lock and writes nothing. Fails with `NotFound` if
    /// `path` does not exist.
    fn lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        match self.kind(path)? {
            Some(_) => self.lock(path),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Returns the space on the file system that holds a directory, or `None` if unknown.
    fn space(&self, _dir: &Path) -> io::Result<Option<Space>> {
        Ok(None)
    }

    /// Returns the metadata of `path`, or `None` if it is missing or the disk keeps none.
    fn stat(&self, _path: &Path) -> io::Result<Option<FileStat>> {
        Ok(None)
    }

    /// Checks the permission to write in `dir`, or to create it, without writing.
    fn check_writable(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Returns the mount point of the file system that holds `path`, or would hold it once created.
    /// `None` if unknown.
    fn mount_point(&self, _path: &Path) -> Option<PathBuf> {
        None
    }

    /// Returns an identifier that changes only when the machine restarts, as after a power failure.
    /// `None` if unavailable.
    fn boot_id(&self) -> Option<String> {
        None
    }

    /// Returns true if `path` exists.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.kind(path)?.is_some())
    }

    /// Durably creates a directory and any missing ancestors. Does nothing if the directory exists.
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if path.as_os_str().is_empty() || self.kind(path)? == Some(Kind::Dir) {
            return Ok(());
        }
        let parent = parent_of(path);
        self.create_dir_all(parent)?;
        match self.create_dir(path) {
            // Members that start together may share a parent directory.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && self.kind(path)? == Some(Kind::Dir) => {}
            created => created?,
        }
        self.sync_dir(parent)
    }
}

/// An open file with positional I/O. There is no cursor, so readers and the writer can share a
/// handle.
///
/// # Contract
/// A write is immediately visible to reads. It survives a power failure once a sync that started
/// after the write has returned.
///
/// After a failed sync, any write since the last successful sync may be lost. Syncing again does
/// not help, because the kernel may have marked the pages clean.
pub trait File: Send + Sync {
    /// Reads at `offset` until the buffer is full or the file ends. Returns the number of bytes
    /// read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Returns true if it filled `buffer` from `offset` without waiting for the disk. Otherwise the
    /// buffer's content is unspecified, and the caller uses [`File::read_at`], which reports errors.
    fn try_read_at(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }
    /// Writes all of `bytes` at `offset`. After an error, any part of them may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Extends the file with zeroes to at least `len` bytes, reserving the space if the file system
    /// supports it.
    fn preallocate(&self, len: u64) -> io::Result<()>;
    /// Truncates or zero-extends the file to exactly `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the written bytes and the length durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Like [`File::sync_data`], but also syncs all metadata (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns true if the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

impl std::fmt::Debug for dyn File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("File")
    }
}

/// A reusable page-aligned buffer, as required by [`OpenMode::Direct`].
#[derive(Debug, Default)]
pub struct PageBuffer {
    bytes: Vec<u8>,
}

impl PageBuffer {
    /// Concatenates `parts` in the buffer, zero-padded to a page boundary.
    pub(crate) fn fill_from(&mut self, parts: &[&[u8]]) -> &mut [u8] {
        let len = parts.iter().map(|part| part.len()).sum::<usize>().next_multiple_of(PAGE_BYTES);
        if self.bytes.len() < len + PAGE_BYTES {
            self.bytes = vec![0; len.next_power_of_two() + PAGE_BYTES];
        }
        let start = self.bytes.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        let pages = &mut self.bytes[start..start + len];
        let mut rest = &mut *pages;
        for part in parts {
            let (target, tail) = rest.split_at_mut(part.len());
            target.copy_from_slice(part);
            rest = tail;
        }
        rest.fill(0);
        pages
    }

    /// Frees the buffer if it is larger than `bytes_max`.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        if self.bytes.len() > bytes_max + PAGE_BYTES {
            self.bytes = Vec::new();
        }
    }
}

/// Adapts a [`File`] to [`io::Read`] and [`io::Write`], with a private cursor.
#[derive(Debug)]
pub struct Stream {
    file: Arc<dyn File>,
    offset: u64,
    end: u64,
    /// Bytes written between syncs.
    sync_interval_bytes: u64,
}

impl Stream {
    /// Creates a stream over the byte range `from..end`.
    pub fn new(file: Arc<dyn File>, from: u64, end: u64) -> Self {
        Self { file, offset: from, end, sync_interval_bytes: SYNC_INTERVAL_BYTES }
    }

    /// Creates a writer for an empty file that shares a disk with the WAL. Syncs every
    /// [`BACKGROUND_SYNC_BYTES`].
    pub fn background_writer(file: Arc<dyn File>) -> Self {
        Self { file, offset: 0, end: 0, sync_interval_bytes: BACKGROUND_SYNC_BYTES }
    }

    /// Returns the underlying file.
    pub(crate) fn into_file(self) -> Arc<dyn File> {
        self.file
    }
}

impl io::Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = usize::try_from(self.end.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        let len = buffer.len().min(remaining);
        let read = self.file.read_at(self.offset, &mut buffer[..len])?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl io::Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_and_sync_every(&*self.file, self.offset, bytes, self.sync_interval_bytes)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends to a potentially large file, syncing every `SYNC_INTERVAL_BYTES`. With a single sync at
/// the end, WAL syncs on the same disk would have to wait for the entire file.
pub fn write_with_periodic_sync(file: &dyn File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    write_and_sync_every(file, offset, bytes, SYNC_INTERVAL_BYTES)
}

fn write_and_sync_every(file: &dyn File, offset: u64, bytes: &[u8], sync_interval_bytes: u64) -> io::Result<()> {
    file.write_at(offset, bytes)?;
    let end = offset + bytes.len() as u64;
    if end / sync_interval_bytes > offset / sync_interval_bytes { file.sync_data() } else { Ok(()) }
}

/// Returns the directory that contains `path`, or `.` for a bare file name.
pub fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ if path.is_absolute() => path,
        _ => Path::new("."),
    }
}

/// Returns `path` relative to `dir`, if their names show that it is `dir` or lies below it. Symbolic
/// links are not resolved.
pub(crate) fn path_below(dir: &Path, path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let inner = path.strip_prefix(std::path::absolute(dir).ok()?).ok()?;
    inner.iter().all(|name| name != "..").then(|| inner.to_owned())
}

/// Reads the entire content of a small file.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    read_all(&*disk.open(path, OpenMode::Read)?)
}

/// Like [`read`], for an open file.
pub(crate) fn read_all(file: &dyn File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.len()? as usize];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Replaces a small file atomically and durably. A power failure during the call leaves either the
/// old or the new content.
pub fn replace(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let temp_path = Path::new(&name);
    let file = disk.open(temp_path, OpenMode::Create)?;
    file.write_at(0, bytes)?;
    file.sync_all()?;
    disk.rename(temp_path, path)?;
    disk.sync_dir(parent_of(path))
}
