//! WAL recovery: scans the segments, rebuilds the entry index and detects corruption. The scan is
//! read-only. [`repair`](super::repair) makes the changes once startup is known to proceed.
//!
//! # Torn tail or corruption
//!
//! A power failure can lose or garble unsynced writes in any order, but never synced ones. The scan
//! reads up to the first invalid record, at position X. Every record stores the position that was
//! durable when it was written. If a later record of the same epoch shows that data past X was
//! durable, acknowledged data is corrupt and opening fails, because a member that forgets entries
//! or votes breaks Raft's safety. Otherwise the data from X on is a torn tail and is discarded.
//!
//! # Missing data
//!
//! Entries and segments must be contiguous, and a purge must cover everything before the first
//! entry. A missing last segment is detected by the [watermark](super::watermark) and by the
//! segment index of its predecessor.
//!
//! # Large WALs
//!
//! In a large WAL, older segments that have a [segment index](super::segment_index) are not read.
//! If the indexes disagree with each other or with the scanned segments, all of them are ignored.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::index::EntryIndex;
use super::preallocate::SegmentInventory;
use super::segment::{self, FIRST_OFFSET, LOG, NEW, SEGMENT_INDEX, SPARE, Segment, open_header};
use super::segment_buf::SegmentBuf;
use super::segment_index::{IndexOp, SegmentIndex, SegmentIndexBuilder};
use super::watermark::Watermark;
use super::{Error, INDEX_MAX, LogEntry, WalOptions, io_error, read_error};
use crate::storage::encryption::{self, Cipher};
use crate::storage::fs::{Disk, File, PAGE_BYTES, parent_of};
use crate::storage::wal::format::{
    HeaderError, Kind, Position, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader,
    StreamState, TailPage,
};

/// The result of a scan.
pub(super) struct ScanResult {
    /// The segments by number, without gaps. The last one is the active segment.
    pub segments: BTreeMap<u32, Arc<Segment>>,
    pub index: EntryIndex,
    /// The scan verified all entries from this index on.
    pub(crate) verified_from: u64,
    /// Data that exists only in tail pages. Reads need it until the repair writes it to its final
    /// offset.
    pub(crate) patches: Vec<Patch>,
    pub plan: RepairPlan,
}

/// Everything that the repair has to do.
pub(super) struct RepairPlan {
    pub tail: ResumeState,
    pub contents: TailContents,
    pub trailing: TrailingSegments,
    /// Unfinished segments and unusable spares.
    pub leftovers: Vec<PathBuf>,
    /// Segments whose entries are purged or were never acknowledged.
    pub unusable: Vec<PathBuf>,
    /// Segments that have an index file but are not completed segments of the stream.
    pub(crate) stale_indexes: Vec<PathBuf>,
    /// Segment indexes to write, each with the end position of its segment.
    pub(crate) new_indexes: Vec<(SegmentIndexBuilder, Position)>,
}

/// A page that is incomplete or corrupt in the record area, reconstructed from a tail page.
pub(super) struct Patch {
    pub position: Position,
    pub page: Bytes,
}

impl Patch {
    /// Overlays the page on `bytes`, which were read at `start`, where the two overlap.
    pub(crate) fn apply(&self, start: Position, bytes: &mut [u8]) {
        let (from, to) = (
            self.position.0.max(start.0),
            (self.position.0 + self.page.len() as u64).min(start.0 + bytes.len() as u64),
        );
        if from < to {
            let within = |base: Position| (from - base.0) as usize..(to - base.0) as usize;
            bytes[within(start)].copy_from_slice(&self.page[within(self.position)]);
        }
    }
}

/// The state from which the writer resumes.
pub(super) struct ResumeState {
    /// The active segment.
    pub segment: Arc<Segment>,
    /// Each segment's number and start index. Older segments hold no live entry at or after that
    /// index.
    pub starts: VecDeque<(u32, u64)>,
    /// The state at the end of the stream.
    pub stream: StreamState,
    /// Position of the next record. Everything before it is durable after the repair.
    pub end: Position,
    /// The highest `durable` field of any record.
    pub(crate) recorded_durable: Position,
    /// End of the last record that may have been acknowledged. Commit hints and padding do not
    /// count.
    pub(crate) content_end: Position,
    /// The partial index of the active segment.
    pub(crate) index_builder: SegmentIndexBuilder,
    pub inventory: SegmentInventory,
}

/// Reads the WAL in `dir` without changing it; `None` if there is none yet.
pub(super) fn scan(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> Result<Option<ScanResult>, Error> {
    let cipher = options.cipher.as_ref();
    let files = list_files(disk, dir, options.segment_bytes(), cipher.map_or(0, Cipher::current_id))?;
    let watermark = match &options.watermark {
        Some(path) => Watermark::read(disk, path).map_err(io_error("read", path))?,
        None => None,
    };
    let Some(last) = files.numbers.last().copied() else {
        return if watermark.is_some() { Err(Error::Missing { dir: dir.to_owned() }) } else { Ok(None) };
    };
    // Deletions can reach the disk out of order, so purged segments may survive before a gap.
    // Ignore them. If their entries were not purged, `finish` reports them as missing.
    let mut first = last;
    while first > 0 && files.numbers.binary_search(&(first - 1)).is_ok() {
        first -= 1;
    }
    let mut segments = Vec::new();
    let mut unusable = Vec::new();
    for number in first..=last {
        match open_segment(disk, dir, number, cipher)? {
            OpenOutcome::Segment(segment) => segments.push(Arc::new(segment)),
            OpenOutcome::NoHeader(path) if number == last && number > first => unusable.push(path),
            OpenOutcome::NoHeader(path) => return Err(corrupt_at(&path, 0, HeaderError::Corrupt.to_string())),
        }
    }
    let headers = segments.iter().map(|segment| segment.header.epoch).chain(files.spare_epochs);
    let last_epoch = headers.max().unwrap_or(0);
    if last_epoch >= u64::MAX / 2 {
        return Err(corrupt_at(dir, 0, "a segment's epoch is out of range".to_owned()));
    }
    let inventory = SegmentInventory {
        dir: dir.to_owned(),
        segment_bytes: options.segment_bytes(),
        spares_max: options.spares_max,
        spares: files.spares,
        last_epoch,
        ready: None,
        cipher: options.cipher.clone(),
    };
    let (mut replay, used) = replay(disk, &segments, options)?;
    let newest = segments.last().expect("the first segment was read").clone();
    let trailing = segments.split_off(used);
    let (contents, has_records) = replay.check_tail(&segments, &trailing)?;
    check_successor(&newest, &files.indexed)?;
    watermark.map_or(Ok(()), |watermark| replay.check_watermark(&segments, watermark))?;
    let (new_indexes, mut patches) = (std::mem::take(&mut replay.new_indexes), std::mem::take(&mut replay.patches));
    let verified_from = replay.last_skipped;
    let (index, tail) = replay.finish(&segments, inventory)?;
    patches.extend(patches_of(&tail.segment, &contents.bytes, &contents.tail_pages));
    // The active segment will grow, so any index of it is stale.
    let full = first..tail.segment.number();
    let path_of = |number: &u32| segment::path(dir, *number, LOG);
    let stale_indexes = files.indexed.iter().filter(|number| !full.contains(number)).map(path_of).collect();
    unusable.extend(files.numbers.iter().filter(|number| **number < first).map(path_of));
    let trailing = trailing.into_iter().zip(has_records).collect();
    Ok(Some(ScanResult {
        segments: segments.into_iter().map(|segment| (segment.number(), segment)).collect(),
        verified_from: verified_from.map_or(0, |number| index.last_in_segment(number) + 1),
        index,
        patches,
        plan: RepairPlan { tail, contents, trailing, leftovers: files.leftovers, unusable, stale_indexes, new_indexes },
    }))
}

/// Checks that no segment is missing after the newest one. The writer creates a segment's index
/// only once the next segment is durable.
fn check_successor(newest: &Segment, indexed: &[u32]) -> Result<(), Error> {
    let Some(full) = indexed.iter().find(|number| **number >= newest.number()) else { return Ok(()) };
    let reason =
        format!("the file is missing or has no header, but {full:010}.{SEGMENT_INDEX} shows that it was in use");
    Err(corrupt_at(&successor(newest), 0, reason))
}

fn successor(segment: &Segment) -> PathBuf {
    segment::path(parent_of(&segment.path), segment.number().saturating_add(1), LOG)
}

fn patches_of<'a>(
    segment: &'a Segment,
    bytes: &'a [u8],
    tail_pages: &'a [TailPage],
) -> impl Iterator<Item = Patch> + 'a {
    tail_pages.iter().filter(|tail_page| tail_page.is_missing).map(|tail_page| Patch {
        position: Position::new(segment.number(), tail_page.offset as u32),
        page: Bytes::copy_from_slice(&bytes[tail_page.offset..bytes.len().min(tail_page.offset + PAGE_BYTES)]),
    })
}

/// Replays the record stream, using segment indexes if the WAL is large. Also returns the number of
/// segments that belong to the stream.
fn replay(disk: &dyn Disk, segments: &[Arc<Segment>], options: &WalOptions) -> Result<(Replay, usize), Error> {
    let bytes: u64 = segments.iter().map(|segment| segment.header.bytes).sum();
    let use_indexes = options.indexed_scan_min_bytes.is_some_and(|min_bytes| bytes >= min_bytes);
    if use_indexes {
        let mut replay = Replay::new(options.cache_bytes_max, use_indexes);
        match replay.run(segments, &|segment| SegmentIndex::read(disk, segment)) {
            Ok(used) if replay.last_skipped != Some(segments[used - 1].number()) => return Ok((replay, used)),
            Err(error) if replay.last_skipped.is_none() => return Err(error),
            Ok(_) | Err(_) => tracing::warn!("the segment indexes do not match the WAL; scanning all segments"),
        }
    }
    let mut replay = Replay::new(options.cache_bytes_max, use_indexes);
    let used = replay.run(segments, &|_| None)?;
    Ok((replay, used))
}

pub(super) fn corrupt_at(file: &Path, offset: u64, reason: String) -> Error {
    Error::Damaged { file: file.to_owned(), offset, reason }
}

#[derive(Default)]
struct WalFiles {
    /// Segment numbers in ascending order.
    numbers: Vec<u32>,
    /// Numbers of the segments that have an index file.
    indexed: Vec<u32>,
    spares: Vec<PathBuf>,
    spare_epochs: Vec<u64>,
    /// See [`RepairPlan::leftovers`].
    leftovers: Vec<PathBuf>,
}

/// Classifies the directory's files.
fn list_files(disk: &dyn Disk, dir: &Path, segment_bytes: u64, key: u64) -> Result<WalFiles, Error> {
    let mut files = WalFiles::default();
    for name in disk.read_dir(dir).map_err(io_error("list", dir))? {
        let path = dir.join(&name);
        match segment::parse_name(&name) {
            Some((number, LOG)) => files.numbers.push(number),
            Some((number, SEGMENT_INDEX)) => files.indexed.push(number),
            Some((_, NEW)) => files.leftovers.push(path),
            Some((_, SPARE)) => match spare_epoch(disk, &path, segment_bytes, key) {
                Ok(Some(epoch)) => {
                    files.spares.push(path);
                    files.spare_epochs.push(epoch);
                }
                // A spare holds no live data, so a read error does not matter.
                Ok(None) | Err(_) => files.leftovers.push(path),
            },
            _ => {}
        }
    }
    Ok(files)
}

/// Returns the epoch of a spare, or `None` if it cannot be recycled. That is the case if its size
/// differs, if it holds data under another key, or if its epoch is unknown, because a new header
/// could then revive its stale records.
fn spare_epoch(disk: &dyn Disk, path: &Path, segment_bytes: u64, key: u64) -> Result<Option<u64>, Error> {
    let (file, header) = open_header(disk, path)?;
    let len = file.len().map_err(io_error("read", path))?;
    Ok(header.ok().filter(|header| len == segment_bytes && header.key == key).map(|header| header.epoch))
}

enum OpenOutcome {
    Segment(Segment),
    /// The header is invalid, and no record in the file is known to have been acknowledged.
    NoHeader(PathBuf),
}

fn open_segment(disk: &dyn Disk, dir: &Path, number: u32, cipher: Option<&Cipher>) -> Result<OpenOutcome, Error> {
    let path = segment::path(dir, number, LOG);
    let (file, header) = open_header(disk, &path)?;
    let len = file.len().map_err(io_error("read", &path))?;
    let header = match header {
        Ok(header) => header,
        Err(HeaderError::Format(found)) => return Err(Error::Format { file: path, found }),
        Err(HeaderError::Corrupt) => {
            let bytes = read_sparse(&*file, len).map_err(read_error(&path, 0))?;
            if has_acknowledged_records(&bytes, number) || len < SEGMENT_HEADER_BYTES as u64 {
                return Err(corrupt_at(&path, 0, HeaderError::Corrupt.to_string()));
            }
            return Ok(OpenOutcome::NoHeader(path));
        }
    };
    if header.segment != number {
        return Err(corrupt_at(
            &path,
            0,
            format!("the header belongs to segment {}, which does not match the file name", header.segment),
        ));
    }
    // Tail pages are written with direct I/O, at offsets that follow from the size.
    let is_misaligned = header.has_tail_pages() && !header.bytes.is_multiple_of(PAGE_BYTES as u64);
    if header.bytes > u64::from(u32::MAX) || is_misaligned {
        return Err(corrupt_at(&path, 0, format!("the header has an invalid file size of {} bytes", header.bytes)));
    }
    if len < header.bytes {
        return Err(corrupt_at(&path, len, format!("the file is truncated; expected {} bytes", header.bytes)));
    }
    let key = cipher.and_then(|cipher| cipher.key(header.key));
    Ok(OpenOutcome::Segment(Segment { header, path, file, key }))
}

/// Reads a segment that may be mostly empty. Runs of zeroes are not copied, so their pages are
/// never allocated.
fn read_sparse(file: &dyn File, len: u64) -> io::Result<SegmentBuf> {
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
    let mut bytes = SegmentBuf::zeroed(len as usize)?;
    let mut chunk = ZEROES.to_vec();
    let mut end = 0;
    while end < bytes.len() {
        let chunk_len = chunk.len().min(bytes.len() - end);
        let read = file.read_at(end as u64, &mut chunk[..chunk_len])?;
        if chunk[..read] != ZEROES[..read] {
            bytes[end..end + read].copy_from_slice(&chunk[..read]);
        }
        end += read;
        if read < chunk_len {
            break;
        }
    }
    bytes.truncate(end);
    Ok(bytes)
}

/// Reads a full segment, reusing the buffer `bytes`.
fn read_full(file: &dyn File, len: u64, bytes: SegmentBuf) -> io::Result<SegmentBuf> {
    let mut bytes = bytes.reuse(len as usize)?;
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Returns true if the contents of segment `number` show, without its header, that it was synced.
pub(super) fn has_acknowledged_records(bytes: &[u8], number: u32) -> bool {
    // Stale records in a recycled file refer to lower segment numbers.
    probe_records(bytes, FIRST_OFFSET as usize, None).iter().any(|durable| *durable > Position::new(number, 0))
}

/// Probes every aligned offset from `from` on for a valid record, and returns the `durable` field
/// of each. An `epoch` of `None` accepts any epoch.
fn probe_records(bytes: &[u8], from: usize, epoch: Option<u64>) -> Vec<Position> {
    const ZEROES: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    let mut positions = Vec::new();
    let mut offset = from;
    while offset + RECORD_HEADER_BYTES <= bytes.len() {
        if offset.is_multiple_of(PAGE_BYTES) && bytes.get(offset..offset + PAGE_BYTES) == Some(&ZEROES) {
            offset += PAGE_BYTES;
            continue;
        }
        let epoch = epoch.unwrap_or_else(|| Record::epoch_of(&bytes[offset..]));
        if let Some((_, durable)) = Record::decode(&bytes[offset..], epoch) {
            positions.push(durable);
        }
        offset += RECORD_ALIGN;
    }
    positions
}

/// Returns true if the segment may have a start record, in the record area or in a tail page.
/// Avoids reading all of a segment that was only preallocated.
fn may_have_start_record(segment: &Segment) -> io::Result<bool> {
    let SegmentHeader { epoch, bytes, .. } = segment.header;
    let tail_pages = (segment.header.records_end()..bytes).step_by(PAGE_BYTES);
    for offset in std::iter::once(u64::from(FIRST_OFFSET)).chain(tail_pages) {
        let mut record = [0; RECORD_HEADER_BYTES];
        segment.file.read_at(offset, &mut record)?;
        if Record::epoch_of(&record) == epoch {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the position that follows a record of `record_bytes` bytes at `position`.
fn next_position(segment: &Segment, position: Position, record_bytes: usize) -> Position {
    let end = segment.header.next_offset(position.offset() as usize + record_bytes);
    Position::new(segment.number(), end as u32)
}

/// The segments after the active one, each with a flag that is true if it contains a record.
pub(super) type TrailingSegments = Vec<(Arc<Segment>, bool)>;

/// The scanned contents of the active segment.
pub(super) struct TailContents {
    /// The record area, with the tail pages applied.
    pub bytes: SegmentBuf,
    pub(crate) tail_pages: Vec<TailPage>,
    /// True if a torn write follows the last valid record and must be discarded.
    pub(crate) is_torn: bool,
}

/// The state accumulated while replaying the record stream.
struct Replay {
    index: EntryIndex,
    stream: StreamState,
    starts: VecDeque<(u32, u64)>,
    end: Position,
    recorded_durable: Position,
    content_end: Position,
    /// The record area of the last non-empty segment read. Kept with its tail pages for
    /// `check_tail`.
    bytes: SegmentBuf,
    tail_pages: Vec<TailPage>,
    cache_bytes_max: usize,
    /// True if so much data follows the current segment that none of its entries would stay cached.
    is_old: bool,
    /// The partial index of the current segment.
    index_builder: SegmentIndexBuilder,
    /// In a large WAL, new indexes for the completed segments that had to be scanned, with their
    /// end positions.
    new_indexes: Vec<(SegmentIndexBuilder, Position)>,
    /// Patches for the completed segments that were scanned.
    patches: Vec<Patch>,
    use_indexes: bool,
    /// The last segment that was loaded from its index.
    last_skipped: Option<u32>,
}

impl Replay {
    fn new(cache_bytes_max: usize, use_indexes: bool) -> Self {
        Self {
            index: EntryIndex::new(0, cache_bytes_max),
            stream: StreamState::default(),
            starts: VecDeque::new(),
            end: Position::default(),
            recorded_durable: Position::default(),
            content_end: Position::default(),
            bytes: SegmentBuf::default(),
            tail_pages: Vec::new(),
            cache_bytes_max,
            is_old: false,
            index_builder: SegmentIndexBuilder::default(),
            new_indexes: Vec::new(),
            patches: Vec::new(),
            use_indexes,
            last_skipped: None,
        }
    }

    /// Replays segments, or the indexes of old ones, to the end of the stream. Returns the number
    /// of segments consumed.
    fn run(
        &mut self,
        segments: &[Arc<Segment>],
        read_index: &dyn Fn(&Segment) -> Option<SegmentIndex>,
    ) -> Result<usize, Error> {
        let mut buffer = SegmentBuf::default();
        for (used, segment) in segments.iter().enumerate() {
            // The last two segments may be nearly empty.
            let full = segments[used + 1..].split_last_chunk::<2>().map(|(full, _)| full);
            let full_bytes = full.unwrap_or_default().iter().map(|segment| segment.header.bytes).sum::<u64>();
            self.is_old = full_bytes > self.cache_bytes_max as u64;
            let previous = used.checked_sub(1).map(|previous| &*segments[previous]);
            if self.is_old
                && let Some(segment_index) = read_index(segment)
            {
                self.load_segment_index(segment, previous, segment_index)?;
                continue;
            }
            if used > 0 && !may_have_start_record(segment).map_err(read_error(&segment.path, 0))? {
                return Ok(used);
            }
            let (file, len) = (&*segment.file, segment.header.bytes);
            let read = match full {
                Some(_) => read_full(file, len, std::mem::take(&mut buffer)),
                None => {
                    drop(std::mem::take(&mut buffer));
                    read_sparse(file, len)
                }
            };
            let mut bytes = read.map_err(read_error(&segment.path, 0))?;
            let tail_pages = segment.header.apply_tail_pages(&mut bytes);
            bytes.truncate(segment.header.records_end() as usize);
            let records = bytes.get(FIRST_OFFSET as usize..).unwrap_or_default();
            let first = Record::decode(records, segment.header.epoch);
            let start = first.and_then(|(record, durable)| Some((StreamState::decode(&record)?, record, durable)));
            match start {
                Some((start, record, durable)) => {
                    self.begin_segment(segment, previous, start, (record.bytes(), durable))?
                }
                None if used == 0 => {
                    let reason = "the start record is invalid, or the segment before this one is missing".to_owned();
                    return Err(corrupt_at(&segment.path, u64::from(FIRST_OFFSET), reason));
                }
                None => return Ok(used),
            }
            self.collect_patches(previous);
            self.replay_records(segment, &bytes)?;
            buffer = std::mem::replace(&mut self.bytes, bytes);
            self.tail_pages = tail_pages;
        }
        Ok(segments.len())
    }

    /// Collects the patches from the tail pages of the previous segment, which is complete.
    fn collect_patches(&mut self, previous: Option<&Segment>) {
        if let (Some(previous), tail_pages) = (previous, std::mem::take(&mut self.tail_pages)) {
            self.patches.extend(patches_of(previous, &self.bytes, &tail_pages));
        }
    }

    /// Loads a segment's entries from its index. The start record of the next segment supplies the
    /// rest of its state.
    fn load_segment_index(
        &mut self,
        segment: &Segment,
        previous: Option<&Segment>,
        segment_index: SegmentIndex,
    ) -> Result<(), Error> {
        let result = self.begin_segment(segment, previous, segment_index.start, (0, Position::default()));
        self.last_skipped = Some(segment.number());
        result?;
        self.collect_patches(previous);
        for op in segment_index.ops {
            match op {
                IndexOp::Entry { term, offset, payload_bytes } => {
                    let position = Position::new(segment.number(), offset);
                    let payload_bytes = segment.plaintext_bytes(payload_bytes as usize) as u32;
                    self.index.append_on_disk(self.index.next(), term, position, payload_bytes);
                }
                IndexOp::Truncate(index) => self.truncate_from(index),
                IndexOp::Purge(index) => self.index.purge_before(index + 1),
            }
        }
        self.end = segment_index.end;
        Ok(())
    }

    fn begin_segment(
        &mut self,
        segment: &Segment,
        previous: Option<&Segment>,
        start: StreamState,
        (start_bytes, durable): (usize, Position),
    ) -> Result<(), Error> {
        if let Some(previous) = previous {
            if start.previous_end != self.end {
                let reason =
                    format!("the next segment shows that this one had valid records up to {}", start.previous_end);
                return Err(corrupt_at(&previous.path, u64::from(self.end.offset()), reason));
            }
            if start.next_index != self.index.next() {
                let (next, start_index) = (self.index.next(), start.next_index);
                let reason =
                    format!("the segment starts at entry {start_index}, but the previous one ends before entry {next}");
                return Err(corrupt_at(&segment.path, u64::from(FIRST_OFFSET), reason));
            }
        } else {
            self.index = EntryIndex::new(start.next_index, self.cache_bytes_max);
        }
        let previous_index =
            std::mem::replace(&mut self.index_builder, SegmentIndexBuilder::new(&segment.header, &start));
        if self.use_indexes && previous.is_some_and(|previous| self.last_skipped != Some(previous.number())) {
            self.new_indexes.push((previous_index, self.end));
        }
        self.starts.push_back((segment.number(), start.next_index));
        let purged = start.purged.as_ref().map_or(0, |(index, _)| *index);
        let first = Position::new(segment.number(), FIRST_OFFSET);
        self.check_index(segment, first, start.next_index.max(purged))?;
        self.stream = start;
        self.track_durable(segment, first, durable)?;
        self.end = next_position(segment, first, start_bytes);
        self.content_end = self.end;
        Ok(())
    }

    /// Replays the records after the start record, up to the first invalid one.
    fn replay_records(&mut self, segment: &Segment, bytes: &[u8]) -> Result<(), Error> {
        while let Some((record, durable)) = Record::decode(&bytes[self.end.offset() as usize..], segment.header.epoch) {
            self.track_durable(segment, self.end, durable)?;
            self.check_index(segment, self.end, record.index.max(record.term))?;
            self.apply_record(segment, &record)?;
            self.index_builder.add(&record, self.end);
            self.end = next_position(segment, self.end, record.bytes());
            if !matches!(record.kind, Kind::Durable | Kind::Committed) {
                self.content_end = self.end;
            }
        }
        Ok(())
    }

    /// Validates and tracks the `durable` field of the record at `position`. It cannot exceed the
    /// record's own position.
    fn track_durable(&mut self, segment: &Segment, position: Position, durable: Position) -> Result<(), Error> {
        if durable > position {
            let reason = format!("the record's durable position {durable} is after the record itself");
            return Err(corrupt_at(&segment.path, u64::from(position.offset()), reason));
        }
        self.recorded_durable = self.recorded_durable.max(durable);
        Ok(())
    }

    fn check_index(&self, segment: &Segment, position: Position, index: u64) -> Result<(), Error> {
        if index <= INDEX_MAX {
            return Ok(());
        }
        let reason = format!("the record's index or term {index} is out of range");
        Err(corrupt_at(&segment.path, u64::from(position.offset()), reason))
    }

    fn apply_record(&mut self, segment: &Segment, record: &Record<'_>) -> Result<(), Error> {
        let payload = || Bytes::copy_from_slice(record.payload);
        match record.kind {
            Kind::Start => {
                let reason = "unexpected start record in the middle of the segment".to_owned();
                return Err(corrupt_at(&segment.path, u64::from(self.end.offset()), reason));
            }
            Kind::TailPage => {
                let reason = "unexpected tail page in the record area".to_owned();
                return Err(corrupt_at(&segment.path, u64::from(self.end.offset()), reason));
            }
            Kind::Entry if record.index != self.index.next() => {
                let reason = format!("found entry {}, expected entry {}", record.index, self.index.next());
                return Err(corrupt_at(&segment.path, u64::from(self.end.offset()), reason));
            }
            // A data key is deleted once its entries are purged, but their files may remain.
            // `finish` checks that no live entry needs a missing key.
            Kind::Entry if self.is_old || segment.is_key_missing() => {
                let payload_bytes = segment.plaintext_bytes(record.payload.len()) as u32;
                self.index.append_on_disk(record.index, record.term, self.end, payload_bytes);
            }
            Kind::Entry => {
                let decrypted = segment.decrypt(record);
                let decrypted =
                    decrypted.map_err(|reason| corrupt_at(&segment.path, u64::from(self.end.offset()), reason))?;
                let payload = decrypted.map_or_else(payload, Bytes::from);
                let entry = LogEntry { index: record.index, term: record.term, kind: record.tag, payload };
                self.index.append_at(entry, self.end);
            }
            Kind::Vote => self.stream.vote = Some(payload()),
            Kind::Committed => self.stream.committed = Some(payload()),
            Kind::Truncate => self.truncate_from(record.index),
            Kind::Purge => {
                self.stream.purged = Some((record.index, payload()));
                self.index.purge_before(record.index + 1);
            }
            Kind::Durable => {}
        }
        Ok(())
    }

    fn truncate_from(&mut self, from: u64) {
        self.index.truncate_from(from);
        self.starts.iter_mut().for_each(|(_, start)| *start = (*start).min(from));
    }

    /// Checks that everything after the last valid record is safe to discard. `trailing` holds the
    /// segments after the active one; the returned flags tell which of them contain a record.
    fn check_tail(
        &mut self,
        segments: &[Arc<Segment>],
        trailing: &[Arc<Segment>],
    ) -> Result<(TailContents, Vec<bool>), Error> {
        let tail = segments.last().expect("the first segment was read");
        let bytes = std::mem::take(&mut self.bytes);
        let from = self.end.offset() as usize;
        let epoch = tail.header.epoch;
        let mut is_torn = bytes.len() - from >= RECORD_HEADER_BYTES && Record::epoch_of(&bytes[from..]) == epoch;
        for durable in probe_records(&bytes, from, Some(epoch)) {
            self.check_unacknowledged(&tail.path, from, durable)?;
            is_torn = true;
        }
        let tail_pages = std::mem::take(&mut self.tail_pages);
        for tail_page in &tail_pages {
            self.check_unacknowledged(&tail.path, from, tail_page.durable)?;
            self.recorded_durable = self.recorded_durable.max(tail_page.durable);
            is_torn |= tail_page.end > from;
        }
        let mut has_records = Vec::with_capacity(trailing.len());
        for segment in trailing {
            let bytes = read_sparse(&*segment.file, segment.header.bytes).map_err(read_error(&segment.path, 0))?;
            let durable_positions = probe_records(&bytes, FIRST_OFFSET as usize, Some(segment.header.epoch));
            has_records.push(!durable_positions.is_empty());
            for durable in durable_positions {
                // If data past the next segment's start record was durable, that start record is
                // the corrupt one.
                if durable > Position::new(trailing[0].number(), FIRST_OFFSET) {
                    self.check_unacknowledged(&trailing[0].path, FIRST_OFFSET as usize, durable)?;
                }
                self.check_unacknowledged(&tail.path, from, durable)?;
            }
        }
        Ok((TailContents { bytes, tail_pages, is_torn }, has_records))
    }

    fn check_unacknowledged(&self, path: &Path, offset: usize, durable: Position) -> Result<(), Error> {
        if durable <= self.end {
            return Ok(());
        }
        let reason = format!("invalid record, although a later record shows that the WAL was synced up to {durable}");
        Err(corrupt_at(path, offset as u64, reason))
    }

    /// Checks that this is the WAL which the watermark describes, and that it reaches that far.
    fn check_watermark(&self, segments: &[Arc<Segment>], watermark: Watermark) -> Result<(), Error> {
        let Watermark { end, epoch, next_index } = watermark;
        let named = segments.iter().find(|segment| segment.number() == end.segment());
        if let Some(other) = named.filter(|segment| segment.header.epoch != epoch) {
            let reason = "it is not the file that this member wrote: the WAL is from another member or another time";
            return Err(corrupt_at(&other.path, 0, reason.to_owned()));
        }
        if end <= self.end {
            return Ok(());
        }
        let tail = segments.last().expect("the first segment was read");
        let (last, acknowledged) = (self.index.next().saturating_sub(1), next_index.saturating_sub(1));
        let evidence = format!(
            "the WAL ends at {} with entry {last}, but this member had synced it up to {end} with entry {acknowledged}",
            self.end
        );
        Err(match named {
            Some(_) => {
                let reason = format!("the file is corrupt or an older copy: {evidence}");
                corrupt_at(&tail.path, u64::from(self.end.offset()), reason)
            }
            None => corrupt_at(&successor(tail), 0, format!("the file is missing or an older copy: {evidence}")),
        })
    }

    fn finish(
        mut self,
        segments: &[Arc<Segment>],
        inventory: SegmentInventory,
    ) -> Result<(EntryIndex, ResumeState), Error> {
        let needed_from = self.stream.purged.as_ref().map_or(0, |(index, _)| index + 1);
        if self.index.first() > needed_from {
            let oldest = &segments[0];
            let missing = oldest.path.with_file_name(format!("{:010}.{LOG}", oldest.number().saturating_sub(1)));
            let reason = format!("the file is missing; it held the entries up to {}", self.index.first() - 1);
            return Err(corrupt_at(&missing, 0, reason));
        }
        self.index.purge_before(needed_from);
        let is_needed = |segment: &Segment| self.index.first_segment().is_some_and(|first| first <= segment.number());
        if let Some(undecryptable) = segments.iter().find(|segment| segment.is_key_missing() && is_needed(segment)) {
            let reason = encryption::Error::Unknown(undecryptable.header.key).to_string();
            return Err(corrupt_at(&undecryptable.path, u64::from(FIRST_OFFSET), reason));
        }
        self.stream.next_index = self.index.next();
        let tail = ResumeState {
            segment: segments.last().expect("the first segment was read").clone(),
            starts: self.starts,
            stream: self.stream,
            end: self.end,
            recorded_durable: self.recorded_durable,
            content_end: self.content_end,
            index_builder: self.index_builder,
            inventory,
        };
        Ok((self.index, tail))
    }
}
