//! Checks that the etcd files in a data directory are the ones that the member imported. The check
//! applies when there is no import record, because an earlier release did the import or the record
//! is lost. Called on every start and by the offline tools. Writes nothing.
//!
//! An import stamps the membership with the last etcd entry that it applied, and every snapshot
//! repeats that stamp until the membership changes. If etcd's WAL ends at the stamp, etcd has not
//! run since the import. Otherwise the guard file must be present, because it prevents etcd from
//! starting.

use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::StoredMembership;
use kelson_store::persist::snapshot::{Snapshots, bbolt};
use kelson_store::persist::upgrade;
use kelson_store::storage::data_dir::{DataDir, Error, EtcdFiles};
use kelson_store::storage::etcd_snapshot::{Bucket, SnapshotReader};
use kelson_store::storage::etcd_wal::Tail;
use kelson_store::storage::fs::encrypted;
use kelson_store::storage::revision_key::RevisionKey;

/// A restore skips terms, so a restored member's term is above this value. See
/// `raft::guards::divergence`.
const RESTORED_TERM_MIN: u64 = 1_000_000;
const NOT_IMPORTED: &str = "kelson's data did not come from etcd's files, so a restore was copied in or etcd ran here";

/// Compares etcd's files in an unlocked directory with the member's oldest readable snapshot.
///
/// # Errors
/// [`Error::TwoStores`] if they do not match, or an I/O error.
pub(crate) fn check(dir: &DataDir) -> Result<(), Error> {
    let Some(etcd) = dir.unrecorded_etcd()? else { return Ok(()) };
    let reject = |reason: &str| Err(dir.two_stores_error(reason.to_owned()));
    let unreadable = |source| Error::Io { what: "read", path: dir.state_dir(), source };
    let (paths, (_, copies)) =
        (upgrade::snapshot_paths(dir).map_err(unreadable)?, Snapshots::scan_member(dir, false).map_err(unreadable)?);
    let ids = dir.ids().ok().flatten();
    // Every import writes a snapshot.
    if paths.is_empty() && copies.newest.is_none() && copies.errors.is_empty()
        || etcd.wals.iter().any(|wal| ids.is_some_and(|ids| ids != wal.ids))
    {
        return reject(NOT_IMPORTED);
    }
    let disk = encrypted::wrap(dir.disk().clone(), dir.cipher());
    let last_revision = |file: &SnapshotReader| Some(RevisionKey::decode(&file.last_key(Bucket::Key).ok()??)?.main);
    let oldest = paths.iter().find_map(|path| {
        let file = SnapshotReader::open_on(&*disk, path).ok()?;
        Some((bbolt::read_kelson_bucket(&file).ok()?.0, last_revision(&file)))
    });
    let oldest = oldest.or_else(|| {
        let stored = copies.newest?;
        Some((
            AppliedState::decode(&stored.applied_state).ok()?,
            stored.files.last().map(|file| file.meta.last_revision),
        ))
    });
    for wal in &etcd.wals {
        check_wal(wal, &etcd, oldest.as_ref().map(|(state, _)| &state.membership)).or_else(|reason| reject(&reason))?;
    }
    // Every restore with the same flags writes the same WAL, so only the databases differ.
    if let (Some(database), Some((state, revision))) = (&etcd.database, &oldest)
        && etcd
            .wals
            .iter()
            .any(|wal| wal.is_fresh_restore() && state.log_id.is_some_and(|id| id.index == wal.last_index))
        && SnapshotReader::open_on(&*disk, database).ok().map(|file| last_revision(&file)) != Some(*revision)
    {
        return reject(NOT_IMPORTED);
    }
    Ok(())
}

/// Checks that `wal` is the imported WAL. `membership` comes from a snapshot, if one is readable.
fn check_wal(wal: &Tail, etcd: &EtcdFiles, membership: Option<&StoredMembership>) -> Result<(), String> {
    if let Some(membership) = membership {
        let (term, stamp) = membership.log_id().map_or((0, 0), |id| (id.leader_id.term, id.index));
        let is_sole_voter = membership.membership().voter_ids().nth(1).is_none();
        // A sole voter applies its whole WAL. With several voters, only committed entries are
        // applied.
        let applied_min = if is_sole_voter { wal.last_index } else { wal.state.commit };
        if stamp > 0 && (applied_min..=wal.last_index).contains(&stamp) && term <= wal.state.term {
            return Ok(());
        }
        if stamp == 0 || wal.is_fresh_restore() && term < RESTORED_TERM_MIN {
            return Err(NOT_IMPORTED.to_owned());
        }
        // With several voters, the stamp may come from a leader that was imported at an earlier
        // entry.
        if is_sole_voter && stamp < applied_min {
            return Err(format!(
                "kelson imported etcd's entries up to {stamp}, and etcd has since written up to {applied_min}"
            ));
        }
    }
    match etcd.is_guarded || wal.is_fresh_restore() && etcd.has_any_guard {
        true => Ok(()),
        false => Err("etcd's WAL has no guard file, so etcd may have run since kelson's import".to_owned()),
    }
}
