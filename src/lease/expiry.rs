//! Expiring: the task that proposes the revocation of every lease whose time is over.
//!
//! There is no cap on leases per second: a round takes all that are due, a bounded number of them proposed at the same
//! time, which the open batch joins into a few log entries.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::time::Duration;

use futures_util::StreamExt;

use super::{Lessor, TICK};
use crate::proto::etcdserverpb as pb;
use crate::raft::{self, Node};
use crate::state::{self, ApplyResult, Command};

/// Revocations proposed at the same time.
const IN_FLIGHT_MAX: usize = 1024;

impl Lessor {
    /// Follows the leadership and revokes what expires, for ever; dropping the future ends it. Only the leader's clocks
    /// run, and only what it proposes itself, having led ever since, ends a lease: whoever was asleep while another led
    /// knows nothing of the renewals meanwhile.
    pub async fn run(&self, node: &Node, grace: Duration) -> Infallible {
        let mut leadership = node.watch_leadership();
        let mut promoted_term = None;
        loop {
            let current = *leadership.borrow_and_update();
            let leader_term = current.is_leading.then_some(current.term);
            if leader_term != promoted_term {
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
                // Raft and others of this thread have their turn.
                tokio::task::yield_now().await;
                continue;
            }
            if let Ok(Ok(())) = tokio::time::timeout(self.clock.until_next(TICK), leadership.changed()).await {
                continue;
            }
            // A revocation can be under way for as long as there is no quorum. The clocks must stop as soon as this member
            // does not lead any more: meanwhile another one may have given every lease its whole TTL again.
            tokio::select! {
                revoked = self.revoke_expired(|command| node.propose_as_leader(command)) => {
                    node.meter().metrics.lease.expired.inc_by(revoked);
                }
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// One round: everything that has expired by now. How many leases it ended.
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
                tracing::warn!(found, unsettled = failures.len(), error, "failed to revoke expired leases; retrying");
                break;
            }
            // Where none had expired, nothing above waited; others of this thread must have their turn.
            tokio::task::yield_now().await;
        }
        revoked
    }
}

/// Why a revocation has to be proposed again; `None` when the lease is gone, whoever revoked it.
fn retry_reason(result: Result<ApplyResult, raft::Error>) -> Option<String> {
    match result.map(|applied| applied.response) {
        Ok(Ok(_) | Err(state::Error::LeaseNotFound)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => Some(error.to_string()),
    }
}
