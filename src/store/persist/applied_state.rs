//! The Raft metadata of the state machine: the applied index, the membership and the proposer
//! sessions.
//!
//! It advances with each applied entry and is stored with the key-value state in the manifest and in backups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::raft_format::{LogIdForm, Stored, StoredMembershipForm};
use super::raft_types::{Entry, LogId, StoredMembership};
use crate::persist::wal_entry::from_wal_entry;
use crate::state::{Command, Store};
use crate::storage::wal::{INDEX_MAX, LogEntry};

/// The last applied entry, and the Raft metadata as of that entry.
#[derive(Clone, Debug, Default)]
pub struct AppliedState {
    /// Last applied entry.
    pub log_id: Option<LogId>,
    /// Newest membership among the applied entries.
    pub membership: StoredMembership,
    /// IDs of removed members, which can never rejoin.
    pub removed: BTreeSet<u64>,
    /// The last applied batch of each proposer session.
    pub batches: BTreeMap<u64, LastBatch>,
}

/// The last applied batch of a proposer session, used for deduplication (Raft thesis §6.3).
///
/// A batch without a higher sequence number is skipped: it has been applied, abandoned, or
/// overtaken and proposed again under a new number (see `raft::batcher`). A proposer that gets no
/// response can resend a batch to any leader, and it is applied at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBatch {
    /// The batch's sequence number.
    pub sequence: u64,
    /// Index of the entry that carried the batch.
    pub index: u64,
}

/// Maximum number of tracked sessions. The least recently active one is evicted first. This far
/// exceeds any cluster size: a duplicate would have to arrive this many restarts late to go
/// undetected.
const SESSIONS_MAX: usize = 256;

/// The JSON form of [`AppliedState`].
#[derive(Serialize, Deserialize)]
struct StoredAppliedState {
    log_id: Option<LogIdForm>,
    membership: StoredMembershipForm,
    #[serde(default)]
    removed: BTreeSet<u64>,
    #[serde(default)]
    batches: BTreeMap<u64, LastBatch>,
}

impl AppliedState {
    /// Returns the index of the last applied entry, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.log_id.map_or(0, |id| id.index)
    }

    /// Encodes the state for the manifest and for snapshot files.
    pub fn encode(&self) -> Vec<u8> {
        let stored = StoredAppliedState {
            log_id: self.log_id.to_form(),
            membership: self.membership.to_form(),
            removed: self.removed.clone(),
            batches: self.batches.clone(),
        };
        serde_json::to_vec(&stored).expect("the applied state serializes to JSON")
    }

    /// Decodes the output of [`AppliedState::encode`].
    ///
    /// # Errors
    /// Fails if the JSON is malformed or the log ID is out of range.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let StoredAppliedState { log_id, membership, removed, batches } = serde_json::from_slice(bytes)?;
        let log_id = Option::<LogId>::from_form(log_id)?;
        let membership = StoredMembership::from_form(membership)?;
        if log_id.is_some_and(|id| id.index > INDEX_MAX || id.leader_id.term > INDEX_MAX) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the applied log ID {log_id:?} is out of range"),
            ));
        }
        Ok(Self { log_id, membership, removed, batches })
    }

    /// Returns the current and removed members.
    pub fn cluster_members(&self) -> ClusterMembers {
        ClusterMembers { membership: self.membership.clone(), removed: self.removed.clone() }
    }

    /// Advances past `entry`. Returns true if it has commands to apply, and false if it has none or
    /// its batch is a duplicate, or was abandoned or overtaken.
    pub fn advance(&mut self, entry: &Entry) -> bool {
        self.log_id = Some(entry.log_id);
        match &entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Normal(proposal) => {
                let (session, sequence, _) = proposal.parts();
                self.record_batch(session, sequence, entry.log_id.index)
            }
            EntryPayload::Membership(membership) => {
                self.set_membership(StoredMembership::new(Some(entry.log_id), membership.clone()));
                false
            }
        }
    }

    /// Decodes a WAL entry and [advances](AppliedState::advance) past it. Returns the commands to
    /// apply.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn advance_raw(&mut self, entry: LogEntry) -> io::Result<Vec<Command>> {
        let entry = from_wal_entry(entry)?;
        let is_new = self.advance(&entry);
        match &entry.payload {
            EntryPayload::Normal(proposal) if is_new => Command::decode_batch(proposal.parts().2)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)),
            EntryPayload::Normal(_) | EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Vec::new()),
        }
    }

    /// Records a batch. Returns false if the session has already applied this or a later batch.
    fn record_batch(&mut self, session: u64, sequence: u64, index: u64) -> bool {
        let last = self.batches.get(&session);
        if last.is_some_and(|last| sequence <= last.sequence) {
            return false;
        }
        if last.is_none() && self.batches.len() >= SESSIONS_MAX {
            let oldest = self.batches.iter().min_by_key(|(_, last)| last.index).map(|(&session, _)| session);
            oldest.map(|oldest| self.batches.remove(&oldest));
        }
        self.batches.insert(session, LastBatch { sequence, index });
        true
    }

    /// Adopts a newer membership and marks the members that it lacks as removed.
    pub fn set_membership(&mut self, membership: StoredMembership) {
        let removed = self.membership.nodes().map(|(&id, _)| id).filter(|id| membership.get_node(id).is_none());
        self.removed.extend(removed.collect::<Vec<_>>());
        self.membership = membership;
    }
}

/// The current and former members of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterMembers {
    /// The newest membership among the applied entries.
    pub membership: StoredMembership,
    /// IDs of removed members.
    pub removed: BTreeSet<u64>,
}

/// A state loaded from a manifest or a snapshot file.
#[derive(Default)]
pub struct LoadedState {
    /// The key-value store.
    pub store: Store,
    /// The Raft metadata that belongs to `store`.
    pub applied_state: AppliedState,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resent_batch_is_applied_once() {
        let mut applied_state = AppliedState::default();
        assert!(
            applied_state.record_batch(1, 1, 10) && applied_state.record_batch(2, 1, 11),
            "sessions are independent"
        );
        assert!(!applied_state.record_batch(1, 1, 12), "a duplicate is skipped");
        assert!(applied_state.record_batch(1, 3, 13), "batch 2 was abandoned");
        assert!(!applied_state.record_batch(1, 2, 14), "an abandoned batch is skipped");
        let mut applied_state = AppliedState::decode(&applied_state.encode()).unwrap();
        assert!(
            !applied_state.record_batch(1, 3, 15) && applied_state.record_batch(1, 4, 15),
            "sessions survive a restart"
        );
    }

    #[test]
    fn least_recently_active_session_is_evicted_first() {
        let mut applied_state = AppliedState::default();
        for session in 0..SESSIONS_MAX as u64 {
            assert!(applied_state.record_batch(session, 1, session));
        }
        assert!(applied_state.record_batch(0, 2, 1000), "session 0 is active again");
        assert!(applied_state.record_batch(5000, 1, 1001));
        assert_eq!(applied_state.batches.len(), SESSIONS_MAX);
        assert!(!applied_state.record_batch(0, 2, 1002) && !applied_state.batches.contains_key(&1));
    }

    #[test]
    fn applied_state_without_sessions_decodes() {
        let old = br#"{"log_id":null,"membership":{"log_id":null,"membership":{"configs":[],"nodes":{}}}}"#;
        assert!(AppliedState::decode(old).unwrap().batches.is_empty());
    }
}
