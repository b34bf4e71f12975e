//! Checkers: pure functions that find anomalies in a client history and the observed server state.
//! [`judge`] selects them by workload, and crash runs use [`durability`].

pub mod api;
pub mod append;
pub mod bench;
pub mod calm;
pub mod context;
pub mod counterexample;
pub mod durability;
pub mod finding;
pub mod graph;
pub mod judge;
pub mod lease;
pub mod live;
pub mod liveness;
pub mod lock;
pub mod members;
pub mod migration;
#[cfg(test)]
mod mutation_tests;
pub mod once;
pub mod order;
pub mod pairs;
pub mod permissions;
pub mod recovery;
pub mod reflector;
pub mod revisions;
pub mod search;
pub mod served;
pub mod set;
pub mod support;
pub mod totals;
pub mod visible;
pub mod watch;
pub mod wr;

use serde::Serialize;

/// A kind of violation. Each corresponds to one of etcd's API guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// An acknowledged write is missing.
    LostWrite,
    /// The current revision is lower than a previously observed revision.
    RevisionWentBack,
    /// An acknowledged write was applied at a different revision, or twice.
    WrongRevision,
    /// A transaction was applied partially or with the wrong effect.
    HalfTransaction,
    /// A rejected request took effect.
    RefusedButApplied,
    /// An invalid request was acknowledged.
    AcceptedDoomed,
    /// No pending request explains a change. One example is a write that an earlier observation
    /// showed to be absent.
    Unexplained,
    /// A revision has no events.
    Hole,
    /// An event verified after an earlier restart has changed or disappeared.
    HistoryChanged,
    /// An event's create revision, mod revision, version or lease is inconsistent with earlier
    /// events.
    WrongFields,
    /// A read disagrees with the state at its revision.
    WrongRead,
    /// Revision order contradicts real-time order.
    WrongOrder,
    /// A full scan differs from the result of replaying all events.
    StateDiffers,
    /// A lease was lost, reappeared, or has the wrong keys or TTL.
    Lease,
    /// The keys of a lease were deleted before its TTL had passed, and no request explains it.
    EarlyExpiry,
    /// A compaction was lost, or happened without being requested.
    Compaction,
    /// The `HashKV` result for a revision changed.
    HashChanged,
    /// A response of the `api` workload differs from the model.
    ModelMismatch,
    /// The server failed to start or to become available in time.
    Unbootable,
    /// The server exited unexpectedly.
    Died,
}

/// A violation found in a crash run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The guarantee that was violated.
    pub kind: Kind,
    /// A description of the expected and observed behaviour.
    pub text: String,
}

impl Violation {
    /// Creates a violation with a description.
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{:?}: {}", self.kind, self.text)
    }
}
