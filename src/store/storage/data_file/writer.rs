//! Writes records to new data files. A finished file is synced, but its directory is not. Every
//! method that returns an [`io::Result`] blocks, and fails on an I/O error.
//!
//! A dictionary is trained on all records of its file, and precedes them. The writer therefore holds
//! back one file's records. It streams those that no dictionary would help.

use std::io;
use std::sync::Arc;

use kelson_base::proto::{Record, Revision, Version};
use kelson_base::tunable::Tunable;

use super::block_index::BlockIndex;
use super::compression::{LEVEL, RECORD_BYTES_MIN, RecordCompressor};
use super::file_builder::FileBuilder;
use super::format::BLOCK_BYTES;
use super::record_block::{BlockBuilder, Cell};
use super::{DataFile, DataFiles, invalid, training};

/// The writer starts to stream after 1/N of a file without a candidate for a dictionary.
const STREAMING_DIVISOR: Tunable<usize> = Tunable::small_in_simulation(16, 2);
/// The memory of a pending record beyond its bytes.
const PENDING_OVERHEAD_BYTES: usize = 64;
/// The approximate size of a cell beyond its record.
const CELL_OVERHEAD_BYTES: usize = 4;
/// An upper bound on the bytes that a file adds to a record, besides a second copy of the key.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// Estimates the space that `record` takes in a file of `dir`, after a record with `previous_key`.
pub(crate) fn estimate_stored_bytes(dir: &DataFiles, record: &Record, previous_key: &[u8]) -> u64 {
    let shared = previous_key.iter().zip(record.key()).take_while(|(a, b)| a == b).count();
    let is_compressed = dir.compresses() && record.size() >= RECORD_BYTES_MIN.get();
    let compressed = is_compressed.then(|| zstd::bulk::compress(record.as_bytes(), LEVEL).ok()).flatten();
    (compressed.map_or(record.size(), |bytes| bytes.len()) + record.key().len() - shared + RECORD_OVERHEAD_BYTES) as u64
}

/// Returns an upper bound on the space for the tombstones of `keys` keys with `key_bytes` in total.
pub(crate) fn tombstone_bytes_max(keys: u64, key_bytes: u64) -> u64 {
    2 * key_bytes + keys * RECORD_OVERHEAD_BYTES as u64
}

/// Writes records, in revision order, to as many files as they need.
pub struct Writer {
    dir: Arc<DataFiles>,
    keeps_compression: bool,
    bytes_max: u64,
    last: Revision,
    /// Invariant: it is empty while a file is open.
    pending: Pending,
    open: Option<OpenFile>,
    finished: Vec<Arc<DataFile>>,
    finished_bytes: u64,
}

/// The records that wait for their dictionary.
#[derive(Default)]
struct Pending {
    records: Vec<(Version, Record)>,
    /// Those for which [`training::is_candidate`] holds.
    candidates: Vec<Record>,
    bytes: usize,
}

struct OpenFile {
    file: FileBuilder,
    compressor: Option<RecordCompressor>,
    block: BlockBuilder,
    /// The size that `block` would have without compression.
    block_bytes: usize,
}

impl Writer {
    /// Creates a writer. It creates no file until it has records.
    pub fn new(dir: &Arc<DataFiles>) -> Self {
        Self {
            dir: dir.clone(),
            keeps_compression: false,
            bytes_max: u64::MAX,
            last: Revision { main: 0, sub: i64::MAX },
            pending: Pending::default(),
            open: None,
            finished: Vec::new(),
            finished_bytes: 0,
        }
    }

    /// Makes the writer fail with [`io::ErrorKind::StorageFull`] once its files exceed `bytes_max`.
    #[must_use]
    pub(crate) fn limited_to(self, bytes_max: u64) -> Self {
        Self { bytes_max, ..self }
    }

    /// Makes the writer compress even if its directory does not, for records that were compressed.
    #[must_use]
    pub(crate) fn keeping_compression(self) -> Self {
        Self { keeps_compression: true, ..self }
    }

    fn compresses(&self) -> bool {
        self.keeps_compression || self.dir.compresses()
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
        self.last = revision;
        // etcd stores a tombstone without its revision.
        let record = if is_tombstone { Record::tombstone(record.key(), revision.main) } else { record.clone() };
        let version = Version::of(revision, is_tombstone, &record);
        let is_candidate = training::is_candidate(&record) && self.compresses();
        // The slack lets a flush of the target size fit in one file.
        let file_bytes_max = self.dir.file_bytes() + self.dir.file_bytes() / 4;
        let ends_file = match &self.open {
            Some(open) => is_candidate || open.file.bytes() >= file_bytes_max as u64 || !open.file.can_hold(revision),
            None => self.pending.bytes >= file_bytes_max || !self.pending.can_hold(revision),
        };
        if ends_file {
            self.finish_file()?;
        }
        if self.open.is_some() {
            return self.write(&version, &record);
        }
        self.pending.bytes += record.size() + PENDING_OVERHEAD_BYTES;
        self.pending.candidates.extend(is_candidate.then(|| record.clone()));
        self.pending.records.push((version, record));
        if self.pending.candidates.is_empty() && self.pending.bytes >= self.dir.file_bytes() / STREAMING_DIVISOR.get() {
            self.write_pending()?;
        }
        Ok(())
    }

    /// Starts a file with the pending records, if there are any.
    fn write_pending(&mut self) -> io::Result<()> {
        let Pending { records, candidates, .. } = std::mem::take(&mut self.pending);
        let Some((first, _)) = records.first() else { return Ok(()) };
        assert!(self.open.is_none(), "no record is pending while a file is open");
        let compresses = self.compresses();
        let dictionary = if compresses { training::train(&candidates, self.dir.file_bytes())? } else { Vec::new() };
        self.open = Some(OpenFile {
            file: FileBuilder::create(&self.dir, first, &dictionary)?,
            compressor: compresses.then(|| RecordCompressor::new(&dictionary)).transpose()?,
            block: BlockBuilder::default(),
            block_bytes: 0,
        });
        records.iter().try_for_each(|(version, record)| self.write(version, record))
    }

    fn write(&mut self, version: &Version, record: &Record) -> io::Result<()> {
        self.open.as_mut().expect("the caller has opened a file").push(version, record)?;
        self.check_limit()
    }

    fn finish_file(&mut self) -> io::Result<()> {
        self.write_pending()?;
        let Some(mut open) = self.open.take() else { return Ok(()) };
        open.finish_block()?;
        let file = open.file.finish()?;
        self.finished_bytes += file.bytes();
        self.finished.push(file);
        self.check_limit()
    }

    fn check_limit(&self) -> io::Result<()> {
        if self.finished_bytes + self.open.as_ref().map_or(0, |open| open.file.bytes()) > self.bytes_max {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is too full to compress a data file again",
            ));
        }
        Ok(())
    }

    /// Returns the files, in revision order.
    pub fn finish(mut self) -> io::Result<Vec<Arc<DataFile>>> {
        self.finish_file()?;
        Ok(self.finished)
    }
}

impl Pending {
    fn can_hold(&self, revision: Revision) -> bool {
        self.records.first().is_none_or(|(first, _)| BlockIndex::new(first.main).pack(revision).is_some())
    }
}

impl OpenFile {
    fn push(&mut self, version: &Version, record: &Record) -> io::Result<()> {
        // A large record gets its own block, so that reading its neighbours does not read it too.
        if record.size() >= BLOCK_BYTES.get() {
            self.finish_block()?;
        }
        self.file.push_entry(record.key(), version);
        let compressed = self.compressor.as_mut().map_or(Ok(None), |compressor| compressor.compress(record))?;
        self.file.is_compressed |= compressed.is_some();
        self.block.push(&Cell {
            revision: version.revision(),
            is_tombstone: version.is_tombstone,
            is_compressed: compressed.is_some(),
            content: compressed.unwrap_or(record.as_bytes()),
        });
        self.block_bytes += record.size() + CELL_OVERHEAD_BYTES;
        if self.block_bytes >= BLOCK_BYTES.get() { self.finish_block() } else { Ok(()) }
    }

    fn finish_block(&mut self) -> io::Result<()> {
        self.block_bytes = 0;
        if self.block.is_empty() { Ok(()) } else { self.file.push_records(&self.block.take()) }
    }
}
