//! How a copy gets from who writes it to those who read it, in parts of equal length: through memory as long as they keep up, and
//! else through a file. So nobody holds up the writer for long, for whom the state of one moment is kept, and a quick client costs the
//! disk nothing.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::base::clock::Clock;
use crate::storage::fs::{self, File};

/// Bytes of each part but the last.
pub const CHUNK_BYTES: usize = 128 << 10;
/// Parts of one copy that are in memory at most.
const MEMORY_CHUNKS_MAX: usize = if cfg!(test) { 4 } else { 32 };
/// The writer waits for readers as long as it has not been slower than this. So the file grows no faster, either.
const BYTES_PER_SECOND_MIN: f64 = (64 << 20) as f64;
/// So much of the file may wait in the system's cache: it has mostly been read, and is gone, before it is written to the disk.
const CACHED_BYTES_MAX: u64 = 256 << 20;

/// Leads to the next part that is in memory, once there is one. A part goes when all readers are behind it.
type Link = Arc<OnceLock<MemoryChunk>>;

struct MemoryChunk {
    offset: u64,
    bytes: Bytes,
    next: Link,
}

/// Memory of a part, which goes back to the writer.
struct PooledBuffer {
    bytes: Vec<u8>,
    recycle: SyncSender<Vec<u8>>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        // There is room for all of them, unless the writer is done.
        drop(self.recycle.try_send(std::mem::take(&mut self.bytes)));
    }
}

/// Takes a copy from its start to its end.
pub struct Writer {
    file: Arc<dyn File>,
    file_bytes: u64,
    /// Of the parts that are there.
    bytes: u64,
    /// The next one, as far as it is filled.
    current: Vec<u8>,
    tail: Link,
    free: Receiver<Vec<u8>>,
    recycle: SyncSender<Vec<u8>>,
    /// Begins with the writer.
    clock: Clock,
}

/// How far a reader is.
#[derive(Clone)]
pub struct Position {
    offset: u64,
    file_offset: u64,
    link: Link,
}

/// Where a part is.
pub enum Chunk {
    /// Here.
    Memory(Bytes),
    /// In the file, for whoever may block.
    Spilled(SpilledChunk),
}

/// A part in the file.
pub struct SpilledChunk {
    offset: u64,
    bytes: usize,
}

/// The writer for an empty file, and where each reader begins.
pub fn create(file: Arc<dyn File>) -> (Writer, Position) {
    let (recycle, free) = sync_channel(MEMORY_CHUNKS_MAX);
    (0..MEMORY_CHUNKS_MAX).for_each(|_| drop(recycle.try_send(Vec::new())));
    let (link, clock) = (Link::default(), Clock::system());
    let writer =
        Writer { file, file_bytes: 0, bytes: 0, current: Vec::new(), tail: link.clone(), free, recycle, clock };
    (writer, Position { offset: 0, file_offset: 0, link })
}

impl Writer {
    /// How much can be read.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes as much as belongs to the next part, and says how much that was. Blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = bytes.len().min(CHUNK_BYTES - self.current.len());
        self.current.extend_from_slice(&bytes[..accepted]);
        if self.current.len() == CHUNK_BYTES {
            self.finish_chunk()?;
        }
        Ok(accepted)
    }

    /// Lets everything be read; nothing may be added behind a part that is short. Blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn finish_chunk(&mut self) -> io::Result<()> {
        let (offset, end) = (self.bytes, self.bytes + self.current.len() as u64);
        if offset == end {
            return Ok(());
        }
        let timeout = Duration::from_secs_f64(end as f64 / BYTES_PER_SECOND_MIN).saturating_sub(self.clock.now());
        // In a simulation nothing blocks.
        match self.free.recv_timeout(if cfg!(feature = "simulation") { Duration::ZERO } else { timeout }) {
            Ok(free) => {
                let buffer =
                    PooledBuffer { bytes: std::mem::replace(&mut self.current, free), recycle: self.recycle.clone() };
                let next = Link::default();
                let link = std::mem::replace(&mut self.tail, next.clone());
                link.get_or_init(|| MemoryChunk { offset, bytes: Bytes::from_owner(buffer), next });
            }
            Err(_) => {
                match self.file_bytes < CACHED_BYTES_MAX {
                    true => self.file.write_at(self.file_bytes, &self.current)?,
                    false => fs::write_with_periodic_sync(&*self.file, self.file_bytes, &self.current)?,
                }
                self.file_bytes += end - offset;
            }
        }
        self.current.clear();
        self.bytes = end;
        Ok(())
    }
}

impl Position {
    /// Goes behind the next part, which ends at `end`; the writer must have come so far.
    pub fn advance(&mut self, end: u64) -> Chunk {
        let offset = std::mem::replace(&mut self.offset, end);
        if let Some(chunk) = self.link.get().filter(|chunk| chunk.offset == offset) {
            let (bytes, next) = (chunk.bytes.clone(), chunk.next.clone());
            self.link = next;
            return Chunk::Memory(bytes);
        }
        let spilled = SpilledChunk { offset: self.file_offset, bytes: (end - offset) as usize };
        self.file_offset += end - offset;
        Chunk::Spilled(spilled)
    }
}

impl SpilledChunk {
    /// Its bytes. Blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn read(&self, file: &dyn File) -> io::Result<Bytes> {
        let mut bytes = BytesMut::zeroed(self.bytes);
        match file.read_at(self.offset, &mut bytes)? == self.bytes {
            true => Ok(bytes.freeze()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::fs::{Disk, OpenMode, SimDisk};

    #[test]
    fn chunks_spill_only_while_a_reader_lags() {
        let file = SimDisk::new().open(Path::new("/copy"), OpenMode::Create).unwrap();
        let (mut writer, mut fast) = create(file.clone());
        let mut slow = fast.clone();
        let read = |position: &mut Position, index: usize| {
            let (bytes, in_memory) = match position.advance(((index + 1) * CHUNK_BYTES) as u64) {
                Chunk::Memory(bytes) => (bytes, true),
                Chunk::Spilled(spilled) => (spilled.read(&*file).unwrap(), false),
            };
            assert!(bytes == vec![index as u8; CHUNK_BYTES], "chunk {index}");
            in_memory
        };
        let mut was_in_memory = Vec::new();
        for index in 0..20 {
            assert_eq!(writer.append(&vec![index as u8; CHUNK_BYTES + 1]).unwrap(), CHUNK_BYTES);
            was_in_memory.push(read(&mut fast, index));
            // It sleeps for seven parts, and keeps up from then on.
            for index in if index == 6 { 0..7 } else { index.max(7)..index + 1 } {
                assert_eq!(read(&mut slow, index), was_in_memory[index]);
            }
        }
        let spilled: Vec<_> = (0..20).filter(|index| !was_in_memory[*index]).collect();
        assert_eq!((spilled, file.len().unwrap()), (vec![4, 5, 6], 3 * CHUNK_BYTES as u64));
    }
}
