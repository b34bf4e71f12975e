//! The last resort: what can still be read of a damaged member that has nobody else, as a new member of a new cluster. The
//! program's `recover` calls it.
//!
//! The newest state that is whole, index image, checkpoint or snapshot, is taken, and from the log what leads on from there without a gap. What
//! comes behind a gap is worth nothing without what was in it: a put there has another revision, a transaction another outcome.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::stopped_member::{Stopped, read_only_disk};
use crate::bootstrap::restore::{self, Behind};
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
use crate::storage::temp_dir::Scratch;
use crate::storage::wal::salvage::{Salvaged, last_synced, salvage};
use crate::storage::wal::{self, Log};

/// What was made, and what could not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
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
    pub damage: Vec<String>,
}

/// Makes `config.data_dir` for the member that `config` describes out of what is whole in the data directory `from`, to which
/// nothing is written, and whose log may be elsewhere; blocks. Everything is durable on return.
///
/// # Errors
/// Nothing is whole that something could be made of; the disk's.
pub fn recover(config: &Config, from: &Path, from_wal_dir: Option<&Path>) -> Result<Recovered, String> {
    let text = |error: data_dir::Error| error.to_string();
    restore::check(config).map_err(|error| error.to_string())?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    if !DataDir::is_made(&*disk, from).map_err(text)? {
        return Err(format!("{} is no data directory of a kelson member", from.display()));
    }
    let dir = DataDir::open_to_salvage(read_only_disk(), from, from_wal_dir);
    let dir = dir.and_then(|dir| dir.unlock_to_read(&config.encryption)).map_err(text)?;
    refuse_without_key(&dir)?;
    etcd_lineage::check(&dir).map_err(text)?;
    let data_dir = config.data_dir.clone().unwrap_or_default();
    let is_made = data_dir::begin_restore(&*disk, &data_dir).map_err(text)?;
    let (state, recovered) = match read(config, dir, &data_dir) {
        Ok(found) => found,
        Err(reason) => {
            return Err(match data_dir::give_up_restore(&*disk, &data_dir, None, is_made) {
                Ok(()) => reason,
                Err(error) => format!("{reason}; {error}"),
            });
        }
    };
    write(config, disk, &data_dir, &state).map_err(|reason| {
        format!("{} could not be filled ({reason}): remove it before you try again", data_dir.display())
    })?;
    Ok(recovered)
}

/// What is whole in a directory, for one that is to be filled with it and has room for more until then.
fn read(config: &Config, dir: DataDir, data_dir: &Path) -> Result<(StateView, Recovered), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let scratch = Scratch::make_in(data_dir).map_err(|error| format!("{}: {error}", data_dir.display()))?;
    let member = Stopped::new(dir, scratch);
    let dir = &member.dir;
    let (loaded, mut damage) = newest_state(&member)?;
    let (store, mut applied_state) = match loaded {
        Some(LoadedState { store, applied_state }) => (store, applied_state),
        // Then the log must begin at the beginning.
        None => (Store::new(), AppliedState::default()),
    };
    let next = |applied_state: &AppliedState| applied_state.log_id.map_or(0, |id| id.index + 1);
    let Salvaged { mut entries, sealed, damage: in_log } =
        salvage(&**dir.disk(), dir.log_dir(), next(&applied_state), dir.cipher()).map_err(|error| text(&error))?;
    while let Some(entry) = entries.remove(&next(&applied_state)) {
        force_new_cluster::apply(entry, &store, &mut applied_state).map_err(|error| text(&error))?;
    }
    damage.extend(if in_log.is_empty() { missing_from_wal(&member).into_iter().collect() } else { in_log });
    let Some(applied) = applied_state.log_id else {
        return Err(format!("nothing is whole there that a member could be made of: {}", damage.join("; ")));
    };
    let first = next(&applied_state);
    let synced = last_synced(&**dir.disk(), &recover::watermark_path(dir)).map_err(|error| text(&error))?;
    let last = entries.keys().chain(&sealed).chain(&synced).copied().max().filter(|&last| last >= first);
    let lost = last.map(|last| (first, last));
    let (revision, keys) = (store.revision(), store.view().count(&[0], &[0]));
    // They were about another cluster.
    let meta = Meta { alarms: Vec::new(), members: Vec::new(), ..store.meta() };
    let membership = restore::membership(config, applied).map_err(|error| text(&error))?;
    let applied_state = AppliedState { log_id: Some(applied), membership, ..AppliedState::default() };
    let recovered = Recovered { data_dir: data_dir.to_owned(), revision, keys, index: applied.index, lost, damage };
    Ok((StateView { applied_state, meta, view: store.view() }, recovered))
}

/// What is whole, and cannot be read for want of a key, must not be taken for damaged: an older state would take its place.
fn refuse_without_key(dir: &DataDir) -> Result<(), String> {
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
fn missing_from_wal(member: &Stopped) -> Option<String> {
    match Log::scan(member.dir.disk().clone(), member.dir.log_dir(), member.log_options(None)).err()? {
        wal::Error::Damaged { file, reason, .. } => Some(format!("{}: {reason}", file.display())),
        error => Some(error.to_string()),
    }
}

/// The intact state that has applied the most, and what is wrong with the others.
fn newest_state(member: &Stopped) -> Result<(Option<LoadedState>, Vec<String>), String> {
    let (mut newest, mut damage) = (None::<LoadedState>, Vec::new());
    member.each_state(|what, loaded| match loaded {
        Ok(Some(loaded))
            if newest.as_ref().is_none_or(|newest| newest.applied_state.log_id < loaded.applied_state.log_id) =>
        {
            newest = Some(loaded);
        }
        Ok(_) => {}
        Err(reason) => damage.push(format!("{what}: {reason}")),
    })?;
    Ok((newest, damage))
}

fn write(config: &Config, disk: Arc<dyn Disk>, data_dir: &Path, state: &StateView) -> Result<(), String> {
    let text = |error: data_dir::Error| error.to_string();
    let dir = DataDir::open_restoring(disk.clone(), data_dir, config.wal_dir.as_deref());
    let mut dir = dir.and_then(|dir| dir.unlock(&config.encryption)).map_err(text)?;
    identity::keep(&dir, config.member_id(), config.cluster_id()).map_err(|error| error.to_string())?;
    dir.set_restored(true).map_err(text)?;
    let term = state.applied_state.log_id.map_or(0, |id| id.leader_id.term);
    restore::fill(&mut dir, disk, config.member_id(), state, Behind::restored(term))?;
    dir.end_restore().map_err(text)
}
