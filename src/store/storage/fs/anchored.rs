//! A [`Disk`] that stops writing to a directory once its path leads elsewhere.
//!
//! A lock moves with its directory, but files are created, renamed and removed by path. If an operator
//! puts a restored directory in place of one that is in use, the old process would damage both.
//!
//! The check precedes each operation, so a directory that is replaced between the two system calls is
//! noticed only by the next operation. Open files stay usable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Disk, File, FileStat, Kind, Lock, OpenMode, Space};

/// A directory that must stay at its path.
struct Anchor {
    /// The paths below this one depend on the directory.
    scope: PathBuf,
    dir: PathBuf,
    /// The device and inode of the directory.
    identity: (u64, u64),
}

/// Another disk, with directories that must stay in place.
pub(crate) struct AnchoredDisk {
    disk: Arc<dyn Disk>,
    anchors: Vec<Anchor>,
}

impl AnchoredDisk {
    /// Creates a disk without anchors.
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, anchors: Vec::new() }
    }

    /// Allows changes below `scope` only while `dir` is the directory that it is now. Does nothing if
    /// `dir` is missing. The caller keeps `dir` or a file in it open, so that its inode number is not
    /// reused.
    pub(crate) fn anchor(&mut self, scope: &Path, dir: &Path) -> io::Result<()> {
        if let Some(identity) = self.identity(dir)? {
            self.anchors.push(Anchor { scope: scope.to_owned(), dir: dir.to_owned(), identity });
        }
        Ok(())
    }

    fn identity(&self, dir: &Path) -> io::Result<Option<(u64, u64)>> {
        Ok(self.disk.stat(dir)?.map(|stat| (stat.device, stat.inode)))
    }

    /// Returns the underlying disk if `path` may be changed.
    fn for_change(&self, path: &Path) -> io::Result<&dyn Disk> {
        for anchor in self.anchors.iter().filter(|anchor| path.starts_with(&anchor.scope)) {
            let (kind, event) = match self.identity(&anchor.dir)? {
                Some(identity) if identity == anchor.identity => continue,
                Some(_) => (io::ErrorKind::Other, "replaced"),
                None => (io::ErrorKind::NotFound, "moved or removed"),
            };
            return Err(io::Error::new(kind, format!("{} was {event} while it was in use", anchor.dir.display())));
        }
        Ok(&*self.disk)
    }
}

impl Disk for AnchoredDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match mode {
            OpenMode::Read => self.disk.open(path, mode),
            OpenMode::Write | OpenMode::Direct | OpenMode::Create => self.for_change(path)?.open(path, mode),
        }
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.disk.open_uncached(path)
    }

    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.for_change(path)?.create_sequential(path)
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.for_change(path)?.create_new(path)
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.disk.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.for_change(path)?.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.for_change(from)?;
        self.for_change(to)?.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.for_change(path)?.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.for_change(path)?.remove_dir(path)
    }

    /// Syncing another directory would report a change as durable that is not.
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.for_change(path)?.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.for_change(path)?.lock(path)
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.disk.lock_shared(path)
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        self.disk.space(dir)
    }

    fn stat(&self, path: &Path) -> io::Result<Option<FileStat>> {
        self.disk.stat(path)
    }

    fn check_writable(&self, dir: &Path) -> io::Result<()> {
        self.disk.check_writable(dir)
    }

    fn mount_point(&self, path: &Path) -> Option<PathBuf> {
        self.disk.mount_point(path)
    }

    fn boot_id(&self) -> Option<String> {
        self.disk.boot_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::{self, RealDisk};

    #[test]
    fn nothing_changes_in_a_directory_that_replaced_the_anchored_one() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        RealDisk.create_dir(&path("own")).unwrap();
        RealDisk.create_dir_all(&path("other/empty")).unwrap();
        fs::replace(&RealDisk, &path("other/file"), b"other").unwrap();
        let mut disk = AnchoredDisk::new(Arc::new(RealDisk));
        disk.anchor(&path("own"), &path("own")).unwrap();
        fs::replace(&disk, &path("own/file"), b"own").unwrap();

        RealDisk.rename(&path("own"), &path("aside")).unwrap();
        assert_eq!(disk.create_dir(&path("own")).unwrap_err().kind(), io::ErrorKind::NotFound);
        RealDisk.rename(&path("other"), &path("own")).unwrap();
        fs::replace(&disk, &path("outside"), b"allowed").unwrap();
        let errors = [
            disk.open(&path("own/file"), OpenMode::Write).err(),
            disk.open(&path("own/file"), OpenMode::Direct).err(),
            disk.open(&path("own/file"), OpenMode::Create).err(),
            disk.create_sequential(&path("own/file")).err(),
            disk.create_new(&path("own/new")).err(),
            disk.create_dir(&path("own/new")).err(),
            disk.rename(&path("own/file"), &path("outside")).err(),
            disk.rename(&path("outside"), &path("own/file")).err(),
            disk.remove(&path("own/file")).err(),
            disk.remove_dir(&path("own/empty")).err(),
            disk.sync_dir(&path("own")).err(),
            disk.lock(&path("own/new")).err(),
        ];
        for error in errors {
            assert!(error.unwrap().to_string().ends_with("own was replaced while it was in use"));
        }
        assert_eq!(disk.read_dir(&path("own")).unwrap(), ["empty", "file"]);
        assert_eq!(fs::read(&disk, &path("own/file")).unwrap(), b"other");

        RealDisk.rename(&path("own"), &path("other")).unwrap();
        RealDisk.rename(&path("aside"), &path("own")).unwrap();
        disk.remove(&path("own/file")).unwrap();
    }
}
