//! Background tasks of a [`Node`] that poll Raft: they keep the components up to date, and detect
//! fatal conditions and this member's removal from the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_base::member_scope::MemberScope;
use kelson_store::persist::raft_types::Membership;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::vote::RaftLeaderId as _;

use super::guards::encryption;
use super::leadership::ReportedLeader;
use super::transport::REMOVED;
use super::{Node, POLL_INTERVAL};

/// Maximum polling interval. Bounds the time to detect a disk failure, whatever the heartbeat
/// interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// While a change is expected, the polling interval is the time waited so far divided by this.
const POLL_BACKOFF_DIVISOR: u32 = 50;

impl Node {
    /// Keeps [`Node::leadership`] up to date, and checks for fatal conditions.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut metrics = self.replica.raft.server_metrics();
        let mut votes = self.replica.raft.watch_vote_progress();
        let interval = Duration::from_millis(self.replica.options.heartbeat_interval_ms).min(POLL_INTERVAL_MAX);
        let mut reported = ReportedLeader::default();
        let mut unsettled_since = None;
        loop {
            let seen = metrics.borrow_watched().clone();
            let is_settled = self.refresh_components(&mut reported);
            let wait = if is_settled {
                unsettled_since = None;
                // A sole voter cannot be deposed, so poll less often.
                let interval = if self.tracker.is_sole_voter_leader() { POLL_INTERVAL_MAX } else { interval };
                self.meter().clock.until_next(interval)
            } else {
                // Back off, because a new leader's first entry may wait for hours on a full disk.
                let now = self.meter().clock.now();
                let waited = now.saturating_sub(*unsettled_since.get_or_insert(now));
                (waited / POLL_BACKOFF_DIVISOR).min(interval).max(POLL_INTERVAL)
            };
            if let Some(reason) = self.failure() {
                self.exit.fail_with(reason);
            }
            // A follower's `last_leader_contact` changes with every request. Outside of a membership
            // change, it therefore waits for the causes of the other changes.
            let is_following = self.tracker.leader_peer().is_some();
            let changed = async {
                if is_following && seen.membership_config == seen.committed_membership_config {
                    return tokio::select! {
                        biased;
                        vote = votes.changed() => vote.ok(),
                        () = self.replica.log_store.membership_appended.notified() => Some(()),
                    };
                }
                while metrics.changed().await.is_ok() {
                    let current = metrics.borrow_watched().clone();
                    if (RaftServerMetrics { last_leader_contact: seen.last_leader_contact, ..current }) != seen {
                        return Some(());
                    }
                }
                None
            };
            // A closed channel means that Raft has stopped. After a change or a timeout, poll
            // again.
            if let Ok(None) = tokio::time::timeout(wait, changed).await {
                return self.on_raft_exit().await;
            }
        }
    }

    /// Passes Raft's state to the components. Returns false if a leadership change is expected shortly.
    fn refresh_components(&self, reported: &mut ReportedLeader) -> bool {
        let server = self.replica.raft.server_metrics().borrow_watched().clone();
        let me = self.replica.identity.member_id;
        self.replica.identity.term.store(server.vote.leader_id().term(), Ordering::Release);
        let is_raft_leader = server.state == ServerState::Leader;
        let leader = self.tracker.live_leader(&server);
        let cluster_members = self.replica.applier.cluster_members();
        let is_removed = cluster_members.removed.contains(&me);
        // A leader stays to replicate its own removal. One that the others removed has no quorum,
        // and openraft never deposes it, because their rejections carry no term.
        if (is_removed && !is_raft_leader) || (self.replica.peers.is_removal_confirmed() && leader != Some(me)) {
            self.exit.fail_with(REMOVED.to_owned());
        }
        self.replica.peers.update(cluster_members.membership.membership(), |id| self.is_removed(id));
        self.rollback_guard.track_acks(server.membership_config.membership());
        // Publish last, so that a subscriber finds the new leader among the peers.
        self.tracker.refresh_leadership(&server, leader, reported)
    }

    /// Returns true if [`Node::failed`] resolved because only part of the cluster was restored, or
    /// its members hold different histories.
    pub(crate) fn has_diverged(&self) -> bool {
        self.replica.identity.restore_guard.tripped_by().is_some()
            || self.divergence_guard.divergence().is_some()
            || self.handshakes.origin_failure().is_some()
            || self.history_failure().is_some()
    }

    /// Returns the reason to exit, if this member has no key for the data of its peers.
    pub(crate) fn missing_key(&self) -> Option<String> {
        encryption::failure(&self.replica)
    }

    /// Returns the reason why this member must exit, if any.
    ///
    /// This is polled instead of awaited, because openraft's metrics change with every entry.
    /// Waiting on them would account for a third of a follower's wakeups.
    fn failure(&self) -> Option<String> {
        // openraft notices a WAL failure only on its next write, which may be much later in an idle
        // cluster, and its error names that write instead of the cause.
        if let Some(cause) = self.replica.storage.wal.failure() {
            return Some(format!("the WAL has failed and accepts no more writes: {cause}"));
        }
        if let Some(other) = self.replica.identity.restore_guard.tripped_by() {
            let me = self.replica.identity.member_id;
            return Some(format!(
                "member {me:x} was restored from a snapshot, but member {other:x} was not, and relies on votes \
                 and log entries that this member has lost. To rejoin the others, remove this member (etcdctl \
                 member remove {me:x}), add it again, and start it with an empty data directory and \
                 --initial-cluster-state=existing. To return to the snapshot, stop all members and restore each of \
                 them from it"
            ));
        }
        if let Some(divergence) = self.divergence_guard.divergence() {
            let me = self.replica.identity.member_id;
            return Some(format!(
                "{divergence}: the others were restored from a snapshot without member {me:x}, whose data is \
                 unchanged. To rejoin them, restore this member from the same file, or remove it (etcdctl member \
                 remove {me:x}), add it again, and start it with an empty data directory and \
                 --initial-cluster-state=existing. To keep this member's data instead, stop the others and start \
                 it with --force-new-cluster"
            ));
        }
        if let Some(reason) = self.handshakes.origin_failure().or_else(|| self.history_failure()) {
            return Some(reason);
        }
        if let Some(reason) = self.missing_key() {
            return Some(reason);
        }
        if let Some(reason) = self.replica.storage.snapshots.corruption() {
            return Some(reason.to_owned());
        }
        if self.replica.storage.flusher.has_exited() {
            return Some("the flusher thread has exited; without it the WAL would grow without bound".to_owned());
        }
        let running = self.replica.raft.metrics().borrow_watched().running_state.clone();
        running.err().map(|error| error.to_string())
    }

    /// Handles the exit of the Raft task. The cause is [`Node::shutdown`] or a panic, and
    /// openraft's metrics do not tell which.
    async fn on_raft_exit(&self) {
        // Skip the query after a shutdown, because openraft would log it as an error.
        if !self.replica.applier.is_closed()
            && let Err(reason) = self.replica.raft.with_raft_state(|_| ()).await
        {
            let message = format!("raft has stopped: {reason}");
            // openraft catches its own panics, so the scope has not seen this one.
            if matches!(reason, openraft::errors::Fatal::Panicked) {
                MemberScope::current().fail(message.clone());
            }
            self.exit.fail_with(message);
        }
    }

    /// Asks the peers whether this member was removed, while it has no leader or its removal is in
    /// progress. The leader does not replicate the final configuration to a removed member, and a
    /// member that was removed while down is never notified.
    pub(super) async fn run_removal_checks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.election_timeout()).await;
            if self.is_leaving() {
                self.replica.peers.check_removal_applied().await;
            }
            if self.leadership().leader.is_none() && !self.replica.peers.is_removal_confirmed() {
                if self.is_awaiting_first_membership() {
                    // Peers are otherwise discovered when they call, and none calls a removed member.
                    self.peer_auth.query_member_lists(None).await;
                }
                // A peer that has no leader takes one election timeout to respond.
                tokio::join!(
                    self.replica.peers.check_still_member(self.election_timeout() * 2),
                    self.handshakes.handshake_all()
                );
            }
        }
    }

    /// Returns true if this member has joined a cluster but has applied no membership yet. A voter
    /// that is only replaying its log does not count.
    fn is_awaiting_first_membership(&self) -> bool {
        let server = self.replica.raft.server_metrics().borrow_watched().clone();
        self.member_ids().is_empty()
            && server.membership_config.voter_ids().all(|id| id != self.replica.identity.member_id)
    }

    /// Returns true if the latest membership in the log is a joint configuration that removes this
    /// member.
    fn is_leaving(&self) -> bool {
        let server = self.replica.raft.server_metrics().borrow_watched().clone();
        is_outgoing_voter(server.membership_config.membership(), self.replica.identity.member_id)
    }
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
    use kelson_store::persist::raft_types::MemberInfo;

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
}
