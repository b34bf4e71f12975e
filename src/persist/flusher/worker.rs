//! The flusher's loop. Each round does a bounded part of a compaction, at most one rewrite, and a
//! flush or commit if one is due, so that none of them delays the others for long.

use std::io;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{EXITED, Requests, Shared, Waiter};
use crate::base::blocking::{BACKGROUND_NICE, lower_priority, trim_allocator};
use crate::base::member_scope;
use crate::persist::LiveState;
use crate::persist::flush::flush;
use crate::persist::gc::{self, Effort};
use crate::persist::manifest::Manifest;
use crate::storage::data_file::DataFile;
use crate::storage::disk_space::DiskSpace;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before work that has failed is tried again, unless a caller requests it.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The thread returns its freed memory to the OS after this many idle polls.
const IDLE_TRIM_POLLS: u32 = 2;
/// Keys visited per compaction slice. Bounds how long the store is locked.
const COMPACT_SLICE_KEYS: usize = 512;
const COMPACT_SLICES_PER_ROUND: usize = 64;
/// Maximum time that a compaction waits for its hash, whose thread a busy machine can starve.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);
/// A manifest is written for at least this multiple of its size in flushed or replaced bytes, so
/// that one with a million leases is rarely rewritten.
const BYTES_PER_MANIFEST_BYTE: u64 = 16;
/// A long garbage collection commits after replacing this many files of the target size.
const REPLACED_FILES_MAX: u64 = 4;
/// On a nearly full disk, the copies of files that readers still use may take this many times the
/// target size of a file. That is at most half of the default reserve.
const PINNED_FILES_MAX: u64 = 2;
/// The recent history that stays on the heap is 1/N of the target size of a file.
const RETAINED_DIVISOR: u64 = 4;

pub(super) struct Worker {
    shared: Arc<Shared>,
    live: Arc<LiveState>,
    disk_space: Arc<DiskSpace>,
    /// The history flushed, and the size of the files replaced, since the last commit.
    flushed_bytes: u64,
    replaced_bytes: u64,
    /// The replaced files that may still be on the disk, each with the size of its copy.
    pinned: Vec<(Weak<DataFile>, u64)>,
    /// True if the next commit must not wait for more bytes.
    is_commit_due: bool,
    defragmentations: Vec<Waiter>,
    /// The first file number after the start of the defragmentation. Newer files are exempt, or
    /// regular compactions would keep it from ever ending.
    defragment_before: Option<u64>,
    /// The times before which a failed rewrite, and a failed flush or commit, are not retried.
    collect_at: Duration,
    write_at: Duration,
    /// The start of the running compaction, including the wait for its hash.
    compacting_since: Option<Duration>,
    /// The end of the running compaction's pause, and the versions dropped since the last one.
    compact_at: Duration,
    dropped_since_pause: usize,
    /// A compaction that the previous process may have left unfinished.
    unfinished_compaction: Option<i64>,
    /// The store's generation when the last compaction finished.
    compacted_generation: u64,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, live: Arc<LiveState>, disk_space: Arc<DiskSpace>) -> Self {
        Self {
            unfinished_compaction: Some(live.store.compact_revision()),
            compacted_generation: live.store.generation(),
            shared,
            live,
            disk_space,
            flushed_bytes: 0,
            replaced_bytes: 0,
            pinned: Vec::new(),
            is_commit_due: false,
            defragmentations: Vec::new(),
            defragment_before: None,
            collect_at: Duration::ZERO,
            write_at: Duration::ZERO,
            compacting_since: None,
            compact_at: Duration::ZERO,
            dropped_since_pause: 0,
        }
    }

    pub async fn run(mut self) {
        lower_priority(BACKGROUND_NICE);
        let (shared, mut idle_polls) = (self.shared.clone(), 0);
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
                    self.report(&result, commits);
                }
                shared.compacted.send_replace(EXITED);
                return;
            }
            if !defragmentations.is_empty() {
                self.defragmentations.retain(|waiter| !waiter.is_closed());
                self.defragmentations.extend(defragmentations);
                self.defragment_before = None;
            }
            let timeout = if is_healthy { self.round(commits) } else { POLL_INTERVAL };
            shared.snapshots.dir().remove_unused();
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

    /// Runs one round, and returns the time until the next.
    fn round(&mut self, mut waiters: Vec<Waiter>) -> Duration {
        self.live.writes.catch_up(&self.live.store);
        let (compaction_delay, now) = (self.compact(), self.live.clock.now());
        let mut is_collecting = false;
        if now >= self.collect_at.max(self.write_at) && compaction_delay != Some(Duration::ZERO) {
            let result = self.collect();
            is_collecting = matches!(result, Ok(true));
            if result.is_err() {
                // Deleting the files replaced so far may free the missing space.
                (self.collect_at, self.is_commit_due) = (now + RETRY_INTERVAL, self.replaced_bytes > 0);
                let waiters = take(&mut self.defragmentations);
                self.report(&result.map(drop), waiters);
            } else if !is_collecting && compaction_delay.is_none() {
                waiters.append(&mut self.defragmentations);
            }
        }
        if now >= self.write_at || !waiters.is_empty() {
            self.is_commit_due |= !waiters.is_empty();
            let result = self.write_if_due(is_collecting);
            self.write_at = if result.is_ok() { now } else { now + RETRY_INTERVAL };
            self.shared.snapshots.dir().remove_unused();
            if result.is_ok() && now >= self.collect_at && self.shared.last_error.lock().take().is_some() {
                tracing::info!("writing snapshots has resumed");
            }
            self.report(&result, waiters);
        }
        if is_collecting { Duration::ZERO } else { compaction_delay.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL) }
    }

    fn report(&self, result: &io::Result<()>, waiters: Vec<Waiter>) {
        if let Some(error) = result.as_ref().err().filter(|error| error.kind() != io::ErrorKind::Interrupted) {
            tracing::warn!(%error, "cannot write a snapshot; the WAL is retained until a retry succeeds");
            self.live.metrics.disk.snapshot_failures.inc();
            *self.shared.last_error.lock() = Some(format!("snapshot: {error}"));
        }
        for waiter in waiters {
            // The caller may have stopped waiting.
            drop(
                waiter.send(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()))),
            );
        }
    }

    /// Drops some compacted versions. Returns the delay before the next call if there are more.
    fn compact(&mut self) -> Option<Duration> {
        let (live, pauses) = (&self.live, self.shared.pauses);
        // An installed snapshot may come from the middle of a compaction.
        let (generation, revision, now) = (live.store.generation(), live.store.compact_revision(), live.clock.now());
        if *self.shared.compacted.borrow() >= revision && (generation == self.compacted_generation || revision == 0) {
            return None;
        }
        let started = *self.compacting_since.get_or_insert(now);
        // Under an alarm the compaction does not wait, because only dropping versions frees quota.
        if live.compactions.is_hashing() && live.since(started) < HASH_TIMEOUT && live.store.alarms().is_empty() {
            return Some(POLL_INTERVAL);
        }
        if now < self.compact_at {
            return Some(self.compact_at - now);
        }
        let keys_max = pauses.map_or(COMPACT_SLICE_KEYS, |pauses| pauses.revisions.clamp(1, COMPACT_SLICE_KEYS));
        for _ in 0..COMPACT_SLICES_PER_ROUND {
            let slice_start = live.clock.now();
            let slice = live.store.compact_slice(revision, keys_max);
            live.record_compaction_step(slice_start, slice.dropped);
            if slice.dropped > 0 && self.unfinished_compaction.take() == Some(revision) {
                live.compactions.resume(revision);
            }
            self.shared.compacted.send_if_modified(|reached| {
                let previous = std::mem::replace(reached, slice.completed_revision.max(*reached));
                previous != *reached
            });
            if slice.done {
                live.record_compaction(started);
                (self.compacting_since, self.unfinished_compaction, self.compacted_generation) =
                    (None, None, generation);
                return None;
            }
            self.dropped_since_pause += slice.dropped;
            if let Some(pauses) = pauses.filter(|pauses| self.dropped_since_pause >= pauses.revisions) {
                (self.dropped_since_pause, self.compact_at) = (0, live.clock.now() + pauses.time);
                return Some(pauses.time);
            }
        }
        Some(Duration::ZERO)
    }

    /// Repairs, collects or decompresses some files. Returns false if none needs it.
    fn collect(&mut self) -> io::Result<bool> {
        let effort = if self.disk_space.is_low() { Effort::Full } else { Effort::Normal };
        let (files, dir) = (self.live.store.files(), &self.shared.snapshots.dir().clone());
        let mut selected = gc::select(&files, dir, effort);
        // Files without live records go first, because a repair may need their space.
        if selected.is_none_or(|selected| live_bytes(selected) > 0) && self.repair()? {
            return Ok(true);
        }
        if selected.is_none() && !self.defragmentations.is_empty() && self.compacting_since.is_none() {
            let before = *self.defragment_before.get_or_insert_with(|| dir.next_number());
            let mut older = files.split(|file| file.meta().number >= before);
            selected = older.find_map(|files| gc::select(files, dir, Effort::Full));
        }
        self.pinned.retain(|(file, _)| file.strong_count() > 0);
        if let Some(selected) = selected {
            self.check_pinned(live_bytes(selected))?;
            gc::rewrite(&self.live.store, selected, dir)?;
            self.record_replaced(selected);
        } else if let Some(file) = files.iter().find(|file| file.needs_decompression())
            && self.disk_space.can_spare(file.bytes() + file.require(|| file.live_record_bytes())?)
        {
            gc::decompress(&self.live.store, file, dir)?;
            self.record_replaced(std::slice::from_ref(file));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Fails if a copy of `bytes` would only use up the disk reserve, because readers keep the
    /// replaced files from being deleted.
    fn check_pinned(&self, bytes: u64) -> io::Result<()> {
        let pinned_bytes: u64 = self.pinned.iter().map(|(_, bytes)| bytes).sum();
        let bytes_max = PINNED_FILES_MAX * self.shared.snapshots.dir().file_bytes() as u64;
        if self.disk_space.is_low() && pinned_bytes > 0 && bytes > 0 && pinned_bytes + bytes > bytes_max {
            let reason = "the disk is nearly full, and unread responses or a snapshot still use old data files";
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        Ok(())
    }

    fn record_replaced(&mut self, files: &[Arc<DataFile>]) {
        self.replaced_bytes += files.iter().map(|file| file.bytes()).sum::<u64>();
        self.pinned.extend(files.iter().map(|file| (Arc::downgrade(file), file.bytes() - file.garbage_bytes())));
    }

    /// Rewrites a damaged file from its open descriptor. Returns false if there is none.
    fn repair(&mut self) -> io::Result<bool> {
        let Some(file) = self.live.store.files().into_iter().find(|file| file.is_damaged()) else { return Ok(false) };
        gc::rewrite(&self.live.store, std::slice::from_ref(&file), self.shared.snapshots.dir())?;
        tracing::warn!(path = %file.path().display(), "rewrote a damaged data file; no record was lost");
        (self.replaced_bytes, self.is_commit_due) = (self.replaced_bytes + file.bytes(), true);
        Ok(true)
    }

    fn write_if_due(&mut self, is_collecting: bool) -> io::Result<()> {
        let (store, snapshots) = (&self.live.store, &self.shared.snapshots);
        let (file_bytes, unflushed_bytes) = (snapshots.dir().file_bytes() as u64, store.unflushed_bytes() as u64);
        let manifest = snapshots.manifest();
        let bytes_min = manifest.as_ref().map_or(0, |manifest| manifest.bytes() * BYTES_PER_MANIFEST_BYTE);
        let is_outdated = |file: &Arc<DataFile>| file.has_old_key() || file.needs_decompression();
        let replaced_bytes_min = match is_collecting {
            _ if self.disk_space.is_low() => 0,
            true => bytes_min.max(file_bytes * REPLACED_FILES_MAX),
            // Key rotation waits for the old files to go.
            false if manifest.is_some_and(|manifest| manifest.files.iter().any(is_outdated)) => 0,
            false => bytes_min,
        };
        let is_flush_due = unflushed_bytes >= file_bytes;
        if self.is_commit_due
            || snapshots.needs_rewrite()
            || self.replaced_bytes > replaced_bytes_min
            || is_flush_due && self.flushed_bytes + unflushed_bytes >= bytes_min
        {
            return self.commit();
        }
        if is_flush_due {
            let unflushed = store.unflushed();
            self.live.writes.catch_up(store);
            flush(store, &unflushed, snapshots.dir(), file_bytes / RETAINED_DIVISOR)?;
            self.flushed_bytes += unflushed_bytes;
        }
        Ok(())
    }

    /// Flushes the current state and commits its manifest.
    fn commit(&mut self) -> io::Result<()> {
        let (live, snapshots, started) = (&self.live, &self.shared.snapshots, self.live.clock.now());
        let (applied_state, meta, unflushed) = {
            let applied_state = live.applied_state.lock();
            member_scope::fence();
            (applied_state.clone(), live.store.meta(), live.store.unflushed())
        };
        if applied_state.log_id.is_some() {
            // A failure below is retried, even if the flush has succeeded.
            self.is_commit_due = true;
            live.writes.catch_up(&live.store);
            snapshots.find_missing_files(unflushed.files())?;
            // The events on the heap refer to their previous records, which would pin replaced files.
            let heap_bytes =
                if self.replaced_bytes > 0 { 0 } else { snapshots.dir().file_bytes() as u64 / RETAINED_DIVISOR };
            let files = flush(&live.store, &unflushed, snapshots.dir(), heap_bytes)?;
            let flushed = live.clock.now();
            snapshots.commit(Arc::new(Manifest::new(applied_state, &meta, files)))?;
            live.metrics.disk.backend_commit_seconds.observe(live.since(flushed).as_secs_f64());
            live.metrics.disk.snap_save_seconds.observe(live.since(started).as_secs_f64());
        }
        (self.flushed_bytes, self.replaced_bytes, self.is_commit_due) = (0, 0, false);
        Ok(())
    }

    /// Repairs come first, because an open descriptor may be all that is left of a file.
    fn save_at_exit(&mut self) -> io::Result<()> {
        if self.shared.snapshots.is_in_memory() {
            return Ok(());
        }
        self.shared.snapshots.find_missing_files(&self.live.store.files())?;
        while self.repair()? {}
        self.commit()?;
        self.shared.snapshots.dir().remove_unused();
        Ok(())
    }
}

fn live_bytes(files: &[Arc<DataFile>]) -> u64 {
    files.iter().map(|file| file.bytes() - file.garbage_bytes()).sum()
}
