//! Reads records through the block cache, for requests and watchers.
//!
//! The cache holds a block in one of two forms. As it is stored, it takes less memory, and a read
//! decodes only its own record. Decoded, it costs a read nothing. A block is decoded if all its
//! records are wanted, or if the whole store fits into the cache that way.
//!
//! A long list adds blocks only while the cache has room. If it evicted any, each would be gone again
//! before the next list needs it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kelson_base::proto::{Record, RecordSlot, RecordSource, Revision, Version, fill_from_records};
use parking_lot::Mutex;

use super::DataFile;
use super::cache::Cache;
use super::compression::{self, Dictionary};
use super::reader::Blocking;
use super::record_block::RecordBlock;

/// The memory of a cached block beyond its content.
const BLOCK_OVERHEAD_BYTES: usize = 160;
/// The memory of a decoded record beyond its bytes.
const RECORD_OVERHEAD_BYTES: usize = 80;
/// Copying this many bytes costs about as much as a system call, so a read spans such a gap.
const GAP_BYTES_MAX: u64 = 4 << 10;
/// A read of several blocks ends at this size.
const SPAN_BYTES_MAX: u64 = 64 << 10;

/// Record blocks, by file and block number.
pub(super) type BlockCache = Mutex<Cache<(u64, usize), CachedBlock>>;

/// A value of the block cache.
#[derive(Clone)]
pub(super) enum CachedBlock {
    Stored(RecordBlock),
    Decoded(Arc<[(Version, Record)]>),
}

/// The frames of adjacent blocks, from one read.
#[derive(Default)]
struct Span {
    blocks: Range<usize>,
    frames: Bytes,
}

/// The place of a record in its file.
#[derive(Clone, Copy)]
struct Location {
    block: usize,
    ordinal: usize,
}

impl CachedBlock {
    /// Writes the record at `pos` to `out`. Returns `None` if it is malformed or has another size.
    fn copy_record(&self, pos: usize, dictionary: Option<&Dictionary>, out: &mut [u8]) -> Option<()> {
        let content = match self {
            Self::Decoded(records) => records.get(pos)?.1.as_bytes(),
            Self::Stored(block) => match block.cell(pos)? {
                cell if cell.is_compressed => return compression::decompress_into(cell.content, dictionary, out),
                cell => cell.content,
            },
        };
        (content.len() == out.len()).then(|| out.copy_from_slice(content))
    }
}

impl DataFile {
    /// Returns the memory that the file would take in the cache with every block decoded.
    pub(super) fn decoded_bytes(&self) -> u64 {
        let overhead = self.record_count() * RECORD_OVERHEAD_BYTES + self.index.record_blocks * BLOCK_OVERHEAD_BYTES;
        self.record_bytes().saturating_add(overhead as u64)
    }

    pub(super) fn cached(&self, number: usize) -> Option<CachedBlock> {
        self.frames.dir.blocks.lock().get((self.meta().number, number))
    }

    pub(super) fn cache(&self, number: usize, block: CachedBlock) {
        self.cache_in(&self.frames.dir.blocks, number, block);
    }

    fn cache_in(&self, cache: &BlockCache, number: usize, block: CachedBlock) {
        let bytes = match &block {
            CachedBlock::Stored(block) => block.memory_bytes(),
            CachedBlock::Decoded(all) => all.iter().map(|(_, record)| record.size() + RECORD_OVERHEAD_BYTES).sum(),
        };
        cache.lock().insert((self.meta().number, number), block, bytes + BLOCK_OVERHEAD_BYTES);
    }

    /// Like [`DataFile::read_from`], but through the cache, so that watchers which replay the same
    /// history decode it once.
    pub(crate) fn read_cached_from(&self, from: Revision) -> io::Result<Vec<(Version, Record)>> {
        let ordinal = self.index.find(from).unwrap_or_else(|next| next);
        let number = self.index.block_of(ordinal);
        let ordinals = self.index.ordinals(number);
        if let Some(CachedBlock::Decoded(records)) = self.cached(number) {
            return Ok(records[ordinal - ordinals.start..].to_vec());
        }
        let records = self.read_from(from)?;
        if records.len() == ordinals.len() {
            self.cache(number, CachedBlock::Decoded(records[..].into()));
        }
        Ok(records)
    }

    fn locate(&self, version: &Version) -> Location {
        let ordinal = self.index.find(version.revision()).expect("a flushed version is in its file");
        Location { block: self.index.block_of(ordinal), ordinal }
    }

    /// Returns the frame of the first `wanted` block. If `span` lacks it, reads it together with the
    /// following ones that are near.
    fn read_frame(&self, wanted: &[Location], span: &mut Span, blocking: Blocking) -> io::Result<Bytes> {
        let number = wanted[0].block;
        if !span.blocks.contains(&number) {
            let is_near = |pair: &&[Location]| {
                self.offset(pair[1].block) <= self.offset(pair[0].block + 1) + GAP_BYTES_MAX
                    && self.offset(pair[1].block + 1) - self.offset(number) <= SPAN_BYTES_MAX
            };
            let blocks = number..wanted[wanted.windows(2).take_while(is_near).count()].block + 1;
            let frames = self.read_frames(blocks.clone(), blocking)?;
            if blocks.len() == 1 {
                return Ok(frames);
            }
            *span = Span { blocks, frames };
        }
        let start_of = |number| (self.offset(number) - self.offset(span.blocks.start)) as usize;
        // A slice would keep the whole span in the cache.
        Ok(Bytes::copy_from_slice(&span.frames[start_of(number)..start_of(number + 1)]))
    }

    /// Returns the record of `version`, which is at the first of the ascending `wanted` locations. A
    /// block that has to be read goes into `cache`.
    fn read_first(
        &self,
        version: &Version,
        wanted: &[Location],
        span: &mut Span,
        blocking: Blocking,
        cache: &BlockCache,
    ) -> io::Result<Record> {
        let Location { block: number, ordinal } = wanted[0];
        let ordinals = self.index.ordinals(number);
        let block = match self.cached(number).or_else(|| cache.lock().get((self.meta().number, number))) {
            Some(block) => block,
            None => {
                let block = self.decode(number, &self.read_frame(wanted, span, blocking)?)?;
                let block = match ordinals.len() == 1 || self.frames.dir.fits_decoded() {
                    true => CachedBlock::Decoded(self.decode_records(number, &block, blocking)?.into()),
                    false => CachedBlock::Stored(RecordBlock::parse(&block).ok_or_else(|| self.corrupt_block(number))?),
                };
                self.cache_in(cache, number, block.clone());
                block
            }
        };
        let found = match block {
            CachedBlock::Decoded(records) => records.get(ordinal - ordinals.start).cloned(),
            CachedBlock::Stored(block) => match block.cell(ordinal - ordinals.start) {
                Some(cell) if cell.is_compressed => cell.decode(self.load_dictionary(blocking)?.as_deref()),
                cell => cell.and_then(|cell| cell.decode(None)),
            },
        };
        found.filter(|(found, _)| found == version).map(|(_, record)| record).ok_or_else(|| self.corrupt_block(number))
    }

    /// Returns the first `wanted` block without waiting for the disk, and evicts no other.
    fn try_scan_block(&self, wanted: &[Location], span: &mut Span) -> Option<CachedBlock> {
        let number = wanted[0].block;
        self.cached(number).or_else(|| {
            let frame = self.read_frame(wanted, span, Blocking::Forbidden).ok()?;
            let block = RecordBlock::parse(&self.decode(number, &frame).ok()?)?;
            let weight = block.memory_bytes() + BLOCK_OVERHEAD_BYTES;
            let mut cache = self.frames.dir.blocks.lock();
            if cache.weight() + weight <= cache.capacity() {
                cache.insert((self.meta().number, number), CachedBlock::Stored(block.clone()), weight);
            }
            Some(CachedBlock::Stored(block))
        })
    }

    fn read_one(&self, version: &Version, blocking: Blocking, cache: &BlockCache) -> io::Result<Record> {
        self.read_first(version, &[self.locate(version)], &mut Span::default(), blocking, cache)
    }

    fn read_or_ask_peers(&self, version: &Version, cache: &BlockCache) -> io::Result<Record> {
        self.retry(|| self.read_one(version, Blocking::Allowed, cache))
            .or_else(|error| self.read_version_from_peers(version, error))
    }
}

/// A file from which watchers read previous records. They all do so at about the same time and then
/// never again, so these blocks have a small cache of their own.
pub(crate) struct PreviousRecords(pub Arc<DataFile>);

impl RecordSource for PreviousRecords {
    fn try_read(&self, version: &Version) -> Option<Record> {
        self.0.read_one(version, Blocking::Forbidden, &self.0.frames.dir.previous_blocks).ok()
    }

    fn read(&self, version: &Version) -> io::Result<Record> {
        self.0.read_or_ask_peers(version, &self.0.frames.dir.previous_blocks)
    }
}

// An attempt that fails is followed by a blocking read, which reports any corruption.
impl RecordSource for DataFile {
    fn try_read(&self, version: &Version) -> Option<Record> {
        self.read_one(version, Blocking::Forbidden, &self.frames.dir.blocks).ok()
    }

    fn try_read_all(&self, versions: &[Version]) -> Vec<Option<Record>> {
        debug_assert!(versions.is_sorted_by_key(Version::revision), "the versions ascend");
        let wanted: Vec<_> = versions.iter().map(|version| self.locate(version)).collect();
        let mut span = Span::default();
        let cache = &self.frames.dir.blocks;
        let read =
            |(pos, version)| self.read_first(version, &wanted[pos..], &mut span, Blocking::Forbidden, cache).ok();
        versions.iter().enumerate().map(read).collect()
    }

    fn try_fill(&self, slots: &mut [RecordSlot<'_>]) {
        if self.frames.dir.fits_decoded() {
            return fill_from_records(self, slots);
        }
        let Ok(dictionary) = self.load_dictionary(Blocking::Forbidden) else { return };
        let wanted: Vec<_> = slots.iter().map(|slot| self.locate(&slot.version)).collect();
        let mut span = Span::default();
        let mut pos = 0;
        for in_block in wanted.chunk_by(|a, b| a.block == b.block) {
            if let Some(block) = self.try_scan_block(&wanted[pos..], &mut span) {
                let first = self.index.ordinals(in_block[0].block).start;
                for (slot, location) in slots[pos..].iter_mut().zip(in_block) {
                    let copied = block.copy_record(location.ordinal - first, dictionary.as_deref(), slot.bytes);
                    slot.is_filled = copied.is_some() && slot.version.describes(slot.bytes);
                }
            }
            pos += in_block.len();
        }
    }

    fn read(&self, version: &Version) -> io::Result<Record> {
        self.read_or_ask_peers(version, &self.frames.dir.blocks)
    }
}
