//! Lazy replication: the leader sends entries immediately only to the fastest followers needed for
//! a quorum. The others get them slightly later, in batches. Used by `network`.
//!
//! In a three-member cluster, the leader and one follower commit an entry. The other follower would
//! still wake, write, sync and respond for each entry, and wake the leader, although no client
//! waits for any of it. Instead, it receives the entries of each [`LAZY_DELAY`] in one message.
//!
//! A follower is replicated to lazily only if:
//! - it has been sent all entries so far,
//! - no client is waiting on it (see `commit_notify`), and
//! - a quorum of other members is eager and about as fast, counting outstanding requests.
//!
//! The leader's disk counts as one of those members. If it is the slowest, two followers commit
//! each entry before it, and both stay eager.
//!
//! Before two followers swap roles, both are eager for a while. If an eager follower hangs, one
//! write waits out the delay and later writes do not. Durability is unaffected: an acknowledged
//! write is always on the disks of a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::persist::raft_types::{LogId, Membership};

/// Delay before entries are sent to a follower that the quorum does not need.
pub const LAZY_DELAY: Duration = Duration::from_millis(5);
/// Latency difference within which two members count as equally fast. Doubled for a follower that
/// is already lazy, so that similar followers do not keep swapping roles.
const LATENCY_TOLERANCE: Duration = Duration::from_micros(250);

/// The leader's record of each member's latency and replication mode.
#[derive(Default)]
pub struct LazyReplication {
    // Locked briefly for each request with entries and for its response.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` during a joint configuration, when any member may be needed.
    quorum_size: Option<usize>,
    voters: BTreeSet<u64>,
    /// Includes the leader's own disk, under the leader's ID.
    followers: BTreeMap<u64, Follower>,
}

#[derive(Default)]
struct Follower {
    /// Number of open replication streams. Briefly 2 while a stream is replaced.
    streams: usize,
    mode: Mode,
    /// The unacknowledged request being timed: its last entry and send time.
    outstanding: Option<(LogId, Duration)>,
    /// Moving average of the acknowledgement latency.
    latency: Duration,
}

/// The replication mode of a follower.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    /// Earlier entries have not been sent yet.
    #[default]
    CatchingUp,
    Eager,
    Lazy,
}

/// Tracks one replication stream. The stream counts as open until this is dropped.
pub struct StreamTracker {
    policy: Arc<LazyReplication>,
    member_id: u64,
}

impl LazyReplication {
    /// Updates the voters and the quorum size.
    pub fn set_membership(&self, membership: &Membership) {
        let (quorum_size, voters) = match &membership.get_joint_config()[..] {
            [voters] => (Some(voters.len() / 2 + 1), voters.clone()),
            _ => (None, BTreeSet::new()),
        };
        let mut state = self.state.lock();
        (state.quorum_size, state.voters) = (quorum_size, voters);
    }

    /// Registers a new replication stream to a follower.
    pub fn track_stream(self: &Arc<Self>, member_id: u64) -> StreamTracker {
        let stream = StreamTracker { policy: self.clone(), member_id };
        stream.update(|follower| {
            follower.streams += 1;
            (follower.mode, follower.outstanding) = (Mode::CatchingUp, None);
        });
        stream
    }

    /// Registers the leader's own disk, which is always eager.
    pub fn track_local_disk(self: &Arc<Self>, me: u64) -> StreamTracker {
        let disk = self.track_stream(me);
        disk.update(|disk| disk.mode = Mode::Eager);
        disk
    }
}

impl State {
    /// Returns true if a quorum of eager voters other than `id` is about as fast as `id`.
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
    /// Returns the average latency, or the age of the outstanding request if that is greater.
    fn estimated_latency(&self, now: Duration) -> Duration {
        let waited = self.outstanding.map(|(_, sent_at)| now.saturating_sub(sent_at));
        self.latency.max(waited.unwrap_or_default())
    }
}

impl StreamTracker {
    fn update(&self, change: impl FnOnce(&mut Follower)) {
        change(self.policy.state.lock().followers.entry(self.member_id).or_default());
    }

    /// Records that entries up to `last` were sent.
    pub fn on_sent(&self, last: LogId, now: Duration) {
        self.update(|follower| {
            follower.outstanding.get_or_insert((last, now));
        });
    }

    /// Records that the member acknowledged the log up to `matching`.
    pub fn on_ack(&self, matching: Option<LogId>, now: Duration) {
        self.update(|follower| {
            if let Some((_, sent_at)) = follower.outstanding.take_if(|(last, _)| matching >= Some(*last)) {
                let latency = now.saturating_sub(sent_at);
                follower.latency =
                    if follower.latency.is_zero() { latency } else { (follower.latency * 7 + latency) / 8 };
            }
        });
    }

    /// Records that some entries have not been sent to the member, and may never be.
    pub fn mark_catching_up(&self) {
        self.update(|follower| follower.mode = Mode::CatchingUp);
    }

    /// Chooses the mode of a follower that has been sent all entries. Returns true if the next
    /// entries should wait for [`LAZY_DELAY`], which is never the case if `has_clients` is set.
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

    /// Returns the trackers of leader 1: one for its disk, and one for each follower.
    fn trackers(configs: &[&[u64]]) -> (StreamTracker, Vec<StreamTracker>) {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, MemberInfo> =
            configs.iter().flatten().map(|id| (*id, MemberInfo::default())).collect();
        let others: Vec<u64> = nodes.keys().copied().filter(|id| *id != 1).collect();
        let policy = Arc::<LazyReplication>::default();
        policy.set_membership(&Membership::new(configs, nodes).unwrap());
        (policy.track_local_disk(1), others.into_iter().map(|id| policy.track_stream(id)).collect())
    }

    /// Simulates an entry that is acknowledged at `now`, after `latency`.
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

    /// With a slow leader disk, the two followers form the fastest quorum. Delaying either would
    /// delay every commit.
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
