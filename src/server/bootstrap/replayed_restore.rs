//! Creates a data directory from a state that is replayed straight into its data files. Called by
//! `kelson restore --from`.
//!
//! The result equals that of exporting the state and restoring the snapshot file, so the members of
//! one cluster may be restored either way.

use std::io;
use std::path::Path;
use std::sync::Arc;

use kelson_base::config::Config;
use kelson_base::proto::Record;
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::flush::{flush, flush_and_collect};
use kelson_store::persist::manifest::Manifest;
use kelson_store::persist::raft_types::log_id;
use kelson_store::persist::snapshot::{Snapshots, StateView};
use kelson_store::state::{Revision, Store};
use kelson_store::storage::data_dir;
use kelson_store::storage::data_file::{DataFiles, Writer};
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::{Disk, RealDisk, SimDisk};

use super::restore::{
    Error, InitialState, Restored, SnapshotHeader, Source, fill_directory, incomplete, save_identity, write_wal,
};

/// Creates `config.data_dir` from the state that `replay` builds in the given data files. Blocks
/// until everything is durable. Discards an earlier attempt that was interrupted during its replay.
///
/// `replay` also returns the number to add to the revision (see `revision_bump`).
///
/// # Errors
/// See [`Error`]. The message of `replay` is returned as [`Error::Config`].
pub fn restore(
    config: &Config,
    is_replica: bool,
    replay: impl FnOnce(&Arc<DataFiles>) -> Result<(LoadedState, u64), String>,
) -> Result<Restored, Error> {
    // A mistake in the flags must not cost a whole replay.
    super::restore::membership(config, log_id(1, 1))?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    if let Some(data_dir) = &config.data_dir {
        data_dir::discard_interrupted_replay(&disk, data_dir, config.wal_dir.as_deref())?;
    }
    let source = Source::default();
    fill_directory(disk, config, |dir| {
        let root = dir.root().to_owned();
        let cannot_write = |error: io::Error| Error::Config(format!("cannot write in {}: {error}", root.display()));
        let dir = dir.unlock(&config.encryption)?;
        let snapshots = Snapshots::for_replacement(&dir, config.compresses_encrypted).map_err(cannot_write)?;
        let (replayed, bump) = replay(snapshots.dir()).map_err(Error::Config)?;
        let initial = InitialState::new(config, header_of(&replayed, &source)?, &source, bump, is_replica)?;
        let keys = commit(replayed.store, &initial, &snapshots).map_err(cannot_write)?;
        save_identity(&dir, config)?;
        write_wal(&dir, config.member_id(), &initial.applied_state, initial.log_suffix())
            .map_err(|reason| incomplete(&root, reason))?;
        Ok((dir, initial.summary(root, keys)))
    })
}

/// Passes the metadata through a snapshot without records, which drops exactly what a snapshot
/// file would.
fn header_of(state: &LoadedState, source: &Source) -> Result<SnapshotHeader, Error> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let path = Path::new("/metadata.db");
    let applied_state = state.applied_state.clone();
    StateView { applied_state, meta: state.store.meta(), view: Store::new().view() }.write(&disk, path)?;
    SnapshotHeader::read_at(&SnapshotReader::open_on(&*disk, path)?, source, state.store.revision())
}

/// Commits the records of `replayed` with the new metadata. Returns the number of keys.
fn commit(replayed: Store, initial: &InitialState, snapshots: &Snapshots) -> io::Result<i64> {
    let dir = snapshots.dir();
    let keys = replayed.view().count(&[0], &[0]);
    let mut files = flush(&replayed, &replayed.unflushed(), dir, 0)?;
    // Only one key index is in memory at a time.
    drop(replayed);
    if let Some(main) = initial.bump_marker {
        let mut writer = Writer::new(dir);
        writer.push(Revision { main, sub: 0 }, false, &Record::default())?;
        files.extend(writer.finish()?);
    }
    let state = Manifest::new(initial.applied_state.clone(), &initial.meta, files).load()?;
    flush_and_collect(&state.store, dir)?;
    snapshots.save(&state.store, state.applied_state)?;
    Ok(keys)
}
