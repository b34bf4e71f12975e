//! Reads `--from`: continuous backups or a snapshot file.

use std::path::Path;
use std::sync::Arc;
use std::{env, fs, io};

use kelson_base::config::Encryption;
use kelson_server::backup::catalog::RestorePoint;
use kelson_server::backup::read::Workspace;
use kelson_store::persist::snapshot;
use kelson_store::state::{Meta, Store};
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::disk_space::require_free_space;
use kelson_store::storage::etcd_snapshot::{Bucket, SnapshotReader};
use kelson_store::storage::fs::{RealDisk, encrypted};
use kelson_store::storage::revision_key::RevisionKey;

use super::kubernetes::layout::may_be_prerequisite;
use super::replay::Backups;
use super::state::{Origin, State, Step, Visitor};
use super::{FROM, Keys, check_order, failure, warn};
use crate::args::{ExitError, Matches};
use crate::common::encryption;
use crate::files::backups::open_location;

/// The temporary space that is required beyond the base backup, for the replayed writes.
const HEADROOM_BYTES: u64 = 256 << 20;

/// Opens `--from` and runs `action` on it, off the runtime because the readers block.
pub(super) async fn read<T: Send + 'static>(
    matches: &Matches,
    keys: &Keys,
    action: impl FnOnce(Archive) -> Result<T, ExitError> + Send + 'static,
) -> Result<T, ExitError> {
    let (from, encryption, keys) = (matches.text(FROM.name).to_owned(), encryption(matches), keys.clone());
    tokio::task::spawn_blocking(move || action(Archive::open(&from, &encryption, &keys)?)).await.map_err(failure)?
}

pub(super) enum Archive {
    Snapshot(Box<State>),
    Backups(Box<Backups>),
}

impl Archive {
    fn open(from: &str, encryption: &Encryption, keys: &Keys) -> Result<Self, ExitError> {
        if !from.contains("://") {
            let metadata = fs::metadata(from).map_err(|error| failure(format!("--from \"{from}\": {error}")))?;
            if metadata.is_file() {
                let files = workspace(metadata.len()).files;
                let state = load_snapshot(Path::new(from), encryption, keys, &files).map_err(failure)?;
                return Ok(Self::Snapshot(state.into()));
            }
        }
        let (store, catalog) = open_location(from, encryption).map_err(failure)?;
        let newest_base = catalog.timelines.last().and_then(|timeline| timeline.bases.last());
        let workspace = workspace(newest_base.map_or(0, |base| base.bytes));
        Ok(Self::Backups(Backups::new(store, catalog, workspace).into()))
    }

    /// Returns the state at each of `points`, from one pass over the archive.
    pub(crate) fn states<const N: usize>(&self, points: [RestorePoint; N]) -> Result<[Box<State>; N], ExitError> {
        let states = match self {
            Self::Backups(backups) => backups.states(&points)?,
            Self::Snapshot(state) => {
                let at = |point| resolve(state, point).map(|revision| State { revision, ..State::clone(state) });
                points.into_iter().map(at).collect::<Result<_, _>>()?
            }
        };
        Ok(std::array::from_fn(|position| Box::new(states[position].clone())))
    }

    /// Visits all archived revisions from `from`, by default the oldest, to `to`.
    pub(crate) fn walk(
        &self,
        from: Option<RestorePoint>,
        to: RestorePoint,
        visit: Visitor<'_>,
    ) -> Result<(), ExitError> {
        let state = match self {
            Self::Backups(backups) => return backups.walk(from, to, visit),
            Self::Snapshot(state) => state,
        };
        let first = from.map_or(Ok(1), |point| resolve(state, point))?;
        let last = resolve(state, to)?;
        check_order(first, last)?;
        visit(Step::Loaded { view: &state.view, first, last, unix_millis: None })
    }
}

/// Returns a place for about `bytes` of records. A Pod often has no writable temporary directory.
fn workspace(bytes: u64) -> Workspace<'static> {
    let dir = env::temp_dir();
    let files = require_free_space(&RealDisk, &dir, bytes.saturating_add(HEADROOM_BYTES))
        .and_then(|()| DataFiles::temporary_in(&dir))
        .unwrap_or_else(|error| {
            warn(&format!(
                "keeping --from in memory, because {} is unusable ({error}): to avoid that, set TMPDIR",
                dir.display()
            ));
            DataFiles::in_memory()
        });
    Workspace::new(files, &dir)
}

/// Returns the revision of `point` in a snapshot file.
fn resolve(snapshot: &State, point: RestorePoint) -> Result<i64, ExitError> {
    let first = snapshot.view.compact_revision().max(1);
    let last = snapshot.revision;
    match point {
        RestorePoint::Newest => Ok(last),
        RestorePoint::Revision(revision) if (first..=last).contains(&revision) => Ok(revision),
        _ => Err(failure(format!("the snapshot file has only revisions {first} to {last}, and no times"))),
    }
}

/// Loads the records of `keys` from a kelson or etcd snapshot, and those that `undo` checks them against.
fn load_snapshot(path: &Path, encryption: &Encryption, keys: &Keys, files: &Arc<DataFiles>) -> io::Result<State> {
    let reader = SnapshotReader::open_on(&*encrypted::disk_for(encryption).map_err(io::Error::other)?, path)?;
    reader.verify_hash()?;
    let meta = reader.meta()?;
    let main = |key: Option<RevisionKey>| key.map_or(0, |key| key.main);
    let compact_revision = main(meta.scheduled_compact).max(main(meta.finished_compact));
    let last = reader.last_key(Bucket::Key)?.and_then(|key| RevisionKey::decode(&key));
    let revision = main(last).max(compact_revision).max(1);
    let records = snapshot::bbolt::records(&reader)?.filter(
        |item| !matches!(item, Ok((.., record)) if !keys.contains(record.key()) && !may_be_prerequisite(record.key())),
    );
    let meta = Meta { revision, compact_revision, ..Store::new().meta() };
    let store = Store::restore(meta, files, records)?;
    let origin = Origin::Members(reader.members()?.iter().map(|member| member.id).collect());
    Ok(State { revision, origin, early_end_unix_millis: None, view: store.view() })
}
