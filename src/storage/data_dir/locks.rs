//! The locks that keep two processes out of one member.
//!
//! `member/` and the WAL directory are locked themselves, so the lock moves with them and needs no
//! write. Earlier releases lock only the `lock` files of `--data-dir` and `--wal-dir`; these are
//! locked too, and created once a start is certain.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::io_error;
use super::{Error, LOCK, Paths, is_same_dir, kind};
use crate::storage::fs::{self, Disk, Lock, OpenMode};

/// Attempts at a lock that is held. A child that this process has just forked shares every open
/// file until it executes its program.
const ATTEMPTS: u32 = 10;
/// Attempts when the `lock` file names this process: a stopped member keeps its locks until its
/// last file is written. That is a minute, and less in tests.
const SAME_PID_ATTEMPTS: u32 = if cfg!(test) { 40 } else { 1200 };
/// The pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Attempts after which the wait is logged.
const SILENT_ATTEMPTS: u32 = 20;

/// The locks that are held.
pub(super) struct Locks {
    /// Readers share their locks with each other.
    is_shared: bool,
    held: Vec<(PathBuf, Box<dyn Lock>)>,
}

impl Locks {
    pub(super) fn new(is_shared: bool) -> Self {
        Self { is_shared, held: Vec::new() }
    }

    /// Locks whatever exists and is not locked yet. Writes nothing.
    pub(super) fn acquire_existing(&mut self, disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
        let wal_owner = if paths.has_wal_dir { &paths.wal } else { &paths.root };
        for dir in file_dirs(paths) {
            let path = dir.join(LOCK);
            if kind(disk, dir)? == Some(fs::Kind::Dir) && kind(disk, &path)?.is_some() {
                self.acquire_file(disk, &path, dir)?;
            }
        }
        for (dir, owner) in [(&paths.member, &paths.root), (&paths.wal, wal_owner)] {
            if kind(disk, dir)?.is_some() {
                self.acquire(disk, dir, owner, self.is_shared)?;
            }
        }
        Ok(())
    }

    /// Creates and locks the `lock` files, and writes the pid into them. The member does without a
    /// file that it has no permission or no space for.
    pub(super) fn create_files(&mut self, disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
        for dir in file_dirs(paths) {
            let path = dir.join(LOCK);
            match self.acquire(disk, &path, dir, false).and_then(|()| write_pid(disk, &path)) {
                Err(error) if error.is_disk_full() || matches!(error, Error::NotWritable { .. }) => {
                    tracing::info!(%error, "cannot write the PID to the lock file");
                }
                written => written?,
            }
        }
        Ok(())
    }

    /// Locks an existing `lock` file as far as its permissions allow.
    fn acquire_file(&mut self, disk: &dyn Disk, path: &Path, dir: &Path) -> Result<(), Error> {
        super::ignore_not_writable(match self.acquire(disk, path, dir, self.is_shared) {
            Err(Error::NotWritable { .. }) => self.acquire(disk, path, dir, true),
            result => result,
        })
    }

    /// Locks `path`, a file or a directory. `dir` has the `lock` file that names the holder.
    fn acquire(&mut self, disk: &dyn Disk, path: &Path, dir: &Path, is_shared: bool) -> Result<(), Error> {
        if self.held.iter().any(|(held, _)| is_same_dir(held, path)) {
            return Ok(());
        }
        let mut attempts = 1;
        loop {
            let lock = if is_shared { disk.lock_shared(path) } else { disk.lock(path) };
            if let Some(lock) = lock.map_err(io_error("lock", path))? {
                self.held.push((path.to_owned(), lock));
                return Ok(());
            }
            let pid = fs::read(disk, &dir.join(LOCK)).ok();
            let pid = pid.and_then(|bytes| std::str::from_utf8(&bytes).ok()?.trim().parse().ok());
            if attempts >= if pid == Some(std::process::id()) { SAME_PID_ATTEMPTS } else { ATTEMPTS } {
                return Err(Error::InUse { dir: dir.to_owned(), pid });
            }
            if attempts == SILENT_ATTEMPTS {
                // In another container that may be another process.
                tracing::info!(dir = %dir.display(), "waiting for the lock, which is held by a process with the same PID");
            }
            attempts += 1;
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

/// The directories that have a `lock` file.
pub(super) fn file_dirs(paths: &Paths) -> impl Iterator<Item = &PathBuf> {
    [Some(&paths.root), paths.has_wal_dir.then_some(&paths.wal)].into_iter().flatten()
}

fn write_pid(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    let file = disk.open(path, OpenMode::Write).map_err(io_error("open", path))?;
    let pid = format!("{}\n", std::process::id());
    // Truncate last: on a full disk the file could not grow again.
    file.write_at(0, pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64)).map_err(io_error("write", path))
}
