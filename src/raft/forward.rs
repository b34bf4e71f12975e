//! Proposal routing for the batcher. The leader appends a batch to its own log, a follower forwards
//! it to the leader, and a member without a leader waits. The response always comes from the
//! proposing member's own apply, because commands are deterministic.
//!
//! An unacknowledged batch is resent to the current leader for as long as a caller waits for it.
//! The applier deduplicates batches by session and sequence number (Raft thesis, §6.3), so each is
//! applied at most once. If the leader fails during a write, the client therefore waits for an
//! election instead of getting an unknown outcome. Deliveries run concurrently and may reach the
//! log in any order; `batcher` explains why that is safe.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use super::batcher::Delivery;
use super::error::Error;
use super::transport::codec;
use super::{Leadership, Node, POLL_INTERVAL};
use crate::persist::raft_types::{Proposal, TypeConfig, Vote};
use crate::proto::peer;

/// Delay before a batch that was not accepted is resent.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The reason why a batch is not known to be committed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeliveryError {
    /// The member is not the leader and has not appended the batch.
    NotLeader,
    /// The batch may be in a log, and the next leader may commit it.
    Unknown,
}

impl Node {
    /// Delivers a batch of client commands to the leader, retrying across leader changes.
    pub(super) async fn deliver(&self, sequence: u64, proposal: Proposal) -> Delivery {
        loop {
            if !self.batcher.has_waiters(sequence) {
                return Delivery::Failed(Error::Timeout);
            }
            let before @ Leadership { leader, .. } = self.leadership();
            let attempt = match leader {
                Some(leader) if leader == self.identity.member_id => self.append(proposal.clone()).await,
                Some(leader) => self.forward(leader, &proposal).await,
                None => Err(DeliveryError::NotLeader),
            };
            match attempt {
                Ok(delivery) => return delivery,
                // Leadership has already changed, so retry immediately.
                Err(_) if self.leadership() != before => {}
                Err(_) => self.await_leader_change(RETRY_INTERVAL).await,
            }
        }
    }

    /// Delivers a leader-only batch, without forwarding or retries. A lease expiry is valid only
    /// under uninterrupted leadership, because another leader may have renewed the lease.
    pub(super) async fn deliver_as_leader(&self, proposal: Proposal) -> Delivery {
        if !self.is_leader() {
            return Delivery::Failed(Error::NotLeader);
        }
        self.append(proposal).await.unwrap_or_else(|reason| {
            Delivery::Failed(match reason {
                DeliveryError::NotLeader => Error::NotLeader,
                DeliveryError::Unknown => Error::LeaderChanged,
            })
        })
    }

    /// Appends a batch forwarded by another member. Returns true if it is committed.
    ///
    /// # Errors
    /// Fails if this member is shutting down or has failed.
    pub(super) async fn accept_forwarded(&self, proposal: Proposal) -> Result<bool, Error> {
        if !self.is_leader() {
            return Ok(false);
        }
        match self.append(proposal).await {
            Ok(Delivery::Committed) => Ok(true),
            Ok(Delivery::Failed(error)) => Err(error),
            Err(_) => Ok(false),
        }
    }

    async fn append(&self, proposal: Proposal) -> Result<Delivery, DeliveryError> {
        let mut leadership = self.leadership.subscribe();
        let me = Some(self.identity.member_id);
        tokio::select! {
            written = self.raft.client_write(proposal) => match written {
                Ok(_) => Ok(Delivery::Committed),
                Err(error) => classify_write_error(&error),
            },
            // Without a quorum the write would hang until the partition heals. The next leader may
            // already have the batch.
            _ = leadership.wait_for(|current| current.leader != me) => Err(DeliveryError::Unknown),
        }
    }

    async fn forward(&self, leader: u64, proposal: &Proposal) -> Result<Delivery, DeliveryError> {
        let Some(peer) = self.peers.get(leader) else { return Err(DeliveryError::NotLeader) };
        let request = peer::ProposeRequest { envelope: peer.envelope(), proposal: proposal.bytes().clone() };
        let call = pin!(peer.call_entries(self.election_timeout() * 2, &request));
        match self.while_led_by(leader, call).await {
            Some(Ok(peer::ProposeResponse { accepted: true, committed })) => {
                self.advance_commit(leader, committed);
                Ok(Delivery::Committed)
            }
            Some(Ok(peer::ProposeResponse { accepted: false, .. })) | None => Err(DeliveryError::Unknown),
            Some(Err(failure)) => {
                tracing::debug!(%failure, leader = format!("{leader:x}"), "failed to forward a batch");
                Err(DeliveryError::Unknown)
            }
        }
    }

    /// Passes the commit index from a leader's response to Raft, as an empty AppendEntries request.
    /// Committed entries that have not arrived yet are applied on arrival.
    pub(super) fn advance_commit(&self, leader: u64, committed: Option<peer::LogId>) {
        let Some(vote) = self.log_store.vote() else { return };
        // A response must never make this member follow a different leader or term.
        let committed = committed.filter(|committed| vote == Vote::new_committed(committed.term, leader));
        if committed.is_none() {
            return;
        }
        let request =
            peer::AppendRequest { vote: Some(codec::encode_vote(&vote)), committed, ..peer::AppendRequest::default() };
        if let Ok(request) = codec::decode_append(request)
            && self.divergence_guard.check_append(&request).is_ok()
        {
            // One poll enqueues the request. Raft responds only after earlier writes are durable,
            // and the response is not needed.
            drop(unconstrained(self.raft.append_entries(request)).now_or_never());
        }
    }

    /// Waits until the connected members have applied what this member has, but for at most one
    /// heartbeat interval. This gives no guarantee, and is too costly for ordinary writes.
    pub async fn await_peers_applied(&self) {
        let (index, max_wait) =
            (self.applier.applied_index(), Duration::from_millis(self.options.heartbeat_interval_ms));
        let polls = self.peers.all().into_iter().filter(|peer| peer.is_connected()).map(|peer| async move {
            let request = peer::ReportRequest { envelope: peer.envelope(), has_flags: false };
            while peer
                .call_control(peer.response_timeout, &request)
                .await
                .is_ok_and(|report| report.applied_index < index)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        // A lagging member must not hold up the caller.
        timeout(max_wait, join_all(polls)).await.ok();
    }

    /// Awaits `response`, or returns `None` as soon as `leader` is no longer the leader. This
    /// avoids waiting for a dead or hung leader until the call times out, long after a new
    /// election.
    pub async fn while_led_by<T>(&self, leader: u64, response: impl Future<Output = T>) -> Option<T> {
        let mut leadership = self.leadership.subscribe();
        tokio::select! {
            biased;
            response = response => Some(response),
            _ = leadership.wait_for(|current| current.leader != Some(leader)) => None,
        }
    }

    /// Waits up to `max_wait` for a leadership change.
    pub async fn await_leader_change(&self, max_wait: Duration) {
        let mut leadership = self.leadership.subscribe();
        leadership.mark_unchanged();
        match timeout(max_wait, leadership.changed()).await {
            // The caller retries in either case.
            Ok(_) | Err(_) => {}
        }
    }
}

fn classify_write_error(
    error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> Result<Delivery, DeliveryError> {
    match error {
        // This member is not the leader, is transferring leadership, or stalled until its leader
        // lease expired. openraft checks these conditions only before it appends.
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Err(DeliveryError::NotLeader),
        // Another leader truncated the entry, or a snapshot replaced it. Other members may still
        // hold the entry.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Err(DeliveryError::Unknown),
        RaftError::APIError(error) => Ok(Delivery::Failed(Error::Fatal(error.to_string()))),
        RaftError::Fatal(openraft::errors::Fatal::Stopped) => Ok(Delivery::Failed(Error::Stopped)),
        RaftError::Fatal(error) => Ok(Delivery::Failed(Error::Fatal(error.to_string()))),
    }
}
