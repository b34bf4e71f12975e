//! Makes a member's data directory from a snapshot file, etcd's or ours. The program's `snapshot restore` calls it; a
//! member is then started on the directory as on any other.
//!
//! Only what etcd knows is read, also from files that kelson wrote: etcd carries our bucket along without keeping it
//! up to date, so that after a detour through etcd it would speak of the past.
//!
//! No state is made of the records: they go from file to file, while the first one is compared with its hash.
//!
//! The directory is marked before anything is in it and until everything is there, durably; on one that a killed restore has
//! left, no member starts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::identity;
use crate::base::clock::Clock;
use crate::config::Config;
use crate::persist::applied_state::AppliedState;
use crate::persist::raft_types::{Entry, LogId, MemberInfo, Membership, StoredMembership, log_id};
use crate::persist::snapshot::convert::{Conversion, RecordSource};
use crate::persist::snapshot::{SnapshotContent, Snapshots};
use crate::proto::Record;
use crate::raft::guards::divergence::restore_term_gap;
use crate::raft::log_store;
use crate::state::meta::{AuthMeta, FORMAT, LeaseMeta, Meta, REVISION_MAX, RestoreError, UserMeta};
use crate::state::{Revision, Store};
use crate::storage::backend::RevisionKey;
use crate::storage::data_dir::{self, DataDir};
use crate::storage::etcd_snapshot::{self, Bucket, SnapshotReader};
use crate::storage::fs::encrypted;
use crate::storage::fs::{Disk, RealDisk};
use crate::storage::wal::{self, INDEX_MAX, Wal, WalOptions};

/// The file to restore from, and how.
#[derive(Clone, Debug, Default)]
pub struct Source {
    /// A snapshot, or with `skip_hash_check` also a bare `member/snap/db` of etcd.
    pub file: PathBuf,
    /// Whether the hash behind the image is left alone, or may be absent.
    pub skip_hash_check: bool,
    /// Revisions added to the newest one, where the compacted revision is then set, so that no client finds a revision that
    /// it saw before the restore; 0 leaves both as they are.
    pub bump_revision: u64,
}

/// What was restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The directory made.
    pub data_dir: PathBuf,
    /// Newest revision.
    pub revision: i64,
    /// Compacted revision; 0 = never compacted.
    pub compact_revision: i64,
    /// Keys that exist.
    pub keys: i64,
    /// Leases, whose time begins anew.
    pub leases: usize,
    /// Raised alarms.
    pub alarms: usize,
    /// Users.
    pub users: usize,
    /// Roles.
    pub roles: usize,
}

/// Why nothing was restored. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read, or is not as it was written.
    #[error("{0}; nothing was restored: take another snapshot, or use another copy of this one")]
    File(#[from] etcd_snapshot::Error),
    /// There is no such file.
    #[error("file {} does not exist", .0.display())]
    NoFile(PathBuf),
    /// There is no hash to check.
    #[error(
        "{} has no trailing hash, so it is truncated or a copy of an etcd member's db file. For a copy of \
         member/snap/db made while etcd was stopped, add --skip-hash-check; otherwise take another snapshot",
        .0.display()
    )]
    NoHash(PathBuf),
    /// Its owner writes to it.
    #[error(
        "{} is in use by a running etcd and may change while it is read; stop etcd first, or take a snapshot with \
         `etcdctl snapshot save`",
        .0.display()
    )]
    InUse(PathBuf),
    /// The records contradict each other.
    #[error("{}: {reason}; nothing was restored: take another snapshot", .file.display())]
    Records {
        /// The file.
        file: PathBuf,
        /// What does not fit.
        reason: String,
    },
    /// The revision cannot be raised so far.
    #[error("--bump-revision {bump} added to revision {revision} exceeds the maximum revision; use a smaller number")]
    Bump {
        /// As asked for.
        bump: u64,
        /// The newest in the file.
        revision: i64,
    },
    /// There is something already.
    #[error("{} is not empty: choose a new {flag}, or move its contents elsewhere", .dir.display())]
    NotEmpty {
        /// Which flag named it.
        flag: &'static str,
        /// The directory.
        dir: PathBuf,
    },
    /// The configuration keeps nothing on disk, or does not name its own member.
    #[error("{0}")]
    Config(String),
    /// The directory cannot be made.
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    /// Making it failed midway.
    #[error("cannot finish writing {} ({reason}): remove it before you try again", .dir.display())]
    Incomplete {
        /// The directory.
        dir: PathBuf,
        /// The disk's answer.
        reason: String,
    },
}

/// Makes `config.data_dir` from a snapshot for the member that `config` describes; blocks. Everything is durable on
/// return. Of `config` only the directories, the name and the `initial_*` fields count.
///
/// # Errors
/// [`Error`]; nothing was made, unless it is [`Error::Incomplete`].
pub fn restore(config: &Config, source: &Source) -> Result<Restored, Error> {
    restore_with_progress(config, source, &|_, _| ())
}

/// As [`restore`], for whoever wants to know how far it is: `note` hears with each record how many bytes are done, and of how many.
///
/// # Errors
/// The same.
pub fn restore_with_progress(
    config: &Config,
    source: &Source,
    on_progress: &dyn Fn(u64, u64),
) -> Result<Restored, Error> {
    restore_on(Arc::new(RealDisk), config, source, on_progress)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `restore_with_progress`")]
pub fn restore_noting(config: &Config, source: &Source, on_progress: &dyn Fn(u64, u64)) -> Result<Restored, Error> {
    restore_with_progress(config, source, on_progress)
}

/// Says what stands in the way of a restore, whatever it is from; for those who have much to do before.
///
/// # Errors
/// [`Error`]
pub fn check(config: &Config) -> Result<(), Error> {
    check_target_on(&RealDisk, config).map(drop)
}

/// The directory to be made.
fn check_target_on<'a>(disk: &dyn Disk, config: &'a Config) -> Result<&'a PathBuf, Error> {
    let Some(data_dir) = &config.data_dir else {
        return Err(Error::Config("an in-memory member has no directory to restore into".to_owned()));
    };
    data_dir::check_paths(data_dir, config.wal_dir.as_deref())?;
    ensure_vacant(disk, "--data-dir", data_dir)?;
    if let Some(wal_dir) = &config.wal_dir {
        ensure_vacant(disk, "--wal-dir", wal_dir)?;
    }
    Ok(data_dir)
}

/// On any disk; the source is a file of this machine.
fn restore_on(
    disk: Arc<dyn Disk>,
    config: &Config,
    source: &Source,
    on_progress: &dyn Fn(u64, u64),
) -> Result<Restored, Error> {
    use crate::storage::data_dir::Error::{InUse, OrphanWal};
    let data_dir = check_target_on(&*disk, config)?;
    // Before the file is read, which may take long: nobody else is to fill these directories meanwhile.
    let was_created = data_dir::begin_restore(&*disk, data_dir)?;
    let opened = DataDir::open_for_restore(disk.clone(), data_dir, config.wal_dir.as_deref()).map_err(Error::from);
    let result = opened.and_then(|dir| {
        with_verified_file(config, source, |file| restore_into(&disk, config, dir, file, source, on_progress))
    });
    match result {
        Ok((mut dir, summary)) => {
            dir.finish_restore().map_err(|error| incomplete(data_dir, error.to_string()))?;
            Ok(summary)
        }
        // What another process has open is not for this one to remove.
        Err(error @ (Error::Incomplete { .. } | Error::DataDir(InUse { .. } | OrphanWal { .. }))) => Err(error),
        Err(error) => {
            data_dir::abort_restore(&*disk, data_dir, config.wal_dir.as_deref(), was_created)?;
            Err(error)
        }
    }
}

fn incomplete(data_dir: &Path, reason: String) -> Error {
    Error::Incomplete { dir: data_dir.to_owned(), reason }
}

/// Fills the directory from a file; what then says that it is whole is for the caller.
fn restore_into(
    disk: &Arc<dyn Disk>,
    config: &Config,
    dir: DataDir,
    file: &SnapshotReader,
    source: &Source,
    on_progress: &dyn Fn(u64, u64),
) -> Result<(DataDir, Restored), Error> {
    let data_dir = dir.root().to_owned();
    let SnapshotHeader { meta, applied, bump_marker } = SnapshotHeader::read(file, source)?;
    // As a state has it.
    let meta = build_store(meta, std::iter::empty(), source)?.meta();
    // The members of a cluster must begin at one position, whichever tool restored each. This is etcdutl's.
    let members = identity::initial_members(config).len() as u64;
    let first = if members > 1 { log_id(1, members) } else { applied };
    let applied_state =
        AppliedState { log_id: Some(first), membership: membership(config, first)?, ..AppliedState::default() };
    let mut summary = Restored {
        data_dir: data_dir.clone(),
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        keys: 0,
        leases: meta.leases.len(),
        alarms: meta.alarms.len(),
        users: meta.auth.as_ref().map_or(0, |auth| auth.users.len()),
        roles: meta.auth.as_ref().map_or(0, |auth| auth.roles.len()),
    };
    let content =
        Conversion::new(applied_state, meta, RecordSource { file, marker_revision: bump_marker, on_progress })?;
    summary.keys = content.keys() as i64;
    let mut dir = dir.unlock(&config.encryption)?;
    identity::save_ids(&dir, config.member_id(), config.cluster_id())
        .map_err(|error| incomplete(&data_dir, error.to_string()))?;
    dir.set_restored(true).map_err(|error| incomplete(&data_dir, error.to_string()))?;
    let suffix = LogSuffix::after_restore(applied.leader_id.term);
    write_wal_and_snapshot(&mut dir, disk.clone(), config.member_id(), &content, suffix)
        .map_err(|reason| incomplete(&data_dir, reason))?;
    Ok((dir, summary))
}

/// Refuses the directory that `flag` names unless it is vacant; see [`data_dir::is_vacant`].
pub(crate) fn ensure_vacant(disk: &dyn Disk, flag: &'static str, dir: &Path) -> Result<(), Error> {
    let is_vacant = if flag == "--wal-dir" { data_dir::is_vacant_for_wal } else { data_dir::is_vacant };
    if is_vacant(disk, dir)? { Ok(()) } else { Err(Error::NotEmpty { flag, dir: dir.to_owned() }) }
}

/// The state in a snapshot file, which may be encrypted, and the log entry that it is said to end with.
pub(crate) fn read_file(config: &Config, source: &Source) -> Result<(Store, LogId), Error> {
    with_verified_file(config, source, |file| read(file, source))
}

/// Does something with a snapshot file, which may be encrypted, while that is compared with its hash. If it does not fit, nothing
/// was done that counts.
fn with_verified_file<T>(
    config: &Config,
    source: &Source,
    action: impl FnOnce(&SnapshotReader) -> Result<T, Error>,
) -> Result<T, Error> {
    let disk = encrypted::disk_for(&config.encryption).map_err(|error| Error::Config(error.to_string()))?;
    if let Some(reason) = data_dir::frozen_database_note(&RealDisk, &source.file) {
        return Err(Error::Config(reason));
    }
    let is_not_found = |error: &etcd_snapshot::Error| match error {
        etcd_snapshot::Error::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
        etcd_snapshot::Error::Corrupt { .. } => false,
    };
    let file = match SnapshotReader::open_on(&*disk, &source.file) {
        Err(error) if is_not_found(&error) => return Err(Error::NoFile(source.file.clone())),
        opened => opened?,
    };
    if source.skip_hash_check {
        // Pages of one moment and of another make a tree now and then. Where a file system knows no locks, nobody can tell.
        let lock = RealDisk.lock_shared(&source.file);
        return if matches!(lock, Ok(None)) { Err(Error::InUse(source.file.clone())) } else { action(&file) };
    }
    if !file.has_hash() {
        return Err(Error::NoHash(source.file.clone()));
    }
    let (verified, result) = file.while_verifying(&*disk, || action(&file))?;
    verified?;
    result
}

/// What a file says beside its records.
struct SnapshotHeader {
    meta: Meta,
    /// The log entry that it is said to end with.
    applied: LogId,
    /// Where etcd marks a raised revision, with a record without a key; the hash of the state covers it, so ours must have it.
    bump_marker: Option<i64>,
}

impl SnapshotHeader {
    fn read(file: &SnapshotReader, source: &Source) -> Result<Self, Error> {
        let file_meta = file.meta()?;
        let compact_revision = [file_meta.scheduled_compact, file_meta.finished_compact];
        let compact_revision = compact_revision.into_iter().flatten().map(|revision| revision.main).max().unwrap_or(0);
        // When everything was removed and compacted, the compacted revision alone says how far the revisions had come.
        let newest = last_revision(file, &source.file)?.max(compact_revision).max(1);
        let bump = source.bump_revision;
        let revision = i64::try_from(bump)
            .ok()
            .and_then(|delta| newest.checked_add(delta))
            .filter(|&revision| revision <= REVISION_MAX)
            .ok_or(Error::Bump { bump, revision: newest })?;
        let leases = file.leases()?.into_iter();
        let etcd_snapshot::Auth { enabled, revision: auth_revision, users, roles } = file.auth()?;
        let users = users.into_iter().map(|user| UserMeta { user: Some(user), since: 0 }).collect();
        let meta = Meta {
            format: FORMAT,
            revision,
            compact_revision: if bump > 0 { revision } else { compact_revision },
            leases: leases
                .map(|lease| LeaseMeta { id: lease.id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl })
                .collect(),
            alarms: file.alarms()?,
            // They were members of another cluster.
            members: Vec::new(),
            auth: Some(AuthMeta { enabled, revision: auth_revision, logins_since: 0, users, roles }),
            // So was whoever wanted to go back to an older release.
            downgrade: None,
        };
        if file_meta.term.max(file_meta.consistent_index) > INDEX_MAX {
            let reason = format!("entry {} of term {} is out of range", file_meta.consistent_index, file_meta.term);
            return Err(Error::Records { file: source.file.clone(), reason });
        }
        // Entry and term go on from those of the file: whoever watches them sees no step back.
        let applied = log_id(file_meta.term.max(1), file_meta.consistent_index.max(1));
        Ok(Self { meta, applied, bump_marker: (bump > 0).then_some(revision) })
    }
}

/// The state in the file, and the log entry that it is said to end with.
pub(crate) fn read(file: &SnapshotReader, source: &Source) -> Result<(Store, LogId), Error> {
    let SnapshotHeader { meta, applied, bump_marker } = SnapshotHeader::read(file, source)?;
    let marker_record = |main| Ok((Revision { main, sub: 0 }, false, Record::default()));
    let records = file
        .records()?
        .map(|record| record.map(|(key, record)| (Revision { main: key.main, sub: key.sub }, key.tombstone, record)));
    Ok((build_store(meta, records.chain(bump_marker.map(marker_record)), source)?, applied))
}

fn build_store(
    meta: Meta,
    records: impl Iterator<Item = Result<(Revision, bool, Record), etcd_snapshot::Error>>,
    source: &Source,
) -> Result<Store, Error> {
    Store::restore(meta, records).map_err(|error| match error {
        RestoreError::Source(error) => Error::File(error),
        RestoreError::Order { .. } | RestoreError::Revision(_) | RestoreError::Flush(_) => {
            Error::Records { file: source.file.clone(), reason: error.to_string() }
        }
    })
}

/// The largest revision of a record; 0 without any.
fn last_revision(file: &SnapshotReader, path: &Path) -> Result<i64, Error> {
    let Some(key) = file.last_key(Bucket::Key)? else { return Ok(0) };
    let revision = RevisionKey::decode(&key).ok_or_else(|| {
        let reason = format!("{} is not a valid revision", key.escape_ascii());
        Error::Records { file: path.to_owned(), reason }
    })?;
    Ok(revision.main)
}

/// The members that `config` names, as if they had become so with the last entry.
pub(crate) fn membership(config: &Config, applied: LogId) -> Result<StoredMembership, Error> {
    if let Some(reason) = &config.initial_refusal {
        return Err(Error::Config(reason.clone()));
    }
    let members: BTreeMap<u64, MemberInfo> = super::identity::initial_members(config);
    if !members.contains_key(&config.member_id()) {
        return Err(Error::Config(format!("--initial-cluster does not name this member, \"{}\"", config.name)));
    }
    let voters: BTreeSet<u64> = members.keys().copied().collect();
    let membership = Membership::new(vec![voters], members).map_err(|error| Error::Config(error.to_string()))?;
    Ok(StoredMembership::new(Some(applied), membership))
}

/// What a member's log holds behind its state.
pub(crate) struct LogSuffix {
    /// The newest term that it has heard of.
    pub term: u64,
    /// Not known to be committed.
    pub entries: Vec<Entry>,
}

impl LogSuffix {
    /// Nothing, in a cluster that begins from a state of this term: what it writes has ids that the one before never gave.
    pub fn after_restore(term: u64) -> Self {
        let skipped_terms = restore_term_gap(Clock::system().unix_millis());
        Self { term: term.saturating_add(skipped_terms), entries: Vec::new() }
    }
}

/// Makes log and snapshot in an opened directory, durably; what then says that it is whole is for the caller.
pub(crate) fn write_wal_and_snapshot(
    dir: &mut DataDir,
    disk: Arc<dyn Disk>,
    member_id: u64,
    content: &impl SnapshotContent,
    suffix: LogSuffix,
) -> Result<(), String> {
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let (wal, _) = open_wal(dir, disk.clone()).map_err(|error| to_message(&error))?;
    let applied = content.applied_state().log_id.ok_or("the state has no applied entry")?;
    log_store::start_log_after(&wal, member_id, applied, suffix.term).map_err(|error: io::Error| to_message(&error))?;
    log_store::append(&wal, suffix.entries).map_err(|error: io::Error| to_message(&error))?;
    // The log's thread ends before the directory is said to be whole.
    drop(wal);
    let snapshots =
        Snapshots::open_encrypted(disk, dir.snapshot_dir(), dir.cipher()).map_err(|error| to_message(&error))?;
    snapshots.save_initial(content).map_err(|error| to_message(&error))?;
    Ok(())
}

fn open_wal(dir: &DataDir, disk: Arc<dyn Disk>) -> Result<(Wal, wal::WalState), wal::Error> {
    let cipher = dir.cipher().cloned();
    let options = WalOptions { preallocate: false, cipher, ..WalOptions::new(Clock::system()) };
    Wal::open(disk, dir.wal_dir(), options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Encryption;
    use crate::persist::snapshot::StateView;
    use crate::storage::fs::{Faults, SimDisk};

    /// Writes a snapshot without keys.
    fn write_empty_snapshot(file: &Path) {
        let applied_state = AppliedState { log_id: Some(log_id(1, 7)), ..AppliedState::default() };
        let store = Store::new();
        let state = StateView { applied_state, meta: store.meta(), view: store.view() };
        state.write(&(Arc::new(RealDisk) as Arc<dyn Disk>), file).unwrap();
    }

    #[test]
    fn directory_with_only_lost_and_found_is_vacant() {
        let mount_point = tempfile::tempdir().unwrap();
        let check_dir = || ensure_vacant(&RealDisk, "--data-dir", mount_point.path());
        std::fs::create_dir(mount_point.path().join("lost+found")).unwrap();
        assert!(check_dir().is_ok());
        std::fs::write(mount_point.path().join("notes"), "").unwrap();
        assert!(matches!(check_dir(), Err(Error::NotEmpty { .. })));
    }

    /// Without a hash nobody could tell what came of it.
    #[test]
    fn database_of_running_etcd_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (file, config) = (dir.path().join("db"), Config::default());
        write_empty_snapshot(&file);
        let source = Source { file: file.clone(), skip_hash_check: true, ..Source::default() };
        let etcd_lock = RealDisk.lock(&file).unwrap().unwrap();
        assert!(matches!(read_file(&config, &source), Err(Error::InUse(path)) if path == file));
        drop(etcd_lock);
        assert!(read_file(&config, &source).is_ok());
    }

    /// One that could not read its own file removed the log that another member had there by then.
    #[test]
    fn directories_are_claimed_before_the_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        write_empty_snapshot(&path("backup.db"));
        let (keys, mode) = (path("keys"), rustix::fs::Mode::RWXU);
        rustix::fs::mknodat(rustix::fs::CWD, &keys, rustix::fs::FileType::Fifo, mode, 0).unwrap();
        let restore_to = |name: &str, key_file: Option<PathBuf>| {
            let (data_dir, wal_dir) = (Some(path(name)), Some(path("wal")));
            let encryption = Encryption { key_file, ..Encryption::default() };
            let config = Config { data_dir, wal_dir, encryption, ..Config::default() };
            restore(&config, &Source { file: path("backup.db"), ..Source::default() })
        };
        std::thread::scope(|scope| {
            let first = scope.spawn(|| restore_to("a", Some(keys.clone())).is_err());
            // Opens when somebody reads there, who waits until it is closed.
            let fifo_writer = std::fs::File::options().write(true).open(&keys).unwrap();
            assert!(matches!(restore_to("b", None), Err(Error::NotEmpty { flag: "--wal-dir", .. })));
            drop(fifo_writer);
            assert!(first.join().unwrap());
        });
        assert!(restore_to("b", None).is_ok());
    }

    /// Six of 24 restores that were killed left a member that started, healthy and empty.
    #[test]
    fn interrupted_restore_never_starts() {
        let backup = tempfile::tempdir().unwrap();
        let file = backup.path().join("backup.db");
        write_empty_snapshot(&file);
        let source = Source { file, ..Source::default() };
        let data_dir = PathBuf::from("/data");
        let config = Config { data_dir: Some(data_dir.clone()), ..Config::default() };
        for kept_fraction in [0.0, 0.5, 1.0] {
            for steps in 0.. {
                let disk = SimDisk::new();
                disk.set_faults(Faults { power_off_after: Some(steps), ..Faults::default() });
                let result = restore_on(Arc::new(disk.clone()), &config, &source, &|_, _| ());
                disk.crash(kept_fraction, steps);
                let exists = disk.exists(&data_dir).unwrap();
                let opened = DataDir::open(Arc::new(disk.clone()), &data_dir, None);
                let is_complete = opened.as_ref().is_ok_and(|dir| !dir.is_new());
                assert!(
                    !exists || is_complete || opened.is_err(),
                    "after {steps} steps, keeping {kept_fraction} of the unsynced data"
                );
                if let Some(dir) = opened.as_ref().ok().filter(|_| is_complete) {
                    let snapshots = Snapshots::open(Arc::new(disk.clone()), dir.snapshot_dir()).unwrap();
                    assert!(snapshots.newest_applied_state().unwrap().is_some(), "marked complete without a snapshot");
                }
                if result.is_ok() {
                    assert!(steps > 20 && is_complete);
                    break;
                }
            }
        }
    }
}
