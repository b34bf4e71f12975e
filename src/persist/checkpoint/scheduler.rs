//! The main loop of the checkpoint thread. It decides when to commit, backs off after failures, and
//! releases memory between commits.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::record_group::DirtyGroups;
use super::{COMMIT_INTERVAL, Inner, KEY_UNKNOWN, Requests, Writer, WriterInit, read_removals};
use crate::base::blocking::trim_allocator;
use crate::persist::LiveState;
use crate::storage::backend::{self, WriteBatch};

/// The thread returns its freed memory to the OS after this many intervals without a commit. A busy
/// member reuses that memory sooner.
const IDLE_TRIM_INTERVALS: u32 = 2;
const URGENT_REVISIONS: i64 = 256;
/// A backlog below `URGENT_REVISIONS` waits this many intervals, because even the smallest commit
/// rewrites a backend leaf.
const INTERVALS_MAX: u32 = 5;
/// A backend that has not been opened since startup stays closed for fewer entries than this,
/// unless they change a key.
const ENTRIES_MIN: u64 = 1000;
/// Initial backoff after a failed commit. It doubles with each failure, up to `RETRY_INTERVAL_MAX`.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(80);
/// The backend's cache may grow to the checkpoint's memory budget, and is periodically trimmed to
/// this size.
const TRIMMED_CACHE_BYTES: u64 = 4 << 20;
/// Intervals between cache trims. The first trim comes sooner, because startup reads the whole
/// backend.
const RELEASE_INTERVALS: u32 = 10;
const FIRST_RELEASE_INTERVALS: u32 = 2;

impl Inner {
    /// Creates the thread's state. Returns `None` on every call after the first.
    pub(super) fn take_writer(&self, live: Arc<LiveState>) -> Option<Writer> {
        let WriterInit { backend, reopen, blob_store, backend_state, images } = self.init.lock().take()?;
        // If this read fails, the backend is reopened later and the counter is read then.
        let removals =
            backend.as_deref().and_then(|backend| read_removals(backend).ok()).unwrap_or(backend_state.removals);
        let written = self.revision.load(Ordering::Acquire);
        let compacted = live.store.compact_revision();
        Some(Writer {
            replacements: live.store.generation(),
            live,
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

    /// Sleeps between compaction batches. Returns false if shutdown has been requested.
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

    /// Runs commits until the checkpoint is closed or abandoned.
    pub(super) async fn run(&self, writer: &mut Writer) {
        let mut backoff = RETRY_INTERVAL;
        loop {
            writer.maintain_image(self);
            let (close, waiters) = self.wait(writer).await;
            // An index image makes the final commit unnecessary.
            let skip_commit =
                close && (self.requests.lock().is_abandoned || waiters.is_empty() && writer.write_shutdown_image(self));
            let succeeded = skip_commit || self.run_commit(writer, waiters);
            if close {
                self.compacted.send_replace(i64::MAX);
                // Wait for an in-flight open, because this process may open the directory again.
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

    /// Waits after a failure and rejects commit requests, except for shutdown. Compactions still
    /// run, because they may free the missing disk space.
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
                    self.requests.lock().commit_soon |= *self.compacted.borrow() < writer.live.store.compact_revision();
                }
                ControlFlow::Continue(notified) => {
                    notified.await;
                }
            }
        }
    }

    /// Takes a request that interrupts the backoff, or returns a future that waits for one.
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

    /// Runs one commit and notifies the waiters. Returns true on success.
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

    /// Verifies the backend and sends the result to `done`.
    fn verify(&self, writer: &mut Writer, done: oneshot::Sender<Result<u64, backend::Error>>) {
        let result = writer.verify(self);
        if result.is_err() {
            self.requests.lock().commit_soon = true;
        }
        if done.send(result).is_err() {
            tracing::debug!("a checkpoint verification request was cancelled");
        }
    }

    /// Releases buffers and trims the backend's cache once every `RELEASE_INTERVALS` calls.
    fn release_memory(&self, writer: &mut Writer) {
        writer.intervals_until_release -= 1;
        if writer.intervals_until_release > 0 {
            return;
        }
        writer.intervals_until_release = RELEASE_INTERVALS;
        if let Some(blob_store) = &writer.blob_store {
            blob_store.update_read_ahead();
        }
        // These buffers still have the capacity of the largest commit.
        writer.batch = WriteBatch::default();
        writer.dropped.shrink_to_fit();
        if let Some(Err(error)) = writer.backend.as_mut().map(|backend| backend.trim_cache(TRIMMED_CACHE_BYTES)) {
            self.fail(writer, &error);
        }
        self.memory_bytes.store(writer.memory_bytes(), Ordering::Relaxed);
    }

    /// Records a backend error. Unless the disk was just full, the next commit reopens the backend.
    pub(super) fn fail(&self, writer: &mut Writer, error: &backend::Error) {
        tracing::error!(%error, "checkpoint commit failed; the WAL is retained until a retry succeeds");
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.last_error.lock() = Some(format!("checkpoint: {error}"));
        let durable = self.revision.load(Ordering::Acquire);
        if matches!(error, backend::Error::NoRoom { .. }) {
            // The backend is intact, but the revisions of the failed commit must be written again.
            writer.written_revision = writer.written_revision.min(durable);
        } else {
            self.key.store(KEY_UNKNOWN, Ordering::Release);
            writer.close(durable);
        }
    }

    /// Returns true if a commit is due after waiting for `intervals` intervals.
    pub(super) fn is_due(&self, writer: &Writer, intervals: u32) -> bool {
        writer.has_work(self) && (intervals >= INTERVALS_MAX || writer.has_urgent_work(self))
    }

    /// Waits until a commit is due. Returns a flag that is true for the final commit, and the
    /// waiters to notify.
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

    /// Takes the next task, or returns a future that waits for one.
    fn poll_task(&self) -> ControlFlow<Task, impl Future<Output = bool> + Send> {
        let mut requests = self.requests.lock();
        match requests.take_task() {
            Some(task) => ControlFlow::Break(task),
            None => ControlFlow::Continue(self.wake.wait(requests, Some(COMMIT_INTERVAL))),
        }
    }
}

/// A unit of work for the checkpoint thread.
enum Task {
    /// Commit and notify the waiters. The flag is true for the final commit.
    Commit(bool, Vec<oneshot::Sender<bool>>),
    /// Verify the backend.
    Verify(oneshot::Sender<Result<u64, backend::Error>>),
}

/// A request that is handled even during a backoff.
enum Interrupt {
    Close,
    Compact,
}

impl Requests {
    /// Takes the next pending task.
    fn take_task(&mut self) -> Option<Task> {
        // Skip verification during shutdown.
        if let Some(done) = self.verify.take().filter(|_| !self.close) {
            return Some(Task::Verify(done));
        }
        if !self.close && !self.commit_soon && self.flush_waiters.is_empty() {
            return None;
        }
        self.commit_soon = false;
        Some(Task::Commit(self.close, std::mem::take(&mut self.flush_waiters)))
    }

    /// Fails all pending flush requests.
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
        let applied = self.live.applied_index.load(Ordering::Acquire);
        let entries = applied.saturating_sub(inner.index.load(Ordering::Acquire));
        // Opening reads the whole backend, which a new leader's no-op entry does not justify.
        let is_open = self.backend.is_some() || self.reopen.is_none() || inner.may_rekey.load(Ordering::Acquire);
        let should_open =
            is_open || entries >= ENTRIES_MIN || self.live.store.revision() != inner.revision.load(Ordering::Acquire);
        self.needs_rekey(inner)
            || entries > 0 && should_open
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < self.live.store.compact_revision()
    }

    fn has_urgent_work(&self, inner: &Inner) -> bool {
        let store = &self.live.store;
        store.revision() - inner.revision.load(Ordering::Acquire) >= URGENT_REVISIONS
            || !self.dropped.is_empty()
            || *inner.compacted.borrow() < store.compact_revision()
    }
}
