//! Preallocates the next segment before the WAL writer needs it, and recycles purged segments.
//!
//! A background thread zero-fills the next file, or only reserves its space if the writer syncs
//! large batches. In-memory servers and tests that need a deterministic order run without the
//! thread. Their segments are created on demand and are not zero-filled.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};

use super::segment::{self, FillControl, Segment, SegmentBuilder, open_header};
use super::segment_index;
use crate::storage::disk_space::require_free_space;
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{Disk, PAGE_BYTES};
use crate::storage::wal::format::SegmentHeader;

/// Fallback segment size for when a full-size segment does not fit on the disk.
pub(super) const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// A purged file is recycled only if the disk has free space for this many segments.
const RECYCLE_MIN_FREE_SEGMENTS: u64 = 32;
/// With free space for fewer segments, new ones are small. The flush that allows a purge needs the rest.
const FULL_SIZE_MIN_FREE_SEGMENTS: u64 = 4;

/// The settings and existing files that a [`Preallocator`] starts with.
pub(super) struct SegmentInventory {
    pub dir: PathBuf,
    pub segment_bytes: u64,
    /// Maximum number of purged files kept for recycling.
    pub spares_max: usize,
    /// The spare files found by recovery.
    pub spares: Vec<PathBuf>,
    /// The highest epoch of any header on disk.
    pub(crate) last_epoch: u64,
    /// A preallocated segment that was never used.
    pub ready: Option<Segment>,
    /// Provides the data key for new segments. `None` disables encryption.
    pub cipher: Option<Cipher>,
}

/// Creates and recycles segments. Owned by the WAL writer.
pub(super) struct Preallocator {
    pool: Arc<SegmentPool>,
    thread: Option<JoinHandle<()>>,
}

struct SegmentPool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    spares_max: usize,
    cipher: Option<Cipher>,
    /// Never held during I/O.
    state: Mutex<PoolState>,
    /// Signalled when a job is queued or finished.
    changed: Condvar,
}

struct PoolState {
    jobs: VecDeque<Job>,
    preparing: bool,
    /// True while the WAL writer waits for the segment being prepared.
    writer_waiting: bool,
    ready: Option<Segment>,
    spares: Vec<Spare>,
    last_epoch: u64,
    /// The segment whose preallocation failed. It is not retried until the writer needs it.
    failed: Option<u32>,
    closing: bool,
}

/// A purged segment file kept for recycling.
struct Spare {
    path: PathBuf,
    /// ID of the data key that encrypts the file's stale contents, or 0 if they are unencrypted.
    key: u64,
}

enum Job {
    /// Preallocates the segment with this number, and zero-fills it if the flag is set.
    Prepare(u32, bool),
    Retire(Vec<PathBuf>),
}

impl Preallocator {
    /// Creates a preallocator, with a thread if `background` is set.
    pub(crate) fn start(disk: Arc<dyn Disk>, inventory: SegmentInventory, background: bool) -> io::Result<Self> {
        let key = inventory.cipher.as_ref().map_or(0, Cipher::current_id);
        let state = PoolState {
            jobs: VecDeque::new(),
            preparing: false,
            writer_waiting: false,
            ready: inventory.ready,
            spares: inventory.spares.into_iter().map(|path| Spare { path, key }).collect(),
            last_epoch: inventory.last_epoch,
            failed: None,
            closing: false,
        };
        let SegmentInventory { dir, segment_bytes, spares_max, cipher, .. } = inventory;
        let (state, changed) = (state.into(), Condvar::new());
        let pool = Arc::new(SegmentPool { disk, dir, segment_bytes, spares_max, cipher, state, changed });
        let worker = pool.clone();
        let spawn = || kelson_base::member_scope::spawn_thread("log-prepare", move || worker.run());
        let thread = background.then(spawn).transpose()?;
        Ok(Self { pool, thread })
    }

    /// Schedules the preallocation of segment `number`. Does nothing if there is no thread, or if a
    /// segment is ready or in progress.
    pub(crate) fn request(&self, number: u32, zero_fill: bool) {
        let mut state = self.pool.state.lock();
        if self.thread.is_some() && !state.preparing && state.ready.is_none() && state.failed != Some(number) {
            state.preparing = true;
            state.jobs.push_back(Job::Prepare(number, zero_fill));
            self.pool.changed.notify_all();
        }
    }

    /// Returns segment `number` with at least `bytes_min` bytes and data key `key`. Uses the
    /// preallocated segment if it matches, and creates one otherwise.
    pub(crate) fn take(&self, number: u32, bytes_min: u64, key: Option<&Arc<DataKey>>) -> io::Result<Segment> {
        let key_id = key.map_or(0, |key| key.id());
        let ready = {
            let mut state = self.pool.state.lock();
            state.writer_waiting = true;
            while state.preparing && !state.closing {
                self.pool.changed.wait(&mut state);
            }
            state.writer_waiting = false;
            if state.closing {
                return Err(io::Error::other("the WAL preallocation thread panicked"));
            }
            state.ready.take()
        };
        match ready {
            Some(ready)
                if ready.number() == number && ready.header.bytes >= bytes_min && ready.header.key == key_id =>
            {
                Ok(ready)
            }
            // A preallocated segment may be too small for a very large entry, or use an old key.
            // The new file replaces it.
            _ => match self.pool.create(number, self.pool.next_segment_bytes().max(bytes_min), key.cloned(), None) {
                // A small segment may still fit, and be enough for the requests that free up space.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => self
                    .pool
                    .create(number, SMALL_SEGMENT_BYTES.min(self.pool.segment_bytes).max(bytes_min), key.cloned(), None)
                    .map_err(|_| self.pool.describe_disk_full(error)),
                result => result,
            },
        }
    }

    /// Recycles or deletes purged segments. The caller must have removed them from the WAL's
    /// segment map.
    pub(crate) fn retire(&self, paths: Vec<PathBuf>) {
        if self.thread.is_none() {
            return self.pool.retire(paths);
        }
        self.pool.state.lock().jobs.push_back(Job::Retire(paths));
        self.pool.changed.notify_all();
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.pool.state.lock().closing = true;
        self.pool.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the WAL preallocation thread panicked");
        }
    }
}

/// Closes the pool when its thread exits, so that the writer does not wait for one that has panicked.
struct ThreadExit<'a>(&'a SegmentPool);

impl Drop for ThreadExit<'_> {
    fn drop(&mut self) {
        self.0.state.lock().closing = true;
        self.0.changed.notify_all();
    }
}

impl SegmentPool {
    fn run(&self) {
        let _exit = ThreadExit(self);
        loop {
            let job = {
                let mut state = self.state.lock();
                loop {
                    if let Some(job) = state.jobs.pop_front() {
                        break job;
                    }
                    if state.closing {
                        return;
                    }
                    self.changed.wait(&mut state);
                }
            };
            match job {
                Job::Retire(paths) => self.retire(paths),
                Job::Prepare(number, zero_fill) => self.prepare(number, zero_fill),
            }
        }
    }

    /// Preallocates a segment. A failure is only logged: the writer retries when it needs the
    /// segment, and reports the error then.
    fn prepare(&self, number: u32, zero_fill: bool) {
        let poll_control = || match *self.state.lock() {
            PoolState { closing: true, .. } => FillControl::Abort,
            PoolState { writer_waiting: true, .. } => FillControl::Skip,
            _ => FillControl::Continue,
        };
        let key = self.cipher.as_ref().and_then(Cipher::current);
        let fill = zero_fill.then_some(&poll_control as &dyn Fn() -> FillControl);
        let result =
            self.create(number, self.next_segment_bytes(), key, fill).map_err(|error| self.describe_disk_full(error));
        let mut state = self.state.lock();
        state.preparing = false;
        match result {
            Ok(segment) => state.ready = Some(segment),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                state.failed = Some(number);
                tracing::warn!(%error, segment = number, "cannot preallocate the next WAL segment");
            }
        }
        drop(state);
        self.changed.notify_all();
    }

    fn has_space_for(&self, segments: u64) -> bool {
        require_free_space(&*self.disk, &self.dir, segments * self.segment_bytes).is_ok()
    }

    fn next_segment_bytes(&self) -> u64 {
        let has_spare = !self.state.lock().spares.is_empty();
        match has_spare || self.has_space_for(FULL_SIZE_MIN_FREE_SEGMENTS) {
            true => self.segment_bytes,
            false => self.segment_bytes.min(SMALL_SEGMENT_BYTES),
        }
    }

    /// Adds the directory and its free space to a disk-full error.
    fn describe_disk_full(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::StorageFull {
            return error;
        }
        require_free_space(&*self.disk, &self.dir, self.segment_bytes).err().unwrap_or(error)
    }

    /// Creates a segment of `bytes` bytes, from a spare if possible. A new file is zero-filled if
    /// `fill` is given.
    fn create(
        &self,
        number: u32,
        bytes: u64,
        key: Option<Arc<DataKey>>,
        fill: Option<&dyn Fn() -> FillControl>,
    ) -> io::Result<Segment> {
        let bytes = bytes.next_multiple_of(PAGE_BYTES as u64);
        let key_id = key.as_ref().map_or(0, |key| key.id());
        let (epoch, spare, stale) = {
            let mut state = self.state.lock();
            let epoch = segment::epoch_after(state.last_epoch);
            state.last_epoch = epoch;
            let stale: Vec<Spare> = state.spares.extract_if(.., |spare| spare.key != key_id).collect();
            (epoch, if bytes == self.segment_bytes { state.spares.pop() } else { None }, stale)
        };
        for Spare { path, .. } in stale {
            // If this fails, the next start removes the file.
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(
                    %error,
                    file = %path.display(),
                    "cannot remove a spare WAL segment that uses an old key"
                );
            }
        }
        let header = SegmentHeader::new(number, epoch, bytes, key_id);
        let builder = SegmentBuilder { disk: &*self.disk, dir: &self.dir, header, key };
        match (spare, fill) {
            (Some(spare), _) => builder.recycle(&spare.path),
            (None, Some(poll_control)) => builder.zero_fill(poll_control),
            (None, None) => builder.reserve(None),
        }
    }

    /// Recycles or deletes purged segments. A failure only wastes space, because recovery
    /// recognizes purged segments and removes them.
    fn retire(&self, mut paths: Vec<PathBuf>) {
        if !self.has_space_for(RECYCLE_MIN_FREE_SEGMENTS) {
            paths.extend(self.state.lock().spares.drain(..).map(|spare| spare.path));
        }
        for path in paths {
            if let Err(error) = self.retire_one(&path) {
                tracing::warn!(%error, file = %path.display(), "cannot remove a purged WAL segment");
            }
        }
    }

    fn retire_one(&self, path: &Path) -> io::Result<()> {
        segment_index::remove(&*self.disk, path)?;
        let (file, header) = open_header(&*self.disk, path).map_err(io::Error::other)?;
        let size = file.len()?;
        drop(file);
        // A spare keeps its old contents until they are overwritten. Data that does not use the
        // current key must not linger that long.
        let key = self.cipher.as_ref().map_or(0, Cipher::current_id);
        let is_current = header.is_ok_and(|header| header.key == key);
        // On a small or nearly full disk, the space is worth more than the time that recycling
        // saves.
        let has_space = self.has_space_for(RECYCLE_MIN_FREE_SEGMENTS);
        let needs_spare = self.state.lock().spares.len() < self.spares_max;
        if size != self.segment_bytes || !is_current || !has_space || !needs_spare {
            self.disk.remove(path)?;
            return self.disk.sync_dir(&self.dir);
        }
        // Make the rename durable before the file is reused. A file that still looks like a live
        // segment must never be overwritten.
        let spare = Spare { path: path.with_extension(segment::SPARE), key };
        self.disk.rename(path, &spare.path)?;
        self.disk.sync_dir(&self.dir)?;
        self.state.lock().spares.push(spare);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::SimDisk;

    #[test]
    fn writer_does_not_wait_for_a_thread_that_has_panicked() {
        let inventory = SegmentInventory {
            dir: PathBuf::from("/"),
            segment_bytes: SMALL_SEGMENT_BYTES,
            spares_max: 0,
            spares: Vec::new(),
            // Recovery rejects this epoch, because it has no successor.
            last_epoch: u64::MAX,
            ready: None,
            cipher: None,
        };
        let preallocator = Preallocator::start(Arc::new(SimDisk::new()), inventory, true).unwrap();
        preallocator.request(2, false);
        assert!(preallocator.take(2, 0, None).is_err_and(|error| error.to_string().contains("panicked")));
    }
}
