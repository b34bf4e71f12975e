//! Flushing and blob garbage collection. A flush moves records from the heap into blob files.
//! Garbage collection rewrites the live records of mostly dead blob files into new ones.
//!
//! The `prepare_*` methods build a file's content, and the `install_*` methods point the store at
//! the written file. Called by the checkpoint, which knows which revisions are durable and where to
//! put the files.

use super::Store;
use crate::state::event::{ChangeKind, Revision};
use crate::state::mvcc::blob_file::{BlobBuilder, BlobFile, BlobItem};
use crate::state::mvcc::evict_behind::EvictBehind;
use crate::state::mvcc::history::ReadLimits;
use crate::state::mvcc::key_index::{KeyIndex, VersionRef};

/// Revisions read, and versions relocated, per lock acquisition.
const REVISIONS_PER_LOCK: usize = 1024;
const ITEMS_PER_LOCK: usize = 256;

impl Store {
    /// Collects the oldest unflushed revisions, up to `up_to`. Returns `None` if flushing them
    /// would leave less than `heap_bytes` of history on the heap, because recent history is read
    /// most often.
    pub fn prepare_flush(&self, up_to: i64, heap_bytes: usize, blob_file_bytes: usize) -> Option<BlobBuilder> {
        if self.history_heap_bytes() < heap_bytes + blob_file_bytes {
            return None;
        }
        // Too few revisions may be durable to justify a file of their own.
        Some(self.prepare_flush_after(0, up_to, blob_file_bytes))
            .filter(|builder| builder.as_bytes().len() >= blob_file_bytes / 2)
    }

    /// Returns the approximate heap size of the unflushed history.
    pub fn history_heap_bytes(&self) -> usize {
        self.data.read().history.bytes()
    }

    /// Collects about `blob_file_bytes` of unflushed revisions with `after < revision <= up_to`.
    pub fn prepare_flush_after(&self, mut after: i64, up_to: i64, blob_file_bytes: usize) -> BlobBuilder {
        let mut builder = BlobBuilder::default();
        // Reserve up front, because each reallocation would copy into pages that the kernel must
        // zero first. The extra sixteenth covers the headers of the last items.
        let expected_bytes = blob_file_bytes.min(self.history_heap_bytes());
        builder.reserve(expected_bytes + expected_bytes / 16);
        while let Some(remaining) = blob_file_bytes.checked_sub(builder.as_bytes().len() + 1) {
            let limits = ReadLimits { up_to, revisions_max: REVISIONS_PER_LOCK, bytes_max: remaining };
            let batches = self.data.read().history.slice(after, limits);
            let Some(last) = batches.last() else { break };
            after = last.revision;
            for batch in batches {
                for (change, sub) in batch.changes.iter().zip(0..) {
                    let revision = Revision { main: batch.revision, sub };
                    builder.push(revision, change.kind == ChangeKind::Delete, &change.record);
                }
            }
        }
        builder
    }

    /// Collects the heap records older than main revision `before`. These are *survivors*: versions
    /// that are still needed, but whose history was compacted before it was flushed.
    pub fn prepare_survivors(&self, before: i64, blob_file_bytes: usize) -> impl Iterator<Item = BlobBuilder> {
        prepare_heap_versions(&self.view().index, &|revision| revision.main < before, blob_file_bytes)
    }

    /// Collects the live records of blob files that are mostly garbage and hold no history, to be
    /// rewritten into one new file.
    pub fn prepare_gc(&self, blob_file_bytes: usize) -> Option<BlobBuilder> {
        let (sparse, view) = {
            let data = self.data.read();
            let mut remaining = blob_file_bytes as u64;
            let is_sparse = |blob_file: &&BlobFile| {
                let live_bytes = blob_file.live_bytes();
                blob_file.last_revision() < data.compact_revision
                    && live_bytes > 0
                    && live_bytes < blob_file.record_bytes() / 2
            };
            let selected = data.blob_files.iter().filter(is_sparse).take_while(|blob_file| {
                let has_space = remaining > 0;
                remaining = remaining.saturating_sub(blob_file.live_bytes());
                has_space
            });
            (selected.cloned().collect::<Vec<_>>(), data.view())
        };
        let mut items: Vec<BlobItem> = Vec::new();
        for blob_file in &sparse {
            items.extend(blob_file.items(0).filter(|item| {
                let version = view.index.get_version(item.record.key(), item.revision);
                version.is_some_and(|version| blob_file.contains(&version.record()))
            }));
            blob_file.block().evict();
        }
        items.sort_unstable_by_key(|item| item.revision);
        let (mut builder, mut evictor) = (BlobBuilder::default(), EvictBehind::default());
        for item in &items {
            evictor.record_access(item.record.block_range());
            builder.push(item.revision, item.is_tombstone, &item.record);
        }
        (!builder.is_empty()).then_some(builder)
    }

    /// Returns true if a revision after `after` has been flushed, in which case
    /// [`Store::prepare_flush_after`] no longer includes it.
    pub fn has_flushed_after(&self, after: i64) -> bool {
        self.data.read().history.blob_file_after(after, i64::MAX).is_some()
    }

    /// Points the index and the history at `blob_file`, which must hold all changes of its
    /// revisions. `generation` is the value of [`Store::generation`] from before the file was
    /// prepared. Does nothing if the state has been replaced since.
    pub fn install_flushed(&self, blob_file: BlobFile, generation: u64) {
        self.install_blob_file(blob_file, generation, true);
    }

    /// Like [`Store::install_flushed`], for a file from [`Store::prepare_survivors`] or
    /// [`Store::prepare_gc`]. Such a file holds only some changes of its revisions, so it does not
    /// serve as history.
    pub fn install_survivors(&self, blob_file: BlobFile, generation: u64) {
        self.install_blob_file(blob_file, generation, false);
    }

    fn install_blob_file(&self, blob_file: BlobFile, generation: u64, is_history: bool) {
        let mut items = blob_file.items(0);
        loop {
            let chunk: Vec<BlobItem> = items.by_ref().take(ITEMS_PER_LOCK).collect();
            if chunk.is_empty() {
                break;
            }
            // Page in the keys before taking the locks. Each item's header has been read, but its
            // key may extend into the next page.
            std::hint::black_box(chunk.iter().fold(0, |xor, item| xor ^ item.record.key().last().unwrap_or(&0)));
            let _writer = self.writer.lock();
            let mut data = self.data.write();
            if data.generation != generation {
                return;
            }
            for item in chunk {
                data.index.relocate(item.revision, item.record);
            }
        }
        drop(items);
        blob_file.block().evict();
        let writer = self.writer.lock();
        let mut data = self.data.write();
        if data.generation != generation {
            return;
        }
        let batches = if is_history { data.history.install(&blob_file) } else { Vec::new() };
        data.blob_files.push(blob_file);
        let empty = data.take_empty_blob_files();
        let pruned_log = data.index.trim_key_count_log();
        drop((data, writer));
        // Drop these outside the locks: deleting the files that a compaction has emptied can take
        // 100 ms.
        drop((batches, empty, pruned_log));
    }

    /// Flushes all heap records into files of about `blob_file_bytes`. Returns false if `flush`
    /// fails to produce a file.
    pub fn flush_all(&self, blob_file_bytes: usize, flush: &mut dyn FnMut(BlobBuilder) -> Option<BlobFile>) -> bool {
        let generation = self.generation();
        let mut after = 0;
        loop {
            let builder = self.prepare_flush_after(after, i64::MAX, blob_file_bytes);
            if builder.is_empty() {
                break;
            }
            after = builder.last_revision();
            let Some(blob_file) = flush(builder) else { return false };
            self.install_flushed(blob_file, generation);
        }
        for builder in self.prepare_survivors(i64::MAX, blob_file_bytes) {
            let Some(blob_file) = flush(builder) else { return false };
            self.install_survivors(blob_file, generation);
        }
        true
    }

    /// Returns all blob files.
    pub fn blob_files(&self) -> Vec<BlobFile> {
        self.data.read().blob_files.clone()
    }

    /// Returns the total size of the records in blob files, including garbage.
    pub fn flushed_bytes(&self) -> u64 {
        self.data.read().blob_files.iter().map(BlobFile::record_bytes).sum()
    }

    /// Drops the blob files that hold neither live records nor history.
    pub fn drop_empty_blob_files(&self) {
        let writer = self.writer.lock();
        let empty = self.data.write().take_empty_blob_files();
        drop((writer, empty));
    }
}

/// Collects the selected heap records of `index` in revision order, in builders of about
/// `blob_file_bytes` each.
pub(in crate::state) fn prepare_heap_versions(
    index: &KeyIndex,
    is_selected: &dyn Fn(Revision) -> bool,
    blob_file_bytes: usize,
) -> impl Iterator<Item = BlobBuilder> + use<> {
    let mut items: Vec<BlobItem> = Vec::new();
    let mut visit = |version: VersionRef<'_>| {
        let revision = version.revision();
        if let Some(record) = version.heap_record()
            && is_selected(revision)
        {
            items.push(BlobItem { revision, is_tombstone: version.is_tombstone(), record: record.clone() });
        }
    };
    index.for_each(|entry| entry.for_each_version(&mut visit));
    items.sort_unstable_by_key(|item| item.revision);
    let mut items = items.into_iter().peekable();
    std::iter::from_fn(move || {
        items.peek()?;
        let mut builder = BlobBuilder::default();
        while let Some(item) = items.next_if(|_| builder.as_bytes().len() < blob_file_bytes) {
            builder.push(item.revision, item.is_tombstone, &item.record);
        }
        Some(builder)
    })
}

impl super::StoreData {
    /// Removes and returns the unused blob files. The caller must hold the writer lock; otherwise a
    /// large command could swap in an index that still refers to them.
    fn take_empty_blob_files(&mut self) -> Vec<BlobFile> {
        let compacted = self.compact_revision;
        let is_empty = |blob_file: &mut BlobFile| blob_file.live_bytes() == 0 && blob_file.last_revision() < compacted;
        let empty: Vec<BlobFile> = self.blob_files.extract_if(.., is_empty).collect();
        empty.iter().for_each(|blob_file| self.index.release_block(blob_file.block()));
        empty
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};
    use std::sync::{Arc, Weak};

    use bytes::Bytes;

    use super::*;
    use crate::proto::etcdserverpb as pb;
    use crate::state::Command;

    /// Reports on drop whether the store's locks were free.
    struct MockFile {
        bytes: Vec<u8>,
        store: Weak<Store>,
        removed: SyncSender<bool>,
    }

    impl AsRef<[u8]> for MockFile {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    impl Drop for MockFile {
        fn drop(&mut self) {
            if let Some(store) = self.store.upgrade() {
                self.removed.send(!store.writer.is_locked() && !store.data.is_locked()).unwrap();
            }
        }
    }

    /// Deleting files under the locks would stall puts for 100 ms after a compaction.
    #[test]
    fn empty_blob_file_is_deleted_outside_the_locks() {
        let (store, (removed, was_unlocked)) = (Arc::new(Store::new()), sync_channel(1));
        let put = || store.apply(&Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() })).0.revision;
        let builder = store.prepare_flush_after(0, put(), 1 << 20);
        let file = MockFile { bytes: builder.as_bytes().to_vec(), store: Arc::downgrade(&store), removed };
        store.install_flushed(builder.finish_mapped(Bytes::from_owner(file)), store.generation());
        // Write twice, because the batch at the compacted revision retains its previous record.
        let (_, revision) = (put(), put());
        store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false }));
        while !store.compact_slice(revision, 100).done {}
        assert!(was_unlocked.try_recv().is_err(), "the file is kept until the next one is installed");

        store.install_flushed(store.prepare_flush_after(0, put(), 1 << 20).finish_in_memory(), store.generation());
        assert_eq!(was_unlocked.try_recv(), Ok(true));
    }
}
