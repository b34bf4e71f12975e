//! Linearizable reads with ReadIndex (Raft thesis, §6.4): finds the index that this member must
//! apply before it serves a read. Used by [`Reads::read_barrier`], and by `leader_check` for lease
//! renewals.
//!
//! Reads that arrive together share a round, and rounds overlap on slow links (`base::rounds`). The
//! leader takes its commit index, then confirms that it has not been deposed by asking the voters
//! for their latest votes. Voters respond from memory, so no read waits for a follower's disk.
//!
//! # Correctness
//!
//! Let the leader of term T take its commit index C at time t. C is an entry of term T, so it
//! covers everything committed in earlier terms. A quorum then reports that its latest vote is for
//! this leader in term T.
//!
//! Suppose that a write acknowledged before t is not covered by C. It must have been committed by
//! the leader of a later term, which a quorum elected before t. The two quorums share a member.
//! That member stored its vote in memory before sending it (`LogStore::vote`), so it would have
//! reported the later term. Votes never regress, even across restarts, because they are durable
//! before they are sent.
//!
//! As in an election, a quorum is a majority of every configuration in the leader's latest
//! membership, committed or not.
//!
//! The argument holds for each round alone, so rounds may overlap and finish in any order:
//! - A round's reads are fixed before it starts, so they all arrived before t. An earlier round
//!   must not release them even if it finishes later: a write may have been acknowledged between
//!   that round's t and their arrival. The reads of a failed round join a new one.
//! - A round takes its own term, index and membership, and counts only the responses to its own
//!   requests. The transport matches a response to its request by sequence number or by stream.
//! - Clocks decide only when a round starts and which voters it asks first.
//!
//! The argument relies on these properties of openraft, which `raft::tests::read_index` checks:
//! - A vote reaches the `LogStore` before the candidate gets the response.
//! - A write is acknowledged only after the leader's `cluster_committed` covers its entry.
//! - `server_state` is `Leader` only while the member's latest vote is an election that it won:
//!   not after a restart, whatever the log says, and not after a higher vote.
//! - `effective` is the latest membership in the log, committed or not.
//!
//! # Optimizations
//!
//! A follower includes its own vote in its request. It has received its reads by then, so the vote
//! counts as its confirmation for them. In a three-member cluster this completes the quorum.
//! Otherwise the leader asks only the quorum that responded first when it last asked all voters. It
//! asks the rest if those fail or are slow, or if that comparison is old.
//!
//! A sole voter needs no round to confirm leadership ([`LeaderTracker::is_sole_voter_leader`]). While its
//! applied membership has no other voter, it wrote any newer membership in its log itself. Every
//! quorum of those includes it, as the one old voter or one of the two new voters. While its latest
//! vote is its own in the term that it leads, there has thus been no later leader, and it has
//! applied every write that it acknowledged.
//!
//! However, even a learner can acknowledge a write that the leader has not applied yet. Reads
//! therefore skip the round only if there is no other member at all ([`Reads::can_skip_read_index`]).

pub(crate) mod leader_check;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kelson_base::proto::peer;
use kelson_base::rounds;
use kelson_store::persist::raft_types::{Membership, StoredMembership};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::Leadership;
use super::error::Error;
use super::leadership::LeaderTracker;
use super::replica::Replica;

/// Age at which the fastest quorum is determined again.
const FASTEST_QUORUM_AGE_MAX: Duration = Duration::from_secs(1);
/// Time to wait for the first voters before querying the remaining voters too.
const HEDGE_DELAY: Duration = Duration::from_millis(20);
/// Delay before a failed round is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a ReadIndex round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRound {
    /// The read index. A member may serve the read once it has applied this index.
    pub index: u64,
}

/// A read waiting for a round.
pub(crate) type ReadWaiter = rounds::Waiter<(), ReadRound>;

/// The first quorum to respond to the last round that asked all voters, and the clock time at which
/// that expires.
#[derive(Default)]
struct FastestQuorum(Mutex<(BTreeSet<u64>, Duration)>);

impl FastestQuorum {
    /// Splits the voters other than `me` into those to query at once and those to hold back.
    fn split_voters(&self, membership: &Membership, me: u64, now: Duration) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let (fastest, expires_at) = &*self.0.lock();
        let is_usable = now < *expires_at && is_quorum(membership, fastest);
        membership.voter_ids().filter(|id| *id != me).partition(|id| !is_usable || fastest.contains(id))
    }

    /// Records the first quorum to respond to a round that started at `now` and asked all voters.
    fn record(&self, quorum: BTreeSet<u64>, now: Duration) {
        let (fastest, expires_at) = &mut *self.0.lock();
        *fastest = quorum;
        // A hedged round favours the voters that it asked first, so it must not postpone expiry.
        if now >= *expires_at {
            *expires_at = now + FASTEST_QUORUM_AGE_MAX;
        }
    }
}

/// Owns the queue of linearizable reads, and runs their rounds.
pub(super) struct Reads {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    queue: mpsc::Sender<ReadWaiter>,
    fastest_quorum: FastestQuorum,
}

impl Reads {
    pub(crate) fn new(replica: &Arc<Replica>, tracker: &Arc<LeaderTracker>, queue: mpsc::Sender<ReadWaiter>) -> Self {
        Self { replica: replica.clone(), tracker: tracker.clone(), queue, fastest_quorum: FastestQuorum::default() }
    }

    /// Waits until there is a leader and this member has applied everything committed before the
    /// call. Listeners opened afterwards serve no stale state.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node shuts down.
    pub(crate) async fn ready(&self) -> Result<(), Error> {
        let round = self.next_round().await?;
        self.replica.await_applied_index(round.index).await
    }

    /// Waits until the local state includes everything committed before the call, so that a
    /// subsequent read is linearizable.
    ///
    /// A single-member cluster skips the ReadIndex round; the module header explains why that is safe.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no leader confirms its leadership in time, [`Error::TooManyRequests`]
    /// or [`Error::Stopped`].
    pub(crate) async fn read_barrier(&self) -> Result<(), Error> {
        if self.can_skip_read_index() {
            return Ok(());
        }
        let started = self.replica.meter().clock.now();
        let outcome =
            tokio::time::timeout(self.replica.request_timeout(), self.ready()).await.unwrap_or(Err(Error::Timeout));
        self.replica.meter().record_read_index(started, &outcome);
        outcome
    }

    /// Waits for a successful round that starts after this call. May wait forever, so the caller
    /// must apply a timeout.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if the queue is full, or [`Error::Stopped`].
    pub(crate) async fn next_round(&self) -> Result<ReadRound, Error> {
        let (waiter, round) = oneshot::channel();
        self.queue.try_send(((), waiter)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::TooManyRequests,
            mpsc::error::TrySendError::Closed(_) => Error::Stopped,
        })?;
        round.await.map_err(|_| Error::Stopped)
    }

    /// Runs rounds while reads are waiting. Runs once per member.
    pub(crate) async fn run_read_rounds(&self, receiver: mpsc::Receiver<ReadWaiter>) {
        rounds::run(&self.replica.meter().clock, receiver, 0, |reads| self.serve_reads(reads)).await;
    }

    /// Runs one round for `reads`.
    async fn serve_reads(&self, reads: Vec<ReadWaiter>) -> rounds::Outcome<(), ReadRound> {
        let Some(round) = self.read_round().await else {
            self.tracker.await_leader_change(RETRY_INTERVAL).await;
            return Err(reads);
        };
        for ((), read) in reads {
            // The read may have been cancelled.
            read.send(round).ok();
        }
        Ok(())
    }

    /// Runs one round. Returns `None` if no leader could confirm its leadership.
    async fn read_round(&self) -> Option<ReadRound> {
        let Leadership { leader, .. } = self.tracker.leadership();
        let leader = leader?;
        if leader == self.replica.identity.member_id {
            let index = self.confirmed_index().await?;
            return Some(ReadRound { index });
        }
        let peer = self.replica.peers.get(leader)?;
        let request = peer::ReadIndexRequest { envelope: peer.envelope(), vote: self.replica.latest_vote() };
        let call = pin!(peer.call_control(peer.response_timeout * 2, &request));
        match self.tracker.while_led_by(leader, call).await? {
            Ok(response) => Some(ReadRound { index: response.index }),
            Err(failure) => {
                tracing::debug!(%failure, leader = format!("{leader:x}"), "ReadIndex request to the leader failed");
                None
            }
        }
    }

    /// Returns true if `vote`, sent in a request by member `from`, confirms that this member was
    /// still the leader at that time. The two members must form a quorum.
    ///
    /// This serves callers that need no read index, without a round trip to the Raft task. The
    /// membership used may be one change behind the log. That is safe, because the quorums of
    /// consecutive memberships always intersect.
    pub(crate) fn is_leadership_confirmed_by(&self, from: u64, vote: Option<peer::Ballot>) -> bool {
        let me = self.replica.identity.member_id;
        let is_for_me = self.tracker.leader_term().zip(vote).is_some_and(|(term, vote)| is_vote_for(vote, me, term));
        let membership = self.replica.raft.server_metrics().borrow_watched().membership_config.clone();
        is_for_me && is_quorum(membership.membership(), &BTreeSet::from([me, from]))
    }

    /// Returns true if this member is the leader and no other member can have acknowledged a write.
    pub(crate) fn can_skip_read_index(&self) -> bool {
        self.tracker.is_sole_voter_leader()
            && self.replica.applier.is_only_member.load(Ordering::Acquire)
            && !self.replica.log_store.has_other_members()
    }

    /// Returns the leader state, or `None` if this member is not the leader or has not committed an
    /// entry in its term.
    pub(crate) async fn leader_state(&self) -> Option<LeaderState> {
        let applied_index = self.replica.applier.applied_index();
        let state = self.replica.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective().clone();
            let is_leader = state.server_state == ServerState::Leader;
            is_leader.then(|| (state.vote_ref().leader_id().term(), state.cluster_committed().copied(), membership))
        });
        let (term, committed, membership) = state.await.ok()??;
        let committed = committed.filter(|id| id.leader_id.term == term)?;
        debug_assert!(applied_index <= committed.index, "a read index covers every acknowledged write");
        Some(LeaderState { term, committed: committed.index, membership })
    }

    /// Returns a read index for a follower's request, if the follower's vote and this leader form a
    /// quorum.
    pub(crate) async fn index_confirmed_by(&self, from: u64, vote: Option<peer::Ballot>) -> Option<u64> {
        let me = self.replica.identity.member_id;
        let LeaderState { term, committed, membership } = self.leader_state().await?;
        let is_confirmed =
            is_vote_for(vote?, me, term) && is_quorum(membership.membership(), &BTreeSet::from([me, from]));
        is_confirmed.then_some(committed)
    }

    /// Confirms leadership with a quorum, and returns an index that covers every write acknowledged
    /// before the call.
    pub(crate) async fn confirmed_index(&self) -> Option<u64> {
        let me = self.replica.identity.member_id;
        let LeaderState { term, committed, membership } = self.leader_state().await?;
        let membership = membership.membership();
        let mut confirmed = BTreeSet::from([me]);
        if is_quorum(membership, &confirmed) {
            return Some(committed);
        }
        let now = self.replica.meter().clock.now();
        let (first, mut remaining) = self.fastest_quorum.split_voters(membership, me, now);
        let mut responses: FuturesUnordered<_> = first.into_iter().map(|id| self.query_vote(id, term)).collect();
        while !is_quorum(membership, &confirmed) {
            let voter = tokio::select! {
                biased;
                response = responses.next() => response?,
                () = tokio::time::sleep(HEDGE_DELAY), if !remaining.is_empty() => None,
            };
            if let Some(voter) = voter {
                confirmed.insert(voter);
            } else {
                responses.extend(std::mem::take(&mut remaining).into_iter().map(|id| self.query_vote(id, term)));
            }
        }
        if remaining.is_empty() {
            self.fastest_quorum.record(confirmed, now);
        }
        Some(committed)
    }

    /// Queries `voter`, and returns its ID if its latest vote is for this member in `term`.
    async fn query_vote(&self, voter: u64, term: u64) -> Option<u64> {
        let peer = self.replica.peers.get(voter)?;
        let request = peer::ConfirmRequest { envelope: peer.envelope(), ..peer::ConfirmRequest::default() };
        let vote = peer.call_control(peer.response_timeout, &request).await.ok()?.vote?;
        is_vote_for(vote, self.replica.identity.member_id, term).then_some(voter)
    }
}

/// A leader's term, commit index and latest membership, read atomically.
#[derive(Debug)]
pub(super) struct LeaderState {
    pub term: u64,
    pub committed: u64,
    pub membership: Arc<StoredMembership>,
}

fn is_vote_for(vote: peer::Ballot, member: u64, term: u64) -> bool {
    vote.term == term && vote.member_id == member
}

/// Returns true if `members` form a majority in every configuration of `membership`.
pub(crate) fn is_quorum(membership: &Membership, members: &BTreeSet<u64>) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::persist::raft_types::MemberInfo;

    fn membership(configs: &[&[u64]]) -> Membership {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes = configs.iter().flatten().map(|id| (*id, MemberInfo::default()));
        let nodes: std::collections::BTreeMap<_, _> = nodes.collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn fastest_quorum_is_queried_first_while_it_is_valid() {
        let fastest = FastestQuorum::default();
        let three = membership(&[&[1, 2, 3]]);
        let (start, all) = (Duration::ZERO, (BTreeSet::from([2, 3]), BTreeSet::new()));
        assert_eq!(fastest.split_voters(&three, 1, start), all);
        fastest.record([1, 3].into(), start);
        assert_eq!(fastest.split_voters(&three, 1, start), (BTreeSet::from([3]), BTreeSet::from([2])));
        assert!(fastest.split_voters(&membership(&[&[1, 2, 3, 4]]), 1, start).1.is_empty(), "no longer a quorum");
        fastest.record([1, 3].into(), FASTEST_QUORUM_AGE_MAX / 2);
        assert_eq!(fastest.split_voters(&three, 1, FASTEST_QUORUM_AGE_MAX), all);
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
