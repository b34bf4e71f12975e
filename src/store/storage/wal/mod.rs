//! The write-ahead log (WAL): Raft entries, votes, truncations and purges, stored as one ordered
//! stream of records across segment files.
//!
//! The WAL knows nothing about keys, revisions or Raft types. An entry is an index, a term, a kind
//! byte and an opaque payload. `raft::log_store` submits requests to a bounded queue. A writer
//! thread drains the queue with as few writes as possible, syncs once (group commit), and runs the
//! completions in order. Appended entries are readable immediately.
//!
//! See `format` for the on-disk layout, `segment` for the files and `recover` for the recovery
//! rules.
//!
//! # Failure handling
//!
//! A power failure can turn every page of an in-flight write into garbage, including its previous
//! contents. A page that holds acknowledged data is therefore never overwritten; `format` explains
//! how.
//!
//! After a failed write or sync the on-disk state is unknown, so nothing is retried. All pending
//! and future requests fail, and the owner must exit. Reopening the WAL repairs the tail.
//!
//! Running out of space for a new segment is not a failure, because all earlier records are synced
//! by then. The writer waits for free space, and requests wait with it. Small requests first use up
//! the active segment and the preallocated one.

pub mod format;
mod index;
mod offsets;
mod preallocate;
mod recover;
mod repair;
pub mod salvage;
mod segment;
mod segment_buf;
mod segment_index;
#[cfg(test)]
mod tests;
pub mod verify;
mod watermark;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kelson_base::blocking::{Notifier, WorkerLoop};
use kelson_base::clock::Clock;
use kelson_base::memory_budget;
use kelson_base::pending_io::PendingIo;
use parking_lot::{Condvar, Mutex};

use self::index::EntryIndex;
use self::offsets::EntryLocation;
use self::recover::{Patch, RepairPlan};
use self::segment::Segment;
use self::writer::Writer;
use super::fs::{Disk, PAGE_BYTES};
use crate::storage::encryption::Cipher;
use format::{Kind, Record};

/// Default size of a segment file.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// A segment takes at most 1/N of its file system. No purge frees the active one or the next.
const DISK_CAPACITY_DIVISOR: u64 = 64;
/// WAL size from which startup loads segment indexes instead of scanning every segment. Below it, a
/// full scan is too fast to be worth skipping.
pub const INDEXED_SCAN_MIN_BYTES: u64 = 128 << 20;
/// Maximum payload size of an entry. Far above any request limit and far below the range of segment
/// offsets.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 30;
/// Maximum valid index and term. No real log gets this far, so larger values indicate corruption.
/// The headroom keeps later increments from overflowing.
pub const INDEX_MAX: u64 = u64::MAX / 2;
/// Default number of purged segment files kept for recycling.
const SPARES_MAX: usize = 2;
/// Submitting blocks while this many requests are queued, or while the queue exceeds its memory
/// budget.
const QUEUE_REQUESTS_MAX: usize = 1 << 16;
/// Maximum size of one disk read, unless a single entry is larger.
const READ_BYTES_MAX: usize = 1 << 20;
/// Default for [`WalOptions::idle_delay`].
const IDLE_DELAY: Duration = Duration::from_millis(50);

/// A callback that runs on the writer thread when a request is durable or the WAL has failed. It
/// must not block or call into the WAL.
pub type Completion = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A callback that runs on the writer thread with the duration of each sync.
pub type FsyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

/// Returns the simulated duration of the next sync.
#[cfg(feature = "simulation")]
pub type SyncLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// A Raft log entry as the WAL stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The Raft index. Indexes are contiguous.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The payload type. Opaque to the WAL.
    pub kind: u8,
    /// Opaque bytes, at most [`PAYLOAD_BYTES_MAX`].
    pub payload: Bytes,
}

/// Options for opening a WAL.
#[derive(Clone)]
pub struct WalOptions {
    /// Size of a segment file. Rounded up to a multiple of the page size, and to at least six
    /// pages.
    pub segment_bytes: u64,
    /// Memory budget of the cache of recent entries.
    pub cache_bytes_max: usize,
    /// Maximum number of purged segment files kept for recycling.
    pub spares_max: usize,
    /// If true, a background thread preallocates and zero-fills the next segment. Otherwise
    /// segments are created on demand.
    pub preallocate: bool,
    /// Disables syncs, like etcd's `--unsafe-no-fsync`. A power failure then loses acknowledged
    /// entries.
    pub unsafe_no_fsync: bool,
    /// If true, a missing WAL is an error. Otherwise a new one is created.
    pub must_exist: bool,
    /// A file outside the WAL directory that records how far the WAL is durable. A WAL that ends
    /// before that is rejected. Code that replaces the WAL must remove the file.
    pub watermark: Option<PathBuf>,
    /// WAL size from which opening scans only the newest segments and loads segment indexes for the
    /// rest. The owner must [verify](Wal::verify_from) the skipped entries that it needs. With
    /// `None`, every segment is scanned and no segment indexes are written.
    pub indexed_scan_min_bytes: Option<u64>,
    /// Idle time after which the writer records its durable position. This lets recovery
    /// distinguish corruption of the last acknowledged batch from a torn tail.
    pub idle_delay: Duration,
    /// The keys for entry payloads. `None` disables encryption.
    pub cipher: Option<Cipher>,
    /// The clock used to time syncs.
    pub clock: Clock,
    /// Receives the duration of each sync.
    pub observe_fsync: Option<FsyncObserver>,
    /// Called before each batch is synced. With `None`, syncs take no simulated time.
    #[cfg(feature = "simulation")]
    pub sync_latency: Option<SyncLatency>,
}

impl WalOptions {
    /// Returns the defaults for a real disk.
    pub fn new(clock: Clock) -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            cache_bytes_max: memory_budget::WAL_TAIL.bytes(),
            spares_max: SPARES_MAX,
            preallocate: true,
            unsafe_no_fsync: false,
            must_exist: false,
            watermark: None,
            indexed_scan_min_bytes: None,
            idle_delay: IDLE_DELAY,
            cipher: None,
            clock,
            observe_fsync: None,
            #[cfg(feature = "simulation")]
            sync_latency: None,
        }
    }

    /// Returns the defaults for a [`super::fs::SimDisk`]: small segments, no preallocation thread,
    /// and no recycling, so that purging frees memory.
    pub fn in_memory(clock: Clock) -> Self {
        Self { segment_bytes: 1 << 20, cache_bytes_max: 1 << 20, spares_max: 0, preallocate: false, ..Self::new(clock) }
    }

    /// Lowers the segment size if `dir` is on a small file system.
    #[must_use]
    pub fn sized_for(self, disk: &dyn Disk, dir: &Path) -> Self {
        // An unknown capacity only leaves the size uncapped.
        let space = dir.ancestors().find_map(|dir| disk.space(dir).ok().flatten());
        let bytes_max = space.map_or(u64::MAX, |space| space.total_bytes / DISK_CAPACITY_DIVISOR);
        Self { segment_bytes: self.segment_bytes.min(bytes_max.max(preallocate::SMALL_SEGMENT_BYTES)), ..self }
    }

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes.max(6 * PAGE_BYTES as u64).next_multiple_of(PAGE_BYTES as u64)
    }
}

/// The entry range and Raft metadata of a WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalState {
    /// Index of the oldest entry, or of the next entry if the WAL is empty.
    pub first_index: u64,
    /// Index and term of the newest entry, if there is one.
    pub last: Option<(u64, u64)>,
    /// The log ID passed to the last purge.
    pub purged: Option<Bytes>,
    /// The last saved vote.
    pub vote: Option<Bytes>,
    /// The latest commit hint. After recovery it may be older than the last one saved.
    pub committed: Option<Bytes>,
}

/// A summary of the segments that do not use the current data key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaleSegments {
    /// Total size of the stale segments.
    pub bytes: u64,
    /// Index of their last entry. Purging up to this index removes them.
    pub last_index: u64,
    /// True if the active segment is stale. See [`Wal::rekey`].
    pub includes_active: bool,
}

/// WAL sizes and counters, for metrics and the retention policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalSizes {
    /// Number of retained entries.
    pub entries: u64,
    /// Total payload size of the retained entries.
    pub entry_bytes: u64,
    /// Memory used by the entry cache.
    pub cache_bytes: u64,
    /// Memory used by the offset table.
    pub offset_table_bytes: u64,
    /// Number of segments in use, excluding preallocated and spare files.
    pub segments: u64,
    /// Total size of the segments in use.
    pub(crate) disk_bytes: u64,
    /// Bytes written since the WAL was opened.
    pub written_bytes: u64,
    /// Number of syncs since the WAL was opened.
    pub fsyncs: u64,
}

/// An error from opening, reading or writing the WAL.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("cannot {what} {path}: {source}", path = .path.display())]
    Io {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Acknowledged data is missing or corrupt.
    #[error(
        "WAL segment {file} is corrupt at byte {offset}: {reason}. This member may have lost acknowledged writes. \
         In a cluster, restart it with --resync-from-peers to replace its data with a copy from the other members. \
         For a single member, restore the latest snapshot into a new data directory with `kelson snapshot \
         restore`, or salvage the readable data with `kelson recover`",
        file = .file.display()
    )]
    Damaged {
        /// The affected segment file.
        file: PathBuf,
        /// Offset of the first byte known to be bad.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// A segment has an unsupported format version.
    #[error(
        "WAL segment {file} has format {found}, but this version supports only formats up to {}: start the \
         version that wrote it",
        format::ENCRYPTED_FORMAT,
        file = .file.display()
    )]
    Format {
        /// The segment file.
        file: PathBuf,
        /// The format version in its header.
        found: u32,
    },
    /// The WAL must exist but was not found.
    #[error(
        "no WAL found in {dir}, but the data directory shows that this member had one: check --wal-dir and that \
         the file system is mounted",
        dir = .dir.display()
    )]
    Missing {
        /// The WAL directory.
        dir: PathBuf,
    },
    /// The requested entries have been purged.
    #[error("entries before index {first} have been purged")]
    Purged {
        /// Index of the oldest retained entry.
        first: u64,
    },
    /// The WAL has failed or was closed.
    #[error("the WAL has failed and accepts no more writes: {0}")]
    Failed(String),
}

/// Returns a `map_err` adapter that adds the operation and path to an I/O error.
fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// Returns a `map_err` adapter for a read at `offset`. EIO counts as corruption, because an
/// unreadable sector loses data just as an altered one does.
fn read_error<'a>(path: &'a Path, offset: u64) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| match kelson_base::os::fs::is_media_error(&source) {
        true => recover::corrupt_at(path, offset, format!("the disk cannot read it ({source})")),
        false => io_error("read", path)(source),
    }
}

/// A shared handle to an open WAL. Dropping the last handle [closes](Wal::close) it.
#[derive(Clone)]
pub struct Wal(Arc<Handle>);

/// The second half of opening a WAL, which makes it writable. Dropping it changes nothing.
pub struct Repair {
    wal: Wal,
    options: WalOptions,
    pending: RepairPlan,
}

struct Handle {
    shared: Arc<Shared>,
    /// The writer thread. `None` before [`Repair::run`] and after closing.
    writer_thread: Mutex<Option<WorkerLoop>>,
    disk: Arc<dyn Disk>,
    /// The recovery scan verified all entries from this index on.
    verified_from: u64,
    /// The file and the offset at which the scan found the end.
    scanned_end: (PathBuf, u64),
}

/// State shared between the callers and the writer thread.
struct Shared {
    /// One lock covers the queue and the in-memory state, so requests are written in the order in
    /// which they took effect. Never held during I/O.
    state: Mutex<State>,
    /// The commit hint has its own lock because it is saved right after an append, when the writer
    /// has just woken up and holds `state`. Lock order: `state`, then `hint`.
    hint: Mutex<CommitHint>,
    /// True while the writer waits without a timeout. A new commit hint must then wake it.
    is_parked: AtomicBool,
    /// Wakes the writer when requests arrive.
    work_ready: Notifier,
    /// Wakes callers that are blocked on a full queue.
    queue_not_full: Condvar,
    written_bytes: AtomicU64,
    fsyncs: AtomicU64,
    /// See [`Wal::set_sync_delay`].
    sync_delay_micros: AtomicU64,
    pending_io: PendingIo,
    /// True from a write that found the disk full until the end of its batch.
    lacks_space: AtomicBool,
    /// See [`Wal::take_watermark_result`].
    watermark_result: Mutex<Option<io::Result<()>>>,
    cipher: Option<Cipher>,
}

struct State {
    queue: Vec<QueuedRequest>,
    queued_bytes: usize,
    /// The size of the requests that the writer has taken from the queue and not finished.
    batch_bytes: usize,
    closing: bool,
    /// If true, a full disk fails the WAL instead of blocking the writer.
    fail_on_full_disk: bool,
    /// The reason why the WAL accepts no more requests.
    failed: Option<String>,
    index: EntryIndex,
    segments: BTreeMap<u32, Arc<Segment>>,
    /// Pages that reads must overlay on the files. `Some` until the repair has run; the WAL is
    /// read-only until then.
    patches: Option<Arc<[Patch]>>,
    purged: Option<Bytes>,
    vote: Option<Bytes>,
}

/// The latest commit position passed to [`Wal::save_committed`].
struct CommitHint {
    newest: Option<Bytes>,
    /// True if `newest` has not been written to a record yet.
    is_unwritten: bool,
}

impl CommitHint {
    fn take_unwritten(&mut self) -> Option<Bytes> {
        std::mem::take(&mut self.is_unwritten).then(|| self.newest.clone()).flatten()
    }
}

struct QueuedRequest {
    request: Request,
    done: Completion,
}

enum Request {
    /// Appends entries. The number is their truncation generation.
    Append(Vec<LogEntry>, u32),
    Vote(Bytes),
    /// Discards the entries from this index on.
    Truncate(u64),
    /// Discards the entries up to and including this index.
    Purge(u64, Bytes),
    /// Starts a new segment if the data key has changed.
    Rekey,
    /// Deletes the files that are kept for recycling, unless there is ample space.
    TrimSpares,
}

impl Request {
    fn bytes(&self) -> usize {
        let bytes = |entries: &[LogEntry]| entries.iter().map(|entry| format::record_bytes(entry.payload.len())).sum();
        if let Self::Append(entries, _) = self { bytes(entries) } else { 0 }
    }
}

impl Wal {
    /// Opens or creates the WAL in an existing directory. All recovered data is durable on return.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: WalOptions) -> Result<(Self, WalState), Error> {
        let (wal, recovered, repair) = Self::scan(disk, dir, options)?;
        repair.run()?;
        Ok((wal, recovered))
    }

    /// Reads and checks an existing WAL without changing any file. Entries can be read at once;
    /// writes need [`Repair::run`] first. Creates a missing WAL unless [`WalOptions::must_exist`]
    /// is set.
    pub fn scan(disk: Arc<dyn Disk>, dir: &Path, options: WalOptions) -> Result<(Self, WalState, Repair), Error> {
        let scan = match recover::scan(&*disk, dir, &options)? {
            Some(scan) => scan,
            None if options.must_exist => return Err(Error::Missing { dir: dir.to_owned() }),
            None => {
                writer::create(&*disk, dir, &options).map_err(io_error("create a WAL in", dir))?;
                recover::scan(&*disk, dir, &options)?.ok_or_else(|| Error::Missing { dir: dir.to_owned() })?
            }
        };
        let stream = &scan.plan.tail.stream;
        let recovered = WalState {
            first_index: scan.index.first(),
            last: scan.index.last(),
            purged: stream.purged.as_ref().map(|(_, id)| id.clone()),
            vote: stream.vote.clone(),
            committed: stream.committed.clone(),
        };
        let shared = Arc::new(Shared {
            pending_io: PendingIo::default(),
            lacks_space: AtomicBool::new(false),
            watermark_result: Mutex::default(),
            state: Mutex::new(State {
                queue: Vec::new(),
                queued_bytes: 0,
                batch_bytes: 0,
                closing: false,
                fail_on_full_disk: false,
                failed: None,
                index: scan.index,
                segments: scan.segments,
                patches: Some(scan.patches.into()),
                purged: recovered.purged.clone(),
                vote: recovered.vote.clone(),
            }),
            hint: Mutex::new(CommitHint { newest: recovered.committed.clone(), is_unwritten: false }),
            is_parked: AtomicBool::new(false),
            work_ready: Notifier::default(),
            queue_not_full: Condvar::new(),
            written_bytes: AtomicU64::new(0),
            fsyncs: AtomicU64::new(0),
            sync_delay_micros: AtomicU64::new(0),
            cipher: options.cipher.clone(),
        });
        let tail = &scan.plan.tail;
        let (verified_from, scanned_end) = (scan.verified_from, (tail.segment.path.clone(), tail.end.offset().into()));
        let wal = Self(Arc::new(Handle { shared, writer_thread: Mutex::new(None), disk, verified_from, scanned_end }));
        Ok((wal.clone(), recovered, Repair { wal, options, pending: scan.plan }))
    }

    /// Returns a corruption error that points at the end of the WAL, for a caller that has proof of
    /// missing entries.
    pub fn lost_tail_error(&self, reason: String) -> Error {
        let (file, offset) = &self.0.scanned_end;
        recover::corrupt_at(file, *offset, reason)
    }

    /// Verifies the entries from `index` on that the recovery scan
    /// [skipped](WalOptions::indexed_scan_min_bytes). Blocks.
    ///
    /// # Errors
    /// Returns the error that a full scan in [`Wal::open`] would have reported.
    pub fn verify_from(&self, index: u64) -> Result<(), Error> {
        let mut next = index.max(self.first_index());
        while let Some(last) = self.read(next, self.0.verified_from, READ_BYTES_MAX)?.last() {
            next = last.index + 1;
        }
        Ok(())
    }

    /// Appends entries, which must directly follow the last one. They are readable as soon as this
    /// returns. Blocks while the queue is full.
    pub fn append(&self, entries: Vec<LogEntry>, done: Completion) {
        for entry in &entries {
            assert!(entry.payload.len() <= PAYLOAD_BYTES_MAX, "entry {} is too large", entry.index);
        }
        self.submit(done, |state| {
            for entry in &entries {
                state.index.append(entry.clone());
            }
            Request::Append(entries, state.index.generation())
        });
    }

    /// Saves the vote, in order with the other requests.
    pub fn save_vote(&self, vote: Bytes, done: Completion) {
        self.submit(done, |state| {
            state.vote = Some(vote.clone());
            Request::Vote(vote)
        });
    }

    /// Saves a hint of the commit position. The hint triggers no sync. It is written with the next
    /// request, or once the WAL is idle.
    pub fn save_committed(&self, committed: Bytes) {
        let shared = &self.0.shared;
        *shared.hint.lock() = CommitHint { newest: Some(committed), is_unwritten: true };
        // No wakeup is lost: the writer checks for a hint after setting `is_parked`, and holds
        // `state` until it sleeps.
        if shared.is_parked.load(Ordering::SeqCst) {
            drop(shared.state.lock());
            shared.work_ready.notify();
        }
    }

    /// Removes the entries after `index`, or all entries if `index` is `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Completion) {
        let from = index.map_or(0, |index| index + 1);
        self.submit(done, |state| {
            let first = state.index.first();
            assert!(from >= first || index.is_none(), "cannot truncate after {index:?}: the first index is {first}");
            state.index.truncate_from(from.max(first));
            Request::Truncate(from.max(first))
        });
    }

    /// Discards the entries up to and including `index`. `purged` is the caller's log ID for that
    /// entry and is returned when the WAL is reopened.
    ///
    /// If `index` is past the last entry, the WAL becomes empty and continues at `index + 1`. Fully
    /// purged segments are released once the purge record is durable.
    pub fn purge(&self, index: u64, purged: Bytes, done: Completion) {
        self.submit(done, |state| {
            state.index.purge_before(index + 1);
            state.purged = Some(purged.clone());
            Request::Purge(index, purged)
        });
    }

    /// Reads the available entries in `start..end`, up to `bytes_max` bytes of payload. The first
    /// entry is returned even if it exceeds the limit.
    pub fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>, Error> {
        let (locations, in_memory, segments, patches) = {
            let state = self.0.shared.state.lock();
            state.check_readable(start)?;
            let (locations, in_memory) = state.index.select(start, end, bytes_max);
            let numbers = locations.iter().map(|location| location.position.segment());
            let segments: BTreeMap<_, _> =
                numbers.filter_map(|number| Some((number, state.segments.get(&number)?.clone()))).collect();
            (locations, in_memory, segments, state.patches.clone())
        };
        if locations.is_empty() {
            return Ok(in_memory);
        }
        let mut entries = Vec::with_capacity(locations.len() + in_memory.len());
        let read = read_entries(&locations, &segments, patches.as_deref().unwrap_or_default(), &mut entries);
        // A concurrent purge may have recycled the file. That must not be reported as corruption.
        self.0.shared.state.lock().check_readable(start)?;
        // Delete the index of a corrupt segment, so that the next start scans the segment and
        // reports how to recover.
        if let Err(Error::Damaged { file, .. }) = &read
            && patches.is_none()
            && let Err(error) = segment_index::remove(&*self.0.disk, file)
        {
            tracing::warn!(%error, file = %file.display(), "cannot remove the index of a corrupt WAL segment");
        }
        read?;
        entries.extend(in_memory);
        Ok(entries)
    }

    /// Returns the cipher, if encryption is configured.
    pub fn cipher(&self) -> Option<&Cipher> {
        self.0.shared.cipher.as_ref()
    }

    /// Summarizes the segments that do not use data key `key`. Key 0 means unencrypted.
    pub fn stale_segments(&self, key: u64) -> StaleSegments {
        let state = self.0.shared.state.lock();
        let stale = state.segments.values().filter(|segment| segment.header.key != key);
        let (bytes, last) =
            stale.fold((0, None), |(bytes, _), segment| (bytes + segment.header.bytes, Some(segment.number())));
        let last_index = last.map_or(0, |last| state.index.last_in_segment(last));
        StaleSegments {
            bytes,
            last_index,
            includes_active: last.is_some() && last == state.segments.keys().next_back().copied(),
        }
    }

    /// Starts a new segment if the active one does not use the current data key. Without this call,
    /// the next write does so.
    pub fn rekey(&self, done: Completion) {
        self.submit(done, |_| Request::Rekey);
    }

    /// Returns the index of the oldest entry, or of the next entry if the WAL is empty.
    pub fn first_index(&self) -> u64 {
        self.0.shared.state.lock().index.first()
    }

    /// Returns the last index in the segment that holds entry `index`. Purging up to it releases
    /// that segment, unless it is the active one.
    pub fn last_index_in_same_segment(&self, index: u64) -> u64 {
        let state = self.0.shared.state.lock();
        let is_retained = (state.index.first()..state.index.next()).contains(&index);
        let location = is_retained.then(|| state.index.select(index, index + 1, 0).0.pop()).flatten();
        location.map_or(index, |location| state.index.last_in_segment(location.position.segment()))
    }

    /// Returns the lowest index whose purge frees as many segments as a purge up to `index`, or 0 if
    /// that frees none.
    pub fn round_down_to_segment(&self, index: u64) -> u64 {
        let state = self.0.shared.state.lock();
        let closed = state.segments.keys().take(state.segments.len().saturating_sub(1));
        closed.map(|number| state.index.last_in_segment(*number)).take_while(|last| *last <= index).last().unwrap_or(0)
    }

    /// Returns the size of the segments before the active one, which a purge can free.
    pub fn closed_segment_bytes(&self) -> u64 {
        self.0.shared.state.lock().segments.values().rev().skip(1).map(|segment| segment.header.bytes).sum()
    }

    /// Deletes the purged files that are kept for recycling, if the disk has become too full for them.
    pub fn trim_spares(&self) {
        // A busy writer soon uses them up, and its queue may block the caller.
        if self.0.shared.state.lock().queue.is_empty() {
            // `failure` reports an error of the writer.
            self.submit(Box::new(drop), |_| Request::TrimSpares);
        }
    }

    /// Returns true if the writer is waiting for disk space.
    pub fn lacks_space(&self) -> bool {
        self.0.shared.lacks_space.load(Ordering::Relaxed)
    }

    /// Returns the outcome of the last update of the watermark, if there was one since the last call.
    pub fn take_watermark_result(&self) -> Option<io::Result<()>> {
        self.0.shared.watermark_result.lock().take()
    }

    /// Returns true if all entries from `index` on are cached, so reading them needs no I/O.
    pub fn is_cached(&self, index: u64) -> bool {
        index >= self.0.shared.state.lock().index.first_cached()
    }

    /// Returns the reason if the WAL has failed. The owner must then stop. It has to poll this,
    /// because a write can also fail while the WAL is idle, with no completion to report it.
    pub fn failure(&self) -> Option<String> {
        self.0.shared.state.lock().failed.clone()
    }

    /// Returns the writer's operations.
    pub fn pending_io(&self) -> &PendingIo {
        &self.0.shared.pending_io
    }

    /// Makes a full disk fail the WAL instead of blocking it, so that shutdown does not hang.
    pub fn stop_waiting_for_space(&self) {
        self.0.shared.state.lock().fail_on_full_disk = true;
        self.0.shared.work_ready.notify();
    }

    /// Writes the queued requests and stops the threads, even if other handles exist. Later
    /// requests fail. Blocks.
    pub fn close(&self) {
        self.0.close();
    }

    /// Returns the state that [`Wal::open`] would recover if all submitted requests were durable.
    pub fn state(&self) -> WalState {
        let state = self.0.shared.state.lock();
        WalState {
            first_index: state.index.first(),
            last: state.index.last(),
            purged: state.purged.clone(),
            vote: state.vote.clone(),
            committed: self.0.shared.hint.lock().newest.clone(),
        }
    }

    /// Returns the total payload size of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.0.shared.state.lock().index.bytes_after(index)
    }

    /// Returns the size of the appended records for which the writer may still allocate disk space.
    pub fn unwritten_bytes(&self) -> u64 {
        let state = self.0.shared.state.lock();
        (state.queued_bytes + state.batch_bytes) as u64
    }

    /// Returns the lowest index that has at most `bytes` of payload after it.
    pub fn purge_index_retaining(&self, bytes: u64) -> u64 {
        self.0.shared.state.lock().index.purge_index_retaining(bytes)
    }

    /// Simulates a slow disk for `testing::Cluster`. Also affects a sync that is already delayed.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.0.shared.sync_delay_micros.store(delay.as_micros().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the current sizes and counters.
    pub fn sizes(&self) -> WalSizes {
        let shared = &self.0.shared;
        let state = shared.state.lock();
        let (entry_bytes, cache_bytes) = state.index.bytes();
        WalSizes {
            entries: state.index.next() - state.index.first(),
            entry_bytes,
            cache_bytes: cache_bytes as u64,
            offset_table_bytes: state.index.offset_table_bytes() as u64,
            segments: state.segments.len() as u64,
            disk_bytes: state.segments.values().map(|segment| segment.header.bytes).sum(),
            written_bytes: shared.written_bytes.load(Ordering::Relaxed),
            fsyncs: shared.fsyncs.load(Ordering::Relaxed),
        }
    }

    /// Atomically updates the in-memory state and queues the request. Completes immediately with an
    /// error if the WAL has failed.
    fn submit(&self, done: Completion, change: impl FnOnce(&mut State) -> Request) {
        let shared = &self.0.shared;
        let mut state = shared.state.lock();
        assert!(state.patches.is_none(), "the WAL is read-only until it is repaired");
        while state.failed.is_none() && state.is_full() {
            shared.queue_not_full.wait(&mut state);
        }
        if let Some(failed) = state.failed.clone() {
            drop(state);
            return done(Err(io::Error::other(Error::Failed(failed))));
        }
        let request = change(&mut state);
        state.queued_bytes += request.bytes();
        state.queue.push(QueuedRequest { request, done });
        let is_first = state.queue.len() == 1;
        drop(state);
        if is_first {
            shared.work_ready.notify();
        }
    }
}

impl Repair {
    /// Repairs the tail and starts the writer. Everything that the scan found is durable on return.
    pub fn run(self) -> Result<(), Error> {
        let Self { wal: Wal(handle), options, pending } = self;
        let Handle { shared, disk, writer_thread, .. } = &*handle;
        let (segments, patches) = {
            let state = shared.state.lock();
            (state.segments.clone(), state.patches.clone().unwrap_or_default())
        };
        let tail = repair::repair(&**disk, &segments, &patches, pending)?;
        let dir = tail.inventory.dir.clone();
        {
            let mut state = shared.state.lock();
            state.segments.insert(tail.segment.number(), tail.segment.clone());
            state.patches = None;
        }
        let writer =
            Writer::new(disk.clone(), tail, shared.clone(), options).map_err(io_error("start threads for", &dir))?;
        *writer_thread.lock() =
            Some(WorkerLoop::start("log", writer.run()).map_err(io_error("start a thread for", &dir))?);
        Ok(())
    }
}

impl State {
    fn is_full(&self) -> bool {
        self.queued_bytes >= memory_budget::WAL_QUEUE.bytes() || self.queue.len() >= QUEUE_REQUESTS_MAX
    }

    fn check_readable(&self, start: u64) -> Result<(), Error> {
        if let Some(failed) = &self.failed {
            return Err(Error::Failed(failed.clone()));
        }
        let first = self.index.first();
        if start < first { Err(Error::Purged { first }) } else { Ok(()) }
    }
}

/// Reads entries from disk, coalescing nearby entries into one read.
fn read_entries(
    locations: &[EntryLocation],
    segments: &BTreeMap<u32, Arc<Segment>>,
    patches: &[Patch],
    entries: &mut Vec<LogEntry>,
) -> Result<(), Error> {
    let end_of = |location: &EntryLocation| {
        let payload = segments[&location.position.segment()].stored_bytes(location.payload_bytes as usize);
        location.position.offset() as usize + format::record_bytes(payload)
    };
    let mut rest = locations;
    while let Some(first) = rest.first() {
        let start = first.position.offset() as usize;
        let adjacent = rest.iter().take_while(|location| {
            location.position.segment() == first.position.segment()
                && (location.index == first.index || end_of(location) - start <= READ_BYTES_MAX)
        });
        let (run, later) = rest.split_at(adjacent.count());
        rest = later;
        let segment = &segments[&first.position.segment()];
        let mut bytes = vec![0; end_of(&run[run.len() - 1]) - start];
        let read = segment.file.read_at(start as u64, &mut bytes).map_err(read_error(&segment.path, start as u64))?;
        bytes.truncate(read);
        patches.iter().for_each(|patch| patch.apply(first.position, &mut bytes));
        let bytes = Bytes::from(bytes);
        for location in run {
            entries.push(decode_entry(location, segment, &bytes, start)?);
        }
    }
    Ok(())
}

fn decode_entry(location: &EntryLocation, segment: &Segment, bytes: &Bytes, start: usize) -> Result<LogEntry, Error> {
    let offset = location.position.offset() as usize - start;
    let decoded = bytes.get(offset..).and_then(|bytes| Record::decode(bytes, segment.header.epoch));
    match decoded {
        Some((entry, _))
            if entry.kind == Kind::Entry && (entry.index, entry.term) == (location.index, location.term) =>
        {
            let offset = u64::from(location.position.offset());
            let decrypted =
                segment.decrypt(&entry).map_err(|reason| recover::corrupt_at(&segment.path, offset, reason))?;
            let payload = decrypted.map_or_else(|| bytes.slice_ref(entry.payload), Bytes::from);
            Ok(LogEntry { index: entry.index, term: entry.term, kind: entry.tag, payload })
        }
        _ => {
            let reason = format!("the record of entry {} is invalid", location.index);
            Err(recover::corrupt_at(&segment.path, u64::from(location.position.offset()), reason))
        }
    }
}

impl Handle {
    fn close(&self) {
        let Some(writer_thread) = self.writer_thread.lock().take() else { return };
        let mut state = self.shared.state.lock();
        state.closing = true;
        state.failed.get_or_insert_with(|| "the member has stopped".to_owned());
        drop(state);
        self.shared.work_ready.notify();
        self.shared.queue_not_full.notify_all();
        // This can run on the writer thread itself, if a completion drops the last handle.
        if !writer_thread.join() {
            tracing::error!("the WAL writer thread panicked");
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close();
    }
}
