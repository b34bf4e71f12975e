//! Lets an election finish on slow disks.
//!
//! An election takes four syncs in sequence. openraft gives a voter 0.4 election timeouts for one
//! of them and then starts the next term, so slower disks would never elect a leader. Two measures
//! apply when a vote is slow to save, or a candidate tries again:
//!
//! 1. The candidate requests the votes ahead of openraft, and holds it until they are durable.
//!    openraft's own requests then repeat them, and need no sync. Only those count, and they still
//!    follow the candidate's own durable vote, so safety does not depend on this module.
//! 2. The member leaves the election time to finish: it does not campaign, and grants pre-votes only
//!    to the member that it voted for.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{OptionFuture, maybe_done};
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::persist::raft_types::Vote;
use crate::raft::log_store::PendingVote;
use crate::raft::transport::codec;
use crate::raft::{Node, read_index};

/// A vote is slow if it takes more than the election timeout divided by this.
const SLOW_DIVISOR: u32 = 8;
/// Election timeouts for which a candidate waits for the votes that it has requested ahead.
const ADVANCE_ELECTION_TIMEOUTS: u32 = 2;
/// Limit on the time for the remaining syncs of an election, in election timeouts.
const SYNCS_ELECTION_TIMEOUTS_MAX: u32 = 4;

/// The state that the vote handler shares with [`Node::run_slow_votes`].
#[derive(Default)]
pub(in crate::raft) struct SlowVotes {
    is_waiting: AtomicBool,
    rival_appeared: Notify,
}

impl Node {
    /// Notes a request from `candidate`. Returns false if it would disturb a slow election.
    pub(in crate::raft) fn admits_candidate(&self, candidate: u64, is_pre_vote: bool) -> bool {
        if !is_pre_vote {
            self.slow_votes.rival_appeared.notify_waiters();
        }
        let is_chosen = self.log_store.vote().is_some_and(|vote| vote.leader_id.voted_for == candidate);
        !is_pre_vote || is_chosen || !self.slow_votes.is_waiting.load(Ordering::Relaxed)
    }

    /// Follows every vote that this member saves.
    pub(in crate::raft) async fn run_slow_votes(self: Arc<Self>) {
        let (mut votes, period) = (self.log_store.intercept_votes(), self.election_timeout());
        let (mut waits_until, mut was_candidate) = (None, false);
        loop {
            let pending = tokio::select! {
                biased;
                pending = votes.recv() => pending,
                Some(()) = OptionFuture::from(waits_until.map(sleep_until)) => {
                    waits_until = None;
                    self.set_waiting(false);
                    continue;
                }
            };
            let Some(PendingVote { vote, saved, hold }) = pending else { return };
            let is_candidate = vote == Vote::new(vote.leader_id.term, self.identity.member_id);
            let is_retry = std::mem::replace(&mut was_candidate, is_candidate) && is_candidate;
            let (started, mut saved) = (Instant::now(), pin!(maybe_done(saved)));
            if !is_retry && timeout(period / SLOW_DIVISOR, &mut saved).await.is_ok() {
                continue;
            }
            self.set_waiting(true);
            if is_candidate && !self.is_rolled_back() {
                tokio::select! {
                    biased;
                    // Two candidates would wait for each other.
                    () = self.slow_votes.rival_appeared.notified() => {}
                    () = self.request_votes_ahead(vote) => {}
                }
            }
            saved.await;
            drop(hold);
            let (now, took) = (Instant::now(), started.elapsed());
            // The random part keeps the members from campaigning together afterwards.
            let jitter = period * (self.peers.secret_for(vote.leader_id.term) % 100) as u32 / 200;
            let wait = (took * 2).min(period * SYNCS_ELECTION_TIMEOUTS_MAX) + period + jitter;
            waits_until = waits_until.max(Some(if took < period / SLOW_DIVISOR { now } else { now + wait }));
        }
    }

    fn set_waiting(&self, is_waiting: bool) {
        self.slow_votes.is_waiting.store(is_waiting, Ordering::Relaxed);
        self.raft.runtime_config().elect(!is_waiting && self.may_campaign.load(Ordering::Relaxed));
    }

    /// Returns once a quorum has granted `vote`, or every connected voter has responded.
    async fn request_votes_ahead(&self, vote: Vote) {
        let members = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let mut calls = FuturesUnordered::new();
        for peer in members.voter_ids().filter_map(|id| self.peers.get(id)).filter(|peer| peer.is_connected()) {
            let request =
                codec::encode_vote_request(peer.envelope(), VoteRequest::new(vote, self.log_store.last()), false);
            calls.push(async move {
                let response = peer.call_control(self.election_timeout() * ADVANCE_ELECTION_TIMEOUTS, &request).await;
                response.is_ok_and(|response| response.granted).then_some(peer.id)
            });
        }
        let mut granted = BTreeSet::from([self.identity.member_id]);
        while !read_index::is_quorum(members.membership(), &granted)
            && let Some(voter) = calls.next().await
        {
            granted.extend(voter);
        }
    }
}
