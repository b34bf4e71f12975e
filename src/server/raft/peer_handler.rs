//! Handlers for requests from other members. `api::grpc::peer` calls them after [`Node::admit`] has
//! accepted the message.

use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use kelson_base::blocking::DeferredDrop;
use kelson_base::proto::peer;
use kelson_base::task;
use kelson_store::persist::raft_types::{LogId, Proposal, TypeConfig, Vote};
use kelson_store::persist::snapshot::{snapshot_of, transfer};
use kelson_store::persist::write_failures::{Operation, is_os_error};
use kelson_store::state::command::ENTRY_FORMAT;
use openraft::raft::AppendEntriesRequest;

use super::error::Error;
use super::guards::superseded;
use super::membership::{self, from_wire};
use super::network::CHUNK_TIMEOUT;
use super::replica::submit_append;
use super::snapshot_install::read_on_own_thread;
use super::transport::codec::{self, Malformed};
use super::{Leadership, Node};

pub use super::guards::rejection::Rejection;

/// The reason why a peer's request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request had no effect.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The request may have had an effect.
    #[error(transparent)]
    Failed(#[from] Error),
}

impl From<Malformed> for RequestError {
    fn from(error: Malformed) -> Self {
        Self::Rejected(error.into())
    }
}

/// Builds the response that tells which of the secrets in `request`, if any, equals `own`.
pub(super) fn confirm_secret(own: u64, request: &peer::ConfirmRequest) -> peer::ConfirmResponse {
    let is_own = request.shown.map(|shown| shown == own);
    let own = if request.others.contains(&own) { own } else { 0 };
    peer::ConfirmResponse { is_own, own, ..peer::ConfirmResponse::default() }
}

impl Node {
    /// Handles a leader's AppendEntries stream and returns the responses in order. Commit notices
    /// get none. The caller must have admitted the first message.
    pub fn handle_append_stream(
        &self,
        requests: impl Stream<Item = peer::AppendRequest> + Send + 'static,
    ) -> BoxStream<'static, Result<peer::AppendResponse, Error>> {
        let (identity, divergence_guard, peers) =
            (self.replica.identity.clone(), self.divergence_guard.clone(), self.replica.peers.clone());
        let to_append = move |request: peer::AppendRequest| {
            if peers.acks().own_rollback().is_some() {
                return Err(Rejection::RolledBack);
            }
            identity.check_term(request.vote.as_ref())?;
            let bytes = request.entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>();
            let is_commit_notice = request.is_commit_notice;
            let request = codec::decode_append(request)?;
            divergence_guard.check_append(&request)?;
            Ok::<_, Rejection>((request, bytes, is_commit_notice))
        };
        let requests = requests.map(to_append).take_while(|request| {
            if let Err(error) = request {
                tracing::warn!(%error, "closing a peer's AppendEntries stream");
            }
            std::future::ready(request.is_ok())
        });
        let disk_space = self.replica.storage.disk_space.clone();
        let raft = self.replica.raft.clone();
        let requests = Box::pin(requests.filter_map(move |request| {
            let request = match request {
                // openraft has queued the earlier requests by the time that it polls for this one.
                Ok((notice, _, true)) => {
                    submit_append(&raft, notice);
                    None
                }
                request => request.ok(),
            };
            let disk_space = disk_space.clone();
            async move {
                let (request, bytes, _) = request?;
                disk_space.admit_from_peer(bytes).await;
                Some(request)
            }
        }));
        self.stream_append(requests)
    }

    fn stream_append(
        &self,
        requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
    ) -> BoxStream<'static, Result<peer::AppendResponse, Error>> {
        let record_contact = self.tracker.contact_recorder();
        let raft = self.replica.raft.clone();
        // The stream's type borrows the Raft handle, although the stream itself does not.
        let results = futures_util::stream::once(async move { raft.stream_append(requests).boxed() }).flatten();
        let responses = results.map(move |result| match result {
            Ok(result) => {
                if result.is_ok() {
                    record_contact();
                }
                Ok(codec::encode_append_response(result))
            }
            Err(error) => Err(Error::Fatal(error.to_string())),
        });
        responses.boxed()
    }

    /// Handles a heartbeat.
    ///
    /// openraft queues its response behind a snapshot install. If that is slow, this member responds
    /// from what is durable already, so that a leader that needs it for a quorum is not deposed.
    ///
    /// # Errors
    /// Fails if the request is rejected or this member is stopping.
    pub async fn handle_heartbeat(&self, request: peer::AppendRequest) -> Result<peer::AppendResponse, RequestError> {
        self.replica.identity.check_term(request.vote.as_ref())?;
        let request: AppendEntriesRequest<TypeConfig> = codec::decode_append(request)?;
        self.divergence_guard.check_append(&request).map_err(Rejection::from)?;
        let (vote, previous, is_heartbeat) = (request.vote, request.prev_log_id, request.entries.is_empty());
        let mut response = pin!(self.replica.raft.append_entries(request));
        // Stay well below the heartbeat interval, which is how long the leader waits.
        let disk_wait = Duration::from_millis(self.replica.options.heartbeat_interval_ms) / 4;
        let mut result = tokio::time::timeout(disk_wait, &mut response).await.ok();
        if result.is_none() && is_heartbeat && self.has_durable_log(vote, previous).await {
            result = Some(Ok(Ok(previous)));
        }
        let result = match result {
            Some(result) => result,
            None => response.await,
        };
        let result = result.map_err(|error| Error::Fatal(error.to_string()))?;
        if result.is_ok() {
            self.tracker.record_leader_contact();
        }
        Ok(codec::encode_append_response(result))
    }

    /// Returns true if Raft follows the leader with `vote`, and that leader's log is durable up to
    /// `last`.
    async fn has_durable_log(&self, vote: Vote, last: Option<LogId>) -> bool {
        // Raft processes this query after all earlier messages.
        let follows = self.replica.raft.with_raft_state(move |state| *state.vote_ref() == vote).await;
        let durable = self.replica.raft.watch_log_progress().get();
        follows.unwrap_or(false) && durable.is_some_and(|durable| durable.vote == vote && durable.last_log_id >= last)
    }

    /// Handles a vote or pre-vote request.
    ///
    /// # Errors
    /// Fails if the request is rejected or this member is stopping.
    pub async fn handle_vote(&self, request: peer::VoteRequest) -> Result<peer::VoteResponse, RequestError> {
        if request.leadership_transfer {
            // The candidate's request may overtake the old leader's announcement.
            self.transfer.record_transfer();
        }
        self.replica.identity.check_term(request.vote.as_ref())?;
        let (pre_vote, from) = (request.pre_vote, request.envelope.map_or(0, |envelope| envelope.from));
        let request = codec::decode_vote_request(request, self.replica.log_store.vote())?;
        // Any member that is up may know that this one was rolled back.
        self.handshakes.await_startup().await?;
        // Raft compares the candidate's log with this member's only, which may lag as well.
        let lacks_committed = request.last_log_id < self.replica.peers.acks().get(from).committed;
        if self.is_rolled_back() || lacks_committed {
            return Err(Rejection::RolledBack.into());
        }
        if !self.slow_votes.admits_candidate(from, pre_vote) {
            return Err(Error::LeaderChanged.into());
        }
        if !pre_vote && let Err(error) = self.replica.log_store.take_over_from_etcd().await {
            tracing::error!(%error, "rejecting a vote request");
            return Err(Error::Fatal(error.to_string()).into());
        }
        let voted = self.failover.vote(request, pre_vote).await;
        Ok(codec::encode_vote_response(&voted.map_err(|error| Error::Fatal(error.to_string()))?))
    }

    /// Handles a leadership transfer request.
    ///
    /// # Errors
    /// Fails if the request is malformed or this member is stopping.
    pub async fn handle_transfer_leader(
        &self,
        request: peer::TransferLeaderRequest,
    ) -> Result<peer::TransferLeaderResponse, RequestError> {
        self.replica.identity.check_term(request.from_leader.as_ref())?;
        let request = codec::decode_transfer(request)?;
        self.transfer.record_transfer();
        let result = self.replica.raft.handle_transfer_leader(request).await;
        let refusal = match result.map_err(|error| Error::Fatal(error.to_string()))? {
            Ok(()) => String::new(),
            Err(refusal) => refusal.to_string(),
        };
        Ok(peer::TransferLeaderResponse { refusal })
    }

    /// Receives a snapshot from the leader and installs it.
    ///
    /// # Errors
    /// Fails if the snapshot is malformed, truncated or too large for the disk, on I/O errors, or
    /// if this member is stopping.
    pub async fn handle_snapshot(
        &self,
        header: peer::SnapshotHead,
        mut chunks: Pin<Box<dyn Stream<Item = Bytes> + Send>>,
    ) -> Result<peer::SnapshotResponse, RequestError> {
        let from = header.envelope.as_ref().map_or(0, |envelope| envelope.from);
        let started = self.meter().clock.now();
        let transfer = self.replica.peers.get(from).map(|peer| peer.metrics.snapshots_received.begin());
        self.replica.identity.check_term(header.vote.as_ref())?;
        let vote = codec::decode_vote(header.vote)?;
        self.divergence_guard.check(&vote, header.last.map(codec::decode_log_id)).map_err(Rejection::from)?;
        let index = header.last.map_or(0, |id| id.index);
        tracing::info!(
            "remote-snapshot-sender-id" = format!("{from:x}"),
            "incoming-snapshot-index" = index,
            bytes = header.bytes,
            "receiving database snapshot"
        );
        let to_fatal = |error: io::Error| Error::Fatal(format!("snapshot: {error}"));
        let snapshots = self.replica.storage.snapshots.clone();
        let disk = self.replica.log_store.catch_up_io.clone();
        let shortage = disk.spawn(move || snapshots.lacks_space_for(header.bytes)).await;
        if let Some(free_bytes) = shortage.map_err(io::Error::other).flatten().map_err(to_fatal)? {
            tracing::warn!(bytes = header.bytes, free_bytes, "rejecting a peer's snapshot: not enough disk space");
            superseded::make_space_for_snapshot(&self.replica, &self.exit, from, &header).await.map_err(to_fatal)?;
            return Err(Rejection::NoSpace { bytes: header.bytes, free_bytes }.into());
        }
        let mut file = DeferredDrop::new(self.replica.storage.snapshots.receive());
        let failures = self.replica.storage.flusher.failures();
        let reject = |error: io::Error| {
            // Any other error may come from the sender's bytes.
            if is_os_error(&error) {
                failures.record(Operation::Receive, Some(&error), self.meter().clock.now());
            }
            tracing::warn!(from = format!("{from:x}"), bytes = header.bytes, %error, "rejecting a peer's snapshot");
            to_fatal(error)
        };
        let mut received = 0;
        while let Ok(Some(chunk)) = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await {
            received += chunk.len() as u64;
            if received > header.bytes {
                break;
            }
            self.tracker.record_leader_contact();
            self.postpone_election(vote);
            let mut writer = file.into_inner();
            let written = disk.spawn(move || writer.write_all(&chunk).map(|()| writer)).await;
            file = DeferredDrop::new(written.map_err(io::Error::other).flatten().map_err(reject)?);
        }
        if received != header.bytes {
            return Err(Malformed(format!("received {received} bytes of a snapshot of {} bytes", header.bytes)).into());
        }
        let file = file.into_inner();
        let received = read_on_own_thread(move || disk.track(|| file.finish()).map(snapshot_of));
        let snapshot = received.await.map_err(reject)?;
        failures.record(Operation::Receive, None, self.meter().clock.now());
        tracing::info!(
            "local-member-id" = format!("{:x}", self.replica.identity.member_id),
            "remote-snapshot-sender-id" = format!("{from:x}"),
            "incoming-snapshot-index" = index,
            "incoming-snapshot-size-bytes" = header.bytes,
            "download-took" = ?self.meter().since(started),
            "received and saved database snapshot"
        );
        // Spawn the install, so that it survives the sender's timeout. Otherwise a large snapshot
        // would be resent forever.
        let vote = task::spawn(self.installer.install_received(snapshot, vote)).await.map_err(|_| Error::Stopped)??;
        if let Some(transfer) = transfer {
            transfer.succeeded(self.meter().since(started).as_secs_f64());
        }
        Ok(peer::SnapshotResponse { vote: Some(codec::encode_vote(&vote)) })
    }

    /// Tells Raft that its leader is alive, if `vote` is that leader's. Raft sees no snapshot chunks,
    /// and on a slow link they can delay the heartbeats.
    fn postpone_election(&self, vote: Vote) {
        let is_from_leader = vote.committed && vote.leader_id.voted_for != self.replica.identity.member_id;
        if is_from_leader && self.replica.log_store.vote() == Some(vote) {
            let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
            submit_append(&self.replica.raft, request);
        }
    }

    /// Handles a `Confirm` request. Reports this member's vote and supported entry format. If the
    /// request carries secrets, also confirms the one that this member uses for the caller.
    pub(crate) fn handle_confirm(&self, request: &peer::ConfirmRequest) -> peer::ConfirmResponse {
        if request.shown.is_some() {
            self.handshakes.record_received();
        }
        let from = request.envelope.map_or(0, |envelope| envelope.from);
        let handshake = request.shown.map(|_| peer::ConfirmResponse {
            acknowledgements: self.rollback_guard.report_acks(),
            lineage: self.lineage(),
            is_encrypted: self.replica.storage.is_encrypted(),
            has_caller_served: self.replica.has_served(from),
            origin: self.replica.identity.origin.get().map(|origin| origin.to_wire()).unwrap_or_default(),
            ..confirm_secret(self.replica.peers.secret_for(from), request)
        });
        peer::ConfirmResponse {
            vote: self.latest_vote(),
            entry_format: ENTRY_FORMAT,
            transfer_format: transfer::FORMAT,
            received_files: if request.precedes_snapshot {
                self.replica.storage.snapshots.received_files()
            } else {
                Vec::new()
            },
            is_disk_hung: self.is_disk_hung(self.replica.identity.member_id),
            ..handshake.unwrap_or_default()
        }
    }

    /// Handles a follower's ReadIndex request.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or cannot confirm its leadership in time.
    pub(crate) async fn handle_read_index(
        &self,
        request: peer::ReadIndexRequest,
    ) -> Result<peer::ReadIndexResponse, Error> {
        if !self.is_leader() {
            return Err(Error::NotLeader);
        }
        let from = request.envelope.map_or(0, |envelope| envelope.from);
        if let Some(index) = self.reads.index_confirmed_by(from, request.vote).await {
            return Ok(peer::ReadIndexResponse { index });
        }
        // Shares a round with this member's own reads.
        let round = tokio::time::timeout(self.election_timeout(), self.reads.next_round()).await;
        Ok(peer::ReadIndexResponse { index: round.map_err(|_| Error::Timeout)??.index })
    }

    /// Handles a batch forwarded by another member.
    ///
    /// # Errors
    /// Fails if the batch is malformed or its outcome is unknown.
    pub async fn handle_propose(&self, request: peer::ProposeRequest) -> Result<peer::ProposeResponse, RequestError> {
        let proposal = Proposal::from_bytes(request.proposal)
            .ok_or_else(|| Malformed("a proposal without its header".to_owned()))?;
        let (_, _, batch) = proposal.parts();
        let bytes = batch.len() as u64;
        kelson_store::state::Command::decode_batch(batch).map_err(|error| Malformed(error.to_string()))?;
        self.replica.storage.snapshots.dir().transfer_pace().delay_write().await;
        self.replica.storage.disk_space.admit_from_peer(bytes).await;
        let accepted = self.proposer.accept_forwarded(proposal).await?;
        Ok(peer::ProposeResponse {
            accepted,
            committed: self.replica.log_store.committed().filter(|_| accepted).map(codec::encode_log_id),
        })
    }

    /// Handles a membership change forwarded by another member.
    ///
    /// # Errors
    /// Fails if the request is malformed or its outcome is unknown.
    pub async fn handle_change(&self, request: peer::ChangeRequest) -> Result<peer::ChangeResponse, RequestError> {
        let change = request.change.ok_or_else(|| Malformed("no change".to_owned()))?;
        Ok(membership::to_response(self.change_as_leader(from_wire(change)).await)?)
    }

    /// Lists the members for a peer that is joining, may have been removed, or is looking up an
    /// unknown sender. Unless `linearizable` is set, uses the latest membership in the log.
    pub async fn handle_members(&self, linearizable: bool) -> peer::MembersResponse {
        let confirmed = linearizable
            && matches!(tokio::time::timeout(self.election_timeout(), self.read_barrier()).await, Ok(Ok(())));
        let Leadership { leader, .. } = self.leadership();
        let newest = self.replica.raft.with_raft_state(|state| state.membership_state.effective().membership().clone());
        let members = match newest.await {
            Ok(newest) if !linearizable => self.replica.members_of(&newest),
            Ok(_) | Err(_) => self.members(),
        };
        peer::MembersResponse {
            cluster_id: self.replica.identity.cluster_id,
            leader: leader.unwrap_or(0),
            member_id: self.replica.identity.member_id,
            members,
            confirmed,
            lineage: self.lineage(),
            is_encrypted: self.replica.storage.is_encrypted(),
        }
    }
}
