//! The commands that work on stored runs.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use jepsen::export;
use jepsen::history::files::History;
use jepsen::nemesis::lane::OVERTIME_MAX;
use jepsen::report::{RunDir, Verdict, campaign, overview};
use jepsen::run::{chaos, load, shrink, suite};

use super::arguments::rules;
use super::commands::{Cli, Command};
use super::host::{move_into_namespace, nemeses};
use super::values::workload;
use super::workloads::{RunArgs, run_workloads};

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
    // Earlier releases stored no limit. The api script must not get one.
    if args.workload != jepsen::workload::Kind::Api.name() {
        args.overtime.get_or_insert(OVERTIME_MAX);
    }
    args.schedule = Some(dir.join(chaos::SCHEDULE)).filter(|path| path.exists());
    Ok(args)
}

pub async fn shrink_run(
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

/// Reruns a stored plan, writing each run to a sibling of `dir`.
pub async fn replay(dir: &std::path::Path, times: usize) -> anyhow::Result<Verdict> {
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

pub fn export_run(dir: &std::path::Path, edn: bool, porcupine: bool) -> anyhow::Result<Verdict> {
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

pub fn check_again(dir: &std::path::Path) -> anyhow::Result<Verdict> {
    load::conclude(&History::read(dir)?, &RunDir::open(dir)?)
}

pub fn report(dirs: &[PathBuf], json: bool, html: Option<&std::path::Path>) -> anyhow::Result<Verdict> {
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
