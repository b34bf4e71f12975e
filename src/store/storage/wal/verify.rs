//! Verifies the files of a running WAL, bypassing its cache. Called by `maintenance`.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::format::{SEGMENT_HEADER_BYTES, SegmentHeader};
use super::recover::corrupt_at;
use super::segment::Segment;
use super::{Error, LogEntry, Wal, io_error, read_entries, read_error, segment_index};
use crate::storage::fs::OpenMode;

/// Corruption in a segment that is still in use.
pub struct Corruption {
    /// Names the file and the cause.
    pub error: Error,
    /// The index up to which a purge releases the segment. `None` for the active segment, which no
    /// purge releases.
    pub purge_index: Option<u64>,
}

impl Wal {
    /// Verifies the header and length of every segment, and about `bytes_max` bytes of entries from
    /// `start` on. Returns the next `start`, which wraps around. Entries in the partly filled last
    /// page are not covered. Blocks.
    ///
    /// # Errors
    /// Returns only corruption. After another error, the next call tries again.
    pub fn verify_files(&self, start: u64, bytes_max: usize) -> Result<u64, Corruption> {
        let (locations, segments) = {
            let state = self.0.shared.state.lock();
            (state.index.written(start, bytes_max), state.segments.clone())
        };
        let verified = segments.values().rev().try_for_each(|segment| self.verify_header(segment));
        let Err(error) = verified.and_then(|()| read_entries(&locations, &segments, &[], &mut Vec::new())) else {
            return Ok(locations.last().map_or(0, |last| last.index + 1));
        };
        let Error::Damaged { file, .. } = &error else {
            tracing::debug!(%error, "cannot verify the WAL; will retry");
            return Ok(start);
        };
        let state = self.0.shared.state.lock();
        // A concurrent purge may have recycled the file.
        let Some(segment) = state.segments.values().find(|segment| segment.path == *file) else { return Ok(start) };
        let is_active = state.segments.keys().next_back() == Some(&segment.number());
        Err(Corruption { error, purge_index: (!is_active).then(|| state.index.last_in_segment(segment.number())) })
    }

    /// Reads about `bytes_max` bytes of entries from `start` on, bypassing the page cache too. Omits
    /// the entries in the partly filled last page. Blocks.
    ///
    /// # Errors
    /// See [`Wal::read`].
    pub fn read_uncached(&self, start: u64, bytes_max: usize) -> Result<Vec<LogEntry>, Error> {
        let state = self.0.shared.state.lock();
        state.check_readable(start)?;
        let locations = state.index.written(start, bytes_max);
        let mut segments = state.segments.clone();
        drop(state);
        segments.retain(|number, _| locations.iter().any(|location| location.position.segment() == *number));
        let reopened = segments.values_mut().try_for_each(|segment| {
            let path = segment.path.clone();
            let file = self.0.disk.open_uncached(&path).map_err(open_error(&path))?;
            *segment = Arc::new(Segment { header: segment.header, path, file, key: segment.key.clone() });
            Ok(())
        });
        let mut entries = Vec::new();
        let read = reopened.and_then(|()| read_entries(&locations, &segments, &[], &mut entries));
        // A concurrent purge may have recycled the file.
        self.0.shared.state.lock().check_readable(start)?;
        if let Err(Error::Damaged { file, .. }) = &read
            && let Err(error) = segment_index::remove(&*self.0.disk, file)
        {
            tracing::warn!(%error, file = %file.display(), "cannot remove the index of a corrupt WAL segment");
        }
        read.map(|()| entries)
    }

    fn verify_header(&self, segment: &Segment) -> Result<(), Error> {
        let path = &segment.path;
        let file = self.0.disk.open(path, OpenMode::Read).map_err(open_error(path))?;
        let bytes = file.len().map_err(read_error(path, 0))?;
        if bytes < segment.header.bytes {
            return Err(corrupt_at(path, bytes, "the file is truncated".to_owned()));
        }
        let mut page = [0; SEGMENT_HEADER_BYTES];
        let read = file.read_at(0, &mut page).map_err(read_error(path, 0))?;
        match SegmentHeader::decode(&page[..read]) {
            Ok(header) if header.epoch == segment.header.epoch => Ok(()),
            _ => Err(corrupt_at(path, 0, "the header has changed".to_owned())),
        }
    }
}

fn open_error(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| match error.kind() {
        ErrorKind::NotFound => corrupt_at(path, 0, "the file is missing".to_owned()),
        _ => io_error("open", path)(error),
    }
}
