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
use super::store::{Depot, FILE_BYTES_MIN, Item, Local, NOT_THE_SAME};
use crate::config::DiskReserve;
use crate::storage::disk_space;
use crate::storage::fs::RealDisk;

/// A large object is sent in parts of so many bytes; S3 takes 10,000 of them.
const PART_BYTES: usize = 16 << 20;

/// A part of a bucket.
pub struct Bucket {
    /// As it was given.
    url: String,
    store: Arc<dyn Store>,
    /// Before the names of all objects, in the letters that the store's names have: some are written otherwise there.
    prefix: Location,
    /// Where files are written before they are sent.
    scratch: PathBuf,
    reserve: DiskReserve,
    /// What may be there damaged or in part, and is to go.
    condemned: Mutex<BTreeSet<String>>,
    // Held while that is removed, so that nobody removes what is sent anew.
    removing: Mutex<()>,
    /// Turned by the threads that wait for something, so that no other thread has work with it. There until the end.
    runtime: Option<Runtime>,
}

impl Drop for Bucket {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The last one to let go may be a task, which must not wait.
            runtime.shutdown_background();
        }
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bucket").field(&self.url).finish()
    }
}

/// The place at a URL, `s3://bucket/prefix`, `gs://…` or `az://…`. Large files are written to `scratch` first, where
/// `reserve` stays free.
///
/// # Errors
/// What is wrong with the URL or with the environment. Nobody is asked yet.
pub fn open(url: &str, scratch: PathBuf, reserve: DiskReserve) -> Result<Arc<dyn Depot>, String> {
    let wrong = |error: &dyn fmt::Display| format!("{url}: {error}");
    let (scheme, rest) = url.split_once("://").ok_or_else(|| wrong(&"is no URL"))?;
    let prefix = rest.split_once('/').map_or("", |(_, prefix)| prefix.trim_matches('/'));
    let (store, identity) = store::build(scheme, url, Environment::of_process()).map_err(|error| wrong(&error))?;
    tracing::info!(source = identity.source, "backup: selected object-store credentials");
    if !identity.overridden.is_empty() {
        let ignored = identity.overridden.join(", ");
        tracing::warn!(source = identity.source, ignored, "backup: ignoring credentials of lower precedence");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| wrong(&error))?;
    Ok(Arc::new(Bucket::new(url, store, prefix.to_owned(), scratch, reserve, runtime)))
}

impl Bucket {
    fn new(
        url: &str,
        store: Arc<dyn Store>,
        prefix: String,
        scratch: PathBuf,
        reserve: DiskReserve,
        runtime: Runtime,
    ) -> Self {
        let (prefix, (condemned, removing)) = (Location::from(prefix), Default::default());
        Self { url: url.to_owned(), store, prefix, scratch, reserve, condemned, removing, runtime: Some(runtime) }
    }

    /// Waits for the store; not for a thread that turns a runtime.
    fn wait<T>(&self, name: &str, asked: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let runtime = self.runtime.as_ref().expect("it is there until the end");
        runtime.block_on(asked).map_err(|error| {
            let is_missing = matches!(error, object_store::Error::NotFound { .. });
            let kind = if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
            io::Error::new(kind, format!("{}/{name}: {}", self.url.trim_end_matches('/'), error::describe(&error)))
        })
    }

    fn at(&self, name: &str) -> Location {
        name.split('/').fold(self.prefix.clone(), |at, part| at.join(part))
    }

    fn scratch(&self, bytes: u64) -> io::Result<Local> {
        // Begins as what is sent to clients does, which the next start removes if this process is killed.
        let dir = tempfile::Builder::new().prefix("sending-").tempdir_in(&self.scratch)?;
        if let Some(space) = crate::storage::fs::Disk::space(&RealDisk, dir.path())? {
            let reserve = disk_space::reserve_of(self.reserve, space);
            disk_space::look_for(&RealDisk, dir.path(), bytes + reserve + reserve / 4)?;
        }
        Ok(Local::within(dir, "db"))
    }

    /// Hands out the bytes of an object as they come.
    fn read(&self, name: &str, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut bytes = self.wait(name, self.store.get(&self.at(name)))?.into_stream();
        while let Some(bytes) = self.wait(name, bytes.try_next())? {
            take(&bytes)?;
        }
        Ok(())
    }

    fn send(&self, name: &str, file: &mut File) -> io::Result<()> {
        let mut next = || -> io::Result<Bytes> {
            let mut part = Vec::with_capacity(PART_BYTES);
            file.take(PART_BYTES as u64).read_to_end(&mut part)?;
            Ok(part.into())
        };
        let first = next()?;
        if first.len() < PART_BYTES {
            return self.wait(name, self.store.put(&self.at(name), first.into())).map(drop);
        }
        let mut upload = self.wait(name, self.store.put_multipart(&self.at(name)))?;
        let mut send = || {
            let mut part = first.clone();
            while !part.is_empty() {
                self.wait(name, upload.put_part(part.into()))?;
                part = next()?;
            }
            self.wait(name, upload.complete()).map(drop)
        };
        let sent = send();
        if sent.is_err()
            && let Err(error) = self.wait(name, upload.abort())
        {
            tracing::warn!(%error, "backup: parts of an object stay until the store's own rules remove them");
        }
        sent
    }

    /// Sends an object. If that fails, whatever is there of it goes: now, or before the next one.
    fn try_to(&self, name: &str, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.remove_condemned(Some(name));
        let sent = send();
        if sent.is_err() {
            self.condemned.lock().insert(name.to_owned());
            self.remove_condemned(None);
        }
        sent
    }

    /// Removes what failed before, as far as that goes. What is `sent_anew` is forgiven, removed or not.
    fn remove_condemned(&self, sent_anew: Option<&str>) {
        let _alone = self.removing.lock();
        let condemned = std::mem::take(&mut *self.condemned.lock());
        let stay = condemned.into_iter().filter(|name| {
            let removed = self.remove(name);
            removed.inspect_err(|error| tracing::debug!(%error, "backup: a damaged object stays for now")).is_err()
        });
        let stay: Vec<_> = stay.filter(|name| Some(name.as_str()) != sent_anew).collect();
        self.condemned.lock().extend(stay);
    }

    fn not_the_same(&self, name: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}/{name}: {NOT_THE_SAME}", self.url.trim_end_matches('/')))
    }
}

impl Depot for Bucket {
    fn list(&self) -> io::Result<Vec<Item>> {
        let mut items = self.wait("", listing::list(&*self.store, &self.prefix))?;
        let condemned = self.condemned.lock();
        items.retain(|item| !condemned.contains(&item.name));
        Ok(items)
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        match self.wait(name, self.store.head(&self.at(name))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut whole = Vec::new();
        self.read(name, |bytes| {
            whole.extend_from_slice(bytes);
            Ok(())
        })?;
        Ok(whole)
    }

    fn fetch(&self, name: &str) -> io::Result<Local> {
        let bytes = self.wait(name, self.store.head(&self.at(name)))?.size;
        let local = self.scratch(bytes)?;
        let mut file = File::create(&local.path)?;
        self.read(name, |bytes| file.write_all(bytes))?;
        Ok(local)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.try_to(name, || {
            self.wait(name, self.store.put(&self.at(name), Bytes::copy_from_slice(bytes).into()))?;
            if self.get(name)? == bytes { Ok(()) } else { Err(self.not_the_same(name)) }
        })
    }

    fn begin(&self, _name: &str, bytes: u64) -> io::Result<Local> {
        self.scratch(bytes + bytes / 4 + FILE_BYTES_MIN)
    }

    fn keep(&self, name: &str, file: Local) -> io::Result<()> {
        self.try_to(name, || {
            self.send(name, &mut File::open(&file.path)?)?;
            let mut sent = File::open(&file.path)?;
            let (mut is_same, mut expected) = (true, Vec::new());
            self.read(name, |bytes| {
                expected.resize(bytes.len(), 0);
                is_same &= is_next(&mut sent, &mut expected)? && expected == bytes;
                Ok(())
            })?;
            let is_whole = sent.read(&mut [0])? == 0;
            if is_same && is_whole { Ok(()) } else { Err(self.not_the_same(name)) }
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.wait(name, self.store.delete(&self.at(name))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn sweep(&self, _group: &str) -> io::Result<()> {
        // Nothing is there before it is whole; what was begun on this machine goes at the next start.
        Ok(())
    }
}

/// Fills a buffer from a file; whether it had as much.
fn is_next(file: &mut File, buffer: &mut [u8]) -> io::Result<bool> {
    match file.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing listens at the store's address.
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
    fn what_is_sent_anew_is_not_removed_when_the_store_is_back() {
        let bucket = unreachable();
        bucket.condemned.lock().extend(["anew", "torn"].map(str::to_owned));
        bucket.remove_condemned(Some("anew"));
        assert_eq!(*bucket.condemned.lock(), BTreeSet::from(["torn".to_owned()]));
    }
}
