//! Opens what a process that ended at any point has left, or says why it must not be used.
//!
//! A power cut loses writes that were not fsynced, in any order, and leaves garbage of pages; it never loses acknowledged
//! ones. So the stream is read up to its first bad record, at X. If a later record of the same epoch states that it was
//! written when positions beyond X were durable, then acknowledged bytes are damaged, and opening is refused: a
//! member that forgot what it promised breaks the cluster. Else the rest was never acknowledged and is cut.
//!
//! Nothing that may have been acknowledged is written over here either, for the power may go again: a segment whose end has
//! to be mended is written anew, to a file that then takes the name of the old one.
//!
//! Entries must follow each other without gaps, segments too, and what is missing at the start must be purged.
//!
//! Of a long log the older segments are not read where they have an [outline](super::outline). If outlines do not fit each other and the
//! segments that are read, none is believed.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::image::Image;
use super::index::Index;
use super::outline::{self, Draft, Outline, Step};
use super::prepare::Stock;
use super::segment::{self, FIRST_OFFSET, LOG, Maker, NEW, OUTLINE, SPARE, Segment, open_header};
use super::{Error, INDEX_MAX, LogEntry, LogOptions, at, unread};
use crate::cipher::{self, Cipher};
use crate::mutants::{Mutant, planted};
use crate::storage::fs::{Disk, File, PAGE_BYTES, PageBuffer};
use crate::storage::record::{
    HeaderError, Kind, Position, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, STUBS, SegmentHeader,
    StreamState, Stub,
};

/// A log ready to go on.
pub(super) struct Found {
    /// By number, without gaps; the last one is written next.
    pub segments: BTreeMap<u32, Arc<Segment>>,
    pub index: Index,
    /// All entries from this one on were read.
    pub unread_end: u64,
    pub tail: Tail,
}

/// Where and how the writer goes on.
pub(super) struct Tail {
    /// The segment written next.
    pub segment: Arc<Segment>,
    /// Of each segment, an index from which on no entry stands in an older one.
    pub starts: VecDeque<(u32, u64)>,
    /// As of the end of the stream.
    pub stream: StreamState,
    /// Where the next record goes; everything before is durable.
    pub end: Position,
    /// The highest `durable` that a record states.
    pub stated: Position,
    /// End of the last record that was promised to anybody.
    pub content_end: Position,
    /// Of the segment written next, so far.
    pub outline: Draft,
    pub stock: Stock,
}

/// Reads the log in `dir`; `None` if there is none yet.
pub(super) fn recover(disk: &dyn Disk, dir: &Path, options: &LogOptions) -> Result<Option<Found>, Error> {
    let cipher = options.cipher.as_ref();
    let files = list(disk, dir, options.segment_bytes(), cipher.map_or(0, Cipher::current_id))?;
    let Some(last) = files.numbers.last().copied() else { return Ok(None) };
    // Removing purged files need not reach the disk in order, so older ones may stand before a gap. What they held
    // is purged, or the entries missing behind the gap are noticed.
    let mut first = last;
    while first > 0 && files.numbers.binary_search(&(first - 1)).is_ok() {
        first -= 1;
    }
    let mut segments = Vec::new();
    let mut unusable = Vec::new();
    for number in first..=last {
        match open_segment(disk, dir, number, cipher)? {
            Opened::Segment(segment) => segments.push(Arc::new(segment)),
            Opened::NoHeader(path) if number == last && number > first => unusable.push(path),
            Opened::NoHeader(path) => return Err(damaged(&path, 0, HeaderError::Damaged.to_string())),
        }
    }
    let headers = segments.iter().map(|segment| segment.header.epoch).chain(files.spare_epochs);
    let last_epoch = headers.max().unwrap_or(0);
    if last_epoch >= u64::MAX / 2 {
        return Err(damaged(dir, 0, "a segment has the last epoch there is".to_owned()));
    }
    let stock = Stock {
        dir: dir.to_owned(),
        segment_bytes: options.segment_bytes(),
        spares_max: options.spares_max,
        spares: files.spares,
        last_epoch,
        ready: None,
        cipher: options.cipher.clone(),
    };
    let (mut replay, used) = replay(disk, &segments, options)?;
    let rest = segments.split_off(used);
    let (ends, are_used) = replay.check_tail(&segments, &rest)?;
    let drafts = std::mem::take(&mut replay.drafts);
    let mut found = replay.into_found(segments, stock)?;
    // The tail goes on, so that what may have been said of its end is not so any more.
    let full = first..found.tail.segment.number();
    for number in files.outlines.into_iter().filter(|number| !full.contains(number)) {
        let path = segment::path(dir, number, LOG);
        outline::remove(disk, &path).map_err(at("remove the outline of", &path))?;
    }
    let mut rest: Rest = rest.into_iter().zip(are_used).collect();
    settle_tail(disk, &mut found, ends, &mut rest)?;
    let older = files.numbers.iter().filter(|number| **number < first);
    unusable.extend(older.map(|number| segment::path(dir, *number, LOG)));
    settle_rest(disk, &mut found.tail, rest, unusable)?;
    for (draft, end) in drafts {
        draft.leave(disk, &found.segments[&end.segment()], end);
    }
    Ok(Some(found))
}

/// Goes through the stream, by outlines if it is long; also gives how many of the segments belong to it.
fn replay(disk: &dyn Disk, segments: &[Arc<Segment>], options: &LogOptions) -> Result<(Replay, usize), Error> {
    let bytes: u64 = segments.iter().map(|segment| segment.header.bytes).sum();
    let is_long = options.long_bytes.is_some_and(|long_bytes| bytes >= long_bytes);
    if is_long {
        let mut replay = Replay::new(options.tail_bytes_max, is_long);
        match replay.run(segments, &|segment| Outline::read(disk, segment)) {
            Ok(used) if replay.last_unread != Some(segments[used - 1].number()) => return Ok((replay, used)),
            Err(error) if replay.last_unread.is_none() => return Err(error),
            Ok(_) | Err(_) => tracing::warn!("the log is not as its outlines say, and is read whole"),
        }
    }
    let mut replay = Replay::new(options.tail_bytes_max, is_long);
    let used = replay.run(segments, &|_| None)?;
    Ok((replay, used))
}

pub(super) fn damaged(file: &Path, offset: u64, reason: String) -> Error {
    Error::Damaged { file: file.to_owned(), offset, reason }
}

#[derive(Default)]
struct Files {
    /// Of segments, ascending.
    numbers: Vec<u32>,
    /// The numbers that have an outline.
    outlines: Vec<u32>,
    spares: Vec<PathBuf>,
    spare_epochs: Vec<u64>,
}

/// Sorts the directory's files, and removes what was never finished.
fn list(disk: &dyn Disk, dir: &Path, segment_bytes: u64, key: u64) -> Result<Files, Error> {
    let mut files = Files::default();
    for name in disk.read_dir(dir).map_err(at("list", dir))? {
        let path = dir.join(&name);
        match segment::parse_name(&name) {
            Some((number, LOG)) => files.numbers.push(number),
            Some((number, OUTLINE)) => files.outlines.push(number),
            Some((_, NEW)) => disk.remove(&path).map_err(at("remove", &path))?,
            Some((_, SPARE)) => match spare_epoch(disk, &path, segment_bytes, key) {
                Ok(Some(epoch)) => {
                    files.spares.push(path);
                    files.spare_epochs.push(epoch);
                }
                // Nothing in it is needed, be it readable or not.
                Ok(None) | Err(_) => disk.remove(&path).map_err(at("remove", &path))?,
            },
            _ => {}
        }
    }
    Ok(files)
}

/// A spare's epoch; `None` if it cannot be used: of another size, or of unknown epoch, so that its records could come
/// back to life under a new header; or with another key, for what is in it is to go.
fn spare_epoch(disk: &dyn Disk, path: &Path, segment_bytes: u64, key: u64) -> Result<Option<u64>, Error> {
    let (file, header) = open_header(disk, path)?;
    let len = file.len().map_err(at("read", path))?;
    Ok(header.ok().filter(|header| len == segment_bytes && header.key == key).map(|header| header.epoch))
}

enum Opened {
    Segment(Segment),
    /// The header is bad, and no record behind it is known to have been acknowledged.
    NoHeader(PathBuf),
}

fn open_segment(disk: &dyn Disk, dir: &Path, number: u32, cipher: Option<&Cipher>) -> Result<Opened, Error> {
    let path = segment::path(dir, number, LOG);
    let (file, header) = open_header(disk, &path)?;
    let len = file.len().map_err(at("read", &path))?;
    let header = match header {
        Ok(header) => header,
        Err(HeaderError::Format(found)) => return Err(Error::Format { file: path, found }),
        Err(HeaderError::Damaged) => {
            let bytes = read_whole(&*file, len).map_err(unread(&path, 0))?;
            // Records of the file's earlier uses state smaller segment numbers.
            let strays = stray_records(&bytes, FIRST_OFFSET as usize, None);
            let promised = strays.iter().any(|durable| *durable > Position::new(number, 0));
            if promised || len < SEGMENT_HEADER_BYTES as u64 {
                return Err(damaged(&path, 0, HeaderError::Damaged.to_string()));
            }
            return Ok(Opened::NoHeader(path));
        }
    };
    if header.segment != number {
        return Err(damaged(&path, 0, format!("it is segment {}, under another's name", header.segment)));
    }
    if header.bytes > u64::from(u32::MAX) {
        return Err(damaged(&path, 0, format!("it says that it was made with {} bytes", header.bytes)));
    }
    if len < header.bytes {
        return Err(damaged(&path, len, format!("the file ends there, but was made with {} bytes", header.bytes)));
    }
    let key = cipher.and_then(|cipher| cipher.key(header.key));
    Ok(Opened::Segment(Segment { header, path, file, key }))
}

/// Pages of zeroes, of which a new segment consists, take no memory: nobody writes to them here.
fn read_whole(file: &dyn File, len: u64) -> io::Result<Image> {
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
    let mut bytes = Image::zeroed(len as usize)?;
    let mut piece = ZEROES.to_vec();
    let mut end = 0;
    while end < bytes.len() {
        let wanted = piece.len().min(bytes.len() - end);
        let read = file.read_at(end as u64, &mut piece[..wanted])?;
        if piece[..read] != ZEROES[..read] {
            bytes[end..end + read].copy_from_slice(&piece[..read]);
        }
        end += read;
        if read < wanted {
            break;
        }
    }
    bytes.truncate(end);
    Ok(bytes)
}

/// The same of a segment that is full, into memory that was used before.
fn read_full(file: &dyn File, len: u64, bytes: Image) -> io::Result<Image> {
    let mut bytes = bytes.used(len as usize)?;
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Finds records by trying, not by following the stream: what each valid one at or behind `from` states as durable,
/// wherever it begins; of one epoch or of any.
fn stray_records(bytes: &[u8], from: usize, epoch: Option<u64>) -> Vec<Position> {
    const ZEROES: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    let mut found = Vec::new();
    let mut offset = from;
    while offset + RECORD_HEADER_BYTES <= bytes.len() {
        if offset.is_multiple_of(PAGE_BYTES) && bytes.get(offset..offset + PAGE_BYTES) == Some(&ZEROES) {
            offset += PAGE_BYTES;
            continue;
        }
        let epoch = epoch.unwrap_or_else(|| Record::epoch_of(&bytes[offset..]));
        if let Some((_, durable)) = Record::decode(&bytes[offset..], epoch) {
            found.push(durable);
        }
        offset += RECORD_ALIGN;
    }
    found
}

/// Whether a segment may have a first record, at its place or in a stub: what is only prepared need not be read whole to see that.
fn may_begin(segment: &Segment) -> io::Result<bool> {
    let SegmentHeader { epoch, bytes, .. } = segment.header;
    let stubs = (segment.header.records_end()..bytes).step_by(PAGE_BYTES);
    for offset in std::iter::once(u64::from(FIRST_OFFSET)).chain(stubs) {
        let mut record = [0; RECORD_HEADER_BYTES];
        segment.file.read_at(offset, &mut record)?;
        if Record::epoch_of(&record) == epoch {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The place behind a record of so many bytes.
fn behind(segment: &Segment, position: Position, record_bytes: usize) -> Position {
    let end = segment.header.next_offset(position.offset() as usize + record_bytes);
    Position::new(segment.number(), end as u32)
}

/// Writes the pages that only stubs held to their place. In the tail, where `content_end` is given, one that can be read there is
/// written too, if its stub has all that matters of it: an earlier start may have put it there, and ended because it could not
/// be synced.
fn write_missing(segment: &Segment, bytes: &[u8], stubs: &[Stub], content_end: Option<Position>) -> io::Result<()> {
    let has_all = |stub: &Stub| content_end.is_some_and(|end| end <= Position::new(segment.number(), stub.end as u32));
    for stub in stubs.iter().filter(|stub| stub.is_missing || has_all(stub)) {
        segment.file.write_at(stub.offset as u64, &bytes[stub.offset..stub.offset + PAGE_BYTES])?;
        segment.file.sync_data()?;
    }
    Ok(())
}

/// The segments behind the tail, and whether each has a record.
type Rest = Vec<(Arc<Segment>, bool)>;

/// How the tail segment ends.
struct Ending {
    /// The bytes of its records, with what the stubs held in its place.
    bytes: Image,
    stubs: Vec<Stub>,
    /// Behind the last good record stands something that is to be cut.
    is_torn: bool,
}

/// Reads the stream in order and keeps what it says.
struct Replay {
    index: Index,
    stream: StreamState,
    starts: VecDeque<(u32, u64)>,
    end: Position,
    stated: Position,
    content_end: Position,
    /// Of the segment read last that has records, the bytes of these and the stubs, for the tail to be checked.
    bytes: Image,
    stubs: Vec<Stub>,
    tail_bytes_max: usize,
    /// Whether so much follows that nothing of the segment at hand will stay in memory.
    is_old: bool,
    /// Of the segment at hand.
    outline: Draft,
    /// Of a long log, those of the full segments that had to be read, and where these end.
    drafts: Vec<(Draft, Position)>,
    is_long: bool,
    /// The last segment that was taken from its outline.
    last_unread: Option<u32>,
}

impl Replay {
    fn new(tail_bytes_max: usize, is_long: bool) -> Self {
        Self {
            index: Index::new(0, tail_bytes_max),
            stream: StreamState::default(),
            starts: VecDeque::new(),
            end: Position::default(),
            stated: Position::default(),
            content_end: Position::default(),
            bytes: Image::default(),
            stubs: Vec::new(),
            tail_bytes_max,
            is_old: false,
            outline: Draft::default(),
            drafts: Vec::new(),
            is_long,
            last_unread: None,
        }
    }

    /// Reads segments, or the outlines of old ones, up to the one in which the stream ends; returns how many those are.
    fn run(
        &mut self,
        segments: &[Arc<Segment>],
        outline_of: &dyn Fn(&Segment) -> Option<Outline>,
    ) -> Result<usize, Error> {
        let mut buffer = Image::default();
        for (used, segment) in segments.iter().enumerate() {
            // The last two may be nearly empty.
            let full = segments[used + 1..].split_last_chunk::<2>().map(|(full, _)| full);
            let full_bytes = full.unwrap_or_default().iter().map(|segment| segment.header.bytes).sum::<u64>();
            self.is_old = full_bytes > self.tail_bytes_max as u64;
            let previous = used.checked_sub(1).map(|previous| &*segments[previous]);
            if self.is_old
                && let Some(outline) = outline_of(segment)
            {
                self.pass_over(segment, previous, outline)?;
                continue;
            }
            if used > 0 && !may_begin(segment).map_err(unread(&segment.path, 0))? {
                return Ok(used);
            }
            let (file, len) = (&*segment.file, segment.header.bytes);
            let read = match full {
                Some(_) => read_full(file, len, std::mem::take(&mut buffer)),
                None => read_whole(file, len),
            };
            let mut bytes = read.map_err(unread(&segment.path, 0))?;
            let stubs = segment.header.place_stubs(&mut bytes);
            bytes.truncate(segment.header.records_end() as usize);
            let records = bytes.get(FIRST_OFFSET as usize..).unwrap_or_default();
            let first = Record::decode(records, segment.header.epoch);
            let start = first.and_then(|(record, durable)| Some((StreamState::decode(&record)?, record, durable)));
            match start {
                Some((start, record, durable)) => self.begin(segment, previous, start, (record.bytes(), durable))?,
                None if used == 0 => {
                    let reason = "the first record is bad, and no older segment is there".to_owned();
                    return Err(damaged(&segment.path, u64::from(FIRST_OFFSET), reason));
                }
                None => return Ok(used),
            }
            self.mend(previous)?;
            self.records(segment, &bytes)?;
            buffer = std::mem::replace(&mut self.bytes, bytes);
            self.stubs = stubs;
        }
        Ok(segments.len())
    }

    /// Writes to the segment that was read last, which is full, what its stubs make good of damage since then.
    fn mend(&mut self, previous: Option<&Segment>) -> Result<(), Error> {
        let (Some(previous), stubs) = (previous, std::mem::take(&mut self.stubs)) else { return Ok(()) };
        write_missing(previous, &self.bytes, &stubs, None).map_err(at("write", &previous.path))
    }

    /// Takes a segment's entries from its outline; all else that it says, the next one begins with.
    fn pass_over(&mut self, segment: &Segment, previous: Option<&Segment>, outline: Outline) -> Result<(), Error> {
        let begun = self.begin(segment, previous, outline.start, (0, Position::default()));
        self.last_unread = Some(segment.number());
        begun?;
        self.mend(previous)?;
        for step in outline.steps {
            match step {
                Step::Entry { term, offset, payload_bytes } => {
                    let position = Position::new(segment.number(), offset);
                    let payload_bytes = segment.plain_bytes(payload_bytes as usize) as u32;
                    self.index.append_on_disk(self.index.next(), term, position, payload_bytes);
                }
                Step::Truncate(index) => self.truncate_from(index),
                Step::Purge(index) => self.index.purge_before(index + 1),
            }
        }
        self.end = outline.end;
        Ok(())
    }

    fn begin(
        &mut self,
        segment: &Segment,
        previous: Option<&Segment>,
        start: StreamState,
        (start_bytes, durable): (usize, Position),
    ) -> Result<(), Error> {
        if let Some(previous) = previous {
            if start.previous_end != self.end {
                let reason =
                    format!("the next segment says that this one has valid records up to {}", start.previous_end);
                return Err(damaged(&previous.path, u64::from(self.end.offset()), reason));
            }
            if start.next_index != self.index.next() {
                let (next, stated) = (self.index.next(), start.next_index);
                let reason = format!("it goes on at entry {stated}, but the segment before ends before {next}");
                return Err(damaged(&segment.path, u64::from(FIRST_OFFSET), reason));
            }
        } else {
            self.index = Index::new(start.next_index, self.tail_bytes_max);
        }
        let before = std::mem::replace(&mut self.outline, Draft::new(&segment.header, &start));
        if self.is_long && previous.is_some_and(|previous| self.last_unread != Some(previous.number())) {
            self.drafts.push((before, self.end));
        }
        self.starts.push_back((segment.number(), start.next_index));
        let purged = start.purged.as_ref().map_or(0, |(index, _)| *index);
        let first = Position::new(segment.number(), FIRST_OFFSET);
        self.check_index(segment, first, start.next_index.max(purged))?;
        self.stream = start;
        self.check_stated(segment, first, durable)?;
        self.end = behind(segment, first, start_bytes);
        self.content_end = self.end;
        Ok(())
    }

    /// Reads the records behind a segment's first, to the first bad one.
    fn records(&mut self, segment: &Segment, bytes: &[u8]) -> Result<(), Error> {
        while let Some((record, durable)) = Record::decode(&bytes[self.end.offset() as usize..], segment.header.epoch) {
            self.check_stated(segment, self.end, durable)?;
            self.check_index(segment, self.end, record.index.max(record.term))?;
            self.record(segment, &record)?;
            self.outline.note(&record, self.end);
            self.end = behind(segment, self.end, record.bytes());
            if !matches!(record.kind, Kind::Durable | Kind::Committed) {
                self.content_end = self.end;
            }
        }
        Ok(())
    }

    /// Notes what the record at `position` states as durable, which was written before it.
    fn check_stated(&mut self, segment: &Segment, position: Position, durable: Position) -> Result<(), Error> {
        if durable > position {
            let reason = format!("the record there says that {durable} was reached before it");
            return Err(damaged(&segment.path, u64::from(position.offset()), reason));
        }
        self.stated = self.stated.max(durable);
        Ok(())
    }

    fn check_index(&self, segment: &Segment, position: Position, index: u64) -> Result<(), Error> {
        if index <= INDEX_MAX {
            return Ok(());
        }
        let reason = format!("the record there speaks of entry {index}");
        Err(damaged(&segment.path, u64::from(position.offset()), reason))
    }

    fn record(&mut self, segment: &Segment, record: &Record<'_>) -> Result<(), Error> {
        let payload = || Bytes::copy_from_slice(record.payload);
        match record.kind {
            Kind::Start => {
                let reason = "a segment begins again in its middle".to_owned();
                return Err(damaged(&segment.path, u64::from(self.end.offset()), reason));
            }
            Kind::Stub => {
                let reason = "the beginning of a page stands among the records".to_owned();
                return Err(damaged(&segment.path, u64::from(self.end.offset()), reason));
            }
            Kind::Entry if record.index != self.index.next() => {
                let reason = format!("entry {} stands where {} must", record.index, self.index.next());
                return Err(damaged(&segment.path, u64::from(self.end.offset()), reason));
            }
            // A key is forgotten when what it has encrypted is purged, though the files may be there still: `into_found` looks.
            Kind::Entry if self.is_old || segment.is_sealed() => {
                let payload_bytes = segment.plain_bytes(record.payload.len()) as u32;
                self.index.append_on_disk(record.index, record.term, self.end, payload_bytes);
            }
            Kind::Entry => {
                let decrypted = segment.decrypt(record);
                let decrypted =
                    decrypted.map_err(|reason| damaged(&segment.path, u64::from(self.end.offset()), reason))?;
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

    /// Decides whether what stands behind the end may be cut. `rest` are the segments behind the tail; also gives whether each has a
    /// record.
    fn check_tail(&mut self, segments: &[Arc<Segment>], rest: &[Arc<Segment>]) -> Result<(Ending, Vec<bool>), Error> {
        let tail = segments.last().expect("the first segment was read");
        let bytes = std::mem::take(&mut self.bytes);
        let from = self.end.offset() as usize;
        let epoch = tail.header.epoch;
        let mut is_torn = bytes.len() - from >= RECORD_HEADER_BYTES && Record::epoch_of(&bytes[from..]) == epoch;
        for durable in stray_records(&bytes, from, Some(epoch)) {
            self.check_promise(&tail.path, from, durable)?;
            is_torn = true;
        }
        let stubs = std::mem::take(&mut self.stubs);
        for stub in &stubs {
            self.check_promise(&tail.path, from, stub.durable)?;
            self.stated = self.stated.max(stub.durable);
            is_torn |= stub.end > from;
        }
        let mut are_used = Vec::with_capacity(rest.len());
        for segment in rest {
            let bytes = read_whole(&*segment.file, segment.header.bytes).map_err(unread(&segment.path, 0))?;
            let strays = stray_records(&bytes, FIRST_OFFSET as usize, Some(segment.header.epoch));
            are_used.push(!strays.is_empty());
            for durable in strays {
                // Past the next segment's start, it is that start which is bad.
                if durable > Position::new(rest[0].number(), FIRST_OFFSET) {
                    self.check_promise(&rest[0].path, FIRST_OFFSET as usize, durable)?;
                }
                self.check_promise(&tail.path, from, durable)?;
            }
        }
        Ok((Ending { bytes, stubs, is_torn }, are_used))
    }

    fn check_promise(&self, path: &Path, offset: usize, durable: Position) -> Result<(), Error> {
        if durable <= self.end {
            return Ok(());
        }
        let reason =
            format!("no valid record stands there, but a later one says that {durable} was reached and synced");
        Err(damaged(path, offset as u64, reason))
    }

    fn into_found(mut self, segments: Vec<Arc<Segment>>, stock: Stock) -> Result<Found, Error> {
        let needed_from = self.stream.purged.as_ref().map_or(0, |(index, _)| index + 1);
        if self.index.first() > needed_from {
            let oldest = &segments[0];
            let missing = oldest.path.with_file_name(format!("{:010}.{LOG}", oldest.number().saturating_sub(1)));
            let reason = format!("the file is missing, with entries {} to {}", needed_from, self.index.first() - 1);
            return Err(damaged(&missing, 0, reason));
        }
        self.index.purge_before(needed_from);
        let is_needed = |segment: &Segment| self.index.first_segment().is_some_and(|first| first <= segment.number());
        if let Some(sealed) = segments.iter().find(|segment| segment.is_sealed() && is_needed(segment)) {
            let reason = cipher::Error::Unknown(sealed.header.key).to_string();
            return Err(damaged(&sealed.path, u64::from(FIRST_OFFSET), reason));
        }
        self.stream.next_index = self.index.next();
        let tail = Tail {
            segment: segments.last().expect("the first segment was read").clone(),
            starts: self.starts,
            stream: self.stream,
            end: self.end,
            stated: self.stated,
            content_end: self.content_end,
            outline: self.outline,
            stock,
        };
        let unread_end = self.last_unread.map_or(0, |number| self.index.last_in(number) + 1);
        let segments = segments.into_iter().map(|segment| (segment.number(), segment)).collect();
        Ok(Found { segments, index: self.index, unread_end, tail })
    }
}

/// Makes the tail durable at its place, so that the log goes on behind it with a new page.
///
/// What no record states as durable is written again, and not only synced: if the last process ended because an fsync
/// failed, its pages are readable but count as clean, and a sync alone would promise what the disk does not have.
fn settle_tail(disk: &dyn Disk, found: &mut Found, ending: Ending, rest: &mut Rest) -> Result<(), Error> {
    let Ending { mut bytes, mut stubs, is_torn } = ending;
    let Found { segments, tail, .. } = found;
    let segment = tail.segment.clone();
    let end = tail.end.offset() as usize;
    if is_torn {
        if planted(Mutant::TornTailFatal) {
            return Err(damaged(&segment.path, end as u64, "no valid record stands there".to_owned()));
        }
        tracing::warn!(file = %segment.path.display(), offset = end, "torn tail of the log cut");
    }
    bytes.truncate(end);
    if segment.header.has_stubs() && !end.is_multiple_of(PAGE_BYTES) {
        let rest = vec![0; PAGE_BYTES - end % PAGE_BYTES - RECORD_HEADER_BYTES];
        let mut filling = Vec::new();
        Record::plain(Kind::Durable, &rest).encode(segment.header.epoch, tail.stated.min(tail.end), &mut filling);
        bytes.push(&filling);
    }
    if is_torn || tail.stated < tail.content_end {
        let dir = segment.path.parent().expect("a file lies in a directory");
        let maker = Maker { disk, dir, header: segment.header, key: segment.key.clone() };
        let mut rewritten = maker.rewrite(&bytes);
        let is_full = rewritten.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if is_full && make_room(disk, &mut tail.stock, rest)? {
            rewritten = maker.rewrite(&bytes);
        }
        match rewritten {
            Ok(rewritten) => {
                tail.segment = Arc::new(rewritten);
                segments.insert(segment.number(), tail.segment.clone());
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(%error, file = %segment.path.display(), "no room to write the log's tail anew: it is written over");
                write_over(disk, &segment, &bytes, tail.stated).map_err(at("write", &segment.path))?;
            }
            Err(error) => return Err(at("write anew", &segment.path)(error)),
        }
    } else {
        // These pages are not good at their place, and the stubs stay until the log has gone on.
        stubs.retain(|stub| stub.offset / PAGE_BYTES < end / PAGE_BYTES);
        if bytes.len() > end {
            let offset = end / PAGE_BYTES * PAGE_BYTES;
            stubs.push(Stub { offset, end, durable: tail.stated, is_missing: true });
        }
        write_missing(&segment, &bytes, &stubs, Some(tail.content_end)).map_err(at("write", &segment.path))?;
        segment.file.sync_data().map_err(at("sync", &segment.path))?;
    }
    tail.end = Position::new(segment.number(), bytes.len() as u32);
    tail.stated = tail.stated.max(tail.content_end);
    Ok(())
}

/// Removes what is only kept to be used later, and what nobody was promised; whether there was anything.
fn make_room(disk: &dyn Disk, stock: &mut Stock, rest: &mut Rest) -> Result<bool, Error> {
    // Closed, too, or they would keep their room.
    let behind = rest.drain(..).map(|(segment, _)| segment.path.clone());
    let paths: Vec<PathBuf> = behind.chain(stock.spares.drain(..)).collect();
    for path in &paths {
        disk.remove(path).map_err(at("remove", path))?;
    }
    disk.sync_dir(&stock.dir).map_err(at("sync", &stock.dir))?;
    Ok(!paths.is_empty())
}

/// Writes what the disk does not have behind `stated` where it belongs, with nothing behind it. Of a page that is written the power may
/// leave garbage, so that those are left alone that are there as they should be: the rest holds nothing acknowledged that no stub has.
/// Where nobody can look past the cache, all are written.
fn write_over(disk: &dyn Disk, segment: &Segment, bytes: &[u8], stated: Position) -> io::Result<()> {
    let (file, header) = (&segment.file, segment.header);
    let from = if stated.segment() == segment.number() { stated.offset() } else { FIRST_OFFSET } as usize;
    let from = from / PAGE_BYTES * PAGE_BYTES;
    let records_end = header.records_end() as usize;
    let end = bytes.len().next_multiple_of(PAGE_BYTES).min(records_end);
    // First what is cut, which must not follow on these records, in its place or from a stub.
    file.write_at(end as u64, &vec![0; records_end - end])?;
    for at in (header.records_end()..header.bytes).step_by(PAGE_BYTES) {
        let mut page = [0; PAGE_BYTES];
        file.read_at(at, &mut page)?;
        if Record::decode(&page, header.epoch).is_some_and(|(stub, _)| stub.index >= end as u64) {
            file.write_at(at, &[0; PAGE_BYTES])?;
        }
    }
    file.sync_data()?;
    // The other stubs last: they have what is stated of the first of these pages.
    let mut records = bytes[from..].to_vec();
    records.resize(end - from, 0);
    let (past_cache, mut found) = (segment::open_pages(disk, &segment.path), PageBuffer::default());
    let mut is_there = |at: u64, page: &[u8]| {
        let found = found.of(&[&[0; PAGE_BYTES]]);
        past_cache.as_ref().is_some_and(|file| file.read_at(at, found).is_ok_and(|read| found[..read] == *page))
    };
    for (page, at) in records.chunks(PAGE_BYTES).zip((from as u64..).step_by(PAGE_BYTES)) {
        if !is_there(at, page) {
            file.write_at(at, page)?;
        }
    }
    file.sync_data()?;
    if header.has_stubs() {
        file.write_at(header.records_end(), &[0; STUBS * PAGE_BYTES])?;
        file.sync_data()?;
        let end = Position::new(segment.number(), bytes.len() as u32);
        file.write_at(header.records_end(), &header.stub(bytes.len(), &[], end))?;
    }
    Ok(())
}

/// Takes the segment behind the tail for the next one if it was never used; removes others, whose records were never
/// acknowledged, and those that cannot be used. Of each in `rest` it is known whether it has a record.
fn settle_rest(disk: &dyn Disk, found: &mut Tail, rest: Rest, unusable: Vec<PathBuf>) -> Result<(), Error> {
    let next = found.end.segment().checked_add(1);
    let dir = found.stock.dir.clone();
    for (segment, used) in rest {
        let key = found.stock.cipher.as_ref().map_or(0, Cipher::current_id);
        if !used && Some(segment.number()) == next && segment.room_end(key) > 0 {
            found.stock.ready = Arc::into_inner(segment);
            continue;
        }
        if used {
            tracing::warn!(file = %segment.path.display(), "torn tail of the log cut: segment not used");
        }
        disk.remove(&segment.path).map_err(at("remove", &segment.path))?;
    }
    for path in unusable {
        tracing::warn!(file = %path.display(), "log segment removed, its entries are purged or never were");
        disk.remove(&path).map_err(at("remove", &path))?;
    }
    disk.sync_dir(&dir).map_err(at("sync", &dir))
}
