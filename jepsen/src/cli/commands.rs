//! The subcommands and their flags.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use jepsen::run::faults::FaultScenario;
use jepsen::siege::Attack;

use super::arguments::{CrashArgs, Dirs, MigrateArgs, OperatorArgs, RepairArgs, TargetArgs};
use super::examples::{
    OPERATOR_EXAMPLES, PROVE_EXAMPLES, REPORT_EXAMPLES, SHRINK_EXAMPLES, SIEGE_EXAMPLES, SUITE_EXAMPLES,
};
use super::values::{attack, duration, situation};
use super::workloads::RunArgs;

/// Jepsen-style fault injection and consistency checking for servers that implement etcd's v3 API
#[derive(Parser)]
#[command(version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Check durability across power cuts: SIGKILL under load, on a file system that drops unsynced
    /// writes
    PowerCut {
        #[command(flatten)]
        crash: CrashArgs,
        /// Number of power cuts under load
        #[arg(long, default_value_t = 200)]
        cuts: usize,
        /// Durability model for directory entries [default: journal; strict for kelson]
        #[arg(long, value_enum)]
        dirs: Option<Dirs>,
        /// Make fsync a no-op, as a negative control: the run must be invalid for any server
        #[arg(long)]
        lying_sync: bool,
    },
    /// Check durability across process crashes: SIGKILL under load, on a real file system
    Kill {
        #[command(flatten)]
        crash: CrashArgs,
        /// Number of kills under load
        #[arg(long, default_value_t = 50)]
        kills: usize,
    },
    /// Run scripted fault scenarios: full, failing or slow disks, corrupt files, membership edge
    /// cases and more
    Faults {
        #[command(flatten)]
        target: TargetArgs,
        /// Run only this scenario; may be repeated
        #[arg(long, value_parser = situation)]
        only: Vec<FaultScenario>,
        /// Output directory [default: a new one in ./runs, or in a checkout's jepsen/runs]
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// Apply seeded operator actions to kelson's files: a restart must serve every write, or fail
    /// without changing anything, and --self-heal must not prevent a recovery
    #[command(after_help = OPERATOR_EXAMPLES)]
    Operator {
        #[command(flatten)]
        args: OperatorArgs,
    },
    /// Measure how three kelson members with --self-heal repair themselves under a write load
    Repair {
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Migrate a cluster to kelson by each method, under load and kills, and check the history
    Migrate {
        #[command(flatten)]
        args: MigrateArgs,
    },
    /// Run workloads against a server or cluster, optionally with nemeses, and check the history
    Run {
        #[command(flatten)]
        run: RunArgs,
    },
    /// Run a suite of cluster tests with faults: `smoke` (about 15 minutes), `nightly` (two hours),
    /// `pressure` or `recovery` (about ten minutes each), or `endurance` (for --time)
    #[command(after_help = SUITE_EXAMPLES)]
    Suite {
        /// The suite to run
        #[arg(value_enum)]
        suite: SuiteName,
        #[command(flatten)]
        target: TargetArgs,
        /// Run only these entries of smoke or nightly: printed numbers, workloads or `pipelined`.
        /// For pressure: printed names, or `short`. For recovery: prefixes of printed names
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
        /// Use mutual TLS for client and peer connections
        #[arg(long)]
        tls: bool,
        /// Offset added to the seed of every run
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Durability model for directory entries on chaosfs [default: journal; strict for kelson]
        #[arg(long, value_enum)]
        dirs: Option<Dirs>,
        /// Output directory for all runs [default: a new one in ./runs, or in a checkout's jepsen/runs]
        #[arg(long)]
        out: Option<PathBuf>,
        /// Override the workload duration of each run, such as 20s
        #[arg(long, value_parser = duration)]
        each: Option<Duration>,
        /// Maximum extra time of each run of smoke or nightly [default: 90s for faults that have not
        /// taken effect yet; the api workload's script runs in full]
        #[arg(long, value_parser = duration)]
        overtime: Option<Duration>,
        #[command(flatten)]
        endurance: EnduranceArgs,
    },
    /// Summarize stored runs: totals, faults by workload, availability and a comparison of targets
    #[command(after_help = REPORT_EXAMPLES)]
    Report {
        /// Run directories, or directories that contain them
        #[arg(required = true)]
        dirs: Vec<PathBuf>,
        /// Print JSON instead of text
        #[arg(long)]
        json: bool,
        /// Write an HTML report to this file
        #[arg(long)]
        html: Option<PathBuf>,
    },
    /// Validate the harness: it must detect targets with known bugs and pass correct targets under
    /// the same plans
    #[command(after_help = PROVE_EXAMPLES)]
    Prove {
        /// Run only cases whose names start with one of these prefixes
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
        /// Path to kelson with mutants, from: cargo build --features mutants
        /// --target-dir target/mutants
        #[arg(long)]
        binary: Option<PathBuf>,
        /// Path to etcd 3.7.5, for the known-good etcd cases and those with serializable reads or
        /// without fsync
        #[arg(long)]
        etcd: Option<PathBuf>,
        /// Path to etcd 3.5.0
        #[arg(long = "etcd-3-5-0")]
        etcd_3_5_0: Option<PathBuf>,
        /// Path to etcd 3.5.1
        #[arg(long = "etcd-3-5-1")]
        etcd_3_5_1: Option<PathBuf>,
        /// Run only the known-good targets
        #[arg(long, conflicts_with = "bad")]
        good: bool,
        /// Run only the known-bad targets
        #[arg(long)]
        bad: bool,
        /// Output directory for all runs [default: a new one in ./runs, or in a checkout's jepsen/runs]
        #[arg(long)]
        out: Option<PathBuf>,
        /// List the cases and exit
        #[arg(long)]
        list: bool,
    },
    /// Rerun the plan of a stored run several times and count the verdicts
    Replay {
        /// Directory of the stored run
        dir: PathBuf,
        /// Number of reruns
        #[arg(long, default_value_t = 5)]
        times: usize,
    },
    /// Minimize an invalid run: reduce its duration, faults, clients, keys and rate while it still
    /// fails
    #[command(after_help = SHRINK_EXAMPLES)]
    Shrink {
        /// Directory of the stored run
        dir: PathBuf,
        /// Attempts per candidate; one failing attempt counts as a reproduction
        #[arg(long, default_value_t = 3)]
        tries: u32,
        /// Time after which no new attempt is started
        #[arg(long, value_parser = duration, default_value = "1h")]
        budget: Duration,
        /// Output directory for the smallest failing run [default: DIR-shrunk]
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// Recheck a stored history with the current checkers and regenerate its report
    Check {
        /// Directory of the stored run
        dir: PathBuf,
    },
    /// Export a stored history for external checkers
    Export {
        /// Directory of the stored run
        dir: PathBuf,
        /// Write `history.edn`, for Elle and Knossos
        #[arg(long)]
        edn: bool,
        /// Write `porcupine.jsonl`, for the Porcupine checker in jepsen/porcupine
        #[arg(long)]
        porcupine: bool,
    },
    /// Overload a server with hostile clients and measure the latency of a well-behaved client
    #[command(after_help = SIEGE_EXAMPLES)]
    Siege {
        /// Plaintext client address of the leader, such as 127.0.0.1:2379. Test data is written to
        /// its store first
        endpoint: std::net::SocketAddr,
        /// Run only these attacks
        #[arg(long, value_delimiter = ',', value_parser = attack)]
        only: Vec<Attack>,
        /// Run the attacks concurrently instead of in sequence
        #[arg(long)]
        together: bool,
        /// Duration of each attack
        #[arg(long, value_parser = duration, default_value = "12s")]
        time: Duration,
        /// Process ID of the server, to monitor its memory
        #[arg(long)]
        pid: Option<u32>,
    },
    /// Benchmark the checkers on simulated histories
    BenchCheckers {
        /// Number of operations in the largest history
        #[arg(long, default_value_t = 1_000_000)]
        ops: usize,
    },
    /// Respond to every request with 403 (used by the `impostor` nemesis)
    #[command(hide = true)]
    Impostor {
        /// Address to listen on
        address: String,
    },
    /// Run one siege attack against a member (used by the `long-work`, `unread` and `flood`
    /// nemeses)
    #[command(hide = true)]
    Attack {
        /// Plaintext client address of the member
        server: std::net::SocketAddr,
        /// Name of the attack
        #[arg(value_parser = attack)]
        attack: Attack,
        /// Duration of the attack, in milliseconds
        milliseconds: u64,
    },
    /// Report which fault-injection features this host supports, and the fallbacks for the others
    Doctor,
}

/// Flags that only apply to `suite endurance`.
#[derive(Args)]
pub struct EnduranceArgs {
    /// endurance: keep starting new runs for this long, such as 90m
    #[arg(long, value_parser = duration)]
    pub time: Option<Duration>,
    /// endurance: cluster sizes to rotate through
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=7), default_values_t = [3, 5])]
    pub members: Vec<u32>,
    /// endurance: number of concurrent clients per run
    #[arg(long, default_value_t = 16)]
    pub clients: u32,
    /// endurance: total requests per second across all clients
    #[arg(long, default_value_t = 1200)]
    pub rate: u64,
    /// endurance: run kelson with --self-heal, and add wipes, spares or priorities to every run
    #[arg(long)]
    pub self_heal: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub enum SuiteName {
    /// Twelve runs of 40 s, one of 20 s, and the api workload for at least 120 s
    Smoke,
    /// Every workload five times, and four runs in a degraded environment, 90 s each
    Nightly,
    /// Members with 256 MiB of memory and small disks, and a store that fills 70% of either
    Pressure,
    /// Wipes of the members of grown clusters, and every way to restore them
    Recovery,
    /// Cycle through all workloads and faults for `--time`; resumes after any runs in `--out`
    Endurance,
}
