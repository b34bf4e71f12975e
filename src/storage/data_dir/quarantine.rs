//! Quarantine for `--resync-from-peers`: a corrupt WAL and state move to `damaged-N` below their
//! own directories, and the other members' data takes their place.

use std::io;
use std::path::Path;

use super::error::at;
use super::{DataDir, Error, LOCK, LOST_AND_FOUND, REFETCHING, create, kind, pairing, remove_all};
use crate::storage::fs::{self, Disk};

/// Prefix of the quarantine directories.
const DAMAGED: &str = "damaged-";
/// How many there may be.
const DAMAGED_MAX: u32 = 16;

impl DataDir {
    /// Quarantines WAL and state, which must be closed, and returns the name of the quarantine
    /// directories. No member starts until [`DataDir::end_refetch`]. After an interruption, a second
    /// call removes what was fetched since.
    pub fn begin_refetch(&self) -> Result<String, Error> {
        let path = self.paths.member.join(REFETCHING);
        let dirs = [self.paths.log.clone(), self.state_dir()];
        let noted = match kind(&*self.disk, &path)? {
            Some(_) => String::from_utf8(fs::read(&*self.disk, &path).map_err(at("read", &path))?).ok(),
            None => None,
        };
        let mut names = (1..=DAMAGED_MAX).map(|number| format!("{DAMAGED}{number}"));
        // A truncated marker names no directory, so nothing may be removed on its word.
        let name = match noted.filter(|noted| names.clone().any(|name| name == *noted)) {
            Some(name) => name,
            None => {
                let is_free =
                    |name: &String| dirs.iter().all(|dir| matches!(kind(&*self.disk, &dir.join(name)), Ok(None)));
                let full =
                    "too much damaged data is kept: remove damaged-1 and so on below member/log and member/state";
                let name = names.find(is_free).ok_or_else(|| at("set aside", self.root())(io::Error::other(full)))?;
                fs::replace(&*self.disk, &path, name.as_bytes()).map_err(at("write", &path))?;
                name
            }
        };
        for dir in &dirs {
            create(&*self.disk, dir)?;
            set_aside(&*self.disk, dir, &name).map_err(at("set aside", dir))?;
        }
        Ok(name)
    }

    /// Records that the new WAL and state are complete and durable.
    pub fn end_refetch(&self) -> Result<(), Error> {
        pairing::pair(&*self.disk, &self.paths)?;
        // They no longer come from a snapshot file.
        self.set_restored(false)?;
        self.set_marker(REFETCHING, false)
    }
}

/// Moves everything in `dir` into its subdirectory `name`, which appears only when it is complete.
/// Once it exists, whatever is beside it is newer and is removed.
fn set_aside(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    let (aside, filling) = (dir.join(name), dir.join(format!("{name}.new")));
    let is_done = disk.exists(&aside)?;
    if !is_done && !disk.exists(&filling)? {
        disk.create_dir(&filling)?;
    }
    for entry in disk.read_dir(dir)? {
        let stays = [LOCK, LOST_AND_FOUND].contains(&entry.as_str())
            || entry.starts_with(DAMAGED)
            || entry.ends_with(".wal")
            || pairing::is_label(&entry);
        match (stays, is_done) {
            (true, _) => {}
            (false, false) => disk.rename(&dir.join(&entry), &filling.join(&entry))?,
            (false, true) => remove_all(disk, &dir.join(&entry))?,
        }
    }
    if !is_done {
        disk.sync_dir(&filling)?;
        disk.sync_dir(dir)?;
        disk.rename(&filling, &aside)?;
    }
    disk.sync_dir(dir)
}
