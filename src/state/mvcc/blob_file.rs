//! The blob file format. A [`BlobFile`] stores the flushed records of many revisions back to back
//! in one block. The block is usually a memory-mapped file, so cold records use no memory.
//!
//! Both the index and the history refer to blob files: a key version is a byte range in one, and
//! the event batches of old revisions are rebuilt from them on demand. This module does no I/O;
//! `persist::checkpoint` writes the files.
//!
//! ```text
//! blob_file := item*                                       ascending by revision
//! item      := main:i64le  sub:u32le  bytes:u32le  record  top bit of `bytes`: tombstone
//! ```

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::base::tunable::Tunable;
use crate::proto::{Block, BlockChecksums, Record};
use crate::state::event::{Revision, SharedBatch};
use crate::state::image_codec::{ImageReader, ImageWriter};

/// Items between two entries of a blob file's sparse index.
const ITEMS_PER_OFFSET: Tunable<usize> = Tunable::new(128, 3);

const HEADER_BYTES: usize = 16;
const TOMBSTONE_FLAG: u32 = 1 << 31;

/// The records of many revisions in one block. Clones share the block.
#[derive(Clone, Debug)]
pub struct BlobFile {
    block: Arc<Block>,
    index: Arc<BlobIndex>,
}

/// A blob file's sparse index and summary.
#[derive(Clone, Debug, Default)]
struct BlobIndex {
    /// The main revision and offset of every indexed item. Each is the first item of its main
    /// revision.
    offsets: Vec<(i64, usize)>,
    /// Main revision of the last item.
    last_revision: i64,
    record_bytes: u64,
    /// True if the block is a heap buffer rather than a mapped file.
    is_in_memory: bool,
}

/// Builds the content of a blob file in memory.
#[derive(Debug, Default)]
pub struct BlobBuilder {
    bytes: Vec<u8>,
    index_builder: BlobIndexBuilder,
}

/// Builds a [`BlobIndex`] as items are appended.
#[derive(Debug, Default)]
struct BlobIndexBuilder {
    index: BlobIndex,
    items_since_offset: usize,
}

/// A record in a blob file, with its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobItem {
    /// The revision that wrote the record.
    pub revision: Revision,
    /// True if the record marks a deletion.
    pub is_tombstone: bool,
    /// The record, backed by the blob file's block.
    pub record: Record,
}

impl BlobIndex {
    /// Returns the mean record size, given the size of the whole file.
    fn mean_record_bytes(&self, blob_file_bytes: usize) -> usize {
        let record_bytes = self.record_bytes as usize;
        record_bytes * HEADER_BYTES / (blob_file_bytes - record_bytes).max(HEADER_BYTES)
    }

    /// Computes the checksums of the file's known-good `bytes`.
    fn checksums(&self, bytes: &[u8]) -> BlockChecksums {
        BlockChecksums::compute(bytes, self.mean_record_bytes(bytes.len()))
    }
}

impl BlobIndexBuilder {
    /// Registers the next item, which starts at `offset` and has a record of size `bytes`.
    fn add(&mut self, main: i64, offset: usize, bytes: usize) {
        let BlobIndex { offsets, last_revision, record_bytes, .. } = &mut self.index;
        if offsets.is_empty() || self.items_since_offset >= ITEMS_PER_OFFSET.get() && main > *last_revision {
            offsets.push((main, offset));
            self.items_since_offset = 0;
        }
        self.items_since_offset += 1;
        *last_revision = main;
        *record_bytes += bytes as u64;
    }

    fn finish(mut self) -> Arc<BlobIndex> {
        self.index.offsets.shrink_to_fit();
        Arc::new(self.index)
    }
}

impl BlobBuilder {
    /// Creates a builder that holds all records of `batches`.
    pub fn from_batches(batches: &[SharedBatch]) -> Self {
        let mut builder = Self::default();
        for (revision, is_tombstone, record) in batches.iter().flat_map(|batch| batch.records()) {
            builder.push(revision, is_tombstone, record);
        }
        builder
    }

    /// Reserves capacity for `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Appends a record. Records must be pushed in revision order.
    pub fn push(&mut self, revision: Revision, is_tombstone: bool, record: &Record) {
        let record = record.as_bytes();
        self.index_builder.add(revision.main, self.bytes.len(), record.len());
        let flag = if is_tombstone { TOMBSTONE_FLAG } else { 0 };
        self.bytes.reserve(HEADER_BYTES + record.len());
        self.bytes.extend_from_slice(&revision.main.to_le_bytes());
        self.bytes.extend_from_slice(&(revision.sub as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(record.len() as u32 | flag).to_le_bytes());
        self.bytes.extend_from_slice(record);
    }

    /// Yields each item's revision, tombstone flag and record range.
    pub fn headers(&self) -> impl Iterator<Item = (Revision, bool, Range<usize>)> {
        parse_headers(|range| self.bytes.get(range), 0)
    }

    /// Returns the bytes written so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the highest main revision added.
    pub fn last_revision(&self) -> i64 {
        self.index_builder.index.last_revision
    }

    /// Returns the mean record size.
    pub fn mean_record_bytes(&self) -> usize {
        self.index_builder.index.mean_record_bytes(self.bytes.len())
    }

    /// Returns true if no record has been added.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns a blob file backed by `bytes`, the mapping of the file that this builder's content
    /// was written to.
    pub fn finish_mapped(self, bytes: Bytes) -> BlobFile {
        assert_eq!(bytes.len(), self.bytes.len(), "mapped file differs in size from the builder's content");
        let block = Block::new(bytes);
        block.set_checksums(self.index_builder.index.checksums(&self.bytes));
        BlobFile { block, index: self.index_builder.finish() }
    }

    /// Returns a blob file backed by the builder's own buffer.
    pub fn finish_in_memory(mut self) -> BlobFile {
        let bytes = std::mem::take(&mut self.bytes);
        self.index_builder.index.is_in_memory = true;
        BlobFile { block: Block::new(bytes.into()), index: self.index_builder.finish() }
    }
}

impl BlobFile {
    /// Indexes a blob file from an earlier run, starting at main revision `first_revision`. Returns
    /// `None` if the file is malformed or has no such revisions.
    ///
    /// The checksums are computed from the bytes as found, so the caller must still verify the
    /// records it needs.
    pub fn recover(bytes: Bytes, first_revision: i64) -> Option<Self> {
        let mut index_builder = BlobIndexBuilder::default();
        let (mut end, mut previous) = (0, None);
        for (revision, _, range) in parse_headers(|range| bytes.get(range), 0) {
            if previous.is_some_and(|previous| revision <= previous) || range.is_empty() {
                return None;
            }
            if revision.main >= first_revision {
                index_builder.add(revision.main, end, range.len());
            }
            (end, previous) = (range.end, Some(revision));
        }
        let is_valid = end == bytes.len() && !index_builder.index.offsets.is_empty();
        is_valid.then(|| {
            let block = Block::new(bytes);
            block.set_checksums(index_builder.index.checksums(block.unverified_bytes()));
            Self { block, index: index_builder.finish() }
        })
    }

    /// Writes the file's sparse index and checksums to an index image.
    pub fn write_to(&self, output: &mut ImageWriter<'_>) {
        let BlobIndex { offsets, last_revision, record_bytes, .. } = &*self.index;
        output.write_varint(*last_revision as u64);
        output.write_varint(*record_bytes);
        output.write_varint(offsets.len() as u64);
        let (mut previous_main, mut previous_offset) = (0, 0);
        for (main, offset) in offsets {
            output.write_varint((main - previous_main) as u64);
            output.write_varint((offset - previous_offset) as u64);
            (previous_main, previous_offset) = (*main, *offset);
        }
        // An in-memory block has no checksums, but the reader of the image will map it from a file.
        let checksums = self
            .block
            .checksums()
            .map_or_else(|| self.index.checksums(self.block.unverified_bytes()).encode(), BlockChecksums::encode);
        output.write_bytes(&checksums);
    }

    /// Reads the output of [`BlobFile::write_to`], and sets the checksums on `block`.
    pub fn read_from(block: &Arc<Block>, input: &mut ImageReader<'_>) -> Option<Self> {
        let (last_revision, record_bytes) = (input.read_varint()? as i64, input.read_varint()?);
        let mut offsets = Vec::with_capacity(input.read_count()?);
        let (mut main, mut offset) = (0_i64, 0_usize);
        for _ in 0..offsets.capacity() {
            main = main.checked_add_unsigned(input.read_varint()?)?;
            offset = offset.checked_add(usize::try_from(input.read_varint()?).ok()?)?;
            offsets.push((main, offset));
        }
        block.set_checksums(BlockChecksums::decode(input.read_bytes()?, block.unverified_bytes().len())?);
        let index = BlobIndex { offsets, last_revision, record_bytes, is_in_memory: false };
        Some(Self { block: block.clone(), index: Arc::new(index) })
    }

    /// Returns the block that holds the records.
    pub fn block(&self) -> &Arc<Block> {
        &self.block
    }

    /// Returns the lowest main revision in the file.
    pub fn first_revision(&self) -> i64 {
        self.index.offsets.first().map_or(0, |(main, _)| *main)
    }

    /// Returns the highest main revision in the file.
    pub fn last_revision(&self) -> i64 {
        self.index.last_revision
    }

    /// Returns the total size of all records, live or not.
    pub fn record_bytes(&self) -> u64 {
        self.index.record_bytes
    }

    /// Returns the heap memory used by the block. This is 0 for a mapped file, whose pages the
    /// kernel can reclaim.
    pub fn heap_bytes(&self) -> u64 {
        if self.index.is_in_memory { self.block.unverified_bytes().len() as u64 } else { 0 }
    }

    /// Returns the heap memory used by the checksums.
    pub fn checksum_bytes(&self) -> u64 {
        self.block.checksums().map_or(0, BlockChecksums::heap_bytes) as u64
    }

    /// Returns the total size of the records that the key index still refers to.
    pub fn live_bytes(&self) -> u64 {
        self.block.live_bytes()
    }

    /// Returns true if `record` is backed by this file.
    pub fn contains(&self, record: &Record) -> bool {
        record.block().is_some_and(|block| Arc::ptr_eq(block, &self.block))
    }

    /// Iterates over the items with a main revision above `after`, in order.
    pub fn items(&self, after: i64) -> impl Iterator<Item = BlobItem> {
        let offsets = &self.index.offsets;
        let nearest = offsets.partition_point(|(main, _)| *main <= after + 1).saturating_sub(1);
        let offset = offsets.get(nearest).map_or(0, |(_, offset)| *offset);
        let block = &self.block;
        if Record::may_be_paged_out() {
            // The items are read sequentially, so prefetch the rest of the file.
            block.prefetch(offset..block.unverified_bytes().len());
        }
        let items =
            parse_headers(|range| (range.end <= block.unverified_bytes().len()).then(|| block.read(range)), offset);
        items.skip_while(move |(revision, ..)| revision.main <= after).map(|(revision, is_tombstone, range)| BlobItem {
            revision,
            is_tombstone,
            record: Record::from_block(block, range),
        })
    }
}

/// Yields the revision, tombstone flag and record range of each item from `offset` on. `read`
/// returns the bytes of a range, or `None` past the end of the block.
fn parse_headers<'a>(
    read: impl Fn(Range<usize>) -> Option<&'a [u8]>,
    mut offset: usize,
) -> impl Iterator<Item = (Revision, bool, Range<usize>)> {
    std::iter::from_fn(move || {
        let header = read(offset..offset + HEADER_BYTES)?;
        let (main, rest) = header.split_first_chunk::<8>()?;
        let (sub, len) = rest.split_first_chunk::<4>()?;
        let (main, sub) = (i64::from_le_bytes(*main), u32::from_le_bytes(*sub).into());
        let len = u32::from_le_bytes(*len.first_chunk::<4>()?);
        let start = offset + HEADER_BYTES;
        offset = start + (len & !TOMBSTONE_FLAG) as usize;
        Some((Revision { main, sub }, len & TOMBSTONE_FLAG != 0, start..offset))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Put;

    #[test]
    fn items_can_be_read_from_any_revision() {
        let mut builder = BlobBuilder::default();
        let mut all = Vec::new();
        // Some revisions are missing, some have several changes.
        for main in (2..60).filter(|main| main % 7 != 0) {
            for sub in 0..=(main % 5) {
                let (revision, is_tombstone) = (Revision { main, sub }, sub == 2);
                let key = format!("{main}/{sub}");
                let record = Record::put(Put { key: key.as_bytes(), mod_revision: main, ..Put::default() });
                builder.push(revision, is_tombstone, &record);
                all.push(BlobItem { revision, is_tombstone, record });
            }
        }
        let bytes = Bytes::copy_from_slice(builder.as_bytes());
        let blob_file = builder.finish_mapped(bytes);
        assert_eq!((blob_file.first_revision(), blob_file.last_revision()), (2, 59));
        for after in 0..70 {
            let expected = all.iter().filter(|item| item.revision.main > after);
            assert!(blob_file.items(after).eq(expected.cloned()), "after {after}");
        }
    }

    #[test]
    fn recover_accepts_only_well_formed_files() {
        let mut builder = BlobBuilder::default();
        for main in 2..40 {
            for sub in 0..2 {
                builder.push(Revision { main, sub }, false, &Record::tombstone(format!("{main}").as_bytes(), main));
            }
        }
        let bytes = Bytes::copy_from_slice(builder.as_bytes());
        let blob_file = builder.finish_in_memory();
        for first_revision in [0, 2, 9, 39] {
            let recovered = BlobFile::recover(bytes.clone(), first_revision).unwrap();
            assert_eq!((recovered.first_revision(), recovered.last_revision()), (first_revision.max(2), 39));
            assert!(recovered.items(0).eq(blob_file.items(first_revision - 1)), "from {first_revision} on");
        }
        assert!(BlobFile::recover(bytes.clone(), 40).is_none());
        assert!(BlobFile::recover(bytes.slice(..bytes.len() - 1), 0).is_none());
        assert!(BlobFile::recover([&bytes[..], &bytes[..]].concat().into(), 0).is_none());
    }

    #[test]
    fn live_bytes_follow_marked_records() {
        let mut builder = BlobBuilder::default();
        let records = ["a", "bcd"].map(|key| Record::tombstone(key.as_bytes(), 2));
        for (record, sub) in records.iter().zip(0..) {
            builder.push(Revision { main: 2, sub }, true, record);
        }
        let blob_file = builder.finish_in_memory();
        let [a, b] = [0, 1].map(|position| blob_file.items(0).nth(position).unwrap().record);
        assert!(blob_file.contains(&a) && !blob_file.contains(&records[0]));
        assert_eq!((&a, &b), (&records[0], &records[1]));
        a.mark_live();
        b.mark_live();
        assert_eq!(blob_file.live_bytes(), (a.as_bytes().len() + b.as_bytes().len()) as u64);
        a.mark_dead();
        assert_eq!(blob_file.live_bytes(), b.as_bytes().len() as u64);
    }
}
