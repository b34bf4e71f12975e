//! Tests of flushes, garbage collection and manifests.

mod dictionaries;
mod flusher;
mod index;
mod low_space;
mod peaks;
mod raft_format;
mod transfer;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;

use super::applied_state::AppliedState;
use super::gc::{self, Effort};
use super::manifest::{Manifest, NAMES};
use super::raft_types::log_id;
use super::snapshot::Snapshots;
use super::snapshot::transfer::Outgoing;
use crate::state::{Command, Store};
use crate::storage::data_file::tests::{contains, encrypted};
use crate::storage::data_file::{DataFiles, Options};
use crate::storage::fs::{Disk, Faults, OpenMode, SimDisk};
use crate::test_util::{DIR, assert_no_leftovers, open, open_with, receive, stream_of};

fn applied_state(index: u64) -> AppliedState {
    AppliedState { log_id: Some(log_id(1, index)), ..AppliedState::default() }
}

fn apply(store: &Store, command: &Command) {
    store.apply(command).0.response.unwrap();
}

fn put(store: &Store, key: u64, lease: i64) {
    let (key, value) = (format!("secret/{key}").into(), store.revision().to_string().repeat(40).into());
    apply(store, &Command::Put(pb::PutRequest { key, value, lease, ..Default::default() }));
}

fn delete(store: &Store, key: u64) {
    apply(
        store,
        &Command::DeleteRange(pb::DeleteRangeRequest { key: format!("secret/{key}").into(), ..Default::default() }),
    );
}

fn grant(store: &Store, id: i64) {
    apply(store, &Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 }));
}

fn compact(store: &Store) {
    apply(store, &Command::Compact(pb::CompactionRequest { revision: store.revision(), physical: false }));
}

fn drop_versions(store: &Store) {
    while !store.compact_slice(i64::MAX, 3).done {}
}

/// Applies entry `index` of a workload that leaves garbage in the files of all earlier entries.
fn advance(store: &Store, index: u64) {
    grant(store, index as i64);
    delete(store, index);
    (0..7).for_each(|n| put(store, n * index % 11 + index + 1, index as i64));
    compact(store);
    put(store, 0, 0);
    drop_versions(store);
}

fn model(index: u64) -> Store {
    let store = Store::new();
    (1..=index).for_each(|index| advance(&store, index));
    store
}

/// Returns the store at entry 3, with one file for each entry.
fn populate(snapshots: &Snapshots) -> Store {
    let store = Store::new();
    for index in 1..=3 {
        advance(&store, index);
        snapshots.save(&store, applied_state(index)).unwrap();
    }
    store
}

fn collect(store: &Store, snapshots: &Snapshots) -> io::Result<()> {
    while let Some(files) = gc::select(&store.files(), snapshots.dir(), Effort::Full) {
        gc::rewrite(store, files, snapshots.dir())?;
    }
    Ok(())
}

fn load(snapshots: &Snapshots) -> Store {
    snapshots.manifest().map_or_else(Store::new, |manifest| manifest.load().unwrap().store)
}

#[track_caller]
fn assert_same(actual: &Store, expected: &Store) {
    let content = |store: &Store| (store.meta(), store.hash_kv(0), store.lease(1), store.view().records());
    assert_eq!(content(actual), content(expected));
}

/// Collects, flushes and commits entries 1 to 3, with `attempts` tries each. Returns the number of
/// committed entries, and true if nothing failed.
fn run_workload(snapshots: &Snapshots, attempts: usize) -> (u64, bool) {
    let (store, mut is_clean) = (Store::new(), true);
    for index in 1..=3 {
        advance(&store, index);
        let is_saved = (0..attempts).any(|_| {
            let result = collect(&store, snapshots).and_then(|()| snapshots.save(&store, applied_state(index)));
            snapshots.dir().remove_unused();
            is_clean &= result.is_ok();
            result.is_ok()
        });
        if !is_saved {
            return (index - 1, false);
        }
    }
    (3, is_clean)
}

/// Asserts that a start finds entry `committed` or the next one.
fn assert_recovers(disk: &SimDisk, options: &Options, committed: u64) {
    let snapshots = open_with(disk, options);
    let index = snapshots.manifest().map_or(0, |manifest| manifest.applied_state.index());
    assert!((committed..=committed + 1).contains(&index), "entry {index} after a commit of {committed}");
    let store = load(&snapshots);
    store.files().iter().for_each(|file| file.verify().unwrap());
    assert_same(&store, &model(index));
    assert_no_leftovers(&snapshots);
}

#[test]
fn flush_collection_and_commit_survive_a_power_cut_at_every_write() {
    for options in [Options::default(), encrypted("a")] {
        for (seed, keep) in (0_u64..).zip([0.0, 0.5, 0.5, 0.7, 1.0]) {
            for writes in 0.. {
                let disk = SimDisk::new();
                let snapshots = open_with(&disk, &options);
                let start = disk.boundaries();
                disk.set_faults(Faults { power_off_after: Some(writes), ..Faults::default() });
                let (committed, _) = run_workload(&snapshots, 1);
                let is_complete = disk.boundaries() - start <= writes;
                disk.crash(keep, seed << 32 | writes);
                assert_recovers(&disk, &options, committed);
                if is_complete {
                    assert!(committed == 3 && writes > 30);
                    break;
                }
            }
        }
    }
}

#[test]
fn failure_at_every_step_loses_nothing_and_a_retry_succeeds() {
    let faults: [fn(Option<u64>) -> Faults; 4] = [
        |fail_write_after| Faults { fail_write_after, ..Faults::default() },
        |fail_sync_after| Faults { fail_sync_after, ..Faults::default() },
        |fail_open_after| Faults { fail_open_after, ..Faults::default() },
        |fail_read_after| Faults { fail_read_after, ..Faults::default() },
    ];
    for (fault, attempts) in faults.into_iter().flat_map(|fault| [(fault, 1), (fault, 2)]) {
        for calls in 0..100 {
            let disk = SimDisk::new();
            let snapshots = open(&disk);
            disk.set_faults(fault(Some(calls)));
            let (committed, is_clean) = run_workload(&snapshots, attempts);
            assert!(calls < 99 || is_clean, "the loop covers every call");
            assert!(committed == 3 || attempts == 1, "{:?}", fault(Some(calls)));
            assert_eq!(snapshots.corruption(), None);
            // The store is gone, but a manifest whose commit has failed may be on the disk.
            snapshots.dir().remove_unused();
            disk.sync_dir(DIR.as_ref()).unwrap();
            disk.crash(0.0, calls);
            assert_recovers(&disk, &Options::default(), committed);
        }
    }
}

#[test]
fn deleted_key_does_not_return_when_only_its_tombstone_is_collected() {
    let (disk, store) = (SimDisk::new(), Store::new());
    let snapshots = open(&disk);
    (1..=2).for_each(|key| put(&store, key, 0));
    snapshots.save(&store, applied_state(1)).unwrap();
    delete(&store, 1);
    put(&store, 3, 0);
    snapshots.save(&store, applied_state(2)).unwrap();
    compact(&store);
    drop_versions(&store);
    gc::rewrite(&store, &store.files()[1..], snapshots.dir()).unwrap();
    snapshots.save(&store, applied_state(3)).unwrap();
    assert!(store.files().iter().map(|file| contains(&disk, &file.path(), "secret/1")).eq([true, false]));
    // The second start reads the manifest that the first one wrote.
    for index in 4..6 {
        let snapshots = open(&disk);
        let loaded = load(&snapshots);
        assert_eq!(loaded.view().count(b"secret/1", b""), 0);
        assert_same(&loaded, &store);
        snapshots.save(&loaded, applied_state(index)).unwrap();
    }
}

#[test]
fn replaced_files_outlive_every_view_and_transfer() {
    for is_view in [true, false] {
        let disk = SimDisk::new();
        populate(&open(&disk));
        let snapshots = open(&disk);
        let store = load(&snapshots);
        let path = store.files()[0].path();
        let (view, manifest) = (is_view.then(|| store.view()), snapshots.manifest().filter(|_| !is_view));
        collect(&store, &snapshots).unwrap();
        snapshots.save(&store, applied_state(3)).unwrap();
        assert!(disk.exists(&path).unwrap());
        let view = view.unwrap_or_else(|| manifest.unwrap().load().unwrap().store.view());
        assert_eq!(view.records(), model(3).view().records());
        drop(view);
        assert_no_leftovers(&snapshots);
        assert!(!disk.exists(&path).unwrap());
    }
}

#[test]
fn crash_leftovers_are_removed_at_startup() {
    let disk = SimDisk::new();
    populate(&open(&disk));
    for name in ["sending-7", "MANIFEST.new", "0000000009.data", "0000000001.suspect"] {
        disk.open(format!("{DIR}/{name}").as_ref(), OpenMode::Create).unwrap();
    }
    assert_recovers(&disk, &Options::default(), 3);
}

#[test]
fn closed_directory_is_not_written() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let (store, writes) = (populate(&snapshots), disk.boundaries());
    snapshots.close();
    for index in 4..6 {
        assert_eq!(snapshots.save(&store, applied_state(index)).unwrap_err().kind(), io::ErrorKind::Interrupted);
        advance(&store, index);
    }
    assert_eq!(disk.boundaries(), writes);
}

#[test]
fn requests_without_values_read_no_file() {
    let (disk, expected) = (SimDisk::new(), model(3));
    let snapshots = open(&disk);
    let store = populate(&snapshots);
    // Every read fails from here on, and nothing is cached.
    disk.set_faults(Faults { bad_page: Some(0), ..Faults::default() });
    let all = pb::RangeRequest { key: "s".into(), range_end: "t".into(), ..Default::default() };
    for revision in [0, store.compact_revision()] {
        for (sort_target, count_only) in [(0, false), (1, false), (2, false), (3, false), (0, true)] {
            let request = pb::RangeRequest { revision, sort_target, count_only, keys_only: !count_only, ..all.clone() };
            assert_eq!(store.view().range(&request), expected.view().range(&request));
        }
    }
    assert_eq!(store.hash_kv(0), expected.hash_kv(0));
    for (target, count) in [0, 1, 2, 4].into_iter().flat_map(|target| [(target, 1), (target, 100)]) {
        let compare = pb::Compare { target, result: 1, key: "s".into(), range_end: "t".into(), target_union: None };
        let txn = Command::Txn(pb::TxnRequest { compare: vec![compare; count], ..Default::default() });
        assert_eq!(store.apply(&txn).0, expected.apply(&txn).0);
    }
    let view = store.view();
    let values: Vec<_> = view.versions().map(|version| view.locate(version)).collect();
    for store in [&store, &expected] {
        apply(store, &Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 2 }));
        advance(store, 4);
    }
    assert_eq!((store.sizes(), store.hash_kv(0)), (expected.sizes(), expected.hash_kv(0)));
    assert_eq!(snapshots.corruption(), None);
    assert!(values.iter().all(|record| record.load().is_err()));
}

#[test]
fn spilling_bounds_the_heap_and_the_files() {
    let (disk, store) = (SimDisk::new(), Store::new());
    let snapshots = open(&disk);
    for n in 0..1000 {
        put(&store, if n % 50 == 0 { n } else { 1 }, 0);
        compact(&store);
        super::flush::spill(&store, snapshots.dir()).unwrap();
        assert!(store.unflushed_bytes() < snapshots.dir().file_bytes());
    }
    // The simulated disk frees a deleted file only when its directory is synced.
    disk.sync_dir(DIR.as_ref()).unwrap();
    assert!(disk.used_bytes() < 3 * store.sizes().live_bytes, "{} bytes", disk.used_bytes());
}

#[test]
fn recorded_manifest_keeps_its_compaction_hint() {
    let recorded = include_bytes!("../../../../tests/fixtures/manifest-1-compacted");
    let stored = super::manifest::StoredManifest::from_bytes(recorded).unwrap();
    assert!(stored.is_compaction_done);
    assert_eq!(stored.to_bytes(), recorded);
}
