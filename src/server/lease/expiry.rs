//! The expiry task, which proposes a revocation for each expired lease.
//!
//! Revocations are not rate limited. Each round handles every lease that is due, with a bounded
//! number of proposals in flight. The proposal batcher merges them into a few log entries.

use std::future::{Future, ready};
use std::time::Duration;

use futures_util::StreamExt;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{self, ApplyResult, Command};

use super::{Lessor, TICK};
use crate::raft::{self, Node};

/// Maximum number of revocation proposals in flight.
const IN_FLIGHT_MAX: usize = 1024;

impl Lessor {
    /// Tracks leadership and revokes expired leases until the future is dropped.
    ///
    /// Timers run only on the leader, and a revocation takes effect only if this member proposes it
    /// without having lost leadership in between. A member that was paused during another leader's
    /// term has missed that term's renewals.
    pub async fn run(&self, node: &Node, grace: Duration) -> ! {
        let mut leadership = node.watch_leadership();
        let mut promoted_term = None;
        let mut was_replica = false;
        loop {
            let current = *leadership.borrow_and_update();
            let leader_term = current.is_leading.then_some(current.term);
            // The timers run out on a replica, so they restart before this task acts on them again.
            let is_replica = node.store().is_replica();
            if leader_term != promoted_term || is_replica != was_replica {
                was_replica = is_replica;
                promoted_term = leader_term;
                match leader_term {
                    Some(_) => {
                        let store = node.store().clone();
                        self.promote(grace, store.lease_count(), Box::new(move |id, max| store.leases_from(id, max)));
                    }
                    None => self.demote(),
                }
            }
            if self.backfill_timers() {
                // Let Raft and the other tasks on this thread run.
                tokio::task::yield_now().await;
                continue;
            }
            if let Ok(Ok(())) = tokio::time::timeout(self.clock.until_next(TICK), leadership.changed()).await {
                continue;
            }
            if is_replica {
                continue;
            }
            // Without a quorum, a revocation can stay in flight indefinitely. Stop as soon as
            // leadership is lost, because a new leader may have reset every lease to its full TTL.
            tokio::select! {
                revoked = self.revoke_expired(|command| node.propose_as_leader(command)) => {
                    node.meter().metrics.lease.expired.inc_by(revoked);
                }
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// Revokes every lease that has expired by now. Returns the number revoked.
    pub(super) async fn revoke_expired<P, F>(&self, propose: P) -> u64
    where
        P: Fn(Command) -> F,
        F: Future<Output = Result<ApplyResult, raft::Error>>,
    {
        let mut revoked = 0;
        while let Some(expired) = self.poll_expired() {
            let found = expired.len();
            let proposed = futures_util::stream::iter(expired)
                .map(|id| propose(Command::LeaseRevoke(pb::LeaseRevokeRequest { id })))
                .buffer_unordered(IN_FLIGHT_MAX);
            let failures: Vec<String> = proposed
                .inspect(|result| revoked += u64::from(result.as_ref().is_ok_and(|applied| applied.response.is_ok())))
                .filter_map(|result| ready(retry_reason(result)))
                .collect()
                .await;
            if let Some(error) = failures.first() {
                tracing::warn!(
                    expired = found,
                    failed = failures.len(),
                    error,
                    "failed to revoke expired leases; retrying"
                );
                break;
            }
            // If the batch had no expired lease, nothing above has yielded to other tasks.
            tokio::task::yield_now().await;
        }
        revoked
    }
}

/// Returns the error for which a revocation must be retried, or `None` if the lease is gone, even
/// if another request revoked it.
fn retry_reason(result: Result<ApplyResult, raft::Error>) -> Option<String> {
    match result.map(|applied| applied.response) {
        Ok(Ok(_) | Err(state::Error::LeaseNotFound)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => Some(error.to_string()),
    }
}
