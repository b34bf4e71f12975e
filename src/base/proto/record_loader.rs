//! Loads records from data files for a task that must not block. Used where responses are sent.

use std::io;
use std::sync::Arc;

use tonic::Status;

use super::txn::{len_with_header, put_field_header};
use super::{Record, RecordRef, RecordSlot};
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

/// Encodes `records` as the repeated `field` of a message. Blocks.
///
/// Neighbours by key come from different files, and each file has its own compression dictionary.
/// The records are therefore read file by file, which keeps one dictionary in the CPU's cache.
///
/// # Errors
/// Fails if a record is unreadable.
pub fn encode_records(field: u32, records: &[RecordRef]) -> io::Result<Vec<u8>> {
    let mut encoded = vec![0; records.iter().map(|record| len_with_header(record.size())).sum()];
    let mut rest = &mut encoded[..];
    let mut stored = Vec::with_capacity(records.len());
    for record in records {
        put_field_header(field, record.size(), &mut rest);
        let bytes = rest.split_off_mut(..record.size()).expect("the buffer has room for every record");
        match record {
            RecordRef::Loaded(record) => bytes.copy_from_slice(record.as_bytes()),
            RecordRef::Stored(source, version) => {
                stored.push((source, RecordSlot { version: *version, bytes, is_filled: false }));
            }
        }
    }
    stored.sort_unstable_by_key(|(_, slot)| slot.version.revision());
    let (sources, mut slots): (Vec<_>, Vec<_>) = stored.into_iter().unzip();
    let mut unread = &mut slots[..];
    for group in sources.chunk_by(|a, b| Arc::ptr_eq(a, b)) {
        group[0].try_fill(unread.split_off_mut(..group.len()).expect("each record has a slot"));
    }
    // A failed attempt has started readahead, so the reads of the missing records overlap.
    for (source, slot) in sources.into_iter().zip(slots).filter(|(_, slot)| !slot.is_filled) {
        slot.bytes.copy_from_slice(source.read(&slot.version)?.as_bytes());
    }
    Ok(encoded)
}

/// Returns the status for a request that needed an unreadable record. Clients retry it elsewhere.
pub fn unreadable_status() -> Status {
    Status::unavailable("etcdserver: server stopped")
}
