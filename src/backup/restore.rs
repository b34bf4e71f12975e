//! Makes the state at a point in time: the best base before it, and the entries up to there. Called by the program's
//! `backup` commands; everything blocks.

use std::io;

use super::catalog::{BaseBackup, Catalog, RestorePlan, RestorePoint, Segment};
use super::segment::{self, Record};
use super::store::BackupStore;
use super::timestamp;
use crate::backup::source::{ReplayState, TimeMark};

/// The state at a point in time.
pub struct RestoredState {
    /// It.
    pub state: ReplayState,
    /// In which timeline.
    pub timeline: String,
    /// From what it was made.
    pub base: BaseBackup,
    /// When the cluster was known to be so, in milliseconds since 1970.
    pub unix_millis: u64,
    /// What was damaged on the way, and made up for by something else.
    pub corruptions: Vec<String>,
}

/// Makes the state at `at`.
///
/// # Errors
/// What is missing or damaged, and what can be had instead.
pub fn restore_to(store: &dyn BackupStore, catalog: &Catalog, target: RestorePoint) -> Result<RestoredState, String> {
    let RestorePlan { timeline, bases, segments } = catalog.plan(target)?;
    let (mut corruptions, mut replay_error) = (Vec::new(), None);
    let mut reached_index = 0;
    for base in bases {
        // From an older state one comes no further.
        if replay_error.is_some() && base.index <= reached_index {
            continue;
        }
        match open_base(store, &base) {
            Ok(state) => {
                let unix_millis = base.unix_millis;
                let mut restored = RestoredState { state, timeline: timeline.clone(), base, unix_millis, corruptions };
                match restored.replay(store, &segments, target) {
                    Ok(()) => return Ok(restored),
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

/// What [`compare`] found to be the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedBases {
    /// The older state.
    pub from: BaseBackup,
    /// The newer one, that the entries between led to.
    pub to: BaseBackup,
}

/// Makes the last state of a timeline from the one before it and the entries between, and compares the two; `None` when there
/// is only one.
///
/// # Errors
/// When they differ, or something is missing or damaged.
pub fn compare(store: &dyn BackupStore, catalog: &Catalog) -> Result<Option<ComparedBases>, String> {
    let mut older = catalog.clone();
    let Some(to) = older.timelines.last_mut().filter(|last| last.bases.len() > 1).and_then(|last| last.bases.pop())
    else {
        return Ok(None);
    };
    let replayed = restore_to(store, &older, RestorePoint::Entry(to.index))?;
    let stored = open_base(store, &to).map_err(|error| format!("{}: {error}", to.name))?;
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
    Ok(Some(ComparedBases { from: replayed.base, to }))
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
                // Another leader may have kept the same entries.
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
        let corruptions: String = self.corruptions.iter().map(|corruptions| format!(" ({corruptions})")).collect();
        format!(
            "replay from {} stops at revision {revision} ({}): {reason}{corruptions}; use --at {revision} to \
             restore that revision",
            self.base.name,
            timestamp::format(self.unix_millis)
        )
    }

    /// Applies what is new in a segment, as far as it is wanted; whether that was all. `until` is when it ends, in milliseconds since
    /// 1970.
    fn replay_segment(&mut self, records: Vec<Record>, target: RestorePoint, end_millis: u64) -> Result<bool, String> {
        let (mut index_max, mut revision_max) = (u64::MAX, i64::MAX);
        match target {
            RestorePoint::Newest => {}
            RestorePoint::Revision(revision) => revision_max = revision,
            RestorePoint::Entry(index) => index_max = index,
            RestorePoint::Time(millis) if end_millis <= millis => {}
            RestorePoint::Time(millis) => {
                // A clock that went back was wrong.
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
