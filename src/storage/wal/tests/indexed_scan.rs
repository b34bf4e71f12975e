//! A long log is opened by the outlines of its segments: what that saves, and when damage is noticed then.

use super::*;
use crate::storage::fs::{self, Open};

const ENTRIES: u64 = 120;
/// A segment that a start passes over, and a byte of its first entry.
const OLD: u32 = 3;
const IN_AN_ENTRY: u64 = segment::FIRST_OFFSET as u64 + 500;

fn long() -> LogOptions {
    LogOptions { long_bytes: Some(4 * SMALL_SEGMENT_BYTES), ..options() }
}

/// A dozen segments, in which there are votes, changes of term, and truncations that reach into the segment before.
fn written(options: LogOptions) -> (SimDisk, Recovered, Vec<LogEntry>) {
    let disk = new_disk();
    let (log, _) = open_with(&disk, options).unwrap();
    for (from, term) in (0..ENTRIES).step_by(20).zip(1..) {
        append(&log, (from..from + 32).map(|index| entry(index, term, 1_000)).collect()).unwrap();
        wait(|done| log.truncate_after(Some(from + 19), done)).unwrap();
        wait(|done| log.save_vote(format!("vote {term}").into(), done)).unwrap();
    }
    append(&log, (ENTRIES..2 * ENTRIES).map(|index| entry(index, 9, 300)).collect()).unwrap();
    let (state, entries) = (log.state(), all_entries(&log));
    drop(log);
    (disk, state, entries)
}

fn outline_path(number: u32) -> PathBuf {
    segment::path(dir(), number, segment::OUTLINE)
}

fn outlines(disk: &SimDisk) -> Vec<u32> {
    let names = disk.read_dir(dir()).unwrap();
    let parsed = names.iter().filter_map(|name| segment::parse_name(name));
    parsed.filter(|(_, extension)| *extension == segment::OUTLINE).map(|(number, _)| number).collect()
}

fn is_of_old(error: &Error) -> bool {
    matches!(error, Error::Damaged { file, .. } if *file == segment_path(OLD))
}

/// Whether a start passes over the old segment: it does not see damage there.
fn is_passed_over(disk: &SimDisk, options: LogOptions) -> bool {
    disk.flip_bit(&segment_path(OLD), IN_AN_ENTRY, 0).unwrap();
    let opened = open_with(disk, options).map(drop);
    disk.flip_bit(&segment_path(OLD), IN_AN_ENTRY, 0).unwrap();
    opened.inspect_err(|error| assert!(is_of_old(error), "{error}")).is_ok()
}

#[test]
fn a_long_log_is_the_same_by_its_outlines_as_when_it_is_read() {
    for is_encrypted in [false, true] {
        if is_encrypted {
            encrypt();
        }
        let (disk, state, entries) = written(long());
        assert!(is_passed_over(&disk, long()));
        let sizes = open(&disk).0.sizes();
        let (log, recovered) = open_with(&disk, long()).unwrap();
        assert_eq!((recovered, all_entries(&log)), (state, entries));
        assert_eq!((log.sizes().entries, log.sizes().entry_bytes), (sizes.entries, sizes.entry_bytes));
    }
}

#[test]
fn a_short_log_is_read_whole_and_so_is_any_by_who_checks_it() {
    let (disk, ..) = written(long());
    assert!(!is_passed_over(&disk, LogOptions { long_bytes: Some(100 * SMALL_SEGMENT_BYTES), ..options() }));
    assert!(!is_passed_over(&disk, options()));
}

#[test]
fn a_log_without_outlines_has_them_after_one_start() {
    let (disk, state, entries) = written(options());
    assert_eq!(outlines(&disk), [0; 0]);
    assert!(!is_passed_over(&disk, long()));
    drop(open_with(&disk, long()).unwrap());
    assert!(is_passed_over(&disk, long()));
    let (log, recovered) = open_with(&disk, long()).unwrap();
    assert_eq!((recovered, all_entries(&log)), (state, entries));
}

#[test]
fn damage_that_a_start_passed_over_is_found_by_who_reads_and_then_by_the_next_start() {
    let (disk, ..) = written(long());
    let (log, _) = open_with(&disk, long()).unwrap();
    let damaged = log.0.shared.state.lock().index.last_in(OLD);
    let place = log.0.shared.state.lock().index.select(damaged, damaged + 1, 0).0[0];
    assert_eq!(place.position.segment(), OLD);
    drop(log);
    disk.flip_bit(&segment_path(OLD), u64::from(place.position.offset()) + 100, 0).unwrap();

    let (log, _) = open_with(&disk, long()).unwrap();
    log.check_from(damaged + 1).unwrap();
    assert!(is_of_old(&log.check_from(damaged).unwrap_err()));
    drop(log);
    assert!(is_of_old(&open_with(&disk, long()).map(drop).unwrap_err()));
}

#[test]
fn a_log_is_rid_of_damage_when_all_entries_of_that_file_are_purged() {
    for is_all in [false, true] {
        let disk = new_disk();
        let (log, _) = open_with(&disk, long()).unwrap();
        append(&log, (0..ENTRIES).map(|index| entry(index, 1, 1_000)).collect()).unwrap();
        disk.flip_bit(&segment_path(OLD), IN_AN_ENTRY, 0).unwrap();
        let damaged = (0..ENTRIES).find(|index| log.read(*index, index + 1, 0).is_err()).unwrap();
        let last = log.last_beside(damaged);
        wait(|done| log.purge(if is_all { last } else { last - 1 }, "purged".into(), done)).unwrap();
        drop(log);
        assert_eq!(open_with(&disk, long()).is_ok(), is_all);
    }
}

/// The file stayed until as much was purged as it once had, and a start refused it meanwhile.
#[test]
fn also_when_its_last_entries_were_truncated() {
    // How the log comes to know of the truncation, and whether there are entries in place of the void ones.
    for (reopened_with, entries) in [(None, 0), (None, 1), (Some(options()), 1), (Some(long()), ENTRIES)] {
        let disk = new_disk();
        let (mut log, _) = open_with(&disk, long()).unwrap();
        append(&log, (0..ENTRIES).map(|index| entry(index, 1, 1_000)).collect()).unwrap();
        let kept = log.0.shared.state.lock().index.last_in(OLD) - 2;
        wait(|done| log.truncate_after(Some(kept), done)).unwrap();
        let others: Vec<_> = (1..=entries).map(|later| entry(kept + later, 2, 1_000)).collect();
        others.iter().for_each(|other| append(&log, vec![other.clone()]).unwrap());
        if let Some(options) = reopened_with {
            drop(log);
            (log, _) = open_with(&disk, options).unwrap();
        }
        disk.flip_bit(&segment_path(OLD), IN_AN_ENTRY, 0).unwrap();
        let damaged = (0..kept).find(|index| log.read(*index, index + 1, 0).is_err()).unwrap();
        assert_eq!(log.last_beside(damaged), kept);
        wait(|done| log.purge(kept, "purged".into(), done)).unwrap();
        drop(log);
        let (log, found) = open_with(&disk, long()).unwrap();
        assert_eq!((found.first_index, all_entries(&log)), (kept + 1, others));
    }
}

#[test]
fn an_outline_that_is_damaged_or_another_segments_is_not_believed() {
    let (disk, state, entries) = written(long());
    let put = |bytes: &[u8]| disk.open(&outline_path(OLD), Open::Create).unwrap().write_at(0, bytes).unwrap();
    let good = fs::read(&disk, &outline_path(OLD)).unwrap();
    let flipped = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat());
    let others = [
        good[..good.len() / 2].to_vec(),
        fs::read(&disk, &outline_path(OLD + 1)).unwrap(),
        // Of a log that had the same entries.
        fs::read(&written(long()).0, &outline_path(OLD)).unwrap(),
    ];
    // Whole, but it ends elsewhere than the next segment says.
    let mut early = good[..good.len() - 4].to_vec();
    *early.last_mut().unwrap() ^= 1;
    early.extend_from_slice(&crc32fast::hash(&early).to_le_bytes());
    for bad in flipped.chain(others).chain([early]) {
        put(&bad);
        assert!(!is_passed_over(&disk, long()));
        let (log, recovered) = open_with(&disk, long()).unwrap();
        assert_eq!((&recovered, &all_entries(&log)), (&state, &entries));
        assert_eq!(fs::read(&disk, &outline_path(OLD)).unwrap(), good, "it is written anew");
    }
}

#[test]
fn a_segment_that_is_missing_or_too_short_is_refused_whatever_its_outline_says() {
    let (disk, ..) = written(long());
    let bytes = fs::read(&disk, &segment_path(OLD)).unwrap();
    disk.open(&segment_path(OLD), Open::Create).unwrap().write_at(0, &bytes[..bytes.len() / 2]).unwrap();
    assert!(is_of_old(&open_with(&disk, long()).map(drop).unwrap_err()));
    disk.remove(&segment_path(OLD)).unwrap();
    assert!(is_of_old(&open_with(&disk, long()).map(drop).unwrap_err()));
}

#[test]
fn outlines_go_with_their_segments_and_the_tail_has_none() {
    let (disk, ..) = written(long());
    let before = outlines(&disk);
    let tail = before.last().unwrap() + 1;
    // As after a kill right after the writer moved to a new segment.
    let header = format::SegmentHeader::new(tail + 1, segment::epoch_after(1 << 60), SMALL_SEGMENT_BYTES, 0);
    segment::Maker { disk: &disk, dir: dir(), header, key: None }.reserve(None).unwrap();
    for stray in [0, tail] {
        disk.open(&outline_path(stray), Open::Create).unwrap();
    }
    let (log, _) = open_with(&disk, long()).unwrap();
    assert_eq!(outlines(&disk), before);
    wait(|done| log.purge(2 * ENTRIES - 1, "purged".into(), done)).unwrap();
    assert_eq!(outlines(&disk), [0; 0]);
}
