//! Last-resort recovery: creates a member of a new cluster from the readable data of a corrupt
//! member that has no peers left. Called by `kelson recover`.
//!
//! It loads the newest intact state and replays the WAL up to
//! the first gap. Entries after a gap are discarded, because a put would get a different revision
//! and a transaction could have a different outcome. So are entries before it that a lost truncation
//! may have removed.
//! If that ends before the manifest, it starts from what is left of the data files instead.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_store::persist::applied_state::{AppliedState, LoadedState};
use kelson_store::persist::raft_types::LogId;
use kelson_store::persist::snapshot::StateView;
use kelson_store::persist::{raft_format, replay, wal_entry};
use kelson_store::state::Store;
use kelson_store::state::meta::Meta;
use kelson_store::storage::data_dir::{self, DataDir, RestoreClaim};
use kelson_store::storage::data_file::{DataFiles, is_data_loss};
use kelson_store::storage::fs::{Disk, RealDisk};
use kelson_store::storage::wal::salvage::{SalvageResult, find_foreign_segment, salvage};
use kelson_store::storage::wal::{self, LogEntry, Wal};

use super::damaged_files;
use crate::bootstrap::recover::stopped_member::{StoppedMember, read_only_disk};
use crate::bootstrap::restore::{self, LogSuffix};
use crate::bootstrap::{etcd_lineage, identity, recover, revision_bump};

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
    let files = DataFiles::temporary_in(data_dir).map_err(|error| format!("{}: {error}", data_dir.display()))?;
    let member = StoppedMember { dir, files };
    let (newest, mut corruptions) = newest_state(&member)?;
    // Without a stored state, the WAL must start at the first entry.
    let newest = newest.unwrap_or_default();
    let mut log = IntactLog::read(&member, next_index(&newest.applied_state))?;
    let (LoadedState { store, applied_state }, lost_records) =
        log.replay_furthest(&member, newest).map_err(|error| error.to_string())?;
    corruptions.extend_from_slice(&log.wal.corruption);
    let Some(applied) = applied_state.log_id else {
        corruptions.push(format!("{} has no usable manifest", member.dir.data_files_dir().display()));
        return Err(format!("no intact data to recover from: {}", corruptions.join("; ")));
    };

    let revision = store.revision();
    let keys = store.view().count(&[0], &[0]);
    store.bump_revision(revision_bump::for_cluster(revision, &Clock::system()));
    let voters: Vec<u64> = applied_state.membership.voter_ids().collect();
    let report = SalvageReport {
        data_dir: data_dir.to_owned(),
        revision,
        bump_revision: store.revision().abs_diff(revision),
        keys,
        index: applied.index,
        lost: log.lost_from(applied.index + 1),
        is_wal_end_known: log.is_end_known(),
        had_other_voters: log.member_id.map_or(voters.len() > 1, |id| voters.iter().any(|voter| *voter != id)),
        corruptions,
        lost_records,
    };
    Ok((state_of_new_cluster(config, &store, applied)?, report))
}

/// Returns the state without the alarms and the members of the old cluster.
fn state_of_new_cluster(config: &Config, store: &Store, applied: LogId) -> Result<StateView, String> {
    let mut meta = Meta { alarms: Vec::new(), members: Vec::new(), ..store.meta() };
    meta.end_migration();
    let membership = restore::membership(config, applied).map_err(|error| error.to_string())?;
    let applied_state = AppliedState { log_id: Some(applied), membership, ..AppliedState::default() };
    Ok(StateView { applied_state, meta, view: store.view() })
}

fn next_index(applied_state: &AppliedState) -> u64 {
    applied_state.log_id.map_or(0, |id| id.index + 1)
}

/// What is readable of a member's WAL.
struct IntactLog {
    /// A replay removes the entries that it applies.
    wal: SalvageResult,
    /// The entries that a lost truncation may have removed.
    doubtful: Vec<Range<u64>>,
    /// The index of the WAL's watermark.
    synced: Option<u64>,
    member_id: Option<u64>,
}

impl IntactLog {
    fn read(member: &StoppedMember, first: u64) -> Result<Self, String> {
        let (dir, disk) = (&member.dir, &**member.dir.disk());
        let mut wal = salvage(disk, dir.wal_dir(), first, dir.cipher()).map_err(|error| error.to_string())?;
        let synced = wal.apply_watermark(disk, &recover::watermark_path(dir)).map_err(|error| error.to_string())?;
        let commit_index = |hint: &[u8]| raft_format::decode::<LogId>(hint).ok().map(|id| id.index);
        let doubtful = wal.resolve_gaps(commit_index).map_err(|file| {
            let (file, wal_dir) = (file.display(), dir.wal_dir().display());
            format!("{file} contradicts the committed entries in {wal_dir}. {FOREIGN_ADVICE}")
        })?;
        if wal.corruption.is_empty() {
            wal.corruption.extend(wal_scan_error(member));
        }
        let member_id = identity::load_ids(dir).ok().flatten().map(|(member_id, _)| member_id);
        Ok(Self { wal, doubtful, synced, member_id })
    }

    /// Replays onto `intact`. If that ends before the manifest, continues from what is left of the data
    /// files instead. Also returns a description of each loss in those.
    fn replay_furthest(
        &mut self,
        member: &StoppedMember,
        mut intact: LoadedState,
    ) -> io::Result<(LoadedState, Vec<String>)> {
        self.drop_replaced(&intact.applied_state);
        while let Some(entry) = self.take_next(&intact.applied_state) {
            replay::entry(entry, &intact.store, &mut intact.applied_state, &member.files)?;
        }
        let Some((damaged, mut losses)) = damaged_files::load(member, intact.applied_state.index())? else {
            return Ok((intact, Vec::new()));
        };
        drop(intact);
        let LoadedState { store, mut applied_state } = damaged;
        self.drop_replaced(&applied_state);
        while let Some(entry) = self.take_next(&applied_state) {
            losses.observe(&entry, &applied_state)?;
            replay::entry(entry, &store, &mut applied_state, &member.files)?;
        }
        let (store, lost_records) = losses.remove_from(store, member)?;
        Ok((LoadedState { store, applied_state }, lost_records))
    }

    /// Takes the entry that follows `applied_state`, if it is there and certain to belong to the log.
    fn take_next(&mut self, applied_state: &AppliedState) -> Option<LogEntry> {
        let index = next_index(applied_state);
        let entry = self.wal.entries.get(&index)?;
        let is_doubtful = self.doubtful.iter().any(|range| range.contains(&index));
        if is_doubtful && !commits_alone(self.member_id, applied_state, entry) {
            return None;
        }
        self.wal.entries.remove(&index)
    }

    /// Terms never decrease in a Raft log, so a later leader has replaced the entries of earlier terms.
    fn drop_replaced(&mut self, applied_state: &AppliedState) {
        let term = applied_state.log_id.map_or(0, |id| id.leader_id.term);
        self.wal.entries.retain(|_, entry| entry.term >= term);
    }

    /// Returns the first and the last index of the entries from `first` on that are known to have existed.
    fn lost_from(&self, first: u64) -> Option<(u64, u64)> {
        let last = *self.wal.entries.keys().chain(&self.wal.undecryptable).chain(&self.synced).max()?;
        (last >= first).then_some((first, last))
    }

    fn is_end_known(&self) -> bool {
        let SalvageResult { corruption, has_unreadable_tail, last_index, .. } = &self.wal;
        self.synced.is_some() && !has_unreadable_tail && (corruption.is_empty() || *last_index >= self.synced)
    }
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
