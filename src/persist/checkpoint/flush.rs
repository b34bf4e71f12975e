//! Flushes records from the heap to blob files and collects blob garbage. Runs as part of each
//! checkpoint commit, and while the backend is being opened.

use super::{Inner, Writer};
use crate::persist::flush_policy::{self, blob_file_bytes, retained_heap_bytes};
use crate::state::BlobFile;

impl Writer {
    /// Flushes the history up to revision `durable` to blob files, and rewrites the live records of
    /// blob files that are mostly garbage.
    pub(super) fn flush_history(&mut self, inner: &Inner, durable: i64) {
        let store = self.live.store.clone();
        let is_due = |blob_file: &mut BlobFile| {
            store.history_heap_bytes() >= retained_heap_bytes() + blob_file_bytes()
                || blob_file.last_revision() < store.compact_revision()
        };
        while let Some(blob_file) = self.staged_files.pop_front_if(is_due) {
            store.install_flushed(blob_file, self.replacements);
        }
        loop {
            // Garbage collection frees no disk space while the image retains the old files.
            self.maintain_image(inner);
            let replacements = store.generation();
            // Without a blob store, all history stays on the heap and only garbage collection runs.
            let blob_store = self.blob_store.as_ref().filter(|_| self.staged_files.is_empty());
            let on_heap =
                blob_store.and_then(|_| store.prepare_flush(durable, retained_heap_bytes(), blob_file_bytes()));
            let is_history = on_heap.is_some();
            let Some(builder) = on_heap.or_else(|| store.prepare_gc(blob_file_bytes())) else { break };
            let blob_file = match &self.blob_store {
                Some(blob_store) => match flush_policy::write_blob_file(blob_store, builder) {
                    Ok(blob_file) => blob_file,
                    // The next commit retries.
                    Err(_) => break,
                },
                None => builder.finish_in_memory(),
            };
            if is_history {
                store.install_flushed(blob_file, replacements);
            } else {
                store.install_survivors(blob_file, replacements);
            }
        }
        store.drop_empty_blob_files();
        if let Some(blob_store) = &self.blob_store {
            blob_store.update_read_ahead();
        }
    }

    /// Flushes live records that were left on the heap when their history was compacted.
    pub(super) fn flush_survivors(&mut self, durable: i64) {
        let Some(blob_store) = self.blob_store.as_ref().filter(|_| self.survivor_bytes >= blob_file_bytes() as u64)
        else {
            return;
        };
        let store = &self.live.store;
        let replacements = store.generation();
        let before = store.compact_revision().min(durable + 1);
        // Avoid tiny files: a small remainder waits for more records.
        for builder in store
            .prepare_survivors(before, blob_file_bytes())
            .filter(|survivors| survivors.as_bytes().len() >= blob_file_bytes() / 4)
        {
            // The next commit retries.
            let Ok(blob_file) = flush_policy::write_blob_file(blob_store, builder) else { return };
            store.install_survivors(blob_file, replacements);
        }
        self.survivor_bytes = 0;
    }
}
