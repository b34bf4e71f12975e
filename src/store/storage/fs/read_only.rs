//! A [`Disk`] that rejects every modification. The offline tools read a data directory through it,
//! which guarantees that they change nothing and that they work on a read-only mount.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Disk, File, Kind, Lock, OpenMode, Space};

/// A read-only view of another disk.
pub struct ReadOnlyDisk(pub Arc<dyn Disk>);

fn rejected<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    /// A file that is requested for writing is opened for reading, so only a write to it fails.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match mode {
            OpenMode::Read | OpenMode::Write => self.0.open(path, OpenMode::Read),
            _ => rejected(),
        }
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.0.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.read_dir(path)
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn lock(&self, _: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        rejected()
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.0.lock_shared(path)
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        self.0.space(dir)
    }

    fn boot_id(&self) -> Option<String> {
        self.0.boot_id()
    }
}
