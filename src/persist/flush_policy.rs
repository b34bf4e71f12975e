//! Where the records of the state lie that are not on the heap: on the member's [`Shelf`], if it has a disk.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::base::{memory_budget, mmap};
use crate::state::{Keep, Packing, Store, Volume};
use crate::storage::blob_store::Shelf;

/// The newest history stays on the heap, where it is read most: so much of it, …
const HEAP_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 8 << 20 };
/// … or this part of the memory for records.
const HEAP_ONE_IN: usize = 16;
/// What is older is put away in pieces of this size, …
pub(super) const VOLUME_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 20 };
/// … or of this part of that memory, …
const VOLUME_ONE_IN: usize = 8;
/// … but of no less than this.
const VOLUME_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 10 };
/// Less than this stays in memory: a file is worth its while only for much.
const SHELF_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 9 } else { 1 << 20 };

/// The part of the memory that everything else leaves which history may take before writes wait. It may become twice that, and a
/// snapshot keeps all that was there when it began. So does the allocator, for leaves of the index come to lie between its records.
const HISTORY_ONE_IN: u64 = 32;
/// What it may take however little that is: twice what stays on the heap and is put away at a time.
pub const HISTORY_BYTES_MIN: usize = 24 << 20;

/// How much history the heap may have before writes wait: `most`, unless index, connections, answers and all else that the process holds leave
/// less room. `heap_bytes` is what it has, and `spare_bytes` what the process may still take.
pub fn history_bytes(most: usize, heap_bytes: usize, spare_bytes: u64) -> usize {
    let room = spare_bytes.saturating_add(heap_bytes as u64) / HISTORY_ONE_IN;
    usize::try_from(room).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN).min(most)
}

/// How much of the newest history stays on the heap.
pub fn heap_bytes() -> usize {
    (mmap::hot_bytes() / HEAP_ONE_IN).min(HEAP_BYTES_MAX)
}

/// How much is put away at a time.
pub fn volume_bytes() -> usize {
    (mmap::hot_bytes() / VOLUME_ONE_IN).clamp(VOLUME_BYTES_MIN, VOLUME_BYTES_MAX)
}

/// Stores the records of a state that is being loaded in blob files. Those that cannot be written
/// stay on the heap, up to the memory limit. Beyond it the load fails, because the kernel would
/// kill the process at every start without saying why.
pub fn keep_on(shelf: Option<Arc<Shelf>>) -> Keep {
    keep_within(shelf, || {
        let limit = mmap::memory_bytes();
        mmap::Resident::now().is_none_or(|resident| resident.own_bytes < limit - memory_budget::MARGIN.of(limit))
    })
}

fn keep_within(shelf: Option<Arc<Shelf>>, has_memory: fn() -> bool) -> Keep {
    let mut has_warned = false;
    Box::new(move |packing| {
        let is_large = packing.as_bytes().len() >= SHELF_BYTES_MIN.min(volume_bytes());
        match shelf.as_ref().filter(|_| is_large).map(|shelf| shelf.put(packing.as_bytes())) {
            Some(Ok(bytes)) => return Ok(packing.at(bytes)),
            Some(Err(error)) if !has_memory() => {
                let reason = format!(
                    "the records do not fit in memory, and no blob file can be written in member/state/records \
                     ({error}); free disk space, or raise the memory limit (--memory-limit, or the container's)"
                );
                // This kind does not count as corruption of the checkpoint or the snapshot.
                return Err(io::Error::new(io::ErrorKind::OutOfMemory, reason));
            }
            Some(Err(error)) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "a blob file cannot be written; its records stay in memory");
            }
            _ => {}
        }
        Ok(packing.in_memory())
    })
}

/// Puts a volume on the shelf, or gives it back when there is no room for it.
///
/// # Errors
/// The volume, when the disk refused it.
pub fn put(shelf: &Shelf, packing: Packing) -> Result<Volume, Packing> {
    match shelf.put(packing.as_bytes()) {
        Ok(bytes) => Ok(packing.at(bytes)),
        Err(error) => {
            tracing::warn!(%error, "records stay in memory, for their file cannot be written");
            Err(packing)
        }
    }
}

/// Takes history from the heap while the checkpoint writes much that is older: half as much as that, so that writers, who wait for the heap,
/// go on, and the checkpoint gains on them.
pub struct Meanwhile<'a> {
    store: &'a Store,
    shelf: Option<&'a Shelf>,
    /// How often the state had been replaced when the checkpoint began.
    replacements: u64,
    /// Written by the checkpoint since the last volume.
    bytes: usize,
}

impl<'a> Meanwhile<'a> {
    /// For a state whose records go to this shelf; without one they stay where they are.
    pub fn new(store: &'a Store, shelf: Option<&'a Shelf>, replacements: u64) -> Self {
        Self { store, shelf, replacements, bytes: 0 }
    }

    /// Notes bytes that the checkpoint has written. `waiting` has the volumes that were made of the oldest history already.
    pub fn note(&mut self, bytes: usize, waiting: &mut VecDeque<Volume>) {
        self.bytes += bytes;
        while let Some(left) = self.bytes.checked_sub(2 * volume_bytes()) {
            self.bytes = left;
            let Some(volume) = waiting.pop_front().or_else(|| self.next()) else { continue };
            self.store.settle(volume, self.replacements);
        }
    }

    /// The oldest history on the heap, if there is so much that writers may have to wait.
    fn next(&self) -> Option<Volume> {
        let shelf = self.shelf?;
        put(shelf, self.store.pack(i64::MAX, 2 * heap_bytes(), volume_bytes())?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;
    use crate::state::Command;
    use crate::storage::fs::{Faults, SimDisk, is_passing};

    #[test]
    fn a_load_on_a_full_disk_uses_the_heap_and_fails_when_that_is_full_too() {
        let (disk, store) = (SimDisk::new(), Store::new());
        let shelf = Arc::new(Shelf::open(Arc::new(disk.clone()), "/records".into()).unwrap());
        store.apply(&Command::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![0; 5000].into(),
            ..Default::default()
        }));
        let load = |has_memory| {
            let records = store.view().records().into_iter().map(Ok::<_, io::Error>);
            Store::restore_keeping(store.meta(), keep_within(Some(shelf.clone()), has_memory), records)
        };
        assert!(load(|| false).is_ok(), "blob files take no memory");
        disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::default() });
        assert!(load(|| true).unwrap().view().records() == store.view().records());
        let error = io::Error::other(load(|| false).map(drop).unwrap_err());
        assert!(error.to_string().contains("free disk space"), "{error}");
        assert!(is_passing(&error), "nothing is quarantined for it");
    }

    /// Fast writers had 600 MB waiting whatever the index took, and were refused for want of memory long before that was full.
    #[test]
    fn history_has_less_room_as_all_else_takes_more() {
        let megabytes = |spare: u64, heap: usize| history_bytes(200 << 20, heap << 20, spare << 20) >> 20;
        assert_eq!([9000, 1600, 800, 100, 0].map(|spare| megabytes(spare, 0)), [200, 50, 25, 24, 24]);
        assert_eq!(megabytes(1500, 100), 50, "its own bytes do not count against it");
    }
}
