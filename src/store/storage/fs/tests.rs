//! Tests for the crash model of the simulated disk, and for its agreement with the real disk.

use super::*;

fn unsynced_file(disk: &SimDisk, path: &Path, bytes: &[u8]) -> Arc<dyn File> {
    let file = disk.open(path, OpenMode::Create).unwrap();
    file.write_at(0, bytes).unwrap();
    file
}

fn durable_file(disk: &SimDisk, path: &Path, bytes: &[u8]) -> Arc<dyn File> {
    let file = unsynced_file(disk, path, bytes);
    file.sync_all().unwrap();
    disk.sync_dir(parent_of(path)).unwrap();
    file
}

#[test]
fn page_buffer_is_aligned_and_zero_padded() {
    let mut pages = PageBuffer::default();
    let long = vec![7; 3 * PAGE_BYTES];
    for (parts, len) in [(vec![], 0), (vec![&b"a"[..], b"", b"bc"], PAGE_BYTES), (vec![&long[..]], 3 * PAGE_BYTES)] {
        let padded = pages.fill_from(&parts);
        assert_eq!((padded.len(), padded.as_ptr().addr() % PAGE_BYTES), (len, 0));
        let input = parts.concat();
        assert_eq!(padded[..input.len()], input);
        assert!(padded[input.len()..].iter().all(|byte| *byte == 0), "the padding contains stale bytes");
    }
    pages.shrink_to(PAGE_BYTES);
    assert_eq!(pages.bytes.capacity(), 0);
}

#[test]
fn unsynced_writes_survive_a_crash_with_the_given_probability() {
    let disk = SimDisk::new();
    let path = Path::new("f");
    let file = durable_file(&disk, path, b"old");
    file.write_at(0, b"new").unwrap();
    assert_eq!(read(&disk, path).unwrap(), b"new");
    disk.crash(0.0, 1);
    assert_eq!(read(&disk, path).unwrap(), b"old");
    let file = disk.open(path, OpenMode::Write).unwrap();
    file.write_at(0, b"new").unwrap();
    disk.crash(1.0, 1);
    assert_eq!(read(&disk, path).unwrap(), b"new");
    assert!(file.write_at(0, b"x").is_err(), "a crash must invalidate open handles");
}

#[test]
fn directory_changes_are_durable_only_after_a_directory_sync() {
    let disk = SimDisk::new();
    let (dir, path) = (Path::new("d"), Path::new("d/f"));
    disk.create_dir_all(dir).unwrap();
    unsynced_file(&disk, path, b"x").sync_all().unwrap();
    disk.crash(0.0, 1);
    assert!(disk.exists(dir).unwrap());
    assert!(!disk.exists(path).unwrap());
    durable_file(&disk, path, b"x");
    disk.rename(path, Path::new("d/g")).unwrap();
    disk.crash(0.0, 1);
    assert_eq!(disk.read_dir(dir).unwrap(), ["f"]);
    disk.rename(path, Path::new("d/g")).unwrap();
    disk.crash(1.0, 1);
    assert_eq!(disk.read_dir(dir).unwrap(), ["g"]);
}

#[test]
fn crash_tears_or_garbles_unsynced_pages() {
    let disk = SimDisk::new();
    let path = Path::new("f");
    let (mut torn, mut garbage) = (0, 0);
    for seed in 0..50 {
        durable_file(&disk, path, &[1; 2 * PAGE_BYTES]);
        disk.open(path, OpenMode::Write).unwrap().write_at(0, &[2; PAGE_BYTES]).unwrap();
        disk.crash(0.5, seed);
        let bytes = read(&disk, path).unwrap();
        assert_eq!(bytes[PAGE_BYTES..], [1; PAGE_BYTES], "a clean page changed");
        if bytes.chunks(512).all(|sector| sector == [1; 512] || sector == [2; 512]) {
            torn += u32::from(bytes[..PAGE_BYTES].contains(&1) && bytes.contains(&2));
        } else {
            garbage += 1;
        }
    }
    assert!(torn > 0 && garbage > 0, "{torn} {garbage}");
}

#[test]
fn retrying_a_failed_sync_does_not_persist_the_data() {
    let disk = SimDisk::new();
    let path = Path::new("f");
    let file = durable_file(&disk, path, b"old");
    file.write_at(0, b"new").unwrap();
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    assert!(file.sync_data().is_err());
    assert_eq!(read(&disk, path).unwrap(), b"new");
    file.sync_data().unwrap();
    disk.crash(1.0, 1);
    assert_eq!(read(&disk, path).unwrap(), b"old");
}

#[test]
fn direct_reads_bypass_the_page_cache() {
    let disk = SimDisk::new();
    let path = Path::new("f");
    let file = durable_file(&disk, path, &[1; PAGE_BYTES]);
    let read = || {
        let mut pages = PageBuffer::default();
        let page = pages.fill_from(&[&[0; PAGE_BYTES]]);
        assert_eq!(disk.open(path, OpenMode::Direct).unwrap().read_at(0, page).unwrap(), PAGE_BYTES);
        page[0]
    };
    file.write_at(0, &[2; PAGE_BYTES]).unwrap();
    assert_eq!(read(), 2);
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    assert!(file.sync_data().is_err());
    assert_eq!((read(), super::read(&disk, path).unwrap()[0]), (1, 2));
}

#[test]
fn disk_space_is_tracked_and_released() {
    let disk = SimDisk::new();
    disk.set_faults(Faults { capacity_bytes: Some(10_000), ..Faults::default() });
    let file = disk.open(Path::new("f"), OpenMode::Create).unwrap();
    file.preallocate(8_000).unwrap();
    file.write_at(7_000, &[1; 1_000]).unwrap();
    let full = file.write_at(7_500, &[1; 5_000]).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    file.set_len(100).unwrap();
    assert_eq!(disk.used_bytes(), 100);
    disk.remove(Path::new("f")).unwrap();
    disk.sync_dir(Path::new(".")).unwrap();
    drop(file);
    assert_eq!(disk.used_bytes(), 0);
}

#[test]
fn all_calls_fail_after_power_off_until_reboot() {
    let disk = SimDisk::new();
    let path = Path::new("f");
    let file = durable_file(&disk, path, b"old");
    disk.set_faults(Faults { power_off_after: Some(1), ..Faults::default() });
    file.write_at(0, b"new").unwrap();
    assert!(file.sync_data().is_err());
    assert!(file.read_at(0, &mut [0]).is_err());
    assert!(disk.open(path, OpenMode::Read).is_err());
    disk.crash(0.0, 1);
    assert_eq!(read(&disk, path).unwrap(), b"old");
}

#[test]
fn both_disks_agree_on_reads_lengths_and_locks() {
    let dir = tempfile::tempdir().unwrap();
    let disks: [(&dyn Disk, &Path); 2] = [(&RealDisk, dir.path()), (&SimDisk::new(), Path::new("/base"))];
    for (disk, base) in disks {
        let inner = base.join("a/b");
        disk.create_dir_all(&inner).unwrap();
        let path = inner.join("f");
        replace(disk, &path, b"hello").unwrap();
        assert_eq!(disk.read_dir(&inner).unwrap(), ["f"]);
        assert_eq!(disk.read_dir(base).unwrap(), ["a"]);
        let file = disk.open(&path, OpenMode::Write).unwrap();
        let mut buffer = [9; 8];
        assert_eq!(file.read_at(3, &mut buffer).unwrap(), 2);
        file.preallocate(6_000).unwrap();
        file.preallocate(100).unwrap();
        assert_eq!(file.len().unwrap(), 6_000);
        assert_eq!(file.read_at(3, &mut buffer).unwrap(), 8);
        assert_eq!(&buffer, b"lo\0\0\0\0\0\0");
        file.set_len(4).unwrap();
        file.sync_all().unwrap();
        assert_eq!(read(disk, &path).unwrap(), b"hell");
        assert_eq!(disk.open(&inner.join("g"), OpenMode::Write).err().unwrap().kind(), io::ErrorKind::NotFound);
        let lock = disk.lock(&inner.join("lock")).unwrap();
        assert!(lock.is_some());
        assert!(disk.lock(&inner.join("lock")).unwrap().is_none());
        drop(lock);
        // A child process that another test has just forked inherits the lock until it calls
        // `exec`.
        while disk.lock(&inner.join("lock")).unwrap().is_none() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        disk.remove(&path).unwrap();
        assert_eq!(disk.kind(&path).unwrap(), None);
    }
}

#[test]
fn concurrent_create_dir_all_with_a_shared_parent_succeeds() {
    let (root, barrier) = (tempfile::tempdir().unwrap(), std::sync::Barrier::new(4));
    let create = |name: &str| {
        let round = |round: u32| {
            barrier.wait();
            RealDisk.create_dir_all(&root.path().join(format!("{round}/shared/{name}"))).err()
        };
        (0..50).filter_map(round).map(|error| error.to_string()).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        for thread in ["a", "b", "c", "d"].map(|name| scope.spawn(move || create(name))) {
            assert_eq!(thread.join().unwrap(), [""; 0]);
        }
    });
}
