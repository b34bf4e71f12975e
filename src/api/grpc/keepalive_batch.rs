//! Batches the lease renewals that a follower's Lease service forwards to the leader. Renewals that
//! arrive while an RPC is in flight share the next RPC.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::proto::peer;
use crate::raft::Node;

/// Maximum number of leases per RPC.
const BATCH_LEASES_MAX: usize = 4096;

/// The lease's TTL (0 if it does not exist) and the clock time at which the RPC was sent.
type Renewal = (i64, Duration);

/// Queues renewals and sends them to the leader, one batch at a time.
#[derive(Default)]
pub struct KeepAliveBatcher {
    // Locked only to push or drain.
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    renewals: Vec<(i64, oneshot::Sender<Renewal>)>,
    /// True while a task is draining the queue.
    is_sending: bool,
}

impl KeepAliveBatcher {
    /// Renews `lease` on the leader. Returns `None` if the outcome is unknown.
    pub async fn renew(self: &Arc<Self>, node: &Arc<Node>, lease: i64) -> Option<Renewal> {
        let (sender, receiver) = oneshot::channel();
        let is_sending = {
            let mut queue = self.queue.lock();
            queue.renewals.push((lease, sender));
            std::mem::replace(&mut queue.is_sending, true)
        };
        if !is_sending {
            // Spawned because other renewals share the RPC, and this future is not polled while its
            // client does not read.
            let (batcher, node) = (self.clone(), node.clone());
            tokio::spawn(async move {
                while let Some(batch) = batcher.next_batch() {
                    send_batch(&node, batch).await;
                }
            });
        }
        receiver.await.ok()
    }

    /// Takes the oldest renewals, skipping cancelled ones. Clears `is_sending` if the queue is
    /// empty.
    fn next_batch(&self) -> Option<Vec<(i64, oneshot::Sender<Renewal>)>> {
        let mut queue = self.queue.lock();
        let count = queue.renewals.len().min(BATCH_LEASES_MAX);
        queue.is_sending = count > 0;
        queue.is_sending.then(|| queue.renewals.drain(..count).filter(|(_, sender)| !sender.is_closed()).collect())
    }
}

/// Sends one batch. On failure the senders are dropped, and the callers retry.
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
    // A leader running an older version renews only the first lease; the other callers retry.
    let ttls = std::iter::once(response.ttl).chain(response.others);
    for ((_, sender), ttl) in batch.into_iter().zip(ttls) {
        // The caller may have been cancelled. Its lease is renewed regardless.
        sender.send((ttl, sent_at)).ok();
    }
}
