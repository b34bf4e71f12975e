//! How much memory the state takes, and for what. Called by whoever shows it.

use super::blob_file::Volume;
use super::store::Store;

/// Bytes of memory. Those of records in files are not among them: the system decides what of these is in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Where each version of each key lies, the checksums of files, and when keys came and went.
    pub index_bytes: u64,
    /// Keys and values that are not in files.
    pub record_bytes: u64,
    /// Batches of changes, without the records that the index has, too.
    pub history_bytes: u64,
    /// Leases and the keys attached to them, of which only the number is looked at.
    pub lease_bytes: u64,
}

impl Store {
    /// Walks over the index, or a part of it if it is large: a millisecond for a million keys, for which nobody waits but the
    /// caller.
    pub fn footprint(&self) -> Footprint {
        let lease_bytes = self.leases.read().about_bytes();
        let (index, history_bytes, volume_bytes, sum_bytes) = {
            let data = self.data.read();
            let volume_bytes: u64 = data.volumes.iter().map(Volume::heap_bytes).sum();
            let sum_bytes: u64 = data.volumes.iter().map(Volume::sum_bytes).sum();
            (data.index.clone(), data.history.batch_bytes(), volume_bytes, sum_bytes)
        };
        let (index_bytes, lone_bytes) = index.bytes();
        let index_bytes = index_bytes + sum_bytes;
        Footprint { index_bytes, record_bytes: lone_bytes + volume_bytes, history_bytes, lease_bytes }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::proto::etcdserverpb as pb;
    use crate::state::{Command, Packing, Store};

    fn put(store: &Store, key: String) {
        let request = pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() };
        assert!(store.apply(&Command::Put(request)).0.response.is_ok());
    }

    #[test]
    fn creations_that_no_count_follows_take_no_memory_once_records_are_put_away() {
        const KEYS: u64 = 1000;
        let store = Store::new();
        // Neighbours in time share nothing.
        (0..KEYS).for_each(|key| put(&store, format!("{:016x}", key.wrapping_mul(0x9e37_79b9_7f4a_7c15))));
        let before = store.footprint().index_bytes;
        assert!(store.put_all_away(1 << 14, &mut |packing| Some(packing.in_memory())));
        let after = store.footprint().index_bytes;
        assert!(after + 16 * KEYS / 2 < before, "{before} before, {after} after");
        for revision in [2, 500, 900, 1000] {
            let request = pb::RangeRequest { key: "0".into(), range_end: "g".into(), revision, ..Default::default() };
            assert_eq!(store.view().range(&request).unwrap().count, revision - 1);
        }
    }

    /// Each key came before the last one of its leaf, which was split in halves that stayed so.
    #[test]
    fn keys_that_come_in_order_take_no_more_where_others_lie_behind_them() {
        let bytes = |other: &str| {
            let store = Store::new();
            put(&store, other.to_owned());
            (0..2000).for_each(|key| put(&store, format!("k{key:05}")));
            store.footprint().index_bytes
        };
        let (last, between) = (bytes("a"), bytes("z"));
        assert!(between < last + last / 20, "{last} at the end, {between} between others");
    }

    /// A member that encrypts has all of its records there after a restart, and they were nobody's.
    #[test]
    fn records_that_lie_together_in_memory_are_counted_as_those_that_lie_alone() {
        let store = Store::new();
        (0..1000).for_each(|key| put(&store, format!("{key:05}")));
        let alone = store.footprint().record_bytes;
        assert!(store.put_all_away(1 << 14, &mut |packing| Some(packing.in_memory())));
        let together = store.footprint().record_bytes;
        assert!((alone / 2..alone * 2).contains(&together), "{alone} alone, {together} together");
        let in_files = Store::new();
        (0..1000).for_each(|key| put(&in_files, format!("{key:05}")));
        let mut file = |packing: Packing| {
            let bytes = Bytes::copy_from_slice(packing.as_bytes());
            Some(packing.at(bytes))
        };
        assert!(in_files.put_all_away(1 << 14, &mut file));
        assert_eq!(in_files.footprint().record_bytes, 0);
    }

    /// Where keys are written again and again, as much as the newest history takes was nobody's.
    #[test]
    fn previous_records_that_only_the_history_keeps_on_the_heap_are_counted_with_it() {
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
        let before = store.footprint().history_bytes;
        assert!(before < 500_000, "{before}: the index has them");
        store.settle(store.pack_after(0, first, 4 << 20).in_memory(), store.replacements());
        let after = store.footprint().history_bytes;
        assert!((1_000_000..1_500_000).contains(&after), "{after}");
    }

    #[test]
    fn what_is_looked_at_of_a_large_index_stands_for_the_rest() {
        let store = Store::new();
        let index_bytes = |keys: std::ops::Range<u32>| {
            keys.for_each(|key| put(&store, format!("{key:05}")));
            store.footprint().index_bytes
        };
        let (few, many) = (index_bytes(0..1000), index_bytes(1000..4000));
        assert!((few * 3..few * 5).contains(&many), "{few} for 1,000 keys, {many} for 4,000");
    }
}
