//! `jepsen repair`: measures how three kelson members with `--self-heal` repair themselves under a
//! steady write load, and checks that no acknowledged write is lost.

mod fixture;
mod scenarios;
mod writer;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use self::fixture::{Fixture, require};
use self::writer::Writer;
use super::chaos;
use crate::chaosfs::Directories;
use crate::cluster::{self, Cluster, Goal};
use crate::report::{RunDir, Verdict};
use crate::rng::Rng;
use crate::target::Template;

const START_MAX: Duration = Duration::from_secs(60);
/// Time allowed for a repair, once it is possible.
const REPAIR_MAX: Duration = Duration::from_secs(30);
/// Time allowed for the preferred member to lead, once it has caught up.
const TRANSFER_MAX: Duration = Duration::from_secs(15);
/// Time without faults before each round.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A scenario with fewer acknowledged writes is inconclusive.
const WRITES_MIN: usize = 20;

/// A fault and the required result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// A random member is wiped and restarted: three voters within 30 s
    Wipe,
    /// A voter is killed: the spare votes within the grace time plus 30 s
    Spare,
    /// Two members are wiped: no second cluster, and the repair resumes when one disk returns
    WipeTwo,
    /// A partition or the leader's death at each step of a repair: the repair resumes
    Interrupted,
    /// The preferred member returns: it leads within 15 s of catching up, and no put fails
    Priority,
    /// All disks are slow: at most one leader change in five minutes
    SlowDisks,
}

impl Scenario {
    fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).expect("no variant is hidden").get_name().to_owned()
    }

    fn rounds(self, requested: Option<usize>) -> usize {
        match self {
            Self::Wipe => requested.unwrap_or(50),
            Self::Interrupted => requested.unwrap_or(scenarios::COMBINATIONS),
            Self::Spare | Self::WipeTwo | Self::Priority => requested.unwrap_or(2),
            Self::SlowDisks => 1,
        }
    }

    fn time_limit(self, grace: Duration) -> Duration {
        match self {
            Self::Spare => grace + REPAIR_MAX,
            Self::Priority => TRANSFER_MAX,
            _ => REPAIR_MAX,
        }
    }
}

/// Options of `jepsen repair`.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// The scenarios. Each gets a new cluster.
    pub scenarios: Vec<Scenario>,
    /// Rounds per scenario, or `None` for each scenario's default.
    pub rounds: Option<usize>,
    /// Writes per second. Must not be zero.
    pub rate: u32,
    /// The members' `--replace-dead-after`.
    pub grace: Duration,
    /// Duration of [`Scenario::SlowDisks`].
    pub slow_time: Duration,
    /// Seed for the choice of members.
    pub seed: u64,
    /// The output directory.
    pub out: Option<PathBuf>,
}

/// Runs the scenarios in sequence and returns the worst verdict. `verdict.json` has the same form
/// as that of `jepsen faults`.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let dir = RunDir::begin(options.out.as_deref(), "repair", options.seed)?;
    let (mut rows, mut worst) = (Vec::new(), Verdict::Valid);
    for scenario in &options.scenarios {
        let name = scenario.name();
        crate::progress::set(format!("scenario {name}"));
        println!("{name}");
        let logs = RunDir::create(Some(&dir.join(&name)), &name, options.seed)?;
        let (verdict, observed) = match run_scenario(*scenario, &options, logs).await {
            Ok(summary) => (Verdict::Valid, summary),
            Err(error) => (Verdict::of_error(&error), format!("{error:#}")),
        };
        println!("{verdict:?}: {name}: {observed}");
        worst = worst.worse(verdict);
        rows.push(json!({ "situation": name, "verdict": verdict, "observed": observed }));
        dir.write_json("verdict.json", &rows)?;
    }
    println!("{}", dir.path().display());
    Ok(worst)
}

async fn run_scenario(scenario: Scenario, options: &Options, dir: RunDir) -> anyhow::Result<String> {
    let template = options.template.clone().with_self_heal(options.grace);
    let disks = (scenario == Scenario::SlowDisks).then_some(Directories::Strict);
    let cluster = Cluster::new(cluster::Options { disks, ..cluster::Options::new(template, 3, dir) })?;
    // A failure here says nothing about repairs, so `prove` must not count it as a detection.
    cluster.start_all(START_MAX).await.map_err(|error| anyhow::anyhow!("the cluster did not start: {error:#}"))?;
    let (writer, started) = (Writer::start(&cluster, options.rate)?, Instant::now());
    let mut fixture = Fixture { writer, cluster, rng: Rng::new(options.seed), grace: options.grace, times: Vec::new() };
    let result = run_rounds(&mut fixture, scenario, options).await;
    fixture.writer.stop();
    // The bridge's rules would outlive a failed scenario.
    fixture.cluster.traffic().cut(&[])?;
    for member in 0..fixture.cluster.size() {
        fixture.cluster.disk(member, |fs| fs.faults(|faults| faults.slow_sync = None));
    }
    result?;
    let writes = fixture.writer.acknowledged();
    let rate = writes as f64 / started.elapsed().as_secs_f64();
    verify(&fixture).await?;
    let mut summary = format!("{writes} acknowledged writes ({rate:.0} per second), none lost");
    fixture.times.sort_unstable();
    if let Some(&slowest) = fixture.times.last() {
        let (rounds, limit) = (fixture.times.len(), scenario.time_limit(options.grace));
        let median = fixture.times[rounds / 2];
        summary += &format!("; {rounds} rounds, median {median:.1?}, maximum {slowest:.1?}, limit {limit:?}");
        require(slowest <= limit, format!("too slow: {summary}"))?;
    }
    anyhow::ensure!(writes >= WRITES_MIN, "too few writes: {summary}");
    Ok(summary)
}

async fn run_rounds(fixture: &mut Fixture, scenario: Scenario, options: &Options) -> anyhow::Result<()> {
    for round in 0..scenario.rounds(options.rounds) {
        crate::progress::set(format!(
            "{}: round {} of {}",
            scenario.name(),
            round + 1,
            scenario.rounds(options.rounds)
        ));
        tokio::time::sleep(ROUND_PAUSE).await;
        match scenario {
            Scenario::Wipe => scenarios::wipe(fixture).await?,
            Scenario::Spare => scenarios::spare(fixture, round).await?,
            Scenario::WipeTwo => scenarios::wipe_two(fixture, round).await?,
            Scenario::Interrupted => scenarios::interrupted(fixture, round).await?,
            Scenario::Priority => scenarios::priority(fixture).await?,
            Scenario::SlowDisks => scenarios::slow_disks(fixture, options.slow_time).await?,
        }
    }
    Ok(())
}

/// Checks that three voters hold every acknowledged write, and that no member panicked.
async fn verify(fixture: &Fixture) -> anyhow::Result<()> {
    let voters = fixture.voters().await?;
    require(voters.len() == 3, format!("expected three voters, found {voters:?}"))?;
    for member in voters {
        fixture.reach(Goal::CaughtUp(member)).await?;
        let lost = fixture.writer.count_lost(&fixture.cluster, member).await?;
        require(lost == 0, format!("m{member} lacks {lost} acknowledged writes"))?;
    }
    for log in (0..fixture.cluster.machines()).map(|member| fixture.cluster.log(member)).filter(|log| log.exists()) {
        let panics = chaos::panics(&log)?.unwrap_or_default();
        require(panics.is_empty(), format!("{}: {panics}", log.display()))?;
    }
    Ok(())
}
