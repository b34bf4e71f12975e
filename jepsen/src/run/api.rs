//! Runs the `api` workload within [`load`](super::load), and ends it with scripted restarts.
//!
//! Random faults seldom meet rare state, such as an alarm. The restarts make sure that all kinds of
//! state pass through a snapshot install, a graceful stop and a kill in every run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::sync::watch;

use super::idle_learner::IdleLearner;
use crate::api::{Driver, Outcome, Response, Scenario};
use crate::client::{Client, Error};
use crate::cluster::Cluster;
use crate::nemesis::schedule::Kind;
use crate::nemesis::{HARNESS, SUSPECT_PREFIX, Windows};

/// Makes periodic progress notifications frequent enough for the workload's short watches.
pub const FREQUENT_PROGRESS: &str = "--watch-progress-notify-interval=100ms";
/// Time limit for a member to exit or to serve a read-back.
const WAIT_MAX: Duration = Duration::from_secs(40);
/// The load continues after healing until this many responses are checked, because faults or a
/// busy host can starve a sequential client.
const RESPONSES_MIN: u64 = 6000;
/// Time limit for that.
const OVERTIME_MAX: Duration = Duration::from_secs(45);
/// Load time before each scripted restart.
const LOAD_TIME: Duration = Duration::from_millis(700);
/// Time in which the members snapshot their state and truncate their logs.
const SNAPSHOT_TIME: Duration = Duration::from_millis(2500);
/// Raft entries appended at a time meanwhile.
const PADDING_ENTRIES: usize = 70;
/// Attempts to find the leader. The first often fails, because the token is stale.
const STATUS_ATTEMPTS: usize = 3;
/// Delay before a member change is tried again.
const CHANGE_BACKOFF: Duration = Duration::from_millis(200);

/// A run of the workload.
pub struct Run {
    pub driver: Driver,
    pub nodes: u32,
    /// Maximum requests per second.
    pub rate: u64,
    pub windows: Windows,
    /// The members' processes, if the harness started them.
    pub cluster: Option<Arc<Cluster>>,
    /// The URL that member lists must show for the [`IdleLearner`].
    pub learner_url: Option<String>,
}

impl Run {
    /// Sends requests until `stop` is set or the checker fails.
    pub async fn load(mut self, stop: watch::Receiver<bool>) -> Self {
        let mut healed = 0;
        while stop.has_changed().is_ok_and(|is_set| !is_set) && self.driver.checker.failure.is_none() {
            let count = self.windows.faults().iter().filter(|fault| fault.end != u64::MAX).count();
            if std::mem::replace(&mut healed, count) != count {
                self.driver.request_read_backs();
            }
            self.driver.session(self.rate).await;
        }
        self
    }

    /// Reads all members back, before and after each scripted restart. Leaves auth and alarms off.
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        let mut is_healthy = self.verify_all("healing").await;
        let started = Instant::now();
        while is_healthy && self.driver.checker.checked < RESPONSES_MIN && started.elapsed() < OVERTIME_MAX {
            self.driver.session(self.rate).await;
            is_healthy = self.driver.checker.failure.is_none();
        }
        for scenario in [Scenario::Retry, Scenario::Alarms, Scenario::Contend, Scenario::Access, Scenario::Expire] {
            is_healthy = is_healthy && self.play(scenario).await;
        }
        is_healthy = is_healthy
            && match self.cluster.clone() {
                Some(cluster) => self.restarts(&cluster).await?,
                None => self.play(Scenario::Grow).await && self.play(Scenario::Churn).await,
            };
        is_healthy =
            is_healthy && self.play(Scenario::Shrink).await && self.verify_all("deleting the large state").await;
        if !is_healthy && self.driver.checker.failure.is_none() {
            // A fault can excuse the step that failed, but the run has still skipped checks.
            let window = self.windows.open(format!("{HARNESS}the api workload's script"), &[]);
            self.windows.close(window, "a step did not complete, so the later ones did not run");
        }
        self.driver.set_restricted(false, WAIT_MAX).await;
        Ok(())
    }

    /// Restarts the members with a small state, and then with the large one.
    async fn restarts(&mut self, cluster: &Cluster) -> anyhow::Result<bool> {
        let has_spare_voter = self.nodes >= 3;
        let learner = IdleLearner::new(if self.driver.needs_tokens { "https" } else { "http" })?;
        let remove = async |client: &Client| learner.remove(client).await.map(|()| None);
        // The autopilot acts on learners.
        let adds_learner = has_spare_voter && !cluster.self_heals();
        Ok((!adds_learner || self.change_members(cluster, async |client| learner.add(client).await).await?)
            && (!has_spare_voter || self.install_snapshot(cluster, true).await?)
            && self.restart_all(cluster, Kind::Rolling, true).await?
            && self.restart_all(cluster, Kind::Rolling, false).await?
            && (!adds_learner || self.change_members(cluster, remove).await?)
            && if has_spare_voter {
                self.install_snapshot(cluster, false).await?
            } else {
                self.play(Scenario::Grow).await
            }
            && self.play(Scenario::Churn).await
            && self.restart_all(cluster, Kind::Kill, true).await?
            && self.restart_all(cluster, Kind::Rolling, true).await?)
    }

    /// Repeats `change`, which returns the new [`Run::learner_url`], until it succeeds.
    async fn change_members(
        &mut self,
        cluster: &Cluster,
        change: impl AsyncFn(&Client) -> Result<Option<String>, Error>,
    ) -> anyhow::Result<bool> {
        let (client, started) = (cluster.client(0, WAIT_MAX)?, Instant::now());
        let window = self.windows.open(format!("{SUSPECT_PREFIX}a member change did not complete"), &[]);
        let result = loop {
            match change(&client).await {
                Ok(url) => break Ok(url),
                Err(Error::Contract(text)) => break Err(text),
                // etcd refuses changes until all members have been connected for a while.
                Err(_) if started.elapsed() < WAIT_MAX => tokio::time::sleep(CHANGE_BACKOFF).await,
                Err(error) => {
                    self.windows.close(window, error.to_string());
                    return Ok(false);
                }
            }
        };
        self.windows.abandon(window);
        Ok(result
            .map(|url| self.learner_url = url)
            .map_err(|text| self.windows.broken("invalid member change", 0, text))
            .is_ok())
    }

    async fn play(&mut self, scenario: Scenario) -> bool {
        let window = self.windows.open(format!("{SUSPECT_PREFIX}scenario {scenario:?} did not complete"), &[]);
        let is_done = self.driver.play(scenario, WAIT_MAX).await;
        self.conclude(window, is_done)
    }

    /// Changes the state while a member is down, until the others have truncated their logs. Without
    /// restrictions, the change includes the large state.
    async fn install_snapshot(&mut self, cluster: &Cluster, is_restricted: bool) -> anyhow::Result<bool> {
        self.driver.set_restricted(!is_restricted, WAIT_MAX).await;
        let member = cluster.leader().await.map_or(0, |(leader, _)| (leader + 1) % self.nodes);
        let window = self.windows.open(Kind::Kill.name(), &[member]);
        cluster.kill(member)?;
        let is_changed = self.change_state(is_restricted).await;
        let started = Instant::now();
        let is_changed = is_changed && (is_restricted || self.play(Scenario::Grow).await);
        while is_changed && started.elapsed() < SNAPSHOT_TIME {
            self.driver.pad_log(PADDING_ENTRIES).await;
            tokio::time::sleep(SNAPSHOT_TIME / 10).await;
        }
        cluster.start(member)?;
        let is_healthy = is_changed && self.verify(member, Kind::Kill.name()).await;
        self.windows.close(window, "killed, and restarted far behind the leader");
        for _ in (0..STATUS_ATTEMPTS).filter(|_| is_healthy) {
            let Some(((leader, _), status)) = cluster.leader().await.zip(cluster.member_status(member).await) else {
                continue;
            };
            // Only a leader shows the TTLs and keys of its own leases.
            let window = self.windows.open(Kind::MoveLeader.name(), &[leader, member]);
            let moved = cluster.client(leader, WAIT_MAX)?.move_leader(status.member).await;
            self.windows.close_with(window, format!("transfer requested: {moved:?}"), u64::from(moved.is_ok()));
            return Ok(self.verify(member, Kind::MoveLeader.name()).await);
        }
        Ok(is_healthy)
    }

    /// Stops all members, so that none can repair another, and starts them again.
    async fn restart_all(&mut self, cluster: &Cluster, kind: Kind, is_restricted: bool) -> anyhow::Result<bool> {
        if !self.change_state(is_restricted).await {
            return Ok(false);
        }
        let mut members: Vec<u32> = (0..self.nodes).collect();
        // A leader without followers does not wait for a leadership transfer.
        let leader = cluster.leader().await.map(|(leader, _)| leader);
        members.sort_by_key(|member| Some(*member) == leader);
        let window = self.windows.open(kind.name(), &members);
        for &member in &members {
            if kind == Kind::Rolling {
                cluster.signal(member, Signal::TERM)?;
                cluster.wait_exit(member, WAIT_MAX).await?;
            }
            cluster.kill(member)?;
        }
        members.iter().try_for_each(|member| cluster.start(*member))?;
        let is_healthy = self.verify_all(kind.name()).await;
        self.windows.close(window, "all members stopped and restarted");
        Ok(is_healthy)
    }

    async fn change_state(&mut self, is_restricted: bool) -> bool {
        let started = Instant::now();
        while started.elapsed() < LOAD_TIME && self.driver.checker.failure.is_none() {
            self.driver.session(self.rate).await;
        }
        let window = self.windows.open(format!("{SUSPECT_PREFIX}no writes around a scripted kill"), &[]);
        let is_done = self.driver.set_restricted(is_restricted, WAIT_MAX).await;
        self.conclude(window, is_done)
    }

    async fn verify_all(&mut self, after: &str) -> bool {
        for node in 0..self.nodes {
            if !self.verify(node, after).await {
                return false;
            }
        }
        true
    }

    /// Compares the last member list with the members that the harness runs or has added.
    fn check_member_list(&self) {
        let last = self.driver.history.iter().flatten().rev().find_map(|record| match &record.outcome {
            Outcome::Ok(Response::MemberList(list)) => Some((record.node, &list.members)),
            _ => None,
        });
        let Some((cluster, (node, members))) = self.cluster.as_ref().zip(last) else { return };
        let spares: Vec<_> = (self.nodes..cluster.machines()).map(|spare| cluster.peer_url(spare)).collect();
        let mut listed: Vec<_> =
            members.iter().map(|member| member.peer_ur_ls.join(",")).filter(|url| !spares.contains(url)).collect();
        let mut running: Vec<_> = (0..self.nodes).map(|member| cluster.peer_url(member)).collect();
        running.extend(self.learner_url.clone());
        let is_idle = |url| self.learner_url.as_ref() == Some(url);
        if let Some(voter) = members.iter().find(|member| !member.is_learner && member.peer_ur_ls.iter().any(is_idle)) {
            self.windows.broken("wrong member list", node, format!("{voter:?} was added as a learner"));
        }
        listed.sort();
        running.sort();
        if listed != running {
            self.windows.broken("wrong member list", node, format!("got {listed:?}, expected {running:?}"));
        }
    }

    async fn verify(&mut self, node: u32, after: &str) -> bool {
        let window = self.windows.open(format!("{SUSPECT_PREFIX}no read-back after {after}"), &[node]);
        let is_done = self.driver.verify(node, WAIT_MAX).await;
        if is_done {
            self.check_member_list();
        }
        self.conclude(window, is_done)
    }

    /// Keeps a suspect window for the `liveness` checker if the driver timed out.
    fn conclude(&self, window: usize, is_done: bool) -> bool {
        if is_done || self.driver.checker.failure.is_some() {
            self.windows.abandon(window);
        } else {
            let last = self.driver.history.iter().flatten().rfind(|record| !record.is_served());
            self.windows.close(window, format!("not served within {WAIT_MAX:?}: {last:?}"));
        }
        is_done
    }
}
