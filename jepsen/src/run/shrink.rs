//! `jepsen shrink`: minimizes an invalid run by rerunning reduced plans. It reduces the duration
//! and the faults first, then the clients, keys and request rate. Real processes are not
//! deterministic, so each candidate gets several attempts.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::suite::{Entry, one};
use crate::chaosfs::Directories;
use crate::history::files::{History, Plan};
use crate::nemesis::schedule::{FaultCategory, Schedule, Step};
use crate::report::campaign::{Run, RunStatus};
use crate::report::{RunDir, Verdict};
use crate::shrink::{ddmin, lower};
use crate::target::Template;

/// Minimum workload duration.
const SECONDS_MIN: u64 = 5;
/// Minimum request rate, per second.
const RATE_MIN: u64 = 20;
/// Workload time after the last fault.
const TAIL_SECONDS: u64 = 3;
/// Quiet period before each fault in a compressed schedule, in milliseconds.
const WAIT_MS: u64 = 1000;

/// The run to shrink and the limits of the search.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// Durability model for directory entries on chaosfs.
    pub directories: Directories,
    /// The original plan, including its schedule.
    pub entry: Entry,
    /// The checkers that found the original run invalid. A candidate reproduces the failure if any
    /// of them fires.
    pub checkers: Vec<String>,
    /// Attempts per candidate.
    pub tries: u32,
    /// Time after which no new candidate is started.
    pub budget: Duration,
    /// Output directory for the smallest failing run.
    pub out: PathBuf,
}

/// Fault steps with their lanes, in start order.
type Steps = Vec<(FaultCategory, Step)>;

/// The state of the search.
struct Trial {
    options: Options,
    started: Instant,
    candidates: usize,
    runs: usize,
    /// The plan and directory of the smallest failing run.
    best: Option<(Entry, PathBuf)>,
}

/// Shrinks a run. Returns `Valid` if the failure was reproduced, even if only with the original
/// plan, and `Inconclusive` otherwise.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let out = options.out.clone();
    anyhow::ensure!(
        !out.exists(),
        "{} already exists; remove it or choose another directory with --out",
        out.display()
    );
    std::fs::create_dir_all(&out)?;
    let entry = options.entry.clone();
    let mut trial = Trial { options, started: Instant::now(), candidates: 0, runs: 0, best: None };
    println!("reproducing the failure: {}", describe(&entry));
    if !trial.fails(entry).await? {
        println!("could not reproduce the failure (attempts: {}); consider raising --tries", trial.runs);
        std::fs::remove_dir_all(&out)?;
        return Ok(Verdict::Inconclusive);
    }
    trial.shrink().await?;
    trial.keep(&out)
}

impl Trial {
    /// Returns the smallest failing plan so far.
    fn best(&self) -> Entry {
        self.best.as_ref().map_or_else(|| self.options.entry.clone(), |(entry, _)| entry.clone())
    }

    async fn shrink(&mut self) -> anyhow::Result<()> {
        // Reduce the duration first, because that speeds up every later step.
        self.shorten().await?;
        let entry = self.best();
        let steps = in_order(entry.schedule.as_ref().context("the plan has no fault schedule")?);
        ddmin(&steps, async |part: &[(FaultCategory, Step)]| self.fails(with_steps(&entry, &steps, part)).await)
            .await?;
        let entry = self.best();
        lower(u64::from(entry.clients), 1, async |clients| {
            let best = self.best();
            self.fails(Entry { clients: clients as u32, ..best }).await
        })
        .await?;
        if let Some(keys) = entry.workload.keys() {
            lower(entry.keys.unwrap_or(keys), 1, async |keys| {
                let best = self.best();
                self.fails(Entry { keys: Some(keys), ..best }).await
            })
            .await?;
        }
        lower(entry.rate, RATE_MIN, async |rate| {
            let best = self.best();
            self.fails(Entry { rate, ..best }).await
        })
        .await?;
        let closer = compress(self.best());
        if closer.time < self.best().time {
            self.fails(closer).await?;
        }
        self.shorten().await
    }

    /// Repeatedly halves the duration, dropping the faults that no longer fit.
    async fn shorten(&mut self) -> anyhow::Result<()> {
        let entry = self.best();
        lower(entry.time.as_secs(), SECONDS_MIN, async |seconds| {
            let best = self.best();
            self.fails(cut_off(&best, seconds)).await
        })
        .await?;
        Ok(())
    }

    /// Returns true if any attempt of the candidate fails. The candidate then becomes the best so
    /// far.
    async fn fails(&mut self, entry: Entry) -> anyhow::Result<bool> {
        if self.best.is_some() && self.started.elapsed() > self.options.budget {
            return Ok(false);
        }
        self.candidates += 1;
        for number in 1..=self.options.tries {
            if number > 1 && self.started.elapsed() > self.options.budget {
                break;
            }
            self.runs += 1;
            let out = self.options.out.join(format!("try-{}", self.runs));
            let run = one(&self.options.template, self.options.directories, &entry, None, out.clone()).await?;
            let failed = run.standing == RunStatus::Invalid
                && (self.options.checkers.is_empty()
                    || run.tally.invalid.keys().any(|checker| self.options.checkers.contains(checker)));
            println!(
                "-- {} min, candidate {}, attempt {number}: {}: {}",
                self.started.elapsed().as_secs() / 60,
                self.candidates,
                describe(&entry),
                if failed { "reproduced" } else { "not reproduced" }
            );
            if failed {
                if let Some((_, dir)) = self.best.replace((entry, out)) {
                    std::fs::remove_dir_all(dir)?;
                }
                return Ok(true);
            }
            std::fs::remove_dir_all(out)?;
        }
        Ok(false)
    }

    /// Moves the smallest failing run to `out`.
    fn keep(self, out: &std::path::Path) -> anyhow::Result<Verdict> {
        let (entry, dir) = self.best.context("no candidate reproduced the failure")?;
        for file in std::fs::read_dir(&dir)? {
            let file = file?;
            std::fs::rename(file.path(), out.join(file.file_name()))?;
        }
        std::fs::remove_dir(&dir)?;
        let out = RunDir::open(out)?;
        // The stored command still has the old path of the schedule.
        let mut plan: Plan = History::read_plan(out.path())?;
        let (before, after) = (dir.display().to_string(), out.path().display().to_string());
        plan.arguments.iter_mut().for_each(|word| *word = word.replace(&before, &after));
        plan.command = plan.command.replace(&before, &after);
        out.write_json("plan.json", &plan)?;
        let before = &self.options.entry;
        println!("\nbefore: {}\nafter:  {}", describe(before), describe(&entry));
        for (lane, step) in in_order(entry.schedule.as_ref().context("the plan has no fault schedule")?) {
            println!(
                "  {lane:?}: wait {} ms, {} on {:?}, hold {} ms",
                step.wait_ms,
                step.kind.name(),
                step.whom,
                step.hold_ms
            );
        }
        println!("{} candidates, {} runs, {} s", self.candidates, self.runs, self.started.elapsed().as_secs());
        println!("jepsen replay {}", out.path().display());
        Ok(Verdict::Valid)
    }
}

/// Returns the checkers that found a stored run invalid.
pub fn checkers(dir: &std::path::Path) -> anyhow::Result<Vec<String>> {
    let run = Run::read(dir)?.with_context(|| format!("{}: not a run directory", dir.display()))?;
    anyhow::ensure!(run.standing == RunStatus::Invalid, "{}: only invalid runs can be shrunk", dir.display());
    Ok(run.tally.invalid.into_keys().collect())
}

fn describe(entry: &Entry) -> String {
    let faults: usize = entry.schedule.iter().flatten().map(|(_, steps)| steps.len()).sum();
    format!(
        "{} (members: {}, faults: {faults}, clients: {}, {} requests/s, {} s{})",
        entry.workload.name(),
        entry.members,
        entry.clients,
        entry.rate,
        entry.time.as_secs(),
        entry.keys.map_or(String::new(), |keys| format!(", keys: {keys}"))
    )
}

/// Returns all steps with their start times, in order, assuming that injecting and healing take no
/// time.
fn timed(schedule: &Schedule) -> Vec<(u64, FaultCategory, Step)> {
    let mut all = Vec::new();
    for (lane, steps) in schedule {
        let mut now = 0;
        for step in steps {
            now += step.wait_ms;
            all.push((now, *lane, step.clone()));
            now += step.hold_ms;
        }
    }
    all.sort_by_key(|(time, ..)| *time);
    all
}

fn in_order(schedule: &Schedule) -> Steps {
    timed(schedule).into_iter().map(|(_, lane, step)| (lane, step)).collect()
}

/// Returns the plan with only the steps in `part`. Removed steps become waits, so the others keep
/// their start times.
fn with_steps(entry: &Entry, all: &Steps, part: &[(FaultCategory, Step)]) -> Entry {
    let mut schedule: Schedule = Vec::new();
    for lane in FaultCategory::ALL {
        let (mut steps, mut waited) = (Vec::new(), 0);
        for (_, step) in all.iter().filter(|(of, _)| *of == lane) {
            if part.iter().any(|(of, kept)| *of == lane && kept == step) {
                steps.push(Step { wait_ms: step.wait_ms + waited, ..step.clone() });
                waited = 0;
            } else {
                waited += step.wait_ms + step.hold_ms;
            }
        }
        schedule.push((lane, steps));
    }
    with_schedule(entry, schedule)
}

fn with_schedule(entry: &Entry, schedule: Schedule) -> Entry {
    let mut kinds: Vec<_> = schedule.iter().flat_map(|(_, steps)| steps).map(|step| step.kind).collect();
    kinds.sort_unstable();
    kinds.dedup();
    Entry { kinds, schedule: Some(schedule), ..entry.clone() }
}

/// Truncates the plan to `seconds`.
fn cut_off(entry: &Entry, seconds: u64) -> Entry {
    let schedule = entry.schedule.clone().unwrap_or_default();
    let begins = |lane: FaultCategory, step: &Step| {
        timed(&schedule).iter().any(|(time, of, other)| *of == lane && other == step && *time < seconds * 1000)
    };
    let lanes = schedule
        .iter()
        .map(|(lane, steps)| (*lane, steps.iter().filter(|step| begins(*lane, step)).cloned().collect::<Vec<_>>()));
    Entry { time: Duration::from_secs(seconds), ..with_schedule(entry, lanes.collect()) }
}

/// Shortens the waits between faults and trims the duration to fit.
fn compress(entry: Entry) -> Entry {
    let mut schedule = entry.schedule.clone().unwrap_or_default();
    schedule.iter_mut().flat_map(|(_, steps)| steps).for_each(|step| step.wait_ms = step.wait_ms.min(WAIT_MS));
    let last = timed(&schedule).iter().map(|(time, _, step)| time + step.hold_ms).max().unwrap_or(0);
    let seconds = (last.div_ceil(1000) + TAIL_SECONDS).min(entry.time.as_secs());
    Entry { time: Duration::from_secs(seconds), ..with_schedule(&entry, schedule) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::schedule::{Kind as Nemesis, schedule};
    use crate::workload::Kind;

    fn entry() -> Entry {
        let time = Duration::from_secs(60);
        Entry {
            workload: Kind::Register,
            members: 3,
            kinds: Nemesis::ALL.to_vec(),
            time,
            seed: 1,
            clients: 10,
            rate: 500,
            readers: 0,
            keys: None,
            schedule: Some(schedule(&Nemesis::ALL, 1, time)),
            deadline: crate::run::load::DEADLINE,
            serializable: false,
            installs: false,
            link_delay_ms: 0,
        }
    }

    #[test]
    fn remaining_steps_keep_their_start_times() {
        let entry = entry();
        let all = timed(entry.schedule.as_ref().unwrap());
        let steps = in_order(entry.schedule.as_ref().unwrap());
        let kept: Steps = steps.iter().skip(4).step_by(5).cloned().collect();
        let smaller = with_steps(&entry, &steps, &kept);
        let times = |all: &[(u64, FaultCategory, Step)]| {
            all.iter().map(|(time, _, step)| (*time, step.seed)).collect::<Vec<_>>()
        };
        let expected: Vec<(u64, u64)> =
            times(&all).into_iter().filter(|(_, seed)| kept.iter().any(|(_, step)| step.seed == *seed)).collect();
        assert_eq!(times(&timed(smaller.schedule.as_ref().unwrap())), expected);
        assert!(smaller.kinds.len() <= kept.len());
        assert!(with_steps(&entry, &steps, &[]).kinds.is_empty());
    }

    #[test]
    fn truncation_drops_later_faults() {
        let shorter = cut_off(&entry(), 10);
        let times = timed(shorter.schedule.as_ref().unwrap());
        assert!(!times.is_empty() && times.iter().all(|(time, ..)| *time < 10_000));
        assert_eq!(shorter.time, Duration::from_secs(10));
    }

    #[test]
    fn compressing_a_schedule_never_lengthens_it() {
        let few = cut_off(&entry(), 20);
        let close = compress(few.clone());
        assert!(close.time <= few.time);
        let last = timed(close.schedule.as_ref().unwrap()).last().unwrap().0;
        assert!(last <= timed(few.schedule.as_ref().unwrap()).last().unwrap().0);
    }
}
