//! Rollback detection: finds a member that has lost votes or log entries that it acknowledged,
//! because its directory is an older copy or its WAL has lost its tail.
//!
//! Raft is not safe with such a member: it may elect a leader that lacks committed entries (Raft
//! thesis, §3.8). The member cannot see the loss by itself, so the others tell it:
//!
//! 1. The leader records every acknowledgement (`transport::acks`), and its own durable position.
//!    It sends the records to the followers, so that they outlive its term and its process.
//! 2. A member receives the records in each handshake (`handshake`), and compares its log with
//!    them before it admits any message.
//! 3. If something is missing, it rejects all messages and stops campaigning. It writes a marker
//!    that keeps it from starting again, tells the others, and exits.
//! 4. The leader steps down if a lost acknowledgement is for an uncommitted entry, because openraft
//!    would keep counting it. The next leader starts counting from scratch.
//!
//! If the leader first sees the loss as a conflict at an acknowledged entry, it treats the member as
//! unreachable for the rest of the term (`raft::network`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::proto::peer;
use kelson_store::persist::raft_types::{Membership, Vote, log_id};
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::member_files::ROLLED_BACK_FILE;
use crate::raft::exit::Exit;
use crate::raft::leadership::elections::Elections;
use crate::raft::replica::Replica;
use crate::raft::transport::acks::RollbackEvidence;
use crate::raft::transport::{CallError, Peer};

/// Exchanges the acknowledgements that the transport records, and acts on a rollback.
pub(in crate::raft) struct RollbackGuard {
    replica: Arc<Replica>,
    exit: Arc<Exit>,
    elections: Arc<Elections>,
    /// Set once this member has caught up after its start, and so may be serving clients.
    has_been_ready: AtomicBool,
}

impl RollbackGuard {
    pub(crate) fn new(replica: &Arc<Replica>, exit: &Arc<Exit>, elections: &Arc<Elections>) -> Self {
        Self {
            replica: replica.clone(),
            exit: exit.clone(),
            elections: elections.clone(),
            has_been_ready: AtomicBool::new(false),
        }
    }

    /// Records that this member has caught up after its start.
    pub(crate) fn record_ready(&self) {
        self.has_been_ready.store(true, Ordering::Release);
    }

    /// Tracks the voters, and the learners that have published their names. Any other member is
    /// new and may start again without data (`membership`).
    pub(crate) fn track_acks(&self, membership: &Membership) {
        let mut tracked: BTreeSet<u64> = membership.voter_ids().collect();
        if membership.nodes().count() > tracked.len() {
            let published = self.replica.store().members();
            tracked.extend(published.iter().filter(|member| !member.name.is_empty()).map(|member| member.id));
        }
        self.replica.peers.acks().track(tracked);
    }

    /// Compares this member's log with what it is known to have acknowledged.
    pub(crate) fn detect_own_rollback(&self) {
        let acks = self.replica.peers.acks();
        let ack = acks.get(self.replica.identity.member_id);
        // An installed snapshot is applied before the log is purged up to it.
        let applied = log_id(self.replica.applier.applied_term(), self.replica.applier.applied_index());
        let last = self.replica.log_store.last().max(Some(applied));
        // Read last: a new leader's vote is saved before that leader truncates the log.
        let term = self.replica.log_store.vote().map_or(0, |vote| vote.leader_id.term);
        if let Some(evidence) = ack.missing_from(term, last) {
            acks.record_own_rollback(evidence);
        }
    }

    /// Returns the acknowledgements that this member knows of, for sending to another member.
    pub(crate) fn report_acks(&self) -> Vec<peer::Acknowledgement> {
        let (acks, me) = (self.replica.peers.acks(), self.replica.identity.member_id);
        if let Some(durable) = self.replica.raft.watch_log_progress().get()
            && durable.vote == Vote::new_committed(durable.vote.leader_id.term, me)
        {
            acks.record(me, durable.vote.leader_id.term, durable.last_log_id);
        }
        acks.report(self.replica.log_store.committed())
    }

    /// Merges the acknowledgements in an admitted `Confirm` request.
    pub(crate) fn handle_ack_report(&self, request: &peer::ConfirmRequest) {
        let acks = self.replica.peers.acks();
        if let Some(envelope) = request.envelope.filter(|_| request.is_rolled_back) {
            acks.mark_rolled_back(envelope.from);
        }
        if !request.acknowledgements.is_empty() {
            acks.merge(&request.acknowledgements);
            self.detect_own_rollback();
        }
    }

    /// Sends new acknowledgements to the followers, once per heartbeat interval at most. An idle
    /// cluster sends nothing.
    pub(crate) async fn run_ack_reports(&self) {
        loop {
            self.replica.peers.acks().recorded.notified().await;
            tokio::time::sleep(Duration::from_millis(self.replica.options.heartbeat_interval_ms)).await;
            let request = peer::ConfirmRequest { acknowledgements: self.report_acks(), ..Default::default() };
            let peers = self.replica.peers.all();
            join_all(peers.iter().filter(|peer| peer.is_connected()).map(|peer| send_acks(peer, &request))).await;
        }
    }

    /// Tells the other members that this one was rolled back.
    ///
    /// A peer authenticates the report by calling this member, which may have detected the rollback
    /// before it opened its peer port. A report that fails that check is therefore repeated, unless
    /// the member is ready: it would serve stale reads for as long as it delays its exit.
    async fn report_own_rollback(&self) {
        let request =
            peer::ConfirmRequest { acknowledgements: self.report_acks(), is_rolled_back: true, ..Default::default() };
        let pause = Duration::from_millis(self.replica.options.heartbeat_interval_ms);
        let deadline = Instant::now() + self.replica.request_timeout();
        let peers = self.replica.peers.all();
        let reports = peers.iter().map(async |peer| {
            while send_acks(peer, &request).await.is_err_and(|failure| failure.is_unauthenticated())
                && !self.has_been_ready.load(Ordering::Acquire)
                && Instant::now() < deadline
            {
                tokio::time::sleep(pause).await;
            }
        });
        join_all(reports).await;
    }

    /// Acts on each detected rollback, and returns after this member's own.
    pub(crate) async fn run_rollbacks(&self) {
        let acks = self.replica.peers.acks();
        let evidence = loop {
            acks.detected.notified().await;
            if let Some(evidence) = acks.own_rollback() {
                break evidence;
            }
            for member in acks.rolled_back() {
                self.withdraw_ack_of(member).await;
            }
            // A member that resumed from an image of its memory makes no new handshake.
            acks.recorded.notify_one();
        };
        self.elections.disable_elections();
        let me = self.replica.identity.member_id;
        let cause = format!("member {me:x} was rolled back: {evidence}");
        // A signal may end the process before the exit below states the cause.
        tracing::error!("{cause}; reporting that to the other members");
        let marked = async {
            let Some(files) = &self.replica.identity.files else { return };
            if let Err(error) = files.write_evidence(ROLLED_BACK_FILE, cause.clone()).await {
                tracing::error!(%error, "cannot mark this member as rolled back; do not restart it without a repair");
            }
        };
        tokio::join!(marked, self.report_own_rollback());
        let explanation = match evidence {
            RollbackEvidence::Data => "Check --data-dir and its mount. If they are right, its data is lost",
            _ => "Its data directory is an older copy, or its WAL has lost its tail",
        };
        self.exit.fail_with(format!(
            "{cause}. {explanation}, so it must not vote. Start it with --resync-from-peers, or remove it from the \
             cluster (etcdctl member remove {me:x}) and add it again without data"
        ));
    }

    /// Steps down if a lost acknowledgement of `member` could still count towards a commit.
    async fn withdraw_ack_of(&self, member: u64) {
        let ack = self.replica.peers.acks().get(member);
        let is_counted_here =
            self.replica.log_store.vote() == Some(Vote::new_committed(ack.term, self.replica.identity.member_id));
        if !is_counted_here || ack.matching <= self.replica.log_store.committed() {
            return;
        }
        tracing::warn!(member = format!("{member:x}"), "stepping down to discard a lost acknowledgement");
        // openraft has no call to step down. Granting a vote in the next term has that effect, and
        // is safe: the rolled-back member never receives it.
        let next = ack.term + 1;
        let mut request = VoteRequest::new(Vote::new(next, member), Some(log_id(next, 0)));
        request.leadership_transfer_from = Some(Vote::new_committed(ack.term, self.replica.identity.member_id));
        if let Err(error) = self.replica.raft.vote(request).await {
            tracing::debug!(%error, "raft stopped before it stepped down");
        }
    }
}

/// Sends `request` to `peer`, and logs a failure.
async fn send_acks(peer: &Peer, request: &peer::ConfirmRequest) -> Result<(), CallError> {
    let request = peer::ConfirmRequest { envelope: peer.envelope(), ..request.clone() };
    let result = peer.call_control(peer.response_timeout * 2, &request).await;
    let response = result.inspect_err(|failure| tracing::debug!(%failure, "failed to send acknowledgements"))?;
    peer.set_disk_hung(response.is_disk_hung);
    Ok(())
}
