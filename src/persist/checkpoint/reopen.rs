//! Opens the backend from the checkpoint thread while the member is serving: on first use, after a
//! failure, or to verify it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use super::{APPLIED_STATE_KEY, BackendOpener, COMMIT_INTERVAL, Inner, META_KEY, Writer, read_removals};
use crate::base::member_scope;
use crate::base::tunable::Tunable;
use crate::persist::applied_state::AppliedState;
use crate::persist::raft_types::LogId;
use crate::state::Meta;
use crate::storage::backend::{self, Backend};

/// Interval at which the thread flushes records and checks for shutdown while the backend opens.
const OPEN_POLL_INTERVAL: Tunable<Duration> = Tunable::new(COMMIT_INTERVAL, Duration::from_millis(10));

impl Writer {
    /// Returns true if the backend does not use the current data key and may be replaced now.
    pub(super) fn needs_rekey(&self, inner: &Inner) -> bool {
        inner.may_rekey.load(Ordering::Acquire)
            && self.backend.as_ref().is_some_and(|backend| backend.has_outdated_key())
    }

    /// Opens the backend if it is closed. An unusable backend is replaced by an empty one, which
    /// resets the durable position.
    pub(super) fn open(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.needs_rekey(inner) {
            // The last commit flushed the old backend. `reopen` returns an empty one.
            drop(self.backend.take());
        }
        let Some(reopen) = self.reopen.take_if(|_| self.backend.is_none()) else { return Ok(()) };
        let backend = self.open_in_background(inner, reopen)?;
        let applied_state = backend.get(&backend::meta_key(APPLIED_STATE_KEY))?;
        let applied_state = applied_state.and_then(|bytes| AppliedState::decode(&bytes).ok());
        let log_id = applied_state.map(|applied_state| applied_state.log_id);
        let index = log_id.map(|id| id.map_or(0, |id| id.index));
        // The backend may be behind its expected position, because a start from an index image does
        // not check it.
        if index.is_none_or(|index| index < inner.index.load(Ordering::Acquire)) {
            inner.index.store(0, Ordering::Release);
            inner.revision.store(0, Ordering::Release);
            (self.written_revision, self.needs_rebuild) = (0, true);
        }
        let removals = read_removals(&*backend)?;
        if removals < self.removals && !self.needs_rebuild {
            tracing::info!("the checkpoint may hold compacted versions that the index image lacks; rebuilding it");
            self.needs_rebuild = true;
        }
        self.removals = self.removals.max(removals);
        if let Some(log_id) = log_id.flatten() {
            self.resume_if_ahead(inner, &*backend, log_id)?;
        }
        (self.backend, self.ahead_max) = (Some(backend), None);
        Ok(())
    }

    /// Resumes after `log_id` if the backend is ahead of the image from which the member started.
    /// Rewriting those revisions could resurrect a put whose deletion has been compacted. The
    /// backend is rebuilt unless the store has applied its last entry from this WAL.
    fn resume_if_ahead(&mut self, inner: &Inner, backend: &dyn Backend, log_id: LogId) -> Result<(), backend::Error> {
        let index = log_id.index;
        let is_ahead = !self.needs_rebuild && index > inner.index.load(Ordering::Acquire);
        let Some(ahead_max) = self.ahead_max.filter(|_| is_ahead) else { return Ok(()) };
        let applied = self.live.applied_state.lock().log_id.map_or(0, |id| id.index);
        // An image outlives a start, so `ahead_max` may be from a WAL that has diverged since.
        let is_in_wal = self.images.wal.upgrade().is_some_and(|wal| {
            let entries = wal.read(index, index + 1, 1);
            entries.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.term == log_id.leader_id.term))
        });
        let meta = backend.get(&backend::meta_key(META_KEY))?.and_then(|bytes| Meta::decode(&bytes).ok());
        match meta.filter(|_| is_in_wal && index <= ahead_max.min(applied)) {
            Some(meta) => {
                self.written_revision = meta.revision;
                inner.revision.store(meta.revision, Ordering::Release);
                inner.index.store(index, Ordering::Release);
            }
            None => self.needs_rebuild = true,
        }
        Ok(())
    }

    /// Opens the backend on a separate thread, because opening reads all of it. In the meantime
    /// this thread keeps flushing records, which is safe because the WAL still has them, and
    /// returns early on shutdown.
    fn open_in_background(&mut self, inner: &Inner, reopen: BackendOpener) -> Result<Box<dyn Backend>, backend::Error> {
        let may_rekey = inner.may_rekey.load(Ordering::Acquire);
        let (result_tx, result_rx) = sync_channel(1);
        let (opener_tx, opener_rx) = sync_channel::<BackendOpener>(1);
        let open = move || {
            let Ok(mut reopen) = opener_rx.recv() else { return };
            let backend = catch_unwind(AssertUnwindSafe(|| reopen(may_rekey)));
            // The receiver may be gone after shutdown.
            drop(result_tx.send((reopen, backend.unwrap_or(Err(backend::Error::Failed)))));
        };
        if let Err(source) = member_scope::spawn_thread("checkpoint-open", open) {
            self.reopen = Some(reopen);
            return Err(backend::Error::Io { what: "start a thread for", path: "checkpoint".into(), source });
        }
        opener_tx.send(reopen).expect("the opening thread is waiting to receive");
        loop {
            match result_rx.recv_timeout(OPEN_POLL_INTERVAL.get()) {
                Ok((reopen, backend)) => {
                    self.reopen = Some(reopen);
                    return backend;
                }
                Err(_) if inner.requests.lock().close => {
                    self.pending_open = Some(result_rx);
                    return Err(backend::Error::Ending);
                }
                Err(_) => self.flush_history(inner, self.live.store.revision()),
            }
        }
    }

    /// Verifies the backend by closing and reopening it. Returns its size in bytes.
    pub(super) fn verify(&mut self, inner: &Inner) -> Result<u64, backend::Error> {
        if self.needs_rebuild || self.needs_rekey(inner) {
            return Ok(0);
        }
        let Some(backend) = self.backend.as_deref_mut() else { return Ok(0) };
        // Flush explicitly, because a flush on drop cannot report an error.
        backend.flush()?;
        let bytes = backend.size_on_disk()?;
        drop(self.backend.take());
        self.open(inner)?;
        if self.needs_rebuild {
            let reason = "verification failed; rebuilding it".to_owned();
            return Err(backend::Error::Corrupt { path: "checkpoint".into(), reason });
        }
        Ok(bytes)
    }

    /// Closes the backend after a failure. The next commit reopens it and resumes after revision
    /// `durable`. The store still has all later revisions, because compaction drops only durable
    /// ones.
    pub(super) fn close(&mut self, durable: i64) {
        drop(self.backend.take());
        self.written_revision = durable;
        self.needs_rebuild |= durable == 0;
    }
}
