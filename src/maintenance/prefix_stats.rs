//! Who uses the store for what: keys, bytes, writes and watchers by directory. Keys and bytes the index knows; writes are
//! counted by the checkpoint's thread, behind the hot path, for it goes over every revision anyway.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::raft::Node;
use crate::state::{PrefixStats, Store, prefix_of};

/// Directories whose writes are counted apart; those of others are counted together, without a name.
const PREFIXES_MAX: usize = 1024;
/// Revisions and bytes that are looked at together.
const CHUNK_REVISIONS: usize = 4096;
const CHUNK_BYTES: usize = 4 << 20;

/// What is done with the keys of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// Such as `/registry/pods`; empty for keys in none.
    pub name: Bytes,
    /// Keys that exist.
    pub keys: u64,
    /// Bytes of their records, without history.
    pub bytes: u64,
    /// Keys written or removed since the process began, up to some seconds ago.
    pub writes: u64,
    /// Watches that begin there, those of one range on one stream counted once.
    pub watchers: u64,
}

/// Writes by directory.
pub struct PrefixWrites(Mutex<WriteCounts>);

struct WriteCounts {
    /// The revision up to which all are.
    last_revision: i64,
    by_prefix: HashMap<Box<[u8]>, u64>,
}

impl PrefixWrites {
    /// Counts those after this revision.
    pub fn after(revision: i64) -> Self {
        Self(Mutex::new(WriteCounts { last_revision: revision, by_prefix: HashMap::new() }))
    }

    /// Counts what has come since the last time. To be called before compaction drops any of it.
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
    /// What the store is used for, those with the most bytes first. Takes milliseconds, so not to be called where others wait.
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
