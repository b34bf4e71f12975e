//! Runs a range of seeds and aggregates the results. Each seed gets its own process, because
//! process-wide random state cannot be reset between runs.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use jepsen::report::coverage::Gaps;
use parking_lot::Mutex;
use serde::Serialize;

use crate::run::Outcome;

/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Options for [`run`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The seeds to run.
    pub seeds: Range<u64>,
    /// Number of concurrent processes.
    pub jobs: usize,
    /// True to run each seed twice and compare the trace hashes.
    pub twice: bool,
    /// Arguments for each process, in addition to its seed.
    pub arguments: Vec<String>,
}

/// A seed that failed.
#[derive(Clone, Debug, Serialize)]
pub struct Failed {
    /// The seed.
    pub seed: u64,
    /// The violations found.
    pub failures: Vec<String>,
    /// The command that reproduces the failure.
    pub command: String,
}

/// Totals over all runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The seed range, with an exclusive end.
    pub seeds: (u64, u64),
    /// Completed runs.
    pub runs: u64,
    /// Runs that were repeated and produced the same trace.
    pub repeated: u64,
    /// Simulated time.
    pub simulated_seconds: f64,
    /// CPU time of all runs.
    pub cpu_seconds: f64,
    /// Elapsed wall-clock time.
    pub wall_seconds: f64,
    /// Events traced.
    pub events: u64,
    /// Client operations.
    pub operations: u64,
    /// Operations that succeeded.
    pub answered: u64,
    /// Indeterminate operations.
    pub unknown: u64,
    /// Log entries applied.
    pub entries: u64,
    /// Batches that were appended while their predecessor was in flight.
    pub overlapped: u64,
    /// Batches that committed after a later one of their session.
    pub overtaken: u64,
    /// Terms with a leader.
    pub terms: u64,
    /// Elections that followed a refused redial.
    pub fast_elections: u64,
    /// Snapshots installed by lagging followers.
    pub installs: u64,
    /// Watch responses.
    pub messages: u64,
    /// Processes that were killed or exited during a run.
    pub crashes: u64,
    /// Duplicated peer requests that were handled.
    pub copies: u64,
    /// The longest time from healing all faults to full recovery.
    pub recovery_seconds_max: f64,
    /// Faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// With `--operator`: the schedules that were recovered from, without and with `--self-heal`.
    pub recovered: Option<[u64; 2]>,
    /// The parts of the API that no seed exercised.
    pub not_exercised: Option<Gaps>,
    /// Seeds that failed.
    pub failed: Vec<Failed>,
    /// Seeds whose run was inconclusive.
    pub inconclusive: Vec<u64>,
}

impl Summary {
    fn add(&mut self, outcome: &Outcome, command: String) {
        self.runs += 1;
        self.simulated_seconds += outcome.simulated_seconds;
        self.events += outcome.events;
        self.operations += outcome.operations;
        self.answered += outcome.answered;
        self.unknown += outcome.unknown;
        self.entries += outcome.entries;
        self.overlapped += outcome.overlapped;
        self.overtaken += outcome.overtaken;
        self.terms += outcome.terms;
        self.fast_elections += outcome.fast_elections;
        self.installs += outcome.installs;
        self.messages += outcome.messages;
        self.crashes += outcome.crashes;
        self.copies += outcome.copies;
        self.recovery_seconds_max = self.recovery_seconds_max.max(outcome.recovery_seconds);
        if let Some(recovered) = outcome.recovered {
            for (total, has_recovered) in self.recovered.get_or_insert_default().iter_mut().zip(recovered) {
                *total += u64::from(has_recovered);
            }
        }
        if let Some(gaps) = outcome.not_exercised.clone() {
            gaps.merge_into(&mut self.not_exercised);
        }
        for (kind, count) in &outcome.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
        if !outcome.failures.is_empty() {
            self.failed.push(Failed { seed: outcome.seed, failures: outcome.failures.clone(), command });
        } else if !outcome.inconclusive.is_empty() {
            self.inconclusive.push(outcome.seed);
        }
    }

    /// Formats the summary as one line.
    pub fn line(&self) -> String {
        let faults: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        let details = match self.recovered {
            Some([without, with]) => format!("{without} recovered without --self-heal, {with} with it"),
            None => format!(
                "{} batches overlapped, {} overtaken; {} terms, {} crashes, {} snapshot installs, {} duplicated requests",
                self.overlapped, self.overtaken, self.terms, self.crashes, self.installs, self.copies
            ),
        };
        format!(
            "{} runs, {} repeated identically, {} failed, {} inconclusive; {:.0} s simulated, {:.2} s of CPU per \
             run; {} operations, {} ok; {details}; {} fast elections; faults: {}",
            self.runs,
            self.repeated,
            self.failed.len(),
            self.inconclusive.len(),
            self.simulated_seconds,
            self.cpu_seconds / (self.runs + self.repeated).max(1) as f64,
            self.operations,
            self.answered,
            self.fast_elections,
            faults.join(", ")
        )
    }

    /// Returns 1 if any run failed, 2 if more than 5% were inconclusive, and 0 otherwise.
    pub fn exit_code(&self) -> u8 {
        match (self.failed.is_empty(), self.inconclusive.len() as u64 * 20 > self.runs) {
            (false, _) => 1,
            (true, true) => 2,
            (true, false) => 0,
        }
    }
}

/// Runs every seed in the range.
///
/// # Errors
/// Fails if a child process cannot be started.
pub fn run(options: &Options) -> anyhow::Result<Summary> {
    let began = Instant::now();
    let seeds = (options.seeds.start, options.seeds.end);
    let next = Mutex::new(options.seeds.clone());
    let summary = Mutex::new(Summary { seeds, ..Summary::default() });
    let told = Mutex::new(began);
    let errors = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let Some(seed) = next.lock().next() else { return };
                    if let Err(error) = one(options, seed, &summary) {
                        errors.lock().push(format!("seed {seed}: {error:#}"));
                        return;
                    }
                    let mut told = told.lock();
                    if told.elapsed() >= PROGRESS_INTERVAL {
                        *told = Instant::now();
                        let summary = summary.lock();
                        // Progress output is best effort.
                        drop(writeln!(
                            std::io::stderr(),
                            "{} of {} runs, {} failed",
                            summary.runs,
                            options.seeds.end - options.seeds.start,
                            summary.failed.len()
                        ));
                    }
                }
            });
        }
    });
    let errors = errors.into_inner();
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("; "));
    let mut summary = summary.into_inner();
    summary.failed.sort_by_key(|failed| failed.seed);
    summary.inconclusive.sort_unstable();
    summary.wall_seconds = began.elapsed().as_secs_f64();
    summary.cpu_seconds = cpu_of_children();
    Ok(summary)
}

fn one(options: &Options, seed: u64, summary: &Mutex<Summary>) -> anyhow::Result<()> {
    let command = format!("sim --seed {seed} {}", options.arguments.join(" ")).trim_end().to_owned();
    let mut outcome = once(options, seed)?;
    if options.twice {
        let again = once(options, seed)?;
        if again.trace_hash == outcome.trace_hash {
            summary.lock().repeated += 1;
        } else {
            let what =
                format!("nondeterministic run: trace hashes {} and {} differ", outcome.trace_hash, again.trace_hash);
            outcome.failures.push(what);
        }
    }
    if !outcome.failures.is_empty() {
        println!("seed {seed} failed: {}\n  {command}", outcome.failures.join("; "));
    }
    summary.lock().add(&outcome, command);
    Ok(())
}

fn once(options: &Options, seed: u64) -> anyhow::Result<Outcome> {
    let program = std::env::current_exe()?;
    let mut command = Command::new(program);
    command.arg(format!("--seed={seed}")).arg("--json").args(&options.arguments);
    let output = command.output().context("cannot start a simulation process")?;
    match serde_json::from_slice(&output.stdout) {
        Ok(outcome) => Ok(outcome),
        Err(_) => {
            let last = String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().to_owned();
            let failures = vec![format!("the process exited without a result ({}): {last}", output.status)];
            Ok(Outcome { seed, failures, ..Outcome::default() })
        }
    }
}

/// Returns the CPU time of all reaped child processes, in seconds.
fn cpu_of_children() -> f64 {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: `getrusage` initializes `usage` on success, and `usage` is not read on failure.
    let usage = unsafe {
        if libc::getrusage(libc::RUSAGE_CHILDREN, usage.as_mut_ptr()) != 0 {
            return 0.0;
        }
        usage.assume_init()
    };
    let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
    seconds(usage.ru_utime) + seconds(usage.ru_stime)
}
