//! Backups in an object store: S3 and compatible servers, Google Cloud Storage and Azure Blob
//! Storage. Credentials, proxies and CAs come from the environment.

mod connector;
mod credentials;
mod environment;
mod error;
mod listing;
mod redirect;
mod stall;
mod store;

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path as Location;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use self::environment::Environment;
use self::store::Store;
use super::store::{BackupStore, FILE_OVERHEAD_BYTES, LocalFile, ObjectInfo, READ_BACK_MISMATCH};
use crate::config::DiskReserve;
use crate::storage::disk_space;
use crate::storage::fs::RealDisk;

/// Part size for multipart uploads. S3 allows up to 10,000 parts.
const PART_BYTES: usize = 16 << 20;

/// A backup store under a prefix of an object store bucket.
pub struct Bucket {
    /// The URL as configured.
    url: String,
    store: Arc<dyn Store>,
    /// The prefix of all object names, with special characters encoded as in the store's own paths.
    prefix: Location,
    /// The local directory for files that are being uploaded or downloaded.
    staging_dir: PathBuf,
    reserve: DiskReserve,
    /// Objects from failed uploads, which may be partial or corrupt and must be deleted.
    failed_uploads: Mutex<BTreeSet<String>>,
    // Held while deleting failed uploads, so that a concurrent retry of the same object is not
    // deleted.
    cleanup_lock: Mutex<()>,
    /// Driven only by the threads that block on a request, so uploads put no load on other threads.
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

impl Drop for Bucket {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The last reference may be dropped in an async task, which must not block.
            runtime.shutdown_background();
        }
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bucket").field(&self.url).finish()
    }
}

/// Opens the backup store at `s3://bucket/prefix`, `gs://…` or `az://…` without making a request.
/// Large files are staged in `staging_dir`, leaving `reserve` free.
///
/// # Errors
/// Fails if the URL or the environment's settings are invalid.
pub fn open(url: &str, staging_dir: PathBuf, reserve: DiskReserve) -> Result<Arc<dyn BackupStore>, String> {
    let with_url = |error: &dyn fmt::Display| format!("{url}: {error}");
    let (scheme, rest) = url.split_once("://").ok_or_else(|| with_url(&"not a valid URL"))?;
    let prefix = rest.split_once('/').map_or("", |(_, prefix)| prefix.trim_matches('/'));
    let (store, identity) = store::build(scheme, url, Environment::of_process()).map_err(|error| with_url(&error))?;
    tracing::info!(source = identity.source, "backup: selected object-store credentials");
    if !identity.overridden.is_empty() {
        let ignored = identity.overridden.join(", ");
        tracing::warn!(source = identity.source, ignored, "backup: ignoring credentials of lower precedence");
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| with_url(&error))?;
    Ok(Arc::new(Bucket::new(url, store, prefix.to_owned(), staging_dir, reserve, runtime)))
}

impl Bucket {
    fn new(
        url: &str,
        store: Arc<dyn Store>,
        prefix: String,
        staging_dir: PathBuf,
        reserve: DiskReserve,
        runtime: Runtime,
    ) -> Self {
        let (prefix, (failed_uploads, cleanup_lock)) = (Location::from(prefix), Default::default());
        Self {
            url: url.to_owned(),
            store,
            prefix,
            staging_dir,
            reserve,
            failed_uploads,
            cleanup_lock,
            runtime: Some(runtime),
        }
    }

    /// Blocks on a request to the store. Must not be called from an async runtime.
    fn block_on<T>(&self, name: &str, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let runtime = self.runtime.as_ref().expect("the runtime is taken only on drop");
        runtime.block_on(request).map_err(|error| {
            let is_missing = matches!(error, object_store::Error::NotFound { .. });
            let kind = if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
            io::Error::new(kind, format!("{}/{name}: {}", self.url.trim_end_matches('/'), error::describe(&error)))
        })
    }

    fn location(&self, name: &str) -> Location {
        name.split('/').fold(self.prefix.clone(), |path, part| path.join(part))
    }

    fn staging_file(&self, bytes: u64) -> io::Result<LocalFile> {
        // Use the same prefix as client snapshots, so that the next start cleans up after a killed
        // process.
        let dir = tempfile::Builder::new().prefix("sending-").tempdir_in(&self.staging_dir)?;
        if let Some(space) = crate::storage::fs::Disk::space(&RealDisk, dir.path())? {
            let reserve = disk_space::reserve_size_bytes(self.reserve, space);
            disk_space::require_free_space(&RealDisk, dir.path(), bytes + reserve + reserve / 4)?;
        }
        Ok(LocalFile::in_temp_dir(dir, "db"))
    }

    /// Streams an object to `on_chunk`.
    fn read(&self, name: &str, mut on_chunk: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut bytes = self.block_on(name, self.store.get(&self.location(name)))?.into_stream();
        while let Some(bytes) = self.block_on(name, bytes.try_next())? {
            on_chunk(&bytes)?;
        }
        Ok(())
    }

    fn upload_parts(&self, name: &str, file: &mut File) -> io::Result<()> {
        let mut next = || -> io::Result<Bytes> {
            let mut part = Vec::with_capacity(PART_BYTES);
            file.take(PART_BYTES as u64).read_to_end(&mut part)?;
            Ok(part.into())
        };
        let first = next()?;
        if first.len() < PART_BYTES {
            return self.block_on(name, self.store.put(&self.location(name), first.into())).map(drop);
        }
        let mut upload = self.block_on(name, self.store.put_multipart(&self.location(name)))?;
        let mut send = || {
            let mut part = first.clone();
            while !part.is_empty() {
                self.block_on(name, upload.put_part(part.into()))?;
                part = next()?;
            }
            self.block_on(name, upload.complete()).map(drop)
        };
        let sent = send();
        if sent.is_err()
            && let Err(error) = self.block_on(name, upload.abort())
        {
            tracing::warn!(
                %error,
                "backup: cannot abort a multipart upload; its parts remain until a lifecycle rule removes them"
            );
        }
        sent
    }

    /// Runs an upload. If it fails, the object is deleted, either now or before the next upload.
    fn with_cleanup(&self, name: &str, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.remove_failed_uploads(Some(name));
        let sent = send();
        if sent.is_err() {
            self.failed_uploads.lock().insert(name.to_owned());
            self.remove_failed_uploads(None);
        }
        sent
    }

    /// Tries to delete the failed uploads. `retrying` is about to be uploaded again, so it leaves
    /// the list even if its deletion fails.
    fn remove_failed_uploads(&self, retrying: Option<&str>) {
        let _guard = self.cleanup_lock.lock();
        let failed_uploads = std::mem::take(&mut *self.failed_uploads.lock());
        let remaining = failed_uploads.into_iter().filter(|name| {
            let removed = self.remove(name);
            removed
                .inspect_err(|error| tracing::debug!(%error, "backup: cannot delete a failed upload; will retry"))
                .is_err()
        });
        let remaining: Vec<_> = remaining.filter(|name| Some(name.as_str()) != retrying).collect();
        self.failed_uploads.lock().extend(remaining);
    }

    fn mismatch_error(&self, name: &str) -> io::Error {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{}/{name}: {READ_BACK_MISMATCH}", self.url.trim_end_matches('/')),
        )
    }
}

impl BackupStore for Bucket {
    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        let mut items = self.block_on("", listing::list(&*self.store, &self.prefix))?;
        let failed_uploads = self.failed_uploads.lock();
        items.retain(|item| !failed_uploads.contains(&item.name));
        Ok(items)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        match self.block_on(name, self.store.head(&self.location(name))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true),
        }
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut contents = Vec::new();
        self.read(name, |bytes| {
            contents.extend_from_slice(bytes);
            Ok(())
        })?;
        Ok(contents)
    }

    fn fetch(&self, name: &str) -> io::Result<LocalFile> {
        let bytes = self.block_on(name, self.store.head(&self.location(name)))?.size;
        let local = self.staging_file(bytes)?;
        let mut file = File::create(&local.path)?;
        self.read(name, |bytes| file.write_all(bytes))?;
        Ok(local)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.with_cleanup(name, || {
            self.block_on(name, self.store.put(&self.location(name), Bytes::copy_from_slice(bytes).into()))?;
            if self.get(name)? == bytes { Ok(()) } else { Err(self.mismatch_error(name)) }
        })
    }

    fn stage(&self, _name: &str, bytes: u64) -> io::Result<LocalFile> {
        self.staging_file(bytes + bytes / 4 + FILE_OVERHEAD_BYTES)
    }

    fn commit(&self, name: &str, file: LocalFile) -> io::Result<()> {
        self.with_cleanup(name, || {
            self.upload_parts(name, &mut File::open(&file.path)?)?;
            let mut sent = File::open(&file.path)?;
            let (mut is_same, mut expected) = (true, Vec::new());
            self.read(name, |bytes| {
                expected.resize(bytes.len(), 0);
                is_same &= try_read_exact(&mut sent, &mut expected)? && expected == bytes;
                Ok(())
            })?;
            let is_complete = sent.read(&mut [0])? == 0;
            if is_same && is_complete { Ok(()) } else { Err(self.mismatch_error(name)) }
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.block_on(name, self.store.delete(&self.location(name))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn sweep(&self, _group: &str) -> io::Result<()> {
        // Objects appear atomically, and the next start removes local staging files.
        Ok(())
    }
}

/// Fills `buffer` from `file`. Returns false if the file ends first.
fn try_read_exact(file: &mut File, buffer: &mut [u8]) -> io::Result<bool> {
    match file.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a bucket whose endpoint has no listener.
    fn unreachable() -> Bucket {
        let env = [
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
            ("AWS_PROXY_URL", "http://127.0.0.1:1"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        let (store, _) = store::build("s3", "s3://bucket", env.into_iter().collect()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Bucket::new("s3://bucket", store, String::new(), "/".into(), DiskReserve::Usual, runtime)
    }

    #[test]
    fn retried_upload_is_no_longer_pending_deletion() {
        let bucket = unreachable();
        bucket.failed_uploads.lock().extend(["retried", "torn"].map(str::to_owned));
        bucket.remove_failed_uploads(Some("retried"));
        assert_eq!(*bucket.failed_uploads.lock(), BTreeSet::from(["torn".to_owned()]));
    }
}
