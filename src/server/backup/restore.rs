//! Point-in-time restore: loads the best base backup before the target and replays log entries on
//! top of it. Called by the `kelson backup` commands. All functions block.

use std::cmp::Ordering;
use std::io;

use kelson_store::storage::data_file::{DataFiles, invalid};

use super::catalog::{BaseBackup, Catalog, RestorePlan, RestorePoint, Segment};
use super::read::{self, Phase, ReadError, Workspace};
use super::segment::Record;
use super::store::BackupStore;
use super::timestamp;
use crate::backup::source::{ReplayState, TimeMark};

/// The result of a point-in-time restore.
pub struct RestoredState {
    /// The state at the restore point.
    pub state: ReplayState,
    /// Name of the timeline that was used.
    pub timeline: String,
    /// The base backup from which replay started.
    pub base: BaseBackup,
    /// The first recorded time by which the cluster had reached this state.
    pub unix_millis: u64,
    /// See [`Catalog::highest_revision`].
    pub highest_revision: i64,
    /// Unreadable objects that the restore worked around, each with its error.
    pub corruptions: Vec<String>,
}

/// The reason why a restore has failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// A needed object cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The target is not in the backup, the replay contradicts the log, or this machine has failed.
    #[error("{0}")]
    Other(String),
}

/// The reason why the replay from one base backup has ended before the target.
enum Stop {
    /// The next entries are missing or corrupt.
    Loss(String),
    /// They are in a segment that may be intact.
    Unavailable(String),
    /// They contradict the state.
    Mismatch(String),
    Local(ReadError),
}

/// Rebuilds the state at `target` in `TMPDIR`, or in memory if that is unusable.
///
/// # Errors
/// See [`restore_in`].
pub fn restore_to(store: &dyn BackupStore, catalog: &Catalog, target: RestorePoint) -> Result<RestoredState, String> {
    restore_in(store, catalog, target, &default_workspace(catalog))
}

fn default_workspace(catalog: &Catalog) -> Workspace<'static> {
    let bytes = catalog.timelines.iter().flat_map(|timeline| &timeline.bases).map(|base| base.bytes).max();
    Workspace::new(DataFiles::temporary(bytes.unwrap_or(0)), &std::env::temp_dir())
}

/// Rebuilds the state at `target` in `workspace`.
///
/// # Errors
/// Returns a message that names the unreadable objects. It advises an earlier restore point only
/// if all of them are missing or corrupt.
pub fn restore_in(
    store: &dyn BackupStore,
    catalog: &Catalog,
    target: RestorePoint,
    workspace: &Workspace<'_>,
) -> Result<RestoredState, String> {
    rebuild(store, catalog, target, workspace, None).map_err(|failure| failure.to_string())
}

/// Tries each base backup in turn. `loaded` is the best one, if the caller has loaded it.
fn rebuild(
    store: &dyn BackupStore,
    catalog: &Catalog,
    target: RestorePoint,
    workspace: &Workspace<'_>,
    mut loaded: Option<ReplayState>,
) -> Result<RestoredState, Failure> {
    let RestorePlan { timeline, bases, segments } = catalog.plan(target).map_err(Failure::Other)?;
    let mut corruptions = Vec::new();
    let mut failure = None;
    // The first object that might have led further.
    let mut unavailable = None;
    let mut reached_index = 0;
    let revision_min = bases.first().map_or(0, |best| best.revision);
    let mut index_min = 0;
    for base in bases {
        // Replay from an older base would stop at the same point.
        if reached_index > 0 && base.index <= reached_index {
            continue;
        }
        let expected = expected_segments(&segments, &base, target);
        read::prefetch(store, expected.iter().copied());
        let state = match loaded.take().map_or_else(|| open_base(store, &base, workspace), Ok) {
            Ok(state) => state,
            Err(ReadError::Local(reason)) => return Err(Failure::Other(reason)),
            Err(error) => {
                corruptions.push(format!("{}: {error}", base.name));
                if !error.is_loss() && unavailable.is_none() {
                    unavailable = corruptions.last().cloned();
                    index_min = base.index;
                }
                continue;
            }
        };
        let unix_millis = base.unix_millis;
        let timeline = timeline.clone();
        let mut restored = RestoredState {
            state,
            timeline,
            base,
            unix_millis,
            highest_revision: catalog.highest_revision,
            corruptions,
        };
        let total_bytes = expected.iter().map(|segment| segment.bytes).sum();
        let stop = match restored.replay(store, &segments, target, workspace, total_bytes) {
            Ok(()) if restored.state.store().revision() < revision_min || restored.state.index() < index_min => {
                Stop::Loss("a later base backup is unreadable".to_owned())
            }
            Ok(()) => return check_complete(catalog, &restored, target).map(|()| restored).map_err(Failure::Other),
            Err(stop) => stop,
        };
        match stop {
            Stop::Local(error) => return Err(Failure::Other(error.to_string())),
            Stop::Unavailable(reason) => unavailable = unavailable.or(Some(reason)),
            Stop::Mismatch(reason) => failure = failure.or(Some(Failure::Other(reason))),
            Stop::Loss(reason) => failure = failure.or(Some(Failure::Unreadable(restored.describe_loss(&reason)))),
        }
        reached_index = reached_index.max(restored.state.index());
        corruptions = restored.corruptions;
    }
    Err(match (unavailable, failure) {
        (Some(reason), _) => Failure::Unreadable(format!(
            "a part of the backup is unavailable, but may be intact: {reason}; remove the cause, and run the same \
             command again"
        )),
        (None, Some(failure)) => failure,
        (None, None) => {
            Failure::Unreadable(format!("no intact base backup to restore from: {}", corruptions.join("; ")))
        }
    })
}

/// Returns the segments that lead from `base` to `target`, judging by their names.
fn expected_segments<'a>(segments: &'a [Segment], base: &BaseBackup, target: RestorePoint) -> Vec<&'a Segment> {
    let mut expected: Vec<_> = segments.iter().filter(|segment| segment.last > base.index).collect();
    let last = expected.iter().position(|segment| match target {
        RestorePoint::Newest => false,
        RestorePoint::Revision(revision) => segment.revision >= revision,
        RestorePoint::Time(millis) => segment.unix_millis > millis,
        RestorePoint::Entry(index) => segment.last >= index,
    });
    expected.truncate(last.map_or(usize::MAX, |last| last + 1));
    expected
}

/// Fails if the catalog shows that `restored` may lack writes from before `target`.
fn check_complete(catalog: &Catalog, restored: &RestoredState, target: RestorePoint) -> Result<(), String> {
    let (index, revision) = (restored.state.index(), restored.state.store().revision());
    for timeline in &catalog.timelines {
        match (target, timeline.name.cmp(&restored.timeline)) {
            (RestorePoint::Time(millis), Ordering::Equal) if restored.unix_millis < millis => {
                let has_next_entry = timeline.segments.iter().any(|segment| segment.last > index);
                let is_unchanged = |base: &BaseBackup| base.unix_millis >= millis && base.revision == revision;
                if !has_next_entry && !timeline.bases.iter().any(is_unchanged) {
                    let [end, time] = [restored.unix_millis, millis].map(timestamp::format);
                    let what = if timeline.end_unix_millis() < millis { "the backup" } else { "the backup's log" };
                    return Err(format!(
                        "{what} ends at {end}, before the requested time {time}, so it lacks any writes in between. To \
                         restore that earlier state, give its revision, {revision}, in place of the time"
                    ));
                }
            }
            (RestorePoint::Newest, Ordering::Greater) => {
                return Err(format!(
                    "the newest timeline, {}, has no base backup. To restore the state from before it, append /{} to \
                     the location in --from or --restore-from",
                    timeline.name, restored.timeline
                ));
            }
            // A restore normally raises the revision, so the later timeline may be a cluster that started empty.
            (RestorePoint::Newest, Ordering::Less) if timeline.revision() > revision => {
                return Err(format!(
                    "the newest timeline, {}, ends at revision {revision}, but the earlier timeline {} reaches revision \
                     {}. Choose one, and append its name to the location in --from or --restore-from",
                    restored.timeline,
                    timeline.name,
                    timeline.revision()
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The two base backups that [`restore_and_compare`] examined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedBases {
    /// The older base backup.
    pub from: BaseBackup,
    /// The newer base backup.
    pub to: BaseBackup,
    /// The reason why the older one could not be replayed. That is normal after a key rotation or a
    /// gap. `None` if the replay reproduced the newer one.
    pub obstacle: Option<String>,
}

/// Rebuilds the newest state. If there are two base backups, also rebuilds the newer one from the older
/// one and the entries in between, and compares the result with the stored copy.
///
/// # Errors
/// Fails like [`restore_in`], if the states differ, or if the newest base backup is corrupt.
pub fn restore_and_compare(
    store: &dyn BackupStore,
    catalog: &Catalog,
) -> Result<(RestoredState, Option<ComparedBases>), String> {
    let workspace = default_workspace(catalog);
    let (compared, newest) = compare_in(store, catalog, &workspace)?.unzip();
    let restored = rebuild(store, catalog, RestorePoint::Newest, &workspace, newest);
    Ok((restored.map_err(|failure| failure.to_string())?, compared))
}

/// Compares the two newest base backups, and also returns the state of the newer one.
fn compare_in(
    store: &dyn BackupStore,
    catalog: &Catalog,
    workspace: &Workspace<'_>,
) -> Result<Option<(ComparedBases, ReplayState)>, String> {
    let mut older = catalog.clone();
    let Some(last) = older.timelines.last_mut() else { return Ok(None) };
    let Some([from, to]) = last.bases.last_chunk::<2>().cloned() else { return Ok(None) };
    last.bases.pop();
    let stored = open_base(store, &to, workspace).map_err(|error| format!("{}: {error}", to.name))?;
    let replayed = match rebuild(store, &older, RestorePoint::Entry(to.index), workspace, None) {
        Ok(replayed) => replayed,
        Err(Failure::Unreadable(reason)) => {
            return Ok(Some((ComparedBases { from, to, obstacle: Some(reason) }, stored)));
        }
        Err(Failure::Other(reason)) => return Err(reason),
    };
    let hash = |state: &ReplayState| state.store().hash_kv(0).map_err(|error| error.to_string());
    let (replayed_hash, stored_hash) = (hash(&replayed.state)?, hash(&stored)?);
    if replayed_hash != stored_hash {
        return Err(format!(
            "replay from {} yields {replayed_hash:?}, but {} holds {stored_hash:?}",
            replayed.base.name, to.name
        ));
    }
    if replayed.state.store().meta() != stored.store().meta() {
        return Err(format!(
            "replay from {} does not yield the leases, alarms, users and roles in {}",
            replayed.base.name, to.name
        ));
    }
    Ok(Some((ComparedBases { from: replayed.base, to, obstacle: None }, stored)))
}

fn open_base(store: &dyn BackupStore, base: &BaseBackup, workspace: &Workspace<'_>) -> Result<ReplayState, ReadError> {
    Ok(ReplayState::new(read::base(store, base, workspace)?, workspace.files.clone()))
}

impl RestoredState {
    fn replay(
        &mut self,
        store: &dyn BackupStore,
        segments: &[Segment],
        target: RestorePoint,
        workspace: &Workspace<'_>,
        total_bytes: u64,
    ) -> Result<(), Stop> {
        if self.has_reached(target) {
            return Ok(());
        }
        let mut done_bytes = 0;
        let mut failures = Vec::new();
        let mut gap = None;
        for segment in segments {
            let next = self.state.index() + 1;
            if segment.last < next {
                continue;
            }
            if segment.first > next {
                gap = Some(format!("entries {next} to {} are missing", segment.first - 1));
                break;
            }
            match read::segment(store, segment).map(|records| self.replay_segment(records, target, segment.unix_millis))
            {
                Ok(Ok(true)) => return Ok(()),
                Ok(Ok(false)) => {}
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(Stop::Mismatch(format!("{}: {error}", segment.name)));
                }
                Ok(Err(error)) => return Err(Stop::Local(workspace.error(&error))),
                // Another leader may have uploaded the same entries in a different segment.
                Err(error) => {
                    self.corruptions.push(format!("{}: {error}", segment.name));
                    failures.push((segment, error));
                }
            }
            done_bytes += segment.bytes;
            (workspace.on_progress)(Phase::Replay, done_bytes, total_bytes);
        }
        let is_unapplied = |segment: &Segment| segment.last > self.state.index();
        if let Some((segment, error)) =
            failures.iter().find(|(segment, error)| is_unapplied(segment) && !error.is_loss())
        {
            let revision = self.state.store().revision();
            return Err(Stop::Unavailable(format!("{}, which follows revision {revision}: {error}", segment.name)));
        }
        if segments.iter().any(is_unapplied) {
            return Err(Stop::Loss(gap.unwrap_or_else(|| "the next segment is corrupt or missing".to_owned())));
        }
        match target {
            RestorePoint::Revision(_) | RestorePoint::Entry(_) => Err(Stop::Loss("the backup ends there".to_owned())),
            RestorePoint::Newest | RestorePoint::Time(_) => Ok(()),
        }
    }

    fn has_reached(&self, target: RestorePoint) -> bool {
        match target {
            RestorePoint::Newest | RestorePoint::Time(_) => false,
            RestorePoint::Revision(revision) => self.state.store().revision() >= revision,
            RestorePoint::Entry(index) => self.state.index() >= index,
        }
    }

    fn describe_loss(&self, reason: &str) -> String {
        let revision = self.state.store().revision();
        let corruptions: String = self.corruptions.iter().map(|corruption| format!(" ({corruption})")).collect();
        format!(
            "replay from {} stops at revision {revision} ({}): {reason}{corruptions}; use --at {revision} to \
             restore that revision",
            self.base.name,
            timestamp::format(self.unix_millis)
        )
    }

    /// Applies a segment's new entries up to `target`, and returns true if `target` was reached.
    /// `end_millis` is the segment's corrected Unix timestamp.
    fn replay_segment(&mut self, records: Vec<Record>, target: RestorePoint, end_millis: u64) -> io::Result<bool> {
        let (mut index_max, mut revision_max) = (u64::MAX, i64::MAX);
        match target {
            RestorePoint::Newest => {}
            RestorePoint::Revision(revision) => revision_max = revision,
            RestorePoint::Entry(index) => index_max = index,
            RestorePoint::Time(millis) if end_millis <= millis => {}
            RestorePoint::Time(millis) => {
                // Ignore time marks that go backwards: they come from a wrong clock.
                let valid_times = self.unix_millis..=millis;
                let before = records.iter().filter_map(|record| match record {
                    Record::TimeMark(mark) if valid_times.contains(&mark.unix_millis) => Some(mark.index),
                    Record::TimeMark(_) | Record::Entry(_) => None,
                });
                index_max = before.max().unwrap_or(0);
            }
        }
        let mut records = records.into_iter();
        while let Some(record) = records.next() {
            match record {
                Record::Entry(entry) if entry.index <= self.state.index() => {}
                Record::Entry(entry) if entry.index > index_max => return Ok(true),
                Record::Entry(entry) => {
                    if self.state.apply(entry, revision_max)? {
                        // The previous mark is older than this write.
                        let next_mark = records.find_map(|record| match record {
                            Record::TimeMark(mark) if mark.index >= self.state.index() => Some(mark.unix_millis),
                            Record::TimeMark(_) | Record::Entry(_) => None,
                        });
                        self.unix_millis = self.unix_millis.max(next_mark.unwrap_or(end_millis).min(end_millis));
                        return Ok(true);
                    }
                }
                Record::TimeMark(TimeMark { index, revision, unix_millis }) if index == self.state.index() => {
                    let replayed_revision = self.state.store().revision();
                    if revision != 0 && replayed_revision != revision {
                        return Err(invalid(format!(
                            "replaying entry {index} yields revision {replayed_revision}, but the member recorded \
                             revision {revision}"
                        )));
                    }
                    self.unix_millis = self.unix_millis.max(unix_millis.min(end_millis));
                }
                Record::TimeMark(_) => {}
            }
        }
        Ok(self.has_reached(target))
    }
}
