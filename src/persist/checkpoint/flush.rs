//! Takes records from the heap and puts them into volumes. Part of a round, and done while the engine is opened.

use super::{Inner, Writer};
use crate::persist::flush_policy::{self, blob_file_bytes, retained_heap_bytes};
use crate::state::BlobFile;

impl Writer {
    /// Takes records from the heap that the engine holds durably, and what is left out of volumes that are mostly garbage.
    pub(super) fn flush_history(&mut self, inner: &Inner, durable: i64) {
        let store = self.applier.store.clone();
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
            // Without a disk all history stays on the heap, as small as it can be.
            let blob_store = self.blob_store.as_ref().filter(|_| self.staged_files.is_empty());
            let on_heap =
                blob_store.and_then(|_| store.prepare_flush(durable, retained_heap_bytes(), blob_file_bytes()));
            let is_history = on_heap.is_some();
            let Some(builder) = on_heap.or_else(|| store.prepare_gc(blob_file_bytes())) else { break };
            let blob_file = match &self.blob_store {
                Some(blob_store) => match flush_policy::write_blob_file(blob_store, builder) {
                    Ok(blob_file) => blob_file,
                    // The next round tries again.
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

    /// Takes records from the heap that are still used, while the history in which they came has been compacted.
    pub(super) fn flush_survivors(&mut self, durable: i64) {
        let Some(blob_store) = self.blob_store.as_ref().filter(|_| self.survivor_bytes >= blob_file_bytes() as u64)
        else {
            return;
        };
        let store = &self.applier.store;
        let replacements = store.generation();
        let before = store.compact_revision().min(durable + 1);
        // What would take a file for little waits for more.
        for builder in store
            .prepare_survivors(before, blob_file_bytes())
            .filter(|survivors| survivors.as_bytes().len() >= blob_file_bytes() / 4)
        {
            // The next round tries again.
            let Ok(blob_file) = flush_policy::write_blob_file(blob_store, builder) else { return };
            store.install_survivors(blob_file, replacements);
        }
        self.survivor_bytes = 0;
    }
}
