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
pub const LAZY_DELAY: Duration = Duration::from_millis(5);
/// Whoever answers so much later than a member does so about as soon. It is twice as much once the member rests, so that two that are
/// equally quick do not take turns.
const LATENCY_TOLERANCE: Duration = Duration::from_micros(250);

/// What a leader knows of how quick the others are.
#[derive(Default)]
pub struct LazyReplication {
    // Guards all of it; locked for a moment by each message with entries, and by its answer.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// So many voters are a quorum; `None` while the membership changes, for then anybody may be needed.
    quorum_size: Option<usize>,
    voters: BTreeSet<u64>,
    /// The leader's own disk, too, under its id.
    followers: BTreeMap<u64, Follower>,
}

#[derive(Default)]
struct Follower {
    /// Streams of entries to it: two for a moment, when one takes the place of another.
    streams: usize,
    mode: Mode,
    /// Some entries that it has yet to answer, and since when.
    outstanding: Option<(LogId, Duration)>,
    /// How long it took to answer such, smoothed.
    latency: Duration,
}

/// When a member gets the next entries.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    /// It has yet to get those before.
    #[default]
    CatchingUp,
    Eager,
    Lazy,
}

/// A stream of entries to a member, for as long as it lives.
pub struct StreamTracker {
    policy: Arc<LazyReplication>,
    member_id: u64,
}

impl LazyReplication {
    /// Goes by this membership from now on.
    pub fn set_membership(&self, membership: &Membership) {
        let (quorum_size, voters) = match &membership.get_joint_config()[..] {
            [voters] => (Some(voters.len() / 2 + 1), voters.clone()),
            _ => (None, BTreeSet::new()),
        };
        let mut state = self.state.lock();
        (state.quorum_size, state.voters) = (quorum_size, voters);
    }

    /// A stream to a member begins.
    pub fn track_stream(self: &Arc<Self>, member_id: u64) -> StreamTracker {
        let stream = StreamTracker { policy: self.clone(), member_id };
        stream.update(|follower| {
            follower.streams += 1;
            (follower.mode, follower.outstanding) = (Mode::CatchingUp, None);
        });
        stream
    }

    /// The disk of this member, which gets everything at once.
    pub fn track_local_disk(self: &Arc<Self>, me: u64) -> StreamTracker {
        let disk = self.track_stream(me);
        disk.update(|disk| disk.mode = Mode::Eager);
        disk
    }
}

impl State {
    /// Whether there is a quorum without this member that answers about as soon.
    fn has_fast_quorum_without(&self, id: u64, now: Duration) -> bool {
        let (Some(quorum_size), Some(own)) = (self.quorum_size, self.followers.get(&id)) else { return false };
        let tolerance = if own.mode == Mode::Lazy { LATENCY_TOLERANCE * 2 } else { LATENCY_TOLERANCE };
        let latency_max = own.estimated_latency(now) + tolerance;
        let others = self.followers.iter().filter(|(other, follower)| {
            **other != id
                && self.voters.contains(*other)
                && follower.streams > 0
                && follower.mode == Mode::Eager
                && follower.estimated_latency(now) <= latency_max
        });
        others.count() >= quorum_size
    }
}

impl Follower {
    /// How long it takes to answer, as far as that is known at `now`.
    fn estimated_latency(&self, now: Duration) -> Duration {
        let waited = self.outstanding.map(|(_, sent_at)| now.saturating_sub(sent_at));
        self.latency.max(waited.unwrap_or_default())
    }
}

impl StreamTracker {
    fn update(&self, change: impl FnOnce(&mut Follower)) {
        change(self.policy.state.lock().followers.entry(self.member_id).or_default());
    }

    /// Entries up to `last` are sent.
    pub fn on_sent(&self, last: LogId, now: Duration) {
        self.update(|follower| {
            follower.outstanding.get_or_insert((last, now));
        });
    }

    /// The member says that it has the log up to `matching`.
    pub fn on_ack(&self, matching: Option<LogId>, now: Duration) {
        self.update(|follower| {
            if let Some((_, sent_at)) = follower.outstanding.take_if(|(last, _)| matching >= Some(*last)) {
                let latency = now.saturating_sub(sent_at);
                follower.latency =
                    if follower.latency.is_zero() { latency } else { (follower.latency * 7 + latency) / 8 };
            }
        });
    }

    /// There are entries that the member was not sent, and perhaps will not be.
    pub fn mark_catching_up(&self) {
        self.update(|follower| follower.mode = Mode::CatchingUp);
    }

    /// Whether the next entries wait for [`REST`], where the member was sent all that there are. Never if clients wait there.
    pub fn should_delay(&self, has_clients: bool, now: Duration) -> bool {
        let mut state = self.policy.state.lock();
        let is_lazy = !has_clients && state.has_fast_quorum_without(self.member_id, now);
        state.followers.entry(self.member_id).or_default().mode = if is_lazy { Mode::Lazy } else { Mode::Eager };
        is_lazy
    }
}

impl Drop for StreamTracker {
    fn drop(&mut self) {
        self.update(|follower| follower.streams -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::raft_types::{MemberInfo, log_id};

    const MS: Duration = Duration::from_millis(1);

    /// Member 1 leads these; its disk, and a stream to each of the others.
    fn trackers(configs: &[&[u64]]) -> (StreamTracker, Vec<StreamTracker>) {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, MemberInfo> =
            configs.iter().flatten().map(|id| (*id, MemberInfo::default())).collect();
        let others: Vec<u64> = nodes.keys().copied().filter(|id| *id != 1).collect();
        let policy = Arc::<LazyReplication>::default();
        policy.set_membership(&Membership::new(configs, nodes).unwrap());
        (policy.track_local_disk(1), others.into_iter().map(|id| policy.track_stream(id)).collect())
    }

    /// It answers an entry after so long, at `now`.
    fn acknowledge(stream: &StreamTracker, index: u64, latency: Duration, now: Duration) {
        stream.on_sent(log_id(1, index), now - latency);
        stream.on_ack(Some(log_id(1, index - 1)), now - latency / 2);
        stream.on_ack(Some(log_id(1, index)), now);
    }

    #[test]
    fn slower_of_two_followers_is_lazy() {
        let ((_disk, streams), now) = (trackers(&[&[1, 2, 3]]), MS * 100);
        acknowledge(&streams[0], 5, MS, now);
        acknowledge(&streams[1], 5, MS * 2, now);
        assert!(!streams[0].should_delay(false, now), "the other follower may be catching up");
        assert!(streams[1].should_delay(false, now));
        assert!(!streams[0].should_delay(false, now), "the other follower is lazy");
        assert!(!streams[1].should_delay(true, now), "clients are waiting");
        assert!(!streams[0].should_delay(false, now), "this follower is faster");
        assert!(streams[1].should_delay(false, now));
    }

    #[test]
    fn follower_is_eager_if_other_hangs_lags_or_disconnects() {
        let ((_disk, mut streams), now) = (trackers(&[&[1, 2, 3]]), MS * 100);
        for stream in &streams {
            acknowledge(stream, 5, MS, now);
        }
        assert!(!streams[0].should_delay(false, now) && streams[1].should_delay(false, now));
        streams[0].on_sent(log_id(1, 6), now);
        assert!(streams[1].should_delay(false, now + MS), "the acknowledgement is not overdue yet");
        assert!(!streams[1].should_delay(false, now + MS * 5));
        assert!(streams[0].should_delay(false, now + MS * 5), "the followers have swapped roles");
        acknowledge(&streams[0], 6, MS, now + MS * 6);
        assert!(!streams[1].should_delay(false, now + MS * 6));

        let (now, fast) = (now + MS * 1000, MS / 4);
        (0..50).for_each(|index| acknowledge(&streams[0], 7 + index, fast, now));
        assert!(!streams[0].should_delay(false, now) && streams[1].should_delay(false, now));
        streams[0].mark_catching_up();
        assert!(!streams[1].should_delay(false, now));
        assert!(!streams[0].should_delay(false, now) && streams[1].should_delay(false, now));
        drop(streams.remove(0));
        assert!(!streams[0].should_delay(false, now));
    }

    /// Two that answered before it committed each entry, and now each waited until the second one's rest was over.
    #[test]
    fn all_followers_are_eager_while_leader_disk_is_slowest() {
        let ((disk, streams), now) = (trackers(&[&[1, 2, 3]]), MS * 100);
        for stream in &streams {
            acknowledge(stream, 5, MS, now);
        }
        assert!(!streams[0].should_delay(false, now) && streams[1].should_delay(false, now));
        acknowledge(&disk, 5, MS * 10, now);
        assert!(!streams[0].should_delay(false, now) && !streams[1].should_delay(false, now));
        (0..50).for_each(|index| acknowledge(&disk, 6 + index, MS, now));
        assert!(streams[1].should_delay(false, now));
        disk.on_sent(log_id(1, 60), now);
        assert!(!streams[1].should_delay(false, now + MS * 5), "the leader's write is overdue");
    }

    #[test]
    fn exactly_a_quorum_stays_eager() {
        let count_lazy = |configs: &[&[u64]]| {
            let ((_disk, streams), now) = (trackers(configs), MS * 100);
            for stream in &streams {
                acknowledge(stream, 5, MS, now);
                stream.should_delay(true, now);
            }
            streams.iter().filter(|stream| stream.should_delay(false, now)).count()
        };
        assert_eq!(count_lazy(&[&[1, 2]]), 0);
        assert_eq!(count_lazy(&[&[1, 2, 3]]), 1);
        assert_eq!(count_lazy(&[&[1, 2, 3, 4]]), 1);
        assert_eq!(count_lazy(&[&[1, 2, 3, 4, 5]]), 2);
        assert_eq!(count_lazy(&[&[2, 3, 4]]), 1, "the leader is no longer a voter");
        assert_eq!(count_lazy(&[&[1, 2, 3], &[1, 2, 3, 4]]), 0, "joint configuration");
    }
}
