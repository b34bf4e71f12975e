//! The bytes of a data file, in formats 1 and 2. Numbers without a type are varints.
//!
//! ```text
//! file    := "kelsondf"  format:u32le  frame(WrappedKey, or empty)
//!            frame(dictionary)?  frame(records)+  frame(its copy)?  frame(entries)+  frame(block index)
//! frame   := length:u32le  body  crc32:u32le (of position and body)
//! body    := block, encrypted as in `encryption::data_key` if the file has a key
//! block   := 0 item+                    records, in revision order
//!          | 1 compressed(item+)        the same, compressed together
//!          | 2 entry+                   the index entries of the same records
//!          | 3 count  (length  crc32:u32le  records  revision*)*  (length  crc32:u32le  records)*
//!          | 4 n  start:u16le{n}  cell{n+1}     records; the first cell starts at 0
//!          | 5 dictionary               in zstd's format
//!          | 6 compressed(dictionary)   its copy
//! item    := main  (sub << 1 | tombstone)  length  record
//! cell    := main  (sub << 2 | tombstone)  record
//!          | main  (sub << 2 | 2 | tombstone)  compressed(record)     with the dictionary, if any
//! compressed(x) := size  zstd(x)
//! entry   := shared  length  key_suffix  version      see `proto::Version`
//! revision := (main - previous main)  sub
//! position := salt:u64le  block_number:u32le          not stored; also the associated data
//! ```
//!
//! The manifest has each file's salt, so a block is valid only in its own file and position. The
//! block index describes `count` record blocks and then the entry blocks. A dictionary counts as a
//! record block without records. The index does not depend on the key, so a member can re-encrypt a
//! file block by block. `shared` is the length of the prefix that a key has in common with the
//! previous key of its block.
//!
//! Format 1 has only blocks 0 to 3. A file of format 2 has blocks 0 and 1 only if garbage collection
//! has copied them from such a file.

use std::io;

use bytes::Bytes;
use kelson_base::proto::{Record, Revision, Version, take_varint};
use kelson_base::tunable::Tunable;
use prost::encoding::encode_varint;

use crate::storage::encryption::{DataKey, OVERHEAD_BYTES};

/// The format of new files.
pub(crate) const FORMAT: u32 = 2;
const MAGIC: &[u8; 8] = b"kelsondf";
/// The size of the magic number and the format version.
pub(super) const PREAMBLE_BYTES: usize = MAGIC.len() + size_of::<u32>();
/// The block number in the position of the frame with the key.
pub(super) const KEY_FRAME: u32 = u32::MAX;
/// The size of a frame's length field.
pub(crate) const LENGTH_BYTES: usize = 4;
/// The bytes that a frame adds to its body.
pub(crate) const FRAME_BYTES: usize = LENGTH_BYTES + 4;
/// A block ends with the record or entry that takes it to this size, before compression. Blocks are
/// small because a list in key order reads and verifies one for each record.
pub(super) const BLOCK_BYTES: Tunable<usize> = Tunable::small_in_simulation(4 << 10, 128);

pub(super) const ITEMS: u8 = 0;
pub(super) const COMPRESSED_ITEMS: u8 = 1;
pub(super) const ENTRIES: u8 = 2;
pub(super) const BLOCK_INDEX: u8 = 3;
pub(super) const CELLS: u8 = 4;
pub(super) const DICTIONARY: u8 = 5;
pub(super) const COMPRESSED_DICTIONARY: u8 = 6;

/// The description of a data file in a manifest. Only `number` differs between members' copies.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FileMeta {
    /// The number in the file's name.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Binds the blocks to this file.
    #[prost(fixed64, tag = "2")]
    pub salt: u64,
    /// The number of blocks, including the block index.
    #[prost(uint32, tag = "3")]
    pub blocks: u32,
    /// The total size of the blocks, without frames and encryption.
    #[prost(uint32, tag = "4")]
    pub block_bytes: u32,
    /// The size of the block index.
    #[prost(uint32, tag = "5")]
    pub index_bytes: u32,
    /// The CRC-32 of the block index, which holds those of all other blocks.
    #[prost(fixed32, tag = "6")]
    pub checksum: u32,
    /// The lowest main revision.
    #[prost(int64, tag = "7")]
    pub first_revision: i64,
    /// The highest main revision.
    #[prost(int64, tag = "8")]
    pub last_revision: i64,
    /// True if anything in the file is compressed.
    #[prost(bool, tag = "9")]
    pub is_compressed: bool,
    /// The file's format. It is absent for format 1.
    #[prost(uint32, optional, tag = "10", default = "1")]
    pub format: Option<u32>,
    /// The total size of the records before compression, or 0 in format 1.
    #[prost(uint64, tag = "11")]
    pub record_bytes: u64,
    /// True if the dictionary was trained on records that the file no longer has.
    #[prost(bool, tag = "12")]
    pub has_stale_dictionary: bool,
}

impl FileMeta {
    /// Returns the first bytes of the file.
    pub(super) fn preamble(&self) -> Vec<u8> {
        [&MAGIC[..], &self.format().to_le_bytes()].concat()
    }

    /// Returns a number that identifies the file's content on every member.
    pub(crate) fn id(&self) -> u64 {
        self.salt ^ u64::from(self.checksum) << 32
    }

    /// Returns the total size of the unencrypted frames.
    pub fn frame_bytes(&self) -> u64 {
        u64::from(self.block_bytes) + u64::from(self.blocks) * FRAME_BYTES as u64
    }

    /// Returns the file's name.
    pub fn name(&self) -> String {
        format!("{:010}.data", self.number)
    }
}

/// Converts between the blocks and the frames of one file.
#[derive(Clone, Copy, Default)]
pub struct Framing<'a> {
    /// See [`FileMeta::salt`].
    pub salt: u64,
    /// The key, if the frames are encrypted.
    pub key: Option<&'a DataKey>,
}

impl Framing<'_> {
    /// Returns the bytes that a frame adds to its block.
    pub(super) fn overhead(self) -> u64 {
        (FRAME_BYTES + self.key.map_or(0, |_| OVERHEAD_BYTES)) as u64
    }

    /// Appends the frame of block `number` to `out`.
    pub fn encode(self, number: u32, block: &[u8], out: &mut Vec<u8>) {
        let encrypted = self.key.map(|key| key.encrypt(&self.position(number), block));
        let body = encrypted.as_deref().unwrap_or(block);
        out.extend_from_slice(&(body.len() as u32).to_le_bytes());
        out.extend_from_slice(body);
        out.extend_from_slice(&self.crc(number, body));
    }

    /// Returns the block in `frame`, or `None` if that is not the intact frame of block `number`.
    pub fn decode(self, number: u32, frame: &Bytes) -> Option<Bytes> {
        let (body, crc) = frame.get(LENGTH_BYTES..)?.split_last_chunk()?;
        if frame_len(frame) != Some(frame.len()) || self.crc(number, body) != *crc {
            return None;
        }
        match self.key {
            Some(key) => key.decrypt(&self.position(number), body).map(Bytes::from),
            None => Some(frame.slice_ref(body)),
        }
    }

    fn position(self, number: u32) -> [u8; 12] {
        let mut position = [0; 12];
        position[..8].copy_from_slice(&self.salt.to_le_bytes());
        position[8..].copy_from_slice(&number.to_le_bytes());
        position
    }

    fn crc(self, number: u32, body: &[u8]) -> [u8; 4] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.position(number));
        hasher.update(body);
        hasher.finalize().to_le_bytes()
    }
}

/// Returns the total size of the frame that starts `bytes`, or `None` if its length is incomplete.
pub(crate) fn frame_len(bytes: &[u8]) -> Option<usize> {
    Some((u32::from_le_bytes(*bytes.first_chunk()?) as usize).saturating_add(FRAME_BYTES))
}

/// Returns the error for stored or received bytes that fail a check.
pub fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// One record of a block in format 1, or of a response to a peer.
pub(super) struct Item<'a> {
    pub revision: Revision,
    pub is_tombstone: bool,
    pub record: &'a [u8],
}

impl<'a> Item<'a> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        encode_varint(self.revision.main as u64, out);
        encode_varint((self.revision.sub as u64) << 1 | u64::from(self.is_tombstone), out);
        encode_varint(self.record.len() as u64, out);
        out.extend_from_slice(self.record);
    }

    /// Iterates over `items` up to the first malformed one.
    pub(crate) fn iter(mut items: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let (main, tagged_sub) = (take_varint(&mut items)? as i64, take_varint(&mut items)?);
            let revision = Revision { main, sub: u32::try_from(tagged_sub >> 1).ok()?.into() };
            Some(Self { revision, is_tombstone: tagged_sub & 1 == 1, record: take_bytes(&mut items)? })
        })
    }

    /// Copies the record to the heap. Returns `None` if it is malformed.
    pub(crate) fn parse(&self) -> Option<(Version, Record)> {
        let record = Record::from_bytes(self.record).ok()?;
        Some((Version::of(self.revision, self.is_tombstone, &record), record))
    }
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(input)?).ok()?;
    input.split_off(..len)
}

/// Appends an entry to a block whose last key is `previous`.
pub(super) fn encode_entry(previous: &[u8], key: &[u8], version: &Version, out: &mut Vec<u8>) {
    let shared = previous.iter().zip(key).take_while(|(a, b)| a == b).count();
    encode_varint(shared as u64, out);
    encode_varint((key.len() - shared) as u64, out);
    out.extend_from_slice(&key[shared..]);
    version.encode(out);
}

/// Returns the keys and versions of an entry block, or `None` if it is malformed.
pub(super) fn decode_entries(block: &[u8]) -> Option<Vec<(Vec<u8>, Version)>> {
    let (mut rest, mut entries) = (block.strip_prefix(&[ENTRIES])?, Vec::<(Vec<u8>, Version)>::new());
    while !rest.is_empty() {
        let previous = entries.last().map_or(&[][..], |(key, _)| key);
        let shared = previous.get(..usize::try_from(take_varint(&mut rest)?).ok()?)?;
        entries.push(([shared, take_bytes(&mut rest)?].concat(), Version::decode(&mut rest)?));
    }
    Some(entries)
}
