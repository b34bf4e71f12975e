//! The interface of a workload client: a small state machine that yields requests and is told their
//! results.
//!
//! A script performs no I/O and reads no clock, so the same scripts run against real servers and
//! the simulator.

use crate::history::op::{Compare, Expected, Op, Put, Request, Txn};

/// One second in nanoseconds, the unit of script time.
pub const SECOND: u64 = 1_000_000_000;
/// One millisecond in nanoseconds.
pub const MILLISECOND: u64 = 1_000_000;

/// A client's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sends a request.
    Send(Request),
    /// Sleeps for this many nanoseconds.
    Wait(u64),
    /// Records that the client believed it held a lock from the given time until now. See
    /// [`Request::Hold`].
    Note(Request, u64),
}

/// An endless generator of one client's steps.
pub trait Script: Send {
    /// Returns the next step. `id` is its operation ID, and `now` is in nanoseconds since the run
    /// began.
    fn next(&mut self, id: u64, now: u64) -> Step;

    /// Receives the result of a request. Indeterminate requests are never retried.
    fn learn(&mut self, op: &Op);
}

/// Builds a comparison that holds if `key` was last modified at `mod_revision`. 0 means that the
/// key does not exist.
pub fn unchanged(key: &str, mod_revision: i64) -> Compare {
    Compare::equal(key, Expected::Mod(mod_revision))
}

/// Builds a transaction that executes `success` if all comparisons hold.
pub fn guarded(compare: Vec<Compare>, success: Vec<Request>) -> Request {
    Request::Txn(Txn { compare, success, failure: Vec::new() })
}

/// Builds a put that attaches the key to a lease.
pub fn put_leased(key: &str, value: impl Into<String>, lease: i64) -> Request {
    Request::Put(Put { key: key.into(), value: value.into(), lease, prev_kv: false })
}
