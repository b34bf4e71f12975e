//! Estimates the store's memory usage by component, for memory reports.

use super::Store;

/// The memory per lease that a manifest or an export takes to list and encode it.
const LISTED_LEASE_BYTES: u64 = 96;
/// A delete adds about 160 bytes for each leaf, which holds 32 to 64 short keys.
const DELETE_BYTES_PER_KEY: u64 = 4;
/// Long keys fill a leaf sooner, and their tombstones fill more blocks of a data file.
const KEY_BYTES_PER_DELETE_BYTE: u64 = 64;
/// Each lease adds this much to each leaf with one of its keys. The keys that it frees do not help,
/// because they share their pages with those of other leases.
const REVOKE_BYTES_PER_LEAF: u64 = 40;
const KEYS_PER_LEAF: u64 = 32;
/// Deleted keys are worth a compaction once they are 1/N of the live ones.
const DELETED_KEYS_DIVISOR: u64 = 16;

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
    /// Returns the most extra memory that an operation needs which neither streams nor can be refused.
    /// Receiving a snapshot opens a second set of data files, and every manifest lists the leases.
    pub fn peak_bytes(&self) -> u64 {
        let file_bytes: u64 = self.data.read().records.files().iter().map(|file| file.memory_bytes()).sum();
        self.delete_bytes_max().max(file_bytes + self.lease_count() as u64 * LISTED_LEASE_BYTES)
    }

    /// Returns the most memory that applying and flushing one delete of every key adds, or the expiry
    /// of every lease.
    pub(crate) fn delete_bytes_max(&self) -> u64 {
        let lease_count = self.lease_count() as u64;
        let leased_keys = self.leases.read().attached_key_count() as u64;
        let data = self.data.read();
        let keys = data.index.live_keys();
        let revoke_bytes = leased_keys.min(lease_count * keys.div_ceil(KEYS_PER_LEAF)) * REVOKE_BYTES_PER_LEAF;
        revoke_bytes.max(keys * DELETE_BYTES_PER_KEY) + data.key_bytes / KEY_BYTES_PER_DELETE_BYTE
    }

    /// Returns true if many deleted keys cannot be compacted before the next write. As in etcd, a
    /// compaction keeps the tombstones of its own revision.
    pub fn compaction_awaits_write(&self) -> bool {
        let data = self.data.read();
        let deleted_keys = data.index.stale_keys().min(data.records.estimate_change_count(data.revision).into());
        data.compact_revision == data.revision && deleted_keys > data.index.live_keys() / DELETED_KEYS_DIVISOR
    }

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

    use crate::state::{Command, Store};
    use crate::storage::data_file::DataFiles;
    use kelson_base::proto::etcdserverpb as pb;

    fn flush(store: &Store, heap_bytes: u64) {
        crate::persist::flush::flush(store, &store.unflushed(), &DataFiles::in_memory(), heap_bytes).unwrap();
    }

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
        let before = store.view().index.memory_usage();
        flush(&store, 0);
        let after = store.view().index.memory_usage();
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

    #[test]
    fn records_count_as_history_until_they_leave_the_heap() {
        let store = Store::new();
        (0..1000).for_each(|key| put(&store, format!("{key:01000}")));
        let unflushed = store.memory_usage().history_bytes;
        assert!((1_000_000..1_500_000).contains(&unflushed), "{unflushed}");
        flush(&store, 600_000);
        assert!((1..=600_000).contains(&store.memory_usage().history_bytes));
        flush(&store, 0);
        assert_eq!((store.memory_usage().history_bytes, store.unflushed_bytes()), (0, 0));
    }
}
