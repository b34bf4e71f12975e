//! Tests reading etcd's files, round trips through the writer, and handling of corrupt input.

use std::fs;
use std::sync::Arc;

use kelson_base::proto::{Put, Record};
use proptest::prelude::*;

use super::*;
use crate::storage::fs::{RealDisk, compressed};

/// Written by etcd 3.7.3: three puts, a delete, a leased key, a 9,000-byte value, a compaction at
/// 3, a user, a role.
const ETCD_SNAPSHOT: &[u8] = include_bytes!("../../../../tests/fixtures/etcd-3.7.3.snapshot");

fn temp_file(bytes: &[u8]) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    fs::write(&path, bytes).unwrap();
    (dir, path)
}

fn revision(main: i64) -> RevisionKey {
    RevisionKey { main, sub: 0, tombstone: false }
}

/// Bucket, key, value.
type Row = (&'static str, Vec<u8>, Vec<u8>);

/// Reads and decodes everything in a file, stopping at the first error.
fn read_all(path: &Path) -> Result<Vec<Row>, Error> {
    let reader = SnapshotReader::open(path)?;
    let mut rows = Vec::new();
    reader.buckets()?;
    for bucket in Bucket::ALL {
        reader.for_each_entry(bucket, |key, value| {
            rows.push((bucket.name(), key.to_vec(), value.to_vec()));
            Ok(())
        })?;
    }
    reader.meta()?;
    reader.leases()?;
    reader.alarms()?;
    reader.members()?;
    for record in reader.records()? {
        record?;
    }
    Ok(rows)
}

#[test]
fn reads_snapshot_written_by_etcd() {
    let (_dir, path) = temp_file(ETCD_SNAPSHOT);
    let reader = SnapshotReader::open(&path).unwrap();
    reader.verify_hash().unwrap();
    let names: Vec<Vec<u8>> =
        Bucket::ALL.iter().filter(|bucket| **bucket != Bucket::Kelson).map(|b| b.name().into()).collect();
    assert_eq!(reader.buckets().unwrap(), names);
    let meta = reader.meta().unwrap();
    let expected = Meta {
        consistent_index: 17,
        term: 2,
        conf_state: ConfState { voters: vec![0xf492_7a4b_c576_a057], ..ConfState::default() },
        storage_version: STORAGE_VERSION.to_owned(),
        scheduled_compact: Some(revision(3)),
        finished_compact: Some(revision(3)),
    };
    assert_eq!(meta, expected);
    let records: Vec<_> = reader.records().unwrap().map(Result::unwrap).collect();
    let seen: Vec<_> =
        records.iter().map(|(key, record)| (key.main, key.tombstone, record.key(), record.version())).collect();
    let keys: [(i64, bool, &[u8], i64); 5] = [
        (3, false, b"foo", 2),
        (4, false, b"a", 1),
        (5, true, b"a", 0),
        (6, false, b"leased", 1),
        (7, false, b"big", 1),
    ];
    assert_eq!(seen, keys);
    assert_eq!(records[4].1.value(), vec![b'v'; 9000]);
    let leases = reader.leases().unwrap();
    assert_eq!((leases.len(), leases[0].ttl, leases[0].id), (1, 3600, records[3].1.lease()));
    let members = reader.members().unwrap();
    assert_eq!((members[0].name.as_str(), members[0].id), ("default", meta.conf_state.voters[0]));
    assert_eq!(reader.alarms().unwrap(), vec![]);
}

#[test]
fn etcd_snapshot_round_trips_through_writer() {
    let (dir, path) = temp_file(ETCD_SNAPSHOT);
    let reader = SnapshotReader::open(&path).unwrap();
    let rewritten = dir.path().join("ours");
    let mut writer = SnapshotWriter::create(&rewritten).unwrap();
    writer.write_meta(&reader.meta().unwrap()).unwrap();
    writer.write_leases(reader.leases().unwrap()).unwrap();
    writer.write_members(&reader.members().unwrap()).unwrap();
    writer.write_cluster("3.7.0", None).unwrap();
    for bucket in [Bucket::Auth, Bucket::AuthRoles, Bucket::AuthUsers, Bucket::Key] {
        writer.start_bucket(bucket).unwrap();
        reader.for_each_entry(bucket, |key, value| writer.put(key, value)).unwrap();
    }
    let summary = writer.finish().unwrap();
    assert_eq!(read_all(&rewritten).unwrap(), read_all(&path).unwrap());
    let reopened = SnapshotReader::open(&rewritten).unwrap();
    assert_eq!(reopened.verify_hash().unwrap(), summary.sha256);
    assert_eq!(summary.bytes, fs::metadata(&rewritten).unwrap().len());
    assert_eq!(reopened.buckets().unwrap().len(), Bucket::ALL.len());
}

/// etcd removes a member by this key. Under any other key, the member and its URLs would survive
/// removal.
#[test]
fn member_key_is_unpadded_hex() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let mut writer = SnapshotWriter::create(&path).unwrap();
    writer.write_members(&[Member { id: 0x0abc, ..Member::default() }]).unwrap();
    writer.finish().unwrap();
    let key = SnapshotReader::open(&path).unwrap().last_key(Bucket::Members).unwrap();
    assert_eq!(key.as_deref(), Some(&b"abc"[..]));
}

#[test]
fn dropped_writer_cleans_up_and_keeps_existing_file() {
    let (dir, path) = temp_file(b"old");
    let mut writer = SnapshotWriter::create(&path).unwrap();
    writer.start_bucket(Bucket::Kelson).unwrap();
    writer.put(b"k", b"v").unwrap();
    drop(writer);
    assert_eq!(fs::read(&path).unwrap(), b"old");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
#[should_panic(expected = "keys must ascend")]
fn out_of_order_key_panics() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = SnapshotWriter::create(&dir.path().join("snapshot")).unwrap();
    writer.start_bucket(Bucket::Key).unwrap();
    writer.put_record(revision(3), b"").unwrap();
    writer.put_record(revision(2), b"").unwrap();
}

#[test]
fn name_outside_bbolts_limits_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = SnapshotWriter::create(&dir.path().join("snapshot")).unwrap();
    writer.start_bucket(Bucket::AuthUsers).unwrap();
    for name in [Vec::new(), vec![b'u'; 32769]] {
        assert!(writer.put(&name, b"").unwrap_err().to_string().contains("bbolt cannot store"));
    }
}

#[test]
fn large_bucket_builds_multi_level_tree() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let mut writer = SnapshotWriter::create(&path).unwrap();
    writer.start_bucket(Bucket::Key).unwrap();
    // A leaf holds 3 records and a branch 123 children, so this needs two branch levels.
    let value = [7; 1000];
    for main in 1..=20_000 {
        let record = Record::put(Put { key: b"k", value: &value, mod_revision: main, ..Put::default() });
        writer.put_record(revision(main), record.as_bytes()).unwrap();
    }
    writer.finish().unwrap();
    let reader = SnapshotReader::open(&path).unwrap();
    let mut next = 1;
    for item in reader.records().unwrap() {
        let (revision_key, record) = item.unwrap();
        assert_eq!((revision_key.main, record.mod_revision()), (next, next));
        next += 1;
    }
    assert_eq!(next, 20_001);
    assert_eq!(reader.last_key(Bucket::Key).unwrap().unwrap()[..], revision(20_000).encode()[..]);
    assert_eq!(reader.last_key(Bucket::Lease).unwrap(), None);
}

#[test]
fn all_write_modes_produce_the_same_dense_image() {
    let dir = tempfile::tempdir().unwrap();
    let (path, streamed) = (dir.path().join("snapshot"), dir.path().join("streamed"));
    let fill = |writer: &mut SnapshotWriter| {
        writer.write_cluster("3.7.0", None).unwrap();
        writer.start_bucket(Bucket::Key).unwrap();
        (1..=3000).for_each(|main| writer.put_record(revision(main), &[main as u8; 2100]).unwrap());
    };
    let mut measured = SnapshotWriter::measuring();
    fill(&mut measured);
    let layout = measured.finish_stream().unwrap();
    let to = fs::File::create(&streamed).unwrap();
    let mut writer = SnapshotWriter::streaming(Box::new(to), &layout).unwrap();
    fill(&mut writer);
    assert_eq!(writer.finish_stream().unwrap(), layout);
    let mut writer = SnapshotWriter::create(&path).unwrap();
    fill(&mut writer);
    writer.finish().unwrap();
    let (file, streamed) = (fs::read(&path).unwrap(), fs::read(&streamed).unwrap());
    assert!(file[..file.len() - 32] == streamed);
    let entries = || {
        let mut entries = Vec::new();
        let reader = SnapshotReader::open(&path).unwrap();
        let collect = |key: &[u8], value: &[u8]| {
            entries.push((key.to_vec(), value.to_vec()));
            Ok(())
        };
        reader.for_each_entry(Bucket::Key, collect).unwrap();
        (reader.verify_hash().unwrap(), entries)
    };
    for hash_in_parallel in [false, true] {
        let options = WriteOptions { hash_in_parallel };
        let mut writer = SnapshotWriter::create_measured_on(Arc::new(RealDisk), &path, &layout, options).unwrap();
        fill(&mut writer);
        assert_eq!(writer.finish().unwrap().bytes, file.len() as u64);
        assert!(fs::read(&path).unwrap() == file);
    }
    let uncompressed = entries();
    fs::write(&path, compressed::encode(&file)).unwrap();
    assert!(entries() == uncompressed, "the compressed file has the same content");
    assert_eq!(streamed.len() as u64, layout.bytes());
    assert!(layout.bytes() < 3000 * 2100 * 11 / 10, "{} bytes", layout.bytes());
}

#[test]
fn reused_buffer_handles_varying_node_sizes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let value = |main: i64| vec![main as u8; [10, 300_000, 5_000, 70_000, 4_000][main as usize % 5]];
    let mut writer = SnapshotWriter::create(&path).unwrap();
    writer.start_bucket(Bucket::Key).unwrap();
    (1..=200).for_each(|main| writer.put_record(revision(main), &value(main)).unwrap());
    writer.finish().unwrap();
    let reader = SnapshotReader::open(&path).unwrap();
    let mut main = 0;
    let result = reader.for_each_entry(Bucket::Key, |key, actual| {
        main += 1;
        assert!(key == &revision(main).encode()[..] && actual == value(main), "{main}");
        Ok(())
    });
    assert!(result.is_ok() && main == 200);
}

#[test]
fn long_keys_overflow_branch_pages() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let mut writer = SnapshotWriter::create(&path).unwrap();
    writer.start_bucket(Bucket::Kelson).unwrap();
    let key = |number: u32| [&number.to_be_bytes()[..], &[b'k'; 9000]].concat();
    for number in 0..50 {
        writer.put(&key(number), b"v").unwrap();
    }
    writer.finish().unwrap();
    let reader = SnapshotReader::open(&path).unwrap();
    let mut seen = 0;
    reader
        .for_each_entry(Bucket::Kelson, |actual, _| {
            assert_eq!(actual, key(seen));
            seen += 1;
            Ok(())
        })
        .unwrap();
    assert_eq!(seen, 50);
}

#[test]
fn page_cycle_is_rejected() {
    // In the fixture, the root of the `key` bucket is page 12, a branch with two children.
    let mut bytes = ETCD_SNAPSHOT.to_vec();
    let offset = 12 * 4096;
    assert_eq!(layout::u16_at(&bytes, offset + 8), Some(layout::BRANCH));
    bytes[offset + 24..offset + 32].copy_from_slice(&12u64.to_le_bytes());
    let (_dir, path) = temp_file(&bytes);
    assert!(matches!(read_all(&path), Err(Error::Corrupt { .. })));
}

#[test]
fn corrupt_meta_page_falls_back_to_the_other() {
    let mut bytes = ETCD_SNAPSHOT.to_vec();
    bytes[16] ^= 1;
    let (_dir, path) = temp_file(&bytes);
    assert!(SnapshotReader::open(&path).is_ok());
    bytes[4096 + 16] ^= 1;
    let (_dir, path) = temp_file(&bytes);
    assert!(matches!(SnapshotReader::open(&path), Err(Error::Corrupt { .. })));
}

#[test]
fn hash_detects_bit_flip() {
    let mut bytes = ETCD_SNAPSHOT.to_vec();
    bytes[5 * 4096 + 4000] ^= 1;
    let (_dir, path) = temp_file(&bytes);
    assert!(matches!(SnapshotReader::open(&path).unwrap().verify_hash(), Err(Error::Corrupt { .. })));
    let (_dir, path) = temp_file(&ETCD_SNAPSHOT[..ETCD_SNAPSHOT.len() - 32]);
    assert!(SnapshotReader::open(&path).unwrap().verify_hash().is_err(), "there is no hash");
    assert!(read_all(&path).is_ok(), "an image without a hash is still readable");
}

fn entries() -> impl Strategy<Value = std::collections::BTreeMap<Vec<u8>, Vec<u8>>> {
    let value = prop_oneof![
        9 => proptest::collection::vec(any::<u8>(), 0..300),
        1 => (0usize..20_000, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]),
    ];
    proptest::collection::btree_map(proptest::collection::vec(any::<u8>(), 1..40), value, 0..200)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn entries_round_trip(one in entries(), other in entries()) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot");
        let mut writer = SnapshotWriter::create(&path).unwrap();
        for (bucket, entries) in [(Bucket::Kelson, &one), (Bucket::AuthUsers, &other)] {
            writer.start_bucket(bucket).unwrap();
            entries.iter().for_each(|(key, value)| writer.put(key, value).unwrap());
        }
        writer.finish().unwrap();
        let reader = SnapshotReader::open(&path).unwrap();
        reader.verify_hash().unwrap();
        for (bucket, entries) in [(Bucket::Kelson, &one), (Bucket::AuthUsers, &other)] {
            let mut actual = Vec::new();
            reader.for_each_entry(bucket, |key, value| { actual.push((key.to_vec(), value.to_vec())); Ok(()) }).unwrap();
            prop_assert_eq!(actual, entries.clone().into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn corrupt_input_never_panics(
        flips in proptest::collection::vec((0usize..ETCD_SNAPSHOT.len(), any::<u8>()), 1..40),
        header_edits in proptest::collection::vec((0usize..14, 0usize..200, any::<u8>()), 0..40),
        truncate_to in proptest::option::of(0usize..ETCD_SNAPSHOT.len()),
    ) {
        let mut bytes = ETCD_SNAPSHOT.to_vec();
        // Target page and element headers, where corruption matters most. Spare the meta pages,
        // whose checksums would reject the entire file.
        for (page, offset, byte) in header_edits {
            bytes[page * 4096 + if page < 2 { 100 } else { 0 } + offset] = byte;
        }
        for (offset, byte) in flips.into_iter().filter(|(offset, _)| *offset >= 8192) {
            bytes[offset] = byte;
        }
        bytes.truncate(truncate_to.unwrap_or(bytes.len()));
        let (_dir, path) = temp_file(&bytes);
        match read_all(&path) {
            Ok(_) | Err(Error::Corrupt { .. }) => {}
            Err(error) => prop_assert!(false, "{}", error),
        }
    }

    #[test]
    fn random_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..10_000)) {
        let (_dir, path) = temp_file(&bytes);
        prop_assert!(matches!(read_all(&path), Err(Error::Corrupt { .. })), "random bytes were accepted");
    }
}
