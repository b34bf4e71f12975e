//! Renewals on their way to the leader: those that come while a call is under way share the next one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::proto::peer;
use crate::raft::Node;

/// Leases of one call.
const BATCH_LEASES_MAX: usize = 4096;

/// What became of a lease: its TTL, or 0 if there is none, and when the leader was asked, by the clock.
type Renewal = (i64, Duration);

/// The renewals that wait for a call.
#[derive(Default)]
pub struct KeepAliveBatcher {
    // Guards the list; held to add to it or to take from it.
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    renewals: Vec<(i64, oneshot::Sender<Renewal>)>,
    /// Whether somebody calls for them.
    is_sending: bool,
}

impl KeepAliveBatcher {
    /// Has the leader renew a lease; `None` when it did not say what became of it.
    pub async fn renew(self: &Arc<Self>, node: &Arc<Node>, lease: i64) -> Option<Renewal> {
        let (sender, receiver) = oneshot::channel();
        let is_sending = {
            let mut queue = self.queue.lock();
            queue.renewals.push((lease, sender));
            std::mem::replace(&mut queue.is_sending, true)
        };
        if !is_sending {
            // Apart, for others wait for the same call, and whoever asks may stop reading.
            let (batcher, node) = (self.clone(), node.clone());
            tokio::spawn(async move {
                while let Some(batch) = batcher.next_batch() {
                    send_batch(&node, batch).await;
                }
            });
        }
        receiver.await.ok()
    }

    /// Those that have waited longest.
    fn next_batch(&self) -> Option<Vec<(i64, oneshot::Sender<Renewal>)>> {
        let mut queue = self.queue.lock();
        let count = queue.renewals.len().min(BATCH_LEASES_MAX);
        queue.is_sending = count > 0;
        queue.is_sending.then(|| queue.renewals.drain(..count).filter(|(_, sender)| !sender.is_closed()).collect())
    }
}

/// One call for all of these. Who is not answered asks again.
async fn send_batch(node: &Node, batch: Vec<(i64, oneshot::Sender<Renewal>)>) {
    let (Some(((first, _), others)), Some(peer)) = (batch.split_first(), node.leader_peer()) else { return };
    let sent_at = node.meter().clock.now();
    let request = peer::RenewRequest {
        envelope: peer.envelope(),
        lease: *first,
        vote: node.latest_vote(),
        others: others.iter().map(|(lease, _)| *lease).collect(),
    };
    let response =
        node.while_led_by(peer.id, peer.call_control(peer.response_timeout, &request)).await.and_then(Result::ok);
    let Some(response) = response.filter(|response| response.leading) else { return };
    // A leader of a former version renews the first alone; the others ask again.
    let ttls = std::iter::once(response.ttl).chain(response.others);
    for ((_, sender), ttl) in batch.into_iter().zip(ttls) {
        // Who does not wait any more was renewed all the same.
        sender.send((ttl, sent_at)).ok();
    }
}
