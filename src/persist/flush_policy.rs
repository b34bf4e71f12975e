//! The flush policy: how much history stays on the heap, and how the rest moves to the
//! [`BlobStore`]. Used by the checkpoint thread, by state loading and by write stalls.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::base::tunable::Tunable;
use crate::base::{member_scope, memory_budget, mmap};
use crate::state::{BlobBuilder, BlobFile, FlushFn, Store};
use crate::storage::blob_store::BlobStore;

/// Upper limit on the recent history that stays on the heap, where it is read most often.
const HEAP_BYTES_MAX: Tunable<usize> = Tunable::small_in_simulation(8 << 20, 1 << 10);
/// Recent history takes at most 1/N of the memory budget for records.
const HEAP_DIVISOR: usize = 16;
/// Upper limit on the target size of a blob file.
pub(super) const BLOB_FILE_BYTES_MAX: Tunable<usize> = Tunable::small_in_simulation(4 << 20, 1 << 10);
/// The target size of a blob file is 1/N of the memory budget for records.
const BLOB_FILE_DIVISOR: usize = 8;
/// Lower limit on the target size of a blob file.
const BLOB_FILE_BYTES_MIN: Tunable<usize> = Tunable::small_in_simulation(4 << 10, 1 << 10);
/// While a state is loaded, smaller runs of records stay in memory, because they do not justify a
/// file.
const LOAD_FLUSH_BYTES_MIN: Tunable<usize> = Tunable::small_in_simulation(1 << 20, 1 << 9);

/// Writes stall when unflushed history exceeds 1/N of the otherwise unused memory. The fraction is
/// small because history can reach twice the limit, and a running snapshot pins all that existed
/// when it started. Fragmentation pins it too, because index leaves are allocated between the
/// records.
const HISTORY_DIVISOR: u64 = 32;
/// Lower bound of the write stall threshold: twice the sum of the retained history and one blob
/// file.
pub const HISTORY_BYTES_MIN: usize = 24 << 20;

/// Returns the size of unflushed history above which writes stall. This is `max_bytes`, or less if
/// the index, connections and responses leave little memory.
///
/// `heap_bytes` is the current size of that history, and `spare_bytes` is the memory still
/// available to the process.
pub fn write_stall_bytes(max_bytes: usize, heap_bytes: usize, spare_bytes: u64) -> usize {
    let budget = spare_bytes.saturating_add(heap_bytes as u64) / HISTORY_DIVISOR;
    usize::try_from(budget).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN).min(max_bytes)
}

/// Returns the size of the recent history that stays on the heap.
pub fn retained_heap_bytes() -> usize {
    (mmap::hot_bytes() / HEAP_DIVISOR).min(HEAP_BYTES_MAX.get())
}

/// Returns the target size of a blob file.
pub fn blob_file_bytes() -> usize {
    (mmap::hot_bytes() / BLOB_FILE_DIVISOR).clamp(BLOB_FILE_BYTES_MIN.get(), BLOB_FILE_BYTES_MAX.get())
}

/// Stores the records of a state that is being loaded in blob files. Those that cannot be written
/// stay on the heap, up to the memory limit. Beyond it the load fails, because the kernel would
/// kill the process at every start without saying why.
pub fn blob_sink(blob_store: Option<Arc<BlobStore>>) -> FlushFn {
    bounded_blob_sink(blob_store, |heap_bytes| {
        let limit = mmap::memory_limit_bytes();
        // The resident set of an embedded member includes its host.
        let resident = mmap::ResidentSet::current().filter(|_| !member_scope::is_embedded());
        let used_bytes = resident.map_or(heap_bytes, |resident| resident.anon_bytes);
        used_bytes < limit - memory_budget::MMAP_HEADROOM.for_limit(limit)
    })
}

/// `has_memory` receives the size of the records that have stayed on the heap so far.
fn bounded_blob_sink(blob_store: Option<Arc<BlobStore>>, has_memory: fn(u64) -> bool) -> FlushFn {
    let (mut has_warned, mut heap_bytes) = (false, 0);
    Box::new(move |builder| {
        let is_large = builder.as_bytes().len() >= LOAD_FLUSH_BYTES_MIN.get().min(blob_file_bytes());
        match blob_store.as_ref().filter(|_| is_large).map(|blob_store| blob_store.put(builder.as_bytes())) {
            Some(Ok(bytes)) => return Ok(builder.finish_mapped(bytes)),
            Some(Err(error)) if !has_memory(heap_bytes) => {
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
        heap_bytes += builder.as_bytes().len() as u64;
        Ok(builder.finish_in_memory())
    })
}

/// Writes the builder's records to a new blob file.
///
/// # Errors
/// Returns the builder if the write fails, for example on a full disk.
pub fn write_blob_file(blob_store: &BlobStore, builder: BlobBuilder) -> Result<BlobFile, BlobBuilder> {
    match blob_store.put(builder.as_bytes()) {
        Ok(bytes) => Ok(builder.finish_mapped(bytes)),
        Err(error) => {
            tracing::warn!(%error, "cannot write a blob file; its records stay in memory");
            Err(builder)
        }
    }
}

/// Flushes new history while the checkpoint writes a large backlog. It flushes one byte for every
/// two written, so stalled writers make progress and the checkpoint still catches up.
pub struct BacklogFlusher<'a> {
    store: &'a Store,
    blob_store: Option<&'a BlobStore>,
    /// The store's generation when the commit began.
    replacements: u64,
    /// Bytes that the checkpoint has written since the last flush.
    bytes: usize,
}

impl<'a> BacklogFlusher<'a> {
    /// Creates a flusher for `store`. Without a blob store, records stay on the heap.
    pub fn new(store: &'a Store, blob_store: Option<&'a BlobStore>, replacements: u64) -> Self {
        Self { store, blob_store, replacements, bytes: 0 }
    }

    /// Accounts for `bytes` written by the checkpoint and flushes in proportion. `staged_files`
    /// holds the blob files already written for the oldest history.
    pub fn advance(&mut self, bytes: usize, staged_files: &mut VecDeque<BlobFile>) {
        self.bytes += bytes;
        while let Some(remainder) = self.bytes.checked_sub(2 * blob_file_bytes()) {
            self.bytes = remainder;
            let Some(blob_file) = staged_files.pop_front().or_else(|| self.write_next_file()) else { continue };
            self.store.install_flushed(blob_file, self.replacements);
        }
    }

    /// Writes the oldest heap history to a blob file, if there is enough of it to risk a write
    /// stall.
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
        assert!(load(|_| false).is_ok(), "blob files take no memory");
        disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::default() });
        assert!(load(|_| true).unwrap().view().records() == store.view().records());
        let error = io::Error::other(load(|_| false).map(drop).unwrap_err());
        assert!(error.to_string().contains("free disk space"), "{error}");
        assert!(is_transient(&error), "nothing is quarantined for it");
    }

    /// With a fixed limit, unflushed history could exhaust memory long before the index does.
    #[test]
    fn write_stall_threshold_shrinks_with_available_memory() {
        let megabytes = |spare: u64, heap: usize| write_stall_bytes(200 << 20, heap << 20, spare << 20) >> 20;
        assert_eq!([9000, 1600, 800, 100, 0].map(|spare| megabytes(spare, 0)), [200, 50, 25, 24, 24]);
        assert_eq!(megabytes(1500, 100), 50, "history does not count against its own limit");
    }
}
