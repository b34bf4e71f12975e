//! Files that are compressed and look to their readers as if they were not: a member's own snapshots, if they are long. While one is
//! written the one before is there, too, and each may hold as much as the member does.
//!
//! Only for what is written once, from its start to its end. The readers of images (`etcd_file`) take either kind.
//!
//! ```text
//! file  := "kelsonzs"  format:u32le (=1)  piece*  index
//! piece := PIECE_BYTES of the text, the last one fewer, as one frame of zstd
//! index := end:u64le*  text_bytes:u64le  crc32:u32le (of all before in it)            where each piece ends in the file
//! ```

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use zstd::stream::raw::CParameter;

use super::{File, Map};

const MAGIC: &[u8; 8] = b"kelsonzs";
const FORMAT: u32 = 1;
const HEAD_BYTES: usize = MAGIC.len() + 4;
const PIECE_BYTES: usize = 1 << 20;
/// No piece takes so much in the file.
const FRAME_BYTES_MAX: u64 = 2 * PIECE_BYTES as u64;
const NUMBER_BYTES: usize = 8;
const CRC_BYTES: usize = 4;
/// The quickest of zstd's usual levels.
const LEVEL: i32 = 1;
/// Pieces that a reader keeps at hand: in an image a branch lies behind the leaves that it leads to.
const RECENT_MAX: usize = 2;

/// Begins a compressed file in an empty one. It can be read, by others, once it was synced with all metadata, and takes nothing more then.
///
/// # Errors
/// The disk's.
pub fn write(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    file.write_at(0, &[&MAGIC[..], &FORMAT.to_le_bytes()].concat())?;
    Ok(Arc::new(Writing { file, written: Mutex::default() }))
}

/// What a text that is no longer than a piece would take in a file.
///
/// # Errors
/// When there is no memory for it.
pub fn bytes_of(text: &[u8]) -> io::Result<usize> {
    compress(text).map(|frame| frame.len())
}

fn compress(piece: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    // The versions of one object are much alike, and by itself this level looks back for half a piece.
    compressor.set_parameter(CParameter::WindowLog(PIECE_BYTES.ilog2()))?;
    compressor.compress(piece)
}

/// What was written to a file, whether it is compressed or not.
///
/// # Errors
/// The disk's; [`io::ErrorKind::InvalidData`] when it is damaged, or of a later version.
pub fn read(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    let mut head = [0; HEAD_BYTES];
    let read = file.read_at(0, &mut head)?;
    let Some(format) = head[..read].strip_prefix(MAGIC) else { return Ok(file) };
    if format != FORMAT.to_le_bytes() {
        return Err(damaged());
    }
    let end = file.len()?;
    let text_bytes_at = end.checked_sub((NUMBER_BYTES + CRC_BYTES) as u64).ok_or_else(damaged)?;
    let mut text_bytes = [0; NUMBER_BYTES];
    file.read_at(text_bytes_at, &mut text_bytes)?;
    let text_bytes = u64::from_le_bytes(text_bytes);
    let pieces = text_bytes.div_ceil(PIECE_BYTES as u64);
    let ends_at = pieces.checked_mul(NUMBER_BYTES as u64).and_then(|bytes| text_bytes_at.checked_sub(bytes));
    let ends_at = ends_at.filter(|at| *at >= HEAD_BYTES as u64).ok_or_else(damaged)?;
    let mut index = vec![0; (end - ends_at) as usize];
    let is_whole = file.read_at(ends_at, &mut index)? == index.len();
    let (numbers, crc) = index.split_last_chunk::<CRC_BYTES>().ok_or_else(damaged)?;
    if !is_whole || crc32fast::hash(numbers).to_le_bytes() != *crc {
        return Err(damaged());
    }
    let (numbers, _) = numbers.as_chunks::<NUMBER_BYTES>();
    let ends = numbers.iter().take(pieces as usize).map(|end| u64::from_le_bytes(*end)).collect();
    Ok(Arc::new(Reading { file, text_bytes, ends, recent: Mutex::default() }))
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a compressed file is not as it was written, or a newer kelson wrote it")
}

/// A file that is being written.
struct Writing {
    file: Arc<dyn File>,
    /// Held while something is added, so that there is one writer at a time.
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    text_bytes: u64,
    /// The end of the text, which is not in the file yet.
    piece: Vec<u8>,
    ends: Vec<u64>,
    /// Nothing can be added any more.
    is_whole: bool,
}

impl Written {
    /// Where the file ends so far.
    fn end(&self) -> u64 {
        self.ends.last().copied().unwrap_or(HEAD_BYTES as u64)
    }

    fn put_piece(&mut self, file: &dyn File) -> io::Result<()> {
        let frame = compress(&self.piece)?;
        let at = self.end();
        file.write_at(at, &frame)?;
        self.ends.push(at + frame.len() as u64);
        self.piece.clear();
        Ok(())
    }

    fn finish(&mut self, file: &dyn File) -> io::Result<()> {
        if !self.piece.is_empty() {
            self.put_piece(file)?;
        }
        let numbers = self.ends.iter().chain([&self.text_bytes]);
        let mut index: Vec<u8> = numbers.flat_map(|number| number.to_le_bytes()).collect();
        index.extend_from_slice(&crc32fast::hash(&index).to_le_bytes());
        file.write_at(self.end(), &index)?;
        self.is_whole = true;
        Ok(())
    }
}

impl File for Writing {
    fn read_at(&self, _offset: u64, _buffer: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn write_at(&self, offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        let mut written = self.written.lock();
        if offset != written.text_bytes || written.is_whole {
            let reason = "a compressed file is written once, from its start to its end";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        while !bytes.is_empty() {
            if written.piece.len() == PIECE_BYTES {
                written.put_piece(&*self.file)?;
            }
            let (part, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES - written.piece.len()));
            written.piece.extend_from_slice(part);
            written.text_bytes += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    fn preallocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// What is left of the last piece waits for more.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        let mut written = self.written.lock();
        if !written.is_whole {
            written.finish(&*self.file)?;
        }
        self.file.sync_all()
    }

    fn map(&self) -> io::Result<Arc<dyn Map>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.written.lock().text_bytes)
    }
}

/// A file that is whole.
struct Reading {
    file: Arc<dyn File>,
    text_bytes: u64,
    /// As many as there are pieces.
    ends: Vec<u64>,
    /// The pieces that were looked at last, the latest first.
    recent: Mutex<VecDeque<(usize, Vec<u8>)>>,
}

impl Reading {
    /// Makes a piece the latest of the recent ones.
    fn load<'a>(&self, recent: &'a mut VecDeque<(usize, Vec<u8>)>, number: usize) -> io::Result<&'a [u8]> {
        let place = recent.iter().position(|(found, _)| *found == number);
        let piece = match place.and_then(|place| recent.remove(place)) {
            Some(piece) => piece,
            None => (number, self.decompress(number)?),
        };
        recent.truncate(RECENT_MAX - 1);
        recent.push_front(piece);
        Ok(&recent[0].1)
    }

    /// A piece, which is as long as it must be.
    fn decompress(&self, number: usize) -> io::Result<Vec<u8>> {
        let from = number.checked_sub(1).map_or(HEAD_BYTES as u64, |before| self.ends[before]);
        let frame_bytes = self.ends[number].checked_sub(from).filter(|bytes| *bytes <= FRAME_BYTES_MAX);
        let mut frame = vec![0; frame_bytes.ok_or_else(damaged)? as usize];
        let read = self.file.read_at(from, &mut frame)?;
        let piece = zstd::bulk::decompress(&frame[..read], PIECE_BYTES).map_err(|_| damaged())?;
        let expected = (self.text_bytes - (number * PIECE_BYTES) as u64).min(PIECE_BYTES as u64);
        if piece.len() as u64 == expected { Ok(piece) } else { Err(damaged()) }
    }
}

impl File for Reading {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.text_bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut recent = self.recent.lock();
        let mut read = 0;
        while read < bytes {
            let at = offset + read as u64;
            let piece = self.load(&mut recent, (at / PIECE_BYTES as u64) as usize)?;
            let rest = &piece[(at % PIECE_BYTES as u64) as usize..];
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

    fn map(&self) -> io::Result<Arc<dyn Map>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.text_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::fs::{Disk, Open, SimDisk};

    const PATH: &str = "/file";

    /// It is long and says little.
    fn text(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| (at / 5000) as u8).collect()
    }

    fn put(disk: &SimDisk, text: &[u8]) {
        let file = write(disk.open(Path::new(PATH), Open::Create).unwrap()).unwrap();
        let mut at = 0;
        for part in text.chunks(300_000) {
            file.write_at(at, part).unwrap();
            at += part.len() as u64;
        }
        assert_eq!(file.len().unwrap(), text.len() as u64);
        file.sync_all().unwrap();
        assert!(file.write_at(at, b"more").is_err());
    }

    fn open(disk: &SimDisk) -> io::Result<Arc<dyn File>> {
        read(disk.open(Path::new(PATH), Open::Read)?)
    }

    #[test]
    fn a_file_reads_as_it_was_written_and_is_shorter() {
        for bytes in [0, 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES + 5000] {
            let (disk, text) = (SimDisk::new(), text(bytes));
            put(&disk, &text);
            let file = open(&disk).unwrap();
            assert_eq!(file.len().unwrap(), bytes as u64);
            for at in [0, 1, PIECE_BYTES - 3, 2 * PIECE_BYTES, 5, bytes] {
                let mut found = vec![0; PIECE_BYTES + 9];
                let count = file.read_at(at as u64, &mut found).unwrap();
                let there = text.get(at..).unwrap_or_default();
                assert!(found[..count] == there[..there.len().min(found.len())], "{bytes} bytes from {at} on");
            }
            let stored = disk.open(Path::new(PATH), Open::Read).unwrap().len().unwrap();
            assert!(stored < 100 + bytes as u64 / 50, "{stored} bytes for {bytes}");
        }
    }

    #[test]
    fn what_comes_again_at_the_other_end_of_a_piece_is_there_once() {
        let next = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        let once: Vec<u8> = std::iter::successors(Some(1), next).map(|x| (x >> 56) as u8).take(4 << 10).collect();
        let text = [&once[..], &vec![0; PIECE_BYTES - 2 * once.len()], &once].concat();
        let bytes = bytes_of(&text).unwrap();
        assert!((once.len()..once.len() * 3 / 2).contains(&bytes), "{bytes} bytes");
    }

    #[test]
    fn other_files_are_read_as_they_are() {
        let disk = SimDisk::new();
        disk.open(Path::new(PATH), Open::Create).unwrap().write_at(0, b"in clear").unwrap();
        let mut found = [0; 20];
        assert_eq!(open(&disk).unwrap().read_at(3, &mut found).unwrap(), 5);
        assert_eq!(found[..5], *b"clear");
    }

    #[test]
    fn whatever_is_damaged_is_an_error_or_as_long_as_before() {
        let (disk, text) = (SimDisk::new(), text(PIECE_BYTES + 9));
        put(&disk, &text);
        let stored = disk.open(Path::new(PATH), Open::Read).unwrap().len().unwrap();
        let index_at = stored - (3 * NUMBER_BYTES + CRC_BYTES) as u64;
        let mut found = vec![0; text.len()];
        for at in (MAGIC.len() as u64..index_at).step_by(5).chain(index_at..stored) {
            disk.flip_bit(Path::new(PATH), at, 2).unwrap();
            match open(&disk) {
                Ok(file) => {
                    assert!(at < index_at, "byte {at} of {stored}");
                    let count = file.read_at(0, &mut found).unwrap_or(text.len());
                    assert_eq!(count, text.len());
                }
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData),
            }
            disk.flip_bit(Path::new(PATH), at, 2).unwrap();
        }
        assert_eq!(open(&disk).unwrap().read_at(0, &mut found).unwrap(), text.len());
        assert!(found == text);
    }
}
