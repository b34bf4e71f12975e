//! Tests of the calls into sled, and of the reader of checkpoints.

use super::test_util::{TIMEOUT, write_checkpoint};
use super::*;

fn numbered(count: u32, value_bytes: usize) -> Vec<Entry> {
    (1..=count).map(|number| (number.to_be_bytes().to_vec(), vec![number as u8; value_bytes])).collect()
}

fn read_checkpoint(dir: &Path) -> io::Result<Vec<Entry>> {
    checkpoint::fold(dir, None, dir, Vec::new(), |entries, key, value| {
        entries.push((key.to_vec(), value.to_vec()));
        Ok(())
    })
}

#[test]
fn scan_continues_after_each_reopen() {
    member_scope::MemberScope::new(false).enter(|| {
        memory_budget::set_limit(16 << 20);
        let dir = tempfile::tempdir().unwrap();
        let entries = numbered(1100, 8 << 10);
        assert!(1100 * (8 << 10) > 2 * memory_budget::SLED_CACHE.bytes());
        write(dir.path(), entries.clone(), TIMEOUT).unwrap();
        assert!(read(dir.path(), TIMEOUT).unwrap() == entries);
    });
}

#[test]
fn panic_or_hang_counts_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let panicked = supervise::<()>(dir.path(), TIMEOUT, |_, _| panic!("a bad page")).unwrap_err();
    let (_release, released) = sync_channel::<()>(0);
    let hung = supervise(dir.path(), Duration::from_millis(1), move |_, _| Ok(released.recv())).unwrap_err();
    assert_eq!([panicked.kind(), hung.kind()], [ErrorKind::InvalidData; 2]);
    assert!(hung.to_string().contains("no progress"), "{hung}");
}

#[test]
fn metadata_without_a_log_is_repaired_and_a_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, number: u64| dir.path().join(format!("metadata/{name}_{number:016x}"));
    fs::create_dir(dir.path().join("metadata")).unwrap();
    fs::write(file("snapshot", 4), "").unwrap();
    repair_metadata(dir.path()).unwrap();
    fs::rename(file("log", 5), file("log", 6)).unwrap();
    assert_eq!(repair_metadata(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn checkpoint_values_are_read_from_entries_chunks_and_blob_files() {
    let dir = tempfile::tempdir().unwrap();
    let (chunked, blob) = (vec![2; (16 << 10) + 17], b"in a blob file");
    let chunk = |number: u32| [&[0; 8][..], b"\xffcb", &number.to_be_bytes()].concat();
    let reference = [7, 3, blob.len() as u32, crc32fast::hash(blob)].map(u32::to_le_bytes).concat();
    let entries = vec![
        (b"a".to_vec(), b"\0inline".to_vec()),
        (b"b".to_vec(), [&[1][..], &(chunked.len() as u64).to_le_bytes()].concat()),
        (chunk(0), chunked[..16 << 10].to_vec()),
        // This chunk has the tag and the length of a reference to a blob file.
        (chunk(1), chunked[16 << 10..].to_vec()),
        (b"c".to_vec(), [&[2][..], &reference].concat()),
    ];
    write_checkpoint(dir.path(), entries);
    let blob_file = dir.path().join("sled-1/values/7");
    assert_eq!(read_checkpoint(dir.path()).unwrap_err().kind(), ErrorKind::NotFound);
    fs::create_dir(blob_file.parent().unwrap()).unwrap();
    fs::write(&blob_file, b"...in a blob filE").unwrap();
    assert_eq!(read_checkpoint(dir.path()).unwrap_err().kind(), ErrorKind::InvalidData);

    fs::write(&blob_file, b"...in a blob file").unwrap();
    let values: Vec<_> = read_checkpoint(dir.path()).unwrap().into_iter().map(|(_, value)| value).collect();
    assert!(values == [&b"inline"[..], &chunked, blob]);
}

#[test]
fn checkpoint_must_match_its_checksum_and_its_manifest() {
    let root = tempfile::tempdir().unwrap();
    let [older, newer] = ["older", "newer"].map(|name| root.path().join(name));
    write_checkpoint(&older, vec![(b"a".to_vec(), vec![0, 1])]);
    write_checkpoint(&newer, vec![(b"a".to_vec(), vec![0, 2])]);
    let assert_rejected = |dir: &Path, reason: &str| {
        let error = read_checkpoint(dir).unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidData && error.to_string().contains(reason), "{error}");
    };
    fs::copy(newer.join("MANIFEST"), older.join("MANIFEST")).unwrap();
    assert_rejected(&older, "older than its manifest");
    write(&newer.join("sled-1"), vec![(b"b".to_vec(), vec![0])], TIMEOUT).unwrap();
    assert_rejected(&newer, "content checksum mismatch");
    fs::write(newer.join("MANIFEST"), "truncated").unwrap();
    assert_rejected(&newer, "MANIFEST");
}

#[test]
fn corrupt_hint_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    for (first, expected) in [(0x2c, Some(300)), (0x2d, None)] {
        fs::write(dir.path().join("APPLIED"), [&[first][..], b"\x01\0\0\0\0\0\0\xc4\xa3\x8c\x6d"].concat()).unwrap();
        assert_eq!(checkpoint::applied_hint(dir.path()), expected);
    }
}
