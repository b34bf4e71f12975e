//! Reads a file from the device instead of the page cache, for the scrubber.
//!
//! Direct I/O is preferred, because it leaves the cache alone: requests stay fast, and a cached page
//! may be the last intact copy of a bad sector. Without it, the file's pages are evicted first.

use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Once;
use std::{fs, io};

use kelson_base::os;

use super::{File, PAGE_BYTES};

/// The size of one direct read.
const READ_BYTES_MAX: usize = 1 << 20;

/// A read-only file that accepts any offset and length.
pub(super) struct UncachedFile {
    direct: Option<fs::File>,
    buffered: fs::File,
    eviction: Once,
}

impl UncachedFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let buffered = fs::File::open(path)?;
        let open_direct = |flag| fs::OpenOptions::new().read(true).custom_flags(flag).open(path);
        let direct = match os::fs::direct_io_flag().and_then(open_direct) {
            Err(error) if os::fs::is_refused(&error) => None,
            direct => Some(direct?),
        };
        Ok(Self { direct, buffered, eviction: Once::new() })
    }

    /// Fills a prefix of `buffer`, which is empty only at the end of the file.
    fn read_some(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(direct) = &self.direct {
            match read_aligned(direct, offset, buffer) {
                // The device may need a larger alignment.
                Err(error) if os::fs::is_refused(&error) => {}
                read => return read,
            }
        }
        self.eviction.call_once(|| {
            if let Err(error) = os::fs::evict_pages(&self.buffered) {
                tracing::debug!(%error, "cannot evict a file from the page cache");
            }
        });
        self.buffered.read_at(buffer, offset)
    }
}

fn read_aligned(file: &fs::File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let skipped = (offset % PAGE_BYTES as u64) as usize;
    let len = (skipped + buffer.len()).next_multiple_of(PAGE_BYTES).min(READ_BYTES_MAX);
    let mut bytes = vec![0_u8; len + PAGE_BYTES];
    let start = bytes.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
    let pages = &mut bytes[start..start + len];
    let read = file.read_at(pages, offset - skipped as u64)?.saturating_sub(skipped).min(buffer.len());
    buffer[..read].copy_from_slice(&pages[skipped..skipped + read]);
    Ok(read)
}

impl File for UncachedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match self.read_some(offset + read as u64, &mut buffer[read..]) {
                Ok(0) => break,
                Ok(bytes) => read += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn preallocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_all(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.buffered.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_any_range_with_and_without_direct_io() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let content: Vec<u8> = (0..READ_BYTES_MAX + 5000).map(|n| (n % 251) as u8).collect();
        fs::write(&file, &content).unwrap();
        let open = || UncachedFile::open(file.path()).unwrap();
        for file in [open(), UncachedFile { direct: None, ..open() }] {
            for (offset, len) in [(0, 1), (4095, 2), (7, content.len()), (content.len(), 9)] {
                let mut buffer = vec![0; len];
                let read = file.read_at(offset as u64, &mut buffer).unwrap();
                assert!(buffer[..read] == content[offset..content.len().min(offset + len)], "{len} bytes at {offset}");
            }
        }
    }
}
