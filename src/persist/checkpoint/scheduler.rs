//! When the checkpoint's thread makes a round, and what it does between two: it waits, rests after a failure, and gives memory back.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::record_group::DirtyGroups;
use super::{COMMIT_INTERVAL, Inner, KEY_UNKNOWN, Requests, Writer, WriterInit, read_removals};
use crate::base::blocking::trim_allocator;
use crate::raft::applier::Applier;
use crate::storage::backend::{self, WriteBatch};

/// After so many intervals without a round its buffers go back to the system; a busy member needs them sooner.
const IDLE_TRIM_INTERVALS: u32 = 2;
const URGENT_REVISIONS: i64 = 256;
/// With less than that to write a round is made after so many of these, because a round writes at least a leaf of the engine.
const INTERVALS_MAX: u32 = 5;
/// An engine that was not opened since the start stays closed for fewer entries, if they change no key.
const ENTRIES_MIN: u64 = 1000;
/// Pause after a failed round; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(80);
/// The engine may hold its [share](crate::shares::CHECKPOINT) of what was written and read, and after a while no more than this.
const TRIMMED_CACHE_BYTES: u64 = 4 << 20;
/// How many intervals that is, and how soon it is looked at after the start, which reads everything.
const RELEASE_INTERVALS: u32 = 10;
const FIRST_RELEASE_INTERVALS: u32 = 2;

impl Inner {
    /// What the thread works with; `None` when it was taken before.
    pub(super) fn take_writer(&self, applier: Arc<Applier>) -> Option<Writer> {
        let WriterInit { backend, reopen, blob_store, backend_state, images } = self.init.lock().take()?;
        // An engine that fails here is opened again, and its counter is read then.
        let removals =
            backend.as_deref().and_then(|backend| read_removals(backend).ok()).unwrap_or(backend_state.removals);
        let written = self.revision.load(Ordering::Acquire);
        let compacted = applier.store.compact_revision();
        Some(Writer {
            replacements: applier.store.generation(),
            applier,
            backend,
            reopen,
            blob_store,
            written_revision: written,
            needs_rebuild: written == 0,
            dropped: backend_state.dropped,
            removals,
            ahead_max: backend_state.ahead_max,
            images,
            staged_files: VecDeque::new(),
            batch: WriteBatch::default(),
            groups: DirtyGroups::default(),
            dropped_bytes: 0,
            survivor_bytes: 0,
            pending_open: None,
            compacting_since: None,
            hash_awaited_since: None,
            intervals_until_release: FIRST_RELEASE_INTERVALS,
            unfinished_compaction: Some(compacted).filter(|&revision| revision > 0),
        })
    }

    /// Lets time pass in a compaction; whether that may go on then.
    pub(super) fn pause(&self, time: Duration) -> bool {
        let deadline = self.clock.now() + time;
        let mut requests = self.requests.lock();
        while !requests.close {
            let remaining = deadline.saturating_sub(self.clock.now());
            if remaining.is_zero() || !self.wake.pause(&mut requests, remaining) {
                return true;
            }
        }
        false
    }

    pub(super) async fn run(&self, writer: &mut Writer) {
        let mut backoff = RETRY_INTERVAL;
        loop {
            writer.maintain_image(self);
            let (close, waiters) = self.wait(writer).await;
            // An image makes the last round unnecessary.
            let skip_commit =
                close && (self.requests.lock().is_abandoned || waiters.is_empty() && writer.write_shutdown_image(self));
            let succeeded = skip_commit || self.run_commit(writer, waiters);
            if close {
                self.compacted.send_replace(i64::MAX);
                // In this process somebody may open the directory again.
                if let Some(pending_open) = writer.pending_open.take() {
                    drop(pending_open.recv());
                }
                return;
            }
            if succeeded {
                backoff = RETRY_INTERVAL;
            } else {
                self.back_off(writer, backoff).await;
                backoff = RETRY_INTERVAL_MAX.min(2 * backoff);
            }
        }
    }

    /// Lets time pass after a failure, whoever asks for a round, unless it is to be the last one. Who waits for compaction
    /// does not wait for that: it may be what makes room.
    async fn back_off(&self, writer: &mut Writer, backoff: Duration) {
        let deadline = self.clock.now() + backoff;
        loop {
            let remaining = deadline.saturating_sub(self.clock.now());
            if remaining.is_zero() {
                return;
            }
            writer.maintain_image(self);
            match self.poll_interrupt(remaining.min(COMMIT_INTERVAL)) {
                ControlFlow::Break(Interrupt::Close) => return,
                ControlFlow::Break(Interrupt::Compact) => {
                    writer.compact_store_only(self);
                    self.requests.lock().commit_soon |=
                        *self.compacted.borrow() < writer.applier.store.compact_revision();
                }
                ControlFlow::Continue(notified) => {
                    notified.await;
                }
            }
        }
    }

    /// What keeps the thread from resting, or a wait for it.
    fn poll_interrupt(&self, remaining: Duration) -> ControlFlow<Interrupt, impl Future<Output = bool> + Send> {
        let mut requests = self.requests.lock();
        if requests.close {
            return ControlFlow::Break(Interrupt::Close);
        }
        requests.reject_flushes();
        match std::mem::take(&mut requests.commit_soon) {
            true => ControlFlow::Break(Interrupt::Compact),
            false => ControlFlow::Continue(self.wake.wait(requests, Some(remaining))),
        }
    }

    /// One round, and word of it to whoever waits; whether it succeeded.
    pub(super) fn run_commit(&self, writer: &mut Writer, waiters: Vec<oneshot::Sender<bool>>) -> bool {
        let succeeded = match writer.commit(self) {
            Ok(()) => {
                if self.last_error.lock().take().is_some() {
                    tracing::info!("checkpoint commits have resumed");
                }
                true
            }
            Err(backend::Error::Ending) => false,
            Err(error) => {
                self.fail(writer, &error);
                false
            }
        };
        for waiter in waiters {
            if waiter.send(succeeded).is_err() {
                tracing::debug!("a checkpoint flush request was cancelled");
            }
        }
        self.memory_bytes.store(writer.memory_bytes(), Ordering::Relaxed);
        succeeded
    }

    /// Counts the engine for whoever asked.
    fn verify(&self, writer: &mut Writer, done: oneshot::Sender<Result<u64, backend::Error>>) {
        let result = writer.verify(self);
        if result.is_err() {
            self.requests.lock().commit_soon = true;
        }
        if done.send(result).is_err() {
            tracing::debug!("a checkpoint verification request was cancelled");
        }
    }

    /// Gives memory back, once in a while, that was taken for what was read and written since.
    fn release_memory(&self, writer: &mut Writer) {
        writer.intervals_until_release -= 1;
        if writer.intervals_until_release > 0 {
            return;
        }
        writer.intervals_until_release = RELEASE_INTERVALS;
        if let Some(blob_store) = &writer.blob_store {
            blob_store.update_read_ahead();
        }
        // They are as large as the most that a round has had.
        writer.batch = WriteBatch::default();
        writer.dropped.shrink_to_fit();
        if let Some(Err(error)) = writer.backend.as_mut().map(|backend| backend.trim_cache(TRIMMED_CACHE_BYTES)) {
            self.fail(writer, &error);
        }
        self.memory_bytes.store(writer.memory_bytes(), Ordering::Relaxed);
    }

    /// After an error of the engine: the next round opens it anew.
    pub(super) fn fail(&self, writer: &mut Writer, error: &backend::Error) {
        tracing::error!(%error, "checkpoint commit failed; the WAL is retained until a retry succeeds");
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.last_error.lock() = Some(format!("checkpoint: {error}"));
        let durable = self.revision.load(Ordering::Acquire);
        if matches!(error, backend::Error::NoRoom { .. }) {
            // The engine is as good as before, but it lacks what the round had taken up.
            writer.written_revision = writer.written_revision.min(durable);
        } else {
            self.key.store(KEY_UNKNOWN, Ordering::Release);
            writer.close(durable);
        }
    }

    /// Whether a round is to be made after so many intervals of waiting.
    pub(super) fn is_due(&self, writer: &Writer, intervals: u32) -> bool {
        writer.has_work(self) && (intervals >= INTERVALS_MAX || writer.has_urgent_work(self))
    }

    pub(super) async fn wait(&self, writer: &mut Writer) -> (bool, Vec<oneshot::Sender<bool>>) {
        let mut intervals = 0;
        loop {
            match self.poll_task() {
                ControlFlow::Break(Task::Commit(close, waiters)) => return (close, waiters),
                ControlFlow::Break(Task::Verify(done)) => self.verify(writer, done),
                ControlFlow::Continue(notified) => {
                    if !notified.await {
                        intervals += 1;
                        self.release_memory(writer);
                        writer.maintain_image(self);
                        if intervals == IDLE_TRIM_INTERVALS {
                            trim_allocator();
                        }
                        self.requests.lock().commit_soon |= self.is_due(writer, intervals);
                    }
                }
            }
        }
    }

    /// What the thread is asked for, or a wait for it.
    fn poll_task(&self) -> ControlFlow<Task, impl Future<Output = bool> + Send> {
        let mut requests = self.requests.lock();
        match requests.take_task() {
            Some(task) => ControlFlow::Break(task),
            None => ControlFlow::Continue(self.wake.wait(requests, Some(COMMIT_INTERVAL))),
        }
    }
}

/// What the thread is asked for.
enum Task {
    /// A round, whether it is the last one, and who wants to hear of it.
    Commit(bool, Vec<oneshot::Sender<bool>>),
    /// To count the engine.
    Verify(oneshot::Sender<Result<u64, backend::Error>>),
}

/// What does not wait until a pause is over.
enum Interrupt {
    Close,
    Compact,
}

impl Requests {
    /// What is asked for, if anything.
    fn take_task(&mut self) -> Option<Task> {
        // Nobody waits for that at a stop.
        if let Some(done) = self.verify.take().filter(|_| !self.close) {
            return Some(Task::Verify(done));
        }
        if !self.close && !self.commit_soon && self.flush_waiters.is_empty() {
            return None;
        }
        self.commit_soon = false;
        Some(Task::Commit(self.close, std::mem::take(&mut self.flush_waiters)))
    }

    /// Tells whoever waits for a round that there will be none soon.
    fn reject_flushes(&mut self) {
        for waiter in self.flush_waiters.drain(..) {
            if waiter.send(false).is_err() {
                tracing::debug!("a checkpoint flush request was cancelled");
            }
        }
    }
}

impl Writer {
    fn memory_bytes(&self) -> u64 {
        self.backend.as_ref().map_or(0, |backend| backend.cached_bytes())
    }

    fn has_work(&self, inner: &Inner) -> bool {
        let applied = self.applier.applied_index.load(Ordering::Acquire);
        let entries = applied.saturating_sub(inner.index.load(Ordering::Acquire));
        // To open it all of it is read: not for the entry with which a leader begins.
        let is_open = self.backend.is_some() || self.reopen.is_none() || inner.may_rekey.load(Ordering::Acquire);
        let should_open = is_open
            || entries >= ENTRIES_MIN
            || self.applier.store.revision() != inner.revision.load(Ordering::Acquire);
        self.needs_rekey(inner)
            || entries > 0 && should_open
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < self.applier.store.compact_revision()
    }

    fn has_urgent_work(&self, inner: &Inner) -> bool {
        let store = &self.applier.store;
        store.revision() - inner.revision.load(Ordering::Acquire) >= URGENT_REVISIONS
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < store.compact_revision()
    }
}
