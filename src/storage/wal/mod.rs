//! The Raft log: entries, votes and what voids them, in one ordered stream of records over segment files.
//!
//! Knows no keys, revisions or Raft types: an entry is an index, a term, a kind byte and opaque bytes. The caller
//! (`raft::log_store`) hands requests to a bounded queue; one thread writes all that is queued with as few writes as
//! possible, syncs once, and then calls the completions in order. What was appended can be read at once.
//!
//! The bytes are drawn in `record`, the files in `log/segment`, the rule of recovery stands in `log/recover`.
//!
//! No disk is trusted with what is just being written: of a write that the power interrupts, whole pages may be garbage
//! afterwards, also those that were good before. So no page that holds something acknowledged is written again (`record`
//! says how).
//!
//! After a failed write or sync nothing on disk can be trusted, so nothing is tried again: the log answers every
//! request, then and later, with the error, and the owner is to end the process. Opening it again repairs the tail.
//!
//! A disk without room for another segment has failed nothing yet: everything before is synced by then. So the log waits
//! for room, and its requests with it; small ones have had what was left of the segment before, and the one prepared.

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
mod watermark;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;

use self::index::EntryIndex;
use self::offsets::EntryLocation;
use self::recover::{Patch, RepairPlan};
use self::segment::Segment;
use self::writer::Writer;
use super::fs::{Disk, PAGE_BYTES};
use crate::base::blocking::{Notifier, WorkerLoop};
use crate::base::clock::Clock;
use crate::base::memory_budget;
use crate::storage::encryption::Cipher;
use format::{Kind, Record};

/// Default length of a segment file.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// From this length on a member's log is not read whole at its start; less takes no time worth the doubt.
pub const INDEXED_SCAN_MIN_BYTES: u64 = 128 << 20;
/// Largest payload of an entry; far above any request limit, far below what offsets can address.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 30;
/// Largest index, and largest term, that is believed: no log gets so far, and what says that one did was not written by
/// one. Whoever counts on from here does not come to the end of the numbers.
pub const INDEX_MAX: u64 = u64::MAX / 2;
/// Default number of purged files kept for reuse.
const SPARES_MAX: usize = 2;
/// An append waits while so many do, or their bytes have reached their [share](shares::LOG_QUEUE).
const QUEUE_REQUESTS_MAX: usize = 1 << 16;
/// Bytes of entries read from disk with one call.
const READ_BYTES_MAX: usize = 1 << 20;
/// After this long without a request the log notes what is durable.
const IDLE_DELAY: Duration = Duration::from_millis(50);

/// Called on the log thread when a request is durable, or with the error that ended the log. Must not block and must
/// not call the log.
pub type Completion = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Called on the log thread after each sync, with the time it took.
pub type FsyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

/// How long the next sync takes, in a simulation.
#[cfg(feature = "simulation")]
pub type SyncLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Position in the log, without gaps.
    pub index: u64,
    /// The leader's term when it was proposed.
    pub term: u64,
    /// What the payload is; opaque here.
    pub kind: u8,
    /// Opaque bytes, at most [`PAYLOAD_BYTES_MAX`].
    pub payload: Bytes,
}

/// How a log is kept.
#[derive(Clone)]
pub struct WalOptions {
    /// Length of a segment file; rounded up to whole pages, at least six.
    pub segment_bytes: u64,
    /// Budget for the newest entries kept in memory, in bytes.
    pub cache_bytes_max: usize,
    /// Purged files kept for reuse.
    pub spares_max: usize,
    /// Whether a thread prepares segments ahead, written with zeroes; else they are made when needed.
    pub preallocate: bool,
    /// Do not sync: a power cut loses acknowledged entries (etcd's `--unsafe-no-fsync`).
    pub unsafe_no_fsync: bool,
    /// Refuse a directory without a log instead of starting a new one.
    pub must_exist: bool,
    /// A file outside the WAL directory that records how far the WAL is durable. A WAL that ends
    /// before that is rejected. Code that replaces the WAL must remove the file.
    pub watermark: Option<PathBuf>,
    /// Of a log whose files have so many bytes, opening reads only the newest; the owner [checks](Log::check_from) what he needs of the
    /// others. With `None` every log is read whole, and nothing is written by which it need not be.
    pub indexed_scan_min_bytes: Option<u64>,
    /// After this long without a request the log writes what it knows to be durable, so that damage to the last
    /// acknowledged batch can be told from a torn tail.
    pub idle_delay: Duration,
    /// Has the keys with which entries are encrypted; `None` when all are in clear.
    pub cipher: Option<Cipher>,
    /// Measures syncs.
    pub clock: Clock,
    /// Told how long each sync took.
    pub observe_fsync: Option<FsyncObserver>,
    /// Asked before each sync of requests; without one a sync takes no time.
    #[cfg(feature = "simulation")]
    pub sync_latency: Option<SyncLatency>,
}

impl WalOptions {
    /// For a log on a real disk.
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

    /// For a log on a [`super::fs::SimDisk`]: one thread, small segments, purged memory given back.
    pub fn in_memory(clock: Clock) -> Self {
        Self { segment_bytes: 1 << 20, cache_bytes_max: 1 << 20, spares_max: 0, preallocate: false, ..Self::new(clock) }
    }

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes.max(6 * PAGE_BYTES as u64).next_multiple_of(PAGE_BYTES as u64)
    }
}

/// What opening a log found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalState {
    /// Index of the oldest entry, or that the next one must have if there is none.
    pub first_index: u64,
    /// Index and term of the newest entry, if there is one.
    pub last: Option<(u64, u64)>,
    /// What the last purge was called with.
    pub purged: Option<Bytes>,
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last hint of what is committed that was written; may be older than the last one saved.
    pub committed: Option<Bytes>,
}

/// What in a log is not as it would be written now: in clear, or encrypted with an older key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaleSegments {
    /// Bytes of such segments.
    pub bytes: u64,
    /// The last entry in them; purged up to there, the log is rid of them.
    pub last_index: u64,
    /// Whether the last segment is one of them; see [`Log::rekey`].
    pub includes_active: bool,
}

/// Sizes of a log, for metrics and for deciding when to purge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalSizes {
    /// Entries not purged.
    pub entries: u64,
    /// Bytes of their payloads.
    pub entry_bytes: u64,
    /// Memory that the newest entries take.
    pub cache_bytes: u64,
    /// Memory for where each entry stands.
    pub offset_table_bytes: u64,
    /// Segment files in use; files prepared or kept for reuse are not counted.
    pub segments: u64,
    /// Bytes of these files.
    pub disk_bytes: u64,
    /// Bytes written since the log was opened.
    pub written_bytes: u64,
    /// Syncs since the log was opened.
    pub fsyncs: u64,
}

/// Why the log refuses.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk refused.
    #[error("cannot {what} {path}: {source}", path = .path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file or directory.
        path: PathBuf,
        /// The disk's answer.
        source: io::Error,
    },
    /// Bytes that were acknowledged are not there, or not as they were written.
    #[error(
        "WAL segment {file} is corrupt at byte {offset}: {reason}. This member may have lost acknowledged writes. \
         In a cluster, restart it with --resync-from-peers to replace its data with a copy from the other members. \
         For a single member, restore the latest snapshot into a new data directory with `kelson snapshot \
         restore`, or salvage the readable data with `kelson recover`",
        file = .file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The first bad byte known.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// Another version wrote the log.
    #[error(
        "WAL segment {file} has format {found}, but this version supports only formats up to {}: start the \
         version that wrote it",
        format::ENCRYPTED_FORMAT,
        file = .file.display()
    )]
    Format {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
    },
    /// A log must be there, and none is.
    #[error(
        "no WAL found in {dir}, but the data directory shows that this member had one: check --wal-dir and that \
         the file system is mounted",
        dir = .dir.display()
    )]
    Missing {
        /// The directory.
        dir: PathBuf,
    },
    /// The entries asked for are purged.
    #[error("entries before index {first} have been purged")]
    Purged {
        /// Index of the oldest entry there is.
        first: u64,
    },
    /// The log failed earlier.
    #[error("the WAL has failed and accepts no more writes: {0}")]
    Failed(String),
}

/// For `map_err`: names what was tried.
fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// For `map_err` of a read from `offset` on: what the disk cannot read any more is damaged like what it has changed.
fn read_error<'a>(path: &'a Path, offset: u64) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| match Errno::from_io_error(&source) {
        Some(Errno::IO) => recover::corrupt_at(path, offset, format!("the disk cannot read it ({source})")),
        _ => io_error("read", path)(source),
    }
}

/// A running log; clones are the same log. Dropping the last one [ends](Log::end) it.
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
    /// `None` before [`Repair::run`] and after the end.
    writer_thread: Mutex<Option<WorkerLoop>>,
    disk: Arc<dyn Disk>,
    /// From this entry on, opening has read all.
    verified_from: u64,
    /// The file and the offset at which the scan found the end.
    scanned_end: (PathBuf, u64),
}

/// What the callers and the log thread share.
struct Shared {
    /// Guards the queue and the memory of the log together, so that the order of requests is that of their effects.
    /// Held for moments: never while the disk works.
    state: Mutex<State>,
    /// Guards the hint alone, which comes right behind entries, when the log thread has just been woken and holds `state`; taken
    /// after that one.
    hint: Mutex<CommitHint>,
    /// The log thread waits without a time limit, so that a hint must wake it.
    is_parked: AtomicBool,
    /// The log thread waits here for requests.
    work_ready: Notifier,
    /// Callers wait here for room in the queue.
    queue_not_full: Condvar,
    written_bytes: AtomicU64,
    fsyncs: AtomicU64,
    cipher: Option<Cipher>,
}

struct State {
    queue: Vec<QueuedRequest>,
    queued_bytes: usize,
    closing: bool,
    /// Whether the log fails where it would wait for room.
    fail_on_full_disk: bool,
    /// Why the log takes no more.
    failed: Option<String>,
    index: EntryIndex,
    segments: BTreeMap<u32, Arc<Segment>>,
    /// What reads must overlay on the files. `Some` until the repair; the WAL is read-only till then.
    patches: Option<Arc<[Patch]>>,
    purged: Option<Bytes>,
    vote: Option<Bytes>,
}

/// How far the log is committed, as far as it was told.
struct CommitHint {
    newest: Option<Bytes>,
    /// It is in no record yet.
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
    /// Entries, and the number of truncations before them.
    Append(Vec<LogEntry>, u32),
    Vote(Bytes),
    /// Entries from this index on are void.
    Truncate(u64),
    /// Entries up to this index are not needed.
    Purge(u64, Bytes),
    /// The key has changed.
    Rekey,
    /// No more segments will be needed soon.
    RemoveSpares,
}

impl Request {
    fn bytes(&self) -> usize {
        let bytes = |entries: &[LogEntry]| entries.iter().map(|entry| format::record_bytes(entry.payload.len())).sum();
        if let Self::Append(entries, _) = self { bytes(entries) } else { 0 }
    }
}

impl Wal {
    /// Opens the log in an existing directory, or starts one there; everything recovered is durable on return.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: WalOptions) -> Result<(Self, WalState), Error> {
        let (wal, recovered, repair) = Self::scan(disk, dir, options)?;
        repair.run()?;
        Ok((wal, recovered))
    }

    /// Reads and checks an existing WAL without changing any file. Entries can be read at once;
    /// writes need [`Repair::run`] first. Where there is no WAL and none must exist, creates one.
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
            state: Mutex::new(State {
                queue: Vec::new(),
                queued_bytes: 0,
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
            cipher: options.cipher.clone(),
        });
        let tail = &scan.plan.tail;
        let (verified_from, scanned_end) = (scan.verified_from, (tail.segment.path.clone(), tail.end.offset().into()));
        let wal = Self(Arc::new(Handle { shared, writer_thread: Mutex::new(None), disk, verified_from, scanned_end }));
        Ok((wal.clone(), recovered, Repair { wal, options, pending: scan.plan }))
    }

    /// An error that blames the end of the WAL, for a caller that has proof of missing entries.
    pub fn lost_tail_error(&self, reason: String) -> Error {
        let (file, offset) = &self.0.scanned_end;
        recover::corrupt_at(file, *offset, reason)
    }

    /// Reads the entries from `index` on that opening has [passed over](LogOptions::long_bytes). Blocks.
    ///
    /// # Errors
    /// As [`Log::open`] would have given for them.
    pub fn verify_from(&self, index: u64) -> Result<(), Error> {
        let mut next = index.max(self.first_index());
        while let Some(last) = self.read(next, self.0.verified_from, READ_BYTES_MAX)?.last() {
            next = last.index + 1;
        }
        Ok(())
    }

    /// Appends entries, which must follow the last one without a gap, and can be read when this returns. Waits while
    /// the queue is full.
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

    /// Saves the vote; ordered with the entries.
    pub fn save_vote(&self, vote: Bytes, done: Completion) {
        self.submit(done, |state| {
            state.vote = Some(vote.clone());
            Request::Vote(vote)
        });
    }

    /// Notes how far the log is committed. Not durable by itself: it is written with the next request, or when the
    /// log has been idle for a while.
    pub fn save_committed(&self, committed: Bytes) {
        let shared = &self.0.shared;
        *shared.hint.lock() = CommitHint { newest: Some(committed), is_unwritten: true };
        // The log thread looks for a hint after it has said that it parks, and holds `state` until it sleeps.
        if shared.is_parked.load(Ordering::SeqCst) {
            drop(shared.state.lock());
            shared.work_ready.notify();
        }
    }

    /// Removes the entries behind `index`, or all if it is `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Completion) {
        let from = index.map_or(0, |index| index + 1);
        self.submit(done, |state| {
            let first = state.index.first();
            assert!(from >= first || index.is_none(), "cannot truncate after {index:?}: the first index is {first}");
            state.index.truncate_from(from.max(first));
            Request::Truncate(from.max(first))
        });
    }

    /// Forgets the entries up to `index`; `purged` is the owner's id of that entry, given back at the next opening.
    /// If `index` is past the last entry, the log is empty and goes on behind it. Whole files behind `index` are
    /// freed once the purge is durable.
    pub fn purge(&self, index: u64, purged: Bytes, done: Completion) {
        self.submit(done, |state| {
            state.index.purge_before(index + 1);
            state.purged = Some(purged.clone());
            Request::Purge(index, purged)
        });
    }

    /// Entries of `start .. end` that there are, at most `bytes_max` bytes of payload but at least one.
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
        // A purge may have given the file away meanwhile; that is no damage.
        self.0.shared.state.lock().check_readable(start)?;
        // What is known is not passed over: the next start reads this file, and says what is to be done.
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

    /// Has the keys of the log, if it has any.
    pub fn cipher(&self) -> Option<&Cipher> {
        self.0.shared.cipher.as_ref()
    }

    /// What is not encrypted with data key `key`, or not in clear if that is 0.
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

    /// Begins a segment with the current key, if the last one has another: without this, the next write does.
    pub fn rekey(&self, done: Completion) {
        self.submit(done, |_| Request::Rekey);
    }

    /// Has the files removed that are kept for reuse, and those that are purged before another segment is begun: little is being
    /// written. They may still be there when the request is done.
    pub fn remove_spares(&self, done: Completion) {
        self.submit(done, |_| Request::RemoveSpares);
    }

    /// Index of the oldest entry, or that the next one must have if there is none.
    pub fn first_index(&self) -> u64 {
        self.0.shared.state.lock().index.first()
    }

    /// The last entry that stands in one file with this one: purged up to there, the log is rid of that file, unless it is still written.
    pub fn last_index_in_same_segment(&self, index: u64) -> u64 {
        let state = self.0.shared.state.lock();
        let is_retained = (state.index.first()..state.index.next()).contains(&index);
        let location = is_retained.then(|| state.index.select(index, index + 1, 0).0.pop()).flatten();
        location.map_or(index, |location| state.index.last_in_segment(location.position.segment()))
    }

    /// Whether a read from this entry on waits for no disk.
    pub fn is_cached(&self, index: u64) -> bool {
        index >= self.0.shared.state.lock().index.first_cached()
    }

    /// Why the log takes no more, if it has failed; the owner must stop then. A log that was idle fails unasked, and no
    /// completion reports that.
    pub fn failure(&self) -> Option<String> {
        self.0.shared.state.lock().failed.clone()
    }

    /// From now on a full disk fails the log, which else waits for room: the member ends and must not wait with it.
    pub fn stop_waiting_for_space(&self) {
        self.0.shared.state.lock().fail_on_full_disk = true;
        self.0.shared.work_ready.notify();
    }

    /// Writes what is queued and ends the threads, whoever still has a handle: the log takes no more then. Blocks.
    pub fn close(&self) {
        self.0.close();
    }

    /// What [`Log::open`] would find if all requests were durable.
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

    /// Bytes of payload of the entries behind `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.0.shared.state.lock().index.bytes_after(index)
    }

    /// The least index behind which the entries have no more than `bytes` of payload.
    pub fn purge_index_retaining(&self, bytes: u64) -> u64 {
        self.0.shared.state.lock().index.purge_index_retaining(bytes)
    }

    /// How large the log is.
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

    /// Changes the memory and queues the request, in one step; or answers at once if the log has failed.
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

/// Reads entries from disk, several with one call where they stand together.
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
        // A completion may have held the last handle, and is called by the log itself.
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
