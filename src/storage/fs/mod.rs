//! The only door to the file system: a [`Disk`] gives out [`File`]s, and everything durable goes through the two.
//!
//! Not a general file API: it holds what the log, the data directory and the snapshots need, and makes the steps
//! that durability needs visible ([`File::sync_data`], [`Disk::sync_dir`]). [`RealDisk`] is the machine's;
//! [`SimDisk`] lives in memory, can lose power at any write, and is also what a server without a data directory uses.

#[cfg_attr(not(feature = "full"), path = "compressed/absent.rs")]
pub mod compressed;
mod direct_writer;
pub mod encrypted;
#[cfg(feature = "mutants")]
mod fake_sync;
pub mod progress;
mod read_only;
mod real;
mod sim;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::io::Errno;

pub use read_only::ReadOnlyDisk;
pub use real::RealDisk;
pub use sim::{Faults, SimDisk};

/// The unit in which caches and disks write; writes that cover whole pages need no read first.
pub const PAGE_BYTES: usize = 4096;

/// Bytes of a large file between two syncs.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;
/// The same for one that is written slowly, beside the log. With steps of 4 MiB the p99 of puts was 2.3 times its usual; with these it is 1.3.
pub const BACKGROUND_SYNC_BYTES: u64 = 512 << 10;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, to be read.
    Read,
    /// An existing file, to be read and written.
    Write,
    /// As [`Open::Write`], past the system's cache: whoever writes gives whole pages, from a [`PageBuffer`], and waits until the
    /// disk has them. Others who have the file open see what was written. Whoever reads whole pages gets what the disk has, which is
    /// less than others see after a failed sync. `InvalidInput` or `Unsupported` where there is
    /// no such thing; `InvalidInput` from a write, of which nothing was done, where pages are larger.
    Direct,
    /// To be read and written; made if absent (mode 0600), emptied if present.
    Create,
}

/// The disk as a log has it: with the bugs that are planted in it, in a build that has any.
pub fn for_wal(disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
    #[cfg(feature = "mutants")]
    let disk = Arc::new(fake_sync::FakeSyncDisk(disk));
    disk
}

/// Whether an error says that the machine lacked something for a moment, such as memory or room for one more open file, and nothing of
/// what was to be read: whoever tries again may find all in order.
pub fn is_transient(error: &(dyn std::error::Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else { return error.source().is_some_and(is_transient) };
    let is_transient_kind =
        matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
            || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE));
    // What it was made of is not its source.
    is_transient_kind || error.get_ref().is_some_and(|cause| is_transient(cause))
}

/// What a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Dir,
    /// Anything else.
    File,
}

/// What a file system has room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that may still be written.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
}

/// Holds an exclusive lock until dropped (or until the process ends).
pub trait Lock: Send + Sync {}

/// A file system.
///
/// Contract: a change of names (create, rename, remove, a new directory) may be lost in a power cut until
/// [`Disk::sync_dir`] of the directory that holds the name has returned, and so may be kept. A rename happens wholly
/// or not at all. Any number of threads may call at once.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file. `NotFound` if it, or for [`Open::Create`] its directory, is absent.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// As [`Open::Create`], for a file that may become long, is written from its start to its end, and is not read soon. What is written
    /// may wait in the process until the file is synced or read through this handle, and an error may come only then.
    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path, OpenMode::Create)
    }
    /// As [`Open::Create`], but `AlreadyExists` if the path names anything.
    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if self.exists(path)? { Err(io::ErrorKind::AlreadyExists.into()) } else { self.open(path, OpenMode::Create) }
    }
    /// What the path names, `None` if nothing.
    fn kind(&self, path: &Path) -> io::Result<Option<Kind>>;
    /// Names in a directory, sorted, without their path.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Makes one directory (mode 0700) in an existing one; not yet durable.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Gives a file another name, replacing what had it; or a directory with all that is in it, to take an empty one's place.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Gives a file a further name, which nothing has yet. Not every file system can.
    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Removes a file's name; the space is free when the last handle is dropped.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes every change of names directly in this directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on a directory, or on a file, which is made if absent and keeps its
    /// content. `None` if another holds it.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;

    /// As [`Disk::lock`], for who only reads, where nothing may be written: on a file that is there, `NotFound` if it is not.
    /// Others may have the same lock, and nobody the exclusive one.
    fn lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        match self.kind(path)? {
            Some(_) => self.lock(path),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// What the file system that holds a directory has room for; `None` where nobody can tell.
    fn space(&self, _dir: &Path) -> io::Result<Option<Space>> {
        Ok(None)
    }

    /// Something that is another after a power cut, and the same until then; `None` where nobody can tell.
    fn boot_id(&self) -> Option<String> {
        None
    }

    /// Whether the path names anything.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.kind(path)?.is_some())
    }

    /// Makes a directory and those above it, each durable in its parent; nothing to do if it is there.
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

/// An open file, addressed by offset; no cursor, so that readers and the writer do not disturb each other.
///
/// Contract: what is written is seen by every later read at once, and survives a power cut once a sync that began
/// after the write has returned. After a failed sync nothing is known about the writes since the last good one, and
/// syncing again does not bring them back: the pages may count as clean.
pub trait File: Send + Sync {
    /// Reads at `offset` until the buffer is full or the file ends; returns the bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`; after an error any part of them may be there.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the file at least `len` bytes long with space reserved for them where the file system can; the new bytes
    /// read as zeroes.
    fn preallocate(&self, len: u64) -> io::Result<()>;
    /// Cuts or extends (with zeroes) to exactly `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the written bytes and the length durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// As [`File::sync_data`], with all metadata (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// All of the file as memory. From then on nobody may write to it or cut it.
    fn map(&self) -> io::Result<Arc<dyn Mapping>>;
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A file as memory: a page of it is read from the disk when somebody looks at it.
///
/// Contract: a file that can no longer be read ends the process. So it holds only what has another copy, for the next start.
pub trait Mapping: Send + Sync {
    /// What lies in the file.
    fn bytes(&self) -> &[u8];
    /// Gives back the memory of the pages that were looked at; the next look brings them again.
    fn evict(&self);
    /// Whether a look that has to wait for the disk brings what lies around it, too: good for whoever reads one after the other,
    /// and a waste where memory is short.
    fn set_read_ahead(&self, enabled: bool);
}

impl std::fmt::Debug for dyn File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("File")
    }
}

/// Whole pages that begin at a page's start in memory, too, as [`Open::WritePages`] wants them. Its memory is reused.
#[derive(Debug, Default)]
pub struct PageBuffer {
    bytes: Vec<u8>,
}

impl PageBuffer {
    /// The parts behind each other, and zeroes up to the end of a page.
    pub fn fill_from(&mut self, parts: &[&[u8]]) -> &mut [u8] {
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

    /// Gives memory of more than `bytes_max` back.
    pub fn shrink_to(&mut self, bytes_max: usize) {
        if self.bytes.len() > bytes_max + PAGE_BYTES {
            self.bytes = Vec::new();
        }
    }
}

/// A part of a file as a stream to read, or a file to write from its start on; without a position that others share.
#[derive(Debug)]
pub struct Stream {
    file: Arc<dyn File>,
    offset: u64,
    end: u64,
    /// Between two syncs.
    sync_interval_bytes: u64,
}

impl Stream {
    /// The bytes of `from .. end`.
    pub fn new(file: Arc<dyn File>, from: u64, end: u64) -> Self {
        Self { file, offset: from, end, sync_interval_bytes: SYNC_INTERVAL_BYTES }
    }

    /// An empty file to be written beside a log, and so synced every [`STEP_BYTES`].
    pub fn background_writer(file: Arc<dyn File>) -> Self {
        Self { file, offset: 0, end: 0, sync_interval_bytes: BACKGROUND_SYNC_BYTES }
    }

    /// Back to the file.
    pub fn into_file(self) -> Arc<dyn File> {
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

/// Adds to a file that may become large, and syncs it every `PACE_BYTES`: were it synced only at its end, the log's own
/// syncs would wait behind all of it on the same disk.
pub fn write_with_periodic_sync(file: &dyn File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    write_and_sync_every(file, offset, bytes, SYNC_INTERVAL_BYTES)
}

fn write_and_sync_every(file: &dyn File, offset: u64, bytes: &[u8], sync_interval_bytes: u64) -> io::Result<()> {
    file.write_at(offset, bytes)?;
    let end = offset + bytes.len() as u64;
    if end / sync_interval_bytes > offset / sync_interval_bytes { file.sync_data() } else { Ok(()) }
}

/// The directory that holds `path`'s name; the current one for a bare name.
pub fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ if path.is_absolute() => path,
        _ => Path::new("."),
    }
}

/// The whole content of a small file.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()? as usize];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Replaces a small file's content so that after a power cut either the old or the new content is there, whole, and
/// after the return the new one.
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
