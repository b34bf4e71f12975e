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
struct Named {
    leader: Option<u64>,
    term: u64,
    since: Duration,
}

impl Named {
    /// Notes who is named at `now`, and whether that is so new that it may yet be shown. A leader that has lost its quorum, or
    /// is gone, was named long before.
    fn is_new(&mut self, leader: Option<u64>, term: u64, now: Duration, patience: Duration) -> bool {
        if (self.leader, self.term) != (leader, term) {
            *self = Self { leader, term, since: now };
        }
        leader.is_some() && now.saturating_sub(self.since) < patience
    }
}

/// A member whose disk has failed ends this soon, however seldom its heartbeats are.
const LOOK_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// What is to change in a moment is seen this part of the time later that it took.
const LATE_ONE_IN: u32 = 50;

impl Node {
    /// Keeps [`Node::leadership`] true.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let interval = Duration::from_millis(self.options.heartbeat_interval_ms).min(LOOK_INTERVAL_MAX);
        let mut named = Named::default();
        let mut unsettled_since = None;
        loop {
            let is_settled = self.note_leadership(&mut named);
            let wait = if is_settled {
                unsettled_since = None;
                // Nobody else says anything that would change who leads.
                let interval = if self.leads_alone() { LOOK_INTERVAL_MAX } else { interval };
                self.meter().clock.until_next(interval)
            } else {
                // A new leader's first entry may wait for hours for a disk that is full.
                let now = self.meter().clock.now();
                let waited = now.saturating_sub(*unsettled_since.get_or_insert(now));
                (waited / LATE_ONE_IN).min(interval).max(POLL_INTERVAL)
            };
            if let Some(reason) = self.failure() {
                self.end_with(reason);
            }
            // Raft has ended; a change and no change in time are both a reason to look again.
            if let Ok(Err(_)) = tokio::time::timeout(wait, metrics.changed()).await {
                return self.note_end().await;
            }
        }
    }

    /// Lets whoever waits for [`Node::failed`] know; the first reason stays.
    pub(super) fn end_with(&self, reason: String) {
        self.ended.send_if_modified(|ended| {
            let is_news = ended.is_none();
            ended.get_or_insert(reason);
            is_news
        });
    }

    /// Whether [`Node::failed`] has come because the cluster has removed this member.
    pub fn was_removed(&self) -> bool {
        self.ended.borrow().as_deref() == Some(REMOVED)
    }

    /// Whether [`Node::failed`] has come because either this member or the others were restored without each other, or from
    /// different snapshots.
    pub fn has_another_past(&self) -> bool {
        self.identity.amnesia.noted().is_some() || self.past.parted().is_some() || self.origin_failure().is_some()
    }

    /// Why this member cannot go on. Looked at here, and not by whoever waits for it: the metrics change with every entry, and
    /// a thread that waits for that is woken each time, which was a third of all wake-ups of a follower.
    fn failure(&self) -> Option<String> {
        // openraft hears of it at its next request, which in a quiet cluster may be long after, and names the request.
        if let Some(why) = self.log.failure() {
            return Some(format!("the log has failed and takes no more: {why}"));
        }
        if let Some(other) = self.identity.amnesia.noted() {
            let me = self.identity.member_id;
            return Some(format!(
                "member {me:x} was restored from a snapshot, but member {other:x} knows it from before and has gone on since: what \
                 this one has forgotten would be missing there. To go on with the others, remove it from the cluster (etcdctl member \
                 remove {me:x}), add it anew and start it without data and with --initial-cluster-state=existing; to go back to the \
                 snapshot, stop all members, and restore each of them from it"
            ));
        }
        if let Some(parted) = self.past.parted() {
            let me = self.identity.member_id;
            return Some(format!(
                "{parted}: the others were restored from a snapshot without member {me:x}, whose data stays as it is. To go on with \
                 them, restore this member from the same file, or remove it from the cluster (etcdctl member remove {me:x}), add it anew \
                 and start it without data and with --initial-cluster-state=existing; to go on with what this one has, stop the \
                 others and start it with --force-new-cluster"
            ));
        }
        if let Some(reason) = self.origin_failure() {
            return Some(reason);
        }
        if self.checkpoint.is_distrusted() {
            return Some("the disk has damaged the state, which the next start takes from snapshot and log".to_owned());
        }
        if self.checkpoint.has_ended() {
            return Some("the checkpoint's thread has ended, without which the log would grow for ever".to_owned());
        }
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        running.err().map(|error| error.to_string())
    }

    /// Raft is no more: by [`Node::shutdown`], or because its task has panicked, which its metrics do not tell.
    async fn note_end(&self) {
        // When it was told to end, nobody asks it: it would log that as an error.
        if !self.batcher.is_closed()
            && let Err(reason) = self.raft.with_raft_state(|_| ()).await
        {
            self.end_with(format!("raft has ended: {reason}"));
        }
    }

    /// Asks after this member's place in the cluster for as long as no leader speaks to it, or its removal has begun: whoever
    /// leads sends it nothing from the second half on, and one that was removed while it was away is told so by nobody else.
    pub(super) async fn run_belonging(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.leader_deadline()).await;
            if self.is_leaving() {
                self.peers.ask_for_removal().await;
            }
            if self.leadership().leader.is_none() && !self.peers.have_expelled() {
                // A member that has no leader itself says so after that time.
                tokio::join!(self.peers.ask_for_belonging(self.leader_deadline() * 2), self.shake_hands());
            }
        }
    }

    /// Whether the first half of this member's removal is in its log, and nothing that has overruled it.
    fn is_leaving(&self) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        is_on_the_way_out(server.membership_config.membership(), self.identity.member_id)
    }

    /// Looks who leads; `false` when this will change by itself in a moment.
    fn note_leadership(&self, named: &mut Named) -> bool {
        let server = self.raft.server_metrics().borrow_watched().clone();
        let term = server.vote.leader_id().term();
        let me = self.identity.member_id;
        self.identity.term.store(term, Ordering::Release);
        let is_mine = server.state == ServerState::Leader;
        let leader = server
            .current_leader
            .filter(|&leader| if leader == me { is_mine && self.has_quorum() } else { self.heard_lately() });
        let roster = self.replica.roster();
        let is_removed = roster.removed.contains(&me);
        if !is_mine && (is_removed || self.peers.have_expelled()) {
            self.end_with(REMOVED.to_owned());
        }
        self.peers.update(roster.membership.membership(), |id| self.is_removed(id));
        self.log_store.note_voters(server.membership_config.membership());
        self.track_acks(server.membership_config.membership());
        // Raft wakes fifty times a second to tell others who leads, and to stand when nobody does. Whoever leads a cluster of
        // one need do neither, until the membership names somebody else, which its metrics say before anybody is added.
        // Nor need a follower who has just heard of his leader.
        let is_alone = is_mine && server.membership_config.membership().nodes().count() == 1;
        let is_led = leader.is_some_and(|leader| leader != me) && is_fresh(self.unheard_for(), self.leader_deadline());
        self.raft.runtime_config().tick(!is_alone && !is_led);
        let before = self.leadership();
        if leader == Some(me) && before.leader != Some(me) {
            // Lease clocks begin anew now. What is in the log may end a lease that ran out before a pause without a quorum, and
            // whoever renews it must hear of that.
            self.led_from.store(self.log_store.last_index(), Ordering::Release);
        }
        let is_leading = leader == Some(me)
            && self.replica.applied_term() == term
            && self.replica.applied_index() >= self.led_from.load(Ordering::Acquire);
        let now = Leadership { leader, term, is_leading };
        if now != before {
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
            self.leadership.send_replace(now);
        }
        let is_new = named.is_new(server.current_leader, term, self.meter().clock.now(), self.leader_deadline());
        match leader {
            Some(leader) => is_leading || leader != me,
            None => !is_new,
        }
    }

    /// Whether a quorum has answered this leader lately.
    fn has_quorum(&self) -> bool {
        let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        self.replica.sole_voter.load(Ordering::Acquire)
            || planted(Mutant::ReadIndexUnconfirmed)
            || acknowledged.is_some_and(|at| at.elapsed() < self.leader_deadline())
    }

    fn heard_lately(&self) -> bool {
        let now = self.meter().clock.now().as_millis() as u64;
        let heard = self.heard_ms.load(Ordering::Acquire).checked_sub(1);
        heard.is_some_and(|heard| now.saturating_sub(heard) < self.options.election_timeout_ms)
    }

    /// Since a leader was heard of; `None` if never, or if the clock has gone back.
    fn unheard_for(&self) -> Option<Duration> {
        let heard = self.heard_ms.load(Ordering::Acquire).checked_sub(1)?;
        self.meter().clock.now().checked_sub(Duration::from_millis(heard))
    }

    /// Silence after which a leader is none.
    pub fn leader_deadline(&self) -> Duration {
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
fn is_fresh(silence: Option<Duration>, election_timeout: Duration) -> bool {
    silence.is_some_and(|silence| silence < election_timeout / 5)
}

/// Whether a member votes by a membership that is half changed, and will not when it is whole.
fn is_on_the_way_out(membership: &Membership, id: u64) -> bool {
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
    fn a_member_is_on_the_way_out_between_the_halves_of_its_removal() {
        let is_leaving = |configs: &[&[u64]], id: u64| {
            let configs = configs.iter().map(|ids| ids.iter().copied().collect::<BTreeSet<u64>>()).collect::<Vec<_>>();
            let nodes: BTreeMap<u64, MemberInfo> = (1..=4).map(|id| (id, MemberInfo::default())).collect();
            is_on_the_way_out(&Membership::new(configs, nodes).unwrap(), id)
        };
        assert!(is_leaving(&[&[1, 2, 3], &[1, 3]], 2));
        assert!(!is_leaving(&[&[1, 2, 3], &[1, 3]], 3));
        assert!(!is_leaving(&[&[1, 3], &[1, 2, 3]], 2), "it comes");
        assert!(!is_leaving(&[&[1, 2, 3]], 2) && !is_leaving(&[&[1, 3]], 2));
        assert!(!is_leaving(&[&[1, 2, 3], &[1, 3]], 4), "it never voted");
    }

    #[test]
    fn rafts_timer_stands_still_between_heartbeats_and_runs_before_an_election_is_due() {
        let is_fresh = |silence: Option<u64>| is_fresh(silence.map(Duration::from_millis), Duration::from_secs(1));
        assert_eq!([Some(0), Some(150), Some(200), None].map(is_fresh), [true, true, false, false]);
    }

    #[test]
    fn a_leader_is_new_for_an_election_timeout_in_each_of_its_terms() {
        let mut named = Named::default();
        let mut is_new =
            |leader, term, now| named.is_new(leader, term, Duration::from_millis(now), Duration::from_secs(1));
        assert!(!is_new(None, 0, 0));
        assert!(is_new(Some(1), 1, 5000) && is_new(Some(1), 1, 5999));
        assert!(!is_new(Some(1), 1, 6000), "nobody answers it");
        assert!(!is_new(None, 2, 7000), "there is none to be shown");
        assert!(is_new(Some(1), 3, 7001) && is_new(Some(2), 4, 8500) && !is_new(Some(2), 4, 9500));
    }
}
