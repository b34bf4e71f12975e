//! Access to a sled backend without opening it, because opening sled rewrites its files. Used
//! through `backend::open` by the read-only phase of startup and by the offline tools.
//!
//! ```text
//! <dir>/APPLIED := index:u64le  crc32:u32le (of the index)
//! ```
//!
//! `APPLIED` is a hint that earlier releases wrote before a flush and never synced. It only helps
//! to decide whether a copy of the backend is worth examining.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fs, io};

use super::SledBackend;
use super::legacy::BLOB_DIR;
use crate::storage::fs::{PAGE_BYTES, RealDisk, is_transient, reject_pipe};

const APPLIED: &str = "APPLIED";
/// Size of the copy buffer.
const COPY_BYTES: usize = 1 << 20;

fn encode(index: u64) -> Vec<u8> {
    let index = index.to_le_bytes();
    [&index[..], &crc32fast::hash(&index).to_le_bytes()].concat()
}

impl SledBackend {
    /// Returns the index of the last WAL entry that the backend in `dir` probably holds, or `None`
    /// without a valid hint.
    pub fn applied_hint(dir: &Path) -> Option<u64> {
        let bytes = crate::storage::fs::read(&RealDisk, &dir.join(APPLIED)).ok()?;
        Some(u64::from_le_bytes(*bytes.first_chunk()?)).filter(|index| encode(*index) == bytes)
    }

    /// Copies the backend in `from` to the new directory `to`. Blob files are immutable, so they
    /// become symbolic links. Unreadable parts are skipped or zeroed, and count as corruption when
    /// the copy is opened.
    ///
    /// # Errors
    /// Fails if the copy cannot be written, or on a source error that does not indicate corruption,
    /// such as a missing permission. Returns [`io::ErrorKind::FileTooLarge`] if the copy would
    /// exceed `bytes_max`.
    pub fn copy(from: &Path, to: &Path, mut bytes_max: u64) -> io::Result<()> {
        copy_dir(&std::path::absolute(from)?, to, &mut bytes_max)
    }
}

fn copy_dir(from: &Path, to: &Path, bytes_left: &mut u64) -> io::Result<()> {
    fs::create_dir(to)?;
    let has_blobs = from.ends_with(BLOB_DIR);
    for entry in unless_corrupt(fs::read_dir(from))?.into_iter().flatten() {
        let Some(entry) = unless_corrupt(entry)? else { break };
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if has_blobs {
            std::os::unix::fs::symlink(from, to)?;
        } else if from.is_dir() {
            copy_dir(&from, &to, bytes_left)?;
        } else if let Some(file) = unless_corrupt(reject_pipe(&from).and_then(|()| fs::File::open(&from)))? {
            let bytes = unless_corrupt(file.metadata())?.map_or(0, |metadata| metadata.len());
            *bytes_left = bytes_left.checked_sub(bytes).ok_or(io::ErrorKind::FileTooLarge)?;
            copy_file(&file, &fs::File::create_new(to)?, bytes)?;
        }
    }
    Ok(())
}

fn unless_corrupt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_transient(&error) || error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        result => Ok(result.ok()),
    }
}

fn copy_file(from: &fs::File, to: &fs::File, bytes: u64) -> io::Result<()> {
    let (mut position, mut buffer) = (0, vec![0; bytes.min(COPY_BYTES as u64) as usize]);
    while position < bytes {
        let chunk = &mut buffer[..(bytes - position).min(COPY_BYTES as u64) as usize];
        if from.read_exact_at(chunk, position).is_err() {
            for (offset, page) in (position..).step_by(PAGE_BYTES).zip(chunk.chunks_mut(PAGE_BYTES)) {
                if from.read_exact_at(page, offset).is_err() {
                    page.fill(0);
                }
            }
        }
        to.write_all_at(chunk, position)?;
        position += chunk.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::open::UNFINISHED;
    use super::super::{SledConfig, manifest};
    use super::*;

    #[test]
    fn hint_format_is_stable_and_corrupt_hint_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(SledBackend::applied_hint(dir.path()), None);
        let path = dir.path().join(APPLIED);
        fs::write(&path, b"\x2c\x01\x00\x00\x00\x00\x00\x00\xc4\xa3\x8c\x6d").unwrap();
        assert_eq!(SledBackend::applied_hint(dir.path()), Some(300));
        fs::write(&path, [&[1][..], &encode(300)[1..]].concat()).unwrap();
        assert_eq!(SledBackend::applied_hint(dir.path()), None);
    }

    #[test]
    fn named_pipes_are_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        let pipes = [APPLIED, manifest::MANIFEST, manifest::MANIFEST_TMP, UNFINISHED].map(|name| dir.path().join(name));
        assert!(std::process::Command::new("mkfifo").args(&pipes).status().unwrap().success());
        // While both ends are open, a wrong open fails the test instead of hanging it.
        let _ends = pipes.map(|pipe| fs::File::options().read(true).write(true).open(pipe).unwrap());
        assert_eq!(SledBackend::applied_hint(dir.path()), None);
        let empty = manifest::Manifest { generation: 1, checksum: Default::default(), key_id: 0 };
        let config =
            SledConfig { dir: dir.path().to_owned(), cache_bytes: 0, open_timeout: Duration::ZERO, cipher: None };
        for error in [
            manifest::read(dir.path()).err(),
            manifest::write(dir.path(), &empty).err(),
            SledBackend::open(config).err(),
        ] {
            assert!(error.unwrap().to_string().contains("named pipe"));
        }
        let copy = tempfile::tempdir().unwrap();
        SledBackend::copy(dir.path(), &copy.path().join("copy"), 0).unwrap();
        assert_eq!(fs::read_dir(copy.path().join("copy")).unwrap().count(), 0);
    }

    #[test]
    fn copy_links_blob_files_and_respects_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("from").join(BLOB_DIR)).unwrap();
        fs::write(path("from/slab"), "four").unwrap();
        fs::write(path("from").join(BLOB_DIR).join("1"), "not counted").unwrap();
        let error = SledBackend::copy(&path("from"), &path("small"), 3).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        SledBackend::copy(&path("from"), &path("to"), 4).unwrap();
        assert_eq!(fs::read(path("to/slab")).unwrap(), b"four");
        let blob = path("to").join(BLOB_DIR).join("1");
        assert!(blob.is_symlink() && fs::read(blob).unwrap() == b"not counted");
    }
}
