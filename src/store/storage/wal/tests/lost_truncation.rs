//! Salvage of a WAL that has lost the record of a truncation returns no entry that was truncated.

use super::lost_tail::{WATERMARK, with_watermark};
use super::*;
use crate::storage::fs::{self, OpenMode};

const LAST_COMMITTED: u64 = 4;

/// Writes a WAL whose entries from index 5 on are replaced by `replacements` entries of term 2. The
/// first segment ends with entries of term 1, and the second has the truncation. The commit hint
/// before it names entry `hint`, and each replacement is followed by its own hint.
fn truncated_wal(replacements: u64, hint: u64) -> SimDisk {
    truncated_wal_with(with_watermark(), replacements, hint)
}

/// Like [`truncated_wal`], with a segment index and without a watermark.
fn indexed_truncated_wal() -> SimDisk {
    truncated_wal_with(WalOptions { indexed_scan_min_bytes: Some(0), ..options() }, 3, LAST_COMMITTED)
}

fn truncated_wal_with(options: WalOptions, replacements: u64, hint: u64) -> SimDisk {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, options).unwrap();
    append(&wal, (0..=LAST_COMMITTED).map(|index| entry(index, 1, 10)).collect()).unwrap();
    wal.save_committed(hint.to_string().into());
    let mut next_index = LAST_COMMITTED + 1;
    while disk.kind(&segment_path(2)).unwrap().is_none() {
        append(&wal, vec![entry(next_index, 1, 100)]).unwrap();
        next_index += 1;
    }
    wait(|done| wal.truncate_after(Some(LAST_COMMITTED), done)).unwrap();
    for index in (LAST_COMMITTED + 1..).take(replacements as usize) {
        append(&wal, vec![entry(index, 2, 2_000)]).unwrap();
        wal.save_committed(index.to_string().into());
    }
    disk
}

/// Returns the indexes of the trusted entries of term 1, and the number of later ones.
fn salvaged(disk: &SimDisk) -> Result<(Vec<u64>, usize), PathBuf> {
    let mut result = salvage::salvage(disk, dir(), 0, None).unwrap();
    result.apply_watermark(disk, Path::new(WATERMARK)).unwrap();
    let doubtful = result.resolve_gaps(|hint| str::from_utf8(hint).ok()?.parse().ok())?;
    result.entries.retain(|index, _| !doubtful.iter().any(|range| range.contains(index)));
    let (old, new): (Vec<_>, Vec<_>) = result.entries.values().partition(|entry| entry.term == 1);
    Ok((old.iter().map(|entry| entry.index).collect(), new.len()))
}

/// Leaves only the header of a segment, as if it had just been preallocated.
fn erase_records(disk: &SimDisk, number: u32) {
    let file = disk.open(&segment_path(number), OpenMode::Write).unwrap();
    let zeroes = vec![0; file.len().unwrap() as usize - fs::PAGE_BYTES];
    file.write_at(fs::PAGE_BYTES as u64, &zeroes).unwrap();
}

fn committed() -> Vec<u64> {
    (0..=LAST_COMMITTED).collect()
}

#[test]
fn intact_wal_keeps_the_entries_after_its_commit_hint() {
    assert_eq!(salvaged(&truncated_wal(15, 1)), Ok((committed(), 15)));
}

#[test]
fn watermark_reveals_a_truncation_in_the_missing_last_segment() {
    let disk = truncated_wal(3, LAST_COMMITTED);
    disk.remove(&segment_path(2)).unwrap();
    assert_eq!(salvaged(&disk), Ok((committed(), 0)));
}

#[test]
fn next_segment_reveals_a_truncation_in_a_missing_segment() {
    let disk = truncated_wal(15, LAST_COMMITTED);
    disk.remove(&segment_path(2)).unwrap();
    let (old, new_count) = salvaged(&disk).unwrap();
    assert_eq!(old, committed());
    assert!(new_count > 0, "the third segment was not salvaged");
}

#[test]
fn next_entry_reveals_a_truncation_in_a_corrupt_page() {
    let disk = truncated_wal(5, LAST_COMMITTED);
    let mut bytes = fs::read(&disk, &segment_path(2)).unwrap();
    let position_of = |payload: &[u8]| bytes.windows(payload.len()).rposition(|window| window == payload).unwrap();
    // This destroys the truncation and the first replacement.
    let first_replacement = position_of(b"5/2/");
    bytes[first_replacement - 100..first_replacement + 4].fill(0xff);
    disk.open(&segment_path(2), OpenMode::Write).unwrap().write_at(0, &bytes).unwrap();
    assert_eq!(salvaged(&disk), Ok((committed(), 4)));
}

/// With many replacements, the WAL continues after the end of the stale entries, without an overlap.
#[test]
fn no_lost_page_or_segment_revives_a_truncated_entry() {
    for replacements in [1, 4, 15, 150] {
        let disk = truncated_wal(replacements, LAST_COMMITTED);
        let path = segment_path(2);
        let intact = fs::read(&disk, &path).unwrap();
        let file = disk.open(&path, OpenMode::Write).unwrap();
        let assert_no_revival = |damage: String| {
            assert_eq!(salvaged(&disk).unwrap().0, committed(), "{replacements} replacements, {damage}");
        };
        for offset in (0..intact.len()).step_by(512) {
            file.write_at(offset as u64, &[0; 512]).unwrap();
            assert_no_revival(format!("sector at {offset}"));
            file.write_at(0, &intact).unwrap();
        }
        let mut number = 2;
        while disk.remove(&segment_path(number)).is_ok() {
            assert_no_revival(format!("segments 2 to {number}"));
            number += 1;
        }
    }
}

/// After a power failure, the watermark is only a lower bound.
#[test]
fn records_behind_a_lost_header_reveal_a_gap_without_the_watermark() {
    let disk = truncated_wal(3, LAST_COMMITTED);
    disk.remove(Path::new(WATERMARK)).unwrap();
    disk.open(&segment_path(2), OpenMode::Write).unwrap().write_at(0, &[0; 512]).unwrap();
    assert_eq!(salvaged(&disk), Ok((committed(), 0)));
    assert!(salvage::salvage(&disk, dir(), 0, None).unwrap().has_unreadable_tail);
}

#[test]
fn every_visible_loss_of_the_last_segment_reveals_a_gap_without_the_watermark() {
    for damage in ["missing", "zeroed", "empty", "short"] {
        let disk = indexed_truncated_wal();
        let path = segment_path(2);
        let mut bytes = fs::read(&disk, &path).unwrap();
        match damage {
            "zeroed" => bytes.fill(0),
            "empty" => bytes.clear(),
            "short" => bytes.truncate(fs::PAGE_BYTES),
            _ => {}
        }
        disk.remove(&path).unwrap();
        if damage != "missing" {
            disk.open(&path, OpenMode::Create).unwrap().write_at(0, &bytes).unwrap();
        }
        assert_eq!(salvaged(&disk).unwrap().0, committed(), "{damage}");
        assert!(salvage::salvage(&disk, dir(), 0, None).unwrap().has_unreadable_tail, "{damage}");
    }
}

#[test]
fn tail_page_reveals_corrupt_records_at_the_end_without_the_watermark() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, options()).unwrap();
    append(&wal, vec![entry(0, 1, 10)]).unwrap();
    // Only the tail page with the end of the last entry stays valid.
    append(&wal, vec![entry(1, 1, 200)]).unwrap();
    append(&wal, vec![entry(2, 1, 6_000)]).unwrap();
    let path = segment_path(1);
    let mut bytes = fs::read(&disk, &path).unwrap();
    for payload in [b"1/1/", b"2/1/"] {
        while let Some(position) = bytes.windows(4).position(|window| window == payload) {
            bytes[position] = 0xff;
        }
    }
    let copy = new_disk();
    copy.open(&path, OpenMode::Create).unwrap().write_at(0, &bytes).unwrap();
    assert!(salvage::salvage(&copy, dir(), 0, None).unwrap().has_unreadable_tail);
}

#[test]
fn preallocated_segment_reveals_that_its_predecessor_is_missing() {
    let disk = truncated_wal(15, LAST_COMMITTED);
    for path in [WATERMARK.into(), segment_path(2), segment_path(4)] {
        disk.remove(&path).unwrap();
    }
    erase_records(&disk, 3);
    assert_eq!(salvaged(&disk), Ok((committed(), 0)));
}

/// A member can be killed after it has indexed a segment, and before it writes to the next one.
#[test]
fn unused_segment_after_an_indexed_one_is_no_gap() {
    let disk = indexed_truncated_wal();
    erase_records(&disk, 2);
    let result = salvage::salvage(&disk, dir(), 0, None).unwrap();
    assert!(!result.has_unreadable_tail && result.gaps.is_empty(), "{:?}", result.gaps);
}

#[test]
fn stale_watermark_does_not_count_truncated_entries_as_lost() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, with_watermark()).unwrap();
    append(&wal, (0..20).map(|index| entry(index, 1, 10)).collect()).unwrap();
    let stale = fs::read(&disk, Path::new(WATERMARK)).unwrap();
    wait(|done| wal.truncate_after(Some(4), done)).unwrap();
    append(&wal, vec![entry(5, 2, 10)]).unwrap();
    drop(wal);
    disk.open(Path::new(WATERMARK), OpenMode::Write).unwrap().write_at(0, &stale).unwrap();
    let mut result = salvage::salvage(&disk, dir(), 0, None).unwrap();
    assert_eq!(result.apply_watermark(&disk, Path::new(WATERMARK)).unwrap(), Some(5));
}

#[test]
fn initial_entry_needs_no_commit_hint() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, with_watermark()).unwrap();
    let mut next_index = 0;
    while disk.kind(&segment_path(2)).unwrap().is_none() {
        append(&wal, vec![entry(next_index, 1, 1_000)]).unwrap();
        next_index += 1;
    }
    append(&wal, vec![entry(next_index, 1, 2_000)]).unwrap();
    disk.remove(&segment_path(2)).unwrap();
    assert_eq!(salvaged(&disk), Ok((vec![0], 0)));
}

#[test]
fn gap_within_one_term_leaves_the_earlier_entries_trusted() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, with_watermark()).unwrap();
    let mut count = 0;
    while disk.kind(&segment_path(5)).unwrap().is_none() {
        append(&wal, vec![entry(count, 1, 1_000)]).unwrap();
        count += 1;
    }
    drop(wal);
    assert_eq!(salvaged(&disk), Ok(((0..count).collect(), 0)));
    disk.remove(&segment_path(2)).unwrap();
    assert_eq!(salvaged(&disk).unwrap().0[..3], [0, 1, 2]);
}

#[test]
fn overlap_with_committed_entries_is_an_error() {
    let disk = truncated_wal(15, 50);
    disk.remove(&segment_path(2)).unwrap();
    assert_eq!(salvaged(&disk), Err(segment_path(3)));
}
