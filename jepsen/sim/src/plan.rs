//! Derives a run's parameters from its seed: cluster size, timing, workload and fault kinds.

use std::fmt;
use std::time::Duration;

use jepsen::rng::Rng;
use kelson_base::mutants;

/// A kind of fault. Each run enables a random subset (swarm testing).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Splits the members into two groups and drops messages between them.
    Partition,
    /// Drops messages in one direction only.
    OneWay,
    /// Buffers a member's messages, then delivers them in a burst.
    Hold,
    /// Increases a link's latency.
    Delay,
    /// Briefly drops all messages on a link.
    Loss,
    /// Resets the connections between two members.
    Reset,
    /// Kills a process. Unsynced writes survive.
    Kill,
    /// Cuts one machine's power. Any unsynced write may be lost.
    PowerCut,
    /// Cuts the power of all machines at once.
    Blackout,
    /// Fills a disk.
    DiskFull,
    /// Fails a sync and marks its pages clean.
    FailedSync,
    /// Increases a disk's sync latency.
    SlowDisk,
    /// Moves a wall clock forward or backward.
    ClockJump,
    /// Transfers leadership.
    Transfer,
    /// Makes a member take a snapshot and purge its Raft log.
    Snapshot,
    /// Compacts the MVCC history.
    Compact,
    /// Adds, promotes or removes a member.
    Member,
    /// Redelivers peer requests after a delay.
    Duplicate,
    /// Shuts a member down gracefully.
    Stop,
    /// Resets and refuses the connections of some members to a live leader.
    Reject,
    /// Restarts a member with an empty disk.
    Wipe,
    /// Kills one member and restarts all others with empty disks. Their disks return later.
    WipeMajority,
    /// Kills a member for longer than the grace time, so that a spare can replace it.
    Spare,
    /// Restarts a member with another leader priority.
    Priority,
}

/// Number of kinds drawn from the plan's main RNG. The rest use a separate stream, so adding a kind
/// does not change the plans of seeds that do not select it.
const FIRST_KINDS: usize = 17;

impl Kind {
    /// The kinds that need [`Plan::self_heal`].
    pub const SELF_HEAL: [Self; 4] = [Self::Wipe, Self::WipeMajority, Self::Spare, Self::Priority];

    /// All other kinds. Append new ones, because plans depend on the order.
    pub const ALL: [Self; 20] = [
        Self::Partition,
        Self::OneWay,
        Self::Hold,
        Self::Delay,
        Self::Loss,
        Self::Reset,
        Self::Kill,
        Self::PowerCut,
        Self::Blackout,
        Self::DiskFull,
        Self::FailedSync,
        Self::SlowDisk,
        Self::ClockJump,
        Self::Transfer,
        Self::Snapshot,
        Self::Compact,
        Self::Member,
        Self::Duplicate,
        Self::Stop,
        Self::Reject,
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::OneWay => "one-way",
            Self::Hold => "hold",
            Self::Delay => "delay",
            Self::Loss => "loss",
            Self::Reset => "reset",
            Self::Kill => "kill",
            Self::PowerCut => "power-cut",
            Self::Blackout => "blackout",
            Self::DiskFull => "disk-full",
            Self::FailedSync => "failed-sync",
            Self::SlowDisk => "slow-disk",
            Self::ClockJump => "clock-jump",
            Self::Transfer => "transfer",
            Self::Snapshot => "snapshot",
            Self::Compact => "compact",
            Self::Member => "member",
            Self::Duplicate => "duplicate",
            Self::Stop => "stop",
            Self::Reject => "reject",
            Self::Wipe => "wipe",
            Self::WipeMajority => "wipe-majority",
            Self::Spare => "spare",
            Self::Priority => "priority",
        }
    }

    /// Parses a kind from its name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().chain(Self::SELF_HEAL).find(|kind| kind.name() == name)
    }
}

/// A deliberately injected bug, used to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The WAL is not synced.
    NoSync,
    /// Disks acknowledge syncs without persisting the data.
    LyingSync,
    /// A duplicate of a forwarded batch is applied again.
    BatchTwice,
    /// A bug in kelson's own code.
    Planted(mutants::Mutant),
}

impl Mutant {
    /// Parses a mutant from its name.
    pub fn of(name: &str) -> Option<Self> {
        match name {
            "no-sync" => Some(Self::NoSync),
            "lying-sync" => Some(Self::LyingSync),
            "batch-twice" => Some(Self::BatchTwice),
            _ => mutants::Mutant::ALL.iter().copied().find(|mutant| mutant.name() == name).map(Self::Planted),
        }
    }
}

/// The parameters of a run, derived from its seed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Initial cluster size.
    pub members: usize,
    /// Number of machines, including those of the initial members.
    pub slots: usize,
    /// Duration of the phase with client load and faults.
    pub load: Duration,
    /// `--heartbeat-interval` and `--election-timeout`.
    pub timing_ms: (u64, u64),
    /// Minimum and maximum message latency.
    pub latency_ms: (u64, u64),
    /// Minimum and maximum sync latency.
    pub sync_micros: (u64, u64),
    /// `--snapshot-catchup-entries`.
    pub catchup_entries: u64,
    /// Clients per member.
    pub clients: usize,
    /// Mean delay between a client's requests.
    pub pause_ms: u64,
    /// True after [`Plan::pipeline`].
    pub is_pipelined: bool,
    /// True after [`Plan::self_heal`]. A machine beyond the initial cluster size is then a spare.
    pub self_heals: bool,
    /// True if the `api` workload replaces the members' own clients.
    pub is_api: bool,
    /// No fault is injected before this time.
    pub warm_up: Duration,
    /// Number of keys in the workload.
    pub keys: u64,
    /// Clock drift of each slot, in thousandths. Positive means fast.
    pub drift_permille: Vec<i64>,
    /// Mean delay between faults.
    pub calm_ms: u64,
    /// The enabled fault kinds.
    pub kinds: Vec<Kind>,
    /// The injected bug, if any.
    pub mutant: Option<Mutant>,
}

/// Maximum clock drift, in thousandths.
pub const DRIFT_PERMILLE_MAX: u64 = 50;
/// `--replace-dead-after` in a self-healing run. Some ordinary faults last longer.
pub const GRACE: Duration = Duration::from_secs(2);
/// Fraction of the seeds that use [`Plan::pipeline`].
const PIPELINED: f64 = 0.25;
/// Clients per member in a pipelined run.
const PIPELINED_CLIENTS: usize = 8;
/// Requests per second in a pipelined run. Close to the mean of other runs, to keep the cost equal.
const PIPELINED_RATE: u64 = 60;

impl Plan {
    /// Derives the plan for `seed`.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let members = *rng.pick(&[1, 3, 3, 3, 3, 3, 3, 5]);
        let slots = members + 2;
        let clients = rng.between(1, 3) as usize;
        let timing_ms = *rng.pick(&[(100, 500), (100, 1000)]);
        let latency_max = *rng.pick(&[2, 5, 20, 50]);
        let sync_max = *rng.pick(&[200, 2_000, 10_000]);
        let drifts = rng.chance(0.5);
        let drift = |rng: &mut Rng| rng.below(2 * DRIFT_PERMILLE_MAX + 1) as i64 - DRIFT_PERMILLE_MAX as i64;
        let drift_permille = (0..slots).map(|_| if drifts { drift(&mut rng) } else { 0 }).collect();
        let share = *rng.pick(&[0.2, 0.4, 0.7]);
        let (first, later) = Kind::ALL.split_at(FIRST_KINDS);
        let mut kinds: Vec<Kind> = first.iter().copied().filter(|_| rng.chance(share)).collect();
        if kinds.is_empty() {
            kinds.push(*rng.pick(first));
        }
        let mut apart = Rng::new(seed).fork(4);
        kinds.extend(later.iter().filter(|_| apart.chance(share)));
        let mut plan = Self {
            seed,
            members,
            slots,
            load: Duration::from_millis(rng.between(6_000, 12_000)),
            timing_ms,
            latency_ms: (0, latency_max),
            sync_micros: (50, sync_max),
            catchup_entries: rng.between(0, 20),
            clients,
            pause_ms: (members * clients) as u64 * 1000 / *rng.pick(&[20, 50, 100]),
            is_pipelined: false,
            self_heals: false,
            is_api: false,
            warm_up: Duration::ZERO,
            keys: rng.between(2, 8),
            drift_permille,
            calm_ms: *rng.pick(&[150, 400, 900]),
            kinds,
            mutant: None,
        };
        if Rng::new(seed).fork(5).chance(PIPELINED) {
            plan.pipeline();
        }
        plan
    }

    /// Runs every member with `--self-heal` from an empty disk, and replaces manual membership
    /// changes with wipes, spares and priorities. No seed does this by itself.
    pub fn self_heal(&mut self) {
        let mut rng = Rng::new(self.seed).fork(7);
        let has_spare = rng.chance(0.6);
        self.self_heals = true;
        self.members = self.members.max(3);
        self.slots = self.members + usize::from(has_spare);
        self.drift_permille.resize(self.slots, 0);
        // Repairs take many election timeouts, so the run is longer and less dense.
        self.timing_ms = (100, 500);
        self.load = self.load * 2 + Duration::from_secs(4);
        self.pause_ms *= 3;
        self.calm_ms *= 2;
        // In the remaining seeds, faults also hit the bootstrap.
        if rng.chance(0.85) {
            self.warm_up = Duration::from_secs(4);
        }
        self.kinds.retain(|kind| *kind != Kind::Member);
        self.kinds.extend([Kind::Wipe, Kind::Wipe]);
        self.kinds.extend(has_spare.then_some(Kind::Spare));
        self.kinds.extend(rng.chance(0.5).then_some(Kind::Priority));
        self.kinds.extend(rng.chance(0.25).then_some(Kind::WipeMajority));
    }

    /// Makes leaders change while each member has several batches and ReadIndex rounds in flight.
    /// Links get a steady delay, clients send in bursts, and forwarded batches are reordered. Has
    /// no effect on a single member.
    pub fn pipeline(&mut self) {
        if self.members == 1 {
            return;
        }
        let delay_ms: u64 = *Rng::new(self.seed).fork(6).pick(&[15, 30]);
        self.is_pipelined = true;
        self.latency_ms = (delay_ms, 2 * delay_ms);
        self.clients = PIPELINED_CLIENTS;
        self.pause_ms = (self.members * self.clients) as u64 * 1000 / PIPELINED_RATE;
        if !self.kinds.contains(&Kind::Transfer) {
            self.kinds.push(Kind::Transfer);
        }
    }

    /// Switches to the `api` workload. Its client is sequential, so it needs fast links and more
    /// time between faults.
    pub fn use_api(&mut self) {
        (self.is_api, self.is_pipelined, self.clients) = (true, false, 0);
        self.latency_ms = (0, 2);
        self.sync_micros.1 = self.sync_micros.1.min(2_000);
        self.calm_ms = 900;
        self.warm_up = self.warm_up.max(Duration::from_secs(3));
        self.load += Duration::from_secs(3);
        // The model must see every compaction, so the workload sends them itself.
        self.kinds.retain(|kind| !matches!(kind, Kind::Compact | Kind::PowerCut));
        self.kinds.push(Kind::PowerCut);
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<&str> = self.kinds.iter().map(|kind| kind.name()).collect();
        write!(
            f,
            "seed {}: cluster size {}, {:.1} s of load, heartbeat and election timeout {:?} ms, message latency \
             {:?} ms, sync latency {:?} µs, catch-up entries {}, clients per member {}, {} ms between requests, {} \
             keys, clock drift {:?} ‰, {} ms between faults; faults: {}",
            self.seed,
            self.members,
            self.load.as_secs_f64(),
            self.timing_ms,
            self.latency_ms,
            self.sync_micros,
            self.catchup_entries,
            self.clients,
            self.pause_ms,
            self.keys,
            self.drift_permille,
            self.calm_ms,
            kinds.join(" ")
        )?;
        if self.is_pipelined {
            f.write_str("; pipelined")?;
        }
        if self.self_heals {
            write!(f, "; self-healing, spares: {}", self.slots - self.members)?;
        }
        if let Some(mutant) = self.mutant { write!(f, "; mutant {mutant:?}") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_are_deterministic_and_cover_all_fault_kinds() {
        assert_eq!(Plan::new(7).to_string(), Plan::new(7).to_string());
        assert_ne!(Plan::new(7).to_string(), Plan::new(8).to_string());
        for kind in Kind::ALL {
            assert_eq!(Kind::of(kind.name()), Some(kind));
            assert!((0..100).any(|seed| Plan::new(seed).kinds.contains(&kind)), "no seed enables {kind:?}");
        }
    }
}
