//! Fixed suites of cluster runs, executed in sequence and then summarized. `smoke` takes about 15
//! minutes and `nightly` about two hours.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Serialize;

use super::{chaos, load};
use crate::chaosfs::Directories;
use crate::nemesis::schedule::{Kind as Nemesis, Schedule, swarm};
use crate::report::campaign::{self, Run};
use crate::report::tally::Tally;
use crate::report::{RunDir, Verdict, overview};
use crate::target::Template;
use crate::workload::Kind;

/// Clients per run.
const CLIENTS: u32 = 10;
/// Requests per second across all clients.
const RATE: u64 = 500;
/// A rate at which no queue fills up and so reveals a hung disk.
const LIGHT_RATE: u64 = 50;
/// Watchers per run.
const READERS: usize = 30;
/// One-way delay between the members of a pipelined run, as between regions.
const PIPELINED_DELAY_MS: u64 = 15;
/// Minimum number of clients per member in a pipelined run.
const PIPELINED_CLIENTS: u32 = 8;

/// A fixed suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// Fourteen runs of 20 to 120 s.
    Smoke,
    /// Every workload with five seeds, on three and five members, with random subsets of the
    /// faults. Four more runs have only a degraded environment.
    Nightly,
}

/// One run of a suite.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The client workload.
    pub workload: Kind,
    /// The cluster size.
    pub members: u32,
    /// The fault kinds to inject.
    pub kinds: Vec<Nemesis>,
    /// Duration of the workload.
    pub time: Duration,
    /// Seed for the requests and the fault schedule.
    pub seed: u64,
    /// Number of clients.
    pub clients: u32,
    /// Maximum requests per second across all clients.
    pub rate: u64,
    /// Number of watchers, if the workload uses watches.
    pub readers: usize,
    /// Number of keys in use at a time. `None` selects the workload's default.
    pub keys: Option<u64>,
    /// An explicit fault schedule. If `None`, it is generated from the seed.
    pub schedule: Option<Schedule>,
    /// Makes snapshots so frequent that a member that lags by seconds must install one.
    pub installs: bool,
    /// Steady one-way delay between members.
    pub link_delay_ms: u64,
    /// Client request timeout.
    pub deadline: Duration,
    /// Sends serializable reads but checks them as linearizable, as a negative control.
    pub serializable: bool,
}

impl Entry {
    /// Adds link delay, clients and leadership transfers, so that leaders change while each member
    /// has several batches and ReadIndex rounds in flight.
    pub(super) fn pipelined(mut self) -> Self {
        if self.members > 1 && !self.kinds.contains(&Nemesis::MoveLeader) {
            self.kinds.push(Nemesis::MoveLeader);
        }
        Self { link_delay_ms: PIPELINED_DELAY_MS, clients: self.clients.max(PIPELINED_CLIENTS * self.members), ..self }
    }
}

/// Options of a suite run.
pub struct Options {
    /// The suite to run.
    pub suite: Suite,
    /// Entries to run, by number, by workload or as `pipelined`. Empty selects all.
    pub only: Vec<String>,
    /// The server under test.
    pub template: Template,
    /// Offset added to every seed.
    pub seed: u64,
    /// Durability model for directory entries on chaosfs.
    pub directories: Directories,
    /// Fault kinds that this host and target support.
    pub supported: Vec<Nemesis>,
    /// Overrides the workload duration of each run.
    pub each: Option<Duration>,
    /// Limits the extra time of each run.
    pub overtime: Option<Duration>,
    /// The output directory for all runs.
    pub out: Option<PathBuf>,
}

impl Suite {
    /// Returns the suite's runs, restricted to the `supported` fault kinds.
    pub fn entries(self, seed: u64, supported: &[Nemesis]) -> Vec<Entry> {
        use Nemesis::{
            Compact, Defrag, Flood, Isolate, Kill, LongWork, Loss, Member, MoveLeader, Partition, Pause, PowerCut,
            Rolling, Slow, SlowSync, Snapshot, Unread,
        };
        let entry = |workload, members, kinds: &[Nemesis], seconds, number| Entry {
            workload,
            members,
            kinds: kinds.iter().copied().filter(|kind| supported.contains(kind)).collect(),
            time: Duration::from_secs(seconds),
            seed: seed + number,
            clients: CLIENTS,
            rate: RATE,
            readers: READERS,
            keys: None,
            schedule: None,
            installs: false,
            deadline: load::DEADLINE,
            serializable: false,
            link_delay_ms: 0,
        };
        // These runs have no other faults, which would excuse a failed failover.
        let degraded = |workload, members, seconds, number| Entry {
            rate: LIGHT_RATE,
            ..entry(workload, members, &Nemesis::DEGRADED, seconds, number)
        };
        match self {
            Self::Smoke => vec![
                entry(Kind::Register, 3, &[Kill, Partition, Pause], 40, 1),
                entry(Kind::Append, 3, &[Pause, Partition, MoveLeader], 40, 2).pipelined(),
                entry(Kind::Set, 3, &[PowerCut, SlowSync, Partition], 40, 3),
                entry(Kind::Watch, 3, &[Kill, Loss, Compact], 40, 4),
                entry(Kind::Lease, 3, &[Pause, Partition, Kill], 40, 5),
                entry(Kind::Kubernetes, 3, &[Rolling, Partition, Defrag, Snapshot], 40, 6),
                entry(Kind::Wr, 5, &[Kill, Partition], 40, 7),
                entry(Kind::Register, 3, &[Member, MoveLeader], 40, 8),
                entry(Kind::Lock, 3, &[Pause, Partition], 40, 9),
                // A stale read that occurs once in thousands of reads needs a high request rate.
                // Nothing is compacted, so the watches of an isolated member survive its install.
                Entry { clients: 20, rate: 2500, installs: true, ..entry(Kind::Reads, 3, &[Isolate, Slow], 40, 10) },
                Entry { installs: true, ..entry(Kind::Watch, 3, &[Pause, Kill, Isolate, Compact], 40, 11) },
                entry(Kind::Register, 3, &[LongWork, Unread, Flood], 40, 12),
                degraded(Kind::Register, 3, 20, 13),
                entry(Kind::Api, 3, &[Kill, PowerCut, Member, Partition], 120, 14),
            ],
            Self::Nightly => {
                let mut all = Vec::new();
                for round in 0..5 {
                    for (number, workload) in (0..).zip(Kind::ALL) {
                        let (number, members) = (seed + 100 * round + number, if round % 2 == 0 { 3 } else { 5 });
                        let run = Entry {
                            kinds: swarm(supported, number),
                            installs: number % 3 == 0,
                            ..entry(workload, members, &[], 90, number - seed)
                        };
                        all.push(if round == 4 { run.pipelined() } else { run });
                    }
                }
                all.extend([
                    degraded(Kind::Register, 3, 90, 500),
                    degraded(Kind::Lease, 3, 90, 501),
                    degraded(Kind::Watch, 5, 90, 502),
                    degraded(Kind::Append, 5, 90, 503),
                ]);
                all
            }
        }
    }
}

/// The minimum coverage of a suite. Valid runs show little if the faults and the load fell short.
#[derive(Clone, Copy, Debug)]
struct Criteria {
    /// Effective faults of each kind that the suite includes and the host supports.
    each_kind: u64,
    /// Operations.
    operations: u64,
    /// Watch events.
    watch_events: u64,
    /// Leader changes.
    leader_changes: u64,
    /// Power cuts that lost pages. Applies only if the suite includes power cuts.
    cuts_with_loss: u64,
}

impl Suite {
    fn criteria(self) -> Criteria {
        match self {
            Self::Smoke => Criteria {
                each_kind: 1,
                operations: 5_000,
                watch_events: 1_000,
                leader_changes: 3,
                // The few power cuts of this short suite may all happen when nothing is unsynced.
                cuts_with_loss: 0,
            },
            Self::Nightly => Criteria {
                each_kind: 10,
                operations: 500_000,
                watch_events: 500_000,
                leader_changes: 100,
                cuts_with_loss: 20,
            },
        }
    }
}

impl Criteria {
    /// Describes each criterion that is not met.
    fn missing(&self, sum: &campaign::Totals, kinds: &BTreeSet<Nemesis>) -> Vec<String> {
        let mut wanted = vec![
            ("operations".to_owned(), sum.operations, self.operations),
            ("watch events".to_owned(), sum.watch_events, self.watch_events),
            ("leader changes".to_owned(), sum.leader_changes, self.leader_changes),
        ];
        if kinds.contains(&Nemesis::PowerCut) {
            wanted.push(("power cuts that lost pages".to_owned(), sum.cuts_with_loss, self.cuts_with_loss));
        }
        for kind in kinds {
            let count = sum.faults.get(kind.name()).copied().unwrap_or(0);
            wanted.push((kind.name().to_owned(), count, self.each_kind));
        }
        let short = wanted.into_iter().filter(|(_, had, wanted)| had < wanted);
        short.map(|(what, had, wanted)| format!("{what}: got {had}, need {wanted}")).collect()
    }
}

/// Runs the suite and returns the worst verdict. A harness failure makes one run inconclusive and
/// does not stop the others.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let name = format!("suite-{:?}", options.suite).to_lowercase();
    let dir = RunDir::create(options.out.as_deref(), &name, options.seed)?;
    let mut entries = options.suite.entries(options.seed, &options.supported);
    entries.iter_mut().for_each(|entry| entry.time = options.each.unwrap_or(entry.time));
    let count = entries.len();
    let kinds: BTreeSet<Nemesis> = entries.iter().flat_map(|entry| entry.kinds.iter().copied()).collect();
    let started = Instant::now();
    for (number, entry) in chosen(entries, &options.only)? {
        let out = dir.join(&format!("{number:02}-{}-{}", entry.workload.name(), entry.members));
        println!(
            "\nrun {number} of {count}, after {} s: {} for {:?}",
            started.elapsed().as_secs(),
            entry.workload.name(),
            entry.time
        );
        one(&options.template, options.directories, &entry, options.overtime, out).await?;
    }
    let verdict = conclude(&dir)?;
    if !options.only.is_empty() {
        println!("coverage criteria skipped, because --only selects part of the suite");
        return Ok(verdict);
    }
    let runs = campaign::read(&[dir.path().to_owned()])?;
    let missing = options.suite.criteria().missing(&campaign::totals(&runs), &kinds);
    missing.iter().for_each(|what| println!("insufficient coverage of {what}"));
    println!("{}", if missing.is_empty() { "coverage criteria met" } else { "coverage criteria not met" });
    Ok(if missing.is_empty() { verdict } else { verdict.worse(Verdict::Inconclusive) })
}

/// Returns the numbered entries that `only` selects, or all entries if it is empty.
fn chosen(entries: Vec<Entry>, only: &[String]) -> anyhow::Result<Vec<(usize, Entry)>> {
    let is_meant = |word: &str, number: usize, entry: &Entry| {
        word.parse() == Ok(number) || word == entry.workload.name() || (word == "pipelined" && entry.link_delay_ms > 0)
    };
    let all: Vec<(usize, Entry)> = (1..).zip(entries).collect();
    for word in only {
        let known = all.iter().any(|(number, entry)| is_meant(word, *number, entry));
        anyhow::ensure!(known, "--only {word}: expected 1 to {}, a workload in the suite or `pipelined`", all.len());
    }
    let is_chosen =
        |(number, entry): &(usize, Entry)| only.is_empty() || only.iter().any(|word| is_meant(word, *number, entry));
    Ok(all.into_iter().filter(is_chosen).collect())
}

/// Prints and stores the summary of all runs in `dir`.
pub(super) fn conclude(dir: &RunDir) -> anyhow::Result<Verdict> {
    let runs = campaign::read(&[dir.path().to_owned()])?;
    println!("\n{}", campaign::text(&runs));
    store(dir, &runs)?;
    println!("{}", dir.path().display());
    Ok(campaign::verdict(&runs))
}

/// Writes `totals.json` and `report.html` to `dir`.
pub(super) fn store(dir: &RunDir, runs: &[Run]) -> anyhow::Result<()> {
    dir.write_json("totals.json", &campaign::json(runs))?;
    Ok(std::fs::write(dir.join("report.html"), overview::render(runs))?)
}

/// Executes one run in `out`. An aborted run still gets a verdict and a reason: inconclusive if the
/// harness failed, invalid if a server failed to start.
pub(super) async fn one(
    template: &Template,
    directories: Directories,
    entry: &Entry,
    overtime: Option<Duration>,
    out: PathBuf,
) -> anyhow::Result<Run> {
    let load = load::Options {
        kind: entry.workload,
        endpoints: Vec::new(),
        credentials: None,
        target: String::new(),
        version: String::new(),
        sha256: String::new(),
        seed: entry.seed,
        time: entry.time,
        overtime,
        clients: entry.clients,
        rate: entry.rate,
        readers: entry.readers,
        keys: entry.keys,
        deadline: entry.deadline,
        serializable: entry.serializable,
        nemeses: Vec::new(),
        kinds: Vec::new(),
        arguments: Vec::new(),
        out: Some(out.clone()),
    };
    let (members, kinds, schedule) = (entry.members, entry.kinds.clone(), entry.schedule.clone());
    let template = Template { link_delay_ms: entry.link_delay_ms, ..template.clone() }.with_io_threads(entry.seed);
    let template = if entry.seed.is_multiple_of(2) { template.with_small_cache() } else { template };
    let template = if entry.installs { template.with_installs() } else { template };
    let (binary, version) = (template.binary.display().to_string(), template.version());
    if let Err(error) = chaos::run(chaos::Options { template, members, kinds, schedule, directories, load }).await {
        let (verdict, failure) = (Verdict::of_error(&error), format!("{error:#}"));
        eprintln!("jepsen: {} failed: {failure}", out.display());
        let tally = Tally {
            workload: entry.workload.name().into(),
            members,
            seed: entry.seed,
            target: binary,
            version,
            nemeses: entry.kinds.iter().map(|kind| kind.name().to_owned()).collect(),
            ..Tally::default()
        };
        let dir = RunDir::create(Some(&out), "", entry.seed)?;
        dir.write_json("verdict.json", &Failed { verdict, failure, tally })?;
    }
    Run::read(&out)?.with_context(|| format!("{}: the run wrote no results", out.display()))
}

/// The `verdict.json` of an aborted run.
#[derive(Serialize)]
struct Failed {
    verdict: Verdict,
    failure: String,
    tally: Tally,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_faults_are_skipped_and_not_required() {
        let without: Vec<Nemesis> = Nemesis::ALL.into_iter().filter(|kind| !kind.needs_chaosfs()).collect();
        let kinds = |supported: &[Nemesis]| -> BTreeSet<Nemesis> {
            Suite::Smoke.entries(1, supported).into_iter().flat_map(|entry| entry.kinds).collect()
        };
        assert!(kinds(&Nemesis::ALL).contains(&Nemesis::PowerCut));
        assert!(!kinds(&without).contains(&Nemesis::PowerCut) && !kinds(&without).is_empty());
        let mut sum =
            campaign::Totals { operations: 9_000, watch_events: 5_000, leader_changes: 9, ..Default::default() };
        for kind in kinds(&without) {
            sum.faults.insert(kind.name().into(), 1);
        }
        assert!(Suite::Smoke.criteria().missing(&sum, &kinds(&without)).is_empty());
        assert_eq!(
            Suite::Smoke.criteria().missing(&sum, &kinds(&Nemesis::ALL)),
            ["power-cut: got 0, need 1", "slow-sync: got 0, need 1", "hung-disk: got 0, need 1"]
        );
    }

    #[test]
    fn only_selects_by_number_or_workload() {
        let numbers = |only: &[&str]| {
            let only: Vec<String> = only.iter().map(|word| (*word).to_owned()).collect();
            let all = Suite::Smoke.entries(1, &Nemesis::ALL);
            chosen(all, &only).map(|chosen| chosen.into_iter().map(|(number, _)| number).collect::<Vec<_>>())
        };
        assert_eq!(numbers(&["register", "3"]).unwrap(), [1, 3, 8, 12, 13]);
        assert_eq!(numbers(&["pipelined"]).unwrap(), [2]);
        assert_eq!(numbers(&[]).unwrap().len(), 14);
        assert!(numbers(&["registers"]).is_err());
    }

    #[test]
    fn nightly_covers_all_workloads_sizes_and_faults() {
        let entries = Suite::Nightly.entries(1, &Nemesis::ALL);
        let met: BTreeSet<(&str, u32)> = entries.iter().map(|entry| (entry.workload.name(), entry.members)).collect();
        assert_eq!((entries.len(), met.len()), (79, 30));
        let kinds: BTreeSet<Nemesis> = entries.iter().flat_map(|entry| entry.kinds.iter().copied()).collect();
        assert_eq!(kinds.len(), Nemesis::ALL.len());
    }
}
