//! A [`Disk`] that can skip fsync or ignore its errors, to show that the tests in `jepsen/` detect
//! such bugs. `bootstrap.patch` puts it under the WAL.

use std::io;
use std::path::Path;
use std::sync::Arc;

use kelson_base::mutants::{Mutant, planted};
use kelson_store::storage::fs::{Disk, File, Kind, Lock, OpenMode, Space};

/// Wraps the WAL's disk and applies the enabled fsync mutant, if any.
pub(crate) struct FakeSyncDisk(pub Arc<dyn Disk>);

struct FakeSyncFile(Arc<dyn File>);

impl Disk for FakeSyncDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(FakeSyncFile(self.0.open(path, mode)?)))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.0.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.0.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.0.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        self.0.space(dir)
    }
}

impl File for FakeSyncFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.0.preallocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if planted(Mutant::NoLogSync) {
            return Ok(());
        }
        let synced = self.0.sync_data();
        if planted(Mutant::SyncErrorIgnored) { Ok(()) } else { synced }
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}
