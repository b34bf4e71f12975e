//! The range of entries in the WAL, and the rules that check a stored state against it. Recovery
//! applies the same rules to the manifest and to the files of earlier releases.

use std::sync::Arc;

use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::LogId;
use kelson_store::storage::wal::{Wal, WalState};

use crate::bootstrap::Error;
use crate::raft::log_store::LogStore;

/// The range of entries that the WAL covers.
pub(super) struct Span {
    /// The last entry that was purged; 0 if none was.
    pub purged: u64,
    /// Index of the last entry; 0 if there is none.
    pub last: u64,
    /// Log ID of the last purged entry.
    pub(crate) purged_id: Option<LogId>,
    /// `None` if the data directory stores no member ID.
    pub member_id: Option<u64>,

    pub wal: Arc<Wal>,
}

impl Span {
    /// Returns the span of a scanned WAL. Fails if its vote or log IDs cannot be decoded.
    pub(crate) fn new(wal: &Arc<Wal>, recovered: &WalState, member_id: Option<u64>) -> Result<Self, Error> {
        // Only to decode the log ids; the node creates its own.
        let log_store = LogStore::new(wal.clone(), recovered).map_err(|error| Error::Recovery(error.to_string()))?;
        let (purged_id, last) = (log_store.purged(), log_store.last_index());
        Ok(Self { purged: purged_id.map_or(0, |id| id.index), last, purged_id, member_id, wal: wal.clone() })
    }

    /// The term of an entry, if the WAL still has it and can read it.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if let Some(purged) = self.purged_id.filter(|id| id.index == index) {
            return Some(purged.leader_id.term);
        }
        let entries = self.wal.read(index, index + 1, 1).ok()?;
        entries.first().filter(|entry| entry.index == index).map(|entry| entry.term)
    }

    /// Returns true if this member is the only voter in `state`.
    pub(crate) fn is_sole_voter(&self, state: &AppliedState) -> bool {
        match self.member_id {
            Some(member_id) => state.membership.voter_ids().all(|voter| voter == member_id),
            None => state.membership.membership().nodes().nth(1).is_none(),
        }
    }

    /// Returns true if `state` proves that the WAL has lost entries.
    ///
    /// A sole voter applies an entry only after it is durable in its own WAL. Any other member may
    /// have applied entries that only its peers held, or that came in a snapshot.
    pub(crate) fn has_lost_entries(&self, state: &AppliedState) -> bool {
        let Some(applied) = state.log_id else { return false };
        // --force-new-cluster writes the state without the other members before it writes the WAL.
        let is_forced = applied.index == self.last + 1 && *state.membership.log_id() == state.log_id;
        self.is_sole_voter(state)
            && !is_forced
            && (applied.index > self.last
                || self.term_at(applied.index).is_some_and(|term| term < applied.leader_id.term))
    }

    /// Fails if `state` proves that the WAL has lost entries. `source` names the state in the
    /// error.
    pub(crate) fn check_covers(&self, source: &str, state: &AppliedState) -> Result<(), Error> {
        let Some(applied) = state.log_id else { return Ok(()) };
        if !self.has_lost_entries(state) {
            return Ok(());
        }
        let reason = format!(
            "the WAL ends with entry {} and lacks entry {} of term {}, which {source} has applied, so its newest \
             segment is missing or an older copy",
            self.last, applied.index, applied.leader_id.term
        );
        Err(self.wal.lost_tail_error(reason).into())
    }

    /// Returns true if the WAL has a later term at the applied index of `state`. An applied entry
    /// is never replaced, so the state belongs to a diverged history, such as the one before a
    /// restore.
    pub(crate) fn has_diverged(&self, state: &AppliedState) -> bool {
        state
            .log_id
            .is_some_and(|applied| self.term_at(applied.index).is_some_and(|term| term > applied.leader_id.term))
    }

    /// Checks that the WAL can be replayed on top of `state`.
    pub(crate) fn check_continues(&self, state: &AppliedState) -> Result<(), String> {
        let applied = state.index();
        if applied < self.purged {
            return Err(format!("it ends at entry {applied}, but the WAL begins after entry {}", self.purged));
        }
        if self.has_lost_entries(state) {
            return Err(format!("it has applied entry {applied}, which the WAL lacks"));
        }
        if self.has_diverged(state) {
            return Err(format!("it is from another history: the WAL has a later term at entry {applied}"));
        }
        Ok(())
    }
}
