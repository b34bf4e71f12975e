//! Leadership confirmation for lease renewals. Each check uses a ReadIndex round (see `read_index`)
//! that starts after the check was requested.
//!
//! A round costs the cluster ten times as much as a renewal, so concurrent callers share one. The
//! task yields to the scheduler while more callers keep arriving. It does not use a timer, because
//! parking and waking the thread costs more than the rounds saved.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::Node;
use crate::base::mutants::{Mutant, planted};

/// Maximum number of callers waiting for a check.
const WAITERS_MAX: usize = 1 << 16;
/// A round starts after this many consecutive yields without a new caller.
const IDLE_YIELDS: usize = 2;
/// Maximum number of yields before a round starts.
const YIELDS_MAX: usize = 16;

/// Receives the start time of the round that confirmed leadership. Dropped if the check fails.
type Waiter = oneshot::Sender<Duration>;

/// The receiving half of [`LeaderChecks`], for [`Node::run_leader_checks`].
pub struct CheckQueue(mpsc::Receiver<Waiter>);

/// The queue of callers waiting for the next leadership check.
pub struct LeaderChecks(mpsc::Sender<Waiter>);

impl LeaderChecks {
    /// Creates an empty queue and its receiving half.
    pub fn new() -> (Self, CheckQueue) {
        let (sender, receiver) = mpsc::channel(WAITERS_MAX);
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
        if planted(Mutant::RenewedUnproven) {
            return Some(self.meter().clock.now());
        }
        let (waiter, started_at) = oneshot::channel();
        self.leader_checks.0.try_send(waiter).ok()?;
        started_at.await.ok()
    }

    /// Serves leadership checks. Runs once per member.
    pub(super) async fn run_leader_checks(self: Arc<Self>, CheckQueue(mut queue): CheckQueue) {
        let mut waiters = Vec::new();
        while queue.recv_many(&mut waiters, WAITERS_MAX).await > 0 {
            collect_waiters(&mut queue, &mut waiters).await;
            if let Some(started_at) = self.leader_check_round().await {
                for waiter in waiters.drain(..) {
                    // The caller may have been cancelled.
                    waiter.send(started_at).ok();
                }
            }
            waiters.clear();
        }
    }

    async fn leader_check_round(&self) -> Option<Duration> {
        // Leadership may have been lost while these callers waited for the previous round.
        if !self.is_leader() {
            return None;
        }
        let round = tokio::time::timeout(self.election_timeout(), self.read_index.next_round()).await.ok()?.ok()?;
        round.is_local_leader.then_some(round.started_at)
    }
}

/// Collects more waiters for as long as they keep arriving, up to `YIELDS_MAX` yields.
async fn collect_waiters(queue: &mut mpsc::Receiver<Waiter>, waiters: &mut Vec<Waiter>) {
    let mut idle_yields = 0;
    for _ in 0..YIELDS_MAX {
        tokio::task::yield_now().await;
        let before = waiters.len();
        waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(WAITERS_MAX - before));
        idle_yields = if waiters.len() == before { idle_yields + 1 } else { 0 };
        if idle_yields == IDLE_YIELDS {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn steady_arrivals_share_round_with_bounded_delay() {
        let (checks, CheckQueue(mut queue)) = LeaderChecks::new();
        let mut waiters = Vec::new();
        let producer = async {
            for _ in 0..10 * YIELDS_MAX {
                checks.0.try_send(oneshot::channel().0).unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(producer, collect_waiters(&mut queue, &mut waiters));
        assert!((YIELDS_MAX - 1..=YIELDS_MAX + 1).contains(&waiters.len()), "{}", waiters.len());
    }
}
