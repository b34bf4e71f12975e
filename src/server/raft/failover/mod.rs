//! Fast failover: replaces a leader whose process has exited, without waiting for the election
//! timeout. The vote handler passes every admitted request through [`Failover::vote`].
//!
//! A member takes its leader for *down* if its last connection to it has just closed, and a new one
//! is refused. It then requests pre-votes, after a delay that depends on its rank. A voter ignores
//! the leader's lease only if it finds the leader down as well, which it checks for each request.
//! Raft's state is untouched until a quorum has granted the pre-vote, so a false hint needs no undo.
//!
//! A leader that can open connections but accepts none keeps its lease, although no follower can
//! forward to it. A member takes it for down too, once its calls have failed for several timeouts.
//! Such a candidate still gets ordinary votes, because it may be the only one with a quorum.
//!
//! A firewall can make a live leader look down to a majority. That is as safe as any election,
//! because the lease only prevents disruption (Raft thesis, §4.2.3). Reads and lease renewals
//! confirm leadership with a quorum (`reads`), and lease expiry goes through the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kelson_base::proto::peer::ConfirmRequest;
use kelson_store::persist::raft_types::{Membership, TypeConfig, Vote};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::raft::PROBE_INTERVAL;
use crate::raft::guards::hang_monitor::HangMonitor;
use crate::raft::leadership::LeaderTracker;
use crate::raft::reads::is_quorum;
use crate::raft::replica::Replica;
use crate::raft::transport::{Peer, codec};

/// Delay per rank before a pre-vote. On slower links, `transport::tie_break` picks the candidate.
const RANK_DELAY: Duration = Duration::from_millis(20);
/// Minimum delay between attempts. An exiting process may close its listener after its connections.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
/// The delay between attempts is the time spent so far divided by this.
const RETRY_BACKOFF_DIVISOR: u32 = 4;
/// Response timeouts without a successful call, after which a live leader is unreachable. This
/// outlasts a dial that began before a partition healed.
const UNREACHABLE_RESPONSE_TIMEOUTS: u32 = 6;

/// Campaigns and votes when the leader is down.
pub(super) struct Failover {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    hang_monitor: Arc<HangMonitor>,
    /// The vote of a live leader that this member cannot call.
    unreachable: Mutex<Option<Vote>>,
}

impl Failover {
    pub(crate) fn new(replica: &Arc<Replica>, tracker: &Arc<LeaderTracker>, hang_monitor: &Arc<HangMonitor>) -> Self {
        Self {
            replica: replica.clone(),
            tracker: tracker.clone(),
            hang_monitor: hang_monitor.clone(),
            unreachable: Mutex::new(None),
        }
    }

    /// Campaigns whenever the leader is down.
    pub(crate) async fn run(&self) {
        tokio::join!(self.run_redials(), self.run_reachability_checks());
    }

    /// Looks for a leader that is disconnected or has missed a probe, although its messages arrive.
    async fn run_reachability_checks(&self) {
        let mut leadership = self.tracker.watch_leadership();
        let me = self.replica.identity.member_id;
        while leadership.wait_for(|current| current.leader.is_some_and(|id| id != me)).await.is_ok() {
            sleep(self.replica.election_timeout()).await;
            if let Some(vote) = self.replica.log_store.vote()
                && let Some(leader) = self.replica.peers.get(vote.leader_id.voted_for)
                && !(leader.is_connected() && leader.has_responded_within(PROBE_INTERVAL))
            {
                self.campaign_while_unreachable(&leader, vote).await;
                *self.unreachable.lock() = None;
            }
        }
    }

    /// Returns once `leader` responds to a call, falls silent or is replaced.
    async fn campaign_while_unreachable(&self, leader: &Peer, vote: Vote) {
        let started = Instant::now();
        let limit = leader.response_timeout * UNREACHABLE_RESPONSE_TIMEOUTS;
        while self.tracker.while_led_by(leader.id, can_call(leader, limit)).await == Some(false)
            && self.tracker.leadership().leader == Some(leader.id)
            && self.replica.log_store.vote() == Some(vote)
            && !leader.has_responded_within(started.elapsed())
        {
            if started.elapsed() >= limit {
                *self.unreachable.lock() = Some(vote);
                self.tracker.record_leader_down(vote.leader_id.term);
                self.campaign(vote).await;
            }
            sleep(leader.response_timeout).await;
        }
    }

    /// Keeps a connection to the leader open, and campaigns if a redial is refused.
    async fn run_redials(&self) {
        let mut leadership = self.tracker.watch_leadership();
        loop {
            let started = Instant::now();
            while self.tracker.leader_peer().is_some_and(|leader| !leader.is_connected()) {
                if let Some(leader) = self.replica.log_store.vote()
                    && self.is_down(leader).await
                {
                    self.campaign(leader).await;
                }
                let delay = (started.elapsed() / RETRY_BACKOFF_DIVISOR).min(self.replica.election_timeout() / 2);
                sleep(delay.max(RETRY_DELAY_MIN)).await;
            }
            tokio::select! {
                biased;
                () = self.replica.peers.disconnected.notified() => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// Decides on a vote or pre-vote request.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub(crate) async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let Replica { raft, identity, peers, .. } = &*self.replica;
        let candidate = request.vote.leader_id;
        let mut response =
            if is_pre_vote { raft.pre_vote(request.clone()).await? } else { raft.vote(request.clone()).await? };
        // Only a lease makes Raft reject a candidate with a later term and an up-to-date log.
        let is_eligible = candidate.term > response.vote.leader_id.term && request.last_log_id >= response.last_log_id;
        if !response.vote_granted && is_eligible && self.is_down(response.vote).await {
            if !is_pre_vote {
                // This overrides the lease of that leader only, and for this request only.
                request.leadership_transfer_from = Some(response.vote);
                return raft.vote(request).await;
            }
            // Its rank must not favour a candidate to which no follower could forward.
            let is_reachable = match peers.get(candidate.voted_for) {
                Some(peer) => can_call(&peer, peer.heartbeat_timeout()).await,
                None => false,
            };
            // This member may have voted in the meantime.
            response.vote_granted = is_reachable && self.replica.log_store.vote() == Some(response.vote);
        }
        if is_pre_vote && response.vote_granted {
            let outranks_rival =
                request.last_log_id == response.last_log_id && identity.member_id < candidate.voted_for;
            response.vote_granted = peers.tie_break.try_grant(candidate.term, outranks_rival, Instant::now());
        }
        Ok(response)
    }

    /// Returns true if `vote` is that of a leader that is down. Redials it if it is disconnected.
    async fn is_down(&self, vote: Vote) -> bool {
        let Some(leader) = self.replica.peers.get(vote.leader_id.voted_for) else { return false };
        let is_unreachable = *self.unreachable.lock() == Some(vote);
        // A leader whose lease has outlasted an older disconnection is alive behind a firewall.
        let is_down = is_unreachable
            || (vote.committed
                && leader.refuses_redial().await
                && leader.has_disconnected_within(self.replica.election_timeout()));
        if is_down {
            self.tracker.record_leader_down(vote.leader_id.term);
        }
        is_down
    }

    /// Makes one attempt to succeed `leader`.
    async fn campaign(&self, leader: Vote) {
        let me = self.replica.identity.member_id;
        let stored = self.replica.raft.server_metrics().borrow_watched().membership_config.clone();
        let survivors: BTreeSet<u64> = stored.voter_ids().filter(|id| *id != leader.leader_id.voted_for).collect();
        // A learner has no rank.
        let Some(rank) = survivors.iter().position(|id| *id == me) else { return };
        sleep(RANK_DELAY * rank as u32).await;
        if !self.may_succeed(leader) {
            return;
        }
        let is_granted = self.request_pre_votes(leader, stored.membership(), &survivors).await;
        // A guard may have tripped during the pre-vote.
        if !is_granted || !self.may_succeed(leader) {
            return;
        }
        tracing::info!(
            leader = format!("{:x}", leader.leader_id.voted_for),
            "the leader accepts no connections; starting an election"
        );
        // Unlike a triggered election, a transfer starts only if Raft still follows this leader.
        match self.replica.raft.handle_transfer_leader(TransferLeaderRequest::new(leader, me, None)).await {
            Ok(Ok(())) => self.replica.meter().metrics.server.fast_elections.inc(),
            Ok(Err(reason)) => tracing::debug!(%reason, "the election did not start"),
            Err(error) => tracing::debug!(%error, "raft stopped before the election"),
        }
    }

    /// Returns true if this member still follows `leader`, and no guard forbids a campaign.
    fn may_succeed(&self, leader: Vote) -> bool {
        self.replica.log_store.vote() == Some(leader)
            && self.replica.raft.runtime_config().is_elect_enabled()
            && !self.replica.is_rolled_back()
            && !self.hang_monitor.is_disk_hung(self.replica.identity.member_id)
    }

    /// Returns true if a quorum would vote for this member. openraft sends no pre-vote during a
    /// lease, and cannot resume a lease that it has dropped.
    async fn request_pre_votes(&self, leader: Vote, membership: &Membership, voters: &BTreeSet<u64>) -> bool {
        let me = self.replica.identity.member_id;
        let request = VoteRequest::new(Vote::new(leader.leader_id.term + 1, me), self.replica.log_store.last());
        let mut calls = FuturesUnordered::new();
        for peer in voters.iter().filter_map(|id| self.replica.peers.get(*id)) {
            let request = codec::encode_vote_request(peer.envelope(), request.clone(), true);
            calls.push(async move {
                let response = peer.request_vote(peer.response_timeout, &request).await;
                response.is_ok_and(|response| response.granted).then_some(peer.id)
            });
        }
        let mut granted = BTreeSet::from([me]);
        while !is_quorum(membership, &granted) {
            let Some(voter) = calls.next().await else { return false };
            granted.extend(voter);
        }
        true
    }
}

/// Returns true if `peer` responds to a call within `timeout`.
async fn can_call(peer: &Peer, timeout: Duration) -> bool {
    let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
    peer.call_control(timeout, &request).await.is_ok()
}
