//! `jepsen suite pressure`: checks that members stay inside their memory limit and their disk while
//! the store fills 70% of either.
//!
//! A run is a list of steps on a new cluster with backups. `plans` has the lists, `fixture` the
//! cluster and the rules that hold in every step, and the other modules the steps.

mod ballast;
mod faults;
mod fixture;
mod mounts;
mod neighbours;
mod plans;
mod readers;
mod watchdog;
mod workloads;
mod writers;

use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use self::fixture::{Fixture, TimedOut};
use self::plans::{Plan, Step};
use crate::overload::OverloadMonitor;
use crate::report::{RunDir, Verdict};
use crate::target::Template;

const MIB: u64 = 1 << 20;
/// The `--memory-limit` of every member.
const MEMORY_LIMIT_BYTES: u64 = 256 * MIB;
/// Default duration of each general workload.
const WORKLOAD_TIME: Duration = Duration::from_secs(12);

/// Options of the suite.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// Names of runs, or `short`. Empty selects the full suite.
    pub only: Vec<String>,
    /// Seed for the values, the requests and the fault schedules.
    pub seed: u64,
    /// Overrides the duration of each general workload.
    pub each: Option<Duration>,
    /// The output directory.
    pub out: Option<PathBuf>,
}

/// Executes the runs in sequence and returns the worst verdict. `verdict.json` has the same form as
/// that of `jepsen faults`.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let plans = plans::select(&options.only)?;
    anyhow::ensure!(options.template.is_kelson(), "the pressure suite needs kelson's --memory-limit and --backup-dir");
    anyhow::ensure!(!options.template.tls, "--tls does not apply to the pressure suite");
    let dir = RunDir::begin(options.out.as_deref(), "suite-pressure", options.seed)?;
    let mut rows = Vec::new();
    let mut worst = Verdict::Valid;
    for plan in plans {
        println!("\n{}: {} x {} MiB of disk", plan.name, plan.members, plan.disk_bytes / MIB);
        let logs = RunDir::create(Some(&dir.join(plan.name)), plan.name, options.seed)?;
        let (verdict, observed) = match run_plan(plan, &options, logs).await {
            Ok(result) => result,
            Err(error) => (Verdict::of_error(&error), format!("{error:#}")),
        };
        println!("{verdict:?}: {}: {observed}", plan.name);
        worst = worst.worse(verdict);
        rows.push(json!({ "situation": plan.name, "verdict": verdict, "observed": observed }));
        dir.write_json("verdict.json", &rows)?;
    }
    println!("{}", dir.path().display());
    Ok(worst)
}

async fn run_plan(plan: &'static Plan, options: &Options, dir: RunDir) -> anyhow::Result<(Verdict, String)> {
    let fixture = Fixture::new(plan, options, dir)?;
    let mut verdict = Verdict::Valid;
    let mut problems = Vec::new();
    let mut peak_bytes = 0;
    for step in [Step::Start].iter().chain(plan.steps).chain(&[Step::Verify, Step::AwaitBackup]) {
        crate::progress::set(format!("{}: {step:?}", plan.name));
        let started = Instant::now();
        let summary = run_step(&fixture, *step, options).await;
        let step_peak_bytes = fixture.watchdog.take_peak_bytes();
        peak_bytes = peak_bytes.max(step_peak_bytes);
        let text = summary.as_deref().unwrap_or("stopped");
        println!("  {step:?}: {text} ({:.1?}, peak {} MiB)", started.elapsed(), step_peak_bytes / MIB);
        for (severity, text) in fixture.take_problems() {
            println!("    {severity:?}: {text}");
            verdict = verdict.worse(severity);
            problems.push(format!("{step:?}: {}", text.lines().next().unwrap_or_default()));
        }
        if summary.is_none() {
            break;
        }
    }
    if let Err(error) = fixture.close().await {
        verdict = verdict.worse(Verdict::of_error(&error));
        problems.push(format!("{error:#}"));
    }
    if problems.is_empty() {
        return Ok((verdict, format!("peak {} of {} MiB", peak_bytes / MIB, MEMORY_LIMIT_BYTES / MIB)));
    }
    Ok((verdict, problems.join("; ")))
}

/// Executes a step beside a client that writes. Returns its summary, or `None` if the run cannot
/// continue. The fixture has the problems in both cases.
async fn run_step(fixture: &Fixture, step: Step, options: &Options) -> Option<String> {
    let started = Instant::now();
    let monitor = OverloadMonitor::start(started);
    // A workload's history must contain every write, an overflow must cause refusals, and on a busy
    // host the writes would count towards the download's CPU time.
    let is_writer_stopped = Cell::new(matches!(step, Step::Workload(..) | Step::Overflow | Step::BusyHost));
    let work = async {
        let result = perform(fixture, step, options).await;
        is_writer_stopped.set(true);
        result
    };
    let both = async { tokio::join!(work, fixture.write_steadily(&is_writer_stopped)).0 };
    let result = tokio::select! {
        result = both => result,
        error = fixture.member_failure() => Err(error),
    };
    // A kill explains any error of the step.
    let error = match fixture.check_members().and(result) {
        Ok(summary) => return Some(summary),
        Err(error) => error,
    };
    let busy_seconds = monitor.end().len() as u64;
    if !error.is::<TimedOut>() {
        fixture.report(Verdict::of_error(&error), format!("{error:#}"));
    } else if busy_seconds * 4 > started.elapsed().as_secs() {
        fixture.report(Verdict::Inconclusive, format!("the host was overloaded for {busy_seconds} s: {error:#}"));
    } else {
        fixture.report(Verdict::Invalid, format!("{error:#}"));
    }
    None
}

async fn perform(fixture: &Fixture, step: Step, options: &Options) -> anyhow::Result<String> {
    match step {
        Step::Start => fixture.start_members().await,
        Step::FillMemory => writers::fill_memory(fixture).await,
        Step::FillDisk { percent } => writers::fill_disk(fixture, percent).await,
        Step::Rewrite { mib } => writers::rewrite(fixture, mib * MIB).await,
        Step::HotKey { mib } => writers::rewrite_hot_key(fixture, mib * MIB).await,
        Step::Delete => {
            let _watchers = readers::stalled_watchers(fixture).await?;
            writers::delete_all(fixture).await
        }
        Step::Overflow => writers::overflow(fixture).await,
        Step::Reclaim => writers::reclaim(fixture).await,
        Step::Stall { readers } => readers::stall(fixture, readers).await,
        Step::List => readers::list(fixture).await,
        Step::Verify => readers::verify(fixture).await,
        Step::AwaitBackup => readers::await_backup(fixture).await,
        Step::BusyHost => neighbours::download_snapshots(fixture).await,
        Step::Restart => faults::restart(fixture).await,
        Step::Crash => faults::crash(fixture).await,
        Step::KillFollower => faults::kill_follower(fixture).await,
        Step::ReadOnly => faults::make_state_read_only(fixture).await,
        Step::FlipBits => faults::flip_bits(fixture).await,
        Step::Workload(workload, nemeses) => workloads::run(fixture, workload, nemeses, options).await,
    }
}
