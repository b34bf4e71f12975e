//! Groups of flags, and their conversion to the runners' options.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use jepsen::chaosfs::{Directories, TornPages};
use jepsen::plan::Plan;
use jepsen::run::{crash, migrate, repair};
use jepsen::storage::Storage;
use jepsen::target::Template;
use test_support::operator::{self, Action};

use super::values::{action, cluster_size, duration, seeds, variable};

#[derive(Args)]
pub struct RepairArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Run only these scenarios
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<repair::Scenario>,
    /// Rounds per scenario, except slow-disks [default: 50 for wipe, 12 for interrupted, else 2]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Writes per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000), default_value_t = 200)]
    rate: u32,
    /// The members' --replace-dead-after
    #[arg(long, value_parser = duration, default_value = "10s")]
    grace: Duration,
    /// Duration of slow-disks
    #[arg(long, value_parser = duration, default_value = "5m")]
    time: Duration,
    /// Use mutual TLS for client and peer connections
    #[arg(long)]
    tls: bool,
    /// Seed for the choice of members
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output directory [default: a new one in ./runs, or in a checkout's jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
}

impl RepairArgs {
    pub fn options(self) -> std::io::Result<repair::Options> {
        Ok(repair::Options {
            template: Template { tls: self.tls, ..self.target.template()? },
            scenarios: if self.only.is_empty() { repair::Scenario::value_variants().to_vec() } else { self.only },
            rounds: self.rounds.map(usize::from),
            rate: self.rate,
            grace: self.grace,
            slow_time: self.time,
            seed: self.seed,
            out: self.out,
        })
    }
}

#[derive(Args)]
pub struct MigrateArgs {
    /// Server to migrate from: `etcd`, `kelson`, or the path of either
    #[arg(long, default_value = "etcd")]
    source: String,
    /// Server to migrate to: `kelson`, or the path of a kelson binary
    #[arg(long, default_value = "kelson")]
    binary: String,
    /// Run only these methods
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<migrate::Method>,
    /// Runs per method, with consecutive seeds
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), default_value_t = 1)]
    rounds: u16,
    /// Requests per second, in addition to those for leases
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000), default_value_t = 40)]
    rate: u32,
    /// Seed for the requests and the kills
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output directory [default: a new one in ./runs, or in a checkout's jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
}

impl MigrateArgs {
    pub fn options(self) -> std::io::Result<migrate::Options> {
        Ok(migrate::Options {
            source: Template::new(&self.source, Vec::new())?,
            kelson: Template::new(&self.binary, Vec::new())?,
            methods: self.only,
            rounds: self.rounds,
            rate: self.rate,
            seed: self.seed,
            out: self.out,
        })
    }
}

#[derive(Args)]
pub struct OperatorArgs {
    /// Seed range, such as 0..2000 (end exclusive); each seed is one sequence
    #[arg(long, value_parser = seeds, default_value = "0..200")]
    seeds: Range<u64>,
    /// Number of concurrent sequences; they mostly wait, so use several per core
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), default_value_t = 6)]
    jobs: u16,
    /// Path to the kelson binary [default: a checkout's target/release/kelson, or kelson on PATH]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// The directory of etcd and etcdutl; without it, `kelson export` writes etcd's files
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// An earlier release of kelson, which creates the data directories of every fourth sequence
    #[arg(long)]
    former: Option<PathBuf>,
    /// The cluster size, 1 or 3; by default the seed chooses
    #[arg(long, value_parser = cluster_size)]
    members: Option<usize>,
    /// Only these actions, and those that they depend on
    #[arg(long, value_delimiter = ',', value_parser = action)]
    actions: Vec<Action>,
    /// Number of actions per sequence
    #[arg(long, default_value_t = 3)]
    length: usize,
    /// A process that neither responds nor exits within this time counts as hung
    #[arg(long, value_parser = duration, default_value = "60s")]
    timeout: Duration,
    /// Environment variable for kelson, as NAME=VALUE; may be repeated
    #[arg(long, value_parser = variable)]
    env: Vec<(String, String)>,
    /// Keep the files and logs of failed sequences
    #[arg(long)]
    keep: bool,
    /// Print the steps of every sequence, not only of failed ones
    #[arg(long)]
    pub verbose: bool,
}

impl OperatorArgs {
    pub fn options(self) -> std::io::Result<operator::Options> {
        let binary = self.binary.map_or_else(|| jepsen::locate::binary_of("kelson"), Ok)?;
        Ok(operator::Options {
            environment: self.env,
            former: self.former,
            etcd: self.etcd,
            jobs: self.jobs.into(),
            members: self.members,
            actions: if self.actions.is_empty() { Action::ALL.to_vec() } else { self.actions },
            length: self.length,
            timeout: self.timeout,
            keep: self.keep,
            ..operator::Options::new(binary, self.seeds)
        })
    }
}

#[derive(Args)]
pub struct TargetArgs {
    /// Server to start: `kelson`, `etcd`, or the path of a binary that accepts etcd's flags
    #[arg(long, default_value = "kelson")]
    target: String,
    /// Override the path of the target's binary
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Extra argument for the server; may be repeated
    #[arg(long = "etcd-args", allow_hyphen_values = true)]
    arguments: Vec<String>,
    /// Conditions of kelson's storage; without a value, none [default: small-cache for power-cut,
    /// kill and every second run of a suite]
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0..=1)]
    storage: Option<Vec<Storage>>,
    /// Damage to pages that a power cut interrupts [default: sectors; garbage for kelson]
    #[arg(long, value_enum)]
    torn_pages: Option<TornPages>,
}

impl TargetArgs {
    pub fn template(self) -> std::io::Result<Template> {
        let target = self.binary.map_or(self.target, |binary| binary.display().to_string());
        Ok(Template { storage: self.storage, torn_pages: self.torn_pages, ..Template::new(&target, self.arguments)? })
    }
}

#[derive(Args)]
pub struct CrashArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Maximum load time before each crash, in milliseconds; raise it to cover background work that
    /// runs every few seconds
    #[arg(long, default_value_t = 3000)]
    load_ms_max: u64,
    /// Number of crashes during the initial bootstrap, before any load
    #[arg(long, default_value_t = 3)]
    creation_cuts: usize,
    /// Seed for the faults and the requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Client workload
    #[arg(long, value_enum, default_value = "all")]
    workload: Workload,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 8)]
    clients: u32,
    /// Total requests per second across all clients
    #[arg(long, default_value_t = 1000)]
    rate: u64,
    /// Server startup timeout, in seconds
    #[arg(long, default_value_t = 30)]
    start_limit: u64,
    /// Output directory [default: a new one in ./runs, or in a checkout's jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Keep the history of every crash instead of only the last three
    #[arg(long)]
    keep_history: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Dirs {
    /// Durable only after an fsync of the directory (POSIX)
    Strict,
    /// Durable after any fsync (ext4, XFS)
    Journal,
}

/// Returns the requested durability model. By default, only kelson must fsync its directories.
pub fn rules(dirs: Option<Dirs>, template: &Template) -> Directories {
    match dirs {
        Some(Dirs::Strict) => Directories::Strict,
        Some(Dirs::Journal) => Directories::Journal,
        None if template.is_kelson() => Directories::Strict,
        None => Directories::Journal,
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum Workload {
    /// Mix for two thirds of the crashes, then api
    All,
    /// Random requests from the whole API, with a read-back of all state after each crash
    Api,
    /// Sets, registers, compare-and-set, wide transactions, deletes, leases, rejected requests and
    /// compactions
    Mix,
    /// Like mix, with values of several kilobytes
    Large,
}

impl CrashArgs {
    /// Returns the options for `kill`. For `power-cut`, the caller also sets the durability model.
    pub fn options(self, crashes: usize) -> anyhow::Result<crash::Options> {
        Ok(crash::Options {
            template: self.target.template()?.with_small_cache(),
            plan: Plan::new(self.seed, crashes, self.creation_cuts, self.load_ms_max),
            power: None,
            lying_sync: false,
            large_values: matches!(self.workload, Workload::Large),
            api_crashes: match self.workload {
                Workload::All => crashes / 3,
                Workload::Api => crashes,
                Workload::Mix | Workload::Large => 0,
            },
            clients: self.clients.max(1),
            rate: self.rate,
            start_limit: Duration::from_secs(self.start_limit),
            out: self.out,
            keep_history: self.keep_history,
        })
    }
}
