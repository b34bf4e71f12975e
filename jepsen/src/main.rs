//! The `jepsen` command. Exit codes: 0 valid, 1 invalid, 2 inconclusive or interrupted.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum};
use jepsen::chaosfs::Directories;
use jepsen::cluster::namespaces;
use jepsen::doctor;
use jepsen::export;
use jepsen::history::files::History;
use jepsen::nemesis::impostor;
use jepsen::nemesis::schedule::{self, Kind as Nemesis, Schedule};
use jepsen::operator::{self, Action};
use jepsen::plan::Plan;
use jepsen::report::{RunDir, Verdict, campaign, overview};
use jepsen::run::faults::FaultScenario;
use jepsen::run::{
    chaos, crash, endurance, faults, load, migrate, pressure, prove, repair, shrink, single_member, suite,
};
use jepsen::siege::{self, Attack};
use jepsen::storage::Storage;
use jepsen::target::Template;
use jepsen::tls::Credentials;
use jepsen::workload::Kind;

/// Jepsen-style fault injection and consistency checking for servers that implement etcd's v3 API
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check durability across power cuts: SIGKILL under load, on a file system that drops unsynced
    /// writes
    PowerCut {
        #[command(flatten)]
        crash: CrashArgs,
        /// Number of power cuts under load
        #[arg(long, default_value_t = 200)]
        cuts: usize,
        /// Durability model for directory entries [default: strict; journal for etcd]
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
        /// Output directory [default: a new one in jepsen/runs]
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
    /// Run a suite of cluster tests with faults: `smoke` (under ten minutes), `nightly` (two hours),
    /// `pressure` (about ten minutes) or `endurance` (for --time)
    #[command(after_help = SUITE_EXAMPLES)]
    Suite {
        /// The suite to run
        #[arg(value_enum)]
        suite: SuiteName,
        #[command(flatten)]
        target: TargetArgs,
        /// Run only these entries of smoke or nightly: printed numbers, workloads or `pipelined`.
        /// For pressure: printed names, or `short`
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
        /// Use mutual TLS for client and peer connections
        #[arg(long)]
        tls: bool,
        /// Offset added to the seed of every run
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Durability model for directory entries on chaosfs [default: strict; journal for etcd]
        #[arg(long, value_enum)]
        dirs: Option<Dirs>,
        /// Output directory for all runs [default: a new one in jepsen/runs]
        #[arg(long)]
        out: Option<PathBuf>,
        /// Override the workload duration of each run, such as 20s
        #[arg(long, value_parser = duration)]
        each: Option<Duration>,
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
        /// Path to etcd 3.7.3, for the known-good etcd cases and those with serializable reads or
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
        /// Output directory for all runs [default: a new one in jepsen/runs]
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
        /// Time after which no new candidate is started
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

const OPERATOR_EXAMPLES: &str = "\
Examples:
  jepsen operator --seeds 0..2000 --etcd ~/.cache/kelson-peers
  jepsen operator --seeds 17..18 --verbose --keep          Replays one sequence
  jepsen operator --actions delete,truncate --members 1
  jepsen operator --actions late-mount --jobs 4            With and without --self-heal

Exit code: 0 when every sequence passed, 1 after a violation, 2 when only the harness failed.";

const PROVE_EXAMPLES: &str = "\
Examples:
  jepsen prove                             # every mutant, and the same build without any
  jepsen prove --only no-log-sync,vote     # selected cases
  jepsen prove --bad --etcd PATH --etcd-3-5-0 PATH --etcd-3-5-1 PATH
  jepsen prove --good --etcd ~/.cache/kelson-peers/etcd
  jepsen prove --list

Exit code: 0 if every known-bad target was detected and every known-good target is valid;
2 if the only problems were harness failures or ineffective faults; 1 otherwise.";

const REPORT_EXAMPLES: &str = "Examples:
  jepsen report runs/endurance-1
  jepsen report runs/endurance-1 runs/endurance-2 --html report.html
  jepsen report runs/kelson runs/etcd --json    # compare targets on the plans that both ran";

const SUITE_EXAMPLES: &str = "Examples:
  jepsen suite smoke --binary target/debug/kelson --each 20s
  jepsen suite smoke --only 3,lease
  jepsen suite nightly --target etcd
  jepsen suite pressure --only readers,garbage
  jepsen suite endurance --time 90m --members 3,5 --seed 7 --out runs/endurance-7
  jepsen suite endurance --time 8h --out runs/endurance-7      # resume after the stored runs

Exit code: 0 if all runs are valid; 1 if a run is invalid; 2 if a run is inconclusive or the
suite's coverage criteria are not met.";

const SIEGE_EXAMPLES: &str = "\
Attacks: read-txns, write-txns, compares, lists, unread-lists, settings, metrics, unread-metrics,
snapshots, unread-statuses, connections, peers-port, strangers, unfinished, unread-watches, cancels

Examples:
  jepsen siege 127.0.0.1:2379 --pid $(pidof kelson)
  jepsen siege 127.0.0.1:2379 --only lists,metrics --together --time 30s

Exit code: 0 if the term did not change and the well-behaved client was served in time
(p99 250 ms, maximum 1 s); 2 if an attack could not connect; 1 otherwise.";

const SHRINK_EXAMPLES: &str = "Examples:
  jepsen shrink runs/endurance-1/0042-register-3
  jepsen shrink DIR --tries 5 --budget 20m --out runs/small
  jepsen replay runs/small --times 10            # measure how often the smallest plan fails

Exit code: 0 if the failure was reproduced and shrunk; 2 if it was never reproduced.";

#[derive(Args)]
struct RepairArgs {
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
    /// Output directory [default: a new one in jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
}

impl RepairArgs {
    fn options(self) -> std::io::Result<repair::Options> {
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
struct MigrateArgs {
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
    /// Output directory [default: a new one in jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
}

impl MigrateArgs {
    fn options(self) -> std::io::Result<migrate::Options> {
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
struct OperatorArgs {
    /// Seed range, such as 0..2000 (end exclusive); each seed is one sequence
    #[arg(long, value_parser = seeds, default_value = "0..200")]
    seeds: Range<u64>,
    /// Number of concurrent sequences; they mostly wait, so use several per core
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), default_value_t = 6)]
    jobs: u16,
    /// Path to the kelson binary [default: target/release/kelson]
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
    verbose: bool,
}

impl OperatorArgs {
    fn options(self) -> std::io::Result<operator::Options> {
        let binary = self.binary.map_or_else(|| jepsen::target::binary_of("kelson"), Ok)?;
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

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse::<u64>().ok()?..to.parse::<u64>().ok()?));
    range.filter(|range| !range.is_empty()).ok_or_else(|| "expected FROM..TO, with FROM below TO".to_owned())
}

fn cluster_size(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|size| matches!(size, 1 | 3)).ok_or_else(|| "expected 1 or 3".to_owned())
}

fn action(name: &str) -> Result<Action, String> {
    let names = || Action::ALL.iter().map(|action| action.name()).collect::<Vec<_>>().join(", ");
    Action::ALL
        .iter()
        .copied()
        .find(|action| action.name() == name)
        .ok_or_else(|| format!("expected one of: {}", names()))
}

/// Flags that only apply to `suite endurance`.
#[derive(Args)]
struct EnduranceArgs {
    /// endurance: keep starting new runs for this long, such as 90m
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    /// endurance: cluster sizes to rotate through
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=7), default_values_t = [3, 5])]
    members: Vec<u32>,
    /// endurance: number of concurrent clients per run
    #[arg(long, default_value_t = 16)]
    clients: u32,
    /// endurance: total requests per second across all clients
    #[arg(long, default_value_t = 1200)]
    rate: u64,
    /// endurance: run kelson with --self-heal, and add wipes, spares or priorities to every run
    #[arg(long)]
    self_heal: bool,
}

#[derive(Args)]
struct RunArgs {
    /// Name of the workload, or `all`
    #[arg(long, default_value = "all")]
    workload: String,
    /// Duration of the workload, such as 20s or 2m
    #[arg(long, value_parser = duration, default_value = "20s")]
    time: Duration,
    /// Test members that are already running, such as 127.0.0.1:2379; the store must be empty
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// CA certificate (PEM) for TLS endpoints
    #[arg(long, requires = "endpoints")]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM) for endpoints that require one
    #[arg(long, requires_all = ["cacert", "key"])]
    cert: Option<PathBuf>,
    /// Private key (PEM) for --cert
    #[arg(long, requires = "cert")]
    key: Option<PathBuf>,
    /// Server to start: `kelson`, `etcd`, or the path of a binary that accepts etcd's flags
    #[arg(long, default_value = "kelson")]
    target: String,
    /// Override the path of the target's binary
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Extra argument for the server; may be repeated
    #[arg(long = "etcd-args", allow_hyphen_values = true)]
    arguments: Vec<String>,
    /// Conditions of kelson's storage
    #[arg(long, value_enum, value_delimiter = ',')]
    storage: Option<Vec<Storage>>,
    /// Start a cluster of this size, with each member in its own network namespace
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7))]
    members: Option<u32>,
    /// Use mutual TLS for client and peer connections, with certificates generated for the run
    #[arg(long, requires = "members")]
    tls: bool,
    /// Delay all traffic between members by this many milliseconds in each direction, plus up to
    /// 50% of jitter. Uses proxies instead of network namespaces
    #[arg(long, requires = "members")]
    link_delay_ms: Option<u64>,
    /// Faults to inject: a list of nemeses, `all`, or `swarm` for a random subset chosen by the
    /// seed
    #[arg(long, value_delimiter = ',')]
    nemesis: Vec<String>,
    /// Durability model for directory entries on chaosfs [default: strict; journal for etcd]
    #[arg(long, value_enum)]
    dirs: Option<Dirs>,
    /// Seed for the requests and the fault schedule
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 10)]
    clients: u32,
    /// Total requests per second across all clients
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// Number of watchers, for workloads that use watches
    #[arg(long, default_value_t = 50)]
    readers: usize,
    /// Client request timeout, in milliseconds
    #[arg(long, default_value_t = load::DEADLINE.as_millis() as u64)]
    deadline_ms: u64,
    /// Send serializable reads but check them as linearizable, as a negative control: the run
    /// should be invalid
    #[arg(long)]
    serializable_reads: bool,
    /// Environment variable for the server, as NAME=VALUE; may be repeated
    #[arg(long, value_parser = variable)]
    env: Vec<(String, String)>,
    /// Maximum number of keys that a client uses at a time (register, append and wr only)
    #[arg(long)]
    keys: Option<u64>,
    /// Take the faults from this schedule.json instead of generating them from the seed
    #[arg(long)]
    schedule: Option<PathBuf>,
    /// Output directory, with a subdirectory per workload if there are several [default: a new one
    /// in jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
}

impl RunArgs {
    fn template(&self) -> std::io::Result<Template> {
        let target = self.binary.as_ref().map_or(self.target.clone(), |binary| binary.display().to_string());
        let template = Template::new(&target, self.arguments.clone())?;
        let link_delay_ms = self.link_delay_ms.unwrap_or(0);
        Ok(Template {
            environment: self.env.clone(),
            tls: self.tls,
            link_delay_ms,
            storage: self.storage.clone(),
            ..template
        })
    }

    fn credentials(&self) -> anyhow::Result<Option<Credentials>> {
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        self.cacert.as_ref().map(|ca| Credentials::read(ca, identity)).transpose()
    }

    /// Returns the endpoints as URLs. An endpoint without a scheme uses TLS if `--cacert` is set.
    fn endpoints(&self) -> anyhow::Result<Vec<String>> {
        let scheme = if self.cacert.is_some() { "https" } else { "http" };
        let url = |endpoint: &String| match endpoint.contains("://") {
            true => endpoint.clone(),
            false => format!("{scheme}://{endpoint}"),
        };
        let all: Vec<String> = self.endpoints.iter().map(url).collect();
        let secured = all.iter().any(|endpoint| endpoint.starts_with("https://"));
        anyhow::ensure!(!secured || self.cacert.is_some(), "https:// endpoints require --cacert");
        Ok(all)
    }

    fn schedule(&self) -> anyhow::Result<Option<Schedule>> {
        let read = |path: &PathBuf| {
            let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            serde_json::from_slice(&bytes).with_context(|| path.display().to_string())
        };
        self.schedule.as_ref().map(read).transpose()
    }
}

/// Loads the arguments and the fault schedule of a stored run.
fn stored(dir: &std::path::Path) -> anyhow::Result<RunArgs> {
    let plan = History::read_plan(dir)?;
    anyhow::ensure!(!plan.arguments.is_empty(), "{}: plan.json does not record the run's arguments", dir.display());
    let workload = plan.workload;
    let words = std::iter::once("jepsen".to_owned()).chain(plan.arguments);
    let Command::Run { run: mut args } = Cli::try_parse_from(words)?.command else {
        anyhow::bail!("{}: not created by `jepsen run`", dir.display());
    };
    // The stored arguments may say `--workload all`.
    args.workload = workload;
    args.schedule = Some(dir.join(chaos::SCHEDULE)).filter(|path| path.exists());
    Ok(args)
}

async fn shrink_run(
    dir: &std::path::Path,
    tries: u32,
    budget: Duration,
    out: Option<PathBuf>,
) -> anyhow::Result<Verdict> {
    let (args, checkers) = (stored(dir)?, shrink::checkers(dir)?);
    move_into_namespace()?;
    let members = args
        .members
        .ok_or_else(|| anyhow::anyhow!("{}: only runs started with --members can be shrunk", dir.display()))?;
    let entry = suite::Entry {
        workload: workload(&args.workload).map_err(anyhow::Error::msg)?,
        members,
        kinds: nemeses(&args.nemesis, args.seed, &args.template()?)?,
        time: args.time,
        seed: args.seed,
        clients: args.clients,
        rate: args.rate,
        readers: args.readers,
        keys: args.keys,
        schedule: Some(args.schedule()?.ok_or_else(|| anyhow::anyhow!("{}: schedule.json not found", dir.display()))?),
        deadline: Duration::from_millis(args.deadline_ms),
        serializable: args.serializable_reads,
        // Any snapshot flags of the original run are already in its stored arguments.
        installs: false,
        link_delay_ms: args.link_delay_ms.unwrap_or(0),
    };
    let out =
        out.unwrap_or_else(|| PathBuf::from(format!("{}-shrunk", dir.display().to_string().trim_end_matches('/'))));
    let template = args.template()?;
    let directories = rules(args.dirs, &template);
    shrink::run(shrink::Options { template, directories, entry, checkers, tries, budget, out }).await
}

fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Re-executes this binary in a new network namespace, unless it is already in one. On a host
/// without namespaces, the harness falls back to proxies on 127.0.0.0/8.
fn move_into_namespace() -> anyhow::Result<()> {
    let supported = doctor::namespaces();
    if let Err(why) = &supported {
        eprintln!("jepsen: {why}; using proxies on 127.0.0.0/8 instead of network namespaces");
    }
    if !namespaces::is_in_namespace() && supported.is_ok() {
        // Only returns on failure.
        namespaces::enter().map_err(|error| anyhow::anyhow!("cannot create a network namespace: {error}"))?;
    }
    Ok(())
}

/// Returns the entries of `kinds` that this host or the target does not support, each with the
/// reason.
fn unsupported(kinds: &[Nemesis], template: &Template) -> Vec<(Nemesis, String)> {
    let chaosfs = if kinds.iter().any(|kind| kind.needs_chaosfs()) { doctor::chaosfs() } else { Ok(()) };
    let lacks = |kind: Nemesis| match kind {
        Nemesis::Clock | Nemesis::SlowResolver if !template.loads_libraries() => {
            Some("the server is statically linked".to_owned())
        }
        Nemesis::SlowResolver => doctor::resolver().err(),
        Nemesis::Clock => doctor::faketime().err(),
        kind if kind.needs_chaosfs() => chaosfs.clone().err(),
        _ => None,
    };
    kinds.iter().filter_map(|kind| lacks(*kind).map(|why| (*kind, why))).collect()
}

/// Returns the fault kinds that this host and the target support. Prints each skipped kind, unless
/// it only applies to other targets.
fn supported(template: &Template) -> Vec<Nemesis> {
    // Rogue peers speak kelson's peer protocol and have no certificate. Hostile clients use
    // plaintext, and they test resource limits that only kelson guarantees.
    let is_kelson = template.is_kelson();
    let listens = !template.tls && is_kelson;
    let mut kinds: Vec<Nemesis> = Nemesis::ALL.into_iter().filter(|kind| listens || !kind.needs_plaintext()).collect();
    // etcd logs synchronously.
    kinds.retain(|kind| is_kelson || *kind != Nemesis::BlockedLog);
    // etcd takes any 403 from a peer's address as proof of its own removal, and exits.
    kinds.retain(|kind| is_kelson || *kind != Nemesis::Impostor);
    let lacking = unsupported(&kinds, template);
    for (kind, why) in &lacking {
        eprintln!("jepsen: skipping nemesis {}: {why} (see `jepsen doctor`)", kind.name());
    }
    kinds.into_iter().filter(|kind| lacking.iter().all(|(lacks, _)| lacks != kind)).collect()
}

/// Reruns a stored plan, writing each run to a sibling of `dir`.
async fn replay(dir: &std::path::Path, times: usize) -> anyhow::Result<Verdict> {
    stored(dir)?;
    move_into_namespace()?;
    let mut verdicts = Vec::new();
    for time in 1..=times {
        let mut args = stored(dir)?;
        args.out = Some(PathBuf::from(format!("{}-replay-{time}", dir.display().to_string().trim_end_matches('/'))));
        verdicts.push(run_workloads(args).await?);
    }
    let count = |verdict| verdicts.iter().filter(|one| **one == verdict).count();
    let (valid, invalid) = (count(Verdict::Valid), count(Verdict::Invalid));
    println!("replays: {times} ({valid} valid, {invalid} invalid, {} inconclusive)", times - valid - invalid);
    Ok(verdicts.into_iter().fold(Verdict::Valid, Verdict::worse))
}

/// Resolves the values of `--nemesis`.
fn nemeses(names: &[String], seed: u64, template: &Template) -> anyhow::Result<Vec<Nemesis>> {
    match names {
        [one] if one == "all" => Ok(supported(template)),
        [one] if one == "swarm" => Ok(schedule::swarm(&supported(template), seed)),
        names => {
            let known =
                || Nemesis::ALL.into_iter().chain(Nemesis::SELF_HEAL).map(Nemesis::name).collect::<Vec<_>>().join(", ");
            let of = |name: &String| {
                Nemesis::of(name)
                    .ok_or_else(|| anyhow::anyhow!("unknown nemesis {name}; expected one of: all, swarm, {}", known()))
            };
            let kinds = names.iter().map(of).collect::<anyhow::Result<Vec<_>>>()?;
            // A nemesis that was requested by name must not be skipped.
            if let Some((kind, why)) = unsupported(&kinds, template).first() {
                anyhow::bail!("nemesis {} is unavailable: {why} (see `jepsen doctor`)", kind.name());
            }
            Ok(kinds)
        }
    }
}

fn workload(name: &str) -> Result<Kind, String> {
    let names = || Kind::ALL.map(Kind::name).join(", ");
    Kind::of(name).ok_or_else(|| format!("unknown workload; expected one of: all, {}", names()))
}

fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 =
        number.parse().map_err(|_| "expected a whole number followed by s, m or h, such as 90s".to_owned())?;
    match unit {
        "" | "s" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(60 * number)),
        "h" => Ok(Duration::from_secs(3600 * number)),
        _ => Err("expected a whole number followed by s, m or h, such as 90s".into()),
    }
}

/// Prints the error that aborted a run and returns the verdict it implies.
fn report_abort(error: &anyhow::Error) -> Verdict {
    eprintln!("jepsen: {error:#}");
    Verdict::of_error(error)
}

/// Runs each workload on a fresh server or cluster. With `--endpoints`, only one workload can run,
/// because each needs an empty store. Returns an error for bad arguments; a failed run becomes a
/// verdict.
async fn run_workloads(args: RunArgs) -> anyhow::Result<Verdict> {
    let kinds = match args.workload.as_str() {
        "all" => Kind::ALL.to_vec(),
        name => vec![workload(name).map_err(anyhow::Error::msg)?],
    };
    anyhow::ensure!(
        args.endpoints.is_empty() || kinds.len() == 1,
        "--endpoints requires a single workload; choose one with --workload"
    );
    anyhow::ensure!(
        args.nemesis.is_empty() || args.members.is_some(),
        "--nemesis requires --members: faults can only be injected into a cluster that the harness starts"
    );
    if args.members.is_some() {
        move_into_namespace()?;
    }
    let (endpoints, credentials, schedule) = (args.endpoints()?, args.credentials()?, args.schedule()?);
    let starts = args.members.is_some() || endpoints.is_empty();
    let template = if starts { Some(args.template()?) } else { None };
    let faults = match (&template, args.members) {
        (Some(template), Some(_)) => nemeses(&args.nemesis, args.seed, template)?,
        _ => Vec::new(),
    };
    let mut worst = Verdict::Valid;
    for kind in &kinds {
        let several = kinds.len() > 1;
        let out = args.out.as_ref().map(|out| if several { out.join(kind.name()) } else { out.clone() });
        let options = load::Options {
            kind: *kind,
            endpoints: endpoints.clone(),
            credentials: credentials.clone(),
            target: args.endpoints.join(","),
            version: String::new(),
            sha256: String::new(),
            seed: args.seed,
            time: args.time,
            clients: args.clients,
            rate: args.rate,
            readers: args.readers,
            deadline: Duration::from_millis(args.deadline_ms),
            serializable: args.serializable_reads,
            keys: args.keys,
            nemeses: Vec::new(),
            kinds: Vec::new(),
            arguments: std::env::args().skip(1).collect(),
            out,
        };
        // The api workload restarts its server, which takes a cluster of at least one member.
        let done = match (&template, args.members.or((*kind == Kind::Api).then_some(1))) {
            (Some(template), Some(members)) => {
                let directories = rules(args.dirs, template);
                let (template, kinds, schedule) = (template.clone(), faults.clone(), schedule.clone());
                chaos::run(chaos::Options { template, members, kinds, schedule, directories, load: options }).await
            }
            (Some(template), None) => single_member::run(&template.on_other_ports()?, options).await,
            (None, _) => load::run(options).await,
        };
        // One aborted workload must not discard the verdicts of the others.
        let verdict = done.unwrap_or_else(|error| report_abort(&error));
        worst = worst.worse(verdict);
    }
    Ok(worst)
}

fn export_run(dir: &std::path::Path, edn: bool, porcupine: bool) -> anyhow::Result<Verdict> {
    anyhow::ensure!(edn || porcupine, "missing output format: pass --edn, --porcupine or both");
    let (history, out) = (History::read(dir)?, RunDir::open(dir)?);
    if edn {
        std::fs::write(out.join("history.edn"), export::edn(&history)?)?;
        println!("{}", out.join("history.edn").display());
    }
    if porcupine {
        out.write_lines("porcupine.jsonl", &export::porcupine(0, &history.ops))?;
        println!("{}", out.join("porcupine.jsonl").display());
    }
    Ok(Verdict::Valid)
}

fn check_again(dir: &std::path::Path) -> anyhow::Result<Verdict> {
    load::conclude(&History::read(dir)?, &RunDir::open(dir)?)
}

/// Default workload duration of each endurance run.
const ENDURANCE_EACH: Duration = Duration::from_secs(60);
/// Number of watchers in each endurance run.
const ENDURANCE_READERS: usize = 50;

fn report(dirs: &[PathBuf], json: bool, html: Option<&std::path::Path>) -> anyhow::Result<Verdict> {
    let runs = campaign::read(dirs)?;
    anyhow::ensure!(!runs.is_empty(), "no runs found in the given directories");
    if let Some(path) = html {
        std::fs::write(path, overview::render(&runs))?;
    }
    match json {
        true => println!("{:#}", campaign::json(&runs)),
        false => print!("{}", campaign::text(&runs)),
    }
    Ok(campaign::verdict(&runs))
}

#[derive(Args)]
struct TargetArgs {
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
}

impl TargetArgs {
    fn template(self) -> std::io::Result<Template> {
        let target = self.binary.map_or(self.target, |binary| binary.display().to_string());
        Ok(Template { storage: self.storage, ..Template::new(&target, self.arguments)? })
    }
}

fn attack(name: &str) -> Result<Attack, String> {
    let names = || Attack::ALL.map(Attack::name).join(", ");
    Attack::of(name).ok_or_else(|| format!("expected one of: {}", names()))
}

fn situation(name: &str) -> Result<FaultScenario, String> {
    let names = || FaultScenario::ALL.map(FaultScenario::name).join(", ");
    FaultScenario::ALL.into_iter().find(|one| one.name() == name).ok_or_else(|| format!("expected one of: {}", names()))
}

#[derive(Args)]
struct CrashArgs {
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
    /// Output directory [default: a new one in jepsen/runs]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Keep the history of every crash instead of only the last three
    #[arg(long)]
    keep_history: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum SuiteName {
    /// Twelve runs of 40 s and one of 20 s
    Smoke,
    /// Every workload five times, 90 s each
    Nightly,
    /// Members with 256 MiB of memory and small disks, and a store that fills 70% of either
    Pressure,
    /// Cycle through all workloads and faults for `--time`; resumes after any runs in `--out`
    Endurance,
}

#[derive(Clone, Copy, ValueEnum)]
enum Dirs {
    /// Durable only after an fsync of the directory (POSIX)
    Strict,
    /// Durable after any fsync (ext4, XFS)
    Journal,
}

/// Returns the requested durability model or the target's default. etcd needs `Journal`, because it
/// does not fsync the directories in which it creates entries.
fn rules(dirs: Option<Dirs>, template: &Template) -> Directories {
    match dirs {
        Some(Dirs::Strict) => Directories::Strict,
        Some(Dirs::Journal) => Directories::Journal,
        None if template.is_etcd() => Directories::Journal,
        None => Directories::Strict,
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
    fn options(self, crashes: usize) -> anyhow::Result<crash::Options> {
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

async fn run(command: Command) -> anyhow::Result<Verdict> {
    match command {
        Command::PowerCut { crash, cuts, dirs, lying_sync } => {
            let options = crash.options(cuts)?;
            let power = Some(rules(dirs, &options.template));
            crash::run(crash::Options { power, lying_sync, ..options }).await
        }
        Command::Kill { crash, kills } => crash::run(crash.options(kills)?).await,
        Command::Faults { target, only, out } => {
            let template = target.template()?;
            let situations = if only.is_empty() { FaultScenario::ALL.to_vec() } else { only };
            faults::run(template, &situations, out).await
        }
        Command::Operator { args } => {
            let is_verbose = args.verbose;
            jepsen::run::operator::run(args.options()?, is_verbose, None).await
        }
        Command::Repair { args } => {
            move_into_namespace()?;
            repair::run(args.options()?).await
        }
        Command::Migrate { args } => migrate::run(args.options()?).await,
        Command::Run { run } => run_workloads(run).await,
        Command::Suite { suite, target, only, tls, seed, dirs, out, each, endurance } => {
            if matches!(suite, SuiteName::Pressure) {
                pressure::enter_mount_namespace()?;
            }
            move_into_namespace()?;
            let template = Template { tls, ..target.template()? };
            let directories = rules(dirs, &template);
            let suite = match suite {
                SuiteName::Smoke => suite::Suite::Smoke,
                SuiteName::Nightly => suite::Suite::Nightly,
                SuiteName::Pressure => {
                    return pressure::run(pressure::Options { template, only, seed, each, out }).await;
                }
                SuiteName::Endurance => {
                    let mut supported = supported(&template);
                    anyhow::ensure!(only.is_empty(), "--only does not apply to the endurance suite");
                    let EnduranceArgs { time, members, clients, rate, self_heal } = endurance;
                    if self_heal {
                        // These two do by hand what the leader now does, and would race with it.
                        supported.retain(|kind| !matches!(kind, Nemesis::Member | Nemesis::Ghost));
                        supported.extend(Nemesis::SELF_HEAL);
                    }
                    let time =
                        time.ok_or_else(|| anyhow::anyhow!("the endurance suite requires --time, such as --time 90m"))?;
                    let each = each.unwrap_or(ENDURANCE_EACH);
                    let readers = ENDURANCE_READERS;
                    return endurance::run(endurance::Options {
                        template,
                        seed,
                        time,
                        each,
                        members,
                        clients,
                        rate,
                        readers,
                        directories,
                        supported,
                        out,
                    })
                    .await;
                }
            };
            let supported = supported(&template);
            suite::run(suite::Options { suite, only, template, seed, directories, supported, each, out }).await
        }
        Command::Prove { only, binary, etcd, etcd_3_5_0, etcd_3_5_1, good, bad, out, list } => {
            let mutants = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/mutants/debug/kelson");
            let binary = binary.unwrap_or_else(mutants);
            let good = if good || bad { Some(good) } else { None };
            let options = prove::Options { only, binary, etcd, etcd_3_5_0, etcd_3_5_1, good, out };
            if list {
                options.cases().iter().for_each(|case| println!("{case}"));
                return Ok(Verdict::Valid);
            }
            move_into_namespace()?;
            prove::run(options).await
        }
        Command::Report { dirs, json, html } => report(&dirs, json, html.as_deref()),
        Command::Replay { dir, times } => replay(&dir, times).await,
        Command::Shrink { dir, tries, budget, out } => shrink_run(&dir, tries, budget, out).await,
        Command::Check { dir } => check_again(&dir),
        Command::Export { dir, edn, porcupine } => export_run(&dir, edn, porcupine),
        Command::Siege { endpoint, only, together, time, pid } => {
            let attacks = if only.is_empty() { Attack::ALL.to_vec() } else { only };
            siege::run(siege::Options { server: endpoint, attacks, together, time, pid }).await
        }
        Command::BenchCheckers { ops } => {
            jepsen::check::bench::run(ops);
            Ok(Verdict::Valid)
        }
        Command::Impostor { address } => {
            impostor::serve(&address)?;
            Ok(Verdict::Valid)
        }
        Command::Attack { server, attack, milliseconds } => {
            siege::attack(server, attack, Duration::from_millis(milliseconds)).await?;
            Ok(Verdict::Valid)
        }
        Command::Doctor => Ok(doctor::run()),
    }
}

/// Returns true if this `/proc/PID/status` shows that SIGHUP is ignored, as it is under `nohup`.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

/// Waits for SIGHUP. Never completes if the signal is ignored.
async fn wait_for_sighup() {
    let ignored = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
    if !ignored && let Ok(mut hangup) = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()) {
        hangup.recv().await;
    } else {
        std::future::pending::<()>().await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Cli::parse().command;
    let mut terminate = match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(error) => {
            eprintln!("jepsen: {error}");
            return ExitCode::from(2);
        }
    };
    // A signal drops the run, which kills its servers and unmounts its file systems.
    let result = tokio::select! {
        result = run(command) => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("terminated")),
        // The terminal is gone, so print nothing.
        () = wait_for_sighup() => return ExitCode::from(Verdict::Inconclusive.exit_code()),
    };
    match result {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => ExitCode::from(report_abort(&error).exit_code()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_sighup_is_detected() {
        assert!(ignores_hangup("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\n"));
    }

    #[test]
    fn siege_help_lists_every_attack() {
        let (attacks, _) = SIEGE_EXAMPLES.split_once("\n\n").expect("examples follow");
        let named: Vec<&str> = attacks.trim_start_matches("Attacks: ").split([',', '\n']).map(str::trim).collect();
        assert!(Attack::ALL.iter().all(|attack| named.contains(&attack.name())), "{named:?}");
    }
}
