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
pub const PART_BYTES: usize = 128 << 10;
/// Parts of one copy that are in memory at most.
const HELD_MAX: usize = if cfg!(test) { 4 } else { 32 };
/// The writer waits for readers as long as it has not been slower than this. So the file grows no faster, either.
const BYTES_PER_SECOND_MIN: f64 = (64 << 20) as f64;
/// So much of the file may wait in the system's cache: it has mostly been read, and is gone, before it is written to the disk.
const CACHED_BYTES_MAX: u64 = 256 << 20;

/// Leads to the next part that is in memory, once there is one. A part goes when all readers are behind it.
type Link = Arc<OnceLock<Held>>;

struct Held {
    at: u64,
    bytes: Bytes,
    next: Link,
}

/// Memory of a part, which goes back to the writer.
struct Buffer {
    bytes: Vec<u8>,
    back: SyncSender<Vec<u8>>,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // There is room for all of them, unless the writer is done.
        drop(self.back.try_send(std::mem::take(&mut self.bytes)));
    }
}

/// Takes a copy from its start to its end.
pub struct Writer {
    file: Arc<dyn File>,
    file_bytes: u64,
    /// Of the parts that are there.
    bytes: u64,
    /// The next one, as far as it is filled.
    open: Vec<u8>,
    last: Link,
    free: Receiver<Vec<u8>>,
    back: SyncSender<Vec<u8>>,
    /// Begins with the writer.
    clock: Clock,
}

/// How far a reader is.
#[derive(Clone)]
pub struct Position {
    at: u64,
    in_file: u64,
    link: Link,
}

/// Where a part is.
pub enum Part {
    /// Here.
    Held(Bytes),
    /// In the file, for whoever may block.
    Filed(Filed),
}

/// A part in the file.
pub struct Filed {
    at: u64,
    bytes: usize,
}

/// The writer for an empty file, and where each reader begins.
pub fn begin(file: Arc<dyn File>) -> (Writer, Position) {
    let (back, free) = sync_channel(HELD_MAX);
    (0..HELD_MAX).for_each(|_| drop(back.try_send(Vec::new())));
    let (link, clock) = (Link::default(), Clock::system());
    let writer = Writer { file, file_bytes: 0, bytes: 0, open: Vec::new(), last: link.clone(), free, back, clock };
    (writer, Position { at: 0, in_file: 0, link })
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
    pub fn add(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES - self.open.len());
        self.open.extend_from_slice(&bytes[..taken]);
        if self.open.len() == PART_BYTES {
            self.end_part()?;
        }
        Ok(taken)
    }

    /// Lets everything be read; nothing may be added behind a part that is short. Blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn end_part(&mut self) -> io::Result<()> {
        let (at, end) = (self.bytes, self.bytes + self.open.len() as u64);
        if at == end {
            return Ok(());
        }
        let patience = Duration::from_secs_f64(end as f64 / BYTES_PER_SECOND_MIN).saturating_sub(self.clock.now());
        // In a simulation nothing blocks.
        match self.free.recv_timeout(if cfg!(feature = "simulation") { Duration::ZERO } else { patience }) {
            Ok(free) => {
                let buffer = Buffer { bytes: std::mem::replace(&mut self.open, free), back: self.back.clone() };
                let next = Link::default();
                let link = std::mem::replace(&mut self.last, next.clone());
                link.get_or_init(|| Held { at, bytes: Bytes::from_owner(buffer), next });
            }
            Err(_) => {
                match self.file_bytes < CACHED_BYTES_MAX {
                    true => self.file.write_at(self.file_bytes, &self.open)?,
                    false => fs::write_paced(&*self.file, self.file_bytes, &self.open)?,
                }
                self.file_bytes += end - at;
            }
        }
        self.open.clear();
        self.bytes = end;
        Ok(())
    }
}

impl Position {
    /// Goes behind the next part, which ends at `end`; the writer must have come so far.
    pub fn advance(&mut self, end: u64) -> Part {
        let at = std::mem::replace(&mut self.at, end);
        if let Some(held) = self.link.get().filter(|held| held.at == at) {
            let (bytes, next) = (held.bytes.clone(), held.next.clone());
            self.link = next;
            return Part::Held(bytes);
        }
        let filed = Filed { at: self.in_file, bytes: (end - at) as usize };
        self.in_file += end - at;
        Part::Filed(filed)
    }
}

impl Filed {
    /// Its bytes. Blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn read(&self, file: &dyn File) -> io::Result<Bytes> {
        let mut bytes = BytesMut::zeroed(self.bytes);
        match file.read_at(self.at, &mut bytes)? == self.bytes {
            true => Ok(bytes.freeze()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::fs::{Disk, Open, SimDisk};

    #[test]
    fn only_what_a_reader_is_too_far_behind_for_goes_through_the_file() {
        let file = SimDisk::new().open(Path::new("/copy"), Open::Create).unwrap();
        let (mut writer, mut quick) = begin(file.clone());
        let mut slow = quick.clone();
        let read = |position: &mut Position, number: usize| {
            let (bytes, is_held) = match position.advance(((number + 1) * PART_BYTES) as u64) {
                Part::Held(bytes) => (bytes, true),
                Part::Filed(filed) => (filed.read(&*file).unwrap(), false),
            };
            assert!(bytes == vec![number as u8; PART_BYTES], "part {number}");
            is_held
        };
        let mut were_held = Vec::new();
        for number in 0..20 {
            assert_eq!(writer.add(&vec![number as u8; PART_BYTES + 1]).unwrap(), PART_BYTES);
            were_held.push(read(&mut quick, number));
            // It sleeps for seven parts, and keeps up from then on.
            for number in if number == 6 { 0..7 } else { number.max(7)..number + 1 } {
                assert_eq!(read(&mut slow, number), were_held[number]);
            }
        }
        let filed: Vec<_> = (0..20).filter(|number| !were_held[*number]).collect();
        assert_eq!((filed, file.len().unwrap()), (vec![4, 5, 6], 3 * PART_BYTES as u64));
    }
}
