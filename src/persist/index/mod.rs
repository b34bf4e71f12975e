//! The index on the disk: the keys and metadata of versions, in sled, from which a start loads.
//!
//! It is derived from the data files, and a start takes from them whatever it lacks. It has its own
//! thread, so that a slow or failed backend delays no flush. An embedded member has no index.

mod entries;
mod startup;

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

pub use self::entries::OpenIndex;
#[cfg(any(test, feature = "simulation"))]
pub use self::entries::read;
pub use self::startup::open_while;
use super::manifest::Manifest;
use super::snapshot::Snapshots;
use crate::base::blocking::{Notifier, WorkerLoop, trim_allocator};
use crate::base::memory_budget;
use crate::storage::backend::{Backend, Error};
use crate::storage::disk_space::DiskSpace;

/// The time between updates. It doubles after each failure, up to `INTERVAL_MAX`.
const INTERVAL: Duration = Duration::from_secs(3);
const INTERVAL_MAX: Duration = Duration::from_secs(80);
/// The memory that the backend may keep between updates.
const IDLE_CACHE_BYTES: u64 = 4 << 20;

/// Opens the backend. One that is corrupt or has an old data key is replaced by an empty one.
pub type Opener = Box<dyn FnMut() -> Result<Box<dyn Backend>, Error> + Send>;

/// Deletes the files of the closed backend.
type Discard = Box<dyn Fn() -> Result<(), Error> + Send>;

/// A shared handle to the index. The default stores nothing.
#[derive(Clone, Default)]
pub struct Index(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Taken by the thread when it starts.
    updater: Mutex<Option<Updater>>,
    /// `Some(true)` if the thread must exit after a final update, and `Some(false)` if without one.
    close: Mutex<Option<bool>>,
    wake: Notifier,
    status: Mutex<Status>,
    thread: Mutex<Option<WorkerLoop>>,
}

#[derive(Default)]
struct Status {
    /// True if the backend may have files on the disk.
    exists: bool,
    /// The backend's data key, if it is open.
    key_id: Option<u64>,
    memory_bytes: u64,
    failures: u64,
    last_error: Option<String>,
}

struct Updater {
    opener: Opener,
    discard: Option<Discard>,
    open: Option<OpenIndex>,
    matched: Weak<Manifest>,
}

impl Index {
    /// Creates an index. `open` is its backend if the start has opened it, and `exists` is true if
    /// it has files. Otherwise it is created with the first data file.
    pub fn new(opener: Opener, open: Option<OpenIndex>, exists: bool) -> Self {
        let status = Status { exists, key_id: open.as_ref().map(|open| open.backend.key_id()), ..Status::default() };
        let updater = Mutex::new(Some(Updater { opener, discard: None, open, matched: Weak::new() }));
        Self(Arc::new(Shared { updater, status: Mutex::new(status), ..Shared::default() }))
    }

    /// Lets the index delete its files with `discard` while the disk is short of space.
    #[must_use]
    pub fn with_discard(self, discard: impl Fn() -> Result<(), Error> + Send + 'static) -> Self {
        if let Some(updater) = &mut *self.0.updater.lock() {
            updater.discard = Some(Box::new(discard));
        }
        self
    }

    /// Makes an idle thread check the manifest and the free space now.
    pub fn wake(&self) {
        self.0.wake.notify();
    }

    pub(super) fn start(&self, snapshots: Snapshots, disk_space: Arc<DiskSpace>) -> io::Result<()> {
        let Some(updater) = self.0.updater.lock().take() else { return Ok(()) };
        *self.0.thread.lock() = Some(WorkerLoop::start("index", updater.run(self.0.clone(), snapshots, disk_space))?);
        Ok(())
    }

    /// Returns true if nothing in the index has another data key than `id`, where 0 is none.
    pub fn uses_key(&self, id: u64) -> bool {
        let status = self.0.status.lock();
        !status.exists || status.key_id == Some(id)
    }

    /// Returns the approximate memory use of the backend.
    pub fn memory_bytes(&self) -> u64 {
        self.0.status.lock().memory_bytes
    }

    /// Returns the number of failed updates.
    pub fn failures(&self) -> u64 {
        self.0.status.lock().failures
    }

    /// Returns the error of the last update, if it failed.
    pub fn last_error(&self) -> Option<String> {
        self.0.status.lock().last_error.clone()
    }

    pub(super) fn abandon(&self) {
        if self.signal_close(false).is_some_and(|thread| !thread.join()) {
            tracing::warn!("the index thread panicked");
        }
    }

    pub(super) async fn close(&self) {
        if let Some(thread) = self.signal_close(true)
            && !thread.join_async().await
        {
            tracing::warn!("the index thread could not be joined");
        }
    }

    fn signal_close(&self, updates: bool) -> Option<WorkerLoop> {
        *self.0.close.lock() = Some(updates);
        self.0.wake.notify();
        self.0.thread.lock().take()
    }
}

impl Updater {
    async fn run(mut self, shared: Arc<Shared>, snapshots: Snapshots, disk_space: Arc<DiskSpace>) {
        let mut interval = INTERVAL;
        loop {
            let notified = {
                let close = shared.close.lock();
                close.is_none().then(|| shared.wake.wait(close, Some(interval)))
            };
            if let Some(notified) = notified {
                notified.await;
            }
            let close = *shared.close.lock();
            if close == Some(false) {
                return;
            }
            let error =
                self.update(&shared, &snapshots, &disk_space).err().filter(|error| !matches!(error, Error::Ending));
            if let Some(error) = &error {
                tracing::warn!(%error, "cannot update the index; a start reads what it lacks from the data files");
            }
            interval = if error.is_some() { INTERVAL_MAX.min(2 * interval) } else { INTERVAL };
            let (backend, mut status) = (self.open.as_ref().map(|open| &open.backend), shared.status.lock());
            status.key_id = backend.map(|backend| backend.key_id());
            status.memory_bytes = backend.map_or(0, |backend| backend.cached_bytes());
            status.failures += u64::from(error.is_some());
            status.last_error = error.map(|error| format!("index: {error}"));
            if close.is_some() {
                return;
            }
        }
    }

    fn update(&mut self, shared: &Shared, snapshots: &Snapshots, disk_space: &DiskSpace) -> Result<(), Error> {
        // Opening can be slow, so no manifest pins its files during it.
        if !shared.status.lock().exists && snapshots.manifest().is_none_or(|manifest| manifest.files.is_empty()) {
            return Ok(());
        }
        let _guard = snapshots.dir().enter().map_err(|_| Error::Ending)?;
        let exists = shared.status.lock().exists;
        if !exists && !disk_space.can_spare(0) {
            return Ok(());
        }
        if let Some(discard) = self.discard.as_ref().filter(|_| disk_space.should_drop_caches()) {
            self.open = None;
            discard()?;
            shared.status.lock().exists = false;
            tracing::info!("deleted the index to free disk space; a start reads the data files instead");
            return Ok(());
        }
        shared.status.lock().exists = true;
        let mut open = match self.open.take().filter(|open| !open.backend.has_outdated_key()) {
            Some(open) => open,
            None => {
                self.matched = Weak::new();
                let backend = (self.opener)()?;
                OpenIndex { checksums: entries::scan(&*backend, |_, _| ())?, backend }
            }
        };
        let matched = self.matched.as_ptr();
        let cached_bytes = open.backend.cached_bytes();
        match snapshots.manifest().filter(|manifest| Arc::as_ptr(manifest) != matched) {
            None => {}
            // A stale index only slows a start, but a flush without space can never free any.
            Some(manifest) if !disk_space.can_spare(open.growth_bytes_max(&manifest)) => {
                tracing::info!("too little free space to update the index; a start reads the data files instead");
            }
            Some(manifest) => {
                open.update(&manifest, || *shared.close.lock() == Some(false))?;
                self.matched = Arc::downgrade(&manifest);
            }
        }
        open.backend.trim_cache(IDLE_CACHE_BYTES.min(memory_budget::cache_bytes_max() as u64))?;
        if self.matched.as_ptr() != matched || open.backend.cached_bytes() != cached_bytes {
            trim_allocator();
        }
        self.open = Some(open);
        Ok(())
    }
}
