//! Background tasks of a [`Node`] that track the current leader, and detect fatal conditions and
//! this member's removal from the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch as channel;

use super::transport::REMOVED;
use super::{Node, POLL_INTERVAL};
use crate::base::member_scope;
use crate::persist::raft_types::Membership;

/// This member's view of the current leader. A leader that has been silent for an election timeout,
/// or that has lost its quorum, does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's member ID, if there is a live leader.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// True if this member is the leader and has applied all entries of earlier terms, so that it
    /// may make decisions from its local state.
    pub is_leading: bool,
}

/// The leader that openraft reports, and the time of the first report. The leader counts as live
/// shortly afterwards: on the first quorum acknowledgement if it is this member, and otherwise on
/// its first message.
#[derive(Default)]
struct ReportedLeader {
    leader: Option<u64>,
    term: u64,
    since: Duration,
}

impl ReportedLeader {
    /// Records the reported leader. Returns true if the report is recent enough that the leader may
    /// still prove live. A leader that is dead or has lost its quorum was first reported long ago.
    fn is_new(&mut self, leader: Option<u64>, term: u64, now: Duration, grace_period: Duration) -> bool {
        if (self.leader, self.term) != (leader, term) {
            *self = Self { leader, term, since: now };
        }
        leader.is_some() && now.saturating_sub(self.since) < grace_period
    }
}

/// Maximum polling interval. Bounds the time to detect a disk failure, whatever the heartbeat
/// interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// While a change is expected, the polling interval is the time waited so far divided by this.
const POLL_BACKOFF_DIVISOR: u32 = 50;

impl Node {
    /// Keeps [`Node::leadership`] up to date, and checks for fatal conditions.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let interval = Duration::from_millis(self.options.heartbeat_interval_ms).min(POLL_INTERVAL_MAX);
        let mut reported = ReportedLeader::default();
        let mut unsettled_since = None;
        loop {
            let is_settled = self.refresh_leadership(&mut reported);
            let wait = if is_settled {
                unsettled_since = None;
                // A sole voter cannot be deposed, so poll less often.
                let interval = if self.is_sole_voter_leader() { POLL_INTERVAL_MAX } else { interval };
                self.meter().clock.until_next(interval)
            } else {
                // Back off, because a new leader's first entry may wait for hours on a full disk.
                let now = self.meter().clock.now();
                let waited = now.saturating_sub(*unsettled_since.get_or_insert(now));
                (waited / POLL_BACKOFF_DIVISOR).min(interval).max(POLL_INTERVAL)
            };
            if let Some(reason) = self.failure() {
                self.fail_with(reason);
            }
            // A closed channel means that Raft has stopped. After a change or a timeout, poll
            // again.
            if let Ok(Err(_)) = tokio::time::timeout(wait, metrics.changed()).await {
                return self.on_raft_exit().await;
            }
        }
    }

    /// Stops a failed member whose process keeps running: rejects commands, ends the watches,
    /// resolves [`Node::failed`] and stops Raft.
    pub async fn halt(&self, reason: String) {
        self.reject_proposals();
        self.hub().close(tonic::Status::unavailable("etcdserver: server stopped"));
        self.fail_with(reason);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
    }

    /// Makes [`Node::failed`] resolve with `reason`. Only the first reason is kept.
    pub(super) fn fail_with(&self, reason: String) {
        // A recorded failure is the cause of any error that openraft reports afterwards.
        let reason = member_scope::failure().unwrap_or(reason);
        self.exit_reason.send_if_modified(|exit_reason| {
            let is_first = exit_reason.is_none();
            exit_reason.get_or_insert(reason);
            is_first
        });
    }

    /// Returns true if [`Node::failed`] resolved because this member was removed from the cluster.
    pub fn was_removed(&self) -> bool {
        self.exit_reason.borrow().as_deref() == Some(REMOVED)
    }

    /// Returns true if [`Node::failed`] resolved because only part of the cluster was restored, or
    /// its members hold different histories.
    pub fn has_diverged(&self) -> bool {
        self.identity.restore_guard.tripped_by().is_some()
            || self.divergence_guard.divergence().is_some()
            || self.origin_failure().is_some()
            || self.history_failure().is_some()
    }

    /// Returns the reason why this member must exit, if any.
    ///
    /// This is polled instead of awaited, because openraft's metrics change with every entry.
    /// Waiting on them would account for a third of a follower's wakeups.
    fn failure(&self) -> Option<String> {
        // openraft notices a WAL failure only on its next write, which may be much later in an idle
        // cluster, and its error names that write instead of the cause.
        if let Some(cause) = self.storage.wal.failure() {
            return Some(format!("the WAL has failed and accepts no more writes: {cause}"));
        }
        if let Some(other) = self.identity.restore_guard.tripped_by() {
            let me = self.identity.member_id;
            return Some(format!(
                "member {me:x} was restored from a snapshot, but member {other:x} was not, and relies on votes \
                 and log entries that this member has lost. To rejoin the others, remove this member (etcdctl \
                 member remove {me:x}), add it again, and start it with an empty data directory and \
                 --initial-cluster-state=existing. To return to the snapshot, stop all members and restore each of \
                 them from it"
            ));
        }
        if let Some(divergence) = self.divergence_guard.divergence() {
            let me = self.identity.member_id;
            return Some(format!(
                "{divergence}: the others were restored from a snapshot without member {me:x}, whose data is \
                 unchanged. To rejoin them, restore this member from the same file, or remove it (etcdctl member \
                 remove {me:x}), add it again, and start it with an empty data directory and \
                 --initial-cluster-state=existing. To keep this member's data instead, stop the others and start \
                 it with --force-new-cluster"
            ));
        }
        if let Some(reason) = self.origin_failure().or_else(|| self.history_failure()) {
            return Some(reason);
        }
        if let Some(reason) = self.storage.snapshots.corruption() {
            return Some(reason.to_owned());
        }
        if self.storage.flusher.has_exited() {
            return Some("the flusher thread has exited; without it the WAL would grow without bound".to_owned());
        }
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        running.err().map(|error| error.to_string())
    }

    /// Handles the exit of the Raft task. The cause is [`Node::shutdown`] or a panic, and
    /// openraft's metrics do not tell which.
    async fn on_raft_exit(&self) {
        // Skip the query after a shutdown, because openraft would log it as an error.
        if !self.batcher.is_closed()
            && let Err(reason) = self.raft.with_raft_state(|_| ()).await
        {
            self.fail_with(format!("raft has stopped: {reason}"));
        }
    }

    /// Asks the peers whether this member was removed, while it has no leader or its removal is in
    /// progress. The leader does not replicate the final configuration to a removed member, and a
    /// member that was removed while down is never notified.
    pub(super) async fn run_removal_checks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.election_timeout()).await;
            if self.is_leaving() {
                self.peers.check_removal_applied().await;
            }
            if self.leadership().leader.is_none() && !self.peers.is_removal_confirmed() {
                if self.is_awaiting_first_membership() {
                    // Peers are otherwise discovered when they call, and none calls a removed member.
                    self.query_member_lists(None).await;
                }
                // A peer that has no leader takes one election timeout to respond.
                tokio::join!(self.peers.check_still_member(self.election_timeout() * 2), self.handshake_all());
            }
        }
    }

    /// Returns true if this member has joined a cluster but has applied no membership yet. A voter
    /// that is only replaying its log does not count.
    fn is_awaiting_first_membership(&self) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        self.member_ids().is_empty() && server.membership_config.voter_ids().all(|id| id != self.identity.member_id)
    }

    /// Returns true if the latest membership in the log is a joint configuration that removes this
    /// member.
    fn is_leaving(&self) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        is_outgoing_voter(server.membership_config.membership(), self.identity.member_id)
    }

    /// Refreshes [`Node::leadership`]. Returns false if another change is expected shortly.
    fn refresh_leadership(&self, reported: &mut ReportedLeader) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        let term = server.vote.leader_id().term();
        let me = self.identity.member_id;
        self.identity.term.store(term, Ordering::Release);
        let is_raft_leader = server.state == ServerState::Leader;
        let leader = server.current_leader.filter(|&leader| {
            if leader == me { is_raft_leader && self.has_quorum() } else { self.has_leader_contact() }
        });
        let cluster_members = self.applier.cluster_members();
        let is_removed = cluster_members.removed.contains(&me);
        // A leader stays to replicate its own removal. One that the others removed has no quorum,
        // and openraft never deposes it, because their rejections carry no term.
        if (is_removed && !is_raft_leader) || (self.peers.is_removal_confirmed() && leader != Some(me)) {
            self.fail_with(REMOVED.to_owned());
        }
        self.peers.update(cluster_members.membership.membership(), |id| self.is_removed(id));
        self.track_acks(server.membership_config.membership());
        // openraft ticks 50 times per second to send heartbeats and start elections. A follower
        // that has just heard from its leader needs neither. Nor does the leader of a single-member
        // cluster, whose metrics show a new member before that member is added.
        let is_only_member = is_raft_leader && server.membership_config.membership().nodes().count() == 1;
        let has_recent_leader = leader.is_some_and(|leader| leader != me)
            && can_pause_ticks(self.time_since_leader_contact(), self.election_timeout());
        self.raft.runtime_config().tick(!is_only_member && !has_recent_leader);
        let before = self.leadership();
        if leader == Some(me) && before.leader != Some(me) {
            // Lease timers restart now. The log may still hold the revocation of a lease that
            // expired before a loss of quorum. It must be applied before renewals are served.
            self.leader_start_index.store(self.log_store.last_index(), Ordering::Release);
        }
        let is_leading = leader == Some(me)
            && self.applier.applied_term() == term
            && self.applier.applied_index() >= self.leader_start_index.load(Ordering::Acquire);
        let current = Leadership { leader, term, is_leading };
        if let Some(lost) = before.leader.filter(|&lost| leader != Some(lost)) {
            self.count_leader_timeout(lost, is_raft_leader, server.membership_config.membership());
        }
        if current != before {
            match leader {
                Some(leader) if before.leader != Some(leader) => {
                    self.meter().metrics.server.leader_changes_seen.inc();
                    tracing::info!("raft.node: {me:x} elected leader {leader:x} at term {term}");
                }
                None => {
                    if let Some(lost) = before.leader {
                        tracing::warn!("raft.node: {me:x} lost leader {lost:x} at term {term}");
                    }
                }
                Some(_) => {}
            }
            self.leadership.send_replace(current);
        }
        let is_new = reported.is_new(server.current_leader, term, self.meter().clock.now(), self.election_timeout());
        match leader {
            Some(leader) => is_leading || leader != me,
            None => !is_new,
        }
    }

    /// Counts the loss of leader `lost`, unless it was planned.
    ///
    /// A transfer replaces a leader that was heard from moments ago, whereas an election follows
    /// an election timeout of silence. This test needs only local state, so it also works after a
    /// restart and on learners, which receive no transfer request.
    fn count_leader_timeout(&self, lost: u64, is_raft_leader: bool, membership: &Membership) {
        let has_timed_out = if lost == self.identity.member_id {
            // openraft keeps a leader in that state when it loses its quorum.
            is_raft_leader
        } else {
            // The candidate may have missed the last heartbeat, up to 1/5 of the timeout.
            self.time_since_leader_contact().is_some_and(|silence| silence >= self.election_timeout() * 3 / 4)
        };
        let remains_voter = membership.get_joint_config().last().is_some_and(|voters| voters.contains(&lost));
        if has_timed_out && remains_voter {
            self.meter().metrics.server.leader_timeouts.inc();
        }
    }

    /// Returns true if a quorum has acknowledged this leader within the election timeout.
    fn has_quorum(&self) -> bool {
        let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        self.applier.sole_voter.load(Ordering::Acquire)
            || acknowledged.is_some_and(|at| at.elapsed() < self.election_timeout())
    }

    fn has_leader_contact(&self) -> bool {
        let now = self.meter().clock.now().as_millis() as u64;
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1);
        contact_ms.is_some_and(|contact_ms| now.saturating_sub(contact_ms) < self.options.election_timeout_ms)
    }

    /// Returns the time since the last message from a leader, or `None` if there was none or the
    /// clock went backwards.
    fn time_since_leader_contact(&self) -> Option<Duration> {
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1)?;
        self.meter().clock.now().checked_sub(Duration::from_millis(contact_ms))
    }

    /// Returns the election timeout, after which a silent leader is considered lost.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_ms)
    }

    /// Returns the current view of the leader.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Subscribes to leadership changes.
    pub fn watch_leadership(&self) -> channel::Receiver<Leadership> {
        self.leadership.subscribe()
    }
}

/// Returns true if no election can become due before the next poll. Polls are at most one heartbeat
/// apart, which is at most 1/5 of `election_timeout`. The earliest election is due after 2/5, if
/// the leader has given up its lease.
fn can_pause_ticks(elapsed: Option<Duration>, election_timeout: Duration) -> bool {
    elapsed.is_some_and(|elapsed| elapsed < election_timeout / 5)
}

/// Returns true if `membership` is a joint configuration that removes voter `id`.
fn is_outgoing_voter(membership: &Membership, id: u64) -> bool {
    match &membership.get_joint_config()[..] {
        [before, .., after] => before.contains(&id) && !after.contains(&id),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::persist::raft_types::MemberInfo;

    #[test]
    fn voter_is_outgoing_only_in_joint_config_that_removes_it() {
        let is_leaving = |configs: &[&[u64]], id: u64| {
            let configs = configs.iter().map(|ids| ids.iter().copied().collect::<BTreeSet<u64>>()).collect::<Vec<_>>();
            let nodes: BTreeMap<u64, MemberInfo> = (1..=4).map(|id| (id, MemberInfo::default())).collect();
            is_outgoing_voter(&Membership::new(configs, nodes).unwrap(), id)
        };
        assert!(is_leaving(&[&[1, 2, 3], &[1, 3]], 2));
        assert!(!is_leaving(&[&[1, 2, 3], &[1, 3]], 3));
        assert!(!is_leaving(&[&[1, 3], &[1, 2, 3]], 2), "incoming voter");
        assert!(!is_leaving(&[&[1, 2, 3]], 2) && !is_leaving(&[&[1, 3]], 2));
        assert!(!is_leaving(&[&[1, 2, 3], &[1, 3]], 4), "never a voter");
    }

    #[test]
    fn ticks_pause_between_heartbeats_and_resume_before_election() {
        let can_pause =
            |elapsed: Option<u64>| can_pause_ticks(elapsed.map(Duration::from_millis), Duration::from_secs(1));
        assert_eq!([Some(0), Some(150), Some(200), None].map(can_pause), [true, true, false, false]);
    }

    #[test]
    fn leader_is_new_for_one_election_timeout_per_term() {
        let mut reported = ReportedLeader::default();
        let mut is_new =
            |leader, term, now| reported.is_new(leader, term, Duration::from_millis(now), Duration::from_secs(1));
        assert!(!is_new(None, 0, 0));
        assert!(is_new(Some(1), 1, 5000) && is_new(Some(1), 1, 5999));
        assert!(!is_new(Some(1), 1, 6000), "the grace period is over");
        assert!(!is_new(None, 2, 7000), "no leader is reported");
        assert!(is_new(Some(1), 3, 7001) && is_new(Some(2), 4, 8500) && !is_new(Some(2), 4, 9500));
    }
}
