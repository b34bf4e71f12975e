//! One checkpoint commit: brings the backend up to a consistent point-in-time state. Called by the
//! scheduler. The parent module explains the order of the steps.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::rebuild::rebuild;
use super::record_group::{self, DirtyGroups};
use super::{
    APPLIED_STATE_KEY, CHUNK_BYTES, Inner, KEY_UNKNOWN, META_KEY, REMOVALS_KEY, Writer, memory_budget_bytes,
    write_buffered,
};
use crate::base::member_scope;
use crate::base::tunable::Tunable;
use crate::persist::applied_state::AppliedState;
use crate::persist::flush_policy::{self, BacklogFlusher, blob_file_bytes};
use crate::state::meta::Meta;
use crate::state::{BlobBuilder, BlobFile, SharedBatch, View};
use crate::storage::backend::{self, Backend, PageKey, WriteBatch};
use crate::storage::blob_store::BlobStore;

/// Maximum number of revisions read from the store at a time. [`CHUNK_BYTES`] limits their size.
const CHUNK_REVISIONS: usize = 4096;
/// Buffered revisions go to the backend at the first record group boundary after this size. The
/// data is copied three times on the way, and a small buffer stays in the CPU cache and needs no
/// new allocations.
const WRITE_BUFFER_BYTES: Tunable<usize> = Tunable::new(128 << 10, 1 << 10);
/// New large records get their own blob file if they fill at least 1/N of one.
const BLOB_FILE_MIN_DIVISOR: usize = 4;

/// The point-in-time state that a commit writes.
pub(super) struct CommitTarget {
    applied_state: AppliedState,
    pub(super) meta: Meta,
    /// A view of all records. Set only for a rebuild.
    pub(super) base: Option<View>,
}

impl Writer {
    /// Opens the backend if necessary and runs one commit. If the backend fails, the store is still
    /// compacted.
    pub(super) fn commit(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.pending_open.is_some() || inner.is_corrupt.load(Ordering::Acquire) {
            return Err(backend::Error::Ending);
        }
        let result = self.open(inner).and_then(|()| self.commit_and_compact(inner));
        if result.is_err() && self.pending_open.is_none() {
            self.compact_store_only(inner);
        }
        result
    }

    fn commit_and_compact(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        let (target, size) = loop {
            let target = self.capture_target();
            if self.reopen.is_none() {
                break (target, 0);
            }
            if target.base.is_some()
                && inner.is_sole_copy.load(Ordering::Acquire)
                && inner.index.load(Ordering::Acquire) > 0
            {
                // A rebuild would clear the only durable copy. Defer it until a snapshot exists,
                // but compact now, because the snapshot may need the space.
                self.compact_store_only(inner);
                return Ok(());
            }
            if let Some(size) = self.write(inner, &target)? {
                break (target, size);
            }
            // A snapshot was installed during the write. Start over with the new state.
        };
        if self.reopen.is_some() {
            inner.size_on_disk.store(size, Ordering::Relaxed);
            inner.key.store(self.backend.as_ref().map_or(KEY_UNKNOWN, |backend| backend.key_id()), Ordering::Release);
        }
        inner.revision.store(target.meta.revision, Ordering::Release);
        inner.index.store(target.applied_state.log_id.map_or(0, |id| id.index), Ordering::Release);
        self.live.writes.catch_up(&self.live.store);
        if *inner.compacted.borrow() < target.meta.compact_revision && !self.should_wait_for_hash(inner) {
            self.compact(inner, target.meta.compact_revision);
        }
        self.flush_history(inner, target.meta.revision);
        self.flush_survivors(target.meta.revision);
        self.remove_dropped(inner)
    }

    /// Captures the current state and determines if the backend needs a rebuild.
    pub(super) fn capture_target(&mut self) -> CommitTarget {
        let applied_state = self.live.applied_state.lock();
        member_scope::fence();
        let store = &self.live.store;
        let replacements = store.generation();
        if replacements != self.replacements {
            self.needs_rebuild = true;
            self.staged_files.clear();
        }
        self.replacements = replacements;
        // A rebuild also writes the history that compaction has retained.
        let base = (self.needs_rebuild && self.reopen.is_some()).then(|| store.view());
        CommitTarget { applied_state: applied_state.clone(), meta: store.meta(), base }
    }

    /// Writes `target` to the backend durably and returns the backend's size on disk. Returns
    /// `None`, and writes no new applied index, if the state is replaced before the target has been
    /// read in full.
    pub(super) fn write(&mut self, inner: &Inner, target: &CommitTarget) -> Result<Option<u64>, backend::Error> {
        self.batch.clear();
        self.groups.clear();
        match target.base {
            Some(_) => self.verify_blob_files(inner)?,
            None => self.write_blob_files(target)?,
        }
        if let Some(view) = &target.base {
            let mut backend = self.backend.take().ok_or(backend::Error::Failed)?;
            let (store, blob_store) = (self.live.store.clone(), self.blob_store.clone());
            let mut flusher = BacklogFlusher::new(&store, blob_store.as_deref(), self.replacements);
            let mut batch = std::mem::take(&mut self.batch);
            let rebuilt = rebuild(&mut *backend, &mut batch, view, &mut |bytes| {
                flusher.advance(bytes, &mut self.staged_files);
                self.maintain_image(inner);
            });
            (self.backend, self.batch) = (Some(backend), batch);
            rebuilt?;
            self.written_revision = target.meta.revision;
            // The view excludes the dropped versions, so the rebuild has removed them.
            self.dropped.clear();
            self.dropped_bytes = 0;
        }
        if !self.write_backlog(inner, target.meta.revision)? {
            return Ok(None);
        }
        let Some(backend) = self.backend.as_deref_mut() else { return Err(backend::Error::Failed) };
        self.groups.drain_into(&mut self.batch);
        self.batch.put(&backend::meta_key(APPLIED_STATE_KEY), &target.applied_state.encode());
        self.batch.put(&backend::meta_key(META_KEY), &target.meta.encode());
        let removals = self.removals + u64::from(target.base.is_some());
        self.batch.put(&backend::meta_key(REMOVALS_KEY), &removals.to_le_bytes());
        backend.write(&self.batch)?;
        backend.set_applied_hint(target.applied_state.log_id.map_or(0, |id| id.index));
        let started = inner.clock.now();
        backend.flush()?;
        self.removals = removals;
        (inner.observe_flush)(inner.clock.now() - started);
        backend.trim_cache(memory_budget_bytes())?;
        self.needs_rebuild = false;
        backend.size_on_disk().map(Some)
    }

    /// Writes the missing revisions through `up_to`. Returns false if the state was replaced in the
    /// meantime.
    fn write_backlog(&mut self, inner: &Inner, up_to: i64) -> Result<bool, backend::Error> {
        let (store, blob_store) = (self.live.store.clone(), self.blob_store.clone());
        let blob_store = blob_store.as_deref();
        let mut flusher = BacklogFlusher::new(&store, blob_store, self.replacements);
        while self.written_revision < up_to {
            self.maintain_image(inner);
            let backend = self.backend.as_deref_mut().ok_or(backend::Error::Failed)?;
            // The backlog may already be in blob files, for example if it was flushed while the
            // backend was opening. It can be gigabytes.
            let is_flushed = store.has_flushed_after(self.written_revision);
            let mut batches = store.backlog(self.written_revision, CHUNK_REVISIONS, CHUNK_BYTES);
            if store.generation() != self.replacements {
                return Ok(false);
            }
            batches.retain(|batch| batch.revision <= up_to);
            let Some(last) = batches.last() else { break };
            let builder = if is_flushed { BlobBuilder::from_batches(&batches) } else { BlobBuilder::default() };
            let file = match blob_store.filter(|_| needs_blob_file(&builder)) {
                Some(blob_store) => write_blob_file(backend, blob_store, &builder)?,
                None => None,
            };
            match file {
                Some((file, _)) => {
                    self.groups.add_file(backend, &mut self.batch, &builder, file, self.written_revision)?
                }
                None => write_batches(backend, &mut self.groups, &mut self.batch, &batches)?,
            }
            self.written_revision = last.revision;
            if self.groups.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_buffered(backend, &mut self.groups, &mut self.batch)?;
            }
            flusher.advance(builder.as_bytes().len(), &mut self.staged_files);
        }
        Ok(true)
    }

    /// Verifies the blob files before a rebuild reads from them. The store shares files with the
    /// backend, so the corruption that caused the rebuild may affect both.
    fn verify_blob_files(&self, inner: &Inner) -> Result<(), backend::Error> {
        let checked = self
            .blob_store
            .iter()
            .flat_map(|blob_store| blob_store.handles())
            .try_for_each(|file| file.verify().map(drop));
        checked.map_err(|error| {
            inner.is_corrupt.store(true, Ordering::Release);
            backend::Error::Corrupt { path: "records".into(), reason: error.to_string() }
        })
    }

    /// Writes new revisions to blob files that the backend references, if they contain enough large
    /// records. The remainder is later stored inline.
    fn write_blob_files(&mut self, target: &CommitTarget) -> Result<(), backend::Error> {
        let (Some(backend), Some(blob_store)) = (self.backend.as_deref_mut(), &self.blob_store) else { return Ok(()) };
        let (store, up_to) = (&self.live.store, target.meta.revision);
        if store.has_flushed_after(self.written_revision) {
            // These revisions have left the heap, so `prepare_flush_after` would skip them.
            return Ok(());
        }
        while needs_blob_file(&store.prepare_flush_after(
            self.written_revision,
            up_to,
            blob_file_bytes() / BLOB_FILE_MIN_DIVISOR,
        )) {
            // History is flushed without gaps, so revisions that the backend already has may need a
            // blob file first.
            let after = self.staged_files.back().map_or(0, BlobFile::last_revision);
            let builder = store.prepare_flush_after(after, up_to, blob_file_bytes());
            if after > self.written_revision || builder.is_empty() {
                return Ok(());
            }
            if builder.last_revision() <= self.written_revision {
                let Ok(blob_file) = flush_policy::write_blob_file(blob_store, builder) else { return Ok(()) };
                self.staged_files.push_back(blob_file);
                continue;
            }
            let Some((file, bytes)) = write_blob_file(backend, blob_store, &builder)? else { return Ok(()) };
            self.groups.add_file(backend, &mut self.batch, &builder, file, self.written_revision)?;
            self.written_revision = builder.last_revision();
            self.staged_files.push_back(builder.finish_mapped(bytes));
            if self.groups.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_buffered(backend, &mut self.groups, &mut self.batch)?;
            }
        }
        Ok(())
    }
}

/// Buffers the records of `revisions` for the backend, writing them out at group boundaries.
fn write_batches(
    backend: &mut dyn Backend,
    groups: &mut DirtyGroups,
    batch: &mut WriteBatch,
    revisions: &[SharedBatch],
) -> Result<(), backend::Error> {
    for changes in revisions {
        changes.records().try_for_each(|record| groups.add(backend, batch, record))?;
        let ends_group = PageKey::containing(changes.revision + 1).first_revision() > changes.revision;
        if ends_group && groups.bytes() + batch.bytes() >= WRITE_BUFFER_BYTES.get() {
            write_buffered(backend, groups, batch)?;
        }
    }
    Ok(())
}

/// Returns true if the records are large and numerous enough for their own blob file.
fn needs_blob_file(builder: &BlobBuilder) -> bool {
    builder.as_bytes().len() >= blob_file_bytes() / BLOB_FILE_MIN_DIVISOR
        && builder.mean_record_bytes() > record_group::RECORD_BYTES_MAX
}

/// Writes records to a blob file owned by the backend. Returns the file number and the mapped
/// bytes, or `None` if no file can be created.
fn write_blob_file(
    backend: &mut dyn Backend,
    blob_store: &BlobStore,
    builder: &BlobBuilder,
) -> Result<Option<(u32, Bytes)>, backend::Error> {
    let Some((file, path)) = backend.allocate_blob_file(builder.as_bytes().len())? else { return Ok(None) };
    let written = blob_store.put_at(&path, builder.as_bytes()).inspect_err(|error| {
        tracing::warn!(
            %error,
            path = %path.display(),
            "cannot write a blob file; storing its records inline in the checkpoint"
        );
    });
    Ok(written.ok().map(|bytes| (file, bytes)))
}
