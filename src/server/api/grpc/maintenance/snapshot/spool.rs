//! Spool that passes a snapshot from its writer to its readers in fixed-size chunks.
//!
//! Chunks stay in memory while the readers keep up, and spill to a file otherwise. A fast client
//! thus causes no disk I/O, and a slow client cannot stall the writer, which pins the data
//! files. A spool without a file makes the writer wait for its reader instead.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kelson_base::clock::Clock;
use kelson_base::memory_budget;
use kelson_base::tunable::Tunable;
use kelson_store::storage::fs::{self, File};

/// Size of every chunk except the last.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;
/// Maximum number of chunks in memory per spool.
const MEMORY_CHUNKS_MAX: Tunable<usize> = Tunable::new(32, 4);
/// The writer waits for readers only while its average rate stays above this value. This also caps
/// the growth rate of the spill file.
const BYTES_PER_SECOND_MIN: f64 = (64 << 20) as f64;
/// Bytes spilled without paced writeback. They are usually read and deleted before the page cache
/// writes them to disk.
const CACHED_BYTES_MAX: u64 = 256 << 20;
/// The interval at which a writer that waits for its reader checks for its eviction.
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns true if the data files of an export must be released.
pub(crate) type EvictionCheck = Box<dyn Fn() -> bool + Send>;

/// Link to the next in-memory chunk, set when that chunk is written. A chunk is freed once all
/// readers have passed it.
type Link = Arc<OnceLock<MemoryChunk>>;

struct MemoryChunk {
    offset: u64,
    bytes: Bytes,
    next: Link,
}

/// A chunk's buffer, returned to the writer on drop.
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
        // The channel has capacity for every buffer, so this fails only if the writer is gone.
        drop(self.recycle.try_send(std::mem::take(&mut self.bytes)));
    }
}

/// The writing end of a spool.
pub(crate) struct Writer {
    file: Option<Arc<dyn File>>,
    file_bytes: u64,
    /// Total size of the finished chunks.
    bytes: u64,
    /// The chunk being filled.
    current: Vec<u8>,
    tail: Link,
    free: Receiver<Vec<u8>>,
    recycle: SyncSender<Vec<u8>>,
    /// Measures the time since the writer was created.
    clock: Clock,
    pub(crate) is_evicted: Option<EvictionCheck>,
}

/// A reader's position in the spool.
#[derive(Clone)]
pub(crate) struct Position {
    offset: u64,
    file_offset: u64,
    link: Link,
}

/// A chunk returned to a reader.
pub(crate) enum Chunk {
    /// The chunk is in memory.
    Memory(Bytes),
    /// The chunk must be read from the spill file, on a blocking thread.
    Spilled(SpilledChunk),
}

/// Location of a chunk in the spill file.
pub(crate) struct SpilledChunk {
    offset: u64,
    bytes: usize,
}

/// Creates a spool, with an empty spill file or none. Returns the writer and the start position.
pub(crate) fn create(file: Option<Arc<dyn File>>) -> (Writer, Position) {
    let chunks = MEMORY_CHUNKS_MAX.get().min(memory_budget::SNAPSHOT_CHUNKS.bytes() / CHUNK_BYTES);
    let (recycle, free) = sync_channel(chunks);
    (0..chunks).for_each(|_| drop(recycle.try_send(Vec::new())));
    let (link, clock) = (Link::default(), Clock::system());
    let writer = Writer {
        file,
        file_bytes: 0,
        bytes: 0,
        current: Vec::new(),
        tail: link.clone(),
        free,
        recycle,
        clock,
        is_evicted: None,
    };
    (writer, Position { offset: 0, file_offset: 0, link })
}

impl Writer {
    /// Returns the number of bytes available to readers.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends as much of `bytes` as fits in the current chunk and returns that length. May block.
    ///
    /// # Errors
    /// Fails if the spill file cannot be written.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = bytes.len().min(CHUNK_BYTES - self.current.len());
        self.current.extend_from_slice(&bytes[..accepted]);
        if self.current.len() == CHUNK_BYTES {
            self.finish_chunk()?;
        }
        Ok(accepted)
    }

    /// A reader that is dropped returns its buffers too.
    fn wait_for_buffer(&self) -> io::Result<Vec<u8>> {
        while !self.is_evicted.as_ref().is_some_and(|is_evicted| is_evicted()) {
            if let Ok(buffer) = self.free.recv_timeout(EVICTION_POLL_INTERVAL) {
                return Ok(buffer);
            }
        }
        Err(io::Error::other("the member needed the disk space of this download; request the snapshot again"))
    }

    /// Publishes the current chunk. Nothing may be appended after a short chunk. May block.
    ///
    /// # Errors
    /// Fails if the spill file cannot be written.
    pub(crate) fn finish_chunk(&mut self) -> io::Result<()> {
        let (offset, end) = (self.bytes, self.bytes + self.current.len() as u64);
        if offset == end {
            return Ok(());
        }
        let timeout = Duration::from_secs_f64(end as f64 / BYTES_PER_SECOND_MIN).saturating_sub(self.clock.now());
        // The simulation must not block.
        let timeout = if cfg!(feature = "simulation") { Duration::ZERO } else { timeout };
        let free = match &self.file {
            Some(file) => self.free.recv_timeout(timeout).map_err(|_| file),
            None => Ok(self.wait_for_buffer()?),
        };
        match free {
            Ok(free) => {
                let buffer =
                    PooledBuffer { bytes: std::mem::replace(&mut self.current, free), recycle: self.recycle.clone() };
                let next = Link::default();
                let link = std::mem::replace(&mut self.tail, next.clone());
                link.get_or_init(|| MemoryChunk { offset, bytes: Bytes::from_owner(buffer), next });
            }
            Err(file) => {
                match self.file_bytes < CACHED_BYTES_MAX {
                    true => file.write_at(self.file_bytes, &self.current)?,
                    false => fs::write_with_periodic_sync(&**file, self.file_bytes, &self.current)?,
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
    /// Returns the next chunk, which ends at offset `end`. The writer must already have published
    /// it.
    pub(crate) fn advance(&mut self, end: u64) -> Chunk {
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
    /// Reads the chunk from `file`. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error or a short read.
    pub(crate) fn read(&self, file: &dyn File) -> io::Result<Bytes> {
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
    use kelson_store::storage::fs::{Disk, OpenMode, SimDisk};

    #[test]
    fn chunks_spill_only_while_a_reader_lags() {
        let file = SimDisk::new().open(Path::new("/copy"), OpenMode::Create).unwrap();
        let (mut writer, mut fast) = create(Some(file.clone()));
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
            // The slow reader stalls for seven chunks and then keeps up.
            for index in if index == 6 { 0..7 } else { index.max(7)..index + 1 } {
                assert_eq!(read(&mut slow, index), was_in_memory[index]);
            }
        }
        let spilled: Vec<_> = (0..20).filter(|index| !was_in_memory[*index]).collect();
        assert_eq!((spilled, file.len().unwrap()), (vec![4, 5, 6], 3 * CHUNK_BYTES as u64));
    }
}
