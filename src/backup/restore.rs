//! Point-in-time restore: loads the best base backup before the target and replays log entries on
//! top of it. Called by the `kelson backup` commands. All functions block.

use std::cmp::Ordering;
use std::io;

use super::catalog::{BaseBackup, Catalog, RestorePlan, RestorePoint, Segment, Timeline};
use super::segment::{self, Record};
use super::store::BackupStore;
use super::timestamp;
use super::verify::{check_base, check_segment};
use crate::backup::source::{ReplayState, TimeMark};

/// The result of a point-in-time restore.
pub struct RestoredState {
    /// The state at the restore point.
    pub state: ReplayState,
    /// Name of the timeline that was used.
    pub timeline: String,
    /// The base backup from which replay started.
    pub base: BaseBackup,
    /// Time of the last time mark or base backup that was replayed. A state between two marks was
    /// reached after it.
    pub unix_millis: u64,
    /// Corrupt objects that the restore worked around, each with its error.
    pub corruptions: Vec<String>,
    /// Reasons why this state may be older than the one that was requested.
    pub warnings: Vec<String>,
}

/// Rebuilds the state at `target`.
///
/// # Errors
/// Returns a message that names the missing or corrupt objects and the closest restorable point.
pub fn restore_to(store: &dyn BackupStore, catalog: &Catalog, target: RestorePoint) -> Result<RestoredState, String> {
    let RestorePlan { timeline, bases, segments } = catalog.plan(target)?;
    let (mut corruptions, mut replay_error) = (Vec::new(), None);
    let mut reached_index = 0;
    let revision_min = bases.first().map_or(0, |best| best.revision);
    for base in bases {
        // Replay from an older base would stop at the same point.
        if replay_error.is_some() && base.index <= reached_index {
            continue;
        }
        match open_base(store, &base) {
            Ok(state) => {
                let unix_millis = base.unix_millis;
                let (warnings, timeline) = (Vec::new(), timeline.clone());
                let mut restored = RestoredState { state, timeline, base, unix_millis, corruptions, warnings };
                match restored.replay(store, &segments, target) {
                    Ok(()) if restored.state.store().revision() < revision_min => {
                        return Err(restored.describe_early_end("a later base backup is unreadable"));
                    }
                    Ok(()) => {
                        return Ok(RestoredState { warnings: find_warnings(catalog, &restored, target), ..restored });
                    }
                    Err(reason) => {
                        reached_index = reached_index.max(restored.state.index());
                        corruptions = restored.corruptions;
                        replay_error.get_or_insert(reason);
                    }
                }
            }
            Err(error) => corruptions.push(format!("{}: {error}", base.name)),
        }
    }
    Err(replay_error.unwrap_or_else(|| format!("no intact base backup to restore from: {}", corruptions.join("; "))))
}

/// Returns the reasons why `restored` may lack writes from before `target`.
fn find_warnings(catalog: &Catalog, restored: &RestoredState, target: RestorePoint) -> Vec<String> {
    let (index, revision) = (restored.state.index(), restored.state.store().revision());
    let warning = |timeline: &Timeline| match (target, timeline.name.cmp(&restored.timeline)) {
        (RestorePoint::Time(millis), Ordering::Equal) => {
            let has_next_entry = timeline.segments.iter().any(|segment| segment.last > index);
            let is_unchanged = |base: &BaseBackup| base.unix_millis >= millis && base.revision == revision;
            (restored.unix_millis < millis && !has_next_entry && !timeline.bases.iter().any(is_unchanged)).then(|| {
                let [end, time] = [restored.unix_millis, millis].map(timestamp::format);
                let what = if timeline.end_unix_millis() < millis { "the backup" } else { "the backup's log" };
                format!("{what} ends at {end}, before the requested time {time}; any writes in between are missing")
            })
        }
        (RestorePoint::Newest, Ordering::Greater) => {
            Some(format!("skipped the newer timeline {}, which has no base backup", timeline.name))
        }
        (RestorePoint::Newest, Ordering::Less) if timeline.revision() > revision => Some(format!(
            "the earlier timeline {} reaches revision {}; to restore that one, append its name to --from",
            timeline.name,
            timeline.revision()
        )),
        _ => None,
    };
    catalog.timelines.iter().filter_map(warning).collect()
}

/// The two base backups that [`compare`] examined.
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

/// Rebuilds the newest base backup from the previous one and the entries in between, and compares
/// the result with the stored copy. Returns `None` if the timeline has only one base backup.
///
/// # Errors
/// Fails if the states differ, or if the newest base backup is corrupt.
pub fn compare(store: &dyn BackupStore, catalog: &Catalog) -> Result<Option<ComparedBases>, String> {
    let mut older = catalog.clone();
    let Some(to) = older.timelines.last_mut().filter(|last| last.bases.len() > 1).and_then(|last| last.bases.pop())
    else {
        return Ok(None);
    };
    let stored = open_base(store, &to).map_err(|error| format!("{}: {error}", to.name))?;
    let replayed = match restore_to(store, &older, RestorePoint::Entry(to.index)) {
        Ok(replayed) => replayed,
        Err(reason) => {
            let RestorePlan { bases, segments, .. } = older.plan(RestorePoint::Entry(to.index))?;
            return match bases.into_iter().next().filter(|from| !is_readable(store, from, &segments, to.index)) {
                Some(from) => Ok(Some(ComparedBases { from, to, obstacle: Some(reason) })),
                None => Err(reason),
            };
        }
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
    Ok(Some(ComparedBases { from: replayed.base, to, obstacle: None }))
}

/// Returns true if `base` and the entries after it, up to `last_index`, can be read.
fn is_readable(store: &dyn BackupStore, base: &BaseBackup, segments: &[Segment], last_index: u64) -> bool {
    let reached = segments.iter().fold(base.index, |reached, segment| {
        let is_next = reached < last_index && (segment.first..=segment.last).contains(&(reached + 1));
        if is_next && check_segment(store, segment).is_ok() { segment.last } else { reached }
    });
    reached >= last_index && check_base(store, base).is_ok()
}

fn open_base(store: &dyn BackupStore, base: &BaseBackup) -> io::Result<ReplayState> {
    let file = store.fetch(&base.name)?;
    let state = ReplayState::open(&*store.disk(), &file.path)?;
    if (state.index(), state.store().revision()) != (base.index, base.revision) {
        let reason = format!(
            "contents do not match the name: found revision {}, entry {}",
            state.store().revision(),
            state.index()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(state)
}

impl RestoredState {
    fn replay(&mut self, store: &dyn BackupStore, segments: &[Segment], target: RestorePoint) -> Result<(), String> {
        let mut reached_target = self.has_reached(target);
        for segment in segments {
            if reached_target {
                break;
            }
            if segment.last <= self.state.index() {
                continue;
            }
            if segment.first > self.state.index() + 1 {
                let missing = format!("entries {} to {} are missing", self.state.index() + 1, segment.first - 1);
                return Err(self.describe_early_end(&missing));
            }
            let records = store.get(&segment.name).map_err(|error| error.to_string()).and_then(segment::decode);
            match records {
                Ok(records) => {
                    let replayed = self.replay_segment(records, target, segment.unix_millis);
                    reached_target = replayed.map_err(|error| format!("{}: {error}", segment.name))?;
                }
                // Another leader may have uploaded the same entries in a different segment.
                Err(error) => self.corruptions.push(format!("{}: {error}", segment.name)),
            }
        }
        let has_unapplied = segments.iter().any(|segment| segment.last > self.state.index());
        match target {
            _ if reached_target => Ok(()),
            _ if has_unapplied => Err(self.describe_early_end("the next segment is corrupt")),
            RestorePoint::Revision(_) | RestorePoint::Entry(_) => Err(self.describe_early_end("the backup ends there")),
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

    fn describe_early_end(&self, reason: &str) -> String {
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
    fn replay_segment(&mut self, records: Vec<Record>, target: RestorePoint, end_millis: u64) -> Result<bool, String> {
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
        for record in records {
            match record {
                Record::Entry(entry) if entry.index <= self.state.index() => {}
                Record::Entry(entry) if entry.index > index_max => return Ok(true),
                Record::Entry(entry) => {
                    if self.state.apply(entry, revision_max).map_err(|error| error.to_string())? {
                        return Ok(true);
                    }
                }
                Record::TimeMark(TimeMark { index, revision, unix_millis }) if index == self.state.index() => {
                    let replayed_revision = self.state.store().revision();
                    if revision != 0 && replayed_revision != revision {
                        return Err(format!(
                            "replaying entry {index} yields revision {replayed_revision}, but the member recorded \
                             revision {revision}"
                        ));
                    }
                    self.unix_millis = self.unix_millis.max(unix_millis.min(end_millis));
                }
                Record::TimeMark(_) => {}
            }
        }
        Ok(self.has_reached(target))
    }
}
