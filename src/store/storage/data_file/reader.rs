//! Reads one data file.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use kelson_base::proto::keys::WrappedKey;
use kelson_base::proto::{Record, Revision, Version};
use parking_lot::Mutex;
use prost::Message;

use super::block_index::BlockIndex;
use super::format::{self, Framing, KEY_FRAME, LENGTH_BYTES, PREAMBLE_BYTES};
use super::garbage::{Garbage, is_dead};
use super::record_block::{Cell, RecordBlock};
use super::{DataFiles, EntryBlocks, FileMeta, SUSPECT, invalid, is_data_loss, with_path};
use crate::storage::encryption::{self, DataKey};
use crate::storage::fs::is_transient;

/// The size of one read of a sequential scan.
const SCAN_BYTES: u64 = 256 << 10;
/// A read that lacks a descriptor or memory is retried for ten seconds.
const RETRIES_MAX: u32 = 200;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Format 1 does not record the size of its records. This is a typical ratio for it.
const ASSUMED_COMPRESSION_RATIO: u64 = 4;

/// Says whether a read may wait for the disk. If it may not, it fails instead.
#[derive(Clone, Copy)]
pub(super) enum Blocking {
    Allowed,
    Forbidden,
}

/// The frames of a file, without its block index.
pub(super) struct Frames {
    pub dir: Arc<DataFiles>,
    pub meta: FileMeta,
    pub key: Option<Arc<DataKey>>,
    /// The offset of block 0.
    pub start: u64,
}

impl Frames {
    /// Reads the file's header.
    pub(crate) fn open(dir: &Arc<DataFiles>, meta: FileMeta) -> io::Result<Self> {
        let mut frames = Self { dir: dir.clone(), meta, key: None, start: PREAMBLE_BYTES as u64 };
        let frame = frames.read_frame_at(frames.start)?;
        let has_preamble = frames.read(0..frames.start)? == meta.preamble();
        let corrupt = || frames.corrupt("the header is corrupt or belongs to another file");
        let wrapped = frames.framing().decode(KEY_FRAME, &frame).filter(|_| has_preamble).ok_or_else(corrupt)?;
        if !wrapped.is_empty() {
            let wrapped = WrappedKey::decode(wrapped).map_err(|_| corrupt())?;
            let key = match (&dir.temporary, &dir.options.cipher) {
                (Some((_, key)), _) => Ok(key.clone()),
                (None, Some(cipher)) => cipher.unwrap_key(&wrapped),
                (None, None) => Err(encryption::missing_key_error(&wrapped)),
            };
            frames.key = Some(key.map_err(|error| with_path(&frames.path(), io::Error::other(error)))?);
        }
        frames.start += frame.len() as u64;
        Ok(frames)
    }

    pub(crate) fn framing(&self) -> Framing<'_> {
        Framing { salt: self.meta.salt, key: self.key.as_deref() }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path.join(self.meta.name())
    }

    pub(crate) fn corrupt(&self, reason: impl Into<String>) -> io::Error {
        with_path(&self.path(), invalid(reason))
    }

    /// Reads a frame whose length is unknown.
    pub(crate) fn read_frame_at(&self, offset: u64) -> io::Result<Bytes> {
        let len = format::frame_len(&self.read(offset..offset + LENGTH_BYTES as u64)?).unwrap_or(0);
        self.read_checked(offset..offset + len as u64)
    }

    /// Like [`Frames::read`], for a range that may be too large to allocate.
    fn read_checked(&self, range: Range<u64>) -> io::Result<Bytes> {
        let len =
            self.dir.handle(&self.meta).and_then(|file| file.len()).map_err(|error| with_path(&self.path(), error))?;
        if range.end > len { Err(self.corrupt("the file is truncated or corrupt")) } else { self.read(range) }
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = self.dir.handle(&self.meta).and_then(|file| file.read_at(range.start, &mut bytes));
        match read.map_err(|error| with_path(&self.path(), error))? == bytes.len() {
            true => Ok(bytes.into()),
            false => Err(self.corrupt("the file is truncated")),
        }
    }

    fn try_read(&self, range: Range<u64>) -> Option<Bytes> {
        let file = self.dir.handles.lock().get(self.meta.number)?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.try_read_at(range.start, &mut bytes).then(|| bytes.into())
    }

    fn end(&self) -> u64 {
        self.start + u64::from(self.meta.block_bytes) + u64::from(self.meta.blocks) * self.framing().overhead()
    }

    /// Reads the block index, and checks it against the manifest.
    fn read_index(&self) -> io::Result<BlockIndex> {
        let FileMeta { blocks, block_bytes, index_bytes, checksum, first_revision, .. } = self.meta;
        let start = self.end().saturating_sub(u64::from(index_bytes) + self.framing().overhead());
        let block = self.framing().decode(blocks.wrapping_sub(1), &self.read_checked(start..self.end())?);
        let is_described = |index: &BlockIndex| {
            index.block_count() + 1 == blocks as usize
                && index.bytes_before(index.block_count()) + u64::from(index_bytes) == u64::from(block_bytes)
        };
        block
            .filter(|block| crc32fast::hash(block) == checksum)
            .and_then(|block| BlockIndex::decode(&block, first_revision))
            .filter(is_described)
            .ok_or_else(|| self.corrupt("checksum mismatch in the block index"))
    }
}

/// An open data file. Every method that returns an [`io::Result`] blocks, and fails if the bytes
/// that it needs are unreadable or corrupt.
pub struct DataFile {
    pub(super) frames: Frames,
    pub(super) index: BlockIndex,
    pub(super) garbage: Mutex<Garbage>,
    /// True while a manifest on the disk may name the file.
    is_committed: AtomicBool,
    is_damaged: AtomicBool,
    is_unmergeable: AtomicBool,
}

impl DataFile {
    /// Returns the file's directory.
    pub fn dir(&self) -> &DataFiles {
        &self.frames.dir
    }

    /// Opens a file that a manifest names. Reads only its header and its block index.
    pub fn open(dir: &Arc<DataFiles>, meta: FileMeta) -> io::Result<Arc<Self>> {
        Self::from_frames(Frames::open(dir, meta)?)
    }

    pub(super) fn from_frames(frames: Frames) -> io::Result<Arc<Self>> {
        let index = frames.read_index()?;
        frames
            .dir
            .keys
            .lock()
            .insert(frames.meta.number, (frames.key.as_ref().map_or(0, |key| key.id()), frames.end()));
        let file = Self {
            frames,
            index,
            garbage: Mutex::default(),
            is_committed: true.into(),
            is_damaged: false.into(),
            is_unmergeable: false.into(),
        };
        file.frames.dir.decoded_bytes.fetch_add(file.decoded_bytes(), Ordering::Relaxed);
        Ok(Arc::new(file))
    }

    /// Returns the file's description for a manifest.
    pub fn meta(&self) -> &FileMeta {
        &self.frames.meta
    }

    /// Returns the file's path.
    pub fn path(&self) -> PathBuf {
        self.frames.path()
    }

    /// Returns the file's size.
    pub fn bytes(&self) -> u64 {
        self.frames.end()
    }

    /// Returns the size of all records before compression, which is an estimate for format 1.
    pub(super) fn record_bytes(&self) -> u64 {
        match self.meta().record_bytes {
            0 if self.meta().is_compressed => self.bytes() * ASSUMED_COMPRESSION_RATIO,
            0 => self.bytes(),
            bytes => bytes,
        }
    }

    /// Returns the memory that the open file uses.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + self.index.memory_bytes() + self.garbage.lock().memory_bytes()) as u64
    }

    /// Returns the revision of the first record.
    pub fn first_revision(&self) -> Revision {
        self.index.revision(0)
    }

    /// Returns true if `revision` is near enough to the first record to share a file with it.
    pub(crate) fn can_hold(&self, revision: Revision) -> bool {
        self.index.pack(revision).is_some()
    }

    /// Returns the revision of the last record.
    pub fn last_revision(&self) -> Revision {
        self.index.revision(self.index.record_count() - 1)
    }

    /// Returns the position in the file of the record at `revision`, if there is one.
    pub(crate) fn ordinal(&self, revision: Revision) -> Option<usize> {
        self.index.find(revision).ok()
    }

    /// Returns the number of records, live or not.
    pub(crate) fn record_count(&self) -> usize {
        self.index.record_count()
    }

    /// Returns the versions in entry block `number` that are not in the bitmap `omitted`.
    pub(crate) fn read_versions(&self, number: usize, omitted: &[u8]) -> io::Result<Vec<Version>> {
        if let Ok(entries) = self.entries(number, None, omitted) {
            return Ok(entries.into_iter().map(|(_, version)| version).collect());
        }
        // These reads retry, ask the peers, and stop the member if that fails too.
        let mut records = Vec::new().into_iter();
        let mut versions = Vec::new();
        for ordinal in self.index.ordinals(number).filter(|ordinal| !is_dead(omitted, *ordinal)) {
            let revision = self.index.revision(ordinal);
            let mut found = records.find(|(version, _): &(Version, Record)| version.revision() == revision);
            if found.is_none() {
                records = self.read_from(revision)?.into_iter();
                found = records.next();
            }
            versions.push(found.expect("a read starts at its revision").0);
        }
        Ok(versions)
    }

    /// Returns true if the file lacks the current key.
    pub(crate) fn has_old_key(&self) -> bool {
        self.frames.key.as_ref().map_or(0, |key| key.id()) != self.frames.dir.key_id()
    }

    /// Returns true if the file is compressed although that is not allowed.
    pub(crate) fn needs_decompression(&self) -> bool {
        self.meta().is_compressed && !self.frames.dir.compresses()
    }

    /// Returns the total size of the live records, without compression.
    pub(crate) fn live_record_bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        let read =
            self.for_each_entry(&self.dead(), &mut EntryBlocks::new(), |_, version| bytes += u64::from(version.size));
        if read.as_ref().is_err_and(is_data_loss) {
            self.mark_damaged();
        }
        read.map(|_| bytes)
    }

    /// Records that the file is missing or corrupt. The flusher then rewrites it, with the peers'
    /// copies of the live records that are affected.
    pub fn mark_damaged(&self) {
        self.set_damaged();
    }

    /// Marks the file as damaged because a read failed with `error`, and logs that once.
    pub(crate) fn report_damage(&self, error: &io::Error) {
        if self.set_damaged() {
            tracing::error!(%error, "a read found a corrupt data file");
        }
    }

    /// Returns true if the file was not yet marked.
    fn set_damaged(&self) -> bool {
        let is_new = !self.is_damaged.swap(true, Ordering::AcqRel);
        self.dir().damage_count.fetch_add(is_new.into(), Ordering::Relaxed);
        is_new
    }

    /// Records that merging the file with its neighbours would take more space.
    pub(crate) fn mark_unmergeable(&self) {
        self.is_unmergeable.store(true, Ordering::Relaxed);
    }

    /// Returns true after [`DataFile::mark_unmergeable`].
    pub(crate) fn is_unmergeable(&self) -> bool {
        self.is_unmergeable.load(Ordering::Relaxed)
    }

    /// Returns true after [`DataFile::mark_damaged`].
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Acquire)
    }

    /// Returns true if an earlier process failed to read this file.
    pub fn is_suspect(&self) -> io::Result<bool> {
        self.frames.dir.disk.exists(&self.path().with_extension(SUSPECT))
    }

    /// Records whether a manifest on the disk may name the file. If none does, it is deleted after
    /// its last handle is dropped.
    pub(crate) fn set_committed(&self, is_committed: bool) {
        self.is_committed.store(is_committed, Ordering::Release);
    }

    pub(super) fn offset(&self, block: usize) -> u64 {
        self.frames.start + self.index.bytes_before(block) + block as u64 * self.frames.framing().overhead()
    }

    pub(super) fn decode(&self, number: usize, frame: &Bytes) -> io::Result<Bytes> {
        self.frames.framing().decode(number as u32, frame).ok_or_else(|| self.corrupt_block(number))
    }

    pub(super) fn corrupt_block(&self, number: usize) -> io::Error {
        self.frames.corrupt(format!("checksum mismatch in the block at byte {}", self.offset(number)))
    }

    /// Reads the frames of adjacent `blocks`.
    pub(super) fn read_frames(&self, blocks: Range<usize>, blocking: Blocking) -> io::Result<Bytes> {
        let range = self.offset(blocks.start)..self.offset(blocks.end);
        match blocking {
            Blocking::Allowed => self.frames.read(range),
            Blocking::Forbidden => self.frames.try_read(range).ok_or_else(|| io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Reads and verifies one block.
    pub fn read_block(&self, number: usize) -> io::Result<Bytes> {
        self.decode(number, &self.read_frames(number..number + 1, Blocking::Allowed)?)
    }

    /// Returns some verified blocks from number `first` on, or none after the last one.
    pub fn read_blocks(&self, first: usize) -> io::Result<Vec<Bytes>> {
        let count = self.index.block_count();
        if first >= count {
            return Ok((first == count).then(|| self.index.encode().into()).into_iter().collect());
        }
        let start = self.offset(first);
        let end = (first + 1..count).find(|end| self.offset(end + 1) - start > SCAN_BYTES).unwrap_or(count);
        let mut frames = self.frames.read(start..self.offset(end))?;
        let next = |number| {
            let block =
                self.decode(number, &frames.split_to((self.offset(number + 1) - self.offset(number)) as usize))?;
            if crc32fast::hash(&block) == self.index.crc(number) { Ok(block) } else { Err(self.corrupt_block(number)) }
        };
        (first..end).map(next).collect()
    }

    /// Returns the cells of `block`, which is record block `number`.
    pub(super) fn cells<'a>(&self, number: usize, block: &'a RecordBlock) -> io::Result<Vec<Cell<'a>>> {
        let cells = block.cells().filter(|cells| self.has_revisions(number, cells.iter().map(|cell| cell.revision)));
        cells.ok_or_else(|| self.corrupt_block(number))
    }

    /// Returns the versions and records in `block`, which is record block `number`.
    pub(super) fn decode_records(
        &self,
        number: usize,
        block: &Bytes,
        blocking: Blocking,
    ) -> io::Result<Vec<(Version, Record)>> {
        let block = RecordBlock::parse(block).ok_or_else(|| self.corrupt_block(number))?;
        let cells = self.cells(number, &block)?;
        let is_compressed = cells.iter().any(|cell| cell.is_compressed);
        let dictionary = if is_compressed { self.load_dictionary(blocking)? } else { None };
        cells.iter().map(|cell| cell.decode(dictionary.as_deref()).ok_or_else(|| self.corrupt_block(number))).collect()
    }

    /// Reads and decodes record block `number`.
    pub(super) fn read_records(&self, number: usize) -> io::Result<Vec<(Version, Record)>> {
        self.decode_records(number, &self.read_block(number)?, Blocking::Allowed)
    }

    fn has_revisions(&self, number: usize, revisions: impl Iterator<Item = Revision>) -> bool {
        revisions.eq(self.index.ordinals(number).map(|ordinal| self.index.revision(ordinal)))
    }

    /// Returns the records of one block, starting at the first with at least revision `from`, which
    /// must not be after the last. Bypasses the cache. Of a corrupt block, it may return only a prefix.
    pub(crate) fn read_from(&self, from: Revision) -> io::Result<Vec<(Version, Record)>> {
        let ordinal = self.index.find(from).unwrap_or_else(|next| next);
        let read = self.retry(|| self.read_records(self.index.block_of(ordinal)));
        let mut records = read.or_else(|error| self.read_from_peers(ordinal, error))?;
        records.retain(|(version, _)| version.revision() >= from);
        Ok(records)
    }

    /// Visits every record, live or not, in order.
    pub(crate) fn for_each_record(&self, mut visit: impl FnMut(&Version, &Record) -> io::Result<()>) -> io::Result<()> {
        for number in self.index.blocks_with_records() {
            self.read_records(number)?.iter().try_for_each(|(version, record)| visit(version, record))?;
        }
        Ok(())
    }

    /// Repeats a read that lacks a descriptor or memory.
    pub(super) fn retry<T>(&self, read: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut result = read();
        for _ in 0..RETRIES_MAX {
            if !result.as_ref().is_err_and(|error| is_transient(error)) {
                break;
            }
            self.frames.dir.handles.lock().evict();
            std::thread::sleep(RETRY_DELAY);
            result = read();
        }
        result
    }

    /// Returns the number, first revision and CRC-32 of each entry block.
    pub(crate) fn entry_blocks(&self) -> impl Iterator<Item = (usize, Revision, u32)> {
        let index = &self.index;
        (index.record_blocks..index.block_count())
            .map(|number| (number, index.revision(index.ordinals(number).start), index.crc(number)))
    }

    /// Visits the key and version of each record that is not in the bitmap `dead`, in order. Takes
    /// each entry block from `copies` if it is there, and otherwise from the file. Returns the
    /// number of blocks that `copies` lacked.
    pub(crate) fn for_each_entry(
        &self,
        dead: &[u8],
        copies: &mut EntryBlocks,
        mut visit: impl FnMut(Vec<u8>, Version),
    ) -> io::Result<usize> {
        let mut missing = 0;
        for (number, first, crc) in self.entry_blocks() {
            let copy = copies.remove(&first).filter(|copy| crc32fast::hash(copy) == crc);
            missing += usize::from(copy.is_none());
            self.entries(number, copy, dead)?.into_iter().for_each(|(key, version)| visit(key, version));
        }
        Ok(missing)
    }

    /// Returns the live entries of an entry block. If it is corrupt, derives them from the records.
    pub(super) fn entries(
        &self,
        number: usize,
        copy: Option<Bytes>,
        dead: &[u8],
    ) -> io::Result<Vec<(Vec<u8>, Version)>> {
        let (ordinals, mut live) = (self.index.ordinals(number), Vec::new());
        let entries = match copy.map_or_else(|| self.read_block(number), Ok) {
            Err(error) if is_data_loss(&error) => None,
            block => format::decode_entries(&block?),
        };
        match entries
            .filter(|entries| self.has_revisions(number, entries.iter().map(|(_, version)| version.revision())))
        {
            Some(entries) => live
                .extend(ordinals.zip(entries).filter(|(ordinal, _)| !is_dead(dead, *ordinal)).map(|(_, entry)| entry)),
            None => {
                for ordinal in ordinals.filter(|ordinal| !is_dead(dead, *ordinal)) {
                    let block = self.index.block_of(ordinal);
                    let records = self.read_records(block)?;
                    let (version, record) = &records[ordinal - self.index.ordinals(block).start];
                    live.push((record.key().to_vec(), *version));
                }
            }
        }
        Ok(live)
    }

    /// Verifies every byte of the file, as the next start would find it. Bypasses the cache.
    pub fn verify(&self) -> io::Result<()> {
        self.verify_reopened(false)
    }

    /// Like [`DataFile::verify`], but also bypasses the page cache.
    pub fn verify_uncached(&self) -> io::Result<()> {
        self.verify_reopened(true)
    }

    fn verify_reopened(&self, is_uncached: bool) -> io::Result<()> {
        // The open descriptor may belong to a file that has been deleted or replaced.
        let Frames { dir, meta, .. } = &self.frames;
        let reopened =
            DataFiles { is_uncached, ..DataFiles::new(dir.disk.clone(), dir.path.clone(), dir.options.clone()) };
        let file = Self::open(&if dir.temporary.is_some() { dir.clone() } else { Arc::new(reopened) }, *meta)?;
        let mut next = 0;
        while next < file.index.block_count() {
            next += file.read_blocks(next)?.len();
        }
        Ok(())
    }

    /// Verifies the blocks with live records. If they are intact, a rewrite repairs the file.
    pub fn verify_live(&self) -> io::Result<()> {
        // The cache may hold a dictionary that the disk has lost.
        self.read_dictionary(Blocking::Allowed)?;
        self.live_blocks(&self.dead()).try_for_each(|number| self.read_records(number).map(drop))
    }
}

impl fmt::Debug for DataFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.meta().fmt(f)
    }
}

impl Drop for DataFile {
    fn drop(&mut self) {
        self.frames.dir.decoded_bytes.fetch_sub(self.decoded_bytes(), Ordering::Relaxed);
        if !*self.is_committed.get_mut() {
            self.frames.dir.unused.lock().push(self.frames.meta);
        }
    }
}
