//! Scans of the whole key index in a running member, for hashes and exports.
//!
//! A scan that kept one view would pin every leaf that a write or a compaction replaces meanwhile,
//! which can double the index. A [`Scan`] takes a new view for each page of keys instead. It still
//! sees one state, because writes only add later versions and physical compaction waits for it. It
//! must therefore never wait for a client or a disk.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use kelson_base::tunable::Tunable;
use parking_lot::Mutex;

use super::Store;
use crate::state::mvcc::hash::HashRange;
use crate::state::mvcc::key_index::{Entry, KeyRange};
use crate::state::mvcc::revision_iter::Entries;
use crate::state::{Error, HashKv};

/// The keys that a scan visits in one view.
const PAGE_KEYS: Tunable<usize> = Tunable::small_in_simulation(1024, 3);

/// Keeps the versions that were retained at its creation in the index, unless the state is replaced.
#[derive(Clone, Debug)]
pub struct Scan {
    compact_revision: Arc<i64>,
    generation: u64,
}

/// The scans of a store.
#[derive(Debug, Default)]
pub(in crate::state) struct Scans {
    /// The compacted revision of each scan. Lock it after [`Store::data`].
    revisions: Mutex<Vec<Weak<i64>>>,
    /// Held during a hash, so that only one sort buffer exists at a time.
    hashing: Mutex<()>,
}

impl Scans {
    /// Returns the revision up to which physical compaction may go.
    pub(crate) fn compaction_limit(&self) -> i64 {
        self.revisions.lock().iter().filter_map(Weak::upgrade).map(|revision| *revision).min().unwrap_or(i64::MAX)
    }
}

impl Scan {
    /// Returns true if `store` still has the state that the scan began on. A result is valid only if
    /// this holds after it has been computed.
    pub(super) fn is_valid(&self, store: &Store) -> bool {
        store.generation() == self.generation
    }
}

/// Only for use during a [`Scan`], and with a filter that omits later versions.
impl Entries for Store {
    fn for_each(&self, mut visit: impl FnMut(Entry<'_>)) {
        let mut next = Some(Vec::new());
        while let Some(start) = next {
            let mut keys = 0;
            // No subtree is known to be empty at a negative revision, so none is skipped.
            let flow = self.view().index.scan(KeyRange::Span { start: &start, end: None }, -1, |entry| {
                if keys == PAGE_KEYS.get() {
                    return ControlFlow::Break(entry.key());
                }
                keys += 1;
                visit(entry);
                ControlFlow::Continue(())
            });
            next = flow.break_value();
        }
    }
}

impl Store {
    /// Begins a scan. Later compactions drop no version until it is dropped.
    pub fn begin_scan(&self) -> Scan {
        let data = self.data.read();
        let compact_revision = Arc::new(data.compact_revision);
        let mut revisions = self.scans.revisions.lock();
        revisions.retain(|revision| revision.strong_count() > 0);
        revisions.push(Arc::downgrade(&compact_revision));
        Scan { compact_revision, generation: data.generation }
    }

    /// Computes etcd's `HashKV` up to `revision`, where 0 means the latest. Blocks, but does not block
    /// the writer.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        // Only the installation of a snapshot causes another attempt.
        loop {
            let scan = self.begin_scan();
            let range = self.view().hash_range(revision)?;
            if let Some(hash) = self.hash(&scan, range) {
                return Ok(hash);
            }
        }
    }

    /// Computes the hash that etcd records for a compaction to `revision`. `scan` must have begun
    /// just before that compaction. Returns `None` if the state has been replaced since. Blocks.
    pub fn hash_before_compaction(&self, scan: &Scan, revision: i64) -> Option<HashKv> {
        self.hash(scan, HashRange::of_compaction(*scan.compact_revision, revision))
    }

    fn hash(&self, scan: &Scan, range: HashRange) -> Option<HashKv> {
        let _hashing = self.scans.hashing.lock();
        let hash = range.hash(self);
        // Check afterwards, because the scan may become invalid while the hash is computed.
        scan.is_valid(self).then_some(hash)
    }
}
