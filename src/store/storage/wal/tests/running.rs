//! Tests for normal WAL operation on a healthy disk.

use super::*;
use crate::storage::fs::{Faults, RealDisk};

#[test]
fn new_wal_stays_empty_across_reopens() {
    let disk = new_disk();
    for _ in 0..3 {
        let (wal, recovered) = open(&disk);
        assert_eq!(recovered, WalState::default());
        assert_eq!(wal.state(), recovered);
        assert_eq!(wal.read(0, 10, 10).unwrap(), []);
    }
    assert_eq!(disk.read_dir(dir()).unwrap(), ["0000000001.log"]);
}

#[test]
fn entries_votes_and_hints_survive_a_clean_close() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    let entries: Vec<_> = (0..5).map(|index| entry(index, 1, 100)).collect();
    append(&wal, entries.clone()).unwrap();
    wait(|done| wal.save_vote("vote".into(), done)).unwrap();
    wal.save_committed("hint".into());
    drop(wal);
    let (wal, recovered) = open(&disk);
    let expected = WalState {
        first_index: 0,
        last: Some((4, 1)),
        purged: None,
        vote: Some("vote".into()),
        committed: Some("hint".into()),
    };
    assert_eq!(recovered, expected);
    assert_eq!(all_entries(&wal), entries);
}

#[test]
fn entries_count_as_unwritten_until_their_batch_ends() {
    let (wal, _) = open(&new_disk());
    let (entered, has_entered) = sync_channel(1);
    let (release, is_released) = sync_channel(1);
    let hold_writer = move |result: io::Result<()>| {
        entered.send(result).unwrap();
        is_released.recv().unwrap()
    };
    wal.append(vec![entry(0, 1, 1000)], Box::new(hold_writer));
    has_entered.recv().unwrap().unwrap();
    wal.append(vec![entry(1, 1, 2000)], Box::new(drop));
    let unwritten_bytes = wal.unwritten_bytes();
    release.send(()).unwrap();
    assert!((3000..4000).contains(&unwritten_bytes), "{unwritten_bytes}");

    // The first vote may share a batch with the second entry.
    for _ in 0..2 {
        wait(|done| wal.save_vote("vote".into(), done)).unwrap();
    }
    assert_eq!(wal.unwritten_bytes(), 0);
}

#[test]
fn writes_fall_back_to_buffered_io() {
    let disk = new_disk();
    disk.set_faults(Faults { fail_direct_writes: true, ..Faults::default() });
    let (wal, _) = open_with(&disk, WalOptions { preallocate: true, ..options() }).unwrap();
    let entries: Vec<_> = (0..200).map(|index| entry(index, 1, 300)).collect();
    entries.iter().for_each(|entry| append(&wal, vec![entry.clone()]).unwrap());
    assert!(wal.sizes().segments > 2);
    drop(wal);
    // Append with direct I/O after the buffered writes.
    disk.set_faults(Faults::default());
    let (wal, _) = open(&disk);
    append(&wal, vec![entry(200, 1, 300)]).unwrap();
    drop(wal);
    disk.crash(0.0, 1);
    let (wal, _) = open(&disk);
    assert_eq!(all_entries(&wal).len(), 201);
    assert_eq!(all_entries(&wal)[..200], entries);
}

#[test]
fn uncached_entries_can_be_read_and_truncated_after_a_restart() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    let entries: Vec<_> = (0..600).map(|index| entry(index, 1, 300)).collect();
    entries.chunks(20).for_each(|chunk| append(&wal, chunk.to_vec()).unwrap());
    assert!(wal.sizes().segments > 6);
    drop(wal);
    let (wal, _) = open(&disk);
    assert_eq!(all_entries(&wal), entries);
    wait(|done| wal.truncate_after(Some(49), done)).unwrap();
    append(&wal, vec![entry(50, 2, 300)]).unwrap();
    drop(wal);
    let (wal, _) = open(&disk);
    assert_eq!(all_entries(&wal), [&entries[..50], &[entry(50, 2, 300)]].concat());
}

/// Covers many unencrypted segments after encrypted ones, and the reverse.
#[test]
fn partly_encrypted_wal_opens() {
    let (key, list, disk) = ("AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=", Arc::default(), new_disk());
    let mut entries = Vec::new();
    for keys in [key.to_owned(), format!("none\n{key}"), key.to_owned()] {
        CIPHER.set(Some(crate::storage::encryption::for_test(&keys, &list)));
        let (wal, _) = open(&disk);
        let segments = wal.sizes().segments;
        for _ in 0..40 {
            let next = entry(entries.len() as u64, 1, 2_000);
            append(&wal, vec![next.clone()]).unwrap();
            entries.push(next);
        }
        assert!(wal.sizes().segments > segments + 5);
        drop(wal);
        assert_eq!(all_entries(&open(&disk).0), entries);
    }
}

#[test]
fn appends_are_readable_immediately_and_complete_in_order() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    let (sender, receiver) = sync_channel(100);
    for index in 0..100 {
        let sender = sender.clone();
        wal.append(vec![entry(index, 1, 300)], Box::new(move |result| sender.send((index, result.is_ok())).unwrap()));
        assert_eq!(wal.read(index, index + 1, 0).unwrap(), [entry(index, 1, 300)]);
    }
    assert!((0..100).all(|index| receiver.recv().unwrap() == (index, true)));
    assert!(wal.sizes().fsyncs <= 110);
    assert!(wal.sizes().segments > 2);
}

#[test]
fn reads_span_cache_and_disk_and_respect_the_size_limit() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    let entries: Vec<_> = (0..100).map(|index| entry(index, 1 + index / 40, 200)).collect();
    for chunk in entries.chunks(7) {
        append(&wal, chunk.to_vec()).unwrap();
    }
    assert!(wal.sizes().cache_bytes <= 8 << 10, "the cache exceeds its budget plus one partial page");
    for start in [0, 1, 50, 80, 85, 99] {
        for end in [start, start + 1, start + 20, 1_000] {
            let expected = &entries[start as usize..(end as usize).clamp(start as usize, 100)];
            assert_eq!(wal.read(start, end, usize::MAX).unwrap(), expected, "{start}..{end}");
        }
        assert_eq!(wal.read(start, 1_000, 0).unwrap().len(), 1);
        assert_eq!(wal.read(start, 1_000, 700).unwrap().len(), (100 - start as usize).min(3));
    }
    assert_eq!(wal.read(100, 200, 10).unwrap(), []);
}

#[test]
fn an_entry_larger_than_a_segment_gets_a_larger_segment() {
    let disk = new_disk();
    let sizes = [10, 100_000, 10, 12_000, 40_000, 1];
    let entries: Vec<_> = (0..).zip(sizes).map(|(index, bytes)| entry(index, 1, bytes)).collect();
    for ahead in [false, true] {
        let (wal, _) = open_with(&disk, WalOptions { preallocate: ahead, ..options() }).unwrap();
        let first = wal.state().last.map_or(0, |(index, _)| index + 1);
        let renumbered = (first..).zip(sizes).map(|(index, bytes)| entry(index, 1, bytes));
        renumbered.for_each(|entry| append(&wal, vec![entry]).unwrap());
    }
    let (wal, _) = open(&disk);
    assert_eq!(wal.read(0, 6, usize::MAX).unwrap(), entries);
    assert_eq!(wal.read(6, u64::MAX, usize::MAX).unwrap().len(), 6);
}

#[test]
fn a_truncated_tail_is_replaced() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, (0..10).map(|index| entry(index, 1, 50)).collect()).unwrap();
    wal.truncate_after(Some(5), Box::new(|result| result.unwrap()));
    assert_eq!(wal.state().last, Some((5, 1)));
    append(&wal, (6..8).map(|index| entry(index, 2, 50)).collect()).unwrap();
    let expected = all_entries(&wal);
    assert_eq!(expected.last(), Some(&entry(7, 2, 50)));
    drop(wal);
    let (wal, recovered) = open(&disk);
    assert_eq!(recovered.last, Some((7, 2)));
    assert_eq!(all_entries(&wal), expected);
    wait(|done| wal.truncate_after(None, done)).unwrap();
    append(&wal, vec![entry(0, 3, 50)]).unwrap();
    drop(wal);
    assert_eq!(all_entries(&open(&disk).0), [entry(0, 3, 50)]);
}

#[test]
fn a_purge_frees_whole_segments_and_reuses_their_files() {
    for preallocate in [false, true] {
        let disk = new_disk();
        let options = WalOptions { preallocate, ..options() };
        let (wal, _) = open_with(&disk, options.clone()).unwrap();
        for index in 0..500 {
            append(&wal, vec![entry(index, 1, 500)]).unwrap();
            if index % 20 == 19 {
                wait(|done| wal.purge(index - 10, format!("id {}", index - 10).into(), done)).unwrap();
            }
        }
        assert!(wal.sizes().segments <= 3, "{:?}", wal.sizes());
        assert!(disk.used_bytes() <= 7 * SMALL_SEGMENT_BYTES, "{}", disk.used_bytes());
        assert!(matches!(wal.read(489, 500, 10), Err(Error::Purged { first: 490 })));
        drop(wal);
        let (wal, recovered) = open_with(&disk, options).unwrap();
        assert_eq!((recovered.first_index, recovered.last), (490, Some((499, 1))));
        assert_eq!(recovered.purged, Some("id 489".into()));
        assert_eq!(all_entries(&wal), (490..500).map(|index| entry(index, 1, 500)).collect::<Vec<_>>());
    }
}

/// A spare would keep data under the old key after the rotation is reported as complete.
#[test]
fn key_rotation_deletes_spares() {
    let (cipher, disk) = (enable_encryption(), new_disk());
    let (wal, _) = open(&disk);
    (0..60).for_each(|index| append(&wal, vec![entry(index, 1, 900)]).unwrap());
    wait(|done| wal.purge(50, "purged".into(), done)).unwrap();
    let names = |kind: &str| -> Vec<String> {
        disk.read_dir(dir()).unwrap().into_iter().filter(|name| name.ends_with(kind)).collect()
    };
    assert_eq!(names(segment::SPARE).len(), 2);
    cipher.force_rotation();
    wait(|done| wal.rekey(done)).unwrap();
    assert_eq!(names(segment::SPARE), [""; 0]);
    let newest = names(segment::LOG).pop().unwrap();
    let bytes = crate::storage::fs::read(&disk, &dir().join(newest)).unwrap();
    let used = bytes.chunks(PAGE_BYTES).filter(|page| page.iter().any(|byte| *byte != 0)).count();
    assert_eq!(used, 2, "expected only the header and the first records");
}

#[test]
fn purge_past_the_end_advances_the_first_index() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    append(&wal, (0..60).map(|index| entry(index, 1, 400)).collect()).unwrap();
    wait(|done| wal.purge(1_000, "snapshot".into(), done)).unwrap();
    assert_eq!((wal.state().first_index, wal.state().last), (1_001, None));
    drop(wal);
    let (wal, recovered) = open(&disk);
    assert_eq!((recovered.first_index, recovered.last), (1_001, None));
    append(&wal, vec![entry(1_001, 4, 400)]).unwrap();
    drop(wal);
    assert_eq!(open(&disk).1.last, Some((1_001, 4)));
}

#[test]
fn idle_wal_writes_the_commit_hint_and_durable_position() {
    let disk = new_disk();
    let options = WalOptions { idle_delay: Duration::from_millis(1), ..options() };
    let (wal, _) = open_with(&disk, options).unwrap();
    append(&wal, vec![entry(0, 1, 10)]).unwrap();
    let wait_past = |bytes: u64| {
        while wal.sizes().written_bytes <= bytes {
            std::thread::sleep(Duration::from_millis(1));
        }
        wal.sizes().written_bytes
    };
    // Each write is a whole page.
    let marked = wait_past(PAGE_BYTES as u64);
    wal.save_committed("hint".into());
    wait_past(marked);
    disk.crash(1.0, 0);
    assert_eq!(open(&disk).1.committed, Some("hint".into()));
}

#[test]
fn idle_commit_hint_can_start_a_segment() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, WalOptions { idle_delay: Duration::from_millis(1), ..options() }).unwrap();
    let mut hint = 0;
    while wal.sizes().segments < 2 {
        hint += 1;
        wal.save_committed(format!("{hint:500}").into());
        std::thread::sleep(Duration::from_millis(5));
    }
    append(&wal, vec![entry(0, 1, 10)]).unwrap();
    drop(wal);
    assert_eq!(all_entries(&open(&disk).0), [entry(0, 1, 10)]);
}

#[test]
fn syncs_are_observed_and_counted() {
    let disk = new_disk();
    let seen = Arc::new(AtomicU64::new(0));
    let counter = seen.clone();
    let observe: FsyncObserver = Arc::new(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    let (wal, _) = open_with(&disk, WalOptions { observe_fsync: Some(observe), ..options() }).unwrap();
    append(&wal, vec![entry(0, 1, 10)]).unwrap();
    assert_eq!((seen.load(Ordering::Relaxed), wal.sizes().fsyncs), (1, 1));
}

#[test]
fn without_fsync_nothing_is_synced_until_the_close() {
    let disk = new_disk();
    let (wal, _) = open_with(&disk, WalOptions { unsafe_no_fsync: true, ..options() }).unwrap();
    append(&wal, vec![entry(0, 1, 10)]).unwrap();
    assert_eq!(wal.sizes().fsyncs, 0);
    drop(wal);
    disk.crash(0.0, 0);
    assert_eq!(open(&disk).1.last, Some((0, 1)));
}

#[test]
fn the_last_handle_may_be_dropped_by_a_completion() {
    let disk = new_disk();
    let (wal, _) = open(&disk);
    let (sender, receiver) = sync_channel(1);
    let clone = wal.clone();
    let done = Box::new(move |_| {
        drop(clone);
        sender.send(()).unwrap();
    });
    wal.append(vec![entry(0, 1, 10)], done);
    drop(wal);
    receiver.recv().unwrap();
}

#[test]
fn must_exist_does_not_create_a_wal() {
    let disk = new_disk();
    let error = open_with(&disk, WalOptions { must_exist: true, ..options() }).err().unwrap();
    assert!(matches!(error, Error::Missing { .. }));
    assert_eq!(disk.read_dir(dir()).unwrap(), [""; 0]);
}

#[test]
fn wal_works_on_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let options = WalOptions { preallocate: true, ..options() };
    let entries: Vec<_> = (0..200).map(|index| entry(index, 1, 500)).collect();
    let (wal, _) = Wal::open(Arc::new(RealDisk), dir.path(), options.clone()).unwrap();
    for chunk in entries.chunks(3) {
        append(&wal, chunk.to_vec()).unwrap();
    }
    wait(|done| wal.purge(99, "p".into(), done)).unwrap();
    drop(wal);
    let (wal, recovered) = Wal::open(Arc::new(RealDisk), dir.path(), options).unwrap();
    assert_eq!((recovered.first_index, recovered.last), (100, Some((199, 1))));
    assert_eq!(all_entries(&wal), entries[100..]);
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

/// A fixture of format 1: a header followed by Start, Entry, Vote and Durable records. Every future
/// version must open it.
#[test]
fn format_1_fixture_opens() {
    let header = "6b656c736f6e6c673b0b83ea01000000010000000000000001000000000000000040000000000000";
    let records = concat!(
        "78a589a81c0000000101000000000000010000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000ffffffffffffffffffffffff00000000",
        "9150d0810a00000001020000000000000100000000000000000000000000000001000000000000005010000001000000302f312f070707070707000000000000",
        "2eebf4070400000001030000000000000100000000000000000000000000000000000000000000009010000001000000766f746500000000",
        "c6625599000000000107000000000000010000000000000000000000000000000000000000000000c810000001000000",
    );
    let disk = new_disk();
    let file = disk.open(&segment_path(1), crate::storage::fs::OpenMode::Create).unwrap();
    file.set_len(SMALL_SEGMENT_BYTES).unwrap();
    file.write_at(0, &from_hex(header)).unwrap();
    file.write_at(4_096, &from_hex(records)).unwrap();
    let (wal, recovered) = open(&disk);
    let expected = WalState { last: Some((0, 1)), vote: Some("vote".into()), ..WalState::default() };
    assert_eq!(recovered, expected);
    assert_eq!(all_entries(&wal), [entry(0, 1, 10)]);
    append(&wal, vec![entry(1, 2, 10)]).unwrap();
    assert_eq!(wal.sizes().segments, 2, "a format 1 segment must not be appended to");
    drop(wal);
    assert_eq!(all_entries(&open(&disk).0), [entry(0, 1, 10), entry(1, 2, 10)]);
}

/// A fixture of format 2. Its records do not fill a page, so they are in a tail page. Every future
/// version must open it.
#[test]
fn format_2_fixture_opens() {
    let header = "6b656c736f6e6c678035e02702000000010000000000000001000000000000000060000000000000";
    let tail_page = concat!(
        "4759e2cec80000000108000000000000010000000000000000100000000000000000000000000000c810000001000000",
        "78a589a81c0000000101000000000000010000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000ffffffffffffffffffffffff00000000",
        "9150d0810a00000001020000000000000100000000000000000000000000000001000000000000005010000001000000302f312f070707070707000000000000",
        "2eebf4070400000001030000000000000100000000000000000000000000000000000000000000009010000001000000766f746500000000",
    );
    let disk = new_disk();
    let file = disk.open(&segment_path(1), crate::storage::fs::OpenMode::Create).unwrap();
    file.set_len(SMALL_SEGMENT_BYTES).unwrap();
    file.write_at(0, &from_hex(header)).unwrap();
    file.write_at(SMALL_SEGMENT_BYTES - PAGE_BYTES as u64, &from_hex(tail_page)).unwrap();
    let (wal, recovered) = open(&disk);
    let expected = WalState { last: Some((0, 1)), vote: Some("vote".into()), ..WalState::default() };
    assert_eq!((recovered, all_entries(&wal)), (expected, vec![entry(0, 1, 10)]));
}
