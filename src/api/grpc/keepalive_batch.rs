//! Renewals on their way to the leader: those that come while a call is under way share the next one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::proto::peer;
use crate::raft::Node;

/// Leases of one call.
const LEASES_MAX: usize = 4096;

/// What became of a lease: its TTL, or 0 if there is none, and when the leader was asked, by the clock.
type Renewed = (i64, Duration);

/// The renewals that wait for a call.
#[derive(Default)]
pub struct Renewals {
    // Guards the list; held to add to it or to take from it.
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    renewals: Vec<(i64, oneshot::Sender<Renewed>)>,
    /// Whether somebody calls for them.
    is_called: bool,
}

impl Renewals {
    /// Has the leader renew a lease; `None` when it did not say what became of it.
    pub async fn renew(self: &Arc<Self>, node: &Arc<Node>, lease: i64) -> Option<Renewed> {
        let (answer, renewed) = oneshot::channel();
        let is_called = {
            let mut waiting = self.waiting.lock();
            waiting.renewals.push((lease, answer));
            std::mem::replace(&mut waiting.is_called, true)
        };
        if !is_called {
            // Apart, for others wait for the same call, and whoever asks may stop reading.
            let (renewals, node) = (self.clone(), node.clone());
            tokio::spawn(async move {
                while let Some(group) = renewals.next() {
                    call(&node, group).await;
                }
            });
        }
        renewed.await.ok()
    }

    /// Those that have waited longest.
    fn next(&self) -> Option<Vec<(i64, oneshot::Sender<Renewed>)>> {
        let mut waiting = self.waiting.lock();
        let count = waiting.renewals.len().min(LEASES_MAX);
        waiting.is_called = count > 0;
        waiting.is_called.then(|| waiting.renewals.drain(..count).filter(|(_, answer)| !answer.is_closed()).collect())
    }
}

/// One call for all of these. Who is not answered asks again.
async fn call(node: &Node, group: Vec<(i64, oneshot::Sender<Renewed>)>) {
    let (Some(((first, _), others)), Some(peer)) = (group.split_first(), node.leader_peer()) else { return };
    let began = node.meter().clock.now();
    let request = peer::RenewRequest {
        envelope: peer.envelope(),
        lease: *first,
        vote: node.newest_vote(),
        others: others.iter().map(|(lease, _)| *lease).collect(),
    };
    let renewed = node.while_led_by(peer.id, peer.control(peer.answer_deadline, &request)).await.and_then(Result::ok);
    let Some(renewed) = renewed.filter(|renewed| renewed.leading) else { return };
    // A leader of a former version renews the first alone; the others ask again.
    let ttls = std::iter::once(renewed.ttl).chain(renewed.others);
    for ((_, answer), ttl) in group.into_iter().zip(ttls) {
        // Who does not wait any more was renewed all the same.
        answer.send((ttl, began)).ok();
    }
}
