//! Tests that etcd's tools read kelson's snapshot files and vice versa.
//!
//! Needs etcd 3.7's binaries in `$KELSON_PEERS` or `~/.cache/kelson-peers`. Without them, the test
//! prints how to get them and passes.

use std::path::Path;

use kelson_base::proto::leasepb::Lease;
use kelson_base::proto::{Put, Record};
use kelson_store::storage::etcd_snapshot::{Bucket, ConfState, Meta, STORAGE_VERSION, SnapshotReader, SnapshotWriter};
use kelson_store::storage::revision_key::RevisionKey;
use test_support::command::stdout_of;
use test_support::etcd::etcd_dir;

use crate::helpers::dataset::restored_etcd;

const KEYS: i64 = 2000;
const LEASE: i64 = 0x1234;
const LEASE_TTL: i64 = 600;
/// Revision of the last record. The puts start at revision 2 and are followed by one delete.
const LAST_REVISION: i64 = KEYS + 2;
const BIG_BYTES: usize = 300_000;

fn json(program: &Path, args: &[&str]) -> serde_json::Value {
    serde_json::from_str(&stdout_of(program, args)).unwrap()
}

fn key(main: i64) -> String {
    format!("/registry/pods/{:06}", main)
}

fn records() -> Vec<(RevisionKey, Record)> {
    let put = |main: i64| {
        let (key, big) = (key(main), vec![b'b'; BIG_BYTES]);
        let small = format!("value {main}").repeat(20);
        let value = if main == 77 { &big[..] } else { small.as_bytes() };
        let lease = if main == 5 { LEASE } else { 0 };
        let record = Record::put(Put {
            key: key.as_bytes(),
            value,
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease,
        });
        (RevisionKey { main, sub: 0, tombstone: false }, record)
    };
    let mut records: Vec<_> = (2..LAST_REVISION).map(put).collect();
    let tombstone = Record::put(Put { key: key(3).as_bytes(), ..Put::default() });
    records.push((RevisionKey { main: LAST_REVISION, sub: 0, tombstone: true }, tombstone));
    records
}

fn write_kelson_snapshot(path: &Path) {
    let mut writer = SnapshotWriter::create(path).unwrap();
    writer.start_bucket(Bucket::Key).unwrap();
    for (revision, record) in records() {
        writer.put_record(revision, record.as_bytes()).unwrap();
    }
    let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
    let meta = Meta {
        consistent_index: 9000,
        term: 3,
        conf_state,
        storage_version: STORAGE_VERSION.to_owned(),
        ..Meta::default()
    };
    writer.write_meta(&meta).unwrap();
    writer.write_leases([Lease { id: LEASE, ttl: LEASE_TTL, remaining_ttl: 0 }]).unwrap();
    writer.write_cluster("3.7.0", None).unwrap();
    writer.start_bucket(Bucket::Kelson).unwrap();
    writer.put(b"format", b"1").unwrap();
    writer.finish().unwrap();
}

#[tokio::test]
async fn snapshot_round_trips_through_etcd() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let (etcdctl, etcdutl) = (etcd_tools.join("etcdctl"), etcd_tools.join("etcdutl"));
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (ours, data, theirs) = (path("ours"), path("data"), path("theirs"));
    write_kelson_snapshot(Path::new(&ours));

    let status = json(&etcdutl, &["snapshot", "status", &ours, "-w", "json"]);
    assert_eq!(status["revision"], LAST_REVISION);
    assert_eq!(status["totalKey"], KEYS - 1, "keys that live");
    assert_eq!(status["version"], STORAGE_VERSION);

    let etcd = restored_etcd(&etcd_tools, &ours, &data, &[]).await;
    let with_endpoint = |args: &[&str]| {
        let mut all = vec!["--endpoints", &etcd.client_url];
        all.extend_from_slice(args);
        stdout_of(&etcdctl, &all)
    };

    let all = with_endpoint(&["get", "/registry/", "--prefix", "--keys-only", "-w", "json"]);
    let all: serde_json::Value = serde_json::from_str(&all).unwrap();
    assert_eq!(all["header"]["revision"], LAST_REVISION);
    assert_eq!(all["count"], KEYS - 1);
    assert_eq!(with_endpoint(&["get", &key(77), "--print-value-only"]).len(), BIG_BYTES + 1);
    assert_eq!(with_endpoint(&["get", &key(3)]), "");
    let before = (LAST_REVISION - 1).to_string();
    assert!(with_endpoint(&["get", &key(3), "--rev", &before]).contains("value 3"));
    let lease = with_endpoint(&["lease", "timetolive", "1234", "--keys"]);
    assert!(lease.contains(&format!("granted with TTL({LEASE_TTL}s)")) && lease.contains(&key(5)), "{lease}");
    let put = with_endpoint(&["put", "after", "restore", "-w", "json"]);
    let put: serde_json::Value = serde_json::from_str(&put).unwrap();
    assert_eq!(put["header"]["revision"], LAST_REVISION + 1);

    with_endpoint(&["snapshot", "save", &theirs]);
    let reader = SnapshotReader::open(Path::new(&theirs)).unwrap();
    reader.verify_hash().unwrap();
    let found: Vec<_> = reader.records().unwrap().map(Result::unwrap).collect();
    let (last, kept) = found.split_last().unwrap();
    assert_eq!(kept, records());
    assert_eq!((last.0.main, last.1.key(), last.1.value()), (LAST_REVISION + 1, &b"after"[..], &b"restore"[..]));
    assert_eq!(reader.meta().unwrap().storage_version, STORAGE_VERSION);
    assert_eq!(reader.leases().unwrap()[0].id, LEASE);
    assert!(reader.bucket(Bucket::Kelson).unwrap().is_some(), "etcd keeps buckets that it does not know");
}
