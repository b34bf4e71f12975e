//! Tests of the space that flushes, garbage collection and exports take on a nearly full disk.

use kelson_base::clock::Clock;
use kelson_base::config::{Config, DiskReserve};
use kelson_base::metrics::Metrics;
use kelson_base::tunable::Tunable;

use super::flusher::wait_until;
use super::*;
use crate::persist::LiveState;
use crate::persist::flusher::Flusher;
use crate::persist::snapshot::StateView;
use crate::storage::disk_space::DiskSpace;
use crate::storage::encryption::random_bytes;

const RESERVE_BYTES: u64 = 200_000;
const KEYS: u64 = 200;

fn set_free_bytes(disk: &SimDisk, bytes: u64) {
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + bytes), ..Faults::default() });
}

fn live_state(store: Store) -> Arc<LiveState> {
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    Arc::new(LiveState::new(Arc::new(store), applied_state(3), metrics, Clock::system()))
}

/// Starts a flusher on a disk with half of its reserve left.
fn start(disk: &SimDisk, snapshots: &Snapshots, live: &Arc<LiveState>) -> (Flusher, Arc<DiskSpace>) {
    set_free_bytes(disk, RESERVE_BYTES / 2);
    let space = Arc::new(DiskSpace::new(Arc::new(disk.clone()), vec![DIR.into()], DiskReserve::Bytes(RESERVE_BYTES)));
    assert!(space.poll().is_some());
    let flusher = Flusher::new(snapshots.clone(), None, None);
    flusher.start(live.clone(), space.clone()).unwrap();
    (flusher, space)
}

/// Saves [`KEYS`] keys, and then deletes and compacts every twentieth. No file is mostly garbage.
fn save_with_garbage(snapshots: &Snapshots, value: impl Fn() -> Vec<u8>) -> Store {
    let store = Store::new();
    for key in 0..KEYS {
        let (key, value) = (format!("secret/{key}").into(), value().into());
        apply(&store, &Command::Put(pb::PutRequest { key, value, ..Default::default() }));
    }
    snapshots.save(&store, applied_state(1)).unwrap();
    (0..KEYS).step_by(20).for_each(|key| delete(&store, key));
    compact(&store);
    drop_versions(&store);
    snapshots.save(&store, applied_state(2)).unwrap();
    store
}

fn garbage_bytes(store: &Store) -> u64 {
    store.files().iter().map(|file| file.garbage_bytes()).sum()
}

#[test]
fn tombstones_of_all_keys_fit_in_the_announced_space() {
    for options in [Options::default(), encrypted("a")] {
        let disk = SimDisk::new();
        let (snapshots, store) = (open_with(&disk, &options), Store::new());
        for _ in 0..KEYS {
            let key = random_bytes::<60>().to_vec().into();
            apply(&store, &Command::Put(pb::PutRequest { key, ..Default::default() }));
        }
        snapshots.save(&store, applied_state(1)).unwrap();
        let store = load(&snapshots);
        let (bytes_max, before) = (store.future_tombstone_bytes_max(), snapshots.manifest().unwrap().file_bytes());
        let all = pb::DeleteRangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        apply(&store, &Command::DeleteRange(all));
        snapshots.save(&store, applied_state(2)).unwrap();
        let bytes = snapshots.manifest().unwrap().file_bytes() - before;
        // Tiny blocks have more overhead, so the bound is exact only at the production scale.
        let factor = Tunable::new(1, 2).get();
        assert!((bytes / factor..bytes * 2).contains(&bytes_max), "{bytes_max} announced, {bytes} written");
        assert_eq!((store.future_tombstone_bytes_max(), load(&snapshots).future_tombstone_bytes_max()), (0, 0));
    }
}

#[tokio::test]
async fn collection_waits_for_a_reader_of_the_replaced_files() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let live = live_state(save_with_garbage(&snapshots, || random_bytes::<400>().to_vec()));
    let (view, before) = (live.store.view(), disk.used_bytes());
    let (flusher, _) = start(&disk, &snapshots, &live);
    wait_until(|| flusher.last_error().is_some()).await;
    assert!(flusher.last_error().unwrap().contains("still use old data files"));
    assert!(disk.used_bytes() - before < 3 * snapshots.dir().file_bytes() as u64);
    drop(view);
    wait_until(|| garbage_bytes(&live.store) == 0 && disk.used_bytes() < before).await;
    flusher.abandon();
}

#[tokio::test]
async fn encrypted_files_are_collected_at_once_and_decompressed_when_there_is_space() {
    let (disk, options) = (SimDisk::new(), encrypted("a"));
    let [expected, _] = [&SimDisk::new(), &disk].map(|disk| save_with_garbage(&open(disk), || vec![b'v'; 10_000]));
    let snapshots = open_with(&disk, &options);
    let live = live_state(load(&snapshots));
    let (flusher, space) = start(&disk, &snapshots, &live);
    wait_until(|| snapshots.outdated_bytes() == 0 && garbage_bytes(&live.store) == 0).await;
    let is_compressed = || snapshots.manifest().unwrap().files.iter().any(|file| file.needs_decompression());
    assert!(is_compressed());

    // A tenth of the values fit.
    set_free_bytes(&disk, 2 * RESERVE_BYTES + KEYS * 1000);
    assert_eq!(space.poll(), None);
    flusher.defragment().await.unwrap();
    assert!(is_compressed() && space.poll().is_none());

    set_free_bytes(&disk, KEYS * 100_000);
    wait_until(|| !is_compressed()).await;
    flusher.abandon();
    assert_same(&load(&open_with(&disk, &options)), &expected);
}

#[test]
fn snapshot_for_a_client_spills_only_if_it_fits() {
    let disk = SimDisk::new();
    let (snapshots, live) = (open(&disk), live_state(model(3)));
    let space = DiskSpace::new(Arc::new(disk.clone()), vec![DIR.into()], DiskReserve::Bytes(RESERVE_BYTES));
    let prepare = || snapshots.prepare_for_client(StateView::capture(&live), &space).unwrap();
    let bytes = prepare().bytes;
    set_free_bytes(&disk, RESERVE_BYTES + bytes - 1);
    assert!(prepare().file.is_none(), "the configured reserve is kept");

    set_free_bytes(&disk, 2 * RESERVE_BYTES + bytes);
    let first = prepare();
    assert!(first.file.is_some());
    assert!(prepare().file.is_none(), "the first file is still empty, but may grow");
    drop(first);
    let revoked = prepare().file.unwrap();
    drop(snapshots.spill_files().revoke());
    assert!(revoked.read_at(0, &mut [0]).is_err());
    assert!(prepare().file.is_some());
}
