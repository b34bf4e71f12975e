//! Tests on disks that fail, fill up or corrupt data. Recovery must reject the loss of acknowledged
//! data and discard torn writes.

use super::*;
use crate::storage::fs::{Faults, OpenMode};
use crate::storage::wal::format::{Position, SegmentHeader, TailPage};

/// Returns a cleanly closed WAL with a few segments, along with its state and entries.
fn populated_wal() -> (SimDisk, WalState, Vec<LogEntry>) {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    for index in 0..12 {
        append(&wal, vec![entry(2 * index, 1, 2_500), entry(2 * index + 1, 1, 30)]).unwrap();
        wait(|done| wal.save_vote(format!("vote {index}").into(), done)).unwrap();
    }
    let (state, entries) = (wal.state(), all_entries(&wal));
    drop(wal);
    (disk, state, entries)
}

/// Returns a segment's header, its tail pages, and its record area with the tail pages applied.
fn read_segment(disk: &SimDisk, number: u32) -> (SegmentHeader, Vec<TailPage>, Vec<u8>) {
    let mut bytes = crate::storage::fs::read(disk, &segment_path(number)).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    let tail_pages = header.apply_tail_pages(&mut bytes);
    bytes.truncate(header.records_end() as usize);
    (header, tail_pages, bytes)
}

/// Returns the kind and byte range of each valid record in a segment, except padding records.
fn records(disk: &SimDisk, number: u32) -> Vec<(Kind, std::ops::Range<u64>)> {
    all_records(disk, number).into_iter().filter(|(kind, _)| *kind != Kind::Durable).collect()
}

fn all_records(disk: &SimDisk, number: u32) -> Vec<(Kind, std::ops::Range<u64>)> {
    let (header, _, bytes) = read_segment(disk, number);
    let mut offset = segment::FIRST_OFFSET as usize;
    let mut ranges = Vec::new();
    while let Some((record, _)) = Record::decode(&bytes[offset..], header.epoch) {
        let end = offset + format::RECORD_HEADER_BYTES + record.payload.len();
        ranges.push((record.kind, offset as u64..end as u64));
        offset = header.next_offset(offset + record.bytes());
    }
    ranges
}

fn assert_corrupt(error: &Error, number: u32, within: std::ops::RangeInclusive<u64>) {
    match error {
        Error::Damaged { file, offset, .. } if *file == segment_path(number) && within.contains(offset) => {}
        other => panic!("expected corruption in segment {number} within {within:?}, got: {other}"),
    }
    let text = error.to_string();
    assert!(text.contains(&segment_path(number).display().to_string()) && text.contains("snapshot restore"), "{text}");
}

#[test]
fn bit_flip_in_an_acknowledged_record_is_reported_with_its_offset() {
    let (disk, state, entries) = populated_wal();
    let mut rejected = 0;
    for number in 1..=3 {
        let records = records(&disk, number);
        assert!(records.len() > 4);
        let tail_pages = read_segment(&disk, number).1;
        let is_in_tail_page =
            |offset| tail_pages.iter().any(|tail_page| (tail_page.offset..tail_page.end).contains(&(offset as usize)));
        for (kind, range) in &records {
            let step = if *kind == Kind::Entry { 23 } else { 5 };
            for offset in range.clone().step_by(step).filter(|offset| !is_in_tail_page(*offset)) {
                let bit = (offset % 8) as u8;
                disk.flip_bit(&segment_path(number), offset, bit).unwrap();
                assert_corrupt(&open_error(&disk), number, range.start..=range.start);
                rejected += 1;
                disk.flip_bit(&segment_path(number), offset, bit).unwrap();
            }
        }
    }
    assert!(rejected > 500);
    let (wal, recovered) = open(&disk);
    assert_eq!((recovered, all_entries(&wal)), (state, entries));
}

/// A data key is deleted as soon as its entries are purged. A killed member may not have removed
/// their segments yet, and must still start.
#[test]
fn missing_key_is_tolerated_only_for_purged_segments() {
    let cipher = enable_encryption();
    for is_purged in [true, false] {
        let disk = new_disk();
        let (wal, _) = open(&disk);
        append(&wal, (0..10).map(|index| entry(index, 1, 300)).collect()).unwrap();
        cipher.force_rotation();
        wait(|done| wal.rekey(done)).unwrap();
        append(&wal, vec![entry(10, 1, 300)]).unwrap();
        let old = crate::storage::fs::read(&disk, &segment_path(1)).unwrap();
        if is_purged {
            wait(|done| wal.purge(9, "purged".into(), done)).unwrap();
        }
        drop(wal);
        assert_eq!(disk.exists(&segment_path(1)).unwrap(), !is_purged);
        disk.open(&segment_path(1), OpenMode::Create).unwrap().write_at(0, &old).unwrap();
        cipher.retain_only(cipher.current_id()).unwrap();
        if is_purged {
            let (wal, recovered) = open(&disk);
            assert_eq!((recovered.first_index, all_entries(&wal)), (10, vec![entry(10, 1, 300)]));
        } else {
            assert!(matches!(open_error(&disk), Error::Damaged { .. }));
        }
    }
}

/// After a close or an idle period, either tail page holds all records of the last page.
#[test]
fn one_corrupt_tail_page_loses_nothing() {
    for number in 0..format::TAIL_PAGES as u64 {
        let (disk, state, entries) = populated_wal();
        let last = disk.open(&segment_path(3), OpenMode::Write).unwrap();
        last.write_at(SMALL_SEGMENT_BYTES - (number + 1) * PAGE_BYTES as u64, &[7; PAGE_BYTES]).unwrap();
        let (wal, recovered) = open(&disk);
        assert_eq!((recovered, all_entries(&wal)), (state, entries));
        append(&wal, vec![entry(24, 1, 10)]).unwrap();
        drop(wal);
        assert_eq!(open(&disk).1.last, Some((24, 1)));
    }
}

/// A disk with sectors larger than 512 bytes can garble the entire page that it is writing. That
/// page must not hold the only copy of acknowledged records.
#[test]
fn garbled_writes_lose_no_acknowledged_entries() {
    let disk = new_disk();
    let mut acknowledged = None;
    for round in 0..150_u64 {
        let (wal, recovered) = open(&disk);
        assert_eq!(recovered.last, acknowledged, "round {round}");
        let next = acknowledged.map_or(0, |(index, _)| index + 1);
        append(&wal, vec![entry(next, 1, 300)]).unwrap();
        acknowledged = Some((next, 1));
        // The power fails after zero, one or two writes of the next append.
        disk.set_faults(Faults { power_off_after: Some(round % 3), ..Faults::default() });
        if append(&wal, vec![entry(next + 1, 1, 300)]).is_ok() {
            acknowledged = Some((next + 1, 1));
        }
        disk.crash_to_garbage(round);
    }
    let next = acknowledged.map_or(0, |(index, _)| index + 1);
    assert_eq!(all_entries(&open(&disk).0), (0..next).map(|index| entry(index, 1, 300)).collect::<Vec<_>>());
}

#[test]
fn corruption_of_the_last_batch_is_detected_after_an_idle_period() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, WalOptions { idle_delay: Duration::from_millis(1), ..options() }).unwrap();
    append(&wal, vec![entry(0, 1, 5_000)]).unwrap();
    let end = records(&disk, 1)[1].1.end.next_multiple_of(format::RECORD_ALIGN as u64);
    while read_segment(&disk, 1).1.iter().all(|tail_page| u64::from(tail_page.durable.offset()) < end) {
        std::thread::sleep(Duration::from_millis(1));
    }
    // Simulate a process kill: all written data survives.
    disk.crash(1.0, 0);
    let range = records(&disk, 1)[1].1.clone();
    disk.flip_bit(&segment_path(1), range.start + 100, 0).unwrap();
    assert_corrupt(&open_error(&disk), 1, range.start..=range.start);
}

#[test]
fn corrupt_header_and_newer_format_are_rejected() {
    let (disk, ..) = populated_wal();
    for number in 1..=3 {
        disk.flip_bit(&segment_path(number), 17, 0).unwrap();
        assert_corrupt(&open_error(&disk), number, 0..=0);
        disk.flip_bit(&segment_path(number), 17, 0).unwrap();
    }
    let file = disk.open(&segment_path(1), OpenMode::Write).unwrap();
    let mut page = [0; 40];
    file.read_at(0, &mut page).unwrap();
    page[12] = 9;
    let crc = crc32fast::hash(&page[12..]);
    page[8..12].copy_from_slice(&crc.to_le_bytes());
    file.write_at(0, &page).unwrap();
    assert!(matches!(open_error(&disk), Error::Format { found: 9, .. }));
}

#[test]
fn truncated_or_missing_segment_is_rejected() {
    for number in 1..=3 {
        for len in [0, 5_000, SMALL_SEGMENT_BYTES - 1] {
            let (disk, ..) = populated_wal();
            disk.open(&segment_path(number), OpenMode::Write).unwrap().set_len(len).unwrap();
            assert_corrupt(&open_error(&disk), number, 0..=len);
        }
    }
    for number in 1..=2 {
        let (disk, ..) = populated_wal();
        disk.remove(&segment_path(number)).unwrap();
        assert_corrupt(&open_error(&disk), number, 0..=0);
    }
}

#[test]
fn lost_page_in_the_middle_is_rejected() {
    let (disk, ..) = populated_wal();
    let file = disk.open(&segment_path(2), OpenMode::Write).unwrap();
    file.write_at(8_192, &[0; 4_096]).unwrap();
    assert_corrupt(&open_error(&disk), 2, 4_096..=12_288);
}

#[test]
fn swapped_segment_files_are_rejected() {
    let (disk, ..) = populated_wal();
    let temp = Path::new("aside");
    disk.rename(&segment_path(1), temp).unwrap();
    disk.rename(&segment_path(2), &segment_path(1)).unwrap();
    disk.rename(temp, &segment_path(2)).unwrap();
    assert_corrupt(&open_error(&disk), 1, 0..=0);
}

#[test]
fn encrypted_wal_detects_corruption_and_swapped_payloads() {
    enable_encryption();
    bit_flip_in_an_acknowledged_record_is_reported_with_its_offset();
    one_corrupt_tail_page_loses_nothing();
    corrupt_header_and_newer_format_are_rejected();
    truncated_or_missing_segment_is_rejected();
    lost_page_in_the_middle_is_rejected();
    swapped_segment_files_are_rejected();
    torn_tail_is_discarded_permanently();
    garbled_writes_lose_no_acknowledged_entries();

    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, vec![entry(0, 1, 100), entry(1, 1, 100), entry(2, 1, 9_000)]).unwrap();
    drop(wal);
    drop(open(&disk));
    // Swap two payloads and fix up the checksums, as an attacker would.
    let [first, second] = [0, 1].map(|entry| records(&disk, 1)[entry + 1].1.clone());
    let file = disk.open(&segment_path(1), OpenMode::Write).unwrap();
    let mut records = [first.clone(), second.clone()].map(|range| vec![0; (range.end - range.start) as usize]);
    for (range, record) in [&first, &second].into_iter().zip(&mut records) {
        file.read_at(range.start, record).unwrap();
    }
    let [a, b] = &mut records;
    a[format::RECORD_HEADER_BYTES..].swap_with_slice(&mut b[format::RECORD_HEADER_BYTES..]);
    for (range, record) in [&first, &second].into_iter().zip(&mut records) {
        let crc = crc32fast::hash(&record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        file.write_at(range.start, record).unwrap();
    }
    let error = open_error(&disk);
    assert_corrupt(&error, 1, first.start..=first.start);
    assert!(error.to_string().contains("authentication failed"), "{error}");
}

/// Writes a batch whose sync fails, then closes the WAL without a power failure. The batch is
/// readable but unacknowledged. Returns the disk and the batch's offset.
fn with_unacknowledged_batch() -> (SimDisk, u64) {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, vec![entry(0, 1, 300)]).unwrap();
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    append(&wal, (1..4).map(|index| entry(index, 1, 2_500)).collect()).unwrap_err();
    drop(wal);
    let start = records(&disk, 1)[2].1.start;
    (disk, start)
}

#[test]
fn torn_tail_is_discarded_permanently() {
    for torn in [0, 1_u64] {
        let (disk, start) = with_unacknowledged_batch();
        let record_bytes = format::record_bytes(2_500) as u64;
        disk.flip_bit(&segment_path(1), start + torn * record_bytes + 100, 1).unwrap();
        let (wal, recovered) = open(&disk);
        assert_eq!(recovered.last, Some((torn, 1)));
        // Replace the bad record with one of the same size. The discarded records after it must not
        // become valid again.
        append(&wal, vec![entry(torn + 1, 2, 2_500)]).unwrap();
        drop(wal);
        assert_eq!(open(&disk).1.last, Some((torn + 1, 2)));
    }
}

#[test]
fn intact_record_after_a_torn_one_does_not_reappear() {
    let disk = new_disk();
    let options = WalOptions { segment_bytes: 2 * SMALL_SEGMENT_BYTES, ..options() };
    let (wal, _) = open_with(&disk, options).unwrap();
    // Each record fills exactly one page, so the padding of a later write cannot erase the next
    // record.
    let page = PAGE_BYTES as u64;
    let payload_bytes = PAGE_BYTES - format::RECORD_HEADER_BYTES;
    append(&wal, vec![entry(0, 1, payload_bytes)]).unwrap();
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    append(&wal, vec![entry(1, 1, payload_bytes), entry(2, 1, payload_bytes)]).unwrap_err();
    drop(wal);
    assert_eq!(records(&disk, 1)[3].1, 4 * page..5 * page);
    disk.flip_bit(&segment_path(1), 3 * page + 100, 0).unwrap();
    let (wal, recovered) = open(&disk);
    assert_eq!(recovered.last, Some((0, 1)));
    append(&wal, vec![entry(1, 2, payload_bytes)]).unwrap();
    disk.crash(1.0, 0);
    drop(wal);
    assert_eq!(open(&disk).1.last, Some((1, 2)));
}

#[test]
fn recovery_persists_data_left_by_a_failed_sync() {
    let (disk, _) = with_unacknowledged_batch();
    let (wal, recovered) = open(&disk);
    assert_eq!(recovered.last, Some((3, 1)));
    disk.crash(0.0, 0);
    drop(wal);
    assert_eq!(open(&disk).1.last, Some((3, 1)));
}

#[test]
fn all_calls_fail_after_an_io_error() {
    for faults in [
        Faults { fail_sync_after: Some(0), ..Faults::default() },
        Faults { fail_write_after: Some(0), ..Faults::default() },
    ] {
        let disk = new_disk();
        let (wal, _) = open(&disk);
        append(&wal, vec![entry(0, 1, 10)]).unwrap();
        assert_eq!(wal.failure(), None);
        disk.set_faults(faults);
        assert!(append(&wal, vec![entry(1, 1, 10)]).unwrap_err().to_string().contains("0000000001.log"));
        assert!(wal.failure().unwrap().contains("0000000001.log"));
        assert!(append(&wal, vec![entry(2, 1, 10)]).is_err());
        assert!(wait(|done| wal.save_vote("v".into(), done)).is_err());
        assert!(wait(|done| wal.truncate_after(Some(0), done)).is_err());
        assert!(wait(|done| wal.purge(0, "p".into(), done)).is_err());
        assert!(matches!(wal.read(0, 1, 10), Err(Error::Failed(_))));
        let syncs = disk.boundaries();
        drop(wal);
        assert_eq!(disk.boundaries(), syncs, "nothing is written after a failure");
    }
}

/// Limits the disk to two and a half segments.
fn limit_capacity(disk: &SimDisk) {
    let capacity_bytes = Some(SMALL_SEGMENT_BYTES * 5 / 2);
    disk.set_faults(Faults { capacity_bytes, ..Faults::default() });
}

#[test]
fn full_disk_fails_without_data_loss_when_waiting_is_disabled() {
    for preallocate in [false, true] {
        let disk = new_disk();
        let options = WalOptions { preallocate, ..options() };
        let (wal, _) = open_with(&disk, options.clone()).unwrap();
        wal.stop_waiting_for_space();
        limit_capacity(&disk);
        let failed = (0..100).map(|index| (index, append(&wal, vec![entry(index, 1, 900)]))).find(|(_, r)| r.is_err());
        let (failed, result) = failed.unwrap();
        let error = result.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().contains("disk full: the file system of log has"), "{error}");
        drop(wal);
        disk.crash(0.0, 0);
        limit_capacity(&disk);
        let (wal, recovered) = open_with(&disk, options).unwrap();
        assert_eq!(recovered.last, Some((failed - 1, 1)));
        assert_eq!(all_entries(&wal).len() as u64, failed);
    }
}

/// Returns the disk left by a process that is killed after running `write`.
fn killed_after(write: impl Fn(&Wal)) -> SimDisk {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    write(&wal);
    disk.crash(1.0, 0);
    drop(wal);
    disk
}

/// Opens the WAL on a full disk and cuts the power after `steps` write boundaries. Returns true if
/// opening finished first.
fn open_with_power_cut(disk: &SimDisk, steps: u64) -> bool {
    let capacity_bytes = Some(disk.used_bytes());
    disk.set_faults(Faults { capacity_bytes, power_off_after: Some(steps), ..Faults::default() });
    let is_open = open_with(disk, options()).is_ok();
    disk.crash_to_garbage(steps);
    is_open
}

/// Cuts the power at each step of a start on a full disk. Returns the last entry recovered after
/// each cut.
fn recover_on_full_disk(make_disk: impl Fn() -> SimDisk) -> Vec<Option<(u64, u64)>> {
    let mut recovered = Vec::new();
    for steps in 0.. {
        let disk = make_disk();
        let is_open = open_with_power_cut(&disk, steps);
        recovered.push(open(&disk).1.last);
        if is_open {
            break;
        }
    }
    assert!(recovered.len() > 5, "{recovered:?}");
    recovered
}

/// Recovery must delete spare files to make space for a copy, rather than repair the last segment
/// in place.
#[test]
fn recovery_on_a_full_disk_deletes_spares_before_repairing_in_place() {
    let write = |wal: &Wal| {
        (0..22).for_each(|index| append(wal, vec![entry(index, 1, 900)]).unwrap());
        wait(|done| wal.purge(20, "purged".into(), done)).unwrap();
        // These entries span several pages, and no later record marks them as durable.
        append(wal, (22..25).map(|index| entry(index, 1, 2_500)).collect()).unwrap();
    };
    let recovered = recover_on_full_disk(|| killed_after(write));
    assert!(recovered.iter().all(|last| *last == Some((24, 1))), "{recovered:?}");
}

/// Without spares, the segment is repaired in place. Overwriting intact pages or the tail pages
/// that back them would lose data after two consecutive power failures.
#[test]
fn in_place_repair_survives_repeated_power_failures() {
    let write = |wal: &Wal| (0..5).for_each(|index| append(wal, vec![entry(index, 1, 900)]).unwrap());
    for first in 0.. {
        let mut is_open = false;
        for second in 0.. {
            let disk = killed_after(write);
            is_open = open_with_power_cut(&disk, first);
            let is_reopened = open_with_power_cut(&disk, second);
            assert_eq!(open(&disk).1.last, Some((4, 1)), "after {first} and {second} steps");
            if is_reopened {
                break;
            }
        }
        if is_open {
            assert!(first > 5);
            break;
        }
    }
}

#[test]
fn in_place_repair_does_not_revive_discarded_records() {
    let recovered = recover_on_full_disk(|| {
        let disk = new_disk();
        let (wal, _) = open(&disk);
        append(&wal, vec![entry(0, 1, 300)]).unwrap();
        // The power fails before the sync. The first entry ends at a page boundary, and the second
        // is in a tail page.
        disk.set_faults(Faults { power_off_after: Some(2), ..Faults::default() });
        append(&wal, vec![entry(1, 1, 3_696), entry(2, 1, 10)]).unwrap_err();
        disk.crash(1.0, 0);
        drop(wal);
        let range = records(&disk, 1)[2].1.clone();
        assert!(range.end.is_multiple_of(PAGE_BYTES as u64));
        disk.flip_bit(&segment_path(1), range.start + 100, 0).unwrap();
        disk
    });
    assert!(recovered.iter().all(|last| *last == Some((0, 1))), "{recovered:?}");
}

/// Failing instead would put the member into a crash loop.
#[test]
fn writer_waits_for_free_space() {
    let full = || {
        let disk = new_disk();
        let (wal, _) = open(&disk);
        limit_capacity(&disk);
        (disk, wal)
    };
    let fitting = {
        let (_, wal) = full();
        wal.stop_waiting_for_space();
        (0..100).take_while(|&index| append(&wal, vec![entry(index, 1, 900)]).is_ok()).count() as u64
    };
    let (disk, wal) = full();
    (0..fitting).for_each(|index| append(&wal, vec![entry(index, 1, 900)]).unwrap());
    let (done, durable) = sync_channel(1);
    wal.append(vec![entry(fitting, 1, 900)], Box::new(move |result| done.send(result).unwrap()));
    assert_eq!(wal.failure(), None);
    disk.set_faults(Faults::default());
    durable.recv().unwrap().unwrap();
    assert_eq!(all_entries(&wal).len() as u64, fitting + 1);
}

/// A retry on every request would flood the log with warnings.
#[test]
fn failed_preallocation_is_not_retried_and_leaves_no_file() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, WalOptions { preallocate: true, ..options() }).unwrap();
    let capacity_bytes = Some(SMALL_SEGMENT_BYTES * 3 / 2);
    disk.set_faults(Faults { capacity_bytes, ..Faults::default() });
    append(&wal, vec![entry(0, 1, 5000)]).unwrap();
    let files = || disk.read_dir(dir()).unwrap();
    append(&wal, vec![entry(1, 1, 10)]).unwrap();
    drop(wal);
    assert_eq!(files(), ["0000000001.log"]);
}

/// A bad sector must count as corruption, so that `--resync-from-peers` can repair it.
#[test]
fn read_errors_count_as_corruption_but_write_errors_do_not() {
    let (disk, ..) = populated_wal();
    for count in 0..6 {
        disk.set_faults(Faults { fail_read_after: Some(count), ..Faults::default() });
        let error = open_error(&disk);
        assert!(matches!(error, Error::Damaged { .. }) && error.to_string().contains(".log"), "{error}");
    }
    disk.set_faults(Faults { read_only: true, ..Faults::default() });
    assert!(matches!(open_error(&disk), Error::Io { .. }));
}

#[test]
fn reading_a_corrupt_entry_returns_an_error() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    for index in 0..20 {
        append(&wal, vec![entry(index, 1, 1_000)]).unwrap();
    }
    let range = records(&disk, 1)[3].1.clone();
    disk.flip_bit(&segment_path(1), range.start + 500, 0).unwrap();
    assert_eq!(wal.read(0, 2, 10_000).unwrap().len(), 2);
    assert_corrupt(&wal.read(0, 5, 10_000).unwrap_err(), 1, range.start..=range.start);
}

#[test]
fn leftover_files_are_removed_on_recovery() {
    let (disk, state, entries) = populated_wal();
    let create_file =
        |name: &str, bytes: &[u8]| disk.open(&dir().join(name), OpenMode::Create).unwrap().write_at(0, bytes).unwrap();
    create_file("0000000009.new", &[7; 5_000]);
    create_file("0000000002.spare", &[7; 5_000]);
    create_file("lock", b"1");
    let (wal, recovered) = open(&disk);
    assert_eq!((recovered, all_entries(&wal)), (state, entries));
    drop(wal);
    assert!(!disk.exists(&dir().join("0000000009.new")).unwrap());
    assert!(!disk.exists(&dir().join("0000000002.spare")).unwrap());
}

#[test]
fn stale_records_in_a_recycled_segment_are_ignored() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, vec![entry(0, 1, 464)]).unwrap();
    drop(wal);
    // All entries have the same size, so stale records line up with the offsets of new ones.
    for round in 0..60_u64 {
        let (wal, recovered) = open(&disk);
        let next = recovered.last.map_or(recovered.first_index, |(index, _)| index + 1);
        for index in next..next + 3 + round % 5 {
            append(&wal, vec![entry(index, round + 2, 464)]).unwrap();
        }
        let (last, expected) = (wal.state().last, all_entries(&wal));
        wait(|done| wal.purge(last.unwrap().0 - 2, "p".into(), done)).unwrap();
        disk.crash(0.0, round);
        drop(wal);
        let (wal, recovered) = open(&disk);
        assert_eq!(recovered.last, last);
        assert_eq!(all_entries(&wal), expected[expected.len() - 2..]);
    }
}

#[test]
fn spares_are_not_recycled_after_a_segment_size_change() {
    let disk = new_disk();
    for segment_bytes in [SMALL_SEGMENT_BYTES, 2 * SMALL_SEGMENT_BYTES, SMALL_SEGMENT_BYTES] {
        let options = WalOptions { segment_bytes, ..options() };
        let (wal, recovered) = open_with(&disk, options.clone()).unwrap();
        let next = recovered.last.map_or(0, |(index, _)| index + 1);
        for index in next..next + 100 {
            append(&wal, vec![entry(index, 1, 900)]).unwrap();
        }
        wait(|done| wal.purge(next + 98, "p".into(), done)).unwrap();
        drop(wal);
        assert!(disk.read_dir(dir()).unwrap().iter().any(|name| name.ends_with(segment::SPARE)));
        assert_eq!(open_with(&disk, options).unwrap().1.last, Some((next + 99, 1)));
    }
}

/// Returns a copy of the disk with one field overwritten and its CRC fixed up. The field is in the
/// record at `start`, or in the header if `start` is 0.
fn forge(disk: &SimDisk, number: u32, start: u64, at: u64, value: u64) -> SimDisk {
    let forged = SimDisk::new();
    forged.create_dir_all(segment_path(number).parent().unwrap()).unwrap();
    for name in disk.read_dir(segment_path(number).parent().unwrap()).unwrap() {
        let path = segment_path(number).with_file_name(name);
        let mut bytes = crate::storage::fs::read(disk, &path).unwrap();
        if path == segment_path(number) {
            let (start, at) = (start as usize, at as usize);
            bytes[start + at..start + at + 8].copy_from_slice(&value.to_le_bytes());
            if start == 0 {
                let crc = crc32fast::hash(&bytes[12..40]);
                bytes[8..12].copy_from_slice(&crc.to_le_bytes());
            } else {
                let length = u32::from_le_bytes(bytes[start + 4..start + 8].try_into().unwrap()) as usize;
                let crc = crc32fast::hash(&bytes[start + 4..start + format::RECORD_HEADER_BYTES + length]);
                bytes[start..start + 4].copy_from_slice(&crc.to_le_bytes());
            }
        }
        let file = forged.open(&path, OpenMode::Create).unwrap();
        file.write_at(0, &bytes).unwrap();
        file.sync_all().unwrap();
    }
    forged.sync_dir(segment_path(number).parent().unwrap()).unwrap();
    forged
}

/// Without validation, each of these values would cause a panic through an inverted slice range or
/// an integer overflow.
#[test]
fn out_of_range_fields_are_rejected_despite_a_valid_crc() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, vec![entry(0, 1, 100), entry(1, 1, 100)]).unwrap();
    wait(|done| wal.purge(0, Bytes::from_static(b"id"), done)).unwrap();
    // Push the earlier records out of the tail page. Reopening then pads the last page with a
    // `Durable` record.
    append(&wal, vec![entry(2, 1, 5_000)]).unwrap();
    drop(wal);
    drop(open(&disk));
    let number = 1;
    let records = all_records(&disk, number);
    let start_of = |kind| records.iter().find(|(actual, _)| *actual == kind).unwrap().1.start;
    const INDEX: u64 = 24;
    const TERM: u64 = 32;
    const DURABLE: u64 = 40;
    for kind in [Kind::Start, Kind::Entry, Kind::Purge, Kind::Durable] {
        let start = start_of(kind);
        let beyond = forge(&disk, number, start, DURABLE, Position::new(number, 30_000).0);
        assert_corrupt(&open_error(&beyond), number, start..=start);
    }
    for (kind, field) in [(Kind::Start, INDEX), (Kind::Purge, INDEX), (Kind::Entry, TERM)] {
        let start = start_of(kind);
        let last = forge(&disk, number, start, field, u64::MAX);
        assert_corrupt(&open_error(&last), number, start..=start);
    }
    const EPOCH: u64 = 24;
    const BYTES: u64 = 32;
    assert!(open_error(&forge(&disk, number, 0, EPOCH, u64::MAX)).to_string().contains("epoch is out of range"));
    assert_corrupt(&open_error(&forge(&disk, number, 0, BYTES, 1 << 40)), number, 0..=0);
}

/// A recycled file still contains old payloads, which clients control.
#[test]
fn client_payloads_cannot_forge_records() {
    let mut forged = Vec::new();
    for epoch in 1..50 {
        Record::plain(Kind::Durable, &[]).encode(epoch, Position(u64::MAX), &mut forged);
    }
    let disk = new_disk();
    for index in 0..60_u64 {
        let (wal, recovered) = open(&disk);
        assert_eq!(recovered.last.map(|(last, _)| last), index.checked_sub(1));
        append(&wal, vec![LogEntry { index, term: 1, kind: 1, payload: forged.clone().into() }]).unwrap();
        if index > 2 {
            wait(|done| wal.purge(index - 2, "p".into(), done)).unwrap();
        }
    }
}

#[test]
fn salvage_continues_past_unreadable_pages() {
    let (disk, state, entries) = populated_wal();
    for reads in 0..20 {
        disk.set_faults(Faults { fail_read_after: Some(reads), ..Faults::default() });
        let salvaged = salvage::salvage(&disk, dir(), state.first_index, None).unwrap();
        disk.set_faults(Faults::default());
        assert!(
            !salvaged.corruption.is_empty() && salvaged.entries.len() + 10 > entries.len(),
            "{:?}",
            salvaged.corruption
        );
        assert!(salvaged.entries.values().all(|entry| entries.contains(entry)));
    }
}
