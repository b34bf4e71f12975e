//! File locks that prevent two processes from using the same member.
//!
//! `member/` and the WAL directory are locked directly, so the lock moves with them and needs no
//! write. Earlier releases lock only the `lock` files in `--data-dir` and `--wal-dir`. Those are
//! locked too, and are created when startup is committed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::member_scope::check_cancelled;
use kelson_base::tunable::Tunable;

use super::error::io_error;
use super::{ETCD_DB, Error, LOCK, Paths, is_same_dir, kind};
use crate::storage::fs::{self, Disk, Lock, OpenMode};

/// Number of attempts to acquire a held lock. Retries are needed because a forked child shares
/// every open file until it calls `exec`.
const ATTEMPTS: u32 = 10;
/// Number of attempts if the `lock` file holds this process's PID. A stopped member keeps its locks
/// until its last write completes. Amounts to one minute, or less in tests.
const SAME_PID_ATTEMPTS: Tunable<u32> = Tunable::new(1200, 40);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Number of attempts after which the wait is logged.
const SILENT_ATTEMPTS: u32 = 20;

/// The locks held on one data directory. A lock is released when its last clone is dropped.
#[derive(Clone)]
pub(super) struct Locks {
    /// True for read-only access, which takes shared locks.
    is_shared: bool,
    held: Vec<(PathBuf, Arc<dyn Lock>)>,
}

impl Locks {
    pub(super) fn new(is_shared: bool) -> Self {
        Self { is_shared, held: Vec::new() }
    }

    /// Locks every existing lock file and directory that is not locked yet. Writes nothing.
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

    /// Takes the lock that etcd holds while it runs, if its database exists.
    pub(super) fn acquire_etcd_database(&mut self, disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
        let db = paths.root.join(ETCD_DB);
        if kind(disk, &db)?.is_none() {
            return Ok(());
        }
        // A shared lock excludes etcd too, and lets the offline tools read the file.
        self.acquire(disk, &db, fs::parent_of(&db), true)
    }

    /// Releases the lock that was taken on `path`.
    pub(super) fn release(&mut self, path: &Path) {
        self.held.retain(|(held, _)| held != path);
    }

    /// Creates and locks the `lock` files, and writes the PID to them. Permission and disk-full
    /// errors are only logged.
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

    /// Locks an existing `lock` file. Falls back to a shared lock, or to none, if permission is
    /// denied.
    fn acquire_file(&mut self, disk: &dyn Disk, path: &Path, dir: &Path) -> Result<(), Error> {
        super::ignore_not_writable(match self.acquire(disk, path, dir, self.is_shared) {
            Err(Error::NotWritable { .. }) => self.acquire(disk, path, dir, true),
            result => result,
        })
    }

    /// Locks the file or directory `path`. The `lock` file in `dir` identifies the holder.
    fn acquire(&mut self, disk: &dyn Disk, path: &Path, dir: &Path, is_shared: bool) -> Result<(), Error> {
        if self.held.iter().any(|(held, _)| is_same_dir(held, path)) {
            return Ok(());
        }
        let was_dir = kind(disk, path)? == Some(fs::Kind::Dir);
        let mut attempts = 1;
        loop {
            check_cancelled().map_err(io_error("lock", path))?;
            let lock = if is_shared { disk.lock_shared(path) } else { disk.lock(path) };
            if let Some(lock) = lock.map_err(io_error("lock", path))? {
                self.held.push((path.to_owned(), lock.into()));
                return Ok(());
            }
            let pid = fs::read(disk, &dir.join(LOCK)).ok();
            let pid = pid.and_then(|bytes| std::str::from_utf8(&bytes).ok()?.trim().parse().ok());
            if attempts >= if pid == Some(std::process::id()) { SAME_PID_ATTEMPTS.get() } else { ATTEMPTS } {
                return Err(Error::InUse { dir: dir.to_owned(), pid });
            }
            if attempts == SILENT_ATTEMPTS {
                // A process in another container can have the same PID.
                tracing::info!(
                    dir = %dir.display(),
                    "waiting for the lock, which is held by a process with the same PID"
                );
            }
            attempts += 1;
            std::thread::sleep(RETRY_DELAY);
            // A failed restore removes its directories, and locking a missing path would create a file.
            if was_dir && kind(disk, path)?.is_none() {
                return Err(Error::InUse { dir: dir.to_owned(), pid });
            }
        }
    }
}

/// Returns the directories that have a `lock` file.
pub(super) fn file_dirs(paths: &Paths) -> impl Iterator<Item = &PathBuf> {
    [Some(&paths.root), paths.has_wal_dir.then_some(&paths.wal)].into_iter().flatten()
}

fn write_pid(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    let file = disk.open(path, OpenMode::Write).map_err(io_error("open", path))?;
    let pid = format!("{}\n", std::process::id());
    // Truncate last: on a full disk the file could not grow again.
    file.write_at(0, pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64)).map_err(io_error("write", path))
}
