//! The step that runs a general workload and its nemeses beside the ballast.

use std::sync::Arc;

use super::ballast::side_put;
use super::fixture::Fixture;
use super::{Options, WORKLOAD_TIME};
use crate::client::NO_SPACE;
use crate::history::op::{Op, Outcome};
use crate::nemesis::Nemesis;
use crate::nemesis::lane::{Lane, OVERTIME_MAX};
use crate::nemesis::schedule::{Kind, schedule};
use crate::report::{RunDir, Verdict};
use crate::run::{chaos, load};
use crate::workload::Kind as Workload;

/// Enough for a conclusive run of the `lease` workload, whose clients mostly wait.
const CLIENTS: u32 = 24;
/// Requests per second across all clients.
const RATE: u64 = 150;
const WATCHERS: usize = 12;

/// Records and checks one history. A run has at most one, because it needs an unused key space.
pub async fn run(fixture: &Fixture, workload: Workload, kinds: &[Kind], options: &Options) -> anyhow::Result<String> {
    let cluster = &fixture.cluster;
    // Puts that timed out in earlier steps must take effect before the history begins.
    for member in 0..cluster.size() {
        fixture.write(async || fixture.kv_of(member).put(side_put("barrier", "1".into())).await).await?;
    }
    let dir = RunDir::begin(Some(&fixture.dir.join(workload.name())), workload.name(), options.seed)?;
    let time = options.each.unwrap_or(WORKLOAD_TIME);
    let schedule = schedule(kinds, options.seed, time);
    dir.write_json(chaos::SCHEDULE, &schedule)?;
    let mut nemeses: Vec<Box<dyn Nemesis>> = Vec::new();
    for (lane, steps) in schedule {
        nemeses.push(Box::new(Lane {
            overtime: OVERTIME_MAX,
            cluster: cluster.clone(),
            steps,
            lane,
            running_lanes: Arc::new(()),
        }));
    }
    let load = load::Options {
        overtime: None,
        kind: workload,
        endpoints: (0..cluster.size()).map(|member| cluster.url(member)).collect(),
        credentials: None,
        target: options.template.binary.display().to_string(),
        version: options.template.version(),
        sha256: options.template.sha256(),
        seed: options.seed,
        time,
        clients: CLIENTS,
        rate: RATE,
        readers: WATCHERS,
        deadline: load::DEADLINE,
        serializable: false,
        keys: None,
        nemeses,
        kinds: kinds.iter().map(|kind| kind.name().to_owned()).collect(),
        arguments: std::env::args().skip(1).collect(),
        out: None,
    };
    let history = load::record(load, None).await?;
    fixture.count_refused(history.ops.iter().filter(|op| is_refused(op)).count() as u64);
    let verdict = load::store(&history, &dir)?;
    if verdict != Verdict::Valid {
        fixture.report(verdict, format!("the history is not valid; see {}", dir.join("report.html").display()));
    }
    Ok(format!("{} operations and {} faults", history.ops.len(), history.faults.len()))
}

fn is_refused(op: &Op) -> bool {
    matches!(&op.outcome, Outcome::Fail { err } | Outcome::Info { err } if err.msg.contains(NO_SPACE))
}
