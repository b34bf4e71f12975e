//! The file `member/self-heal`, from which `bootstrap::self_heal` resumes after a crash, and the
//! quarantine of an entire member.
//!
//! The file is replaced atomically and holds one [`Stage`] as JSON. Earlier releases ignore it. A
//! later format must use new stage names.
//!
//! ```text
//! {"stage":"empty","token":7,"founders":[]}
//! {"stage":"joining"}
//! {"stage":"member","founders":[5,7,9]}
//! {"stage":"quarantining","number":1}
//! ```
//!
//! A quarantined member stays readable by the offline tools: its data directory is
//! `member/damaged-N`, and its WAL directory is `damaged-N` inside the WAL directory.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::io_error;
use super::locks::Locks;
use super::quarantine::{QUARANTINE_PREFIX, QUARANTINES_MAX};
use super::{
    DECLARED_LOST, DataDir, Error, LOCK, LOST_AND_FOUND, LOST_MEMBER, MEMBER, Paths, Volumes, classify, ensure_dir,
    identity, is_same_dir, kind, list, replacement,
};
use crate::storage::fs::{self, Disk};

const FILE: &str = "self-heal";
/// Highest number that [`Lifecycle::free_last_quarantine`] assigns.
const RENUMBERED_MAX: u32 = 1000;

/// The progress of a data directory towards membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "lowercase")]
pub enum Stage {
    /// Raft has never run on this directory. No other stage leads back to this one.
    Empty {
        /// A random, non-zero number that identifies this directory.
        token: u64,
        /// The bootstrap record, once the member has decided to take its initial ID.
        founders: Vec<u64>,
    },
    /// A cluster has admitted the member, which has not started Raft under its new ID.
    Joining,
    /// Raft may have run on this directory.
    Member {
        /// The bootstrap record; empty for a member that joined later.
        founders: Vec<u64>,
    },
    /// The former member's files are being moved.
    Quarantining {
        /// The `N` of `damaged-N`.
        number: u32,
    },
}

/// Access to a data directory that is not open, because it holds no usable member. Each write locks
/// the directory.
pub struct Lifecycle {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) paths: Paths,
}

impl Lifecycle {
    /// Creates a handle without accessing the disk.
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        Self { disk, paths: Paths::new(data_dir, wal_dir) }
    }

    /// See [`DataDir::stage`].
    pub fn stage(&self) -> Result<Option<Stage>, Error> {
        read(&*self.disk, &self.paths)
    }

    /// See [`DataDir::ids`].
    pub fn ids(&self) -> Result<Option<(u64, u64)>, Error> {
        identity::read(&*self.disk, &self.paths)
    }

    /// See [`DataDir::has_member`].
    pub fn has_member(&self) -> Result<bool, Error> {
        DataDir::has_member(&*self.disk, &self.paths.root)
    }

    /// Returns true if the directory is marked with [`LOST_MEMBER`].
    pub fn has_lost_member(&self) -> Result<bool, Error> {
        Ok(kind(&*self.disk, &self.paths.root.join(LOST_MEMBER))?.is_some())
    }

    /// Checks that the directories fit together, as startup does.
    pub fn check(&self) -> Result<(), Error> {
        classify(&*self.disk, &self.paths.root, self.paths.has_wal_dir.then_some(&*self.paths.wal)).map(drop)
    }

    /// Returns the volumes under the directories.
    pub fn volumes(&self) -> Volumes<'_> {
        Volumes { disk: &*self.disk, paths: &self.paths }
    }

    /// Durably records `stage`, creating the directory if necessary.
    pub fn set_stage(&self, stage: &Stage) -> Result<(), Error> {
        let _locks = self.lock()?;
        write(&*self.disk, &self.paths, stage)
    }

    /// Durably replaces the file at `path` in `member/`, creating the directory if necessary.
    pub fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        let _locks = self.lock()?;
        fs::replace(&*self.disk, path, bytes).map_err(io_error("write", path))
    }

    /// Moves all of the member's files aside, or finishes an interrupted move, and enters
    /// [`Stage::Joining`]. Deletes nothing. Returns the quarantined data and WAL directories.
    pub fn quarantine(&self) -> Result<[PathBuf; 2], Error> {
        let _locks = self.lock()?;
        let number = match self.stage()? {
            Some(Stage::Quarantining { number }) => number,
            _ => self.free_quarantine(1..=QUARANTINES_MAX)?,
        };
        write(&*self.disk, &self.paths, &Stage::Quarantining { number })?;
        let [data, wal] = self.quarantine_dirs(number);
        self.move_contents(&self.paths.wal, &wal)?;
        self.move_contents(&self.paths.member, &data.join(MEMBER))?;
        write(&*self.disk, &self.paths, &Stage::Joining)?;
        Ok([data, wal])
    }

    /// Renumbers the last quarantine that a repair may use, so that another repair can follow. It
    /// is never deleted: it may hold an operator's files, or writes that the cluster dropped in a
    /// restore. The caller must have the data directory open, which locks it.
    pub fn free_last_quarantine(&self) -> Result<(), Error> {
        let [data, wal] = self.quarantine_dirs(QUARANTINES_MAX);
        if kind(&*self.disk, &data)?.is_none() {
            return Ok(());
        }
        let number = self.free_quarantine(QUARANTINES_MAX + 1..=RENUMBERED_MAX)?;
        let [new_data, new_wal] = self.quarantine_dirs(number);
        // The data moves last, so that the next start finishes an interrupted call.
        for (from, to, parent) in [(&wal, &new_wal, &self.paths.wal), (&data, &new_data, &self.paths.member)] {
            if kind(&*self.disk, from)?.is_some() {
                self.disk.rename(from, to).map_err(io_error("rename", from))?;
                self.disk.sync_dir(parent).map_err(io_error("sync", parent))?;
            }
        }
        tracing::warn!(dir = %new_data.display(), "renumbered the last quarantine; delete old ones to free disk space");
        Ok(())
    }

    fn free_quarantine(&self, numbers: RangeInclusive<u32>) -> Result<u32, Error> {
        for number in numbers {
            let [data, wal] = self.quarantine_dirs(number);
            if kind(&*self.disk, &data)?.is_none() && kind(&*self.disk, &wal)?.is_none() {
                return Ok(number);
            }
        }
        let message = "too many quarantine directories: remove the damaged-* directories in member and member/log";
        Err(io_error("quarantine", &self.paths.root)(io::Error::other(message)))
    }

    fn quarantine_dirs(&self, number: u32) -> [PathBuf; 2] {
        [&self.paths.member, &self.paths.wal].map(|dir| dir.join(format!("{QUARANTINE_PREFIX}{number}")))
    }

    /// Returns true if a quarantine would move anything, or has to be finished.
    pub(super) fn has_files_to_quarantine(&self) -> Result<bool, Error> {
        let is_begun = matches!(self.stage()?, Some(Stage::Quarantining { .. }));
        Ok(is_begun || !self.files_in(&self.paths.member)?.is_empty() || !self.files_in(&self.paths.wal)?.is_empty())
    }

    /// Returns the names of the member's files in `dir`. The WAL directory is none of them, because it
    /// may be a mount point. Nor is a data directory inside it.
    fn files_in(&self, dir: &Path) -> Result<Vec<String>, Error> {
        let mut names = list(&*self.disk, dir)?;
        names.retain(|name| {
            let mut ancestors = self.paths.member.ancestors().chain(self.paths.wal.ancestors());
            let stays = [FILE, DECLARED_LOST, LOCK, LOST_AND_FOUND].contains(&name.as_str())
                || replacement::NAMES.contains(&name.as_str())
                || name.starts_with(QUARANTINE_PREFIX)
                || ancestors.any(|ancestor| is_same_dir(&dir.join(name), ancestor));
            !stays
        });
        Ok(names)
    }

    /// Durably moves the member's files from `dir` to `target`.
    fn move_contents(&self, dir: &Path, target: &Path) -> Result<(), Error> {
        ensure_dir(&*self.disk, target)?;
        for name in self.files_in(dir)? {
            let path = dir.join(&name);
            self.disk.rename(&path, &target.join(&name)).map_err(io_error("quarantine", &path))?;
        }
        self.disk.sync_dir(target).and_then(|()| self.disk.sync_dir(dir)).map_err(io_error("sync", dir))
    }

    pub(super) fn lock(&self) -> Result<Locks, Error> {
        ensure_dir(&*self.disk, &self.paths.member)?;
        let mut locks = Locks::new(false);
        locks.acquire_existing(&*self.disk, &self.paths)?;
        Ok(locks)
    }
}

impl DataDir {
    /// Returns the recorded stage, or `None` if `--self-heal` has never written here. A corrupt
    /// file reads as [`Stage::Member`] without founders, the stage that permits the least.
    pub fn stage(&self) -> Result<Option<Stage>, Error> {
        read(&*self.disk, &self.paths)
    }

    /// Durably records `stage`.
    pub fn set_stage(&self, stage: &Stage) -> Result<(), Error> {
        write(&*self.disk, &self.paths, stage)
    }
}

pub(super) fn read(disk: &dyn Disk, paths: &Paths) -> Result<Option<Stage>, Error> {
    let path = paths.member.join(FILE);
    if kind(disk, &path)?.is_none() {
        return Ok(None);
    }
    // A killed process may have renamed the file into place without making that durable.
    disk.sync_dir(&paths.member).map_err(io_error("sync", &paths.member))?;
    let text = fs::read(disk, &path).map_err(io_error("read", &path))?;
    Ok(Some(serde_json::from_slice(&text).unwrap_or_else(|error| {
        tracing::warn!(%error, file = %path.display(), "corrupt self-heal file; this member will not bootstrap a cluster");
        Stage::Member { founders: Vec::new() }
    })))
}

fn write(disk: &dyn Disk, paths: &Paths, stage: &Stage) -> Result<(), Error> {
    let (path, text) = (paths.member.join(FILE), serde_json::to_vec(stage).expect("numbers serialize to JSON"));
    fs::replace(disk, &path, &text).map_err(io_error("write", &path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::data_dir::Contents;
    use crate::storage::fs::RealDisk;

    #[test]
    fn stored_stages_stay_readable() {
        let root = tempfile::tempdir().unwrap();
        let dir = Lifecycle::new(Arc::new(RealDisk), root.path(), None);
        let path = root.path().join("member/self-heal");
        for (fixture, stage) in [
            (
                r#"{"stage":"empty","token":18446744073709551615,"founders":[]}"#,
                Stage::Empty { token: u64::MAX, founders: vec![] },
            ),
            (r#"{"stage":"joining"}"#, Stage::Joining),
            (r#"{"stage":"member","founders":[5,7,9]}"#, Stage::Member { founders: vec![5, 7, 9] }),
            (r#"{"stage":"quarantining","number":1}"#, Stage::Quarantining { number: 1 }),
        ] {
            dir.set_stage(&stage).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), fixture);
            assert_eq!(dir.stage().unwrap(), Some(stage));
        }
        std::fs::write(&path, "corrupt").unwrap();
        assert_eq!(dir.stage().unwrap(), Some(Stage::Member { founders: vec![] }));
    }

    #[test]
    fn interrupted_quarantine_resumes_and_keeps_every_file() {
        let root = tempfile::tempdir().unwrap();
        let member = root.path().join("member");
        for name in ["log/damaged-1/0000000001.log", "log/0000000002.log", "state/snapshot/1.db", "keys", "identity"] {
            std::fs::create_dir_all(member.join(name).parent().unwrap()).unwrap();
            std::fs::write(member.join(name), name).unwrap();
        }
        let dir = Lifecycle::new(Arc::new(RealDisk), root.path(), None);
        dir.set_stage(&Stage::Quarantining { number: 1 }).unwrap();
        let [data, wal] = dir.quarantine().unwrap();
        assert_eq!(list(&RealDisk, &wal).unwrap(), ["0000000001.log", "0000000002.log"]);
        assert_eq!(list(&RealDisk, &data.join("member")).unwrap(), ["identity", "keys", "state"]);
        assert_eq!(classify(&RealDisk, root.path(), None).unwrap(), Contents::Empty);
        assert_eq!(dir.stage().unwrap(), Some(Stage::Joining));
        assert!(dir.quarantine().unwrap()[0].ends_with("damaged-2"));

        for _ in 0..QUARANTINES_MAX {
            dir.free_last_quarantine().unwrap();
            dir.quarantine().unwrap();
        }
        assert!(dir.quarantine().is_err(), "only a completed repair makes room");
        assert!(data.join("member/identity").exists());
    }

    #[test]
    fn freeing_the_last_quarantine_keeps_its_files() {
        let root = tempfile::tempdir().unwrap();
        let dir = Lifecycle::new(Arc::new(RealDisk), root.path(), None);
        for number in [QUARANTINES_MAX + 1, QUARANTINES_MAX + 2] {
            for path in dir.quarantine_dirs(QUARANTINES_MAX) {
                std::fs::create_dir_all(&path).unwrap();
                std::fs::write(path.join("backup.db"), number.to_string()).unwrap();
            }
            dir.free_last_quarantine().unwrap();
            for path in dir.quarantine_dirs(number) {
                assert_eq!(std::fs::read_to_string(path.join("backup.db")).unwrap(), number.to_string());
            }
        }
    }

    #[test]
    fn fingerprint_ignores_unrelated_files_in_the_wal_directory() {
        let root = tempfile::tempdir().unwrap();
        let dir = Lifecycle::new(Arc::new(RealDisk), &root.path().join("data"), Some(root.path()));
        let empty = dir.volumes().fingerprint();
        for (name, is_same) in [("other.log", true), ("0000000001.log", false)] {
            std::fs::write(root.path().join(name), "").unwrap();
            assert_eq!(dir.volumes().fingerprint() == empty, is_same, "{name}");
        }
    }

    #[test]
    fn data_directory_inside_the_wal_directory_stays_in_place() {
        let root = tempfile::tempdir().unwrap();
        let dir = Lifecycle::new(Arc::new(RealDisk), &root.path().join("data"), Some(root.path()));
        dir.set_stage(&Stage::Joining).unwrap();
        std::fs::write(root.path().join("data/member/identity"), "old").unwrap();
        let [data, _] = dir.quarantine().unwrap();
        assert!(data.join("member/identity").exists());
    }
}
