//! Whether a leader goes on from what this member has applied.
//!
//! Members that were restored from a snapshot are strangers to each other ([`super::amnesia`]), so that most of a cluster may be restored
//! and elect a leader, while one was away. When that one comes back it has what it applied since the snapshot. openraft takes
//! whatever lies at or before the last committed entry for the same as the leader's, compares nothing there, and goes on
//! behind it: the member would differ from all others from then on, and nobody would notice.
//!
//! **The ids of entries show it.** Let this member's last applied entry be of term t at index i. Whom it may follow has all that was
//! committed before, this entry as well, and terms never fall along a log: up to i such a leader has no entry of a later term than
//! t. A restored cluster has: it leaves out [some](terms_left_out) behind its snapshot, so that its own entries are of later terms than all
//! that the one before it has written. So whoever speaks of such an entry goes on from another past. This member then takes
//! nothing from it and ends, and its data stays as it was.
//!
//! That is certain only of a leader whose term is not behind this member's vote. One that was deposed may well have entries where
//! others were committed, and is not followed anyway.
//!
//! A member that had applied no more than the snapshot has the same past, and follows. So does one that is sent a snapshot of
//! a later entry, for that takes the place of all it had.
//!
//! The names in a list of members would tell it, too, as they tell a restored member. But a list may lag, a leader would have to
//! confirm it, and it would have to be asked for again after each time out of reach, before anything else is heard. The ids
//! come with every message.

use std::sync::{Arc, OnceLock};

use openraft::raft::AppendEntriesRequest;

use crate::persist::raft_types::{LogId, TypeConfig, Vote};
use crate::raft::applier::Applier;
use crate::raft::log_store::LogStore;

/// Terms between a snapshot and the first leader of the cluster that begins from it now: as many as minutes have passed since 1970.
/// That is more than anybody was elected in since it was taken, and more than the last time that somebody began from it.
pub fn restore_term_gap(unix_millis: u64) -> u64 {
    unix_millis / 60_000
}

/// This member and a leader do not go on from the same past.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("leader {leader:x} has a different entry {index} than this member has applied")]
pub struct Divergence {
    /// Who leads.
    pub leader: u64,
    /// The entry by which it was noticed.
    pub index: u64,
}

/// What this member has applied, to be compared with what leaders have. Clones share it.
#[derive(Clone)]
pub struct DivergenceGuard {
    applier: Arc<Applier>,
    log_store: LogStore,
    divergence: Arc<OnceLock<Divergence>>,
}

impl DivergenceGuard {
    /// Of a member that may yet apply more.
    pub fn new(applier: Arc<Applier>, log_store: LogStore) -> Self {
        Self { applier, log_store, divergence: Arc::default() }
    }

    /// Compares everything that a leader's message speaks of.
    ///
    /// # Errors
    /// [`Parted`]; the member must end, and openraft must not see the message.
    pub fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Divergence> {
        let referenced = [request.prev_log_id, request.leader_commit].into_iter().flatten();
        self.check(&request.vote, referenced.chain(request.entries.iter().map(|entry| entry.log_id)))
    }

    /// Compares entries that are in the log of the leader with this vote.
    ///
    /// # Errors
    /// As [`Past::check_append`].
    pub fn check(&self, vote: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), Divergence> {
        // The index first: then the term is that of the entry there, or a later one.
        let index = self.applier.applied_index();
        let term = self.applier.applied_term();
        // At 0 a log begins, or nothing is applied yet.
        let conflicts = |id: &LogId| (1..=index).contains(&id.index) && id.leader_id.term > term;
        let Some(conflict) = entries.into_iter().find(conflicts) else { return Ok(()) };
        // Read behind the above: whoever had it committed was elected in this term, or before.
        if self.log_store.vote().is_some_and(|own| own.leader_id.term > vote.leader_id.term) {
            return Ok(());
        }
        let divergence = Divergence { leader: vote.leader_id.voted_for, index: conflict.index };
        Err(*self.divergence.get_or_init(|| divergence))
    }

    /// Whether any leader has gone on from another past.
    pub fn divergence(&self) -> Option<Divergence> {
        self.divergence.get().copied()
    }
}
