//! The place where a tool keeps the state that it loads from a backup.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_store::storage::data_file::DataFiles;

use super::ReadError;

/// The size of the block cache. A replay rarely reads a record twice.
const CACHE_BYTES: usize = 8 << 20;
const SET_TMPDIR: &str = "set TMPDIR to a writable directory with free space";

/// A step of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Copies the base backup to this machine.
    Download,
    /// Writes its records to data files.
    Load,
    /// Applies the segments.
    Replay,
}

/// Receives the finished and the total bytes of a phase.
pub(crate) type OnProgress<'a> = &'a (dyn Fn(Phase, u64, u64) + Sync);

/// Data files for a state, and a directory for downloads.
pub struct Workspace<'a> {
    /// Receives the records.
    pub files: Arc<DataFiles>,
    /// Called often, so it must be cheap.
    pub on_progress: OnProgress<'a>,
    dir: PathBuf,
}

impl Workspace<'_> {
    /// Uses `files`, and downloads to a temporary directory in `dir`.
    pub fn new(files: Arc<DataFiles>, dir: &Path) -> Self {
        files.limit_cache(CACHE_BYTES);
        Self { files, on_progress: &|_, _, _| (), dir: dir.to_owned() }
    }

    /// Uses encrypted temporary files in `dir`.
    ///
    /// # Errors
    /// Fails if that is not writable.
    pub fn temporary_in(dir: &Path) -> Result<Self, ReadError> {
        let files = DataFiles::temporary_in(dir).map_err(|error| local_error(dir, &error))?;
        Ok(Self::new(files, dir))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Describes a failure of the workspace's file system.
    pub fn error(&self, error: &io::Error) -> ReadError {
        local_error(&self.dir, error)
    }
}

fn local_error(dir: &Path, error: &io::Error) -> ReadError {
    let advice = if dir == std::env::temp_dir() { SET_TMPDIR } else { "the backup is not at fault" };
    ReadError::Local(format!("cannot write in {}: {error}; {advice}", dir.display()))
}
