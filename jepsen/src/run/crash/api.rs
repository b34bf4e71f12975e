//! The rounds of a crash test that run the `api` workload. They use a disk of their own, because
//! that workload must be the only writer.

use std::time::{Duration, Instant};

use super::{REQUEST_DEADLINE, Run, millis};
use crate::api::{Checker, Driver, Failure, Outcome, Response, Scenario, over_channels};
use crate::check::{Kind, Violation, context};
use crate::client::Client;
use crate::cluster::{LOW_BCRYPT_COST, Volume};
use crate::history::api::operations;
use crate::history::files::{Fault, History};
use crate::plan::PlannedCut;
use crate::report::coverage::Gaps;
use crate::target::{NotReady, Server};

/// Replaces [`crate::api::HORIZON`]. A single member forwards nothing, so no link delays a write.
const HORIZON: Duration = Duration::from_secs(5);
/// The number of last rounds that have the large state, if at least as many precede them.
const LARGE_ROUNDS: usize = 3;

impl Run {
    pub(super) async fn api_rounds(&mut self, cuts: &[PlannedCut]) -> anyhow::Result<()> {
        let mut volume = self.volume()?;
        let flag = self.options.template.first_accepted(&[LOW_BCRYPT_COST]);
        self.options.template.arguments.extend(flag);
        let transport = over_channels(vec![Client::channel(&self.options.template.url(), None, REQUEST_DEADLINE)?]);
        let checker =
            if self.is_kelson { Checker::new(HORIZON) } else { Checker::new(HORIZON).tolerant().announcing() };
        let mut driver = Driver::new(transport, 1, self.options.plan.seed, checker);
        driver.needs_survey = !self.is_kelson;
        let (clock, mut faults) = (Instant::now(), Vec::new());
        for round in 0..=cuts.len() {
            let started = Instant::now();
            let mut server = self.options.template.start(&volume.data_dir(), &self.dir.join("server.log"))?;
            let (limit, grows) =
                (self.options.start_limit, round >= LARGE_ROUNDS && round + LARGE_ROUNDS == cuts.len());
            let is_served = driver.verify(0, limit).await && (!grows || driver.play(Scenario::Grow, limit).await);
            if !is_served && driver.checker.failure.is_none() {
                let silent = NotReady::Silent(self.options.start_limit, "the read-back did not complete".into());
                let error = server.ended()?.map_or(silent, NotReady::Ended);
                return self.not_ready(&volume, &server, &error);
            }
            if round > 0 {
                let (number, planned, checked) =
                    (self.reports.len(), self.options.plan.cuts.len(), driver.checker.checked);
                println!(
                    "{number:>4}/{planned}: api workload, {checked} responses checked, startup and read-back {} ms",
                    millis(started)
                );
            }
            let Some(cut) = cuts.get(round).filter(|_| driver.checker.failure.is_none()) else { break };
            self.show_progress();
            self.api_load(&mut driver, &mut server, &volume, cut).await?;
            if driver.checker.failure.is_some() || !self.violations.is_empty() {
                break;
            }
            self.crash(&mut volume, server, self.reports.len(), cut, &[]).await?;
            let end = clock.elapsed().as_nanos() as u64;
            let evidence = format!("crash {}, followed by a restart", self.reports.len());
            faults.push(Fault {
                name: self.options.name().into(),
                nodes: vec![0],
                start: end,
                evidence,
                end,
                effect: 1,
                ..Fault::default()
            });
        }
        let history =
            History { ops: operations(&driver.history).collect(), api: driver.history, faults, ..History::default() };
        self.api_totals.writes_acknowledged =
            history.ops.iter().filter(|op| op.request.may_put() && op.reply().is_some()).count() as u64;
        for record in history.api.iter().flatten() {
            match &record.outcome {
                Outcome::Ok(Response::WatchEvents(watch)) => {
                    self.api_totals.events_checked += watch.events.len() as u64
                }
                Outcome::Indeterminate(_) => self.api_totals.unknown += 1,
                _ => {}
            }
        }
        Gaps::of(&history).merge_into(&mut self.gaps);
        let finding = crate::check::api::finding(&driver.checker);
        for anomaly in &finding.anomalies {
            let time = history.ops.iter().find(|op| anomaly.operations.contains(&op.id)).map_or(u64::MAX, |op| op.end);
            let text = format!("{}{}{}", anomaly.text, anomaly.details, context::faults(&history.faults, time));
            self.violations.push(Violation::new(Kind::ModelMismatch, text));
        }
        if let Some(Failure::Undecided(why)) = driver.checker.failure {
            anyhow::bail!(why);
        }
        if self.options.keep_history || !self.violations.is_empty() {
            self.dir.write_lines("api.jsonl", &history.api)?;
        }
        self.api_steps = history.api;
        if self.violations.is_empty() { Ok(()) } else { self.keep_evidence(&volume) }
    }

    /// Runs the driver, and kills the server while a request is in flight.
    async fn api_load(
        &mut self,
        driver: &mut Driver,
        server: &mut Server,
        volume: &Volume,
        cut: &PlannedCut,
    ) -> anyhow::Result<()> {
        let until = Instant::now() + Duration::from_millis(cut.load_ms + cut.hold_ms);
        let load = async {
            while Instant::now() < until && driver.checker.failure.is_none() {
                driver.session(self.options.rate).await;
            }
        };
        if let Some(status) = tokio::join!(load, super::kill_after_load(server, volume.fs.as_ref(), cut)).1? {
            let text = format!("the server exited unexpectedly under load ({status}): {}", server.log_tail());
            self.violations.push(Violation::new(Kind::Died, text));
        }
        Ok(())
    }
}
