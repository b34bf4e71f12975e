//! Fuzz target for the stream that copies a snapshot to another member. An input lists its parts,
//! which get valid frames. A script may then corrupt the stream, which must not change the state
//! that is installed.

use std::io;

use kelson_store::persist::manifest::StoredManifest;
use kelson_store::persist::snapshot::transfer::Outgoing;
use kelson_store::persist::snapshot::{Snapshots, snapshot_of};
use kelson_store::state::Store;
use kelson_store::storage::data_file::format::Framing;
use prost::Message;
use test_support::random::Random;

use super::data_file::{exercise, records, sample};
use super::engine::{Target, Verdict};
use super::manifest::with_checksum;
use super::mutate::{self, Script};

/// Odd, so that chunks end inside every kind of field.
const CHUNK_BYTES: usize = 251;

#[derive(Clone, Message)]
struct Input {
    #[prost(message, required, tag = "1")]
    manifest: StoredManifest,
    #[prost(bytes = "vec", tag = "2")]
    is_sent: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    files: Vec<SentFile>,
    /// A script for [`mutate::patch`].
    #[prost(bytes = "vec", tag = "4")]
    corruption: Vec<u8>,
    /// The length of an interrupted, valid transfer that comes first.
    #[prost(uint32, tag = "5")]
    interrupted_bytes: u32,
}

#[derive(Clone, Message)]
struct SentFile {
    #[prost(fixed64, tag = "1")]
    salt: u64,
    #[prost(bytes = "vec", repeated, tag = "2")]
    blocks: Vec<Vec<u8>>,
}

impl Input {
    fn to_stream(&self) -> Vec<u8> {
        let mut stream = b"kelsontr".to_vec();
        Framing::default().encode(0, &with_checksum(&self.manifest.encode_to_vec()), &mut stream);
        Framing::default().encode(1, &self.is_sent, &mut stream);
        for file in &self.files {
            for (number, block) in (0..).zip(&file.blocks) {
                Framing { salt: file.salt, key: None }.encode(number, block, &mut stream);
            }
        }
        stream
    }
}

/// Installs `stream` as if a peer had sent it.
fn install(snapshots: &Snapshots, stream: &[u8]) -> io::Result<Store> {
    let mut incoming = snapshots.receive();
    stream.chunks(CHUNK_BYTES).try_for_each(|chunk| incoming.write_all(chunk))?;
    let received = snapshot_of(incoming.finish()?);
    received.snapshot.preload(&Store::new())?;
    Ok(snapshots.install(&received.meta, &received.snapshot)?.expect("the state is preloaded").store)
}

pub struct Transfer {
    sender: Store,
    valid: Input,
    stream: Vec<u8>,
}

impl Transfer {
    pub fn new() -> Self {
        let (snapshots, sender) = sample(2);
        let manifest = snapshots.manifest().unwrap();
        let files = manifest.files.iter().map(|file| {
            let blocks = (0..file.meta().blocks as usize).map(|number| file.read_blocks(number).unwrap()[0].to_vec());
            SentFile { salt: file.meta().salt, blocks: blocks.collect() }
        });
        let valid = Input {
            manifest: manifest.stored.clone(),
            is_sent: vec![1, 1],
            files: files.collect(),
            ..Input::default()
        };
        let stream: Vec<u8> = Outgoing::new(&manifest, &[]).flat_map(Result::unwrap).collect();
        assert_eq!(valid.to_stream(), stream);
        Self { sender, valid, stream }
    }

    fn receive(&self, input: &Input) -> io::Result<()> {
        let (snapshots, mut stream) = (Snapshots::memory_only(), input.to_stream());
        let is_forged = stream != self.stream;
        if !input.corruption.is_empty() {
            mutate::patch(&mut stream, &[], &mut Script(&input.corruption));
        }
        snapshots.receive().write_all(&self.stream[..input.interrupted_bytes as usize % self.stream.len()]).unwrap();
        let installed = install(&snapshots, &stream);
        assert_eq!(installed.is_ok(), snapshots.manifest().is_some(), "a rejected stream commits nothing");
        let store = installed?;
        if !is_forged {
            assert_eq!((store.meta(), records(&store).unwrap()), (self.sender.meta(), records(&self.sender).unwrap()));
        }
        exercise(&store, snapshots.dir())
    }
}

impl Target for Transfer {
    const NAME: &'static str = "transfer";
    const ITERATIONS: u64 = 1_500;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let resumed = Input {
            is_sent: vec![0, 1],
            files: self.valid.files[1..].into(),
            interrupted_bytes: self.stream.len() as u32 - 1,
            ..self.valid.clone()
        };
        self.receive(&resumed).expect("a transfer resumes");
        let corrupt = Input { corruption: vec![0, 200, 2, 0, 1], ..self.valid.clone() };
        [&self.valid, &resumed, &corrupt].map(Message::encode_to_vec).into()
    }

    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        mutate::message(input, other, random);
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        Verdict::of(Input::decode(input).map_err(io::Error::from).and_then(|input| self.receive(&input)))
    }
}
