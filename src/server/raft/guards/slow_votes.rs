//! Lets an election finish on slow disks.
//!
//! An election takes four syncs in sequence. openraft starts the next one after a single timeout,
//! so slower disks would never elect a leader. Two measures apply when a vote is slow to save, or a
//! candidate tries again:
//!
//! 1. The candidate requests the votes ahead of openraft, and holds it until they are durable.
//!    openraft's own requests then repeat them, and need no sync. Only those count, and they still
//!    follow the candidate's own durable vote, so safety does not depend on this module.
//! 2. The member leaves the election time to finish: it does not campaign, and grants pre-votes only
//!    to the member that it voted for.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{OptionFuture, maybe_done};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kelson_store::persist::raft_types::Vote;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::raft::leadership::elections::Elections;
use crate::raft::log_store::PendingVote;
use crate::raft::reads;
use crate::raft::replica::Replica;
use crate::raft::transport::codec;

/// A vote is slow if it takes more than the election timeout divided by this.
const SLOW_DIVISOR: u32 = 8;
/// Election timeouts for which a candidate waits for the votes that it has requested ahead.
const ADVANCE_ELECTION_TIMEOUTS: u32 = 2;
/// Limit on the time for the remaining syncs of an election, in election timeouts.
const SYNCS_ELECTION_TIMEOUTS_MAX: u32 = 4;

/// Follows the votes that this member saves, and pauses elections while they are slow.
pub(in crate::raft) struct SlowVotes {
    replica: Arc<Replica>,
    elections: Arc<Elections>,
    /// Signalled by each vote request of another candidate.
    rival_appeared: Notify,
}

impl SlowVotes {
    pub(crate) fn new(replica: &Arc<Replica>, elections: &Arc<Elections>) -> Self {
        Self { replica: replica.clone(), elections: elections.clone(), rival_appeared: Notify::new() }
    }

    /// Notes a request from `candidate`. Returns false if it would disturb a slow election.
    pub(crate) fn admits_candidate(&self, candidate: u64, is_pre_vote: bool) -> bool {
        if !is_pre_vote {
            self.rival_appeared.notify_waiters();
        }
        let is_chosen = self.replica.log_store.vote().is_some_and(|vote| vote.leader_id.voted_for == candidate);
        !is_pre_vote || is_chosen || !self.elections.is_paused()
    }

    /// Follows every vote that this member saves.
    pub(crate) async fn run_slow_votes(&self) {
        let (mut votes, period) = (self.replica.log_store.intercept_votes(), self.replica.election_timeout());
        let (mut waits_until, mut was_candidate) = (None, false);
        loop {
            let pending = tokio::select! {
                biased;
                pending = votes.recv() => pending,
                Some(()) = OptionFuture::from(waits_until.map(sleep_until)) => {
                    waits_until = None;
                    self.elections.set_paused(false);
                    continue;
                }
            };
            let Some(PendingVote { vote, saved, hold }) = pending else { return };
            let is_candidate = vote == Vote::new(vote.leader_id.term, self.replica.identity.member_id);
            let is_retry = std::mem::replace(&mut was_candidate, is_candidate) && is_candidate;
            let (started, mut saved) = (Instant::now(), pin!(maybe_done(saved)));
            if !is_retry && timeout(period / SLOW_DIVISOR, &mut saved).await.is_ok() {
                continue;
            }
            self.elections.set_paused(true);
            if is_candidate && !self.replica.is_rolled_back() {
                tokio::select! {
                    biased;
                    // Two candidates would wait for each other.
                    () = self.rival_appeared.notified() => {}
                    () = self.request_votes_ahead(vote) => {}
                }
            }
            saved.await;
            drop(hold);
            let (now, took) = (Instant::now(), started.elapsed());
            // The random part keeps the members from campaigning together afterwards.
            let jitter = period * (self.replica.peers.secret_for(vote.leader_id.term) % 100) as u32 / 200;
            let wait = (took * 2).min(period * SYNCS_ELECTION_TIMEOUTS_MAX) + period + jitter;
            waits_until = waits_until.max(Some(if took < period / SLOW_DIVISOR { now } else { now + wait }));
        }
    }

    /// Returns once a quorum has granted `vote`, or every connected voter has responded.
    async fn request_votes_ahead(&self, vote: Vote) {
        let members = self.replica.raft.server_metrics().borrow_watched().membership_config.clone();
        let mut calls = FuturesUnordered::new();
        for peer in members.voter_ids().filter_map(|id| self.replica.peers.get(id)).filter(|peer| peer.is_connected()) {
            let request = codec::encode_vote_request(
                peer.envelope(),
                VoteRequest::new(vote, self.replica.log_store.last()),
                false,
            );
            calls.push(async move {
                let response =
                    peer.call_control(self.replica.election_timeout() * ADVANCE_ELECTION_TIMEOUTS, &request).await;
                response.is_ok_and(|response| response.granted).then_some(peer.id)
            });
        }
        let mut granted = BTreeSet::from([self.replica.identity.member_id]);
        while !reads::is_quorum(members.membership(), &granted)
            && let Some(voter) = calls.next().await
        {
            granted.extend(voter);
        }
    }
}
