//! Fuzz target for data files. An input lists the blocks of a file, and the target computes every
//! checksum, so that hostile content reaches the parsers. A script may then corrupt the framed file,
//! which must never change a record that is read.

use std::io;
use std::sync::Arc;

use kelson_base::proto::{Record, etcdserverpb as pb};
use kelson_store::persist::gc;
use kelson_store::persist::manifest::StoredManifest;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::state::meta::Meta;
use kelson_store::state::{Command, Store};
use kelson_store::storage::data_file::format::Framing;
use kelson_store::storage::data_file::{DataFile, DataFiles, EntryBlocks, FileMeta, Salvaged};
use kelson_store::storage::fs;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use test_support::random::Random;

use super::engine::{Target, Verdict};
use super::metadata::applied_state;
use super::mutate::{self, Script};

/// Values of a block's first byte.
const COMPRESSED_RECORDS: u8 = 1;
const BLOCK_INDEX: u8 = 3;
const LEASE: i64 = 5;

#[derive(Clone, Message)]
struct Input {
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<Block>,
    #[prost(uint64, tag = "2")]
    record_blocks: u64,
    #[prost(int64, tag = "3")]
    first_revision: i64,
    #[prost(bytes = "vec", tag = "4")]
    dead: Vec<u8>,
    /// A script for [`mutate::patch`].
    #[prost(bytes = "vec", tag = "5")]
    corruption: Vec<u8>,
}

#[derive(Clone, Message)]
struct Block {
    #[prost(bytes = "vec", tag = "1")]
    content: Vec<u8>,
    /// The record count and the revisions, as encoded in the block index.
    #[prost(bytes = "vec", tag = "2")]
    description: Vec<u8>,
}

/// Commits a store of `files` data files. Each has a compressed and a plain block, a key on a lease
/// and tombstones. If there are several, the first has dead records.
pub fn sample(files: u8) -> (Snapshots, Store) {
    let (snapshots, store) = (Snapshots::memory_only(), Store::new());
    let apply = |command| drop(store.apply(&command).0.response.unwrap());
    apply(Command::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 60 }));
    for file in 0..files {
        for (key, bytes, lease) in [("/a", 5000, 0), ("/b1", 3, LEASE), ("/b2", 0, 0), ("/c", 9, LEASE), ("/b2", 1, 0)]
        {
            apply(Command::Put(pb::PutRequest {
                key: key.into(),
                value: vec![file; bytes].into(),
                lease,
                ..Default::default()
            }));
        }
        apply(Command::DeleteRange(pb::DeleteRangeRequest {
            key: "/b".into(),
            range_end: "/c".into(),
            prev_kv: false,
        }));
        if file == 1 {
            compact(&store, store.revision() - 4);
        }
        snapshots.save(&store, applied_state()).unwrap();
    }
    (snapshots, store)
}

fn compact(store: &Store, revision: i64) {
    store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false }));
    while !store.compact_slice(i64::MAX, 10).done {}
}

/// Reads all retained records of `store`.
pub fn records(store: &Store) -> io::Result<Vec<Record>> {
    store.view().read_records().map(|item| Ok(item?.1)).collect()
}

/// Checks that a loaded store can be read, changed and compacted, and that garbage collection keeps
/// its records.
pub fn exercise(store: &Store, dir: &Arc<DataFiles>) -> io::Result<()> {
    let _hash = store.hash_kv(0);
    records(store)?;
    let all = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let view = store.view();
    view.versions().try_for_each(|version| view.locate(version).load().map(drop))?;
    view.range(&all).unwrap();
    store.apply(&Command::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }));
    store.apply(&Command::Put(pb::PutRequest { key: "/b2".into(), ..Default::default() }));
    compact(store, store.revision());
    let (before, files) = (records(store)?, store.files());
    if !files.is_empty() {
        gc::rewrite(store, &files, dir)?;
    }
    assert_eq!(records(store)?, before);
    Ok(())
}

impl Input {
    /// Takes a valid file apart.
    fn of(file: &DataFile) -> Self {
        let count = file.meta().blocks as usize - 1;
        let index = file.read_blocks(count).unwrap().remove(0);
        let rest = &mut &index[1..];
        let record_blocks = decode_varint(rest).unwrap();
        let blocks = (0..count).map(|number| {
            let _size_and_checksum = (decode_varint(rest).unwrap(), rest.split_off(..4));
            let start = *rest;
            let records = decode_varint(rest).unwrap();
            for _ in 0..if number < record_blocks as usize { 2 * records } else { 0 } {
                decode_varint(rest).unwrap();
            }
            Block {
                content: file.read_block(number).unwrap().into(),
                description: start[..start.len() - rest.len()].into(),
            }
        });
        Self { blocks: blocks.collect(), record_blocks, first_revision: file.meta().first_revision, ..Self::default() }
    }

    /// Takes the fixture of a format apart. That of format 2 has a dictionary.
    fn recorded(format: u32) -> Self {
        let path = format!("{}/tests/fixtures/data-file-{format}", env!("CARGO_MANIFEST_DIR"));
        let read = |name: &str| std::fs::read(format!("{path}/{name}")).unwrap();
        let meta = StoredManifest::from_bytes(&read("MANIFEST")).unwrap().files[0].meta;
        let dir = DataFiles::in_memory();
        fs::replace(&**dir.disk(), &dir.path().join(meta.name()), &read(&meta.name())).unwrap();
        Self::of(&DataFile::open(&dir, meta).unwrap())
    }

    /// Returns the file, with valid checksums.
    fn to_file(&self) -> (FileMeta, Vec<u8>) {
        let mut index = vec![BLOCK_INDEX];
        encode_varint(self.record_blocks, &mut index);
        for Block { content, description } in &self.blocks {
            encode_varint(content.len() as u64, &mut index);
            index.extend(crc32fast::hash(content).to_le_bytes().iter().chain(description));
        }
        let mut meta = FileMeta {
            index_bytes: index.len() as u32,
            checksum: crc32fast::hash(&index),
            first_revision: self.first_revision,
            last_revision: i64::MAX,
            ..FileMeta::default()
        };
        let mut bytes = b"kelsondf\x01\0\0\0".to_vec();
        Framing::default().encode(u32::MAX, &[], &mut bytes);
        for block in self.blocks.iter().map(|block| &block.content).chain([&index]) {
            Framing::default().encode(meta.blocks, block, &mut bytes);
            meta.blocks += 1;
            meta.block_bytes += block.len() as u32;
        }
        (meta, bytes)
    }
}

pub struct DataFileBlocks {
    valid: Input,
    meta: Meta,
    records: Vec<Record>,
}

impl DataFileBlocks {
    pub fn new() -> Self {
        let (_snapshots, store) = sample(1);
        Self { valid: Input::of(&store.files()[0]), meta: store.meta(), records: records(&store).unwrap() }
    }

    fn read(&self, input: &Input) -> io::Result<()> {
        let (dir, (meta, framed)) = (DataFiles::in_memory(), input.to_file());
        let is_forged = framed != self.valid.to_file().1;
        let mut bytes = framed.clone();
        if !input.corruption.is_empty() {
            mutate::patch(&mut bytes, &[], &mut Script(&input.corruption));
        }
        fs::replace(&**dir.disk(), &dir.path().join(meta.name()), &bytes)?;
        let check = |record: &Record| assert!(is_forged || self.records.contains(record), "a corrupt record is read");
        let salvaged = DataFile::salvage(&dir, meta, &input.dead, &mut |found| {
            if let Salvaged::Record(_, record) = found {
                check(&record);
            }
            Ok(())
        });
        salvaged.expect("salvage tolerates any content");
        let file = DataFile::open(&dir, meta)?;
        assert!(file.verify().is_err() || bytes.starts_with(&framed), "corruption goes undetected");
        file.set_dead(&input.dead);
        let (store, _) = Store::load(self.meta.clone(), [(&file, &input.dead[..])].into_iter(), EntryBlocks::new())?;
        records(&store)?.iter().for_each(check);
        exercise(&store, &dir)
    }
}

impl Target for DataFileBlocks {
    const NAME: &'static str = "data_file";
    const ITERATIONS: u64 = 3_000;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        self.read(&self.valid).expect("the reassembled file is valid");
        // A tiny block that claims to decompress to 1 GiB.
        let mut oversized = self.valid.clone();
        oversized.blocks[0].content = vec![COMPRESSED_RECORDS, 0x80, 0x80, 0x80, 0x80, 4, 0];
        let dead = Input { dead: vec![0b110], ..self.valid.clone() };
        let corrupt = Input { corruption: vec![0, 90, 0, 0, 1], ..self.valid.clone() };
        [&self.valid, &oversized, &dead, &corrupt, &Input::recorded(1), &Input::recorded(2)]
            .map(Message::encode_to_vec)
            .into()
    }

    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        let decoded = Input::decode(&input[..]).ok().filter(|input| !input.blocks.is_empty() && random.percent(80));
        let Some(mut decoded) = decoded else { return mutate::message(input, other, random) };
        let number = random.below(decoded.blocks.len());
        match random.below(6) {
            0 => decoded.corruption = random.next().to_le_bytes().into(),
            1 => mutate::bytes(&mut decoded.blocks[number].description, other, random),
            _ => mutate::bytes(&mut decoded.blocks[number].content, other, random),
        }
        *input = decoded.encode_to_vec();
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        Verdict::of(Input::decode(input).map_err(io::Error::from).and_then(|input| self.read(&input)))
    }
}
