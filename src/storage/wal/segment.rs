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

use super::{Error, LogEntry, io_error, read_error};
use crate::storage::encryption::{DataKey, OVERHEAD_BYTES};
use crate::storage::fs::{Disk, File, OpenMode, PageBuffer, write_with_periodic_sync};
use crate::storage::wal::format::{HeaderError, Position, Record, SEGMENT_HEADER_BYTES, SegmentHeader};

/// Name extensions of the kinds of files above.
pub(super) const LOG: &str = "log";
pub(super) const NEW: &str = "new";
pub(super) const SPARE: &str = "spare";
pub(super) const SEGMENT_INDEX: &str = "outline";

/// Offset of a segment's first record.
pub(super) const FIRST_OFFSET: u32 = SEGMENT_HEADER_BYTES as u32;
/// Zeroes written between two syncs while a segment is made, so that the log's own syncs never wait long behind it.
const FILL_BYTES: usize = 1 << 20;

/// The epoch of a new header, greater than `last`, which is below 2^63. Half of it is drawn by lot: a file that is used again is
/// full of what clients wrote, and whoever knew the epoch could have put records there.
pub(super) fn epoch_after(last: u64) -> u64 {
    let random = RandomState::new().build_hasher().finish() as u32;
    ((last >> 32) + 1) << 32 | u64::from(random)
}

/// Whether somebody waits while a segment is filled with zeroes.
pub(super) enum FillControl {
    Continue,
    /// The log thread needs the segment now: the rest stays reserved only.
    Skip,
    /// The log is closing.
    Abort,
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
    pub fn append_limit(&self, key: u64) -> u64 {
        if self.header.has_tail_pages() && self.header.key == key { self.header.records_end() } else { 0 }
    }

    /// How long an entry's payload is in the file.
    pub fn stored_bytes(&self, payload: usize) -> usize {
        if self.header.key == 0 { payload } else { payload + OVERHEAD_BYTES }
    }

    /// The reverse: how long a payload is that takes so many bytes in the file.
    pub fn plaintext_bytes(&self, stored: usize) -> usize {
        if self.header.key == 0 { stored } else { stored.saturating_sub(OVERHEAD_BYTES) }
    }

    /// Whether this member does not have the key of its entries, or not any more.
    pub fn is_key_missing(&self) -> bool {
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
        let plaintext = key.decrypt(&associated_data(entry.tag, entry.index, entry.term), entry.payload);
        plaintext.map(Some).ok_or_else(|| format!("cannot decrypt entry {}: authentication failed", entry.index))
    }
}

/// An entry's payload as it stands in a segment with this key.
pub(super) fn encrypt(key: &DataKey, entry: &LogEntry) -> Vec<u8> {
    key.encrypt(&associated_data(entry.kind, entry.index, entry.term), &entry.payload)
}

/// What an encrypted payload is bound to: nobody can give one entry the payload of another.
fn associated_data(kind: u8, index: u64, term: u64) -> [u8; 17] {
    let mut data = [kind; 17];
    data[1..9].copy_from_slice(&index.to_le_bytes());
    data[9..].copy_from_slice(&term.to_le_bytes());
    data
}

/// A file past the cache, where the disk has that.
pub(super) fn open_direct(disk: &dyn Disk, path: &Path) -> Option<Arc<dyn File>> {
    disk.open(path, OpenMode::Direct)
        .inspect_err(|error| tracing::debug!(%error, file = %path.display(), "direct I/O is unavailable; writing the WAL through the page cache"))
        .ok()
}

type OpenedHeader = (Arc<dyn File>, Result<SegmentHeader, HeaderError>);

/// Opens a file of the log and reads its header.
pub(super) fn open_header(disk: &dyn Disk, path: &Path) -> Result<OpenedHeader, Error> {
    let file = disk.open(path, OpenMode::Write).map_err(io_error("open", path))?;
    let mut page = [0; SEGMENT_HEADER_BYTES];
    let read = file.read_at(0, &mut page).map_err(read_error(path, 0))?;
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
    let is_wal_file = number.len() == 10 && [LOG, NEW, SPARE, SEGMENT_INDEX].contains(&extension);
    Some((number.parse().ok().filter(|_| is_wal_file)?, extension))
}

/// Makes segments in one directory.
pub(super) struct SegmentBuilder<'a> {
    pub disk: &'a dyn Disk,
    pub dir: &'a Path,
    pub header: SegmentHeader,
    /// That of the header.
    pub key: Option<Arc<DataKey>>,
}

impl SegmentBuilder<'_> {
    /// A new file with space reserved, and `first` as its first record. Durable under its final name on return.
    pub fn reserve(&self, first: Option<&Record<'_>>) -> io::Result<Segment> {
        self.create(first, |file| file.preallocate(self.header.bytes))
    }

    /// As [`Maker::reserve`], written with zeroes: a sync after a write to such a file changes no metadata and is
    /// faster. Asks `hurry` before each part.
    pub fn zero_fill(&self, poll_control: &dyn Fn() -> FillControl) -> io::Result<Segment> {
        self.create(None, |file| {
            file.preallocate(self.header.bytes)?;
            let temp_path = path(self.dir, self.header.segment, NEW);
            // Past the cache these are some system calls; through it each page is copied, to be dropped soon.
            let mut direct_file = open_direct(self.disk, &temp_path);
            let zeroes = vec![0; FILL_BYTES.min(self.header.bytes as usize)];
            let mut pages = PageBuffer::default();
            let zeroes = pages.fill_from(&[&zeroes]);
            let mut offset = 0;
            while offset < self.header.bytes {
                match poll_control() {
                    FillControl::Continue => {}
                    FillControl::Skip => break,
                    FillControl::Abort => return Err(io::ErrorKind::Interrupted.into()),
                }
                let chunk_len = zeroes.len().min((self.header.bytes - offset) as usize);
                let write =
                    |file: &dyn File| file.write_at(offset, &zeroes[..chunk_len]).and_then(|()| file.sync_data());
                match direct_file.as_deref().map(write) {
                    Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                        direct_file = None;
                        write(file)?;
                    }
                    Some(written) => written?,
                    None => write(file)?,
                }
                offset += chunk_len as u64;
            }
            Ok(())
        })
    }

    fn create(
        &self,
        first: Option<&Record<'_>>,
        fill: impl FnOnce(&dyn File) -> io::Result<()>,
    ) -> io::Result<Segment> {
        let temp_path = path(self.dir, self.header.segment, NEW);
        let file = self.disk.open(&temp_path, OpenMode::Create)?;
        let initialize = |file: &dyn File| {
            fill(file)?;
            file.write_at(0, &self.header.encode())?;
            let Some(first) = first else { return Ok(()) };
            let mut bytes = Vec::new();
            first.encode(self.header.epoch, Position::default(), &mut bytes);
            self.write_tail_page(file, FIRST_OFFSET as usize, &bytes)
        };
        if let Err(error) = initialize(&*file) {
            // On a full disk it may have taken all that was left.
            self.disk.remove(&temp_path)?;
            return Err(error);
        }
        self.publish(&temp_path, file)
    }

    /// The first stub; it says that everything is durable, which is so when the file has its name.
    fn write_tail_page(&self, file: &dyn File, offset: usize, partial: &[u8]) -> io::Result<()> {
        let durable = Position::new(self.header.segment, (offset + partial.len()) as u32);
        file.write_at(self.header.records_end(), &self.header.encode_tail_page(offset, partial, durable))
    }

    /// The segment with these bytes, whole pages from the file's start on, in a new file that takes the old one's place:
    /// what was synced in that one is never written over.
    pub fn rewrite(&self, bytes: &[u8]) -> io::Result<Segment> {
        let temp_path = path(self.dir, self.header.segment, NEW);
        let mut is_created = false;
        let written = self.disk.open(&temp_path, OpenMode::Create).and_then(|file| {
            is_created = true;
            file.preallocate(self.header.bytes)?;
            let zeroes = vec![0; FILL_BYTES];
            let mut offset = 0;
            while offset < self.header.bytes {
                let chunk_len = (self.header.bytes - offset).min(FILL_BYTES as u64) as usize;
                let chunk = match bytes.get(offset as usize..) {
                    Some(rest) if !rest.is_empty() => &rest[..rest.len().min(chunk_len)],
                    _ => &zeroes[..chunk_len],
                };
                write_with_periodic_sync(&*file, offset, chunk)?;
                offset += chunk.len() as u64;
            }
            if self.header.has_tail_pages() {
                self.write_tail_page(&*file, bytes.len(), &[])?;
            }
            self.publish(&temp_path, file)
        });
        match written {
            // It may have taken the last room there was.
            Err(error) if self.disk.exists(&temp_path)? => self.disk.remove(&temp_path).and(Err(error)),
            // It has the old one's name already: nobody may go on in that one for want of room.
            Err(error) if is_created => Err(io::Error::other(error)),
            written => written,
        }
    }

    /// A purged file used again. Its size must be that of the header.
    pub fn recycle(&self, spare: &Path) -> io::Result<Segment> {
        let file = self.disk.open(spare, OpenMode::Write)?;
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
