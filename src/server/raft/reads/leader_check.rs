//! Leadership confirmation for lease renewals. Each check uses a ReadIndex round (see `reads`)
//! that starts after the check was requested.
//!
//! A round costs the cluster ten times as much as a renewal, so concurrent callers share one. The
//! task yields to the scheduler while more callers keep arriving. It does not use a timer, because
//! parking and waking the thread costs more than the rounds saved. On slow links, rounds overlap
//! (`base::rounds`). Checks do not pass through the queue of reads, which would pace them twice.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::rounds;
use tokio::sync::{mpsc, oneshot};

use super::Reads;
use crate::raft::leadership::LeaderTracker;
use crate::raft::replica::Replica;

/// Maximum number of yields before a round starts.
const YIELDS_MAX: usize = 16;

/// Receives the start time of the round that confirmed leadership. Dropped if the check fails.
pub(crate) type Waiter = rounds::Waiter<(), Duration>;

/// Owns the queue of callers that wait for the next leadership check.
pub(in crate::raft) struct LeaderChecks {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    reads: Arc<Reads>,
    queue: mpsc::Sender<Waiter>,
}

impl LeaderChecks {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        tracker: &Arc<LeaderTracker>,
        reads: &Arc<Reads>,
        queue: mpsc::Sender<Waiter>,
    ) -> Self {
        Self { replica: replica.clone(), tracker: tracker.clone(), reads: reads.clone(), queue }
    }

    /// Confirms that this member was the leader at the time of the call, even if the process was
    /// just paused for minutes with requests queued. Returns the clock time at which the
    /// confirmation started, or `None` if this member is not the leader.
    ///
    /// Any successor is elected after the returned time, and gives each lease its full TTL plus one
    /// election timeout. For one election timeout after the returned time, it is therefore safe to
    /// renew a lease for its full TTL.
    pub(crate) async fn confirm_leadership(&self) -> Option<Duration> {
        if self.tracker.is_sole_voter_leader() {
            return Some(self.replica.meter().clock.now());
        }
        if !self.tracker.is_leader() {
            return None;
        }
        let (waiter, started_at) = oneshot::channel();
        self.queue.try_send(((), waiter)).ok()?;
        started_at.await.ok()
    }

    /// Serves leadership checks. Runs once per member.
    pub(crate) async fn run_leader_checks(&self, queue: mpsc::Receiver<Waiter>) {
        rounds::run(&self.replica.meter().clock, queue, YIELDS_MAX, |waiters| self.serve_leader_checks(waiters)).await;
    }

    /// Runs one round for `waiters`. On failure they are dropped, and the callers retry.
    async fn serve_leader_checks(&self, waiters: Vec<Waiter>) -> rounds::Outcome<(), Duration> {
        let Some(started_at) = self.leader_check_round().await else { return Err(Vec::new()) };
        for ((), waiter) in waiters {
            // The caller may have been cancelled.
            waiter.send(started_at).ok();
        }
        Ok(())
    }

    async fn leader_check_round(&self) -> Option<Duration> {
        // Leadership may have been lost while the callers were queued.
        if !self.tracker.is_leader() {
            return None;
        }
        let started_at = self.replica.meter().clock.now();
        tokio::time::timeout(self.replica.election_timeout(), self.reads.confirmed_index()).await.ok()??;
        Some(started_at)
    }
}
