//! A disk that says how much of its files is read and written, for commands that show how far they are. It changes nothing of what
//! passes, and who reads or writes need not know of it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Disk, File, Kind, Lock, Map, Open, Space};

/// Hears how many bytes are done, and of how many; on any thread.
pub type Note = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// A disk over another, which tells `note` after each read and each write how many bytes all of them have come to, of
/// `expected_bytes` and never more. Its files cannot be mapped, for nobody could count what is read then.
pub fn on(disk: Arc<dyn Disk>, expected_bytes: u64, note: Note) -> Arc<dyn Disk> {
    Arc::new(CountedDisk { disk, count: Arc::new(Count { bytes: AtomicU64::new(0), expected_bytes, note }) })
}

struct Count {
    bytes: AtomicU64,
    expected_bytes: u64,
    note: Note,
}

impl Count {
    fn add(&self, bytes: usize) {
        let bytes = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        (self.note)(bytes.min(self.expected_bytes), self.expected_bytes);
    }
}

struct CountedDisk {
    disk: Arc<dyn Disk>,
    count: Arc<Count>,
}

impl Disk for CountedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(CountedFile { file: self.disk.open(path, how)?, count: self.count.clone() }))
    }

    fn create_long(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(CountedFile { file: self.disk.create_long(path)?, count: self.count.clone() }))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.disk.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.disk.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        self.disk.space(dir)
    }
}

struct CountedFile {
    file: Arc<dyn File>,
    count: Arc<Count>,
}

impl File for CountedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buffer).inspect(|read| self.count.add(*read))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, bytes).inspect(|()| self.count.add(bytes.len()))
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.file.preallocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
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
        self.file.len()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::storage::fs::SimDisk;

    #[test]
    fn what_is_read_and_written_adds_up_to_what_was_expected_and_no_further() {
        let heard = Arc::new(Mutex::new(Vec::new()));
        let note = Arc::new({
            let heard = heard.clone();
            move |bytes, of| heard.lock().push((bytes, of))
        });
        let disk = on(Arc::new(SimDisk::new()), 10, note);
        disk.open(Path::new("/file"), Open::Create).unwrap().write_at(0, b"four").unwrap();
        let (file, mut buffer) = (disk.open(Path::new("/file"), Open::Read).unwrap(), [0; 100]);
        for _ in 0..2 {
            assert_eq!(file.read_at(0, &mut buffer).unwrap(), 4);
        }
        assert_eq!(*heard.lock(), [(4, 10), (8, 10), (10, 10)]);
    }
}
