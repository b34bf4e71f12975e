//! One file of the log: its names, its making, its recycling.
//!
//! ```text
//! 0000000007.log      in use, or prepared to be used next; its header was durable before it got this name
//! 0000000008.new      being made
//! 0000000003.spare    purged; its old records stay until they are overwritten, under a newer epoch
//! 0000000006.outline  beside a segment that is full, see `outline`
//! ```

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Error, LogEntry, at, unread};
use crate::storage::encryption::{DataKey, OVERHEAD_BYTES};
use crate::storage::fs::{Disk, File, Open, PageBuffer, write_paced};
use crate::storage::wal::format::{HeaderError, Position, Record, SEGMENT_HEADER_BYTES, SegmentHeader};

/// Name extensions of the kinds of files above.
pub(super) const LOG: &str = "log";
pub(super) const NEW: &str = "new";
pub(super) const SPARE: &str = "spare";
pub(super) const OUTLINE: &str = "outline";

/// Offset of a segment's first record.
pub(super) const FIRST_OFFSET: u32 = SEGMENT_HEADER_BYTES as u32;
/// Zeroes written between two syncs while a segment is made, so that the log's own syncs never wait long behind it.
const FILL_BYTES: usize = 1 << 20;

/// The epoch of a new header, greater than `last`, which is below 2^63. Half of it is drawn by lot: a file that is used again is
/// full of what clients wrote, and whoever knew the epoch could have put records there.
pub(super) fn epoch_after(last: u64) -> u64 {
    let lot = RandomState::new().build_hasher().finish() as u32;
    ((last >> 32) + 1) << 32 | u64::from(lot)
}

/// Whether somebody waits while a segment is filled with zeroes.
pub(super) enum Hurry {
    No,
    /// The log thread needs the segment now: the rest stays reserved only.
    Skip,
    /// The log is closing.
    GiveUp,
}

/// A file of the log, open for reading and writing.
pub(super) struct Segment {
    pub header: SegmentHeader,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    /// That of the header; `None` when entries are in clear, or when this member does not have it.
    pub key: Option<Arc<DataKey>>,
}

impl Segment {
    /// Number in the stream.
    pub fn number(&self) -> u32 {
        self.header.segment
    }

    /// Where the room for new records ends: none is added to a segment of an older format, or with another key than `key`.
    pub fn room_end(&self, key: u64) -> u64 {
        if self.header.has_stubs() && self.header.key == key { self.header.records_end() } else { 0 }
    }

    /// How long an entry's payload is in the file.
    pub fn payload_bytes(&self, payload: usize) -> usize {
        if self.header.key == 0 { payload } else { payload + OVERHEAD_BYTES }
    }

    /// The reverse: how long a payload is that takes so many bytes in the file.
    pub fn plain_bytes(&self, stored: usize) -> usize {
        if self.header.key == 0 { stored } else { stored.saturating_sub(OVERHEAD_BYTES) }
    }

    /// Whether this member does not have the key of its entries, or not any more.
    pub fn is_sealed(&self) -> bool {
        self.header.key != 0 && self.key.is_none()
    }

    /// An entry's payload, if it is encrypted here.
    ///
    /// # Errors
    /// Why it cannot be read.
    pub fn decrypt(&self, entry: &Record<'_>) -> Result<Option<Vec<u8>>, String> {
        if self.header.key == 0 {
            return Ok(None);
        }
        let Some(key) = &self.key else {
            return Err(crate::storage::encryption::Error::Unknown(self.header.key).to_string());
        };
        let text = key.decrypt(&about(entry.tag, entry.index, entry.term), entry.payload);
        text.map(Some).ok_or_else(|| format!("entry {} is not as it was encrypted", entry.index))
    }
}

/// An entry's payload as it stands in a segment with this key.
pub(super) fn encrypt(key: &DataKey, entry: &LogEntry) -> Vec<u8> {
    key.encrypt(&about(entry.kind, entry.index, entry.term), &entry.payload)
}

/// What an encrypted payload is bound to: nobody can give one entry the payload of another.
fn about(kind: u8, index: u64, term: u64) -> [u8; 17] {
    let mut about = [kind; 17];
    about[1..9].copy_from_slice(&index.to_le_bytes());
    about[9..].copy_from_slice(&term.to_le_bytes());
    about
}

/// A file past the cache, where the disk has that.
pub(super) fn open_pages(disk: &dyn Disk, path: &Path) -> Option<Arc<dyn File>> {
    disk.open(path, Open::WritePages)
        .inspect_err(|error| tracing::debug!(%error, file = %path.display(), "the log is written through the cache"))
        .ok()
}

type OpenedHeader = (Arc<dyn File>, Result<SegmentHeader, HeaderError>);

/// Opens a file of the log and reads its header.
pub(super) fn open_header(disk: &dyn Disk, path: &Path) -> Result<OpenedHeader, Error> {
    let file = disk.open(path, Open::Write).map_err(at("open", path))?;
    let mut page = [0; SEGMENT_HEADER_BYTES];
    let read = file.read_at(0, &mut page).map_err(unread(path, 0))?;
    let header = SegmentHeader::decode(&page[..read]);
    Ok((file, header))
}

/// Path of a segment's file.
pub(super) fn path(dir: &Path, number: u32, extension: &str) -> PathBuf {
    dir.join(format!("{number:010}.{extension}"))
}

/// Number and extension in a file name, `None` if it is not one of the log's.
pub(super) fn parse_name(name: &str) -> Option<(u32, &str)> {
    let (number, extension) = name.split_once('.')?;
    let ours = number.len() == 10 && [LOG, NEW, SPARE, OUTLINE].contains(&extension);
    Some((number.parse().ok().filter(|_| ours)?, extension))
}

/// Makes segments in one directory.
pub(super) struct Maker<'a> {
    pub disk: &'a dyn Disk,
    pub dir: &'a Path,
    pub header: SegmentHeader,
    /// That of the header.
    pub key: Option<Arc<DataKey>>,
}

impl Maker<'_> {
    /// A new file with space reserved, and `first` as its first record. Durable under its final name on return.
    pub fn reserve(&self, first: Option<&Record<'_>>) -> io::Result<Segment> {
        self.make(first, |file| file.preallocate(self.header.bytes))
    }

    /// As [`Maker::reserve`], written with zeroes: a sync after a write to such a file changes no metadata and is
    /// faster. Asks `hurry` before each part.
    pub fn fill(&self, hurry: &dyn Fn() -> Hurry) -> io::Result<Segment> {
        self.make(None, |file| {
            file.preallocate(self.header.bytes)?;
            let new = path(self.dir, self.header.segment, NEW);
            // Past the cache these are some system calls; through it each page is copied, to be dropped soon.
            let mut past_cache = open_pages(self.disk, &new);
            let zeroes = vec![0; FILL_BYTES.min(self.header.bytes as usize)];
            let mut pages = PageBuffer::default();
            let zeroes = pages.of(&[&zeroes]);
            let mut offset = 0;
            while offset < self.header.bytes {
                match hurry() {
                    Hurry::No => {}
                    Hurry::Skip => break,
                    Hurry::GiveUp => return Err(io::ErrorKind::Interrupted.into()),
                }
                let part = zeroes.len().min((self.header.bytes - offset) as usize);
                let write = |file: &dyn File| file.write_at(offset, &zeroes[..part]).and_then(|()| file.sync_data());
                match past_cache.as_deref().map(write) {
                    Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                        past_cache = None;
                        write(file)?;
                    }
                    Some(written) => written?,
                    None => write(file)?,
                }
                offset += part as u64;
            }
            Ok(())
        })
    }

    fn make(&self, first: Option<&Record<'_>>, fill: impl FnOnce(&dyn File) -> io::Result<()>) -> io::Result<Segment> {
        let new = path(self.dir, self.header.segment, NEW);
        let file = self.disk.open(&new, Open::Create)?;
        let begin = |file: &dyn File| {
            fill(file)?;
            file.write_at(0, &self.header.encode())?;
            let Some(first) = first else { return Ok(()) };
            let mut bytes = Vec::new();
            first.encode(self.header.epoch, Position::default(), &mut bytes);
            self.write_stub(file, FIRST_OFFSET as usize, &bytes)
        };
        if let Err(error) = begin(&*file) {
            // On a full disk it may have taken all that was left.
            self.disk.remove(&new)?;
            return Err(error);
        }
        self.publish(&new, file)
    }

    /// The first stub; it says that everything is durable, which is so when the file has its name.
    fn write_stub(&self, file: &dyn File, offset: usize, begun: &[u8]) -> io::Result<()> {
        let durable = Position::new(self.header.segment, (offset + begun.len()) as u32);
        file.write_at(self.header.records_end(), &self.header.stub(offset, begun, durable))
    }

    /// The segment with these bytes, whole pages from the file's start on, in a new file that takes the old one's place:
    /// what was synced in that one is never written over.
    pub fn rewrite(&self, bytes: &[u8]) -> io::Result<Segment> {
        let new = path(self.dir, self.header.segment, NEW);
        let mut is_made = false;
        let written = self.disk.open(&new, Open::Create).and_then(|file| {
            is_made = true;
            file.preallocate(self.header.bytes)?;
            let zeroes = vec![0; FILL_BYTES];
            let mut offset = 0;
            while offset < self.header.bytes {
                let left = (self.header.bytes - offset).min(FILL_BYTES as u64) as usize;
                let part = match bytes.get(offset as usize..) {
                    Some(rest) if !rest.is_empty() => &rest[..rest.len().min(left)],
                    _ => &zeroes[..left],
                };
                write_paced(&*file, offset, part)?;
                offset += part.len() as u64;
            }
            if self.header.has_stubs() {
                self.write_stub(&*file, bytes.len(), &[])?;
            }
            self.publish(&new, file)
        });
        match written {
            // It may have taken the last room there was.
            Err(error) if self.disk.exists(&new)? => self.disk.remove(&new).and(Err(error)),
            // It has the old one's name already: nobody may go on in that one for want of room.
            Err(error) if is_made => Err(io::Error::other(error)),
            written => written,
        }
    }

    /// A purged file used again. Its size must be that of the header.
    pub fn recycle(&self, spare: &Path) -> io::Result<Segment> {
        let file = self.disk.open(spare, Open::Write)?;
        file.write_at(0, &self.header.encode())?;
        self.publish(spare, file)
    }

    /// The header must be durable before the file's name says that it is a segment: recovery relies on it.
    fn publish(&self, from: &Path, file: Arc<dyn File>) -> io::Result<Segment> {
        file.sync_all()?;
        let path = path(self.dir, self.header.segment, LOG);
        self.disk.rename(from, &path)?;
        self.disk.sync_dir(self.dir)?;
        Ok(Segment { header: self.header, path, file, key: self.key.clone() })
    }
}
