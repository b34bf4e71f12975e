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
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_base::proto::peer;
use kelson_store::persist::raft_types::{Proposal, TypeConfig, Vote};
use kelson_store::persist::write_stall;
use kelson_store::state::auth::Caller;
use kelson_store::state::command::FIRST_ENTRY_FORMAT;
use kelson_store::state::{ApplyResult, Command};
use openraft::errors::{ClientWriteError, RaftError};

use super::batcher::{Batcher, Delivery};
use super::error::Error;
use super::guards::divergence::DivergenceGuard;
use super::guards::entry_format;
use super::leadership::LeaderTracker;
use super::reads::Reads;
use super::replica::{Replica, submit_append};
use super::transport::codec;
use super::{Leadership, metrics};

/// Delay before a batch that was not accepted is resent.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum delay that a write stall adds to a proposal.
pub(super) const WRITE_STALL_MAX: Duration = Duration::from_millis(100);

/// The reason why a batch is not known to be committed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeliveryError {
    /// The member is not the leader and has not appended the batch.
    NotLeader,
    /// The batch may be in a log, and the next leader may commit it.
    Unknown,
}

/// Owns this member's proposals until they are committed. The applier then sends the results.
pub(super) struct Proposer {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    reads: Arc<Reads>,
    divergence_guard: DivergenceGuard,
    /// Batches client proposals.
    batcher: Arc<Batcher>,
    /// Batches proposals that only the leader may make.
    leader_batcher: Arc<Batcher>,
}

impl Proposer {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        tracker: &Arc<LeaderTracker>,
        reads: &Arc<Reads>,
        divergence_guard: DivergenceGuard,
        batcher: Arc<Batcher>,
        leader_batcher: Arc<Batcher>,
    ) -> Self {
        Self {
            replica: replica.clone(),
            tracker: tracker.clone(),
            reads: reads.clone(),
            divergence_guard,
            batcher,
            leader_batcher,
        }
    }

    /// Replicates a command and waits until it is applied.
    ///
    /// # Errors
    /// Each [`Error`] variant documents whether the command may still have been applied.
    pub(crate) async fn propose(&self, command: Command) -> Result<ApplyResult, Error> {
        let (op, started) = (metrics::op(&command), self.replica.meter().clock.now());
        let format = command.entry_format();
        if format > FIRST_ENTRY_FORMAT {
            // Boxed to keep this rare path out of every write's future.
            Box::pin(entry_format::check_entry_format(&self.replica, &self.reads, format)).await?;
        }
        if let Some(delay) = self.write_stall() {
            // Boxed to keep this rare path out of every write's future.
            Box::pin(tokio::time::sleep(delay)).await;
        }
        let result = self.batcher.add(&command, self.replica.store().estimate_cost(&command));
        drop(command);
        let outcome = match result {
            Ok(result) => self.await_result(result).await,
            Err(error) => Err(error),
        };
        self.replica.meter().record_proposal(op, started, &outcome);
        outcome
    }

    /// Returns the delay for a write if history grows faster than the flusher writes it. The
    /// delay grows with the excess until the two rates match.
    pub(crate) fn write_stall(&self) -> Option<Duration> {
        let (history_limit, heap_bytes) = (self.replica.options.history_bytes?, self.replica.store().unflushed_bytes());
        let allowed = write_stall::write_stall_bytes(
            history_limit,
            heap_bytes,
            self.replica.applier.spare_bytes.load(Ordering::Relaxed),
        );
        let excess = heap_bytes.checked_sub(allowed)?;

        Some(WRITE_STALL_MAX.mul_f64((excess as f64 / allowed as f64).min(1.0)))
    }

    /// Like [`Proposer::propose`], but requires uninterrupted leadership until the command is in the
    /// log. Used for decisions based on leader-local state, such as lease expiry.
    ///
    /// # Errors
    /// [`Error::NotLeader`], or any error of [`Proposer::propose`].
    pub(crate) async fn propose_as_leader(&self, command: Command) -> Result<ApplyResult, Error> {
        if !self.tracker.is_leader() {
            return Err(Error::NotLeader);
        }
        // The entry format check is not possible here: leadership could change while it waits for
        // peers.
        debug_assert_eq!(command.entry_format(), FIRST_ENTRY_FORMAT, "leader-only commands use the first format");
        let auth_enabled = self.replica.store().auth().is_enabled();
        let command = if auth_enabled { Command::WithCaller(Box::new((Caller::Cluster, command))) } else { command };
        let (op, started) = (metrics::op(&command), self.replica.meter().clock.now());
        let result = self.leader_batcher.add(&command, self.replica.store().estimate_cost(&command))?;
        let outcome = self.await_result(result).await;
        self.replica.meter().record_proposal(op, started, &outcome);
        outcome
    }

    async fn await_result(
        &self,
        result: tokio::sync::oneshot::Receiver<Result<ApplyResult, Error>>,
    ) -> Result<ApplyResult, Error> {
        match tokio::time::timeout(self.replica.request_timeout(), result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// Returns the number of commands waiting to be applied.
    pub(crate) fn proposals_pending(&self) -> usize {
        self.batcher.waiting() + self.leader_batcher.waiting()
    }

    /// Delivers the batches of client commands. Runs once per member.
    pub(crate) async fn run_batches(&self) {
        // During a write stall, apply may pause per entry, so more entries only add delay.
        let may_overlap = || self.write_stall().is_none();
        self.batcher.run(may_overlap, |sequence, proposal| self.deliver(sequence, proposal)).await;
    }

    /// Delivers the leader-only batches. Runs once per member.
    pub(crate) async fn run_leader_batches(&self) {
        // These batches must never be proposed again, and without overlap none is overtaken.
        self.leader_batcher.run(|| false, |_, proposal| self.deliver_as_leader(proposal)).await;
    }

    /// Delivers a batch of client commands to the leader, retrying across leader changes.
    async fn deliver(&self, sequence: u64, proposal: Proposal) -> Delivery {
        loop {
            if !self.batcher.has_waiters(sequence) {
                return Delivery::Failed(Error::Timeout);
            }
            let before @ Leadership { leader, .. } = self.tracker.leadership();
            let attempt = match leader {
                Some(leader) if leader == self.replica.identity.member_id => self.append(proposal.clone()).await,
                Some(leader) => self.forward(leader, &proposal).await,
                None => Err(DeliveryError::NotLeader),
            };
            match attempt {
                Ok(delivery) => return delivery,
                // Leadership has already changed, so retry immediately.
                Err(_) if self.tracker.leadership() != before => {}
                Err(_) => self.tracker.await_leader_change(RETRY_INTERVAL).await,
            }
        }
    }

    /// Delivers a leader-only batch, without forwarding or retries. A lease expiry is valid only
    /// under uninterrupted leadership, because another leader may have renewed the lease.
    async fn deliver_as_leader(&self, proposal: Proposal) -> Delivery {
        if !self.tracker.is_leader() {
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
    pub(crate) async fn accept_forwarded(&self, proposal: Proposal) -> Result<bool, Error> {
        if !self.tracker.is_leader() {
            return Ok(false);
        }
        match self.append(proposal).await {
            Ok(Delivery::Committed) => Ok(true),
            Ok(Delivery::Failed(error)) => Err(error),
            Err(_) => Ok(false),
        }
    }

    async fn append(&self, proposal: Proposal) -> Result<Delivery, DeliveryError> {
        let mut leadership = self.tracker.watch_leadership();
        let me = Some(self.replica.identity.member_id);
        tokio::select! {
            written = self.replica.raft.client_write(proposal) => match written {
                Ok(_) => Ok(Delivery::Committed),
                Err(error) => classify_write_error(&error),
            },
            // Without a quorum the write would hang until the partition heals. The next leader may
            // already have the batch.
            _ = leadership.wait_for(|current| current.leader != me) => Err(DeliveryError::Unknown),
        }
    }

    async fn forward(&self, leader: u64, proposal: &Proposal) -> Result<Delivery, DeliveryError> {
        let Some(peer) = self.replica.peers.get(leader) else { return Err(DeliveryError::NotLeader) };
        let request = peer::ProposeRequest { envelope: peer.envelope(), proposal: proposal.bytes().clone() };
        let call = pin!(peer.call_entries(self.replica.election_timeout() * 2, &request));
        match self.tracker.while_led_by(leader, call).await {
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
    pub(crate) fn advance_commit(&self, leader: u64, committed: Option<peer::LogId>) {
        let Some(vote) = self.replica.log_store.vote() else { return };
        // A response must never make this member follow a different leader or term.
        let committed = committed.filter(|committed| vote == Vote::new_committed(committed.term, leader));
        // The commit notice usually arrives first.
        if committed.map(codec::decode_log_id) <= self.replica.log_store.committed() {
            return;
        }
        let request =
            peer::AppendRequest { vote: Some(codec::encode_vote(&vote)), committed, ..peer::AppendRequest::default() };
        if let Ok(request) = codec::decode_append(request)
            && self.divergence_guard.check_append(&request).is_ok()
        {
            submit_append(&self.replica.raft, request);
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
