//! Bounds the slices that have been read from the data files, but that their streams have not taken.
//! Used by `unsynced`.
//!
//! HTTP/2 applies backpressure by not polling a stream, but every stream of a connection can start a
//! read before the first response blocks them all. Their slices would stay in memory for as long as
//! the client does not read. A semaphore would let that client block all other watchers, so the oldest
//! slice is evicted instead, and its stream reads it again.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use kelson_base::memory_budget;
use parking_lot::Mutex;

use super::query::{RangeChanges, Slice};

/// One slice may wait for each this much of the memory limit.
const LIMIT_BYTES_PER_SLICE: u64 = 8 << 20;
const SLICES_MIN: u64 = 8;
const SLICES_MAX: u64 = 128;

/// The result of a read, and the list that it used.
pub(super) type Read = (Slice, Option<RangeChanges>);
/// It is empty if the read had no result, or if that has been evicted.
pub(super) type Slot = Mutex<Option<Read>>;

/// The slots of a hub's latest reads, oldest first.
#[derive(Default)]
pub(super) struct UnclaimedSlices(Mutex<VecDeque<Weak<Slot>>>);

impl UnclaimedSlices {
    /// Returns a slot with `read`, and evicts the oldest slice if there are too many.
    pub(crate) fn insert(&self, read: Option<Read>) -> Arc<Slot> {
        let slices_max = (memory_budget::limit_bytes() / LIMIT_BYTES_PER_SLICE).clamp(SLICES_MIN, SLICES_MAX);
        let slot = Arc::new(Mutex::new(read));
        let oldest = {
            let mut slots = self.0.lock();
            slots.push_back(Arc::downgrade(&slot));
            if slots.len() as u64 > slices_max { slots.pop_front() } else { None }
        };
        let _evicted = oldest.and_then(|oldest| oldest.upgrade()?.lock().take());
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::super::query::Query;
    use super::super::range_index::KeyRange;
    use super::*;

    #[test]
    fn only_the_newest_slices_are_kept() {
        let range = KeyRange::new(b"k", b"").unwrap();
        let query = Query { range, from: 1, prev_kv: false, compacted: 0, scan_steps: 0 };
        let slice = || Slice { query: query.clone(), to: 1, published_revision: 1, batches: Vec::new(), scan_steps: 0 };
        let unclaimed = UnclaimedSlices::default();
        let slots: Vec<_> = (0..1000).map(|_| unclaimed.insert(Some((slice(), None)))).collect();
        let is_kept: Vec<_> = slots.iter().map(|slot| slot.lock().is_some()).collect();
        let kept = is_kept.iter().filter(|is_kept| **is_kept).count() as u64;
        assert!(is_kept.is_sorted() && (SLICES_MIN..=SLICES_MAX).contains(&kept), "{kept} slices");
    }
}
