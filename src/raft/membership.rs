//! Who is in the cluster, and changing it: by etcd's rules, on the leader, one change at a time.
//!
//! A new voter is first a learner that is caught up and then promoted by the leader itself, so that it never stands for
//! a quorum that it cannot hold; to clients it is a voter from the start, as with etcd. A learner that was asked for as
//! one stays one until it is promoted. Removed members never return: their ids are kept with the membership.
//!
//! Nobody gets a vote who has not told the cluster its name, as each does when it is about to serve. Until then its first start may fail, and it
//! may be started again without what it had, on a larger disk perhaps: as the same member (`server::identify`), which must have promised nothing.
//!
//! Who votes is changed in two entries, as Raft has it: a joint membership of the voters before and after, and then that of
//! those after alone. Between the two the leader may lose its leadership, or whoever asked may go away; whoever leads then
//! writes the second entry, for until then nothing is decided without the voters before. Every change starts from a
//! membership that is whole and applied, so that what was checked is what is changed, and a leader that was removed changes
//! nothing more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition};

use super::error;
use super::transport::CallError;
use super::{Leadership, Node};
use crate::base::mutants::{Mutant, planted};
use crate::config::{Url, ids};
use crate::logging::field_list;
use crate::persist::raft_types::{LogId, MemberInfo, Membership};
use crate::proto::etcdserverpb as pb;
use crate::proto::peer;

/// A member counts when it has been connected for so long without a break, as etcd's `HealthInterval`.
pub(super) const HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// Pause before a change that another one is in the way of is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How often learners that are to become voters are looked at; an idle member wakes for other things as often.
const PROMOTE_INTERVAL: Duration = Duration::from_millis(250);
/// A learner is ready when it holds this share of the leader's log, as etcd's `readyPercentThreshold`.
const READY_PERCENT: u64 = 90;
/// A voter to be is promoted when it lags by fewer entries than this.
const PROMOTE_LAG_MAX: u64 = 64;

/// A change of the membership.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A new member at these URLs.
    Add {
        /// Where peers reach it.
        peer_urls: Vec<String>,
        /// Whether it stays without a vote until promoted.
        is_learner: bool,
    },
    /// A member less.
    Remove(u64),
    /// A member's other URLs.
    Update {
        /// Whose.
        id: u64,
        /// Where peers reach it from now on.
        peer_urls: Vec<String>,
    },
    /// A vote for a learner.
    Promote(u64),
    /// Another leader.
    MoveLeader(u64),
}

/// Why the membership was not changed. Numbers are on the wire and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u32)]
pub enum Error {
    /// No member has this id.
    #[error("member not found")]
    NotFound = 1,
    /// A member has one of these URLs.
    #[error("Peer URLs already exists")]
    UrlExists = 2,
    /// The started members left could not decide anything.
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted = 3,
    /// A voter cannot be reached.
    #[error("unhealthy cluster")]
    Unhealthy = 4,
    /// The member to promote is a voter.
    #[error("can only promote a learner member")]
    NotLearner = 5,
    /// The learner lags too far behind.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady = 6,
    /// `--max-learners` are there.
    #[error("too many learner members in cluster")]
    TooManyLearners = 7,
    /// The member to lead is none, or a learner.
    #[error("bad leader transferee")]
    BadTransferee = 8,
}

impl Error {
    fn from_code(number: u32) -> Option<Self> {
        let all = [
            Self::NotFound,
            Self::UrlExists,
            Self::NotEnoughStarted,
            Self::Unhealthy,
            Self::NotLearner,
            Self::LearnerNotReady,
            Self::TooManyLearners,
            Self::BadTransferee,
        ];
        all.into_iter().find(|error| *error as u32 == number)
    }
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// It is against the rules.
    #[error(transparent)]
    Refused(#[from] Error),
    /// The cluster could not make it; see there whether it may have been made.
    #[error(transparent)]
    Raft(#[from] error::Error),
}

/// What a change made.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedChange {
    /// The member added.
    pub added: Option<pb::Member>,
    /// Log index of the change.
    pub index: u64,
}

impl Node {
    /// Changes the membership, wherever the leader is, and returns when this member has applied the change, unless that was its own
    /// removal.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn change_membership(&self, change: Change) -> Result<AppliedChange, ChangeError> {
        let operation = async {
            let changed = self.submit_change(&change).await?;
            // Nobody sends a member the entry by which it is removed.
            if change != Change::Remove(self.identity.member_id) {
                self.await_applied_index(changed.index).await?;
            }
            Ok(changed)
        };
        tokio::time::timeout(self.request_timeout(), operation).await.unwrap_or(Err(error::Error::Timeout.into()))
    }

    async fn submit_change(&self, change: &Change) -> Result<AppliedChange, ChangeError> {
        let before = self.members();
        // Whether it may have been made already, by a leader whose answer was lost.
        let mut may_have_applied = false;
        loop {
            let Leadership { leader, .. } = self.leadership();
            let attempt = match leader {
                Some(leader) if leader == self.identity.member_id => self.change_as_leader(change.clone()).await,
                Some(leader) => self.forward_change(leader, change).await,
                None => Ok(None),
            };
            match (attempt, change) {
                (Ok(Some(changed)), _) => return Ok(changed),
                (Ok(None), _) => {}
                // What the one before has made of it the next one knows.
                (Err(ChangeError::Raft(error::Error::LeaderChanged)), _) => may_have_applied = true,
                // A member is removed but once, so that asking again does no harm. A leader that removed itself often ends
                // before its answer is on its way.
                (Err(ChangeError::Raft(error::Error::Timeout)), Change::Remove(_)) => may_have_applied = true,
                (Err(ChangeError::Refused(Error::NotFound)), Change::Remove(_)) if may_have_applied => {}
                (Err(ChangeError::Refused(rejection)), _) if may_have_applied => {
                    // Perhaps only because it was made.
                    self.read_barrier().await?;
                    return self.find_applied_change(change, &before).ok_or(rejection.into());
                }
                (Err(error), _) => return Err(error),
            }
            if let Change::Remove(id) = *change
                && may_have_applied
                && self.is_removed(id)
            {
                return Ok(AppliedChange { added: None, index: self.applier.applied_index() });
            }
            self.await_leader_change(RETRY_INTERVAL).await;
        }
    }

    /// What a change has made that may have been made, as of now; `before` it there were these members.
    fn find_applied_change(&self, change: &Change, before: &[pb::Member]) -> Option<AppliedChange> {
        let members = self.members();
        let has = |id: u64, predicate: &dyn Fn(&pb::Member) -> bool| find_member(&members, id).is_ok_and(predicate);
        let mut added = None;
        let is_applied = match change {
            Change::Add { peer_urls, is_learner } => {
                let is_new = |member: &&pb::Member| before.iter().all(|other| other.id != member.id);
                let matches_request =
                    |member: &&pb::Member| member.peer_ur_ls == *peer_urls && member.is_learner == *is_learner;
                added = members.iter().filter(is_new).find(matches_request).cloned();
                added.is_some()
            }
            Change::Remove(id) => self.is_removed(*id),
            Change::Update { id, peer_urls } => has(*id, &|member| member.peer_ur_ls == *peer_urls),
            Change::Promote(id) => has(*id, &|member| !member.is_learner),
            Change::MoveLeader(to) => self.leadership().leader == Some(*to),
        };
        is_applied.then(|| AppliedChange { added, index: self.applier.applied_index() })
    }

    /// `None`: certainly not done, for that member does not lead or cannot be reached.
    async fn forward_change(&self, leader: u64, change: &Change) -> Result<Option<AppliedChange>, ChangeError> {
        let Some(peer) = self.peers.get(leader) else { return Ok(None) };
        let request = peer::ChangeRequest { envelope: peer.envelope(), change: Some(to_wire(change.clone())) };
        let mut leadership = self.leadership.subscribe();
        let response = tokio::select! {
            biased;
            response = peer.call_control(self.request_timeout(), &request) => response,
            // As long as nobody else leads, it may come back to it, and there is nobody else to ask.
            _ = leadership.wait_for(|current| current.leader.is_some_and(|next| next != leader)) => {
                return Err(error::Error::LeaderChanged.into());
            }
        };
        match response {
            Ok(response) if !response.leading => Ok(None),
            Ok(response) => match Error::from_code(response.refusal) {
                Some(rejection) => Err(rejection.into()),
                None => Ok(Some(AppliedChange { added: response.added, index: response.index })),
            },
            Err(CallError::NotSent(_)) => Ok(None),
            Err(CallError::Unknown(_)) => Err(error::Error::Timeout.into()),
        }
    }

    /// On the leader: checks and makes a change. `None` when this member does not lead; nothing was changed then.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn change_as_leader(&self, change: Change) -> Result<Option<AppliedChange>, ChangeError> {
        if !self.is_leader() {
            return Ok(None);
        }
        if let Change::MoveLeader(to) = change {
            return self.move_leader(to).await.map(Some);
        }
        let is_promotion = matches!(change, Change::Promote(_));
        let changed = self.commit_change(change).await;
        if is_promotion {
            self.count_promotion(&changed);
        }
        changed
    }

    async fn commit_change(&self, change: Change) -> Result<Option<AppliedChange>, ChangeError> {
        let promoted = if let Change::Promote(id) = change { Some(id) } else { None };
        let (written, added) = {
            // One at a time, so that the checks hold for what is changed.
            let _guard = self.membership_lock.lock().await;
            let Some(base) = self.await_stable_membership().await? else { return Ok(None) };
            let (changes, added) = self.validate_change(change)?;
            if let Some(id) = promoted {
                self.allow_log_revert(id, false).await;
            }
            (self.write_membership(changes, base).await?, added)
        };
        if let Some(added) = &added {
            self.allow_log_revert(added.id, true).await;
        }
        let index = match written {
            WriteOutcome::Rejected => return Ok(None),
            WriteOutcome::Applied(index) => index,
            WriteOutcome::Joint(id) => self.await_final_config(id).await,
        };
        self.await_applied_index(index).await?;
        Ok(Some(AppliedChange { added, index }))
    }

    /// As etcd counts them: on the leader, with the texts that clients are given.
    fn count_promotion(&self, changed: &Result<Option<AppliedChange>, ChangeError>) {
        let server = &self.meter().metrics.server;
        match changed {
            Ok(Some(_)) => server.learner_promote_successes.inc(),
            Ok(None) => {}
            Err(error) => server.learner_promote_failures.with_label_values(&[&format!("etcdserver: {error}")]).inc(),
        }
    }

    /// What to do for a change, and the member that comes to be by it.
    fn validate_change(&self, change: Change) -> Result<(ChangeMembers<u64, MemberInfo>, Option<pb::Member>), Error> {
        let members = self.members();
        Ok(match change {
            Change::Add { peer_urls, is_learner } => {
                self.check_add(&members, &peer_urls, is_learner)?;
                let id = self.new_member_id(&peer_urls, &members);
                let info = MemberInfo { peer_urls: peer_urls.clone(), becomes_voter: !is_learner };
                let member = pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..pb::Member::default() };
                (ChangeMembers::AddNodes(BTreeMap::from([(id, info)])), Some(member))
            }
            Change::Remove(id) => (self.check_remove(&members, id)?, None),
            Change::Update { id, peer_urls } => {
                find_member(&members, id)?;
                check_urls_unused(&peer_urls, members.iter().filter(|other| other.id != id))?;
                let becomes_voter = self.becomes_voter(id);
                let info = MemberInfo { peer_urls, becomes_voter };
                (ChangeMembers::SetNodes(BTreeMap::from([(id, info)])), None)
            }
            Change::Promote(id) => {
                self.check_promote(&members, id)?;
                (ChangeMembers::AddVoterIds(BTreeSet::from([id])), None)
            }
            Change::MoveLeader(_) => unreachable!("a leadership transfer is not a membership change"),
        })
    }

    /// Where the membership stands from which a change may start: whole, and applied here. One whose second half is missing
    /// is brought to its end first. `None` when this member does not lead, or takes nothing now, or is no member any more:
    /// openraft's leader still takes what it is given then, but in no state in which a membership may be.
    async fn await_stable_membership(&self) -> Result<Option<LogId>, error::Error> {
        loop {
            let newest = self.raft.with_raft_state(|state| {
                let newest = state.membership_state.effective();
                (*newest.log_id(), is_joint(newest.membership()))
            });
            let (id, is_joint) = newest.await.map_err(|error| error::Error::Fatal(error.to_string()))?;
            let Some(id) = id else { return Ok(None) };
            while self.is_leader() && self.applier.applied_index() < id.index {
                self.await_leader_change(RETRY_INTERVAL).await;
            }
            if !self.is_leader() || self.is_removed(self.identity.member_id) {
                return Ok(None);
            }
            if !is_joint {
                return Ok(Some(id));
            }
            tracing::info!(index = id.index, "completing an interrupted membership change");
            // Nothing more is wanted than what is under way.
            let WriteOutcome::Applied(_) =
                self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), id).await?
            else {
                return Ok(None);
            };
        }
    }

    /// Writes a membership into the log, behind the one at `base` and no other.
    async fn write_membership(
        &self,
        changes: ChangeMembers<u64, MemberInfo>,
        base: LogId,
    ) -> Result<WriteOutcome, error::Error> {
        let precondition = Precondition::LastMembershipLogId { last_membership_log_id: Some(base) };
        match self.raft.change_membership_if(changes.clone(), false, [precondition]).await {
            Ok(written) => Ok(WriteOutcome::Applied(written.log_id.index)),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
            )) => {
                // Which of the two entries was not taken, the error does not say. The first one is applied before the second
                // one is written.
                let cluster_members = self.applier.cluster_members();
                let applied = cluster_members.membership.log_id().filter(|id| *id != base);
                Ok(match applied.filter(|_| reflects_change(cluster_members.membership.membership(), &changes)) {
                    Some(id) => WriteOutcome::Joint(id),
                    None => WriteOutcome::Rejected,
                })
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(error::Error::LeaderChanged),
            Err(error) => Err(error::Error::Fatal(error.to_string())),
        }
    }

    /// Waits until a change of which the first half stands at `id` is whole, by whomever; where it is then.
    async fn await_final_config(&self, id: LogId) -> u64 {
        loop {
            {
                let cluster_members = self.applier.cluster_members();
                match cluster_members.membership.log_id() {
                    Some(newest) if *newest != id || !is_joint(cluster_members.membership.membership()) => {
                        return newest.index;
                    }
                    _ => {}
                }
            }
            self.await_leader_change(RETRY_INTERVAL).await;
        }
    }

    fn check_add(&self, members: &[pb::Member], urls: &[String], is_learner: bool) -> Result<(), Error> {
        if self.options.strict_reconfig_check {
            self.check_quorum_after_add(members, is_learner).inspect_err(|error| {
                let reason = match error {
                    Error::Unhealthy => {
                        "local member has not been connected to majority peers, reconfigure breaks active quorum"
                    }
                    _ => "not enough healthy members",
                };
                let requested = format!("PeerURLs:{urls:?} IsLearner:{is_learner}");
                self.log_rejected_change("add", "requested-member-add", &requested, reason, *error);
            })?;
        }
        check_urls_unused(urls, members.iter())?;
        let learners = members.iter().filter(|member| member.is_learner).count();
        if is_learner && learners >= self.options.max_learners { Err(Error::TooManyLearners) } else { Ok(()) }
    }

    /// Whether there is a quorum, as seen from here, with one more member that is down.
    fn check_quorum_after_add(&self, members: &[pb::Member], is_learner: bool) -> Result<(), Error> {
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        let started = voters.iter().filter(|member| is_started(member)).count();
        // A started member alone may get a second one.
        let is_sole_voter = started == 1 && voters.len() == 1;
        if !is_learner && !is_sole_voter && started < quorum(voters.len() + 1) {
            return Err(Error::NotEnoughStarted);
        }
        // As with etcd a learner is refused, too, though it stands for no quorum.
        if voters.len() > 1 && self.count_connected(&voters) < quorum(voters.len() + 1) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    /// Says in etcd's words why the membership stays as it is.
    fn log_rejected_change(&self, action: &str, key: &str, requested: &str, reason: &str, error: Error) {
        let fields = [
            ("local-member-id", format!("{:x}", self.identity.member_id).into()),
            (key, requested.into()),
            ("error", format!("etcdserver: {error}").into()),
        ];
        tracing::warn!(fields = field_list(&fields), "rejecting member {action} request; {reason}");
    }

    fn check_remove(&self, members: &[pb::Member], id: u64) -> Result<ChangeMembers<u64, MemberInfo>, Error> {
        let member = find_member(members, id)?;
        let is_voter = self.voters().contains(&id);
        let others: Vec<_> = members.iter().filter(|other| !other.is_learner && other.id != id).collect();
        if !member.is_learner {
            if others.is_empty() {
                return Err(Error::NotEnoughStarted);
            }
            if self.options.strict_reconfig_check {
                self.check_quorum_after_remove(members, &others, id).inspect_err(|error| {
                    let reason = match error {
                        Error::Unhealthy => {
                            "local member has not been connected to all peers, reconfigure breaks active quorum"
                        }
                        _ => "not enough healthy members",
                    };
                    self.log_rejected_change("remove", "requested-member-remove", &format!("{id:x}"), reason, *error);
                })?;
            }
        }
        let ids = BTreeSet::from([id]);
        Ok(if is_voter { ChangeMembers::RemoveVoters(ids) } else { ChangeMembers::RemoveNodes(ids) })
    }

    /// Whether there is a quorum, as seen from here, when a voter is gone.
    fn check_quorum_after_remove(&self, members: &[pb::Member], others: &[&pb::Member], id: u64) -> Result<(), Error> {
        if others.iter().filter(|other| is_started(other)).count() < quorum(others.len()) {
            return Err(Error::NotEnoughStarted);
        }
        // A member that is down is no part of the quorum there is, so that removing it loses nothing.
        if id != self.identity.member_id && self.peers.get(id).is_none_or(|peer| peer.connected_for().is_none()) {
            return Ok(());
        }
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        if self.count_connected(&voters) < 1 + quorum(voters.len() - 1) { Err(Error::Unhealthy) } else { Ok(()) }
    }

    fn check_promote(&self, members: &[pb::Member], id: u64) -> Result<(), Error> {
        let member = find_member(members, id)?;
        if !member.is_learner {
            return Err(Error::NotLearner);
        }
        let (last, matched) = self.replication_progress(id);
        if !is_started(member) || matched.is_none_or(|matched| matched * 100 < last * READY_PERCENT) {
            return Err(Error::LearnerNotReady);
        }
        if self.options.strict_reconfig_check {
            let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
            // The one to promote counts as started: it holds the log.
            let started = voters.iter().filter(|member| is_started(member)).count() + 1;
            if started < quorum(voters.len() + 1) {
                return Err(Error::NotEnoughStarted);
            }
        }
        Ok(())
    }

    /// The leader's last index, and the one up to which a member's log is known to agree.
    pub(crate) fn replication_progress(&self, id: u64) -> (u64, Option<u64>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.and_then(|replication| replication.get(&id).copied().flatten());
        (metrics.last_log_index.unwrap_or(0), matched.map(|matched| matched.index))
    }

    /// Whether all other voters have been connected for as long as a change of the membership demands.
    pub fn is_fully_connected(&self) -> bool {
        let members = self.members();
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        self.count_connected(&voters) == voters.len()
    }

    /// How many of these have been connected for long enough to be counted on; this member always is.
    fn count_connected(&self, members: &[&pb::Member]) -> usize {
        let min_duration = HEALTH_INTERVAL.min(self.election_timeout() * 5);
        let is_connected = |id: u64| {
            id == self.identity.member_id
                || self.peers.get(id).and_then(|peer| peer.connected_for()).is_some_and(|time| time > min_duration)
        };
        members.iter().filter(|member| is_connected(member.id)).count()
    }

    /// The ids of those who vote, by what is applied here.
    pub(super) fn voters(&self) -> BTreeSet<u64> {
        self.applier.cluster_members().membership.voter_ids().collect()
    }

    fn becomes_voter(&self, id: u64) -> bool {
        self.applier.cluster_members().membership.get_node(&id).is_some_and(|info| info.becomes_voter)
    }

    /// An id as etcd makes it, from the URLs and the time; from a later time if somebody has or had it. The same URLs may be
    /// added, removed and added again within a second, and a removed member is listened to by nobody.
    fn new_member_id(&self, peer_urls: &[String], members: &[pb::Member]) -> u64 {
        let urls: Vec<Url> = peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
        let now = i64::try_from(self.meter().clock.unix_millis() / 1000).unwrap_or(i64::MAX);
        let mut ids =
            (0..).map(|offset| ids::member_id(&urls, &self.options.cluster_token, Some(now.saturating_add(offset))));
        let is_free = |id: &u64| {
            planted(Mutant::MemberIdTaken) || !self.is_removed(*id) && members.iter().all(|member| member.id != *id)
        };
        ids.find(is_free).expect("the sequence of IDs is unbounded")
    }

    /// Whether a member that has no vote may come back without the log that it had. openraft's leader counts on what a member has once had, and
    /// would send such a one nothing that it can take.
    async fn allow_log_revert(&self, id: u64, allow: bool) {
        let reason = match self.raft.trigger().allow_next_revert(&id, allow).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        // It has just gone, or somebody else leads, who sees to it then.
        tracing::debug!(reason, member = format!("{id:x}"), allow, "failed to set log reversion for a learner");
    }

    /// Makes voters of the learners that were added as voters, once they serve and have caught up, and writes the second half of a
    /// change that was left half done; runs on every member and does something on the leader.
    pub(super) async fn run_promotions(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.meter().clock.until_next(PROMOTE_INTERVAL)).await;
            if !self.is_leader() {
                continue;
            }
            let (in_joint_config, learners) = {
                let cluster_members = self.applier.cluster_members();
                let voters: BTreeSet<u64> = cluster_members.membership.voter_ids().collect();
                let learners = cluster_members.membership.nodes().filter(|(id, _)| !voters.contains(id));
                let learners: Vec<(u64, bool)> = learners.map(|(id, info)| (*id, info.becomes_voter)).collect();
                (is_joint(cluster_members.membership.membership()), learners)
            };
            if in_joint_config {
                let _guard = self.membership_lock.lock().await;
                if let Err(error) = self.await_stable_membership().await {
                    tracing::warn!(%error, "failed to complete a membership change; retrying");
                }
            }
            for (id, becomes_voter) in learners {
                let (last, Some(matched)) = self.replication_progress(id) else { continue };
                if !self.store().members().iter().any(|member| member.id == id && is_started(member)) {
                    self.allow_log_revert(id, true).await;
                    continue;
                }
                if !becomes_voter || matched + PROMOTE_LAG_MAX < last {
                    continue;
                }
                match self.auto_promote(id).await {
                    Ok(WriteOutcome::Applied(_)) => {
                        tracing::info!(member = format!("{id:x}"), "promoted a new member to voter")
                    }
                    Ok(WriteOutcome::Joint(_) | WriteOutcome::Rejected) => {}
                    Err(error) => {
                        tracing::warn!(%error, member = format!("{id:x}"), "failed to promote a new member; retrying")
                    }
                }
            }
        }
    }

    /// Makes a voter of a learner, if it still is one.
    async fn auto_promote(&self, id: u64) -> Result<WriteOutcome, error::Error> {
        let _guard = self.membership_lock.lock().await;
        let Some(base) = self.await_stable_membership().await? else { return Ok(WriteOutcome::Rejected) };
        if !self.becomes_voter(id) || self.voters().contains(&id) {
            return Ok(WriteOutcome::Rejected);
        }
        self.allow_log_revert(id, false).await;
        self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), base).await
    }

    /// Writes the first half of a removal and no second one, as a leader does that loses the leadership in between.
    #[cfg(test)]
    pub(crate) async fn begin_removal(&self, id: u64) {
        let (before, nodes) = {
            let cluster_members = self.applier.cluster_members();
            let nodes: BTreeMap<u64, MemberInfo> =
                cluster_members.membership.nodes().map(|(id, info)| (*id, info.clone())).collect();
            (cluster_members.membership.voter_ids().collect::<BTreeSet<u64>>(), nodes)
        };
        let after = before.iter().copied().filter(|other| *other != id).collect();
        let joint = Membership::new(vec![before, after], nodes).expect("every voter has its node");
        let payload = openraft::EntryPayload::Blank;
        self.raft.append_membership(joint, payload, []).await.expect("this member is the leader");
    }
}

/// How far a membership came into the log.
enum WriteOutcome {
    /// It is there, and applied.
    Applied(u64),
    /// Its first half is, here, and nobody can do without the second one: whoever leads writes it.
    Joint(LogId),
    /// Nothing of it is.
    Rejected,
}

fn is_joint(membership: &Membership) -> bool {
    membership.get_joint_config().len() > 1
}

/// Whether those who vote in the end are those that a change of them asks for.
fn reflects_change(membership: &Membership, changes: &ChangeMembers<u64, MemberInfo>) -> bool {
    let Some(voters) = membership.get_joint_config().last() else { return false };
    match changes {
        ChangeMembers::AddVoterIds(ids) => ids.is_subset(voters),
        ChangeMembers::RemoveVoters(ids) => ids.is_disjoint(voters),
        // Others have no two halves.
        _ => false,
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn is_started(member: &pb::Member) -> bool {
    !member.name.is_empty()
}

fn find_member(members: &[pb::Member], id: u64) -> Result<&pb::Member, Error> {
    members.iter().find(|member| member.id == id).ok_or(Error::NotFound)
}

fn check_urls_unused<'a>(urls: &[String], mut members: impl Iterator<Item = &'a pb::Member>) -> Result<(), Error> {
    let is_used = members.any(|member| member.peer_ur_ls.iter().any(|url| urls.contains(url)));
    if is_used { Err(Error::UrlExists) } else { Ok(()) }
}

fn to_wire(change: Change) -> peer::change_request::Change {
    use peer::change_request::Change as Wire;
    match change {
        Change::Add { peer_urls, is_learner } => Wire::Add(pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner }),
        Change::Remove(id) => Wire::Remove(pb::MemberRemoveRequest { id }),
        Change::Update { id, peer_urls } => Wire::Update(pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls }),
        Change::Promote(id) => Wire::Promote(pb::MemberPromoteRequest { id }),
        Change::MoveLeader(id) => Wire::MoveLeader(id),
    }
}

/// A change that a peer asks for.
pub fn from_wire(change: peer::change_request::Change) -> Change {
    use peer::change_request::Change as Wire;
    match change {
        Wire::Add(request) => Change::Add { peer_urls: request.peer_ur_ls, is_learner: request.is_learner },
        Wire::Remove(request) => Change::Remove(request.id),
        Wire::Update(request) => Change::Update { id: request.id, peer_urls: request.peer_ur_ls },
        Wire::Promote(request) => Change::Promote(request.id),
        Wire::MoveLeader(id) => Change::MoveLeader(id),
    }
}

/// What a change's fate is on the wire; an error when it is unknown.
///
/// # Errors
/// The fate that the asking member cannot know.
pub fn to_response(outcome: Result<Option<AppliedChange>, ChangeError>) -> Result<peer::ChangeResponse, error::Error> {
    match outcome {
        Ok(None) => Ok(peer::ChangeResponse::default()),
        Ok(Some(AppliedChange { added, index })) => {
            Ok(peer::ChangeResponse { leading: true, refusal: 0, added, index })
        }
        Err(ChangeError::Refused(rejection)) => {
            Ok(peer::ChangeResponse { leading: true, refusal: rejection as u32, ..Default::default() })
        }
        Err(ChangeError::Raft(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_codes_round_trip() {
        for number in 1..=8 {
            let error = Error::from_code(number).unwrap();
            assert_eq!(error as u32, number);
            let response = to_response(Err(error.into())).unwrap();
            assert!(response.leading && response.refusal == number);
        }
        assert_eq!(Error::from_code(0), None);
        assert_eq!(Error::from_code(9), None);
    }

    #[test]
    fn changes_round_trip() {
        let urls = || vec!["http://127.0.0.1:2380".to_owned()];
        for change in [
            Change::Add { peer_urls: urls(), is_learner: true },
            Change::Remove(7),
            Change::Update { id: 8, peer_urls: urls() },
            Change::Promote(9),
            Change::MoveLeader(10),
        ] {
            assert_eq!(from_wire(to_wire(change.clone())), change);
        }
    }
}
