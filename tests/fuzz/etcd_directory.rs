//! Fuzz target for importing a corrupted etcd data directory. The import must either fail or
//! produce a member that matches the intact data.
//!
//! An input is a script that corrupts the WAL's requests (before checksumming), the WAL file and
//! the database.

use std::fs;
use std::path::Path;

use kelson::Config;
use kelson_base::proto::etcdserverpb as pb;
use kelson_server::bootstrap::etcd_import;
use kelson_store::storage::etcd_wal::{Entry, FIRST_FILE, HardState, Snapshot, encode};
use prost::Message;
use tempfile::TempDir;

use super::engine::{Target, Verdict};
use super::mutate::{self, Script};
use super::snapshot_file::in_memory;

/// The fixture's member ID.
const MEMBER: u64 = 0xf492_7a4b_c576_a057;
const CONSISTENT_INDEX: u64 = 17;
const HASH_BYTES: usize = 32;
const CORRUPTIONS_MAX: usize = 4;

/// Flags in the script's first byte that select what to corrupt.
const REQUESTS: u8 = 1;
const LOG: u8 = 2;
const DATABASE: u8 = 4;

pub struct EtcdDirectory {
    directory: TempDir,
    database: Vec<u8>,
    made: u64,
}

impl EtcdDirectory {
    pub fn new() -> Self {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/etcd-3.7.3.snapshot");
        let mut database = fs::read(fixture).unwrap();
        database.truncate(database.len() - HASH_BYTES);
        Self { directory: in_memory(), database, made: 0 }
    }
}

/// Encodes `message` as field `tag` of etcd's `InternalRaftRequest`.
fn request(tag: u8, message: &impl Message) -> Vec<u8> {
    [&[tag << 3 | 2][..], &message.encode_length_delimited_to_vec()].concat()
}

/// Returns typical requests. The first two are at or below the database's consistent index.
fn requests() -> Vec<Vec<u8>> {
    let put = |key: &'static str| pb::PutRequest { key: key.into(), value: "value".into(), ..Default::default() };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("in a txn"))) };
    vec![
        request(4, &put("before")),
        Vec::new(),
        request(4, &put("a")),
        request(5, &pb::DeleteRangeRequest { key: "a".into(), ..Default::default() }),
        request(6, &pb::TxnRequest { success: vec![op], ..Default::default() }),
        request(8, &pb::LeaseGrantRequest { id: 7, ttl: 60 }),
        request(7, &pb::CompactionRequest { revision: 5, physical: false }),
        request(9, &pb::LeaseRevokeRequest { id: 7 }),
    ]
}

fn log(requests: Vec<Vec<u8>>) -> Vec<u8> {
    let entries: Vec<Entry> = (CONSISTENT_INDEX - 1..)
        .zip(requests)
        .map(|(index, data)| Entry { kind: Some(0), term: Some(2), index: Some(index), data: Some(data.into()) })
        .collect();
    let state = HardState { term: 2, vote: MEMBER, commit: CONSISTENT_INDEX };
    encode(MEMBER, 1, &entries, state, &Snapshot::default())
}

fn corrupt(bytes: &mut Vec<u8>, script: &mut Script<'_>) {
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    for _ in 0..CORRUPTIONS_MAX {
        if !script.is_exhausted() && !places.is_empty() {
            mutate::patch(bytes, &places, script);
        }
    }
}

impl Target for EtcdDirectory {
    const NAME: &'static str = "etcd_directory";
    const ITERATIONS: u64 = 150;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let mut seeds = vec![vec![0]];
        for what in [REQUESTS, LOG, DATABASE] {
            seeds.extend([vec![what, 3, 0, 1, 2, 7], vec![what, 5, 0, 99, 1, 255, 3], vec![what, 1, 1, 1, 1, 1, 1, 1]]);
        }
        seeds
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        let mut script = Script(input);
        let what = script.byte();
        let mut requests = requests();
        if what & REQUESTS != 0 {
            let which = script.below_byte(requests.len());
            corrupt(&mut requests[which], &mut script);
        }
        let (mut log, mut database) = (log(requests), self.database.clone());
        if what & LOG != 0 {
            corrupt(&mut log, &mut script);
        }
        if what & DATABASE != 0 {
            corrupt(&mut database, &mut script);
        }
        self.made += 1;
        let data_dir = self.directory.path().join(self.made.to_string());
        let (snap, wal) = (data_dir.join("member/snap"), data_dir.join("member/wal"));
        for (dir, name, bytes) in [(&snap, "db", &database), (&wal, FIRST_FILE, &log)] {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join(name), bytes).unwrap();
        }
        let config = Config { data_dir: Some(data_dir.clone()), migrate_from_etcd: true, ..Config::default() };
        let migrated = etcd_import::migrate(&config);
        assert_eq!(migrated.is_ok(), data_dir.join("version").exists());
        assert!(migrated.is_ok() || what != 0, "{migrated:?}");
        let mut names = fs::read_dir(&snap).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let db = names.find(|name| name.ends_with(".snap.db")).unwrap_or_else(|| "db".to_owned());
        for (dir, name, bytes) in [(snap, &*db, database), (wal, FIRST_FILE, log)] {
            assert!(fs::read(dir.join(name)).unwrap() == bytes, "etcd's files stay as they are");
        }
        fs::remove_dir_all(data_dir).unwrap();
        match migrated {
            Ok(()) => Verdict::Accepted(what.to_string()),
            Err(error) => Verdict::Refused(error.to_string()),
        }
    }
}
