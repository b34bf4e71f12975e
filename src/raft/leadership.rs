//! Who leads, as far as this member can prove it, and whether the cluster still wants this member.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch as channel;

use super::transport::REMOVED;
use super::{Node, POLL_INTERVAL};
use crate::base::mutants::{Mutant, planted};
use crate::persist::raft_types::Membership;

/// Who leads, as far as this member can tell: a leader that was not heard of for an election timeout, or that no quorum
/// answers, is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader.
    pub leader: Option<u64>,
    /// In which term.
    pub term: u64,
    /// This member leads and has applied everything of the terms before, so that it may decide by its own state.
    pub is_leading: bool,
}

/// Whom Raft names as the leader, and since when. A moment later it is shown to lead: by a quorum's first answer if it is this
/// member, by being heard of if it is another.
#[derive(Default)]
struct ReportedLeader {
    leader: Option<u64>,
    term: u64,
    since: Duration,
}

impl ReportedLeader {
    /// Notes who is named at `now`, and whether that is so new that it may yet be shown. A leader that has lost its quorum, or
    /// is gone, was named long before.
    fn is_new(&mut self, leader: Option<u64>, term: u64, now: Duration, grace_period: Duration) -> bool {
        if (self.leader, self.term) != (leader, term) {
            *self = Self { leader, term, since: now };
        }
        leader.is_some() && now.saturating_sub(self.since) < grace_period
    }
}

/// A member whose disk has failed ends this soon, however seldom its heartbeats are.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// What is to change in a moment is seen this part of the time later that it took.
const POLL_BACKOFF_DIVISOR: u32 = 50;

impl Node {
    /// Keeps [`Node::leadership`] true.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let interval = Duration::from_millis(self.options.heartbeat_interval_ms).min(POLL_INTERVAL_MAX);
        let mut reported = ReportedLeader::default();
        let mut unsettled_since = None;
        loop {
            let is_settled = self.refresh_leadership(&mut reported);
            let wait = if is_settled {
                unsettled_since = None;
                // Nobody else says anything that would change who leads.
                let interval = if self.is_sole_voter_leader() { POLL_INTERVAL_MAX } else { interval };
                self.meter().clock.until_next(interval)
            } else {
                // A new leader's first entry may wait for hours for a disk that is full.
                let now = self.meter().clock.now();
                let waited = now.saturating_sub(*unsettled_since.get_or_insert(now));
                (waited / POLL_BACKOFF_DIVISOR).min(interval).max(POLL_INTERVAL)
            };
            if let Some(reason) = self.failure() {
                self.fail_with(reason);
            }
            // Raft has ended; a change and no change in time are both a reason to look again.
            if let Ok(Err(_)) = tokio::time::timeout(wait, metrics.changed()).await {
                return self.on_raft_exit().await;
            }
        }
    }

    /// Lets whoever waits for [`Node::failed`] know; the first reason stays.
    pub(super) fn fail_with(&self, reason: String) {
        self.exit_reason.send_if_modified(|exit_reason| {
            let is_first = exit_reason.is_none();
            exit_reason.get_or_insert(reason);
            is_first
        });
    }

    /// Whether [`Node::failed`] has come because the cluster has removed this member.
    pub fn was_removed(&self) -> bool {
        self.exit_reason.borrow().as_deref() == Some(REMOVED)
    }

    /// Whether [`Node::failed`] has come because either this member or the others were restored without each other, or from
    /// different snapshots.
    pub fn has_diverged(&self) -> bool {
        self.identity.restore_guard.tripped_by().is_some()
            || self.divergence_guard.divergence().is_some()
            || self.origin_failure().is_some()
    }

    /// Why this member cannot go on. Looked at here, and not by whoever waits for it: the metrics change with every entry, and
    /// a thread that waits for that is woken each time, which was a third of all wake-ups of a follower.
    fn failure(&self) -> Option<String> {
        // openraft hears of it at its next request, which in a quiet cluster may be long after, and names the request.
        if let Some(cause) = self.wal.failure() {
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
        if let Some(reason) = self.origin_failure() {
            return Some(reason);
        }
        if self.checkpoint.is_corrupt() {
            return Some(
                "the state on disk is corrupt; the next start rebuilds it from the snapshot and the WAL".to_owned(),
            );
        }
        if self.checkpoint.has_exited() {
            return Some("the checkpoint thread has exited; without it the WAL would grow without bound".to_owned());
        }
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        running.err().map(|error| error.to_string())
    }

    /// Raft is no more: by [`Node::shutdown`], or because its task has panicked, which its metrics do not tell.
    async fn on_raft_exit(&self) {
        // When it was told to end, nobody asks it: it would log that as an error.
        if !self.batcher.is_closed()
            && let Err(reason) = self.raft.with_raft_state(|_| ()).await
        {
            self.fail_with(format!("raft has stopped: {reason}"));
        }
    }

    /// Asks after this member's place in the cluster for as long as no leader speaks to it, or its removal has begun: whoever
    /// leads sends it nothing from the second half on, and one that was removed while it was away is told so by nobody else.
    pub(super) async fn run_removal_checks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.election_timeout()).await;
            if self.is_leaving() {
                self.peers.check_removal_applied().await;
            }
            if self.leadership().leader.is_none() && !self.peers.is_removal_confirmed() {
                // A member that has no leader itself says so after that time.
                tokio::join!(self.peers.check_still_member(self.election_timeout() * 2), self.handshake_all());
            }
        }
    }

    /// Whether the first half of this member's removal is in its log, and nothing that has overruled it.
    fn is_leaving(&self) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        is_outgoing_voter(server.membership_config.membership(), self.identity.member_id)
    }

    /// Looks who leads; `false` when this will change by itself in a moment.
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
        if !is_raft_leader && (is_removed || self.peers.is_removal_confirmed()) {
            self.fail_with(REMOVED.to_owned());
        }
        self.peers.update(cluster_members.membership.membership(), |id| self.is_removed(id));
        self.log_store.set_voters(server.membership_config.membership());
        self.track_acks(server.membership_config.membership());
        // Raft wakes fifty times a second to tell others who leads, and to stand when nobody does. Whoever leads a cluster of
        // one need do neither, until the membership names somebody else, which its metrics say before anybody is added.
        // Nor need a follower who has just heard of his leader.
        let is_only_member = is_raft_leader && server.membership_config.membership().nodes().count() == 1;
        let has_recent_leader = leader.is_some_and(|leader| leader != me)
            && can_pause_ticks(self.time_since_leader_contact(), self.election_timeout());
        self.raft.runtime_config().tick(!is_only_member && !has_recent_leader);
        let before = self.leadership();
        if leader == Some(me) && before.leader != Some(me) {
            // Lease clocks begin anew now. What is in the log may end a lease that ran out before a pause without a quorum, and
            // whoever renews it must hear of that.
            self.leader_start_index.store(self.log_store.last_index(), Ordering::Release);
        }
        let is_leading = leader == Some(me)
            && self.applier.applied_term() == term
            && self.applier.applied_index() >= self.leader_start_index.load(Ordering::Acquire);
        let current = Leadership { leader, term, is_leading };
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

    /// Whether a quorum has answered this leader lately.
    fn has_quorum(&self) -> bool {
        let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        self.applier.sole_voter.load(Ordering::Acquire)
            || planted(Mutant::ReadIndexUnconfirmed)
            || acknowledged.is_some_and(|at| at.elapsed() < self.election_timeout())
    }

    fn has_leader_contact(&self) -> bool {
        let now = self.meter().clock.now().as_millis() as u64;
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1);
        contact_ms.is_some_and(|contact_ms| now.saturating_sub(contact_ms) < self.options.election_timeout_ms)
    }

    /// Since a leader was heard of; `None` if never, or if the clock has gone back.
    fn time_since_leader_contact(&self) -> Option<Duration> {
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1)?;
        self.meter().clock.now().checked_sub(Duration::from_millis(contact_ms))
    }

    /// Silence after which a leader is none.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_ms)
    }

    /// Who leads now.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Follows who leads.
    pub fn watch_leadership(&self) -> channel::Receiver<Leadership> {
        self.leadership.subscribe()
    }
}

/// Whether no election can be due before the next look, which comes within a heartbeat: a fifth of `election_timeout` at most. The soonest one
/// is due after two fifths, when a leader has given up its lease.
fn can_pause_ticks(elapsed: Option<Duration>, election_timeout: Duration) -> bool {
    elapsed.is_some_and(|elapsed| elapsed < election_timeout / 5)
}

/// Whether a member votes by a membership that is half changed, and will not when it is whole.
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
