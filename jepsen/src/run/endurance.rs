//! The endurance suite. It rotates through all workloads and cluster sizes until the time is up,
//! each run with a random subset of the faults. It resumes in an existing directory, so a campaign
//! can grow over days.
//!
//! To limit disk usage, a valid run keeps only its plan, schedule, fault windows and verdict. Other
//! runs keep all their files.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;

use super::suite::{Entry, conclude, one, store};
use crate::chaosfs::Directories;
use crate::nemesis::schedule::{Kind as Nemesis, swarm};
use crate::report::campaign::{self, Run, RunStatus};
use crate::report::{RunDir, Verdict};
use crate::rng::Rng;
use crate::target::Template;
use crate::workload::Kind;

/// Files kept for a valid run.
const RETAINED_FILES: [&str; 4] = ["plan.json", "schedule.json", "nemesis.jsonl", "verdict.json"];
/// Consecutive harness failures that abort the campaign. They point to the host rather than the
/// server.
const FAILURES_MAX: usize = 5;
/// Probability that power cuts are added to a fault subset that lacks them.
const CUTS_ADDED: f64 = 0.6;
/// Fraction of runs in which lagging members must catch up from a snapshot.
const INSTALLS: f64 = 0.4;
/// Fraction of runs with delayed peer links. See [`Entry::pipelined`].
const PIPELINED: f64 = 0.3;
/// Request rate limits for workloads whose checking cost or response size grows faster than the
/// history.
const RATE_LIMITS: [(Kind, u64); 3] = [(Kind::Set, 500), (Kind::Watch, 700), (Kind::Kubernetes, 700)];

/// Options of an endurance campaign.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// Together with a run's number, determines its workload, faults and requests.
    pub seed: u64,
    /// Time after which no new run starts.
    pub time: Duration,
    /// Workload duration of each run.
    pub each: Duration,
    /// Cluster sizes to rotate through.
    pub members: Vec<u32>,
    /// Clients per run.
    pub clients: u32,
    /// Maximum requests per second across all clients.
    pub rate: u64,
    /// Watchers per run.
    pub readers: usize,
    /// Durability model for directory entries on chaosfs.
    pub directories: Directories,
    /// Fault kinds that this host and target support.
    pub supported: Vec<Nemesis>,
    /// The output directory. It may already contain runs.
    pub out: Option<PathBuf>,
}

impl Options {
    /// Returns the run with this zero-based number.
    fn entry(&self, number: u64) -> Entry {
        let round = number / Kind::ALL.len() as u64;
        let mut order = Kind::ALL;
        let mut rng = Rng::new(self.seed).fork(3000 + round);
        (1..order.len()).rev().for_each(|last| order.swap(last, rng.below(last as u64 + 1) as usize));
        let place = number as usize % order.len();
        let workload = order[place];
        // A workload's position changes from round to round, so it eventually runs at every size.
        let members = self.members[(round as usize + place) % self.members.len()];
        let seed = self.seed.wrapping_mul(1_000_003).wrapping_add(number);
        let mut kinds = swarm(&self.supported, seed);
        let cuts = Rng::new(seed).fork(11).chance(CUTS_ADDED);
        if cuts && self.supported.contains(&Nemesis::PowerCut) && !kinds.contains(&Nemesis::PowerCut) {
            kinds.push(Nemesis::PowerCut);
        }
        let repair = *Rng::new(seed).fork(14).pick(&Nemesis::SELF_HEAL);
        if self.supported.contains(&repair) && !kinds.contains(&repair) {
            kinds.push(repair);
        }
        let slower = RATE_LIMITS.into_iter().find(|(kind, _)| *kind == workload).map_or(u64::MAX, |(_, rate)| rate);
        let entry = Entry {
            workload,
            members,
            kinds,
            time: self.each,
            seed,
            clients: self.clients,
            rate: self.rate.min(slower),
            readers: self.readers,
            keys: None,
            schedule: None,
            deadline: super::load::DEADLINE,
            serializable: false,
            installs: Rng::new(seed).fork(12).chance(INSTALLS),
            link_delay_ms: 0,
        };
        if Rng::new(seed).fork(13).chance(PIPELINED) { entry.pipelined() } else { entry }
    }
}

/// Runs until the time is up. Returns the worst verdict in the directory, including earlier runs.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    anyhow::ensure!(!options.members.is_empty(), "--members requires at least one cluster size");
    let dir = RunDir::create(options.out.as_deref(), "endurance", options.seed)?;
    let mut runs = campaign::read(&[dir.path().to_owned()])?;
    let mut number = next_number(dir.path())?;
    if !runs.is_empty() {
        println!("resuming the campaign (stored runs: {}) in {}", runs.len(), dir.path().display());
    }
    let (started, mut failures) = (Instant::now(), 0);
    let mut last_run_time = Duration::ZERO;
    // Stop at the end of the run that is nearest to the given time.
    while started.elapsed() + last_run_time / 2 < options.time {
        let run_started = Instant::now();
        let entry = options.entry(number);
        let out = dir.join(&format!("{number:04}-{}-{}", entry.workload.name(), entry.members));
        let run = one(&options.template, options.directories, &entry, None, out).await?;
        if run.standing == RunStatus::Valid {
            compact(&run.dir)?;
        }
        // A run without operations is a harness failure, unless it is invalid because its members
        // failed to start.
        let is_begun = run.tally.operations > 0 || run.standing == RunStatus::Invalid;
        failures = if is_begun { 0 } else { failures + 1 };
        let (name, standing) = (run.name(), run.standing);
        runs.push(run);
        println!("{}", progress(&name, standing, &runs, started.elapsed(), options.time));
        store(&dir, &runs)?;
        anyhow::ensure!(failures < FAILURES_MAX, "{failures} consecutive runs could not finish; see {}", name);
        last_run_time = run_started.elapsed();
        number += 1;
    }
    conclude(&dir)
}

/// Returns one more than the highest run number in `dir`, regardless of verdict.
fn next_number(dir: &Path) -> anyhow::Result<u64> {
    let mut next = 0;
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(number) = name.split('-').next().and_then(|number| number.parse::<u64>().ok()) {
            next = next.max(number + 1);
        }
    }
    Ok(next)
}

/// Deletes the files that reports do not need.
fn compact(dir: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && !RETAINED_FILES.iter().any(|name| entry.file_name() == *name) {
            std::fs::remove_file(entry.path()).with_context(|| entry.path().display().to_string())?;
        }
    }
    Ok(())
}

fn progress(name: &str, standing: RunStatus, runs: &[Run], elapsed: Duration, of: Duration) -> String {
    let sum = campaign::totals(runs);
    format!(
        "== {} of {} min: {name} is {}; {} runs ({} valid, {} invalid, {} unknown, {} inconclusive), {} \
         operations, {} watch events, {} faults, {} power cuts discarded {} pages",
        elapsed.as_secs() / 60,
        of.as_secs() / 60,
        format!("{standing:?}").to_lowercase(),
        sum.runs,
        sum.valid,
        sum.invalid,
        sum.unknown,
        sum.inconclusive,
        sum.operations,
        sum.watch_events,
        sum.faults_with_effect,
        sum.cuts_with_loss,
        sum.forgotten.pages_lost
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn options() -> Options {
        Options {
            template: Template::default(),
            seed: 7,
            time: Duration::ZERO,
            each: Duration::from_secs(60),
            members: vec![3, 5],
            clients: 10,
            rate: 1000,
            readers: 30,
            directories: Directories::Strict,
            supported: Nemesis::ALL.to_vec(),
            out: None,
        }
    }

    #[test]
    fn every_workload_runs_once_per_round_and_at_every_size() {
        let options = options();
        let of = |number| options.entry(number);
        let round: BTreeSet<&str> = (15..30).map(|number| of(number).workload.name()).collect();
        assert_eq!(round.len(), Kind::ALL.len());
        let met: BTreeSet<(&str, u32)> = (0..240).map(|n| (of(n).workload.name(), of(n).members)).collect();
        assert_eq!(met.len(), 2 * Kind::ALL.len());
        let cut = (0..100).filter(|number| of(*number).kinds.contains(&Nemesis::PowerCut)).count();
        assert!((60..95).contains(&cut), "power cuts in {cut} of 100 runs");
        let delayed = (0..100).filter(|number| of(*number).link_delay_ms > 0).count();
        assert!((10..50).contains(&delayed), "link delay in {delayed} of 100 runs");
        assert_eq!((of(5).seed, of(5).kinds), (options.entry(5).seed, options.entry(5).kinds));
    }

    #[test]
    fn campaign_resumes_after_last_run_and_keeps_report_files() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(next_number(dir.path()).unwrap(), 0);
        let run = dir.path().join("0007-watch-3");
        std::fs::create_dir(&run).unwrap();
        RETAINED_FILES
            .iter()
            .chain(&["history.jsonl", "member-0.log"])
            .for_each(|name| std::fs::write(run.join(name), "").unwrap());
        assert_eq!(next_number(dir.path()).unwrap(), 8);
        compact(&run).unwrap();
        assert_eq!(std::fs::read_dir(&run).unwrap().count(), RETAINED_FILES.len());
    }
}
