//! Tests of starts that fail because a stored state contradicts the WAL. None may change a file.

use super::*;

const VOTER_ID: u64 = 1;

/// Returns the checksum of every file under `dir`.
fn file_checksums(dir: &Path) -> BTreeMap<PathBuf, Option<u32>> {
    let mut checksums = BTreeMap::new();
    for path in RealDisk.read_dir(dir).unwrap().iter().map(|name| dir.join(name)) {
        checksums.insert(path.clone(), path.is_file().then(|| crc32fast::hash(&fs::read(&RealDisk, &path).unwrap())));
        if path.is_dir() {
            checksums.extend(file_checksums(&path));
        }
    }
    checksums
}

fn open_error(dir: &TestDir) -> Error {
    let before = file_checksums(dir.0.path());
    let error = dir.open().map(drop).unwrap_err();
    assert_eq!(file_checksums(dir.0.path()), before, "{error}");
    error
}

/// Creates a member at [`OLD`] with a stored ID. It is the sole voter if `id` is [`VOTER_ID`].
async fn member_with_id(id: u64) -> TestDir {
    let dir = member().await;
    dir.open().unwrap().data_dir.unwrap().set_ids(id, 8).unwrap();
    dir
}

fn save_snapshot(storage: &MemberStorage, applied_state: AppliedState) {
    let store = store_at(index_of(&applied_state));
    storage.snapshots.save(&StateView { applied_state, meta: store.meta(), view: store.view() }).unwrap();
}

#[tokio::test]
async fn sole_voter_rejects_any_state_ahead_of_wal() {
    for case in
        ["index image", "newest snapshot", "checkpoint", "checkpoint beside an image", "checkpoint without hint"]
    {
        let dir = member_with_id(VOTER_ID).await;
        let mut storage = dir.open().unwrap();
        match case {
            "index image" => write_image(&storage, OLD + 2),
            "newest snapshot" => save_snapshot(&storage, applied_state(OLD + 2)),
            _ => {}
        }
        if case.starts_with("checkpoint") {
            let older_records = dir.0.path().join("older");
            RealDisk.create_dir(&older_records).unwrap();
            let records = dir.state_dir().join("records");
            for name in dir.list("records") {
                std::fs::copy(records.join(&name), older_records.join(name)).unwrap();
            }
            storage.store = Arc::new(store_at(OLD + 2));
            write_checkpoint(storage, applied_state(OLD + 2)).await;
            std::fs::remove_dir_all(&records).unwrap();
            if case != "checkpoint" {
                RealDisk.rename(&older_records, &records).unwrap();
            }
            if case == "checkpoint without hint" {
                RealDisk.remove(&dir.state_dir().join("checkpoint/APPLIED")).unwrap();
            }
        } else {
            drop(storage);
        }
        let error = open_error(&dir);
        let source = if case.starts_with("checkpoint") { "checkpoint" } else { case };
        assert!(
            error.is_corruption() && error.to_string().contains(&format!("the {source} has applied")),
            "{case}: {error}"
        );
    }
}

#[tokio::test]
async fn salvage_uses_index_image_if_newest() {
    let (dir, target) = (member_with_id(VOTER_ID).await, tempfile::tempdir().unwrap());
    write_image(&dir.open().unwrap(), OLD + 2);
    let config = Config { data_dir: Some(target.path().join("recovered")), ..Config::default() };
    let recovered = crate::offline::salvage::recover(&config, dir.0.path(), None).unwrap();
    assert_eq!((recovered.index, recovered.revision), (OLD + 2, store_at(OLD + 2).revision()));
}

/// The snapshot of a single-member cluster lists only the leader.
#[tokio::test]
async fn recovers_from_crash_while_joining_single_member_cluster() {
    let dir = member_with_id(VOTER_ID + 1).await;
    let only_leader =
        Membership::new(vec![BTreeSet::from([VOTER_ID])], BTreeMap::from([(VOTER_ID, MemberInfo::default())]));
    let membership = StoredMembership::new(Some(log_id(1, 1)), only_leader.unwrap());
    save_snapshot(&dir.open().unwrap(), AppliedState { membership, ..applied_state(NEW) });
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(NEW)));
}

#[tokio::test]
async fn snapshot_from_diverged_history_is_rejected() {
    for (term, cause) in [(0, "from another history"), (2, "lacks entry 10 of term 2")] {
        let dir = member_with_id(VOTER_ID).await;
        save_snapshot(&dir.open().unwrap(), AppliedState { log_id: Some(log_id(term, OLD)), ..applied_state(OLD) });
        let error = open_error(&dir).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn last_corrupt_copies_are_not_quarantined() {
    let dir = member_with_id(VOTER_ID).await;
    let storage = dir.open().unwrap();
    save_snapshot(&storage, applied_state(OLD));
    purge(&storage.wal, OLD);
    drop(storage);
    std::fs::remove_dir_all(dir.state_dir().join("records")).unwrap();
    // Corrupt the trailing hash, so that the applied state is still readable.
    let name = dir.list("snapshot").swap_remove(0);
    corrupt_snapshot(&dir, &name, dir.state_dir().join("snapshot").join(&name).metadata().unwrap().len() - 1);
    let manifest = dir.state_dir().join("checkpoint/MANIFEST");
    let intact = fs::read(&RealDisk, &manifest).unwrap();
    fs::replace(&RealDisk, &manifest, &intact[..10]).unwrap();
    let error = open_error(&dir);
    assert!(matches!(error, Error::StateLost { index: OLD, .. }), "{error}");
    assert!(error.to_string().contains(&name) && error.to_string().contains("checkpoint/MANIFEST"), "{error}");

    fs::replace(&RealDisk, &manifest, &intact).unwrap();
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(OLD)));
}

/// A checkpoint may hold committed entries that only the peers had in their WALs.
#[tokio::test]
async fn force_new_cluster_prefers_checkpoint_ahead_of_wal() {
    let dir = member_with_id(VOTER_ID + 1).await;
    let mut storage = dir.open().unwrap();
    storage.store = Arc::new(store_at(OLD + 2));
    write_checkpoint(storage, applied_state(OLD + 2)).await;
    write_image(&dir.open().unwrap(), OLD - 3);
    for (force_new_cluster, index) in [(false, OLD - 3), (true, OLD + 2)] {
        let config = Config { data_dir: Some(dir.0.path().to_owned()), force_new_cluster, ..Config::for_test() };
        let storage = open(&config, None, &Arc::new(Metrics::new(&config)), &Clock::system()).unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(index).log_id);
    }
}
