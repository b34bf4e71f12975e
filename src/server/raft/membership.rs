//! Membership changes for the Cluster API. The leader validates each change by etcd's rules and
//! makes one change at a time.
//!
//! A new voter joins as a learner, and the leader promotes it once it has caught up (Raft thesis,
//! §4.2.1). It therefore never counts towards a quorum that it cannot serve. Clients see it as a
//! voter from the start, as in etcd. A member added as a learner stays one until it is promoted
//! explicitly. The IDs of removed members are stored with the membership and can never rejoin.
//!
//! A member is promoted only after it has published its name, which it does just before it serves.
//! Until then its first start may fail, and it may restart without data under the same ID
//! (`bootstrap::identity`), for example on a larger disk. That is safe only for a non-voter.
//!
//! Voter changes use joint consensus (Raft thesis, §4.3): a joint configuration of the old and new
//! voters, followed by the final configuration. If the leader is deposed or the request is
//! cancelled in between, the current leader writes the final configuration, because decisions need
//! the old voters until then. Every change starts from an applied, non-joint membership. The
//! validated membership is thus the one that is changed, and a removed leader makes no further
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::{Url, ids};
use kelson_base::logging::field_list;
use kelson_base::metrics::AutopilotAction;
use kelson_base::proto::{etcdserverpb as pb, peer};
use kelson_store::persist::raft_types::{LogId, MemberInfo, Membership, Payload, TypeConfig};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::membership::RaftMembershipEdit as _;
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, Precondition};

use super::guards::hang_monitor::HangMonitor;
use super::leader_transfer::LeaderTransfer;
use super::leadership::LeaderTracker;
use super::reads::Reads;
use super::replica::Replica;
use super::transport::CallError;
use super::{HEALTH_INTERVAL, Leadership, error};

/// Delay before retrying a change that is blocked by another change.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between checks for automatic promotion. Matches the other wakeups of an idle member.
const PROMOTE_INTERVAL: Duration = Duration::from_millis(250);
/// Percentage of the leader's log that a learner needs for promotion (etcd's
/// `readyPercentThreshold`).
const READY_PERCENT: u64 = 90;
/// Maximum lag, in entries, at which a new voter is promoted automatically. It is measured from the
/// applied index at the previous check, because pipelined writes keep more entries in flight.
const PROMOTE_LAG_MAX: u64 = 64;

/// A membership change or leadership transfer.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Adds a member.
    Add {
        /// The new member's peer URLs.
        peer_urls: Vec<String>,
        /// True if the member stays a learner until it is promoted explicitly.
        is_learner: bool,
    },
    /// Removes the member with this ID.
    Remove(u64),
    /// Replaces a member's peer URLs.
    Update {
        /// The member's ID.
        id: u64,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Promotes the learner with this ID.
    Promote(u64),
    /// Transfers leadership to the member with this ID.
    MoveLeader(u64),
}

/// The reason why a change was rejected. The discriminants are sent to peers and must never be
/// reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u32)]
pub enum Error {
    /// No member has this id.
    #[error("member not found")]
    NotFound = 1,
    /// Another member already uses one of the peer URLs.
    #[error("Peer URLs already exists")]
    UrlExists = 2,
    /// The started members would not form a quorum after the change.
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted = 3,
    /// Too few voters are healthy.
    #[error("unhealthy cluster")]
    Unhealthy = 4,
    /// The member to promote is a voter.
    #[error("can only promote a learner member")]
    NotLearner = 5,
    /// The learner lags too far behind, or does not respond.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady = 6,
    /// The cluster already has `--max-learners` learners.
    #[error("too many learner members in cluster")]
    TooManyLearners = 7,
    /// The transfer target is unknown or a learner.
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

/// The reason why a change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change failed validation.
    #[error(transparent)]
    Refused(#[from] Error),
    /// Replication failed. The inner error tells whether the change may still have been applied.
    #[error(transparent)]
    Raft(#[from] error::Error),
}

/// The result of a successful change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedChange {
    /// The new member, if one was added.
    pub added: Option<pb::Member>,
    /// Log index of the change.
    pub index: u64,
}

/// The member that [`MembershipChanges::substitute`] brings in.
pub(crate) enum Incoming {
    /// A new learner, under a new ID.
    New(MemberInfo),
    /// The learner with this ID, which becomes a voter.
    Promoted(u64),
}

/// Validates and makes membership changes, and owns the lock that serializes them.
pub(super) struct MembershipChanges {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    reads: Arc<Reads>,
    hang_monitor: Arc<HangMonitor>,
    transfer: Arc<LeaderTransfer>,
    /// Held while the membership is checked and changed.
    membership_lock: tokio::sync::Mutex<()>,
}

impl MembershipChanges {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        tracker: &Arc<LeaderTracker>,
        reads: &Arc<Reads>,
        hang_monitor: &Arc<HangMonitor>,
        transfer: &Arc<LeaderTransfer>,
    ) -> Self {
        Self {
            replica: replica.clone(),
            tracker: tracker.clone(),
            reads: reads.clone(),
            hang_monitor: hang_monitor.clone(),
            transfer: transfer.clone(),
            membership_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Submits a change to the leader and waits until it is applied locally. Does not wait for the
    /// local apply of this member's own removal.
    ///
    /// # Errors
    /// Fails if the change is rejected, or cannot be replicated within the request timeout.
    pub(crate) async fn change_membership(&self, change: Change) -> Result<AppliedChange, ChangeError> {
        let operation = async {
            let changed = self.submit_change(&change).await?;
            // A member never receives the entry that removes it.
            if change != Change::Remove(self.replica.identity.member_id) {
                self.replica.await_applied_index(changed.index).await?;
            }
            Ok(changed)
        };
        tokio::time::timeout(self.replica.request_timeout(), operation)
            .await
            .unwrap_or(Err(error::Error::Timeout.into()))
    }

    async fn submit_change(&self, change: &Change) -> Result<AppliedChange, ChangeError> {
        let before = self.replica.members();
        // Set if a leader may have made the change but its response was lost.
        let mut may_have_applied = false;
        loop {
            let Leadership { leader, .. } = self.tracker.leadership();
            let attempt = match leader {
                Some(leader) if leader == self.replica.identity.member_id => {
                    self.change_as_leader(change.clone()).await
                }
                Some(leader) => self.forward_change(leader, change).await,
                None => Ok(None),
            };
            match (attempt, change) {
                (Ok(Some(changed)), _) => return Ok(changed),
                (Ok(None), _) => {}
                // The next leader knows whether the change was committed.
                (Err(ChangeError::Raft(error::Error::LeaderChanged)), _) => may_have_applied = true,
                // Removal is idempotent, so a retry is safe. A leader that removes itself often
                // exits before it responds.
                (Err(ChangeError::Raft(error::Error::Timeout)), Change::Remove(_)) => may_have_applied = true,
                (Err(ChangeError::Refused(Error::NotFound)), Change::Remove(_)) if may_have_applied => {}
                (Err(ChangeError::Refused(rejection)), _) if may_have_applied => {
                    // The retry may have been rejected only because the first attempt succeeded.
                    self.reads.read_barrier().await?;
                    return self.find_applied_change(change, &before).ok_or(rejection.into());
                }
                (Err(error), _) => return Err(error),
            }
            if let Change::Remove(id) = *change
                && may_have_applied
                && self.replica.is_removed(id)
            {
                return Ok(AppliedChange { added: None, index: self.replica.applier.applied_index() });
            }
            self.tracker.await_leader_change(RETRY_INTERVAL).await;
        }
    }

    /// Returns the result of `change` if the current membership reflects it. `before` is the member
    /// list before the first attempt.
    fn find_applied_change(&self, change: &Change, before: &[pb::Member]) -> Option<AppliedChange> {
        let members = self.replica.members();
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
            Change::Remove(id) => self.replica.is_removed(*id),
            Change::Update { id, peer_urls } => has(*id, &|member| member.peer_ur_ls == *peer_urls),
            Change::Promote(id) => has(*id, &|member| !member.is_learner),
            Change::MoveLeader(to) => self.tracker.leadership().leader == Some(*to),
        };
        is_applied.then(|| AppliedChange { added, index: self.replica.applier.applied_index() })
    }

    /// Forwards a change to `leader`. Returns `None` if the change was definitely not made, because
    /// that member is unreachable or not the leader.
    async fn forward_change(&self, leader: u64, change: &Change) -> Result<Option<AppliedChange>, ChangeError> {
        let Some(peer) = self.replica.peers.get(leader) else { return Ok(None) };
        let request = peer::ChangeRequest { envelope: peer.envelope(), change: Some(to_wire(change.clone())) };
        let mut leadership = self.tracker.watch_leadership();
        let response = tokio::select! {
            biased;
            response = peer.call_control(self.replica.request_timeout(), &request) => response,
            // Keep waiting while there is no leader: the old leader may recover, and there is no
            // other member to ask.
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
            Err(CallError::Unknown(_)) => {
                // If the leader has died, its other connections close within moments.
                self.tracker
                    .await_leader_change(Duration::from_millis(self.replica.options.heartbeat_interval_ms))
                    .await;
                Err(if peer.is_connected() { error::Error::Timeout } else { error::Error::LeaderChanged }.into())
            }
        }
    }

    /// Validates and makes a change on the leader. Returns `None`, with nothing changed, if this
    /// member is not the leader.
    ///
    /// # Errors
    /// Fails if the change is rejected or cannot be replicated.
    pub(crate) async fn change_as_leader(&self, change: Change) -> Result<Option<AppliedChange>, ChangeError> {
        if !self.tracker.is_leader() {
            return Ok(None);
        }
        if let Change::MoveLeader(to) = change {
            // The target must stay a voter through every retry, even if this member is re-elected
            // meanwhile. A transfer to a removed member could block writes forever.
            let _guard = self.membership_lock.lock().await;
            if self.await_stable_membership().await?.is_none() {
                return Ok(None);
            }
            return self.move_leader(to).await.map(Some);
        }
        let is_promotion = matches!(change, Change::Promote(_));
        let changed = self.commit_change(change).await;
        if is_promotion {
            self.count_promotion(&changed);
        }
        changed
    }

    async fn move_leader(&self, to: u64) -> Result<AppliedChange, ChangeError> {
        // The target must be a Raft voter. A member that awaits automatic promotion looks like a
        // voter to clients but cannot be elected.
        if !self.replica.voters().contains(&to) {
            return Err(Error::BadTransferee.into());
        }
        let index = self.replica.applier.applied_index();
        self.transfer.transfer_to(to).await?;
        Ok(AppliedChange { added: None, index })
    }

    async fn commit_change(&self, change: Change) -> Result<Option<AppliedChange>, ChangeError> {
        let promoted = if let Change::Promote(id) = change { Some(id) } else { None };
        // A new leader may still await the responses to its first heartbeats.
        if self.replica.members().iter().any(|member| self.is_stable(member.id) && !self.is_active(member.id)) {
            self.replica.peers.probe().await;
        }
        let (written, added) = {
            // Serialize changes, so that the validation still holds when the entry is written.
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
        self.replica.await_applied_index(index).await?;
        Ok(Some(AppliedChange { added, index }))
    }

    /// Returns the log ID of the applied membership, or `None` while it is joint.
    pub(crate) fn membership_id(&self) -> Option<LogId> {
        let applied = self.replica.applier.cluster_members();
        applied.membership.log_id().filter(|_| !is_joint(applied.membership.membership()))
    }

    /// Returns true if the last membership entry in the log, committed or not, is at `id`.
    pub(crate) async fn is_latest_membership(&self, id: LogId) -> Result<bool, error::Error> {
        let latest = self.replica.raft.with_raft_state(|state| *state.membership_state.effective().log_id());
        Ok(latest.await.map_err(|error| error::Error::Fatal(error.to_string()))? == Some(id))
    }

    /// Removes `outgoing` and brings in `incoming` in a single change, so that no leader ever finds
    /// one done without the other. The caller has validated the change against the membership at
    /// `base`; etcd's checks do not apply.
    ///
    /// Returns the incoming member's ID once the change is certain to complete. Returns `None`, with
    /// nothing changed, if this member is not the leader or the membership is no longer at `base`.
    ///
    /// # Errors
    /// Fails if the outcome is unknown.
    pub(crate) async fn substitute(
        &self,
        base: LogId,
        outgoing: Option<u64>,
        incoming: Incoming,
    ) -> Result<Option<u64>, error::Error> {
        let _guard = self.membership_lock.lock().await;
        if self.await_stable_membership().await? != Some(base) {
            return Ok(None);
        }
        let (id, addition) = match incoming {
            Incoming::New(info) => {
                let id = self.new_member_id(&info.peer_urls, &self.replica.members());
                (id, ChangeMembers::AddNodes(BTreeMap::from([(id, info)])))
            }
            Incoming::Promoted(id) => {
                self.allow_log_revert(id, false).await;
                (id, ChangeMembers::AddVoterIds(BTreeSet::from([id])))
            }
        };
        let mut changes = vec![addition];
        changes.extend(outgoing.map(|outgoing| self.removal_of(outgoing)));
        Ok(match self.write_membership(ChangeMembers::Batch(changes), base).await? {
            WriteOutcome::Applied(_) | WriteOutcome::Joint(_) => Some(id),
            WriteOutcome::Rejected => None,
        })
    }

    /// Updates the promotion metrics as etcd does: on the leader, labelled with the client-facing
    /// error text.
    fn count_promotion(&self, changed: &Result<Option<AppliedChange>, ChangeError>) {
        let server = &self.replica.meter().metrics.server;
        match changed {
            Ok(Some(_)) => server.learner_promote_successes.inc(),
            Ok(None) => {}
            Err(error) => server.learner_promote_failures.with_label_values(&[&format!("etcdserver: {error}")]).inc(),
        }
    }

    /// Validates `change`. Returns the corresponding openraft operation and the new member, if any.
    fn validate_change(&self, change: Change) -> Result<(ChangeMembers<u64, MemberInfo>, Option<pb::Member>), Error> {
        let members = self.replica.members();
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
                let becomes_voter = self.replica.becomes_voter(id);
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

    /// Waits until the latest membership is applied and not joint, and returns its log ID.
    /// Completes an unfinished joint configuration first.
    ///
    /// Returns `None` if this member is not the leader, is not accepting writes, or has been
    /// removed. A removed openraft leader still accepts entries, but is in no valid state to change
    /// the membership.
    async fn await_stable_membership(&self) -> Result<Option<LogId>, error::Error> {
        loop {
            let newest = self.replica.raft.with_raft_state(|state| {
                let newest = state.membership_state.effective();
                (*newest.log_id(), is_joint(newest.membership()))
            });
            let (id, is_joint) = newest.await.map_err(|error| error::Error::Fatal(error.to_string()))?;
            let Some(id) = id else { return Ok(None) };
            while self.tracker.is_leader() && self.replica.applier.applied_index() < id.index {
                self.tracker.await_leader_change(RETRY_INTERVAL).await;
            }
            if !self.tracker.is_leader() || self.replica.is_removed(self.replica.identity.member_id) {
                return Ok(None);
            }
            if !is_joint {
                return Ok(Some(id));
            }
            tracing::info!(index = id.index, "completing an interrupted membership change");
            // An empty change just leaves the joint configuration.
            let WriteOutcome::Applied(_) =
                self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), id).await?
            else {
                return Ok(None);
            };
        }
    }

    /// Appends a membership change, on the condition that the latest membership is still at `base`.
    async fn write_membership(
        &self,
        changes: ChangeMembers<u64, MemberInfo>,
        base: LogId,
    ) -> Result<WriteOutcome, error::Error> {
        debug_assert!(self.membership_lock.try_lock().is_err(), "changes are made one at a time");
        let applied = self.replica.applier.cluster_members().membership.clone();
        if *applied.log_id() != Some(base) {
            return Ok(WriteOutcome::Rejected);
        }
        let current = applied.membership();
        let goal = changes.clone().apply(current, false).map_err(|error| error::Error::Fatal(error.to_string()))?;
        let raft = &self.replica.raft;
        let after = |id| [Precondition::LastMembershipLogId { last_membership_log_id: Some(id) }];
        if is_joint(current) || goal.get_joint_config() == current.get_joint_config() {
            let written = Self::written_id(raft.change_membership_if(changes, false, after(base)).await)?;
            return Ok(written.map_or(WriteOutcome::Rejected, |id| WriteOutcome::Applied(id.index)));
        }
        // openraft would change a single voter in one step. An outgoing voter would then receive no
        // entry that announces its removal.
        let configs = [current.get_joint_config().clone(), goal.get_joint_config().clone()].concat();
        let voters: BTreeSet<u64> = current.voter_ids().collect();
        let nodes = current.nodes().filter(|(id, _)| voters.contains(id)).chain(goal.nodes());
        let nodes: BTreeMap<u64, MemberInfo> = nodes.map(|(&id, info)| (id, info.clone())).collect();
        let joint = Membership::new(configs, nodes).map_err(|error| error::Error::Fatal(error.to_string()))?;
        let Some(joint_id) = Self::written_id(raft.append_membership(joint, Payload::Blank, after(base)).await)? else {
            return Ok(WriteOutcome::Rejected);
        };
        let written = Self::written_id(raft.append_membership(goal, Payload::Blank, after(joint_id)).await)?;
        Ok(written.map_or(WriteOutcome::Joint(joint_id), |id| WriteOutcome::Applied(id.index)))
    }

    /// Returns the log ID of an applied membership entry, or `None` if Raft has not appended it.
    fn written_id(
        result: Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    ) -> Result<Option<LogId>, error::Error> {
        match result {
            Ok(written) => Ok(Some(written.log_id)),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            )) => Ok(None),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(error::Error::LeaderChanged),
            Err(error) => Err(error::Error::Fatal(error.to_string())),
        }
    }

    /// Waits until some leader completes the joint configuration at `id`. Returns the index of the
    /// resulting membership.
    async fn await_final_config(&self, id: LogId) -> u64 {
        loop {
            {
                let cluster_members = self.replica.applier.cluster_members();
                match cluster_members.membership.log_id() {
                    Some(newest) if *newest != id || !is_joint(cluster_members.membership.membership()) => {
                        return newest.index;
                    }
                    _ => {}
                }
            }
            self.tracker.await_leader_change(RETRY_INTERVAL).await;
        }
    }

    fn check_add(&self, members: &[pb::Member], urls: &[String], is_learner: bool) -> Result<(), Error> {
        if self.replica.options.strict_reconfig_check {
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
        if is_learner && learners >= self.replica.options.max_learners { Err(Error::TooManyLearners) } else { Ok(()) }
    }

    /// Checks that a quorum remains after adding a member that is not running yet.
    fn check_quorum_after_add(&self, members: &[pb::Member], is_learner: bool) -> Result<(), Error> {
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        let started = voters.iter().filter(|member| is_started(member)).count();
        // A single started voter may always add a second.
        let is_sole_voter = started == 1 && voters.len() == 1;
        if !is_learner && !is_sole_voter && started < quorum(voters.len() + 1) {
            return Err(Error::NotEnoughStarted);
        }
        // As in etcd, this also rejects a learner, although learners do not affect the quorum.
        if voters.len() > 1 && self.count_healthy(&voters) < quorum(voters.len() + 1) {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    /// Logs a rejected change with etcd's message.
    fn log_rejected_change(&self, action: &str, key: &str, requested: &str, reason: &str, error: Error) {
        let fields = [
            ("local-member-id", format!("{:x}", self.replica.identity.member_id).into()),
            (key, requested.into()),
            ("error", format!("etcdserver: {error}").into()),
        ];
        tracing::warn!(fields = field_list(&fields), "rejecting member {action} request; {reason}");
    }

    fn check_remove(&self, members: &[pb::Member], id: u64) -> Result<ChangeMembers<u64, MemberInfo>, Error> {
        let member = find_member(members, id)?;
        let others: Vec<_> = members.iter().filter(|other| !other.is_learner && other.id != id).collect();
        if !member.is_learner {
            if others.is_empty() {
                return Err(Error::NotEnoughStarted);
            }
            if self.replica.options.strict_reconfig_check {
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
        Ok(self.removal_of(id))
    }

    fn removal_of(&self, id: u64) -> ChangeMembers<u64, MemberInfo> {
        let ids = BTreeSet::from([id]);
        if self.replica.voters().contains(&id) {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        }
    }

    /// Checks that a quorum remains after removing voter `id`.
    fn check_quorum_after_remove(&self, members: &[pb::Member], others: &[&pb::Member], id: u64) -> Result<(), Error> {
        if others.iter().filter(|other| is_started(other)).count() < quorum(others.len()) {
            return Err(Error::NotEnoughStarted);
        }
        // A member that is down is not part of the active quorum, so removing it is safe.
        let is_down = id != self.replica.identity.member_id
            && self.replica.peers.get(id).is_none_or(|peer| peer.connected_for().is_none());
        // A member that is silent or has a hung disk may still be needed, unless the others have a
        // quorum.
        if is_down || !self.is_active(id) && self.count_healthy(others) >= quorum(others.len() + 1) {
            return Ok(());
        }
        let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
        if self.count_healthy(&voters) < 1 + quorum(voters.len() - 1) { Err(Error::Unhealthy) } else { Ok(()) }
    }

    fn check_promote(&self, members: &[pb::Member], id: u64) -> Result<(), Error> {
        let member = find_member(members, id)?;
        if !member.is_learner {
            return Err(Error::NotLearner);
        }
        let (last, matched) = self.replica.replication_progress(id);
        let is_lagging = matched.is_none_or(|matched| matched * 100 < last * READY_PERCENT);
        // In an idle cluster, a learner that has died does not fall behind.
        if !is_started(member) || is_lagging || !self.is_active(id) {
            return Err(Error::LearnerNotReady);
        }
        if self.replica.options.strict_reconfig_check {
            let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
            // The learner counts as started, because it has the log.
            let started = voters.iter().filter(|member| is_started(member)).count() + 1;
            if started < quorum(voters.len() + 1) {
                return Err(Error::NotEnoughStarted);
            }
        }
        Ok(())
    }

    /// Returns true if all other voters have been connected long enough for a membership change.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.replica.members().iter().all(|member| member.is_learner || self.is_stable(member.id))
    }

    /// Counts the `members` on which a change can rely.
    fn count_healthy(&self, members: &[&pb::Member]) -> usize {
        members.iter().filter(|member| self.is_stable(member.id) && self.is_active(member.id)).count()
    }

    /// Returns true if member `id` is this member, or has been connected long enough to be healthy.
    fn is_stable(&self, id: u64) -> bool {
        let min_duration = HEALTH_INTERVAL.min(self.replica.election_timeout() * 5);
        id == self.replica.identity.member_id
            || self.replica.peers.get(id).and_then(|peer| peer.connected_for()).is_some_and(|time| time > min_duration)
    }

    /// Like [`LeaderTransfer::is_active`], but this member needs only a working disk.
    fn is_active(&self, id: u64) -> bool {
        match id == self.replica.identity.member_id {
            true => !self.hang_monitor.is_disk_hung(id),
            false => self.transfer.is_active(id),
        }
    }

    /// Derives a member ID from the URLs and the time, as etcd does. Advances the time while the ID
    /// belongs to a current or removed member. The same URLs can be added, removed and added again
    /// within a second, and peers reject a removed ID.
    fn new_member_id(&self, peer_urls: &[String], members: &[pb::Member]) -> u64 {
        let urls: Vec<Url> = peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
        let now = i64::try_from(self.replica.meter().clock.unix_millis() / 1000).unwrap_or(i64::MAX);
        let mut ids = (0..)
            .map(|offset| ids::member_id(&urls, &self.replica.options.cluster_token, Some(now.saturating_add(offset))));
        let is_free = |id: &u64| !self.replica.is_removed(*id) && members.iter().all(|member| member.id != *id);
        ids.find(is_free).expect("the sequence of IDs is unbounded")
    }

    /// Sets whether learner `id` may restart with an empty log. By default, openraft assumes that a
    /// match index never decreases, and would send that learner nothing it can append.
    async fn allow_log_revert(&self, id: u64, allow: bool) {
        let reason = match self.replica.raft.trigger().allow_next_revert(&id, allow).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        // The learner was just removed, or a new leader has taken over and repeats this call.
        tracing::debug!(reason, member = format!("{id:x}"), allow, "failed to set log reversion for a learner");
    }

    /// Promotes members that were added as voters once they have started and caught up, and
    /// completes unfinished joint configurations. Runs on every member but acts only on the leader.
    pub(crate) async fn run_promotions(&self) {
        loop {
            let target = self.replica.applier.applied_index();
            tokio::time::sleep(self.replica.meter().clock.until_next(PROMOTE_INTERVAL)).await;
            if !self.tracker.is_leader() {
                continue;
            }
            let (in_joint_config, learners) = {
                let cluster_members = self.replica.applier.cluster_members();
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
                let (_, Some(matched)) = self.replica.replication_progress(id) else { continue };
                if !self.replica.store().members().iter().any(|member| member.id == id && is_started(member)) {
                    self.allow_log_revert(id, true).await;
                    continue;
                }
                if !becomes_voter || matched + PROMOTE_LAG_MAX < target || !self.is_active(id) {
                    continue;
                }
                match self.auto_promote(id).await {
                    Ok(WriteOutcome::Applied(_)) => {
                        self.replica.meter().metrics.autopilot.count(AutopilotAction::Promote);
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

    /// Promotes member `id` if it still awaits automatic promotion.
    async fn auto_promote(&self, id: u64) -> Result<WriteOutcome, error::Error> {
        let _guard = self.membership_lock.lock().await;
        let Some(base) = self.await_stable_membership().await? else { return Ok(WriteOutcome::Rejected) };
        if !self.replica.becomes_voter(id) || self.replica.voters().contains(&id) {
            return Ok(WriteOutcome::Rejected);
        }
        self.allow_log_revert(id, false).await;
        self.write_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), base).await
    }

    /// Writes only the joint configuration of a removal, like a leader that is deposed midway.
    #[cfg(test)]
    pub(crate) async fn begin_removal(&self, id: u64) {
        let (before, nodes) = {
            let cluster_members = self.replica.applier.cluster_members();
            let nodes: BTreeMap<u64, MemberInfo> =
                cluster_members.membership.nodes().map(|(id, info)| (*id, info.clone())).collect();
            (cluster_members.membership.voter_ids().collect::<BTreeSet<u64>>(), nodes)
        };
        let after = before.iter().copied().filter(|other| *other != id).collect();
        let joint = Membership::new(vec![before, after], nodes).expect("every voter has its node");
        let append = || self.replica.raft.append_membership(joint.clone(), Payload::Blank, []);
        let appended = tokio::time::timeout(self.replica.request_timeout(), async {
            // On a busy machine, the leader's lease can lapse for a moment.
            while Self::written_id(append().await).expect("Raft is running").is_none() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
        appended.await.expect("this member is the leader");
    }
}

/// The outcome of writing a membership change to the log.
enum WriteOutcome {
    /// The final configuration is applied at this index.
    Applied(u64),
    /// Only the joint configuration was written, at this log ID. The current leader will complete
    /// it.
    Joint(LogId),
    /// Nothing was written.
    Rejected,
}

fn is_joint(membership: &Membership) -> bool {
    membership.get_joint_config().len() > 1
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

/// Decodes a change forwarded by a peer.
pub(crate) fn from_wire(change: peer::change_request::Change) -> Change {
    use peer::change_request::Change as Wire;
    match change {
        Wire::Add(request) => Change::Add { peer_urls: request.peer_ur_ls, is_learner: request.is_learner },
        Wire::Remove(request) => Change::Remove(request.id),
        Wire::Update(request) => Change::Update { id: request.id, peer_urls: request.peer_ur_ls },
        Wire::Promote(request) => Change::Promote(request.id),
        Wire::MoveLeader(id) => Change::MoveLeader(id),
    }
}

/// Encodes the outcome of a forwarded change.
///
/// # Errors
/// Returns the Raft error if the outcome is unknown.
pub(crate) fn to_response(
    outcome: Result<Option<AppliedChange>, ChangeError>,
) -> Result<peer::ChangeResponse, error::Error> {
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
