//! Nemeses for clusters that run with `--self-heal`: wipes, spares and leader priorities.
//!
//! Each one ends with the initial machines as the only members, even if the run stops meanwhile.
//! The other nemeses and the final checks rely on that.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::SUSPECT_PREFIX;
use super::lane::{Fault, Outcome};
use super::schedule::Kind;
use crate::cluster::Goal;

/// A step that takes this long while no other fault is active is a liveness failure. The leader
/// does not promote a flapping spare for a minute.
const STEP_MAX: Duration = Duration::from_secs(90);
/// Time for which a member keeps its priority if it does not become the leader.
const PREFERRED_MAX: Duration = Duration::from_secs(25);
/// The nemesis gives up on a step after this many periods of [`STEP_MAX`].
const PERIODS_MAX: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Fault<'_> {
    pub(super) async fn inject_repair_fault(&mut self) -> anyhow::Result<Outcome> {
        self.reach(Goal::AllVote).await?;
        let member = self.resolve_targets().await.first().copied().context("no member to target")?;
        let evidence = match self.step.kind {
            Kind::Wipe => self.wipe(member).await?,
            Kind::Spare => self.replace_by_spare(member).await?,
            _ => self.prefer(member).await?,
        };
        Ok(Outcome { evidence: format!("{:?}: {evidence}", self.step.whom), effect: 1 })
    }

    async fn wipe(&mut self, member: u32) -> anyhow::Result<String> {
        let old = loop {
            if let Some(status) = self.cluster.member_status(member).await {
                break status.member;
            }
            self.reach(Goal::CaughtUp(member)).await?;
        };
        self.cluster.wipe(member)?;
        self.hold().await;
        self.cluster.start(member)?;
        let time = self.reach(Goal::NewId(member, old)).await? + self.reach(Goal::AllVote).await?;
        Ok(format!("{old:x} wiped; a voter under a new ID after {time:.1?}"))
    }

    /// Lets a spare replace `member`, which returns as the spare and then replaces it in turn.
    async fn replace_by_spare(&mut self, member: u32) -> anyhow::Result<String> {
        let spare = self.cluster.spare();
        self.reach(Goal::SpareAdded).await?;
        self.cluster.start(spare)?;
        self.reach(Goal::CaughtUp(spare)).await?;
        self.cluster.kill(member)?;
        let time = self.reach(Goal::Replaced(member)).await?;
        if self.rng.chance(0.5) {
            self.cluster.wipe(member)?;
        }
        self.hold().await;
        self.cluster.start(member)?;
        self.reach(Goal::CaughtUp(member)).await?;
        self.cluster.kill(spare)?;
        self.reach(Goal::AllVote).await?;
        // A partition can cause further replacements, which leave this machine listed as a learner.
        self.reach(Goal::SpareRemoved).await?;
        self.cluster.wipe(spare)?;
        Ok(format!("replaced by the spare after {time:.1?}; returned as the spare and was promoted"))
    }

    /// Gives `member` the highest priority for a while. A lasting priority would cause transfers
    /// outside any fault window, which the `calm` checker rejects. The member need not lead,
    /// because earlier faults may have made it count as flapping.
    async fn prefer(&mut self, member: u32) -> anyhow::Result<String> {
        self.cluster.restart_with_priority(member, Some(self.rng.between(2, 100)))?;
        let result = match tokio::time::timeout(PREFERRED_MAX, self.reach(Goal::Leads(member))).await {
            Ok(time) => format!("the leader after {:.1?}", time?),
            Err(_) => format!("still a follower after {PREFERRED_MAX:?}"),
        };
        self.hold().await;
        self.cluster.restart_with_priority(member, None)?;
        Ok(format!("restarted with the highest priority; {result}"))
    }

    /// Waits for `goal` and returns the time taken. The `liveness` checker decides whether other
    /// faults explain a delay.
    async fn reach(&self, goal: Goal) -> anyhow::Result<Duration> {
        let started = Instant::now();
        for _ in 0..PERIODS_MAX {
            let (since, deadline) = (self.windows.now(), Instant::now() + STEP_MAX);
            while Instant::now() < deadline {
                if self.cluster.poll(goal).await {
                    return Ok(started.elapsed());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let name = format!("{SUSPECT_PREFIX}not repaired after {}", self.step.kind.name());
            self.windows.suspect(name, &[], since, format!("{goal:x?} was not reached within {STEP_MAX:?}"));
        }
        anyhow::bail!("gave up waiting for {goal:x?}")
    }
}
