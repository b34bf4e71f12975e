//! Creates a data directory from an etcd or kelson snapshot file. Called by
//! `kelson snapshot restore`.
//!
//! Only etcd's buckets are read, even from files that kelson wrote. etcd preserves kelson's bucket
//! without updating it, so that bucket is stale in a file that has passed through etcd.
//!
//! Records are streamed from file to file without building a store, while the hash of the source is
//! verified in parallel.
//!
//! The directory carries a marker from before the first write until everything is durable, so no
//! member can start on an interrupted restore.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_base::os;
use kelson_base::proto::Record;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::{Entry, LogId, MemberInfo, Membership, StoredMembership, log_id};
use kelson_store::persist::snapshot::convert::{Conversion, RecordSource};
use kelson_store::persist::snapshot::{SnapshotContent, Snapshots};
use kelson_store::state::meta::{AuthMeta, FORMAT, LeaseMeta, Meta, REVISION_MAX, UserMeta};
use kelson_store::state::{Revision, Store};
use kelson_store::storage::data_dir::{self, DataDir, RestoreClaim};
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::etcd_snapshot::{self, Bucket, SnapshotReader};
use kelson_store::storage::fs::{Disk, Lock, RealDisk, encrypted};
use kelson_store::storage::revision_key::RevisionKey;
use kelson_store::storage::wal::{self, INDEX_MAX, Wal, WalOptions};

use super::{identity, revision_bump};
use crate::raft::guards::divergence::restore_term_gap;
use crate::raft::log_store;

/// The snapshot file to restore and the options for reading it.
#[derive(Clone, Debug, Default)]
pub struct Source {
    /// A snapshot or, with `skip_hash_check`, a copy of etcd's `member/snap/db`.
    pub file: PathBuf,
    /// Skips verification of the trailing hash, which may then be missing.
    pub skip_hash_check: bool,
    /// Number added to the latest revision. The result is also marked compacted, so that no client
    /// can read a revision that it saw before the restore. `Some(0)` disables both. With `None`, the
    /// default, kelson chooses a number that skips the revisions of the old cluster.
    pub bump_revision: Option<u64>,
}

impl Source {
    /// Returns the number to add to the source's latest `revision`.
    pub(crate) fn bump_amount(&self, config: &Config, revision: i64) -> u64 {
        self.bump_revision.unwrap_or_else(|| revision_bump::default_amount(config, revision, 0))
    }
}

/// Summary of a completed restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The new data directory.
    pub data_dir: PathBuf,
    /// The latest revision.
    pub revision: i64,
    /// Compacted revision; 0 = never compacted.
    pub compact_revision: i64,
    /// Number that was added to the source's revision; see [`Source::bump_revision`].
    pub bump_revision: u64,
    /// Number of live keys.
    pub keys: i64,
    /// Number of leases. Their TTLs restart.
    pub leases: usize,
    /// Number of active alarms.
    pub alarms: usize,
    /// Number of users.
    pub users: usize,
    /// Number of roles.
    pub roles: usize,
}

/// A restore failure.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is unreadable or corrupt.
    #[error("{0}; nothing was restored: take another snapshot, or use another copy of this one")]
    File(#[from] etcd_snapshot::Error),
    /// The file does not exist.
    #[error("file {} does not exist", .0.display())]
    NoFile(PathBuf),
    /// The file has no trailing hash.
    #[error(
        "{} has no trailing hash, so it is truncated or a copy of an etcd member's db file. For a copy of \
         member/snap/db made while etcd was stopped, add --skip-hash-check; otherwise take another snapshot",
        .0.display()
    )]
    NoHash(PathBuf),
    /// A running etcd has the file open for writing.
    #[error(
        "{} is in use by a running etcd and may change while it is read; stop etcd first, or take a snapshot with \
         `etcdctl snapshot save`",
        .0.display()
    )]
    InUse(PathBuf),
    /// The records are inconsistent.
    #[error("{}: {reason}; nothing was restored: take another snapshot", .file.display())]
    Records {
        /// The snapshot file.
        file: PathBuf,
        /// A description of the inconsistency.
        reason: String,
    },
    /// The bumped revision would exceed the maximum.
    #[error("--bump-revision {bump} added to revision {revision} exceeds the maximum revision; use a smaller number")]
    Bump {
        /// The requested increment.
        bump: u64,
        /// The latest revision in the file.
        revision: i64,
    },
    /// A target directory is not empty.
    #[error("{} is not empty: choose a new {flag}, or move its contents elsewhere", .dir.display())]
    NotEmpty {
        /// The flag that names the directory.
        flag: &'static str,
        /// The directory.
        dir: PathBuf,
    },
    /// The configuration is unusable, for example because it has no data directory or omits this
    /// member.
    #[error("{0}")]
    Config(String),
    /// The directory cannot be created.
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    /// Writing the directory failed midway. The message does not advise a removal, because the cause
    /// may be that an intact directory has replaced it.
    #[error(
        "cannot finish writing {} ({reason}): move it and the contents of any --wal-dir away before you try again",
        .dir.display()
    )]
    Incomplete {
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        reason: String,
    },
}

/// Creates `config.data_dir` from a snapshot. Blocks until everything is durable. Uses only the
/// directories, name, encryption and `initial_*` fields of `config`.
///
/// # Errors
/// See [`Error`]. Only [`Error::Incomplete`] leaves a partly written directory.
pub fn restore(config: &Config, source: &Source) -> Result<Restored, Error> {
    restore_with_progress(config, source, &|_, _| ())
}

/// Like [`restore`], but calls `on_progress(done_bytes, total_bytes)` after each record.
///
/// # Errors
/// See [`restore`].
pub fn restore_with_progress(
    config: &Config,
    source: &Source,
    on_progress: &dyn Fn(u64, u64),
) -> Result<Restored, Error> {
    restore_on(Arc::new(RealDisk), config, source, false, on_progress)
}

/// Like [`restore_with_progress`], for a cluster that starts in replica mode. It keeps the revision.
#[doc(hidden)]
pub fn restore_replica(config: &Config, source: &Source, on_progress: &dyn Fn(u64, u64)) -> Result<Restored, Error> {
    restore_on(Arc::new(RealDisk), config, source, true, on_progress)
}

/// Checks the target directories, so that a caller can fail before it prepares a source.
///
/// # Errors
/// Fails if a directory is not configured, invalid or not empty.
pub fn check(config: &Config) -> Result<(), Error> {
    check_target_on(&RealDisk, config).map(drop)
}

/// Checks the target directories on `disk` and returns the data directory.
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

/// Restores onto `disk`. The source is always read from the real file system.
fn restore_on(
    disk: Arc<dyn Disk>,
    config: &Config,
    source: &Source,
    is_replica: bool,
    on_progress: &dyn Fn(u64, u64),
) -> Result<Restored, Error> {
    fill_directory(disk, config, |dir| {
        with_verified_file(config, source, |file| restore_into(config, dir, file, source, is_replica, on_progress))
    })
}

/// Claims the directories, calls `fill`, and marks the restore as complete or removes its files.
pub(super) fn fill_directory(
    disk: Arc<dyn Disk>,
    config: &Config,
    fill: impl FnOnce(DataDir) -> Result<(DataDir, Restored), Error>,
) -> Result<Restored, Error> {
    let data_dir = check_target_on(&*disk, config)?;
    // Claim the directories first, so that no other process fills them during a slow read.
    let mut claim = RestoreClaim::begin(disk, data_dir)?;
    match claim.open(config.wal_dir.as_deref()).map_err(Error::from).and_then(fill) {
        Ok((mut dir, summary)) => {
            dir.finish_restore().map_err(|error| incomplete(data_dir, error.to_string()))?;
            Ok(summary)
        }
        Err(error @ Error::Incomplete { .. }) => Err(error),
        Err(error) => match claim.abort() {
            Ok(()) => Err(error),
            Err(cleanup_error) => Err(incomplete(data_dir, format!("{error}; {cleanup_error}"))),
        },
    }
}

/// Like [`restore`], for a simulated member: restores an open snapshot `file` onto `disk`.
///
/// # Errors
/// See [`Error`]. A failure leaves a partly written directory.
#[cfg(feature = "simulation")]
pub fn restore_simulated(disk: &Arc<dyn Disk>, config: &Config, file: &SnapshotReader) -> Result<(), Error> {
    let data_dir = check_target_on(&**disk, config)?;
    let dir = RestoreClaim::begin(disk.clone(), data_dir)?.open(config.wal_dir.as_deref())?;
    let (mut dir, _) = restore_into(config, dir, file, &Source::default(), false, &|_, _| ())?;
    Ok(dir.finish_restore()?)
}

pub(crate) fn incomplete(data_dir: &Path, reason: String) -> Error {
    Error::Incomplete { dir: data_dir.to_owned(), reason }
}

/// Writes the contents of `file` to `dir`. The caller marks the restore as complete.
fn restore_into(
    config: &Config,
    dir: DataDir,
    file: &SnapshotReader,
    source: &Source,
    is_replica: bool,
    on_progress: &dyn Fn(u64, u64),
) -> Result<(DataDir, Restored), Error> {
    let data_dir = dir.root().to_owned();
    let header = SnapshotHeader::read(file, source)?;
    let bump = source.bump_amount(config, header.meta.revision);
    let initial = InitialState::new(config, header, source, bump, is_replica)?;
    let records = RecordSource { file, marker_revision: initial.bump_marker, on_progress };
    let content = Conversion::new(initial.applied_state.clone(), initial.meta.clone(), records)?;
    let mut dir = dir.unlock(&config.encryption)?;
    save_identity(&dir, config)?;
    write_wal_and_snapshot(&mut dir, config, config.member_id(), &content, initial.log_suffix())
        .map_err(|reason| incomplete(&data_dir, reason))?;
    Ok((dir, initial.summary(data_dir, content.keys() as i64)))
}

/// The state of a restored member, other than its records.
pub(super) struct InitialState {
    pub applied_state: AppliedState,
    pub meta: Meta,
    /// See [`SnapshotHeader::bump`].
    pub(crate) bump_marker: Option<i64>,
    /// The number that was added to the revision.
    bump: u64,
    /// The last term of the old cluster.
    old_term: u64,
}

impl InitialState {
    /// Adds `bump` to the revision, except for a replica, whose revisions must be its source's.
    pub(crate) fn new(
        config: &Config,
        mut header: SnapshotHeader,
        source: &Source,
        bump: u64,
        is_replica: bool,
    ) -> Result<Self, Error> {
        let bump = if is_replica { 0 } else { bump };
        let bump_marker = header.bump(bump)?;
        let SnapshotHeader { mut meta, applied } = header;
        meta.end_migration();
        meta.is_replica = is_replica;
        // Normalize the metadata by passing it through a store.
        let meta = build_store(meta, &DataFiles::in_memory(), std::iter::empty(), source)?.meta();
        // All members must start at the same log position, whichever tool restored them, so use
        // etcdutl's.
        let members = identity::initial_members(config).len() as u64;
        let first = if members > 1 { log_id(1, members) } else { applied };
        let applied_state =
            AppliedState { log_id: Some(first), membership: membership(config, first)?, ..AppliedState::default() };
        Ok(Self { applied_state, meta, bump_marker, bump, old_term: applied.leader_id.term })
    }

    pub(crate) fn log_suffix(&self) -> LogSuffix {
        LogSuffix::after_restore(self.old_term)
    }

    pub(crate) fn summary(&self, data_dir: PathBuf, keys: i64) -> Restored {
        let meta = &self.meta;
        Restored {
            data_dir,
            revision: meta.revision,
            compact_revision: meta.compact_revision,
            bump_revision: self.bump,
            keys,
            leases: meta.leases.len(),
            alarms: meta.alarms.len(),
            users: meta.auth.as_ref().map_or(0, |auth| auth.users.len()),
            roles: meta.auth.as_ref().map_or(0, |auth| auth.roles.len()),
        }
    }
}

/// Records the member's IDs, and that it was restored.
pub(super) fn save_identity(dir: &DataDir, config: &Config) -> Result<(), Error> {
    identity::save_ids(dir, config.member_id(), config.cluster_id())
        .map_err(|error| incomplete(dir.root(), error.to_string()))?;
    dir.set_restored(true).map_err(|error| incomplete(dir.root(), error.to_string()))
}

/// Fails unless the directory named by `flag` is vacant; see [`data_dir::is_vacant`].
pub(crate) fn ensure_vacant(disk: &dyn Disk, flag: &'static str, dir: &Path) -> Result<(), Error> {
    let is_vacant = if flag == "--wal-dir" { data_dir::is_vacant_for_wal } else { data_dir::is_vacant };
    if is_vacant(disk, dir)? { Ok(()) } else { Err(Error::NotEmpty { flag, dir: dir.to_owned() }) }
}

/// Like [`read_bumped`], for a possibly encrypted snapshot file that is not yet open.
pub(crate) fn read_file(config: &Config, source: &Source) -> Result<(Store, LogId, u64), Error> {
    with_verified_file(config, source, |file| read_bumped(config, file, source))
}

/// Returns the metadata and the members in a snapshot file, after verifying its hash.
pub(super) fn describe(config: &Config, source: &Source) -> Result<(Meta, Vec<etcd_snapshot::Member>), Error> {
    with_verified_file(config, source, |file| Ok((SnapshotHeader::read(file, source)?.meta, file.members()?)))
}

/// Runs `action` on a possibly encrypted snapshot file while its hash is verified. On a mismatch,
/// the result of `action` is discarded.
pub(crate) fn with_verified_file<T>(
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
        let _lock = lock_out_etcd(&RealDisk, &source.file)?;
        return action(&file);
    }
    if !file.has_hash() {
        return Err(Error::NoHash(source.file.clone()));
    }
    let (verified, result) = file.while_verifying(&*disk, || action(&file))?;
    verified?;
    result
}

/// Takes etcd's lock on a database file, because pages read at different times can still form a valid
/// tree. Returns `None` on a file system without locks, where a running etcd goes undetected.
fn lock_out_etcd(disk: &dyn Disk, file: &Path) -> Result<Option<Box<dyn Lock>>, Error> {
    match disk.lock_shared(file) {
        Ok(Some(lock)) => Ok(Some(lock)),
        Ok(None) => Err(Error::InUse(file.to_owned())),
        Err(error) if os::fs::is_lock_unsupported(&error) => Ok(None),
        Err(error) => Err(Error::Config(format!(
            "cannot lock {} to check that etcd is stopped ({error}): try again, or take a snapshot with \
             `etcdctl snapshot save`",
            file.display()
        ))),
    }
}

/// The contents of a snapshot file other than its records.
pub(super) struct SnapshotHeader {
    meta: Meta,
    /// The last applied log ID recorded in the file.
    applied: LogId,
}

impl SnapshotHeader {
    fn read(file: &SnapshotReader, source: &Source) -> Result<Self, Error> {
        Self::read_at(file, source, last_revision(file, &source.file)?)
    }

    /// Reads the header of a state whose newest record has `last_revision`.
    pub(crate) fn read_at(file: &SnapshotReader, source: &Source, last_revision: i64) -> Result<Self, Error> {
        let file_meta = file.meta()?;
        let compact_revision = [file_meta.scheduled_compact, file_meta.finished_compact];
        let compact_revision = compact_revision.into_iter().flatten().map(|revision| revision.main).max().unwrap_or(0);
        // If all keys were deleted and compacted, only the compacted revision records the latest
        // revision.
        let revision = last_revision.max(compact_revision).max(1);
        if revision > REVISION_MAX {
            let reason = format!("revision {revision} is out of range");
            return Err(Error::Records { file: source.file.clone(), reason });
        }
        let prefix_quotas = kelson_store::persist::snapshot::bbolt::prefix_quotas(file)
            .map_err(|error| Error::Records { file: source.file.clone(), reason: error.to_string() })?;
        let leases = file.leases()?.into_iter();
        let etcd_snapshot::Auth { enabled, revision: auth_revision, users, roles } = file.auth()?;
        let users = users.into_iter().map(|user| UserMeta { user: Some(user), since: 0 }).collect();
        let meta = Meta {
            format: FORMAT,
            revision,
            compact_revision,
            leases: leases
                .map(|lease| LeaseMeta { id: lease.id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl })
                .collect(),
            alarms: file.alarms()?,
            // The members belong to the old cluster.
            members: Vec::new(),
            auth: Some(AuthMeta { enabled, revision: auth_revision, logins_since: 0, users, roles }),
            // A pending downgrade also belongs to the old cluster.
            downgrade: None,
            is_replica: false,
            prefix_quotas,
        };
        if file_meta.term.max(file_meta.consistent_index) > INDEX_MAX {
            let reason = format!("entry {} of term {} is out of range", file_meta.consistent_index, file_meta.term);
            return Err(Error::Records { file: source.file.clone(), reason });
        }
        // Continue from the file's index and term, so that neither appears to go backwards.
        let applied = log_id(file_meta.term.max(1), file_meta.consistent_index.max(1));
        Ok(Self { meta, applied })
    }

    /// Adds `bump` to the revision and marks the result as compacted, unless `bump` is 0. Returns the
    /// revision of the keyless record with which etcd marks a bump. The KV hash covers that record, so
    /// kelson must write it too.
    fn bump(&mut self, bump: u64) -> Result<Option<i64>, Error> {
        if bump == 0 {
            return Ok(None);
        }
        self.meta.revision = bumped(self.meta.revision, bump)?;
        self.meta.compact_revision = self.meta.revision;
        Ok(Some(self.meta.revision))
    }
}

/// Adds `bump` to `revision`. Fails if the sum exceeds the maximum revision.
pub(crate) fn bumped(revision: i64, bump: u64) -> Result<i64, Error> {
    revision.checked_add_unsigned(bump).filter(|&sum| sum <= REVISION_MAX).ok_or(Error::Bump { bump, revision })
}

/// Loads the state and last applied log ID from an open snapshot file. It never bumps the revision.
pub(crate) fn read(file: &SnapshotReader, source: &Source) -> Result<(Store, LogId), Error> {
    read_with_fallback(file, source, None)
}

/// Like [`read`]. The temporary files go to `fallback` if `TMPDIR` cannot hold them.
pub(crate) fn read_with_fallback(
    file: &SnapshotReader,
    source: &Source,
    fallback: Option<&Path>,
) -> Result<(Store, LogId), Error> {
    load(file, SnapshotHeader::read(file, source)?, 0, source, fallback)
}

/// Like [`read`], but bumps the revision as a restore does. Also returns the number that it added.
pub(crate) fn read_bumped(
    config: &Config,
    file: &SnapshotReader,
    source: &Source,
) -> Result<(Store, LogId, u64), Error> {
    let header = SnapshotHeader::read(file, source)?;
    let bump = source.bump_amount(config, header.meta.revision);
    let (store, applied) = load(file, header, bump, source, None)?;
    Ok((store, applied, bump))
}

fn load(
    file: &SnapshotReader,
    mut header: SnapshotHeader,
    bump: u64,
    source: &Source,
    fallback: Option<&Path>,
) -> Result<(Store, LogId), Error> {
    let bump_marker = header.bump(bump)?;
    let SnapshotHeader { meta, applied } = header;
    let marker_record = |main| Ok((Revision { main, sub: 0 }, false, Record::default()));
    let records = file
        .records()?
        .map(|record| record.map(|(key, record)| (Revision { main: key.main, sub: key.sub }, key.tombstone, record)));
    Ok((
        build_store(
            meta,
            &DataFiles::temporary_if_large(file.used_bytes(), fallback),
            records.chain(bump_marker.map(marker_record)),
            source,
        )?,
        applied,
    ))
}

fn build_store(
    meta: Meta,
    dir: &Arc<DataFiles>,
    records: impl Iterator<Item = Result<(Revision, bool, Record), etcd_snapshot::Error>>,
    source: &Source,
) -> Result<Store, Error> {
    Store::restore(meta, dir, records.map(|record| Ok(record?))).map_err(|error| match error.downcast() {
        Ok(error) => Error::File(error),
        Err(error) => Error::Records { file: source.file.clone(), reason: error.to_string() },
    })
}

/// Returns the highest revision of any record, or 0 if there are none.
fn last_revision(file: &SnapshotReader, path: &Path) -> Result<i64, Error> {
    let Some(key) = file.last_key(Bucket::Key)? else { return Ok(0) };
    let revision = RevisionKey::decode(&key).ok_or_else(|| {
        let reason = format!("{} is not a valid revision", key.escape_ascii());
        Error::Records { file: path.to_owned(), reason }
    })?;
    Ok(revision.main)
}

/// Builds the membership from `--initial-cluster`, as if entry `applied` had committed it.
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

/// The part of the Raft log that follows a member's initial snapshot.
pub(crate) struct LogSuffix {
    /// The highest term that the member has seen.
    pub term: u64,
    /// Entries that are not known to be committed.
    pub entries: Vec<Entry>,
}

impl LogSuffix {
    /// Returns an empty suffix for a cluster restored from a state at `term`. Terms are skipped so
    /// that the new cluster never reuses a log ID of the old one.
    pub(crate) fn after_restore(term: u64) -> Self {
        let skipped_terms = restore_term_gap(Clock::system().unix_millis());
        Self { term: term.saturating_add(skipped_terms), entries: Vec::new() }
    }
}

/// Durably writes the initial WAL and snapshot. The caller marks the directory as complete.
pub(crate) fn write_wal_and_snapshot(
    dir: &mut DataDir,
    config: &Config,
    member_id: u64,
    content: &impl SnapshotContent,
    suffix: LogSuffix,
) -> Result<(), String> {
    write_wal(dir, member_id, content.applied_state(), suffix)?;
    Snapshots::for_replacement(dir, config.compresses_encrypted)
        .and_then(|snapshots| snapshots.save_initial(content))
        .map_err(|error| error.to_string())
}

/// Durably writes a WAL that continues after `state`, and closes it.
pub(super) fn write_wal(dir: &DataDir, member_id: u64, state: &AppliedState, suffix: LogSuffix) -> Result<(), String> {
    let (wal, _) = open_wal(dir, dir.disk().clone()).map_err(|error| error.to_string())?;
    let applied = state.log_id.ok_or("the state has no applied entry")?;
    log_store::start_log_after(&wal, member_id, applied, suffix.term).map_err(|error| error.to_string())?;
    log_store::append(&wal, suffix.entries).map_err(|error| error.to_string())
}

fn open_wal(dir: &DataDir, disk: Arc<dyn Disk>) -> Result<(Wal, wal::WalState), wal::Error> {
    let cipher = dir.cipher().cloned();
    let options = WalOptions { preallocate: false, cipher, ..WalOptions::new(Clock::system()) };
    Wal::open(disk, dir.wal_dir(), options)
}

#[cfg(test)]
mod tests {
    use kelson_base::config::Encryption;
    use kelson_store::persist::snapshot::StateView;
    use kelson_store::storage::fs::{Faults, OpenMode, SimDisk};
    use rustix::io::Errno;

    use super::*;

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

    /// Without a hash, an inconsistent read would go undetected.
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

    #[test]
    fn database_is_read_unlocked_only_on_a_file_system_without_locks() {
        let disk = SimDisk::new();
        let file = Path::new("/db");
        disk.open(file, OpenMode::Create).unwrap();
        disk.fail_locks(Errno::MFILE);
        let error = lock_out_etcd(&disk, file).err().expect("etcd may be running").to_string();
        assert!(error.starts_with("cannot lock /db "), "{error}");
        disk.fail_locks(Errno::NOLCK);
        assert!(lock_out_etcd(&disk, file).unwrap().is_none());
    }

    /// Otherwise the cleanup of a failed restore could delete a WAL that another member has
    /// created.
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
            // Returns once the first restore opens the FIFO. That restore then blocks until the
            // FIFO is closed.
            let fifo_writer = std::fs::File::options().write(true).open(&keys).unwrap();
            assert!(matches!(restore_to("b", None), Err(Error::NotEmpty { flag: "--wal-dir", .. })));
            drop(fifo_writer);
            assert!(first.join().unwrap());
        });
        assert!(restore_to("b", None).is_ok());
    }

    #[test]
    fn failed_cleanup_is_reported_after_the_original_error() {
        let disk = SimDisk::new();
        let data_dir = PathBuf::from("/data");
        let config = Config { data_dir: Some(data_dir.clone()), ..Config::default() };
        let result = fill_directory(Arc::new(disk.clone()), &config, |_| {
            disk.set_faults(Faults { power_off_after: Some(0), ..Faults::default() });
            Err(Error::Config("the original error".to_owned()))
        });
        let Err(Error::Incomplete { dir, reason }) = result else { panic!("the restore must be incomplete") };
        assert_eq!(dir, data_dir);
        let cleanup_error = reason.strip_prefix("the original error; ").expect(&reason);
        assert!(cleanup_error.contains("/data/member"), "{reason}");
    }

    /// An interrupted restore must not leave a member that starts healthy but empty.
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
                let result = restore_on(Arc::new(disk.clone()), &config, &source, false, &|_, _| ());
                disk.crash(kept_fraction, steps);
                let exists = disk.exists(&data_dir).unwrap();
                let opened = DataDir::open(Arc::new(disk.clone()), &data_dir, None);
                let is_complete = opened.as_ref().is_ok_and(|dir| !dir.is_new());
                assert!(
                    !exists || is_complete || opened.is_err(),
                    "after {steps} steps, keeping {kept_fraction} of the unsynced data"
                );
                if let Some(dir) = opened.as_ref().ok().filter(|_| is_complete) {
                    let (_, copies) = Snapshots::scan_member(dir, false).unwrap();
                    assert!(copies.newest.is_some(), "marked complete without a snapshot");
                }
                if result.is_ok() {
                    assert!(steps > 20 && is_complete);
                    break;
                }
            }
        }
    }
}
