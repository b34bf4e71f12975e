//! Compressed segments and base backups.

use std::io::Read;

use kelson_base::chunk_reader::ChunkReader;
use kelson_store::storage::fs::compressed;
use kelson_store::storage::wal::LogEntry;

use super::*;

#[test]
fn a_compressed_segment_detects_corruption_and_bounds_its_size() {
    let records = vec![Record::Entry(LogEntry { index: 7, term: 3, kind: 1, payload: vec![7; 10_000].into() })];
    let mut encoded = segment::encode_compressed(&records).unwrap();
    assert!(encoded.len() < 200);
    assert_eq!(segment::decode(encoded.clone()).unwrap(), records);
    for bit in 0..encoded.len() * 8 {
        let mut flipped = encoded.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(segment::decode(flipped).is_err(), "bit {bit}");
        assert!(segment::decode(encoded[..bit / 8].to_vec()).is_err(), "truncated at {}", bit / 8);
    }
    for length in [100, u32::MAX] {
        encoded[16..20].copy_from_slice(&length.to_le_bytes());
        let crc = crc32c::crc32c(&encoded[16..]);
        encoded[12..16].copy_from_slice(&crc.to_le_bytes());
        assert!(segment::decode(encoded.clone()).is_err(), "length {length}");
    }
}

#[test]
fn a_compressed_stream_tells_truncation_from_an_outage() {
    fn decode(stream: impl Read) -> Result<Vec<u8>, io::ErrorKind> {
        let mut data = Vec::new();
        let result = compressed::decode_stream(stream).and_then(|mut stream| stream.read_to_end(&mut data));
        result.map(|_| data).map_err(|error| error.kind())
    }
    for bytes in [0, 1 << 20, 2_500_000] {
        let data = vec![7_u8; bytes];
        let mut file = Vec::new();
        compressed::encode_stream(&data[..]).read_to_end(&mut file).unwrap();
        assert!(decode(&file[..]) == Ok(data));
        for end in [12, file.len() / 2, file.len() - 1] {
            assert_eq!(decode(&file[..end]), Err(io::ErrorKind::InvalidData));
            let outage = ChunkReader::new(|| Err(io::ErrorKind::TimedOut.into()));
            assert_eq!(decode(Read::chain(&file[..end], outage)), Err(io::ErrorKind::TimedOut));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flags_decide_what_is_compressed() {
    const VALUE_BYTES: u64 = 500_000;
    let snapshots = "--backup-compress-snapshots";
    // Each case says whether there is a key, and whether segments and base backups are compressed.
    let cases = [
        (false, vec![], [true, false]),
        (false, vec![snapshots], [true, true]),
        (true, vec![snapshots], [false, false]),
        (true, vec![snapshots, "--encryption-compress"], [true, true]),
    ];
    let runs = cases.map(async |(has_key, flags, expected)| {
        let scratch = tempfile::tempdir().unwrap();
        let backups = scratch.path().join("backups");
        let key_file = has_key.then(|| scratch.path().join("keys"));
        let mut flags: Vec<_> = flags.into_iter().map(str::to_owned).collect();
        flags.extend(["--backup-interval=1s", "--backup-log-interval=20ms"].map(str::to_owned));
        flags.push(format!("--backup-dir={}", backups.display()));
        if let Some(path) = &key_file {
            fs::write(path, "MDEyMzQ1Njc4OWFiY2RlZmdoaWprbG1ub3BxcnN0dXY=").unwrap();
            flags.push(format!("--encryption-key-file={}", path.display()));
        }
        let mut member = Member::new(KELSON, scratch.path(), "m").with_flags(&flags);
        member.start(&initial_cluster([&member]), "new");
        member.ready().await;
        until("a base backup", async || member.log().contains("backup written")).await;
        let (revision, _) = member.client().put("key", &"x".repeat(VALUE_BYTES as usize)).await;
        let sizes = || {
            let timeline = read_catalog(&backups).timelines.remove(0);
            let segment = timeline.segments.iter().find(|segment| segment.revision == revision)?;
            let base = timeline.bases.iter().find(|base| base.revision == revision)?;
            Some([segment.bytes, base.bytes])
        };
        until("a segment and a base backup", async || sizes().is_some()).await;
        member.stop().await;
        assert_eq!(sizes().unwrap().map(|bytes| bytes < VALUE_BYTES), expected, "{flags:?}");
        assert_restorable(&backups, &Encryption { key_file, ..Encryption::default() }, revision);
    });
    futures_util::future::join_all(runs).await;
}

fn assert_restorable(from: &Path, encryption: &Encryption, revision: i64) {
    let (store, catalog) = backup::open(from.to_str().unwrap(), encryption).unwrap();
    assert_eq!(verify(&*store, &catalog).findings, Vec::<String>::new());
    for point in [RestorePoint::Newest, RestorePoint::Revision(revision)] {
        let restored = restore_to(&*store, &catalog, point).unwrap();
        assert_eq!(restored.corruptions, Vec::<String>::new());
        assert_eq!(restored.state.store().revision(), revision);
    }
}

#[test]
fn recorded_compressed_backups_stay_restorable() {
    assert_restorable(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/backup-2"),
        &Encryption::default(),
        4,
    );
}
