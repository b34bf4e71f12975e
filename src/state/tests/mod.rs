//! Tests of the whole state machine, driven only by commands and requests, and their shared
//! helpers.

mod access_model;
mod auth;
mod features;
mod model;
mod property;

use bytes::Bytes;

use super::*;
use crate::proto::{Record, etcdserverpb as pb};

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
    let mut dropped = Vec::new();
    loop {
        let slice = store.compact_slice(up_to, 7);
        dropped.extend(slice.dropped);
        if slice.done {
            dropped.sort();
            return dropped;
        }
    }
}

/// Rebuilds the store from the content of a snapshot.
fn restore_from_snapshot(store: &Store) -> Store {
    let meta = Meta::decode(&store.meta().encode()).unwrap();
    let records = store.view().records().into_iter().map(Ok::<_, std::convert::Infallible>);
    Store::restore(meta, records).unwrap()
}

/// Simulates a graceful restart: flushes all records, then loads an index image.
fn restart_gracefully(store: &Store) -> Store {
    assert!(store.flush_all(200, &mut |builder| Some(builder.finish_in_memory())));
    from_image(&store.image())
}

/// Simulates a crash: loads an index image that was written while the store kept changing.
fn restart_after_crash(store: &Store) -> Store {
    let mut image = store.image();
    let pending = Some(store.prepare_flush_after(0, store.revision() / 2, 100)).filter(|builder| !builder.is_empty());
    let later = Command::WithCaller(Box::new((super::auth::Caller::Cluster, put("later", ""))));
    assert_eq!(store.apply(&later).0.response.is_ok(), store.alarms().is_empty());
    let mut flush = |builder: BlobBuilder| Ok::<_, ()>(builder.finish_in_memory());
    image.flush_heap_records(store, pending.map(BlobBuilder::finish_in_memory).iter(), 200, &mut flush).unwrap();
    from_image(&image)
}

fn from_image(image: &StoreImage) -> Store {
    let mappings = image.blob_files().iter().map(|blob_file| blob_file.block().unverified_bytes().clone()).collect();
    let mut chunks = std::collections::VecDeque::new();
    let is_complete = image.write(image.meta().revision, &mut |chunk| {
        chunks.push_back(chunk.to_vec());
        true
    });
    assert!(is_complete);
    Store::from_image(Meta::decode(&image.meta().encode()).unwrap(), mappings, &mut || chunks.pop_front()).unwrap()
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
