//! Estimates the store's memory usage by component, for memory reports.

use super::Store;

/// Memory usage in bytes. The block cache is excluded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The key index, including its key count log, and the block indexes of the data files.
    pub index_bytes: u64,
    /// The event batches on the heap, with their records.
    pub history_bytes: u64,
    /// Leases and their keys, estimated from their counts.
    pub lease_bytes: u64,
}

impl Store {
    /// Estimates memory usage by scanning the index, or a sample of a large one. The scan takes
    /// about a millisecond per million keys and holds no lock.
    pub fn memory_usage(&self) -> MemoryUsage {
        let lease_bytes = self.leases.read().estimated_bytes();
        let view = self.data.read().view();
        let file_bytes: u64 = view.records.files().iter().map(|file| file.memory_bytes()).sum();
        MemoryUsage {
            index_bytes: view.index.memory_usage() + file_bytes,
            history_bytes: view.records.heap_bytes(),
            lease_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::proto::etcdserverpb as pb;
    use crate::state::{BlobBuilder, Command, Store};

    fn put(store: &Store, key: String) {
        let request = pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() };
        assert!(store.apply(&Command::Put(request)).0.response.is_ok());
    }

    #[test]
    fn flush_trims_the_key_count_log() {
        const KEYS: u64 = 1000;
        let store = Store::new();
        // Consecutive keys share no prefix, so the log does not compress.
        (0..KEYS).for_each(|key| put(&store, format!("{:016x}", key.wrapping_mul(0x9e37_79b9_7f4a_7c15))));
        let before = store.memory_usage().index_bytes;
        assert!(store.flush_all(1 << 14, &mut |builder| Some(builder.finish_in_memory())));
        let after = store.memory_usage().index_bytes;
        assert!(after + 16 * KEYS / 2 < before, "{before} before, {after} after");
        for revision in [2, 500, 900, 1000] {
            let request = pb::RangeRequest { key: "0".into(), range_end: "g".into(), revision, ..Default::default() };
            assert_eq!(store.view().range(&request).unwrap().count, revision - 1);
        }
    }

    /// Each key sorts before the last key of its leaf, so splitting in the middle would leave every
    /// leaf half empty.
    #[test]
    fn sequential_inserts_fill_leaves_in_the_middle_of_the_keyspace() {
        let bytes = |other: &str| {
            let store = Store::new();
            put(&store, other.to_owned());
            (0..2000).for_each(|key| put(&store, format!("k{key:05}")));
            store.memory_usage().index_bytes
        };
        let (at_end, in_middle) = (bytes("a"), bytes("z"));
        assert!(in_middle < at_end + at_end / 20, "{at_end} at the end, {in_middle} between others");
    }

    /// With encryption enabled, all records are in in-memory blob files after a restart.
    #[test]
    fn in_memory_blob_files_count_as_record_bytes() {
        let store = Store::new();
        (0..1000).for_each(|key| put(&store, format!("{key:05}")));
        let unflushed = store.memory_usage().record_bytes;
        assert!(store.flush_all(1 << 14, &mut |builder| Some(builder.finish_in_memory())));
        let flushed = store.memory_usage().record_bytes;
        assert!((unflushed / 2..unflushed * 2).contains(&flushed), "{unflushed} unflushed, {flushed} flushed");
        let in_files = Store::new();
        (0..1000).for_each(|key| put(&in_files, format!("{key:05}")));
        let mut flush = |builder: BlobBuilder| {
            let bytes = Bytes::copy_from_slice(builder.as_bytes());
            Some(builder.finish_mapped(bytes))
        };
        assert!(in_files.flush_all(1 << 14, &mut flush));
        assert_eq!(in_files.memory_usage().record_bytes, 0);
    }

    /// When keys are overwritten repeatedly, these records use as much memory as the unflushed
    /// history itself.
    #[test]
    fn previous_records_held_only_by_history_count_as_history_bytes() {
        let store = Store::new();
        let write_all = || {
            for key in 0..1000 {
                let (key, value) = (format!("{key:05}").into(), vec![0; 1000].into());
                assert!(
                    store.apply(&Command::Put(pb::PutRequest { key, value, ..Default::default() })).0.response.is_ok()
                );
            }
            store.revision()
        };
        let (first, _) = (write_all(), write_all());
        let before = store.memory_usage().history_bytes;
        assert!(before < 500_000, "{before}: the records are still shared with the index");
        store.install_flushed(store.prepare_flush_after(0, first, 4 << 20).finish_in_memory(), store.generation());
        let after = store.memory_usage().history_bytes;
        assert!((1_000_000..1_500_000).contains(&after), "{after}");
    }

    #[test]
    fn large_index_is_extrapolated_from_a_sample() {
        let store = Store::new();
        let index_bytes = |keys: std::ops::Range<u32>| {
            keys.for_each(|key| put(&store, format!("{key:05}")));
            store.memory_usage().index_bytes
        };
        let (few, many) = (index_bytes(0..1000), index_bytes(1000..4000));
        assert!((few * 3..few * 5).contains(&many), "{few} for 1,000 keys, {many} for 4,000");
    }
}
