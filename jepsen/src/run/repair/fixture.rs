//! The cluster under load that each scenario of `jepsen repair` acts on.

use std::time::{Duration, Instant};

use super::writer::Writer;
use crate::cluster::{Cluster, Goal, LinkEnd};
use crate::rng::Rng;
use crate::target::ServerFailed;

/// A step is abandoned after this long, plus the grace time. It exceeds every required time, so
/// that a slow repair is still measured.
const WAIT_MAX: Duration = Duration::from_secs(60);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fails the scenario as invalid unless `holds`.
pub fn require(holds: bool, violation: impl Into<String>) -> anyhow::Result<()> {
    if holds { Ok(()) } else { Err(ServerFailed(violation.into()).into()) }
}

/// Three members with `--self-heal`, a machine for a spare, and the load.
pub struct Fixture {
    pub writer: Writer,
    pub cluster: Cluster,
    pub rng: Rng,
    /// The members' `--replace-dead-after`.
    pub grace: Duration,
    /// The measured times.
    pub times: Vec<Duration>,
}

impl Fixture {
    /// Records and prints the time since `started`.
    pub fn measure(&mut self, what: &str, started: Instant) {
        let time = started.elapsed();
        self.times.push(time);
        println!("  {:>3}. {what} after {:.1} s", self.times.len(), time.as_secs_f64());
    }

    /// Polls until `probe` returns a value. Fails if it never does, or if a member exits.
    async fn wait_for<T>(&self, what: &str, probe: impl AsyncFn() -> Option<T>) -> anyhow::Result<T> {
        let (started, limit) = (Instant::now(), WAIT_MAX + self.grace);
        loop {
            if let Some((member, status, log)) = self.cluster.ended().pop() {
                return Err(ServerFailed::from_log(format!("m{member} exited before {what} ({status}): {log}"), &log));
            }
            if let Some(value) = probe().await {
                return Ok(value);
            }
            require(started.elapsed() < limit, format!("waited {limit:?} for {what}"))?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn reach(&self, goal: Goal) -> anyhow::Result<()> {
        self.wait_for(&format!("{goal:x?}"), async || self.cluster.poll(goal).await.then_some(())).await
    }

    /// Returns the leader's machine and term.
    pub async fn leader(&self) -> anyhow::Result<(u32, u64)> {
        let (leader, status) = self.wait_for("a leader", async || self.cluster.leader().await).await?;
        Ok((leader, status.term))
    }

    pub async fn voters(&self) -> anyhow::Result<Vec<u32>> {
        Ok(self.wait_for("a member list", async || self.cluster.membership().await).await?.voters())
    }

    /// Returns the member ID under which a machine runs.
    pub async fn id(&self, member: u32) -> anyhow::Result<u64> {
        let what = format!("the status of m{member}");
        Ok(self.wait_for(&what, async || self.cluster.member_status(member).await).await?.member)
    }

    /// Waits until a wiped member votes again, and checks that it gave up the ID `old`.
    pub async fn rejoin(&self, member: u32, old: u64) -> anyhow::Result<()> {
        require(self.id(member).await? != old, format!("m{member} was wiped and runs under its old ID {old:x}"))?;
        self.reach(Goal::NewId(member, old)).await?;
        self.reach(Goal::AllVote).await
    }

    /// Cuts a machine off from its peers. Clients still reach it.
    pub fn isolate(&self, member: u32) -> anyhow::Result<()> {
        let own = LinkEnd::Member(member);
        let others = (0..self.cluster.machines()).map(LinkEnd::Member).filter(|other| *other != own);
        let pairs: Vec<_> = others.flat_map(|other| [(own, other), (other, own)]).collect();
        Ok(self.cluster.traffic().cut(&pairs)?)
    }
}
