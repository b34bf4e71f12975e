//! Our own fsync of sled's files, and the small pieces of file handling that the engine needs.
//!
//! A flush of sled syncs every slab that it wrote, then its metadata log, then that log's directory (`Heap::write_batch`), and it writes at no
//! other time; a new snapshot of the metadata is synced and renamed durably. So nothing of ours follows a flush. What it leaves unsynced there
//! nobody misses: that a slab's free end was cut off, that old logs were removed, and a log that is still empty.
//!
//! When it makes a store it does not sync its `durability_cookie`, the place of `metadata` in its directory, nor the directory's place in its
//! parent: a power cut then leaves a store that never opens again. And what it finds at an opening, a killed process may not have synced.

use std::fs::{self, File};
use std::io::{self as std_io, ErrorKind};
use std::path::Path;

use crate::storage::backend::Error;

/// Makes the `map_err` of a file operation.
pub fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl Fn(std_io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// Makes the names in a directory durable.
///
/// # Errors
/// [`Error::Io`]
pub fn sync_dir(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}

/// Syncs the files and directories of a tree. Empty files are left alone: sled makes one for each of its 78 page sizes and does not miss
/// them, but syncing them takes a tenth of a second. Files that vanish meanwhile were removed by sled's own housekeeping.
///
/// # Errors
/// [`Error::Io`]; nothing may be trusted to be durable then.
pub fn sync_tree(dir: &Path) -> Result<(), Error> {
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let path = entry.map_err(io_error("list", dir))?.path();
        let Some(meta) = ignore_not_found(fs::symlink_metadata(&path)).map_err(io_error("stat", &path))? else {
            continue;
        };
        if meta.is_dir() {
            sync_tree(&path)?;
        } else if meta.is_file() && meta.len() > 0 {
            ignore_not_found(File::open(&path).and_then(|file| file.sync_all())).map_err(io_error("sync", &path))?;
        }
    }
    sync_dir(dir)
}

/// Bytes of all files below a directory.
///
/// # Errors
/// [`Error::Io`]
pub fn dir_size_bytes(dir: &Path) -> Result<u64, Error> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let path = entry.map_err(io_error("list", dir))?.path();
        match ignore_not_found(fs::symlink_metadata(&path)).map_err(io_error("stat", &path))? {
            Some(meta) if meta.is_dir() => bytes += dir_size_bytes(&path)?,
            Some(meta) => bytes += meta.len(),
            None => {}
        }
    }
    Ok(bytes)
}

fn ignore_not_found<T>(result: std_io::Result<T>) -> std_io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
