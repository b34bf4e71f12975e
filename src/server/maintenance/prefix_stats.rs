//! Usage statistics per key prefix: keys, bytes, writes and watchers. Served by the metrics and
//! debug endpoints.

use std::collections::BTreeMap;

use bytes::Bytes;
use kelson_store::state::{PrefixStats, prefix_of};

use crate::raft::Node;

/// Usage statistics for one key prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PrefixUsage {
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

/// Returns the statistics of all prefixes, largest first. Takes milliseconds, so do not call it
/// on a latency-sensitive thread.
pub(crate) fn prefix_usage(node: &Node) -> Vec<PrefixUsage> {
    let mut by_name = BTreeMap::<Bytes, PrefixUsage>::new();
    for PrefixStats { name, keys, bytes } in node.store().view().prefix_stats() {
        by_name.insert(name.clone(), PrefixUsage { name, keys, bytes, ..PrefixUsage::default() });
    }
    let mut update = |name: &[u8], add: &dyn Fn(&mut PrefixUsage)| {
        let name = Bytes::copy_from_slice(name);
        add(by_name.entry(name.clone()).or_insert_with(|| PrefixUsage { name, ..PrefixUsage::default() }));
    };
    node.storage().state.writes.for_each(|name, writes| update(name, &|usage| usage.writes = writes));
    node.hub().for_each_range(|start, watchers| {
        update(prefix_of(start), &|usage| usage.watchers += watchers as u64);
    });
    let mut usages: Vec<PrefixUsage> = by_name.into_values().collect();
    usages.sort_by_key(|usage| std::cmp::Reverse((usage.bytes, usage.writes, usage.watchers)));
    usages
}
