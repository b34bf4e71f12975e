//! Replays continuous backups for `archive`.
//!
//! Unlike a restore, this reader shows every revision to its caller before a replayed compaction
//! drops it. A replay can stop at one point and continue to the next, so that a command downloads
//! each object once.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use kelson_server::backup::catalog::{BaseBackup, Catalog, RestorePoint, Segment, Timeline};
use kelson_server::backup::read::{self, ReadError, Workspace};
use kelson_server::backup::segment::Record;
use kelson_server::backup::store::BackupStore;
use kelson_server::backup::timestamp;
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::replay;
use kelson_store::state::Command;

use super::state::{Origin, State, Step, Visitor, check_end};
use super::{check_order, failure, warn};
use crate::args::ExitError;

const COMPACTION_STEP_KEYS: usize = 10_000;

pub(super) struct Backups {
    store: Arc<dyn BackupStore>,
    catalog: Catalog,
    workspace: Workspace<'static>,
    /// The segments that were read to resolve a time, by name. A command has at most two times.
    cache: RefCell<HashMap<String, Vec<Record>>>,
}

/// A point that has been looked up in the catalog.
struct Target<'a> {
    timeline: &'a Timeline,
    /// The base backups from which it can be reached, best first.
    bases: Vec<BaseBackup>,
    /// The entry's index, unless the point is a revision.
    index: Option<u64>,
    /// The revision, or a lower bound on it if `index` is set.
    revision: i64,
    early_end_unix_millis: Option<u64>,
}

impl Target<'_> {
    fn is_reached_at(&self, index: u64, revision: i64) -> bool {
        self.index.map_or(revision >= self.revision, |target| index >= target)
    }

    fn is_before(&self, index: u64, revision: i64) -> bool {
        revision > self.revision && self.index.is_none_or(|target| index > target)
    }
}

impl Backups {
    pub(crate) fn new(store: Arc<dyn BackupStore>, catalog: Catalog, workspace: Workspace<'static>) -> Self {
        Self { store, catalog, workspace, cache: RefCell::default() }
    }

    /// Returns the state at each of `points`.
    pub(crate) fn states(&self, points: &[RestorePoint]) -> Result<Vec<State>, ExitError> {
        let targets = points.iter().map(|point| self.resolve(*point)).collect::<Result<Vec<_>, _>>()?;
        let mut targets: Vec<_> = targets.iter().enumerate().collect();
        targets.sort_by_key(|(_, target)| (target.revision, target.index));
        let mut states = vec![None; points.len()];
        let mut earlier = None;
        for (position, target) in targets {
            let replay = self.seek(target, earlier)?;
            let view = replay.state.store.view();
            let origin = Origin::Cluster(target.timeline.cluster_id);
            states[position] = Some(State {
                revision: view.revision(),
                origin,
                early_end_unix_millis: target.early_end_unix_millis,
                view,
            });
            earlier = Some(replay);
        }
        Ok(states.into_iter().flatten().collect())
    }

    /// Visits all archived revisions from `from`, by default the oldest, to `to`.
    pub(crate) fn walk(
        &self,
        from: Option<RestorePoint>,
        to: RestorePoint,
        visit: Visitor<'_>,
    ) -> Result<(), ExitError> {
        let to = self.resolve(to)?;
        check_end(to.early_end_unix_millis)?;
        let mut reached = None;
        if let Some(from) = from {
            let from = self.resolve(from)?;
            check_end(from.early_end_unix_millis)?;
            let mut replay = self.seek(&from, None)?;
            if to.is_before(replay.index(), replay.revision()) {
                check_order(replay.revision(), to.revision)?;
            }
            if replay.visit_from(replay.revision(), &to, visit)? {
                return Ok(());
            }
            reached = Some((replay.index(), replay.revision()));
        }
        // After a gap in the log, continue from the next base backup.
        for base in &to.timeline.bases {
            if reached.is_some_and(|(index, _)| base.index <= index) || to.is_before(base.index, base.revision) {
                continue;
            }
            let Some(mut replay) = self.open_base(to.timeline, base)? else { continue };
            if replay.visit_from(1, &to, visit)? {
                return Ok(());
            }
            reached = Some((replay.index(), replay.revision()));
        }
        Err(early_end(reached.map(|(_, revision)| revision)))
    }

    fn resolve(&self, point: RestorePoint) -> Result<Target<'_>, ExitError> {
        let plan = self.catalog.plan(point).map_err(failure)?;
        let name = &plan.timeline;
        // After a restore, the same revision of an earlier timeline holds other values.
        let timeline = self.catalog.timelines.last().filter(|last| last.name == *name).ok_or_else(|| {
            failure(format!("only the earlier timeline {name} has that state: to use it, append its name to --from"))
        })?;
        let is_early = |end: &u64| matches!(point, RestorePoint::Time(millis) if *end < millis);
        let early_end_unix_millis = Some(timeline.end_unix_millis()).filter(is_early);
        let target = Target { timeline, bases: plan.bases, index: None, revision: 0, early_end_unix_millis };
        let (index, revision) = match point {
            RestorePoint::Revision(revision) => return Ok(Target { revision, ..target }),
            RestorePoint::Entry(index) => return Ok(Target { index: Some(index), ..target }),
            RestorePoint::Newest => self.position_at(timeline, u64::MAX)?,
            RestorePoint::Time(millis) => self.position_at(timeline, millis)?,
        };
        Ok(Target { index: Some(index), revision, ..target })
    }

    /// Replays up to `target`. Continues `earlier` unless a base backup is closer.
    fn seek<'a>(&'a self, target: &Target<'a>, earlier: Option<Replay<'a>>) -> Result<Replay<'a>, ExitError> {
        let mut earlier = earlier.filter(|replay| !target.is_before(replay.index(), replay.revision()));
        let mut reached = None;
        for base in &target.bases {
            // Replay from an older base would stop at the same point.
            if reached.is_some_and(|revision| base.revision <= revision) {
                continue;
            }
            let replay = match earlier.take_if(|replay| base.index <= replay.downloaded_index()) {
                None => self.open_base(target.timeline, base)?,
                continued => continued,
            };
            let Some(mut replay) = replay else { continue };
            if replay.advance(target, &mut |_| Ok(()))? {
                return Ok(replay);
            }
            reached = Some(replay.revision());
        }
        Err(early_end(reached))
    }

    /// Returns the index of the last entry that is known to have been applied by `millis`, and a
    /// lower bound on its revision.
    fn position_at(&self, timeline: &Timeline, millis: u64) -> Result<(u64, i64), ExitError> {
        let bases = timeline.bases.iter().map(|base| (base.index, base.unix_millis, base.revision));
        let ends =
            bases.chain(timeline.segments.iter().map(|segment| (segment.last, segment.unix_millis, segment.revision)));
        let (mut index, since, mut revision) = ends.filter(|(_, time, _)| *time <= millis).max().unwrap_or_default();
        let has_later_base = timeline.bases.iter().any(|base| base.index > index && base.revision > revision);
        if !has_later_base && timeline.segments.iter().all(|segment| segment.last <= index) {
            return Ok((index, revision));
        }
        for segment in &timeline.segments {
            let Some(records) = self.read_after(index, segment)? else { continue };
            for record in &records {
                // A time mark that goes backwards comes from a wrong clock.
                if let Record::TimeMark(mark) = record
                    && (since..=millis).contains(&mark.unix_millis)
                {
                    index = index.max(mark.index);
                    revision = revision.max(mark.revision);
                }
            }
            self.cache.borrow_mut().insert(segment.name.clone(), records);
            return Ok((index, revision));
        }
        Err(failure(format!("the backup's log is missing or unreadable after {}", timestamp::format(since))))
    }

    fn open_base<'a>(&'a self, timeline: &'a Timeline, base: &BaseBackup) -> Result<Option<Replay<'a>>, ExitError> {
        let state = skip_if_lost(&base.name, read::base(&*self.store, base, &self.workspace))?;
        Ok(state.map(|state| Replay {
            backups: self,
            state,
            commands: VecDeque::new(),
            segment: None,
            records: VecDeque::new(),
            segments: timeline.segments.iter(),
            unix_millis: base.unix_millis,
            marked_index: base.index,
        }))
    }

    /// Reads `segment` if it has the entry after `index`.
    fn read_after(&self, index: u64, segment: &Segment) -> Result<Option<Vec<Record>>, ExitError> {
        if !(segment.first..=segment.last).contains(&(index + 1)) {
            return Ok(None);
        }
        if let Some(records) = self.cache.borrow().get(&segment.name) {
            return Ok(Some(records.clone()));
        }
        skip_if_lost(&segment.name, read::segment(&*self.store, segment))
    }
}

/// Only warns of a missing or corrupt object, because another object may hold the same data. An
/// unavailable store says nothing about the backup, and so ends the command.
fn skip_if_lost<T>(name: &str, result: Result<T, ReadError>) -> Result<Option<T>, ExitError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_loss() => {
            warn(&format!("skipped {name}: {error}"));
            Ok(None)
        }
        Err(error) => Err(failure(format!("cannot read {name}: {error}"))),
    }
}

/// A loaded base backup, and a position in the log after it.
struct Replay<'a> {
    backups: &'a Backups,
    state: LoadedState,
    /// The rest of the current entry.
    commands: VecDeque<Command>,
    segment: Option<&'a Segment>,
    /// The rest of `segment`.
    records: VecDeque<Record>,
    /// The segments after `segment`.
    segments: std::slice::Iter<'a, Segment>,
    /// A time by which the member had applied the entries up to `marked_index`.
    unix_millis: u64,
    marked_index: u64,
}

impl Replay<'_> {
    fn index(&self) -> u64 {
        self.state.applied_state.log_id.map_or(0, |id| id.index)
    }

    fn revision(&self) -> i64 {
        self.state.store.revision()
    }

    fn downloaded_index(&self) -> u64 {
        self.segment.map_or(self.index(), |segment| segment.last)
    }

    /// Visits the current state's revisions from `first` on, and then advances to `target`.
    fn visit_from(&mut self, first: i64, target: &Target<'_>, visit: Visitor<'_>) -> Result<bool, ExitError> {
        let unix_millis = Some(self.unix_millis);
        visit(Step::Loaded { view: &self.state.store.view(), first, last: self.revision(), unix_millis })?;
        self.advance(target, visit)
    }

    /// Applies and visits the commands up to `target`. Returns false at a gap in the log.
    fn advance(&mut self, target: &Target<'_>, visit: Visitor<'_>) -> Result<bool, ExitError> {
        self.prefetch(target);
        while !target.is_reached_at(self.index() - u64::from(!self.commands.is_empty()), self.revision()) {
            if let Some(command) = self.commands.pop_front() {
                let store = &self.state.store;
                replay::command(&command, store, &self.backups.workspace.files).map_err(failure)?;
                if matches!(command.split_caller().1, Command::Compact(_)) {
                    while !store.compact_slice(store.revision(), COMPACTION_STEP_KEYS).done {}
                }
                visit(Step::Replayed { store, unix_millis: self.unix_millis })?;
            } else if let Some((segment, record)) = self.segment.zip(self.records.pop_front()) {
                self.take(segment, record)?;
            } else {
                let Some(segment) = self.segments.next() else { return Ok(false) };
                if let Some(records) = self.backups.read_after(self.index(), segment)? {
                    self.segment = Some(segment);
                    self.records = records.into();
                }
            }
        }
        Ok(true)
    }

    /// Announces the segments that lead to `target` if all are intact.
    fn prefetch(&self, target: &Target<'_>) {
        let mut index = self.downloaded_index();
        let mut revision = self.segment.map_or(0, |segment| segment.revision).max(self.revision());
        let mut needed = Vec::new();
        for segment in self.segments.as_slice() {
            if !target.is_reached_at(index, revision) && (segment.first..=segment.last).contains(&(index + 1)) {
                index = segment.last;
                revision = segment.revision;
                needed.push(segment);
            }
        }
        needed.retain(|segment| !self.backups.cache.borrow().contains_key(&segment.name));
        read::prefetch(&*self.backups.store, needed);
    }

    /// Decodes the next entry, or checks the state against a time mark.
    fn take(&mut self, segment: &Segment, record: Record) -> Result<(), ExitError> {
        match record {
            Record::Entry(entry) if entry.index == self.index() + 1 => {
                if entry.index > self.marked_index {
                    let mark = self.records.iter().find_map(|record| match record {
                        Record::TimeMark(mark) if mark.unix_millis >= self.unix_millis => Some(*mark),
                        _ => None,
                    });
                    self.marked_index = mark.map_or(segment.last, |mark| mark.index);
                    self.unix_millis = mark.map_or(u64::MAX, |mark| mark.unix_millis).min(segment.unix_millis);
                }
                self.commands = self.state.applied_state.advance_raw(entry).map_err(failure)?.into();
            }
            Record::TimeMark(mark) if mark.index == self.index() && ![0, self.revision()].contains(&mark.revision) => {
                return Err(failure(format!("{}: replay does not yield the recorded revision", segment.name)));
            }
            _ => {}
        }
        Ok(())
    }
}

fn early_end(reached: Option<i64>) -> ExitError {
    match reached {
        Some(revision) => failure(format!("the backup's log is missing or unreadable after revision {revision}")),
        None => failure("no base backup can be read"),
    }
}
