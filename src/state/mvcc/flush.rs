//! Putting records away: from where each lies alone on the heap into volumes, and from volumes that are mostly garbage into
//! new ones. Called by the checkpoint, which knows what is durable and where a volume's bytes may lie.

use super::blob_file::{Item, Packing, Volume};
use super::event::ChangeKind;
use super::event::Revision;
use super::evict_behind::Trail;
use super::history::Limits;
use super::key_index::{KeyIndex, VersionRef};
use super::store::Store;

/// Revisions that are read, and versions whose place is changed, under one lock.
const REVISIONS_AT_ONCE: usize = 1024;
const ITEMS_AT_ONCE: usize = 256;

impl Store {
    /// The oldest revisions whose records lie on the heap, to be put away; none newer than `up_to`. `None` while the history
    /// on the heap, which is what is read most, would then take less than `heap_bytes`.
    pub fn pack(&self, up_to: i64, heap_bytes: usize, volume_bytes: usize) -> Option<Packing> {
        if self.history_heap_bytes() < heap_bytes + volume_bytes {
            return None;
        }
        // What is not durable yet may leave too little for a volume of its own.
        Some(self.pack_after(0, up_to, volume_bytes)).filter(|packing| packing.as_bytes().len() >= volume_bytes / 2)
    }

    /// About what the history takes on the heap.
    pub fn history_heap_bytes(&self) -> usize {
        self.data.read().history.bytes()
    }

    /// Revisions after `after` whose records lie on the heap, up to `up_to` and to about `volume_bytes`.
    pub fn pack_after(&self, mut after: i64, up_to: i64, volume_bytes: usize) -> Packing {
        let mut packing = Packing::default();
        // Grown step by step it would be copied, each time to pages that the system has to clear first. The heads of the last items go beyond.
        let expected_bytes = volume_bytes.min(self.history_heap_bytes());
        packing.reserve(expected_bytes + expected_bytes / 16);
        while let Some(left) = volume_bytes.checked_sub(packing.as_bytes().len() + 1) {
            let limits = Limits { up_to, revisions_max: REVISIONS_AT_ONCE, bytes_max: left };
            let batches = self.data.read().history.slice(after, limits);
            let Some(last) = batches.last() else { break };
            after = last.revision;
            for batch in batches {
                for (change, sub) in batch.changes.iter().zip(0..) {
                    let revision = Revision { main: batch.revision, sub };
                    packing.push(revision, change.kind == ChangeKind::Delete, &change.record);
                }
            }
        }
        packing
    }

    /// Versions from before main revision `before` whose records lie on the heap: what compaction took out of the history before it
    /// was put away.
    pub fn pack_left(&self, before: i64, volume_bytes: usize) -> impl Iterator<Item = Packing> {
        pack_heap(&self.view().index, &|revision| revision.main < before, volume_bytes)
    }

    /// What is left in volumes that are mostly garbage and hold no history, to be put together elsewhere.
    pub fn repack(&self, volume_bytes: usize) -> Option<Packing> {
        let (sparse, view) = {
            let data = self.data.read();
            let mut left = volume_bytes as u64;
            let is_sparse = |volume: &&Volume| {
                let live_bytes = volume.live_bytes();
                volume.last() < data.compact_revision && live_bytes > 0 && live_bytes < volume.record_bytes() / 2
            };
            let taken = data.volumes.iter().filter(is_sparse).take_while(|volume| {
                let is_room = left > 0;
                left = left.saturating_sub(volume.live_bytes());
                is_room
            });
            (taken.cloned().collect::<Vec<_>>(), data.view())
        };
        let mut items: Vec<Item> = Vec::new();
        for volume in &sparse {
            items.extend(volume.items(0).filter(|item| {
                let version = view.index.written(item.record.key(), item.revision);
                version.is_some_and(|version| volume.holds(&version.record()))
            }));
            volume.block().give_back();
        }
        items.sort_unstable_by_key(|item| item.revision);
        let (mut packing, mut trail) = (Packing::default(), Trail::default());
        for item in &items {
            trail.note(item.record.in_block());
            packing.push(item.revision, item.is_tombstone, &item.record);
        }
        (!packing.is_empty()).then_some(packing)
    }

    /// Whether revisions after `after` were put away, so that [`Store::pack_after`] does not have them.
    pub fn has_put_away(&self, after: i64) -> bool {
        self.data.read().history.volume(after, i64::MAX).is_some()
    }

    /// Reads from a volume, from now on, whatever lies in it: all changes of its revisions. `replacements` is what
    /// [`Store::replacements`] was before it was packed; if the state has been replaced since, nothing is done.
    pub fn settle(&self, volume: Volume, replacements: u64) {
        self.settle_as(volume, replacements, true);
    }

    /// The same of [`Store::pack_left`] and [`Store::repack`], where some changes of its revisions lie, and not their history.
    pub fn settle_left(&self, volume: Volume, replacements: u64) {
        self.settle_as(volume, replacements, false);
    }

    fn settle_as(&self, volume: Volume, replacements: u64, is_history: bool) {
        let mut items = volume.items(0);
        loop {
            let some: Vec<Item> = items.by_ref().take(ITEMS_AT_ONCE).collect();
            if some.is_empty() {
                break;
            }
            // Before the locks, for pages may have to come from the disk: each head has been read by now, but a key may end on the next one.
            std::hint::black_box(some.iter().fold(0, |read, item| read ^ item.record.key().last().unwrap_or(&0)));
            let _writer = self.writer.lock();
            let mut data = self.data.write();
            if data.replacements != replacements {
                return;
            }
            for item in some {
                data.index.settle(item.revision, item.record);
            }
        }
        drop(items);
        volume.block().give_back();
        let writer = self.writer.lock();
        let mut data = self.data.write();
        if data.replacements != replacements {
            return;
        }
        let batches = if is_history { data.history.settle(&volume) } else { Vec::new() };
        data.volumes.push(volume);
        let empty = data.take_empty_volumes();
        let forgotten = data.index.shorten_reshapings();
        drop((data, writer));
        // Freeing them keeps nobody waiting: a disk may take a tenth of a second to remove the files that a compaction has emptied.
        drop((batches, empty, forgotten));
    }

    /// Puts all records away that still lie on the heap, in volumes of about `volume_bytes`; `false` when `keep` gave none.
    pub fn put_all_away(&self, volume_bytes: usize, keep: &mut dyn FnMut(Packing) -> Option<Volume>) -> bool {
        let replacements = self.replacements();
        let mut after = 0;
        loop {
            let packing = self.pack_after(after, i64::MAX, volume_bytes);
            if packing.is_empty() {
                break;
            }
            after = packing.last();
            let Some(volume) = keep(packing) else { return false };
            self.settle(volume, replacements);
        }
        for packing in self.pack_left(i64::MAX, volume_bytes) {
            let Some(volume) = keep(packing) else { return false };
            self.settle_left(volume, replacements);
        }
        true
    }

    /// The volumes in which all records lie.
    pub fn volumes(&self) -> Vec<Volume> {
        self.data.read().volumes.clone()
    }

    /// Bytes of all records that were put away, garbage among them.
    pub fn put_away_bytes(&self) -> u64 {
        self.data.read().volumes.iter().map(Volume::record_bytes).sum()
    }

    /// Forgets volumes in which nothing is left.
    pub fn drop_empty_volumes(&self) {
        let writer = self.writer.lock();
        let empty = self.data.write().take_empty_volumes();
        drop((writer, empty));
    }
}

/// The versions of an index that are wanted and whose records lie on the heap, in order, in volumes of about `volume_bytes`.
pub(super) fn pack_heap(
    index: &KeyIndex,
    is_wanted: &dyn Fn(Revision) -> bool,
    volume_bytes: usize,
) -> impl Iterator<Item = Packing> + use<> {
    let mut left: Vec<Item> = Vec::new();
    let mut visit = |version: VersionRef<'_>| {
        let revision = version.revision();
        if let Some(record) = version.alone()
            && is_wanted(revision)
        {
            left.push(Item { revision, is_tombstone: version.is_tombstone(), record: record.clone() });
        }
    };
    index.for_each(|entry| entry.for_each_version(&mut visit));
    left.sort_unstable_by_key(|item| item.revision);
    let mut left = left.into_iter().peekable();
    std::iter::from_fn(move || {
        left.peek()?;
        let mut packing = Packing::default();
        while let Some(item) = left.next_if(|_| packing.as_bytes().len() < volume_bytes) {
            packing.push(item.revision, item.is_tombstone, &item.record);
        }
        Some(packing)
    })
}

impl super::store::Data {
    /// The caller holds the writer's lock: a long command would put an index here that has them still.
    fn take_empty_volumes(&mut self) -> Vec<Volume> {
        let compacted = self.compact_revision;
        let is_empty = |volume: &mut Volume| volume.live_bytes() == 0 && volume.last() < compacted;
        let empty: Vec<Volume> = self.volumes.extract_if(.., is_empty).collect();
        empty.iter().for_each(|volume| self.index.forget_block(volume.block()));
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
    struct File {
        bytes: Vec<u8>,
        store: Weak<Store>,
        removed: SyncSender<bool>,
    }

    impl AsRef<[u8]> for File {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    impl Drop for File {
        fn drop(&mut self) {
            if let Some(store) = self.store.upgrade() {
                self.removed.send(!store.writer.is_locked() && !store.data.is_locked()).unwrap();
            }
        }
    }

    /// Puts waited for 100 ms behind a compaction.
    #[test]
    fn nobody_waits_while_the_file_of_an_empty_volume_is_removed() {
        let (store, (removed, was_free)) = (Arc::new(Store::new()), sync_channel(1));
        let put = || store.apply(&Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() })).0.revision;
        let packing = store.pack_after(0, put(), 1 << 20);
        let file = File { bytes: packing.as_bytes().to_vec(), store: Arc::downgrade(&store), removed };
        store.settle(packing.at(Bytes::from_owner(file)), store.replacements());
        // The history keeps what the batch at the compacted revision has replaced.
        let (_, revision) = (put(), put());
        store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false }));
        while !store.compact_slice(revision, 100).done {}
        assert!(was_free.try_recv().is_err(), "it is there until the next one is settled");

        store.settle(store.pack_after(0, put(), 1 << 20).in_memory(), store.replacements());
        assert_eq!(was_free.try_recv(), Ok(true));
    }
}
