//! Where a batch goes: into this member's log when it leads, to the leader when another does, and while nobody does it
//! waits. Whoever proposed gets its answer from its own apply, on every member alike: the same commands give the same
//! results everywhere.
//!
//! A batch that has no answer is sent again, to whichever member leads by then, for as long as somebody waits for it: apply
//! knows a batch that it has seen before ([`LastBatch`](super::applied_state::LastBatch)), so that it is done once at most,
//! and whoever lost a leader in the middle of a write waits for an election instead of being told that nobody knows.

use std::time::Duration;

use futures_util::FutureExt;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use super::batcher::Delivery;
use super::error::Error;
use super::transport::codec;
use super::{Leadership, Node};
use crate::persist::raft_types::{Proposal, TypeConfig, Vote};
use crate::proto::peer;

/// Pause before a batch that was not accepted is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Why a batch is not committed, as far as is known.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeliveryError {
    /// The member does not lead, and has put it into no log.
    NotLeader,
    /// It may be in a log, and the next leader may commit it.
    Unknown,
}

impl Node {
    /// Delivers a client's batch, wherever the leader is.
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
                // There is somebody else to ask by now.
                Err(_) if self.leadership() != before => {}
                Err(_) => self.await_leader_change(RETRY_INTERVAL).await,
            }
        }
    }

    /// Delivers what only a leader may propose, and only for as long as it has been leading without a break: the clocks
    /// that found a lease expired are worth nothing once another member has renewed it.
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

    /// A batch that another member sent: whether it is committed.
    ///
    /// # Errors
    /// This member is about to end.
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
            // Cut off from its quorum it would wait for as long as it is; the next leader may have the batch by then.
            _ = leadership.wait_for(|current| current.leader != me) => Err(DeliveryError::Unknown),
        }
    }

    async fn forward(&self, leader: u64, proposal: &Proposal) -> Result<Delivery, DeliveryError> {
        let Some(peer) = self.peers.get(leader) else { return Err(DeliveryError::NotLeader) };
        let request = peer::ProposeRequest { envelope: peer.envelope(), proposal: proposal.bytes().clone() };
        match self.while_led_by(leader, peer.call_entries(self.election_timeout() * 2, &request)).await {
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

    /// Lets Raft know how far its leader has committed, as that one says in an answer: the same as in a message without entries. What has
    /// yet to come of these is applied when it does.
    pub(super) fn advance_commit(&self, leader: u64, committed: Option<peer::LogId>) {
        let Some(vote) = self.log_store.vote() else { return };
        // Nobody else, and no other term, is followed for what is said in an answer.
        let committed = committed.filter(|committed| vote == Vote::new_committed(committed.term, leader));
        if committed.is_none() {
            return;
        }
        let request =
            peer::AppendRequest { vote: Some(codec::encode_vote(&vote)), committed, ..peer::AppendRequest::default() };
        if let Ok(request) = codec::decode_append(request)
            && self.divergence_guard.check_append(&request).is_ok()
        {
            // Raft has it when this returns. It answers when the disk has all that came before, and nobody waits for that.
            drop(unconstrained(self.raft.append_entries(request)).now_or_never());
        }
    }

    /// What a leader answers, or `None` as soon as this member knows that it leads no more: one that is gone, or hangs, would be
    /// waited for until the call's deadline, when another has long been elected.
    pub async fn while_led_by<T>(&self, leader: u64, response: impl Future<Output = T>) -> Option<T> {
        let mut leadership = self.leadership.subscribe();
        tokio::select! {
            biased;
            response = response => Some(response),
            _ = leadership.wait_for(|current| current.leader != Some(leader)) => None,
        }
    }

    /// Waits for a change of the leader, but not longer than `at_most`.
    pub async fn await_leader_change(&self, max_wait: Duration) {
        let mut leadership = self.leadership.subscribe();
        leadership.mark_unchanged();
        match timeout(max_wait, leadership.changed()).await {
            // Either way it is time to look again.
            Ok(_) | Err(_) => {}
        }
    }
}

fn classify_write_error(
    error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> Result<Delivery, DeliveryError> {
    match error {
        // It does not lead, hands the leadership over, or a stall of this process let its own lease run out. openraft looks at
        // that before it writes, and at nothing of the kind afterwards.
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Err(DeliveryError::NotLeader),
        // Another leader has cut the entry from this log, or a snapshot has taken its place; others may still hold it.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Err(DeliveryError::Unknown),
        RaftError::APIError(error) => Ok(Delivery::Failed(Error::Fatal(error.to_string()))),
        RaftError::Fatal(openraft::errors::Fatal::Stopped) => Ok(Delivery::Failed(Error::Stopped)),
        RaftError::Fatal(error) => Ok(Delivery::Failed(Error::Fatal(error.to_string()))),
    }
}
