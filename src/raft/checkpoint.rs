//! The checkpoint behind the log: a background thread that writes every revision to the engine once, in order, and
//! drops what compaction has passed.
//!
//! Never on a request's path. What the engine holds is the state at an *applied index* (last applied entry, revision, leases,
//! alarms, members), written in the same atomic batch as the last revision up to it; revisions behind it
//! may be there already and are ignored by [`load()`], for replaying the log writes the same ones again.
//!
//! Order of a round: capture applied index and meta of one instant, write the backlog of revisions and the applied index;
//! flush; only then drop what lies behind the compacted revision that is now durable, from memory and then from the engine.
//! So the engine never misses a record that its own durable applied index does not know to be compacted. It is rid of them
//! in steps that are durable by themselves: a member that never lives long would otherwise read more at each start, and get
//! to less.
//!
//! An engine that holds nothing yet, or a state that the present one does not continue (a snapshot was installed), is
//! *rebuilt*: first its applied index is taken away, then it is brought record by record to what a view holds, then it gets
//! that view's applied index. Batches become durable in order, so after a crash in between it either has its old applied
//! index with all of the old records, or none and counts as empty; either way the snapshot file, durable before, has what it
//! lacks.
//!
//! Long records that come in numbers are written once: into files which the engine keeps, and from which the state reads them
//! when they are put away.
//!
//! A round that fails costs nobody anything but the log, which is kept: the engine is opened anew, or an empty one in its
//! place, while the member serves, and the next round goes on with what that holds.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch as channel};

use super::applied_state::{AppliedState, Durable};
use super::hibernation;
use super::replica::Replica;
use super::shelving::{self, Meanwhile, heap_bytes, volume_bytes};
use crate::blocking::{Bell, Loop, SECOND_NICE, give_way, tidy};
use crate::config::CompactionPauses;
use crate::mutants::{Mutant, planted};
use crate::state::meta::Meta;
use crate::state::{Footprint, Packing, Placed, Revision, SharedBatch, Store, Use, View, Volume};
use crate::storage::engine::{self, Engine, PageKey, WriteBatch};
use crate::storage::shelf::{Held, Shelf};
use crate::{paging, shares};

pub use self::load::load;
use self::page::DirtyPages;
pub use self::stills::{Stills, is_worth_replaying};

/// A round is made at least this often while there is much to write …
const INTERVAL: Duration = Duration::from_secs(1);
/// After so many of these without a round its buffers go back to the system; a busy member needs them sooner.
const TIDY_INTERVALS: u32 = 2;
const MUCH_REVISIONS: i64 = 256;
/// … and otherwise after so many of these, because a round writes at least a leaf of the engine.
const INTERVALS_MAX: u32 = 5;
/// An engine that was not opened since the start stays closed for fewer entries, if they change no key.
const ENTRIES_MIN: u64 = 1000;
/// How often it is looked what there is to do while the engine is being opened.
const OPENING_INTERVAL: Duration = if cfg!(test) { Duration::from_millis(10) } else { INTERVAL };
/// Pause after a failed round; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(80);
/// Revisions and bytes read from the state at a time; an engine batch holds about this much.
const CHUNK_REVISIONS: usize = 4096;
const CHUNK_BYTES: usize = 4 << 20;
/// New revisions go to the engine when so much of them ends with a page. It is copied thrice on its way: so little stays in the processor's
/// cache meanwhile, and takes no new memory.
const HANDED_BYTES: usize = if cfg!(test) { 1 << 10 } else { 128 << 10 };
/// Keys visited by one slice of compaction; bounds the time the state is locked.
const COMPACT_KEYS: usize = 512;
/// Records that a rebuild compares with the engine at a time; their bytes are about its [share](shares::CHECKPOINT).
const REBUILT_RECORDS: usize = if cfg!(test) { 8 } else { 1 << 16 };
/// Keys that a rebuild takes out of the engine at a time.
const STALE_KEYS: usize = 1 << 16;
/// Records that are taken out of the engine between two flushes. Few in tests, so that these take several.
const DROPPED_AT_ONCE: usize = if cfg!(test) { 8 } else { 1 << 14 };
/// Fewer where they would be more than this: the engine reads them to remove them, and holds them until it is relieved.
const DROPPED_BYTES_AT_ONCE: u64 = 8 << 20;
/// Bytes of their pages that are changed at a time; each is in memory several times meanwhile.
const DROPPED_PAGES_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// Slices of one round: what they drop is held in memory until it is deleted from the engine.
const COMPACT_SLICES_MAX: usize = 2048;

/// What is new, in long records, is worth a file of its own in the engine if it is this part of a volume.
const FILE_ONE_IN: usize = 4;
/// The engine may hold its [share](shares::CHECKPOINT) of what was written and read, and after a while no more than this.
const HELD_LONG_BYTES_MAX: u64 = 4 << 20;
/// How many intervals that is, and how soon it is looked at after the start, which reads everything.
const GIVE_BACK_INTERVALS: u32 = 10;
const FIRST_GIVE_BACK_INTERVALS: u32 = 2;

/// A start with fewer bytes of records takes no time worth speaking of, …
const HIBERNATION_BYTES_MIN: u64 = if cfg!(any(test, feature = "simulation")) { 1 } else { 8 << 20 };
/// … and nobody waits longer than this for the end of a member that has many; but tests, on whatever disk.
const HIBERNATION_MAX: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 1 });

/// Beyond so many keys it has more time for each further million, for to build their index anew takes ten times that, …
const HIBERNATION_KEYS: u64 = 2_000_000;
const HIBERNATION_PER_MILLION: Duration = Duration::from_millis(500);
/// … but ends before Kubernetes, after 30 s, does not wait any more.
const HIBERNATION_MORE_MAX: Duration = Duration::from_secs(20);

/// No data key has this id but by a chance of 2^-64, and then nothing is worse than a line in the log.
const KEY_UNKNOWN: u64 = u64::MAX;

const APPLIED_STATE_KEY: &str = "mark";
const META_KEY: &str = "state";

/// Opens the engine for the first time, or again after it failed; it may come back empty. Given `true`, it does if its values
/// are not encrypted as they should be.
pub type Reopen = Box<dyn FnMut(bool) -> Result<Box<dyn Engine>, engine::Error> + Send>;

/// An engine that was opened, and the way to open it again.
type Opening = (Reopen, Result<Box<dyn Engine>, engine::Error>);

/// The thread and what others ask of it. Clones share it.
#[derive(Clone)]
pub struct Checkpoint(Arc<Inner>);

struct Inner {
    // Guards requests to the thread; held for a moment.
    requests: Mutex<Requests>,
    /// The thread waits here for requests.
    wake: Bell,
    /// Index that the engine holds durably.
    index: AtomicU64,
    /// Revision that the engine holds durably.
    revision: AtomicI64,
    /// Revision up to which compaction has reclaimed space.
    compacted: channel::Sender<i64>,
    size_on_disk: AtomicU64,
    /// The data key of the engine; `KEY_UNKNOWN` while there is none.
    key: AtomicU64,
    /// Whether an outdated engine may be replaced.
    may_renew: AtomicBool,
    /// Whether the engine is all that the disk has of the state, and is not to be emptied now.
    is_all: AtomicBool,
    /// Where the thread puts records from the heap, if it does.
    shelf: Option<Arc<Shelf>>,
    /// Whether records there are not what was applied.
    is_distrusted: AtomicBool,
    /// What the engine holds in memory.
    held_bytes: AtomicU64,
    // Guards why the last round failed, if it did.
    trouble: Mutex<Option<String>>,
    /// Rounds that failed.
    failures: AtomicU64,
    thread: Mutex<Option<Loop>>,
    /// Taken by the thread when it starts.
    seat: Mutex<Option<Seat>>,
    observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    clock: crate::clock::Clock,
    pauses: Option<CompactionPauses>,
}

/// The engine and the way to it; without a way this is a member in memory.
struct Seat {
    engine: Option<Box<dyn Engine>>,
    reopen: Option<Reopen>,
    shelf: Option<Arc<Shelf>>,
    dropped: Vec<(Revision, bool)>,
    stills: Stills,
}

#[derive(Default)]
struct Requests {
    hurry: bool,
    close: bool,
    /// There is to be no last round.
    is_abandoned: bool,
    flushed: Vec<oneshot::Sender<bool>>,
    /// Who wants to know whether the disk still has everything.
    recount: Option<oneshot::Sender<Result<u64, engine::Error>>>,
}

impl Checkpoint {
    /// A checkpoint on `engine`; `None` lets the thread open it first, so that a new member need not wait for that.
    /// `durable` is what the engine holds, whatever the state holds already. The thread starts with [`Checkpoint::attach`].
    pub fn new(
        engine: Option<Box<dyn Engine>>,
        reopen: Reopen,
        shelf: Option<Arc<Shelf>>,
        durable: Durable,
        clock: crate::clock::Clock,
        observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    ) -> Self {
        let seat = Seat { engine, reopen: Some(reopen), shelf, dropped: Vec::new(), stills: Stills::default() };
        Self::with(seat, durable, clock, observe_flush)
    }

    /// No engine: the thread does compaction alone.
    pub fn memory_only(store: &Store, clock: crate::clock::Clock) -> Self {
        let durable = Durable { revision: store.revision(), ..Durable::default() };
        Self::with(
            Seat { engine: None, reopen: None, shelf: None, dropped: Vec::new(), stills: Stills::default() },
            durable,
            clock,
            Box::new(|_| ()),
        )
    }

    fn with(
        seat: Seat,
        durable: Durable,
        clock: crate::clock::Clock,
        observe_flush: Box<dyn Fn(Duration) + Send + Sync>,
    ) -> Self {
        let key = seat.engine.as_ref().map_or(KEY_UNKNOWN, |engine| engine.key_id());
        // Else it is known after the first round.
        let size = seat.engine.as_ref().and_then(|engine| engine.size_on_disk().ok()).unwrap_or(0);
        Self(Arc::new(Inner {
            key: AtomicU64::new(key),
            may_renew: AtomicBool::new(false),
            is_all: AtomicBool::new(false),
            shelf: seat.shelf.clone(),
            is_distrusted: AtomicBool::new(false),
            requests: Mutex::default(),
            wake: Bell::default(),
            index: AtomicU64::new(durable.index),
            revision: AtomicI64::new(durable.revision),
            compacted: channel::channel(durable.compacted).0,
            size_on_disk: AtomicU64::new(size),
            held_bytes: AtomicU64::new(0),
            trouble: Mutex::new(None),
            failures: AtomicU64::new(0),
            thread: Mutex::new(None),
            seat: Mutex::new(Some(seat)),
            observe_flush,
            clock,
            pauses: None,
        }))
    }

    /// The same, with pauses in its compactions.
    ///
    /// # Panics
    /// When it is in use already.
    #[must_use]
    pub fn with_pauses(mut self, pauses: Option<CompactionPauses>) -> Self {
        Arc::get_mut(&mut self.0).expect("nobody has it yet").pauses = pauses;
        self
    }

    /// The same, with what a compaction in the process before has taken out of the state and not yet out of the engine.
    #[must_use]
    pub fn with_dropped(self, dropped: Vec<(Revision, bool)>) -> Self {
        if let Some(seat) = self.0.seat.lock().as_mut() {
            seat.dropped = dropped;
        }
        self
    }

    /// The same, and it leaves stills for a start after a kill.
    #[must_use]
    pub fn with_stills(self, stills: Stills) -> Self {
        if let Some(seat) = self.0.seat.lock().as_mut() {
            seat.stills = stills;
        }
        self
    }

    /// Starts the thread over the state that apply writes.
    pub fn attach(&self, replica: Arc<Replica>) {
        let Some(mut writer) = self.0.writer(replica) else { return };
        if let Some(shelf) = &writer.shelf {
            shelf.judge();
        }
        let inner = self.0.clone();
        let run = async move {
            // What it has not written yet is in memory and in the log: nobody waits for it.
            give_way(SECOND_NICE);
            inner.run(&mut writer).await;
        };
        let running = Loop::start("checkpoint", run);
        *self.0.thread.lock() = Some(running.expect("a thread can be started"));
    }

    /// Index of the last entry that the engine holds durably.
    pub fn index(&self) -> u64 {
        self.0.index.load(Ordering::Acquire)
    }

    /// Bytes of the engine's files at the last round.
    pub fn size_on_disk(&self) -> u64 {
        self.0.size_on_disk.load(Ordering::Relaxed)
    }

    /// Whether all that it has on the disk is encrypted with this data key, or in clear if that is 0.
    pub fn is_with_key(&self, id: u64) -> bool {
        self.0.key.load(Ordering::Acquire) == id
    }

    /// Lets an engine whose values are not encrypted as they should be make room for a new one, or not. A snapshot has to hold
    /// everything for as long as that takes.
    pub fn let_renew(&self, may_renew: bool) {
        self.0.may_renew.store(may_renew, Ordering::Release);
    }

    /// Says whether a snapshot has yet to be written that would hold what the engine does.
    pub fn note_all(&self, is_all: bool) {
        self.0.is_all.store(is_all, Ordering::Release);
    }

    /// Whether what is durable leaves the heap, as it does where there is a disk and nothing on it is encrypted.
    pub fn puts_away(&self) -> bool {
        self.0.shelf.is_some()
    }

    /// Where records lie that have left the heap; `None` in memory.
    pub fn shelf(&self) -> Option<Arc<Shelf>> {
        self.0.shelf.clone()
    }

    /// The files from which the state reads what has left the heap.
    pub fn held_files(&self) -> Vec<Held> {
        self.0.shelf.as_ref().map_or_else(Vec::new, |shelf| shelf.held())
    }

    /// Lets nothing more be made of the state, for the disk has damaged such a file. The member is to end: snapshot and log have
    /// everything for the next start.
    pub fn distrust(&self) {
        self.0.is_distrusted.store(true, Ordering::Release);
    }

    /// Whether that was said, or found out here.
    pub fn is_distrusted(&self) -> bool {
        self.0.is_distrusted.load(Ordering::Acquire)
    }

    /// About what the engine holds in memory.
    pub fn held_bytes(&self) -> u64 {
        self.0.held_bytes.load(Ordering::Relaxed)
    }

    /// Why the last round failed, if it did.
    pub fn trouble(&self) -> Option<String> {
        self.0.trouble.lock().clone()
    }

    /// Rounds that failed since the start.
    pub fn failures(&self) -> u64 {
        self.0.failures.load(Ordering::Relaxed)
    }

    /// Waits for a round that began after this call; `false` when it failed, rests after a failure, or the thread has ended.
    pub async fn flush(&self) -> bool {
        let (done, flushed) = oneshot::channel();
        {
            let mut requests = self.0.requests.lock();
            if requests.close {
                return false;
            }
            requests.flushed.push(done);
        }
        self.0.wake.ring();
        flushed.await.unwrap_or(false)
    }

    /// Starts a round soon: there is something to compact.
    pub fn hurry(&self) {
        self.0.requests.lock().hurry = true;
        self.0.wake.ring();
    }

    /// Returns `true` once the space behind compaction `revision` is reclaimed, `false` when the thread ended before.
    pub async fn compaction_done(&self, revision: i64) -> bool {
        let mut compacted = self.0.compacted.subscribe();
        self.hurry();
        // The thread says at its end that it reached the largest revision there is.
        compacted.wait_for(|&reached| reached >= revision).await.is_ok_and(|reached| *reached != i64::MAX)
    }

    /// Resolves when the thread has written the last that it will.
    pub fn written_for_good(&self) -> impl Future<Output = ()> + use<> {
        let mut compacted = self.0.compacted.subscribe();
        async move { drop(compacted.wait_for(|&reached| reached == i64::MAX).await) }
    }

    /// Has the engine opened anew, by which all of it is read from the disk and counted; returns how many bytes that were.
    /// One that is damaged is set aside, and the next round rebuilds it.
    ///
    /// # Errors
    /// The damage.
    pub async fn recount(&self) -> Result<u64, engine::Error> {
        let (done, counted) = oneshot::channel();
        self.0.requests.lock().recount = Some(done);
        self.0.wake.ring();
        // Without an answer the thread has ended, and nothing is to be read any more.
        counted.await.unwrap_or(Ok(0))
    }

    /// Whether the thread has ended though nobody asked it to.
    pub fn has_ended(&self) -> bool {
        self.0.thread.lock().as_ref().is_some_and(Loop::has_ended)
    }

    /// Ends the thread without a last round, unless it was closed before: what the engine does not have is in the log. Blocks.
    pub fn abandon(&self) {
        let thread = self.0.thread.lock().take();
        if let Some(thread) = thread {
            let mut requests = self.0.requests.lock();
            (requests.close, requests.is_abandoned) = (true, true);
            drop(requests);
            self.0.wake.ring();
            if !thread.join() {
                tracing::warn!("the checkpoint thread panicked");
            }
        }
    }

    /// A last round, then the end of the thread.
    pub async fn close(&self) {
        let thread = self.0.thread.lock().take();
        self.0.requests.lock().close = true;
        self.0.wake.ring();
        if let Some(thread) = thread
            && !thread.ended().await
        {
            tracing::warn!("the checkpoint thread could not be joined");
        }
    }
}

impl Inner {
    /// What the thread works with; `None` when it was taken before.
    fn writer(&self, replica: Arc<Replica>) -> Option<Writer> {
        let Seat { engine, reopen, shelf, dropped, stills } = self.seat.lock().take()?;
        let written = self.revision.load(Ordering::Acquire);
        let compacted = replica.store.compact_revision();
        Some(Writer {
            replacements: replica.store.replacements(),
            replica,
            engine,
            reopen,
            shelf,
            written,
            rebuild: written == 0,
            dropped,
            stills,
            waiting: VecDeque::new(),
            batch: WriteBatch::default(),
            pages: DirtyPages::default(),
            dropped_bytes: 0,
            left_bytes: 0,
            opening: None,
            compacting_since: None,
            holding_intervals: FIRST_GIVE_BACK_INTERVALS,
            unfinished: Some(compacted).filter(|&revision| revision > 0),
        })
    }

    /// Lets time pass in a compaction; whether that may go on then.
    fn pause(&self, time: Duration) -> bool {
        let until = self.clock.now() + time;
        let mut requests = self.requests.lock();
        while !requests.close {
            let left = until.saturating_sub(self.clock.now());
            if left.is_zero() || !self.wake.pause(&mut requests, left) {
                return true;
            }
        }
        false
    }

    async fn run(&self, writer: &mut Writer) {
        let mut pause = RETRY_INTERVAL;
        loop {
            let (close, flushed) = self.wait(writer).await;
            // A state that is left as it is needs no last round.
            let is_left = close && (self.requests.lock().is_abandoned || flushed.is_empty() && self.hibernate(writer));
            let done = is_left || self.turn(writer, flushed);
            if close {
                self.compacted.send_replace(i64::MAX);
                // In this process somebody may open the directory again.
                if let Some(opening) = writer.opening.take() {
                    drop(opening.recv());
                }
                return;
            }
            if done {
                pause = RETRY_INTERVAL;
            } else {
                self.rest(writer, pause).await;
                pause = RETRY_INTERVAL_MAX.min(2 * pause);
            }
        }
    }

    /// Leaves the state to the next process, if building it anew would take long.
    fn hibernate(&self, writer: &mut Writer) -> bool {
        let began = self.clock.now();
        let time = HIBERNATION_MAX + more_time_to_end(writer.replica.store.sizes().keys);
        let is_time_left = || self.clock.now() - began < time;
        let is_left = writer.hibernate(self, &is_time_left).unwrap_or_else(|error| {
            tracing::info!(%error, "the state is not left for the next start, which reads the checkpoint");
            false
        });
        if is_left {
            tracing::info!(took = ?(self.clock.now() - began), "the state is left for the next start");
        }
        is_left
    }

    /// Lets time pass after a failure, whoever asks for a round, unless it is to be the last one. Who waits for compaction
    /// does not wait for that: it may be what makes room.
    async fn rest(&self, writer: &mut Writer, pause: Duration) {
        let until = self.clock.now() + pause;
        loop {
            let left = until.saturating_sub(self.clock.now());
            if left.is_zero() {
                return;
            }
            match self.disturbed(left) {
                ControlFlow::Break(Disturbance::Close) => return,
                ControlFlow::Break(Disturbance::Hurry) => {
                    writer.compact_alone(self);
                    self.requests.lock().hurry |= *self.compacted.borrow() < writer.replica.store.compact_revision();
                }
                ControlFlow::Continue(rung) => {
                    rung.await;
                }
            }
        }
    }

    /// What keeps the thread from resting, or a wait for it.
    fn disturbed(&self, left: Duration) -> ControlFlow<Disturbance, impl Future<Output = bool> + Send> {
        let mut requests = self.requests.lock();
        if requests.close {
            return ControlFlow::Break(Disturbance::Close);
        }
        requests.refuse();
        match std::mem::take(&mut requests.hurry) {
            true => ControlFlow::Break(Disturbance::Hurry),
            false => ControlFlow::Continue(self.wake.wait(requests, Some(left))),
        }
    }

    /// One round, and word of it to whoever waits; whether it succeeded.
    fn turn(&self, writer: &mut Writer, flushed: Vec<oneshot::Sender<bool>>) -> bool {
        let done = match writer.round(self) {
            Ok(()) => {
                if self.trouble.lock().take().is_some() {
                    tracing::info!("the checkpoint follows the log again");
                }
                true
            }
            Err(engine::Error::Ending) => false,
            Err(error) => {
                self.fail(writer, &error);
                false
            }
        };
        for waiting in flushed {
            if waiting.send(done).is_err() {
                tracing::debug!("whoever asked for a checkpoint has gone");
            }
        }
        self.held_bytes.store(writer.held_bytes(), Ordering::Relaxed);
        done
    }

    /// Counts the engine for whoever asked.
    fn recount(&self, writer: &mut Writer, done: oneshot::Sender<Result<u64, engine::Error>>) {
        let counted = writer.recount(self);
        if counted.is_err() {
            self.requests.lock().hurry = true;
        }
        if done.send(counted).is_err() {
            tracing::debug!("whoever had the checkpoint counted has gone");
        }
    }

    /// Gives memory back, once in a while, that was taken for what was read and written since.
    fn give_back(&self, writer: &mut Writer) {
        writer.holding_intervals -= 1;
        if writer.holding_intervals > 0 {
            return;
        }
        writer.holding_intervals = GIVE_BACK_INTERVALS;
        if let Some(shelf) = &writer.shelf {
            shelf.judge();
        }
        // They are as large as the most that a round has had.
        writer.batch = WriteBatch::default();
        writer.dropped.shrink_to_fit();
        if let Some(Err(error)) = writer.engine.as_mut().map(|engine| engine.relieve(HELD_LONG_BYTES_MAX)) {
            self.fail(writer, &error);
        }
        self.held_bytes.store(writer.held_bytes(), Ordering::Relaxed);
    }

    /// After an error of the engine: the next round opens it anew.
    fn fail(&self, writer: &mut Writer, error: &engine::Error) {
        tracing::error!(%error, "checkpoint round failed; the log keeps everything until one succeeds");
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.trouble.lock() = Some(format!("checkpoint: {error}"));
        let durable = self.revision.load(Ordering::Acquire);
        if matches!(error, engine::Error::NoRoom { .. }) {
            // The engine is as good as before, but it lacks what the round had taken up.
            writer.written = writer.written.min(durable);
        } else {
            self.key.store(KEY_UNKNOWN, Ordering::Release);
            writer.close(durable);
        }
    }

    /// Whether a round is to be made after so many intervals of waiting.
    fn is_due(&self, writer: &Writer, intervals: u32) -> bool {
        writer.behind(self) && (intervals >= INTERVALS_MAX || writer.much_behind(self))
    }

    async fn wait(&self, writer: &mut Writer) -> (bool, Vec<oneshot::Sender<bool>>) {
        let mut intervals = 0;
        loop {
            match self.asked() {
                ControlFlow::Break(Asked::Round(close, flushed)) => return (close, flushed),
                ControlFlow::Break(Asked::Recount(done)) => self.recount(writer, done),
                ControlFlow::Continue(rung) => {
                    if !rung.await {
                        intervals += 1;
                        self.give_back(writer);
                        writer.keep_still(self);
                        if intervals == TIDY_INTERVALS {
                            tidy();
                        }
                        self.requests.lock().hurry |= self.is_due(writer, intervals);
                    }
                }
            }
        }
    }

    /// What the thread is asked for, or a wait for it.
    fn asked(&self) -> ControlFlow<Asked, impl Future<Output = bool> + Send> {
        let mut requests = self.requests.lock();
        match requests.take() {
            Some(asked) => ControlFlow::Break(asked),
            None => ControlFlow::Continue(self.wake.wait(requests, Some(INTERVAL))),
        }
    }
}

/// How much longer than usual the end of a member with so many keys may take, so that its next start is quick.
pub fn more_time_to_end(keys: u64) -> Duration {
    let millions = keys.saturating_sub(HIBERNATION_KEYS) as f64 / 1e6;
    HIBERNATION_PER_MILLION.mul_f64(millions).min(HIBERNATION_MORE_MAX)
}

/// What the thread is asked for.
enum Asked {
    /// A round, whether it is the last one, and who wants to hear of it.
    Round(bool, Vec<oneshot::Sender<bool>>),
    /// To count the engine.
    Recount(oneshot::Sender<Result<u64, engine::Error>>),
}

/// What does not wait until a pause is over.
enum Disturbance {
    Close,
    Hurry,
}

impl Requests {
    /// What is asked for, if anything.
    fn take(&mut self) -> Option<Asked> {
        // Nobody waits for that at a stop.
        if let Some(done) = self.recount.take().filter(|_| !self.close) {
            return Some(Asked::Recount(done));
        }
        if !self.close && !self.hurry && self.flushed.is_empty() {
            return None;
        }
        self.hurry = false;
        Some(Asked::Round(self.close, std::mem::take(&mut self.flushed)))
    }

    /// Tells whoever waits for a round that there will be none soon.
    fn refuse(&mut self) {
        for waiting in self.flushed.drain(..) {
            if waiting.send(false).is_err() {
                tracing::debug!("whoever asked for a checkpoint has gone");
            }
        }
    }
}

/// The thread's own: the engine and what it still has to do.
struct Writer {
    replica: Arc<Replica>,
    /// `None` in memory, before the first round of a new member, and after a failure.
    engine: Option<Box<dyn Engine>>,
    /// `None` in memory: there is no engine by choice, and nothing is lost by that.
    reopen: Option<Reopen>,
    /// Where records lie that are in the engine, so that they need no memory. `None` in memory.
    shelf: Option<Arc<Shelf>>,
    /// Last revision written to the engine, durable or not.
    written: i64,
    /// The engine must be brought to the state as a whole, for what it holds is not a beginning of it.
    rebuild: bool,
    /// How often the state had been replaced when the engine last followed it.
    replacements: u64,
    /// Dropped from memory by compaction, still in the engine.
    dropped: Vec<(Revision, bool)>,
    /// What they were long, as far as this process has seen them.
    dropped_bytes: u64,
    stills: Stills,
    /// Volumes with what is still read from the heap, where the newest history stays; in order, and without gaps.
    waiting: VecDeque<Volume>,
    batch: WriteBatch,
    pages: DirtyPages,
    /// Bytes of records whose history was compacted while they lay on the heap, where those that are still used are yet.
    left_bytes: u64,
    /// The engine, where the member was to end while it was being opened.
    opening: Option<Receiver<Opening>>,
    /// When the compaction under way began, which may take several rounds.
    compacting_since: Option<Duration>,
    /// Intervals until memory is given back again.
    holding_intervals: u32,
    /// The compaction that an earlier process may have left half done, until that is known.
    unfinished: Option<i64>,
}

impl Writer {
    fn held_bytes(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.held_bytes())
    }

    /// Whether the engine is to be replaced, for what it holds is not encrypted as it should be.
    fn is_outdated(&self, inner: &Inner) -> bool {
        inner.may_renew.load(Ordering::Acquire) && self.engine.as_ref().is_some_and(|engine| engine.is_outdated())
    }

    fn behind(&self, inner: &Inner) -> bool {
        let applied = self.replica.applied_index.load(Ordering::Acquire);
        let entries = applied.saturating_sub(inner.index.load(Ordering::Acquire));
        // To open it all of it is read: not for the entry with which a leader begins.
        let is_open = self.engine.is_some() || self.reopen.is_none() || inner.may_renew.load(Ordering::Acquire);
        let is_worth_it = is_open
            || entries >= ENTRIES_MIN
            || self.replica.store.revision() != inner.revision.load(Ordering::Acquire);
        self.is_outdated(inner)
            || entries > 0 && is_worth_it
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < self.replica.store.compact_revision()
    }

    fn much_behind(&self, inner: &Inner) -> bool {
        let store = &self.replica.store;
        store.revision() - inner.revision.load(Ordering::Acquire) >= MUCH_REVISIONS
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < store.compact_revision()
    }

    fn round(&mut self, inner: &Inner) -> Result<(), engine::Error> {
        if self.opening.is_some() || inner.is_distrusted.load(Ordering::Acquire) {
            return Err(engine::Error::Ending);
        }
        let done = self.open(inner).and_then(|()| self.follow(inner));
        if done.is_err() && self.opening.is_none() {
            self.compact_alone(inner);
        }
        done
    }

    fn follow(&mut self, inner: &Inner) -> Result<(), engine::Error> {
        let (goal, size) = loop {
            let goal = self.goal();
            if self.reopen.is_none() {
                break (goal, 0);
            }
            if goal.base.is_some() && inner.is_all.load(Ordering::Acquire) && inner.index.load(Ordering::Acquire) > 0 {
                // It would be emptied first. Its turn comes when there is a snapshot, which may want room.
                self.compact_alone(inner);
                return Ok(());
            }
            if let Some(size) = self.write(inner, &goal)? {
                break (goal, size);
            }
            // Another state was installed meanwhile: what was written belongs to none.
        };
        if self.reopen.is_some() {
            inner.size_on_disk.store(size, Ordering::Relaxed);
            inner.key.store(self.engine.as_ref().map_or(KEY_UNKNOWN, |engine| engine.key_id()), Ordering::Release);
        }
        inner.revision.store(goal.meta.revision, Ordering::Release);
        inner.index.store(goal.applied_state.log_id.map_or(0, |id| id.index), Ordering::Release);
        self.replica.writes.follow(&self.replica.store);
        if *inner.compacted.borrow() < goal.meta.compact_revision {
            self.compact(inner, goal.meta.compact_revision);
        }
        self.put_away(goal.meta.revision);
        self.put_left_away(goal.meta.revision);
        self.remove_dropped(inner)
    }

    /// Takes out of the engine what compaction dropped. If the member is to end, the next start goes on with it.
    fn remove_dropped(&mut self, inner: &Inner) -> Result<(), engine::Error> {
        let Some(engine) = self.engine.as_deref_mut().filter(|_| !self.dropped.is_empty()) else { return Ok(()) };
        // The oldest last, which go first; in order, so that neighbours are written once.
        self.dropped.sort_unstable_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let mean_bytes = self.dropped_bytes / self.dropped.len() as u64;
        let bytes_at_once = DROPPED_BYTES_AT_ONCE.min(held_bytes_max());
        let at_once = (bytes_at_once / mean_bytes.max(1)).clamp(1, DROPPED_AT_ONCE as u64) as usize;
        while !self.dropped.is_empty() && !inner.requests.lock().close {
            let left = self.dropped.len().saturating_sub(at_once);
            for &dropped in self.dropped[left..].iter().rev() {
                if self.pages.bytes() >= DROPPED_PAGES_BYTES {
                    self.pages.put_into(&mut self.batch);
                    engine.write(&self.batch)?;
                    self.batch.clear();
                }
                self.pages.remove(engine, &mut self.batch, dropped)?;
            }
            write_out(engine, &mut self.pages, &mut self.batch)?;
            engine.flush()?;
            self.dropped.truncate(left);
            self.dropped_bytes = mean_bytes * left as u64;
            engine.relieve(bytes_at_once)?;
        }
        if !self.dropped.is_empty() {
            return Ok(());
        }
        engine.tidy()?;
        inner.size_on_disk.store(engine.size_on_disk()?, Ordering::Relaxed);
        Ok(())
    }

    /// Takes records from the heap that the engine holds durably, and what is left out of volumes that are mostly garbage.
    fn put_away(&mut self, durable: i64) {
        let store = &self.replica.store;
        let is_due = |volume: &mut Volume| {
            store.history_heap_bytes() >= heap_bytes() + volume_bytes() || volume.last() < store.compact_revision()
        };
        while let Some(volume) = self.waiting.pop_front_if(is_due) {
            store.settle(volume, self.replacements);
        }
        loop {
            let replacements = store.replacements();
            // Without a disk all history stays on the heap, as small as it can be.
            let shelf = self.shelf.as_ref().filter(|_| self.waiting.is_empty());
            let on_heap = shelf.and_then(|_| store.pack(durable, heap_bytes(), volume_bytes()));
            let is_history = on_heap.is_some();
            let Some(packing) = on_heap.or_else(|| store.repack(volume_bytes())) else { break };
            let volume = match &self.shelf {
                Some(shelf) => match shelving::put(shelf, packing) {
                    Ok(volume) => volume,
                    // The next round tries again.
                    Err(_) => break,
                },
                None => packing.in_memory(),
            };
            if is_history {
                store.settle(volume, replacements);
            } else {
                store.settle_left(volume, replacements);
            }
        }
        store.drop_empty_volumes();
        if let Some(shelf) = &self.shelf {
            shelf.judge();
        }
    }

    /// Takes records from the heap that are still used, while the history in which they came has been compacted.
    fn put_left_away(&mut self, durable: i64) {
        let Some(shelf) = self.shelf.as_ref().filter(|_| self.left_bytes >= volume_bytes() as u64) else { return };
        let store = &self.replica.store;
        let replacements = store.replacements();
        let before = store.compact_revision().min(durable + 1);
        // What would take a file for little waits for more.
        for packing in
            store.pack_left(before, volume_bytes()).filter(|left| left.as_bytes().len() >= volume_bytes() / 4)
        {
            // The next round tries again.
            let Ok(volume) = shelving::put(shelf, packing) else { return };
            store.settle_left(volume, replacements);
        }
        self.left_bytes = 0;
    }

    /// Opens the engine if it is not. One that could not be used has an empty one in its place, which holds nothing of
    /// what was durable before.
    fn open(&mut self, inner: &Inner) -> Result<(), engine::Error> {
        if planted(Mutant::CheckpointNotReopened) && inner.failures.load(Ordering::Relaxed) > 0 {
            return Err(engine::Error::Failed);
        }
        if self.is_outdated(inner) {
            // Everything in it was flushed at the end of the last round; `reopen` gives an empty one.
            drop(self.engine.take());
        }
        let Some(reopen) = self.reopen.take_if(|_| self.engine.is_none()) else { return Ok(()) };
        let engine = self.open_apart(inner, reopen)?;
        let applied_state = engine.get(&engine::meta_key(APPLIED_STATE_KEY))?;
        let applied_state = applied_state.and_then(|bytes| AppliedState::decode(&bytes).ok());
        let index = applied_state.map(|applied_state| applied_state.log_id.map_or(0, |id| id.index));
        // It was taken on trust where a state awoke.
        if index.is_none_or(|index| index < inner.index.load(Ordering::Acquire)) {
            inner.index.store(0, Ordering::Release);
            inner.revision.store(0, Ordering::Release);
            (self.written, self.rebuild) = (0, true);
        }
        self.catch_up(inner, &*engine, index.unwrap_or(0))?;
        self.engine = Some(engine);
        Ok(())
    }

    /// Opens the engine on a thread of its own, for all of it is read then. Meanwhile records leave the heap, for the log has them
    /// still, and a member that is to end does not wait.
    fn open_apart(&mut self, inner: &Inner, reopen: Reopen) -> Result<Box<dyn Engine>, engine::Error> {
        let may_renew = inner.may_renew.load(Ordering::Acquire);
        let (done, opened) = sync_channel(1);
        let (give, taken) = sync_channel::<Reopen>(1);
        let open = move || {
            let Ok(mut reopen) = taken.recv() else { return };
            let engine = catch_unwind(AssertUnwindSafe(|| reopen(may_renew)));
            // Nobody waits any more where the member ends.
            drop(done.send((reopen, engine.unwrap_or(Err(engine::Error::Failed)))));
        };
        if let Err(source) = thread::Builder::new().name("checkpoint-open".to_owned()).spawn(open) {
            self.reopen = Some(reopen);
            return Err(engine::Error::Io { what: "start a thread for", path: "checkpoint".into(), source });
        }
        give.send(reopen).expect("the thread waits for it");
        loop {
            match opened.recv_timeout(OPENING_INTERVAL) {
                Ok((reopen, engine)) => {
                    self.reopen = Some(reopen);
                    return engine;
                }
                Err(_) if inner.requests.lock().close => {
                    self.opening = Some(opened);
                    return Err(engine::Error::Ending);
                }
                Err(_) => self.put_away(self.replica.store.revision()),
            }
        }
    }

    fn hibernate(&mut self, inner: &Inner, is_time_left: &dyn Fn() -> bool) -> io::Result<bool> {
        let replica = self.replica.clone();
        // Raft ends before its state machine does. Nothing more is applied until the state is left, or it would be once more.
        let applied_state = replica.applied_state.lock();
        let store = &replica.store;
        let sizes = store.sizes();
        let is_trusted = !inner.is_distrusted.load(Ordering::Acquire);
        let bytes = sizes.live_bytes + sizes.history_bytes;
        let is_much = bytes >= HIBERNATION_BYTES_MIN.min(paging::hot_bytes() as u64);
        // What lies in files is left where it is.
        let Footprint { index_bytes, record_bytes, lease_bytes, .. } = store.footprint();
        let copied_bytes = self.shelf.as_ref().map_or(0, |shelf| shelf.nameless_bytes());
        let written = index_bytes + record_bytes + lease_bytes + copied_bytes;
        let is_possible = |shelf: &&Arc<Shelf>| is_trusted && is_much && shelf.has_room(written);
        let Some(shelf) = self.shelf.as_ref().filter(is_possible) else { return Ok(false) };
        self.waiting.drain(..).for_each(|volume| store.settle(volume, self.replacements));
        hibernation::hibernate(shelf, store, &applied_state, &self.followed(inner), is_time_left)
    }

    /// What the state is now, and whether the engine has to be rebuilt for it.
    fn goal(&mut self) -> Goal {
        let applied_state = self.replica.applied_state.lock();
        let store = &self.replica.store;
        let replacements = store.replacements();
        if replacements != self.replacements {
            self.rebuild = true;
            self.waiting.clear();
        }
        self.replacements = replacements;
        // An engine that is rebuilt is given what compaction left of the past as well.
        let base = (self.rebuild && self.reopen.is_some()).then(|| store.view());
        Goal { applied_state: applied_state.clone(), meta: store.meta(), base }
    }

    /// Brings the engine to a goal, durably; returns the bytes that its files take, or `None` when the state was
    /// replaced before all of the goal was read from it. Then the engine has no new applied index.
    fn write(&mut self, inner: &Inner, goal: &Goal) -> Result<Option<u64>, engine::Error> {
        self.batch.clear();
        self.pages.clear();
        match goal.base {
            Some(_) => self.check_records(inner)?,
            None => self.write_files(goal)?,
        }
        if let Some(view) = &goal.base {
            let Some(engine) = self.engine.as_deref_mut() else { return Err(engine::Error::Failed) };
            let mut meanwhile = Meanwhile::new(&self.replica.store, self.shelf.as_deref(), self.replacements);
            rebuild(engine, &mut self.batch, view, &mut |bytes| meanwhile.note(bytes, &mut self.waiting))?;
            self.written = goal.meta.revision;
            // These are not in the view.
            self.dropped.clear();
            self.dropped_bytes = 0;
        }
        if !self.write_backlog(goal.meta.revision)? {
            return Ok(None);
        }
        let Some(engine) = self.engine.as_deref_mut() else { return Err(engine::Error::Failed) };
        self.pages.put_into(&mut self.batch);
        if !planted(Mutant::AppliedStateApart) {
            self.batch.put(&engine::meta_key(APPLIED_STATE_KEY), &goal.applied_state.encode());
        }
        self.batch.put(&engine::meta_key(META_KEY), &goal.meta.encode());
        engine.write(&self.batch)?;
        let started = inner.clock.now();
        engine.flush()?;
        (inner.observe_flush)(inner.clock.now() - started);
        if planted(Mutant::AppliedStateApart) {
            self.batch.clear();
            self.batch.put(&engine::meta_key(APPLIED_STATE_KEY), &goal.applied_state.encode());
            engine.write(&self.batch)?;
        }
        engine.relieve(held_bytes_max())?;
        self.rebuild = false;
        engine.size_on_disk().map(Some)
    }

    /// Writes the revisions that the engine lacks up to one; `false` when the state was replaced meanwhile.
    fn write_backlog(&mut self, up_to: i64) -> Result<bool, engine::Error> {
        let Some(engine) = self.engine.as_deref_mut() else { return Err(engine::Error::Failed) };
        let (store, shelf) = (&self.replica.store, self.shelf.as_deref());
        let mut meanwhile = Meanwhile::new(store, shelf, self.replacements);
        while self.written < up_to {
            // While the engine was opened, for instance: there may be gigabytes of these.
            let is_put_away = store.has_put_away(self.written);
            let mut batches = store.backlog(self.written, CHUNK_REVISIONS, CHUNK_BYTES);
            if store.replacements() != self.replacements {
                return Ok(false);
            }
            batches.retain(|batch| batch.revision <= up_to);
            let Some(last) = batches.last() else { break };
            let packing = if is_put_away { Packing::of(&batches) } else { Packing::default() };
            let file = match shelf.filter(|_| is_worth_a_file(&packing)) {
                Some(shelf) => write_file(engine, shelf, &packing)?,
                None => None,
            };
            match file {
                Some((file, _)) => self.pages.add_file(engine, &mut self.batch, &packing, file, self.written)?,
                None => write_batches(engine, &mut self.pages, &mut self.batch, &batches)?,
            }
            self.written = last.revision;
            if self.pages.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_out(engine, &mut self.pages, &mut self.batch)?;
            }
            meanwhile.note(packing.as_bytes().len(), &mut self.waiting);
        }
        Ok(true)
    }

    /// Looks whether the state may be what an engine is made of: much of it is read from files, and where these were the engine's, too,
    /// the damage for which it is made anew is in both.
    fn check_records(&self, inner: &Inner) -> Result<(), engine::Error> {
        let checked = self.shelf.iter().flat_map(|shelf| shelf.held()).try_for_each(|file| file.check().map(drop));
        checked.map_err(|error| {
            inner.is_distrusted.store(true, Ordering::Release);
            engine::Error::Corrupt { path: "records".into(), reason: error.to_string() }
        })
    }

    /// Writes what is new into files that the engine keeps, if that is many long records. What is left goes into the engine
    /// itself.
    fn write_files(&mut self, goal: &Goal) -> Result<(), engine::Error> {
        let (Some(engine), Some(shelf)) = (self.engine.as_deref_mut(), &self.shelf) else { return Ok(()) };
        let (store, up_to) = (&self.replica.store, goal.meta.revision);
        if store.has_put_away(self.written) {
            // These revisions are not on the heap any more, and would be passed over.
            return Ok(());
        }
        while is_worth_a_file(&store.pack_after(self.written, up_to, volume_bytes() / FILE_ONE_IN)) {
            // History is put away without gaps, so that what the engine has already may come first.
            let after = self.waiting.back().map_or(0, Volume::last);
            let packing = store.pack_after(after, up_to, volume_bytes());
            if after > self.written || packing.is_empty() {
                return Ok(());
            }
            if packing.last() <= self.written {
                let Ok(volume) = shelving::put(shelf, packing) else { return Ok(()) };
                self.waiting.push_back(volume);
                continue;
            }
            let Some((file, bytes)) = write_file(engine, shelf, &packing)? else { return Ok(()) };
            self.pages.add_file(engine, &mut self.batch, &packing, file, self.written)?;
            self.written = packing.last();
            self.waiting.push_back(packing.at(bytes));
            if self.pages.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_out(engine, &mut self.pages, &mut self.batch)?;
            }
        }
        Ok(())
    }

    /// Compaction without the engine, whose disk may be full for want of it: memory need not keep the past for an engine
    /// that will be brought to the state as a whole.
    fn compact_alone(&mut self, inner: &Inner) {
        let compact_revision = self.replica.store.compact_revision();
        if *inner.compacted.borrow() < compact_revision {
            self.rebuild = true;
            self.compact(inner, compact_revision);
        }
    }

    /// Drops what this compacted revision has passed, which the engine knows of. If there is a later one by now, its turn comes
    /// with the next round: what it drops, the engine's state still has.
    fn compact(&mut self, inner: &Inner, compact_revision: i64) {
        // Those before the applied index are there for the last time.
        self.replica.writes.follow(&self.replica.store);
        let meter = &self.replica.meter;
        let called = meter.clock.now();
        let began = *self.compacting_since.get_or_insert(called);
        let keys_max = inner.pauses.map_or(COMPACT_KEYS, |pauses| pauses.revisions.clamp(1, COMPACT_KEYS));
        let mut since_pause = 0;
        for _ in 0..COMPACT_SLICES_MAX {
            let started = meter.clock.now();
            let slice = self.replica.store.compact_slice(compact_revision, keys_max);
            meter.compaction_slice(started, slice.dropped.len());
            since_pause += slice.dropped.len();
            self.left_bytes += slice.left_bytes;
            if !slice.dropped.is_empty() && self.unfinished.take() == Some(compact_revision) {
                self.replica.compactions.resume(compact_revision);
            }
            if self.reopen.is_some() && !self.rebuild {
                self.dropped.extend(slice.dropped);
                self.dropped_bytes += slice.dropped_bytes;
            }
            if slice.done {
                meter.compaction(began);
                (self.compacting_since, self.unfinished) = (None, None);
                inner.compacted.send_replace(compact_revision);
                return;
            }
            let Some(pauses) = inner.pauses.filter(|pauses| since_pause >= pauses.revisions) else { continue };
            since_pause = 0;
            if !inner.pause(pauses.time) {
                return;
            }
            if meter.since(called) >= INTERVAL {
                // What was written meanwhile has its turn, and then the compaction goes on.
                inner.requests.lock().hurry = true;
                return;
            }
        }
    }

    /// Closes the engine and opens it again.
    fn recount(&mut self, inner: &Inner) -> Result<u64, engine::Error> {
        if self.is_outdated(inner) {
            return Ok(0);
        }
        let Some(engine) = self.engine.as_deref_mut() else { return Ok(0) };
        // What is flushed here need not be flushed by the drop, which could not say that it failed.
        engine.flush()?;
        let bytes = engine.size_on_disk()?;
        drop(self.engine.take());
        let was_rebuilt = std::mem::take(&mut self.rebuild);
        let opened = self.open(inner);
        let is_empty = self.rebuild;
        self.rebuild |= was_rebuilt;
        opened?;
        if is_empty && !was_rebuilt {
            let reason = "it was damaged, and is rebuilt".to_owned();
            return Err(engine::Error::Corrupt { path: "checkpoint".into(), reason });
        }
        Ok(bytes)
    }

    /// Closes the engine after a failure; the next round opens it again and goes on behind what is known to be durable
    /// in it. Memory still has everything newer, for compaction drops nothing that is not.
    fn close(&mut self, durable: i64) {
        drop(self.engine.take());
        self.written = durable;
        self.rebuild |= durable == 0;
    }
}

/// A state of one instant that the engine is brought to.
struct Goal {
    applied_state: AppliedState,
    meta: Meta,
    /// All of its records, when the engine is rebuilt.
    base: Option<View>,
}

/// Adds all records of some revisions to what the engine is to get.
fn write_batches(
    engine: &mut dyn Engine,
    pages: &mut DirtyPages,
    batch: &mut WriteBatch,
    revisions: &[SharedBatch],
) -> Result<(), engine::Error> {
    for changes in revisions {
        changes.records().try_for_each(|record| pages.add(engine, batch, record))?;
        let ends_page = PageKey::of(changes.revision + 1).first() > changes.revision;
        if ends_page && pages.bytes() + batch.bytes() >= HANDED_BYTES {
            write_out(engine, pages, batch)?;
        }
    }
    Ok(())
}

/// Whether these are many long records.
fn is_worth_a_file(packing: &Packing) -> bool {
    packing.as_bytes().len() >= volume_bytes() / FILE_ONE_IN && packing.mean_record_bytes() > page::RECORD_BYTES_MAX
}

/// Writes records to a file that the engine keeps; returns its number and its bytes, unless there can be none.
fn write_file(
    engine: &mut dyn Engine,
    shelf: &Shelf,
    packing: &Packing,
) -> Result<Option<(u32, Bytes)>, engine::Error> {
    let Some((file, path)) = engine.begin_file(packing.as_bytes().len())? else { return Ok(None) };
    let written = shelf.put_at(&path, packing.as_bytes()).inspect_err(|error| {
        tracing::warn!(%error, path = %path.display(), "records are written to the checkpoint one by one");
    });
    Ok(written.ok().map(|bytes| (file, bytes)))
}

/// Brings an engine that may hold anything to the records of a view, and leaves it without an applied index. What is there
/// already is not written again: after an install most of it is. The batch is left with what is still to be written. `note` hears of
/// the bytes of each part.
fn rebuild(
    engine: &mut dyn Engine,
    batch: &mut WriteBatch,
    view: &View,
    note: &mut dyn FnMut(usize),
) -> Result<(), engine::Error> {
    batch.delete(&engine::meta_key(APPLIED_STATE_KEY));
    batch.delete(&engine::meta_key(META_KEY));
    engine.write(batch)?;
    batch.clear();
    let mut records = view.in_order(Use::Bytes).peekable();
    let mut from = engine::REVISIONS_START.to_vec();
    loop {
        let (mut part, mut bytes) = (Vec::<Placed<'_>>::new(), 0);
        // Pages are not parted.
        while let Some(record) = records.next_if(|(revision, ..)| {
            part.len() < REBUILT_RECORDS && bytes < shares::CHECKPOINT.bytes()
                || part.last().is_some_and(|(last, ..)| PageKey::of(last.main) == PageKey::of(revision.main))
        }) {
            bytes += record.2.size();
            part.push(record);
        }
        let Some((next, ..)) = records.peek() else {
            return rebuild_part(engine, batch, &part, from, engine::REVISIONS_END);
        };
        let to = PageKey::of(next.main).least_key();
        rebuild_part(engine, batch, &part, std::mem::replace(&mut from, to.to_vec()), &to)?;
        engine.relieve(held_bytes_max())?;
        note(bytes);
    }
}

/// Lets the engine have these records, and no others, at `from <= key < to`.
fn rebuild_part(
    engine: &mut dyn Engine,
    batch: &mut WriteBatch,
    records: &[Placed<'_>],
    mut from: Vec<u8>,
    to: &[u8],
) -> Result<(), engine::Error> {
    let entries = page::entries(records);
    let mut is_there = vec![false; entries.len()];
    let mut expected = Vec::new();
    loop {
        let mut last = None;
        engine.scan(&from, to, &mut |key, value| {
            match entries.binary_search_by(|entry| entry.key().cmp(key)) {
                // What is there but different is overwritten below.
                Ok(place) => {
                    expected.clear();
                    entries[place].value(records, &mut expected);
                    is_there[place] = expected == value;
                }
                Err(_) => batch.delete(key),
            }
            if batch.len() < STALE_KEYS {
                return Ok(ControlFlow::Continue(()));
            }
            last = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if !batch.is_empty() {
            engine.write(batch)?;
            batch.clear();
        }
        let Some(last) = last else { break };
        from = last;
    }
    for (entry, _) in entries.iter().zip(is_there).filter(|(_, is_there)| !is_there) {
        expected.clear();
        entry.value(records, &mut expected);
        batch.put(entry.key(), &expected);
        if batch.bytes() >= CHUNK_BYTES {
            engine.write(batch)?;
            batch.clear();
            engine.relieve(held_bytes_max())?;
        }
    }
    Ok(())
}

/// What the engine may hold in memory.
fn held_bytes_max() -> u64 {
    shares::CHECKPOINT.bytes() as u64
}

/// Hands the engine what has gathered for it.
fn write_out(engine: &mut dyn Engine, pages: &mut DirtyPages, batch: &mut WriteBatch) -> Result<(), engine::Error> {
    pages.put_into(batch);
    engine.write(batch)?;
    batch.clear();
    engine.relieve(held_bytes_max())
}

mod load;
mod page;
mod stills;
#[cfg(test)]
mod tests;
