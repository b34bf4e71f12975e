//! The tools' read-only view of a backup store, which retries, resumes downloads and prefetches.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::prefetcher::{Get, Prefetcher};
use super::retry::{OnRetry, Retry};
use crate::backup::store::{BackupStore, ObjectInfo};

/// Wraps a store that may have outages.
///
/// It reports an object as missing or truncated only if a listing agrees. A proxy without a backend
/// and an unmounted volume also answer "not found".
pub struct RetryingStore {
    shared: Arc<Shared>,
    prefetcher: Mutex<Option<Prefetcher>>,
    streamed_bytes: AtomicU64,
}

struct Shared {
    inner: Arc<dyn BackupStore>,
    retry: Retry,
    /// The size of each object in the last listing.
    sizes: Mutex<BTreeMap<String, u64>>,
}

impl RetryingStore {
    /// Wraps `inner`, and repeats each failing request for `timeout`.
    pub fn new(inner: Arc<dyn BackupStore>, timeout: Duration, on_retry: OnRetry) -> Self {
        let shared = Shared { inner, retry: Retry::new(timeout, on_retry), sizes: Mutex::default() };
        Self { shared: Arc::new(shared), prefetcher: Mutex::default(), streamed_bytes: AtomicU64::new(0) }
    }

    /// Repeats `request` while it fails with a transient error, like a request of this store.
    pub(in crate::backup) fn retry<T>(&self, request: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.shared.retry.run(request)
    }
}

impl Shared {
    fn list(&self, sizes: &mut BTreeMap<String, u64>) -> io::Result<Vec<ObjectInfo>> {
        let objects = self.inner.list()?;
        // Expiry never removes everything.
        if objects.is_empty() && !sizes.is_empty() {
            return Err(outage("all backups have disappeared; is their volume still mounted?".to_owned()));
        }
        *sizes = objects.iter().map(|object| (object.name.clone(), object.bytes)).collect();
        Ok(objects)
    }

    /// Fails unless the last listing, or else a new one, shows `name` with `bytes`. `None` stands
    /// for a missing object.
    fn confirm_size(&self, name: &str, bytes: Option<u64>) -> io::Result<()> {
        let mut sizes = self.sizes.lock();
        if sizes.get(name).copied() != bytes {
            self.list(&mut sizes).map_err(|error| outage(error.to_string()))?;
        }
        match (sizes.get(name), bytes) {
            (Some(_), None) => Err(outage(format!("{name} is listed, but the store does not return it"))),
            (Some(&listed), Some(bytes)) if listed != bytes => {
                Err(outage(format!("{name} has {listed} bytes, but the store returned {bytes}")))
            }
            _ => Ok(()),
        }
    }

    fn confirm_missing<T>(&self, name: &str, result: io::Result<T>) -> io::Result<T> {
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            self.confirm_size(name, None)?;
        }
        result
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        self.retry.run(|| {
            let content = self.confirm_missing(name, self.inner.get(name))?;
            self.confirm_size(name, Some(content.len() as u64))?;
            Ok(content)
        })
    }
}

fn outage(reason: String) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, reason)
}

fn read_only<T>() -> io::Result<T> {
    Err(io::Error::new(ErrorKind::Unsupported, "the backup store was opened for reading"))
}

/// A download that continues where a failed connection has left it.
struct Download<'a> {
    store: &'a RetryingStore,
    name: &'a str,
    offset: u64,
    connection: Option<Box<dyn Read + 'a>>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let store = self.store;
        let shared = &*store.shared;
        shared.retry.run(|| {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => shared.confirm_missing(self.name, shared.inner.reader_from(self.name, self.offset))?,
            };
            let bytes = shared.confirm_missing(self.name, connection.read(buffer))?;
            if bytes == 0 && !buffer.is_empty() {
                shared.confirm_size(self.name, Some(self.offset))?;
            }
            self.offset += bytes as u64;
            self.connection = Some(connection);
            store.streamed_bytes.store(self.offset, Ordering::Relaxed);
            Ok(bytes)
        })
    }
}

impl BackupStore for RetryingStore {
    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        self.shared.retry.run(|| self.shared.list(&mut self.shared.sizes.lock()))
    }

    fn unreadable_groups(&self) -> Vec<(String, io::Error)> {
        self.shared.inner.unreadable_groups()
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.shared.retry.run(|| self.shared.inner.exists(name))
    }

    fn prefetch(&self, objects: Vec<ObjectInfo>) {
        let shared = self.shared.clone();
        let get: Get = Arc::new(move |name| shared.get(name));
        *self.prefetcher.lock() = Prefetcher::start(objects, &get);
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let prefetched = self.prefetcher.lock().as_mut().and_then(|prefetcher| prefetcher.take(name));
        // A prefetch may have failed long ago.
        prefetched.and_then(Result::ok).map_or_else(|| self.shared.get(name), Ok)
    }

    fn reader<'a>(&'a self, name: &'a str) -> io::Result<Box<dyn Read + 'a>> {
        Ok(Box::new(Download { store: self, name, offset: 0, connection: None }))
    }

    fn streamed_bytes(&self) -> u64 {
        self.streamed_bytes.load(Ordering::Relaxed)
    }

    fn local_path(&self, name: &str) -> Option<PathBuf> {
        self.shared.inner.local_path(name)
    }

    fn put(&self, _name: &str, _bytes: &[u8]) -> io::Result<()> {
        read_only()
    }

    fn put_stream(&self, _name: &str, _bytes: u64, _content: &mut dyn Read) -> io::Result<u64> {
        read_only()
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        read_only()
    }

    fn sweep(&self, _group: &str) -> io::Result<()> {
        read_only()
    }
}
