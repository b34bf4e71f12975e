//! Reads records through the block cache, for requests and watchers.
//!
//! The cache holds a block in one of two forms. As it is stored, it takes less memory, and a read
//! decodes only its own record. Decoded, it costs a read nothing. A block is decoded if all its
//! records are wanted, or if the whole store fits into the cache that way.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kelson_base::proto::{Record, RecordSource, Revision, Version};

use super::DataFile;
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
        let bytes = match &block {
            CachedBlock::Stored(block) => block.memory_bytes(),
            CachedBlock::Decoded(all) => all.iter().map(|(_, record)| record.size() + RECORD_OVERHEAD_BYTES).sum(),
        };
        self.frames.dir.blocks.lock().insert((self.meta().number, number), block, bytes + BLOCK_OVERHEAD_BYTES);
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

    /// Returns the record of `version`, which is at the first of the ascending `wanted` locations.
    fn read_first(
        &self,
        version: &Version,
        wanted: &[Location],
        span: &mut Span,
        blocking: Blocking,
    ) -> io::Result<Record> {
        let Location { block: number, ordinal } = wanted[0];
        let ordinals = self.index.ordinals(number);
        let block = match self.cached(number) {
            Some(block) => block,
            None => {
                let block = self.decode(number, &self.read_frame(wanted, span, blocking)?)?;
                let block = match ordinals.len() == 1 || self.frames.dir.fits_decoded() {
                    true => CachedBlock::Decoded(self.decode_records(number, &block, blocking)?.into()),
                    false => CachedBlock::Stored(RecordBlock::parse(&block).ok_or_else(|| self.corrupt_block(number))?),
                };
                self.cache(number, block.clone());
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

    fn read_one(&self, version: &Version, blocking: Blocking) -> io::Result<Record> {
        self.read_first(version, &[self.locate(version)], &mut Span::default(), blocking)
    }
}

// An attempt that fails is followed by a blocking read, which reports any corruption.
impl RecordSource for DataFile {
    fn try_read(&self, version: &Version) -> Option<Record> {
        self.read_one(version, Blocking::Forbidden).ok()
    }

    fn try_read_all(&self, versions: &[Version]) -> Vec<Option<Record>> {
        debug_assert!(versions.is_sorted_by_key(Version::revision), "the versions ascend");
        let wanted: Vec<_> = versions.iter().map(|version| self.locate(version)).collect();
        let mut span = Span::default();
        let read = |(pos, version)| self.read_first(version, &wanted[pos..], &mut span, Blocking::Forbidden).ok();
        versions.iter().enumerate().map(read).collect()
    }

    fn read(&self, version: &Version) -> io::Result<Record> {
        self.retry(|| self.read_one(version, Blocking::Allowed))
            .or_else(|error| self.read_version_from_peers(version, error))
    }
}
