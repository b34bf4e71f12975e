//! Temporary directories for data that must not outlive the process.
//!
//! A killed process cannot clean up. Each directory therefore holds a lock file, and creating a
//! directory removes any siblings that are no longer locked.

use std::fs::Permissions;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::TempDir;

use super::fs::RealLock;

/// Name prefix of all scratch directories.
const PREFIX: &str = "kelson-scratch-";
/// A file that stays locked while its directory is in use.
const LOCK_FILE: &str = "in-use";
/// The name of the lock file until it is locked. A directory without [`LOCK_FILE`] is never removed
/// as stale.
const UNLOCKED_FILE: &str = "in-use.new";

/// A temporary directory that is removed recursively on drop.
pub struct ScratchDir {
    // Dropped before the lock, so that no other process removes the directory concurrently.
    directory: TempDir,
    _lock: RealLock,
}

impl ScratchDir {
    /// Creates a directory under the system's temporary directory.
    ///
    /// # Errors
    /// Fails if the disk is full or the parent is not writable.
    pub fn create() -> io::Result<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    /// Creates a directory under `parent`.
    ///
    /// # Errors
    /// See [`ScratchDir::create`].
    pub fn create_in(parent: &Path) -> io::Result<Self> {
        remove_stale(parent);
        let directory =
            tempfile::Builder::new().prefix(PREFIX).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
        let unlocked = directory.path().join(UNLOCKED_FILE);
        let lock = File::create_new(&unlocked)?;
        // If the file system does not support locks, stale directories cannot be identified and are
        // never removed.
        if lock.try_lock().is_ok() {
            fs::rename(unlocked, directory.path().join(LOCK_FILE))?;
        }
        Ok(Self { directory, _lock: RealLock { file: lock } })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Removes the scratch directories that are no longer locked. Failures are harmless: a directory
/// may belong to another user.
fn remove_stale(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let lock = entry.path().join(LOCK_FILE);
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            // Any user could put a FIFO here, and opening it would block forever.
            && fs::symlink_metadata(&lock).is_ok_and(|lock| lock.is_file())
            && let Ok(lock) = File::open(lock).map(|file| RealLock { file })
            && lock.file.try_lock().is_ok()
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::debug!(%error, directory = %entry.path().display(), "cannot remove a stale temporary directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a killed process, which releases its locks but runs no destructors.
    fn abandon(scratch: ScratchDir) {
        let ScratchDir { directory, _lock: lock } = scratch;
        fs::write(directory.keep().join("snapshot"), "many bytes").unwrap();
        drop(lock);
    }

    #[test]
    fn stale_directory_is_removed_when_the_next_is_created() {
        let parent = tempfile::tempdir().unwrap();
        let used = ScratchDir::create_in(parent.path()).unwrap();
        abandon(ScratchDir::create_in(parent.path()).unwrap());
        // A directory without a regular lock file, which may belong to another build.
        let foreign = parent.path().join(format!("{PREFIX}strange"));
        fs::create_dir(&foreign).unwrap();
        rustix::fs::mknodat(
            rustix::fs::CWD,
            foreign.join(LOCK_FILE),
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::RWXU,
            0,
        )
        .unwrap();
        let new = ScratchDir::create_in(parent.path()).unwrap();
        assert!(used.path().exists() && new.path().exists() && foreign.exists());
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 3);
        drop((used, new));
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
    }
}
