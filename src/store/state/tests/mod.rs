//! Tests of the whole state machine, driven only by commands and requests, and their shared
//! helpers.

mod access_model;
mod auth;
mod features;
mod large_deletes;
mod model;
mod property;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kelson_base::proto::{Record, etcdserverpb as pb};

use super::*;
use crate::persist::applied_state::AppliedState;
use crate::persist::flush::flush;
use crate::persist::manifest::{Manifest, StoredManifest};
use crate::storage::data_file::DataFiles;

fn put(key: &str, value: &str) -> Command {
    Command::Put(pb::PutRequest { key: bytes(key), value: bytes(value), ..pb::PutRequest::default() })
}

fn put_leased(key: &str, value: &str, lease: i64) -> Command {
    Command::Put(pb::PutRequest { key: bytes(key), value: bytes(value), lease, ..pb::PutRequest::default() })
}

fn delete(key: &str, range_end: &str) -> Command {
    Command::DeleteRange(pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false })
}

fn compact(revision: i64) -> Command {
    Command::Compact(pb::CompactionRequest { revision, physical: false })
}

fn grant(id: i64, ttl: i64) -> Command {
    Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl })
}

fn revoke(id: i64) -> Command {
    Command::LeaseRevoke(pb::LeaseRevokeRequest { id })
}

fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(range_end), ..pb::RangeRequest::default() }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Applies a command that must succeed, and returns the resulting revision.
fn apply_ok(store: &Store, command: &Command) -> i64 {
    let (applied, _) = store.apply(command);
    assert!(applied.response.is_ok(), "{command:?}: {:?}", applied.response);
    applied.revision
}

/// Runs physical compaction to completion, and returns the dropped versions in order.
fn compact_fully(store: &Store, up_to: i64) -> Vec<(Revision, bool)> {
    let (before, mut reported) = (indexed_versions(store), 0);
    loop {
        let slice = store.compact_slice(up_to, 7);
        reported += slice.dropped;
        if slice.done {
            return dropped_since(store, &before, reported);
        }
    }
}

/// Returns the revision and tombstone flag of every version in the index.
fn indexed_versions(store: &Store) -> BTreeSet<(Revision, bool)> {
    let mut versions = Vec::new();
    store.view().index.for_each(|entry| versions.extend(entry.versions()));
    versions.iter().map(|version| (version.revision(), version.is_tombstone)).collect()
}

/// Returns the versions that have left the index, whose number compaction has `reported`.
fn dropped_since(store: &Store, before: &BTreeSet<(Revision, bool)>, reported: usize) -> Vec<(Revision, bool)> {
    let dropped: Vec<_> = before.difference(&indexed_versions(store)).copied().collect();
    assert_eq!(dropped.len(), reported);
    dropped
}

/// Rebuilds the store from the content of a snapshot.
fn restore_from_snapshot(store: &Store) -> Store {
    restore_into(store, &DataFiles::in_memory())
}

fn restore_into(store: &Store, dir: &Arc<DataFiles>) -> Store {
    let (meta, view) = (Meta::decode(&store.meta().encode()).unwrap(), store.view());
    let records = view
        .read_records()
        .map(|item| item.map(|(version, record)| (version.revision(), version.is_tombstone, record)));
    Store::restore(meta, dir, records).unwrap()
}

/// Flushes the store, whose files are in `dir`, and loads its manifest. If `is_crash` is set, the
/// store keeps changing during the flush.
fn restart(store: &Store, dir: &Arc<DataFiles>, is_crash: bool) -> Store {
    let (meta, unflushed) = (store.meta(), store.unflushed());
    if is_crash {
        let later = Command::WithCaller(Box::new((super::auth::Caller::Cluster, put("later", ""))));
        assert_eq!(store.apply(&later).0.response.is_ok(), store.alarms().is_empty());
    }
    let manifest = Manifest::new(AppliedState::default(), &meta, flush(store, &unflushed, dir, 0).unwrap());
    // As a commit does. Otherwise the old store's handles would take the files with them.
    manifest.files.iter().for_each(|file| file.set_committed(true));
    let stored = StoredManifest::from_bytes(&manifest.stored.to_bytes()).unwrap();
    Manifest::open(dir, stored).unwrap().load().unwrap().store
}

/// Returns `batches` with the previous records that are not compacted.
fn with_loaded_previous(store: &Store, mut batches: Vec<SharedBatch>) -> Vec<SharedBatch> {
    for change in batches.iter_mut().flat_map(|batch| &mut Arc::make_mut(batch).changes) {
        if let Some(Previous::Unloaded(version)) = change.previous {
            let record = store.view().locate_version(change.record.key(), version);
            change.previous = record.map(|record| Previous::Loaded(record.must_load()));
        }
    }
    batches
}

/// Formats each record as `key=value@mod_revision`.
fn format_records(records: &[Record]) -> String {
    let formatted = records.iter().map(|record| {
        let fields = record.fields();
        let (key, value) = (record.key().escape_ascii(), record.value().escape_ascii());
        format!("{key}={value}@{}", fields.mod_revision)
    });
    formatted.collect::<Vec<_>>().join(" ")
}
