//! The only code that calls sled. `persist::index` keeps a cache in it, and `persist::upgrade` reads
//! the checkpoints of release 0.1.0.
//!
//! sled 1.0 is an unmaintained alpha, so no database outlives one call, and each call runs on a thread
//! that the caller can abandon. That covers these behaviours, found by reading its source:
//!
//! | sled behaviour | Workaround |
//! |---|---|
//! | The flusher thread aborts the process on error | No flusher; [`write()`] flushes once |
//! | After a failed flush, a flush or drop hangs | After any error the handle is leaked |
//! | Corrupt pages cause panics, deadlocks or endless loops | The caller stops waiting after a timeout |
//! | A metadata snapshot without a log is deleted | An empty log is created first |
//! | Accessed data stays in memory despite the cache limit | A scan reopens the database |
//!
//! sled runs the `sync` command twice on open, which waits for all dirty pages on the machine. It goes
//! on if `sync` is not on the `PATH`, which the binary arranges in `process::sled_workaround`.

pub(crate) mod checkpoint;
pub mod test_util;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, thread};

use kelson_base::{member_scope, memory_budget};

use super::data_file::{invalid, with_path};
use super::disk_space::require_free_space;
use super::fs::{Disk, RealDisk, is_transient};

/// Entries per leaf. It cannot be changed for an existing database.
const FANOUT: usize = 128;
/// The size of sled's nominal cache. It is small because no entry is read twice.
const CACHE_BYTES: usize = 4 << 20;
/// sled's memory per entry: a leaf slot and two reference counts, with padding.
const ENTRY_OVERHEAD_BYTES: usize = 48;
/// sled's default level, 3, takes twice as long for 10% less output.
const ZSTD_LEVEL: i32 = 1;
/// The disk space that sled may need beyond the data, because it rewrites its metadata on open.
const FREE_BYTES_MIN: u64 = 4 << 20;
/// The threads of a closed database release its lock after a short delay.
const LOCK_ATTEMPTS: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A key and its value.
pub type Entry = (Vec<u8>, Vec<u8>);

/// Creates a database with `entries` in the new directory `dir`, and syncs it. Blocks.
///
/// # Errors
/// Fails on an I/O error, or if sled panics or makes no progress for `timeout`.
pub fn write(dir: &Path, entries: Vec<Entry>, timeout: Duration) -> io::Result<()> {
    // sled creates its files with the default permissions, so their directory must be private.
    RealDisk.create_dir_all(dir)?;
    supervise(dir, timeout, |dir, _| {
        let db = open(dir)?;
        for (key, value) in entries {
            db.insert(key, value)?;
        }
        db.flush()?;
        drop(ManuallyDrop::into_inner(db));
        Ok(())
    })?;
    // sled syncs its pages and its metadata log, but not all of its small files and directories.
    sync_tree(dir)
}

/// Returns all entries of the small database in `dir`, in key order. Blocks.
///
/// # Errors
/// See [`write()`].
pub fn read(dir: &Path, timeout: Duration) -> io::Result<Vec<Entry>> {
    supervise(dir, timeout, |dir, has_progressed| {
        let mut entries = Vec::new();
        scan(dir, has_progressed, |_, key, value| {
            entries.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        Ok(entries)
    })
}

/// sled's handle, which an error or a panic leaks.
type Db = ManuallyDrop<sled::Db<FANOUT>>;

/// Runs `work` on a thread, and waits for as long as it sets its flag at least once per `timeout`.
fn supervise<T: Send + 'static>(
    dir: &Path,
    timeout: Duration,
    work: impl FnOnce(&Path, &AtomicBool) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    // On a full disk, opening hangs.
    require_free_space(&RealDisk, dir, FREE_BYTES_MIN)?;
    let has_progressed = Arc::new(AtomicBool::new(false));
    let (sender, result) = sync_channel(1);
    let (path, flag) = (dir.to_owned(), has_progressed.clone());
    thread::Builder::new().name("sled".to_owned()).spawn(member_scope::inherit(move || {
        let result = catch_unwind(AssertUnwindSafe(|| work(&path, &flag)));
        // After a timeout, the receiver is gone.
        sender.send(result.unwrap_or_else(|_| Err(invalid("sled has panicked")))).ok();
    }))?;
    loop {
        match result.recv_timeout(timeout) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Timeout) if has_progressed.swap(false, Ordering::Relaxed) => {}
            Err(_) => return Err(invalid(format!("sled has made no progress for {timeout:?}"))),
        }
    }
}

/// Visits every entry of an existing database in key order. It reopens the database each time that
/// has read its budget.
fn scan(
    dir: &Path,
    has_progressed: &AtomicBool,
    mut visit: impl FnMut(&Db, &[u8], &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        repair_metadata(dir)?;
        let db = open(dir).map_err(as_corruption)?;
        let mut read_bytes = 0;
        for entry in db.range(&from[..]..) {
            let (key, value) = entry.map_err(as_corruption)?;
            if read_bytes >= memory_budget::SLED_CACHE.bytes() {
                next = Some(key.to_vec());
                break;
            }
            read_bytes += key.len() + value.len() + ENTRY_OVERHEAD_BYTES;
            has_progressed.store(true, Ordering::Relaxed);
            visit(&db, &key, &value)?;
        }
        // Dropping an iterator flushes, and hides the error.
        db.check_error().map_err(as_corruption)?;
        drop(ManuallyDrop::into_inner(db));
    }
    Ok(())
}

/// sled reports corrupt files with many kinds of error. Only those of the machine keep their kind.
fn as_corruption(error: io::Error) -> io::Error {
    use ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    match error.kind() {
        PermissionDenied | StorageFull | QuotaExceeded | ReadOnlyFilesystem => error,
        _ if is_transient(&error) => error,
        _ => invalid(error.to_string()),
    }
}

fn open(dir: &Path) -> io::Result<Db> {
    let options = sled::Config::new()
        .path(dir)
        .flush_every_ms(None)
        .cache_capacity_bytes(CACHE_BYTES)
        .zstd_compression_level(ZSTD_LEVEL);
    for _ in 1..LOCK_ATTEMPTS {
        match options.open() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(LOCK_RETRY_DELAY),
            opened => return opened.map(ManuallyDrop::new),
        }
    }
    options.open().map(ManuallyDrop::new)
}

/// Creates an empty metadata log if the metadata snapshot has none, as happens if sled ends between
/// writing the two. sled would otherwise rewrite the snapshot under the same name and then delete it.
///
/// # Errors
/// Fails if the snapshot or a later log is missing. sled would open such a database without some of
/// its leaves, and then spin on the first lookup.
fn repair_metadata(dir: &Path) -> io::Result<()> {
    let dir = dir.join("metadata");
    let names = RealDisk.read_dir(&dir).map_err(|error| with_path(&dir, error))?;
    let numbers =
        |prefix| names.iter().filter_map(move |name| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok());
    // Logs are numbered from 1, and a snapshot has the number of the last log that it includes.
    let snapshot = numbers("snapshot_").max();
    let included = snapshot.unwrap_or(0);
    let logs: Vec<u64> = numbers("log_").filter(|log| *log > included).collect();
    if logs.iter().max().is_some_and(|last| last - included != logs.len() as u64) {
        return Err(with_path(&dir, invalid("a metadata snapshot or log is missing")));
    }
    if snapshot.is_some() && logs.is_empty() {
        fs::File::create(dir.join(format!("log_{:016x}", included + 1)))?;
    }
    Ok(())
}

/// Syncs a directory with everything in it, except empty files: sled creates one for each of its 78
/// page sizes, and tolerates their loss.
fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let synced = path.metadata().and_then(|metadata| match metadata.len() {
            _ if metadata.is_dir() => sync_tree(&path),
            0 => Ok(()),
            _ => fs::File::open(&path)?.sync_all(),
        });
        // sled's threads may still be deleting old logs.
        synced.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    }
    RealDisk.sync_dir(dir)
}
