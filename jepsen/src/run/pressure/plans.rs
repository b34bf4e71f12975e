//! The runs of the pressure suite: a cluster, a shape of the store and a list of steps each.

use super::MIB;
use super::ballast::Shape;
use crate::nemesis::schedule::Kind as Nemesis;
use crate::workload::Kind as Workload;

/// The share of the memory limit or the disk that a full store takes.
pub const FILL_PERCENT: u64 = 70;
/// Name prefix of the runs that are small enough for a debug build.
const SHORT: &str = "short";

/// One step of a run.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Starts the members that are down. Every member must serve.
    Start,
    /// Adds keys until an idle member uses [`FILL_PERCENT`] of its memory limit.
    FillMemory,
    /// Adds keys until they take this share of the disk.
    FillDisk { percent: u64 },
    /// Overwrites random keys, and compacts.
    Rewrite { mib: u64 },
    /// Overwrites one large value between new small keys, and compacts.
    HotKey { mib: u64 },
    /// Deletes all keys, or revokes their lease, under stalled watchers.
    Delete,
    /// Adds keys until they are refused. Deleting and compacting must bring writes back.
    Overflow,
    /// Compacts. The data files must shrink to about the live data.
    Reclaim,
    /// Leaves large responses unread. Another client's lists must be served.
    Stall { readers: usize },
    /// Reads concurrent lists of all keys.
    List,
    /// Compares every member's keys with those written.
    Verify,
    /// Waits until the backup has the latest revision.
    AwaitBackup,
    /// Downloads snapshots while other threads use every core.
    BusyHost,
    /// Stops all members gracefully, and starts them.
    Restart,
    /// Kills all members, and starts them.
    Crash,
    /// Kills a follower, which falls behind until the next [`Step::Start`].
    KillFollower,
    /// Makes a follower's state directory read-only until the follower exits.
    ReadOnly,
    /// Restarts all members with a different corrupt block each.
    FlipBits,
    /// Runs a general workload under nemeses, and checks its history.
    Workload(Workload, &'static [Nemesis]),
}

/// One run. It begins with `Start`, and ends with `Verify` and `AwaitBackup`.
pub struct Plan {
    pub name: &'static str,
    pub members: u32,
    pub disk_bytes: u64,
    /// Additional flags of the members.
    pub flags: &'static [&'static str],
    pub shape: Shape,
    pub steps: &'static [Step],
}

const SMALL: Shape = Shape { key_bytes: 40, value_bytes_max: 64, versions: 1, is_leased: false };
const MIXED: Shape = Shape { value_bytes_max: 512 << 10, ..SMALL };
const FILL_DISK: Step = Step::FillDisk { percent: FILL_PERCENT };
const MEMORY: Plan = Plan { name: "", members: 3, disk_bytes: 1024 * MIB, flags: &[], shape: SMALL, steps: &[] };
const DISK: Plan = Plan { disk_bytes: 400 * MIB, shape: MIXED, ..MEMORY };

const PLANS: &[Plan] = &[
    Plan {
        name: "readers",
        shape: Shape { key_bytes: 200, ..SMALL },
        steps: &[
            Step::FillMemory,
            Step::BusyHost,
            Step::Stall { readers: 1 },
            Step::Stall { readers: 32 },
            Step::List,
            Step::Workload(Workload::Kubernetes, &[Nemesis::Partition, Nemesis::Pause, Nemesis::Defrag]),
        ],
        ..MEMORY
    },
    Plan {
        name: "small-keys",
        members: 1,
        steps: &[Step::FillMemory, Step::Delete, Step::Crash, Step::Reclaim],
        ..MEMORY
    },
    Plan {
        name: "versions",
        members: 1,
        disk_bytes: 1536 * MIB,
        shape: Shape { key_bytes: 200, versions: 4, ..SMALL },
        steps: &[Step::FillMemory, Step::Restart, Step::Workload(Workload::Append, &[Nemesis::Kill]), Step::Reclaim],
        ..MEMORY
    },
    Plan {
        name: "leased-keys",
        // The follower misses more than the leader retains, and so has to install a snapshot.
        flags: &["--snapshot-log-bytes=16777216", "--snapshot-catchup-entries=10"],
        shape: Shape { key_bytes: 600, is_leased: true, ..SMALL },
        steps: &[
            Step::FillMemory,
            Step::KillFollower,
            Step::Rewrite { mib: 64 },
            Step::Start,
            Step::Workload(Workload::Register, &[Nemesis::Member, Nemesis::MoveLeader]),
            Step::Verify,
            Step::Delete,
            Step::Crash,
        ],
        ..MEMORY
    },
    Plan {
        name: "updates",
        steps: &[
            FILL_DISK,
            Step::Rewrite { mib: 128 },
            Step::Workload(Workload::Watch, &[Nemesis::Kill, Nemesis::Partition, Nemesis::Snapshot]),
            Step::KillFollower,
            Step::Rewrite { mib: 128 },
            Step::Start,
        ],
        ..DISK
    },
    Plan {
        name: "garbage",
        members: 1,
        steps: &[
            Step::HotKey { mib: 160 },
            Step::Reclaim,
            FILL_DISK,
            Step::HotKey { mib: 160 },
            Step::Workload(Workload::Set, &[Nemesis::Kill]),
            Step::Overflow,
        ],
        ..DISK
    },
    Plan {
        name: "read-only",
        steps: &[
            Step::FillDisk { percent: 2 },
            Step::ReadOnly,
            Step::Start,
            FILL_DISK,
            Step::Workload(Workload::Lease, &[Nemesis::Pause, Nemesis::Isolate]),
        ],
        ..DISK
    },
    Plan {
        name: "bit-flips",
        steps: &[FILL_DISK, Step::FlipBits, Step::Verify, Step::Workload(Workload::Bank, &[Nemesis::Rolling])],
        ..DISK
    },
    Plan {
        name: "short-memory",
        members: 1,
        shape: Shape { key_bytes: 1000, ..SMALL },
        steps: &[
            Step::FillMemory,
            Step::BusyHost,
            Step::Stall { readers: 8 },
            Step::List,
            Step::Restart,
            Step::Delete,
            Step::Crash,
        ],
        ..MEMORY
    },
    Plan {
        name: "short-disk",
        disk_bytes: 256 * MIB,
        steps: &[
            FILL_DISK,
            Step::Rewrite { mib: 48 },
            Step::Workload(Workload::Register, &[Nemesis::Pause]),
            Step::Crash,
        ],
        ..DISK
    },
];

/// Returns the runs that `only` names, or those of the full suite if it is empty.
pub fn select(only: &[String]) -> anyhow::Result<Vec<&'static Plan>> {
    if only.is_empty() {
        return Ok(PLANS.iter().filter(|plan| !plan.name.starts_with(SHORT)).collect());
    }
    let matches = |word: &str, plan: &Plan| word == plan.name || (word == SHORT && plan.name.starts_with(SHORT));
    if let Some(word) = only.iter().find(|word| !PLANS.iter().any(|plan| matches(word, plan))) {
        let names: Vec<&str> = PLANS.iter().map(|plan| plan.name).collect();
        anyhow::bail!("--only {word}: expected one of: {}, {SHORT}", names.join(", "));
    }
    Ok(PLANS.iter().filter(|plan| only.iter().any(|word| matches(word, plan))).collect())
}
