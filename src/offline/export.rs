//! Creates an etcd data directory from a snapshot file or a stopped kelson member, for migrating
//! back to etcd. Called by `kelson export etcd-data-dir`.
//!
//! The result matches that of `etcdutl snapshot restore`: etcd's database, and a WAL that holds the
//! membership. Auth tokens, the elapsed time of leases and the members of the old cluster are not
//! exported.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;

use super::stopped_member::StoppedMember;
use crate::bootstrap::restore::{self, Source};
use crate::config::{Config, Encryption};
use crate::persist::applied_state::AppliedState;
use crate::persist::raft_types::log_id;
use crate::persist::snapshot::StateView;
use crate::proto::etcdserverpb as pb;
use crate::state::Store;
use crate::storage::data_dir::{DataDir, ETCD_DB, ETCD_WAL};
use crate::storage::etcd_snapshot::Member;
use crate::storage::etcd_wal::{self, ConfChange, ConfState, Entry, HardState, Snapshot};
use crate::storage::fs::progress::{self, ProgressCallback};
use crate::storage::fs::{self, Disk, Kind, OpenMode, RealDisk};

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
    // Keeps the directory locked while its blob files are read.
    let member = is_member.then(|| open_member(&source.file, source_wal_dir, &config.encryption)).transpose()?;
    let store = match &member {
        Some(member) => member.replay()?.state.store,
        None => read_file(config, source)?,
    };
    let summary = ExportSummary {
        data_dir: data_dir.clone(),
        revision: store.revision(),
        // Start after the empty key, which only marks a revision bump.
        keys: store.view().count(&[0], &[0]),
        leases: store.leases().len(),
        users: store.auth().load().users().count(),
    };
    let members = initial_members(config)?;
    let sizes = store.sizes();
    let disk = progress::wrap(disk, sizes.live_bytes + sizes.history_bytes, on_progress);
    write_data_dir(&disk, config, data_dir, &store, &members).map_err(|reason| {
        format!("cannot finish writing {} ({reason}): remove it before you try again", data_dir.display())
    })?;
    Ok(summary)
}

fn read_file(config: &Config, source: &Source) -> Result<Store, String> {
    restore::read_file(config, source).map(|(store, _)| store).map_err(|error| error.to_string())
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
        id: crate::config::ids::member_id(urls, &config.initial_cluster_token, None),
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
    members: &[Member],
) -> Result<(), String> {
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let db = data_dir.join(ETCD_DB);
    let wal = config.wal_dir.clone().unwrap_or_else(|| data_dir.join(ETCD_WAL));
    for dir in [fs::parent_of(&db), &wal] {
        disk.create_dir_all(dir).map_err(|error| to_message(&error))?;
    }
    let last_index = members.len() as u64;
    let membership = restore::membership(config, log_id(FIRST_TERM, last_index)).map_err(|error| to_message(&error))?;
    let mut meta = store.meta();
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
    // Write the WAL last, because etcd treats a directory without one as uninitialized.
    let wal_bytes = encode_wal(config, members);
    fs::replace(&**disk, &wal.join(etcd_wal::FIRST_FILE), &wal_bytes).map_err(|error| to_message(&error))
}

/// Encodes the WAL of a cluster that `members` have just bootstrapped.
fn encode_wal(config: &Config, members: &[Member]) -> Vec<u8> {
    let entries: Vec<Entry> = (1..)
        .zip(members)
        .map(|(index, member)| {
            let context = serde_json::to_vec(member).expect("a member always serializes to JSON");
            let change =
                ConfChange { kind: Some(ConfChange::ADD), member_id: Some(member.id), context: Some(context.into()) };
            Entry {
                kind: Some(Entry::CONF_CHANGE),
                term: Some(FIRST_TERM),
                index: Some(index),
                data: Some(change.encode_to_vec().into()),
            }
        })
        .collect();
    let voters: Vec<u64> = members.iter().map(|member| member.id).collect();
    let commit = members.len() as u64;
    let state = HardState { term: FIRST_TERM, vote: voters[0], commit };
    let conf_state = Some(ConfState { voters, learners: Vec::new() });
    let snapshot = Snapshot { index: Some(commit), term: Some(FIRST_TERM), conf_state };
    etcd_wal::encode(config.member_id(), config.cluster_id(), &entries, state, &snapshot)
}
