//! Tests of the operations that must not keep a second key index: hashes, exports and installs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kelson_base::member_scope::MemberScope;

use super::*;
use crate::state::Exportable;

#[test]
fn export_keeps_its_state_through_writes_compaction_and_collection() {
    let snapshots = open(&SimDisk::new());
    let store = populate(&snapshots);
    put(&store, 1, 0);
    compact(&store);
    delete(&store, 1);
    (0..200).for_each(|key| put(&store, key, 0));
    let delete_all = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    apply(&store, &Command::DeleteRange(delete_all));
    let expected = store.view().records();
    let pending = store.begin_export();

    (0..50).for_each(|key| put(&store, key, 0));
    compact(&store);
    assert!((0..100).any(|_| store.compact_slice(store.revision(), 1000).is_held));
    let export = pending.select(&store).unwrap();
    // A slow client holds up nothing.
    drop_versions(&store);
    assert_eq!(store.sizes().history_bytes, 0);
    collect(&store, &snapshots).unwrap();
    snapshots.save(&store, applied_state(9)).unwrap();

    let mut records = Vec::new();
    let exported = export.for_each_record(|version, record| {
        records.push((version.revision(), version.is_tombstone, record));
        Ok(())
    });
    exported.unwrap();
    assert_eq!(records, expected);
}

#[test]
fn scan_sees_its_state_until_a_snapshot_replaces_it() {
    let store = model(3);
    let expected = store.view().hash_kv(0).unwrap();
    let scan = store.begin_scan();
    let pending = store.begin_export();
    let newer = model(3);
    for store in [&store, &newer] {
        (0..50).for_each(|key| put(store, key, 0));
        compact(store);
        store.compact_slice(store.revision(), 1000);
    }
    assert_eq!(store.hash_before_compaction(&scan, expected.revision), Some(expected));
    drop(store.replace(newer));
    assert_eq!(store.hash_before_compaction(&scan, expected.revision), None);
    assert!(pending.select(&store).is_none());
}

#[test]
fn unloaded_store_frees_its_keys_and_serves_only_the_replacement() {
    let store = model(2);
    let hold = store.hold(&store.view(), 1);
    let sizes = store.sizes();
    let unloaded = store.unload();
    assert_eq!(store.try_view().unwrap().0.count(b"\0", b"\0"), 0);
    assert_eq!(store.sizes(), sizes, "the quota still applies");
    assert!(store.held_view(&hold).is_none());
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| store.hash_kv(0));
        drop(store.replace(model(4)));
        drop(unloaded);
        assert_eq!(reader.join().unwrap(), model(4).hash_kv(0));
    });
}

#[test]
fn received_snapshot_is_preloaded_only_beside_a_small_state() {
    let leader = open(&SimDisk::new());
    let current = populate(&leader);
    for (limit_bytes, is_preloaded) in [(1 << 30, true), (2 * current.memory_usage().index_bytes, false)] {
        let snapshot = leader.current().unwrap();
        MemberScope::new(true).enter(|| {
            kelson_base::memory_budget::set_limit(limit_bytes);
            snapshot.snapshot.preload(&current).unwrap();
        });
        assert_eq!(leader.install(&snapshot.meta, &snapshot.snapshot).unwrap().is_some(), is_preloaded);
    }
}

#[test]
fn store_is_never_served_empty_after_a_failed_reload() {
    let store = model(2);
    drop(store.unload());
    assert!(MemberScope::new(true).enter(|| catch_unwind(AssertUnwindSafe(|| store.view()))).is_err());
}
