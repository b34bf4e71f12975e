//! Putting records away: from where each lies alone on the heap into volumes, and from volumes that are mostly garbage into
//! new ones. Called by the checkpoint, which knows what is durable and where a volume's bytes may lie.

use super::blob_file::{BlobBuilder, BlobFile, BlobItem};
use super::event::ChangeKind;
use super::event::Revision;
use super::evict_behind::EvictBehind;
use super::history::ReadLimits;
use super::key_index::{KeyIndex, VersionRef};
use super::store::Store;

/// Revisions that are read, and versions whose place is changed, under one lock.
const REVISIONS_PER_LOCK: usize = 1024;
const ITEMS_PER_LOCK: usize = 256;

impl Store {
    /// The oldest revisions whose records lie on the heap, to be put away; none newer than `up_to`. `None` while the history
    /// on the heap, which is what is read most, would then take less than `heap_bytes`.
    pub fn prepare_flush(&self, up_to: i64, heap_bytes: usize, blob_file_bytes: usize) -> Option<BlobBuilder> {
        if self.history_heap_bytes() < heap_bytes + blob_file_bytes {
            return None;
        }
        // What is not durable yet may leave too little for a volume of its own.
        Some(self.prepare_flush_after(0, up_to, blob_file_bytes))
            .filter(|builder| builder.as_bytes().len() >= blob_file_bytes / 2)
    }

    /// About what the history takes on the heap.
    pub fn history_heap_bytes(&self) -> usize {
        self.data.read().history.bytes()
    }

    /// Revisions after `after` whose records lie on the heap, up to `up_to` and to about `volume_bytes`.
    pub fn prepare_flush_after(&self, mut after: i64, up_to: i64, blob_file_bytes: usize) -> BlobBuilder {
        let mut builder = BlobBuilder::default();
        // Grown step by step it would be copied, each time to pages that the system has to clear first. The heads of the last items go beyond.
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

    /// Versions from before main revision `before` whose records lie on the heap: what compaction took out of the history before it
    /// was put away.
    pub fn prepare_survivors(&self, before: i64, blob_file_bytes: usize) -> impl Iterator<Item = BlobBuilder> {
        prepare_heap_versions(&self.view().index, &|revision| revision.main < before, blob_file_bytes)
    }

    /// What is left in volumes that are mostly garbage and hold no history, to be put together elsewhere.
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

    /// Whether revisions after `after` were put away, so that [`Store::pack_after`] does not have them.
    pub fn has_flushed_after(&self, after: i64) -> bool {
        self.data.read().history.blob_file_after(after, i64::MAX).is_some()
    }

    /// Reads from a volume, from now on, whatever lies in it: all changes of its revisions. `replacements` is what
    /// [`Store::replacements`] was before it was packed; if the state has been replaced since, nothing is done.
    pub fn install_flushed(&self, blob_file: BlobFile, generation: u64) {
        self.install_blob_file(blob_file, generation, true);
    }

    /// The same of [`Store::pack_left`] and [`Store::repack`], where some changes of its revisions lie, and not their history.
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
            // Before the locks, for pages may have to come from the disk: each head has been read by now, but a key may end on the next one.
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
        // Freeing them keeps nobody waiting: a disk may take a tenth of a second to remove the files that a compaction has emptied.
        drop((batches, empty, pruned_log));
    }

    /// Puts all records away that still lie on the heap, in volumes of about `volume_bytes`; `false` when `keep` gave none.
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

    /// The volumes in which all records lie.
    pub fn blob_files(&self) -> Vec<BlobFile> {
        self.data.read().blob_files.clone()
    }

    /// Bytes of all records that were put away, garbage among them.
    pub fn flushed_bytes(&self) -> u64 {
        self.data.read().blob_files.iter().map(BlobFile::record_bytes).sum()
    }

    /// Forgets volumes in which nothing is left.
    pub fn drop_empty_blob_files(&self) {
        let writer = self.writer.lock();
        let empty = self.data.write().take_empty_blob_files();
        drop((writer, empty));
    }
}

/// The versions of an index that are wanted and whose records lie on the heap, in order, in volumes of about `volume_bytes`.
pub(super) fn prepare_heap_versions(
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

impl super::store::StoreData {
    /// The caller holds the writer's lock: a long command would put an index here that has them still.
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

    /// Says when it is removed whether a command could be applied meanwhile.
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

    /// Puts waited for 100 ms behind a compaction.
    #[test]
    fn empty_blob_file_is_deleted_outside_the_locks() {
        let (store, (removed, was_unlocked)) = (Arc::new(Store::new()), sync_channel(1));
        let put = || store.apply(&Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() })).0.revision;
        let builder = store.prepare_flush_after(0, put(), 1 << 20);
        let file = MockFile { bytes: builder.as_bytes().to_vec(), store: Arc::downgrade(&store), removed };
        store.install_flushed(builder.finish_mapped(Bytes::from_owner(file)), store.generation());
        // The history keeps what the batch at the compacted revision has replaced.
        let (_, revision) = (put(), put());
        store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false }));
        while !store.compact_slice(revision, 100).done {}
        assert!(was_unlocked.try_recv().is_err(), "the file is kept until the next one is installed");

        store.install_flushed(store.prepare_flush_after(0, put(), 1 << 20).finish_in_memory(), store.generation());
        assert_eq!(was_unlocked.try_recv(), Ok(true));
    }
}
