//! Backups to any point in time: the leader keeps a snapshot of the state now and then, in etcd's format, and between two of
//! them the committed entries of the log, elsewhere. A state is made again of a snapshot and the entries behind it, so that it
//! is the one that the cluster had, with users, leases and compactions, and not one that merely has the same keys.
//!
//! A backup that fails harms nobody: it works on threads for what may wait, takes no room that the member needs, and when it
//! cannot go on it is told once, counted, and tried again after growing pauses. The log is not kept for its sake: what is
//! purged before it could be kept is made up for by a new snapshot.
//!
//! `server` runs [`run`]; the program's `backup` commands use [`open`] and [`write_snapshot`].

#[cfg_attr(not(feature = "full"), path = "bucket/absent.rs")]
mod bucket;
pub mod catalog;
mod encrypted;
pub mod restore;
pub mod segment;
pub mod source;
pub mod store;
pub mod timestamp;
mod uploader;
pub mod verify;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use encrypted::EncryptedStore;
pub use uploader::run;

use catalog::{Catalog, RestorePoint, parse_timeline};
use restore::{RestoredState, restore_to};
use store::{BackupStore, DirectoryStore};

use crate::config::{Backup, Config, DiskReserve, Encryption};
use crate::storage::encryption::Cipher;
use crate::storage::fs::Disk;

/// Of a member, where also is what is sent elsewhere until it is whole.
const SNAPSHOT_DIR: &str = "member/state/snapshot";

/// How many intervals old the last good snapshot may be.
const INTERVALS_MAX: u64 = 2;

/// Where a member's backups go; `None` if it keeps none.
///
/// # Errors
/// What is wrong with `--backup-url`, or missing in the environment. Nobody is asked yet.
pub fn configured_store(config: &Config) -> Result<Option<Arc<dyn BackupStore>>, String> {
    let Backup { dir, url, .. } = &config.backup;
    if !url.is_empty() {
        let staging_dir = config.data_dir.as_ref().map_or_else(std::env::temp_dir, |dir| dir.join(SNAPSHOT_DIR));
        return open_url(url, staging_dir, config.disk_reserve).map(Some);
    }
    Ok(dir.as_ref().map(|dir| Arc::new(DirectoryStore::new(dir, config.disk_reserve)) as _))
}

fn open_url(url: &str, staging_dir: PathBuf, reserve: DiskReserve) -> Result<Arc<dyn BackupStore>, String> {
    match url.strip_prefix("file://") {
        Some(path) => Ok(Arc::new(DirectoryStore::new(Path::new(path), reserve))),
        None => bucket::open(url, staging_dir, reserve),
    }
}

/// Opens a depot to read it, by its directory or its URL. A timeline's name behind it means that one alone. `encryption` names who
/// keeps the keys, if it is encrypted. Blocks; not for a thread that turns a runtime.
///
/// # Errors
/// When there is no such place.
pub fn open(from: &str, encryption: &Encryption) -> Result<(Arc<dyn BackupStore>, Catalog), String> {
    let trimmed = from.trim_end_matches('/');
    let timeline = trimmed.rsplit('/').next().filter(|name| parse_timeline(name).is_some());
    let location = timeline.map_or(trimmed, |name| trimmed[..trimmed.len() - name.len()].trim_end_matches('/'));
    let store: Arc<dyn BackupStore> = if location.contains("://") {
        open_url(location, std::env::temp_dir(), DiskReserve::Off)?
    } else {
        let dir = Path::new(if !location.is_empty() {
            location
        } else if from.starts_with('/') {
            "/"
        } else {
            "."
        });
        if !dir.is_dir() {
            return Err(format!("directory {} does not exist: set --from to the member's --backup-dir", dir.display()));
        }
        Arc::new(DirectoryStore::new(dir, DiskReserve::Off))
    };
    let cipher = Cipher::for_files(encryption).map_err(|error| error.to_string())?;
    let store = Arc::new(EncryptedStore::new(store, cipher));
    let catalog = Catalog::read(&*store).map_err(|error| error.to_string())?;
    let catalog = match timeline {
        Some(name) => catalog.restrict_to(name),
        None => catalog,
    };
    for (name, error) in store.unreadable_groups().map_err(|error| error.to_string())? {
        if timeline.map_or_else(|| may_supersede(&name, &catalog), |chosen| chosen == name) {
            return Err(format!(
                "{error}; this timeline may hold newer backups: fix its permissions, or add the name of another timeline to --from"
            ));
        }
    }
    Ok((store, catalog))
}

/// True if skipping the unreadable directory `name` could make a restore return an outdated state.
fn may_supersede(name: &str, readable: &Catalog) -> bool {
    let Some((cluster, started)) = parse_timeline(name) else { return false };
    let mut others = readable.timelines.iter().filter_map(|timeline| parse_timeline(&timeline.name));
    readable.timelines.is_empty() || others.any(|(other, other_started)| other == cluster && other_started < started)
}

/// Writes the state at a point in time, a revision or a time, to a snapshot file; without one the newest. With keys, the file is
/// encrypted as a member's would be.
///
/// # Errors
/// What is wrong, missing or damaged.
pub fn write_snapshot(
    from: &str,
    at: Option<&str>,
    encryption: &Encryption,
    to: &Path,
) -> Result<RestoredState, String> {
    let disk = crate::storage::fs::encrypted::disk_for(encryption).map_err(|error| error.to_string())?;
    write_snapshot_on(from, at, encryption, &disk, to)
}

/// As [`write_snapshot`], to a file as `disk` makes them: the keys are for reading only.
///
/// # Errors
/// The same.
pub fn write_snapshot_on(
    from: &str,
    at: Option<&str>,
    encryption: &Encryption,
    disk: &Arc<dyn Disk>,
    to: &Path,
) -> Result<RestoredState, String> {
    let at = at.map_or(Ok(RestorePoint::Newest), parse_at)?;
    let (store, catalog) = open(from, encryption)?;
    let restored = restore_to(&*store, &catalog, at).map_err(|reason| format!("{from}: {reason}"))?;
    restored.state.write(disk, to).map_err(|error| error.to_string())?;
    Ok(restored)
}

fn parse_at(text: &str) -> Result<RestorePoint, String> {
    let revision = text.parse().ok().filter(|revision| *revision > 0).map(RestorePoint::Revision);
    revision.or_else(|| timestamp::parse(text).map(RestorePoint::Time)).ok_or_else(|| {
        format!("--at must be a revision such as 1234 or a time such as 2026-12-19T01:07:33Z, not \"{text}\"")
    })
}

impl fmt::Display for RestoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (revision, time) = (self.state.store().revision(), timestamp::format(self.unix_millis));
        write!(f, "revision {revision}, as of {time}, from {}", self.base.name)?;
        self.corruptions.iter().try_for_each(|corruption| write!(f, "\nwarning: skipped a corrupt file: {corruption}"))
    }
}

/// How the backups of this member are, for its pages.
#[derive(Debug)]
pub struct BackupStatus {
    interval: Duration,
    state: Mutex<StatusState>,
}

#[derive(Debug, Default)]
struct StatusState {
    base_unix_millis: Option<u64>,
    last_error: Option<String>,
}

impl BackupStatus {
    /// Nothing is known yet.
    pub fn new(interval: Duration) -> Self {
        Self { interval, state: Mutex::default() }
    }

    fn reset(&self) {
        *self.state.lock() = StatusState::default();
    }

    fn set_error(&self, last_error: Option<String>) {
        self.state.lock().last_error = last_error;
    }

    fn set_base(&self, unix_millis: Option<u64>) {
        self.state.lock().base_unix_millis = unix_millis;
    }

    /// What is wrong now, if anything is: backups fail, or the last good one is too old. Only the leader knows.
    pub fn problem(&self, now_unix_millis: u64) -> Option<String> {
        let state = self.state.lock();
        if let Some(last_error) = &state.last_error {
            return Some(last_error.clone());
        }
        let age_max_millis = u64::try_from(self.interval.as_millis()).unwrap_or(u64::MAX).saturating_mul(INTERVALS_MAX);
        let last = state.base_unix_millis.filter(|last| now_unix_millis.abs_diff(*last) > age_max_millis)?;
        Some(format!("the last successful backup was at {}", timestamp::format(last)))
    }

    /// How old the last good one is, or what is wrong.
    ///
    /// # Errors
    /// As [`Status::trouble`] says it; on a leader also that there is none yet.
    pub fn report(&self, is_leader: bool, now_unix_millis: u64) -> Result<String, String> {
        if let Some(problem) = self.problem(now_unix_millis) {
            return Err(problem);
        }
        match self.state.lock().base_unix_millis {
            Some(last) => {
                Ok(format!("the last successful backup is {} s old", now_unix_millis.saturating_sub(last) / 1000))
            }
            None if is_leader => Err("no successful backup yet".to_owned()),
            None => Ok("backups run on the leader".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_accepts_a_revision_or_a_timestamp() {
        assert_eq!(parse_at("17"), Ok(RestorePoint::Revision(17)));
        assert_eq!(parse_at("1970-01-01T00:00:02Z"), Ok(RestorePoint::Time(2000)));
        for text in ["0", "-1", "soon", ""] {
            assert!(parse_at(text).unwrap_err().contains("--at"), "{text}");
        }
    }

    #[test]
    fn unreadable_directories_are_skipped_unless_they_may_hold_newer_backups() {
        use std::os::unix::fs::PermissionsExt;

        let test = || {
            // Capabilities are per thread. Without them, permissions also bind root.
            let mut sets = rustix::thread::capabilities(None).unwrap();
            sets.effective = rustix::thread::CapabilitySet::empty();
            rustix::thread::set_capabilities(None, sets).unwrap();
            let dir = tempfile::tempdir().unwrap();
            let store = DirectoryStore::new(dir.path(), DiskReserve::Off);
            let timeline = |cluster: u64, day: u64| format!("{cluster:016x}-202612{day}T010733.123Z");
            store.put(&catalog::BaseBackup::name(&timeline(7, 19), 1000, 1, 1), b"").unwrap();
            let count = |subdir: &str| {
                let opened = open(dir.path().join(subdir).to_str().unwrap(), &Encryption::default());
                opened.map(|(_, catalog)| catalog.timelines.len())
            };
            let cases =
                [("#recycle".into(), true), (timeline(8, 20), true), (timeline(7, 18), true), (timeline(7, 20), false)];
            for (name, is_skipped) in cases {
                let path = dir.path().join(&name);
                std::fs::create_dir(&path).unwrap();
                std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o000)).unwrap();
                assert_eq!(store.list().unwrap().len(), 1, "{name}");
                assert_eq!(count("").is_ok(), is_skipped, "{name}");
                assert_eq!(count(&timeline(7, 19)), Ok(1), "{name}");
                let findings = verify::verify(&store, &Catalog::read(&store).unwrap()).findings.concat();
                assert_eq!(findings.contains(&name), name.starts_with("0000000000000007"), "{findings}");
                std::fs::remove_dir(&path).unwrap();
            }
        };
        std::thread::spawn(test).join().unwrap();
    }

    #[test]
    fn status_reports_failed_and_overdue_backups() {
        let status = BackupStatus::new(Duration::from_secs(10));
        assert_eq!(status.problem(u64::MAX), None, "a follower reports no problem");
        status.set_base(Some(1_000));
        assert_eq!(status.problem(21_000), None);
        let old = status.problem(21_001).unwrap();
        assert_eq!(old, "the last successful backup was at 1970-01-01T00:00:01.000Z");
        assert_eq!(status.report(true, 21_000).as_deref(), Ok("the last successful backup is 20 s old"));
        assert_eq!(status.report(true, 21_001), Err(old));
        status.set_error(Some("disk full".to_owned()));
        assert_eq!(status.problem(1_000).as_deref(), Some("disk full"));
        status.reset();
        assert!(status.report(true, 1_000).is_err() && status.report(false, 1_000).is_ok());
    }
}
