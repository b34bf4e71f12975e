//! Tracks the current leader. The supervisor refreshes the [`LeaderTracker`], the peer handlers
//! report the leader's messages to it, and the other components read it.

pub(crate) mod elections;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_store::persist::raft_types::{Membership, TypeConfig, Vote};
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::vote::RaftLeaderId as _;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch as channel;

use super::replica::Replica;
use super::transport;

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
pub(super) struct ReportedLeader {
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

/// Owns this member's view of the leader, and the evidence that the leader is live.
pub(super) struct LeaderTracker {
    replica: Arc<Replica>,
    leadership: channel::Sender<Leadership>,
    /// Clock time of the last message from a leader, in milliseconds plus one. 0 means never.
    leader_contact_ms: Arc<AtomicU64>,
    /// Last log index at the time this member was last observed to become the leader.
    leader_start_index: AtomicU64,
    /// The term of the last leader that `failover` found down, and the clock time of that.
    leader_down: Mutex<Option<(u64, Duration)>>,
}

impl LeaderTracker {
    pub(crate) fn new(replica: &Arc<Replica>) -> Self {
        Self {
            replica: replica.clone(),
            leadership: channel::Sender::new(Leadership::default()),
            leader_contact_ms: Arc::default(),
            leader_start_index: AtomicU64::new(0),
            leader_down: Mutex::new(None),
        }
    }

    /// Returns the leader that Raft reports in `server`, unless it is silent or has lost its quorum.
    pub(crate) fn live_leader(&self, server: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
        let me = self.replica.identity.member_id;
        let is_raft_leader = server.state == ServerState::Leader;
        server.current_leader.filter(|&leader| {
            if leader == me { is_raft_leader && self.has_quorum() } else { self.has_leader_contact() }
        })
    }

    /// Publishes `leader`, the [live leader](Self::live_leader) of `server`. Returns false if another
    /// change is expected shortly.
    pub(crate) fn refresh_leadership(
        &self,
        server: &RaftServerMetrics<TypeConfig>,
        leader: Option<u64>,
        reported: &mut ReportedLeader,
    ) -> bool {
        let term = server.vote.leader_id().term();
        let me = self.replica.identity.member_id;
        let is_raft_leader = server.state == ServerState::Leader;
        let before = self.leadership();
        if leader == Some(me) && before.leader != Some(me) {
            // Lease timers restart now. The log may still hold the revocation of a lease that
            // expired before a loss of quorum. It must be applied before renewals are served.
            self.leader_start_index.store(self.replica.log_store.last_index(), Ordering::Release);
        }
        let is_leading = leader == Some(me)
            && self.replica.applier.applied_term() == term
            && self.replica.applier.applied_index() >= self.leader_start_index.load(Ordering::Acquire);
        let current = Leadership { leader, term, is_leading };
        debug_assert!(before.term <= term, "the term never decreases");
        if let Some(lost) = before.leader.filter(|&lost| leader != Some(lost)) {
            self.count_leader_timeout(lost, is_raft_leader, server.membership_config.membership());
        }
        if current != before {
            match leader {
                Some(leader) if before.leader != Some(leader) => {
                    self.replica.meter().metrics.server.leader_changes_seen.inc();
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
        let is_new = reported.is_new(
            server.current_leader,
            term,
            self.replica.meter().clock.now(),
            self.replica.election_timeout(),
        );
        let needs_heartbeats = !is_raft_leader || self.needs_heartbeats(server, reported);
        let config = self.replica.raft.runtime_config();
        // Every call to a setter wakes Raft.
        if config.is_tick_enabled() != needs_heartbeats {
            config.tick(needs_heartbeats);
        }
        match leader {
            Some(leader) => is_leading || leader != me,
            None => !is_new,
        }
    }

    /// Returns false while this leader has no other member, or is [silent](is_silent).
    fn needs_heartbeats(&self, server: &RaftServerMetrics<TypeConfig>, reported: &ReportedLeader) -> bool {
        // The metrics show a new member before that member is added.
        if server.membership_config.nodes().count() == 1 {
            return false;
        }
        let acknowledged = self.replica.raft.data_metrics().borrow_watched().last_quorum_acked;
        let unacknowledged = acknowledged.map_or_else(|| self.replica.meter().since(reported.since), |at| at.elapsed());
        self.has_quorum() || !is_silent(unacknowledged, self.replica.election_timeout())
    }

    /// Counts the loss of leader `lost`, unless it was planned.
    ///
    /// A transfer replaces a leader that was heard from moments ago, whereas an election follows
    /// an election timeout of silence or a refused redial. This test needs only local state, so it
    /// also works after a restart and on learners, which receive no transfer request.
    fn count_leader_timeout(&self, lost: u64, is_raft_leader: bool, membership: &Membership) {
        let has_timed_out = if lost == self.replica.identity.member_id {
            // openraft keeps a leader in that state when it loses its quorum.
            is_raft_leader
        } else {
            // The candidate may have missed the last heartbeat, up to 1/5 of the timeout.
            self.time_since_leader_contact().is_some_and(|silence| silence >= self.replica.election_timeout() * 3 / 4)
                || self.down_term() == Some(self.leadership().term)
        };
        let remains_voter = membership.get_joint_config().last().is_some_and(|voters| voters.contains(&lost));
        if has_timed_out && remains_voter {
            self.replica.meter().metrics.server.leader_timeouts.inc();
        }
    }

    /// Records that the leader of `term` has refused a redial.
    pub(crate) fn record_leader_down(&self, term: u64) {
        *self.leader_down.lock() = Some((term, self.replica.meter().clock.now()));
    }

    /// Returns the term of a leader that was found down within the election timeout.
    fn down_term(&self) -> Option<u64> {
        let (term, at) = (*self.leader_down.lock())?;
        (self.replica.meter().since(at) < self.replica.election_timeout()).then_some(term)
    }

    /// Returns true if an election has begun to replace a leader that was just found down.
    pub(crate) fn is_failing_over(&self) -> bool {
        self.down_term().is_some_and(|term| term < self.leadership().term)
    }

    /// Returns true if a quorum has acknowledged this leader within the election timeout.
    fn has_quorum(&self) -> bool {
        let acknowledged = self.replica.raft.data_metrics().borrow_watched().last_quorum_acked;
        self.replica.applier.sole_voter.load(Ordering::Acquire)
            || acknowledged.is_some_and(|at| at.elapsed() < self.replica.election_timeout())
    }

    /// Records that a leader's message has arrived.
    pub(crate) fn record_leader_contact(&self) {
        self.leader_contact_ms.store(self.replica.meter().clock.now().as_millis() as u64 + 1, Ordering::Release);
    }

    /// Returns [`Self::record_leader_contact`] as a callback that does not keep the storage open.
    pub(crate) fn contact_recorder(&self) -> impl Fn() + Send + use<> {
        let contact_ms = self.leader_contact_ms.clone();
        let clock = self.replica.meter().clock.clone();
        move || contact_ms.store(clock.now().as_millis() as u64 + 1, Ordering::Release)
    }

    fn has_leader_contact(&self) -> bool {
        let now = self.replica.meter().clock.now().as_millis() as u64;
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1);
        contact_ms.is_some_and(|contact_ms| now.saturating_sub(contact_ms) < self.replica.options.election_timeout_ms)
    }

    /// Returns the time since the last message from a leader, or `None` if there was none or the
    /// clock went backwards.
    fn time_since_leader_contact(&self) -> Option<Duration> {
        let contact_ms = self.leader_contact_ms.load(Ordering::Acquire).checked_sub(1)?;
        self.replica.meter().clock.now().checked_sub(Duration::from_millis(contact_ms))
    }

    /// Returns the current view of the leader.
    pub(crate) fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Subscribes to leadership changes.
    pub(crate) fn watch_leadership(&self) -> channel::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Returns true if this member is the leader and has applied all entries of earlier terms.
    pub(crate) fn is_leader(&self) -> bool {
        self.leadership().is_leading
    }

    /// Returns the leader's peer, if another member is the leader.
    pub(crate) fn leader_peer(&self) -> Option<Arc<transport::Peer>> {
        self.replica.peers.get(self.leadership().leader?)
    }

    /// Returns the term in which this member is the leader, judging by local state only.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        let Leadership { term, is_leading, .. } = self.leadership();
        let is_own = |vote: Vote| {
            *vote.leader_id().node_id() == self.replica.identity.member_id && vote.leader_id().term() == term
        };
        (is_leading && self.replica.log_store.vote().is_some_and(is_own)).then_some(term)
    }

    /// Returns true if this member is the leader and the only voter. See the module documentation.
    pub(crate) fn is_sole_voter_leader(&self) -> bool {
        self.replica.applier.sole_voter.load(Ordering::Acquire) && self.leader_term().is_some()
    }

    /// Awaits `response`, or returns `None` as soon as `leader` is no longer the leader. This
    /// avoids waiting for a dead or hung leader until the call times out, long after a new
    /// election.
    pub(crate) async fn while_led_by<T>(&self, leader: u64, response: impl Future<Output = T>) -> Option<T> {
        let mut leadership = self.watch_leadership();
        tokio::select! {
            biased;
            response = response => Some(response),
            _ = leadership.wait_for(|current| current.leader != Some(leader)) => None,
        }
    }

    /// Waits up to `max_wait` for a leadership change.
    pub(crate) async fn await_leader_change(&self, max_wait: Duration) {
        let mut leadership = self.watch_leadership();
        leadership.mark_unchanged();
        match tokio::time::timeout(max_wait, leadership.changed()).await {
            // The caller retries in either case.
            Ok(_) | Err(_) => {}
        }
    }
}

/// Returns true if a leader withholds its heartbeats after `unacknowledged` without a quorum, so
/// that the followers it still reaches can elect another (Raft thesis, §6.2). The silence outlasts
/// their timeouts. It alternates with heartbeats, because no other member may be able to win.
fn is_silent(unacknowledged: Duration, election_timeout: Duration) -> bool {
    let cycle = election_timeout * 5 / 2;
    unacknowledged.as_nanos() % cycle.as_nanos() >= election_timeout.as_nanos()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_without_quorum_alternates_heartbeats_and_silence() {
        let is_silent_after = |millis| is_silent(Duration::from_millis(millis), Duration::from_secs(1));
        assert_eq!([999, 1000, 2499, 2500, 3499, 3500].map(is_silent_after), [false, true, true, false, false, true]);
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
