//! The WAL watermark: a small file outside the WAL directory that records how far the WAL is
//! durable.
//!
//! A WAL that lost its newest segment, or was replaced by an older copy, is consistent in itself.
//! Recovery compares it with the watermark to notice that acknowledged records are missing.
//!
//! The writer updates the file after each fsync of the WAL and before it acknowledges anything. The
//! file itself is never synced. So it is exact after a stop or a kill, and a lower bound after a
//! power failure. A missing or corrupt file proves nothing and is ignored.
//!
//! ```text
//! watermark, little endian
//!   0  magic       8   "kelsonwm"
//!   8  format      u32 = 1
//!  12  end         u64 position after the last acknowledged record
//!  20  epoch       u64 of the segment that holds this position; it tells one WAL from another
//!  28  next_index  u64 index of the entry after the last one
//!  36  crc         u32 CRC32 of bytes 0..36
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};

use crate::storage::fs::{Disk, File, OpenMode, is_transient};
use crate::storage::wal::format::Position;

const MAGIC: &[u8; 8] = b"kelsonwm";
const FORMAT: u32 = 1;
const BODY_BYTES: usize = 36;
const FILE_BYTES: usize = BODY_BYTES + 4;

/// The position up to which a WAL is known to be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Watermark {
    pub end: Position,
    pub epoch: u64,
    pub next_index: u64,
}

impl Watermark {
    /// Reads the file; `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// Fails only on a transient error, such as too many open files, which must not disable the
    /// check.
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Self>> {
        let mut bytes = [0; FILE_BYTES];
        match disk.open(path, OpenMode::Read).and_then(|file| file.read_at(0, &mut bytes)) {
            Ok(_) => Ok(Self::decode(&bytes)),
            Err(error) if is_transient(&error) => Err(error),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => {
                tracing::warn!(%error, file = %path.display(), "cannot read the WAL watermark; ignoring it");
                Ok(None)
            }
        }
    }

    fn encode(self) -> [u8; FILE_BYTES] {
        let mut bytes = [0; FILE_BYTES];
        let (body, crc) = bytes.split_at_mut(BODY_BYTES);
        let mut rest = &mut *body;
        rest.put_slice(MAGIC);
        rest.put_u32_le(FORMAT);
        rest.put_u64_le(self.end.0);
        rest.put_u64_le(self.epoch);
        rest.put_u64_le(self.next_index);
        crc.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; FILE_BYTES]) -> Option<Self> {
        let (body, crc) = bytes.split_at(BODY_BYTES);
        let mut rest = body.strip_prefix(MAGIC).filter(|_| crc32fast::hash(body).to_le_bytes() == crc)?;
        (rest.get_u32_le() == FORMAT).then(|| Self {
            end: Position(rest.get_u64_le()),
            epoch: rest.get_u64_le(),
            next_index: rest.get_u64_le(),
        })
    }
}

/// Keeps the file current. Owned by the WAL writer.
pub(super) struct WatermarkFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `None` until the file could be opened.
    file: Option<Arc<dyn File>>,
}

impl WatermarkFile {
    /// Creates a handle. The first [`WatermarkFile::advance`] opens the file.
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self { disk, path, file: None }
    }

    /// Records a durable position. A failure, as on a full disk, does not fail the WAL: the old
    /// content is still a lower bound, and the next call tries again.
    pub(crate) fn advance(&mut self, watermark: Watermark) -> io::Result<()> {
        self.write(watermark).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))
    }

    fn write(&mut self, watermark: Watermark) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(match self.disk.open(&self.path, OpenMode::Write) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.disk.open(&self.path, OpenMode::Create)?
                }
                opened => opened?,
            }),
        };
        file.write_at(0, &watermark.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fixture of format 1.
    const FORMAT_1: &[u8; FILE_BYTES] = b"kelsonwm\x01\x00\x00\x00\x00\x20\x00\x00\x07\x00\x00\x00\
        \x08\x07\x06\x05\x04\x03\x02\x01\x2c\x01\x00\x00\x00\x00\x00\x00\x39\x06\x10\xc6";

    #[test]
    fn format_1_is_stable_and_every_flipped_byte_is_rejected() {
        let watermark = Watermark { end: Position::new(7, 8192), epoch: 0x0102_0304_0506_0708, next_index: 300 };
        assert_eq!((&watermark.encode(), Watermark::decode(FORMAT_1)), (FORMAT_1, Some(watermark)));
        for at in 0..FILE_BYTES {
            let mut bytes = *FORMAT_1;
            bytes[at] ^= 1;
            assert_eq!(Watermark::decode(&bytes), None, "byte {at}");
        }
    }
}
