//! Invariant: no lease expires early. A lease lasts at least its TTL from the time its last
//! acknowledged keep-alive was sent, allowing for clock drift.

use std::collections::{BTreeMap, BTreeSet};

use super::{InvariantResult, InvariantViolation};

const SECOND: u64 = 1_000_000_000;

/// Tracks leases as clients observe them. Times are in nanoseconds.
#[derive(Debug)]
pub struct Leases {
    /// Length of one second on the fastest member clock, in milliseconds.
    second_permille: u64,
    lifetimes: BTreeMap<i64, LeaseLifetime>,
    revoked: BTreeSet<i64>,
}

#[derive(Debug)]
struct LeaseLifetime {
    ttl: i64,
    renewed: u64,
}

impl Leases {
    /// Creates an empty tracker. `second_permille` is the length of one second on the fastest
    /// member clock, in milliseconds.
    pub fn new(second_permille: u64) -> Self {
        Self { second_permille, lifetimes: BTreeMap::new(), revoked: BTreeSet::new() }
    }

    /// Records an acknowledged grant that was invoked at `sent`.
    pub fn granted(&mut self, id: i64, ttl: i64, sent: u64) {
        self.lifetimes.insert(id, LeaseLifetime { ttl, renewed: sent });
    }

    /// Records an acknowledged keep-alive that was invoked at `sent`.
    pub fn renewed(&mut self, id: i64, sent: u64) {
        if let Some(lifetime) = self.lifetimes.get_mut(&id) {
            lifetime.renewed = lifetime.renewed.max(sent);
        }
    }

    /// Records that a client invoked a revoke.
    pub fn revoke_requested(&mut self, id: i64) {
        self.revoked.insert(id);
    }

    /// Records the first time that any member applies the lease's revocation.
    ///
    /// # Errors
    /// Fails if no client revoked the lease and its TTL has not elapsed.
    pub fn ends(&mut self, id: i64, now: u64) -> InvariantResult {
        let Some(lifetime) = self.lifetimes.remove(&id).filter(|_| !self.revoked.contains(&id)) else { return Ok(()) };
        let lasted = now.saturating_sub(lifetime.renewed);
        let least = lifetime.ttl.max(0) as u64 * SECOND / 1000 * self.second_permille;
        if lasted >= least {
            return Ok(());
        }
        let text =
            format!("lease {id:x} (TTL {} s) expired {lasted} ns after its last keep-alive was sent", lifetime.ttl);
        Err(InvariantViolation { invariant: "lease", text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_early_expiry_of_unrevoked_lease() {
        let mut leases = Leases::new(900);
        leases.granted(1, 2, SECOND);
        leases.renewed(1, 2 * SECOND);
        assert!(leases.ends(1, 3 * SECOND).is_err());
        leases.granted(2, 2, SECOND);
        assert_eq!(leases.ends(2, SECOND + 1_800_000_000), Ok(()), "a fast clock");
        leases.granted(3, 2, SECOND);
        leases.revoke_requested(3);
        assert_eq!(leases.ends(3, SECOND), Ok(()));
        assert_eq!(leases.ends(4, 0), Ok(()), "unacknowledged grant");
    }
}
