//! The spill files of the snapshots that clients download. A slow client could keep one for hours, so
//! `maintenance::disk_monitor` revokes them before a write would be rejected.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::storage::fs::File;

/// The open spill files, each with the size that it may reach.
#[derive(Default)]
pub struct SpillFiles(Mutex<Vec<(Weak<SpillFile>, u64)>>);

/// An unlinked file, until it is revoked.
struct SpillFile(Mutex<Option<Arc<dyn File>>>);

impl SpillFiles {
    /// Opens a file for `bytes`, if the total size of all files then `fits`.
    pub(super) fn create(
        &self,
        bytes: u64,
        fits: impl FnOnce(u64) -> bool,
        open: impl FnOnce() -> io::Result<Arc<dyn File>>,
    ) -> io::Result<Option<Arc<dyn File>>> {
        // Registering first lets a concurrent call count this file, without a lock across the I/O.
        let file = Arc::new(SpillFile(Mutex::default()));
        self.0.lock().push((Arc::downgrade(&file), bytes));
        if !fits(self.bytes()) {
            return Ok(None);
        }
        let opened = open()?;
        *file.0.lock() = Some(opened);
        Ok(Some(file))
    }

    /// Returns the size that the files may reach.
    pub fn bytes(&self) -> u64 {
        let mut files = self.0.lock();
        files.retain(|(file, _)| file.strong_count() > 0);
        files.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Makes the downloads fail. Dropping the result frees the space, and blocks.
    pub fn revoke(&self) -> Vec<Arc<dyn File>> {
        self.0.lock().drain(..).filter_map(|(file, _)| file.upgrade()?.0.lock().take()).collect()
    }
}

impl SpillFile {
    fn get(&self) -> io::Result<Arc<dyn File>> {
        let reason = "the member needed the disk space of this download; request the snapshot again";
        self.0.lock().clone().ok_or_else(|| io::Error::new(io::ErrorKind::StorageFull, reason))
    }
}

impl File for SpillFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.get()?.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.get()?.write_at(offset, bytes)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.get()?.preallocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.get()?.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.get()?.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.get()?.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.get()?.len()
    }
}
