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
    Kind, Position, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, StreamState,
};

/// The entries and the corruption found in a WAL.
#[derive(Default)]
pub struct SalvageResult {
    /// The intact entries by index. There may be gaps.
    pub entries: BTreeMap<u64, LogEntry>,
    /// Indexes of the entries that are present but cannot be decrypted.
    pub undecryptable: BTreeSet<u64>,
    /// Index of the last entry with a valid checksum, even if it precedes the requested range.
    /// `None` if a lost truncation has removed that entry.
    pub last_index: Option<u64>,
    /// Descriptions of the unreadable regions within the WAL.
    pub corruption: Vec<String>,
    /// The truncations that are evident, although their records are missing.
    pub(super) lost_truncations: Vec<LostTruncation>,
    /// The index that the next entry has, according to the records read so far.
    next_index: u64,
    /// The last commit hint so far.
    committed: Option<Bytes>,
    /// The position after the last record so far.
    end: Position,
}

/// A place where the WAL continues before the end of its entries, without a truncation record.
#[derive(Debug)]
pub(super) struct LostTruncation {
    /// The file that shows the overlap.
    file: PathBuf,
    /// The index at which the WAL continues. The truncation was at this index or an earlier one.
    next_index: u64,
    /// The last commit hint before the overlap.
    committed: Option<Bytes>,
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
    /// Notes a truncation that only the watermark file shows. Returns the last index that the WAL
    /// held durably, according to that file.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn apply_watermark(&mut self, disk: &dyn Disk, path: &Path) -> Result<Option<u64>, Error> {
        let Some(watermark) = Watermark::read(disk, path).map_err(io_error("read", path))? else {
            return Ok(None);
        };
        if watermark.end > self.end {
            self.continue_at(watermark.next_index, path);
        }
        Ok(watermark.next_index.checked_sub(1))
    }

    /// Removes the entries that a lost truncation may have replaced, which are all that were not
    /// known to be committed. `commit_index` decodes a commit hint.
    ///
    /// # Errors
    /// Returns the file that overlaps committed entries. No truncation removes those, so the files
    /// are from different WALs.
    pub fn remove_doubtful_entries(&mut self, commit_index: impl Fn(&[u8]) -> Option<u64>) -> Result<(), PathBuf> {
        for LostTruncation { file, next_index, committed } in self.lost_truncations.drain(..) {
            let first = committed.and_then(|hint| commit_index(&hint)).map_or(0, |index| index.saturating_add(1));
            if next_index < first {
                return Err(file);
            }
            self.entries.retain(|index, _| !(first..next_index).contains(index));
        }
        Ok(())
    }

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
            self.end = Position::new(header.segment, offset as u32);
        }
    }

    fn apply_record(&mut self, segment: &Segment, record: &Record<'_>, from: u64) -> Result<(), String> {
        match record.kind {
            Kind::Entry => {
                self.continue_at(record.index, &segment.path);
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
                    self.continue_at(start.next_index, &segment.path);
                    self.committed = start.committed;
                }
            }
            Kind::Committed => self.committed = Some(Bytes::copy_from_slice(record.payload)),
            Kind::Vote | Kind::Purge | Kind::Durable | Kind::TailPage => {}
        }
        Ok(())
    }

    /// Notes that `file` gives the next entry the index `next_index`.
    fn continue_at(&mut self, next_index: u64, file: &Path) {
        if next_index < self.next_index {
            let committed = self.committed.clone();
            self.lost_truncations.push(LostTruncation { file: file.to_owned(), next_index, committed });
            self.last_index = None;
            self.truncate(next_index);
        }
    }

    fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.undecryptable.split_off(&from);
        self.next_index = self.next_index.min(from);
    }
}
