//! Disaster recovery (`--force-new-cluster`): turns a surviving member into a single-member
//! cluster. Runs before Raft starts.
//!
//! The entire log is applied, including entries not known to be committed. A lost leader may have
//! acknowledged such an entry, and dropping an acknowledged write is worse than keeping an
//! unacknowledged one. The resulting state is saved as a snapshot whose membership is only this
//! member, and the log restarts after it. After a crash in between, the member is either unchanged
//! or continues from the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::state::Store;
use kelson_store::storage::wal::{Wal, WalState};

use super::log_store::{LogStore, save_self_vote, start_log_after};

/// Makes `member_id` the only member of its cluster. Blocks.
///
/// `store` and `applied_state` must be at the end of the log (see `persist::replay`). The caller must
/// reopen all storage afterwards.
///
/// # Errors
/// Fails on I/O errors.
pub(crate) fn make_single_member(
    member_id: u64,
    peer_urls: Vec<String>,
    wal: &Arc<Wal>,
    recovered: &WalState,
    store: &Store,
    mut applied_state: AppliedState,
    snapshots: &Snapshots,
) -> io::Result<()> {
    let log_store = LogStore::new(wal.clone(), recovered)?;
    let vote_term = log_store.vote().map_or(0, |vote| vote.leader_id.term);
    let (last_term, last_index) = applied_state.log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
    // Act as if this member had won a new term and removed the others with one more entry.
    let removal = log_id(vote_term.max(last_term) + 1, last_index + 1);
    // Prefer the peer URLs in the existing membership.
    let peer_urls = applied_state.membership.get_node(&member_id).map_or(peer_urls, |info| info.peer_urls.clone());
    let nodes = BTreeMap::from([(member_id, MemberInfo { peer_urls, becomes_voter: false })]);
    let membership = Membership::new(vec![BTreeSet::from([member_id])], nodes).map_err(io::Error::other)?;
    applied_state.set_membership(StoredMembership::new(Some(removal), membership));
    applied_state.removed.remove(&member_id);
    applied_state.log_id = Some(removal);
    // Save the vote before the snapshot, so that a crash cannot leave a state in the new term
    // without this member's vote in that term.
    save_self_vote(wal, member_id, removal.leader_id.term)?;
    snapshots.save(store, applied_state)?;
    start_log_after(wal, member_id, removal, removal.leader_id.term)
}
