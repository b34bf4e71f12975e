//! Recovery from a failed sled instance: its files move on to a new generation, or its directory is
//! quarantined.
//!
//! A failed instance can be neither used nor dropped, so it keeps its lock, memory and file handles
//! until the process exits. It no longer touches the files, which hold the state of the last flush,
//! as the content checksum confirms. The next generation therefore hard-links the same files into a
//! new, unlocked directory.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use super::manifest::{self, Manifest};
use super::sync::{io_error, sync_dir};
use super::{SLED_DIR, sled_dir};
use crate::storage::backend::Error;
use crate::storage::fs::RealLock;

pub(super) const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Number of quarantined directories kept for inspection. Older ones are deleted.
const QUARANTINED_MAX: u32 = 3;
const QUARANTINE_SUFFIX: &str = ".bad-";
/// Number of attempts before a lock is considered leaked.
const LOCK_PROBES: u32 = 20;

/// Returns true if a failed instance in this process holds the current generation's lock. No other
/// process opens the directory. Retries because a closed instance releases its lock after a short
/// delay.
pub fn is_lock_leaked(dir: &Path) -> bool {
    let Ok(manifest) = manifest::read(dir) else { return false };
    let Ok(file) = fs::File::open(sled_dir(dir, manifest.generation)) else { return false };
    let probe = RealLock { file };
    (0..LOCK_PROBES).all(|_| {
        let is_held = flock(&probe.file, FlockOperation::NonBlockingLockExclusive).is_err();
        if is_held {
            std::thread::sleep(LOCK_RETRY_DELAY);
        }
        is_held
    })
}

/// Hard-links the current generation's files into the next generation and switches the manifest to
/// it.
///
/// # Errors
/// After an I/O error, the directory is unchanged or contains both generations.
pub fn advance_generation(dir: &Path) -> Result<(), Error> {
    let Manifest { generation, checksum, key_id } = manifest::read(dir)?;
    let next = last_generation(dir)? + 1;
    link_all(&sled_dir(dir, generation), &sled_dir(dir, next))?;
    sync_dir(dir)?;
    manifest::write(dir, &Manifest { generation: next, checksum, key_id })?;
    remove_other_generations(dir, next);
    Ok(())
}

fn link_all(from: &Path, to: &Path) -> Result<(), Error> {
    fs::create_dir(to).map_err(io_error("create", to))?;
    for entry in fs::read_dir(from).map_err(io_error("list", from))? {
        let path = entry.map_err(io_error("list", from))?.path();
        let Some(name) = path.file_name() else { continue };
        let link = to.join(name);
        if path.is_dir() {
            link_all(&path, &link)?;
        } else {
            fs::hard_link(&path, &link).map_err(io_error("link", &path))?;
        }
    }
    sync_dir(to)
}

/// Deletes all generations except `current`, such as those left by a killed process.
pub fn remove_other_generations(dir: &Path, current: u32) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        if parse_generation(&entry.file_name()).is_some_and(|generation| generation != current)
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::warn!(%error, path = %entry.path().display(), "cannot delete an old generation of the index");
        }
    }
}

fn parse_generation(name: &std::ffi::OsStr) -> Option<u32> {
    name.to_str()?.strip_prefix(SLED_DIR)?.strip_prefix('-')?.parse().ok()
}

/// Returns the highest generation in `dir`, or 0 if there is none.
fn last_generation(dir: &Path) -> Result<u32, Error> {
    let mut last = 0;
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let name = entry.map_err(io_error("list", dir))?.file_name();
        last = last.max(parse_generation(&name).unwrap_or(0));
    }
    Ok(last)
}

/// Renames `dir` to `<dir>.bad-<n>`, using the next number. Returns the new path and the generation
/// for the replacement.
///
/// # Errors
/// Fails if the directory cannot be listed, renamed or synced.
pub fn quarantine(dir: &Path) -> Result<(PathBuf, u32), Error> {
    let generation = last_generation(dir)? + 1;
    let earlier = list_quarantined(dir);
    let number = earlier.last().map_or(0, |(number, _)| *number) + 1;
    let mut name = dir.as_os_str().to_owned();
    name.push(format!("{QUARANTINE_SUFFIX}{number}"));
    let target = PathBuf::from(name);
    fs::rename(dir, &target).map_err(io_error("rename", dir))?;
    if let Some(parent) = target.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        sync_dir(parent)?;
    }
    remove(earlier.iter().filter(|(earlier, _)| earlier + QUARANTINED_MAX <= number));
    Ok((target, generation))
}

/// Deletes all quarantined directories to free space. Returns true if there were any.
pub fn discard_quarantined(dir: &Path) -> bool {
    let quarantined = list_quarantined(dir);
    remove(quarantined.iter());
    !quarantined.is_empty()
}

/// Deletes the quarantined directories whose data key is not `key_id`.
pub fn discard_outdated(dir: &Path, key_id: u64) {
    let quarantined = list_quarantined(dir);
    remove(quarantined.iter().filter(|(_, path)| manifest::read(path).map_or(0, |manifest| manifest.key_id) != key_id));
}

/// Returns the number and path of each quarantined directory, in ascending order.
fn list_quarantined(dir: &Path) -> Vec<(u32, PathBuf)> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name().and_then(|name| name.to_str())) else {
        return Vec::new();
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let number =
        |other: &std::ffi::OsStr| other.to_str()?.strip_prefix(name)?.strip_prefix(QUARANTINE_SUFFIX)?.parse().ok();
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut quarantined: Vec<_> =
        entries.filter_map(|entry| Some((number(&entry.file_name())?, entry.path()))).collect();
    quarantined.sort();
    quarantined
}

fn remove<'a>(quarantined: impl Iterator<Item = &'a (u32, PathBuf)>) {
    for (_, path) in quarantined {
        truncate_files(path);
        match fs::remove_dir_all(path) {
            Ok(()) => tracing::info!(path = %path.display(), "deleted a quarantined index"),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, path = %path.display(), "cannot delete a quarantined index"),
        }
    }
}

/// Truncates the files under `path`. A leaked sled instance keeps them open, so unlinking alone
/// would free no space. Symbolic links and files with several hard links are skipped, because their
/// contents may belong to an operator's copy.
fn truncate_files(path: &Path) {
    let Ok(metadata) = fs::symlink_metadata(path) else { return };
    if metadata.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            truncate_files(&entry.path());
        }
    } else if metadata.is_file()
        && metadata.nlink() == 1
        && let Err(error) = fs::File::create(path)
    {
        tracing::debug!(%error, path = %path.display(), "cannot truncate a quarantined file");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn removal_frees_open_files_and_spares_linked_copies() {
        let root = tempfile::tempdir().unwrap();
        let [dir, link, copy] = ["dir", "link", "copy"].map(|name| root.path().join(name));
        for parent in [&dir, &copy] {
            fs::create_dir(parent).unwrap();
            fs::write(parent.join("own"), "data").unwrap();
        }
        fs::write(dir.join("shared"), "data").unwrap();
        fs::hard_link(dir.join("shared"), copy.join("shared")).unwrap();
        symlink(copy.join("own"), dir.join("symlink")).unwrap();
        symlink(&copy, &link).unwrap();
        let leaked = fs::File::open(dir.join("own")).unwrap();

        remove([(1, dir.clone()), (2, link.clone())].iter());

        assert!(!dir.exists() && !link.exists());
        assert_eq!(leaked.metadata().unwrap().len(), 0);
        for name in ["own", "shared"] {
            assert_eq!(fs::read_to_string(copy.join(name)).unwrap(), "data", "{name}");
        }
    }
}
