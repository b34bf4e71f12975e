//! Expands a seed into a deterministic fault schedule. Only the cluster's reaction varies between
//! runs.
//!
//! Process, network and admin faults run in three concurrent lanes, so they overlap. Within a lane,
//! each fault is healed before the next begins.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rng::Rng;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// SIGKILL, then a restart.
    Kill,
    /// A rolling restart of all members, with SIGTERM.
    Rolling,
    /// SIGSTOP, for long enough to outlast an election and short leases.
    Pause,
    /// SIGKILL, with loss of unsynced writes.
    PowerCut,
    /// The disk is full.
    DiskFull,
    /// An fsync fails.
    SyncError,
    /// Every fsync is slow.
    SlowSync,
    /// The wall clock jumps.
    Clock,
    /// A member is removed, wiped, and added again.
    Member,
    /// A network partition.
    Partition,
    /// Packet loss.
    Loss,
    /// Packet delay.
    Slow,
    /// A leadership transfer.
    MoveLeader,
    /// Old revisions are compacted.
    Compact,
    /// A member is defragmented.
    Defrag,
    /// A snapshot is downloaded.
    Snapshot,
    /// A member is cut off from its peers; clients still reach it.
    Isolate,
    /// A member is removed while it is down and restarted on its old data. It is then wiped and
    /// added again.
    Ghost,
    /// A rogue peer, which is not a member, sends Raft messages to the peer ports.
    Stranger,
    /// A member is down, and another service responds at its address.
    Impostor,
    /// Clients send expensive requests.
    LongWork,
    /// Clients request large responses and never read them.
    Unread,
    /// Clients flood a member with connections and streams.
    Flood,
    /// A member is wiped and restarted with the same flags.
    Wipe,
    /// A spare replaces a killed member, which then returns as the spare.
    Spare,
    /// A member is restarted with the highest leader priority.
    Priority,
    /// New connections between members fail, and the leader is killed.
    NoConnect,
    /// Name lookups are slow, and the leader is killed and restarted.
    SlowResolver,
    /// The leader's fsyncs hang.
    HungDisk,
    /// The followers' log pipes are full, and the leader is killed.
    BlockedLog,
}

/// A lane of the schedule. Faults in the same lane never overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultCategory {
    /// Process, disk and membership faults.
    Processes,
    /// Network faults.
    Network,
    /// Admin requests, rogue peers and hostile clients.
    Operators,
}

/// The target of a fault. It is resolved to members when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultTarget {
    /// The leader, or a random member if there is no leader.
    Leader,
    /// One follower.
    Follower,
    /// Fewer than half of the members.
    Minority,
    /// More than half of the members.
    Majority,
    /// All members.
    All,
}

/// One scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Quiet period before the fault, in milliseconds.
    pub wait_ms: u64,
    /// The kind of fault.
    pub kind: Kind,
    /// The target.
    pub whom: FaultTarget,
    /// Duration of the fault, in milliseconds.
    pub hold_ms: u64,
    /// Seed for the fault's remaining parameters.
    pub seed: u64,
}

impl Kind {
    /// The kinds that make the members run with kelson's `--self-heal`.
    pub const SELF_HEAL: [Self; 3] = [Self::Wipe, Self::Spare, Self::Priority];

    /// The kinds that require a failover in a degraded environment, and so three members.
    pub const DEGRADED: [Self; 4] = [Self::NoConnect, Self::SlowResolver, Self::HungDisk, Self::BlockedLog];

    /// All kinds except [`Kind::SELF_HEAL`]. The swarm of a seed depends on this list.
    pub const ALL: [Self; 27] = [
        Self::Kill,
        Self::Rolling,
        Self::Pause,
        Self::PowerCut,
        Self::DiskFull,
        Self::SyncError,
        Self::SlowSync,
        Self::Clock,
        Self::Member,
        Self::Partition,
        Self::Loss,
        Self::Slow,
        Self::MoveLeader,
        Self::Compact,
        Self::Defrag,
        Self::Snapshot,
        Self::Isolate,
        Self::Ghost,
        Self::Stranger,
        Self::Impostor,
        Self::LongWork,
        Self::Unread,
        Self::Flood,
        Self::NoConnect,
        Self::SlowResolver,
        Self::HungDisk,
        Self::BlockedLog,
    ];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Rolling => "rolling",
            Self::Pause => "pause",
            Self::PowerCut => "power-cut",
            Self::DiskFull => "disk-full",
            Self::SyncError => "sync-error",
            Self::SlowSync => "slow-sync",
            Self::Clock => "clock",
            Self::Member => "member",
            Self::Ghost => "ghost",
            Self::Partition => "partition",
            Self::Isolate => "isolate",
            Self::Loss => "loss",
            Self::Slow => "slow",
            Self::MoveLeader => "move-leader",
            Self::Compact => "compact",
            Self::Defrag => "defrag",
            Self::Snapshot => "snapshot",
            Self::Stranger => "stranger",
            Self::Impostor => "impostor",
            Self::LongWork => "long-work",
            Self::Unread => "unread",
            Self::Flood => "flood",
            Self::Wipe => "wipe",
            Self::Spare => "spare",
            Self::Priority => "priority",
            Self::NoConnect => "no-connect",
            Self::SlowResolver => "slow-resolver",
            Self::HungDisk => "hung-disk",
            Self::BlockedLog => "blocked-log",
        }
    }

    /// Looks up a kind by name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().chain(Self::SELF_HEAL).find(|kind| kind.name() == name)
    }

    /// Returns true if the data directories must be on chaosfs.
    pub fn needs_chaosfs(self) -> bool {
        matches!(self, Self::PowerCut | Self::DiskFull | Self::SyncError | Self::SlowSync | Self::HungDisk)
    }

    /// Returns true if the members must accept plaintext, unauthenticated connections.
    pub fn needs_plaintext(self) -> bool {
        self == Self::Stranger || self.is_hostile_client()
    }

    /// Returns true for faults caused by hostile clients. See [`siege`](crate::siege).
    pub fn is_hostile_client(self) -> bool {
        matches!(self, Self::LongWork | Self::Unread | Self::Flood)
    }

    /// Returns true if this fault can legitimately cause an election.
    pub fn may_depose_leader(self) -> bool {
        !matches!(self, Self::Compact | Self::Defrag | Self::Snapshot | Self::Stranger) && !self.is_hostile_client()
    }

    /// Returns the lane that this kind runs in.
    pub fn lane(self) -> FaultCategory {
        match self {
            Self::Partition | Self::Isolate | Self::Loss | Self::Slow => FaultCategory::Network,
            Self::MoveLeader | Self::Compact | Self::Defrag | Self::Snapshot | Self::Stranger => {
                FaultCategory::Operators
            }
            Self::LongWork | Self::Unread | Self::Flood => FaultCategory::Operators,
            _ => FaultCategory::Processes,
        }
    }

    fn step(self, rng: &mut Rng) -> Step {
        use FaultTarget::{All, Follower, Leader, Majority, Minority};
        let (whom, hold_ms): (&[FaultTarget], (u64, u64)) = match self {
            Self::Kill => (&[Leader, Leader, Follower, Minority, Majority, All], (0, 5000)),
            Self::PowerCut => (&[Leader, Follower, Minority, Majority, All, All], (0, 3000)),
            Self::Pause => (&[Leader, Leader, Leader, Follower, Minority], (500, 8000)),
            Self::Rolling => (&[All], (100, 1500)),
            // A cluster need not tolerate disk failures on a majority.
            Self::DiskFull | Self::SyncError => (&[Leader, Follower, Minority], (2000, 6000)),
            Self::SlowSync => (&[Leader, Follower, Minority, All], (2000, 6000)),
            Self::Clock => (&[Leader, Follower, Minority, All], (3000, 9000)),
            Self::Priority => (&[Follower], (2000, 8000)),
            Self::Member | Self::Wipe | Self::Spare => (&[Leader, Follower, Follower], (0, 2000)),
            Self::NoConnect | Self::SlowResolver | Self::HungDisk | Self::BlockedLog => (&[Leader], (0, 1000)),
            Self::Ghost => (&[Follower], (0, 2000)),
            Self::Impostor => (&[Leader, Follower], (2000, 8000)),
            Self::Stranger => (&[All], (500, 3000)),
            Self::LongWork | Self::Unread | Self::Flood => (&[Leader, Leader, Follower], (2000, 5000)),
            Self::Partition => (&[Leader, Minority, Majority], (1500, 9000)),
            Self::Isolate => (&[Leader, Leader, Follower], (1500, 6000)),
            Self::Loss | Self::Slow => (&[Leader, Follower, All], (2000, 8000)),
            Self::MoveLeader | Self::Compact | Self::Defrag | Self::Snapshot => (&[Leader, Follower], (0, 0)),
        };
        let quiet_ms = match self.lane() {
            // These wait for a healthy cluster themselves.
            _ if Self::DEGRADED.contains(&self) => (300, 1000),
            FaultCategory::Processes | FaultCategory::Network => (1000, 6000),
            FaultCategory::Operators => (300, 3000),
        };
        let (wait_ms, whom) = (rng.between(quiet_ms.0, quiet_ms.1), *rng.pick(whom));
        Step { wait_ms, kind: self, whom, hold_ms: rng.between(hold_ms.0, hold_ms.1), seed: rng.bits() }
    }
}

/// All lanes with their steps, as in `schedule.json`.
pub type Schedule = Vec<(FaultCategory, Vec<Step>)>;

impl FaultCategory {
    /// All lanes.
    pub const ALL: [Self; 3] = [Self::Processes, Self::Network, Self::Operators];
}

/// Generates the schedule of a run.
pub fn schedule(kinds: &[Kind], seed: u64, time: Duration) -> Schedule {
    FaultCategory::ALL.into_iter().map(|lane| (lane, steps(kinds, lane, seed, time))).collect()
}

/// Groups `steps` into lanes, preserving their order.
pub fn in_lanes(steps: &[Step]) -> Schedule {
    let of = |lane| steps.iter().filter(|step| step.kind.lane() == lane).cloned().collect();
    FaultCategory::ALL.into_iter().map(|lane| (lane, of(lane))).collect()
}

/// Returns a random subset of `kinds` for swarm testing, with at least two kinds if available.
pub fn swarm(kinds: &[Kind], seed: u64) -> Vec<Kind> {
    let mut rng = Rng::new(seed).fork(10);
    loop {
        let some: Vec<Kind> = kinds.iter().copied().filter(|_| rng.chance(0.4)).collect();
        if some.len() >= kinds.len().min(2) {
            return some;
        }
    }
}

/// Generates enough steps to fill one lane for `time`. Every kind occurs at least once, and before
/// any kind repeats.
pub fn steps(kinds: &[Kind], lane: FaultCategory, seed: u64, time: Duration) -> Vec<Step> {
    let kinds: Vec<Kind> = kinds.iter().copied().filter(|kind| kind.lane() == lane).collect();
    let mut rng = Rng::new(seed).fork(20 + lane as u64);
    let (mut steps, mut sum) = (Vec::new(), 0);
    let mut round: Vec<Kind> = Vec::new();
    while steps.len() < kinds.len() || !kinds.is_empty() && sum < time.as_millis() as u64 {
        if round.is_empty() {
            round.clone_from(&kinds);
        }
        let kind = round.swap_remove(rng.below(round.len() as u64) as usize);
        let step = kind.step(&mut rng);
        sum += step.wait_ms + step.hold_ms;
        steps.push(step);
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_deterministic_and_covers_every_kind_early() {
        let time = Duration::from_secs(600);
        let all = |seed| steps(&Kind::ALL, FaultCategory::Processes, seed, time);
        assert_eq!(all(1), all(1));
        assert_ne!(all(1), all(2));
        let first: std::collections::BTreeSet<Kind> = all(1).iter().take(15).map(|step| step.kind).collect();
        assert_eq!(first.len(), 15);
        // Every kind gets a step, however short the run.
        let short: std::collections::BTreeSet<Kind> =
            steps(&Kind::ALL, FaultCategory::Processes, 1, Duration::from_secs(5))
                .iter()
                .map(|step| step.kind)
                .collect();
        assert_eq!(short.len(), 15);
    }

    #[test]
    fn swarm_subset_depends_on_seed() {
        assert!((0..100).all(|seed| swarm(&Kind::ALL, seed).len() >= 2));
        assert_eq!(swarm(&[Kind::Kill], 1), [Kind::Kill]);
        assert_ne!(swarm(&Kind::ALL, 1), swarm(&Kind::ALL, 2));
    }

    #[test]
    fn kind_names_are_unique() {
        assert!(Kind::ALL.iter().chain(&Kind::SELF_HEAL).all(|kind| Kind::of(kind.name()) == Some(*kind)));
    }
}
