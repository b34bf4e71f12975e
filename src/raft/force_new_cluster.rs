//! Disaster recovery: makes the only member of a cluster out of one that has lost the others, before Raft starts.
//!
//! Everything in this member's log counts, also what it does not know to be committed: an entry may have been
//! acknowledged by a leader that is gone, and dropping it would be worse than keeping one that was not. The state at the
//! log's end is written to a snapshot file whose membership is this member alone, and the log begins anew behind it. Killed
//! in between, the member is as it was, or goes on from the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use super::log_store::{LogStore, save_self_vote, start_log_after};
use crate::persist::applied_state::AppliedState;
use crate::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use crate::persist::snapshot::{Snapshots, StateView};
use crate::state::{ResponseMode, Store};
use crate::storage::wal::{LogEntry, Wal, WalState};

/// Bytes of entries read at a time.
const READ_BYTES: usize = 8 << 20;

/// Makes the member `me` the only one of its cluster; blocks. `store` and `applied_state` are at the log's end, by
/// [`replay`]. Everything must be opened anew afterwards.
///
/// # Errors
/// The disk's.
pub fn make_single_member(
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
    // As if this member, leading a new term, had removed the others with one more entry.
    let removal = log_id(vote_term.max(last_term) + 1, last_index + 1);
    // Its own URLs are those that the cluster knew, if it did.
    let peer_urls = applied_state.membership.get_node(&member_id).map_or(peer_urls, |info| info.peer_urls.clone());
    let nodes = BTreeMap::from([(member_id, MemberInfo { peer_urls, becomes_voter: false })]);
    let membership = Membership::new(vec![BTreeSet::from([member_id])], nodes).map_err(io::Error::other)?;
    applied_state.set_membership(StoredMembership::new(Some(removal), membership));
    applied_state.removed.remove(&member_id);
    applied_state.log_id = Some(removal);
    // Before there is a state at that term: whoever starts from this leads in it, killed here or later.
    save_self_vote(wal, member_id, removal.leader_id.term)?;
    snapshots.save(&StateView { applied_state, meta: store.meta(), view: store.view() })?;
    start_log_after(wal, member_id, removal, removal.leader_id.term)
}

/// Applies everything that the log holds behind the applied index, for a member that does not run.
///
/// # Errors
/// The disk's; an entry that cannot be read.
pub fn replay(wal: &Wal, store: &Store, applied_state: &mut AppliedState) -> io::Result<()> {
    loop {
        let next = applied_state.log_id.map_or(0, |id| id.index + 1).max(wal.state().first_index);
        let entries = wal.read(next, u64::MAX, READ_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(());
        }
        entries.into_iter().try_for_each(|entry| apply(entry, store, applied_state))?;
    }
}

/// Applies the entry behind the applied index, for a member that does not run.
///
/// # Errors
/// When it cannot be read.
pub fn apply(entry: LogEntry, store: &Store, applied_state: &mut AppliedState) -> io::Result<()> {
    for command in applied_state.advance_raw(entry)? {
        // The answers belong to clients that are long gone.
        store.apply_with_mode(&command, ResponseMode::StatusOnly);
    }
    Ok(())
}
