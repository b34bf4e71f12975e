//! A WAL whose end was removed or replaced by an older copy is rejected, and a scan changes
//! nothing.

use super::*;
use crate::storage::fs::{self, OpenMode, ReadOnlyDisk};

pub(super) const WATERMARK: &str = "log/watermark";

/// The test keeps the watermark in the WAL directory only because that directory exists.
pub(super) fn with_watermark() -> WalOptions {
    WalOptions { watermark: Some(WATERMARK.into()), ..options() }
}

fn files(disk: &SimDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = disk.read_dir(dir()).unwrap().into_iter().map(|name| dir().join(name));
    paths.map(|path| (path.clone(), fs::read(disk, &path).unwrap())).collect()
}

fn disk_with(files: &BTreeMap<PathBuf, Vec<u8>>) -> SimDisk {
    let disk = new_disk();
    for (path, bytes) in files {
        disk.open(path, OpenMode::Create).unwrap().write_at(0, bytes).unwrap();
    }
    disk
}

/// The files after each of 30 acknowledged entries, as a kill would leave them.
fn history(options: WalOptions) -> Vec<BTreeMap<PathBuf, Vec<u8>>> {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, options).unwrap();
    let step = |index| {
        append(&wal, vec![entry(index, 1, 1_500)]).unwrap();
        files(&disk)
    };
    (0..30).map(step).collect()
}

/// Returns the file that the corruption error names, and asserts that the failed open changed
/// nothing.
fn corrupt_file(before: &BTreeMap<PathBuf, Vec<u8>>, options: WalOptions) -> PathBuf {
    let disk = disk_with(before);
    let error = open_with(&disk, options).map(drop).unwrap_err();
    assert!(files(&disk) == *before, "the failed open changed a file");
    match error {
        Error::Damaged { file, .. } => file,
        other => panic!("{other}"),
    }
}

#[test]
fn missing_newest_segment_is_detected_by_watermark_or_segment_index() {
    for options in [with_watermark(), WalOptions { indexed_scan_min_bytes: Some(u64::MAX), ..options() }] {
        let mut checked = 0;
        for mut files in history(options.clone()) {
            let newest = (2..10).map(segment_path).rfind(|path| files.contains_key(path));
            let Some(newest) = newest else { continue };
            files.remove(&newest);
            assert_eq!(corrupt_file(&files, options.clone()), newest);
            checked += 1;
        }
        assert!(checked > 15);
    }
}

#[test]
fn every_older_copy_is_rejected_and_an_older_watermark_is_accepted() {
    let history = history(with_watermark());
    for (older, newer) in history.iter().zip(&history[1..]) {
        let mixed = |wal: &BTreeMap<_, _>, watermark: &BTreeMap<PathBuf, Vec<u8>>| {
            let mut files: BTreeMap<PathBuf, Vec<u8>> = wal.clone();
            files.insert(WATERMARK.into(), watermark[Path::new(WATERMARK)].clone());
            files
        };
        corrupt_file(&mixed(older, newer), with_watermark());
        open_with(&disk_with(&mixed(newer, older)), with_watermark()).unwrap();
    }
}

#[test]
fn a_longer_wal_of_another_member_is_rejected() {
    let (ours, mut theirs) = (history(with_watermark()).swap_remove(0), history(with_watermark()).swap_remove(5));
    theirs.insert(WATERMARK.into(), ours[Path::new(WATERMARK)].clone());
    assert_eq!(corrupt_file(&theirs, with_watermark()), segment_path(1));
}

#[test]
fn no_new_wal_is_created_beside_a_watermark() {
    let mut only_watermark = history(with_watermark()).swap_remove(0);
    only_watermark.retain(|path, _| path == Path::new(WATERMARK));
    let disk = disk_with(&only_watermark);
    assert!(matches!(open_with(&disk, with_watermark()).map(drop), Err(Error::Missing { .. })));
    assert_eq!(files(&disk), only_watermark);
}

/// The newest entries exist only in a tail page, and the cache is disabled.
#[test]
fn a_scan_of_a_read_only_disk_reads_every_entry() {
    for (last, mut files) in (0..).zip(history(options())) {
        files.insert(segment::path(dir(), 99, segment::NEW), vec![1]);
        let disk = Arc::new(ReadOnlyDisk(Arc::new(disk_with(&files))));
        let (wal, _, repair) = Wal::scan(disk, dir(), WalOptions { cache_bytes_max: 0, ..options() }).unwrap();
        assert_eq!(all_entries(&wal), (0..=last).map(|index| entry(index, 1, 1_500)).collect::<Vec<_>>());
        assert!(repair.run().is_err());
    }
}
