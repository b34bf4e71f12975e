//! Hooks through which the simulator observes a member's log and state as they change.

use std::collections::BTreeSet;

use kelson_store::state::Store;
use kelson_store::storage::wal::LogEntry;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;

use super::Node;

/// Receives each step of a member synchronously. Must not block or call into the node.
pub trait Observer: Send + Sync {
    /// Called when `entries` are submitted to the WAL.
    fn appended(&self, entries: &[LogEntry]);
    /// Called after `entry` was applied to `store`.
    fn applied(&self, entry: &LogEntry, store: &Store);
    /// Called after a snapshot that ends at `index` and `term` has replaced the state.
    fn installed(&self, index: u64, term: u64, store: &Store);
}

/// This member's role according to openraft, without leadership confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Role {
    /// The current term.
    pub term: u64,
    /// True if this member is the leader of `term`.
    pub is_leader: bool,
    /// Index of the last log entry.
    pub last_index: u64,
}

impl Node {
    /// Returns the voters of the applied membership, or `None` while it is joint.
    pub fn settled_voters(&self) -> Option<BTreeSet<u64>> {
        self.membership_id().map(|_| self.voters())
    }

    /// Returns this member's role according to openraft.
    pub fn role(&self) -> Role {
        let server = self.replica.raft.server_metrics().borrow_watched().clone();
        let is_leader = server.state == ServerState::Leader && server.vote.is_committed();
        Role { term: server.vote.leader_id().term(), is_leader, last_index: self.replica.log_store.last_index() }
    }
}

#[cfg(not(debug_assertions))]
compile_error!("the simulation checks invariants with debug assertions; enable them for kelson in this profile");
