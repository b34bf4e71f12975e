//! Tests of the flusher's thread.

use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::{CompactionPauses, Config, DiskReserve};
use kelson_base::metrics::Metrics;

use super::*;
use crate::persist::LiveState;
use crate::persist::flusher::Flusher;
use crate::persist::manifest::Copies;
use crate::storage::disk_space::DiskSpace;

pub(super) fn start(snapshots: &Snapshots, store: Store) -> (Flusher, Arc<LiveState>) {
    start_with(snapshots, store, None)
}

fn start_with(snapshots: &Snapshots, store: Store, pauses: Option<CompactionPauses>) -> (Flusher, Arc<LiveState>) {
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let live = Arc::new(LiveState::new(Arc::new(store), applied_state(3), metrics, Clock::system()));
    let flusher = Flusher::new(snapshots.clone(), None, pauses);
    flusher
        .start(live.clone(), Arc::new(DiskSpace::new(Arc::new(SimDisk::new()), Vec::new(), DiskReserve::Off)))
        .unwrap();
    (flusher, live)
}

/// Changes the store under the lock that the applier holds.
fn write(live: &LiveState, change: impl FnOnce(&Store)) {
    let _applying = live.applied_state.lock();
    change(&live.store);
}

pub(super) async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll).await.expect("the condition holds in time");
}

#[tokio::test]
async fn manifest_with_many_leases_is_not_rewritten_at_each_flush() {
    for (leases, commits) in [(0, 3..=20), (5000, 1..=1)] {
        let (snapshots, store) = (open(&SimDisk::new()), Store::new());
        (1..=leases).for_each(|id| grant(&store, id));
        let (flusher, live) = start(&snapshots, store);
        flusher.commit().await.unwrap();
        for round in 0..10 {
            let value = vec![b'v'; 4 * snapshots.dir().file_bytes()].into();
            let put = Command::Put(pb::PutRequest { key: vec![round].into(), value, ..Default::default() });
            write(&live, |store| apply(store, &put));
            flusher.wake();
            wait_until(|| live.store.unflushed_bytes() == 0).await;
        }
        flusher.abandon();
        let sequence = Copies::read(snapshots.dir()).unwrap().newest.unwrap().sequence;
        assert!(commits.contains(&sequence), "{sequence} commits with {leases} leases");
    }
}

#[tokio::test]
async fn concurrent_writes_and_compactions_leave_a_consistent_manifest() {
    let (disk, expected) = (SimDisk::new(), Store::new());
    let snapshots = open(&disk);
    let (flusher, live) = start(&snapshots, Store::new());
    for n in 0..2000 {
        let change = |store: &Store| match n % 29 {
            28 => compact(store),
            5 | 17 => delete(store, n % 53),
            _ => put(store, n * n % 53, 0),
        };
        change(&expected);
        write(&live, change);
        flusher.wake();
        if n % 97 == 0 {
            flusher.commit().await.unwrap();
            assert_same(&load(&snapshots), &expected);
        }
    }
    flusher.defragment().await.unwrap();
    assert!(snapshots.manifest().unwrap().files.iter().all(|file| file.garbage_bytes() == 0));
    flusher.close().await;
    assert_no_leftovers(&snapshots);
    assert_same(&load(&open(&disk)), &expected);
}

#[tokio::test]
async fn paused_compaction_resumes_after_a_restart() {
    let (disk, store) = (SimDisk::new(), Store::new());
    (0..200).for_each(|n| put(&store, n % 100, 0));
    compact(&store);
    let (before, pauses) =
        (store.sizes().history_bytes, CompactionPauses { revisions: 1, time: Duration::from_secs(3600) });
    let (flusher, paused) = start_with(&open(&disk), store, Some(pauses));
    flusher.commit().await.unwrap();
    flusher.close().await;
    let snapshots = open(&disk);
    let store = load(&snapshots);
    assert!((1..before).contains(&store.sizes().history_bytes), "the progress is kept");
    let (flusher, live) = start(&snapshots, store);
    assert!(flusher.compaction_done(201).await && live.compactions.try_next().is_some());
    assert_eq!(live.store.sizes().history_bytes, 0);
    assert_same(&live.store, &paused.store);
    flusher.close().await;
}

#[tokio::test]
async fn compaction_waits_for_its_hash_unless_the_wal_is_being_replayed() {
    for is_replaying in [false, true] {
        let (flusher, live) = start(&open(&SimDisk::new()), model(3));
        if !is_replaying {
            live.compactions.try_next();
        }
        live.compactions.enqueue(live.store.begin_scan(), live.store.revision());
        write(&live, compact);
        flusher.commit().await.unwrap();
        assert_eq!(live.store.sizes().history_bytes == 0, is_replaying);
        live.compactions.finish(None);
        flusher.commit().await.unwrap();
        assert_eq!(live.store.sizes().history_bytes, 0);
        flusher.close().await;
    }
}

#[tokio::test]
async fn compaction_runs_on_a_full_disk_and_the_files_catch_up() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let store = populate(&snapshots);
    put(&store, 0, 0);
    compact(&store);
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::default() });
    let (flusher, live) = start(&snapshots, store);
    assert!(flusher.compaction_done(live.store.revision()).await);
    assert_eq!(flusher.commit().await.unwrap_err().kind(), io::ErrorKind::StorageFull);
    disk.set_faults(Faults::default());
    flusher.defragment().await.unwrap();
    flusher.abandon();
    assert_no_leftovers(&snapshots);
    assert_same(&load(&open(&disk)), &live.store);
}

#[tokio::test]
async fn key_rotation_rewrites_every_file() {
    let (disk, options) = (SimDisk::new(), encrypted("a"));
    populate(&open(&disk));
    let snapshots = open_with(&disk, &options);
    assert!(snapshots.outdated_bytes() > 0);
    let (flusher, _live) = start(&snapshots, load(&snapshots));
    wait_until(|| snapshots.outdated_bytes() == 0).await;
    flusher.abandon();
    for name in snapshots.dir().list().unwrap() {
        assert!(!["secret", "log_id"].iter().any(|text| contains(&disk, &snapshots.dir().path().join(&name), text)));
    }
    assert_recovers(&disk, &options, 3);
}

#[tokio::test]
async fn deleted_file_that_no_manifest_names_yet_is_saved_at_a_stop() {
    let disk = SimDisk::new();
    let (snapshots, store) = (open(&disk), Store::new());
    snapshots.save(&store, applied_state(1)).unwrap();
    put(&store, 0, 0);
    let files = crate::persist::flush::flush(&store, &store.unflushed(), snapshots.dir(), 0).unwrap();
    disk.remove(&files[0].path()).unwrap();
    let (flusher, live) = start(&snapshots, store);
    flusher.close().await;
    assert_same(&load(&open(&disk)), &live.store);
}

#[test]
fn flush_and_collection_do_not_affect_a_state_installed_meanwhile() {
    let snapshots = open(&SimDisk::new());
    let store = populate(&snapshots);
    advance(&store, 4);
    let unflushed = store.unflushed();
    drop(store.replace(model(5)));
    crate::persist::flush::flush(&store, &unflushed, snapshots.dir(), 0).unwrap();
    gc::rewrite(&store, unflushed.files(), snapshots.dir()).unwrap();
    drop(unflushed);
    snapshots.save(&store, applied_state(5)).unwrap();
    assert_same(&load(&snapshots), &model(5));
    assert_no_leftovers(&snapshots);
}
