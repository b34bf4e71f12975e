//! Backups in an object store: S3 and compatible servers, Google Cloud Storage and Azure Blob
//! Storage. Credentials, proxies and CAs come from the environment.

mod connector;
mod credentials;
mod environment;
mod error;
mod listing;
mod prefix;
mod redirect;
mod stall;
mod store;

use std::collections::VecDeque;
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
use self::prefix::Prefix;
use self::store::Store;
use super::store::{BackupStore, FILE_OVERHEAD_BYTES, LocalFile, ObjectInfo, READ_BACK_MISMATCH};
use crate::config::DiskReserve;
use crate::storage::disk_space;
use crate::storage::fs::RealDisk;

/// Part size for multipart uploads. S3 allows up to 10,000 parts.
const PART_BYTES: usize = 16 << 20;
/// Number of failed uploads at which no more are sent until one can be read. Otherwise a bucket
/// that denies reads would fill up with retries.
const FAILED_UPLOADS_MAX: usize = 8;

/// A backup store under a prefix of an object store bucket.
pub struct Bucket {
    /// The URL as configured.
    url: String,
    store: Arc<dyn Store>,
    prefix: Prefix,
    /// The local directory for files that are being uploaded or downloaded.
    staging_dir: PathBuf,
    reserve: DiskReserve,
    /// Failed uploads, which may be absent, intact or corrupt, with the checksums of what was sent.
    failed_uploads: Mutex<VecDeque<(String, Checksum)>>,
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
    Ok(Arc::new(Bucket {
        url: url.to_owned(),
        store,
        prefix: Prefix::new(prefix),
        staging_dir,
        reserve,
        failed_uploads: Mutex::default(),
        runtime: Some(runtime),
    }))
}

impl Bucket {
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
        self.prefix.locate(name)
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

    fn read_checksum(&self, name: &str) -> io::Result<Checksum> {
        let mut checksum = Checksum::default();
        self.read(name, |bytes| checksum.write_all(bytes))?;
        Ok(checksum)
    }

    /// Uploads an object with `send`, and reads it back.
    fn upload(&self, name: &str, sent: Checksum, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Err(error) = self.remove_corrupt_uploads()
            && self.failed_uploads.lock().len() >= FAILED_UPLOADS_MAX
        {
            return Err(error);
        }
        let stored = send().and_then(|()| self.read_checksum(name));
        if stored.as_ref().is_ok_and(|stored| *stored == sent) {
            return Ok(());
        }
        self.failed_uploads.lock().push_front((name.to_owned(), sent));
        stored?;
        self.remove_corrupt_uploads()?;
        Err(self.mismatch_error(name))
    }

    /// Deletes the failed uploads that are proved corrupt. The others stay, because an object is
    /// visible at once, and the next leader may have continued after it.
    fn remove_corrupt_uploads(&self) -> io::Result<()> {
        loop {
            let Some((name, sent)) = self.failed_uploads.lock().pop_front() else { return Ok(()) };
            let result = self.read_checksum(&name).and_then(|stored| {
                // One wrong read may have been corrupted in transit.
                if stored != sent && stored == self.read_checksum(&name)? { self.remove(&name) } else { Ok(()) }
            });
            if result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
                self.failed_uploads.lock().push_back((name, sent));
                return result;
            }
        }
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
        self.block_on("", self.prefix.list(&*self.store))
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
        let mut sent = Checksum::default();
        sent.write_all(bytes)?;
        let payload = Bytes::copy_from_slice(bytes).into();
        self.upload(name, sent, || self.block_on(name, self.store.put(&self.location(name), payload)).map(drop))
    }

    fn stage(&self, _name: &str, bytes: u64) -> io::Result<LocalFile> {
        self.staging_file(bytes + bytes / 4 + FILE_OVERHEAD_BYTES)
    }

    fn commit(&self, name: &str, file: LocalFile) -> io::Result<()> {
        let mut sent = Checksum::default();
        io::copy(&mut File::open(&file.path)?, &mut sent)?;
        self.upload(name, sent, || self.upload_parts(name, &mut File::open(&file.path)?))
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

/// The length and CRC-32 of the bytes written to it. Not CRC-32C, because the records of a segment
/// contain their own.
#[derive(Clone, Copy, Default, PartialEq)]
struct Checksum {
    bytes: u64,
    crc: u32,
}

impl Write for Checksum {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        hasher.update(chunk);
        *self = Self { bytes: self.bytes + chunk.len() as u64, crc: hasher.finalize() };
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
