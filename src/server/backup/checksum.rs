//! The checksum with which a store compares what it has read back with what it wrote.

use std::io::{self, Read, Write};

/// The length and CRC-32 of the bytes written to it. Not CRC-32C, because the records of a segment
/// contain their own.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Checksum {
    pub bytes: u64,
    crc: u32,
}

impl Checksum {
    /// Reads `content` to its end.
    pub(crate) fn of(mut content: impl Read) -> io::Result<Self> {
        let mut checksum = Self::default();
        io::copy(&mut content, &mut checksum)?;
        Ok(checksum)
    }
}

impl Write for Checksum {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        hasher.update(chunk);
        *self = Self { bytes: self.bytes + chunk.len() as u64, crc: hasher.finalize() };
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
