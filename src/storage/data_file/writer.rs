//! Writes data files. A finished file is synced, but its directory is not. Every method that returns
//! an [`io::Result`] blocks, and fails on an I/O error.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use prost::Message;
use prost::encoding::encode_varint;

use super::block_index::BlockIndex;
use super::format::{self, COMPRESSED_RECORDS, ENTRIES, Framing, Item, KEY_FRAME, PREAMBLE, RECORDS};
use super::garbage::is_dead;
use super::{DataFile, DataFiles, FileMeta, invalid, with_path};
use crate::base::member_scope::check_cancelled;
use crate::base::tunable::Tunable;
use crate::proto::{Record, Revision, Version};
use crate::storage::encryption::DataKey;
use crate::storage::fs::{self, File, OpenMode};

/// A block ends with the record or entry that takes it to this size. Blocks are small because a
/// list in key order reads one for each record.
const BLOCK_BYTES: Tunable<usize> = Tunable::small_in_simulation(4 << 10, 128);
/// Blocks of smaller records are not compressed. Decompressing one would cost several times as much
/// as the rest of reading a record.
const COMPRESSED_RECORD_BYTES_MIN: Tunable<usize> = Tunable::small_in_simulation(512, 32);
/// The fastest of zstd's standard levels.
const LEVEL: i32 = 1;
const WRITE_BYTES: usize = 256 << 10;
/// An upper bound on the bytes that a file adds to a record, besides a second copy of the key.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// Estimates the space that `record` takes in a file of `dir`, after a record with `previous_key`.
pub fn estimate_stored_bytes(dir: &DataFiles, record: &Record, previous_key: &[u8]) -> u64 {
    let shared = previous_key.iter().zip(record.key()).take_while(|(a, b)| a == b).count();
    let is_compressed = dir.compresses() && record.size() >= COMPRESSED_RECORD_BYTES_MIN.get();
    let compressed = is_compressed.then(|| zstd::bulk::compress(record.as_bytes(), LEVEL).ok()).flatten();
    (compressed.map_or(record.size(), |bytes| bytes.len()) + record.key().len() - shared + RECORD_OVERHEAD_BYTES) as u64
}

/// Returns an upper bound on the space for the tombstones of `keys` keys with `key_bytes` in total.
pub fn tombstone_bytes_max(keys: u64, key_bytes: u64) -> u64 {
    2 * key_bytes + keys * RECORD_OVERHEAD_BYTES as u64
}

/// Writes one file from finished blocks. Dropping it leaves the file to [`DataFiles::remove_unused`].
pub struct BlockWriter {
    dir: Arc<DataFiles>,
    /// Describes the blocks written so far.
    meta: FileMeta,
    key: Option<Arc<DataKey>>,
    /// `None` once a [`DataFile`] owns the file.
    file: Option<Arc<dyn File>>,
    offset: u64,
    buffer: Vec<u8>,
}

impl BlockWriter {
    /// Creates a file with a new number and the current key.
    pub fn create(dir: &Arc<DataFiles>, salt: impl FnOnce(u64) -> u64) -> io::Result<Self> {
        check_cancelled()?;
        let _guard = dir.enter()?;
        let (number, key, mut buffer) = (dir.next_number(), dir.key(), PREAMBLE.to_vec());
        let meta = FileMeta { number, salt: salt(number), ..FileMeta::default() };
        let wrapped = key.as_ref().map(|key| key.wrapped().encode_to_vec()).unwrap_or_default();
        Framing { salt: meta.salt, key: None }.encode(KEY_FRAME, &wrapped, &mut buffer);
        let path = dir.path.join(meta.name());
        let file = dir.disk.open(&path, OpenMode::Create).map_err(|error| with_path(&path, error))?;
        dir.keys.lock().insert(number, (key.as_ref().map_or(0, |key| key.id()), buffer.len() as u64));
        Ok(Self { dir: dir.clone(), meta, key, file: Some(file), offset: 0, buffer })
    }

    /// Returns the number of blocks written so far.
    pub fn blocks(&self) -> u32 {
        self.meta.blocks
    }

    /// Appends a block.
    pub fn push(&mut self, block: &[u8]) -> io::Result<()> {
        Framing { salt: self.meta.salt, key: self.key.as_deref() }.encode(self.meta.blocks, block, &mut self.buffer);
        self.meta.blocks += 1;
        self.meta.block_bytes = self.meta.block_bytes.saturating_add(block.len() as u32);
        self.meta.is_compressed |= block.first() == Some(&COMPRESSED_RECORDS);
        if self.buffer.len() >= WRITE_BYTES { self.write(false) } else { Ok(()) }
    }

    fn write(&mut self, is_last: bool) -> io::Result<()> {
        let _guard = self.dir.options.write_gate.enter()?;
        let file = self.file.as_deref().expect("the file is not finished");
        let written = match self.dir.temporary {
            Some(_) => file.write_at(self.offset, &self.buffer),
            None if is_last => file.write_at(self.offset, &self.buffer).and_then(|()| file.sync_all()),
            None => fs::write_with_periodic_sync(file, self.offset, &self.buffer),
        };
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        written.map_err(|error| with_path(&self.dir.path.join(self.meta.name()), error))
    }

    /// Syncs the file, whose last block must be its block index, and opens it as `meta` describes it.
    pub fn finish(mut self, meta: FileMeta) -> io::Result<Arc<DataFile>> {
        self.write(true)?;
        let FileMeta { number, is_compressed, .. } = self.meta;
        let file = DataFile::open(&self.dir, FileMeta { number, is_compressed, ..meta })?;
        file.set_committed(false);
        self.file = None;
        Ok(file)
    }
}

impl Drop for BlockWriter {
    fn drop(&mut self) {
        if self.file.is_some() {
            self.dir.unused.lock().push(self.meta);
        }
    }
}

/// Writes records, in revision order, to as many files as they need.
pub struct Writer {
    dir: Arc<DataFiles>,
    open: Option<OpenFile>,
    finished: Vec<Arc<DataFile>>,
    last: Revision,
    /// True while the records come from a compressed block that must not grow.
    keeps_compression: bool,
}

struct OpenFile {
    blocks: BlockWriter,
    index: BlockIndex,
    compressor: zstd::bulk::Compressor<'static>,
    /// True if `block` may be compressed.
    compresses: bool,
    /// The record block being filled, and the number of its records.
    block: Vec<u8>,
    block_records: usize,
    /// The entry blocks, each with the ordinal after its last entry.
    entries: Vec<(Vec<u8>, usize)>,
    entry_bytes: usize,
    last_key: Vec<u8>,
}

impl Writer {
    /// Creates a writer. The first record creates the first file.
    pub fn new(dir: &Arc<DataFiles>) -> Self {
        let last = Revision { main: 0, sub: i64::MAX };
        Self { dir: dir.clone(), open: None, finished: Vec::new(), last, keeps_compression: false }
    }

    /// Appends a record. Fails with [`io::ErrorKind::InvalidData`] if its revision is out of order
    /// or out of range.
    pub fn push(&mut self, revision: Revision, is_tombstone: bool, record: &Record) -> io::Result<()> {
        if revision <= self.last || u32::try_from(revision.sub).is_err() {
            return Err(invalid(format!(
                "the record at revision {}/{} is out of order or range",
                revision.main, revision.sub
            )));
        }
        // etcd stores a tombstone without its revision.
        let tombstone = is_tombstone.then(|| Record::tombstone(record.key(), revision.main));
        let record = tombstone.as_ref().unwrap_or(record);
        let version = Version::of(revision, is_tombstone, record);
        let compresses = self.keeps_compression || self.dir.compresses();
        let file = self.file_for(&version, revision)?;
        // A large record gets its own block, so that reading its neighbours does not read it too.
        if file.compresses != compresses || version.size as usize >= BLOCK_BYTES.get() {
            file.finish_block()?;
            file.compresses = compresses;
        }
        file.push_entry(record.key(), &version);
        Item { revision, is_tombstone, record: record.as_bytes() }.encode(&mut file.block);
        file.block_records += 1;
        if file.block.len() >= BLOCK_BYTES.get() { file.finish_block() } else { Ok(()) }
    }

    /// Appends the live records of `source`. A compressed block without dead records is copied as
    /// it is. Compressed records stay compressed, even where new ones are not, unless `decompresses`
    /// is set.
    pub fn copy_live(&mut self, source: &DataFile, decompresses: bool) -> io::Result<()> {
        let dead = source.dead();
        let mut entry_blocks = source.entry_blocks();
        let mut entries = VecDeque::new();
        for number in 0..source.index.record_blocks {
            let ordinals = source.index.ordinals(number);
            let count = ordinals.clone().filter(|ordinal| !is_dead(&dead, *ordinal)).count();
            while entries.len() < count {
                let (entry_block, ..) = entry_blocks.next().expect("the entry blocks cover every record");
                entries.extend(source.entries(entry_block, None, &dead)?);
            }
            let live: Vec<_> = entries.drain(..count).collect();
            let (Some((_, first)), Some((_, last))) = (live.first(), live.last()) else { continue };
            let block = source.read_block(number)?;
            self.keeps_compression = block.first() == Some(&COMPRESSED_RECORDS) && !decompresses;
            if live.len() == ordinals.len() && self.keeps_compression {
                let file = self.file_for(first, last.revision())?;
                file.finish_block()?;
                live.iter().for_each(|(key, version)| file.push_entry(key, version));
                file.push_block(&block, file.index.record_count())?;
                continue;
            }
            for (ordinal, (version, record)) in ordinals.zip(source.parse_records(number, &block)?) {
                if !is_dead(&dead, ordinal) {
                    self.push(version.revision(), version.is_tombstone, &record)?;
                }
            }
        }
        self.keeps_compression = false;
        Ok(())
    }

    /// Returns the file for the records from `first` to `last`.
    fn file_for(&mut self, first: &Version, last: Revision) -> io::Result<&mut OpenFile> {
        // The slack lets a flush of the target size fit in one file.
        let bytes_max = self.dir.file_bytes() + self.dir.file_bytes() / 4;
        let is_full = |file: &mut OpenFile| {
            file.blocks.meta.block_bytes as usize + file.entry_bytes >= bytes_max || file.index.pack(last).is_none()
        };
        if let Some(full) = self.open.take_if(is_full) {
            self.finished.push(full.finish()?);
        }
        self.last = last;
        match &mut self.open {
            Some(file) => Ok(file),
            none => Ok(none.insert(OpenFile {
                blocks: BlockWriter::create(&self.dir, |number| number << 32 | u64::from(first.checksum))?,
                index: BlockIndex::new(first.main),
                compressor: zstd::bulk::Compressor::new(LEVEL)?,
                compresses: false,
                block: vec![RECORDS],
                block_records: 0,
                entries: Vec::new(),
                entry_bytes: 0,
                last_key: Vec::new(),
            })),
        }
    }

    /// Returns the files, in revision order.
    pub fn finish(mut self) -> io::Result<Vec<Arc<DataFile>>> {
        self.finished.extend(self.open.map(OpenFile::finish).transpose()?);
        Ok(self.finished)
    }
}

impl OpenFile {
    fn push_entry(&mut self, key: &[u8], version: &Version) {
        self.index.push_revision(version.revision()).expect("the revision follows the others and fits the file");
        if self.entries.last().is_none_or(|(block, _)| block.len() >= BLOCK_BYTES.get()) {
            self.entries.push((vec![ENTRIES], 0));
            self.last_key.clear();
        }
        let (block, end_ordinal) = self.entries.last_mut().expect("added above");
        let before = block.len();
        format::encode_entry(&self.last_key, key, version, block);
        self.entry_bytes += block.len() - before;
        *end_ordinal = self.index.record_count();
        key.clone_into(&mut self.last_key);
    }

    fn finish_block(&mut self) -> io::Result<()> {
        let records = std::mem::take(&mut self.block_records);
        if records == 0 {
            return Ok(());
        }
        let (mut block, mut compressed) = (std::mem::take(&mut self.block), Vec::new());
        if self.compresses && block.len() / records >= COMPRESSED_RECORD_BYTES_MIN.get() {
            compressed.push(COMPRESSED_RECORDS);
            encode_varint(block.len() as u64 - 1, &mut compressed);
            compressed.extend_from_slice(&self.compressor.compress(&block[1..])?);
        }
        let has_shrunk = (1..block.len() - block.len() / 16).contains(&compressed.len());
        self.push_block(if has_shrunk { &compressed } else { &block }, self.index.record_count())?;
        block.truncate(1);
        self.block = block;
        Ok(())
    }

    fn push_block(&mut self, block: &[u8], end_ordinal: usize) -> io::Result<()> {
        self.index
            .push_block(block.len() as u64, crc32fast::hash(block), end_ordinal)
            .ok_or(io::ErrorKind::FileTooLarge)?;
        self.blocks.push(block)
    }

    fn finish(mut self) -> io::Result<Arc<DataFile>> {
        self.finish_block()?;
        self.index.record_blocks = self.index.block_count();
        for (block, end_ordinal) in std::mem::take(&mut self.entries) {
            self.push_block(&block, end_ordinal)?;
        }
        let index = self.index.encode();
        self.blocks.push(&index)?;
        let meta = FileMeta {
            index_bytes: index.len() as u32,
            checksum: crc32fast::hash(&index),
            first_revision: self.index.revision(0).main,
            last_revision: self.index.revision(self.index.record_count() - 1).main,
            ..self.blocks.meta
        };
        self.blocks.finish(meta)
    }
}
