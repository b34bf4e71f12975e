//! Tests of the disk model, and of a real mount if `/dev/fuse` is available.

use std::ffi::OsStr;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use super::*;

/// Gives the test's thread its own mount namespace. Returns false if it cannot mount chaosfs.
fn prepare_to_mount() -> bool {
    let can_mount = Path::new("/dev/fuse").exists() && enter_mount_namespace().is_ok();
    if !can_mount {
        eprintln!("skipping the mount test: it requires root and /dev/fuse");
    }
    can_mount
}

fn name(text: &str) -> &OsStr {
    OsStr::new(text)
}

/// Creates a disk with one empty file whose directory entry is durable.
fn disk_with_file() -> (Disk, u64) {
    let mut disk = Disk::new(Directories::Strict);
    let ino = disk.make(ROOT, name("f"), Kind::File, 0o644, None).unwrap();
    disk.sync(ROOT).unwrap();
    (disk, ino)
}

fn cut(disk: &mut Disk, keep: f64) -> Cut {
    disk.power_cut(keep, &mut Rng::new(1))
}

fn content(disk: &mut Disk, path: &str) -> Option<Vec<u8>> {
    let ino = disk.resolve(Path::new(path)).ok()?;
    let size = disk.attributes(ino).unwrap().size;
    Some(disk.read(ino, 0, size as usize).unwrap())
}

#[test]
fn power_cut_loses_unsynced_writes() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"old").unwrap();
    disk.sync(ino).unwrap();
    disk.write(ino, 0, b"new and longer").unwrap();
    assert_eq!(disk.pages_dirty(), 1);
    let cut = cut(&mut disk, 0.0);
    assert_eq!((cut.pages_dirty, cut.pages_lost), (1, 1));
    assert_eq!(content(&mut disk, "f").unwrap(), b"old");
}

#[test]
fn surviving_pages_may_be_torn() {
    let (mut disk, ino) = disk_with_file();
    disk.faults.small_sectors = true;
    let data: Vec<u8> = (0..PAGE * 64).map(|i| (i % 251) as u8 | 1).collect();
    disk.write(ino, 0, &data).unwrap();
    let cut = cut(&mut disk, 1.0);
    assert_eq!((cut.pages_dirty, cut.pages_lost), (64, 0));
    assert!(cut.pages_torn > 0, "one in eight of 64 pages should be torn");
    let after = content(&mut disk, "f").unwrap();
    for (sector, (new, kept)) in data.chunks(SECTOR).zip(after.chunks(SECTOR)).enumerate() {
        assert!(kept == new || kept.iter().all(|&byte| byte == 0), "sector {sector} is neither old nor new");
    }
}

#[test]
fn large_sector_tear_corrupts_synced_data() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, &[1; PAGE * 64]).unwrap();
    disk.sync(ino).unwrap();
    disk.write(ino, 0, &[2; PAGE * 64]).unwrap();
    cut(&mut disk, 1.0);
    let after = content(&mut disk, "f").unwrap();
    assert!(after.chunks(SECTOR).any(|sector| sector != [1; SECTOR] && sector != [2; SECTOR]));
}

#[test]
fn synchronous_write_persists_only_its_own_pages() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, &[1; PAGE]).unwrap();
    disk.write(ino, PAGE as u64, &[2; PAGE]).unwrap();
    disk.sync_written(ino, PAGE as u64, PAGE).unwrap();
    assert_eq!(cut(&mut disk, 0.0).pages_lost, 1);
    let after = content(&mut disk, "f").unwrap();
    assert!(after[..PAGE].iter().all(|&byte| byte == 0));
    assert!(after[PAGE..].iter().all(|&byte| byte == 2));
}

#[test]
fn new_file_is_lost_without_directory_sync() {
    let mut disk = Disk::new(Directories::Strict);
    let ino = disk.make(ROOT, name("f"), Kind::File, 0o644, None).unwrap();
    disk.write(ino, 0, b"data").unwrap();
    disk.sync(ino).unwrap();
    assert_eq!(cut(&mut disk, 0.0).entries_lost, 1);
    assert_eq!(content(&mut disk, "f"), None);
}

#[test]
fn journal_mode_commits_entries_on_any_sync() {
    let mut disk = Disk::new(Directories::Journal);
    let ino = disk.make(ROOT, name("f"), Kind::File, 0o644, None).unwrap();
    disk.write(ino, 0, b"data").unwrap();
    disk.sync(ino).unwrap();
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f").unwrap(), b"data");
}

#[test]
fn unsynced_rename_rolls_back_atomically() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"one").unwrap();
    disk.sync(ino).unwrap();
    let other = disk.make(ROOT, name("tmp"), Kind::File, 0o644, None).unwrap();
    disk.write(other, 0, b"two").unwrap();
    disk.sync(other).unwrap();
    disk.rename((ROOT, name("tmp")), (ROOT, name("f")), false).unwrap();
    assert_eq!(content(&mut disk, "f").unwrap(), b"two");
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f").unwrap(), b"one");
    assert_eq!(content(&mut disk, "tmp"), None);
}

#[test]
fn rename_survives_after_directory_sync() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"one").unwrap();
    disk.sync(ino).unwrap();
    let dir = disk.make(ROOT, name("d"), Kind::Directory, 0o755, None).unwrap();
    disk.rename((ROOT, name("f")), (dir, name("g")), false).unwrap();
    disk.sync(ROOT).unwrap();
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "d/g").unwrap(), b"one");
    assert_eq!(content(&mut disk, "f"), None);
    assert_eq!(disk.entries(disk.resolve(Path::new("d")).unwrap()).unwrap()[1].1, ROOT);
}

#[test]
fn unlink_is_durable_only_after_directory_sync() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"data").unwrap();
    disk.sync(ino).unwrap();
    disk.unlink(ROOT, name("f")).unwrap();
    assert_eq!(content(&mut disk, "f"), None);
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f").unwrap(), b"data");
    disk.unlink(ROOT, name("f")).unwrap();
    disk.sync(ROOT).unwrap();
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f"), None);
}

#[test]
fn unlinked_file_is_readable_until_closed() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"data").unwrap();
    disk.opened(ino).unwrap();
    disk.unlink(ROOT, name("f")).unwrap();
    disk.sync(ROOT).unwrap();
    assert_eq!(disk.read(ino, 0, 10).unwrap(), b"data");
    disk.closed(ino);
    assert!(disk.read(ino, 0, 10).is_err());
}

#[test]
fn truncated_bytes_do_not_reappear_on_growth() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, &[7; 3 * PAGE]).unwrap();
    disk.sync(ino).unwrap();
    disk.set_size(ino, 10).unwrap();
    disk.set_size(ino, 2 * PAGE as u64).unwrap();
    disk.sync(ino).unwrap();
    cut(&mut disk, 0.0);
    let after = content(&mut disk, "f").unwrap();
    assert_eq!(after.len(), 2 * PAGE);
    assert!(after[..10].iter().all(|&byte| byte == 7) && after[10..].iter().all(|&byte| byte == 0));
}

#[test]
fn unsynced_truncation_rolls_back() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, &[7; 2 * PAGE]).unwrap();
    disk.sync(ino).unwrap();
    disk.set_size(ino, 0).unwrap();
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f").unwrap(), [7; 2 * PAGE]);
}

#[test]
fn retrying_failed_sync_does_not_persist_pages() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"data").unwrap();
    disk.faults.fail_sync_in = Some(1);
    assert!(disk.sync(ino).is_err());
    disk.sync(ino).unwrap();
    assert_eq!(disk.pages_dirty(), 1);
    assert_eq!(cut(&mut disk, 1.0).pages_lost, 1);
    assert_eq!(content(&mut disk, "f").unwrap().iter().filter(|&&byte| byte != 0).count(), 0);
}

#[test]
fn lying_sync_succeeds_but_loses_data() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, b"data").unwrap();
    disk.faults.lying_sync = true;
    disk.sync(ino).unwrap();
    assert_eq!(cut(&mut disk, 0.0).pages_lost, 1);
    assert_eq!(content(&mut disk, "f").unwrap(), b"");
}

#[test]
fn full_disk_accepts_writes_only_to_allocated_pages() {
    let (mut disk, ino) = disk_with_file();
    disk.allocate(ino, 0, 2 * PAGE as u64, false).unwrap();
    disk.faults.capacity_bytes = Some(2 * PAGE as u64);
    disk.write(ino, 0, &[1; 2 * PAGE]).unwrap();
    assert!(disk.write(ino, 2 * PAGE as u64, b"x").is_err());
    disk.set_size(ino, 0).unwrap();
    disk.write(ino, 2 * PAGE as u64, b"x").unwrap();
}

/// Losing the allocation would cause a spurious `ENOSPC` in a member's preallocated WAL.
#[test]
fn preallocation_survives_power_cut() {
    let (mut disk, ino) = disk_with_file();
    disk.allocate(ino, 0, 4 * PAGE as u64, false).unwrap();
    disk.sync(ino).unwrap();
    cut(&mut disk, 0.0);
    disk.faults.capacity_bytes = Some(0);
    disk.write(ino, 3 * PAGE as u64, b"there is room").unwrap();
}

#[test]
fn bit_flip_is_visible_and_durable() {
    let (mut disk, ino) = disk_with_file();
    disk.write(ino, 0, &[0; 8]).unwrap();
    disk.sync(ino).unwrap();
    disk.flip_bit(Path::new("f"), 3, 1).unwrap();
    assert_eq!(disk.read(ino, 0, 8).unwrap()[3], 2);
    cut(&mut disk, 0.0);
    assert_eq!(content(&mut disk, "f").unwrap()[3], 2);
    assert!(disk.flip_bit(Path::new("f"), 8, 1).is_err());
}

#[test]
fn power_cut_is_deterministic() {
    let run = |seed| {
        let (mut disk, ino) = disk_with_file();
        disk.write(ino, 0, &[9; 40 * PAGE]).unwrap();
        disk.power_cut(0.5, &mut Rng::new(seed));
        content(&mut disk, "f").unwrap()
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

#[test]
fn mount_keeps_only_synced_data() {
    if !prepare_to_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut fs = ChaosFs::mount(dir.path(), Directories::Strict).unwrap();
    let open = |flags: u32| {
        let path = dir.path().join("log");
        std::fs::File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .custom_flags(flags as i32)
            .open(path)
    };
    let file = open(0).unwrap();
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 1 << 20).unwrap();
    rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    file.write_all_at(b"first", 0).unwrap();
    file.sync_all().unwrap();
    std::fs::File::open(dir.path()).unwrap().sync_all().unwrap();
    let synchronous = open(rustix::fs::OFlags::DSYNC.bits()).unwrap();
    synchronous.write_all_at(b"second", 8192).unwrap();
    file.write_all_at(b"third", 65536).unwrap();
    let direct = open((rustix::fs::OFlags::DSYNC | rustix::fs::OFlags::DIRECT).bits()).unwrap();
    let buffer = vec![4; 2 * PAGE];
    let aligned = buffer.as_ptr().align_offset(PAGE);
    direct.write_all_at(&buffer[aligned..aligned + PAGE], 16384).unwrap();
    // A synchronous write, buffered or direct, must neither persist other pages nor suppress a
    // later explicit sync.
    let syncs = fs.counters().syncs;
    direct.sync_data().unwrap();
    assert_eq!(fs.counters().syncs, syncs + 1);
    file.write_all_at(b"third", 65536).unwrap();
    direct.write_all_at(&buffer[aligned..aligned + PAGE], 16384).unwrap();
    synchronous.write_all_at(b"second", 8192).unwrap();
    assert_eq!((fs.counters().syncs, fs.pages_dirty()), (syncs + 1, 1));
    synchronous.sync_data().unwrap();
    assert_eq!((fs.counters().syncs, fs.pages_dirty()), (syncs + 2, 0));
    file.write_all_at(b"fourth", 65536).unwrap();
    drop((file, synchronous, direct));

    let cut = fs.power_cut(0.0, 1).unwrap();
    assert_eq!(cut.pages_lost, 1);
    let mut file = open(0).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 1 << 20);
    let mut read = |offset: u64, length: usize| {
        let mut data = vec![0; length];
        file.seek(SeekFrom::Start(offset)).unwrap();
        file.read_exact(&mut data).unwrap();
        data
    };
    assert_eq!(read(0, 5), b"first");
    assert_eq!(read(8192, 6), b"second");
    assert_eq!(read(16384, PAGE), [4; PAGE]);
    assert_eq!(read(65536, 6), *b"third\0");

    fs.faults(|faults| faults.read_only = true);
    let mut file = open(0).unwrap();
    assert!(file.write_all(b"x").is_err());
}

#[test]
fn large_directory_can_be_deleted_while_it_is_listed() {
    if !prepare_to_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let _fs = ChaosFs::mount(dir.path(), Directories::Strict).unwrap();
    let large = dir.path().join("large");
    std::fs::create_dir(&large).unwrap();
    (0..3000).for_each(|number| std::fs::write(large.join(format!("{number:010}.data")), "").unwrap());
    std::fs::remove_dir_all(&large).unwrap();
}
