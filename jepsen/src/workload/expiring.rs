//! A client of migration runs that attaches keys to leases and never renews them. The server thus
//! keeps issuing revisions for a while after the clients are locked out.

use super::lease::lease_id;
use super::script::{MILLISECOND, Script, Step, put_leased};
use crate::history::op::{Op, Request};
use crate::rng::Rng;

/// The key prefix, which lies within that of the `lease` workload.
pub const PREFIX: &str = "leased/expiring/";
/// The longest TTL exceeds the shortest one by this much.
const TTL_SPREAD_SECONDS: u64 = 8;
/// The pause after each lease, in nanoseconds.
const PAUSE: u64 = 100 * MILLISECOND;

/// A client that grants one lease after another.
pub struct Expiring {
    ttl_seconds_min: u64,
    rng: Rng,
    /// The remaining steps for the current lease, in reverse order.
    plan: Vec<Step>,
}

impl Expiring {
    /// Creates the script.
    pub fn new(ttl_seconds_min: u64, rng: Rng) -> Self {
        Self { ttl_seconds_min, rng, plan: Vec::new() }
    }
}

impl Script for Expiring {
    fn next(&mut self, id: u64, _: u64) -> Step {
        self.plan.pop().unwrap_or_else(|| {
            let ttl = self.ttl_seconds_min + self.rng.between(0, TTL_SPREAD_SECONDS);
            Step::Send(Request::Grant(lease_id(id), ttl as i64))
        })
    }

    fn learn(&mut self, op: &Op) {
        if let (Request::Grant(lease, _), Some(_)) = (&op.request, op.reply()) {
            let put = put_leased(&format!("{PREFIX}{}", op.id), op.id.to_string(), *lease);
            self.plan = vec![Step::Wait(PAUSE), Step::Send(put)];
        }
    }
}
