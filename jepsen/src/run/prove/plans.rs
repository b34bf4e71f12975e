//! The fixed plans of `jepsen prove`. Each is just long enough to detect its bugs reliably.

use test_support::operator::Action;

use crate::nemesis::schedule::{FaultTarget, Kind as Nemesis, Step};
use crate::rng::Rng;
use crate::run::faults::FaultScenario;
use crate::run::repair::Scenario;
use crate::workload::Kind;

/// A test to run against a target.
pub struct Plan {
    /// The plan's name.
    pub name: &'static str,
    /// The kind of test and its parameters.
    pub shape: Shape,
    /// Extra server arguments.
    pub arguments: &'static [&'static str],
    /// Extra environment variables for the server.
    pub environment: &'static [(&'static str, &'static str)],
    /// True if the plan also applies to etcd.
    pub for_etcd: bool,
}

/// The kind of test that a plan runs.
pub enum Shape {
    /// Crashes of one member: power cuts, or kills.
    Crash {
        /// True for power cuts, false for kills.
        power: bool,
        /// Number of crashes.
        cuts: usize,
        /// Maximum load time before each crash, in milliseconds.
        load_ms_max: u64,
    },
    /// Scripted fault scenarios.
    Faults(&'static [FaultScenario]),
    /// One round of a self-healing scenario.
    Repair(Scenario),
    /// Sequences of the operator nemesis.
    Operator {
        /// The actions to choose from.
        actions: &'static [Action],
        /// The cluster size.
        members: usize,
        /// The number of sequences per attempt.
        sequences: u64,
    },
    /// Seeds of `sim` with these arguments.
    Simulation(&'static [&'static str]),
    /// A workload on a cluster.
    Load(Load),
}

/// A workload and its faults.
pub struct Load {
    /// The client workload.
    pub workload: Kind,
    /// The cluster size.
    pub members: u32,
    /// Duration of the workload.
    pub seconds: u64,
    /// Faults to cycle through until the time is up, as `(wait_ms, kind, target, hold_ms)`.
    pub faults: &'static [(u64, Nemesis, FaultTarget, u64)],
    /// Number of clients.
    pub clients: u32,
    /// Requests per second.
    pub rate: u64,
    /// Request timeout. A request that times out is indeterminate.
    pub deadline_ms: u64,
    /// Sends serializable reads but checks them as linearizable.
    pub serializable: bool,
    /// Steady one-way delay between members.
    pub link_delay_ms: u64,
}

impl Load {
    /// Generates the fault steps for `seed`.
    pub fn steps(&self, seed: u64) -> Vec<Step> {
        let mut rng = Rng::new(seed).fork(30);
        let (mut steps, mut sum) = (Vec::new(), 0);
        for (wait_ms, kind, whom, hold_ms) in self.faults.iter().cycle() {
            sum += wait_ms + hold_ms;
            if sum > self.seconds * 1000 {
                break;
            }
            // Add jitter, so that each seed has different timing.
            let wait_ms = rng.between(wait_ms / 2, *wait_ms);
            let hold_ms = rng.between(hold_ms * 3 / 4, *hold_ms);
            steps.push(Step { wait_ms, kind: *kind, whom: *whom, hold_ms, seed: rng.bits() });
        }
        steps
    }

    /// Returns the distinct fault kinds.
    pub fn kinds(&self) -> Vec<Nemesis> {
        let mut kinds: Vec<Nemesis> = self.faults.iter().map(|(_, kind, ..)| *kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }
}

const LOAD: Load = Load {
    workload: Kind::Register,
    members: 3,
    seconds: 10,
    faults: &[],
    clients: 10,
    rate: 500,
    deadline_ms: 3000,
    serializable: false,
    link_delay_ms: 0,
};

const fn on_kelson_and_etcd(name: &'static str, shape: Shape) -> Plan {
    Plan { name, shape, arguments: &[], environment: &[], for_etcd: true }
}

/// Power cuts of one member.
pub static POWER: Plan = on_kelson_and_etcd("power", Shape::Crash { power: true, cuts: 14, load_ms_max: 1200 });
/// Many power cuts in quick succession. About one in thirty garbles the WAL page that was being
/// written.
pub static POWER_OFTEN: Plan =
    on_kelson_and_etcd("power-often", Shape::Crash { power: true, cuts: 60, load_ms_max: 300 });
/// Kills of one member, which flushes often.
pub static KILL: Plan = Plan {
    environment: &[("KELSON_HOT_BYTES", "128KiB")],
    ..on_kelson_and_etcd("kill", Shape::Crash { power: false, cuts: 8, load_ms_max: 3000 })
};
/// Failed fsyncs.
pub static FAILED_SYNC: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd("failed-sync", Shape::Faults(&[FaultScenario::OneFailedSync, FaultScenario::AllSyncsFail]))
};
/// A bit flip in the WAL.
pub static FLIPPED_BIT: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("flipped-bit", Shape::Faults(&[FaultScenario::FlippedBit])) };
/// A torn write at the tail of the WAL.
pub static TORN_TAIL: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("torn-tail", Shape::Faults(&[FaultScenario::TornTail])) };

const fn operator(name: &'static str, actions: &'static [Action], members: usize, sequences: u64) -> Plan {
    Plan {
        name,
        shape: Shape::Operator { actions, members, sequences },
        arguments: &[],
        environment: &[],
        for_etcd: false,
    }
}

/// An operator imports from etcd and moves `member/`.
pub static MOVED_MEMBER: Plan = operator("moved-member", &[Action::Import, Action::MoveMember], 1, 8);
/// An operator returns to etcd and migrates again.
pub static RETURN_TO_ETCD: Plan = operator("return-to-etcd", &[Action::ReturnToEtcd], 1, 2);
/// An operator deletes a file of a single member, or replaces it with an older copy.
pub static LOST_FILE: Plan = operator("lost-file", &[Action::Delete, Action::SwapFile], 1, 24);
/// An operator brings one of three members back from an older copy.
pub static ROLLED_BACK: Plan = operator("rolled-back", &[Action::SwapMember], 3, 4);

/// Registers without faults.
pub static REGISTER: Plan = on_kelson_and_etcd("register", Shape::Load(LOAD));
/// List-append transactions without faults.
pub static APPEND: Plan = on_kelson_and_etcd("append", Shape::Load(Load { workload: Kind::Append, ..LOAD }));
/// Watches without faults.
pub static WATCH: Plan = on_kelson_and_etcd("watch", Shape::Load(Load { workload: Kind::Watch, seconds: 15, ..LOAD }));
/// Leases without faults.
pub static LEASE: Plan = on_kelson_and_etcd("lease", Shape::Load(Load { workload: Kind::Lease, seconds: 15, ..LOAD }));
/// Leases under clock jumps. Not for etcd, which is statically linked and cannot load libfaketime.
pub static LEASE_CLOCK: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "lease-clock",
        Shape::Load(Load {
            workload: Kind::Lease,
            seconds: 25,
            faults: &[(3000, Nemesis::Clock, FaultTarget::All, 4000)],
            ..LOAD
        }),
    )
};
/// Leases while the leader is repeatedly isolated.
pub static LEASE_LEADER: Plan = on_kelson_and_etcd(
    "lease-leader",
    Shape::Load(Load {
        workload: Kind::Lease,
        seconds: 45,
        clients: 40,
        faults: &[(2500, Nemesis::Isolate, FaultTarget::Leader, 2500)],
        ..LOAD
    }),
);
/// A paused or isolated leader misses an election, and clients time out before it returns.
pub static SLEEPING_LEADER: Plan = on_kelson_and_etcd(
    "sleeping-leader",
    Shape::Load(Load {
        seconds: 40,
        clients: 18,
        deadline_ms: 700,
        faults: &[
            (1500, Nemesis::Pause, FaultTarget::Leader, 3500),
            (1500, Nemesis::Isolate, FaultTarget::Leader, 2500),
        ],
        ..LOAD
    }),
);
/// All members are repeatedly killed at once.
pub static KILL_ALL: Plan = on_kelson_and_etcd(
    "kill-all",
    Shape::Load(Load { seconds: 25, faults: &[(3000, Nemesis::Kill, FaultTarget::All, 0)], ..LOAD }),
);
/// An isolated leader keeps appending, has its log overwritten, and is killed.
pub static OVERRULED: Plan = on_kelson_and_etcd(
    "overruled",
    Shape::Load(Load {
        seconds: 45,
        faults: &[(1500, Nemesis::Isolate, FaultTarget::Leader, 3000), (2500, Nemesis::Kill, FaultTarget::All, 0)],
        ..LOAD
    }),
);
/// Power cuts in a cluster.
pub static POWER_CLUSTER: Plan = on_kelson_and_etcd(
    "power-cluster",
    Shape::Load(Load {
        workload: Kind::Set,
        seconds: 45,
        faults: &[
            (1500, Nemesis::PowerCut, FaultTarget::Leader, 0),
            (1500, Nemesis::PowerCut, FaultTarget::All, 0),
            (1500, Nemesis::PowerCut, FaultTarget::Majority, 500),
        ],
        ..LOAD
    }),
);
/// The leader is lost while forwarded writes are in flight.
pub static LOST_LEADER: Plan = on_kelson_and_etcd(
    "lost-leader",
    Shape::Load(Load {
        seconds: 40,
        clients: 18,
        rate: 1000,
        faults: &[
            (1500, Nemesis::Pause, FaultTarget::Leader, 3500),
            (1500, Nemesis::Kill, FaultTarget::Leader, 500),
            (1500, Nemesis::Isolate, FaultTarget::Leader, 2500),
        ],
        ..LOAD
    }),
);
/// The leader is lost while fsyncs are slow on all members, so that many writes are in flight.
pub static SLOW_LOST_LEADER: Plan = on_kelson_and_etcd(
    "slow-lost-leader",
    Shape::Load(Load {
        seconds: 40,
        clients: 30,
        rate: 1500,
        faults: &[
            (500, Nemesis::SlowSync, FaultTarget::All, 4000),
            (2000, Nemesis::Isolate, FaultTarget::Leader, 2500),
        ],
        ..LOAD
    }),
);
/// Leader changes on delayed links, while each member has several batches and ReadIndex rounds in
/// flight. A killed leader leaves replicated batches, which their proposers send again.
pub static PIPELINED: Plan = on_kelson_and_etcd(
    "pipelined",
    Shape::Load(Load {
        seconds: 25,
        clients: 30,
        link_delay_ms: 25,
        deadline_ms: 5000,
        faults: &[(2500, Nemesis::Kill, FaultTarget::Leader, 500), (2000, Nemesis::MoveLeader, FaultTarget::Leader, 0)],
        ..LOAD
    }),
);
/// A read-heavy workload on lagging members.
pub static READS: Plan = on_kelson_and_etcd(
    "reads",
    Shape::Load(Load {
        workload: Kind::Reads,
        seconds: 40,
        clients: 20,
        rate: 2500,
        faults: &[(500, Nemesis::Slow, FaultTarget::All, 5000), (500, Nemesis::Isolate, FaultTarget::Follower, 2500)],
        ..LOAD
    }),
);
/// Many reads from followers that always lag by a link delay. If one read in thousands skips
/// ReadIndex, it is probably stale.
pub static LAGGING_READS: Plan = on_kelson_and_etcd(
    "lagging-reads",
    Shape::Load(Load { workload: Kind::Reads, seconds: 60, clients: 60, rate: 900, link_delay_ms: 20, ..LOAD }),
);
/// A disk stays full until large values have used up the preallocated space. Space is then freed.
pub static FULL_DISK: Plan = on_kelson_and_etcd(
    "full-disk",
    Shape::Load(Load {
        workload: Kind::Watch,
        seconds: 55,
        clients: 20,
        rate: 2500,
        faults: &[(3000, Nemesis::DiskFull, FaultTarget::Minority, 25_000)],
        ..LOAD
    }),
);
/// On all members, fsyncs outlast the election timeout.
pub static HUNG_DISK: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("hung-disk", Shape::Faults(&[FaultScenario::HungDisk])) };
/// More connections than the file descriptor limit allows. Not for etcd, which does not track its
/// descriptor usage.
pub static CROWDED: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("crowded", Shape::Faults(&[FaultScenario::Crowded])) };
/// Connections that never send a request.
pub static SILENT: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("silent", Shape::Faults(&[FaultScenario::Silent])) };
/// Snapshot downloads that are never read.
pub static SNAPSHOT_HOGS: Plan = on_kelson_and_etcd("snapshot-hogs", Shape::Faults(&[FaultScenario::SnapshotHogs]));
/// A restore that is killed.
pub static RESTORE_KILLED: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("restore-killed", Shape::Faults(&[FaultScenario::RestoreKilled])) };
/// A lease with an extreme TTL.
pub static ENDLESS_LEASE: Plan = on_kelson_and_etcd("endless-lease", Shape::Faults(&[FaultScenario::EndlessLease]));
/// A learner that responds with an extreme term.
pub static LAST_TERM: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("last-term", Shape::Faults(&[FaultScenario::LastTerm])) };
/// A corrupt snapshot at startup. Not for etcd, which has no other copy.
pub static ROTTEN_SNAPSHOT: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("rotten-snapshot", Shape::Faults(&[FaultScenario::RottenSnapshot])) };
/// A corrupt snapshot that a learner needs.
pub static ROTTEN_FOR_LEARNER: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd("rotten-for-learner", Shape::Faults(&[FaultScenario::RottenForLearner]))
};
/// A first start that is killed.
pub static FIRST_START_KILLED: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd("first-start-killed", Shape::Faults(&[FaultScenario::FirstStartKilled]))
};
/// WAL reads from a slow disk. Not for etcd, which keeps the Raft log in memory.
pub static COLD_LOG: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("cold-log", Shape::Faults(&[FaultScenario::ColdLog])) };
/// An entry that waits for a slow disk while it is applied. Not for etcd, whose mapped database stays
/// in the page cache.
pub static COLD_VALUE: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("cold-value", Shape::Faults(&[FaultScenario::ColdValue])) };
/// The log output of a member that waits for its peers. Not for etcd, which logs the password.
pub static WAITS_IN_WORDS: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("waits-in-words", Shape::Faults(&[FaultScenario::WaitsInWords])) };
/// Requests with unusual headers.
pub static ODD_REQUESTS: Plan = on_kelson_and_etcd("odd-requests", Shape::Faults(&[FaultScenario::OddRequests]));
/// The hash of a store without keys.
pub static EMPTY_HASH: Plan = on_kelson_and_etcd("empty-hash", Shape::Faults(&[FaultScenario::EmptyHash]));
/// Temporary files of interrupted snapshot transfers. Not for etcd, whose files differ.
pub static LEFTOVERS: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("leftovers", Shape::Faults(&[FaultScenario::Leftovers])) };
/// Two members with different cluster tokens. Not for etcd, which does not name the flag.
pub static OTHER_TOKEN: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("other-token", Shape::Faults(&[FaultScenario::OtherToken])) };
/// SIGTERM for a member that waits for its peers.
pub static STOPPED_ALONE: Plan = on_kelson_and_etcd("stopped-alone", Shape::Faults(&[FaultScenario::StoppedAlone]));
/// Rogue peers, with no other fault that could explain an election.
pub static STRANGERS: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "strangers",
        Shape::Load(Load { seconds: 25, faults: &[(1500, Nemesis::Stranger, FaultTarget::All, 2000)], ..LOAD }),
    )
};
/// An unrelated service at the address of a dead leader. A member asks whether it was removed only
/// while it has no leader, so the survivor must lack a quorum. etcd exits in this situation.
pub static IMPOSTOR: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "impostor",
        Shape::Load(Load {
            members: 2,
            seconds: 35,
            faults: &[(5000, Nemesis::Impostor, FaultTarget::Leader, 6000)],
            ..LOAD
        }),
    )
};
/// All kinds of hostile clients, with no other fault that could explain an election or added
/// latency.
pub static HOSTILE: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "hostile",
        Shape::Load(Load {
            seconds: 45,
            faults: &[
                (3000, Nemesis::LongWork, FaultTarget::Leader, 4000),
                (2000, Nemesis::Unread, FaultTarget::Leader, 4000),
                (2000, Nemesis::Flood, FaultTarget::Leader, 4000),
            ],
            ..LOAD
        }),
    )
};
/// Clients that send expensive requests. The election timeout is short, so that serving one of
/// them outlasts it.
pub static LONG_WORK: Plan = Plan {
    arguments: &["--heartbeat-interval=20", "--election-timeout=200"],
    for_etcd: false,
    ..on_kelson_and_etcd(
        "long-work",
        Shape::Load(Load { seconds: 40, faults: &[(3000, Nemesis::LongWork, FaultTarget::Leader, 5000)], ..LOAD }),
    )
};
/// Clients that flood the server with cheap traffic.
pub static FLOOD: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "flood",
        Shape::Load(Load { seconds: 56, faults: &[(3000, Nemesis::Flood, FaultTarget::Leader, 4000)], ..LOAD }),
    )
};
/// Clients that never read their large responses, for long enough to exceed the member's response
/// budget.
pub static UNREAD: Plan = Plan {
    for_etcd: false,
    ..on_kelson_and_etcd(
        "unread",
        Shape::Load(Load { seconds: 60, faults: &[(3000, Nemesis::Unread, FaultTarget::Leader, 56_000)], ..LOAD }),
    )
};
/// A disk that is full while a snapshot is due every second.
pub static FULL_DISK_SNAPSHOTS: Plan = Plan {
    arguments: INSTALLS,
    environment: &[("KELSON_SNAPSHOT_LOG_BYTES", "1")],
    for_etcd: false,
    ..on_kelson_and_etcd(
        "full-disk-snapshots",
        Shape::Load(Load { seconds: 30, faults: &[(3000, Nemesis::DiskFull, FaultTarget::Minority, 8000)], ..LOAD }),
    )
};
/// A disk fills up, and space is then freed.
pub static ROOM_AGAIN: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("room-again", Shape::Faults(&[FaultScenario::RoomAgain])) };
/// Keep-alives queue in the sockets of a paused leader. Not for etcd, which responds with TTLs that
/// it cannot honour.
pub static LATE_KEEP_ALIVES: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("late-keep-alives", Shape::Faults(&[FaultScenario::SleptOnLeases])) };
/// Permissions are granted and revoked while followers lag in turn.
pub static PERMISSIONS: Plan = on_kelson_and_etcd(
    "permissions",
    Shape::Load(Load {
        workload: Kind::Permissions,
        seconds: 20,
        clients: 30,
        rate: 1500,
        faults: &[(1500, Nemesis::SlowSync, FaultTarget::Follower, 4000)],
        ..LOAD
    }),
);
/// Members that are added within one second.
pub static ADDED_AT_ONCE: Plan = on_kelson_and_etcd("added-at-once", Shape::Faults(&[FaultScenario::AddedAtOnce]));
/// Watches while a follower is paused for so long that it needs a snapshot to catch up.
pub static INSTALL_WATCH: Plan = Plan {
    arguments: INSTALLS,
    environment: &[("KELSON_SNAPSHOT_LOG_BYTES", "1")],
    for_etcd: true,
    ..on_kelson_and_etcd(
        "install-watch",
        Shape::Load(Load {
            workload: Kind::Watch,
            seconds: 35,
            faults: &[(3000, Nemesis::Pause, FaultTarget::Follower, 6000)],
            ..LOAD
        }),
    )
};
/// Like [`INSTALL_WATCH`], with the lease workload.
pub static INSTALL_LEASE: Plan = Plan {
    arguments: INSTALLS,
    environment: &[("KELSON_SNAPSHOT_LOG_BYTES", "1")],
    ..on_kelson_and_etcd(
        "install-lease",
        Shape::Load(Load {
            workload: Kind::Lease,
            seconds: 35,
            clients: 40,
            faults: &[(3000, Nemesis::Pause, FaultTarget::Follower, 6000)],
            ..LOAD
        }),
    )
};
/// Flags that trigger a snapshot every few entries and retain almost none of the log.
const INSTALLS: &[&str] = &["--snapshot-count=50", "--snapshot-catchup-entries=10"];
/// A removed member that restarts on its old data.
pub static GHOST: Plan = on_kelson_and_etcd(
    "ghost",
    Shape::Load(Load { seconds: 30, faults: &[(2000, Nemesis::Ghost, FaultTarget::Follower, 500)], ..LOAD }),
);
/// Serializable reads checked as linearizable. No cluster can pass.
pub static SERIALIZABLE: Plan = on_kelson_and_etcd(
    "serializable",
    Shape::Load(Load {
        seconds: 15,
        serializable: true,
        faults: &[(1500, Nemesis::Isolate, FaultTarget::Follower, 2500)],
        ..LOAD
    }),
);
/// Wide transactions while members are repeatedly killed.
pub static WIDE: Plan = on_kelson_and_etcd(
    "wide",
    Shape::Load(Load {
        workload: Kind::Wide,
        seconds: 40,
        rate: 200,
        clients: 12,
        faults: &[(1500, Nemesis::Kill, FaultTarget::Minority, 0)],
        ..LOAD
    }),
);
/// A self-healing member is wiped.
pub static WIPE: Plan = Plan { for_etcd: false, ..on_kelson_and_etcd("wipe", Shape::Repair(Scenario::Wipe)) };
/// Two self-healing members are wiped while the third is down.
pub static WIPE_TWO: Plan =
    Plan { for_etcd: false, ..on_kelson_and_etcd("wipe-two", Shape::Repair(Scenario::WipeTwo)) };

const fn simulation(name: &'static str, arguments: &'static [&'static str]) -> Plan {
    Plan { for_etcd: false, ..on_kelson_and_etcd(name, Shape::Simulation(arguments)) }
}

/// Power cuts between flushes, garbage collections and WAL purges.
pub static SIM_DATA_FILES: Plan = simulation("sim-data-files", &["--only=compact,snapshot,power-cut"]);
/// Twin histories and partial restores.
pub static SIM_HISTORIES: Plan = simulation("sim-histories", &["--operator", "--only=all-missing,partial-restore"]);
/// Volumes are mounted late.
pub static SIM_LATE_MOUNT: Plan = simulation("sim-late-mount", &["--operator", "--only=late-mount"]);
/// Another cluster has a member's address.
pub static SIM_REUSED_ADDRESS: Plan = simulation("sim-reused-address", &["--operator", "--only=reused-address"]);
/// A member keeps `--force-new-cluster`.
pub static SIM_LEFTOVER_FORCE: Plan = simulation("sim-leftover-force", &["--operator", "--only=leftover-force"]);
/// The preferred leader has one-sided links.
pub static SIM_ONE_SIDED: Plan = simulation("sim-one-sided", &["--operator", "--only=one-sided"]);

/// The plans that known-good targets must pass.
pub static KNOWN_GOOD: &[&Plan] = &[
    &POWER,
    &POWER_OFTEN,
    &KILL,
    &FAILED_SYNC,
    &FLIPPED_BIT,
    &TORN_TAIL,
    &MOVED_MEMBER,
    &RETURN_TO_ETCD,
    &LOST_FILE,
    &ROLLED_BACK,
    &REGISTER,
    &APPEND,
    &WATCH,
    &LEASE,
    &LEASE_CLOCK,
    &LEASE_LEADER,
    &SLEEPING_LEADER,
    &KILL_ALL,
    &OVERRULED,
    &POWER_CLUSTER,
    &LOST_LEADER,
    &SLOW_LOST_LEADER,
    &PIPELINED,
    &READS,
    &LAGGING_READS,
    &ADDED_AT_ONCE,
    &FULL_DISK,
    &STOPPED_ALONE,
    &STRANGERS,
    &IMPOSTOR,
    &HOSTILE,
    &LONG_WORK,
    &FLOOD,
    &UNREAD,
    &FULL_DISK_SNAPSHOTS,
    &ROOM_AGAIN,
    &HUNG_DISK,
    &CROWDED,
    &SILENT,
    &SNAPSHOT_HOGS,
    &RESTORE_KILLED,
    &ENDLESS_LEASE,
    &LAST_TERM,
    &ROTTEN_SNAPSHOT,
    &ROTTEN_FOR_LEARNER,
    &FIRST_START_KILLED,
    &COLD_LOG,
    &COLD_VALUE,
    &WAITS_IN_WORDS,
    &ODD_REQUESTS,
    &EMPTY_HASH,
    &LEFTOVERS,
    &OTHER_TOKEN,
    &LATE_KEEP_ALIVES,
    &PERMISSIONS,
    &INSTALL_WATCH,
    &INSTALL_LEASE,
    &GHOST,
    &WIDE,
    &WIPE,
    &WIPE_TWO,
    &SIM_DATA_FILES,
    &SIM_HISTORIES,
    &SIM_LATE_MOUNT,
    &SIM_REUSED_ADDRESS,
    &SIM_LEFTOVER_FORCE,
    &SIM_ONE_SIDED,
];
