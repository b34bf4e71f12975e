//! How far a member has applied its log. It is kept with the state, in the checkpoint and in snapshot files, and moves on
//! with it, entry by entry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::raft_types::{Entry, LogId, StoredMembership};
use crate::raft::log_store::from_wal_entry;
use crate::state::{Command, Store};
use crate::storage::wal::{INDEX_MAX, LogEntry};

/// How far the log has been applied, together with the membership it holds.
#[derive(Clone, Debug, Default)]
pub struct AppliedState {
    /// Last applied entry.
    pub log_id: Option<LogId>,
    /// Newest membership among the applied entries.
    pub membership: StoredMembership,
    /// Members that were removed; they never return.
    pub removed: BTreeSet<u64>,
    /// The last batch of each proposing process.
    pub batches: BTreeMap<u64, LastBatch>,
}

/// How far the checkpoint holds a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurablePosition {
    /// The last entry of the log.
    pub index: u64,
    /// The last revision; 0 while it holds nothing.
    pub revision: i64,
    /// Up to which compaction nothing is left to be dropped, there and in memory.
    pub compacted: i64,
}

/// How far a process's batches have been applied. It proposes them one after the other, so that one which is not newer
/// has been applied already, or was given up for a newer one: whoever has no answer may send a batch again, to whichever
/// member leads by then, and it is applied once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBatch {
    /// Its number.
    pub sequence: u64,
    /// The log entry it came with.
    pub index: u64,
}

/// Processes whose batches are remembered; those that were silent longest are forgotten first. Far more than there are
/// members, and one that is forgotten would have to repeat a batch from before so many starts.
const SESSIONS_MAX: usize = 256;

/// As it is stored.
#[derive(Serialize, Deserialize)]
struct StoredAppliedState {
    log_id: Option<LogId>,
    membership: StoredMembership,
    #[serde(default)]
    removed: BTreeSet<u64>,
    #[serde(default)]
    batches: BTreeMap<u64, LastBatch>,
}

impl AppliedState {
    /// The bytes kept in the checkpoint and in snapshot files.
    pub fn encode(&self) -> Vec<u8> {
        let stored = StoredAppliedState {
            log_id: self.log_id,
            membership: self.membership.clone(),
            removed: self.removed.clone(),
            batches: self.batches.clone(),
        };
        serde_json::to_vec(&stored).expect("the applied state serializes to JSON")
    }

    /// Reads the bytes.
    ///
    /// # Errors
    /// When they are none.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let StoredAppliedState { log_id, membership, removed, batches } = serde_json::from_slice(bytes)?;
        if log_id.is_some_and(|id: LogId| id.index > INDEX_MAX || id.leader_id.term > INDEX_MAX) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the applied log ID {log_id:?} is out of range"),
            ));
        }
        Ok(Self { log_id, membership, removed, batches })
    }

    /// Who is in the cluster.
    pub fn cluster_members(&self) -> ClusterMembers {
        ClusterMembers { membership: self.membership.clone(), removed: self.removed.clone() }
    }

    /// Moves on by an entry. Whether its commands are to be applied: not when it has none, nor when its batch was applied
    /// before, or given up for a newer one of the same process.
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

    /// As [`AppliedState::advance`], by an entry as it lies in the log; gives the commands that are to be applied.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn advance_raw(&mut self, entry: LogEntry) -> io::Result<Vec<Command>> {
        let entry = from_wal_entry(entry)?;
        let is_new = self.advance(&entry);
        match &entry.payload {
            EntryPayload::Normal(proposal) if is_new => Command::decode_batch(proposal.parts().2)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)),
            EntryPayload::Normal(_) | EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Vec::new()),
        }
    }

    /// Notes a batch.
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

    /// Takes over a newer membership; whoever is not in it any more is removed.
    pub(crate) fn set_membership(&mut self, membership: StoredMembership) {
        let removed = self.membership.nodes().map(|(&id, _)| id).filter(|id| membership.get_node(id).is_none());
        self.removed.extend(removed.collect::<Vec<_>>());
        self.membership = membership;
    }
}

/// Who is in the cluster, and who was.
#[derive(Clone, Debug, Default)]
pub struct ClusterMembers {
    /// The newest membership among the applied entries.
    pub membership: StoredMembership,
    /// Members that were removed.
    pub removed: BTreeSet<u64>,
}

/// A state that was read from a checkpoint or a snapshot.
pub struct LoadedState {
    /// The state at that index.
    pub store: Store,
    /// How far the log was applied to it.
    pub applied_state: AppliedState,
}

impl DurablePosition {
    /// A checkpoint that holds all of a state.
    pub fn of(loaded: &LoadedState) -> Self {
        let index = loaded.applied_state.log_id.map_or(0, |id| id.index);
        Self { index, revision: loaded.store.revision(), compacted: 0 }
    }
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
