//! That this member still leads, shown for its lease clocks: by a round as for reads (`read_index`), which begins after it was asked for.
//!
//! A round costs the cluster ten times what a renewal does. Those who ask at the same time share one, and while more come with each turn
//! of the runtime it waits for them. It does not wait by a timer: a thread that sleeps and wakes costs more than the rounds that it saves.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::Node;
use crate::base::mutants::{Mutant, planted};

/// Those who may wait for a proof.
const WAITERS_MAX: usize = 1 << 16;
/// A round begins when nobody has come for so many turns of the runtime,
const IDLE_YIELDS: usize = 2;
/// and after so many at the latest.
const YIELDS_MAX: usize = 16;

/// Is told when the round began that showed it, by the clock; and is dropped when none did.
type Waiter = oneshot::Sender<Duration>;

/// The end of [`Proofs`] for [`Node::run_proofs`].
pub struct CheckQueue(mpsc::Receiver<Waiter>);

/// Those who wait for the next proof.
pub struct LeaderChecks(mpsc::Sender<Waiter>);

impl LeaderChecks {
    /// Nobody waits yet.
    pub fn new() -> (Self, CheckQueue) {
        let (sender, receiver) = mpsc::channel(WAITERS_MAX);
        (Self(sender), CheckQueue(receiver))
    }
}

impl Node {
    /// Shows that this member led when it was asked to, whatever happened before: it may have slept for minutes, with what it is
    /// asked for waiting at its door. Gives when that began to be shown, by the clock; `None` when it does not lead.
    ///
    /// A successor has been elected after the time given, so that for an election timeout from then on no answer is wrong that gives a
    /// lease its whole time: a new leader gives it as much and an election timeout more, from its own beginning.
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

    /// Makes proofs for as long as somebody asks; one of these runs per member.
    pub(super) async fn run_leader_checks(self: Arc<Self>, CheckQueue(mut queue): CheckQueue) {
        let mut waiters = Vec::new();
        while queue.recv_many(&mut waiters, WAITERS_MAX).await > 0 {
            collect_waiters(&mut queue, &mut waiters).await;
            if let Some(started_at) = self.leader_check_round().await {
                for waiter in waiters.drain(..) {
                    // Who has gone needs no answer.
                    waiter.send(started_at).ok();
                }
            }
            waiters.clear();
        }
    }

    async fn leader_check_round(&self) -> Option<Duration> {
        // They may have waited for the round before theirs, in which it has turned out.
        if !self.is_leader() {
            return None;
        }
        let round = tokio::time::timeout(self.election_timeout(), self.read_index.next_round()).await.ok()?.ok()?;
        round.is_local_leader.then_some(round.started_at)
    }
}

/// Takes those who come, for as long as some do.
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
