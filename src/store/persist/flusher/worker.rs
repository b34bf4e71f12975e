//! The flusher's loop. Each round does a bounded part of a compaction, at most one rewrite, and a
//! flush or commit if one is due, so that none of them delays the others for long.

use std::io;
use std::mem::take;
use std::time::Duration;

use kelson_base::blocking::trim_allocator;
use kelson_base::member_scope;

use super::collection::{Collection, drop_dead_files};
use super::commit::PendingCommit;
use super::compaction::Compaction;
use super::repair::Repair;
use super::{Context, EXITED, POLL_INTERVAL, Requests, Waiter, directory_check};
use crate::persist::write_failures::Operation;

/// The delay before work that has failed is tried again, unless a caller requests it.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The thread returns its freed memory to the OS after this many idle polls.
const IDLE_TRIM_POLLS: u32 = 2;

pub(super) struct Worker {
    context: Context,
    compaction: Compaction,
    collection: Collection,
    repair: Repair,
    pending: PendingCommit,
    defragmentations: Vec<Waiter>,
    /// The time before which a failed rewrite is not retried.
    rewrite_at: Duration,
    /// The time before which a failed flush or commit is not retried.
    write_at: Duration,
    /// The time of the next check of the directories.
    check_at: Duration,
}

impl Worker {
    pub(crate) fn new(context: Context) -> Self {
        Self {
            compaction: Compaction::new(&context.live.store),
            context,
            collection: Collection::default(),
            repair: Repair::default(),
            pending: PendingCommit::default(),
            defragmentations: Vec::new(),
            rewrite_at: Duration::ZERO,
            check_at: Duration::ZERO,
            write_at: Duration::ZERO,
        }
    }

    pub(crate) async fn run(mut self) {
        let shared = self.context.shared.clone();
        let mut idle_polls = 0;
        shared.pending_io.attach_thread();
        loop {
            let Requests { close, commits, defragmentations, .. } = {
                let mut requests = shared.requests.lock();
                let close = requests.close;
                std::mem::replace(&mut *requests, Requests { close, ..Requests::default() })
            };
            // A failure may have interrupted a command, and a corrupt state is not worth saving.
            let is_healthy = member_scope::failure().is_none() && shared.snapshots.corruption().is_none();
            if let Some(saves) = close {
                if saves && is_healthy {
                    let result = self.save_at_exit();
                    self.report(Operation::Flush, &result);
                    respond(commits, &result);
                    if let Err(error) = self.save_index() {
                        tracing::warn!(%error, "cannot write the index; the next start reads the data files instead");
                    }
                }
                return;
            }
            if !defragmentations.is_empty() {
                self.defragmentations.retain(|waiter| !waiter.is_closed());
                self.defragmentations.extend(defragmentations);
                self.collection.restart_defragmentation();
                self.context.live.metrics.disk.defrag_inflight.set(1);
            }
            let timeout = if is_healthy { self.round(commits) } else { POLL_INTERVAL };
            self.context.live.metrics.disk.corruptions.inc_by(shared.snapshots.dir().take_damage_count());
            shared.snapshots.dir().remove_unused();
            self.context.live.metrics.disk.defrag_inflight.set((!self.defragmentations.is_empty()).into());
            let notified = {
                let requests = shared.requests.lock();
                (!requests.has_work && !timeout.is_zero()).then(|| shared.wake.wait(requests, Some(timeout)))
            };
            let is_idle = if let Some(notified) = notified { !notified.await } else { false };
            idle_polls = if is_idle { u32::saturating_add(idle_polls, 1) } else { 0 };
            if idle_polls == IDLE_TRIM_POLLS {
                trim_allocator();
            }
        }
    }

    fn save_index(&self) -> io::Result<()> {
        let Context { shared, disk_space, .. } = &self.context;
        let Some((index, manifest)) = shared.index.as_ref().zip(shared.snapshots.manifest()) else { return Ok(()) };
        let _guard = shared.snapshots.dir().enter()?;
        index.save(&manifest, disk_space)
    }

    /// Runs one round, and returns the time until the next.
    fn round(&mut self, mut waiters: Vec<Waiter>) -> Duration {
        let live = self.context.live.clone();
        let compaction_delay = self.compaction.step(&self.context);
        let now = live.clock.now();
        if now >= self.check_at {
            self.check_at = now + POLL_INTERVAL / 2;
            let error = directory_check::run(&self.context).err();
            self.context.shared.failures.record(Operation::DirectoryCheck, error.as_ref(), now);
        }
        let mut has_more = false;
        if now >= self.rewrite_at.max(self.write_at) && compaction_delay != Some(Duration::ZERO) {
            match self.rewrite(compaction_delay.is_none() && !self.defragmentations.is_empty()) {
                Ok(true) => has_more = true,
                Ok(false) if compaction_delay.is_none() => waiters.append(&mut self.defragmentations),
                Ok(false) => {}
                Err(error) => {
                    self.rewrite_at = now + RETRY_INTERVAL;
                    // Deleting the files replaced so far may free the missing space.
                    self.pending.is_due |= self.pending.replaced_bytes > 0;
                    respond(take(&mut self.defragmentations), &Err(error));
                }
            }
        }
        if now >= self.write_at || !waiters.is_empty() {
            self.pending.is_due |= !waiters.is_empty();
            let result = self.pending.write_if_due(&self.context, has_more);
            self.write_at = now;
            if result.is_err() {
                // From its end, or a long attempt would starve the compaction that makes it fit.
                self.write_at = live.clock.now() + RETRY_INTERVAL;
                self.pending.is_due = true;
                waiters.append(&mut self.defragmentations);
            }
            self.context.dir().remove_unused();
            self.report(Operation::Flush, &result);
            respond(waiters, &result);
        }
        if has_more { Duration::ZERO } else { compaction_delay.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL) }
    }

    /// Drops, repairs or collects some files. Returns false if none needs it.
    fn rewrite(&mut self, defragments: bool) -> io::Result<bool> {
        let dead_bytes = drop_dead_files(&self.context)?;
        self.pending.replaced_bytes += dead_bytes;
        // Only a commit frees space, so no copy may take the space that it needs.
        let has_history = self.context.live.store.unflushed_bytes() > self.context.dir().file_bytes() / 2;
        self.pending.is_due |= self.context.disk_space.is_low() && (dead_bytes > 0 || has_history);
        if self.pending.is_due {
            return Ok(true);
        }
        if self.repair()? {
            return Ok(true);
        }
        let result = self.collection.step(&self.context, defragments);
        self.report(Operation::Collection, &result);
        let Some(replaced_bytes) = result? else { return Ok(false) };
        self.pending.replaced_bytes += replaced_bytes;
        Ok(true)
    }

    /// Repairs one file. Returns false if none needs it.
    fn repair(&mut self) -> io::Result<bool> {
        let result = self.repair.step(&self.context);
        self.report(Operation::Repair, &result);
        let Some(replaced_bytes) = result? else { return Ok(false) };
        self.pending.replaced_bytes += replaced_bytes;
        self.pending.is_due = true;
        Ok(true)
    }

    fn report<T>(&self, operation: Operation, result: &io::Result<T>) {
        let Context { shared, live, .. } = &self.context;
        if result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::Interrupted) {
            live.metrics.disk.snapshot_failures.inc();
        }
        shared.failures.record(operation, result.as_ref().err(), live.clock.now());
    }

    /// Repairs come first, because an open descriptor may be all that is left of a file.
    fn save_at_exit(&mut self) -> io::Result<()> {
        if self.context.shared.snapshots.is_in_memory() {
            return Ok(());
        }
        self.context.shared.snapshots.find_missing_files(&self.context.live.store.files())?;
        while self.repair()? {}
        self.pending.commit(&self.context)?;
        self.context.dir().remove_unused();
        Ok(())
    }
}

impl Drop for Worker {
    /// Releases all present and future callers, even if the thread has panicked.
    fn drop(&mut self) {
        let shared = &self.context.shared;
        *shared.requests.lock() = Requests { close: Some(false), ..Requests::default() };
        shared.compacted.send_replace(EXITED);
    }
}

fn respond(waiters: Vec<Waiter>, result: &io::Result<()>) {
    for waiter in waiters {
        // The caller may have stopped waiting.
        drop(waiter.send(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()))));
    }
}
