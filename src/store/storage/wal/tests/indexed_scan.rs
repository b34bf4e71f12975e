//! Tests for opening a large WAL from its segment indexes: which segments are skipped, and when
//! corruption in them is detected.

use super::*;
use crate::storage::fs::{self, OpenMode};

const ENTRIES: u64 = 120;
/// A segment that the indexed scan skips. `ENTRY_OFFSET` lies within its first entry.
const OLD_SEGMENT: u32 = 3;
const ENTRY_OFFSET: u64 = segment::FIRST_OFFSET as u64 + 500;

fn indexed_options() -> WalOptions {
    WalOptions { indexed_scan_min_bytes: Some(4 * SMALL_SEGMENT_BYTES), ..options() }
}

/// Writes a dozen segments with votes, term changes and truncations that cross segment boundaries.
fn populated_wal(options: WalOptions) -> (SimDisk, WalState, Vec<LogEntry>) {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, options).unwrap();
    for (from, term) in (0..ENTRIES).step_by(20).zip(1..) {
        append(&wal, (from..from + 32).map(|index| entry(index, term, 1_000)).collect()).unwrap();
        wait(|done| wal.truncate_after(Some(from + 19), done)).unwrap();
        wait(|done| wal.save_vote(format!("vote {term}").into(), done)).unwrap();
    }
    append(&wal, (ENTRIES..2 * ENTRIES).map(|index| entry(index, 9, 300)).collect()).unwrap();
    let (state, entries) = (wal.state(), all_entries(&wal));
    drop(wal);
    (disk, state, entries)
}

fn index_path(number: u32) -> PathBuf {
    segment::path(dir(), number, segment::SEGMENT_INDEX)
}

fn indexed_segments(disk: &SimDisk) -> Vec<u32> {
    let names = disk.read_dir(dir()).unwrap();
    let parsed = names.iter().filter_map(|name| segment::parse_name(name));
    parsed.filter(|(_, extension)| *extension == segment::SEGMENT_INDEX).map(|(number, _)| number).collect()
}

fn blames_old_segment(error: &Error) -> bool {
    matches!(error, Error::Damaged { file, .. } if *file == segment_path(OLD_SEGMENT))
}

/// Returns true if opening skips the old segment, as shown by a flipped bit going unnoticed.
fn skips_old_segment(disk: &SimDisk, options: WalOptions) -> bool {
    disk.flip_bit(&segment_path(OLD_SEGMENT), ENTRY_OFFSET, 0).unwrap();
    let opened = open_with(disk, options).map(drop);
    disk.flip_bit(&segment_path(OLD_SEGMENT), ENTRY_OFFSET, 0).unwrap();
    opened.inspect_err(|error| assert!(blames_old_segment(error), "{error}")).is_ok()
}

#[test]
fn indexed_scan_matches_full_scan() {
    for is_encrypted in [false, true] {
        if is_encrypted {
            enable_encryption();
        }
        let (disk, state, entries) = populated_wal(indexed_options());
        assert!(skips_old_segment(&disk, indexed_options()));
        let sizes = open(&disk).0.sizes();
        let (wal, recovered) = open_with(&disk, indexed_options()).unwrap();
        assert_eq!((recovered, all_entries(&wal)), (state, entries));
        assert_eq!((wal.sizes().entries, wal.sizes().entry_bytes), (sizes.entries, sizes.entry_bytes));
    }
}

#[test]
fn all_segments_are_scanned_below_the_threshold_or_without_one() {
    let (disk, ..) = populated_wal(indexed_options());
    assert!(!skips_old_segment(
        &disk,
        WalOptions { indexed_scan_min_bytes: Some(100 * SMALL_SEGMENT_BYTES), ..options() }
    ));
    assert!(!skips_old_segment(&disk, options()));
}

#[test]
fn recovery_writes_missing_segment_indexes() {
    let (disk, state, entries) = populated_wal(options());
    assert_eq!(indexed_segments(&disk), [0; 0]);
    assert!(!skips_old_segment(&disk, indexed_options()));
    drop(open_with(&disk, indexed_options()).unwrap());
    assert!(skips_old_segment(&disk, indexed_options()));
    let (wal, recovered) = open_with(&disk, indexed_options()).unwrap();
    assert_eq!((recovered, all_entries(&wal)), (state, entries));
}

#[test]
fn skipped_corruption_is_detected_on_read_and_at_the_next_start() {
    let (disk, ..) = populated_wal(indexed_options());
    let (wal, _) = open_with(&disk, indexed_options()).unwrap();
    let corrupt_index = wal.0.shared.state.lock().index.last_in_segment(OLD_SEGMENT);
    let location = wal.0.shared.state.lock().index.select(corrupt_index, corrupt_index + 1, 0).0[0];
    assert_eq!(location.position.segment(), OLD_SEGMENT);
    drop(wal);
    disk.flip_bit(&segment_path(OLD_SEGMENT), u64::from(location.position.offset()) + 100, 0).unwrap();

    let (wal, _) = open_with(&disk, indexed_options()).unwrap();
    wal.verify_from(corrupt_index + 1).unwrap();
    assert!(blames_old_segment(&wal.verify_from(corrupt_index).unwrap_err()));
    drop(wal);
    assert!(blames_old_segment(&open_with(&disk, indexed_options()).map(drop).unwrap_err()));
}

#[test]
fn purging_all_entries_of_a_corrupt_segment_removes_it() {
    for purge_all in [false, true] {
        let disk = new_disk();
        let (wal, _) = open_with(&disk, indexed_options()).unwrap();
        append(&wal, (0..ENTRIES).map(|index| entry(index, 1, 1_000)).collect()).unwrap();
        disk.flip_bit(&segment_path(OLD_SEGMENT), ENTRY_OFFSET, 0).unwrap();
        let corrupt_index = (0..ENTRIES).find(|index| wal.read(*index, index + 1, 0).is_err()).unwrap();
        let last = wal.last_index_in_same_segment(corrupt_index);
        wait(|done| wal.purge(if purge_all { last } else { last - 1 }, "purged".into(), done)).unwrap();
        drop(wal);
        assert_eq!(open_with(&disk, indexed_options()).is_ok(), purge_all);
    }
}

/// Truncated entries must not keep a corrupt segment alive, or the next start would reject the WAL.
#[test]
fn truncated_entries_do_not_retain_a_corrupt_segment() {
    // Vary how the WAL learns of the truncation, and how many entries replace the truncated ones.
    for (reopened_with, entries) in [(None, 0), (None, 1), (Some(options()), 1), (Some(indexed_options()), ENTRIES)] {
        let disk = new_disk();
        let (mut wal, _) = open_with(&disk, indexed_options()).unwrap();
        append(&wal, (0..ENTRIES).map(|index| entry(index, 1, 1_000)).collect()).unwrap();
        let last_kept = wal.0.shared.state.lock().index.last_in_segment(OLD_SEGMENT) - 2;
        wait(|done| wal.truncate_after(Some(last_kept), done)).unwrap();
        let replacements: Vec<_> = (1..=entries).map(|later| entry(last_kept + later, 2, 1_000)).collect();
        replacements.iter().for_each(|other| append(&wal, vec![other.clone()]).unwrap());
        if let Some(options) = reopened_with {
            drop(wal);
            (wal, _) = open_with(&disk, options).unwrap();
        }
        disk.flip_bit(&segment_path(OLD_SEGMENT), ENTRY_OFFSET, 0).unwrap();
        let corrupt_index = (0..last_kept).find(|index| wal.read(*index, index + 1, 0).is_err()).unwrap();
        assert_eq!(wal.last_index_in_same_segment(corrupt_index), last_kept);
        wait(|done| wal.purge(last_kept, "purged".into(), done)).unwrap();
        drop(wal);
        let (wal, recovered) = open_with(&disk, indexed_options()).unwrap();
        assert_eq!((recovered.first_index, all_entries(&wal)), (last_kept + 1, replacements));
    }
}

#[test]
fn corrupt_or_foreign_segment_index_is_ignored() {
    let (disk, state, entries) = populated_wal(indexed_options());
    let put = |bytes: &[u8]| disk.open(&index_path(OLD_SEGMENT), OpenMode::Create).unwrap().write_at(0, bytes).unwrap();
    let good = fs::read(&disk, &index_path(OLD_SEGMENT)).unwrap();
    let flipped = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat());
    let others = [
        good[..good.len() / 2].to_vec(),
        fs::read(&disk, &index_path(OLD_SEGMENT + 1)).unwrap(),
        // The index from another WAL with the same entries.
        fs::read(&populated_wal(indexed_options()).0, &index_path(OLD_SEGMENT)).unwrap(),
    ];
    // A valid checksum, but an end position that disagrees with the next segment.
    let mut wrong_end = good[..good.len() - 4].to_vec();
    *wrong_end.last_mut().unwrap() ^= 1;
    wrong_end.extend_from_slice(&crc32fast::hash(&wrong_end).to_le_bytes());
    for bad in flipped.chain(others).chain([wrong_end]) {
        put(&bad);
        assert!(!skips_old_segment(&disk, indexed_options()));
        let (wal, recovered) = open_with(&disk, indexed_options()).unwrap();
        assert_eq!((&recovered, &all_entries(&wal)), (&state, &entries));
        assert_eq!(fs::read(&disk, &index_path(OLD_SEGMENT)).unwrap(), good, "the segment index must be rewritten");
    }
}

#[test]
fn missing_or_truncated_segment_is_rejected_despite_its_index() {
    let (disk, ..) = populated_wal(indexed_options());
    let bytes = fs::read(&disk, &segment_path(OLD_SEGMENT)).unwrap();
    disk.open(&segment_path(OLD_SEGMENT), OpenMode::Create).unwrap().write_at(0, &bytes[..bytes.len() / 2]).unwrap();
    assert!(blames_old_segment(&open_with(&disk, indexed_options()).map(drop).unwrap_err()));
    disk.remove(&segment_path(OLD_SEGMENT)).unwrap();
    assert!(blames_old_segment(&open_with(&disk, indexed_options()).map(drop).unwrap_err()));
}

#[test]
fn only_completed_live_segments_keep_an_index() {
    let (disk, ..) = populated_wal(indexed_options());
    let before = indexed_segments(&disk);
    let tail = before.last().unwrap() + 1;
    // As after a kill right after the writer moved to a new segment.
    let header = format::SegmentHeader::new(tail + 1, segment::epoch_after(1 << 60), SMALL_SEGMENT_BYTES, 0);
    segment::SegmentBuilder { disk: &disk, dir: dir(), header, key: None }.reserve(None).unwrap();
    for stray in [0, tail] {
        disk.open(&index_path(stray), OpenMode::Create).unwrap();
    }
    let (wal, _) = open_with(&disk, indexed_options()).unwrap();
    assert_eq!(indexed_segments(&disk), before);
    wait(|done| wal.purge(2 * ENTRIES - 1, "purged".into(), done)).unwrap();
    assert_eq!(indexed_segments(&disk), [0; 0]);
}
