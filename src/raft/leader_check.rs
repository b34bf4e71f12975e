//! Leadership confirmation for lease renewals. Each check uses a ReadIndex round (see `read_index`)
//! that starts after the check was requested.
//!
//! A round costs the cluster ten times as much as a renewal, so concurrent callers share one. The
//! task yields to the scheduler while more callers keep arriving. It does not use a timer, because
//! parking and waking the thread costs more than the rounds saved. On slow links, rounds overlap
//! (`base::rounds`). Checks do not pass through the queue of reads, which would pace them twice.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::Node;
use crate::base::rounds;

/// Maximum number of yields before a round starts.
const YIELDS_MAX: usize = 16;

/// Receives the start time of the round that confirmed leadership. Dropped if the check fails.
type Waiter = rounds::Waiter<(), Duration>;

/// The receiving half of [`LeaderChecks`], for [`Node::run_leader_checks`].
pub struct CheckQueue(mpsc::Receiver<Waiter>);

/// The queue of callers waiting for the next leadership check.
pub struct LeaderChecks(mpsc::Sender<Waiter>);

impl LeaderChecks {
    /// Creates an empty queue and its receiving half.
    pub fn new() -> (Self, CheckQueue) {
        let (sender, receiver) = rounds::queue();
        (Self(sender), CheckQueue(receiver))
    }
}

impl Node {
    /// Confirms that this member was the leader at the time of the call, even if the process was
    /// just paused for minutes with requests queued. Returns the clock time at which the
    /// confirmation started, or `None` if this member is not the leader.
    ///
    /// Any successor is elected after the returned time, and gives each lease its full TTL plus one
    /// election timeout. For one election timeout after the returned time, it is therefore safe to
    /// renew a lease for its full TTL.
    pub async fn confirm_leadership(&self) -> Option<Duration> {
        if self.is_sole_voter_leader() {
            return Some(self.meter().clock.now());
        }
        if !self.is_leader() {
            return None;
        }
        let (waiter, started_at) = oneshot::channel();
        self.leader_checks.0.try_send(((), waiter)).ok()?;
        started_at.await.ok()
    }

    /// Serves leadership checks. Runs once per member.
    pub(super) async fn run_leader_checks(self: Arc<Self>, CheckQueue(queue): CheckQueue) {
        rounds::run(&self.meter().clock, queue, YIELDS_MAX, |waiters| self.serve_leader_checks(waiters)).await;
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
        if !self.is_leader() {
            return None;
        }
        let started_at = self.meter().clock.now();
        tokio::time::timeout(self.election_timeout(), self.confirmed_index()).await.ok()??;
        Some(started_at)
    }
}
