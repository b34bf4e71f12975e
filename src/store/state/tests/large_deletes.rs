//! Tests the memory of deleting many keys.

use super::*;

const KEYS: u64 = 8000;
/// A tombstone alone would take more. Production needs far less, because its leaves are larger.
const BYTES_PER_KEY_MAX: u64 = 32;

fn memory(store: &Store) -> u64 {
    let usage = store.memory_usage();
    store.view().index.memory_usage() + usage.history_bytes
}

#[test]
fn large_delete_takes_little_memory_before_and_after_a_restart() {
    for command in [delete("k", "l"), revoke(5)] {
        let store = Store::new();
        let dir = DataFiles::in_memory();
        apply_ok(&store, &grant(5, 60));
        for n in 0..KEYS {
            apply_ok(&store, &put_leased(&format!("k{n:05}"), "v", 5));
        }
        let store = restart(&store, &dir, false);
        let bytes_max = memory(&store) + KEYS * BYTES_PER_KEY_MAX;

        apply_ok(&store, &command);
        assert_eq!((store.sizes().keys, store.lease_key_count(5)), (0, 0));
        assert!(memory(&store) < bytes_max, "{} of {bytes_max} bytes", memory(&store));
        assert!(store.flush_bytes_max() > KEYS * 6, "the disk guard counts the tombstones");

        let restarted = restart(&store, &dir, false);
        assert!(memory(&restarted) < bytes_max, "{} of {bytes_max} bytes", memory(&restarted));
        assert_eq!(restarted.hash_kv(0), store.hash_kv(0));
        assert_eq!(restarted.sizes().history_bytes, store.sizes().history_bytes);
    }
}

#[test]
fn heap_history_pins_no_file() {
    let store = Store::new();
    apply_ok(&store, &put("k", "old"));
    let files = flush(&store, &store.unflushed(), &DataFiles::in_memory(), 0).unwrap();
    let references = Arc::strong_count(&files[0]);
    apply_ok(&store, &put("k", "new"));
    assert_eq!(Arc::strong_count(&files[0]), references);
}

#[test]
fn reserve_covers_the_tombstones_of_interleaved_leases() {
    const LEASES: i64 = 64;
    let store = Store::new();
    let dir = DataFiles::in_memory();
    for id in 1..=LEASES {
        apply_ok(&store, &grant(id, 60));
    }
    for n in 0..2000 {
        apply_ok(&store, &put_leased(&format!("k{n:05}"), "v", n % LEASES + 1));
    }
    let store = restart(&store, &dir, false);
    let bytes_max = memory(&store) + store.delete_bytes_max();
    for id in 1..=LEASES {
        apply_ok(&store, &revoke(id));
    }
    assert!(memory(&restart(&store, &dir, false)) <= bytes_max);
}

#[test]
fn tombstones_at_the_compacted_revision_await_a_write() {
    let store = Store::new();
    let steps = [
        (put("a", ""), false),
        (compact(2), false),
        (delete("a", ""), false),
        (compact(3), true),
        (put("b", ""), false),
    ];
    for (command, awaits_write) in steps {
        apply_ok(&store, &command);
        compact_fully(&store, i64::MAX);
        assert_eq!(store.compaction_awaits_write(), awaits_write, "{command:?}");
    }
}
