//! Loads records from data files for a task that must not block. Used where responses are sent.

use std::io;

use tonic::Status;

use super::{Record, RecordRef};
use crate::file_reads::{self, ReadKind};

/// The record bytes that one poll loads from the caches, which takes up to a millisecond.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The fixed cost of loading a record, in bytes.
const RECORD_COST_BYTES: usize = 384;

/// Loads `records`: inline if they are cached, and otherwise on the blocking pool.
///
/// # Errors
/// Fails if a record is unreadable.
pub async fn load_records(mut records: Vec<RecordRef>) -> Result<Vec<Record>, Status> {
    let mut bytes = 0;
    let last_inline = records.iter().position(|record| {
        bytes += if record.is_stored() { RECORD_COST_BYTES + record.size() } else { 0 };
        bytes >= INLINE_BYTES_MAX
    });
    let inline = last_inline.map_or(records.len(), |last| last + 1);
    // A failed attempt starts readahead, so the reads of the missing records overlap.
    RecordRef::try_load_all(&mut records[..inline]);
    let must_wait = records.iter().any(RecordRef::is_stored);
    let load = move || records.iter().map(RecordRef::load).collect::<io::Result<_>>().ok();
    let loaded = if must_wait { file_reads::read(ReadKind::Records, load).await.ok().flatten() } else { load() };
    loaded.ok_or_else(unreadable_status)
}

/// Returns the status for a request that needed an unreadable record. Clients retry it elsewhere.
pub fn unreadable_status() -> Status {
    Status::unavailable("etcdserver: server stopped")
}
