//! Last-resort recovery: creates a member of a new cluster from the readable data of a corrupt
//! member that has no peers left. Called by `kelson recover`.
//!
//! It loads the newest intact state and replays the WAL up to
//! the first gap. Entries after a gap are discarded, because a put would get a different revision
//! and a transaction could have a different outcome. So are entries before it that a lost truncation
//! may have removed.
//! If that ends before the manifest, it starts from what is left of the data files instead.

use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::damaged_files;
use crate::base::clock::Clock;
use crate::bootstrap::recover::stopped_member::{StoppedMember, read_only_disk};
use crate::bootstrap::restore::{self, LogSuffix};
use crate::bootstrap::{etcd_lineage, identity, recover, revision_bump};
use crate::config::Config;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::raft_types::LogId;
use crate::persist::snapshot::StateView;
use crate::persist::{raft_format, replay, wal_entry};
use crate::state::meta::Meta;
use crate::storage::data_dir::{self, DataDir, RestoreClaim};
use crate::storage::data_file::{DataFiles, is_data_loss};
use crate::storage::fs::{Disk, RealDisk};
use crate::storage::wal::salvage::{SalvageResult, find_foreign_segment, salvage};
use crate::storage::wal::{self, LogEntry, Wal};

const FOREIGN_ADVICE: &str = "A replay could mix in another cluster's writes. Move every segment that was copied in \
                              out of that directory. If in doubt, move all segments out of it";

/// Summary of the recovered and lost data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvageReport {
    /// The new data directory.
    pub data_dir: PathBuf,
    /// The latest recovered revision. If `lost` is set, any later revisions are lost.
    pub revision: i64,
    /// Number that is added to `revision`, because clients may have seen later ones.
    pub bump_revision: u64,
    /// Number of live keys.
    pub keys: i64,
    /// Index of the last recovered entry.
    pub index: u64,
    /// First and last index of the entries that are known to be lost.
    pub lost: Option<(u64, u64)>,
    /// True if the WAL reaches its watermark. Neither proves the end alone: a WAL can be an older
    /// copy, and a watermark is only a lower bound after a power failure.
    pub is_wal_end_known: bool,
    /// True if other members could commit entries. Even an intact WAL may then lack some of those, and
    /// end in entries that were never committed.
    pub had_other_voters: bool,
    /// A description of each unreadable file or region.
    pub corruptions: Vec<String>,
    /// A description of each key or range of revisions that the data files have lost.
    pub lost_records: Vec<String>,
}

/// Creates `config.data_dir` from the intact data in `source_dir` and `source_wal_dir`, which are
/// not modified. Blocks until everything is durable.
///
/// # Errors
/// Fails if no usable state remains, if the WAL is known to be another member's, or on an I/O error.
pub fn recover(config: &Config, source_dir: &Path, source_wal_dir: Option<&Path>) -> Result<SalvageReport, String> {
    let to_message = |error: data_dir::Error| error.to_string();
    restore::check(config).map_err(|error| error.to_string())?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    if !DataDir::has_member(&*disk, source_dir).map_err(to_message)? {
        return Err(format!("{} is not a kelson data directory", source_dir.display()));
    }
    let dir = DataDir::open_for_salvage(read_only_disk(), source_dir, source_wal_dir);
    let mut dir = dir.and_then(|dir| dir.unlock_read_only(&config.encryption)).map_err(|error| match error {
        // The error's own message names the server's flag.
        data_dir::Error::WalElsewhere { own, .. } => {
            format!("this member's WAL is in {}: omit --from-wal-dir", own.display())
        }
        error => error.to_string(),
    })?;

    etcd_lineage::check(&dir).map_err(to_message)?;
    // A forgotten flag or an unmounted volume must not pass for a lost WAL.
    if dir.disk().read_dir(dir.wal_dir()).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Err(format!(
            "the WAL directory {} does not exist: check --from-wal-dir, and that its file system is mounted. If the \
             WAL is lost, pass an empty directory as --from-wal-dir",
            dir.wal_dir().display()
        ));
    }
    // The other segments may be foreign too, and only the operator can know.
    let foreign = find_foreign_segment(&**dir.disk(), dir.wal_dir(), &recover::watermark_path(&dir));
    if let Some(segment) = foreign.map_err(|error| error.to_string())? {
        return Err(format!("{} is from another member or another time. {FOREIGN_ADVICE}", segment.display()));
    }
    let data_dir = config.data_dir.clone().unwrap_or_default();
    dir.release_wal_dir_for(&data_dir);
    // `--wal-dir` is claimed after the read, because it may be the empty `--from-wal-dir`.
    let claim = RestoreClaim::begin(disk, &data_dir).map_err(to_message)?;
    let (state, report) = match read_intact(config, dir, &data_dir) {
        Ok(salvaged) => salvaged,
        Err(reason) => {
            return Err(match claim.abort() {
                Ok(()) => reason,
                Err(error) => format!("{reason}; {error}"),
            });
        }
    };
    write_data_dir(config, claim, &state).map_err(|reason| restore::incomplete(&data_dir, reason).to_string())?;
    Ok(report)
}

/// Reads the intact data in `dir`. Temporary files go to the target, `data_dir`.
fn read_intact(config: &Config, dir: DataDir, data_dir: &Path) -> Result<(StateView, SalvageReport), String> {
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let files = DataFiles::temporary_in(data_dir).map_err(|error| format!("{}: {error}", data_dir.display()))?;
    let member = StoppedMember { dir, files };
    let dir = &member.dir;
    let (loaded, mut corruptions) = newest_state(&member)?;
    let next_index = |applied_state: &AppliedState| applied_state.log_id.map_or(0, |id| id.index + 1);
    // Without a stored state, the WAL must start at the first entry.
    let (mut state, mut lost_records) = (loaded.unwrap_or_default(), Vec::new());
    let mut wal = salvage(&**dir.disk(), dir.wal_dir(), next_index(&state.applied_state), dir.cipher())
        .map_err(|error| to_message(&error))?;
    let synced =
        wal.apply_watermark(&**dir.disk(), &recover::watermark_path(dir)).map_err(|error| to_message(&error))?;
    let commit_index = |hint: &[u8]| raft_format::decode::<LogId>(hint).ok().map(|id| id.index);
    let doubtful = wal.resolve_gaps(commit_index).map_err(|file| {
        format!("{} contradicts the committed entries in {}. {FOREIGN_ADVICE}", file.display(), dir.wal_dir().display())
    })?;
    let SalvageResult {
        mut entries,
        undecryptable,
        last_index,
        has_unreadable_tail,
        corruption: mut wal_corruptions,
        ..
    } = wal;
    let member_id = identity::load_ids(dir).ok().flatten().map(|(member_id, _)| member_id);
    let mut replay = |state: &mut LoadedState, mut losses: Option<&mut damaged_files::Losses>| {
        // Terms never decrease in a Raft log, so a later leader has replaced these entries.
        let term = state.applied_state.log_id.map_or(0, |id| id.leader_id.term);
        entries.retain(|_, entry| entry.term >= term);
        while let Entry::Occupied(entry) = entries.entry(next_index(&state.applied_state)) {
            let is_doubtful = doubtful.iter().any(|range| range.contains(entry.key()));
            if is_doubtful && !commits_alone(member_id, &state.applied_state, entry.get()) {
                break;
            }
            let entry = entry.remove();
            if let Some(losses) = &mut losses {
                losses.observe(&entry, &state.applied_state).map_err(|error| to_message(&error))?;
            }
            replay::entry(entry, &state.store, &mut state.applied_state, &member.files)
                .map_err(|error| to_message(&error))?;
        }
        Ok::<_, String>(())
    };
    replay(&mut state, None)?;
    if let Some((damaged, mut losses)) =
        damaged_files::load(&member, state.applied_state.index()).map_err(|error| to_message(&error))?
    {
        state = damaged;
        replay(&mut state, Some(&mut losses))?;
        (state.store, lost_records) = losses.remove_from(state.store, &member).map_err(|error| to_message(&error))?;
    }
    let LoadedState { store, applied_state } = state;
    if wal_corruptions.is_empty() {
        wal_corruptions.extend(wal_scan_error(&member));
    }
    let is_wal_intact = wal_corruptions.is_empty();
    corruptions.extend(wal_corruptions);
    let Some(applied) = applied_state.log_id else {
        corruptions.push(format!("{} has no usable manifest", dir.data_files_dir().display()));
        return Err(format!("no intact data to recover from: {}", corruptions.join("; ")));
    };
    let first = next_index(&applied_state);
    let last = entries.keys().chain(&undecryptable).chain(&synced).copied().max().filter(|&last| last >= first);
    let lost = last.map(|last| (first, last));
    let (revision, keys) = (store.revision(), store.view().count(&[0], &[0]));
    store.bump_revision(revision_bump::for_cluster(revision, &Clock::system()));
    let voters: Vec<u64> = applied_state.membership.voter_ids().collect();
    let had_other_voters = member_id.map_or(voters.len() > 1, |id| voters.iter().any(|voter| *voter != id));
    // Alarms and members belong to the old cluster.
    let mut meta = Meta { alarms: Vec::new(), members: Vec::new(), ..store.meta() };
    meta.end_migration();
    let membership = restore::membership(config, applied).map_err(|error| to_message(&error))?;
    let applied_state = AppliedState { log_id: Some(applied), membership, ..AppliedState::default() };
    let report = SalvageReport {
        data_dir: data_dir.to_owned(),
        revision,
        bump_revision: store.revision().abs_diff(revision),
        keys,
        index: applied.index,
        lost,
        is_wal_end_known: synced.is_some() && !has_unreadable_tail && (is_wal_intact || last_index >= synced),
        had_other_voters,
        corruptions,
        lost_records,
    };
    Ok((StateView { applied_state, meta, view: store.view() }, report))
}

/// Returns true if the member is the only voter for `entry`, which follows `applied_state`. No other
/// leader can replace such an entry.
fn commits_alone(member_id: Option<u64>, applied_state: &AppliedState, entry: &LogEntry) -> bool {
    member_id.is_some_and(|id| applied_state.membership.voter_ids().eq([id])) && !wal_entry::is_membership(entry)
}

/// Returns the error that startup would report for a WAL whose remaining records are all readable.
fn wal_scan_error(member: &StoppedMember) -> Option<String> {
    match Wal::scan(member.dir.disk().clone(), member.dir.wal_dir(), member.wal_options(None)).err()? {
        wal::Error::Damaged { file, reason, .. } => Some(format!("{}: {reason}", file.display())),
        error => Some(error.to_string()),
    }
}

/// Returns the intact state with the highest applied index, and the errors of the unreadable
/// states.
fn newest_state(member: &StoppedMember) -> Result<(Option<LoadedState>, Vec<String>), String> {
    let (mut newest, mut corruptions) = (None::<LoadedState>, Vec::new());
    let mut failure = None;
    let listed = member.for_each_state(|name, loaded| match loaded {
        Ok(loaded)
            if newest.as_ref().is_none_or(|newest| newest.applied_state.log_id < loaded.applied_state.log_id) =>
        {
            newest = Some(loaded);
        }
        Ok(_) => {}
        Err(error) if is_data_loss(&error) => corruptions.push(format!("{name}: {error}")),
        // A missing key, for example, must not lead to an older state.
        Err(error) => failure = Some(error),
    });
    listed.err().or(failure).map_or(Ok((newest, corruptions)), |error| Err(error.to_string()))
}

fn write_data_dir(config: &Config, mut claim: RestoreClaim, state: &StateView) -> Result<(), String> {
    let to_message = |error: data_dir::Error| error.to_string();
    let dir = claim.open(config.wal_dir.as_deref());
    let mut dir = dir.and_then(|dir| dir.unlock(&config.encryption)).map_err(to_message)?;
    identity::save_ids(&dir, config.member_id(), config.cluster_id()).map_err(|error| error.to_string())?;
    dir.set_restored(true).map_err(to_message)?;
    let term = state.applied_state.log_id.map_or(0, |id| id.leader_id.term);
    restore::write_wal_and_snapshot(&mut dir, config, config.member_id(), state, LogSuffix::after_restore(term))?;
    dir.finish_restore().map_err(to_message)
}
