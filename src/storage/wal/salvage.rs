//! Best-effort reading of a corrupt WAL, for `kelson recover` on a member that has no peers to
//! resync from.
//!
//! Salvage is read-only and gives no guarantee of completeness. To append to a WAL, open it
//! normally.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::segment::{self, FIRST_OFFSET, LOG, Segment};
use super::watermark::Watermark;
use super::{Error, LogEntry, io_error};
use crate::storage::encryption::Cipher;
use crate::storage::fs::{Disk, OpenMode, PAGE_BYTES, is_transient};
use crate::storage::wal::format::{
    Kind, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, StreamState,
};

/// The entries and the corruption found in a WAL.
#[derive(Default)]
pub struct SalvageResult {
    /// The intact entries by index. There may be gaps.
    pub entries: BTreeMap<u64, LogEntry>,
    /// Indexes of the entries that are present but cannot be decrypted.
    pub undecryptable: BTreeSet<u64>,
    /// Index of the last entry with a valid checksum, even if it precedes the requested range.
    pub last_index: Option<u64>,
    /// Descriptions of the unreadable regions within the WAL.
    pub corruption: Vec<String>,
    /// The first segment that starts before the end of the earlier ones, although no record
    /// truncates them. Such segments are almost certainly from different WALs.
    pub overlapping_segment: Option<PathBuf>,
    /// The index that the next entry has, according to the records read so far.
    next_index: u64,
}

/// Reads all intact entries from index `from` on. Blocks.
///
/// # Errors
/// Fails if the directory cannot be listed or a segment cannot be opened.
pub fn salvage(disk: &dyn Disk, dir: &Path, from: u64, cipher: Option<&Cipher>) -> Result<SalvageResult, Error> {
    let mut result = SalvageResult::default();
    let mut numbers: Vec<u32> =
        disk.read_dir(dir).map_err(io_error("list", dir))?.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    for number in numbers {
        let path = segment::path(dir, number, LOG);
        let file = disk.open(&path, OpenMode::Read).map_err(io_error("open", &path))?;
        let mut bytes = vec![0; file.len().map_err(io_error("read", &path))? as usize];
        for (offset, page) in (0_u64..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
            // Treat an unreadable page as corrupt and continue with the next one.
            if let Err(error) = file.read_at(offset, page) {
                page.fill(0);
                result.corruption.push(format!("{}: byte {offset}: {error}", path.display()));
            }
        }
        match SegmentHeader::decode(&bytes[..bytes.len().min(SEGMENT_HEADER_BYTES)]) {
            Ok(header) => {
                let key = cipher.and_then(|cipher| cipher.key(header.key));
                result.read_segment(&Segment { header, path, file, key }, bytes, from);
            }
            Err(error) => result.corruption.push(format!("{}: {error}", path.display())),
        }
    }
    Ok(result)
}

/// Returns the last index that the WAL held durably, according to its watermark file.
///
/// # Errors
/// Fails on a transient I/O error.
pub fn last_synced(disk: &dyn Disk, watermark: &Path) -> Result<Option<u64>, Error> {
    let watermark = Watermark::read(disk, watermark).map_err(io_error("read", watermark))?;
    Ok(watermark.and_then(|watermark| watermark.next_index.checked_sub(1)))
}

/// Returns the segment in `dir` that the watermark file shows to be from another WAL. A missing or
/// unreadable segment proves nothing.
///
/// # Errors
/// Fails on a transient I/O error.
pub fn find_foreign_segment(disk: &dyn Disk, dir: &Path, watermark: &Path) -> Result<Option<PathBuf>, Error> {
    let Some(watermark) = Watermark::read(disk, watermark).map_err(io_error("read", watermark))? else {
        return Ok(None);
    };
    let path = segment::path(dir, watermark.end.segment(), LOG);
    let mut page = [0; SEGMENT_HEADER_BYTES];
    match disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(0, &mut page)) {
        Ok(_) => Ok(SegmentHeader::decode(&page).is_ok_and(|header| header.epoch != watermark.epoch).then_some(path)),
        Err(error) if is_transient(&error) => Err(io_error("read", &path)(error)),
        Err(_) => Ok(None),
    }
}

fn segment_number(name: &str) -> Option<u32> {
    segment::parse_name(name).filter(|(_, extension)| *extension == LOG).map(|(number, _)| number)
}

impl SalvageResult {
    fn read_segment(&mut self, segment: &Segment, mut bytes: Vec<u8>, from: u64) {
        let Segment { header, path, .. } = segment;
        // The newest records exist only in the tail pages.
        header.apply_tail_pages(&mut bytes);
        bytes.truncate(header.records_end() as usize);
        let mut offset = FIRST_OFFSET as usize;
        let mut corrupt_from = None;
        while offset + RECORD_HEADER_BYTES <= bytes.len() {
            let Some((record, _)) = Record::decode(&bytes[offset..], header.epoch) else {
                corrupt_from.get_or_insert(offset);
                offset += RECORD_ALIGN;
                continue;
            };
            if let Some(begin) = corrupt_from.take() {
                self.corruption.push(format!("{}: bytes {begin} to {}", path.display(), offset - 1));
            }
            if let Err(reason) = self.apply_record(segment, &record, from) {
                // A missing key gives the same error for every entry, so report it once.
                let reason = format!("{}: {reason}", path.display());
                if self.corruption.last() != Some(&reason) {
                    self.corruption.push(reason);
                }
            }
            offset = header.next_offset(offset + record.bytes());
        }
    }

    fn apply_record(&mut self, segment: &Segment, record: &Record<'_>, from: u64) -> Result<(), String> {
        match record.kind {
            Kind::Entry => {
                // A different term at the same index implies a truncation whose record was lost.
                if self.entries.get(&record.index).is_some_and(|existing| existing.term != record.term) {
                    self.truncate(record.index);
                }
                self.last_index = Some(record.index);
                self.next_index = record.index.saturating_add(1);
                if record.index >= from {
                    let decrypted = segment.decrypt(record).inspect_err(|_| {
                        self.undecryptable.insert(record.index);
                    })?;
                    let payload = decrypted.map_or_else(|| Bytes::copy_from_slice(record.payload), Bytes::from);
                    let entry = LogEntry { index: record.index, term: record.term, kind: record.tag, payload };
                    self.entries.insert(record.index, entry);
                }
            }
            Kind::Truncate => self.truncate(record.index),
            // The start index reveals truncations that were recorded in a missing segment.
            Kind::Start => {
                if let Some(start) = StreamState::decode(record) {
                    if start.next_index < self.next_index {
                        self.overlapping_segment.get_or_insert_with(|| segment.path.clone());
                    }
                    self.truncate(start.next_index);
                }
            }
            Kind::Vote | Kind::Committed | Kind::Purge | Kind::Durable | Kind::TailPage => {}
        }
        Ok(())
    }

    fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.undecryptable.split_off(&from);
        self.next_index = self.next_index.min(from);
    }
}
