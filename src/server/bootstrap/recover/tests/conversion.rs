//! Tests of starts from the snapshot or the checkpoint of an earlier release.

use kelson_store::persist::snapshot::StateView;
use kelson_store::storage::revision_key::RevisionKey;
use kelson_store::storage::sled;

use super::refusals::{VOTER_ID, open_error};
use super::*;

const VERSION: &str = "/data/member/version";

fn write_snapshot(dir: &DataDir, index: u64) -> PathBuf {
    let (store, path) = (store_at(index), dir.snapshot_dir().join(format!("{index:016x}.db")));
    dir.disk().create_dir_all(&dir.snapshot_dir()).unwrap();
    StateView { applied_state: applied_state(index), meta: store.meta(), view: store.view() }
        .write(dir.disk(), &path)
        .unwrap();
    path
}

fn write_checkpoint(dir: &DataDir, applied_state: &AppliedState) {
    let store = store_at(applied_state.index());
    let entry = |key: &[u8], value: &[u8]| (key.to_vec(), [&[0], value].concat());
    let mut entries = vec![
        entry(b"\0\0\0\0\0\0\0\0mmark", &applied_state.encode()),
        entry(b"\0\0\0\0\0\0\0\0mstate", &store.meta().encode()),
    ];
    for (revision, tombstone, record) in store.view().records() {
        let key = RevisionKey { main: revision.main, sub: revision.sub, tombstone };
        entries.push(entry(&key.encode(), record.as_bytes()));
    }
    sled::test_util::write_checkpoint(&dir.checkpoint_dir(), entries);
}

/// Writes the header of an index image, which is all that a start reads.
fn write_image(dir: &DataDir, index: u64) {
    let (mut header, records) = (Vec::new(), dir.state_dir().join("records"));
    prost::encoding::bytes::encode(2, &applied_state(index).encode(), &mut header);
    let image = [&(header.len() as u64).to_le_bytes()[..], &crc32fast::hash(&header).to_le_bytes(), &header].concat();
    RealDisk.create_dir(&records).unwrap();
    fs::replace(&RealDisk, &records.join("image"), &image).unwrap();
}

/// Creates a member without a manifest, whose WAL ends at [`OLD`].
fn old_member(id: u64, is_purged: bool, write_state: impl FnOnce(&DataDir)) -> TestDir {
    let dir = TestDir(tempfile::tempdir().unwrap());
    let storage = dir.open().unwrap();
    append(&storage.wal, 0..=OLD);
    if is_purged {
        purge(&storage.wal, OLD);
    }
    let data_dir = storage.data_dir.unwrap();
    data_dir.set_ids(id, 8).unwrap();
    write_state(&data_dir);
    dir
}

/// Creates a member in layout 1 whose only state is a snapshot at [`NEW`], and returns its path.
fn simulated_old_member() -> (SimDisk, PathBuf) {
    let disk = SimDisk::new();
    let storage = open_on(&disk).unwrap();
    append(&storage.wal, 0..=NEW);
    purge(&storage.wal, NEW);
    let dir = storage.data_dir.unwrap();
    disk.remove_dir(&dir.data_files_dir()).unwrap();
    fs::replace(&disk, VERSION.as_ref(), b"1\n").unwrap();
    (disk, write_snapshot(&dir, NEW))
}

#[test]
fn conversion_survives_a_power_cut_at_every_write() {
    for keep in [0.0, 0.5, 1.0] {
        for writes in 0.. {
            let (disk, snapshot) = simulated_old_member();
            disk.set_faults(Faults { power_off_after: Some(writes), ..Faults::default() });
            let is_done = open_on(&disk).is_ok();
            disk.crash(keep, writes);
            if fs::read(&disk, VERSION.as_ref()).unwrap() == b"1\n" {
                let has_manifest = disk.exists("/data/member/state/data/MANIFEST".as_ref()).unwrap();
                assert!(disk.exists(&snapshot).unwrap() && !has_manifest, "the earlier release can still start");
            }
            let storage = open_on(&disk).unwrap();
            assert_state(&storage, NEW);
            assert_no_leftovers(&storage.snapshots);
            assert!(!disk.exists(&snapshot).unwrap());
            if is_done {
                assert!(writes > 15);
                break;
            }
        }
    }
}

#[test]
fn conversion_without_free_space_changes_nothing() {
    let (disk, snapshot) = simulated_old_member();
    let content = || {
        (
            disk.read_dir("/data/member/state".as_ref()).unwrap(),
            [snapshot.as_path(), VERSION.as_ref()].map(|path| fs::read(&disk, path).unwrap()),
        )
    };
    let before = content();
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + 10_000), ..Faults::default() });
    let error = open_on(&disk).map(drop).unwrap_err();
    assert!(!error.is_corruption() && error.to_string().contains("disk full"), "{error}");
    assert!(content() == before);
    disk.set_faults(Faults::default());
    assert_state(&open_on(&disk).unwrap(), NEW);
}

#[test]
fn conversion_that_would_end_in_nospace_changes_nothing() {
    let (disk, snapshot) = simulated_old_member();
    let before = disk.read_dir("/data/member/state".as_ref()).unwrap();
    // Enough for the new files, but less than the reserve of an eighth of the disk.
    disk.open("/other".as_ref(), OpenMode::Create).unwrap().set_len(32 << 20).unwrap();
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + (3 << 20)), ..Faults::default() });
    let error = open_on(&disk).map(drop).unwrap_err();
    assert!(!error.is_corruption() && error.to_string().contains("NOSPACE would be raised"), "{error}");
    assert_eq!(disk.read_dir("/data/member/state".as_ref()).unwrap(), before);
    assert!(disk.exists(&snapshot).unwrap() && fs::read(&disk, VERSION.as_ref()).unwrap() == b"1\n");
    disk.set_faults(Faults::default());
    assert_state(&open_on(&disk).unwrap(), NEW);
}

#[test]
fn sole_voter_rejects_any_old_state_ahead_of_wal() {
    for source in ["index image", "newest snapshot", "checkpoint"] {
        let error = open_error(&old_member(VOTER_ID, false, |dir| match source {
            "index image" => write_image(dir, OLD + 2),
            "newest snapshot" => drop(write_snapshot(dir, OLD + 2)),
            _ => write_checkpoint(dir, &applied_state(OLD + 2)),
        }));
        assert!(error.is_corruption() && error.to_string().contains(&format!("the {source} has applied")), "{error}");
    }
}

#[test]
fn corrupt_snapshot_fails_the_start_unless_the_checkpoint_replaces_it() {
    let dir = old_member(VOTER_ID, true, |dir| {
        let file = RealDisk.open(&write_snapshot(dir, OLD), OpenMode::Write).unwrap();
        file.write_at(file.len().unwrap() - 6, b"rotten").unwrap();
        write_checkpoint(dir, &applied_state(OLD));
    });
    let manifest = dir.state_dir().join("checkpoint/MANIFEST");
    let intact = fs::read(&RealDisk, &manifest).unwrap();
    fs::replace(&RealDisk, &manifest, &intact[..10]).unwrap();
    let error = open_error(&dir);
    assert!(matches!(error, Error::StateLost { index: OLD, .. }), "{error}");
    assert!(["a.db", "checkpoint/MANIFEST"].iter().all(|name| error.to_string().contains(name)), "{error}");
    fs::replace(&RealDisk, &manifest, &intact).unwrap();
    assert_state(&dir.open().unwrap(), OLD);
    assert!(!dir.list("").iter().any(|name| name == "snapshot" || name == "checkpoint"));
}

/// A checkpoint may hold committed entries that only the peers had in their WALs.
#[test]
fn force_new_cluster_prefers_checkpoint_ahead_of_wal() {
    let dir = old_member(VOTER_ID + 1, false, |dir| {
        write_snapshot(dir, OLD);
        write_checkpoint(dir, &applied_state(OLD + 2));
        let stale_hint = [&OLD.to_le_bytes()[..], &crc32fast::hash(&OLD.to_le_bytes()).to_le_bytes()].concat();
        fs::replace(&RealDisk, &dir.checkpoint_dir().join("APPLIED"), &stale_hint).unwrap();
    });
    let config = Config { data_dir: Some(dir.0.path().to_owned()), force_new_cluster: true, ..Config::for_test() };
    assert_state(&open(&config, None, &Arc::new(Metrics::new(&config)), &Clock::system()).unwrap(), OLD + 2);
}

/// If a lost WAL tail goes unnoticed, a stale checkpoint must not replace the writes made since.
#[test]
fn checkpoint_from_diverged_history_is_ignored() {
    let write =
        |dir: &DataDir| write_checkpoint(dir, &AppliedState { log_id: Some(log_id(0, OLD)), ..applied_state(OLD) });
    assert_eq!(old_member(VOTER_ID, false, write).open().unwrap().applied_state.log_id, None, "the WAL is replayed");
    assert!(open_error(&old_member(VOTER_ID, true, write)).to_string().contains("another history"));
}
