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
const WAITING_MAX: usize = 1 << 16;
/// A round begins when nobody has come for so many turns of the runtime,
const QUIET_TURNS: usize = 2;
/// and after so many at the latest.
const TURNS_MAX: usize = 16;

/// Is told when the round began that showed it, by the clock; and is dropped when none did.
type Waiting = oneshot::Sender<Duration>;

/// The end of [`Proofs`] for [`Node::run_proofs`].
pub struct Queue(mpsc::Receiver<Waiting>);

/// Those who wait for the next proof.
pub struct Proofs(mpsc::Sender<Waiting>);

impl Proofs {
    /// Nobody waits yet.
    pub fn new() -> (Self, Queue) {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        (Self(sender), Queue(receiver))
    }
}

impl Node {
    /// Shows that this member led when it was asked to, whatever happened before: it may have slept for minutes, with what it is
    /// asked for waiting at its door. Gives when that began to be shown, by the clock; `None` when it does not lead.
    ///
    /// A successor has been elected after the time given, so that for an election timeout from then on no answer is wrong that gives a
    /// lease its whole time: a new leader gives it as much and an election timeout more, from its own beginning.
    pub async fn prove_leadership(&self) -> Option<Duration> {
        if self.leads_alone() {
            return Some(self.meter().clock.now());
        }
        if !self.is_leader() {
            return None;
        }
        if planted(Mutant::RenewedUnproven) {
            return Some(self.meter().clock.now());
        }
        let (waiting, began) = oneshot::channel();
        self.proofs.0.try_send(waiting).ok()?;
        began.await.ok()
    }

    /// Makes proofs for as long as somebody asks; one of these runs per member.
    pub(super) async fn run_proofs(self: Arc<Self>, Queue(mut queue): Queue) {
        let mut waiting = Vec::new();
        while queue.recv_many(&mut waiting, WAITING_MAX).await > 0 {
            gather(&mut queue, &mut waiting).await;
            if let Some(began) = self.proof().await {
                for one in waiting.drain(..) {
                    // Who has gone needs no answer.
                    one.send(began).ok();
                }
            }
            waiting.clear();
        }
    }

    async fn proof(&self) -> Option<Duration> {
        // They may have waited for the round before theirs, in which it has turned out.
        if !self.is_leader() {
            return None;
        }
        let round = tokio::time::timeout(self.leader_deadline(), self.read_index.next()).await.ok()?.ok()?;
        round.is_led_here.then_some(round.began)
    }
}

/// Takes those who come, for as long as some do.
async fn gather(queue: &mut mpsc::Receiver<Waiting>, waiting: &mut Vec<Waiting>) {
    let mut quiet = 0;
    for _ in 0..TURNS_MAX {
        tokio::task::yield_now().await;
        let before = waiting.len();
        waiting.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(WAITING_MAX - before));
        quiet = if waiting.len() == before { quiet + 1 } else { 0 };
        if quiet == QUIET_TURNS {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn those_who_go_on_coming_share_a_round_but_do_not_put_it_off_for_ever() {
        let (proofs, Queue(mut queue)) = Proofs::new();
        let mut waiting = Vec::new();
        let one_a_turn = async {
            for _ in 0..10 * TURNS_MAX {
                proofs.0.try_send(oneshot::channel().0).unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(one_a_turn, gather(&mut queue, &mut waiting));
        assert!((TURNS_MAX - 1..=TURNS_MAX + 1).contains(&waiting.len()), "{}", waiting.len());
    }
}
