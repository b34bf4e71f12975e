//! Which members get entries at once: the quickest, as many as a quorum takes. The others get them a moment later, several together.
//!
//! An entry is committed when a quorum has it: of three members the leader and one more. The third costs as much for each entry all the
//! same: it wakes, writes, syncs and answers, and its answer wakes the leader. Nobody waits for any of that. So it gets in one message what
//! has come within [`REST`].
//!
//! That is so only for a member
//! - that has been sent all entries there were,
//! - at which no client waits ([`super::haste`]),
//! - beside which there are enough others that get theirs at once and answer about as soon. What they have yet to answer counts, too.
//!
//! The leader's own disk is one of those: where it is the slowest, two others commit an entry before it, and both are needed.
//!
//! So before two change places, both get everything at once for a while. Where the others begin to hang, a write waits until the rest is
//! over, and the next one for nothing. What is acknowledged is on the disks of a quorum, as ever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::persist::raft_types::{LogId, Membership};

/// For so long entries for a member wait that is not needed.
pub const REST: Duration = Duration::from_millis(5);
/// Whoever answers so much later than a member does so about as soon. It is twice as much once the member rests, so that two that are
/// equally quick do not take turns.
const LATER_MAX: Duration = Duration::from_micros(250);

/// What a leader knows of how quick the others are.
#[derive(Default)]
pub struct Quickest {
    // Guards all of it; locked for a moment by each message with entries, and by its answer.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// So many voters are a quorum; `None` while the membership changes, for then anybody may be needed.
    needed: Option<usize>,
    voters: BTreeSet<u64>,
    /// The leader's own disk, too, under its id.
    followers: BTreeMap<u64, Follower>,
}

#[derive(Default)]
struct Follower {
    /// Streams of entries to it: two for a moment, when one takes the place of another.
    feeds: usize,
    pace: Pace,
    /// Some entries that it has yet to answer, and since when.
    asked: Option<(LogId, Duration)>,
    /// How long it took to answer such, smoothed.
    took: Duration,
}

/// When a member gets the next entries.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Pace {
    /// It has yet to get those before.
    #[default]
    Behind,
    AtOnce,
    Rests,
}

/// A stream of entries to a member, for as long as it lives.
pub struct Feed {
    quickest: Arc<Quickest>,
    to: u64,
}

impl Quickest {
    /// Goes by this membership from now on.
    pub fn follow(&self, membership: &Membership) {
        let (needed, voters) = match &membership.get_joint_config()[..] {
            [voters] => (Some(voters.len() / 2 + 1), voters.clone()),
            _ => (None, BTreeSet::new()),
        };
        let mut state = self.state.lock();
        (state.needed, state.voters) = (needed, voters);
    }

    /// A stream to a member begins.
    pub fn feed(self: &Arc<Self>, to: u64) -> Feed {
        let feed = Feed { quickest: self.clone(), to };
        feed.note(|follower| {
            follower.feeds += 1;
            (follower.pace, follower.asked) = (Pace::Behind, None);
        });
        feed
    }

    /// The disk of this member, which gets everything at once.
    pub fn disk(self: &Arc<Self>, me: u64) -> Feed {
        let disk = self.feed(me);
        disk.note(|disk| disk.pace = Pace::AtOnce);
        disk
    }
}

impl State {
    /// Whether there is a quorum without this member that answers about as soon.
    fn is_quorum_without(&self, id: u64, now: Duration) -> bool {
        let (Some(needed), Some(own)) = (self.needed, self.followers.get(&id)) else { return false };
        let later_max = if own.pace == Pace::Rests { LATER_MAX * 2 } else { LATER_MAX };
        let latest = own.takes(now) + later_max;
        let others = self.followers.iter().filter(|(other, follower)| {
            **other != id
                && self.voters.contains(*other)
                && follower.feeds > 0
                && follower.pace == Pace::AtOnce
                && follower.takes(now) <= latest
        });
        others.count() >= needed
    }
}

impl Follower {
    /// How long it takes to answer, as far as that is known at `now`.
    fn takes(&self, now: Duration) -> Duration {
        let waited = self.asked.map(|(_, asked)| now.saturating_sub(asked));
        self.took.max(waited.unwrap_or_default())
    }
}

impl Feed {
    fn note(&self, change: impl FnOnce(&mut Follower)) {
        change(self.quickest.state.lock().followers.entry(self.to).or_default());
    }

    /// Entries up to `last` are sent.
    pub fn sent(&self, last: LogId, now: Duration) {
        self.note(|follower| {
            follower.asked.get_or_insert((last, now));
        });
    }

    /// The member says that it has the log up to `matching`.
    pub fn answered(&self, matching: Option<LogId>, now: Duration) {
        self.note(|follower| {
            if let Some((_, asked)) = follower.asked.take_if(|(last, _)| matching >= Some(*last)) {
                let took = now.saturating_sub(asked);
                follower.took = if follower.took.is_zero() { took } else { (follower.took * 7 + took) / 8 };
            }
        });
    }

    /// There are entries that the member was not sent, and perhaps will not be.
    pub fn note_behind(&self) {
        self.note(|follower| follower.pace = Pace::Behind);
    }

    /// Whether the next entries wait for [`REST`], where the member was sent all that there are. Never if clients wait there.
    pub fn rests(&self, is_waited_for: bool, now: Duration) -> bool {
        let mut state = self.quickest.state.lock();
        let rests = !is_waited_for && state.is_quorum_without(self.to, now);
        state.followers.entry(self.to).or_default().pace = if rests { Pace::Rests } else { Pace::AtOnce };
        rests
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.note(|follower| follower.feeds -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::raft_types::{MemberInfo, log_id};

    const MS: Duration = Duration::from_millis(1);

    /// Member 1 leads these; its disk, and a stream to each of the others.
    fn led(configs: &[&[u64]]) -> (Feed, Vec<Feed>) {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, MemberInfo> =
            configs.iter().flatten().map(|id| (*id, MemberInfo::default())).collect();
        let others: Vec<u64> = nodes.keys().copied().filter(|id| *id != 1).collect();
        let quickest = Arc::<Quickest>::default();
        quickest.follow(&Membership::new(configs, nodes).unwrap());
        (quickest.disk(1), others.into_iter().map(|id| quickest.feed(id)).collect())
    }

    /// It answers an entry after so long, at `now`.
    fn answer(feed: &Feed, index: u64, took: Duration, now: Duration) {
        feed.sent(log_id(1, index), now - took);
        feed.answered(Some(log_id(1, index - 1)), now - took / 2);
        feed.answered(Some(log_id(1, index)), now);
    }

    #[test]
    fn of_three_the_slower_follower_rests() {
        let ((_disk, feeds), now) = (led(&[&[1, 2, 3]]), MS * 100);
        answer(&feeds[0], 5, MS, now);
        answer(&feeds[1], 5, MS * 2, now);
        assert!(!feeds[0].rests(false, now), "the other one may be behind");
        assert!(feeds[1].rests(false, now));
        assert!(!feeds[0].rests(false, now), "the other one rests");
        assert!(!feeds[1].rests(true, now), "its clients wait");
        assert!(!feeds[0].rests(false, now), "it is quicker");
        assert!(feeds[1].rests(false, now));
    }

    #[test]
    fn nobody_rests_beside_one_that_hangs_is_behind_or_is_gone() {
        let ((_disk, mut feeds), now) = (led(&[&[1, 2, 3]]), MS * 100);
        for feed in &feeds {
            answer(feed, 5, MS, now);
        }
        assert!(!feeds[0].rests(false, now) && feeds[1].rests(false, now));
        feeds[0].sent(log_id(1, 6), now);
        assert!(feeds[1].rests(false, now + MS), "it has yet to answer");
        assert!(!feeds[1].rests(false, now + MS * 5));
        assert!(feeds[0].rests(false, now + MS * 5), "now the other one gets everything at once");
        answer(&feeds[0], 6, MS, now + MS * 6);
        assert!(!feeds[1].rests(false, now + MS * 6));

        let (now, quick) = (now + MS * 1000, MS / 4);
        (0..50).for_each(|index| answer(&feeds[0], 7 + index, quick, now));
        assert!(!feeds[0].rests(false, now) && feeds[1].rests(false, now));
        feeds[0].note_behind();
        assert!(!feeds[1].rests(false, now));
        assert!(!feeds[0].rests(false, now) && feeds[1].rests(false, now));
        drop(feeds.remove(0));
        assert!(!feeds[0].rests(false, now));
    }

    /// Two that answered before it committed each entry, and now each waited until the second one's rest was over.
    #[test]
    fn nobody_rests_while_the_leaders_disk_is_the_slowest() {
        let ((disk, feeds), now) = (led(&[&[1, 2, 3]]), MS * 100);
        for feed in &feeds {
            answer(feed, 5, MS, now);
        }
        assert!(!feeds[0].rests(false, now) && feeds[1].rests(false, now));
        answer(&disk, 5, MS * 10, now);
        assert!(!feeds[0].rests(false, now) && !feeds[1].rests(false, now));
        (0..50).for_each(|index| answer(&disk, 6 + index, MS, now));
        assert!(feeds[1].rests(false, now));
        disk.sent(log_id(1, 60), now);
        assert!(!feeds[1].rests(false, now + MS * 5), "it has yet to write");
    }

    #[test]
    fn as_many_get_everything_at_once_as_a_quorum_takes() {
        let rest = |configs: &[&[u64]]| {
            let ((_disk, feeds), now) = (led(configs), MS * 100);
            for feed in &feeds {
                answer(feed, 5, MS, now);
                feed.rests(true, now);
            }
            feeds.iter().filter(|feed| feed.rests(false, now)).count()
        };
        assert_eq!(rest(&[&[1, 2]]), 0);
        assert_eq!(rest(&[&[1, 2, 3]]), 1);
        assert_eq!(rest(&[&[1, 2, 3, 4]]), 1);
        assert_eq!(rest(&[&[1, 2, 3, 4, 5]]), 2);
        assert_eq!(rest(&[&[2, 3, 4]]), 1, "the leader has no vote any more");
        assert_eq!(rest(&[&[1, 2, 3], &[1, 2, 3, 4]]), 0, "while the membership changes");
    }
}
