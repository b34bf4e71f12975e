//! Fuzz target for corrupted etcd and kelson snapshot files. Each file is read as
//! `kelson snapshot status` does, loaded as a base backup, and restored.
//!
//! An input is a script that selects the base file, the checksums to fix up and the corruptions.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use kelson::Config;
use kelson_server::bootstrap::restore::{Source, restore};
use kelson_store::persist::snapshot::{self, StateView};
use kelson_store::state::Store;
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::{Disk, RealDisk};
use tempfile::TempDir;

use super::commands::every_kind;
use super::engine::{Target, Verdict};
use super::metadata;
use super::mutate::{self, Script};

const CORRUPTIONS_MAX: usize = 6;
const HASH_BYTES: usize = 32;
const PAGE_HEADER: usize = 16;
const META_BYTES: usize = 64;

/// Flags in the script's second byte.
const FIX_META: u8 = 1;
const FIX_HASH: u8 = 2;
/// Requires two bits, which makes this slowest operation less frequent.
const RESTORE: u8 = 8 | 16;

/// A valid file and the offsets of its non-zero bytes, which are the ones worth corrupting.
struct Base {
    bytes: Vec<u8>,
    places: Vec<usize>,
}

impl Base {
    fn new(bytes: Vec<u8>) -> Self {
        let places = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        Self { bytes, places }
    }
}

pub struct SnapshotFile {
    directory: TempDir,
    bases: Vec<Base>,
    restored: u64,
}

impl SnapshotFile {
    pub fn new() -> Self {
        let directory = in_memory();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/etcd-3.7.3.snapshot");
        let bases = vec![Base::new(kelson_snapshot(directory.path())), Base::new(fs::read(fixture).unwrap())];
        Self { directory, bases, restored: 0 }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("db")
    }
}

/// Creates a temporary directory on tmpfs if available, where fsync is free.
pub fn in_memory() -> TempDir {
    let builder = || tempfile::Builder::new();
    builder().tempdir_in("/dev/shm").or_else(|_| builder().tempdir()).unwrap()
}

/// Returns a kelson snapshot of a store that has applied every kind of command.
fn kelson_snapshot(directory: &Path) -> Vec<u8> {
    let store = Store::new();
    for command in every_kind().iter().chain(&every_kind()[..6]) {
        store.apply(command);
    }
    let state = StateView { applied_state: metadata::applied_state(), meta: store.meta(), view: store.view() };
    let path = directory.join("own");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    state.write(&disk, &path).unwrap();
    fs::read(path).unwrap()
}

impl Target for SnapshotFile {
    const NAME: &'static str = "snapshot_file";
    const ITERATIONS: u64 = 400;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let mut seeds = Vec::new();
        for base in 0..2 {
            for how in [0, FIX_HASH, FIX_META | FIX_HASH | RESTORE, FIX_META | FIX_HASH] {
                seeds.push(vec![base, how]);
                seeds.push(vec![base, how, 0, 9, 9, 0, 3]);
                seeds.push(vec![base, how, 0, 60, 1, 7, 255]);
                seeds.push(vec![base, how, 0, 99, 2, 5, 255, 255, 255, 255, 255, 255, 255, 127, 3]);
            }
        }
        seeds
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        let mut script = Script(input);
        let base = &self.bases[script.below_byte(self.bases.len())];
        let how = script.byte();
        let mut file = base.bytes.clone();
        for _ in 0..CORRUPTIONS_MAX {
            if !script.is_exhausted() {
                mutate::patch(&mut file, &base.places, &mut script);
            }
        }
        if how & FIX_META != 0 {
            fix_meta_checksums(&mut file);
        }
        if how & FIX_HASH != 0 {
            fix_hash(&mut file);
        }
        fs::write(self.path(), &file).unwrap();
        let read = read_all(&self.path());
        let loaded = snapshot::load(&RealDisk, &self.path(), &DataFiles::in_memory(), &|_, _| ());
        if let Ok(loaded) = &loaded {
            exercise(&loaded.store);
        }
        let restored = if how & RESTORE == RESTORE { self.restore(file.len()) } else { Ok(()) };
        // An etcd snapshot can be restored but not loaded directly.
        let is_taken = loaded.is_ok() || how & RESTORE == RESTORE && restored.is_ok();
        match (is_taken, read, loaded.map(drop), restored) {
            (true, ..) => Verdict::Accepted(format!("{how}")),
            (false, Err(error), ..) => Verdict::Refused(error),
            (false, Ok(()), Err(error), Ok(())) => Verdict::Refused(error.to_string()),
            (false, Ok(()), _, Err(error)) => Verdict::Refused(error),
            (false, Ok(()), Ok(()), Ok(())) => unreachable!("what is loaded is taken"),
        }
    }
}

impl SnapshotFile {
    fn restore(&mut self, bytes: usize) -> Result<(), String> {
        self.restored += 1;
        let data_dir = self.directory.path().join(format!("restored-{}", self.restored));
        let config = Config { data_dir: Some(data_dir.clone()), ..Config::default() };
        let bump_revision = Some(if bytes.is_multiple_of(2) { 0 } else { 1_000_000 });
        let source = Source { file: self.path(), skip_hash_check: true, bump_revision };
        let restored = restore(&config, &source);
        if data_dir.exists() {
            fs::remove_dir_all(data_dir).unwrap();
        }
        restored.map(drop).map_err(|error| error.to_string())
    }
}

/// Exercises every accessor of the snapshot reader.
fn read_all(path: &Path) -> Result<(), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let file = SnapshotReader::open(path).map_err(|error| text(&error))?;
    let verified = file.verify_hash();
    let _used = file.used_bytes();
    for name in file.buckets().map_err(|error| text(&error))? {
        let Some(mut cursor) = file.bucket_named(&name).map_err(|error| text(&error))? else { continue };
        while cursor.advance().map_err(|error| text(&error))?.is_some() {}
    }
    for record in file.records().map_err(|error| text(&error))? {
        let _fields = record.map_err(|error| text(&error))?.1.fields();
    }
    file.meta().map_err(|error| text(&error))?;
    file.leases().map_err(|error| text(&error))?;
    file.alarms().map_err(|error| text(&error))?;
    file.members().map_err(|error| text(&error))?;
    verified.map(drop).map_err(|error| text(&error))
}

/// Checks that a loaded store can be hashed, written to and compacted.
fn exercise(store: &Store) {
    let before = store.hash_kv(0);
    let records = store.view().records();
    assert!(records.windows(2).all(|pair| pair[0].0 < pair[1].0));
    for command in every_kind() {
        store.apply(&command);
    }
    while !store.compact_slice(i64::MAX, 10).done {}
    let _hashes = (before, store.hash_kv(0));
}

/// Recomputes the checksums of both bbolt meta pages.
fn fix_meta_checksums(file: &mut [u8]) {
    for at in [0, 4096] {
        let Some(meta) = file.get_mut(at + PAGE_HEADER..at + PAGE_HEADER + META_BYTES) else { continue };
        let checksum = meta[..56]
            .iter()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
        meta[56..].copy_from_slice(&checksum.to_le_bytes());
    }
}

/// Pads the database to a multiple of 512 bytes and appends a valid SHA-256 trailer.
fn fix_hash(file: &mut Vec<u8>) {
    let len = file.len().saturating_sub(HASH_BYTES).next_multiple_of(512);
    file.resize(len, 0);
    let hash = digest(&SHA256, file);
    file.extend_from_slice(hash.as_ref());
}
