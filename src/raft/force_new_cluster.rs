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

use super::log_store::{LogStore, save_self_vote, start_log_after};
use crate::persist::applied_state::AppliedState;
use crate::persist::flush::spill;
use crate::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use crate::persist::snapshot::Snapshots;
use crate::state::{ResponseMode, Store};
use crate::storage::data_file::DataFiles;
use crate::storage::wal::{LogEntry, Wal, WalState};

/// Bytes of entries read at a time.
const READ_BYTES: usize = 8 << 20;

/// Makes `member_id` the only member of its cluster. Blocks.
///
/// `store` and `applied_state` must be at the end of the log (see [`replay`]). The caller must
/// reopen all storage afterwards.
///
/// # Errors
/// Fails on I/O errors.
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

/// Applies all log entries after the applied index, on a stopped member.
///
/// # Errors
/// Fails on I/O errors, or if an entry cannot be decoded.
pub fn replay(wal: &Wal, store: &Store, applied_state: &mut AppliedState, dir: &Arc<DataFiles>) -> io::Result<()> {
    loop {
        let next = applied_state.log_id.map_or(0, |id| id.index + 1).max(wal.state().first_index);
        let entries = wal.read(next, u64::MAX, READ_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(());
        }
        entries.into_iter().try_for_each(|entry| apply(entry, store, applied_state, dir))?;
    }
}

/// Applies the next entry on a stopped member. Records move from the heap to files in `dir`.
///
/// # Errors
/// Fails on an I/O error, or if the entry cannot be decoded.
pub fn apply(entry: LogEntry, store: &Store, applied_state: &mut AppliedState, dir: &Arc<DataFiles>) -> io::Result<()> {
    for command in applied_state.advance_raw(entry)? {
        // No client is waiting for the response.
        store.apply_with_mode(&command, ResponseMode::StatusOnly);
    }
    spill(store, dir)
}
