//! Has the next segment ready before the log thread needs it, and takes purged ones back.
//!
//! In the background a thread writes the next file with zeroes, or only reserves its space where much is written at once; without (a server in memory, tests of an exact order)
//! a file is made when it is needed, with its space only reserved.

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

/// Length of a segment where a usual one does not fit on the disk.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// A purged file is kept for reuse where the disk has room for so many more.
const RECYCLE_MIN_FREE_SEGMENTS: u64 = 8;

/// What a [`Preparer`] starts with.
pub(super) struct SegmentInventory {
    pub dir: PathBuf,
    pub segment_bytes: u64,
    /// Purged files kept for reuse; more are removed.
    pub spares_max: usize,
    /// Purged files there are.
    pub spares: Vec<PathBuf>,
    /// No header on disk has a greater epoch.
    pub last_epoch: u64,
    /// A segment that was prepared before and never used.
    pub ready: Option<Segment>,
    /// Has the key of new segments; `None` when they are in clear.
    pub cipher: Option<Cipher>,
}

/// Makes and recycles segments; owned by the log thread.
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
    /// Held only for moments, never while a file is written.
    state: Mutex<PoolState>,
    /// Signalled when there is a job, and when one is done.
    changed: Condvar,
}

struct PoolState {
    jobs: VecDeque<Job>,
    preparing: bool,
    /// The log thread waits for what is being prepared.
    writer_waiting: bool,
    ready: Option<Segment>,
    spares: Vec<Spare>,
    /// Whether purged files are kept; not from when the spares were removed until the next segment is taken.
    keeps_spares: bool,
    last_epoch: u64,
    /// The segment that could not be prepared; it is made when it is needed, and not tried for before.
    failed: Option<u32>,
    closing: bool,
}

/// A purged file that is kept for reuse.
struct Spare {
    path: PathBuf,
    /// With which data key what is still in it is encrypted; 0 if it is in clear.
    key: u64,
}

enum Job {
    /// The segment, and whether it is written with zeroes.
    Prepare(u32, bool),
    Retire(Vec<PathBuf>),
    RemoveSpares,
}

impl Preallocator {
    /// Starts the thread if `background`.
    pub fn start(disk: Arc<dyn Disk>, inventory: SegmentInventory, background: bool) -> io::Result<Self> {
        let key = inventory.cipher.as_ref().map_or(0, Cipher::current_id);
        let state = PoolState {
            jobs: VecDeque::new(),
            preparing: false,
            writer_waiting: false,
            ready: inventory.ready,
            spares: inventory.spares.into_iter().map(|path| Spare { path, key }).collect(),
            keeps_spares: true,
            last_epoch: inventory.last_epoch,
            failed: None,
            closing: false,
        };
        let SegmentInventory { dir, segment_bytes, spares_max, cipher, .. } = inventory;
        let (state, changed) = (state.into(), Condvar::new());
        let pool = Arc::new(SegmentPool { disk, dir, segment_bytes, spares_max, cipher, state, changed });
        let worker = pool.clone();
        let spawn = || std::thread::Builder::new().name("log-prepare".to_owned()).spawn(move || worker.run());
        let thread = background.then(spawn).transpose()?;
        Ok(Self { pool, thread })
    }

    /// Asks for segment `number` to be ready soon, written with zeroes or not. Does nothing without a thread, or if it is.
    pub fn request(&self, number: u32, zero_fill: bool) {
        let mut state = self.pool.state.lock();
        if self.thread.is_some() && !state.preparing && state.ready.is_none() && state.failed != Some(number) {
            state.preparing = true;
            state.jobs.push_back(Job::Prepare(number, zero_fill));
            self.pool.changed.notify_all();
        }
    }

    /// Segment `number`, with at least `bytes_min` bytes and for entries with this key: the prepared one, or one made now.
    pub fn take(&self, number: u32, bytes_min: u64, key: Option<&Arc<DataKey>>) -> io::Result<Segment> {
        let key_id = key.map_or(0, |key| key.id());
        let ready = {
            let mut state = self.pool.state.lock();
            state.writer_waiting = true;
            while state.preparing {
                self.pool.changed.wait(&mut state);
            }
            state.writer_waiting = false;
            state.keeps_spares = true;
            state.ready.take()
        };
        match ready {
            Some(ready)
                if ready.number() == number && ready.header.bytes >= bytes_min && ready.header.key == key_id =>
            {
                Ok(ready)
            }
            // Too small for a giant entry, or made before the key changed: the new file replaces it under the same name.
            _ => match self.pool.create(number, self.pool.segment_bytes.max(bytes_min), key.cloned(), None) {
                // What is left of the disk may do for what makes room again.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => self
                    .pool
                    .create(number, SMALL_SEGMENT_BYTES.min(self.pool.segment_bytes).max(bytes_min), key.cloned(), None)
                    .map_err(|_| self.pool.describe_disk_full(error)),
                result => result,
            },
        }
    }

    /// Takes files that hold nothing needed any more; they must be gone from the log's own list.
    pub fn retire(&self, paths: Vec<PathBuf>) {
        if self.thread.is_none() {
            return self.pool.retire(paths);
        }
        self.pool.state.lock().jobs.push_back(Job::Retire(paths));
        self.pool.changed.notify_all();
    }

    /// Removes the files that are kept for reuse, and keeps no more until the next segment is taken.
    pub fn remove_spares(&self) {
        self.pool.state.lock().keeps_spares = false;
        if self.thread.is_none() {
            return self.pool.remove_spares();
        }
        self.pool.state.lock().jobs.push_back(Job::RemoveSpares);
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

impl SegmentPool {
    fn run(&self) {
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
                Job::RemoveSpares => self.remove_spares(),
                Job::Prepare(number, zero_fill) => self.prepare(number, zero_fill),
            }
        }
    }

    /// Failing here is no error yet: the log thread tries again when it needs the segment, and reports.
    fn prepare(&self, number: u32, zero_fill: bool) {
        let poll_control = || match *self.state.lock() {
            PoolState { closing: true, .. } => FillControl::Abort,
            PoolState { writer_waiting: true, .. } => FillControl::Skip,
            _ => FillControl::Continue,
        };
        let key = self.cipher.as_ref().and_then(Cipher::current);
        let fill = zero_fill.then_some(&poll_control as &dyn Fn() -> FillControl);
        let result = self.create(number, self.segment_bytes, key, fill).map_err(|error| self.describe_disk_full(error));
        let mut state = self.state.lock();
        state.preparing = false;
        match result {
            Ok(segment) => state.ready = Some(segment),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                state.failed = Some(number);
                tracing::warn!(%error, number, "cannot preallocate the next WAL segment");
            }
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Says which disk is full, and how much it lacks.
    fn describe_disk_full(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::StorageFull {
            return error;
        }
        require_free_space(&*self.disk, &self.dir, self.segment_bytes).err().unwrap_or(error)
    }

    /// Makes a segment of so many bytes from a spare or anew; with `fill` given, anew means written with zeroes.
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
            // The next start removes what stays.
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(%error, file = %path.display(), "cannot remove a spare WAL segment that uses an old key");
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

    /// Failing here costs space, not safety: recovery sees that such files are behind the purge and removes them.
    fn retire(&self, paths: Vec<PathBuf>) {
        for path in paths {
            if let Err(error) = self.retire_one(&path) {
                tracing::warn!(%error, file = %path.display(), "cannot remove a purged WAL segment");
            }
        }
    }

    /// One that a power cut brings back is a spare as before.
    fn remove_spares(&self) {
        let spares = std::mem::take(&mut self.state.lock().spares);
        for Spare { path, .. } in spares {
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(%error, file = %path.display(), "cannot remove a spare WAL segment");
            }
        }
    }

    fn retire_one(&self, path: &Path) -> io::Result<()> {
        segment_index::remove(&*self.disk, path)?;
        let (file, header) = open_header(&*self.disk, path).map_err(io::Error::other)?;
        let size = file.len()?;
        drop(file);
        // A spare keeps what was in it until it is written over; nothing that is to be encrypted may wait for that.
        let key = self.cipher.as_ref().map_or(0, Cipher::current_id);
        let is_current = header.is_ok_and(|header| header.key == key);
        // On a small or full disk the room is worth more than the time that a spare saves.
        let has_space =
            require_free_space(&*self.disk, &self.dir, RECYCLE_MIN_FREE_SEGMENTS * self.segment_bytes).is_ok();
        let needs_spare = {
            let state = self.state.lock();
            state.keeps_spares && state.spares.len() < self.spares_max
        };
        if size != self.segment_bytes || !is_current || !has_space || !needs_spare {
            self.disk.remove(path)?;
            return self.disk.sync_dir(&self.dir);
        }
        // The new name is durable before the file is handed out: nothing may overwrite what still looks like a
        // segment in use.
        let spare = Spare { path: path.with_extension(segment::SPARE), key };
        self.disk.rename(path, &spare.path)?;
        self.disk.sync_dir(&self.dir)?;
        self.state.lock().spares.push(spare);
        Ok(())
    }
}
