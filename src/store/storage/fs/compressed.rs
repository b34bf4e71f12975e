//! The zstd container of compressed base backups, and of the snapshots and index images of earlier
//! releases. It supports random reads. The readers in `storage::etcd_snapshot` accept both compressed
//! and plain files.
//!
//! ```text
//! file  := "kelsonzs"  format:u32le (=1)  chunk*  index
//! chunk := one zstd frame of CHUNK_BYTES uncompressed bytes; the last may have fewer
//! index := end:u64le*  data_bytes:u64le  crc32:u32le
//! ```
//!
//! Each `end` is the file offset at which a chunk ends, and `data_bytes` is the uncompressed
//! length. The CRC covers the rest of the index.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;

use kelson_base::chunk_reader::{ChunkReader, read_chunk};
use parking_lot::Mutex;

use super::File;

const MAGIC: &[u8; 8] = b"kelsonzs";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = MAGIC.len() + 4;
const CHUNK_BYTES: usize = 1 << 20;
/// Upper bound on the compressed size of a chunk.
const FRAME_BYTES_MAX: u64 = 2 * CHUNK_BYTES as u64;
/// The fastest of zstd's standard levels.
const LEVEL: i32 = 1;
const U64_BYTES: usize = 8;
const CRC_BYTES: usize = 4;
/// Number of chunks that a reader caches. In a bbolt image a branch comes after its leaves, so
/// reads alternate between two positions.
const CACHED_CHUNKS_MAX: usize = 2;

/// Returns the content of a compressed file that holds `data`.
#[cfg(test)]
pub fn encode(data: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    encode_stream(data).read_to_end(&mut file).expect("zstd accepts any input");
    file
}

/// The index of the chunks that a stream has passed.
#[derive(Default)]
struct Index {
    ends: Vec<u64>,
    data_bytes: u64,
}

impl Index {
    fn add(&mut self, frame_bytes: usize, chunk_bytes: usize) {
        let start = self.ends.last().copied().unwrap_or(HEADER_BYTES as u64);
        self.ends.push(start + frame_bytes as u64);
        self.data_bytes += chunk_bytes as u64;
    }

    fn encode(&self) -> Vec<u8> {
        let mut out: Vec<u8> = self.ends.iter().chain([&self.data_bytes]).flat_map(|n| n.to_le_bytes()).collect();
        out.extend(crc32fast::hash(&out).to_le_bytes());
        out
    }
}

fn header() -> Vec<u8> {
    [&MAGIC[..], &FORMAT.to_le_bytes()].concat()
}

/// Compresses `data` as it is read.
pub fn encode_stream(mut data: impl Read) -> impl Read {
    let mut pending_index = Some(Index::default());
    io::Cursor::new(header()).chain(ChunkReader::new(move || {
        let Some(index) = &mut pending_index else { return Ok(None) };
        let Some(chunk) = read_chunk(&mut data, CHUNK_BYTES)? else {
            return Ok(pending_index.take().map(|index| index.encode().into()));
        };
        let frame = zstd::bulk::compress(&chunk, LEVEL)?;
        index.add(frame.len(), chunk.len());
        Ok(Some(frame.into()))
    }))
}

/// Like [`reader`], for a stream.
///
/// # Errors
/// The errors of `stream` pass through unchanged. Corruption is [`io::ErrorKind::InvalidData`].
pub fn decode_stream<'a>(mut stream: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let start = read_chunk(&mut stream, HEADER_BYTES)?.unwrap_or_default();
    if !start.starts_with(MAGIC) {
        return Ok(Box::new(io::Cursor::new(start).chain(stream)));
    }
    if start != header() {
        return Err(corrupt());
    }
    let mut index = Index::default();
    let mut buffer = Vec::new();
    Ok(Box::new(ChunkReader::new(move || {
        stream.by_ref().take(FRAME_BYTES_MAX.saturating_sub(buffer.len() as u64)).read_to_end(&mut buffer)?;
        // The first number of the index is too small to be mistaken for the magic number of a frame.
        let Ok(frame_bytes) = zstd::zstd_safe::find_frame_compressed_size(&buffer) else {
            let expected = index.encode();
            stream.by_ref().take(expected.len() as u64).read_to_end(&mut buffer)?;
            return if buffer == expected { Ok(None) } else { Err(corrupt()) };
        };
        // Only the last chunk may be short, which also bounds the index.
        if index.data_bytes != index.ends.len() as u64 * CHUNK_BYTES as u64 {
            return Err(corrupt());
        }
        let chunk = zstd::bulk::decompress(&buffer[..frame_bytes], CHUNK_BYTES).map_err(|_| corrupt())?;
        buffer.drain(..frame_bytes);
        index.add(frame_bytes, chunk.len());
        Ok(Some(chunk.into()))
    })))
}

/// Wraps `file` in a decompressing reader, or returns it unchanged if it is not compressed.
///
/// # Errors
/// Returns I/O errors, or [`io::ErrorKind::InvalidData`] if the file is corrupt or has a newer
/// format.
pub fn reader(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    let mut header = [0; HEADER_BYTES];
    let read = file.read_at(0, &mut header)?;
    let Some(format) = header[..read].strip_prefix(MAGIC) else { return Ok(file) };
    if format != FORMAT.to_le_bytes() {
        return Err(corrupt());
    }
    let end = file.len()?;
    let trailer_offset = end.checked_sub((U64_BYTES + CRC_BYTES) as u64).ok_or_else(corrupt)?;
    let mut data_bytes = [0; U64_BYTES];
    file.read_at(trailer_offset, &mut data_bytes)?;
    let data_bytes = u64::from_le_bytes(data_bytes);
    let chunks = data_bytes.div_ceil(CHUNK_BYTES as u64);
    let index_offset = chunks.checked_mul(U64_BYTES as u64).and_then(|bytes| trailer_offset.checked_sub(bytes));
    let index_offset = index_offset.filter(|offset| *offset >= HEADER_BYTES as u64).ok_or_else(corrupt)?;
    let mut index = vec![0; (end - index_offset) as usize];
    let is_complete = file.read_at(index_offset, &mut index)? == index.len();
    let (numbers, crc) = index.split_last_chunk::<CRC_BYTES>().ok_or_else(corrupt)?;
    if !is_complete || crc32fast::hash(numbers).to_le_bytes() != *crc {
        return Err(corrupt());
    }
    let (numbers, _) = numbers.as_chunks::<U64_BYTES>();
    let ends = numbers.iter().take(chunks as usize).map(|end| u64::from_le_bytes(*end)).collect();
    Ok(Arc::new(CompressedReader { file, data_bytes, ends, cache: Mutex::default() }))
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a compressed file is corrupt or was written by a newer kelson")
}

/// A read-only [`File`] that decompresses chunks on demand.
struct CompressedReader {
    file: Arc<dyn File>,
    data_bytes: u64,
    /// The end offset of each chunk.
    ends: Vec<u64>,
    /// LRU cache of decompressed chunks, most recent first.
    cache: Mutex<VecDeque<(usize, Vec<u8>)>>,
}

impl CompressedReader {
    /// Returns a chunk and moves it to the front of the cache.
    fn load<'a>(&self, cache: &'a mut VecDeque<(usize, Vec<u8>)>, number: usize) -> io::Result<&'a [u8]> {
        let position = cache.iter().position(|(cached, _)| *cached == number);
        let chunk = match position.and_then(|position| cache.remove(position)) {
            Some(chunk) => chunk,
            None => (number, self.decompress(number)?),
        };
        cache.truncate(CACHED_CHUNKS_MAX - 1);
        cache.push_front(chunk);
        Ok(&cache[0].1)
    }

    /// Reads and decompresses a chunk, and checks its length.
    fn decompress(&self, number: usize) -> io::Result<Vec<u8>> {
        let from = number.checked_sub(1).map_or(HEADER_BYTES as u64, |previous| self.ends[previous]);
        let frame_bytes = self.ends[number].checked_sub(from).filter(|bytes| *bytes <= FRAME_BYTES_MAX);
        let mut frame = vec![0; frame_bytes.ok_or_else(corrupt)? as usize];
        let read = self.file.read_at(from, &mut frame)?;
        let chunk = zstd::bulk::decompress(&frame[..read], CHUNK_BYTES).map_err(|_| corrupt())?;
        let expected = (self.data_bytes - (number * CHUNK_BYTES) as u64).min(CHUNK_BYTES as u64);
        if chunk.len() as u64 == expected { Ok(chunk) } else { Err(corrupt()) }
    }
}

impl File for CompressedReader {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.data_bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut cache = self.cache.lock();
        let mut read = 0;
        while read < bytes {
            let position = offset + read as u64;
            let chunk = self.load(&mut cache, (position / CHUNK_BYTES as u64) as usize)?;
            let rest = &chunk[(position % CHUNK_BYTES as u64) as usize..];
            let part = rest.len().min(bytes - read);
            buffer[read..read + part].copy_from_slice(&rest[..part]);
            read += part;
        }
        Ok(read)
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn preallocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.data_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::fs::{Disk, OpenMode, SimDisk};

    const PATH: &str = "/file";

    /// Returns highly compressible data.
    fn compressible_data(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|offset| (offset / 5000) as u8).collect()
    }

    fn put(disk: &SimDisk, data: &[u8]) {
        disk.open(Path::new(PATH), OpenMode::Create).unwrap().write_at(0, &encode(data)).unwrap();
    }

    fn open(disk: &SimDisk) -> io::Result<Arc<dyn File>> {
        reader(disk.open(Path::new(PATH), OpenMode::Read)?)
    }

    #[test]
    fn file_round_trips_and_shrinks() {
        for bytes in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 5000] {
            let (disk, data) = (SimDisk::new(), compressible_data(bytes));
            put(&disk, &data);
            let file = open(&disk).unwrap();
            assert_eq!(file.len().unwrap(), bytes as u64);
            for offset in [0, 1, CHUNK_BYTES - 3, 2 * CHUNK_BYTES, 5, bytes] {
                let mut buffer = vec![0; CHUNK_BYTES + 9];
                let count = file.read_at(offset as u64, &mut buffer).unwrap();
                let expected = data.get(offset..).unwrap_or_default();
                assert!(
                    buffer[..count] == expected[..expected.len().min(buffer.len())],
                    "{bytes} bytes from {offset} on"
                );
            }
            let stored = disk.open(Path::new(PATH), OpenMode::Read).unwrap().len().unwrap();
            assert!(stored < 100 + bytes as u64 / 50, "{stored} bytes for {bytes}");
        }
    }

    #[test]
    fn uncompressed_file_passes_through() {
        let disk = SimDisk::new();
        disk.open(Path::new(PATH), OpenMode::Create).unwrap().write_at(0, b"raw text").unwrap();
        let mut buffer = [0; 20];
        assert_eq!(open(&disk).unwrap().read_at(3, &mut buffer).unwrap(), 5);
        assert_eq!(buffer[..5], *b" text");
    }

    #[test]
    fn corruption_fails_or_preserves_length() {
        let (disk, data) = (SimDisk::new(), compressible_data(CHUNK_BYTES + 9));
        put(&disk, &data);
        let stored = disk.open(Path::new(PATH), OpenMode::Read).unwrap().len().unwrap();
        let index_offset = stored - (3 * U64_BYTES + CRC_BYTES) as u64;
        let mut buffer = vec![0; data.len()];
        for offset in (MAGIC.len() as u64..index_offset).step_by(5).chain(index_offset..stored) {
            disk.flip_bit(Path::new(PATH), offset, 2).unwrap();
            match open(&disk) {
                Ok(file) => {
                    assert!(offset < index_offset, "byte {offset} of {stored}");
                    let count = file.read_at(0, &mut buffer).unwrap_or(data.len());
                    assert_eq!(count, data.len());
                }
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData),
            }
            disk.flip_bit(Path::new(PATH), offset, 2).unwrap();
        }
        assert_eq!(open(&disk).unwrap().read_at(0, &mut buffer).unwrap(), data.len());
        assert!(buffer == data);
    }
}
