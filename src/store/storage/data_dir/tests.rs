//! Tests data directory creation, locking, validation and crash safety.

use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::Encryption;

use super::*;
use crate::storage::fs::{Faults, RealDisk, SimDisk};
use crate::storage::wal::{Wal, WalOptions};

fn open_error(disk: &SimDisk, wal_dir: Option<&str>) -> String {
    let opened = DataDir::open(Arc::new(disk.clone()), Path::new("/data"), wal_dir.map(Path::new));
    opened.err().expect("open must fail").to_string()
}

fn open(disk: &SimDisk) -> DataDir {
    DataDir::open(Arc::new(disk.clone()), Path::new("/data"), None).unwrap()
}

fn put(disk: &SimDisk, path: &str, bytes: &[u8]) {
    let path = Path::new(path);
    disk.create_dir_all(fs::parent_of(path)).unwrap();
    disk.open(path, OpenMode::Create).unwrap().write_at(0, bytes).unwrap();
}

/// Creates the WAL and commits the directory, as a first startup does.
fn initialize(dir: &mut DataDir) {
    Wal::open(dir.disk().clone(), dir.wal_dir(), WalOptions::in_memory(Clock::system())).unwrap();
    dir.commit().unwrap();
}

#[test]
fn new_directory_is_private_and_new_until_committed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("a/b");
    let mut dir = DataDir::open(Arc::new(RealDisk), &path, None).unwrap();
    assert!(dir.is_new());
    assert_eq!(dir.wal_dir(), path.join("member/log"));
    for created in [path.as_path(), &path.join("member"), dir.wal_dir(), &dir.state_dir()] {
        let mode = rustix::fs::stat(created).unwrap().st_mode;
        assert_eq!(mode & 0o777, 0o700, "{}", created.display());
    }
    initialize(&mut dir);
    for version in ["version", "member/version"] {
        assert_eq!(fs::read(&RealDisk, &path.join(version)).unwrap(), b"3\n");
    }
    let error = DataDir::open(Arc::new(RealDisk), &path, None).err().unwrap().to_string();
    assert!(error.contains(&format!("{} is in use by another process (pid {})", path.display(), std::process::id())));
    drop(dir);
    assert!(!DataDir::open(Arc::new(RealDisk), &path, None).unwrap().is_new());
}

#[test]
fn open_waits_for_lock_held_by_same_process() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = DataDir::open(Arc::new(RealDisk), temp_dir.path(), None).unwrap();
    std::thread::scope(|scope| {
        let again = scope.spawn(|| DataDir::open(Arc::new(RealDisk), temp_dir.path(), None).map(drop));
        std::thread::sleep(Duration::from_millis(100));
        drop(dir);
        again.join().unwrap().unwrap();
    });
}

#[test]
fn creation_survives_power_failure_at_any_point() {
    for boundary in 0..200 {
        for keep in [0.0, 0.5, 1.0] {
            let disk = SimDisk::new();
            disk.set_faults(Faults { power_off_after: Some(boundary), ..Faults::default() });
            let make = || -> Option<DataDir> {
                let mut dir = DataDir::open(Arc::new(disk.clone()), Path::new("/data"), None).ok()?;
                let options = WalOptions { must_exist: !dir.is_new(), ..WalOptions::in_memory(Clock::system()) };
                Wal::open(dir.disk().clone(), dir.wal_dir(), options).ok()?;
                dir.commit().ok()?;
                Some(dir)
            };
            let committed = make().is_some();
            disk.crash(keep, boundary);
            let again = make().expect("opens after the power failure");
            drop(again);
            disk.crash(0.0, boundary);
            let durable = make().expect("opens after the second power failure");
            assert!(!durable.is_new());
            if committed {
                return;
            }
        }
    }
    panic!("the directory was never committed");
}

#[test]
fn wal_directory_is_locked_too() {
    let disk = SimDisk::new();
    let wal_dir = Path::new("/wal");
    let first = DataDir::open(Arc::new(disk.clone()), Path::new("/other"), Some(wal_dir)).unwrap();
    assert_eq!(first.wal_dir(), wal_dir);
    assert!(open_error(&disk, Some("/wal")).starts_with("/wal is in use by another process (pid "));
    drop(first);
    DataDir::open(Arc::new(disk), Path::new("/data"), Some(wal_dir)).unwrap();
}

#[test]
fn etcd_directory_is_rejected_with_next_steps() {
    for inside in ["/data/member/snap/db".to_owned(), format!("/data/member/wal/{}", etcd_wal::FIRST_FILE)] {
        let disk = SimDisk::new();
        put(&disk, &inside, b"etcd");
        let error = open_error(&disk, None);
        assert!(error.contains("kelson snapshot restore"), "{error}");
        assert!(!disk.exists(Path::new("/data/lock")).unwrap(), "nothing is written there");
    }
}

#[test]
fn newer_or_invalid_version_is_rejected() {
    let disk = SimDisk::new();
    initialize(&mut open(&disk));
    for version in ["/data/version", "/data/member/version"] {
        put(&disk, version, b"4\n");
        assert!(open_error(&disk, None).starts_with("/data has format 4, this version reads up to 3"));
        put(&disk, version, b"1\n");
    }
    for bad in [&b""[..], b"0", b"one", b"\xff"] {
        put(&disk, "/data/member/version", bad);
        assert!(open_error(&disk, None).starts_with("/data/member/version does not hold a format number"));
    }
}

#[test]
fn non_directory_or_read_only_path_is_named_in_error() {
    let disk = SimDisk::new();
    put(&disk, "/data", b"x");
    assert!(open_error(&disk, None).starts_with("/data is not a directory"));
    let disk = SimDisk::new();
    disk.set_faults(Faults { read_only: true, ..Faults::default() });
    assert!(open_error(&disk, None).contains("/data/member cannot be written"));
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("file");
    RealDisk.open(&file, OpenMode::Create).unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = DataDir::open(Arc::new(RealDisk), &path, None).err().unwrap();
        assert!(matches!(error, Error::NotADirectory(_)), "{error}");
    }
}

#[test]
fn corrupt_key_list_is_repaired_from_its_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    let key_file = temp_dir.path().join("keys");
    std::fs::write(&key_file, "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n").unwrap();
    let encryption = Encryption { key_file: Some(key_file), ..Encryption::default() };
    let disk = SimDisk::new();
    initialize(&mut open(&disk));
    let unlock = |fail_read_after| {
        let dir = open(&disk);
        disk.set_faults(Faults { fail_read_after, ..Faults::default() });
        let mut dir = dir.unlock(&encryption).unwrap();
        dir.commit().unwrap();
        dir.cipher().unwrap().current_id()
    };
    let before = files(&disk);
    drop(open(&disk).unlock(&encryption).unwrap());
    assert_eq!(files(&disk), before, "a new key is written only on commit");
    let id = unlock(None);
    let copies = ["keys", "keys.copy"].map(|name| Path::new("/data/member").join(name));
    for corrupt in &copies {
        disk.flip_bit(corrupt, 20, 0).unwrap();
        assert_eq!(unlock(None), id);
        let [one, other] = copies.each_ref().map(|path| fs::read(&disk, path).unwrap());
        assert_eq!(one, other);
    }
    assert_eq!(unlock(Some(0)), id, "the first copy is unreadable");
}

#[test]
fn existing_member_without_wal_directory_is_rejected() {
    let disk = SimDisk::new();
    let mut dir = DataDir::open(Arc::new(disk.clone()), Path::new("/data"), Some(Path::new("/wal"))).unwrap();
    initialize(&mut dir);
    drop(dir);
    assert!(open_error(&disk, Some("/mistyped")).contains("WAL should be in /mistyped"));
    assert!(!disk.exists(Path::new("/mistyped")).unwrap());
}

fn claim(disk: &SimDisk, data_dir: &str) -> Result<RestoreClaim, Error> {
    RestoreClaim::begin(Arc::new(disk.clone()), Path::new(data_dir))
}

#[test]
fn restore_target_is_created_with_its_marker() {
    for path in ["/new", "/new/", "/a/./new//"] {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/a")).unwrap();
        let claim = claim(&disk, path).unwrap();
        assert!(is_restoring(&disk, Path::new(path)).unwrap(), "{path}");
        disk.create_dir_all(&Path::new(path).join("member/state")).unwrap();
        claim.abort().unwrap();
        assert_eq!(disk.read_dir(Path::new("/a")).unwrap(), Vec::<String>::new());
    }
}

/// Operators often restore into `<dir>.new` and then swap the two directories.
#[test]
fn restore_does_not_take_over_existing_dot_new_directory() {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/data.new/member")).unwrap();
    let error = claim(&disk, "/data").err().unwrap().to_string();
    assert!(error.contains("/data.new is in the way"), "{error}");
    assert_eq!(disk.kind(Path::new("/data")).unwrap(), None);
    assert!(disk.exists(Path::new("/data.new/member")).unwrap());
}

#[test]
fn overlapping_commands_leave_a_claimed_or_restored_directory_unchanged() {
    let disk = SimDisk::new();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let data = Path::new("/data");
    let assert_refuses_others = || {
        let before = files(&disk);
        assert!(matches!(claim(&disk, "/data"), Err(Error::InUse { .. })));
        assert!(matches!(DataDir::open_for_restore(shared.clone(), data, None), Err(Error::InUse { .. })));
        assert!(matches!(discard_interrupted_replay(&shared, data, None), Ok(()) | Err(Error::InUse { .. })));
        assert_eq!(files(&disk), before);
    };
    let mut first = claim(&disk, "/data").unwrap();
    assert_refuses_others();
    let mut dir = first.open(None).unwrap();
    Wal::open(dir.disk().clone(), dir.wal_dir(), WalOptions::in_memory(Clock::system())).unwrap();
    dir.finish_restore().unwrap();
    drop((dir, first));
    assert_refuses_others();
}

#[test]
fn restore_does_not_mark_the_directory_of_a_starting_member() {
    let disk = SimDisk::new();
    let _starting = open(&disk);
    let before = files(&disk);
    assert!(matches!(claim(&disk, "/data"), Err(Error::InUse { .. })));
    assert_eq!(files(&disk), before);
}

#[test]
fn failed_restore_removes_only_its_own_files() {
    let disk = SimDisk::new();
    let mut first = claim(&disk, "/data").unwrap();
    drop(first.open(Some(Path::new("/data/disk/wal"))).unwrap());
    first.abort().unwrap();
    assert!(!disk.exists(Path::new("/data")).unwrap());

    let mut second = claim(&disk, "/data").unwrap();
    put(&disk, "/data/notes", b"text");
    put(&disk, "/wal/0000000000000001.log", b"another member's");
    assert!(matches!(second.open(Some(Path::new("/wal"))), Err(Error::InUse { .. })));
    second.abort().unwrap();
    assert_eq!(disk.read_dir(Path::new("/data")).unwrap(), ["notes"]);
    assert_eq!(disk.read_dir(Path::new("/wal")).unwrap(), ["0000000000000001.log"]);
}

#[test]
fn restore_target_may_be_inside_its_wal_directory() {
    let disk = SimDisk::new();
    let dir = claim(&disk, "/volume/data").unwrap().open(Some(Path::new("/volume"))).unwrap();
    assert!(dir.is_new());
}

#[test]
fn marker_of_a_killed_recovery_is_not_discarded() {
    let disk = SimDisk::new();
    drop(claim(&disk, "/data").unwrap());
    put(&disk, "/data/kelson-scratch-1/in-use", b"");
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    discard_interrupted_replay(&shared, Path::new("/data"), None).unwrap();
    assert!(is_restoring(&disk, Path::new("/data")).unwrap());
}

#[test]
fn retry_never_removes_the_only_marker() {
    let disk = SimDisk::new();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let assert_only_marked = || assert_eq!(disk.read_dir(Path::new("/data/member")).unwrap(), ["restoring"]);
    // There is no outer marker if only `member/` is writable.
    put(&disk, "/data/member/restoring", b"");
    put(&disk, "/data/member/state/data/1.data", b"partial");
    discard_interrupted_replay(&shared, Path::new("/data"), None).unwrap();
    assert_only_marked();
    let mut retry = claim(&disk, "/data").unwrap();
    drop(retry.open(None).unwrap());
    retry.abort().unwrap();
    assert_only_marked();
    assert!(is_vacant(&disk, Path::new("/data")).unwrap());

    // Only `member/` is a volume, and the next container has a new parent directory.
    disk.remove(Path::new("/data/restoring")).unwrap();
    assert!(open_error(&disk, None).contains("is incomplete"));
}

#[test]
fn start_removes_the_marker_of_a_restore_that_a_member_has_replaced() {
    let disk = SimDisk::new();
    initialize(&mut open(&disk));
    put(&disk, "/data/restoring", b"");
    open(&disk).commit().unwrap();
    remove_all(&disk, Path::new("/data/member")).unwrap();
    assert!(open(&disk).is_new());
}

#[test]
fn migration_does_not_resume_over_a_copied_member() {
    let disk = SimDisk::new();
    drop(claim(&disk, "/data").unwrap().open(None).unwrap());
    // The WAL of the copied member is elsewhere.
    for label in ["incarnation-00000000000000aa", "state/state-of-00000000000000aa"] {
        put(&disk, &format!("/data/member/{label}"), b"");
    }
    put(&disk, "/data/member/version", b"3\n");
    put(&disk, "/data/member/state/data/1.data", b"the copied member's");
    let before = files(&disk);
    let reopened = DataDir::open_for_restore(Arc::new(disk.clone()), Path::new("/data"), None);
    assert!(matches!(reopened, Err(Error::Mixed(_))));
    assert_eq!(files(&disk), before);
}

#[test]
fn migration_does_not_resume_over_etcd_data() {
    let disk = SimDisk::new();
    drop(claim(&disk, "/data").unwrap());
    put(&disk, "/data/member/wal/0000000000000000-0000000000000000.wal", b"etcd's");
    let before = files(&disk);
    let reopened = DataDir::open_for_restore(Arc::new(disk.clone()), Path::new("/data"), None);
    assert!(matches!(reopened, Err(Error::Etcd(_))));
    assert_eq!(files(&disk), before);
}

/// Returns every path on the disk, with the checksum of each file.
fn files(disk: &SimDisk) -> Vec<(PathBuf, Option<u32>)> {
    let (mut entries, mut dirs) = (Vec::new(), vec![PathBuf::from("/")]);
    while let Some(dir) = dirs.pop() {
        for path in disk.read_dir(&dir).unwrap().iter().map(|name| dir.join(name)) {
            let is_dir = disk.kind(&path).unwrap() == Some(Kind::Dir);
            entries.push((path.clone(), (!is_dir).then(|| crc32c::crc32c(&fs::read(disk, &path).unwrap()))));
            dirs.extend(is_dir.then_some(path));
        }
    }
    entries
}

const DATABASE: &[u8] = include_bytes!("../../../../tests/fixtures/etcd-3.7.3.snapshot");
const SNAPSHOT: &str = "/data/member/state/snapshot/0000000000000001.db";

fn put_durably(disk: &SimDisk, path: &str, bytes: &[u8]) {
    disk.create_dir_all(fs::parent_of(Path::new(path))).unwrap();
    fs::replace(disk, Path::new(path), bytes).unwrap();
}

/// An etcd member whose WAL is in `/wal` and has a snapshot at entry 1.
fn etcd_member() -> SimDisk {
    let disk = SimDisk::new();
    let state = etcd_wal::HardState { term: 2, vote: 1, commit: 1 };
    let snapshot = etcd_wal::Snapshot { index: Some(1), term: Some(1), conf_state: None };
    put_durably(&disk, &format!("/wal/{}", etcd_wal::FIRST_FILE), &etcd_wal::encode(1, 7, &[], state, &snapshot));
    put_durably(&disk, "/data/member/snap/db", DATABASE);
    disk
}

/// An [`etcd_member`] that an earlier release has imported and whose `member/` was then moved.
fn legacy_member() -> SimDisk {
    let disk = etcd_member();
    Wal::open(Arc::new(disk.clone()), Path::new("/wal"), WalOptions::in_memory(Clock::system())).unwrap();
    put_durably(&disk, "/data/member/identity", br#"{"member_id": "1", "cluster_id": "7"}"#);
    put_durably(&disk, SNAPSHOT, b"state");
    disk
}

fn start(disk: &SimDisk) -> Result<DataDir, Error> {
    let mut dir = DataDir::open(Arc::new(disk.clone()), Path::new("/data"), Some(Path::new("/wal")))?;
    assert!(!dir.is_new());
    dir.commit()?;
    dir.finish_takeover().map(|()| dir)
}

/// Checks that the member is complete in the current layout, and that etcd's database is kept.
fn expect_current_layout(disk: &SimDisk) {
    let dir = start(disk).unwrap();
    assert_eq!(dir.ids().unwrap(), Some((1, 7)));
    assert!(dir.unrecorded_etcd().unwrap().is_none());
    let read = |path: &str| fs::read(disk, Path::new(path)).unwrap();
    assert_eq!((read(SNAPSHOT), read("/data/member/version")), (b"state".to_vec(), b"3\n".to_vec()));
    assert!(read("/data/member/snap/0000000000000001.snap.db") == DATABASE && read("/data/member/snap/db").is_empty());
    assert!(disk.read_dir(Path::new("/wal")).unwrap().iter().any(|name| name.starts_with("wal-of-")));
}

/// Cuts the power at every write boundary of `work`, and checks the disk after each cut.
fn crash_at_every_write(make: fn() -> SimDisk, work: fn(&SimDisk) -> Result<(), Error>, check: fn(&SimDisk)) {
    for keep in [0.0, 0.5, 1.0] {
        for boundary in 0.. {
            let disk = make();
            disk.set_faults(Faults { power_off_after: Some(boundary), ..Faults::default() });
            let is_done = work(&disk).is_ok() && disk.sync_dir(Path::new("/")).is_ok();
            disk.crash(keep, boundary);
            check(&disk);
            if is_done {
                assert!(boundary > 20);
                break;
            }
        }
    }
}

#[test]
fn layout_upgrade_survives_power_failure_at_any_point() {
    crash_at_every_write(legacy_member, |disk| start(disk).map(drop), expect_current_layout);
}

#[test]
fn import_completes_or_restarts_after_power_failure() {
    fn import(disk: &SimDisk) -> Result<(), Error> {
        let mut dir = DataDir::open_for_import(Arc::new(disk.clone()), Path::new("/data"), Some(Path::new("/wal")))?;
        dir.set_ids(1, 7)?;
        let wal = Wal::open(dir.disk().clone(), dir.wal_dir(), WalOptions::in_memory(Clock::system()));
        wal.map(drop).map_err(io::Error::other).map_err(io_error("open", dir.wal_dir()))?;
        ensure_dir(disk, &dir.snapshot_dir())?;
        fs::replace(disk, Path::new(SNAPSHOT), b"state").map_err(io_error("write", Path::new(SNAPSHOT)))?;
        dir.finish_import()?;
        dir.finish_takeover()
    }
    crash_at_every_write(etcd_member, import, |disk| {
        if classify(disk, Path::new("/data"), Some(Path::new("/wal"))).unwrap() == Contents::Etcd {
            import(disk).unwrap();
        }
        expect_current_layout(disk);
    });
}

#[test]
fn full_disk_postpones_layout_upgrade_but_not_startup() {
    let disk = legacy_member();
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes()), ..Faults::default() });
    for _ in 0..2 {
        start(&disk).unwrap();
        assert!(!disk.exists(Path::new("/data/member/version")).unwrap());
    }
    disk.set_faults(Faults::default());
    expect_current_layout(&disk);
}

#[test]
fn open_writes_nothing_and_supports_read_only_disk() {
    let disk = legacy_member();
    let (data, wal) = (Path::new("/data"), Some(Path::new("/wal")));
    for _ in 0..2 {
        let before = files(&disk);
        drop(DataDir::open(Arc::new(disk.clone()), data, wal).unwrap());
        disk.set_faults(Faults { read_only: true, ..Faults::default() });
        drop(DataDir::open_read_only(Arc::new(disk.clone()), data, wal).unwrap());
        assert_eq!(files(&disk), before);
        disk.set_faults(Faults::default());
        start(&disk).unwrap();
    }
}

#[test]
fn current_and_earlier_releases_lock_each_other_out() {
    let disk = legacy_member();
    for lock in ["/data/lock", "/wal/lock"].map(Path::new) {
        let earlier = disk.lock(lock).unwrap();
        assert!(matches!(start(&disk), Err(Error::InUse { .. })));
        drop(earlier);
    }
    let disk = legacy_member();
    let _running = start(&disk).unwrap();
    assert!(["/data/lock", "/wal/lock"].iter().all(|lock| disk.lock(Path::new(lock)).unwrap().is_none()));
}

#[test]
fn truncated_resync_marker_deletes_nothing() {
    let disk = legacy_member();
    let dir = start(&disk).unwrap();
    put(&disk, "/data/member/refetching", b"");
    assert_eq!(dir.begin_resync().unwrap(), "damaged-1");
    assert!(disk.exists(Path::new("/data/member/state/damaged-1/snapshot/0000000000000001.db")).unwrap());
}

#[test]
fn failed_restore_leaves_a_directory_alone_that_replaced_its_own() {
    let root = tempfile::tempdir().unwrap();
    let target = root.path().join("data");
    let mut claim = RestoreClaim::begin(Arc::new(fs::RealDisk), &target).unwrap();
    drop(claim.open(None).unwrap());
    std::fs::rename(&target, root.path().join("aside")).unwrap();
    std::fs::create_dir_all(target.join("member/log")).unwrap();
    let files = ["member/identity", "member/log/0000000001.log", "version"].map(|name| target.join(name));
    files.iter().for_each(|file| std::fs::write(file, "other").unwrap());

    let error = claim.abort().unwrap_err().to_string();
    assert!(error.contains("was replaced while it was in use"), "{error}");
    assert!(files.iter().all(|file| file.exists()));
}

#[test]
fn wal_dir_that_stays_in_place_is_left_alone_once_the_data_dir_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let [target, wal_dir] = ["data", "wal"].map(|name| root.path().join(name));
    let mut claim = RestoreClaim::begin(Arc::new(fs::RealDisk), &target).unwrap();
    let dir = claim.open(Some(&wal_dir)).unwrap();
    std::fs::rename(&target, root.path().join("aside")).unwrap();
    std::fs::create_dir_all(target.join("member")).unwrap();

    let error = fs::replace(&**dir.disk(), &wal_dir.join("0000000002.log"), b"own").unwrap_err().to_string();
    assert!(error.contains("was replaced while it was in use"), "{error}");
}

#[test]
fn wal_dir_is_left_alone_once_the_contents_of_the_member_are_replaced() {
    let root = tempfile::tempdir().unwrap();
    let [data_dir, wal_dir] = ["data", "wal"].map(|name| root.path().join(name));
    let dir = DataDir::open(Arc::new(fs::RealDisk), &data_dir, Some(&wal_dir)).unwrap();
    std::fs::rename(dir.state_dir(), root.path().join("aside")).unwrap();
    std::fs::create_dir(dir.state_dir()).unwrap();

    for path in [wal_dir.join("0000000002.log"), data_dir.join("member/history")] {
        let error = fs::replace(&**dir.disk(), &path, b"own").unwrap_err().to_string();
        assert!(error.contains("was replaced while it was in use"), "{error}");
    }
}
