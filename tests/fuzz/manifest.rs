//! Fuzz target for the manifest. An input is its message, which gets a valid checksum and is opened
//! over intact data files. The same bytes without a checksum are the second copy.

use std::io;
use std::path::PathBuf;

use kelson_store::persist::manifest::{Manifest, NAMES, StoredManifest};
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::fs;
use prost::Message;
use test_support::random::Random;

use super::data_file::{exercise, sample};
use super::engine::{Target, Verdict};
use super::mutate;

pub struct ManifestFile {
    valid: Vec<u8>,
    files: Vec<(PathBuf, Vec<u8>)>,
}

/// Returns the manifest file that holds `message`.
pub fn with_checksum(message: &[u8]) -> Vec<u8> {
    let mut bytes = [&b"kelsonmf\x02\0\0\0"[..], message].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

impl ManifestFile {
    pub fn new() -> Self {
        let (snapshots, store) = sample(3);
        let read = |path: PathBuf| (path.clone(), fs::read(&**snapshots.dir().disk(), &path).unwrap());
        let files = store.files().iter().map(|file| read(file.path())).collect();
        Self { valid: snapshots.manifest().unwrap().stored.encode_to_vec(), files }
    }

    fn open(&self, input: &[u8]) -> io::Result<()> {
        let dir = DataFiles::in_memory();
        let copies = [(dir.path().join(NAMES[0]), with_checksum(input)), (dir.path().join(NAMES[1]), input.to_vec())];
        for (path, bytes) in self.files.iter().chain(&copies) {
            fs::replace(&**dir.disk(), path, bytes)?;
        }
        let (snapshots, copies) = Snapshots::scan(dir.clone())?;
        let stored = copies.newest.ok_or_else(|| io::Error::other(copies.errors.join("; ")))?;
        assert_eq!(StoredManifest::from_bytes(&stored.to_bytes()).unwrap(), stored);
        let manifest = Manifest::open(&dir, stored)?;
        let loaded = manifest.load()?;
        snapshots.adopt(Some(manifest))?;
        exercise(&loaded.store, &dir)?;
        snapshots.save(&loaded.store, loaded.applied_state)
    }
}

impl Target for ManifestFile {
    const NAME: &'static str = "manifest";
    const ITERATIONS: u64 = 1_500;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        self.open(&self.valid).expect("the sample is valid");
        vec![self.valid.clone()]
    }

    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        mutate::message(input, other, random);
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        Verdict::of(self.open(input))
    }
}
