//! Divergence guard: detects a leader whose log conflicts with the entries that this member has
//! applied. Runs on every AppendEntries request and snapshot before openraft sees it.
//!
//! Restored members accept each other (see `restored_member`), so a majority can be restored from a
//! snapshot and elect a leader while one member is down. That member returns with the entries it
//! applied after the snapshot. openraft assumes that committed entries match the leader's and does
//! not compare them, so the member would diverge silently.
//!
//! # Detection
//!
//! Let the last applied entry have term `t` and index `i`. A legitimate leader has every committed
//! entry (Raft thesis, §3.6), and terms never decrease along a log. Up to `i`, such a leader
//! therefore has no entry with a term above `t`. A restored cluster does, because it [skips
//! terms](restore_term_gap) to get above all terms of the old cluster. A message that mentions such
//! an entry proves a diverged history. This member rejects the message and exits with its data
//! unchanged.
//!
//! The argument holds only if the leader's term is at least that of this member's vote. A deposed
//! leader may have uncommitted entries at committed indexes, and Raft rejects it anyway.
//!
//! A member that applied nothing beyond the snapshot has not diverged, and follows the leader. So
//! does a member that receives a snapshot at a later index, which replaces its entire state.
//!
//! # Why not compare member lists
//!
//! Published member names would also reveal a restore, as they do in `restored_member`. But a list
//! can be stale, needs a leader's confirmation, and would have to be fetched again after each
//! disconnect, before any other message. Log IDs come with every message.

use std::sync::{Arc, OnceLock};

use kelson_store::persist::raft_types::{LogId, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;

use crate::raft::applier::Applier;
use crate::raft::log_store::LogStore;

/// Returns the number of terms that a cluster skips when it starts from a snapshot: the minutes
/// since the Unix epoch. This exceeds both the number of elections since the snapshot and the gap
/// of any earlier restore.
pub(crate) fn restore_term_gap(unix_millis: u64) -> u64 {
    unix_millis / 60_000
}

/// Evidence that a leader's history has diverged from this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("leader {leader:x} has a different entry {index} than this member has applied")]
pub struct Divergence {
    /// The leader's member ID.
    pub leader: u64,
    /// Index of the conflicting entry.
    pub index: u64,
}

/// Compares a leader's log IDs with this member's applied position. Clones share their state.
#[derive(Clone)]
pub(crate) struct DivergenceGuard {
    applier: Arc<Applier>,
    log_store: LogStore,
    divergence: Arc<OnceLock<Divergence>>,
}

impl DivergenceGuard {
    /// Creates a guard that tracks the position of `applier`.
    pub(crate) fn new(applier: Arc<Applier>, log_store: LogStore) -> Self {
        Self { applier, log_store, divergence: Arc::default() }
    }

    /// Checks every log ID in an AppendEntries request.
    ///
    /// # Errors
    /// On a [`Divergence`], the member must exit and openraft must not see the request.
    pub(crate) fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Divergence> {
        let referenced = [request.prev_log_id, request.leader_commit].into_iter().flatten();
        self.check(&request.vote, referenced.chain(request.entries.iter().map(|entry| entry.log_id)))
    }

    /// Checks log IDs from the log of the leader with `vote`.
    ///
    /// # Errors
    /// See [`DivergenceGuard::check_append`].
    pub(crate) fn check(&self, vote: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), Divergence> {
        // Read the index first, so that the term is at least that of the entry at this index.
        let index = self.applier.applied_index();
        let term = self.applier.applied_term();
        // Skip index 0, which is the start of a log or means that nothing is applied.
        let conflicts = |id: &LogId| (1..=index).contains(&id.index) && id.leader_id.term > term;
        let Some(conflict) = entries.into_iter().find(conflicts) else { return Ok(()) };
        // Read the vote last, so that its term is at least that of the leader that committed the
        // applied entry.
        if self.log_store.vote().is_some_and(|own| own.leader_id.term > vote.leader_id.term) {
            return Ok(());
        }
        let divergence = Divergence { leader: vote.leader_id.voted_for, index: conflict.index };
        Err(*self.divergence.get_or_init(|| divergence))
    }

    /// Returns the first divergence detected, if any.
    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.divergence.get().copied()
    }
}
