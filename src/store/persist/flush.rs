//! Flushing: moves a store's records from the heap to data files. Called by the flusher, and by the
//! tools that replay a log. Only one thread may flush, compact or collect a store.

use std::io;
use std::sync::Arc;

use super::gc::{self, Effort};
use crate::state::{Store, Unflushed};
use crate::storage::data_file::{DataFile, DataFiles, Writer};

/// Keys visited by one step of [`spill`]'s compaction.
const COMPACTION_STEP_KEYS: usize = 10_000;

/// Writes `unflushed` to `dir`, and returns all files of that state. Up to `heap_bytes` of recent
/// history also stay on the heap. Blocks.
///
/// # Errors
/// Fails on an I/O error, which leaves the store unchanged.
pub fn flush(
    store: &Store,
    unflushed: &Unflushed,
    dir: &Arc<DataFiles>,
    heap_bytes: u64,
) -> io::Result<Vec<Arc<DataFile>>> {
    let mut writer = Writer::new(dir);
    for (revision, is_tombstone, record) in unflushed.records() {
        writer.push(revision, is_tombstone, &record)?;
    }
    let files = [unflushed.files(), &writer.finish()?].concat();
    store.install_flushed(unflushed, &files, heap_bytes);
    Ok(files)
}

/// Bounds the memory and the files of a store that has no flusher. Call it after each applied entry.
/// Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn spill(store: &Store, dir: &Arc<DataFiles>) -> io::Result<()> {
    if store.unflushed_bytes() >= dir.file_bytes() { flush_and_collect(store, dir) } else { Ok(()) }
}

/// Finishes the compaction of a store that has no flusher, flushes it and collects garbage. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn flush_and_collect(store: &Store, dir: &Arc<DataFiles>) -> io::Result<()> {
    while !store.compact_slice(store.revision(), COMPACTION_STEP_KEYS).done {}
    flush(store, &store.unflushed(), dir, 0)?;
    store.files().iter().filter(|file| file.needs_weighing()).try_for_each(|file| file.weigh_records())?;
    while let Some(files) = gc::select(&store.files(), dir, Effort::Normal) {
        gc::rewrite(store, files, dir)?;
        dir.remove_unused();
    }
    Ok(())
}
