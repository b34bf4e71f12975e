//! The `run` command.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use jepsen::chaosfs::TornPages;
use jepsen::nemesis::lane::OVERTIME_MAX;
use jepsen::nemesis::schedule::Schedule;
use jepsen::report::Verdict;
use jepsen::run::{chaos, load, single_member};
use jepsen::storage::Storage;
use jepsen::target::Template;
use jepsen::tls::Credentials;
use jepsen::workload::Kind;

use super::arguments::{Dirs, rules};
use super::host::{move_into_namespace, nemeses};
use super::values::{duration, variable, workload};

/// The lower bound of the default `--overtime`.
const OVERTIME_MIN: Duration = Duration::from_secs(10);

#[derive(Args)]
pub struct RunArgs {
    /// Name of the workload, or `all`
    #[arg(long, default_value = "all")]
    pub workload: String,
    /// Duration of each workload, such as 20s or 2m
    #[arg(long, value_parser = duration, default_value = "20s")]
    pub time: Duration,
    /// Maximum extra time for faults that have not taken effect yet, and for the api workload's script
    /// [default: for faults, half of --time, from 10s to 90s; the script runs in full]
    #[arg(long, value_parser = duration)]
    pub overtime: Option<Duration>,
    /// Test members that are already running, such as 127.0.0.1:2379; the store must be empty
    #[arg(long, value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// CA certificate (PEM) for TLS endpoints
    #[arg(long, requires = "endpoints")]
    pub cacert: Option<PathBuf>,
    /// Client certificate (PEM) for endpoints that require one
    #[arg(long, requires_all = ["cacert", "key"])]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) for --cert
    #[arg(long, requires = "cert")]
    pub key: Option<PathBuf>,
    /// Server to start: `kelson`, `etcd`, or the path of a binary that accepts etcd's flags
    #[arg(long, default_value = "kelson")]
    pub target: String,
    /// Override the path of the target's binary
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// Extra argument for the server; may be repeated
    #[arg(long = "etcd-args", allow_hyphen_values = true)]
    pub arguments: Vec<String>,
    /// Conditions of kelson's storage
    #[arg(long, value_enum, value_delimiter = ',')]
    pub storage: Option<Vec<Storage>>,
    /// Damage to pages that a power cut interrupts [default: sectors; garbage for kelson]
    #[arg(long, value_enum)]
    pub torn_pages: Option<TornPages>,
    /// Start a cluster of this size, with each member in its own network namespace
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub members: Option<u32>,
    /// Use mutual TLS for client and peer connections, with certificates generated for the run
    #[arg(long, requires = "members")]
    pub tls: bool,
    /// Delay all traffic between members by this many milliseconds in each direction, plus up to
    /// 50% of jitter. Uses proxies instead of network namespaces
    #[arg(long, requires = "members")]
    pub link_delay_ms: Option<u64>,
    /// Faults to inject: a list of nemeses, `all`, or `swarm` for a random subset chosen by the
    /// seed
    #[arg(long, value_delimiter = ',')]
    pub nemesis: Vec<String>,
    /// Durability model for directory entries on chaosfs [default: journal; strict for kelson]
    #[arg(long, value_enum)]
    pub dirs: Option<Dirs>,
    /// Seed for the requests and the fault schedule
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 10)]
    pub clients: u32,
    /// Total requests per second across all clients
    #[arg(long, default_value_t = 500)]
    pub rate: u64,
    /// Number of watchers, for workloads that use watches
    #[arg(long, default_value_t = 50)]
    pub readers: usize,
    /// Client request timeout, in milliseconds
    #[arg(long, default_value_t = load::DEADLINE.as_millis() as u64)]
    pub deadline_ms: u64,
    /// Send serializable reads but check them as linearizable, as a negative control: the run
    /// should be invalid
    #[arg(long)]
    pub serializable_reads: bool,
    /// Environment variable for the server, as NAME=VALUE; may be repeated
    #[arg(long, value_parser = variable)]
    pub env: Vec<(String, String)>,
    /// Maximum number of keys that a client uses at a time (register, append and wr only)
    #[arg(long)]
    pub keys: Option<u64>,
    /// Take the faults from this schedule.json instead of generating them from the seed
    #[arg(long)]
    pub schedule: Option<PathBuf>,
    /// Output directory, with a subdirectory per workload if there are several [default: a new one
    /// in ./runs, or in a checkout's jepsen/runs]
    #[arg(long)]
    pub out: Option<PathBuf>,
}

impl RunArgs {
    pub fn template(&self) -> std::io::Result<Template> {
        let target = self.binary.as_ref().map_or(self.target.clone(), |binary| binary.display().to_string());
        let template = Template::new(&target, self.arguments.clone())?;
        let link_delay_ms = self.link_delay_ms.unwrap_or(0);
        Ok(Template {
            environment: self.env.clone(),
            tls: self.tls,
            link_delay_ms,
            storage: self.storage.clone(),
            torn_pages: self.torn_pages,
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

    pub fn schedule(&self) -> anyhow::Result<Option<Schedule>> {
        let read = |path: &PathBuf| {
            let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            serde_json::from_slice(&bytes).with_context(|| path.display().to_string())
        };
        self.schedule.as_ref().map(read).transpose()
    }
}

/// Prints the error that aborted a run and returns the verdict it implies.
pub fn report_abort(error: &anyhow::Error) -> Verdict {
    eprintln!("jepsen: {error:#}");
    Verdict::of_error(error)
}

/// Runs each workload on a fresh server or cluster. With `--endpoints`, only one workload can run,
/// because each needs an empty store. Returns an error for bad arguments; a failed run becomes a
/// verdict.
pub async fn run_workloads(args: RunArgs) -> anyhow::Result<Verdict> {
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
    if kinds.len() > 1 {
        println!("running {} workloads of {} s each; --workload selects one", kinds.len(), args.time.as_secs());
    }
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
            overtime: args.overtime,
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
                let overtime = (args.time / 2).clamp(OVERTIME_MIN, OVERTIME_MAX);
                let options = chaos::Options { template, members, kinds, schedule, directories, load: options };
                chaos::run_with_overtime(options, overtime).await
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
