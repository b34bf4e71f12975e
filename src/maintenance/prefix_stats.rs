//! Who uses the store for what: keys, bytes, writes and watchers by directory. Keys and bytes the index knows; writes are
//! counted by the checkpoint's thread, behind the hot path, for it goes over every revision anyway.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::raft::Node;
use crate::state::{Directory, Store, directory_of};

/// Directories whose writes are counted apart; those of others are counted together, without a name.
const DIRECTORIES_MAX: usize = 1024;
/// Revisions and bytes that are looked at together.
const CHUNK_REVISIONS: usize = 4096;
const CHUNK_BYTES: usize = 4 << 20;

/// What is done with the keys of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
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
pub struct Writes(Mutex<Counted>);

struct Counted {
    /// The revision up to which all are.
    until: i64,
    by_directory: HashMap<Box<[u8]>, u64>,
}

impl Writes {
    /// Counts those after this revision.
    pub fn after(revision: i64) -> Self {
        Self(Mutex::new(Counted { until: revision, by_directory: HashMap::new() }))
    }

    /// Counts what has come since the last time. To be called before compaction drops any of it.
    pub(crate) fn follow(&self, store: &Store) {
        loop {
            let until = self.0.lock().until;
            let batches = store.backlog(until, CHUNK_REVISIONS, CHUNK_BYTES);
            let Some(last) = batches.last().map(|batch| batch.revision) else { return };
            let mut counted = self.0.lock();
            counted.until = last;
            for change in batches.iter().flat_map(|batch| &batch.changes) {
                counted.add(directory_of(change.record.key()));
            }
        }
    }
}

impl Counted {
    fn add(&mut self, directory: &[u8]) {
        if let Some(writes) = self.by_directory.get_mut(directory) {
            *writes += 1;
            return;
        }
        let name = if self.by_directory.len() < DIRECTORIES_MAX { directory } else { &[] };
        *self.by_directory.entry(name.into()).or_default() += 1;
    }
}

impl Node {
    /// What the store is used for, those with the most bytes first. Takes milliseconds, so not to be called where others wait.
    pub fn usage(&self) -> Vec<Usage> {
        let mut found = BTreeMap::<Bytes, Usage>::new();
        for Directory { name, keys, bytes } in self.store().view().directories() {
            found.insert(name.clone(), Usage { name, keys, bytes, ..Usage::default() });
        }
        let mut at = |name: &[u8], add: &dyn Fn(&mut Usage)| {
            let name = Bytes::copy_from_slice(name);
            add(found.entry(name.clone()).or_insert_with(|| Usage { name, ..Usage::default() }));
        };
        for (name, writes) in &self.replica.writes.0.lock().by_directory {
            at(name, &|usage| usage.writes = *writes);
        }
        self.replica.hub.for_each_range(|start, watchers| {
            at(directory_of(start), &|usage| usage.watchers += watchers as u64);
        });
        let mut usages: Vec<Usage> = found.into_values().collect();
        usages.sort_by_key(|usage| std::cmp::Reverse((usage.bytes, usage.writes, usage.watchers)));
        usages
    }
}
