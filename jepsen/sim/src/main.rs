//! The `sim` command: runs one seed, or a range of seeds with one process each.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use jepsen::report::coverage::Gaps;
use sim::operator::{self, Fault, Schedule};
use sim::plan::{Kind, Mutant, Plan};
use sim::run::{Outcome, install_panic_hook, run};
use sim::{determinism, sweep};

/// Deterministic simulation of a kelson cluster, including its network, disks and clocks.
#[derive(Parser)]
struct Args {
    /// Run a single seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Run a range of seeds, such as 1..300 (end excluded), with one process per seed.
    #[arg(long, value_parser = range, required_unless_present = "seed")]
    seeds: Option<Range<u64>>,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// With --seeds, run each seed twice and check that the traces are identical.
    #[arg(long)]
    twice: bool,
    /// With --seeds, write a JSON summary to this file.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Print every trace event.
    #[arg(long)]
    trace: bool,
    /// Print member logs at this level. RUST_LOG takes precedence.
    #[arg(long, num_args = 0..=1, default_missing_value = "info")]
    log: Option<String>,
    /// Fault kinds to exclude, separated by commas.
    #[arg(long, value_delimiter = ',')]
    without: Vec<String>,
    /// Inject only these fault kinds, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Inject a known bug: no-sync, lying-sync, or a mutant from jepsen/FOUND.md.
    #[arg(long)]
    mutant: Option<String>,
    /// Shrink the block cache to one byte, so that reads of flushed records miss it.
    #[arg(long)]
    cold: bool,
    /// Use delayed links, bursts of requests and reordered batches in every seed with several
    /// members, instead of a quarter of them.
    #[arg(long)]
    pipelined: bool,
    /// Run the whole-API workload in every seed, instead of one in seven.
    #[arg(long, conflicts_with_all = ["pipelined", "self_heal", "operator"])]
    api: bool,
    /// Run the members with --self-heal, and add wipes, spares and leader priorities to the faults.
    #[arg(long)]
    self_heal: bool,
    /// Inject faults of volumes, flags and addresses, and run each schedule without and with
    /// --self-heal.
    #[arg(long, conflicts_with_all = ["self_heal", "pipelined", "cold"])]
    operator: bool,
    /// Print only the result, as JSON.
    #[arg(long)]
    json: bool,
}

fn kinds<T>(names: &[String], parse: fn(&str) -> Option<T>) -> anyhow::Result<Vec<T>> {
    names
        .iter()
        .map(|name| {
            parse(name).ok_or_else(|| anyhow::anyhow!("unknown fault kind `{name}`; jepsen/README.md lists the kinds"))
        })
        .collect()
}

/// One seed in this many runs the `api` workload, unless flags select a special plan.
const API_ONE_IN: u64 = 7;

fn plan_of(args: &Args, seed: u64) -> anyhow::Result<Plan> {
    let mut plan = Plan::new(seed);
    if args.self_heal {
        plan.self_heal();
    }
    if args.pipelined {
        plan.pipeline();
    }
    let is_general = !args.pipelined && !args.self_heal && args.only.is_empty() && args.mutant.is_none();
    if args.api || is_general && seed.is_multiple_of(API_ONE_IN) {
        plan.use_api();
    }
    let (without, only) = (kinds(&args.without, Kind::of)?, kinds(&args.only, Kind::of)?);
    plan.kinds.retain(|kind| !without.contains(kind));
    if !only.is_empty() {
        plan.kinds = only;
    }
    anyhow::ensure!(
        !plan.is_api || !plan.kinds.contains(&Kind::Compact),
        "fault kind `compact` cannot be used with --api"
    );
    if plan.self_heals {
        anyhow::ensure!(!plan.kinds.contains(&Kind::Member), "fault kind `member` cannot be used with --self-heal");
    } else if let Some(kind) = plan.kinds.iter().find(|kind| Kind::SELF_HEAL.contains(kind)) {
        anyhow::bail!("fault kind `{}` requires --self-heal", kind.name());
    }
    plan.mutant = mutant_of(args)?;
    Ok(plan)
}

fn mutant_of(args: &Args) -> anyhow::Result<Option<Mutant>> {
    let parse = |name| {
        Mutant::of(name).ok_or_else(|| anyhow::anyhow!("unknown mutant `{name}`; jepsen/FOUND.md lists the mutants"))
    };
    args.mutant.as_deref().map(parse).transpose()
}

fn schedule_of(args: &Args, seed: u64) -> anyhow::Result<Schedule> {
    let (without, only) = (kinds(&args.without, Fault::of)?, kinds(&args.only, Fault::of)?);
    let mut enabled = if only.is_empty() { Fault::DEFAULT.to_vec() } else { only };
    enabled.retain(|fault| !without.contains(fault));
    anyhow::ensure!(!enabled.is_empty(), "--without leaves no fault kind");
    let is_supported = matches!(mutant_of(args)?, None | Some(Mutant::Planted(_)));
    anyhow::ensure!(is_supported, "this --mutant cannot be used with --operator");
    Ok(Schedule::new(seed, &enabled))
}

fn one(args: &Args, seed: u64) -> anyhow::Result<ExitCode> {
    let prints = args.trace;
    if args.operator {
        let schedule = schedule_of(args, seed)?;
        simulate(args, seed, schedule.to_string(), move || operator::run(&schedule, prints))
    } else {
        let plan = plan_of(args, seed)?;
        simulate(args, seed, plan.to_string(), move || run(plan, prints))
    }
}

/// Makes the process deterministic, calls `simulation` and prints its result.
fn simulate(
    args: &Args,
    seed: u64,
    heading: String,
    simulation: impl FnOnce() -> (Outcome, Vec<(Duration, String)>) + Send + 'static,
) -> anyhow::Result<ExitCode> {
    if let Some(Mutant::Planted(mutant)) = mutant_of(args)? {
        // SAFETY: The process has only one thread so far.
        unsafe { std::env::set_var(mutant.env_var(), "1") };
    }
    if let Some(level) = &args.log {
        let filter = tracing_subscriber::EnvFilter::try_from_default_env()
            .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(level));
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).init();
    }
    if !args.json {
        println!("{heading}");
    }
    if args.cold {
        kelson_base::memory_budget::set_hot_bytes(1);
    }
    install_panic_hook();
    determinism::begin(seed);
    // Thread-local random state is seeded once per thread, so the run needs a new thread.
    let running = std::thread::Builder::new().name("world".into()).stack_size(16 << 20).spawn(simulation)?;
    let (outcome, list) = running.join().map_err(|_| anyhow::anyhow!("the run panicked"))?;
    if args.json {
        println!("{}", serde_json::to_string(&outcome)?);
    } else {
        print(&outcome, &list);
    }
    let (_, exit_code) = verdict(&outcome);
    Ok(ExitCode::from(exit_code))
}

/// Returns the verdict to print and the matching exit code.
fn verdict(outcome: &Outcome) -> (&'static str, u8) {
    if !outcome.failures.is_empty() {
        ("INVALID", 1)
    } else if !outcome.inconclusive.is_empty() {
        ("inconclusive", 2)
    } else {
        ("valid", 0)
    }
}

fn print(outcome: &Outcome, list: &[(Duration, String)]) {
    for (at, what) in list {
        println!("{:>10.3} s  {what}", at.as_secs_f64());
    }
    if let Some([without, with]) = outcome.recovered {
        println!("recovered without --self-heal: {without}, with it: {with}; faults: {:?}", outcome.faults);
    } else {
        println!(
            "{} steps, {:.1} s, recovered in {:.1} s; {} operations, {} ok, {} indeterminate; {} entries, {} terms, \
             {} snapshot installs, {} watch responses, {} crashes, {} duplicated requests; {} batches overlapped, \
             {} overtaken",
            outcome.steps,
            outcome.simulated_seconds,
            outcome.recovery_seconds,
            outcome.operations,
            outcome.answered,
            outcome.unknown,
            outcome.entries,
            outcome.terms,
            outcome.installs,
            outcome.messages,
            outcome.crashes,
            outcome.copies,
            outcome.overlapped,
            outcome.overtaken
        );
    }
    outcome.not_exercised.iter().for_each(Gaps::print);
    println!("trace hash {} ({} events)", outcome.trace_hash, outcome.events);
    outcome.failures.iter().for_each(|failure| println!("FAILED {failure}"));
    outcome.inconclusive.iter().for_each(|why| println!("inconclusive: {why}"));
    let (label, _) = verdict(outcome);
    println!("{label}");
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected a range of the form FROM..TO")?;
    let number = |text: &str| text.parse().map_err(|_| format!("`{text}` is not a number"));
    Ok(number(from)?..number(to)?)
}

/// Returns the arguments to pass to each child process in addition to its seed.
fn child_arguments(args: &Args) -> Vec<String> {
    let mut passed = Vec::new();
    for (flag, values) in [("--without", &args.without), ("--only", &args.only)] {
        if !values.is_empty() {
            passed.push(format!("{flag}={}", values.join(",")));
        }
    }
    passed.extend(args.mutant.iter().map(|mutant| format!("--mutant={mutant}")));
    passed.extend(args.api.then(|| "--api".to_owned()));
    passed.extend(args.cold.then(|| "--cold".to_owned()));
    passed.extend(args.pipelined.then(|| "--pipelined".to_owned()));
    passed.extend(args.self_heal.then(|| "--self-heal".to_owned()));
    passed.extend(args.operator.then(|| "--operator".to_owned()));
    passed
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    match (args.seed, &args.seeds) {
        (Some(seed), _) => one(&args, seed),
        (None, Some(seeds)) => {
            let options = sweep::Options {
                seeds: seeds.clone(),
                jobs: args.jobs,
                twice: args.twice,
                arguments: child_arguments(&args),
            };
            let summary = sweep::run(&options)?;
            summary.not_exercised.iter().for_each(Gaps::print);
            println!("{}", summary.line());
            if let Some(path) = &args.out {
                std::fs::write(path, serde_json::to_string_pretty(&summary)?)?;
            }
            Ok(ExitCode::from(summary.exit_code()))
        }
        (None, None) => anyhow::bail!("missing required flag --seed or --seeds"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_verdict_matches_exit_code() {
        let mut outcome = Outcome::default();
        assert_eq!(verdict(&outcome), ("valid", 0));
        outcome.inconclusive.push("too few operations".into());
        assert_eq!(verdict(&outcome), ("inconclusive", 2));
        outcome.failures.push("lost write".into());
        assert_eq!(verdict(&outcome), ("INVALID", 1));
    }
}
