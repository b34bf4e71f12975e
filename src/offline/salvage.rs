//! The last resort: what can still be read of a damaged member that has nobody else, as a new member of a new cluster. The
//! program's `recover` calls it.
//!
//! The newest state that is whole, index image, checkpoint or snapshot, is taken, and from the log what leads on from there without a gap. What
//! comes behind a gap is worth nothing without what was in it: a put there has another revision, a transaction another outcome.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::stopped_member::{StoppedMember, read_only_disk};
use crate::bootstrap::restore::{self, LogSuffix};
use crate::bootstrap::{etcd_lineage, identity, recover};
use crate::config::Config;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::snapshot::StateView;
use crate::raft::force_new_cluster;
use crate::state::Store;
use crate::state::meta::Meta;
use crate::storage::data_dir::{self, DataDir};
use crate::storage::fs::encrypted;
use crate::storage::fs::{Disk, RealDisk};
use crate::storage::temp_dir::ScratchDir;
use crate::storage::wal::salvage::{SalvageResult, last_synced, salvage};
use crate::storage::wal::{self, Wal};

/// What was made, and what could not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvageReport {
    /// The new directory.
    pub data_dir: PathBuf,
    /// Newest revision in it: every later one is lost, if `lost` says that there were any.
    pub revision: i64,
    /// Keys that exist.
    pub keys: i64,
    /// The last entry of the log that it has.
    pub index: u64,
    /// First and last entry behind that of which there is a trace.
    pub lost: Option<(u64, u64)>,
    /// What could not be read.
    pub corruptions: Vec<String>,
}

/// Makes `config.data_dir` for the member that `config` describes out of what is whole in the data directory `from`, to which
/// nothing is written, and whose log may be elsewhere; blocks. Everything is durable on return.
///
/// # Errors
/// Nothing is whole that something could be made of; the disk's.
pub fn recover(config: &Config, source_dir: &Path, source_wal_dir: Option<&Path>) -> Result<SalvageReport, String> {
    let to_message = |error: data_dir::Error| error.to_string();
    restore::check(config).map_err(|error| error.to_string())?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    if !DataDir::has_member(&*disk, source_dir).map_err(to_message)? {
        return Err(format!("{} is not a kelson data directory", source_dir.display()));
    }
    let dir = DataDir::open_for_salvage(read_only_disk(), source_dir, source_wal_dir);
    let dir = dir.and_then(|dir| dir.unlock_read_only(&config.encryption)).map_err(to_message)?;
    check_encryption_keys(&dir)?;
    etcd_lineage::check(&dir).map_err(to_message)?;
    let data_dir = config.data_dir.clone().unwrap_or_default();
    let was_created = data_dir::begin_restore(&*disk, &data_dir).map_err(to_message)?;
    let (state, report) = match read_intact(config, dir, &data_dir) {
        Ok(salvaged) => salvaged,
        Err(reason) => {
            return Err(match data_dir::abort_restore(&*disk, &data_dir, None, was_created) {
                Ok(()) => reason,
                Err(error) => format!("{reason}; {error}"),
            });
        }
    };
    write_data_dir(config, disk, &data_dir, &state).map_err(|reason| {
        format!("cannot finish writing {} ({reason}): remove it before you try again", data_dir.display())
    })?;
    Ok(report)
}

/// What is whole in a directory, for one that is to be filled with it and has room for more until then.
fn read_intact(config: &Config, dir: DataDir, data_dir: &Path) -> Result<(StateView, SalvageReport), String> {
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let temp_dir = ScratchDir::create_in(data_dir).map_err(|error| format!("{}: {error}", data_dir.display()))?;
    let member = StoppedMember::new(dir, temp_dir);
    let dir = &member.dir;
    let (loaded, mut corruptions) = newest_state(&member)?;
    let (store, mut applied_state) = match loaded {
        Some(LoadedState { store, applied_state }) => (store, applied_state),
        // Then the log must begin at the beginning.
        None => (Store::new(), AppliedState::default()),
    };
    let next_index = |applied_state: &AppliedState| applied_state.log_id.map_or(0, |id| id.index + 1);
    let SalvageResult { mut entries, undecryptable: sealed, corruption: wal_corruptions } =
        salvage(&**dir.disk(), dir.wal_dir(), next_index(&applied_state), dir.cipher())
            .map_err(|error| to_message(&error))?;
    while let Some(entry) = entries.remove(&next_index(&applied_state)) {
        force_new_cluster::apply(entry, &store, &mut applied_state).map_err(|error| to_message(&error))?;
    }
    corruptions.extend(if wal_corruptions.is_empty() {
        wal_scan_error(&member).into_iter().collect()
    } else {
        wal_corruptions
    });
    let Some(applied) = applied_state.log_id else {
        return Err(format!("no intact data to recover from: {}", corruptions.join("; ")));
    };
    let first = next_index(&applied_state);
    let synced = last_synced(&**dir.disk(), &recover::watermark_path(dir)).map_err(|error| to_message(&error))?;
    let last = entries.keys().chain(&sealed).chain(&synced).copied().max().filter(|&last| last >= first);
    let lost = last.map(|last| (first, last));
    let (revision, keys) = (store.revision(), store.view().count(&[0], &[0]));
    // They were about another cluster.
    let meta = Meta { alarms: Vec::new(), members: Vec::new(), ..store.meta() };
    let membership = restore::membership(config, applied).map_err(|error| to_message(&error))?;
    let applied_state = AppliedState { log_id: Some(applied), membership, ..AppliedState::default() };
    let report =
        SalvageReport { data_dir: data_dir.to_owned(), revision, keys, index: applied.index, lost, corruptions };
    Ok((StateView { applied_state, meta, view: store.view() }, report))
}

/// What is whole, and cannot be read for want of a key, must not be taken for damaged: an older state would take its place.
fn check_encryption_keys(dir: &DataDir) -> Result<(), String> {
    for name in dir.disk().read_dir(&dir.snapshot_dir()).unwrap_or_default() {
        let path = dir.snapshot_dir().join(&name);
        if name.ends_with(".db") {
            let checked = encrypted::check_key(&**dir.disk(), &path, dir.cipher());
            checked.map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    Ok(())
}

/// What a start finds wrong with a WAL whose remaining records are all readable.
fn wal_scan_error(member: &StoppedMember) -> Option<String> {
    match Wal::scan(member.dir.disk().clone(), member.dir.wal_dir(), member.wal_options(None)).err()? {
        wal::Error::Damaged { file, reason, .. } => Some(format!("{}: {reason}", file.display())),
        error => Some(error.to_string()),
    }
}

/// The intact state that has applied the most, and what is wrong with the others.
fn newest_state(member: &StoppedMember) -> Result<(Option<LoadedState>, Vec<String>), String> {
    let (mut newest, mut corruptions) = (None::<LoadedState>, Vec::new());
    member.for_each_state(|name, loaded| match loaded {
        Ok(Some(loaded))
            if newest.as_ref().is_none_or(|newest| newest.applied_state.log_id < loaded.applied_state.log_id) =>
        {
            newest = Some(loaded);
        }
        Ok(_) => {}
        Err(reason) => corruptions.push(format!("{name}: {reason}")),
    })?;
    Ok((newest, corruptions))
}

fn write_data_dir(config: &Config, disk: Arc<dyn Disk>, data_dir: &Path, state: &StateView) -> Result<(), String> {
    let to_message = |error: data_dir::Error| error.to_string();
    let dir = DataDir::open_for_restore(disk.clone(), data_dir, config.wal_dir.as_deref());
    let mut dir = dir.and_then(|dir| dir.unlock(&config.encryption)).map_err(to_message)?;
    identity::save_ids(&dir, config.member_id(), config.cluster_id()).map_err(|error| error.to_string())?;
    dir.set_restored(true).map_err(to_message)?;
    let term = state.applied_state.log_id.map_or(0, |id| id.leader_id.term);
    restore::write_wal_and_snapshot(&mut dir, disk, config.member_id(), state, LogSuffix::after_restore(term))?;
    dir.finish_restore().map_err(to_message)
}
