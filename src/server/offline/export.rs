//! Creates an etcd data directory from a snapshot file or a stopped kelson member, for migrating
//! back to etcd. Called by `kelson export etcd-data-dir`.
//!
//! The result matches that of `etcdutl snapshot restore`: etcd's database, and a WAL that holds the
//! membership. Auth tokens, the elapsed time of leases and the members of the old cluster are not
//! exported.
//!
//! Unlike `etcdutl`, it starts the Raft index and term above the source's, for clients that keep
//! running. etcd holds a request until its index reaches that of the auth token, and Patroni rejects
//! a cluster whose term has fallen.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::config::{Config, Encryption};
use kelson_base::os;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::{LogId, log_id};
use kelson_store::persist::snapshot::StateView;
use kelson_store::persist::snapshot::bbolt::read_kelson_bucket;
use kelson_store::state::{Command, Store};
use kelson_store::storage::data_dir::{self, DataDir, ETCD_DB, ETCD_WAL};
use kelson_store::storage::etcd_snapshot::Member;
use kelson_store::storage::etcd_wal::{self, ConfState, HardState, Snapshot};
use kelson_store::storage::fs::progress::{self, ProgressCallback};
use kelson_store::storage::fs::{self, Disk, Kind, Lock, OpenMode, RealDisk};

use crate::bootstrap::recover::stopped_member::StoppedMember;
use crate::bootstrap::restore::{self, LogSuffix, Source};

/// Length of the hash at the end of a snapshot file. A database file has no hash.
const HASH_BYTES: u64 = 32;
/// The term of a new cluster's entries before the first election.
const FIRST_TERM: u64 = 1;

/// Summary of a completed export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// The new etcd data directory.
    pub data_dir: PathBuf,
    /// The latest revision.
    pub revision: i64,
    /// Number that was added to the source's revision.
    pub bump_revision: u64,
    /// Number of live keys.
    pub keys: i64,
    /// Number of leases. Their TTLs restart.
    pub leases: usize,
    /// Number of users.
    pub users: usize,
}

/// Creates `config.data_dir` for the etcd member that `config` describes. Blocks until everything
/// is durable.
///
/// `source` is a snapshot file or the data directory of a stopped member, whose WAL may be in
/// `source_wal_dir`. `on_progress` receives the bytes written to etcd's database and an estimated
/// total.
///
/// # Errors
/// The message names the affected file, or the directory if it was left incomplete.
pub fn export(
    config: &Config,
    source: &Source,
    source_wal_dir: Option<&Path>,
    on_progress: ProgressCallback,
) -> Result<ExportSummary, String> {
    let Some(data_dir) = &config.data_dir else { return Err("no directory to export to; set --data-dir".to_owned()) };
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    restore::ensure_vacant(&*disk, "--data-dir", data_dir).map_err(|error| error.to_string())?;
    if let Some(wal_dir) = &config.wal_dir {
        restore::ensure_vacant(&*disk, "--wal-dir", wal_dir).map_err(|error| error.to_string())?;
    }
    let is_member = disk.kind(&source.file).map_err(|error| error.to_string())? == Some(Kind::Dir);
    // Keeps the directory locked while its data files are read.
    let member = is_member.then(|| open_member(&source.file, source_wal_dir, &config.encryption)).transpose()?;
    let (store, applied, bump_revision) = match &member {
        Some(member) => {
            let state = member.replay()?.state;
            let revision = state.store.revision();
            let bump = source.bump_amount(config, revision);
            state.store.bump_revision(restore::bumped(revision, bump).map_err(|error| error.to_string())?);
            (state.store, state.applied_state.log_id.unwrap_or(log_id(FIRST_TERM, 0)), bump)
        }
        None => read_snapshot(config, source).map_err(|error| error.to_string())?,
    };
    let summary = ExportSummary {
        data_dir: data_dir.clone(),
        revision: store.revision(),
        bump_revision,
        // Start after the empty key, which only marks a revision bump.
        keys: store.view().count(&[0], &[0]),
        leases: store.leases().len(),
        users: store.auth().load().users().count(),
    };
    let members = initial_members(config)?;
    let Claim { disk, locks: _locks } = claim(disk, data_dir, config.wal_dir.as_deref())?;
    let sizes = store.sizes();
    let disk = progress::wrap(disk, sizes.live_bytes + sizes.history_bytes, on_progress);
    write_data_dir(&disk, config, data_dir, &store, applied, &members)
        .map_err(|reason| restore::incomplete(data_dir, reason).to_string())?;
    Ok(summary)
}

/// The locked directories of an export.
struct Claim {
    /// Refuses to change directories that have replaced the locked ones.
    disk: Arc<dyn Disk>,
    locks: Vec<Box<dyn Lock>>,
}

/// Locks `member/` and the WAL directory, as a restore and a start do, and checks that no other process
/// has filled them while the source was being loaded.
fn claim(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Claim, String> {
    let member = fs::parent_of(&data_dir.join(ETCD_WAL)).to_owned();
    let mut locks = Vec::from_iter(create_and_lock(&*disk, &member)?);
    let disk = data_dir::anchor(disk, data_dir, None).map_err(|error| error.to_string())?;
    restore::ensure_vacant(&*disk, "--data-dir", data_dir).map_err(|error| error.to_string())?;
    let Some(wal_dir) = wal_dir else { return Ok(Claim { disk, locks }) };
    if !data_dir::is_same_dir(wal_dir, &member) {
        locks.extend(create_and_lock(&*disk, wal_dir)?);
    }
    let disk = data_dir::anchor(disk, data_dir, Some(wal_dir)).map_err(|error| error.to_string())?;
    if !data_dir::is_wal_dir_unused(&*disk, data_dir, wal_dir).map_err(|error| error.to_string())? {
        return Err(restore::Error::NotEmpty { flag: "--wal-dir", dir: wal_dir.to_owned() }.to_string());
    }
    Ok(Claim { disk, locks })
}

/// Returns `None` if `dir` cannot be locked at all, as on some network file systems. A restore and a
/// member stop on the same error, but another export or another host goes undetected.
fn create_and_lock(disk: &dyn Disk, dir: &Path) -> Result<Option<Box<dyn Lock>>, String> {
    disk.create_dir_all(dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    match disk.lock(dir) {
        Ok(Some(lock)) => Ok(Some(lock)),
        Ok(None) => Err(format!("another process is writing to {}", dir.display())),
        Err(error) if os::fs::is_lock_unsupported(&error) => Ok(None),
        Err(error) => Err(format!("cannot lock {} ({error}): try again, or choose another directory", dir.display())),
    }
}

/// Loads a snapshot file. Unlike a restore, it keeps a downgrade, which selects the format for etcd.
fn read_snapshot(config: &Config, source: &Source) -> Result<(Store, LogId, u64), restore::Error> {
    restore::with_verified_file(config, source, |file| {
        let (store, applied, bump) = restore::read_bumped(config, file, source)?;
        // etcd's files have no kelson bucket, or a stale one.
        let downgrade = read_kelson_bucket(file).ok().and_then(|(_, meta)| meta.downgrade);
        let storage_version = file.meta()?.storage_version;
        if let Some(target_version) = downgrade.filter(|version| *version == storage_version) {
            store.apply(&Command::Downgrade(pb::DowngradeInfo { enabled: true, target_version }));
        }
        Ok((store, applied, bump))
    })
}

fn open_member(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<StoppedMember, String> {
    if !DataDir::has_member(&RealDisk, dir).map_err(|error| error.to_string())? {
        return Err(format!("{} is not a kelson data directory", dir.display()));
    }
    StoppedMember::open(dir, wal_dir, encryption)
}

fn initial_members(config: &Config) -> Result<Vec<Member>, String> {
    if let Some(reason) = &config.initial_refusal {
        return Err(reason.clone());
    }
    let members = config.initial_cluster.iter().map(|(name, urls)| Member {
        id: kelson_base::config::ids::member_id(urls, &config.initial_cluster_token, None),
        peer_urls: urls.iter().map(ToString::to_string).collect(),
        name: name.clone(),
        ..Member::default()
    });
    let mut members: Vec<Member> = members.collect();
    members.sort_by_key(|member| member.id);
    match members.iter().any(|member| member.id == config.member_id()) {
        true => Ok(members),
        false => Err(format!("--initial-cluster does not name this member, \"{}\"", config.name)),
    }
}

fn write_data_dir(
    disk: &Arc<dyn Disk>,
    config: &Config,
    data_dir: &Path,
    store: &Store,
    applied: LogId,
    members: &[Member],
) -> Result<(), String> {
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let db = data_dir.join(ETCD_DB);
    let wal = config.wal_dir.clone().unwrap_or_else(|| data_dir.join(ETCD_WAL));
    // Without these two files, kelson and etcd would start empty after an interruption.
    data_dir::mark_unfinished(&**disk, data_dir).map_err(|error| to_message(&error))?;
    etcd_wal::write_placeholder(&**disk, &wal).map_err(|error| to_message(&error))?;
    disk.create_dir_all(fs::parent_of(&db)).map_err(|error| to_message(&error))?;
    // Rounded, so that all members get the same index, and with a margin for the entries that
    // followed a snapshot.
    let last_index = (applied.index / HardState::EXPORT_INDEX_STEP + 2) * HardState::EXPORT_INDEX_STEP;
    let membership = restore::membership(config, log_id(FIRST_TERM, last_index)).map_err(|error| to_message(&error))?;
    let mut meta = store.meta();
    meta.end_migration();
    meta.members = members
        .iter()
        .map(|member| pb::Member { id: member.id, name: member.name.clone(), ..Default::default() })
        .collect();
    let applied_state =
        AppliedState { log_id: Some(log_id(FIRST_TERM, last_index)), membership, ..AppliedState::default() };
    let written =
        StateView { applied_state, meta, view: store.view() }.write(disk, &db).map_err(|error| to_message(&error))?;
    let db_file = disk.open(&db, OpenMode::Write).map_err(|error| to_message(&error))?;
    db_file
        .set_len(written.bytes - HASH_BYTES)
        .and_then(|()| db_file.sync_all())
        .map_err(|error| to_message(&error))?;
    let conf_state = ConfState { voters: members.iter().map(|member| member.id).collect(), learners: Vec::new() };
    let snapshot = Snapshot { index: Some(last_index), term: Some(FIRST_TERM), conf_state: Some(conf_state) };
    let (name, bytes) = etcd_wal::snap_file(members, &snapshot);
    fs::replace(&**disk, &db.with_file_name(name), &bytes).map_err(|error| to_message(&error))?;
    let state = HardState { term: LogSuffix::after_restore(applied.leader_id.term).term, vote: 0, commit: last_index };
    // The markers go first, so that none outlives a complete export. The database now stops kelson.
    data_dir::remove_markers(&**disk, data_dir).map_err(|error| to_message(&error))?;
    let wal_bytes = etcd_wal::encode(config.member_id(), config.cluster_id(), &[], state, &snapshot);
    fs::replace(&**disk, &wal.join(etcd_wal::FIRST_FILE), &wal_bytes).map_err(|error| to_message(&error))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kelson_store::storage::data_dir::{Contents, RestoreClaim};
    use kelson_store::storage::fs::SimDisk;
    use rustix::io::Errno;

    use super::*;

    /// A directory that holds only the markers of a restore is vacant, so only the lock protects it.
    #[test]
    fn failed_lock_keeps_an_export_out_of_a_running_restore() {
        let disk = SimDisk::new();
        let data_dir = Path::new("/data");
        let _restore = RestoreClaim::begin(Arc::new(disk.clone()), data_dir).unwrap();
        for errno in [Errno::MFILE, Errno::NOMEM, Errno::IO, Errno::ACCESS, Errno::PERM] {
            disk.fail_locks(errno);
            let error = claim(Arc::new(disk.clone()), data_dir, None).err().expect("the export must stop");
            assert!(error.starts_with("cannot lock /data/member ("), "{error}");
        }
    }

    #[test]
    fn no_server_starts_empty_on_an_unfinished_export() {
        let sim = SimDisk::new();
        let data_dir = Path::new("/data");
        let wal = data_dir.join(ETCD_WAL);
        let _claim = claim(Arc::new(sim.clone()), data_dir, None).unwrap();
        let checks = Arc::new(AtomicUsize::new(0));
        let check_directory = {
            let (sim, wal, checks) = (sim.clone(), wal.clone(), checks.clone());
            move |_, _| {
                if sim.exists(Path::new("/data/member/snap")).unwrap() {
                    assert!(!matches!(data_dir::classify(&sim, data_dir, None), Ok(Contents::Empty)));
                    // etcd bootstraps only if it finds no segment.
                    assert!(sim.exists(&wal.join(etcd_wal::FIRST_FILE)).unwrap());
                    assert!(etcd_wal::read(&sim, &wal, 0).is_err());
                    checks.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        let disk = progress::wrap(Arc::new(sim.clone()), 1, Arc::new(check_directory));
        let config = Config::default();
        let members = initial_members(&config).unwrap();
        write_data_dir(&disk, &config, data_dir, &Store::new(), log_id(FIRST_TERM, 0), &members).unwrap();

        assert!(checks.load(Ordering::Relaxed) > 0);
        assert_eq!(data_dir::classify(&sim, data_dir, None).unwrap(), Contents::Etcd);
    }

    #[test]
    fn export_needs_no_lock_where_a_restore_cannot_run() {
        for errno in [Errno::NOLCK, Errno::BADF, Errno::OPNOTSUPP, Errno::NOSYS] {
            let disk = SimDisk::new();
            disk.fail_locks(errno);
            let claimed = claim(Arc::new(disk.clone()), Path::new("/data"), Some(Path::new("/wal"))).unwrap();
            assert!(claimed.locks.is_empty());
            assert!(RestoreClaim::begin(Arc::new(disk), Path::new("/data")).is_err());
        }
    }
}
