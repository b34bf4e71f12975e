//! Tests reading etcd WALs that are intact, partly overwritten, truncated or corrupt.

use proptest::prelude::*;

use super::*;
use crate::storage::fs::{OpenMode, SimDisk};

const DIR: &str = "/wal";
const SNAPSHOT_INDEX: u64 = 2;

fn entry(term: u64, index: u64, data: &str) -> Entry {
    Entry { kind: Some(0), term: Some(term), index: Some(index), data: Some(Bytes::copy_from_slice(data.as_bytes())) }
}

fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(2, index, &format!("entry {index}").repeat(index as usize))).collect()
}

fn encode_wal(entries: &[Entry]) -> Vec<u8> {
    let state = HardState { term: 2, vote: 7, commit: SNAPSHOT_INDEX };
    let snapshot = Snapshot { index: Some(SNAPSHOT_INDEX), term: Some(2), conf_state: None };
    encode(7, 9, entries, state, &snapshot)
}

/// Creates a WAL directory with `files`, zero-padded like etcd's preallocated segments.
fn disk(files: &[(&str, &[u8])]) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new(DIR)).unwrap();
    for (name, bytes) in files {
        let file = disk.open(&Path::new(DIR).join(name), OpenMode::Create).unwrap();
        file.write_at(0, bytes).unwrap();
        file.set_len(bytes.len() as u64 + 100).unwrap();
    }
    disk
}

fn read_one(bytes: &[u8], after: u64) -> Result<WalContents, Error> {
    read(&disk(&[(FIRST_FILE, bytes)]), Path::new(DIR), after)
}

/// Written by etcd 3.7.3, killed after 11 entries: three from startup, six puts, a lease grant and
/// the member's attributes.
const ETCD_SEGMENT: &[u8] = include_bytes!("../../../../tests/fixtures/etcd-3.7.3.wal");

#[test]
fn reads_wal_written_by_etcd() {
    let wal = read_one(ETCD_SEGMENT, 0).unwrap();
    assert_eq!((wal.member_id, wal.cluster_id), (0xbdae_9bbc_11dd_390d, 0xd1cf_af99_9eb9_7a2a));
    assert_eq!((wal.entries.len(), wal.state.term, wal.state.vote), (11, 2, wal.member_id));
    let change = ConfChange::decode(wal.entries[0].data.clone().unwrap()).unwrap();
    assert_eq!((wal.entries[0].kind, change.member_id), (Some(Entry::CONF_CHANGE), Some(wal.member_id)));
    assert_eq!(read_one(ETCD_SEGMENT, 9).unwrap().entries, wal.entries[9..]);
}

#[test]
fn read_returns_entries_after_index() {
    let all = entries(1..=9);
    let wal = read_one(&encode_wal(&all), 4).unwrap();
    assert_eq!((wal.member_id, wal.cluster_id, wal.state.commit), (7, 9, SNAPSHOT_INDEX));
    assert_eq!((wal.after, wal.prev_term, &wal.entries[..]), (4, Some(2), &all[4..]));
    assert_eq!(wal.snapshots.iter().map(|snapshot| snapshot.index).collect::<Vec<_>>(), [Some(0), Some(2)]);
    assert!(read_one(&encode_wal(&all), 9).unwrap().entries.is_empty());
    assert!(read_one(&encode_wal(&all[5..]), 2).unwrap_err().to_string().contains("entry 6 follows entry 2"));
}

#[test]
fn new_leader_overwrites_conflicting_entries() {
    let mut all = entries(1..=6);
    all.extend([entry(3, 4, "new"), entry(3, 5, "new")]);
    let wal = read_one(&encode_wal(&all), 2).unwrap();
    assert_eq!(wal.entries, [all[2].clone(), all[6].clone(), all[7].clone()]);
}

#[test]
fn leader_snapshot_covers_missing_entries() {
    let state = HardState { term: 3, vote: 7, commit: 50 };
    let snapshot = Snapshot { index: Some(50), term: Some(3), conf_state: None };
    let wal = read_one(&encode(7, 9, &entries(1..=6), state, &snapshot), 4).unwrap();
    assert_eq!((wal.after, wal.prev_term, wal.entries.len()), (50, Some(3), 0));
}

/// Returns two segments. The second continues the CRC of the first, as in etcd.
fn two_files() -> (Vec<u8>, Vec<u8>) {
    let first = encode_wal(&entries(1..=4));
    let disk = disk(&[(FIRST_FILE, &first)]);
    let mut segment = Segment::open(&disk, Path::new(DIR).join(FIRST_FILE), true).unwrap();
    let mut crc = 0;
    while segment.next(&mut crc).unwrap().is_some() {}
    let mut second = Vec::new();
    let metadata = Metadata { member_id: Some(7), cluster_id: Some(9) }.encode_to_vec();
    let records = [(CRC, Vec::new()), (METADATA, metadata), (ENTRY, entries(5..=5)[0].encode_to_vec())];
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        segment::append_frame(&mut second, &Record { kind: Some(kind), crc: Some(crc), data: Some(data.into()) });
    }
    (first, second)
}

#[test]
fn missing_or_truncated_segment_is_rejected() {
    let (first, second) = two_files();
    let next = "0000000000000001-0000000000000005.wal";
    let read = |files: &[(&str, &[u8])], after| read(&disk(files), Path::new(DIR), after);
    let wal = read(&[(FIRST_FILE, &first), (next, &second)], 3).unwrap();
    assert_eq!(wal.entries, entries(4..=5));
    let second_only = read(&[(next, &second)], 5).unwrap();
    assert_eq!((second_only.prev_term, second_only.entries.len()), (Some(2), 0), "a file can be read by itself");
    assert!(read(&[(next, &second)], 3).unwrap_err().to_string().contains("no file holds entry 3"));
    let truncated = &first[..first.len() - 60];
    assert!(read(&[(FIRST_FILE, truncated), (next, &second)], 3).is_err());
    let gap = "0000000000000002-0000000000000005.wal";
    let error = read(&[(FIRST_FILE, &first), (gap, &second)], 3).unwrap_err().to_string();
    assert!(error.contains("a file is missing"), "{error}");
}

#[test]
fn guard_is_idempotent_and_not_read_as_a_segment() {
    let disk = disk(&[(FIRST_FILE, &encode_wal(&entries(1..=3)))]);
    write_guard(&disk, Path::new(DIR)).unwrap();
    write_guard(&disk, Path::new(DIR)).unwrap();
    assert_eq!(read(&disk, Path::new(DIR), 1).unwrap().entries.len(), 2);
    let mut guard = Segment::open(&disk, Path::new(DIR).join(GUARD_FILE), true).unwrap();
    assert!(
        guard.next(&mut 0).unwrap_err().to_string().contains("checksum"),
        "etcd must see the guard as corruption, not as a torn tail"
    );
}

proptest! {
    #[test]
    fn corruption_yields_a_prefix_or_an_error(
        cut in proptest::option::of(0usize..2000),
        flips in proptest::collection::vec((0usize..2000, any::<u8>()), 0..4),
        zeroes in proptest::option::of((0usize..2000, 0usize..1500)),
    ) {
        let all = entries(1..=9);
        let mut bytes = encode_wal(&all);
        for (offset, byte) in flips {
            let offset = offset % bytes.len();
            bytes[offset] = byte;
        }
        if let Some((from, len)) = zeroes {
            let from = from % bytes.len();
            let end = (from + len).min(bytes.len());
            bytes[from..end].fill(0);
        }
        bytes.truncate(cut.unwrap_or(usize::MAX));
        if let Ok(wal) = read_one(&bytes, 1) {
            prop_assert!(all[1..].starts_with(&wal.entries));
        }
    }
}
