//! When the checkpoint's thread makes a round, and what it does between two: it waits, rests after a failure, and gives memory back.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::record_group::DirtyPages;
use super::{INTERVAL, Inner, KEY_UNKNOWN, Requests, Seat, Writer, read_removals};
use crate::base::blocking::tidy;
use crate::raft::applier::Replica;
use crate::storage::backend::{self, WriteBatch};

/// After so many intervals without a round its buffers go back to the system; a busy member needs them sooner.
const TIDY_INTERVALS: u32 = 2;
const MUCH_REVISIONS: i64 = 256;
/// With less than that to write a round is made after so many of these, because a round writes at least a leaf of the engine.
const INTERVALS_MAX: u32 = 5;
/// An engine that was not opened since the start stays closed for fewer entries, if they change no key.
const ENTRIES_MIN: u64 = 1000;
/// Pause after a failed round; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(80);
/// The engine may hold its [share](crate::shares::CHECKPOINT) of what was written and read, and after a while no more than this.
const HELD_LONG_BYTES_MAX: u64 = 4 << 20;
/// How many intervals that is, and how soon it is looked at after the start, which reads everything.
const GIVE_BACK_INTERVALS: u32 = 10;
const FIRST_GIVE_BACK_INTERVALS: u32 = 2;

impl Inner {
    /// What the thread works with; `None` when it was taken before.
    pub(super) fn writer(&self, replica: Arc<Replica>) -> Option<Writer> {
        let Seat { engine, reopen, shelf, backend, images } = self.seat.lock().take()?;
        // An engine that fails here is opened again, and its counter is read then.
        let removals = engine.as_deref().and_then(|engine| read_removals(engine).ok()).unwrap_or(backend.removals);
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
            dropped: backend.dropped,
            removals,
            ahead_max: backend.ahead_max,
            images,
            waiting: VecDeque::new(),
            batch: WriteBatch::default(),
            pages: DirtyPages::default(),
            dropped_bytes: 0,
            left_bytes: 0,
            opening: None,
            compacting_since: None,
            hash_awaited_since: None,
            holding_intervals: FIRST_GIVE_BACK_INTERVALS,
            unfinished: Some(compacted).filter(|&revision| revision > 0),
        })
    }

    /// Lets time pass in a compaction; whether that may go on then.
    pub(super) fn pause(&self, time: Duration) -> bool {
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

    pub(super) async fn run(&self, writer: &mut Writer) {
        let mut pause = RETRY_INTERVAL;
        loop {
            writer.maintain_image(self);
            let (close, flushed) = self.wait(writer).await;
            // An image makes the last round unnecessary.
            let is_left =
                close && (self.requests.lock().is_abandoned || flushed.is_empty() && writer.write_last_image(self));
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

    /// Lets time pass after a failure, whoever asks for a round, unless it is to be the last one. Who waits for compaction
    /// does not wait for that: it may be what makes room.
    async fn rest(&self, writer: &mut Writer, pause: Duration) {
        let until = self.clock.now() + pause;
        loop {
            let left = until.saturating_sub(self.clock.now());
            if left.is_zero() {
                return;
            }
            writer.maintain_image(self);
            match self.disturbed(left.min(INTERVAL)) {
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
    pub(super) fn turn(&self, writer: &mut Writer, flushed: Vec<oneshot::Sender<bool>>) -> bool {
        let done = match writer.round(self) {
            Ok(()) => {
                if self.trouble.lock().take().is_some() {
                    tracing::info!("the checkpoint follows the log again");
                }
                true
            }
            Err(backend::Error::Ending) => false,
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
    fn recount(&self, writer: &mut Writer, done: oneshot::Sender<Result<u64, backend::Error>>) {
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
    pub(super) fn fail(&self, writer: &mut Writer, error: &backend::Error) {
        tracing::error!(%error, "checkpoint round failed; the log keeps everything until one succeeds");
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.trouble.lock() = Some(format!("checkpoint: {error}"));
        let durable = self.revision.load(Ordering::Acquire);
        if matches!(error, backend::Error::NoRoom { .. }) {
            // The engine is as good as before, but it lacks what the round had taken up.
            writer.written = writer.written.min(durable);
        } else {
            self.key.store(KEY_UNKNOWN, Ordering::Release);
            writer.close(durable);
        }
    }

    /// Whether a round is to be made after so many intervals of waiting.
    pub(super) fn is_due(&self, writer: &Writer, intervals: u32) -> bool {
        writer.behind(self) && (intervals >= INTERVALS_MAX || writer.much_behind(self))
    }

    pub(super) async fn wait(&self, writer: &mut Writer) -> (bool, Vec<oneshot::Sender<bool>>) {
        let mut intervals = 0;
        loop {
            match self.asked() {
                ControlFlow::Break(Asked::Round(close, flushed)) => return (close, flushed),
                ControlFlow::Break(Asked::Recount(done)) => self.recount(writer, done),
                ControlFlow::Continue(rung) => {
                    if !rung.await {
                        intervals += 1;
                        self.give_back(writer);
                        writer.maintain_image(self);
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

/// What the thread is asked for.
enum Asked {
    /// A round, whether it is the last one, and who wants to hear of it.
    Round(bool, Vec<oneshot::Sender<bool>>),
    /// To count the engine.
    Recount(oneshot::Sender<Result<u64, backend::Error>>),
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

impl Writer {
    fn held_bytes(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.held_bytes())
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
}
