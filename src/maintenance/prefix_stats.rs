//! Usage statistics per key prefix: keys, bytes, writes and watchers. Served by the metrics and
//! debug endpoints.
//!
//! Key and byte counts come from the index. The checkpoint thread counts writes off the hot path,
//! because it visits every revision anyway.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::raft::Node;
use crate::state::{PrefixStats, Store, prefix_of};

/// Maximum number of prefixes with their own write counter. The rest are counted under the empty
/// prefix.
const PREFIXES_MAX: usize = 1024;
/// Maximum number of revisions read at a time. `CHUNK_BYTES` limits their size.
const CHUNK_REVISIONS: usize = 4096;
const CHUNK_BYTES: usize = 4 << 20;

/// Usage statistics for one key prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The prefix, such as `/registry/pods`. Empty for keys without one.
    pub name: Bytes,
    /// Number of live keys.
    pub keys: u64,
    /// Size of the live records, excluding history.
    pub bytes: u64,
    /// Number of puts and deletes since the process started. Lags by a few seconds.
    pub writes: u64,
    /// Number of watches whose range starts in the prefix. Identical ranges on one stream count
    /// once.
    pub watchers: u64,
}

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

    /// Counts the revisions added since the last call. Must run before compaction drops them.
    pub(crate) fn catch_up(&self, store: &Store) {
        loop {
            let last_revision = self.0.lock().last_revision;
            let batches = store.backlog(last_revision, CHUNK_REVISIONS, CHUNK_BYTES);
            let Some(last) = batches.last().map(|batch| batch.revision) else { return };
            let mut counts = self.0.lock();
            counts.last_revision = last;
            for change in batches.iter().flat_map(|batch| &batch.changes) {
                counts.add(prefix_of(change.record.key()));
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

impl Node {
    /// Returns the statistics of all prefixes, largest first. Takes milliseconds, so do not call it
    /// on a latency-sensitive thread.
    pub fn prefix_usage(&self) -> Vec<PrefixUsage> {
        let mut by_name = BTreeMap::<Bytes, PrefixUsage>::new();
        for PrefixStats { name, keys, bytes } in self.store().view().prefix_stats() {
            by_name.insert(name.clone(), PrefixUsage { name, keys, bytes, ..PrefixUsage::default() });
        }
        let mut update = |name: &[u8], add: &dyn Fn(&mut PrefixUsage)| {
            let name = Bytes::copy_from_slice(name);
            add(by_name.entry(name.clone()).or_insert_with(|| PrefixUsage { name, ..PrefixUsage::default() }));
        };
        for (name, writes) in &self.applier.writes.0.lock().by_prefix {
            update(name, &|usage| usage.writes = *writes);
        }
        self.applier.hub.for_each_range(|start, watchers| {
            update(prefix_of(start), &|usage| usage.watchers += watchers as u64);
        });
        let mut usages: Vec<PrefixUsage> = by_name.into_values().collect();
        usages.sort_by_key(|usage| std::cmp::Reverse((usage.bytes, usage.writes, usage.watchers)));
        usages
    }
}
