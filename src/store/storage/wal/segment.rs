//! WAL segment files: naming, creation, recycling and payload encryption. Used by the writer, the
//! preallocator and recovery.
//!
//! ```text
//! 0000000007.log      in use or preallocated; its header is durable before it gets this name
//! 0000000008.new      being created
//! 0000000003.spare    purged; its stale records remain until a newer epoch overwrites them
//! 0000000006.outline  the index of a completed segment, see `segment_index`
//! ```

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::os;

use super::{Error, LogEntry, io_error, read_error};
use crate::storage::encryption::{DataKey, OVERHEAD_BYTES};
use crate::storage::fs::{Disk, File, OpenMode, PageBuffer, write_with_periodic_sync};
use crate::storage::wal::format::{HeaderError, Position, Record, SEGMENT_HEADER_BYTES, SegmentHeader};

/// File name extensions. See the module documentation.
pub(super) const LOG: &str = "log";
pub(super) const NEW: &str = "new";
pub(super) const SPARE: &str = "spare";
pub(super) const SEGMENT_INDEX: &str = "outline";

/// Offset of a segment's first record.
pub(super) const FIRST_OFFSET: u32 = SEGMENT_HEADER_BYTES as u32;
/// Bytes written between syncs while zero-filling a segment. Keeps the WAL's own syncs from
/// queueing behind a large write.
const FILL_BYTES: usize = 1 << 20;

/// Returns an epoch greater than `last`, which must be below 2^63.
///
/// The low 32 bits are random. A recycled file is full of client data, so a client that could
/// predict the epoch could plant valid records in it.
pub(super) fn epoch_after(last: u64) -> u64 {
    // Recovery rejects an epoch of 2^63 or more.
    assert!(last >> 32 < u64::from(u32::MAX), "no epoch follows {last}");
    let random = RandomState::new().build_hasher().finish() as u32;
    ((last >> 32) + 1) << 32 | u64::from(random)
}

/// Tells the zero-fill loop how to proceed.
pub(super) enum FillControl {
    Continue,
    /// The writer needs the segment now. The remaining space stays reserved but unwritten.
    Skip,
    /// The WAL is closing.
    Abort,
}

/// A segment file, open for reading and writing.
pub(super) struct Segment {
    pub header: SegmentHeader,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    /// The data key named in the header. `None` if the segment is unencrypted or the key is
    /// unavailable.
    pub key: Option<Arc<DataKey>>,
}

impl Segment {
    /// Returns the segment's sequence number.
    pub(crate) fn number(&self) -> u32 {
        self.header.segment
    }

    /// Returns the offset up to which records can be appended. Returns 0 if the segment has an old
    /// format or does not use data key `key`.
    pub(crate) fn append_limit(&self, key: u64) -> u64 {
        if self.header.has_tail_pages() && self.header.key == key { self.header.records_end() } else { 0 }
    }

    /// Returns the on-disk size of a payload of `payload` bytes.
    pub(crate) fn stored_bytes(&self, payload: usize) -> usize {
        if self.header.key == 0 { payload } else { payload + OVERHEAD_BYTES }
    }

    /// Returns the plaintext size of a payload that takes `stored` bytes on disk.
    pub(crate) fn plaintext_bytes(&self, stored: usize) -> usize {
        if self.header.key == 0 { stored } else { stored.saturating_sub(OVERHEAD_BYTES) }
    }

    /// Returns true if the segment is encrypted with a key that this member does not have.
    pub(crate) fn is_key_missing(&self) -> bool {
        self.header.key != 0 && self.key.is_none()
    }

    /// Decrypts an entry's payload. Returns `None` if the segment is unencrypted.
    ///
    /// # Errors
    /// Fails if the key is missing or authentication fails.
    pub(crate) fn decrypt(&self, entry: &Record<'_>) -> Result<Option<Vec<u8>>, String> {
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

/// Encrypts an entry's payload with `key`.
pub(super) fn encrypt(key: &DataKey, entry: &LogEntry) -> Vec<u8> {
    key.encrypt(&associated_data(entry.kind, entry.index, entry.term), &entry.payload)
}

/// Returns the associated data that binds a ciphertext to its entry, so that payloads cannot be
/// swapped.
fn associated_data(kind: u8, index: u64, term: u64) -> [u8; 17] {
    let mut data = [kind; 17];
    data[1..9].copy_from_slice(&index.to_le_bytes());
    data[9..].copy_from_slice(&term.to_le_bytes());
    data
}

/// Opens a file for direct I/O. Returns `None` if that is not possible.
pub(super) fn open_direct(disk: &dyn Disk, path: &Path) -> Option<Arc<dyn File>> {
    disk.open(path, OpenMode::Direct)
        .inspect_err(|error| {
            tracing::debug!(
                %error,
                file = %path.display(),
                "direct I/O is unavailable; writing the WAL through the page cache"
            );
        })
        .ok()
}

type OpenedHeader = (Arc<dyn File>, Result<SegmentHeader, HeaderError>);

/// Opens a segment file and reads its header.
pub(super) fn open_header(disk: &dyn Disk, path: &Path) -> Result<OpenedHeader, Error> {
    let file = disk.open(path, OpenMode::Write).map_err(io_error("open", path))?;
    let mut page = [0; SEGMENT_HEADER_BYTES];
    let read = file.read_at(0, &mut page).map_err(read_error(path, 0))?;
    let header = SegmentHeader::decode(&page[..read]);
    Ok((file, header))
}

/// Returns the path of a segment's file with the given extension.
pub(super) fn path(dir: &Path, number: u32, extension: &str) -> PathBuf {
    dir.join(format!("{number:010}.{extension}"))
}

/// Splits a file name into segment number and extension. Returns `None` if it is not a WAL file.
pub(super) fn parse_name(name: &str) -> Option<(u32, &str)> {
    let (number, extension) = name.split_once('.')?;
    let is_wal_file = number.len() == 10 && [LOG, NEW, SPARE, SEGMENT_INDEX].contains(&extension);
    Some((number.parse().ok().filter(|_| is_wal_file)?, extension))
}

/// Creates a segment file with the given header.
pub(super) struct SegmentBuilder<'a> {
    pub disk: &'a dyn Disk,
    pub dir: &'a Path,
    pub header: SegmentHeader,
    /// The data key named in the header.
    pub key: Option<Arc<DataKey>>,
}

impl SegmentBuilder<'_> {
    /// Creates a segment with its space reserved and `first` as its first record. On return it is
    /// durable under its final name.
    pub(crate) fn reserve(&self, first: Option<&Record<'_>>) -> io::Result<Segment> {
        self.create(first, |file| file.preallocate(self.header.bytes))
    }

    /// Like [`SegmentBuilder::reserve`], but zero-fills the file. Later syncs are then faster,
    /// because they change no metadata. Calls `poll_control` before each chunk.
    pub(crate) fn zero_fill(&self, poll_control: &dyn Fn() -> FillControl) -> io::Result<Segment> {
        self.create(None, |file| {
            file.preallocate(self.header.bytes)?;
            let temp_path = path(self.dir, self.header.segment, NEW);
            // Direct I/O avoids copying pages into the page cache that would soon be dropped.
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
                let write = |file: &dyn File| file.write_at(offset, &zeroes[..chunk_len]);
                match direct_file.as_deref().map(write) {
                    Some(Err(error)) if os::fs::is_refused(&error) => {
                        direct_file = None;
                        write(file)?;
                    }
                    Some(written) => written?,
                    None => write(file)?,
                }
                file.sync_data()?;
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
            // The partial file may have used up the last free space.
            self.disk.remove(&temp_path)?;
            return Err(error);
        }
        self.publish(&temp_path, file)
    }

    /// Writes the first tail page. It marks all records as durable, which holds once the file has
    /// its final name.
    fn write_tail_page(&self, file: &dyn File, offset: usize, partial: &[u8]) -> io::Result<()> {
        let durable = Position::new(self.header.segment, (offset + partial.len()) as u32);
        file.write_at(self.header.records_end(), &self.header.encode_tail_page(offset, partial, durable))
    }

    /// Writes `bytes`, the leading pages of the segment, to a new file and renames it over the old
    /// one. Synced data is never overwritten.
    pub(crate) fn rewrite(&self, bytes: &[u8]) -> io::Result<Segment> {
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
            // The partial file may have used up the last free space.
            Err(error) if self.disk.exists(&temp_path)? => self.disk.remove(&temp_path).and(Err(error)),
            // The rename already happened. Hide the error kind, so that the caller does not react
            // to a full disk by repairing the replaced file in place.
            Err(error) if is_created => Err(io::Error::other(error)),
            written => written,
        }
    }

    /// Turns a spare file into this segment. Its size must match the header.
    pub(crate) fn recycle(&self, spare: &Path) -> io::Result<Segment> {
        debug_assert!(
            spare.extension().is_some_and(|extension| extension == SPARE),
            "a live segment is never recycled"
        );
        let file = self.disk.open(spare, OpenMode::Write)?;
        file.write_at(0, &self.header.encode())?;
        self.publish(spare, file)
    }

    /// Syncs the file and gives it its final name. Recovery relies on the header being durable
    /// before the rename.
    fn publish(&self, from: &Path, file: Arc<dyn File>) -> io::Result<Segment> {
        file.sync_all()?;
        let path = path(self.dir, self.header.segment, LOG);
        self.disk.rename(from, &path)?;
        self.disk.sync_dir(self.dir)?;
        Ok(Segment { header: self.header, path, file, key: self.key.clone() })
    }
}
