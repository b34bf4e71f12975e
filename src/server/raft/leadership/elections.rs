//! [`Elections`]: decides whether this member may campaign. The guards pause or disable elections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::raft::replica::Replica;

/// Owns openraft's election switch, and the reasons for which it is off.
pub(in crate::raft) struct Elections {
    replica: Arc<Replica>,
    /// See [`Elections::disable_elections`].
    may_campaign: AtomicBool,
    is_paused: AtomicBool,
}

impl Elections {
    pub(crate) fn new(replica: &Arc<Replica>) -> Self {
        Self { replica: replica.clone(), may_campaign: AtomicBool::new(true), is_paused: AtomicBool::new(false) }
    }

    /// Stops this member from campaigning, so that it becomes the leader only by a transfer.
    pub(crate) fn disable_elections(&self) {
        self.may_campaign.store(false, Ordering::Relaxed);
        self.replica.raft.runtime_config().elect(false);
    }

    /// Pauses or resumes campaigning. Resuming does not undo [`Elections::disable_elections`].
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
        self.replica.raft.runtime_config().elect(!is_paused && self.may_campaign.load(Ordering::Relaxed));
    }

    /// Returns true while this member leaves a slow election time to finish.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }
}
