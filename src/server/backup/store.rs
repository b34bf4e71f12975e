//! The [`BackupStore`] trait, a store of named objects that are written atomically, and its
//! implementation on a directory. Used by the uploader, restore and verify. All calls block.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::chunk_reader::read_chunk;
use kelson_base::config::DiskReserve;
use kelson_store::storage::data_dir::LOST_AND_FOUND;
use kelson_store::storage::disk_space;
use kelson_store::storage::fs::{Disk, OpenMode, RealDisk, Stream, parent_of, reject_pipe};
use parking_lot::Mutex;

use super::checksum::Checksum;

/// File name suffix of an object that is still being written.
const PARTIAL_SUFFIX: &str = ".part";
/// The size of each write to a file.
const WRITE_BYTES: usize = 256 << 10;

/// Error text for an object that fails read-back verification.
pub(super) const READ_BACK_MISMATCH: &str = "the data read back differs from the data written";

/// An entry in a store's listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Object name, in the form `group/file`.
    pub name: String,
    /// Object size.
    pub bytes: u64,
}

/// A file that is being written. It is deleted on drop, unless it was renamed.
struct PartialFile {
    path: PathBuf,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        remove_partial(&self.path);
    }
}

/// A storage location for backups.
///
/// Implementations must guarantee:
/// - An object appears atomically and durably, even if the process is killed during the write.
/// - After `put` or `put_stream`, the object has been read back and verified, and appears in listings.
/// - An object whose upload failed may exist. It is deleted only if it is proved corrupt.
/// - Errors name the location and the object. Their kind is `NotFound` only for a missing object, and
///   `InvalidData` only for a corrupt one; see [`ReadError`](super::read::ReadError).
pub trait BackupStore: Send + Sync {
    /// Returns the disk through which to access a [local path](BackupStore::local_path) or a download.
    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(RealDisk)
    }

    /// Lists all objects, sorted by name.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unreadable.
    fn list(&self) -> io::Result<Vec<ObjectInfo>>;

    /// Returns the groups that the last [`BackupStore::list`] skipped because they could not be read,
    /// each with its error.
    fn unreadable_groups(&self) -> Vec<(String, io::Error)> {
        Vec::new()
    }

    /// Returns true if the object exists.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unreadable.
    fn exists(&self, name: &str) -> io::Result<bool>;

    /// Reads a small object into memory.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unreadable, or with [`io::ErrorKind::NotFound`].
    fn get(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Opens an object for reading from start to end, without a local copy.
    ///
    /// # Errors
    /// See [`BackupStore::get`].
    fn reader<'a>(&'a self, name: &'a str) -> io::Result<Box<dyn Read + 'a>>;

    /// Like [`BackupStore::reader`], but starts at `offset`.
    ///
    /// # Errors
    /// See [`BackupStore::get`].
    fn reader_from<'a>(&'a self, name: &'a str, offset: u64) -> io::Result<Box<dyn Read + 'a>> {
        skip(self.reader(name)?, offset)
    }

    /// Returns the stored bytes that the last reader has consumed, or 0 if they are not counted.
    fn streamed_bytes(&self) -> u64 {
        0
    }

    /// Hints that [`BackupStore::get`] will be called for `objects`, in that order.
    fn prefetch(&self, _objects: Vec<ObjectInfo>) {}

    /// Returns the path at which [`BackupStore::disk`] can read the object in place, if any.
    fn local_path(&self, _name: &str) -> Option<PathBuf> {
        None
    }

    /// Writes a small object.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unwritable, or with [`io::ErrorKind::StorageFull`].
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Writes a large object of about `bytes`, without a local copy. Returns its stored size.
    ///
    /// # Errors
    /// See [`BackupStore::put`]. If `content` fails, no object appears.
    fn put_stream(&self, name: &str, bytes: u64, content: &mut dyn Read) -> io::Result<u64>;

    /// Removes an object. Succeeds if the object does not exist.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unwritable.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes the leftovers of unfinished uploads from `group`.
    ///
    /// # Errors
    /// Fails if the store is unreachable or unwritable.
    fn sweep(&self, group: &str) -> io::Result<()>;

    /// Returns true if the store bills for requests and downloads.
    fn is_metered(&self) -> bool {
        false
    }

    /// Returns a text that changes with the object's content, or `None` if the store keeps no
    /// checksums.
    ///
    /// # Errors
    /// See [`BackupStore::get`].
    fn fingerprint(&self, _name: &str) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// Discards the first `bytes` of `reader`.
pub(super) fn skip<R: Read>(mut reader: R, bytes: u64) -> io::Result<R> {
    io::copy(&mut reader.by_ref().take(bytes), &mut io::sink())?;
    Ok(reader)
}

/// A backup store in a directory on a local or network file system.
pub struct DirectoryStore {
    path: PathBuf,
    reserve: DiskReserve,
    /// The groups that the last listing skipped. A second look could miss an error that has passed.
    skipped_groups: Mutex<Vec<(String, io::Error)>>,
}

impl DirectoryStore {
    /// Creates a store that leaves `reserve` free on its file system, which the member's data
    /// directory may share.
    pub fn new(path: &Path, reserve: DiskReserve) -> Self {
        Self { path: path.to_owned(), reserve, skipped_groups: Mutex::default() }
    }

    fn object_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn partial_file(&self, name: &str) -> PartialFile {
        PartialFile { path: self.path.join(format!("{name}{PARTIAL_SUFFIX}")) }
    }

    /// Writes and syncs a file, and reads it back. Returns its size.
    fn write_verified(&self, path: &Path, content: &mut dyn Read) -> io::Result<u64> {
        let file = RealDisk.open(path, OpenMode::Create)?;
        let mut writer = Stream::background_writer(file.clone());
        let mut written = Checksum::default();
        while let Some(chunk) = read_chunk(content, WRITE_BYTES)? {
            self.require_space(parent_of(path), chunk.len() as u64)?;
            writer.write_all(&chunk)?;
            written.write_all(&chunk)?;
        }
        file.sync_all()?;
        if Checksum::of(File::open(path)?)? != written {
            return Err(io::Error::new(io::ErrorKind::InvalidData, READ_BACK_MISMATCH));
        }
        Ok(written.bytes)
    }

    /// Checks that `bytes` fit in `dir`.
    fn require_space(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        if let Some(space) = RealDisk.space(dir).map_err(with_path(dir))? {
            // Add a quarter to the reserve, so that the member's disk space alarm does not flap
            // with each backup.
            let reserve = disk_space::reserve_size_bytes(self.reserve, space);
            disk_space::require_free_space(&RealDisk, dir, bytes + reserve + reserve / 4)?;
        }
        Ok(())
    }

    /// Lists every subdirectory. An unreadable subdirectory does not affect the others.
    fn groups(&self) -> io::Result<Vec<(String, io::Result<Vec<ObjectInfo>>)>> {
        let mut groups = Vec::new();
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(groups),
            entries => entries.map_err(with_path(&self.path))?,
        };
        for entry in entries {
            let entry = entry.map_err(with_path(&self.path))?;
            let (name, path) = (entry.file_name().display().to_string(), entry.path());
            if path.metadata().is_ok_and(|target| !target.is_dir()) || name == LOST_AND_FOUND {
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
        let bytes = match entry.path().metadata() {
            Ok(metadata) if metadata.is_file() => metadata.len(),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The entry is not a regular file, or was removed concurrently.
            Ok(_) | Err(_) => continue,
        };
        items.push(ObjectInfo { name: format!("{group}/{}", entry.file_name().display()), bytes });
    }
    Ok(items)
}

impl BackupStore for DirectoryStore {
    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        let mut items = Vec::new();
        let mut skipped_groups = Vec::new();
        for (name, group) in self.groups()? {
            match group {
                Ok(group) => items.extend(group),
                Err(error) => {
                    tracing::info!(%error, "backup: skipping an unreadable directory");
                    skipped_groups.push((name, error));
                }
            }
        }
        *self.skipped_groups.lock() = skipped_groups;
        items.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(items)
    }

    fn unreadable_groups(&self) -> Vec<(String, io::Error)> {
        let groups = self.skipped_groups.lock();
        groups.iter().map(|(name, error)| (name.clone(), io::Error::new(error.kind(), error.to_string()))).collect()
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        let path = self.object_path(name);
        path.try_exists().map_err(with_path(&path))
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let path = self.object_path(name);
        reject_pipe(&path).and_then(|()| fs::read(&path)).map_err(with_path(&path))
    }

    fn reader<'a>(&'a self, name: &'a str) -> io::Result<Box<dyn Read + 'a>> {
        let path = self.object_path(name);
        Ok(Box::new(reject_pipe(&path).and_then(|()| File::open(&path)).map_err(with_path(&path))?))
    }

    fn local_path(&self, name: &str) -> Option<PathBuf> {
        Some(self.object_path(name))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.put_stream(name, bytes.len() as u64, &mut &*bytes).map(drop)
    }

    fn put_stream(&self, name: &str, bytes: u64, content: &mut dyn Read) -> io::Result<u64> {
        let path = self.object_path(name);
        let dir = parent_of(&path);
        RealDisk.create_dir_all(dir).map_err(with_path(dir))?;
        self.require_space(dir, bytes)?;
        let part = self.partial_file(name);
        let bytes = self.write_verified(&part.path, content).map_err(with_path(&part.path))?;
        fs::rename(&part.path, &path).map_err(with_path(&path))?;
        RealDisk.sync_dir(dir).map_err(with_path(&path))?;
        Ok(bytes)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.object_path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(with_path(&path)(error)),
            Ok(()) | Err(_) => {}
        }
        // Remove the group with its last object. This fails harmlessly if the group is not empty.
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

/// Removes a partial file, best effort. The next leader's sweep retries a failed removal.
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
    fn named_pipe_is_not_read_as_an_object() {
        let disk = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(disk.path(), DiskReserve::Off);
        let pipe = store.object_path("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        // While both ends are open, a wrong open fails the test instead of hanging it.
        let _ends = File::options().read(true).write(true).open(pipe).unwrap();
        assert!(store.reader("pipe").err().unwrap().to_string().contains("named pipe"));
        assert!(store.get("pipe").unwrap_err().to_string().contains("named pipe"));
    }

    #[test]
    fn failed_stream_leaves_no_object() {
        let disk = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(disk.path(), DiskReserve::Off);
        let failure = kelson_base::chunk_reader::ChunkReader::new(|| Err(io::ErrorKind::TimedOut.into()));
        let mut content = io::repeat(1).take(WRITE_BYTES as u64).chain(failure);
        assert_eq!(store.put_stream("group/object", 0, &mut content).unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(store.list().unwrap(), []);
    }

    #[test]
    fn skipped_group_is_reported_after_it_has_become_readable() {
        let disk = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(disk.path(), DiskReserve::Off);
        // Not even root can read a link to itself.
        std::os::unix::fs::symlink("group", disk.path().join("group")).unwrap();
        assert_eq!(store.list().unwrap(), []);
        fs::remove_file(disk.path().join("group")).unwrap();
        store.put("group/object", b"bytes").unwrap();
        assert_eq!(store.unreadable_groups().len(), 1);
        assert_eq!(store.list().unwrap().len(), 1);
        assert!(store.unreadable_groups().is_empty());
    }

    #[test]
    fn lost_and_found_is_not_listed() {
        let disk = tempfile::tempdir().unwrap();
        // Only root can read a real `lost+found`. The file shows whether the listing enters it.
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        fs::write(disk.path().join("lost+found/#12"), "").unwrap();
        let store = DirectoryStore::new(disk.path(), DiskReserve::Off);
        store.put("group/object", b"bytes").unwrap();
        assert_eq!(store.list().unwrap(), [ObjectInfo { name: "group/object".to_owned(), bytes: 5 }]);
    }
}
