//! Lists the keys of a lease, which may have millions. The lease table has no versions, so a long
//! list comes from the index at one revision instead. Called by `api::grpc`.

use std::ops::ControlFlow;

use bytes::Bytes;
use kelson_base::tunable::Tunable;

use super::Store;
use super::hold::Hold;
use crate::state::mvcc::key_index::KeyRange;

/// The memory of the keys that are copied at once.
const PAGE_BYTES: Tunable<usize> = Tunable::new(64 << 10, 100);
/// The index entries that one page visits.
const PAGE_ENTRIES: Tunable<usize> = Tunable::new(1 << 16, 7);

/// A position in the keys that a lease had at one revision.
#[derive(Clone, Debug)]
pub struct LeaseKeys {
    id: i64,
    revision: i64,
    hold: Hold,
    /// The range that is left to scan.
    start: Vec<u8>,
    end: Vec<u8>,
}

impl Store {
    /// Returns the keys of a lease, unless they exceed one page.
    pub fn few_lease_keys(&self, id: i64) -> Option<Vec<Bytes>> {
        let mut bytes = 0;
        let copy = |key: &[u8]| {
            bytes += size_of::<Bytes>() + key.len();
            (bytes <= PAGE_BYTES.get()).then(|| Bytes::copy_from_slice(key))
        };
        self.loaded_leases().keys(id).map(copy).collect()
    }

    /// Returns the position before the first key of a lease. Waits for any command in progress.
    /// Returns `None` while a snapshot is being loaded.
    pub fn lease_keys(&self, id: i64) -> Option<LeaseKeys> {
        let _writer = self.writer.lock();
        let leases = Some(self.leases.read()).filter(|leases| !leases.are_keys_detached())?;
        let start = leases.keys(id).next().unwrap_or_default().to_vec();
        let end = leases.keys(id).next_back().map(|last| [last, &[0]].concat()).unwrap_or_default();
        let revision = self.revision();
        Some(LeaseKeys { id, revision, hold: self.try_hold(revision)?, start, end })
    }
}

impl LeaseKeys {
    /// Returns true after the last page.
    pub fn is_finished(&self) -> bool {
        self.start >= self.end
    }

    /// Returns the next keys, which may be none. Returns `None` if the hold was evicted.
    pub fn next_page(&mut self, store: &Store) -> Option<Vec<Bytes>> {
        let view = store.held_view(&self.hold)?;
        let mut keys = Vec::new();
        let mut bytes = 0;
        let mut entries = 0;
        let flow =
            view.index.scan(KeyRange::Span { start: &self.start, end: Some(&self.end) }, self.revision, |entry| {
                if bytes >= PAGE_BYTES.get() || entries == PAGE_ENTRIES.get() {
                    return ControlFlow::Break(entry.key());
                }
                entries += 1;
                if entry.live_at(self.revision).is_some_and(|version| version.lease == self.id) {
                    bytes += size_of::<Bytes>() + entry.key_len();
                    keys.push(entry.key().into());
                }
                ControlFlow::Continue(())
            });
        self.start = flow.break_value().unwrap_or_else(|| self.end.clone());
        Some(keys)
    }
}
