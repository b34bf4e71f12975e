//! Write stalls: the backpressure that keeps unflushed history within its share of the memory.

/// Writes stall when unflushed history exceeds 1/N of the otherwise unused memory. The fraction is
/// small because history can reach twice the limit, and a running snapshot pins all that existed
/// when it started. Fragmentation pins it too, because index leaves are allocated between the
/// records.
const HISTORY_DIVISOR: u64 = 32;
/// Lower bound of the write stall threshold: more than one flush writes.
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
