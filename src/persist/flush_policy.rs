//! Where the records of the state lie that are not on the heap: on the member's [`Shelf`], if it has a disk.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::base::{memory_budget, mmap};
use crate::state::{BlobBuilder, BlobFile, FlushFn, Store};
use crate::storage::blob_store::BlobStore;

/// The newest history stays on the heap, where it is read most: so much of it, …
const HEAP_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 8 << 20 };
/// … or this part of the memory for records.
const HEAP_DIVISOR: usize = 16;
/// What is older is put away in pieces of this size, …
pub(super) const BLOB_FILE_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 20 };
/// … or of this part of that memory, …
const BLOB_FILE_DIVISOR: usize = 8;
/// … but of no less than this.
const BLOB_FILE_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 10 };
/// Less than this stays in memory: a file is worth its while only for much.
const LOAD_FLUSH_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 9 } else { 1 << 20 };

/// The part of the memory that everything else leaves which history may take before writes wait. It may become twice that, and a
/// snapshot keeps all that was there when it began. So does the allocator, for leaves of the index come to lie between its records.
const HISTORY_DIVISOR: u64 = 32;
/// What it may take however little that is: twice what stays on the heap and is put away at a time.
pub const HISTORY_BYTES_MIN: usize = 24 << 20;

/// How much history the heap may have before writes wait: `most`, unless index, connections, answers and all else that the process holds leave
/// less room. `heap_bytes` is what it has, and `spare_bytes` what the process may still take.
pub fn write_stall_bytes(max_bytes: usize, heap_bytes: usize, spare_bytes: u64) -> usize {
    let budget = spare_bytes.saturating_add(heap_bytes as u64) / HISTORY_DIVISOR;
    usize::try_from(budget).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN).min(max_bytes)
}

/// How much of the newest history stays on the heap.
pub fn retained_heap_bytes() -> usize {
    (mmap::hot_bytes() / HEAP_DIVISOR).min(HEAP_BYTES_MAX)
}

/// How much is put away at a time.
pub fn blob_file_bytes() -> usize {
    (mmap::hot_bytes() / BLOB_FILE_DIVISOR).clamp(BLOB_FILE_BYTES_MIN, BLOB_FILE_BYTES_MAX)
}

/// Stores the records of a state that is being loaded in blob files. Those that cannot be written
/// stay on the heap, up to the memory limit. Beyond it the load fails, because the kernel would
/// kill the process at every start without saying why.
pub fn blob_sink(blob_store: Option<Arc<BlobStore>>) -> FlushFn {
    bounded_blob_sink(blob_store, || {
        let limit = mmap::memory_limit_bytes();
        mmap::ResidentSet::current()
            .is_none_or(|resident| resident.anon_bytes < limit - memory_budget::MMAP_HEADROOM.for_limit(limit))
    })
}

fn bounded_blob_sink(blob_store: Option<Arc<BlobStore>>, has_memory: fn() -> bool) -> FlushFn {
    let mut has_warned = false;
    Box::new(move |builder| {
        let is_large = builder.as_bytes().len() >= LOAD_FLUSH_BYTES_MIN.min(blob_file_bytes());
        match blob_store.as_ref().filter(|_| is_large).map(|blob_store| blob_store.put(builder.as_bytes())) {
            Some(Ok(bytes)) => return Ok(builder.finish_mapped(bytes)),
            Some(Err(error)) if !has_memory() => {
                let reason = format!(
                    "the records do not fit in memory, and no blob file can be written in member/state/records \
                     ({error}); free disk space, or raise the memory limit (--memory-limit, or the container's)"
                );
                // This kind does not count as corruption of the checkpoint or the snapshot.
                return Err(io::Error::new(io::ErrorKind::OutOfMemory, reason));
            }
            Some(Err(error)) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "cannot write a blob file; its records stay in memory");
            }
            _ => {}
        }
        Ok(builder.finish_in_memory())
    })
}

/// Puts a volume on the shelf, or gives it back when there is no room for it.
///
/// # Errors
/// The volume, when the disk refused it.
pub fn write_blob_file(blob_store: &BlobStore, builder: BlobBuilder) -> Result<BlobFile, BlobBuilder> {
    match blob_store.put(builder.as_bytes()) {
        Ok(bytes) => Ok(builder.finish_mapped(bytes)),
        Err(error) => {
            tracing::warn!(%error, "cannot write a blob file; its records stay in memory");
            Err(builder)
        }
    }
}

/// Takes history from the heap while the checkpoint writes much that is older: half as much as that, so that writers, who wait for the heap,
/// go on, and the checkpoint gains on them.
pub struct BacklogFlusher<'a> {
    store: &'a Store,
    blob_store: Option<&'a BlobStore>,
    /// How often the state had been replaced when the checkpoint began.
    replacements: u64,
    /// Written by the checkpoint since the last volume.
    bytes: usize,
}

impl<'a> BacklogFlusher<'a> {
    /// For a state whose records go to this shelf; without one they stay where they are.
    pub fn new(store: &'a Store, blob_store: Option<&'a BlobStore>, replacements: u64) -> Self {
        Self { store, blob_store, replacements, bytes: 0 }
    }

    /// Notes bytes that the checkpoint has written. `waiting` has the volumes that were made of the oldest history already.
    pub fn advance(&mut self, bytes: usize, staged_files: &mut VecDeque<BlobFile>) {
        self.bytes += bytes;
        while let Some(remainder) = self.bytes.checked_sub(2 * blob_file_bytes()) {
            self.bytes = remainder;
            let Some(blob_file) = staged_files.pop_front().or_else(|| self.write_next_file()) else { continue };
            self.store.install_flushed(blob_file, self.replacements);
        }
    }

    /// The oldest history on the heap, if there is so much that writers may have to wait.
    fn write_next_file(&self) -> Option<BlobFile> {
        let blob_store = self.blob_store?;
        write_blob_file(blob_store, self.store.prepare_flush(i64::MAX, 2 * retained_heap_bytes(), blob_file_bytes())?)
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;
    use crate::state::Command;
    use crate::storage::fs::{Faults, SimDisk, is_transient};

    #[test]
    fn load_on_a_full_disk_falls_back_to_the_heap_until_memory_runs_out() {
        let (disk, store) = (SimDisk::new(), Store::new());
        let blob_store = Arc::new(BlobStore::open(Arc::new(disk.clone()), "/records".into()).unwrap());
        store.apply(&Command::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![0; 5000].into(),
            ..Default::default()
        }));
        let load = |has_memory| {
            let records = store.view().records().into_iter().map(Ok::<_, io::Error>);
            Store::restore_with(store.meta(), bounded_blob_sink(Some(blob_store.clone()), has_memory), records)
        };
        assert!(load(|| false).is_ok(), "blob files take no memory");
        disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::default() });
        assert!(load(|| true).unwrap().view().records() == store.view().records());
        let error = io::Error::other(load(|| false).map(drop).unwrap_err());
        assert!(error.to_string().contains("free disk space"), "{error}");
        assert!(is_transient(&error), "nothing is quarantined for it");
    }

    /// Fast writers had 600 MB waiting whatever the index took, and were refused for want of memory long before that was full.
    #[test]
    fn write_stall_threshold_shrinks_with_available_memory() {
        let megabytes = |spare: u64, heap: usize| write_stall_bytes(200 << 20, heap << 20, spare << 20) >> 20;
        assert_eq!([9000, 1600, 800, 100, 0].map(|spare| megabytes(spare, 0)), [200, 50, 25, 24, 24]);
        assert_eq!(megabytes(1500, 100), 50, "history does not count against its own limit");
    }
}
