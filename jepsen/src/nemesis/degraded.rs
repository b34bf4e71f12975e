//! Nemeses that degrade the members' environment and then take the leader away.
//!
//! These faults can stay unnoticed until a failover, so the cluster must recover while they are
//! still active. Each runs to its end, even if the run stops meanwhile.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::lane::{Fault, Outcome, offload};
use super::schedule::Kind;
use super::{PROBE_KEY, SUSPECT_PREFIX};
use crate::chaosfs::ChaosFs;
use crate::history::op::{Outcome as Response, Request};

/// A requirement that stays unmet for this long while no other fault is active is a liveness
/// failure.
const WAIT_MAX: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for all members to connect to each other after the previous fault.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// Range of lookup times, in milliseconds. All exceed the default election timeout.
const LOOKUP_MS: (u64, u64) = (1300, 2500);

/// A state that a member must reach.
#[derive(Clone, Copy)]
enum Requirement {
    /// It acknowledges a put.
    Writes,
    /// It passes `/readyz`.
    Ready,
    /// Its `/readyz` fails or times out.
    NotReady,
    /// Another member leads.
    Deposed,
}

impl Requirement {
    /// Returns the name of the anomaly if the requirement is not met.
    fn anomaly(self) -> &'static str {
        match self {
            Self::Writes => "no writes",
            Self::Ready => "not ready",
            Self::NotReady => "still ready",
            Self::Deposed => "no new leader",
        }
    }
}

impl Fault<'_> {
    pub(super) async fn inject_environment_fault(&mut self) -> anyhow::Result<Outcome> {
        let all: Vec<u32> = (0..self.cluster.size()).collect();
        self.require(Requirement::Writes, &all, "before").await;
        if self.step.kind == Kind::NoConnect {
            tokio::time::sleep(CONNECT_TIME).await;
        }
        let leader = self.resolve_targets().await.first().copied().context("no member to target")?;
        let others: Vec<u32> = all.into_iter().filter(|member| *member != leader).collect();
        let outcome = match self.step.kind {
            Kind::NoConnect => self.no_connect(leader, &others).await,
            Kind::SlowResolver => self.slow_resolver(leader, &others).await,
            Kind::HungDisk => self.hung_disk(leader, &others).await,
            _ => self.blocked_log(leader, &others).await,
        };
        self.cluster.start(leader)?;
        outcome
    }

    async fn no_connect(&mut self, leader: u32, others: &[u32]) -> anyhow::Result<Outcome> {
        let traffic = self.cluster.traffic();
        offload(move || traffic.block_connects()).await??;
        let failover = self.fail_over(leader, others).await?;
        let traffic = self.cluster.traffic();
        let effect = offload(move || traffic.allow_connects()).await??;
        Ok(Outcome { evidence: format!("{effect} connection attempts failed; {failover}"), effect })
    }

    async fn slow_resolver(&mut self, leader: u32, others: &[u32]) -> anyhow::Result<Outcome> {
        let resolver = self.cluster.resolver().context("the members have no host names")?;
        let delay = Duration::from_millis(self.rng.between(LOOKUP_MS.0, LOOKUP_MS.1));
        resolver.slow(delay)?;
        let failover = self.fail_over(leader, others).await?;
        // A new process has neither connections nor cached addresses.
        self.cluster.start(leader)?;
        let rejoined = self.require(Requirement::Writes, &[leader], "after a restart under").await;
        let effect = resolver.heal()?;
        let evidence = format!("{effect} lookups delayed by {delay:?}; {failover}; rejoined: {rejoined}");
        Ok(Outcome { evidence, effect })
    }

    async fn hung_disk(&mut self, leader: u32, others: &[u32]) -> anyhow::Result<Outcome> {
        // Otherwise a probe that never succeeds would pass for a detected hang.
        self.require(Requirement::Ready, &[leader], "before").await;
        self.cluster.disk(leader, ChaosFs::hold_syncs).context("the member is not on chaosfs")?;
        // This put causes an fsync even if the workload is idle.
        self.meets(Requirement::Writes, leader).await;
        let deposed = self.require(Requirement::Deposed, &[leader], "under").await;
        self.require(Requirement::Writes, others, "under").await;
        // Checked last, because any member may fail a probe during an election.
        let unready = self.require(Requirement::NotReady, &[leader], "under").await;
        let effect = self.cluster.disk(leader, ChaosFs::pending_syncs).unwrap_or(0);
        let end = if self.rng.chance(0.5) { self.fail_over(leader, others).await? } else { "resumed".into() };
        self.cluster.disk(leader, ChaosFs::resume_syncs);
        let evidence = format!("{effect} fsyncs hung; new leader: {deposed}; then unready: {unready}; {end}");
        Ok(Outcome { evidence, effect })
    }

    /// The election makes the survivors log.
    async fn blocked_log(&mut self, leader: u32, others: &[u32]) -> anyhow::Result<Outcome> {
        let mut effect = 0;
        for member in others {
            effect += u64::from(self.cluster.set_log_blocked(*member, true)?);
        }
        let failover = self.fail_over(leader, others).await?;
        self.require(Requirement::Ready, others, "under").await;
        for member in others {
            self.cluster.set_log_blocked(*member, false)?;
        }
        Ok(Outcome { evidence: format!("{effect} log pipes full; {failover}"), effect })
    }

    /// Kills `leader`, and requires each of the `others` to take a write.
    async fn fail_over(&mut self, leader: u32, others: &[u32]) -> anyhow::Result<String> {
        self.cluster.kill(leader)?;
        let time = self.require(Requirement::Writes, others, "under").await;
        self.hold().await;
        Ok(format!("killed; all survivors wrote: {time}"))
    }

    /// Waits until each of `members` has met `requirement`, and describes the time taken. `phase`
    /// relates a failure to the fault in the anomaly's name.
    async fn require(&self, requirement: Requirement, members: &[u32], phase: &str) -> String {
        let (started, mut pending) = (Instant::now(), members.to_vec());
        while started.elapsed() < WAIT_MAX {
            for member in std::mem::take(&mut pending) {
                if !self.meets(requirement, member).await {
                    pending.push(member);
                }
            }
            if pending.is_empty() {
                return format!("after {:.1} s", started.elapsed().as_secs_f64());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let name = format!("{SUSPECT_PREFIX}{} {phase} {}", requirement.anomaly(), self.step.kind.name());
        // Another fault anywhere in this window may explain the failure. For example, a connection
        // that a partition has closed cannot be reopened.
        let since = self.windows.start_of(self.number);
        self.windows.suspect(name, &pending, since, format!("{} after {WAIT_MAX:?}", requirement.anomaly()));
        format!("not within {WAIT_MAX:?}")
    }

    async fn meets(&self, requirement: Requirement, member: u32) -> bool {
        let Ok(client) = self.cluster.client(member, PROBE_TIMEOUT) else { return false };
        match requirement {
            Requirement::Writes => {
                // Values are unique, so that each change maps to exactly one request.
                let put = Request::put(PROBE_KEY, format!("{member} at {}", self.windows.now()));
                matches!(self.windows.send(&client, member, put).await, Response::Ok { .. })
            }
            Requirement::Ready => client.is_ready(self.cluster.plaintext(member)).await,
            Requirement::NotReady => !client.is_ready(self.cluster.plaintext(member)).await,
            Requirement::Deposed => self.cluster.leader().await.is_some_and(|(leader, _)| leader != member),
        }
    }
}
