//! `jepsen prove`: validates the harness. It must detect targets with known bugs, and pass correct
//! targets under the same plans.
//!
//! A case consists of a target with its environment, a plan, and the checkers that are expected to
//! detect the bug. It runs with successive seeds until the bug is found. A harness failure or an
//! ineffective fault uses up an attempt, but counts as neither *found* nor *missed*. A failed
//! startup only counts as *found* if it is the expected symptom.

pub mod cases;
mod plans;
mod simulation;
mod table;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Serialize;
use test_support::operator;

use self::cases::{Case, Target};
pub use self::plans::Plan;
use self::plans::Shape;
use super::{chaos, crash, faults, load, repair};
use crate::chaosfs::Directories;
use crate::cluster::namespaces;
use crate::nemesis::schedule;
use crate::report::{RunDir, Verdict};
use crate::target::Template;

/// Maximum attempts for a known-good target whose runs are inconclusive.
const GOOD_TRIES: u64 = 3;
/// Restart timeout after a crash, allowing for a busy host.
const START_MAX: Duration = Duration::from_secs(30);
/// Concurrent sequences of the operator nemesis.
const OPERATOR_JOBS: usize = 8;
/// Precedes the active mutants in the `--version` output. See kelson's `mutants` module.
const PLANTED: &str = "; planted: ";
/// Maximum number of characters shown per anomaly.
const SHOWN_CHARS: usize = 160;

/// The case selection and the binaries to test.
pub struct Options {
    /// Name prefixes of the cases to run. Empty selects all cases.
    pub only: Vec<String>,
    /// kelson, built with the feature `mutants`.
    pub binary: PathBuf,
    /// etcd 3.7.5.
    pub etcd: Option<PathBuf>,
    /// etcd 3.5.0.
    pub etcd_3_5_0: Option<PathBuf>,
    /// etcd 3.5.1.
    pub etcd_3_5_1: Option<PathBuf>,
    /// Selects only known-good (`true`) or known-bad (`false`) targets. `None` selects both.
    pub good: Option<bool>,
    /// The output directory for all runs.
    pub out: Option<PathBuf>,
}

impl Options {
    fn binary_of(&self, target: Target) -> Option<&Path> {
        match target {
            Target::Mutant(_) | Target::Kelson => Some(&self.binary),
            Target::Etcd => self.etcd.as_deref(),
            Target::Etcd350 => self.etcd_3_5_0.as_deref(),
            Target::Etcd351 => self.etcd_3_5_1.as_deref(),
        }
    }

    /// Returns the selected cases for which a binary is available.
    pub fn cases(&self) -> Vec<Case> {
        let asked = |case: &Case| self.only.is_empty() || self.only.iter().any(|name| case.name.starts_with(name));
        let can = |case: &Case| self.binary_of(case.target).is_some();
        let kind = |case: &Case| self.good.is_none_or(|good| good == case.found_by.is_empty());
        cases::all().into_iter().filter(|case| asked(case) && can(case) && kind(case)).collect()
    }
}

/// The result of one attempt.
#[derive(Clone, Debug, Serialize)]
pub struct Attempt {
    /// The run's verdict.
    pub verdict: Verdict,
    /// The anomalies found, each as `checker/anomaly` with the start of its description.
    pub by: Vec<(String, String)>,
    /// The reason if the run is inconclusive.
    pub why: String,
}

/// The result of a case.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The case's name.
    pub name: String,
    /// True if the case had the expected result.
    pub proven: bool,
    /// True for a known-good target.
    pub is_good: bool,
    /// True if every attempt was inconclusive, because the harness failed or faults had no effect.
    pub is_undecided: bool,
    /// The plan.
    pub plan: &'static str,
    /// The seed of the last attempt.
    pub seed: u64,
    /// Number of attempts.
    pub tries: u64,
    /// Duration of the last attempt.
    pub seconds: u64,
    /// Duration of all attempts.
    pub seconds_altogether: u64,
    /// The result of the last attempt.
    pub seen: Attempt,
}

impl Row {
    /// Returns `Valid` if the case had the expected result.
    fn verdict(&self) -> Verdict {
        match self.proven {
            true => Verdict::Valid,
            false if self.is_undecided => Verdict::Inconclusive,
            false => Verdict::Invalid,
        }
    }
}

/// Runs the cases. The result is valid if every known-bad target was detected and every known-good
/// target is valid.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let cases = options.cases();
    anyhow::ensure!(
        !cases.is_empty(),
        "no case matches the selection, or its binary was not given; see `jepsen prove --list`"
    );
    if namespaces::is_in_namespace() {
        // Single-member cases listen on 127.0.0.1, also inside the namespace.
        namespaces::tool("ip", &["link", "set", "lo", "up"], "")?;
    }
    let dir = RunDir::create(options.out.as_deref(), "prove", 0)?;
    let mut rows = Vec::new();
    for case in &cases {
        let binary = options.binary_of(case.target).context("no binary for this case")?;
        let row = prove(case, binary, &dir).await?;
        println!("{}", table::line(&row));
        rows.push(row);
        dir.write_json("prove.json", &rows)?;
        std::fs::write(dir.join("prove.md"), table::markdown(&rows))?;
    }
    println!("\n{}", rows.iter().map(table::line).collect::<Vec<_>>().join("\n"));
    println!("{}\n{}", table::totals(&rows), dir.join("prove.md").display());
    Ok(rows.iter().map(Row::verdict).fold(Verdict::Valid, Verdict::worse))
}

/// Runs one case until it is decided or out of attempts.
async fn prove(case: &Case, binary: &Path, dir: &RunDir) -> anyhow::Result<Row> {
    let is_good = case.found_by.is_empty();
    let tries = if is_good { GOOD_TRIES } else { case.tries };
    // The simulation has kelson compiled in.
    let template = if matches!(case.plan.shape, Shape::Simulation(_)) {
        Template::new(&simulation::binary()?.display().to_string(), Vec::new())?
    } else {
        template(case, binary)?
    };
    let begun = Instant::now();
    let (mut row, mut is_undecided) = (None, true);
    for number in 0..tries {
        let (seed, started) = (case.seed + number, Instant::now());
        let out = dir.join(&format!("{}-{seed}", case.name.replace('/', "-")));
        println!("-- {} (plan {}, seed {seed})", case.name, case.plan.name);
        let seen = match attempt(case, template.clone(), seed, &out).await {
            Ok(verdict) => read(&out, verdict).context("reading a run's verdict")?,
            // Credit no checker, because a server that fails to start says nothing about the
            // planted bug.
            Err(error) => {
                let verdict = Verdict::of_error(&error);
                let who = if verdict == Verdict::Invalid { "server" } else { "harness" };
                Attempt { verdict, by: Vec::new(), why: format!("the {who} failed: {error:#}") }
            }
        };
        is_undecided &= seen.verdict == Verdict::Inconclusive;
        let proven = if is_good { seen.verdict == Verdict::Valid } else { is_expected(&seen, case.found_by) };
        let over = proven || (is_good && seen.verdict == Verdict::Invalid);
        row = Some(Row {
            name: case.name.clone(),
            proven,
            is_good,
            is_undecided,
            plan: case.plan.name,
            seed,
            tries: number + 1,
            seconds: started.elapsed().as_secs(),
            seconds_altogether: begun.elapsed().as_secs(),
            seen,
        });
        if over {
            break;
        }
    }
    row.context("a case needs at least one attempt")
}

/// Returns true if one of the expected checkers found the bug.
fn is_expected(seen: &Attempt, found_by: &[&str]) -> bool {
    seen.by.iter().any(|(checker, _)| found_by.iter().any(|expected| checker.starts_with(expected)))
}

/// Builds the server template for a case. The binary must confirm the mutant, because an unknown
/// mutant would silently leave a correct server.
fn template(case: &Case, binary: &Path) -> anyhow::Result<Template> {
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let mut arguments = words(case.plan.arguments);
    arguments.extend(words(case.arguments));
    let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let mut template = Template::new(&binary.display().to_string(), arguments)?;
    template.environment = case.plan.environment.iter().map(own).collect();
    let planted = match case.target {
        Target::Mutant(name) => name,
        Target::Kelson => "none",
        Target::Etcd | Target::Etcd350 | Target::Etcd351 => return Ok(template),
    };
    if let Target::Mutant(name) = case.target {
        template.environment.push((cases::variable(name), "1".into()));
    }
    let environment = template.environment.iter().map(|(name, value)| (name, value));
    let output = Command::new(&template.binary).arg("--version").envs(environment).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let says = text.split_once(PLANTED).map(|(_, rest)| rest.trim());
    anyhow::ensure!(
        says == Some(planted),
        "{}: the binary reports {}, expected the mutant setting {planted}; build it with --features mutants",
        binary.display(),
        says.unwrap_or("no mutants")
    );
    Ok(template)
}

async fn attempt(case: &Case, template: Template, seed: u64, dir: &Path) -> anyhow::Result<Verdict> {
    let is_etcd = !matches!(case.target, Target::Mutant(_) | Target::Kelson);
    let directories = if is_etcd { Directories::Journal } else { Directories::Strict };
    // Pick new ports, because the earlier ones may have been taken since.
    let template = template.on_other_ports()?.with_io_threads(seed);
    let out = Some(dir.to_owned());
    match &case.plan.shape {
        Shape::Crash { power, cuts, load_ms_max } => {
            let power = power.then_some(directories);
            crash::run(crash::Options {
                template,
                plan: crate::plan::Plan::new(seed, *cuts, 0, *load_ms_max),
                power,
                lying_sync: false,
                large_values: false,
                api_crashes: 0,
                clients: 8,
                rate: 1000,
                start_limit: START_MAX,
                out,
                keep_history: false,
            })
            .await
        }
        Shape::Faults(situations) => faults::run(template, situations, out).await,
        Shape::Repair(scenario) => {
            let (scenarios, rounds, grace, slow_time) = (vec![*scenario], Some(1), chaos::GRACE, Duration::ZERO);
            repair::run(repair::Options { template, scenarios, rounds, rate: 200, grace, slow_time, seed, out }).await
        }
        Shape::Operator { actions, members, sequences } => {
            let options = operator::Options {
                environment: template.environment,
                jobs: OPERATOR_JOBS,
                members: Some(*members),
                actions: actions.to_vec(),
                timeout: START_MAX,
                ..operator::Options::new(template.binary, seed * sequences..(seed + 1) * sequences)
            };
            super::operator::run(options, false, out).await
        }
        Shape::Simulation(arguments) => simulation::run(&template.binary, case.target, arguments, seed, dir),
        Shape::Load(shape) => {
            let load = load::Options {
                overtime: None,
                kind: shape.workload,
                endpoints: Vec::new(),
                credentials: None,
                target: String::new(),
                seed,
                time: Duration::from_secs(shape.seconds),
                clients: shape.clients,
                rate: shape.rate,
                readers: 30,
                deadline: Duration::from_millis(shape.deadline_ms),
                serializable: shape.serializable,
                keys: None,
                version: String::new(),
                sha256: String::new(),
                nemeses: Vec::new(),
                kinds: Vec::new(),
                arguments: Vec::new(),
                out,
            };
            let schedule = Some(schedule::in_lanes(&shape.steps(seed)));
            let template = Template { link_delay_ms: shape.link_delay_ms, ..template };
            let (members, kinds) = (shape.members, shape.kinds());
            chaos::run(chaos::Options { template, members, kinds, schedule, directories, load }).await
        }
    }
}

/// Parses a run's `verdict.json`, which holds checker findings, crash-test violations or scenario
/// results.
fn read(out: &Path, verdict: Verdict) -> anyhow::Result<Attempt> {
    let value: serde_json::Value = serde_json::from_slice(&std::fs::read(out.join("verdict.json"))?)?;
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let list = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let mut by: Vec<(String, String)> = Vec::new();
    for finding in list(&value["findings"]) {
        for anomaly in list(&finding["anomalies"]) {
            by.push((format!("{}/{}", text(&finding["checker"]), text(&anomaly["name"])), text(&anomaly["text"])));
        }
    }
    for violation in list(&value["violations"]) {
        by.push((format!("durability/{}", text(&violation["kind"])), text(&violation["text"])));
    }
    for row in list(&value).iter().filter(|row| row["verdict"] == "invalid") {
        by.push((format!("faults/{}", text(&row["situation"])), text(&row["observed"])));
    }
    for (_, text) in &mut by {
        *text = text.chars().take(SHOWN_CHARS).map(|c| if c.is_control() || c == '|' { ' ' } else { c }).collect();
    }
    let mut why = text(&value["reason"]);
    for finding in list(&value["findings"]) {
        list(&finding["undecided"]).iter().for_each(|undecided| why += &text(undecided));
    }
    Ok(Attempt { verdict, by, why: why.chars().take(SHOWN_CHARS).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harness_failure_is_neither_missed_nor_wrong() {
        let row = |is_good, proven, is_undecided| Row {
            name: "one".into(),
            proven,
            is_good,
            is_undecided,
            plan: "kill",
            seed: 1,
            tries: 1,
            seconds: 1,
            seconds_altogether: 1,
            seen: Attempt { verdict: Verdict::Inconclusive, by: Vec::new(), why: "no mount".into() },
        };
        for (is_good, word) in [(false, "MISSED"), (true, "WRONG")] {
            let (failed, missed) = (row(is_good, false, true), row(is_good, false, false));
            assert_eq!((failed.verdict(), missed.verdict()), (Verdict::Inconclusive, Verdict::Invalid));
            assert!(table::line(&failed).starts_with("UNKNOWN") && table::line(&missed).starts_with(word));
        }
        assert_eq!(row(false, true, false).verdict(), Verdict::Valid);
    }
}
