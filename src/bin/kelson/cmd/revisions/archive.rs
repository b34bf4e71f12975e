//! Reads `--from`: continuous backups or a snapshot file.
//!
//! Unlike a restore, this reader can show every revision
//! to its caller before a replayed compaction drops it.

use std::fs::{self};
use std::io;
use std::path::Path;
use std::sync::Arc;

use kelson::config::Encryption;
use kelson::internal::backup::catalog::{BaseBackup, Catalog, RestorePlan, RestorePoint, Segment, Timeline};
use kelson::internal::backup::store::BackupStore;
use kelson::internal::backup::{self, segment, timestamp};
use kelson::internal::persist::applied_state::LoadedState;
use kelson::internal::persist::flush::spill;
use kelson::internal::persist::snapshot;
use kelson::internal::state::{Command, Meta, ResponseMode, Store, View};
use kelson::internal::storage::backend::RevisionKey;
use kelson::internal::storage::data_file::DataFiles;
use kelson::internal::storage::etcd_snapshot::{Bucket, SnapshotReader};
use kelson::internal::storage::fs::encrypted;
use kelson::proto::Record;

use super::{FROM, Keys, failure, warn};
use crate::args::{ExitError, Matches};
use crate::common::encryption;

const COMPACTION_STEP_KEYS: usize = 10_000;

/// Receives successive states.
type Visitor<'a> = &'a mut dyn FnMut(&View) -> Result<(), ExitError>;

/// Opens `--from` and runs `action` on it, off the runtime because the readers block.
pub(super) async fn read<T: Send + 'static>(
    matches: &Matches,
    keys: &Keys,
    action: impl FnOnce(Archive) -> Result<T, ExitError> + Send + 'static,
) -> Result<T, ExitError> {
    let (from, encryption, keys) = (matches.text(FROM.name).to_owned(), encryption(matches), keys.clone());
    tokio::task::spawn_blocking(move || action(Archive::open(&from, &encryption, &keys)?)).await.map_err(failure)?
}

/// Identifies the cluster that wrote an archive.
#[derive(Clone)]
pub(super) enum Origin {
    Cluster(u64),
    /// A snapshot file has member IDs, but no cluster ID.
    Members(Vec<u64>),
}

/// An archive's keyspace at one revision.
#[derive(Clone)]
pub(super) struct State {
    pub revision: i64,
    pub origin: Origin,
    /// True if the backup ends before the requested time.
    pub ends_early: bool,
    view: View,
}

impl State {
    /// Returns the first records of `keys`, and true if there are more.
    pub fn page(&self, keys: &Keys, keys_max: usize, bytes_max: usize) -> Result<(Vec<Record>, bool), ExitError> {
        let page = self.view.page(&keys.at(self.revision), keys_max, bytes_max).map_err(failure)?;
        Ok((page.records, page.next.is_some()))
    }
}

pub(super) enum Archive {
    Snapshot(Box<State>),
    Backups(Backups),
}

impl Archive {
    fn open(from: &str, encryption: &Encryption, keys: &Keys) -> Result<Self, ExitError> {
        let temp_dir = std::env::temp_dir();
        let files = DataFiles::temporary_in(&temp_dir)
            .map_err(|error| failure(format!("cannot write in {}: {error}; set TMPDIR", temp_dir.display())))?;
        if !from.contains("://")
            && fs::metadata(from).map_err(|error| failure(format!("--from \"{from}\": {error}")))?.is_file()
        {
            return Ok(Self::Snapshot(
                load_snapshot(Path::new(from), encryption, keys, files).map_err(failure)?.into(),
            ));
        }
        let (store, catalog) = backup::open(from, encryption).map_err(failure)?;
        Ok(Self::Backups(Backups { store, catalog, files }))
    }

    pub fn state(&self, point: RestorePoint) -> Result<Box<State>, ExitError> {
        let state = match self {
            Self::Backups(backups) => return backups.state(point).map(Box::new),
            Self::Snapshot(state) => state,
        };
        let (first, last) = (state.view.compact_revision().max(1), state.revision);
        let revision = match point {
            RestorePoint::Newest => last,
            RestorePoint::Revision(revision) if (first..=last).contains(&revision) => revision,
            _ => return Err(failure(format!("the snapshot file has only revisions {first} to {last}, and no times"))),
        };
        Ok(Box::new(State { revision, ..State::clone(state) }))
    }

    /// Ignores all timelines but that of `point`, because their revisions are unrelated.
    pub fn select_timeline(&mut self, point: RestorePoint) -> Result<(), ExitError> {
        if let Self::Backups(Backups { catalog, .. }) = self
            && catalog.timelines.len() > 1
        {
            let name = catalog.plan(point).map_err(failure)?.timeline;
            warn(&format!("reading only timeline {name}; to read another, append its name to --from"));
            catalog.timelines.retain(|timeline| timeline.name == name);
        }
        Ok(())
    }

    /// Visits states, oldest first, whose histories hold all archived revisions in `first..=last`.
    pub fn walk(&self, first: i64, last: i64, visit: Visitor<'_>) -> Result<(), ExitError> {
        match self {
            Self::Snapshot(state) => visit(&state.view),
            Self::Backups(backups) => backups.walk(first, last, visit),
        }
    }
}

/// Loads the records of `keys` from a kelson or etcd snapshot.
fn load_snapshot(path: &Path, encryption: &Encryption, keys: &Keys, files: Arc<DataFiles>) -> io::Result<State> {
    let reader = SnapshotReader::open_on(&*encrypted::disk_for(encryption).map_err(io::Error::other)?, path)?;
    reader.verify_hash()?;
    let meta = reader.meta()?;
    let main = |key: Option<RevisionKey>| key.map_or(0, |key| key.main);
    let compact_revision = main(meta.scheduled_compact).max(main(meta.finished_compact));
    let last = reader.last_key(Bucket::Key)?.and_then(|key| RevisionKey::decode(&key));
    let revision = main(last).max(compact_revision).max(1);
    let records = snapshot::bbolt::records(&reader)?
        .filter(|item| !matches!(item, Ok((.., record)) if !keys.contains(record.key())));
    let meta = Meta { revision, compact_revision, ..Store::new().meta() };
    let store = Store::restore(meta, &files, records)?;
    let origin = Origin::Members(reader.members()?.iter().map(|member| member.id).collect());
    Ok(State { revision, origin, ends_early: false, view: store.view() })
}

pub(super) struct Backups {
    store: Arc<dyn BackupStore>,
    catalog: Catalog,
    files: Arc<DataFiles>,
}

impl Backups {
    fn plan(&self, point: RestorePoint) -> Result<(RestorePlan, &Timeline), ExitError> {
        let plan = self.catalog.plan(point).map_err(failure)?;
        let timeline = self.catalog.timelines.iter().find(|timeline| timeline.name == plan.timeline);
        Ok((plan, timeline.expect("a plan names a timeline of its catalog")))
    }

    fn state(&self, point: RestorePoint) -> Result<State, ExitError> {
        let (plan, timeline) = self.plan(point)?;
        // After a restore, the same revision of an earlier timeline holds other values.
        if self.catalog.timelines.last().is_some_and(|last| last.name != timeline.name) {
            let name = &timeline.name;
            return Err(failure(format!(
                "only the earlier timeline {name} has that state: to use it, append its name to --from"
            )));
        }
        let ends_early = matches!(point, RestorePoint::Time(millis) if timeline.end_unix_millis() < millis);
        let target = match point {
            RestorePoint::Newest => RestorePoint::Entry(self.index_at(timeline, u64::MAX)?),
            RestorePoint::Time(millis) => {
                if ends_early {
                    let end = timestamp::format(timeline.end_unix_millis());
                    warn(&format!("the backup ends at {end}, before the requested time"));
                }
                RestorePoint::Entry(self.index_at(timeline, millis)?)
            }
            exact => exact,
        };
        let mut reached = None;
        for base in &plan.bases {
            // Replay from an older base would stop at the same point.
            if reached.is_some_and(|revision| base.revision <= revision) {
                continue;
            }
            let Some(mut state) = self.open_base(base) else { continue };
            self.replay(&mut state, timeline, target, &mut |_| Ok(()))?;
            let (view, origin) = (state.store.view(), Origin::Cluster(timeline.cluster_id));
            if has_reached(&state, target) {
                return Ok(State { revision: view.revision(), origin, ends_early, view });
            }
            reached = Some(view.revision());
        }
        Err(early_end(reached))
    }

    fn walk(&self, first: i64, last: i64, visit: Visitor<'_>) -> Result<(), ExitError> {
        let (_, timeline) = self.plan(RestorePoint::Newest)?;
        let start = timeline.bases.iter().rposition(|base| base.revision < first).unwrap_or(0);
        let mut reached = None;
        // After a gap in the log, continue from the next base backup.
        for base in &timeline.bases[start..] {
            if reached.is_some_and(|(index, _)| base.index <= index) {
                continue;
            }
            let Some(mut state) = self.open_base(base) else { continue };
            visit(&state.store.view())?;
            self.replay(&mut state, timeline, RestorePoint::Revision(last), visit)?;
            if state.store.revision() >= last {
                return Ok(());
            }
            reached = Some((applied_index(&state), state.store.revision()));
        }
        Err(early_end(reached.map(|(_, revision)| revision)))
    }

    /// Returns the index of the last entry that is known to have been applied by `millis`.
    fn index_at(&self, timeline: &Timeline, millis: u64) -> Result<u64, ExitError> {
        let bases = timeline.bases.iter().map(|base| (base.index, base.unix_millis, base.revision));
        let ends =
            bases.chain(timeline.segments.iter().map(|segment| (segment.last, segment.unix_millis, segment.revision)));
        let (index, since, revision) = ends.filter(|(_, time, _)| *time <= millis).max().unwrap_or_default();
        let has_later_base = timeline.bases.iter().any(|base| base.index > index && base.revision > revision);
        if !has_later_base && timeline.segments.iter().all(|segment| segment.last <= index) {
            return Ok(index);
        }
        let records = timeline.segments.iter().find_map(|segment| self.read_after(index, segment));
        let records = records.ok_or_else(|| {
            failure(format!("the backup's log is missing or unreadable after {}", timestamp::format(since)))
        })?;
        // A time mark that goes backwards comes from a wrong clock.
        Ok(records.iter().fold(index, |index, record| match record {
            segment::Record::TimeMark(mark) if (since..=millis).contains(&mark.unix_millis) => index.max(mark.index),
            _ => index,
        }))
    }

    /// Loads a base backup. A failure is only a warning, because another base may do.
    fn open_base(&self, base: &BaseBackup) -> Option<LoadedState> {
        let file = self.store.fetch(&base.name);
        match file.and_then(|file| snapshot::load(&*self.store.disk(), &file.path, &self.files)) {
            Ok(state) if (applied_index(&state), state.store.revision()) == (base.index, base.revision) => {
                return Some(state);
            }
            Ok(_) => warn(&format!("skipped {}: its contents do not match its name", base.name)),
            Err(error) => warn(&format!("skipped {}: {error}", base.name)),
        }
        None
    }

    /// Reads `segment` if it has the entry after `index`. A failure is only a warning, because
    /// another leader may have uploaded the same entries.
    fn read_after(&self, index: u64, segment: &Segment) -> Option<Vec<segment::Record>> {
        if !(segment.first..=segment.last).contains(&(index + 1)) {
            return None;
        }
        let records = self.store.get(&segment.name).map_err(|error| error.to_string()).and_then(segment::decode);
        records.map_err(|error| warn(&format!("skipped {}: {error}", segment.name))).ok()
    }

    /// Applies entries up to `target` or the first gap, and visits the state after each command.
    fn replay(
        &self,
        state: &mut LoadedState,
        timeline: &Timeline,
        target: RestorePoint,
        visit: Visitor<'_>,
    ) -> Result<(), ExitError> {
        for segment in &timeline.segments {
            if has_reached(state, target) {
                break;
            }
            let Some(records) = self.read_after(applied_index(state), segment) else { continue };
            for record in records {
                match record {
                    _ if has_reached(state, target) => break,
                    segment::Record::Entry(entry) if entry.index == applied_index(state) + 1 => {
                        for command in state.applied_state.advance_raw(entry).map_err(failure)? {
                            apply(&state.store, &command);
                            visit(&state.store.view())?;
                            if target == RestorePoint::Revision(state.store.revision()) {
                                return Ok(());
                            }
                        }
                    }
                    segment::Record::TimeMark(mark)
                        if mark.index == applied_index(state)
                            && ![0, state.store.revision()].contains(&mark.revision) =>
                    {
                        return Err(failure(format!("{}: replay does not yield the recorded revision", segment.name)));
                    }
                    _ => {}
                }
            }
            spill(&state.store, &self.files).map_err(failure)?;
        }
        Ok(())
    }
}

fn apply(store: &Store, command: &Command) {
    store.apply_with_mode(command, ResponseMode::StatusOnly);
    if matches!(command.split_caller().1, Command::Compact(_)) {
        while !store.compact_slice(store.revision(), COMPACTION_STEP_KEYS).done {}
    }
}

fn applied_index(state: &LoadedState) -> u64 {
    state.applied_state.log_id.map_or(0, |id| id.index)
}

fn has_reached(state: &LoadedState, target: RestorePoint) -> bool {
    matches!(target, RestorePoint::Revision(revision) if state.store.revision() >= revision)
        || matches!(target, RestorePoint::Entry(index) if applied_index(state) >= index)
}

fn early_end(reached: Option<i64>) -> ExitError {
    match reached {
        Some(revision) => failure(format!("the backup's log is missing or unreadable after revision {revision}")),
        None => failure("no base backup can be read"),
    }
}
