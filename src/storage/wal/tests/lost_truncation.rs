//! Salvage of a WAL that has lost the record of a truncation returns no entry that was truncated.

use super::lost_tail::{WATERMARK, with_watermark};
use super::*;
use crate::storage::fs::{self, OpenMode};

const LAST_COMMITTED: u64 = 4;

/// Writes a WAL whose entries from index 5 on are replaced by `replacements` entries of term 2. The
/// first segment ends with entries of term 1, and the second has the truncation. The commit hint
/// before it names entry `hint`.
fn truncated_wal(replacements: u64, hint: u64) -> SimDisk {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, with_watermark()).unwrap();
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
    }
    disk
}

/// Returns the indexes of the salvaged entries of term 1, and the number of later entries.
fn salvaged(disk: &SimDisk) -> Result<(Vec<u64>, usize), PathBuf> {
    let mut result = salvage::salvage(disk, dir(), 0, None).unwrap();
    result.apply_watermark(disk, Path::new(WATERMARK)).unwrap();
    result.remove_doubtful_entries(|hint| str::from_utf8(hint).ok()?.parse().ok())?;
    let (old, new): (Vec<_>, Vec<_>) = result.entries.values().partition(|entry| entry.term == 1);
    Ok((old.iter().map(|entry| entry.index).collect(), new.len()))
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

#[test]
fn overlap_with_committed_entries_is_an_error() {
    let disk = truncated_wal(15, 50);
    disk.remove(&segment_path(2)).unwrap();
    assert_eq!(salvaged(&disk), Err(segment_path(3)));
}
