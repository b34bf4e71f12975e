//! The marker `lost-member`, which forbids a bootstrap in a directory whose member a running cluster
//! still expects. `bootstrap::former_peers` and `raft::guards::second_cluster` write it.
//!
//! Only its existence counts; it holds the evidence as text for the operator. It lies next to
//! `member/`, so that the member's files can be moved away, put back or restored.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::error::io_error;
use super::{DataDir, Error, ensure_dir, ignore_not_writable, set_marker};
use crate::storage::fs::{self, Disk};

/// The marker's name in the data directory.
pub const LOST_MEMBER: &str = "lost-member";

/// Durably writes the marker, creating `data_dir` if necessary.
pub fn mark_lost_member(disk: &dyn Disk, data_dir: &Path, evidence: &str) -> Result<(), Error> {
    ensure_dir(disk, data_dir)?;
    let path = data_dir.join(LOST_MEMBER);
    write_evidence(disk, &path, evidence).map_err(io_error("write", &path))
}

/// Durably writes the marker at `path`. On a full disk it stays empty, which takes no data block.
pub fn write_evidence(disk: &dyn Disk, path: &Path, evidence: &str) -> io::Result<()> {
    fs::replace(disk, path, format!("{evidence}\n").as_bytes()).or_else(|_| fs::replace(disk, path, b""))
}

/// Returns the text of the marker at `path`, or `None` if there is no marker.
pub fn read_evidence(disk: &dyn Disk, path: &Path) -> Result<Option<String>, Error> {
    if !exists(disk, path)? {
        return Ok(None);
    }
    let text = fs::read(disk, path).map_err(io_error("read", path))?;
    let text = String::from_utf8_lossy(&text);
    Ok(Some(if text.is_empty() { "see the log of an earlier start" } else { text.trim() }.to_owned()))
}

/// Looks for an entry of a data directory that has not been opened yet.
pub(super) fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, Error> {
    match disk.exists(path) {
        // Opening the directory reports these with their remedy.
        Err(error) if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::PermissionDenied) => Ok(false),
        exists => exists.map_err(io_error("open", path)),
    }
}

impl DataDir {
    /// Removes the marker. Call this once the directory has a member's IDs.
    pub fn clear_lost_member(&self) -> Result<(), Error> {
        ignore_not_writable(set_marker(&*self.disk, &self.paths.root.join(LOST_MEMBER), false))
    }
}
