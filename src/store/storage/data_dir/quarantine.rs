//! Quarantine for `--resync-from-peers`. A corrupt WAL and state are moved into `damaged-N`
//! subdirectories, and data from the other members replaces them.

use std::io;
use std::path::Path;

use super::error::io_error;
use super::{DataDir, Error, LOCK, LOST_AND_FOUND, RESYNCING, ensure_dir, kind, pairing, remove_all};
use crate::storage::fs::{self, Disk};

/// Prefix of the quarantine directories.
pub(super) const QUARANTINE_PREFIX: &str = "damaged-";
/// Maximum number of quarantine directories.
pub(super) const QUARANTINES_MAX: u32 = 16;

impl DataDir {
    /// Quarantines the WAL and state, which must be closed, and returns the name of the quarantine
    /// directories. The member cannot start until [`DataDir::finish_resync`]. After an
    /// interruption, a second call deletes the partially fetched data.
    pub fn begin_resync(&self) -> Result<String, Error> {
        let path = self.paths.member.join(RESYNCING);
        let dirs = [self.paths.wal.clone(), self.state_dir()];
        let recorded = match kind(&*self.disk, &path)? {
            Some(_) => String::from_utf8(fs::read(&*self.disk, &path).map_err(io_error("read", &path))?).ok(),
            None => None,
        };
        let mut names = (1..=QUARANTINES_MAX).map(|number| format!("{QUARANTINE_PREFIX}{number}"));
        // Ignore a truncated marker. It names no valid quarantine, so it must not cause deletions.
        let name = match recorded.filter(|recorded| names.clone().any(|name| name == *recorded)) {
            Some(name) => name,
            None => {
                let is_free =
                    |name: &String| dirs.iter().all(|dir| matches!(kind(&*self.disk, &dir.join(name)), Ok(None)));
                let limit_message =
                    "too many quarantine directories: remove the damaged-* directories in member/log and member/state";
                let name = names
                    .find(is_free)
                    .ok_or_else(|| io_error("quarantine", self.root())(io::Error::other(limit_message)))?;
                fs::replace(&*self.disk, &path, name.as_bytes()).map_err(io_error("write", &path))?;
                name
            }
        };
        for dir in &dirs {
            ensure_dir(&*self.disk, dir)?;
            quarantine_contents(&*self.disk, dir, &name).map_err(io_error("quarantine", dir))?;
        }
        Ok(name)
    }

    /// Records that the new WAL and state are complete and durable.
    pub fn finish_resync(&self) -> Result<(), Error> {
        self.pair()?;
        // The data no longer comes from a restored snapshot.
        self.set_restored(false)?;
        self.set_marker(RESYNCING, false)
    }
}

/// Moves the content of `dir` into its subdirectory `name`, which appears atomically. If the
/// subdirectory already exists, the other entries are newer and are deleted.
fn quarantine_contents(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    let (target, staging) = (dir.join(name), dir.join(format!("{name}.new")));
    let is_done = disk.exists(&target)?;
    if !is_done && !disk.exists(&staging)? {
        disk.create_dir(&staging)?;
    }
    for entry in disk.read_dir(dir)? {
        let is_exempt = [LOCK, LOST_AND_FOUND].contains(&entry.as_str())
            || entry.starts_with(QUARANTINE_PREFIX)
            || entry.ends_with(".wal")
            || pairing::is_label(&entry);
        match (is_exempt, is_done) {
            (true, _) => {}
            (false, false) => disk.rename(&dir.join(&entry), &staging.join(&entry))?,
            (false, true) => remove_all(disk, &dir.join(&entry))?,
        }
    }
    if !is_done {
        disk.sync_dir(&staging)?;
        disk.sync_dir(dir)?;
        disk.rename(&staging, &target)?;
    }
    disk.sync_dir(dir)
}
