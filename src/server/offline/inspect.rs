//! Summarizes the data directory of a stopped kelson or etcd member. Called by `kelson inspect`.
//!
//! Nothing is written to the directory.

use std::path::Path;
use std::sync::Arc;

use kelson_base::config::Encryption;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::applied_state::{AppliedState, LoadedState};
use kelson_store::state::{Store, View};
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;

use crate::bootstrap::recover::stopped_member::{ReplayedState, StoppedMember};
use crate::bootstrap::{etcd_import, identity};

/// Maximum number of keys read per page.
const PAGE_KEYS_MAX: usize = 10_000;
const PAGE_BYTES_MAX: usize = 8 << 20;

/// The contents of a data directory.
pub struct Inspection {
    /// True if the directory belongs to an etcd member.
    pub is_etcd: bool,
    /// The member ID and cluster ID, if stored.
    pub ids: Option<(u64, u64)>,
    /// Labelled Raft log indexes, such as the last entry of the snapshot.
    pub positions: Vec<(&'static str, u64)>,
    /// The term of the last entry applied.
    pub term: u64,
    /// Total size of the entries in the WAL.
    pub wal_bytes: u64,
    /// The cluster's voters and learners.
    pub members: Vec<pb::Member>,
    /// The state after replaying the WAL.
    pub store: Arc<Store>,
}

/// Space used by the keys under one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The shared prefix.
    pub prefix: Vec<u8>,
    /// Number of keys.
    pub keys: u64,
    /// Total size of the keys' latest records.
    pub bytes: u64,
}

/// Reads a data directory, which may be encrypted and have a separate WAL directory. Blocks.
///
/// # Errors
/// The message names the affected file.
pub fn inspect(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Inspection, String> {
    if !DataDir::has_member(&RealDisk, dir).map_err(|error| error.to_string())? {
        etcd_import::expect_etcd(dir, wal_dir)?;
        let etcd = etcd_import::inspect_etcd(dir, wal_dir)?;
        let positions = vec![("database", etcd.consistent_index), ("applied", etcd.applied), ("log", etcd.last)];
        let members = members(&etcd.applied_state, &etcd.store);
        let ids = Some((etcd.member_id, etcd.cluster_id));
        let (wal_bytes, store) = (etcd.log_bytes, Arc::new(etcd.store));
        return Ok(Inspection { is_etcd: true, ids, positions, term: etcd.term, wal_bytes, members, store });
    }
    let member = StoppedMember::open(dir, wal_dir, encryption)?;
    let ReplayedState { state: LoadedState { store, applied_state }, wal, stored_index } = member.replay()?;
    let positions = vec![
        ("snapshot", stored_index),
        ("state", stored_index),
        ("log begins", wal.first_index()),
        ("log", applied_state.log_id.map_or(0, |id| id.index)),
    ];
    Ok(Inspection {
        is_etcd: false,
        ids: identity::load_ids(&member.dir).map_err(|error| error.to_string())?,
        positions,
        term: applied_state.log_id.map_or(0, |id| id.leader_id.term),
        wal_bytes: wal.sizes().entry_bytes,
        members: members(&applied_state, &store),
        store: Arc::new(store),
    })
}

fn members(applied_state: &AppliedState, store: &Store) -> Vec<pb::Member> {
    let published = store.members();
    let members = applied_state.membership.nodes().map(|(&id, info)| {
        let known = published.iter().find(|member| member.id == id).cloned().unwrap_or_default();
        let is_learner = !applied_state.membership.voter_ids().any(|voter| voter == id);
        pb::Member { id, peer_ur_ls: info.peer_urls.clone(), is_learner, ..known }
    });
    members.collect()
}

/// Groups the keys under `prefix` and returns the groups in descending order of size.
///
/// A key's group ends at the `depth`-th slash after `prefix`, or at its last slash if it has fewer.
pub fn usage_by_prefix(view: &View, prefix: &[u8], depth: usize) -> Vec<PrefixUsage> {
    let mut usages: Vec<PrefixUsage> = Vec::new();
    let mut range =
        pb::RangeRequest { key: prefix.to_vec().into(), range_end: prefix_end(prefix).into(), ..Default::default() };
    if prefix.is_empty() {
        range.key = vec![0].into();
    }
    // A view is immutable, so compaction cannot make a page fail.
    while let Ok(page) = view.page(&range, PAGE_KEYS_MAX, PAGE_BYTES_MAX) {
        for record in &page.records {
            let group = group_prefix(record.key(), prefix.len(), depth);
            // Keys are sorted, so the keys of a group are usually adjacent.
            if usages.last().is_none_or(|last| last.prefix != group) {
                usages.push(PrefixUsage { prefix: group.to_vec(), ..PrefixUsage::default() });
            }
            let last = usages.last_mut().expect("the list is not empty");
            last.keys += 1;
            last.bytes += record.as_bytes().len() as u64;
        }
        match page.next {
            Some(next) => range.key = next,
            None => break,
        }
    }
    usages.sort_by(|a, b| a.prefix.cmp(&b.prefix));
    usages.dedup_by(|next, first| {
        let is_same = next.prefix == first.prefix;
        if is_same {
            (first.keys, first.bytes) = (first.keys + next.keys, first.bytes + next.bytes);
        }
        is_same
    });
    usages.sort_by_key(|usage| std::cmp::Reverse(usage.bytes));
    usages
}

/// Returns `key` up to the `depth`-th slash after offset `from`. A leading slash does not count.
fn group_prefix(key: &[u8], from: usize, depth: usize) -> &[u8] {
    let slashes =
        key.iter().enumerate().skip(from.max(1)).filter(|(_, byte)| **byte == b'/').map(|(index, _)| index + 1);
    &key[..slashes.take(depth).last().unwrap_or(from.min(key.len()))]
}

/// Returns the exclusive end of the range of keys that start with `prefix`.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::state::Command;

    #[test]
    fn usage_groups_keys_by_prefix() {
        let store = Store::new();
        for key in ["/r/pods/a/1", "/r/pods/b/1", "/r/nodes/1", "/r/x", "greeting", "/r/pods/b/2"] {
            let put = pb::PutRequest { key: key.into(), ..Default::default() };
            store.apply(&Command::Put(put)).0.response.unwrap();
        }
        let count_keys = |prefix: &str, depth| -> Vec<(String, u64)> {
            let mut counts: Vec<_> = usage_by_prefix(&store.view(), prefix.as_bytes(), depth)
                .into_iter()
                .map(|usage| (String::from_utf8(usage.prefix).unwrap(), usage.keys))
                .collect();
            counts.sort();
            counts
        };
        let expected = |list: &[(&str, u64)]| list.iter().map(|(a, b)| (a.to_string(), *b)).collect::<Vec<_>>();
        assert_eq!(count_keys("", 1), expected(&[("", 1), ("/r/", 5)]));
        assert_eq!(count_keys("", 2), expected(&[("", 1), ("/r/", 1), ("/r/nodes/", 1), ("/r/pods/", 3)]));
        assert_eq!(count_keys("/r/pods/", 1), expected(&[("/r/pods/a/", 1), ("/r/pods/b/", 2)]));
        assert_eq!(prefix_end(b"a\xff"), b"b");
    }
}
