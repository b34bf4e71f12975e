//! Runs the `api` workload within [`load`](super::load): a script, then random requests under the
//! nemeses, and then leader changes.
//!
//! Random faults seldom fall between a rare change and the request that undoes it. The script
//! therefore follows every kind of change with every way of rebuilding state (`rebuilds`). It comes
//! first, while the model has no indeterminate writes.

mod control;
mod evidence;
mod handovers;
mod lag;
mod membership;
mod rebuilds;
mod renewals;
mod restarts;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::sync::watch;

pub use self::rebuilds::prepare;
use crate::api::{Driver, Request, Round, Scenario};
use crate::client::ROOT;
use crate::cluster::Cluster;
use crate::history::pairs::Pairs;
use crate::nemesis::schedule::Kind;
use crate::nemesis::{FAILURE_PREFIX, SUSPECT_PREFIX, Windows};

/// Makes periodic progress notifications frequent enough for the workload's short watches.
pub const FREQUENT_PROGRESS: &str = "--watch-progress-notify-interval=100ms";
/// Time limit for one step.
const WAIT_MAX: Duration = Duration::from_secs(40);
/// Interval between polls and between attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The random faults get this much of the run's time, however long the script has taken.
const LOAD_TIME_MIN: Duration = Duration::from_secs(10);
/// The approximate time that the scripted parts need with three members of a release build.
const SCRIPT_TIME: Duration = Duration::from_secs(120);
/// Repetitions of [`Scenario::Random`] that even a short run on a busy host has.
const RANDOM_PHASES_MIN: usize = 3;
/// Further ones follow up to this number, or until they have taken half of the run's time.
const RANDOM_PHASES_MAX: usize = 12;

/// Ends the script after a step that failed or timed out. The history already has the reason.
#[derive(Debug, thiserror::Error)]
#[error("the script has stopped")]
struct Stopped;

/// Ends the script before a step that would begin after the run's time limit.
#[derive(Debug, thiserror::Error)]
#[error("--overtime has run out")]
struct OutOfTime;

/// A run of the workload.
pub struct Run {
    pub driver: Driver,
    pub pairs: Pairs,
    nodes: u32,
    /// Maximum requests per second under the nemeses.
    rate: u64,
    windows: Windows,
    /// The members' processes, if the harness started them.
    cluster: Option<Arc<Cluster>>,
    is_kelson: bool,
    /// The URL that member lists must show for the idle learner.
    learner_url: Option<String>,
    started: Instant,
    /// The time after which no step begins.
    limit: Duration,
    /// The last progress line.
    activity: String,
    is_stopped: bool,
}

impl Run {
    pub fn new(driver: Driver, nodes: u32, rate: u64, windows: Windows, cluster: Option<Arc<Cluster>>) -> Self {
        let kinds = Round::all().into_iter().flat_map(|round| round.steps);
        let confirmed = kinds.map(|(kind, _)| (kind.to_owned(), Default::default())).collect();
        Self {
            driver,
            pairs: Pairs { confirmed, ..Pairs::default() },
            nodes,
            rate,
            windows,
            is_kelson: cluster.as_ref().is_some_and(|cluster| cluster.is_kelson()),
            cluster,
            learner_url: None,
            started: Instant::now(),
            limit: Duration::MAX,
            activity: "the start".into(),
            is_stopped: false,
        }
    }

    /// Returns true once a failure makes further requests pointless. Another server continues after
    /// a wrong read, because that may be a mere difference from etcd.
    pub fn has_failed(&self) -> bool {
        self.driver.checker.failure.is_some()
            || self.is_kelson && !self.driver.checker.differences.is_empty()
            || self.windows.faults().iter().any(|fault| fault.name.starts_with(FAILURE_PREFIX))
    }

    /// Runs the script, and returns what it has left of `time` for the nemeses. Without
    /// `overtime`, the script runs in full.
    pub async fn begin(&mut self, time: Duration, overtime: Option<Duration>) -> anyhow::Result<Duration> {
        match overtime {
            Some(overtime) => self.limit = time.saturating_add(overtime),
            None if time <= SCRIPT_TIME => println!(
                "  This run can take minutes rather than {time:?}, because its script of changes, restarts and leader \
                 changes runs in full.\n  --overtime limits the extra time, and the report then names what is missing."
            ),
            None => {}
        }
        self.supervise(async |run| run.script(time).await).await?;
        Ok(time.saturating_sub(self.started.elapsed()).max(time.min(LOAD_TIME_MIN)))
    }

    async fn script(&mut self, time: Duration) -> anyhow::Result<()> {
        self.change_and_rebuild().await?;
        self.announce("access rules, locks, elections, and combinations of options");
        // The last scenario leaves auth off.
        self.check_renewals_around(&[Scenario::Access, Scenario::Contend, Scenario::Rules]).await?;
        if let Some(cluster) = self.cluster.clone() {
            if self.nodes >= 3 {
                self.read_lagging_members(&cluster).await?;
            }
            let member = rebuilds::next_replayer(self.nodes);
            self.restart_between_puts(&cluster, member).await?;
            self.rebuild_with_garbage(&cluster, member).await?;
        }
        self.announce("requests under alarms");
        self.play(Scenario::Alarms).await?;
        let started = Instant::now();
        for phase in 1..=RANDOM_PHASES_MAX {
            self.announce(&format!("random requests, phase {phase} of up to {RANDOM_PHASES_MAX}"));
            self.play(Scenario::Random).await?;
            if phase >= RANDOM_PHASES_MIN && started.elapsed() > time / 2 {
                break;
            }
        }
        self.rebuild_large_state().await
    }

    /// Sends random requests until `stop` is set. Sets it after a failure.
    pub async fn load(mut self, stop: watch::Sender<bool>) -> Self {
        let mut healed = 0;
        if !self.is_stopped {
            self.announce("random requests under the nemeses");
        }
        while !*stop.borrow() && !stop.is_closed() {
            if self.is_stopped || self.has_failed() || self.check_time().is_err() {
                self.windows.cancel_overtime();
                stop.send_replace(true);
                break;
            }
            let count = self.windows.faults().iter().filter(|fault| fault.end != u64::MAX).count();
            if std::mem::replace(&mut healed, count) != count {
                self.driver.request_read_backs();
            }
            self.driver.session(self.rate).await;
        }
        self
    }

    /// Reads all members back around a restart, turns auth and alarms off, and changes leaders under load.
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        if !self.is_stopped && !self.has_failed() {
            self.supervise(Self::final_steps).await?;
        }
        Ok(())
    }

    async fn final_steps(&mut self) -> anyhow::Result<()> {
        self.announce("reading all members back");
        self.verify_all("healing").await?;
        self.play(Scenario::Retry).await?;
        if let Some(cluster) = self.cluster.clone() {
            cluster.set_flags(handovers::REPLAYER, rebuilds::save_flags(&cluster, true));
            // This covers the changes of the nemeses, such as a promotion.
            self.restart_all(&cluster, Kind::Rolling).await?;
        }
        let lift = async |driver: &mut Driver| driver.set_restricted(false, WAIT_MAX).await.then_some(());
        self.step("no writes after healing", &[], lift).await?;
        let send = async |driver: &mut Driver| driver.send_postponed(WAIT_MAX).await;
        self.step("no writes after healing", &[], send).await?;
        match self.cluster.clone().filter(|_| self.nodes >= 3) {
            Some(cluster) => self.hand_over(&cluster).await,
            None => Ok(()),
        }
    }

    /// Runs scripted steps until they end or a member exits by itself.
    async fn supervise(&mut self, steps: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let cluster = self.cluster.clone();
        let windows = self.windows.clone();
        self.driver.is_scripted = true;
        let result = tokio::select! {
            result = steps(self) => result,
            error = control::await_exit(cluster.as_deref(), &windows) => Err(error),
        };
        self.driver.is_scripted = false;
        let Err(error) = result else { return Ok(()) };
        if let Some(cluster) = &cluster {
            control::heal(cluster).await?;
            (0..self.nodes).try_for_each(|member| cluster.signal(member, Signal::CONT).map(drop))?;
        }
        self.driver.avoided = None;
        self.driver.probes.clear();
        let reason = if error.is::<OutOfTime>() {
            error.to_string()
        } else {
            error.downcast::<Stopped>().map(|_| "a step did not complete".to_owned())?
        };
        self.is_stopped = true;
        self.windows.close_all("the script stopped here");
        if !self.has_failed() {
            // A fault can excuse the step that timed out, but the run has still skipped checks.
            let text = format!("{reason}, so the script stopped at \"{}\"", self.activity);
            self.announce(&text);
            self.pairs.interruption = Some(text);
            self.driver.set_restricted(false, WAIT_MAX).await;
        }
        Ok(())
    }

    fn check_time(&self) -> Result<(), OutOfTime> {
        if self.started.elapsed() < self.limit { Ok(()) } else { Err(OutOfTime) }
    }

    /// Sends root's requests through the current member, each until it is served.
    async fn write_all(&mut self, requests: impl IntoIterator<Item = Request>) -> anyhow::Result<()> {
        for request in requests {
            let write = async |driver: &mut Driver| driver.write(ROOT, &request, WAIT_MAX).await;
            self.step("a scripted request did not complete", &[], write).await?;
        }
        Ok(())
    }

    fn announce(&mut self, activity: &str) {
        activity.clone_into(&mut self.activity);
        println!("  {:>3} s: {activity}", self.started.elapsed().as_secs());
        crate::progress::set(format!("api: {activity}"));
    }

    async fn play(&mut self, scenario: Scenario) -> anyhow::Result<()> {
        let play = async |driver: &mut Driver| driver.play(scenario, WAIT_MAX).await.then_some(());
        self.step(&format!("scenario {scenario:?} did not complete"), &[], play).await
    }

    async fn move_to(&mut self, node: u32, after: &str) -> anyhow::Result<()> {
        self.step(&format!("no response after {after}"), &[node], async |driver| driver.move_to(node, WAIT_MAX).await)
            .await
    }

    async fn verify_all(&mut self, after: &str) -> anyhow::Result<()> {
        for node in 0..self.nodes {
            self.verify(node, after).await?;
        }
        Ok(())
    }

    async fn verify(&mut self, node: u32, after: &str) -> anyhow::Result<()> {
        let verify = async |driver: &mut Driver| driver.verify(node, WAIT_MAX).await.then_some(());
        self.step(&format!("no read-back after {after}"), &[node], verify).await?;
        self.check_member_list()
    }

    /// Runs one step of the driver. A timeout leaves `suspicion` for the `liveness` checker.
    async fn step<T>(
        &mut self,
        suspicion: &str,
        nodes: &[u32],
        step: impl AsyncFnOnce(&mut Driver) -> Option<T>,
    ) -> anyhow::Result<T> {
        self.check_time()?;
        let since = self.windows.now();
        let result = step(&mut self.driver).await;
        anyhow::ensure!(!self.has_failed(), Stopped);
        result.ok_or_else(|| {
            let last = self.driver.history.iter().flatten().rfind(|record| !record.is_served());
            self.suspect(
                suspicion,
                nodes,
                since,
                &last.map_or_else(|| "all requests were served".into(), ToString::to_string),
            )
        })
    }

    /// Records and prints a step that has timed out, and returns [`Stopped`].
    fn suspect(&self, suspicion: &str, nodes: &[u32], since: u64, last_attempt: &str) -> anyhow::Error {
        let text = format!("not served within {WAIT_MAX:?}: {last_attempt}");
        eprintln!("jepsen: {suspicion}: {text}");
        self.windows.suspect(format!("{SUSPECT_PREFIX}{suspicion}"), nodes, since, text);
        Stopped.into()
    }
}

/// Records and prints a server failure that no history shows, and returns [`Stopped`].
fn fail(windows: &Windows, what: &str, node: u32, text: String) -> anyhow::Error {
    println!("ANOMALY: member {node}: {what}: {text}");
    windows.broken(what, node, text);
    Stopped.into()
}
