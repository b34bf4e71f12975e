//! Summarizes the data directory of a stopped kelson or etcd member. Called by `kelson inspect`.
//!
//! Nothing is written to the directory.

use std::path::Path;
use std::sync::Arc;

use kelson_base::config::Encryption;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::applied_state::{AppliedState, LoadedState};
use kelson_store::state::usage::{Breakdown, Grouping, Query};
use kelson_store::state::{Space, Store, View};
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;

use crate::bootstrap::recover::stopped_member::{ReplayedState, StoppedMember};
use crate::bootstrap::{etcd_import, identity};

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

/// Groups all keys under `prefix` by `depth` path segments, and returns the groups in descending
/// order of size. The keys without a further slash form the group `prefix`.
pub fn usage_by_prefix(view: &View, prefix: &[u8], depth: usize) -> Vec<(Vec<u8>, Space)> {
    let (grouping, after_revision) = (Grouping::Directories(depth), view.revision());
    let query =
        Query { prefix, readable: None, grouping, after_revision, rows_max: usize::MAX, visits_max: usize::MAX };
    let Breakdown { rows, other, .. } = view.usage(&query);
    let mut groups = Vec::from_iter(rows.into_iter().map(|(name, usage)| (name.bytes, usage.space)));
    groups.extend((other.space.bytes() > 0).then(|| (prefix.to_vec(), other.space)));
    groups.sort_by_key(|(_, space)| std::cmp::Reverse(space.bytes()));
    groups
}
