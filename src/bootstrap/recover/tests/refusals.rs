//! Starts that are refused because a stored state contradicts the WAL. None may change a file.

use super::*;

const ME: u64 = 1;

/// The content of every file below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Option<u32>> {
    let mut found = BTreeMap::new();
    for path in RealDisk.read_dir(dir).unwrap().iter().map(|name| dir.join(name)) {
        found.insert(path.clone(), path.is_file().then(|| crc32fast::hash(&fs::read(&RealDisk, &path).unwrap())));
        if path.is_dir() {
            found.extend(files(&path));
        }
    }
    found
}

fn refusal(dir: &Dir) -> Error {
    let before = files(dir.0.path());
    let error = dir.open().map(drop).unwrap_err();
    assert_eq!(files(dir.0.path()), before, "{error}");
    error
}

/// A member at [`OLD`] that knows its id; it is the only voter if that is [`ME`].
async fn member_with_id(id: u64) -> Dir {
    let dir = member().await;
    dir.open().unwrap().data_dir.unwrap().set_ids(id, 8).unwrap();
    dir
}

fn save_snapshot(opened: &Opened, applied_state: AppliedState) {
    let store = store_at(index_of(&applied_state));
    opened.snapshots.save(&StateView { applied_state, meta: store.meta(), view: store.view() }).unwrap();
}

#[tokio::test]
async fn any_state_ahead_of_the_wal_refuses_the_start_of_the_only_voter() {
    for case in
        ["index image", "newest snapshot", "checkpoint", "checkpoint beside an image", "checkpoint without hint"]
    {
        let dir = member_with_id(ME).await;
        let mut opened = dir.open().unwrap();
        match case {
            "index image" => write_image(&opened, OLD + 2),
            "newest snapshot" => save_snapshot(&opened, applied_state(OLD + 2)),
            _ => {}
        }
        if case.starts_with("checkpoint") {
            let older_records = dir.0.path().join("older");
            RealDisk.create_dir(&older_records).unwrap();
            let records = dir.state().join("records");
            for name in dir.names("records") {
                std::fs::copy(records.join(&name), older_records.join(name)).unwrap();
            }
            opened.store = Arc::new(store_at(OLD + 2));
            write_checkpoint(opened, applied_state(OLD + 2)).await;
            std::fs::remove_dir_all(&records).unwrap();
            if case != "checkpoint" {
                RealDisk.rename(&older_records, &records).unwrap();
            }
            if case == "checkpoint without hint" {
                RealDisk.remove(&dir.state().join("checkpoint/APPLIED")).unwrap();
            }
        } else {
            drop(opened);
        }
        let error = refusal(&dir);
        let source = if case.starts_with("checkpoint") { "checkpoint" } else { case };
        assert!(
            error.is_damage() && error.to_string().contains(&format!("the {source} has applied")),
            "{case}: {error}"
        );
    }
}

#[tokio::test]
async fn recover_takes_the_index_image_if_that_is_the_newest_state() {
    let (dir, target) = (member_with_id(ME).await, tempfile::tempdir().unwrap());
    write_image(&dir.open().unwrap(), OLD + 2);
    let config = Config { data_dir: Some(target.path().join("recovered")), ..Config::default() };
    let recovered = crate::offline::salvage::recover(&config, dir.0.path(), None).unwrap();
    assert_eq!((recovered.index, recovered.revision), (OLD + 2, store_at(OLD + 2).revision()));
}

/// The snapshot of a cluster of one names only the leader.
#[tokio::test]
async fn a_member_that_was_killed_while_it_joined_a_cluster_of_one_starts() {
    let dir = member_with_id(ME + 1).await;
    let only_leader = Membership::new(vec![BTreeSet::from([ME])], BTreeMap::from([(ME, MemberInfo::default())]));
    let membership = StoredMembership::new(Some(log_id(1, 1)), only_leader.unwrap());
    save_snapshot(&dir.open().unwrap(), AppliedState { membership, ..applied_state(NEW) });
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(NEW)));
}

#[tokio::test]
async fn a_snapshot_of_another_history_is_refused() {
    for (term, cause) in [(0, "from another history"), (2, "lacks entry 10 of term 2")] {
        let dir = member_with_id(ME).await;
        save_snapshot(&dir.open().unwrap(), AppliedState { log_id: Some(log_id(term, OLD)), ..applied_state(OLD) });
        let error = refusal(&dir).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn the_last_corrupt_copies_of_the_state_are_not_quarantined() {
    let dir = member_with_id(ME).await;
    let opened = dir.open().unwrap();
    save_snapshot(&opened, applied_state(OLD));
    purge(&opened.log, OLD);
    drop(opened);
    std::fs::remove_dir_all(dir.state().join("records")).unwrap();
    // In the hash at the end, so that the applied state is still readable.
    let name = dir.names("snapshot").swap_remove(0);
    damage(&dir, &name, dir.state().join("snapshot").join(&name).metadata().unwrap().len() - 1);
    let manifest = dir.state().join("checkpoint/MANIFEST");
    let intact = fs::read(&RealDisk, &manifest).unwrap();
    fs::replace(&RealDisk, &manifest, &intact[..10]).unwrap();
    let error = refusal(&dir);
    assert!(matches!(error, Error::StateLost { index: OLD, .. }), "{error}");
    assert!(error.to_string().contains(&name) && error.to_string().contains("checkpoint/MANIFEST"), "{error}");

    fs::replace(&RealDisk, &manifest, &intact).unwrap();
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(OLD)));
}

/// A checkpoint may hold committed entries that only the peers had in their WALs.
#[tokio::test]
async fn the_last_member_of_a_cluster_prefers_a_checkpoint_that_is_ahead_of_its_wal() {
    let dir = member_with_id(ME + 1).await;
    let mut opened = dir.open().unwrap();
    opened.store = Arc::new(store_at(OLD + 2));
    write_checkpoint(opened, applied_state(OLD + 2)).await;
    write_image(&dir.open().unwrap(), OLD - 3);
    for (force_new_cluster, index) in [(false, OLD - 3), (true, OLD + 2)] {
        let config = Config { data_dir: Some(dir.0.path().to_owned()), force_new_cluster, ..Config::for_test() };
        let opened = open(&config, None, &Arc::new(Metrics::new(&config)), &Clock::system()).unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(index).log_id);
    }
}
