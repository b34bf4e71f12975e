//! Write counters per key prefix. The flusher updates them off the request path, because
//! it visits every revision anyway. `maintenance::prefix_stats` reports them.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};

use crate::state::{Store, prefix_of};

/// Maximum number of prefixes with their own write counter. The rest are counted under the empty
/// prefix.
const PREFIXES_MAX: usize = 1024;

/// Write counters per key prefix.
pub struct PrefixWrites(Mutex<WriteCounts>);

struct WriteCounts {
    /// The last revision counted.
    last_revision: i64,
    by_prefix: HashMap<Box<[u8]>, u64>,
}

impl PrefixWrites {
    /// Creates counters for the writes after `revision`.
    pub fn after(revision: i64) -> Self {
        Self(Mutex::new(WriteCounts { last_revision: revision, by_prefix: HashMap::new() }))
    }

    /// Calls `visit` with each prefix and its number of writes.
    pub fn for_each(&self, mut visit: impl FnMut(&[u8], u64)) {
        for (prefix, &writes) in &self.0.lock().by_prefix {
            visit(prefix, writes);
        }
    }

    /// Counts the revisions added since the last call. Must run before a flush drops them.
    pub(crate) fn catch_up(&self, store: &Store) {
        let last_revision = self.0.lock().last_revision;
        for batch in store.heap_batches(last_revision) {
            let mut counts = self.0.lock();
            if counts.last_revision < batch.revision {
                counts.last_revision = batch.revision;
                batch.changes.iter().for_each(|change| counts.add(prefix_of(change.record.key())));
                for (_, key) in batch.bulk.iter().flat_map(|bulk| bulk.iter_from(0)) {
                    counts.add(prefix_of(&key));
                    MutexGuard::bump(&mut counts);
                }
            }
        }
    }
}

impl WriteCounts {
    fn add(&mut self, prefix: &[u8]) {
        if let Some(writes) = self.by_prefix.get_mut(prefix) {
            *writes += 1;
            return;
        }
        let name = if self.by_prefix.len() < PREFIXES_MAX { prefix } else { &[] };
        *self.by_prefix.entry(name.into()).or_default() += 1;
    }
}
