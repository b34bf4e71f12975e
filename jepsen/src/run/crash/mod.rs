//! Crash tests of a single member under load: `power-cut` on chaosfs and `kill` on a real file
//! system.
//!
//! Each round starts the server, reads and checks its full state, applies load and crashes it. The
//! first violation ends the run, and the evidence is saved in the run directory.

mod api;
mod coverage;
mod output;
mod support;

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;

use crate::chaosfs::{self, ChaosFs, Cut, Directories, TornPages};
use crate::check::durability::{Ledger, Totals};
use crate::check::{Kind, Violation, context};
use crate::client::{Client, Error};
use crate::cluster::Volume;
use crate::history::Operation;
use crate::history::op::Op;
use crate::observe::observe;
use crate::plan::{Plan, PlannedCut};
use crate::report::coverage::Gaps;
use crate::report::{CutReport, RunDir, Summary, Verdict, command_line};
use crate::rng::Rng;
use crate::target::{NotReady, Server, ServerFailed, Template};
use crate::workload::mix::Mix;

/// Request timeout. A request that times out is indeterminate.
const REQUEST_DEADLINE: Duration = Duration::from_secs(3);
/// Request timeout of the observer, which needs longer because it reads the full state.
const OBSERVER_DEADLINE: Duration = Duration::from_secs(30);
/// Backoff after an indeterminate request, because the server may be down.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Number of epoch histories kept without `--keep-history`. An epoch is the time between two
/// crashes.
const EPOCHS_KEPT: usize = 3;
/// A run with fewer acknowledged writes per crash is inconclusive.
const WRITES_PER_CRASH_MIN: u64 = 5;

/// Options of a crash test.
#[derive(Clone, Debug)]
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// The planned crashes and the seed for requests.
    pub plan: Plan,
    /// Simulates power cuts with this directory durability model. `None` means SIGKILL on a real
    /// file system.
    pub power: Option<Directories>,
    /// Makes fsync a no-op, as a negative control. If any server passes, the harness is broken.
    pub lying_sync: bool,
    /// Makes most values several kilobytes long.
    pub large_values: bool,
    /// Number of crashes, at the end of the plan, under the `api` workload.
    pub api_crashes: usize,
    /// Concurrent clients.
    pub clients: u32,
    /// Maximum requests per second across all clients.
    pub rate: u64,
    /// Startup timeout. Exceeding it is a violation.
    pub start_limit: Duration,
    /// The output directory.
    pub out: Option<PathBuf>,
    /// Keep every epoch's history.
    pub keep_history: bool,
}

impl Options {
    fn name(&self) -> &'static str {
        if self.power.is_some() { "power-cut" } else { "kill" }
    }
}

/// Kills the server and, on chaosfs, simulates a power cut.
fn cut_off(volume: &mut Volume, server: &mut Server, cut: &PlannedCut, seed: u64) -> anyhow::Result<Cut> {
    volume.kill(server)?;
    match &mut volume.fs {
        Some(fs) => Ok(fs.power_cut(cut.keep, seed)?),
        None => Ok(Cut::default()),
    }
}

/// Copies a volume's files to a real directory.
fn export(volume: &Volume, to: &Path) -> anyhow::Result<()> {
    if let Some(fs) = &volume.fs {
        return Ok(fs.export(to)?);
    }
    let copied = std::process::Command::new("cp").arg("-a").arg(volume.path()).arg(to).status()?;
    anyhow::ensure!(copied.success(), "copying the data directory: {copied}");
    Ok(())
}

/// One run in progress.
struct Run {
    options: Options,
    dir: RunDir,
    ledger: Ledger,
    mixes: Vec<Mix>,
    ids: Arc<AtomicU64>,
    started: Instant,
    /// Totals of the crashes during the initial bootstrap.
    creation: CutReport,
    reports: Vec<CutReport>,
    violations: Vec<Violation>,
    compacted: i64,
    /// The puts, indeterminate requests and events of the `api` workload.
    api_totals: Totals,
    /// The parts of the API that no round has exercised.
    gaps: Option<Gaps>,
    is_kelson: bool,
    /// False if the server lacks them, so that the clients must do without.
    has_leases: bool,
    /// The operations and crashes that led to the first violation.
    details: String,
    api_steps: Vec<Vec<crate::api::Record>>,
}

/// Runs a plan to completion or to the first violation. An error means that the harness failed.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let name = options.name();
    let dir = RunDir::begin(options.out.as_deref(), name, options.plan.seed)?;
    dir.write_json("plan.json", &(&options.template, &options.plan))?;
    println!(
        "{name} test (durability and linearizability) of {} with seed {}; output in {}",
        options.template.binary.display(),
        options.plan.seed,
        dir.path().display()
    );
    options.template.try_start().await?;
    let mixes = (0..options.clients)
        .map(|process| Mix::new(process, options.plan.client(process), options.large_values))
        .collect();
    let mut run = Run {
        dir,
        ledger: Ledger::new(),
        mixes,
        ids: Arc::new(AtomicU64::new(1)),
        started: Instant::now(),
        creation: CutReport::default(),
        reports: Vec::new(),
        violations: Vec::new(),
        compacted: 0,
        api_totals: Totals::default(),
        gaps: None,
        is_kelson: options.template.is_kelson(),
        has_leases: true,
        details: String::new(),
        api_steps: Vec::new(),
        options,
    };
    let failure = run.rounds().await.err();
    let summary = run.summary(failure.as_ref().map(|error| format!("{error:#}")));
    run.dir.write_json("verdict.json", &summary)?;
    let text = output::result(&summary);
    println!("{text}\n{}", run.dir.join("verdict.json").display());
    if summary.verdict == Verdict::Invalid {
        crate::report::failure::store(&run.dir, &text, &summary.command, &run.api_steps)?;
    }
    Ok(summary.verdict)
}

impl Run {
    async fn rounds(&mut self) -> anyhow::Result<()> {
        let cuts = self.options.plan.cuts.clone();
        let (mix, api) = cuts.split_at(cuts.len() - self.options.api_crashes);
        self.mix_rounds(mix).await?;
        if self.violations.is_empty() && !api.is_empty() {
            self.api_rounds(api).await?;
        }
        self.gaps.as_ref().map_or(Ok(()), |gaps| gaps.store(&self.dir))
    }

    fn volume(&self) -> anyhow::Result<Volume> {
        let volume = Volume::new(self.options.power)?;
        if let Some(fs) = &volume.fs {
            fs.faults(|faults| {
                faults.lying_sync = self.options.lying_sync;
                faults.small_sectors = self.options.template.torn_pages() == TornPages::Sectors;
            });
        }
        Ok(volume)
    }

    async fn mix_rounds(&mut self, cuts: &[PlannedCut]) -> anyhow::Result<()> {
        let mut volume = self.volume()?;
        for cut in &self.options.plan.creation_cuts.clone() {
            let lost = self.interrupt_start(&mut volume, cut, cut.seed).await?;
            add(&mut self.creation, lost);
        }
        let mut epoch: Vec<Operation> = Vec::new();
        for number in 0..=cuts.len() {
            let started = Instant::now();
            let mut server = self.options.template.start(&volume.data_dir(), &self.dir.join("server.log"))?;
            let client = match server.ready(self.options.start_limit).await {
                Ok(client) => client,
                Err(error) => {
                    self.ledger.count(&epoch);
                    self.keep_history(number, &epoch)?;
                    return self.not_ready(&volume, &server, &error);
                }
            };
            if number == 0 && !self.is_kelson {
                self.survey(&client).await?;
            }
            let start_ms = millis(started);
            self.judge(&client, &mut server, &epoch, start_ms).await?;
            self.keep_history(number, &epoch)?;
            if !self.violations.is_empty() {
                self.keep_evidence(&volume)?;
                return Ok(());
            }
            let Some(cut) = cuts.get(number) else { break };
            self.show_progress();
            let died;
            (epoch, died) = self.load(&mut server, volume.fs.as_ref(), cut).await?;
            coverage::gaps(&epoch, (number > 0).then(|| self.options.name())).merge_into(&mut self.gaps);
            self.note_rejections(&epoch);
            if let Some(status) = died {
                let text = format!("the server exited unexpectedly under load ({status}): {}", server.log_tail());
                self.violations.push(Violation::new(Kind::Died, text));
                self.keep_history(number + 1, &epoch)?;
                self.keep_evidence(&volume)?;
                return Ok(());
            }
            self.crash(&mut volume, server, number, cut, &epoch).await?;
        }
        Ok(())
    }

    fn show_progress(&self) {
        crate::progress::set(format!("crash {} of {}", self.reports.len() + 1, self.options.plan.cuts.len()));
    }

    fn not_ready(&mut self, volume: &Volume, server: &Server, error: &NotReady) -> anyhow::Result<()> {
        let log = server.log_tail();
        if log.to_lowercase().contains("address already in use") {
            anyhow::bail!("port {} is in use by another process", self.options.template.port);
        }
        let text = ServerFailed::from_log(format!("{error}; server log: {log}"), &log).downcast::<ServerFailed>()?.0;
        self.violations.push(Violation::new(Kind::Unbootable, text));
        self.keep_evidence(volume)
    }

    /// Reads the full state of the quiescent server and checks the epoch before the crash.
    async fn judge(
        &mut self,
        client: &Client,
        server: &mut Server,
        epoch: &[Operation],
        start_ms: u64,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let compacted = epoch.iter().filter(|operation| operation.answer().is_some()).filter_map(compaction).max();
        self.compacted = self.compacted.max(compacted.unwrap_or(0));
        let client = client.clone().with_deadline(OBSERVER_DEADLINE);
        let epoch_started = self.started;
        let clock = move || epoch_started.elapsed().as_nanos() as u64;
        match observe(&client, &self.ledger, self.compacted, clock).await {
            Ok(seen) => {
                self.note_versions(&seen.state);
                self.violations.extend(self.ledger.judge(epoch, &seen));
                if let Some(first) = self.violations.first() {
                    let ops: Vec<Op> = epoch.iter().map(Op::from).collect();
                    self.details = context::operations(&first.text, &[], &ops);
                    self.details += &format!("\n  The state was read after crash {}.", self.reports.len());
                    self.dir.write_json("state.json", &seen.state)?;
                    self.dir.write_lines("events.jsonl", &seen.events)?;
                }
            }
            Err(error) => {
                // A server that starts but cannot be read has effectively lost its data.
                let kind = if server.ended()?.is_some() { Kind::Died } else { Kind::StateDiffers };
                let text =
                    format!("cannot read the state after the restart: {error}; server log: {}", server.log_tail());
                self.violations.push(Violation::new(kind, text));
            }
        }
        self.mixes.iter_mut().for_each(Mix::verified);
        if let Some(report) = self.reports.last_mut() {
            report.start_ms = start_ms;
            report.check_ms = millis(started);
            report.head = self.ledger.head();
            let line = output::progress(report, self.options.plan.cuts.len(), &self.ledger, self.violations.len());
            println!("{line}");
        }
        Ok(())
    }

    /// Runs the clients, then kills the server. Returns their operations, and the exit status if
    /// the server had already exited.
    async fn load(
        &mut self,
        server: &mut Server,
        fs: Option<&ChaosFs>,
        cut: &PlannedCut,
    ) -> anyhow::Result<(Vec<Operation>, Option<ExitStatus>)> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();
        let interval = Duration::from_nanos(1_000_000_000 * u64::from(self.options.clients) / self.options.rate.max(1));
        for mix in std::mem::take(&mut self.mixes) {
            let driver = Driver {
                client: connect(server, REQUEST_DEADLINE).await?,
                ids: self.ids.clone(),
                stop: stop.clone(),
                run_started: self.started,
                compactable: self.ledger.head(),
                has_leases: self.has_leases,
                interval,
            };
            clients.spawn(driver.drive(mix));
        }
        let ended = kill_after_load(server, fs, cut).await?;
        stop.store(true, Ordering::Relaxed);
        let mut operations = Vec::new();
        while let Some(done) = clients.join_next().await {
            let (mix, did) = done.context("a client panicked")?;
            self.mixes.push(mix);
            operations.extend(did);
        }
        self.mixes.sort_by_key(Mix::process);
        operations.sort_by_key(|operation| operation.id);
        Ok((operations, ended))
    }

    /// Cuts the power after the process has been killed, and again during the next startup if the
    /// plan says so.
    async fn crash(
        &mut self,
        volume: &mut Volume,
        mut server: Server,
        number: usize,
        cut: &PlannedCut,
        epoch: &[Operation],
    ) -> anyhow::Result<()> {
        let mut report = CutReport {
            number: number + 1,
            load_ms: cut.load_ms,
            hold_ms: cut.hold_ms,
            keep: self.options.power.map(|_| cut.keep),
            acknowledged: epoch.iter().filter(|operation| operation.answer().is_some()).count() as u64,
            unknown: epoch.iter().filter(|operation| operation.is_unknown()).count() as u64,
            ..CutReport::default()
        };
        add(&mut report, cut_off(volume, &mut server, cut, cut.seed)?);
        drop(server);
        if cut.interrupt_start_ms.is_some() {
            add(&mut report, self.interrupt_start(volume, cut, Rng::new(cut.seed).bits()).await?);
        }
        self.reports.push(report);
        Ok(())
    }

    /// Starts the server and crashes it during startup.
    async fn interrupt_start(&self, volume: &mut Volume, cut: &PlannedCut, seed: u64) -> anyhow::Result<Cut> {
        let mut server = self.options.template.start(&volume.data_dir(), &self.dir.join("server.log"))?;
        tokio::time::sleep(Duration::from_millis(cut.interrupt_start_ms.unwrap_or(0))).await;
        cut_off(volume, &mut server, cut, seed)
    }

    fn keep_history(&self, epoch: usize, operations: &[Operation]) -> anyhow::Result<()> {
        let lines: Vec<Op> = operations.iter().map(Op::from).collect();
        self.dir.write_lines(&history_name(epoch), &lines)?;
        if !self.options.keep_history && epoch >= EPOCHS_KEPT {
            self.dir.remove(&history_name(epoch - EPOCHS_KEPT))?;
        }
        Ok(())
    }

    fn keep_evidence(&self, volume: &Volume) -> anyhow::Result<()> {
        self.dir.write_json("violations.json", &self.violations)?;
        export(volume, &self.dir.join("disk"))
    }

    fn summary(&self, failure: Option<String>) -> Summary {
        let sum = |of: fn(&CutReport) -> u64| self.reports.iter().chain([&self.creation]).map(of).sum::<u64>();
        let mut totals = self.ledger.totals();
        totals.writes_acknowledged += self.api_totals.writes_acknowledged;
        totals.unknown += self.api_totals.unknown;
        totals.events_checked += self.api_totals.events_checked;
        let pages_lost = sum(|report| report.pages_lost);
        let cut = self.options.power.map(|_| pages_lost);
        let why = inconclusive_reason(cut, self.reports.len() as u64, totals.writes_acknowledged);
        let (verdict, reason) = match (&failure, why) {
            _ if !self.violations.is_empty() => {
                (Verdict::Invalid, self.violations[0].to_string().lines().take(1).collect())
            }
            (Some(failure), _) => (Verdict::Inconclusive, format!("the run could not finish: {failure}")),
            (None, Some(why)) => (Verdict::Inconclusive, why),
            (None, None) => (Verdict::Valid, String::new()),
        };
        Summary {
            verdict,
            reason,
            command: command_line(),
            seed: self.options.plan.seed,
            binary: self.options.template.binary.clone(),
            crashes_planned: self.options.plan.cuts.len(),
            crashes: self.reports.len(),
            power_cuts: if self.options.power.is_some() { sum(|report| u64::from(report.cuts)) } else { 0 },
            cuts_with_loss: sum(|report| u64::from(report.pages_lost > 0)),
            pages_dirty: sum(|report| report.pages_dirty),
            pages_lost,
            pages_torn: sum(|report| report.pages_torn),
            entries_lost: sum(|report| report.entries_lost),
            start_ms_max: self.reports.iter().map(|report| report.start_ms).max().unwrap_or(0),
            totals,
            violations: self.violations.clone(),
            details: self.details.clone(),
            disk_model: self
                .options
                .power
                .map(|dirs| chaosfs::describe_model(dirs, self.options.template.torn_pages()))
                .unwrap_or_default(),
            took_seconds: self.started.elapsed().as_secs(),
        }
    }
}

/// Waits for the load time and kills the server. Returns the exit status if it had already exited.
async fn kill_after_load(
    server: &mut Server,
    fs: Option<&ChaosFs>,
    cut: &PlannedCut,
) -> anyhow::Result<Option<ExitStatus>> {
    tokio::time::sleep(Duration::from_millis(cut.load_ms)).await;
    if let Some(fs) = fs.filter(|_| cut.hold_ms > 0) {
        fs.hold_syncs();
        tokio::time::sleep(Duration::from_millis(cut.hold_ms)).await;
    }
    let ended = server.ended()?;
    if ended.is_none() {
        server.kill(|| {
            if let Some(fs) = fs {
                fs.drop_held_syncs();
            }
        })?;
    }
    Ok(ended)
}

/// Returns the reason if a run without violations is inconclusive. `pages_lost` is `None` for
/// kills. Pages lost only during the initial bootstrap still count.
fn inconclusive_reason(pages_lost: Option<u64>, crashes_under_load: u64, writes_answered: u64) -> Option<String> {
    match (pages_lost, crashes_under_load) {
        (Some(0), _) => Some("no power cut discarded an unsynced page".into()),
        (None, 0) => Some("the server was never killed under load".into()),
        (_, crashes) if writes_answered < WRITES_PER_CRASH_MIN * crashes => {
            Some(format!("too few writes were acknowledged ({writes_answered})"))
        }
        _ => None,
    }
}

/// Drives one client.
struct Driver {
    client: Client,
    ids: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    run_started: Instant,
    compactable: i64,
    has_leases: bool,
    interval: Duration,
}

impl Driver {
    async fn drive(self, mut mix: Mix) -> (Mix, Vec<Operation>) {
        let mut operations = Vec::new();
        let mut next = tokio::time::Instant::now();
        while !self.stop.load(Ordering::Relaxed) {
            let id = self.ids.fetch_add(1, Ordering::Relaxed);
            let action = mix.next(id, self.compactable);
            if !self.has_leases && support::needs_leases(&action) {
                continue;
            }
            let start = self.run_started.elapsed().as_nanos() as u64;
            let outcome = self.client.perform(&action).await;
            let end = self.run_started.elapsed().as_nanos() as u64;
            let operation = Operation { id, process: mix.process(), start, end, action, outcome };
            mix.learn(&operation);
            let unknown = operation.is_unknown();
            operations.push(operation);
            if unknown {
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
            next = (next + self.interval).max(tokio::time::Instant::now() - self.interval);
            tokio::time::sleep_until(next).await;
        }
        (mix, operations)
    }
}

async fn connect(server: &Server, deadline: Duration) -> Result<Client, Error> {
    server.connect(deadline).await
}

fn compaction(operation: &Operation) -> Option<i64> {
    match operation.action {
        crate::history::Action::Compact { revision } => Some(revision),
        _ => None,
    }
}

fn add(report: &mut CutReport, cut: Cut) {
    report.cuts += 1;
    report.pages_dirty += cut.pages_dirty;
    report.pages_lost += cut.pages_lost;
    report.pages_torn += cut.pages_torn;
    report.entries_lost += cut.entries_lost;
}

fn history_name(epoch: usize) -> String {
    format!("history-{epoch:05}.jsonl")
}

fn millis(since: Instant) -> u64 {
    since.elapsed().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_crashes_page_loss_or_writes_is_inconclusive() {
        let proves = |pages_lost, crashes, writes| inconclusive_reason(pages_lost, crashes, writes).is_none();
        assert!(!proves(None, 0, 0) && !proves(None, 2, 9) && proves(None, 2, 10));
        assert!(!proves(Some(0), 0, 0) && !proves(Some(0), 2, 10) && proves(Some(1), 2, 10));
        assert!(proves(Some(7), 0, 0), "pages lost during bootstrap count");
    }
}
