//! Tests of starts that fail because a stored state contradicts the WAL. None may change a file.

use super::*;

pub(super) const VOTER_ID: u64 = 1;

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

pub(super) fn open_error(dir: &TestDir) -> Error {
    let before = file_checksums(dir.0.path());
    let error = dir.open().map(drop).unwrap_err();
    assert_eq!(file_checksums(dir.0.path()), before, "{error}");
    error
}

/// Creates a member at [`OLD`] with a stored ID. It is the sole voter if `id` is [`VOTER_ID`].
fn member_with_id(id: u64) -> TestDir {
    let dir = member();
    dir.open().unwrap().data_dir.unwrap().set_ids(id, 8).unwrap();
    dir
}

#[test]
fn sole_voter_rejects_manifest_ahead_of_wal() {
    let dir = member_with_id(VOTER_ID);
    save(&dir.open().unwrap(), applied_state(OLD + 2));
    let error = open_error(&dir);
    assert!(error.is_corruption() && error.to_string().contains("the manifest has applied"), "{error}");
}

#[test]
fn unmounted_wal_disk_changes_nothing() {
    let dir = member();
    let (segment, moved) = (dir.0.path().join("member/log/0000000001.log"), dir.0.path().join("away"));
    RealDisk.rename(&segment, &moved).unwrap();
    assert!(matches!(open_error(&dir), Error::DataDir(kelson_store::storage::data_dir::Error::EmptyLog(_))));
    RealDisk.rename(&moved, &segment).unwrap();
    assert_state(&dir.open().unwrap(), OLD);
}

#[test]
fn salvage_uses_manifest_ahead_of_wal() {
    let (dir, target) = (member_with_id(VOTER_ID), tempfile::tempdir().unwrap());
    save(&dir.open().unwrap(), applied_state(OLD + 2));
    let config = Config { data_dir: Some(target.path().join("recovered")), ..Config::default() };
    let recovered = crate::offline::salvage::recover(&config, dir.0.path(), None).unwrap();
    assert_eq!((recovered.index, recovered.revision), (OLD + 2, store_at(OLD + 2).revision()));
}

/// The snapshot of a single-member cluster lists only the leader.
#[test]
fn recovers_from_crash_while_joining_single_member_cluster() {
    let dir = member_with_id(VOTER_ID + 1);
    let only_leader =
        Membership::new(vec![BTreeSet::from([VOTER_ID])], BTreeMap::from([(VOTER_ID, MemberInfo::default())]));
    let membership = StoredMembership::new(Some(log_id(1, 1)), only_leader.unwrap());
    save(&dir.open().unwrap(), AppliedState { membership, ..applied_state(NEW) });
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(NEW)));
}

#[test]
fn snapshot_from_diverged_history_is_rejected() {
    for (term, cause) in [(0, "from another history"), (2, "lacks entry 10 of term 2")] {
        let dir = member_with_id(VOTER_ID);
        let data_dir = dir.open().unwrap().data_dir.unwrap();
        let snapshots = Snapshots::for_replacement(&data_dir, false).unwrap();
        snapshots.save(&store_at(OLD), AppliedState { log_id: Some(log_id(term, OLD)), ..applied_state(OLD) }).unwrap();
        drop(data_dir);
        let error = open_error(&dir).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn last_corrupt_copies_are_left_in_place() {
    let dir = member_with_id(VOTER_ID);
    purge(&dir.open().unwrap().wal, OLD);
    for names in [&["0000000001.data"][..], &kelson_store::persist::manifest::NAMES] {
        let paths: Vec<_> = names.iter().map(|name| dir.state_dir().join("data").join(name)).collect();
        let intact = fs::read(&RealDisk, &paths[0]).unwrap();
        let flipped = [&intact[..30], &[!intact[30]], &intact[31..]].concat();
        for content in [Some(&flipped[..]), Some(&intact[..intact.len() / 2]), Some(&[][..]), None] {
            for path in &paths {
                content.map_or_else(|| RealDisk.remove(path), |bytes| fs::replace(&RealDisk, path, bytes)).unwrap();
            }
            let error = open_error(&dir);
            assert!(matches!(error, Error::StateLost { index: OLD, .. }), "{error}");
            assert!(error.to_string().to_lowercase().contains(&names[0].to_lowercase()), "{error}");
        }
        fs::replace(&RealDisk, &paths[0], &intact).unwrap();
        assert_state(&dir.open().unwrap(), OLD);
    }
}

#[test]
fn data_files_of_another_member_at_the_same_index_are_rejected() {
    let (dir, other) = (member_with_id(VOTER_ID), member_with_id(VOTER_ID));
    RealDisk.rename(&dir.state_dir().join("data"), &other.0.path().join("away")).unwrap();
    RealDisk.rename(&other.state_dir().join("data"), &dir.state_dir().join("data")).unwrap();
    let error = open_error(&dir);
    assert!(!error.is_corruption() && error.to_string().contains("data belongs to a different member"), "{error}");
}

/// Some copying tools skip empty files.
#[test]
fn member_without_labels_keeps_the_incarnation_of_its_manifest() {
    let dir = member_with_id(VOTER_ID);
    for (parent, prefix) in [("member", "incarnation-"), ("member/log", "wal-of-"), ("member/state", "state-of-")] {
        let parent = dir.0.path().join(parent);
        let label = RealDisk.read_dir(&parent).unwrap().into_iter().find(|name| name.starts_with(prefix));
        RealDisk.remove(&parent.join(label.unwrap())).unwrap();
    }
    for _ in 0..2 {
        assert_state(&dir.open().unwrap(), OLD);
    }
}
