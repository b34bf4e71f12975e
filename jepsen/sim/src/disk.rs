//! A simulated member's storage: kelson's in-memory disk with tracing.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kelson_store::storage::fs::{Disk, File, Kind, Lock, OpenMode, SimDisk};

use crate::trace::Trace;

/// A [`SimDisk`] that records its operations in the trace and counts failures.
#[derive(Clone)]
pub struct TracedDisk {
    /// The underlying disk, exposed for fault injection and power cuts.
    pub inner: SimDisk,
    node: u32,
    trace: Arc<Trace>,
    /// Failed writes and syncs, excluding `ENOSPC`.
    failed: Arc<AtomicU64>,
    /// Failed writes and syncs of WAL files since process start, excluding `ENOSPC`.
    log_failures: Arc<AtomicU64>,
    /// `ENOSPC` errors since process start.
    shortages: Arc<AtomicU64>,
    /// `ENOSPC` errors in the WAL since process start.
    log_shortages: Arc<AtomicU64>,
}

impl TracedDisk {
    /// Creates an empty disk.
    pub fn new(node: u32, trace: Arc<Trace>) -> Self {
        Self {
            inner: SimDisk::new(),
            node,
            trace,
            failed: Arc::default(),
            log_failures: Arc::default(),
            shortages: Arc::default(),
            log_shortages: Arc::default(),
        }
    }

    /// Returns the total number of failed writes and syncs, excluding `ENOSPC`.
    pub fn failures(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Returns the number of failed WAL writes and syncs since [`TracedDisk::reset_process_counters`].
    pub fn log_failures(&self) -> u64 {
        self.log_failures.load(Ordering::Relaxed)
    }

    /// Returns the number of `ENOSPC` errors since [`TracedDisk::reset_process_counters`].
    pub fn shortages(&self) -> u64 {
        self.shortages.load(Ordering::Relaxed)
    }

    /// Returns the number of `ENOSPC` errors in the WAL since process start. These are fatal in a
    /// simulation: the WAL waits for space on the only thread, so nothing can free any.
    pub fn log_shortages(&self) -> u64 {
        self.log_shortages.load(Ordering::Relaxed)
    }

    /// Resets the per-process counters. Called at process start.
    pub fn reset_process_counters(&self) {
        for count in [&self.log_failures, &self.shortages, &self.log_shortages] {
            count.store(0, Ordering::Relaxed);
        }
    }

    /// Counts an error, keeping `ENOSPC` separate. Returns true for errors other than `ENOSPC` and
    /// `ENOENT`.
    fn count_failure<T>(&self, is_log: bool, result: &io::Result<T>) -> bool {
        self.count_shortage(is_log, result);
        let others = |error: &io::Error| !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::StorageFull);
        let failed = result.as_ref().is_err_and(others);
        self.failed.fetch_add(u64::from(failed), Ordering::Relaxed);
        failed
    }

    fn count_shortage<T>(&self, is_log: bool, result: &io::Result<T>) {
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            self.shortages.fetch_add(1, Ordering::Relaxed);
            self.log_shortages.fetch_add(u64::from(is_log), Ordering::Relaxed);
        }
    }

    fn note<T>(&self, what: &str, path: &Path, result: &io::Result<T>) {
        self.count_failure(is_wal_path(path), result);
        self.trace.note(format_args!("{} {what} {} {}", self.node, path.display(), result.is_ok()));
    }
}

impl Disk for TracedDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.inner.open(path, how);
        if how != OpenMode::Read {
            self.note("open", path, &file);
        }
        Ok(Arc::new(TracedFile { inner: file?, disk: self.clone(), is_log: is_wal_path(path) }))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.inner.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let result = self.inner.create_dir(path);
        self.note("mkdir", path, &result);
        result
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let result = self.inner.rename(from, to);
        self.note("rename", to, &result);
        result
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let result = self.inner.remove(path);
        self.note("remove", path, &result);
        result
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let result = self.inner.remove_dir(path);
        self.note("rmdir", path, &result);
        result
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let result = self.inner.sync_dir(path);
        self.note("sync-dir", path, &result);
        result
    }

    fn boot_id(&self) -> Option<String> {
        self.inner.boot_id()
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.inner.lock(path)
    }
}

fn is_wal_path(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "log")
}

struct TracedFile {
    inner: Arc<dyn File>,
    disk: TracedDisk,
    is_log: bool,
}

impl TracedFile {
    fn count_failure<T>(&self, result: &io::Result<T>) {
        if self.disk.count_failure(self.is_log, result) && self.is_log {
            self.disk.log_failures.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl File for TracedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let result = self.inner.write_at(offset, bytes);
        self.count_failure(&result);
        let sum = crc32c::crc32c(bytes);
        let (node, len) = (self.disk.node, bytes.len());
        self.disk.trace.note(format_args!("{node} write {offset} {len} {sum:08x} {}", result.is_ok()));
        result
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        let result = self.inner.preallocate(len);
        self.count_failure(&result);
        result
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let result = self.inner.set_len(len);
        self.disk.count_shortage(self.is_log, &result);
        result
    }

    fn sync_data(&self) -> io::Result<()> {
        let result = self.inner.sync_data();
        self.count_failure(&result);
        self.disk.trace.note(format_args!("{} sync {}", self.disk.node, result.is_ok()));
        result
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}

#[cfg(test)]
mod tests {
    use kelson_store::storage::fs::Faults;

    use super::*;

    #[test]
    fn enospc_is_counted_separately_from_failures() {
        let disk = TracedDisk::new(0, Arc::new(Trace::new(false)));
        disk.create_dir(Path::new("log")).unwrap();
        disk.inner.set_faults(Faults { capacity_bytes: Some(0), ..Faults::default() });
        let write = |path: &str| disk.open(Path::new(path), OpenMode::Create).unwrap().write_at(0, b"x").is_err();
        assert!(write("snapshot"));
        assert_eq!((disk.shortages(), disk.log_shortages()), (1, 0));
        assert!(write("log/1"));
        assert_eq!((disk.shortages(), disk.log_shortages()), (2, 1));
        assert_eq!((disk.failures(), disk.log_failures()), (0, 0));
        disk.reset_process_counters();
        assert_eq!((disk.shortages(), disk.log_shortages()), (0, 0));
    }
}
