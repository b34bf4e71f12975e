//! The lease workload. A client grants a lease, attaches keys and keeps it alive for a while. It
//! then revokes the lease or lets it expire, polling the TTL throughout.

use super::script::{MILLISECOND, SECOND, Script, Step, put_leased};
use crate::history::op::{Op, Request};
use crate::rng::Rng;

/// The shortest TTL by default, which is etcd's minimum.
const TTL_SECONDS_MIN: u64 = 2;
/// The longest TTL exceeds the shortest one by this much.
const TTL_SPREAD_SECONDS: u64 = 2;
/// Maximum number of keys per lease.
const KEYS_MAX: u64 = 3;
/// Maximum number of keep-alives per lease.
const RENEWALS_MAX: u64 = 5;
/// The key prefix.
pub const PREFIX: &str = "leased/";

/// Derives a unique lease ID from an operation ID. The factor avoids small IDs that other clients
/// may choose.
pub(super) fn lease_id(operation: u64) -> i64 {
    operation as i64 * 1009 + 7
}

/// A client that holds one lease at a time.
pub struct Lease {
    process: u32,
    rng: Rng,
    ttl_seconds_min: u64,
    plan: Vec<Step>,
}

impl Lease {
    /// Creates the script of one client.
    pub fn new(process: u32, rng: Rng) -> Self {
        Self { process, rng, ttl_seconds_min: TTL_SECONDS_MIN, plan: Vec::new() }
    }

    /// Sets the shortest TTL.
    #[must_use]
    pub fn with_shortest_ttl(self, ttl_seconds_min: u64) -> Self {
        Self { ttl_seconds_min, ..self }
    }

    /// Returns the steps of one lease's lifecycle, in reverse order.
    fn lifecycle(&mut self, id: u64) -> Vec<Step> {
        let lease = lease_id(id);
        let ttl = self.rng.between(self.ttl_seconds_min, self.ttl_seconds_min + TTL_SPREAD_SECONDS);
        let mut steps = vec![Step::Send(Request::Grant(lease, ttl as i64))];
        for n in 0..self.rng.between(1, KEYS_MAX) {
            steps.push(Step::Send(put_leased(&format!("{PREFIX}{}/{n}", self.process), id.to_string(), lease)));
        }
        for _ in 0..self.rng.below(RENEWALS_MAX + 1) {
            steps.push(Step::Wait(ttl * SECOND / 3));
            steps.push(Step::Send(Request::KeepAlive(lease)));
            steps.push(Step::Send(Request::TimeToLive(lease)));
        }
        if self.rng.chance(0.4) {
            steps.push(Step::Send(Request::Revoke(lease)));
        } else {
            for _ in 0..8 {
                steps.push(Step::Wait(ttl * SECOND / 5 + 100 * MILLISECOND));
                steps.push(Step::Send(Request::TimeToLive(lease)));
            }
        }
        steps.push(Step::Send(Request::list(&format!("{PREFIX}{}/", self.process))));
        steps.reverse();
        steps
    }
}

impl Script for Lease {
    fn next(&mut self, id: u64, _: u64) -> Step {
        if self.plan.is_empty() {
            self.plan = self.lifecycle(id);
        }
        self.plan.pop().expect("a lease lifecycle has at least one step")
    }

    fn learn(&mut self, op: &Op) {
        // Without the lease, the remaining steps would be rejected.
        if matches!(op.request, Request::Grant(..)) && op.reply().is_none() {
            self.plan.clear();
        }
    }
}
