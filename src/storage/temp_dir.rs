//! Directories for what lasts no longer than the process, where the system has its temporary files. One that was left behind, because
//! its process was killed, goes when the next is made.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use tempfile::TempDir;

/// How the directories' names begin.
const PREFIX: &str = "kelson-scratch-";
/// A file in each of them, which is locked for as long as somebody uses the directory.
const LOCK_FILE: &str = "in-use";
/// Its name until it is locked: without the other one the directory is nobody's to remove.
const UNLOCKED_FILE: &str = "in-use.new";

/// A directory that goes, with all that is in it, when this is dropped.
pub struct ScratchDir {
    // Dropped first, so that nobody else removes it at the same time.
    directory: TempDir,
    _lock: File,
}

impl ScratchDir {
    /// A new one.
    ///
    /// # Errors
    /// When there is no room, or no right to write there.
    pub fn create() -> io::Result<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    /// A new one in `place`.
    ///
    /// # Errors
    /// As [`Scratch::make`].
    pub fn create_in(parent: &Path) -> io::Result<Self> {
        remove_stale(parent);
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent)?;
        let unlocked = directory.path().join(UNLOCKED_FILE);
        let lock = File::create_new(&unlocked)?;
        // Where the file system knows no locks, nobody can tell who uses what, and nothing is removed.
        if lock.try_lock().is_ok() {
            fs::rename(unlocked, directory.path().join(LOCK_FILE))?;
        }
        Ok(Self { directory, _lock: lock })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Removes what nobody uses any more. What cannot be removed, such as another user's, does no harm here.
fn remove_stale(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let lock = entry.path().join(LOCK_FILE);
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            // To open a pipe, which anybody may put there, could take for ever.
            && fs::symlink_metadata(&lock).is_ok_and(|lock| lock.is_file())
            && let Ok(lock) = File::open(lock)
            && lock.try_lock().is_ok()
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::debug!(%error, directory = %entry.path().display(), "cannot remove a stale temporary directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that is killed runs no destructors, but lets go of its locks.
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
        // Another build's, perhaps, which locks nothing.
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
