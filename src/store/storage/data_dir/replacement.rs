//! Replaces a member with a restored one, and records the restores that a directory has seen. Used by
//! `bootstrap::cluster_restore`.
//!
//! The new member is built completely before the old one is touched. The name of its directory is the
//! progress, so the next start continues after a crash:
//!
//! ```text
//! member/restore.new/     scratch space, deleted by the next start; the new member is in data/
//! member/restore.ready/   the complete new member; the old files are moving to member/damaged-N
//! member/restore.moving/  the old files are aside; the new ones are moving into place
//!
//! member/restores := (mark of a restore, as 16 hexadecimal digits "\n")*
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::error::io_error;
use super::lost_member::exists;
use super::{Error, LOCK, Lifecycle, MEMBER, Stage, ensure_dir, is_same_dir, kind, list, read_evidence, remove_all};
use crate::storage::fs;

const RESTORES: &str = "restores";
const SCRATCH: &str = "restore.new";
const READY: &str = "restore.ready";
const MOVING: &str = "restore.moving";
/// The entries of `member/` that a quarantine leaves in place.
pub(super) const NAMES: [&str; 4] = [RESTORES, SCRATCH, READY, MOVING];

/// The place in which a new member is built.
#[derive(Clone, Debug)]
pub struct Staging {
    /// An empty directory for temporary files.
    pub scratch: PathBuf,
    /// The data directory to create, with its WAL inside.
    pub data_dir: PathBuf,
}

impl Lifecycle {
    /// Returns the marks of the restores that must not happen again.
    pub fn restores(&self) -> Result<Vec<u64>, Error> {
        let path = self.entry(RESTORES);
        let text = read_evidence(&*self.disk, &path)?.unwrap_or_default();
        let ids: Result<_, _> = text.lines().map(|line| u64::from_str_radix(line, 16)).collect();
        let advice = "the file is corrupt: remove --restore-from from the settings, and then remove the file";
        ids.map_err(|_| io_error("read", &path)(io::Error::other(advice)))
    }

    /// Durably adds `marks` to [`Lifecycle::restores`].
    pub fn record_restore(&self, marks: &[u64]) -> Result<(), Error> {
        self.write_file(&self.entry(RESTORES), self.record_with(marks)?.as_bytes())
    }

    fn record_with(&self, marks: &[u64]) -> Result<String, Error> {
        assert!(!marks.is_empty(), "an empty record reads as corrupt");
        let all: BTreeSet<u64> = self.restores()?.iter().chain(marks).copied().collect();
        Ok(all.iter().map(|mark| format!("{mark:016x}\n")).collect())
    }

    /// Returns an empty place for the new member, on the file system of `member/`.
    pub fn begin_staging(&self) -> Result<Staging, Error> {
        self.discard_staging()?;
        let scratch = self.entry(SCRATCH);
        ensure_dir(&*self.disk, &scratch)?;
        Ok(Staging { data_dir: scratch.join("data"), scratch })
    }

    /// Deletes a new member that has not been committed, and its temporary files.
    pub fn discard_staging(&self) -> Result<(), Error> {
        let scratch = self.entry(SCRATCH);
        if !exists(&*self.disk, &scratch)? {
            return Ok(());
        }
        let _locks = self.lock()?;
        remove_all(&*self.disk, &scratch).map_err(io_error("remove", &scratch))
    }

    /// Durably decides that the staged member replaces this one, and records `marks` with it.
    /// [`Lifecycle::install_staged`] carries that out.
    pub fn commit_staging(&self, staging: &Staging, marks: &[u64]) -> Result<(), Error> {
        let staged = staging.data_dir.join(MEMBER);
        self.write_file(&staged.join(RESTORES), self.record_with(marks)?.as_bytes())?;
        let _locks = self.lock()?;
        self.rename(&staged, &self.entry(READY))?;
        // Otherwise a power cut could leave the directory under both names, and one gets deleted.
        self.disk.sync_dir(&staging.data_dir).map_err(io_error("sync", &staging.data_dir))
    }

    /// Returns the directory of a committed member that is not in place yet.
    pub fn uninstalled_member(&self) -> Result<Option<PathBuf>, Error> {
        for dir in [READY, MOVING].map(|name| self.entry(name)) {
            if exists(&*self.disk, &dir)? {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Moves the old member aside and the committed one into place, or finishes an interrupted call.
    /// Returns the directories of the old data and WAL, if this call has moved any.
    pub fn install_staged(&self) -> Result<Option<[PathBuf; 2]>, Error> {
        let (ready, moving) = (self.entry(READY), self.entry(MOVING));
        let mut old = None;
        if kind(&*self.disk, &ready)?.is_some() {
            old = self.has_files_to_quarantine()?.then(|| self.quarantine()).transpose()?;
            // The new member has no part in an earlier bootstrap.
            self.set_stage(&Stage::Joining)?;
            self.rename(&ready, &moving)?;
        }
        let _locks = self.lock()?;
        self.copy_wal(&moving.join("log"))?;
        for name in list(&*self.disk, &moving)? {
            let target = self.entry(&name);
            let holds_wal = self.paths.wal.ancestors().any(|ancestor| is_same_dir(&target, ancestor));
            if !holds_wal && !["log", LOCK].contains(&name.as_str()) {
                self.rename(&moving.join(&name), &target)?;
            }
        }
        self.disk.sync_dir(&moving).map_err(io_error("sync", &moving))?;
        // A name that outlived a crash would copy the initial WAL over one that is in use.
        self.discard_as_scratch(&moving)?;
        Ok(old)
    }

    /// Copies, because the WAL may be on another file system. A new member's WAL is tiny.
    fn copy_wal(&self, staged: &Path) -> Result<(), Error> {
        ensure_dir(&*self.disk, &self.paths.wal)?;
        for name in list(&*self.disk, staged)?.iter().filter(|name| *name != LOCK) {
            let (from, to) = (staged.join(name), self.paths.wal.join(name));
            let bytes = fs::read(&*self.disk, &from).map_err(io_error("read", &from))?;
            fs::replace(&*self.disk, &to, &bytes).map_err(io_error("write", &to))?;
        }
        Ok(())
    }

    fn discard_as_scratch(&self, dir: &Path) -> Result<(), Error> {
        let scratch = self.entry(SCRATCH);
        ensure_dir(&*self.disk, &scratch)?;
        self.rename(dir, &scratch.join(MOVING))?;
        self.disk.sync_dir(&self.paths.member).map_err(io_error("sync", &self.paths.member))?;
        remove_all(&*self.disk, &scratch).map_err(io_error("remove", &scratch))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let renamed = self.disk.rename(from, to).and_then(|()| self.disk.sync_dir(fs::parent_of(to)));
        renamed.map_err(io_error("rename", from))
    }

    fn entry(&self, name: &str) -> PathBuf {
        self.paths.member.join(name)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::storage::fs::{Disk, Faults, SimDisk};

    const FILES: [&str; 3] = ["identity", "state/data/manifest", "log/0000000001.log"];

    fn write(disk: &SimDisk, path: &Path, text: &str) {
        disk.create_dir_all(fs::parent_of(path)).unwrap();
        fs::replace(disk, path, text.as_bytes()).unwrap();
    }

    fn read(disk: &SimDisk, path: &Path) -> String {
        String::from_utf8(fs::read(disk, path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))).unwrap()
    }

    #[test]
    fn record_format_is_stable() {
        let disk = SimDisk::new();
        let (dir, path) = (Lifecycle::new(Arc::new(disk.clone()), Path::new("/d"), None), "/d/member/restores");
        assert!(dir.restores().unwrap().is_empty());
        for id in [7, u64::MAX, u64::MAX] {
            dir.record_restore(&[id]).unwrap();
        }
        assert_eq!(read(&disk, Path::new(path)), "0000000000000007\nffffffffffffffff\n");
        assert_eq!(dir.restores().unwrap(), [7, u64::MAX]);
        write(&disk, Path::new(path), "");
        assert!(dir.restores().is_err(), "an emptied record must not allow a second restore");
    }

    #[test]
    fn power_cut_leaves_the_old_member_or_installs_the_new_one() {
        let member = Path::new("/d/member");
        for (wal_dir, kept_fraction) in [(None, 0.0), (None, 0.5), (Some(Path::new("/wal")), 0.5), (None, 1.0)] {
            let wal = wal_dir.map_or_else(|| member.join("log"), Path::to_owned);
            let in_place = [member.join(FILES[0]), member.join(FILES[1]), wal.join("0000000001.log")];
            let aside = [FILES[0], FILES[1]].map(|name| member.join("damaged-1/member").join(name));
            for steps in 0.. {
                let disk = SimDisk::new();
                let dir = Lifecycle::new(Arc::new(disk.clone()), Path::new("/d"), wal_dir);
                in_place.iter().for_each(|path| write(&disk, path, "old"));
                let staging = dir.begin_staging().unwrap();
                FILES.iter().for_each(|name| write(&disk, &staging.data_dir.join(MEMBER).join(name), "new"));
                disk.set_faults(Faults { power_off_after: Some(steps), ..Faults::default() });
                let result = dir.commit_staging(&staging, &[7]).and_then(|()| dir.install_staged());
                disk.crash(kept_fraction, steps);
                disk.set_faults(Faults::default());

                dir.discard_staging().unwrap();
                if dir.uninstalled_member().unwrap().is_some() {
                    dir.install_staged().unwrap();
                }
                let is_restored = dir.restores().unwrap() == [7];
                for path in &in_place {
                    assert_eq!(read(&disk, path), if is_restored { "new" } else { "old" }, "after {steps} steps");
                }
                for path in aside.iter().chain([&wal.join("damaged-1/0000000001.log")]).filter(|_| is_restored) {
                    assert_eq!(read(&disk, path), "old", "after {steps} steps");
                }
                if result.is_ok() {
                    assert!(is_restored && steps > 20);
                    break;
                }
            }
        }
    }
}
