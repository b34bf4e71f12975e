//! Where backups are kept: objects with names, each there as a whole or not at all. Everything blocks.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempDir;

use crate::config::DiskReserve;
use crate::storage::data_dir::LOST_AND_FOUND;
use crate::storage::disk_space;
use crate::storage::fs::{Disk, OpenMode, RealDisk, parent_of};

/// Ends the names of what is being written.
const PARTIAL_SUFFIX: &str = ".part";
/// What a file adds to the records in it, at most, but for this part of them.
pub(super) const FILE_OVERHEAD_BYTES: u64 = 1 << 20;

/// What is wrong with a place that cannot be trusted.
pub(super) const READ_BACK_MISMATCH: &str = "the data read back differs from the data written";

/// An object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Two words with a slash between them.
    pub name: String,
    /// Its length.
    pub bytes: u64,
}

/// A file of this machine that is an object, or is to become one.
pub struct LocalFile {
    /// The file.
    pub path: PathBuf,
    /// Whether it goes with this.
    is_temporary: bool,
    /// The directory made for it, if one was.
    _dir: Option<TempDir>,
}

impl LocalFile {
    /// A file in a directory that goes with it.
    #[cfg(feature = "full")]
    pub(super) fn in_temp_dir(dir: TempDir, name: &str) -> Self {
        Self { path: dir.path().join(name), is_temporary: false, _dir: Some(dir) }
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if self.is_temporary {
            remove_partial(&self.path);
        }
    }
}

/// A place for backups.
///
/// Contract: an object appears whole, and durably, or not at all, also when the process ends in the middle; what was put or kept
/// has been read again and was the same, and is listed from then on. Errors name the place and the object.
pub trait BackupStore: Send + Sync {
    /// Through this the large files are written and read for which [`Depot::begin`] and [`Depot::fetch`] give the paths.
    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(RealDisk)
    }

    /// All objects, by name.
    ///
    /// # Errors
    /// When it cannot be reached or read.
    fn list(&self) -> io::Result<Vec<ObjectInfo>>;

    /// The groups that [`Depot::list`] skips because they cannot be read, each with its error.
    ///
    /// # Errors
    /// If the depot itself cannot be read.
    fn unreadable_groups(&self) -> io::Result<Vec<(String, io::Error)>> {
        Ok(Vec::new())
    }

    /// Whether there is such an object.
    ///
    /// # Errors
    /// The same.
    fn exists(&self, name: &str) -> io::Result<bool>;

    /// An object's bytes; for small ones.
    ///
    /// # Errors
    /// The same; [`io::ErrorKind::NotFound`].
    fn get(&self, name: &str) -> io::Result<Vec<u8>>;

    /// An object as a file.
    ///
    /// # Errors
    /// The same.
    fn fetch(&self, name: &str) -> io::Result<LocalFile>;

    /// Keeps a small object.
    ///
    /// # Errors
    /// The same; [`io::ErrorKind::StorageFull`].
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Where a large object with records of about `bytes` may be written before [`Depot::keep`].
    ///
    /// # Errors
    /// The same.
    fn stage(&self, name: &str, bytes: u64) -> io::Result<LocalFile>;

    /// Makes a written file, whose own checksum was compared, the object that it was begun for.
    ///
    /// # Errors
    /// The same.
    fn commit(&self, name: &str, file: LocalFile) -> io::Result<()>;

    /// Removes an object; nothing to do if it is gone.
    ///
    /// # Errors
    /// When it cannot be reached or changed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes what was begun in a group of objects, and never finished.
    ///
    /// # Errors
    /// The same.
    fn sweep(&self, group: &str) -> io::Result<()>;
}

/// A directory, of this machine or of a network.
pub struct DirectoryStore {
    path: PathBuf,
    reserve: DiskReserve,
}

impl DirectoryStore {
    /// Leaves `reserve` free on its file system, which may be the one that the member itself is on.
    pub fn new(path: &Path, reserve: DiskReserve) -> Self {
        Self { path: path.to_owned(), reserve }
    }

    fn object_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn partial_file(&self, name: &str) -> LocalFile {
        LocalFile { path: self.path.join(format!("{name}{PARTIAL_SUFFIX}")), is_temporary: true, _dir: None }
    }

    /// Makes the directory of a new object, if there is room for it.
    fn prepare_dir(&self, name: &str, bytes: u64) -> io::Result<()> {
        let path = self.object_path(name);
        let dir = parent_of(&path);
        RealDisk.create_dir_all(dir).map_err(with_path(dir))?;
        if let Some(space) = RealDisk.space(dir).map_err(with_path(dir))? {
            // A quarter more, lest the member's own alarm comes and goes with each backup.
            let reserve = disk_space::reserve_size_bytes(self.reserve, space);
            disk_space::require_free_space(&RealDisk, dir, bytes + reserve + reserve / 4)?;
        }
        Ok(())
    }

    /// Reads every subdirectory. One that cannot be read does not affect the others.
    fn groups(&self) -> io::Result<Vec<(String, io::Result<Vec<ObjectInfo>>)>> {
        let mut groups = Vec::new();
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(groups),
            entries => entries.map_err(with_path(&self.path))?,
        };
        for entry in entries {
            let entry = entry.map_err(with_path(&self.path))?;
            let (name, path) = (entry.file_name().display().to_string(), entry.path());
            if entry.file_type().is_ok_and(|kind| !kind.is_dir()) || name == LOST_AND_FOUND {
                continue;
            }
            match read_group(&path, &name) {
                // The directory was removed together with its last object.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                items => groups.push((name, items.map_err(with_path(&path)))),
            }
        }
        Ok(groups)
    }
}

fn read_group(path: &Path, group: &str) -> io::Result<Vec<ObjectInfo>> {
    let mut items = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let bytes = match entry.metadata() {
            Ok(metadata) if metadata.is_file() => metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            // The entry is foreign, or was removed in the meantime.
            Ok(_) | Err(_) => continue,
        };
        items.push(ObjectInfo { name: format!("{group}/{}", entry.file_name().display()), bytes });
    }
    Ok(items)
}

impl BackupStore for DirectoryStore {
    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        let mut items = Vec::new();
        for (_, group) in self.groups()? {
            match group {
                Ok(group) => items.extend(group),
                Err(error) => tracing::info!(%error, "backup: skipping an unreadable directory"),
            }
        }
        items.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(items)
    }

    fn unreadable_groups(&self) -> io::Result<Vec<(String, io::Error)>> {
        Ok(self.groups()?.into_iter().filter_map(|(name, group)| Some((name, group.err()?))).collect())
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        let path = self.object_path(name);
        path.try_exists().map_err(with_path(&path))
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let path = self.object_path(name);
        fs::read(&path).map_err(with_path(&path))
    }

    fn fetch(&self, name: &str) -> io::Result<LocalFile> {
        Ok(LocalFile { path: self.object_path(name), is_temporary: false, _dir: None })
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.prepare_dir(name, bytes.len() as u64)?;
        let part = self.partial_file(name);
        let written = RealDisk.open(&part.path, OpenMode::Create).and_then(|file| file.write_at(0, bytes));
        written.map_err(with_path(&part.path))?;
        if fs::read(&part.path).map_err(with_path(&part.path))? != bytes {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{}: {READ_BACK_MISMATCH}", part.path.display()),
            ));
        }
        self.commit(name, part)
    }

    fn stage(&self, name: &str, bytes: u64) -> io::Result<LocalFile> {
        self.prepare_dir(name, bytes + bytes / 4 + FILE_OVERHEAD_BYTES)?;
        Ok(self.partial_file(name))
    }

    fn commit(&self, name: &str, file: LocalFile) -> io::Result<()> {
        let path = self.object_path(name);
        File::open(&file.path).and_then(|file| file.sync_all()).map_err(with_path(&file.path))?;
        fs::rename(&file.path, &path).map_err(with_path(&path))?;
        RealDisk.sync_dir(parent_of(&path)).map_err(with_path(&path))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.object_path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(with_path(&path)(error)),
            Ok(()) | Err(_) => {}
        }
        // The last object takes the group with it; else it is not empty, and stays.
        match fs::remove_dir(parent_of(&path)) {
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn sweep(&self, group: &str) -> io::Result<()> {
        let dir = self.object_path(group);
        for entry in fs::read_dir(&dir).map_err(with_path(&dir))? {
            let path = entry.map_err(with_path(&dir))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(PARTIAL_SUFFIX) || name.contains(&format!("{PARTIAL_SUFFIX}.")) {
                remove_partial(&path);
            }
        }
        Ok(())
    }
}

/// Removes what is worth nothing; if it stays, whoever leads next tries again.
fn remove_partial(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "backup: failed to remove a partial file");
        }
        Ok(()) | Err(_) => {}
    }
}

fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_ignores_partial_suffix_in_directory_name() {
        let disk = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(&disk.path().join("disk.part.1"), DiskReserve::Off);
        store.put("group/object", b"bytes").unwrap();
        fs::write(store.object_path("group/other.part"), "").unwrap();
        store.sweep("group").unwrap();
        assert_eq!(store.list().unwrap(), [ObjectInfo { name: "group/object".to_owned(), bytes: 5 }]);
    }

    #[test]
    fn lost_and_found_is_not_listed() {
        let disk = tempfile::tempdir().unwrap();
        // Root could look into it, and so finds what nobody else may ask for.
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        fs::write(disk.path().join("lost+found/#12"), "").unwrap();
        let store = DirectoryStore::new(disk.path(), DiskReserve::Off);
        store.put("group/object", b"bytes").unwrap();
        assert_eq!(store.list().unwrap(), [ObjectInfo { name: "group/object".to_owned(), bytes: 5 }]);
    }
}
