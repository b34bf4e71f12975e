//! Runs one workload against running servers. It drives the clients, watchers, change collectors
//! and nemeses, records the history, and checks it.
//!
//! A run always terminates: the workload has a fixed duration, and the final reads have time
//! limits.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;

use super::state::FIRST_SAMPLER_PROCESS;
pub use super::state::RunState;
use super::watchers::{Collected, collect, read};
use crate::api::{BUILT_IN_KEYS, Checker, Driver, HORIZON, is_new_store, over_channels};
use crate::check::finding::{Finding, Judgement};
use crate::check::judge::{explain, judge, worst};
use crate::check::live::Live;
use crate::check::liveness::{self, RECOVERED};
use crate::check::revisions::resolve_rejections;
use crate::check::watch::is_stalled;
use crate::client::{Client, GUEST, ROOT};
use crate::cluster::Cluster;
use crate::history::files::{History, Plan};
use crate::history::op::{Op, Outcome, Reply, Request, prefix_end};
use crate::history::stream::first_gap;
use crate::nemesis::{Nemesis, Windows};
use crate::overload::OverloadMonitor;
use crate::progress;
use crate::report::coverage::Gaps;
use crate::report::tally::Tally;
use crate::report::{RunDir, Verdict};
use crate::rng::Rng;
use crate::siege;
use crate::target::{ServerFailed, is_kelson_version};
use crate::tls::Credentials;
use crate::workload::script::{Script, Step};
use crate::workload::{Kind, permissions, reader};

/// Default request timeout. A request that times out is indeterminate.
pub const DEADLINE: Duration = Duration::from_secs(3);
/// Prefix of the keys with which the pressure suite fills the store. No workload uses it.
pub(super) const BALLAST_PREFIX: &str = "ballast/";
/// Timeout of the final reads.
const FINAL_DEADLINE: Duration = Duration::from_secs(15);
/// Backoff after a failed or indeterminate request, because the server may be down.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Interval between status polls of a member.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// A run with fewer acknowledged client writes is inconclusive.
const WRITTEN_MIN: usize = 20;
/// First process number of the final reads.
const FIRST_FINAL_READ_PROCESS: u32 = 30_000;
/// Time to wait, after healing, for the members to respond and to converge.
const RECOVER_MAX: Duration = Duration::from_secs(40);
/// Time to wait, after the workload, for unrenewed leases to expire. By then `check::lease` reports
/// any remaining lease as never expiring.
const LEASES_MAX: Duration = Duration::from_secs(20);
/// One second in nanoseconds.
const SECOND: u64 = 1_000_000_000;
/// Delay between watcher starts, so that some start after a compaction.
const READER_STAGGER: Duration = Duration::from_millis(100);

/// Options of a workload run.
pub struct Options {
    /// The workload.
    pub kind: Kind,
    /// Members, as `http://host:port` or `https://host:port`.
    pub endpoints: Vec<String>,
    /// The clients' TLS identity and trusted CA, if the members use TLS.
    pub credentials: Option<Credentials>,
    /// The target's name, for the report.
    pub target: String,
    /// The target's `--version` output. Empty if unknown.
    pub version: String,
    /// The SHA-256 of the target's binary. Empty if unknown.
    pub sha256: String,
    /// Seed for the requests.
    pub seed: u64,
    /// Duration of the workload.
    pub time: Duration,
    /// The user's limit on the extra time for faults and for the `api` script.
    pub overtime: Option<Duration>,
    /// Number of clients.
    pub clients: u32,
    /// Maximum requests per second across all clients.
    pub rate: u64,
    /// Number of watchers, if the workload uses watches.
    pub readers: usize,
    /// Client request timeout. See [`DEADLINE`].
    pub deadline: Duration,
    /// Sends serializable reads but checks them as linearizable, as a negative control.
    pub serializable: bool,
    /// Number of keys in use at a time, if the workload supports the setting. `None` selects its
    /// default.
    pub keys: Option<u64>,
    /// The nemeses that run during the workload.
    pub nemeses: Vec<Box<dyn Nemesis>>,
    /// Fault kinds that must each take effect, or the run is inconclusive.
    pub kinds: Vec<String>,
    /// Command-line arguments that reproduce the run.
    pub arguments: Vec<String>,
    /// The output directory.
    pub out: Option<PathBuf>,
}

/// Runs a workload, then stores and checks its history.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let dir = RunDir::begin(options.out.as_deref(), options.kind.name(), options.seed)?;
    store(&record(options, None).await?, &dir)
}

/// Writes a history to `dir` and checks it.
pub(super) fn store(history: &History, dir: &RunDir) -> anyhow::Result<Verdict> {
    history.write(dir.path())?;
    let verdict = conclude(history, dir)?;
    println!("{}", dir.path().display());
    Ok(verdict)
}

/// Checks a history and writes the verdict and the HTML report to `dir`.
pub fn conclude(history: &History, dir: &RunDir) -> anyhow::Result<Verdict> {
    progress::set(format!("checking {} operations", history.ops.len()));
    let mut findings = judge(history);
    explain(&mut findings, history);
    // Count only puts. Status requests succeed even when clients are not served, and deletes
    // succeed on a full disk.
    let is_written = |op: &&Op| op.process < FIRST_SAMPLER_PROCESS && op.request.may_put() && op.reply().is_some();
    let written = history.ops.iter().filter(is_written).count();
    let verdict = match worst(&findings) {
        Judgement::Invalid => Verdict::Invalid,
        Judgement::Unknown => Verdict::Inconclusive,
        Judgement::Valid if written < WRITTEN_MIN => Verdict::Inconclusive,
        Judgement::Valid => Verdict::Valid,
    };
    let tally = Tally::of(history, &findings);
    let headline = format!("{} with seed {}: {verdict:?}; {tally}", history.plan.workload, history.plan.seed);
    println!("{headline}");
    findings.iter().for_each(|finding| println!("  {finding}"));
    if verdict == Verdict::Inconclusive && written < WRITTEN_MIN {
        println!("  only {written} writes were acknowledged, and a verdict needs {WRITTEN_MIN}");
    }
    let gaps = Gaps::of(history);
    gaps.store(dir)?;
    dir.write_json("verdict.json", &Outcomes { verdict, tally: &tally, findings: &findings })?;
    std::fs::write(dir.join("report.html"), crate::report::page::render(history, verdict, &findings, &gaps))?;
    if verdict == Verdict::Invalid {
        let Plan { disk_model, command, .. } = &history.plan;
        let invalid = findings.iter().filter(|finding| finding.judgement == Judgement::Invalid);
        let parts: Vec<String> = invalid.map(|finding| format!("{finding:#}")).collect();
        let text = format!("{headline}\n\n{}\n\n{disk_model}", parts.join("\n\n"));
        crate::report::failure::store(dir, text.trim_end(), command, &history.api)?;
        disk_model.lines().for_each(|line| println!("  {line}"));
        println!("  failure.txt and report.html in the run's directory explain the anomalies");
    }
    Ok(verdict)
}

#[derive(serde::Serialize)]
struct Outcomes<'a> {
    verdict: Verdict,
    tally: &'a Tally,
    findings: &'a [Finding],
}

/// Runs a workload and returns its history. The `api` workload restarts the members of `cluster`.
pub async fn record(options: Options, cluster: Option<Arc<Cluster>>) -> anyhow::Result<History> {
    let user = |name| options.credentials.clone().unwrap_or_default().of_user(name);
    let users = options.kind.has_users().then(|| (user(ROOT), user(GUEST)));
    let credentials = users.as_ref().map(|(root, _)| root).or(options.credentials.as_ref());
    let mut clients = Vec::new();
    for endpoint in &options.endpoints {
        clients.push(Client::connect(endpoint, credentials, DEADLINE).await.with_context(|| endpoint.clone())?);
    }
    let base = clients[0].head().await?;
    let mut left = clients[0].keys_between("\0", BALLAST_PREFIX, base).await?;
    left.extend(clients[0].keys_between(&prefix_end(BALLAST_PREFIX), "\0", base).await?);
    let built_in = left.extract_if(.., |kv| BUILT_IN_KEYS.contains(&kv.key.as_str())).count();
    left.retain(|kv| !kv.key.starts_with(siege::PREFIX));
    anyhow::ensure!(left.is_empty(), "a run requires an empty store, but the key count is {}", left.len());
    let is_api = options.kind == Kind::Api;
    anyhow::ensure!(
        !is_api || is_new_store(built_in, base),
        "the api workload requires a new cluster, but the revision is {base}"
    );
    anyhow::ensure!(
        !is_api || !clients[0].reports_metadata().await,
        "the api workload requires a new cluster, but this one has users, roles, leases or alarms"
    );
    if users.is_some() && !is_api {
        clients[0].enable_auth().await.context("the workload needs the Auth service, but creating its users failed")?;
    }
    let is_kelson = is_kelson_version(&options.version);
    if !is_kelson
        && matches!(options.kind, Kind::Lease | Kind::Lock | Kind::Election)
        && let Some(error) = clients[0].lack_of_leases().await
    {
        anyhow::bail!("the {} workload needs leases, which the server lacks: {error}", options.kind.name());
    }
    let run_state = RunState { serializable: options.serializable, ..RunState::new(base) };
    let windows = Windows::new(run_state.started, run_state.collected.clone());
    *run_state.live.lock() = (!is_api).then(|| Live::new(base));
    let rng = Rng::new(options.seed);
    let nodes = clients.len() as u32;
    let own = async |node: u32| Client::connect(&options.endpoints[node as usize], credentials, DEADLINE).await;

    let (stop_api, mut api_stopped) = tokio::sync::watch::channel(false);
    let mut api = None;
    if is_api {
        let channels = options.endpoints.iter().map(|url| Client::channel(url, credentials, DEADLINE));
        let transport = over_channels(channels.collect::<Result<_, _>>()?);
        let mut driver = Driver::new(transport, nodes, options.seed, Checker::new(HORIZON).tolerant().announcing());
        driver.needs_survey = !is_kelson;
        driver.needs_tokens = options.endpoints.iter().any(|url| url.starts_with("https:"));
        api = Some(super::api::Run::new(driver, nodes, options.rate, windows.clone(), cluster));
    }
    let pulse = OverloadMonitor::start(run_state.started);
    let mut collectors = JoinSet::new();
    let mut samplers = JoinSet::new();
    for node in 0..nodes {
        if !is_api {
            collectors.spawn(collect(own(node).await?, node, run_state.clone()));
        }
        samplers.spawn(sample(own(node).await?, node, run_state.clone()));
    }
    let time = match &mut api {
        Some(run) => run.begin(options.time, options.overtime).await?,
        None => options.time,
    };
    let api = api.map(|run| tokio::spawn(run.load(stop_api.clone())));
    let mut readers = JoinSet::new();
    let plans = reader::readers(options.kind, &mut rng.fork(2), options.readers);
    for (number, plan) in (0..).zip(plans) {
        let (node, run_state) = (number % nodes, run_state.clone());
        let client = match plan.is_congested {
            true => Client::connect_with_small_window(&options.endpoints[node as usize], credentials, DEADLINE).await?,
            false => own(node).await?,
        };
        readers.spawn(async move {
            tokio::time::sleep(READER_STAGGER * number).await;
            read(client, node, number, plan, run_state).await
        });
    }
    let (stop_nemeses, stop) = tokio::sync::watch::channel(false);
    let mut nemeses = JoinSet::new();
    for nemesis in options.nemeses {
        nemeses.spawn(nemesis.run(windows.clone(), stop.clone()));
    }
    let mut broken = !nemeses.is_empty();
    let interval = Duration::from_nanos(1_000_000_000 * u64::from(options.clients.max(1)) / options.rate.max(1));
    let mut drivers = JoinSet::new();
    let scripts = if is_api { 0 } else { options.clients.max(1) };
    for process in 0..scripts {
        let script = options.kind.script_on(process, rng.fork(1000 + u64::from(process)), options.keys);
        let node = process % nodes;
        let shown = users.as_ref().map(|(_, guest)| guest).filter(|_| permissions::is_guest(process)).or(credentials);
        let client = Client::connect(&options.endpoints[node as usize], shown, DEADLINE).await?;
        let client = client.with_deadline(options.deadline);
        drivers.spawn(drive(script, client, process, node, interval, run_state.clone()));
    }

    let mut monitor = JoinSet::new();
    monitor.spawn(super::monitor::follow(options.kind, time, run_state.clone(), windows.clone()));
    tokio::select! {
        () = tokio::time::sleep(time) => {}
        _ = api_stopped.changed() => {}
    }
    stop_nemeses.send_replace(true);
    while let Some(done) = nemeses.join_next().await {
        done.context("a nemesis panicked")?;
    }
    drop(monitor);
    *run_state.live.lock() = None;
    progress::set(format!("{}: waiting for the members to settle, and reading their final state", options.kind.name()));
    if let Some(why) = windows.failure() {
        anyhow::bail!("the run could not finish: {why}");
    }
    let mut steps = Vec::new();
    let mut pairs = None;
    if let Some(task) = api {
        stop_api.send_replace(true);
        let mut run = task.await.context("the api workload panicked")?;
        run.finish().await?;
        // After a mismatch an alarm may remain, so the cluster cannot be expected to take writes.
        broken = !run.has_failed();
        pairs = Some(run.pairs);
        steps = run.driver.history;
    }
    let mut ops: Vec<Op> = crate::history::api::operations(&steps).collect();
    let healed = if broken { run_state.now() } else { 0 };
    if broken {
        ops.extend(recover(&clients, &run_state).await?);
    }
    run_state.stop.store(true, Ordering::Relaxed);
    while let Some(done) = drivers.join_next().await {
        ops.extend(done.context("a client panicked")?);
    }
    while let Some(done) = samplers.join_next().await {
        ops.extend(done.context("a sampler panicked")?);
    }
    if let Some(prefix) = options.kind.leased() {
        ops.extend(wait_for_lease_expiry(&clients, prefix, &run_state).await);
    }
    let asked_from = run_state.now();
    // A member that made the `api` workload fail may be down.
    let readable = if is_api && !broken { &[] } else { &clients[..] };
    let finals = match final_reads(readable, options.kind, &run_state, healed).await {
        Ok(finals) => finals,
        Err(silent) => {
            let is_busy = pulse.end().iter().any(|second| (second + 1) * SECOND > asked_from);
            anyhow::ensure!(!is_busy, "the host was overloaded: {silent}");
            return Err(ServerFailed(silent).into());
        }
    };
    // Take the final revision from the final reads. Any acknowledged write above it is lost:
    // watches must not wait for it, and the checkers will report it.
    let shown = finals.iter().filter(|op| matches!(op.request, Request::Range(_))).filter_map(Op::reply);
    let head = shown.map(|reply| reply.rev).max().unwrap_or(run_state.head.load(Ordering::Relaxed));
    ops.extend(finals);
    run_state.stopped_at.store(run_state.now(), Ordering::Relaxed);
    run_state.settled.store(head, Ordering::Relaxed);
    let (mut entries, mut streams, mut missing) = (Vec::new(), Vec::new(), Vec::new());
    while let Some(done) = collectors.join_next().await {
        let Collected { entries: shown, compacted, behind } = done.context("a collector panicked")?;
        entries.extend(shown);
        missing.extend(
            compacted
                .iter()
                .map(|gone| format!("revisions {gone:?} were compacted before they were collected from a member")),
        );
        let late = behind
            .iter()
            .map(|one| format!("node {} delivered no events from revision {} on", one.node, one.watch.start_revision));
        missing.extend(late);
        streams.extend(behind);
    }
    while let Some(done) = readers.join_next().await {
        streams.extend(done.context("a watcher panicked")?);
    }
    missing.iter().for_each(|why| eprintln!("jepsen: excluded from the cross-member comparison: {why}"));
    ops.extend(windows.requests());
    ops.sort_by_key(|op| (op.end, op.id));
    resolve_rejections(&mut ops, &entries);
    streams.sort_by_key(|stream| stream.id);
    let plan = Plan {
        workload: options.kind.name().into(),
        seed: options.seed,
        nodes,
        clients: scripts.max(1),
        rate: options.rate,
        seconds: options.time.as_secs(),
        target: options.target,
        command: format!("jepsen {}", options.arguments.join(" ")),
        base,
        nemeses: options.kinds,
        healed,
        stopped: run_state.stopped_at.load(Ordering::Relaxed),
        arguments: options.arguments,
        version: options.version,
        sha256: options.sha256,
        disk_model: String::new(),
        busy: pulse.end(),
        pairs,
    };
    // The checkers need the complete revision log. A gap is a harness failure unless a member
    // skipped the revision or stalled, which is an anomaly in itself.
    if let Some(gap) = first_gap(base, head, &entries).filter(|_| !is_api) {
        let is_wrong = entries.iter().any(|entry| entry.rev == gap) || streams.iter().any(|one| is_stalled(one, &plan));
        anyhow::ensure!(is_wrong, "the revision log is incomplete from revision {gap} on: {}", missing.join("; "));
    }
    Ok(History { plan, ops, streams, entries, faults: windows.faults(), api: steps })
}

/// Drives one client until the workload stops.
pub(super) async fn drive(
    mut script: Box<dyn Script>,
    client: Client,
    process: u32,
    node: u32,
    interval: Duration,
    run_state: RunState,
) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut next = tokio::time::Instant::now();
    while !run_state.stopped() {
        let id = run_state.ids.fetch_add(1, Ordering::Relaxed);
        match script.next(id, run_state.now()) {
            Step::Wait(nanoseconds) => tokio::time::sleep(Duration::from_nanos(nanoseconds)).await,
            Step::Note(request, start) => {
                let outcome = Outcome::Ok { out: Reply::default() };
                ops.push(Op { id, process, node, start, end: run_state.now(), request, outcome });
            }
            Step::Send(request) => {
                let op = run_state.send_as(id, &client, process, node, request).await;
                script.learn(&op);
                let failed = op.is_unknown() || op.is_rejected();
                ops.push(op);
                if failed {
                    tokio::time::sleep(ERROR_BACKOFF).await;
                }
                next = (next + interval).max(tokio::time::Instant::now() - interval);
                tokio::time::sleep_until(next).await;
            }
        }
    }
    ops
}

pub(super) async fn sample(client: Client, node: u32, run_state: RunState) -> Vec<Op> {
    let mut ops = Vec::new();
    while !run_state.stopped() {
        ops.push(run_state.send(&client, FIRST_SAMPLER_PROCESS + node, node, Request::Status).await);
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
    ops
}

/// After healing, probes every member until it has served a linearizable read and a write. The
/// clients keep running.
pub(super) async fn recover(clients: &[Client], run_state: &RunState) -> anyhow::Result<Vec<Op>> {
    let mut asked = JoinSet::new();
    for (node, client) in (0..).zip(clients) {
        asked.spawn(recover_one(client.clone(), node, run_state.clone()));
    }
    let mut ops = Vec::new();
    while let Some(done) = asked.join_next().await {
        ops.extend(done.context("a recovery probe panicked")?);
    }
    Ok(ops)
}

async fn recover_one(client: Client, node: u32, run_state: RunState) -> Vec<Op> {
    let mut ops: Vec<Op> = Vec::new();
    let started = Instant::now();
    loop {
        let read = run_state.send(&client, FIRST_FINAL_READ_PROCESS + node, node, Request::get(RECOVERED)).await;
        // Values are unique, so that each change maps to exactly one request.
        let put = Request::put(RECOVERED, format!("{node} {}", ops.len()));
        let written = run_state.send(&client, FIRST_FINAL_READ_PROCESS + node, node, put).await;
        let is_healthy = read.reply().is_some() && written.reply().is_some();
        ops.extend([read, written]);
        if is_healthy || started.elapsed() > RECOVER_MAX {
            return ops;
        }
        tokio::time::sleep(STATUS_INTERVAL / 5).await;
    }
}

/// After keep-alives have stopped, polls the leased keys until none is left. Also samples the
/// leader, because a new leader refreshes all leases.
pub(super) async fn wait_for_lease_expiry(clients: &[Client], prefix: &str, run_state: &RunState) -> Vec<Op> {
    let (mut ops, started) = (Vec::new(), Instant::now());
    loop {
        let mut are_over = false;
        for (node, client) in (0..).zip(clients) {
            ops.push(run_state.send(client, FIRST_FINAL_READ_PROCESS + node, node, Request::Status).await);
            let read = run_state.send(client, FIRST_FINAL_READ_PROCESS + node, node, Request::list(prefix)).await;
            are_over |= read.reply().is_some_and(|reply| reply.kvs.is_empty());
            ops.push(read);
        }
        if are_over || started.elapsed() > LEASES_MAX {
            return ops;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

/// Performs linearizable final reads on every member and requests the hash at the latest revision.
/// After faults, repeats the hash requests until they agree.
///
/// Returns an error if a member does not respond in a fault-free run. After faults, the `liveness`
/// checker reports that instead.
pub(super) async fn final_reads(
    clients: &[Client],
    kind: Kind,
    run_state: &RunState,
    healed: u64,
) -> Result<Vec<Op>, String> {
    let mut ops = Vec::new();
    for (node, client) in (0..).zip(clients) {
        let client = client.clone().with_deadline(FINAL_DEADLINE);
        for request in kind.final_reads() {
            let asked = Instant::now();
            loop {
                let op = run_state.send(&client, FIRST_FINAL_READ_PROCESS + node, node, request.clone()).await;
                let silent = op.reply().is_none().then(|| format!("{:?}", op.outcome));
                ops.push(op);
                match silent {
                    Some(why) if healed == 0 && asked.elapsed() > FINAL_DEADLINE => {
                        return Err(format!("node {node} did not respond to the final reads: {why}"));
                    }
                    // Retry, because the leader may have just changed.
                    Some(_) if healed == 0 => tokio::time::sleep(STATUS_INTERVAL).await,
                    _ => break,
                }
            }
        }
    }
    let head = run_state.head.load(Ordering::Relaxed);
    let asked_from = run_state.now();
    loop {
        let before = ops.len();
        for (node, client) in (0..).zip(clients) {
            let client = client.clone().with_deadline(FINAL_DEADLINE);
            ops.push(run_state.send(&client, FIRST_FINAL_READ_PROCESS + node, node, Request::HashKv(head)).await);
        }
        let late = run_state.now() > asked_from + RECOVER_MAX.as_nanos() as u64;
        let (round, members) = (&ops[before..], clients.len());
        let settled = liveness::equal_hashes(round, members) || liveness::hashes_never_equal(round);
        if healed == 0 || late || settled || liveness::lacks_hashes(round) {
            return Ok(ops);
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}
