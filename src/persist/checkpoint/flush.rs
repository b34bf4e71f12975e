//! Takes records from the heap and puts them into volumes. Part of a round, and done while the engine is opened.

use super::{Inner, Writer};
use crate::persist::flush_policy::{self, heap_bytes, volume_bytes};
use crate::state::Volume;

impl Writer {
    /// Takes records from the heap that the engine holds durably, and what is left out of volumes that are mostly garbage.
    pub(super) fn put_away(&mut self, inner: &Inner, durable: i64) {
        let store = self.replica.store.clone();
        let is_due = |volume: &mut Volume| {
            store.history_heap_bytes() >= heap_bytes() + volume_bytes() || volume.last() < store.compact_revision()
        };
        while let Some(volume) = self.waiting.pop_front_if(is_due) {
            store.settle(volume, self.replacements);
        }
        loop {
            // Garbage collection frees no disk space while the image retains the old files.
            self.maintain_image(inner);
            let replacements = store.replacements();
            // Without a disk all history stays on the heap, as small as it can be.
            let shelf = self.shelf.as_ref().filter(|_| self.waiting.is_empty());
            let on_heap = shelf.and_then(|_| store.pack(durable, heap_bytes(), volume_bytes()));
            let is_history = on_heap.is_some();
            let Some(packing) = on_heap.or_else(|| store.repack(volume_bytes())) else { break };
            let volume = match &self.shelf {
                Some(shelf) => match flush_policy::put(shelf, packing) {
                    Ok(volume) => volume,
                    // The next round tries again.
                    Err(_) => break,
                },
                None => packing.in_memory(),
            };
            if is_history {
                store.settle(volume, replacements);
            } else {
                store.settle_left(volume, replacements);
            }
        }
        store.drop_empty_volumes();
        if let Some(shelf) = &self.shelf {
            shelf.judge();
        }
    }

    /// Takes records from the heap that are still used, while the history in which they came has been compacted.
    pub(super) fn put_left_away(&mut self, durable: i64) {
        let Some(shelf) = self.shelf.as_ref().filter(|_| self.left_bytes >= volume_bytes() as u64) else { return };
        let store = &self.replica.store;
        let replacements = store.replacements();
        let before = store.compact_revision().min(durable + 1);
        // What would take a file for little waits for more.
        for packing in
            store.pack_left(before, volume_bytes()).filter(|left| left.as_bytes().len() >= volume_bytes() / 4)
        {
            // The next round tries again.
            let Ok(volume) = flush_policy::put(shelf, packing) else { return };
            store.settle_left(volume, replacements);
        }
        self.left_bytes = 0;
    }
}
