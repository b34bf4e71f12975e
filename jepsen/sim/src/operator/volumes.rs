//! A machine's file system: a root volume with two mount points. An unmounted volume leaves a bare,
//! writable directory, whose contents a mounted one hides.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_server::bootstrap::cluster_guards::stored_lineage;
use kelson_store::storage::fs::{Disk, File, FileStat, Kind, Lock, OpenMode, SimDisk};
use parking_lot::Mutex;

use crate::startup::DATA_DIR;

/// `--wal-dir`, if the schedule has separate WAL volumes.
pub(super) const WAL_DIR: &str = "/wal";
const MOUNT_POINTS: [&str; 2] = [DATA_DIR, WAL_DIR];

/// A data volume and a WAL volume, which can be mounted separately. Clones share their contents.
#[derive(Clone)]
pub(super) struct VolumePair {
    /// Holds each volume's files under its mount point.
    pub disk: SimDisk,
    device: u64,
}

impl VolumePair {
    pub fn new(device: u64) -> Self {
        let disk = SimDisk::new();
        for dir in MOUNT_POINTS {
            disk.create_dir_all(Path::new(dir)).expect("the disk has no faults");
        }
        Self { disk, device }
    }
}

/// Data that a member has moved into a quarantine.
pub(super) enum Quarantined {
    History(u64),
    /// The output of a restore that has never served.
    Restore,
}

/// Routes each path to the volume that is mounted there.
pub(super) struct FileSystem {
    root: VolumePair,
    /// The sources of the data volume and of the WAL volume.
    pub mounted: Mutex<[Option<VolumePair>; 2]>,
    /// Quarantines that the oracle has not checked yet.
    pub quarantined: Mutex<Vec<Quarantined>>,
}

impl FileSystem {
    pub fn new() -> Self {
        Self { root: VolumePair::new(u64::MAX), mounted: Mutex::default(), quarantined: Mutex::default() }
    }

    /// Returns the volume that holds `path`.
    pub fn volume(&self, path: &Path) -> VolumePair {
        self.mount(path).map_or_else(|| self.root.clone(), |(_, volume)| volume)
    }

    fn mount(&self, path: &Path) -> Option<(&'static str, VolumePair)> {
        let index = MOUNT_POINTS.iter().position(|dir| path.starts_with(dir))?;
        Some((MOUNT_POINTS[index], self.mounted.lock()[index].clone()?))
    }
}

impl Disk for FileSystem {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.volume(path).disk.open(path, mode)
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.volume(path).disk.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.volume(path).disk.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.volume(path).disk.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.mount_point(from) != self.mount_point(to) {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        // Only a quarantine moves these files.
        if from.ends_with("member/history") {
            let lineage = stored_lineage(self, Path::new(DATA_DIR));
            self.quarantined.lock().extend(lineage.map(|lineage| Quarantined::History(lineage.id)));
        } else if from.ends_with("member/restored") {
            self.quarantined.lock().push(Quarantined::Restore);
        }
        self.volume(from).disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.volume(path).disk.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.volume(path).disk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.volume(path).disk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.volume(path).disk.lock(path)
    }

    /// Reports only the device, because nothing edits single files from outside.
    fn stat(&self, path: &Path) -> io::Result<Option<FileStat>> {
        let VolumePair { disk, device, .. } = self.volume(path);
        Ok(disk.kind(path)?.map(|_| FileStat { device, inode: 0, allocated_bytes: 0, changed_at: (0, 0) }))
    }

    fn mount_point(&self, path: &Path) -> Option<PathBuf> {
        Some(self.mount(path).map_or("/", |(dir, _)| dir).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_volume_hides_the_files_under_its_mount_point() {
        let (files, path) = (FileSystem::new(), Path::new("/wal/file"));
        let state = || (files.exists(path).unwrap(), files.mount_point(path).unwrap());
        files.open(path, OpenMode::Create).unwrap();
        *files.mounted.lock() = [None, Some(VolumePair::new(1))];
        assert_eq!(state(), (false, "/wal".into()));
        *files.mounted.lock() = [Some(VolumePair::new(1)), None];
        assert_eq!(state(), (true, "/".into()));
    }
}
