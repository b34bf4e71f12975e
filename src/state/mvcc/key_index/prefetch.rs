//! Batched prefetching of records into the CPU cache, to hide memory latency during scans.

use crate::proto::Record;

/// Records per batch: enough to keep the memory bus busy, and few enough to stay cached until they
/// are used.
pub const PREFETCH_BATCH: usize = 16;

/// Touches the first byte of each record. Records are scattered over the heap. When they are
/// accessed one at a time, with a reference count update in between, each costs a full cache miss.
/// Touching them back to back overlaps the misses.
pub fn prefetch_records<'a>(records: impl Iterator<Item = &'a Record> + Clone) {
    if Record::may_be_paged_out() {
        records.clone().for_each(Record::prefetch);
    }
    let xor = records.fold(0_u8, |xor, record| xor ^ record.unverified_bytes().first().unwrap_or(&0));
    std::hint::black_box(xor);
}
