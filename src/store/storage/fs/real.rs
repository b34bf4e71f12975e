//! The production [`Disk`], implemented with `std::fs`.

use std::os::unix::fs::{DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use kelson_base::{os, pending_io};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::direct_writer::DirectWriter;
use super::uncached::UncachedFile;
use super::{Disk, File, FileStat, Kind, Lock, OpenMode, Space};

/// As in etcd, only the owner may access a member's files.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

struct RealFile(fs::File);

/// A file whose `flock` is released on drop. The kernel also releases it when the process dies, so a
/// stale lock file never blocks startup.
pub(crate) struct RealLock {
    pub file: fs::File,
}

impl Lock for RealLock {}

impl Drop for RealLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that the host program is spawning shares the open file
        // until its `exec`.
        if let Err(error) = flock(&self.file, FlockOperation::Unlock) {
            tracing::debug!(%error, "cannot unlock a file before closing it");
        }
    }
}

/// Returns the canonical form of `path`, or of its nearest ancestor that exists.
fn nearest_existing(path: &Path) -> io::Result<PathBuf> {
    let existing = std::path::absolute(path)?.ancestors().find_map(|path| path.canonicalize().ok());
    existing.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Checks `path` before it is opened, because opening a named pipe blocks until another process opens
/// its other end.
///
/// # Errors
/// Fails if `path` is a named pipe.
pub fn reject_pipe(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is a named pipe, not a file"));
    }
    Ok(())
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let _operation = pending_io::begin();
        reject_pipe(path)?;
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Direct => options.write(true).custom_flags(os::fs::direct_io_flag()?),
            OpenMode::Create => options.write(true).create(true).truncate(true),
        };
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        reject_pipe(path)?;
        Ok(Arc::new(UncachedFile::open(path)?))
    }

    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.open(path, OpenMode::Create)?;
        // Not every file system supports direct I/O.
        let Ok(direct) = self.open(path, OpenMode::Direct) else { return Ok(file) };
        Ok(Arc::new(DirectWriter::new(file, direct)))
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new().read(true).write(true).create_new(true).mode(FILE_MODE).open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        match fs::metadata(path) {
            Ok(metadata) => Ok(Some(if metadata.is_dir() { Kind::Dir } else { Kind::File })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().mode(DIR_MODE).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _operation = pending_io::begin();
        // Preserve the owner, because root may be replacing a file that a service must open later.
        // Without permission to chown, the new file stays with the caller.
        if let (Ok(new), Ok(old)) = (fs::metadata(from), fs::metadata(to))
            && old.is_file()
            && new.uid() != old.uid()
        {
            drop(os::fs::set_owner(from, old.uid(), old.gid()));
        }
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let _operation = pending_io::begin();
        fs::File::open(path)?.sync_all()
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        let Ok([free_bytes, total_bytes]) = os::fs::space(dir) else {
            // If the directory is accessible, its file system just does not report its space.
            return fs::metadata(dir).map(|_| None);
        };
        // No blocks means unknown or unlimited: ramfs, tmpfs with `size=0`, FUSE without statfs.
        Ok((total_bytes > 0).then_some(Space { free_bytes, total_bytes }))
    }

    fn stat(&self, path: &Path) -> io::Result<Option<FileStat>> {
        match fs::metadata(path) {
            Ok(file) => Ok(Some(FileStat {
                device: file.dev(),
                inode: file.ino(),
                // `st_blocks` has this unit on every file system.
                allocated_bytes: file.blocks() * 512,
                changed_at: (file.ctime(), file.ctime_nsec()),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn check_writable(&self, dir: &Path) -> io::Result<()> {
        match rustix::fs::access(nearest_existing(dir)?, rustix::fs::Access::WRITE_OK) {
            // The first write decides instead.
            Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::INVAL) => Ok(()),
            checked => Ok(checked?),
        }
    }

    fn mount_point(&self, path: &Path) -> Option<PathBuf> {
        nearest_existing(path).ok()?.ancestors().find(|dir| os::fs::is_mount_point(dir)).map(Path::to_owned)
    }

    fn boot_id(&self) -> Option<String> {
        os::fs::boot_id()
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let file = match path.is_dir() {
            true => fs::File::open(path)?,
            false => {
                fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(FILE_MODE).open(path)?
            }
        };
        take_lock(file, FlockOperation::NonBlockingLockExclusive)
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        reject_pipe(path)?;
        take_lock(fs::File::open(path)?, FlockOperation::NonBlockingLockShared)
    }
}

fn take_lock(file: fs::File, operation: FlockOperation) -> io::Result<Option<Box<dyn Lock>>> {
    match flock(&file, operation) {
        Ok(()) => Ok(Some(Box::new(RealLock { file }))),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Reports an exceeded quota as `ENOSPC`, so that callers wait for space in both cases.
fn quota_as_no_space(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::QuotaExceeded { Errno::NOSPC.into() } else { error }
}

impl File for RealFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let _operation = pending_io::begin();
        let mut read = 0;
        while read < buffer.len() {
            match self.0.read_at(&mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(bytes) => read += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        os::fs::try_read_at(&self.0, offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _operation = pending_io::begin();
        self.0.write_all_at(bytes, offset).map_err(quota_as_no_space)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        os::fs::preallocate(&self.0, len).map_err(quota_as_no_space)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _operation = pending_io::begin();
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        let _operation = pending_io::begin();
        self.0.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_released_while_a_child_shares_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = fs::File::open(dir.path()).unwrap();
        let _inherited = file.try_clone().unwrap();
        let lock = take_lock(file, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(RealDisk.lock(dir.path()).unwrap().is_none());
        drop(lock);
        assert!(RealDisk.lock(dir.path()).unwrap().is_some());
    }

    #[test]
    fn named_pipe_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        // With a writer, an open that wrongly succeeds fails the test instead of hanging it.
        let _writer = fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let errors = [
            RealDisk.open(&path, OpenMode::Read).err(),
            RealDisk.open_uncached(&path).err(),
            RealDisk.lock_shared(&path).err(),
        ];
        for error in errors {
            assert!(error.unwrap().to_string().contains("named pipe"));
        }
    }

    #[test]
    fn total_space_matches_statvfs() {
        let dir = tempfile::tempdir().unwrap();
        let stats = rustix::fs::statvfs(dir.path()).unwrap();
        let total_bytes = RealDisk.space(dir.path()).unwrap().map_or(0, |space| space.total_bytes);
        // The size of a pooled file system, such as ZFS, can change between the calls.
        assert!(total_bytes.abs_diff(stats.f_blocks * stats.f_frsize) <= total_bytes / 10);
        assert!(RealDisk.space(&dir.path().join("missing")).is_err());
    }
}
