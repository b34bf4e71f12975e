//! The fsyncs that sled omits, and file helpers for the sled backend.
//!
//! A flush needs no extra fsync. sled writes only during a flush, and syncs each modified slab,
//! then the metadata log, then that log's directory (`Heap::write_batch`). A new metadata snapshot
//! is synced and renamed durably. The changes that stay unsynced are safe to lose: truncation of a
//! slab's free tail, deletion of old logs, and a log that is still empty.
//!
//! Create and open do need one. On create, sled does not sync `durability_cookie`, the directory
//! entry of `metadata`, or its own directory's entry in the parent. A power failure would then
//! leave a database that can never be opened. On open, sled may find files that a killed process
//! has not synced.

use std::fs::{self, File};
use std::io as std_io;
use std::io::ErrorKind;
use std::path::Path;

use crate::storage::backend::Error;
use crate::storage::fs::reject_pipe;

/// Returns a `map_err` closure that adds the operation and path to an I/O error.
pub fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl Fn(std_io::Error) -> Error + 'a {
    move |source| Error::Io { what: operation, path: path.to_owned(), source }
}

/// Makes the entries of a directory durable.
///
/// # Errors
/// Returns [`Error::Io`] if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}

/// Recursively syncs files and directories.
///
/// Empty files are skipped. sled creates one for each of its 78 page sizes and tolerates their
/// loss, and syncing them takes about 100 ms. Files that sled deletes concurrently are ignored.
///
/// # Errors
/// Returns [`Error::Io`], after which nothing can be assumed durable.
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
        } else if !meta.is_file() {
            // This runs before sled opens its files.
            reject_pipe(&path).map_err(io_error("sync", &path))?;
        }
    }
    sync_dir(dir)
}

/// Returns the total size of all files under `dir`.
///
/// # Errors
/// Returns [`Error::Io`] if the tree cannot be read.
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
