//! Best-effort reading of a corrupt WAL, for `kelson recover` on a member that has no peers to
//! resync from.
//!
//! Salvage is read-only and gives no guarantee of completeness. To append to a WAL, open it
//! normally.
//!
//! A gap in the records may hide a truncation. The intact entries before it would then be a deposed
//! leader's, which never committed. Such an entry is in doubt unless one of these clears it:
//!
//! - A commit hint before the gap covers it. A later hint may be about its replacement.
//! - The first entry after the gap has the term of the last entry before it. Both are then from the
//!   log of one leader, which never replaces its own entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::recover::has_acknowledged_records;
use super::segment::{self, FIRST_OFFSET, LOG, SEGMENT_INDEX, Segment};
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
    /// True if the WAL's own files show that records may be missing after the last one.
    pub has_unreadable_tail: bool,
    /// The gaps that may hide a truncation.
    pub(super) gaps: Vec<Gap>,
    /// True if no entry has followed the last of `gaps` yet.
    is_gap_open: bool,
    /// The index that the next entry has, according to the records read so far.
    next_index: u64,
    /// The term of the last entry so far.
    term: u64,
    /// The last commit hint so far.
    committed: Option<Bytes>,
    /// The position after the last record so far.
    end: Position,
    /// The position up to which there may have been records, judging by the files so far.
    used_end: Position,
    /// The position of the last truncation so far.
    last_truncation: Option<Position>,
}

/// A place where records are missing between two entries, or after the last one.
#[derive(Debug)]
pub(super) struct Gap {
    /// The last commit hint before the gap.
    committed: Option<Bytes>,
    /// The entries below this index precede the gap, and have not been truncated since.
    next_index: u64,
    /// Set if the WAL continues before the end of its entries, which proves a truncation. Holds the
    /// file that shows this, and the index at which it continues.
    pub(super) overlap: Option<(PathBuf, u64)>,
}

/// Reads all intact entries from index `from` on. Blocks.
///
/// # Errors
/// Fails if the directory cannot be listed or a segment cannot be opened.
pub fn salvage(disk: &dyn Disk, dir: &Path, from: u64, cipher: Option<&Cipher>) -> Result<SalvageResult, Error> {
    let mut result = SalvageResult::default();
    let mut numbers = BTreeSet::new();
    // A segment's index is written only once the header of the next segment is durable.
    let mut missing_successors = BTreeSet::new();
    for name in disk.read_dir(dir).map_err(io_error("list", dir))? {
        match segment::parse_name(&name) {
            Some((number, LOG)) => numbers.insert(number),
            Some((number, SEGMENT_INDEX)) => {
                result.note_use(Position::new(number, FIRST_OFFSET));
                missing_successors.insert(number.saturating_add(1))
            }
            _ => continue,
        };
    }
    // The segments before the newest one are consecutive, except for leftovers of a purge.
    let successors = numbers.iter().rev().skip(1).map(|number| number + 1);
    missing_successors.extend(successors.filter(|number| !numbers.contains(number)));
    for number in numbers {
        let path = segment::path(dir, number, LOG);
        let file = disk.open(&path, OpenMode::Read).map_err(io_error("open", &path))?;
        let mut bytes = vec![0; file.len().map_err(io_error("read", &path))? as usize];
        for (offset, page) in (0_u64..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
            // Treat an unreadable page as corrupt and continue with the next one.
            if let Err(error) = file.read_at(offset, page) {
                page.fill(0);
                result.corruption.push(format!("{}: byte {offset}: {error}", path.display()));
                result.note_use(Position::new(number, (offset + page.len() as u64) as u32));
            }
        }
        match SegmentHeader::decode(&bytes[..bytes.len().min(SEGMENT_HEADER_BYTES)]) {
            Ok(header) => {
                missing_successors.remove(&number);
                if (bytes.len() as u64) < header.bytes {
                    result.note_use(Position::new(number, u32::MAX));
                }
                let key = cipher.and_then(|cipher| cipher.key(header.key));
                result.read_segment(&Segment { header, path, file, key }, bytes, from);
            }
            Err(error) => {
                result.corruption.push(format!("{}: {error}", path.display()));
                if has_acknowledged_records(&bytes, number) || bytes.len() < SEGMENT_HEADER_BYTES {
                    result.note_use(Position::new(number, FIRST_OFFSET));
                }
            }
        }
    }
    if let Some(&number) = missing_successors.last() {
        result.note_use(Position::new(number, FIRST_OFFSET));
    }
    // After a power failure, the watermark may be too old to show this loss.
    if result.used_end > result.end {
        result.open_gap();
        result.has_unreadable_tail = true;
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

impl SalvageResult {
    /// Notes a lost tail, which only the watermark file shows. Returns the last index that the WAL
    /// held durably, according to that file.
    ///
    /// # Errors
    /// Fails on a transient I/O error.
    pub fn apply_watermark(&mut self, disk: &dyn Disk, path: &Path) -> Result<Option<u64>, Error> {
        let Some(watermark) = Watermark::read(disk, path).map_err(io_error("read", path))? else {
            return Ok(None);
        };
        if watermark.end > self.end {
            self.open_gap();
            self.continue_at(watermark.next_index, path);
        } else if self.last_truncation >= Some(watermark.end) {
            // The watermark is stale, and may count truncated entries.
            return Ok(watermark.next_index.min(self.next_index).checked_sub(1));
        }
        Ok(watermark.next_index.checked_sub(1))
    }

    /// Removes the entries in doubt where a truncation is proven. Returns the indexes of the other
    /// entries in doubt, which the caller may have reason to trust. `commit_index` decodes a commit
    /// hint.
    ///
    /// # Errors
    /// Returns the file that overlaps committed entries. No truncation removes those, so the files
    /// are from different WALs.
    pub fn resolve_gaps(&mut self, commit_index: impl Fn(&[u8]) -> Option<u64>) -> Result<Vec<Range<u64>>, PathBuf> {
        let mut doubtful = Vec::new();
        for Gap { committed, next_index, overlap } in self.gaps.drain(..) {
            let first = committed.and_then(|hint| commit_index(&hint)).map_or(0, |index| index.saturating_add(1));
            match overlap {
                Some((file, index)) if index < first => return Err(file),
                Some(_) => self.entries.retain(|index, _| !(first..next_index).contains(index)),
                // Entry 0 is the initial membership, which no leader replaces.
                None => doubtful.push(first.max(1)..next_index),
            }
        }
        Ok(doubtful)
    }

    fn read_segment(&mut self, segment: &Segment, mut bytes: Vec<u8>, from: u64) {
        let Segment { header, path, .. } = segment;
        // The newest records exist only in the tail pages.
        for tail_page in header.apply_tail_pages(&mut bytes) {
            self.note_use(tail_page.durable);
        }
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
            // A start record has its predecessor's position in its payload.
            if record.kind != Kind::Start && self.end != Position::new(header.segment, offset as u32) {
                self.open_gap();
            }
            if let Err(reason) = self.apply_record(segment, &record, from) {
                // A missing key gives the same error for every entry, so report it once.
                let reason = format!("{}: {reason}", path.display());
                if self.corruption.last() != Some(&reason) {
                    self.corruption.push(reason);
                }
            }
            if record.kind == Kind::Truncate {
                self.last_truncation = Some(Position::new(header.segment, offset as u32));
            }
            offset = header.next_offset(offset + record.bytes());
            self.end = Position::new(header.segment, offset as u32);
        }
    }

    fn apply_record(&mut self, segment: &Segment, record: &Record<'_>, from: u64) -> Result<(), String> {
        match record.kind {
            Kind::Entry => {
                self.continue_at(record.index, &segment.path);
                if std::mem::take(&mut self.is_gap_open) && record.term == self.term {
                    self.gaps.pop_if(|gap| gap.overlap.is_none());
                }
                self.term = record.term;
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
            Kind::Start => {
                if let Some(start) = StreamState::decode(record) {
                    if start.previous_end != self.end {
                        self.open_gap();
                    }
                    self.continue_at(start.next_index, &segment.path);
                    self.committed = start.committed;
                }
            }
            // A snapshot from the leader replaces a shorter log without a truncation.
            Kind::Purge if record.index >= self.next_index => self.open_gap(),
            Kind::Committed => self.committed = Some(Bytes::copy_from_slice(record.payload)),
            Kind::Vote | Kind::Purge | Kind::Durable | Kind::TailPage => {}
        }
        Ok(())
    }

    fn note_use(&mut self, end: Position) {
        self.used_end = self.used_end.max(end);
    }

    /// Notes that records are missing here. Gaps without an entry between them count as one.
    fn open_gap(&mut self) {
        if !self.is_gap_open && self.next_index > 0 {
            self.is_gap_open = true;
            self.gaps.push(Gap { committed: self.committed.clone(), next_index: self.next_index, overlap: None });
        }
    }

    /// Notes that `file` gives the next entry the index `next_index`.
    fn continue_at(&mut self, next_index: u64, file: &Path) {
        if next_index < self.next_index {
            self.open_gap();
            if let Some(gap) = self.gaps.last_mut() {
                gap.overlap = Some((file.to_owned(), next_index));
            }
            self.last_index = None;
            self.truncate(next_index);
        }
    }

    fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.undecryptable.split_off(&from);
        self.next_index = self.next_index.min(from);
        for gap in &mut self.gaps {
            gap.next_index = gap.next_index.min(from);
        }
    }
}
