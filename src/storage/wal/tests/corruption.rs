//! Disks that fail, fill up, or change what was written: refuse what was promised and is gone, cut what never was.

use super::*;
use crate::storage::fs::{Faults, Open};
use crate::storage::wal::format::{Position, SegmentHeader, Stub};

/// A cleanly closed log of a few segments.
fn written() -> (SimDisk, Recovered, Vec<LogEntry>) {
    let disk = new_disk();
    let (log, _) = open(&disk);
    for index in 0..12 {
        append(&log, vec![entry(2 * index, 1, 2_500), entry(2 * index + 1, 1, 30)]).unwrap();
        wait(|done| log.save_vote(format!("vote {index}").into(), done)).unwrap();
    }
    let (state, entries) = (log.state(), all_entries(&log));
    drop(log);
    (disk, state, entries)
}

/// What a segment's stubs say, and its bytes with these in their place.
fn stubs(disk: &SimDisk, number: u32) -> (SegmentHeader, Vec<Stub>, Vec<u8>) {
    let mut bytes = crate::storage::fs::read(disk, &segment_path(number)).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    let stubs = header.place_stubs(&mut bytes);
    bytes.truncate(header.records_end() as usize);
    (header, stubs, bytes)
}

/// Where the valid records of a segment are, by kind, but for those of an idle log.
fn records(disk: &SimDisk, number: u32) -> Vec<(Kind, std::ops::Range<u64>)> {
    all_records(disk, number).into_iter().filter(|(kind, _)| *kind != Kind::Durable).collect()
}

fn all_records(disk: &SimDisk, number: u32) -> Vec<(Kind, std::ops::Range<u64>)> {
    let (header, _, bytes) = stubs(disk, number);
    let mut offset = segment::FIRST_OFFSET as usize;
    let mut found = Vec::new();
    while let Some((record, _)) = Record::decode(&bytes[offset..], header.epoch) {
        let end = offset + format::RECORD_HEADER_BYTES + record.payload.len();
        found.push((record.kind, offset as u64..end as u64));
        offset = header.next_offset(offset + record.bytes());
    }
    found
}

fn assert_damaged(error: &Error, number: u32, within: std::ops::RangeInclusive<u64>) {
    match error {
        Error::Damaged { file, offset, .. } if *file == segment_path(number) && within.contains(offset) => {}
        other => panic!("expected damage of segment {number} within {within:?}, got: {other}"),
    }
    let text = error.to_string();
    assert!(text.contains(&segment_path(number).display().to_string()) && text.contains("snapshot restore"), "{text}");
}

#[test]
fn a_flipped_bit_in_any_acknowledged_record_is_refused_with_its_place() {
    let (disk, state, entries) = written();
    let mut refused = 0;
    for number in 1..=3 {
        let records = records(&disk, number);
        assert!(records.len() > 4);
        let stubs = stubs(&disk, number).1;
        let is_made_good = |offset| stubs.iter().any(|stub| (stub.offset..stub.end).contains(&(offset as usize)));
        for (kind, range) in &records {
            let step = if *kind == Kind::Entry { 23 } else { 5 };
            for offset in range.clone().step_by(step).filter(|offset| !is_made_good(*offset)) {
                let bit = (offset % 8) as u8;
                disk.flip_bit(&segment_path(number), offset, bit).unwrap();
                assert_damaged(&refusal(&disk), number, range.start..=range.start);
                refused += 1;
                disk.flip_bit(&segment_path(number), offset, bit).unwrap();
            }
        }
    }
    assert!(refused > 500);
    let (log, recovered) = open(&disk);
    assert_eq!((recovered, all_entries(&log)), (state, entries));
}

/// A key is forgotten as soon as the log needs it no more, and a killed member may not have removed the files yet. It took them for
/// damaged then, and did not start.
#[test]
fn a_purged_segment_may_come_back_when_its_key_is_forgotten_and_one_that_is_needed_may_not() {
    let cipher = encrypt();
    for is_purged in [true, false] {
        let disk = new_disk();
        let (log, _) = open(&disk);
        append(&log, (0..10).map(|index| entry(index, 1, 300)).collect()).unwrap();
        cipher.change();
        wait(|done| log.rekey(done)).unwrap();
        append(&log, vec![entry(10, 1, 300)]).unwrap();
        let old = crate::storage::fs::read(&disk, &segment_path(1)).unwrap();
        if is_purged {
            wait(|done| log.purge(9, "purged".into(), done)).unwrap();
        }
        drop(log);
        assert_eq!(disk.exists(&segment_path(1)).unwrap(), !is_purged);
        disk.open(&segment_path(1), Open::Create).unwrap().write_at(0, &old).unwrap();
        cipher.forget_all_but(cipher.current_id()).unwrap();
        if is_purged {
            let (log, recovered) = open(&disk);
            assert_eq!((recovered.first_index, all_entries(&log)), (10, vec![entry(10, 1, 300)]));
        } else {
            assert!(matches!(refusal(&disk), Error::Damaged { .. }));
        }
    }
}

/// Both hold everything once the log is closed, or has been idle.
#[test]
fn a_damaged_stub_loses_nothing() {
    for number in 0..format::STUBS as u64 {
        let (disk, state, entries) = written();
        let last = disk.open(&segment_path(3), Open::Write).unwrap();
        last.write_at(SMALL_SEGMENT_BYTES - (number + 1) * PAGE_BYTES as u64, &[7; PAGE_BYTES]).unwrap();
        let (log, recovered) = open(&disk);
        assert_eq!((recovered, all_entries(&log)), (state, entries));
        append(&log, vec![entry(24, 1, 10)]).unwrap();
        drop(log);
        assert_eq!(open(&disk).1.last, Some((24, 1)));
    }
}

/// Disks whose sectors are larger than 512 bytes leave garbage of the page that they were writing. It used to be the one in
/// which the log ended, with what had been acknowledged in it.
#[test]
fn writes_of_which_only_garbage_is_left_damage_nothing_acknowledged() {
    let disk = new_disk();
    let mut acknowledged = None;
    for round in 0..150_u64 {
        let (log, recovered) = open(&disk);
        assert_eq!(recovered.last, acknowledged, "round {round}");
        let next = acknowledged.map_or(0, |(index, _)| index + 1);
        append(&log, vec![entry(next, 1, 300)]).unwrap();
        acknowledged = Some((next, 1));
        // The power goes before the next one is synced: after its first write, its second, or none.
        disk.set_faults(Faults { power_off_after: Some(round % 3), ..Faults::default() });
        if append(&log, vec![entry(next + 1, 1, 300)]).is_ok() {
            acknowledged = Some((next + 1, 1));
        }
        disk.crash_to_garbage(round);
    }
    let next = acknowledged.map_or(0, |(index, _)| index + 1);
    assert_eq!(all_entries(&open(&disk).0), (0..next).map(|index| entry(index, 1, 300)).collect::<Vec<_>>());
}

#[test]
fn the_last_batch_is_protected_by_what_an_idle_log_writes() {
    let disk = new_disk();
    let (log, _) = open_with(&disk, LogOptions { idle_pause: Duration::from_millis(1), ..options() }).unwrap();
    append(&log, vec![entry(0, 1, 5_000)]).unwrap();
    let end = records(&disk, 1)[1].1.end.next_multiple_of(format::RECORD_ALIGN as u64);
    while stubs(&disk, 1).1.iter().all(|stub| u64::from(stub.durable.offset()) < end) {
        std::thread::sleep(Duration::from_millis(1));
    }
    // The process is killed, the machine goes on: what was written is there.
    disk.crash(1.0, 0);
    let range = records(&disk, 1)[1].1.clone();
    disk.flip_bit(&segment_path(1), range.start + 100, 0).unwrap();
    assert_damaged(&refusal(&disk), 1, range.start..=range.start);
}

#[test]
fn a_damaged_segment_header_is_refused_and_so_is_a_newer_format() {
    let (disk, ..) = written();
    for number in 1..=3 {
        disk.flip_bit(&segment_path(number), 17, 0).unwrap();
        assert_damaged(&refusal(&disk), number, 0..=0);
        disk.flip_bit(&segment_path(number), 17, 0).unwrap();
    }
    let file = disk.open(&segment_path(1), Open::Write).unwrap();
    let mut page = [0; 40];
    file.read_at(0, &mut page).unwrap();
    page[12] = 9;
    let crc = crc32fast::hash(&page[12..]);
    page[8..12].copy_from_slice(&crc.to_le_bytes());
    file.write_at(0, &page).unwrap();
    assert!(matches!(refusal(&disk), Error::Format { found: 9, .. }));
}

#[test]
fn a_shortened_or_missing_segment_is_refused() {
    for number in 1..=3 {
        for len in [0, 5_000, SMALL_SEGMENT_BYTES - 1] {
            let (disk, ..) = written();
            disk.open(&segment_path(number), Open::Write).unwrap().set_len(len).unwrap();
            assert_damaged(&refusal(&disk), number, 0..=len);
        }
    }
    for number in 1..=2 {
        let (disk, ..) = written();
        disk.remove(&segment_path(number)).unwrap();
        assert_damaged(&refusal(&disk), number, 0..=0);
    }
}

#[test]
fn a_lost_page_in_the_middle_is_refused() {
    let (disk, ..) = written();
    let file = disk.open(&segment_path(2), Open::Write).unwrap();
    file.write_at(8_192, &[0; 4_096]).unwrap();
    assert_damaged(&refusal(&disk), 2, 4_096..=12_288);
}

#[test]
fn segments_under_each_others_names_are_refused() {
    let (disk, ..) = written();
    let aside = Path::new("aside");
    disk.rename(&segment_path(1), aside).unwrap();
    disk.rename(&segment_path(2), &segment_path(1)).unwrap();
    disk.rename(aside, &segment_path(2)).unwrap();
    assert_damaged(&refusal(&disk), 1, 0..=0);
}

#[test]
fn an_encrypted_log_refuses_the_same_and_payloads_that_were_exchanged() {
    encrypt();
    a_flipped_bit_in_any_acknowledged_record_is_refused_with_its_place();
    a_damaged_stub_loses_nothing();
    a_damaged_segment_header_is_refused_and_so_is_a_newer_format();
    a_shortened_or_missing_segment_is_refused();
    a_lost_page_in_the_middle_is_refused();
    segments_under_each_others_names_are_refused();
    an_unacknowledged_tail_is_cut_where_it_is_torn_and_cannot_come_back();
    writes_of_which_only_garbage_is_left_damage_nothing_acknowledged();

    let disk = new_disk();
    let (log, _) = open(&disk);
    append(&log, vec![entry(0, 1, 100), entry(1, 1, 100), entry(2, 1, 9_000)]).unwrap();
    drop(log);
    drop(open(&disk));
    // With checksums that fit, as only somebody makes them who wants to.
    let [first, second] = [0, 1].map(|entry| records(&disk, 1)[entry + 1].1.clone());
    let file = disk.open(&segment_path(1), Open::Write).unwrap();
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
    let refused = refusal(&disk);
    assert_damaged(&refused, 1, first.start..=first.start);
    assert!(refused.to_string().contains("not as it was encrypted"), "{refused}");
}

/// Writes a batch whose sync fails, so that it stands on disk unacknowledged; then the process ends, not the machine.
fn with_unacknowledged_batch() -> (SimDisk, u64) {
    let disk = new_disk();
    let (log, _) = open(&disk);
    append(&log, vec![entry(0, 1, 300)]).unwrap();
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    append(&log, (1..4).map(|index| entry(index, 1, 2_500)).collect()).unwrap_err();
    drop(log);
    let start = records(&disk, 1)[2].1.start;
    (disk, start)
}

#[test]
fn an_unacknowledged_tail_is_cut_where_it_is_torn_and_cannot_come_back() {
    for torn in [0, 1_u64] {
        let (disk, start) = with_unacknowledged_batch();
        let record_bytes = format::record_bytes(2_500) as u64;
        disk.flip_bit(&segment_path(1), start + torn * record_bytes + 100, 1).unwrap();
        let (log, recovered) = open(&disk);
        assert_eq!(recovered.last, Some((torn, 1)));
        // A record of the same size goes where the bad one was: those behind it must not fit on.
        append(&log, vec![entry(torn + 1, 2, 2_500)]).unwrap();
        drop(log);
        assert_eq!(open(&disk).1.last, Some((torn + 1, 2)));
    }
}

#[test]
fn a_whole_record_behind_the_cut_does_not_follow_the_next_one() {
    let disk = new_disk();
    let options = LogOptions { segment_bytes: 2 * SMALL_SEGMENT_BYTES, ..options() };
    let (log, _) = open_with(&disk, options).unwrap();
    // Records that fill a page each: no padding of a later write covers what stands behind it.
    let page = PAGE_BYTES as u64;
    let payload_bytes = PAGE_BYTES - format::RECORD_HEADER_BYTES;
    append(&log, vec![entry(0, 1, payload_bytes)]).unwrap();
    disk.set_faults(Faults { fail_sync_after: Some(0), ..Faults::default() });
    append(&log, vec![entry(1, 1, payload_bytes), entry(2, 1, payload_bytes)]).unwrap_err();
    drop(log);
    assert_eq!(records(&disk, 1)[3].1, 4 * page..5 * page);
    disk.flip_bit(&segment_path(1), 3 * page + 100, 0).unwrap();
    let (log, recovered) = open(&disk);
    assert_eq!(recovered.last, Some((0, 1)));
    append(&log, vec![entry(1, 2, payload_bytes)]).unwrap();
    disk.crash(1.0, 0);
    drop(log);
    assert_eq!(open(&disk).1.last, Some((1, 2)));
}

#[test]
fn what_a_failed_sync_left_readable_is_durable_after_the_next_start() {
    let (disk, _) = with_unacknowledged_batch();
    let (log, recovered) = open(&disk);
    assert_eq!(recovered.last, Some((3, 1)));
    disk.crash(0.0, 0);
    drop(log);
    assert_eq!(open(&disk).1.last, Some((3, 1)));
}

#[test]
fn after_a_failure_every_call_says_so_and_the_owner_is_told() {
    for faults in [
        Faults { fail_sync_after: Some(0), ..Faults::default() },
        Faults { fail_write_after: Some(0), ..Faults::default() },
    ] {
        let disk = new_disk();
        let (log, _) = open(&disk);
        append(&log, vec![entry(0, 1, 10)]).unwrap();
        assert_eq!(log.failure(), None);
        disk.set_faults(faults);
        assert!(append(&log, vec![entry(1, 1, 10)]).unwrap_err().to_string().contains("0000000001.log"));
        assert!(log.failure().unwrap().contains("0000000001.log"));
        assert!(append(&log, vec![entry(2, 1, 10)]).is_err());
        assert!(wait(|done| log.save_vote("v".into(), done)).is_err());
        assert!(wait(|done| log.truncate_after(Some(0), done)).is_err());
        assert!(wait(|done| log.purge(0, "p".into(), done)).is_err());
        assert!(matches!(log.read(0, 1, 10), Err(Error::Failed(_))));
        let syncs = disk.boundaries();
        drop(log);
        assert_eq!(disk.boundaries(), syncs, "nothing is written after a failure");
    }
}

/// Room for two segments and a half.
fn fill(disk: &SimDisk) {
    let capacity_bytes = Some(SMALL_SEGMENT_BYTES * 5 / 2);
    disk.set_faults(Faults { capacity_bytes, ..Faults::default() });
}

#[test]
fn a_log_that_must_not_wait_for_room_fails_and_keeps_what_was_acknowledged() {
    for prepare_ahead in [false, true] {
        let disk = new_disk();
        let options = LogOptions { prepare_ahead, ..options() };
        let (log, _) = open_with(&disk, options.clone()).unwrap();
        log.stop_waiting_for_room();
        fill(&disk);
        let failed = (0..100).map(|index| (index, append(&log, vec![entry(index, 1, 900)]))).find(|(_, r)| r.is_err());
        let (failed, result) = failed.unwrap();
        let error = result.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().contains("disk full: the file system of log has"), "{error}");
        drop(log);
        disk.crash(0.0, 0);
        fill(&disk);
        let (log, recovered) = open_with(&disk, options).unwrap();
        assert_eq!(recovered.last, Some((failed - 1, 1)));
        assert_eq!(all_entries(&log).len() as u64, failed);
    }
}

/// What a killed process leaves that has written this.
fn killed_after(write: impl Fn(&Log)) -> SimDisk {
    let disk = new_disk();
    let (log, _) = open(&disk);
    write(&log);
    disk.crash(1.0, 0);
    drop(log);
    disk
}

/// Starts a log on a full disk, and lets the power go at this step; whether it had come up by then.
fn start_cut_off(disk: &SimDisk, steps: u64) -> bool {
    let capacity_bytes = Some(disk.used_bytes());
    disk.set_faults(Faults { capacity_bytes, power_off_after: Some(steps), ..Faults::default() });
    let is_open = open_with(disk, options()).is_ok();
    disk.crash_to_garbage(steps);
    is_open
}

/// The last entries that are found when a disk is full, and the power goes at one step or another of a start.
fn found_on_a_full_disk(left: impl Fn() -> SimDisk) -> Vec<Option<(u64, u64)>> {
    let mut found = Vec::new();
    for steps in 0.. {
        let disk = left();
        let is_open = start_cut_off(&disk, steps);
        found.push(open(&disk).1.last);
        if is_open {
            break;
        }
    }
    assert!(found.len() > 5, "{found:?}");
    found
}

/// The end of the log was written over where it stood, while files were kept that could have made room.
#[test]
fn a_start_on_a_full_disk_risks_nothing_acknowledged_for_what_is_kept_for_later() {
    let write = |log: &Log| {
        (0..22).for_each(|index| append(log, vec![entry(index, 1, 900)]).unwrap());
        wait(|done| log.purge(20, "purged".into(), done)).unwrap();
        // Some pages, and nothing behind them says that they are durable.
        append(log, (22..25).map(|index| entry(index, 1, 2_500)).collect()).unwrap();
    };
    let found = found_on_a_full_disk(|| killed_after(write));
    assert!(found.iter().all(|last| *last == Some((24, 1))), "{found:?}");
}

/// Without such files it wrote over pages that were whole, and over the stubs that had held their beginnings. When the power went, and once more
/// at the next start, they were garbage.
#[test]
fn nor_does_one_that_writes_over_the_end_however_often_it_is_cut_off() {
    let write = |log: &Log| (0..5).for_each(|index| append(log, vec![entry(index, 1, 900)]).unwrap());
    for first in 0.. {
        let mut is_open = false;
        for second in 0.. {
            let disk = killed_after(write);
            is_open = start_cut_off(&disk, first);
            let is_open_then = start_cut_off(&disk, second);
            assert_eq!(open(&disk).1.last, Some((4, 1)), "after {first} and {second} steps");
            if is_open_then {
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
fn nor_does_what_it_cuts_come_back() {
    let found = found_on_a_full_disk(|| {
        let disk = new_disk();
        let (log, _) = open(&disk);
        append(&log, vec![entry(0, 1, 300)]).unwrap();
        // The power goes before these are synced. The first ends with its page, and the second is in a stub.
        disk.set_faults(Faults { power_off_after: Some(2), ..Faults::default() });
        append(&log, vec![entry(1, 1, 3_696), entry(2, 1, 10)]).unwrap_err();
        disk.crash(1.0, 0);
        drop(log);
        let range = records(&disk, 1)[2].1.clone();
        assert!(range.end.is_multiple_of(PAGE_BYTES as u64));
        disk.flip_bit(&segment_path(1), range.start + 100, 0).unwrap();
        disk
    });
    assert!(found.iter().all(|last| *last == Some((0, 1))), "{found:?}");
}

/// It used to end the member, and again after each start.
#[test]
fn a_log_without_room_waits_for_it() {
    let full = || {
        let disk = new_disk();
        let (log, _) = open(&disk);
        fill(&disk);
        (disk, log)
    };
    let fitting = {
        let (_, log) = full();
        log.stop_waiting_for_room();
        (0..100).take_while(|&index| append(&log, vec![entry(index, 1, 900)]).is_ok()).count() as u64
    };
    let (disk, log) = full();
    (0..fitting).for_each(|index| append(&log, vec![entry(index, 1, 900)]).unwrap());
    let (done, durable) = sync_channel(1);
    log.append(vec![entry(fitting, 1, 900)], Box::new(move |result| done.send(result).unwrap()));
    assert_eq!(log.failure(), None);
    disk.set_faults(Faults::default());
    durable.recv().unwrap().unwrap();
    assert_eq!(all_entries(&log).len() as u64, fitting + 1);
}

/// Each request of the log asked for it anew, and each time there was a line.
#[test]
fn a_segment_that_cannot_be_prepared_is_tried_for_once_and_leaves_nothing() {
    let disk = new_disk();
    let (log, _) = open_with(&disk, LogOptions { prepare_ahead: true, ..options() }).unwrap();
    let capacity_bytes = Some(SMALL_SEGMENT_BYTES * 3 / 2);
    disk.set_faults(Faults { capacity_bytes, ..Faults::default() });
    append(&log, vec![entry(0, 1, 5000)]).unwrap();
    let files = || disk.read_dir(dir()).unwrap();
    append(&log, vec![entry(1, 1, 10)]).unwrap();
    drop(log);
    assert_eq!(files(), ["0000000001.log"]);
}

/// A bad sector was no damage, and so `--resync-from-peers` did not help against it.
#[test]
fn what_the_disk_cannot_read_is_damaged_and_what_it_does_not_write_is_not() {
    let (disk, ..) = written();
    for count in 0..6 {
        disk.set_faults(Faults { fail_read_after: Some(count), ..Faults::default() });
        let error = refusal(&disk);
        assert!(matches!(error, Error::Damaged { .. }) && error.to_string().contains(".log"), "{error}");
    }
    disk.set_faults(Faults { read_only: true, ..Faults::default() });
    assert!(matches!(refusal(&disk), Error::Io { .. }));
}

#[test]
fn damage_found_by_a_read_is_an_error_and_no_wrong_entry() {
    let disk = new_disk();
    let (log, _) = open(&disk);
    for index in 0..20 {
        append(&log, vec![entry(index, 1, 1_000)]).unwrap();
    }
    let range = records(&disk, 1)[3].1.clone();
    disk.flip_bit(&segment_path(1), range.start + 500, 0).unwrap();
    assert_eq!(log.read(0, 2, 10_000).unwrap().len(), 2);
    assert_damaged(&log.read(0, 5, 10_000).unwrap_err(), 1, range.start..=range.start);
}

#[test]
fn files_left_by_an_interrupted_preparation_or_removal_do_no_harm() {
    let (disk, state, entries) = written();
    let made =
        |name: &str, bytes: &[u8]| disk.open(&dir().join(name), Open::Create).unwrap().write_at(0, bytes).unwrap();
    made("0000000009.new", &[7; 5_000]);
    made("0000000002.spare", &[7; 5_000]);
    made("lock", b"1");
    let (log, recovered) = open(&disk);
    assert_eq!((recovered, all_entries(&log)), (state, entries));
    drop(log);
    assert!(!disk.exists(&dir().join("0000000009.new")).unwrap());
    assert!(!disk.exists(&dir().join("0000000002.spare")).unwrap());
}

#[test]
fn old_records_in_a_recycled_file_are_never_taken_for_new_ones() {
    let disk = new_disk();
    let (log, _) = open(&disk);
    append(&log, vec![entry(0, 1, 464)]).unwrap();
    drop(log);
    // Every entry has the same size, so that old ones stand where new ones would be looked for.
    for round in 0..60_u64 {
        let (log, recovered) = open(&disk);
        let next = recovered.last.map_or(recovered.first_index, |(index, _)| index + 1);
        for index in next..next + 3 + round % 5 {
            append(&log, vec![entry(index, round + 2, 464)]).unwrap();
        }
        let (last, expected) = (log.state().last, all_entries(&log));
        wait(|done| log.purge(last.unwrap().0 - 2, "p".into(), done)).unwrap();
        disk.crash(0.0, round);
        drop(log);
        let (log, recovered) = open(&disk);
        assert_eq!(recovered.last, last);
        assert_eq!(all_entries(&log), expected[expected.len() - 2..]);
    }
}

#[test]
fn spares_of_another_size_are_not_used_when_the_size_changes() {
    let disk = new_disk();
    for segment_bytes in [SMALL_SEGMENT_BYTES, 2 * SMALL_SEGMENT_BYTES, SMALL_SEGMENT_BYTES] {
        let options = LogOptions { segment_bytes, ..options() };
        let (log, recovered) = open_with(&disk, options.clone()).unwrap();
        let next = recovered.last.map_or(0, |(index, _)| index + 1);
        for index in next..next + 100 {
            append(&log, vec![entry(index, 1, 900)]).unwrap();
        }
        wait(|done| log.purge(next + 98, "p".into(), done)).unwrap();
        drop(log);
        assert!(disk.read_dir(dir()).unwrap().iter().any(|name| name.ends_with(segment::SPARE)));
        assert_eq!(open_with(&disk, options).unwrap().1.last, Some((next + 99, 1)));
    }
}

/// Changes a part of a segment and gives it a CRC that fits: of its header, or of the record that begins at `start`.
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
        let file = forged.open(&path, Open::Create).unwrap();
        file.write_at(0, &bytes).unwrap();
        file.sync_all().unwrap();
    }
    forged.sync_dir(segment_path(number).parent().unwrap()).unwrap();
    forged
}

/// Found by fuzzing: each of these made opening panic, by a slice that ends before it begins or by counting on from the
/// last number there is.
#[test]
fn what_no_log_writes_is_refused_although_its_crc_fits() {
    let disk = new_disk();
    let (log, _) = open(&disk);
    append(&log, vec![entry(0, 1, 100), entry(1, 1, 100)]).unwrap();
    wait(|done| log.purge(0, Bytes::from_static(b"id"), done)).unwrap();
    // So that all of these are at their place, and one of an idle log as well, which fills the last page.
    append(&log, vec![entry(2, 1, 5_000)]).unwrap();
    drop(log);
    drop(open(&disk));
    let number = 1;
    let records = all_records(&disk, number);
    let start_of = |kind| records.iter().find(|(found, _)| *found == kind).unwrap().1.start;
    const INDEX: u64 = 24;
    const TERM: u64 = 32;
    const DURABLE: u64 = 40;
    for kind in [Kind::Start, Kind::Entry, Kind::Purge, Kind::Durable] {
        let start = start_of(kind);
        let beyond = forge(&disk, number, start, DURABLE, Position::new(number, 30_000).0);
        assert_damaged(&refusal(&beyond), number, start..=start);
    }
    for (kind, field) in [(Kind::Start, INDEX), (Kind::Purge, INDEX), (Kind::Entry, TERM)] {
        let start = start_of(kind);
        let last = forge(&disk, number, start, field, u64::MAX);
        assert_damaged(&refusal(&last), number, start..=start);
    }
    const EPOCH: u64 = 24;
    const BYTES: u64 = 32;
    assert!(refusal(&forge(&disk, number, 0, EPOCH, u64::MAX)).to_string().contains("last epoch"));
    assert_damaged(&refusal(&forge(&disk, number, 0, BYTES, 1 << 40)), number, 0..=0);
}

/// Files are used again with what they held, and that is what clients write.
#[test]
fn nobody_can_write_what_the_log_takes_for_its_own_records() {
    let mut forged = Vec::new();
    for epoch in 1..50 {
        Record::plain(Kind::Durable, &[]).encode(epoch, Position(u64::MAX), &mut forged);
    }
    let disk = new_disk();
    for index in 0..60_u64 {
        let (log, recovered) = open(&disk);
        assert_eq!(recovered.last.map(|(last, _)| last), index.checked_sub(1));
        append(&log, vec![LogEntry { index, term: 1, kind: 1, payload: forged.clone().into() }]).unwrap();
        if index > 2 {
            wait(|done| log.purge(index - 2, "p".into(), done)).unwrap();
        }
    }
}

#[test]
fn what_a_disk_cannot_read_any_more_keeps_nothing_else_from_being_salvaged() {
    let (disk, state, entries) = written();
    for reads in 0..20 {
        disk.set_faults(Faults { fail_read_after: Some(reads), ..Faults::default() });
        let found = salvage::salvage(&disk, dir(), state.first_index, None).unwrap();
        disk.set_faults(Faults::default());
        assert!(!found.damage.is_empty() && found.entries.len() + 10 > entries.len(), "{:?}", found.damage);
        assert!(found.entries.values().all(|entry| entries.contains(entry)));
    }
}
