//! `jepsen suite recovery`: wipes members of grown clusters and restores them by every path, while
//! clients list, write and watch. [`crate::check::recovery`] judges each history.

mod clients;
mod fixture;
mod plans;
mod steps;

use std::path::PathBuf;

use self::fixture::Fixture;
use self::plans::Plan;
use super::load;
use crate::check::recovery::WORKLOAD;
use crate::history::files;
use crate::nemesis::HARNESS;
use crate::report::{RunDir, Verdict};
use crate::target::Template;

/// Options of the suite.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// Prefixes of the names of runs. Empty selects the full suite.
    pub only: Vec<String>,
    /// Seed for the survivor, the order of the starts and the kills.
    pub seed: u64,
    /// The output directory.
    pub out: Option<PathBuf>,
}

/// Executes the runs in sequence, prints a verdict for each, and returns the worst one.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let Options { template, only, seed, out } = options;
    let plans = plans::select(&only)?;
    anyhow::ensure!(template.is_kelson(), "the recovery suite needs kelson's restore commands");
    anyhow::ensure!(!template.tls, "--tls does not apply to the recovery suite");
    let root = RunDir::create(out.as_deref(), "suite-recovery", seed)?;
    let target = template.binary.display().to_string();
    let common = files::Plan {
        workload: WORKLOAD.into(),
        seed,
        target,
        version: template.version(),
        sha256: template.sha256(),
        ..files::Plan::default()
    };
    let mut worst = Verdict::Valid;
    for plan in plans {
        println!("\n{}", plan.name);
        let dir = RunDir::begin(Some(&root.join(&format!("{}-{seed}", plan.name))), plan.name, seed)?;
        let mut fixture = Fixture::new(plan, &template, seed, &dir)?;
        // The history up to an error is still checked, because an anomaly may have caused that error.
        if let Err(error) = perform(&mut fixture, plan).await {
            let (windows, text) = (&fixture.windows, format!("{error:#}"));
            match Verdict::of_error(&error) {
                Verdict::Invalid => windows.broken("a member or a command failed", 0, text),
                _ => windows.close(windows.open(format!("{HARNESS}{}", plan.name), &[]), text),
            }
        }
        let command = format!("jepsen suite recovery --binary={} --only={} --seed={seed}", common.target, plan.name);
        let stored = files::Plan { nodes: plan.members, clients: plan.members, command, ..common.clone() };
        let verdict = load::store(&fixture.finish(stored)?, &dir)?;
        println!("{verdict:?}: {} with seed {seed}", plan.name);
        worst = worst.worse(verdict);
    }
    Ok(worst)
}

async fn perform(fixture: &mut Fixture, plan: &Plan) -> anyhow::Result<()> {
    crate::progress::set(format!("{}: growing the cluster", plan.name));
    fixture.grow().await?;
    for step in plan.steps {
        crate::progress::set(format!("{}: {step:?}", plan.name));
        println!("  {step:?}");
        steps::perform(fixture, *step).await?;
    }
    fixture.check_running()
}
