//! Batches the lease renewals that a follower's Lease service forwards to the leader. Renewals that
//! arrive together share an RPC, and RPCs overlap on slow links (`base::rounds`).

use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::peer;
use kelson_base::rounds;
use tokio::sync::oneshot;

use crate::raft::Node;

/// The lease's TTL (0 if it does not exist) and the clock time at which the RPC was sent.
type Renewal = (i64, Duration);

/// Queues renewals and sends them to the leader.
pub(crate) struct KeepAliveBatcher(rounds::Sender<i64, Renewal>);

impl KeepAliveBatcher {
    /// Starts the sending task on the current runtime. `node` owns the task.
    pub(crate) fn start(node: &Arc<Node>) -> Self {
        let ((sender, queue), follower) = (rounds::queue(), node.clone());
        node.spawn(async move {
            rounds::run(&follower.meter().clock, queue, 0, |batch| send_batch(&follower, batch)).await;
        });
        Self(sender)
    }

    /// Renews `lease` on the leader. Returns `None` if the queue is full or the outcome is unknown.
    pub(crate) async fn renew(&self, lease: i64) -> Option<Renewal> {
        let (sender, receiver) = oneshot::channel();
        self.0.try_send((lease, sender)).ok()?;
        receiver.await.ok()
    }
}

/// Sends one batch. On failure the senders are dropped, and the callers retry.
async fn send_batch(node: &Node, batch: Vec<rounds::Waiter<i64, Renewal>>) -> rounds::Outcome<i64, Renewal> {
    let (Some(((first, _), others)), Some(peer)) = (batch.split_first(), node.leader_peer()) else {
        return Err(Vec::new());
    };
    let sent_at = node.meter().clock.now();
    let request = peer::RenewRequest {
        envelope: peer.envelope(),
        lease: *first,
        vote: node.latest_vote(),
        others: others.iter().map(|(lease, _)| *lease).collect(),
    };
    let response =
        node.while_led_by(peer.id, peer.call_control(peer.response_timeout, &request)).await.and_then(Result::ok);
    let Some(response) = response.filter(|response| response.leading) else { return Err(Vec::new()) };
    let ttls = std::iter::once(response.ttl).chain(response.others);
    for ((_, sender), ttl) in batch.into_iter().zip(ttls) {
        // The caller may have been cancelled. Its lease is renewed regardless.
        sender.send((ttl, sent_at)).ok();
    }
    Ok(())
}
