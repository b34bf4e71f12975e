//! A transparent [`Disk`] wrapper that counts the bytes read and written, for commands that display
//! progress.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Disk, File, Kind, Lock, OpenMode, Space};

/// Receives the completed and the total number of bytes. May be called on any thread.
pub type ProgressCallback = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Wraps `disk` so that every read and write reports the running total to `on_progress`, capped at
/// `expected_bytes`.
pub fn wrap(disk: Arc<dyn Disk>, expected_bytes: u64, on_progress: ProgressCallback) -> Arc<dyn Disk> {
    Arc::new(ProgressDisk {
        disk,
        counter: Arc::new(ByteCounter { bytes: AtomicU64::new(0), expected_bytes, on_progress }),
    })
}

struct ByteCounter {
    bytes: AtomicU64,
    expected_bytes: u64,
    on_progress: ProgressCallback,
}

impl ByteCounter {
    fn add(&self, bytes: usize) {
        let bytes = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        (self.on_progress)(bytes.min(self.expected_bytes), self.expected_bytes);
    }
}

struct ProgressDisk {
    disk: Arc<dyn Disk>,
    counter: Arc<ByteCounter>,
}

impl Disk for ProgressDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ProgressFile { file: self.disk.open(path, mode)?, counter: self.counter.clone() }))
    }

    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ProgressFile { file: self.disk.create_sequential(path)?, counter: self.counter.clone() }))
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

struct ProgressFile {
    file: Arc<dyn File>,
    counter: Arc<ByteCounter>,
}

impl File for ProgressFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buffer).inspect(|read| self.counter.add(*read))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, bytes).inspect(|()| self.counter.add(bytes.len()))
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
    fn progress_counts_reads_and_writes_up_to_expected_total() {
        let reports = Arc::new(Mutex::new(Vec::new()));
        let on_progress = Arc::new({
            let reports = reports.clone();
            move |bytes, total| reports.lock().push((bytes, total))
        });
        let disk = wrap(Arc::new(SimDisk::new()), 10, on_progress);
        disk.open(Path::new("/file"), OpenMode::Create).unwrap().write_at(0, b"four").unwrap();
        let (file, mut buffer) = (disk.open(Path::new("/file"), OpenMode::Read).unwrap(), [0; 100]);
        for _ in 0..2 {
            assert_eq!(file.read_at(0, &mut buffer).unwrap(), 4);
        }
        assert_eq!(*reports.lock(), [(4, 10), (8, 10), (10, 10)]);
    }
}
