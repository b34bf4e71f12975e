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
use crate::logging::list;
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
    fn from_number(number: u32) -> Option<Self> {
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
pub struct Changed {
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
    pub async fn change(&self, change: Change) -> Result<Changed, ChangeError> {
        let changing = async {
            let changed = self.change_somewhere(&change).await?;
            // Nobody sends a member the entry by which it is removed.
            if change != Change::Remove(self.identity.member_id) {
                self.await_applied_index(changed.index).await?;
            }
            Ok(changed)
        };
        tokio::time::timeout(self.request_timeout(), changing).await.unwrap_or(Err(error::Error::Timeout.into()))
    }

    async fn change_somewhere(&self, change: &Change) -> Result<Changed, ChangeError> {
        let before = self.members();
        // Whether it may have been made already, by a leader whose answer was lost.
        let mut is_unknown = false;
        loop {
            let Leadership { leader, .. } = self.leadership();
            let tried = match leader {
                Some(leader) if leader == self.identity.member_id => self.change_as_leader(change.clone()).await,
                Some(leader) => self.forward_change(leader, change).await,
                None => Ok(None),
            };
            match (tried, change) {
                (Ok(Some(changed)), _) => return Ok(changed),
                (Ok(None), _) => {}
                // What the one before has made of it the next one knows.
                (Err(ChangeError::Raft(error::Error::LeaderChanged)), _) => is_unknown = true,
                // A member is removed but once, so that asking again does no harm. A leader that removed itself often ends
                // before its answer is on its way.
                (Err(ChangeError::Raft(error::Error::Timeout)), Change::Remove(_)) => is_unknown = true,
                (Err(ChangeError::Refused(Error::NotFound)), Change::Remove(_)) if is_unknown => {}
                (Err(ChangeError::Refused(refused)), _) if is_unknown => {
                    // Perhaps only because it was made.
                    self.read_barrier().await?;
                    return self.made(change, &before).ok_or(refused.into());
                }
                (Err(fate), _) => return Err(fate),
            }
            if let Change::Remove(id) = *change
                && is_unknown
                && self.is_removed(id)
            {
                return Ok(Changed { added: None, index: self.replica.applied_index() });
            }
            self.await_change(RETRY_INTERVAL).await;
        }
    }

    /// What a change has made that may have been made, as of now; `before` it there were these members.
    fn made(&self, change: &Change, before: &[pb::Member]) -> Option<Changed> {
        let members = self.members();
        let has = |id: u64, is_so: &dyn Fn(&pb::Member) -> bool| find(&members, id).is_ok_and(is_so);
        let mut added = None;
        let is_made = match change {
            Change::Add { peer_urls, is_learner } => {
                let is_new = |member: &&pb::Member| before.iter().all(|other| other.id != member.id);
                let is_asked_for =
                    |member: &&pb::Member| member.peer_ur_ls == *peer_urls && member.is_learner == *is_learner;
                added = members.iter().filter(is_new).find(is_asked_for).cloned();
                added.is_some()
            }
            Change::Remove(id) => self.is_removed(*id),
            Change::Update { id, peer_urls } => has(*id, &|member| member.peer_ur_ls == *peer_urls),
            Change::Promote(id) => has(*id, &|member| !member.is_learner),
            Change::MoveLeader(to) => self.leadership().leader == Some(*to),
        };
        is_made.then(|| Changed { added, index: self.replica.applied_index() })
    }

    /// `None`: certainly not done, for that member does not lead or cannot be reached.
    async fn forward_change(&self, leader: u64, change: &Change) -> Result<Option<Changed>, ChangeError> {
        let Some(peer) = self.peers.get(leader) else { return Ok(None) };
        let request = peer::ChangeRequest { envelope: peer.envelope(), change: Some(to_wire(change.clone())) };
        let mut leadership = self.leadership.subscribe();
        let answer = tokio::select! {
            biased;
            answer = peer.control(self.request_timeout(), &request) => answer,
            // As long as nobody else leads, it may come back to it, and there is nobody else to ask.
            _ = leadership.wait_for(|now| now.leader.is_some_and(|next| next != leader)) => {
                return Err(error::Error::LeaderChanged.into());
            }
        };
        match answer {
            Ok(answer) if !answer.leading => Ok(None),
            Ok(answer) => match Error::from_number(answer.refusal) {
                Some(refused) => Err(refused.into()),
                None => Ok(Some(Changed { added: answer.added, index: answer.index })),
            },
            Err(CallError::NotSent(_)) => Ok(None),
            Err(CallError::Unknown(_)) => Err(error::Error::Timeout.into()),
        }
    }

    /// On the leader: checks and makes a change. `None` when this member does not lead; nothing was changed then.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn change_as_leader(&self, change: Change) -> Result<Option<Changed>, ChangeError> {
        if !self.is_leader() {
            return Ok(None);
        }
        if let Change::MoveLeader(to) = change {
            return self.move_leader(to).await.map(Some);
        }
        let is_promotion = matches!(change, Change::Promote(_));
        let changed = self.change_when_settled(change).await;
        if is_promotion {
            self.count_promotion(&changed);
        }
        changed
    }

    async fn change_when_settled(&self, change: Change) -> Result<Option<Changed>, ChangeError> {
        let promoted = if let Change::Promote(id) = change { Some(id) } else { None };
        let (written, added) = {
            // One at a time, so that the checks hold for what is changed.
            let _alone = self.changing.lock().await;
            let Some(base) = self.settled().await? else { return Ok(None) };
            let (wanted, added) = self.check(change)?;
            if let Some(id) = promoted {
                self.let_begin_anew(id, false).await;
            }
            (self.write_membership(wanted, base).await?, added)
        };
        if let Some(added) = &added {
            self.let_begin_anew(added.id, true).await;
        }
        let index = match written {
            Written::No => return Ok(None),
            Written::At(index) => index,
            Written::Half(id) => self.await_second_half(id).await,
        };
        self.await_applied_index(index).await?;
        Ok(Some(Changed { added, index }))
    }

    /// As etcd counts them: on the leader, with the texts that clients are given.
    fn count_promotion(&self, changed: &Result<Option<Changed>, ChangeError>) {
        let server = &self.meter().metrics.server;
        match changed {
            Ok(Some(_)) => server.learner_promote_successes.inc(),
            Ok(None) => {}
            Err(fate) => server.learner_promote_failures.with_label_values(&[&format!("etcdserver: {fate}")]).inc(),
        }
    }

    /// What to do for a change, and the member that comes to be by it.
    fn check(&self, change: Change) -> Result<(ChangeMembers<u64, MemberInfo>, Option<pb::Member>), Error> {
        let members = self.members();
        Ok(match change {
            Change::Add { peer_urls, is_learner } => {
                self.check_add(&members, &peer_urls, is_learner)?;
                let id = self.new_id(&peer_urls, &members);
                let info = MemberInfo { peer_urls: peer_urls.clone(), becomes_voter: !is_learner };
                let member = pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..pb::Member::default() };
                (ChangeMembers::AddNodes(BTreeMap::from([(id, info)])), Some(member))
            }
            Change::Remove(id) => (self.check_remove(&members, id)?, None),
            Change::Update { id, peer_urls } => {
                find(&members, id)?;
                unused(&peer_urls, members.iter().filter(|other| other.id != id))?;
                let becomes_voter = self.becomes_voter(id);
                let info = MemberInfo { peer_urls, becomes_voter };
                (ChangeMembers::SetNodes(BTreeMap::from([(id, info)])), None)
            }
            Change::Promote(id) => {
                self.check_promote(&members, id)?;
                (ChangeMembers::AddVoterIds(BTreeSet::from([id])), None)
            }
            Change::MoveLeader(_) => unreachable!("no change of the membership"),
        })
    }

    /// Where the membership stands from which a change may start: whole, and applied here. One whose second half is missing
    /// is brought to its end first. `None` when this member does not lead, or takes nothing now, or is no member any more:
    /// openraft's leader still takes what it is given then, but in no state in which a membership may be.
    async fn settled(&self) -> Result<Option<LogId>, error::Error> {
        loop {
            let newest = self.raft.with_raft_state(|state| {
                let newest = state.membership_state.effective();
                (*newest.log_id(), is_joint(newest.membership()))
            });
            let (id, is_joint) = newest.await.map_err(|error| error::Error::Fatal(error.to_string()))?;
            let Some(id) = id else { return Ok(None) };
            while self.is_leader() && self.replica.applied_index() < id.index {
                self.await_change(RETRY_INTERVAL).await;
            }
            if !self.is_leader() || self.is_removed(self.identity.member_id) {
                return Ok(None);
            }
            if !is_joint {
                return Ok(Some(id));
            }
            tracing::info!(index = id.index, "the second half of a change of the membership is made up for");
            // Nothing more is wanted than what is under way.
            let Written::At(_) = self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), id).await? else {
                return Ok(None);
            };
        }
    }

    /// Writes a membership into the log, behind the one at `base` and no other.
    async fn write_membership(
        &self,
        wanted: ChangeMembers<u64, MemberInfo>,
        base: LogId,
    ) -> Result<Written, error::Error> {
        let behind_base = Precondition::LastMembershipLogId { last_membership_log_id: Some(base) };
        match self.raft.change_membership_if(wanted.clone(), false, [behind_base]).await {
            Ok(written) => Ok(Written::At(written.log_id.index)),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
            )) => {
                // Which of the two entries was not taken, the error does not say. The first one is applied before the second
                // one is written.
                let roster = self.replica.roster();
                let applied = roster.membership.log_id().filter(|id| *id != base);
                Ok(match applied.filter(|_| is_under_way(roster.membership.membership(), &wanted)) {
                    Some(id) => Written::Half(id),
                    None => Written::No,
                })
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(error::Error::LeaderChanged),
            Err(error) => Err(error::Error::Fatal(error.to_string())),
        }
    }

    /// Waits until a change of which the first half stands at `id` is whole, by whomever; where it is then.
    async fn await_second_half(&self, id: LogId) -> u64 {
        loop {
            {
                let roster = self.replica.roster();
                match roster.membership.log_id() {
                    Some(newest) if *newest != id || !is_joint(roster.membership.membership()) => return newest.index,
                    _ => {}
                }
            }
            self.await_change(RETRY_INTERVAL).await;
        }
    }

    fn check_add(&self, members: &[pb::Member], urls: &[String], is_learner: bool) -> Result<(), Error> {
        if self.options.strict_reconfig_check {
            self.check_quorum_with_another(members, is_learner).inspect_err(|error| {
                let why = match error {
                    Error::Unhealthy => {
                        "local member has not been connected to majority peers, reconfigure breaks active quorum"
                    }
                    _ => "not enough healthy members",
                };
                let asked = format!("PeerURLs:{urls:?} IsLearner:{is_learner}");
                self.tell_of_refusal("add", "requested-member-add", &asked, why, *error);
            })?;
        }
        unused(urls, members.iter())?;
        let learners = members.iter().filter(|member| member.is_learner).count();
        if is_learner && learners >= self.options.max_learners { Err(Error::TooManyLearners) } else { Ok(()) }
    }

    /// Whether there is a quorum, as seen from here, with one more member that is down.
    fn check_quorum_with_another(&self, members: &[pb::Member], is_learner: bool) -> Result<(), Error> {
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        let started = voters.iter().filter(|member| is_started(member)).count();
        // A started member alone may get a second one.
        let is_alone = started == 1 && voters.len() == 1;
        if !is_learner && !is_alone && started < quorum(voters.len() + 1) {
            return Err(Error::NotEnoughStarted);
        }
        // As with etcd a learner is refused, too, though it stands for no quorum.
        if voters.len() > 1 && self.connected(&voters) < quorum(voters.len() + 1) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    /// Says in etcd's words why the membership stays as it is.
    fn tell_of_refusal(&self, what: &str, key: &str, asked: &str, why: &str, error: Error) {
        let fields = [
            ("local-member-id", format!("{:x}", self.identity.member_id).into()),
            (key, asked.into()),
            ("error", format!("etcdserver: {error}").into()),
        ];
        tracing::warn!(fields = list(&fields), "rejecting member {what} request; {why}");
    }

    fn check_remove(&self, members: &[pb::Member], id: u64) -> Result<ChangeMembers<u64, MemberInfo>, Error> {
        let member = find(members, id)?;
        let is_voter = self.voters().contains(&id);
        let others: Vec<_> = members.iter().filter(|other| !other.is_learner && other.id != id).collect();
        if !member.is_learner {
            if others.is_empty() {
                return Err(Error::NotEnoughStarted);
            }
            if self.options.strict_reconfig_check {
                self.check_quorum_without(members, &others, id).inspect_err(|error| {
                    let why = match error {
                        Error::Unhealthy => {
                            "local member has not been connected to all peers, reconfigure breaks active quorum"
                        }
                        _ => "not enough healthy members",
                    };
                    self.tell_of_refusal("remove", "requested-member-remove", &format!("{id:x}"), why, *error);
                })?;
            }
        }
        let ids = BTreeSet::from([id]);
        Ok(if is_voter { ChangeMembers::RemoveVoters(ids) } else { ChangeMembers::RemoveNodes(ids) })
    }

    /// Whether there is a quorum, as seen from here, when a voter is gone.
    fn check_quorum_without(&self, members: &[pb::Member], others: &[&pb::Member], id: u64) -> Result<(), Error> {
        if others.iter().filter(|other| is_started(other)).count() < quorum(others.len()) {
            return Err(Error::NotEnoughStarted);
        }
        // A member that is down is no part of the quorum there is, so that removing it loses nothing.
        if id != self.identity.member_id && self.peers.get(id).is_none_or(|peer| peer.connected_for().is_none()) {
            return Ok(());
        }
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        if self.connected(&voters) < 1 + quorum(voters.len() - 1) { Err(Error::Unhealthy) } else { Ok(()) }
    }

    fn check_promote(&self, members: &[pb::Member], id: u64) -> Result<(), Error> {
        let member = find(members, id)?;
        if !member.is_learner {
            return Err(Error::NotLearner);
        }
        let (last, matched) = self.progress(id);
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
    pub(crate) fn progress(&self, id: u64) -> (u64, Option<u64>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.and_then(|replication| replication.get(&id).copied().flatten());
        (metrics.last_log_index.unwrap_or(0), matched.map(|matched| matched.index))
    }

    /// Whether all other voters have been connected for as long as a change of the membership demands.
    pub fn is_well_connected(&self) -> bool {
        let members = self.members();
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        self.connected(&voters) == voters.len()
    }

    /// How many of these have been connected for long enough to be counted on; this member always is.
    fn connected(&self, members: &[&pb::Member]) -> usize {
        let least = HEALTH_INTERVAL.min(self.leader_deadline() * 5);
        let is_connected = |id: u64| {
            id == self.identity.member_id
                || self.peers.get(id).and_then(|peer| peer.connected_for()).is_some_and(|time| time > least)
        };
        members.iter().filter(|member| is_connected(member.id)).count()
    }

    /// The ids of those who vote, by what is applied here.
    pub(super) fn voters(&self) -> BTreeSet<u64> {
        self.replica.roster().membership.voter_ids().collect()
    }

    fn becomes_voter(&self, id: u64) -> bool {
        self.replica.roster().membership.get_node(&id).is_some_and(|info| info.becomes_voter)
    }

    /// An id as etcd makes it, from the URLs and the time; from a later time if somebody has or had it. The same URLs may be
    /// added, removed and added again within a second, and a removed member is listened to by nobody.
    fn new_id(&self, peer_urls: &[String], members: &[pb::Member]) -> u64 {
        let urls: Vec<Url> = peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
        let now = i64::try_from(self.meter().clock.unix_millis() / 1000).unwrap_or(i64::MAX);
        let mut ids =
            (0..).map(|later| ids::member_id(&urls, &self.options.cluster_token, Some(now.saturating_add(later))));
        let is_free = |id: &u64| {
            planted(Mutant::MemberIdTaken) || !self.is_removed(*id) && members.iter().all(|member| member.id != *id)
        };
        ids.find(is_free).expect("there are more seconds than members")
    }

    /// Whether a member that has no vote may come back without the log that it had. openraft's leader counts on what a member has once had, and
    /// would send such a one nothing that it can take.
    async fn let_begin_anew(&self, id: u64, may: bool) {
        let refused = match self.raft.trigger().allow_next_revert(&id, may).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        // It has just gone, or somebody else leads, who sees to it then.
        tracing::debug!(refused, member = format!("{id:x}"), may, "a new member may not be told from what it was");
    }

    /// Makes voters of the learners that were added as voters, once they serve and have caught up, and writes the second half of a
    /// change that was left half done; runs on every member and does something on the leader.
    pub(super) async fn run_promotions(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.meter().clock.until_next(PROMOTE_INTERVAL)).await;
            if !self.is_leader() {
                continue;
            }
            let (is_half_done, voteless) = {
                let roster = self.replica.roster();
                let voters: BTreeSet<u64> = roster.membership.voter_ids().collect();
                let voteless = roster.membership.nodes().filter(|(id, _)| !voters.contains(id));
                let voteless: Vec<(u64, bool)> = voteless.map(|(id, info)| (*id, info.becomes_voter)).collect();
                (is_joint(roster.membership.membership()), voteless)
            };
            if is_half_done {
                let _alone = self.changing.lock().await;
                if let Err(error) = self.settled().await {
                    tracing::warn!(%error, "a change of the membership stays half done for now");
                }
            }
            for (id, becomes_voter) in voteless {
                let (last, Some(matched)) = self.progress(id) else { continue };
                if !self.store().members().iter().any(|member| member.id == id && is_started(member)) {
                    self.let_begin_anew(id, true).await;
                    continue;
                }
                if !becomes_voter || matched + PROMOTE_LAG_MAX < last {
                    continue;
                }
                match self.give_vote(id).await {
                    Ok(Written::At(_)) => tracing::info!(member = format!("{id:x}"), "a new member votes from now on"),
                    Ok(Written::Half(_) | Written::No) => {}
                    Err(error) => tracing::warn!(%error, member = format!("{id:x}"), "no vote for a new member yet"),
                }
            }
        }
    }

    /// Makes a voter of a learner, if it still is one.
    async fn give_vote(&self, id: u64) -> Result<Written, error::Error> {
        let _alone = self.changing.lock().await;
        let Some(base) = self.settled().await? else { return Ok(Written::No) };
        if !self.becomes_voter(id) || self.voters().contains(&id) {
            return Ok(Written::No);
        }
        self.let_begin_anew(id, false).await;
        self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), base).await
    }

    /// Writes the first half of a removal and no second one, as a leader does that loses the leadership in between.
    #[cfg(test)]
    pub(crate) async fn begin_removal(&self, id: u64) {
        let (before, nodes) = {
            let roster = self.replica.roster();
            let nodes: BTreeMap<u64, MemberInfo> =
                roster.membership.nodes().map(|(id, info)| (*id, info.clone())).collect();
            (roster.membership.voter_ids().collect::<BTreeSet<u64>>(), nodes)
        };
        let after = before.iter().copied().filter(|other| *other != id).collect();
        let joint = Membership::new(vec![before, after], nodes).expect("every voter has its node");
        let payload = openraft::EntryPayload::Blank;
        self.raft.append_membership(joint, payload, []).await.expect("a leader takes it");
    }
}

/// How far a membership came into the log.
enum Written {
    /// It is there, and applied.
    At(u64),
    /// Its first half is, here, and nobody can do without the second one: whoever leads writes it.
    Half(LogId),
    /// Nothing of it is.
    No,
}

fn is_joint(membership: &Membership) -> bool {
    membership.get_joint_config().len() > 1
}

/// Whether those who vote in the end are those that a change of them asks for.
fn is_under_way(membership: &Membership, wanted: &ChangeMembers<u64, MemberInfo>) -> bool {
    let Some(voters) = membership.get_joint_config().last() else { return false };
    match wanted {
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

fn find(members: &[pb::Member], id: u64) -> Result<&pb::Member, Error> {
    members.iter().find(|member| member.id == id).ok_or(Error::NotFound)
}

fn unused<'a>(urls: &[String], mut members: impl Iterator<Item = &'a pb::Member>) -> Result<(), Error> {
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
pub fn answer(fate: Result<Option<Changed>, ChangeError>) -> Result<peer::ChangeResponse, error::Error> {
    match fate {
        Ok(None) => Ok(peer::ChangeResponse::default()),
        Ok(Some(Changed { added, index })) => Ok(peer::ChangeResponse { leading: true, refusal: 0, added, index }),
        Err(ChangeError::Refused(refused)) => {
            Ok(peer::ChangeResponse { leading: true, refusal: refused as u32, ..Default::default() })
        }
        Err(ChangeError::Raft(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_has_its_number_on_the_wire() {
        for number in 1..=8 {
            let error = Error::from_number(number).unwrap();
            assert_eq!(error as u32, number);
            let answer = answer(Err(error.into())).unwrap();
            assert!(answer.leading && answer.refusal == number);
        }
        assert_eq!(Error::from_number(0), None);
        assert_eq!(Error::from_number(9), None);
    }

    #[test]
    fn every_change_is_the_same_after_the_wire() {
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
