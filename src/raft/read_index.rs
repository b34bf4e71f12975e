//! When a read is linearizable: the index up to which this member must have applied the log before it answers.
//!
//! Reads that wait at the same time share one round. A round asks the leader; the leader takes the index that is
//! committed and then makes sure that it has not been deposed, by asking the voters whom they have voted for. They answer
//! from memory, so that no read waits for a follower's disk.
//!
//! Why that is enough. Let the leader of term T take its committed index C at time t, C being an entry of term T, so that
//! everything committed in earlier terms lies before it. Then it asks, and a quorum answers that its newest vote is for
//! this leader in term T. A write that was acknowledged before t and is not covered by C could only have been committed by
//! a leader of a later term, which had been elected before t; a quorum had voted for it before t, and shares a member
//! with the quorum that answered. That member's vote was in its memory before the vote left it
//! ([`LogStore::vote`](super::log_store::LogStore::vote)), so it would have answered with the later term. Votes never go
//! back, over restarts either, for they are durable before they leave.
//!
//! A follower that asks the leader says whom it has voted for itself. It had received its reads by then, so that for these
//! the argument holds with its answer at that time as well; in a cluster of three that makes a quorum, and nobody else need
//! be asked. The leader asks no more voters than a quorum takes, first those heard of last, and the others only when these
//! fail or take long.
//!
//! The quorum is one of every configuration in the leader's newest membership, committed or not, as for an election.
//!
//! What this takes from openraft; `raft::tests::read_index` holds it to each:
//! - A vote is given to [`LogStore`](super::log_store::LogStore) before whoever asked for it has the answer.
//! - A write is answered when its entry is committed, and its leader's `cluster_committed` covers it by then.
//! - `server_state` is `Leader` only while the member's newest vote is its own and was won: not after a restart, whatever the
//!   log says of the time before, and not behind a higher vote.
//! - `effective` is the newest membership in the log, committed or not.
//!
//! A round also shows that this member leads, which its lease clocks need: see `proof`.
//!
//! **Who is the only voter** needs no round ([`Node::leads_alone`]). As long as the membership that it has applied names no other
//! voter, the newer ones that there may be in its log were made from that one by itself, and nobody is elected by any of them
//! without a majority that it is part of: of the one voter before, and of the two after. So while its newest vote is its own,
//! in the term that it leads, there has been no other leader behind it, and what it acknowledged itself it had applied before.
//! Another member may have answered for what this one has yet to apply, before it has a vote, too. So a read takes this way only
//! where there is none (`Node::answers_alone`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;
use tokio::sync::{mpsc, oneshot};

use super::error::Error;
use super::{Leadership, Node};
use crate::base::mutants::{Mutant, planted};
use crate::persist::raft_types::{Membership, StoredMembership, Vote};
use crate::proto::peer;

/// Reads that may wait for their round.
const WAITERS_MAX: usize = 1 << 16;
/// How long those that were asked first may take before the others are asked as well.
const HEDGE_DELAY: Duration = Duration::from_millis(20);
/// Pause before a round that failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// What a round has shown.
#[derive(Clone, Copy, Debug)]
pub struct ReadRound {
    /// Whoever has applied the log up to here may answer.
    pub index: u64,
    /// Whether this member is the leader that was confirmed.
    pub is_local_leader: bool,
    /// When it began, by the clock.
    pub started_at: Duration,
}

/// A read on its way to a round.
pub type ReadWaiter = oneshot::Sender<ReadRound>;

/// Reads on their way to the next round.
pub struct ReadIndex {
    queue: mpsc::Sender<ReadWaiter>,
}

impl ReadIndex {
    /// A queue, and its end for [`Node::run_read_rounds`].
    pub fn new() -> (Self, mpsc::Receiver<ReadWaiter>) {
        let (queue, receiver) = mpsc::channel(WAITERS_MAX);
        (Self { queue }, receiver)
    }

    /// A round that begins after this call; never, when no round succeeds: the caller has a deadline.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] when too many wait; [`Error::Stopped`].
    pub async fn next_round(&self) -> Result<ReadRound, Error> {
        let (waiter, round) = oneshot::channel();
        self.queue.try_send(waiter).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::TooManyRequests,
            mpsc::error::TrySendError::Closed(_) => Error::Stopped,
        })?;
        round.await.map_err(|_| Error::Stopped)
    }
}

impl Node {
    /// Makes rounds for as long as somebody asks; one of these runs per member.
    pub(super) async fn run_read_rounds(self: Arc<Self>, mut receiver: mpsc::Receiver<ReadWaiter>) {
        let mut reads = Vec::new();
        while receiver.recv_many(&mut reads, WAITERS_MAX).await > 0 {
            loop {
                reads.retain(|read| !read.is_closed());
                if reads.is_empty() {
                    break;
                }
                if let Some(round) = self.read_round().await {
                    for read in reads.drain(..) {
                        if read.send(round).is_err() {
                            tracing::trace!("a read was cancelled during its ReadIndex round");
                        }
                    }
                    break;
                }
                self.await_leader_change(RETRY_INTERVAL).await;
                // The next attempt is as good for those that came meanwhile.
                while reads.len() < WAITERS_MAX
                    && let Ok(read) = receiver.try_recv()
                {
                    reads.push(read);
                }
            }
        }
    }

    /// One round; `None` when there is no leader that could prove to be one.
    async fn read_round(&self) -> Option<ReadRound> {
        let started_at = self.meter().clock.now();
        let Leadership { leader, .. } = self.leadership();
        let leader = leader?;
        if leader == self.identity.member_id {
            let index = self.confirmed_index().await?;
            return Some(ReadRound { index, is_local_leader: true, started_at });
        }
        let peer = self.peers.get(leader)?;
        let request = peer::ReadIndexRequest { envelope: peer.envelope(), vote: self.latest_vote() };
        match self.while_led_by(leader, peer.call_control(peer.response_timeout * 2, &request)).await? {
            Ok(response) => Some(ReadRound { index: response.index, is_local_leader: false, started_at }),
            Err(failure) => {
                tracing::debug!(%failure, leader = format!("{leader:x}"), "ReadIndex request to the leader failed");
                None
            }
        }
    }

    /// Whether this member leads and nobody could without its vote; see the module.
    pub(super) fn is_sole_voter_leader(&self) -> bool {
        self.applier.sole_voter.load(Ordering::Acquire) && self.leader_term().is_some()
    }

    /// The term in which this member leads, as far as it can know without asking anybody.
    pub(super) fn leader_term(&self) -> Option<u64> {
        let Leadership { term, is_leading, .. } = self.leadership();
        let is_own =
            |vote: Vote| *vote.leader_id().node_id() == self.identity.member_id && vote.leader_id().term() == term;
        (is_leading && self.log_store.vote().is_some_and(is_own)).then_some(term)
    }

    /// Whether this member still led when another one asked it, which had voted so then: with both votes there is a quorum.
    ///
    /// For what needs no index, without a turn of Raft. The membership may be one change behind that of the log: of two that follow each
    /// other, no quorum of one is without a member of each of the other's.
    pub fn is_leadership_confirmed_by(&self, from: u64, vote: Option<peer::Ballot>) -> bool {
        let me = self.identity.member_id;
        let is_for_me = self.leader_term().zip(vote).is_some_and(|(term, vote)| is_vote_for(vote, me, term));
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        is_for_me && is_quorum(membership.membership(), &BTreeSet::from([me, from]))
    }

    /// Whether besides that nobody else can have answered a client.
    pub(super) fn can_skip_read_index(&self) -> bool {
        self.is_sole_voter_leader()
            && self.applier.is_only_member.load(Ordering::Acquire)
            && !self.log_store.has_other_members()
    }

    /// This member as a leader, `None` when it is none or has committed nothing yet.
    pub(super) async fn leader_state(&self) -> Option<LeaderState> {
        let state = self.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective().clone();
            let is_leader = state.server_state == ServerState::Leader;
            is_leader.then(|| (state.vote_ref().leader_id().term(), state.cluster_committed().copied(), membership))
        });
        let (term, committed, membership) = state.await.ok()??;
        let committed = committed.filter(|id| id.leader_id.term == term)?;
        Some(LeaderState { term, committed: committed.index, membership })
    }

    /// On the leader: an index for what a member had received when it asked, if its vote makes a quorum.
    pub(super) async fn index_confirmed_by(&self, from: u64, vote: Option<peer::Ballot>) -> Option<u64> {
        let me = self.identity.member_id;
        let LeaderState { term, committed, membership } = self.leader_state().await?;
        let is_confirmed =
            is_vote_for(vote?, me, term) && is_quorum(membership.membership(), &BTreeSet::from([me, from]));
        let is_confirmed = is_confirmed || planted(Mutant::ReadIndexUnconfirmed);
        is_confirmed.then_some(committed)
    }

    /// On the leader: an index that covers everything acknowledged before the call.
    pub(super) async fn confirmed_index(&self) -> Option<u64> {
        let me = self.identity.member_id;
        let LeaderState { term, committed, membership } = self.leader_state().await?;
        let membership = membership.membership();
        let mut confirmed = BTreeSet::from([me]);
        if is_quorum(membership, &confirmed) || planted(Mutant::ReadIndexUnconfirmed) {
            return Some(committed);
        }
        let mut remaining: Vec<u64> =
            membership.voter_ids().filter(|id| *id != me).collect::<BTreeSet<_>>().into_iter().collect();
        let idle_time =
            |id: &u64| self.peers.get(*id).and_then(|peer| peer.time_since_response()).unwrap_or(Duration::MAX);
        remaining.sort_by_cached_key(|id| idle_time(id).as_millis() / HEDGE_DELAY.as_millis());
        let (mut queried, mut responses) = (confirmed.clone(), FuturesUnordered::new());
        let mut to_query =
            remaining.iter().take_while(|id| !is_quorum(membership, &queried) && queried.insert(**id)).count();
        loop {
            responses.extend(remaining.drain(..to_query).map(|id| self.query_vote(id, term)));
            to_query = remaining.len();
            tokio::select! {
                Some(response) = responses.next() => match response {
                    Some(voter) => {
                        confirmed.insert(voter);
                        if is_quorum(membership, &confirmed) {
                            return Some(committed);
                        }
                        // Those that were asked are to answer first.
                        to_query = if responses.is_empty() { to_query } else { 0 };
                    }
                    None if responses.is_empty() && remaining.is_empty() => return None,
                    None => {}
                },
                () = tokio::time::sleep(HEDGE_DELAY), if !remaining.is_empty() => {}
                else => return None,
            }
        }
    }

    /// The voter's id when its newest vote is for this member in `term`.
    async fn query_vote(&self, voter: u64, term: u64) -> Option<u64> {
        let peer = self.peers.get(voter)?;
        let request = peer::ConfirmRequest { envelope: peer.envelope(), ..peer::ConfirmRequest::default() };
        let vote = peer.call_control(peer.response_timeout, &request).await.ok()?.vote?;
        is_vote_for(vote, self.identity.member_id, term).then_some(voter)
    }
}

/// What a leader knows of itself.
#[derive(Debug)]
pub(super) struct LeaderState {
    pub term: u64,
    pub committed: u64,
    pub membership: Arc<StoredMembership>,
}

fn is_vote_for(vote: peer::Ballot, member: u64, term: u64) -> bool {
    vote.term == term && vote.member_id == member
}

/// Whether `members` hold a majority in every configuration of the membership.
pub fn is_quorum(membership: &Membership, members: &BTreeSet<u64>) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::raft_types::MemberInfo;

    fn membership(configs: &[&[u64]]) -> Membership {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes = configs.iter().flatten().map(|id| (*id, MemberInfo::default()));
        let nodes: std::collections::BTreeMap<_, _> = nodes.collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn quorum_is_majority_of_every_configuration() {
        let quorum =
            |configs: &[&[u64]], members: &[u64]| is_quorum(&membership(configs), &members.iter().copied().collect());
        assert!(quorum(&[&[1]], &[1]));
        assert!(!quorum(&[&[1, 2]], &[1]));
        assert!(quorum(&[&[1, 2, 3]], &[1, 3]));
        assert!(!quorum(&[&[1, 2, 3]], &[1, 4, 5]), "non-members do not count");
        assert!(!quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3]), "no majority of the new voters");
        assert!(quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4]));
    }
}
