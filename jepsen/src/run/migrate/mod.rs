//! `jepsen migrate`: runs each migration method under load and kills, and checks the history that
//! the clients record across the cutover.

mod clients;
mod fixture;
mod methods;
mod router;
mod side;
mod switch;

use std::path::PathBuf;

use clap::ValueEnum;

use self::fixture::Fixture;
use super::load;
use crate::check::migration::{self, CUTOVER, FAILOVER};
use crate::history::files::Plan;
use crate::report::{RunDir, Verdict};
use crate::target::Template;

/// The shortest lease TTL, unless the method needs [`RENEWED_TTL_SECONDS`].
const TTL_SECONDS: u64 = 3;
/// The shortest lease TTL if `kelson migrate` has to renew the copy's leases. It outlasts a restart
/// of that process.
const RENEWED_TTL_SECONDS: u64 = 15;

/// A way to move a cluster's data and clients to kelson.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Method {
    /// Restart etcd's members as kelson with --migrate-from-etcd
    InPlace,
    /// Disconnect the clients, then save and restore a snapshot
    Snapshot,
    /// Replicate into a data directory, then --finish --fence
    Directory,
    /// Replicate into a running cluster, then --finish --fence
    Cluster,
    /// Lose the source of a lagging standby, then --finish --without-source
    Standby,
    /// Serve the clients through `kelson migrate`, and switch to the target and back
    Switch,
}

impl Method {
    fn name(self) -> String {
        self.to_possible_value().expect("no method is hidden").get_name().to_owned()
    }

    /// Returns the fault windows without which a run is inconclusive.
    fn required_faults(self) -> Vec<String> {
        let own: &[&str] = match self {
            Self::InPlace | Self::Snapshot => &[CUTOVER],
            Self::Directory | Self::Cluster => &[CUTOVER, fixture::KILL_MIGRATE, methods::KILL_FINISH],
            Self::Standby => &[FAILOVER, fixture::KILL_MIGRATE],
            Self::Switch => &[CUTOVER, fixture::KILL_MIGRATE, switch::KILL_SWITCH],
        };
        own.iter().chain(&[fixture::KILL_MEMBER]).map(|name| (*name).to_owned()).collect()
    }
}

/// Options of `jepsen migrate`.
pub struct Options {
    /// The server that has the data at first.
    pub source: Template,
    /// The binary that migrates the data and then serves it.
    pub kelson: Template,
    /// The methods to run. An empty list selects all that apply to the source.
    pub methods: Vec<Method>,
    /// Runs per method, with consecutive seeds.
    pub rounds: u16,
    /// Requests per second across the clients that write keys without leases.
    pub rate: u32,
    /// The seed of the first round.
    pub seed: u64,
    /// The output directory.
    pub out: Option<PathBuf>,
}

/// Runs the methods, prints a verdict for each run, and returns the worst one.
pub async fn run(mut options: Options) -> anyhow::Result<Verdict> {
    anyhow::ensure!(options.kelson.is_kelson(), "{} is not a kelson binary", options.kelson.binary.display());
    let is_from_kelson = options.source.is_kelson();
    let applies = |method: &Method| *method != Method::InPlace || !is_from_kelson;
    anyhow::ensure!(options.methods.iter().all(applies), "in-place needs etcd as the --source");
    if options.methods.is_empty() {
        options.methods = Method::value_variants().iter().copied().filter(applies).collect();
    }
    let root = RunDir::create(options.out.as_deref(), migration::WORKLOAD, options.seed)?;
    let mut worst = Verdict::Valid;
    for round in 0..options.rounds {
        let seed = options.seed.wrapping_add(round.into());
        for &method in &options.methods {
            let name = method.name();
            crate::progress::set(format!("migrating by {name}, round {} of {}", round + 1, options.rounds));
            let dir = RunDir::begin(Some(&root.join(&format!("{name}-{seed}"))), &name, seed)?;
            let verdict = run_method(&options, method, seed, &dir).await.unwrap_or_else(|error| {
                eprintln!("jepsen: {error:#}\nThe logs are in {}", dir.path().display());
                Verdict::of_error(&error)
            });
            println!("{verdict:?}: {name} with seed {seed}");
            worst = worst.worse(verdict);
        }
    }
    Ok(worst)
}

async fn run_method(options: &Options, method: Method, seed: u64, dir: &RunDir) -> anyhow::Result<Verdict> {
    let has_replica_mode = options.kelson.has_flag(&["snapshot", "restore"], "--replica");
    let has_switch = options.kelson.has_flag(&["migrate"], "--switch-to");
    anyhow::ensure!(method != Method::Switch || has_switch, "this kelson binary has no --switch-to");
    let ttl_seconds = match method {
        Method::Switch => RENEWED_TTL_SECONDS,
        Method::Cluster if !has_replica_mode => RENEWED_TTL_SECONDS,
        _ => TTL_SECONDS,
    };
    let settings = clients::Settings { seed, rate: options.rate, ttl_seconds };
    let mut fixture = Fixture::start(&options.source, &options.kelson, settings, dir).await?;
    match method {
        Method::InPlace => methods::in_place(&mut fixture).await?,
        Method::Snapshot => methods::snapshot(&mut fixture).await?,
        Method::Directory => methods::directory(&mut fixture).await?,
        Method::Cluster => methods::cluster(&mut fixture, has_replica_mode).await?,
        Method::Standby => methods::standby(&mut fixture).await?,
        Method::Switch => switch::there_and_back(&mut fixture).await?,
    }
    let mut history = fixture.finish().await?;
    let arguments = vec![
        "migrate".to_owned(),
        format!("--source={}", options.source.binary.display()),
        format!("--binary={}", options.kelson.binary.display()),
        format!("--only={}", method.name()),
        format!("--rate={}", options.rate),
        format!("--seed={seed}"),
    ];
    history.plan = Plan {
        workload: migration::WORKLOAD.into(),
        target: options.kelson.binary.display().to_string(),
        version: options.kelson.version(),
        sha256: options.kelson.sha256(),
        nemeses: method.required_faults(),
        command: format!("jepsen {}", arguments.join(" ")),
        arguments,
        ..history.plan
    };
    load::store(&history, dir)
}
