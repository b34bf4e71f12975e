//! The flusher's main job: writes the history on the heap to data files, and commits manifests.

use std::io;
use std::sync::Arc;

use kelson_base::member_scope;

use super::Context;
use crate::persist::flush::flush;
use crate::persist::manifest::Manifest;
use crate::storage::data_file::DataFile;

/// A manifest is written for at least this multiple of its size in flushed or replaced bytes, so
/// that one with a million leases is rarely rewritten.
const BYTES_PER_MANIFEST_BYTE: u64 = 16;
/// A long garbage collection commits after replacing this many files of the target size.
const REPLACED_FILES_MAX: u64 = 4;
/// The replaced files that wait for a commit may take 1/N of the disk's headroom.
const HEADROOM_DIVISOR: u64 = 8;
/// The recent history that stays on the heap is 1/N of the target size of a file.
const RETAINED_DIVISOR: u64 = 4;

/// The changes since the last manifest.
#[derive(Default)]
pub(super) struct PendingCommit {
    flushed_bytes: u64,
    /// The size of the files that the commit releases.
    pub(crate) replaced_bytes: u64,
    /// True if the commit must not wait for more bytes.
    pub is_due: bool,
}

impl PendingCommit {
    /// Flushes or commits if enough has accumulated.
    pub(crate) fn write_if_due(&mut self, context: &Context, is_collecting: bool) -> io::Result<()> {
        let store = &context.live.store;
        let snapshots = &context.shared.snapshots;
        let file_bytes = context.dir().file_bytes() as u64;
        let bytes_min = snapshots.manifest().map_or(0, |manifest| manifest.bytes() * BYTES_PER_MANIFEST_BYTE);
        let is_outdated = |file: &Arc<DataFile>| file.has_old_key() || file.needs_decompression();
        let replaced_bytes_min = match is_collecting {
            true => bytes_min.max(file_bytes * REPLACED_FILES_MAX),
            // Key rotation waits for the old files to go.
            false if snapshots.manifest().is_some_and(|manifest| manifest.files.iter().any(is_outdated)) => 0,
            false => bytes_min,
        };
        let unflushed_bytes = store.unflushed_bytes() as u64;
        let is_flush_due = unflushed_bytes >= file_bytes;
        if self.is_due
            || snapshots.needs_rewrite()
            || self.replaced_bytes
                > replaced_bytes_min.min(context.disk_space.state_headroom_bytes() / HEADROOM_DIVISOR)
            || is_flush_due && self.flushed_bytes + unflushed_bytes >= bytes_min
        {
            return self.commit(context);
        }
        if is_flush_due {
            let unflushed = store.unflushed();
            flush(store, &unflushed, context.dir(), file_bytes / RETAINED_DIVISOR)?;
            self.flushed_bytes += unflushed_bytes;
        }
        Ok(())
    }

    /// Flushes the current state and commits its manifest.
    pub(crate) fn commit(&mut self, context: &Context) -> io::Result<()> {
        let live = &context.live;
        let snapshots = &context.shared.snapshots;
        let started = live.clock.now();
        let apply_lock = live.applied_state.lock();
        member_scope::fence();
        let applied_state = apply_lock.clone();
        let meta = live.store.meta();
        let unflushed = live.store.unflushed();
        let is_compaction_done = live.store.is_compaction_done();
        debug_assert_eq!(meta.revision, live.store.revision(), "only the applier changes the store");
        drop(apply_lock);
        if applied_state.log_id.is_some() {
            snapshots.find_missing_files(unflushed.files())?;
            // The events on the heap refer to their previous records, which would pin replaced files.
            let heap_bytes =
                if self.replaced_bytes > 0 { 0 } else { context.dir().file_bytes() as u64 / RETAINED_DIVISOR };
            let files = flush(&live.store, &unflushed, context.dir(), heap_bytes)?;
            let flushed = live.clock.now();
            let mut manifest = Manifest::new(applied_state, &meta, files);
            manifest.stored.is_compaction_done = is_compaction_done;
            snapshots.commit(Arc::new(manifest))?;
            live.metrics.disk.backend_commit_seconds.observe(live.since(flushed).as_secs_f64());
            live.metrics.disk.snap_save_seconds.observe(live.since(started).as_secs_f64());
        }
        *self = Self::default();
        Ok(())
    }
}
